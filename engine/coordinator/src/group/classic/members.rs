//! The members of a classic group, with running totals, so that a request of one member need not visit the others.
//!
//! Both collections dereference to their maps for reading. Invariants:
//! - The totals equal a recount of the map.
//! - `next_deadline` is never later than the earliest deadline in the map. An earlier value only causes an idle tick,
//!   which makes it exact again.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{AddAssign, Deref, SubAssign};

use bytes::Bytes;
use engine_runtime::memory::heap::{block_bytes, map_bytes, optional_bytes, release_if_empty, shared_bytes};

use super::{Member, member_bytes, millis};
use crate::group::memory::protocols_memory;

/// Sums over the members of a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Totals {
    /// The members that wait for a JoinGroup response.
    pub joining: usize,
    /// The memory of one copy of the member ids, in bytes.
    pub id_bytes: usize,
    /// The memory that the members point to, and that of their strings in the index of instance ids, in bytes.
    pub memory_bytes: usize,
    /// The most bytes that the members take in the group's record, whichever protocol is selected.
    pub record_bytes: usize,
}

impl Totals {
    fn of(id: &str, member: &Member) -> Totals {
        let id_bytes = block_bytes(id.len());
        let index_bytes = member.instance_id.as_ref().map_or(0, |instance| block_bytes(instance.len()) + id_bytes);
        let metadata = member.protocols.iter().map(|(_, metadata)| metadata.len()).max().unwrap_or(0);
        Totals {
            joining: usize::from(member.joining.is_some()),
            id_bytes,
            memory_bytes: index_bytes
                + optional_bytes(&member.instance_id)
                + member.client.memory_bytes()
                + protocols_memory(&member.protocols)
                + shared_bytes(member.assignment.len()),
            record_bytes: member_bytes(id, member.instance_id.as_deref(), &member.client)
                + metadata
                + member.assignment.len(),
        }
    }
}

impl AddAssign for Totals {
    fn add_assign(&mut self, other: Totals) {
        self.joining += other.joining;
        self.id_bytes += other.id_bytes;
        self.memory_bytes += other.memory_bytes;
        self.record_bytes += other.record_bytes;
    }
}

impl SubAssign for Totals {
    fn sub_assign(&mut self, other: Totals) {
        self.joining -= other.joining;
        self.id_bytes -= other.id_bytes;
        self.memory_bytes -= other.memory_bytes;
        self.record_bytes -= other.record_bytes;
    }
}

/// The members by member id.
#[derive(Debug, Clone, Default)]
pub(super) struct Members {
    by_id: BTreeMap<String, Member>,
    totals: Totals,
    /// The number of members that support each protocol.
    supporters: BTreeMap<String, usize>,
    /// The memory of the keys of `supporters`, in bytes.
    protocol_name_bytes: usize,
    next_deadline: Option<u64>,
}

impl Deref for Members {
    type Target = BTreeMap<String, Member>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl Members {
    pub(super) fn totals(&self) -> Totals {
        self.totals
    }

    /// Returns a time before which no session expires.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.next_deadline
    }

    /// Returns true if every member supports the protocol `name`.
    pub(super) fn all_support(&self, name: &str) -> bool {
        self.supporters.get(name).copied().unwrap_or(0) == self.len()
    }

    /// Returns the memory of the collection in bytes, including [`Totals::memory_bytes`].
    pub(super) fn memory_bytes(&self) -> usize {
        let supporter_bytes = map_bytes(&self.supporters) + self.protocol_name_bytes;
        map_bytes(&self.by_id) + self.totals.id_bytes + self.totals.memory_bytes + supporter_bytes
    }

    /// Adds a member, or replaces the member with this id.
    pub(super) fn insert(&mut self, mut id: String, mut member: Member) {
        self.remove(&id);
        // A clone of the group has no spare capacity in its strings, and must have the same totals.
        let names = member.protocols.iter_mut().map(|(name, _)| name).chain(&mut member.instance_id);
        names.chain([&mut id, &mut member.client.id, &mut member.client.host]).for_each(String::shrink_to_fit);
        for name in distinct_names(&member.protocols) {
            if let Some(count) = self.supporters.get_mut(name) {
                *count += 1;
            } else {
                self.supporters.insert(name.to_owned(), 1);
                self.protocol_name_bytes += block_bytes(name.len());
            }
        }
        self.totals += Totals::of(&id, &member);
        self.next_deadline = earlier(self.next_deadline, member.deadline());
        self.by_id.insert(id, member);
    }

    pub(super) fn remove(&mut self, id: &str) -> Option<Member> {
        let member = self.by_id.remove(id)?;
        self.totals -= Totals::of(id, &member);
        for name in distinct_names(&member.protocols) {
            let count = self.supporters.get_mut(name).expect("the protocols of a member are counted");
            *count -= 1;
            if *count == 0 {
                self.supporters.remove(name);
                self.protocol_name_bytes -= block_bytes(name.len());
            }
        }
        if self.by_id.is_empty() {
            *self = Members::default();
        }
        Some(member)
    }

