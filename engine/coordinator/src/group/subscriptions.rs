//! Compact sets of topic names, and the limits on the subscriptions of one group.

use std::collections::BTreeMap;

use engine_runtime::limits::{MAX_GROUP_SUBSCRIPTIONS, MAX_GROUP_TOPICS};
use engine_runtime::memory::heap::{block_bytes, map_bytes, release_if_empty, shared_bytes};
use wire::protocol::ErrorCode;

use super::GroupError;

/// Memory that is charged for each name in a member's subscription, besides the name. An assignor or a description of
/// the group needs that much while it runs.
pub(super) const SUBSCRIPTION_BYTES: usize = 32;

/// A sorted set of topic names in two allocations. A name takes hardly more memory than it takes in a request.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct TopicNames {
    text: String,
    /// The position in `text` at which each name ends.
    ends: Vec<u32>,
}

impl TopicNames {
    /// Appends a name that sorts after all others.
    pub(super) fn push(&mut self, name: &str) {
        self.text.push_str(name);
        self.ends.push(u32::try_from(self.text.len()).expect("a request or record has less than 4 GiB"));
    }

    /// Frees the spare capacity that [`TopicNames::push`] has left.
    pub(super) fn shrink_to_fit(&mut self) {
        self.text.shrink_to_fit();
        self.ends.shrink_to_fit();
    }

    fn get(&self, index: usize) -> &str {
        let start = index.checked_sub(1).map_or(0, |previous| self.ends[previous]);
        &self.text[start as usize..self.ends[index] as usize]
    }

    /// Returns the number of names.
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the names in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.len()).map(|index| self.get(index))
    }

    /// Returns true if `name` is in the set.
    pub(super) fn contains(&self, name: &str) -> bool {
        let mut range = 0..self.len();
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            match self.get(middle).cmp(name) {
                std::cmp::Ordering::Less => range.start = middle + 1,
                std::cmp::Ordering::Equal => return true,
                std::cmp::Ordering::Greater => range.end = middle,
            }
        }
        false
    }

    /// Returns the size of the names in a record, in bytes.
    pub(super) fn record_bytes(&self) -> usize {
        self.text.len() + 2 * self.len()
    }

    /// Returns the memory of the set in an `Arc`, in bytes.
    pub(super) fn memory_bytes(&self) -> usize {
        let ends_bytes = self.ends.capacity() * size_of::<u32>();
        shared_bytes(size_of::<TopicNames>()) + block_bytes(self.text.capacity()) + block_bytes(ends_bytes)
    }
}

impl<'n> FromIterator<&'n str> for TopicNames {
    fn from_iter<I: IntoIterator<Item = &'n str>>(names: I) -> TopicNames {
        let mut names = Vec::from_iter(names);
        names.sort_unstable();
        names.dedup();
        let text = String::with_capacity(names.iter().map(|name| name.len()).sum());
        let mut set = TopicNames { text, ends: Vec::with_capacity(names.len()) };
        names.into_iter().for_each(|name| set.push(name));
        set
    }
}

/// The union of a group's subscriptions.
#[derive(Debug, Clone, Default)]
pub(super) struct SubscribedTopics {
    /// For each topic, the number of sets that contain it.
    counts: BTreeMap<String, usize>,
    /// The memory of the keys, in bytes.
    name_bytes: usize,
}

impl SubscribedTopics {
    /// Replaces the set `before`, which must have been added earlier or be empty, with the set `after`.
    pub(super) fn replace(&mut self, before: &TopicNames, after: &TopicNames) {
        if before == after {
            return;
        }
        for topic in after.iter() {
            if let Some(count) = self.counts.get_mut(topic) {
                *count += 1;
                continue;
            }
            self.counts.insert(topic.to_owned(), 1);
            self.name_bytes += block_bytes(topic.len());
        }
        for topic in before.iter() {
            let count = self.counts.get_mut(topic).expect("every subscribed topic has a count");
            *count -= 1;
            if *count == 0 {
                self.counts.remove(topic);
                self.name_bytes -= block_bytes(topic.len());
            }
        }
        release_if_empty(&mut self.counts);
    }

    pub(super) fn contains(&self, topic: &str) -> bool {
        self.counts.contains_key(topic)
    }

    /// Returns the names in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = &str> {
        self.counts.keys().map(String::as_str)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        map_bytes(&self.counts) + self.name_bytes
    }

    /// Checks that the group may add the topics in `added`. `subscriptions` is the number of pairs of a member and a
    /// topic that the group has afterwards.
    ///
    /// # Errors
    /// GROUP_MAX_SIZE_REACHED.
    pub(super) fn check_limits(&self, added: &[&TopicNames], subscriptions: usize) -> Result<(), GroupError> {
        let new = added.iter().flat_map(|names| names.iter()).filter(|topic| !self.contains(topic)).count();
        let reason = if subscriptions > MAX_GROUP_SUBSCRIPTIONS {
            format!("The members have {subscriptions} subscriptions; the limit is {MAX_GROUP_SUBSCRIPTIONS}.")
        } else if new > 0 && self.counts.len() + new > MAX_GROUP_TOPICS {
            format!("The group subscribes to {} topics; the limit is {MAX_GROUP_TOPICS}.", self.counts.len() + new)
        } else {
            return Ok(());
        };
        Err(GroupError(ErrorCode::GroupMaxSizeReached, reason))
    }
}
