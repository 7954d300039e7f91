//! A map of offsets by group, topic and partition that tracks its own memory use.
//!
//! Invariant: no inner map is empty.

use std::collections::BTreeMap;
use std::sync::Arc;

use engine_runtime::memory::heap::{block_bytes, entry_bytes, node_bytes, shared_bytes};

use super::{StoredOffset, record_bytes};

/// A group id or topic name. The indexes of the offsets share one copy.
pub(super) type Name = Arc<str>;
pub(super) type ByTopic<K> = BTreeMap<Name, BTreeMap<K, StoredOffset>>;

/// Offsets by group, topic and `K`, which is or begins with the partition index.
#[derive(Debug, Default)]
pub(super) struct OffsetMap<K> {
    pub(super) groups: BTreeMap<Name, ByTopic<K>>,
    /// The memory that is charged for the map, in bytes.
    pub(super) bytes: usize,
}

impl<K: Ord> OffsetMap<K> {
    /// Returns the memory of a group without its topics.
    pub(super) fn group_bytes(group: &str) -> usize {
        entry_bytes::<Name, ByTopic<K>>() + node_bytes::<Name, BTreeMap<K, StoredOffset>>() + shared_bytes(group.len())
    }

    /// Returns the memory of a group's topic without its offsets, including the group's entry in an index by topic.
    pub(super) fn topic_bytes(topic: &str) -> usize {
        let entries = entry_bytes::<Name, BTreeMap<K, StoredOffset>>() + entry_bytes::<Name, ()>();
        entries + node_bytes::<K, StoredOffset>() + shared_bytes(topic.len())
    }

    /// Returns the charge for an offset whose metadata has `metadata_len` bytes. It is at least the size of the
    /// offset's record, so the memory limit also bounds the size of a snapshot.
    pub(super) fn offset_bytes(group: &str, topic: &str, metadata_len: usize) -> usize {
        (entry_bytes::<K, StoredOffset>() + block_bytes(metadata_len)).max(record_bytes(group, topic, metadata_len))
    }

    pub(super) fn partitions(&self, group: &str, topic: &str) -> Option<&BTreeMap<K, StoredOffset>> {
        self.groups.get(group)?.get(topic)
    }

    /// Returns the shared copies of the names of a group and a topic that have offsets.
    pub(super) fn names(&self, group: &str, topic: &str) -> Option<(Name, Name)> {
        let (group, topics) = self.groups.get_key_value(group)?;
        Some((group.clone(), topics.get_key_value(topic)?.0.clone()))
    }

    /// Stores an offset, and returns the one that it replaces.
    pub(super) fn insert(&mut self, group: &str, topic: &str, key: K, stored: StoredOffset) -> Option<StoredOffset> {
        if !self.groups.contains_key(group) {
            self.bytes += Self::group_bytes(group);
            self.groups.insert(group.into(), ByTopic::new());
        }
        let topics = self.groups.get_mut(group).expect("the group was just inserted");
        if !topics.contains_key(topic) {
            self.bytes += Self::topic_bytes(topic);
            topics.insert(topic.into(), BTreeMap::new());
        }
        self.bytes += Self::offset_bytes(group, topic, stored.metadata_len());
        let before = topics.get_mut(topic).expect("the topic was just inserted").insert(key, stored)?;
        self.bytes -= Self::offset_bytes(group, topic, before.metadata_len());
        Some(before)
    }

    /// Removes and returns an offset.
    pub(super) fn remove(&mut self, group: &str, topic: &str, key: &K) -> Option<StoredOffset> {
        let topics = self.groups.get_mut(group)?;
        let partitions = topics.get_mut(topic)?;
        let removed = partitions.remove(key)?;
        self.bytes -= Self::offset_bytes(group, topic, removed.metadata_len());
        if partitions.is_empty() {
            topics.remove(topic);
            self.bytes -= Self::topic_bytes(topic);
        }
        if topics.is_empty() {
            self.groups.remove(group);
            self.bytes -= Self::group_bytes(group);
        }
        Some(removed)
    }
}

impl OffsetMap<(i32, i64)> {
    /// Returns the ids of the producers whose open transactions have an offset for the partition.
    pub(super) fn producers(&self, group: &str, topic: &str, partition: i32) -> impl Iterator<Item = i64> {
        let partitions = self.partitions(group, topic).into_iter();
        partitions.flat_map(move |it| it.range((partition, i64::MIN)..=(partition, i64::MAX))).map(|((_, id), _)| *id)
    }
}