    /// Changes an existing member. To change its protocols, remove the member and insert it again.
    pub(super) fn update<T>(&mut self, id: &str, change: impl FnOnce(&mut Member) -> T) -> T {
        let member = self.by_id.get_mut(id).expect("the member exists");
        self.totals -= Totals::of(id, member);
        let result = change(member);
        self.totals += Totals::of(id, member);
        self.next_deadline = earlier(self.next_deadline, member.deadline());
        result
    }

    /// Changes every member, except for its protocols.
    pub(super) fn update_all(&mut self, mut change: impl FnMut(&str, &mut Member)) {
        self.totals = Totals::default();
        for (id, member) in &mut self.by_id {
            change(id, member);
            self.totals += Totals::of(id, member);
        }
        self.refresh_deadline();
    }

    /// Restarts the session of member `id`, unless it is unknown or joins for the first time.
    pub(super) fn extend_session(&mut self, now_ms: u64, id: &str) {
        if let Some(member) = self.by_id.get_mut(id).filter(|member| !member.is_new) {
            member.session_deadline = now_ms + millis(member.session_timeout_ms);
            self.next_deadline = earlier(self.next_deadline, member.deadline());
        }
    }

    /// Makes [`Members::next_deadline`] exact.
    pub(super) fn refresh_deadline(&mut self) {
        self.next_deadline = self.by_id.values().filter_map(Member::deadline).min();
    }
}

/// Member ids returned with MEMBER_ID_REQUIRED whose clients have not rejoined yet, with their expiry times.
#[derive(Debug, Clone, Default)]
pub(super) struct PendingJoins {
    by_id: BTreeMap<String, u64>,
    id_bytes: usize,
    next_deadline: Option<u64>,
}

impl Deref for PendingJoins {
    type Target = BTreeMap<String, u64>;

    fn deref(&self) -> &Self::Target {
        &self.by_id
    }
}

impl PendingJoins {
    /// Returns a time before which no id expires.
    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.next_deadline.filter(|_| !self.is_empty())
    }

    pub(super) fn memory_bytes(&self) -> usize {
        map_bytes(&self.by_id) + self.id_bytes
    }

    pub(super) fn insert(&mut self, id: &str, expires_at: u64) {
        self.next_deadline = earlier(self.next_deadline(), Some(expires_at));
        if self.by_id.insert(id.to_owned(), expires_at).is_none() {
            self.id_bytes += block_bytes(id.len());
        }
    }

    /// Returns true if `id` was pending.
    pub(super) fn remove(&mut self, id: &str) -> bool {
        let was_pending = self.by_id.remove(id).is_some();
        if was_pending {
            self.id_bytes -= block_bytes(id.len());
            release_if_empty(&mut self.by_id);
        }
        was_pending
    }

    /// Removes the ids that have expired at `now_ms`, and makes [`PendingJoins::next_deadline`] exact.
    pub(super) fn expire(&mut self, now_ms: u64) {
        self.by_id.retain(|_, expires_at| *expires_at > now_ms);
        release_if_empty(&mut self.by_id);
        self.id_bytes = self.by_id.keys().map(|id| block_bytes(id.len())).sum();
        self.next_deadline = self.by_id.values().copied().min();
    }
}

/// A member may list a protocol twice.
fn distinct_names(protocols: &[(String, Bytes)]) -> BTreeSet<&str> {
    protocols.iter().map(|(name, _)| name.as_str()).collect()
}

fn earlier(one: Option<u64>, other: Option<u64>) -> Option<u64> {
    one.into_iter().chain(other).min()
}

#[cfg(test)]
impl super::ClassicGroup {
    /// Asserts the invariants of this module.
    pub(in crate::group) fn assert_totals(&self) {
        let mut totals = Totals::default();
        let mut supporters = BTreeMap::new();
        for (id, member) in self.members.iter() {
            totals += Totals::of(id, member);
            for name in distinct_names(&member.protocols) {
                *supporters.entry(name.to_owned()).or_default() += 1;
            }
        }
        let key_bytes = |key: &String| block_bytes(key.capacity());
        assert_eq!(self.members.totals, totals);
        assert_eq!(self.members.supporters, supporters);
        assert_eq!(self.members.protocol_name_bytes, supporters.keys().map(key_bytes).sum::<usize>());
        assert_eq!(self.pending_joins.id_bytes, self.pending_joins.keys().map(key_bytes).sum::<usize>());
        let deadlines = self.members.values().filter_map(Member::deadline).chain(self.pending_joins.values().copied());
        assert_eq!(earlier(self.deadline(), deadlines.min()), self.deadline());
    }
}
