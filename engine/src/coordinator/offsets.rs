//! The store of committed offsets by group, topic and partition, including those pending in open transactions.
//!
//! Invariant: the store equals the result of replaying the log in order, and a transactional offset takes effect only
//! with its commit marker. The groups decide whether a commit is allowed.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::snapshots::{SnapshotChunk, SnapshotProgress};
use super::{Producer, Record, Step};
use crate::limits::GROUP_TOPIC_BYTES;
use crate::protocol::data::{LegacyOffsetCommitKey, OffsetCommitKey, OffsetCommitValue};
use crate::protocol::value::{decode_key, encode_key, encode_value};
use crate::protocol::{DecodeError, Decoder, Message, RecordData, Uuid};

/// The `OffsetCommitValue` version to write. Burrow and other readers of the log do not know version 4, which has the
/// topic id. The id therefore follows the value, where these readers ignore it.
const VALUE_VERSION: i16 = 3;
/// The only `OffsetCommitValue` version that has an expiration timestamp.
const EXPIRING_VALUE_VERSION: i16 = 1;

/// A committed offset.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CommittedOffset {
    /// The topic's id at commit time. It keeps the offset from applying to a later topic of the same name, also if the
    /// coordinator fails before it has deleted the offset. `None` if the record has no id.
    pub topic_id: Option<Uuid>,
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or −1 if the client sent none.
    pub leader_epoch: i32,
    /// Opaque metadata supplied by the client.
    pub metadata: String,
    /// The commit time, in milliseconds since the Unix epoch.
    pub commit_timestamp: i64,
    /// The expiration time in milliseconds since the Unix epoch, if an old client requested a retention time.
    pub expire_timestamp: Option<i64>,
}

impl CommittedOffset {
    fn record(&self, group: &str, topic: &str, partition: i32) -> Record {
        let value = OffsetCommitValue {
            offset: self.offset,
            leader_epoch: self.leader_epoch,
            metadata: self.metadata.as_str().into(),
            commit_timestamp: self.commit_timestamp,
            expire_timestamp: self.expire_timestamp.unwrap_or(-1),
            ..Default::default()
        };
        let version = if self.expire_timestamp.is_some() { EXPIRING_VALUE_VERSION } else { VALUE_VERSION };
        let value = encode_value(&value, version).expect("offset metadata came from a request, so it fits in a record");
        let topic_id = self.topic_id.as_ref().map_or(&[][..], |id| &id.0);
        Record { key: key(group, topic, partition), value: Some([&value, topic_id].concat().into()) }
    }

    /// Returns the estimated size of the offset's record, in bytes.
    fn size_bytes(&self, group: &str, topic: &str) -> u64 {
        (group.len() + topic.len() + self.metadata.len()) as u64 + RECORD_BYTES
    }
}

/// Estimated size of an offset record in bytes, excluding its strings.
const RECORD_BYTES: u64 = 62;

/// A committed consumer offset and a sequence number. Offset commits are numbered in the order of their log records, so
/// the number shows which of two commits is newer.
#[derive(Debug, Clone)]
struct StoredOffset {
    committed: CommittedOffset,
    sequence: u64,
}

impl StoredOffset {
    /// Returns the estimated bytes of memory that this offset uses if it was written by a transaction that is still
    /// open.
    fn pending_bytes(&self, group: &str, topic: &str) -> u64 {
        2 * self.committed.size_bytes(group, topic) + GROUP_TOPIC_BYTES as u64
    }
}

type Partitions = BTreeMap<i32, StoredOffset>;
type ByTopic = BTreeMap<String, Partitions>;

/// The result of looking up a group's offset for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum FetchedOffset<'a> {
    /// The committed offset.
    Committed(&'a CommittedOffset),
    /// No offset is committed.
    Absent,
    /// An open transaction has a pending offset for the partition (UNSTABLE_OFFSET_COMMIT).
    Unstable,
}

/// All committed offsets of a coordinator.
#[derive(Debug, Default)]
pub(crate) struct Offsets {
    groups: BTreeMap<String, ByTopic>,
    /// For each topic, the groups that have committed offsets for it.
    by_topic: BTreeMap<String, BTreeSet<String>>,
    /// Offsets of open transactions, by producer id and group.
    pending: BTreeMap<i64, BTreeMap<String, ByTopic>>,
    /// For each group, the ids of the producers with pending transactional offsets.
    open: BTreeMap<String, BTreeSet<i64>>,
    sequence: u64,
    /// Estimated total record size of the committed offsets, in bytes.
    bytes: u64,
    /// Estimated memory use of the pending transactional offsets, in bytes.
    pending_bytes: u64,
    /// The number of (group, topic) pairs that have committed offsets.
    pairs: usize,
    snapshot: Option<OffsetSnapshot>,
}

/// The progress of a snapshot of the committed consumer offsets. A snapshot appends every committed offset to the log
/// again, so that older records can be deleted. See [`super::snapshots`].
///
/// Open transactions need special handling:
/// - If a transaction is updating an offset, the snapshot skips that offset until the transaction ends. Otherwise the
///   old value would be appended after the new one, and would win during replay even if the transaction commits.
/// - If a transaction wrote an offset before the snapshot started, that record is among those to be deleted. The offset
///   is therefore appended again once the transaction commits.
///
/// The snapshot is complete when no record from before its start is needed any more, even by an open transaction.
#[derive(Debug)]
struct OffsetSnapshot {
    /// The sequence number of the last offset commit before the snapshot started. Commits are numbered in log order.
    ///
    /// The snapshot copies commits up to this one to the end of the log, so that their old records can be deleted.
    /// Later commits need no copy, because their records are kept.
    start_sequence: u64,
    /// The group, topic and partition of the last committed offset that the snapshot visited. The snapshot resumes
    /// after it. `None` at the start.
    cursor: Option<OffsetKey>,
    /// Whether the snapshot has visited every committed offset once. Offsets postponed because of open transactions may
    /// still have to be written.
    is_scan_done: bool,
    /// The committed offsets that the snapshot must still write after its main pass over all offsets. An offset is
    /// added in either of these cases:
    /// - The pass skipped it because an open transaction was updating it.
    /// - A transaction wrote it before the snapshot started, and committed afterwards.
    deferred: BTreeSet<OffsetKey>,
}

/// The key of a committed offset: group id, topic name and partition.
type OffsetKey = (String, String, i32);

impl Offsets {
    /// Commits a consumer offset: stores it in memory and adds its log record to the output in `step`. If `producer` is
    /// set, the offset belongs to that producer's transaction and takes effect only when the transaction commits.
    pub(crate) fn commit(
        &mut self,
        group: &str,
        topic: &str,
        partition: i32,
        committed: CommittedOffset,
        producer: Option<Producer>,
        step: &mut Step,
    ) {
        step.records.push(committed.record(group, topic, partition));
        self.put(group, topic, partition, committed, producer);
    }

    fn put(
        &mut self,
        group: &str,
        topic: &str,
        partition: i32,
        committed: CommittedOffset,
        producer: Option<Producer>,
    ) {
        self.sequence += 1;
        let stored = StoredOffset { committed, sequence: self.sequence };
        match producer {
            None => self.store(group, topic, partition, stored),
            Some(producer) => {
                entry(&mut self.open, group).insert(producer.id);
                let by_topic = entry(self.pending.entry(producer.id).or_default(), group);
                self.pending_bytes += stored.pending_bytes(group, topic);
                let before = entry(by_topic, topic).insert(partition, stored);
                self.pending_bytes -= before.map_or(0, |before| before.pending_bytes(group, topic));
            }
        }
    }

    fn store(&mut self, group: &str, topic: &str, partition: i32, stored: StoredOffset) {
        self.bytes += stored.committed.size_bytes(group, topic);
        let partitions = entry(entry(&mut self.groups, group), topic);
        if partitions.is_empty() {
            entry(&mut self.by_topic, topic).insert(group.to_owned());
            self.pairs += 1;
        }
        let before = partitions.insert(partition, stored);
        self.bytes -= before.map_or(0, |before| before.committed.size_bytes(group, topic));
    }

    /// Returns the estimated total record size of the committed offsets, in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.bytes
    }

    /// Returns the estimated memory use of all offsets, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        (2 * self.bytes + self.pending_bytes) as usize + GROUP_TOPIC_BYTES * self.pairs
    }

    /// Estimates by how many bytes memory use grows if an offset is committed. `metadata` is the length of its metadata
    /// string.
    ///
    /// A new offset counts in full. Overwriting an existing offset counts only the increase in metadata length.
    ///
    /// An overwrite in a transaction keeps both values until the transaction ends. It counts in full if such pending
    /// offsets already use more memory than all committed ones.
    pub(crate) fn growth(
        &self,
        group: &str,
        topic: &str,
        partition: i32,
        metadata: usize,
        in_transaction: bool,
    ) -> usize {
        let topic_of_group = self.groups.get(group).and_then(|topics| topics.get(topic));
        let allows_second_copy = !in_transaction || self.pending_bytes <= 2 * self.bytes;
        let known = topic_of_group.and_then(|partitions| partitions.get(&partition)).filter(|_| allows_second_copy);
        match known {
            Some(known) => 2 * metadata.saturating_sub(known.committed.metadata.len()),
            None => 2 * (group.len() + topic.len() + metadata + RECORD_BYTES as usize) + GROUP_TOPIC_BYTES,
        }
    }

    /// Looks up a partition's committed offset. With `stable`, returns `Unstable` if an open transaction may still
    /// change it.
    pub(crate) fn fetch(&self, group: &str, topic: &str, partition: i32, stable: bool) -> FetchedOffset<'_> {
        if stable && self.is_pending(group, topic, partition) {
            return FetchedOffset::Unstable;
        }
        let stored = self.groups.get(group).and_then(|topics| topics.get(topic)?.get(&partition));
        stored.map_or(FetchedOffset::Absent, |stored| FetchedOffset::Committed(&stored.committed))
    }

    /// Returns the topics and partitions for which the group has committed offsets.
    pub(crate) fn partitions(&self, group: &str) -> impl Iterator<Item = (&str, impl Iterator<Item = i32>)> {
        let topics = self.groups.get(group).into_iter().flatten();
        topics.map(|(topic, partitions)| (topic.as_str(), partitions.keys().copied()))
    }

    /// Returns the topics in which the group has committed or pending offsets. A topic may be repeated.
    pub(crate) fn topics_of<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a str> {
        let producers = self.open.get(group).into_iter().flatten();
        let pending = producers.filter_map(move |producer| self.pending.get(producer)?.get(group));
        self.groups.get(group).into_iter().chain(pending).flat_map(BTreeMap::keys).map(String::as_str)
    }

    fn is_pending(&self, group: &str, topic: &str, partition: i32) -> bool {
        is_pending(&self.open, &self.pending, group, topic, partition)
    }

    /// Returns true if the group has any offsets, either committed or pending in an open transaction.
    pub(crate) fn has_any(&self, group: &str) -> bool {
        self.groups.contains_key(group) || self.open.contains_key(group)
    }

    /// Deletes a partition's committed and pending offsets, and writes a tombstone if there were any.
    pub(crate) fn remove(&mut self, group: &str, topic: &str, partition: i32, step: &mut Step) {
        if self.remove_from_memory(group, topic, partition) {
            step.records.push(Record { key: key(group, topic, partition), value: None });
        }
    }

    /// Removes all offsets of a group.
    pub(crate) fn remove_group(&mut self, group: &str, step: &mut Step) {
        let mut to_delete = BTreeSet::new();
        collect_keys(&mut to_delete, group, self.groups.get(group).into_iter().flatten());
        for producer in self.open.get(group).into_iter().flatten() {
            let topics = self.pending.get(producer).and_then(|groups| groups.get(group));
            collect_keys(&mut to_delete, group, topics.into_iter().flatten());
        }
        to_delete.iter().for_each(|(group, topic, partition)| self.remove(group, topic, *partition, step));
    }

    /// Returns all topics that have committed or pending offsets.
    pub(crate) fn topics(&self) -> BTreeSet<String> {
        let pending = self.pending.values().flat_map(BTreeMap::values).flat_map(BTreeMap::keys);
        self.by_topic.keys().chain(pending).cloned().collect()
    }

    /// Deletes all groups' offsets for a deleted topic.
    ///
    /// A new topic may have reused the name, so an offset is deleted only if `is_removed` returns true for the topic id
    /// stored with it. That id is `None` if unknown.
    pub(crate) fn remove_topic(&mut self, topic: &str, is_removed: impl Fn(Option<Uuid>) -> bool, step: &mut Step) {
        let mut to_delete = BTreeSet::new();
        let mut collect_removed = |group: &String, topics: &ByTopic| {
            let stored =
                topics.get(topic).into_iter().flatten().filter(|(_, stored)| is_removed(stored.committed.topic_id));
            to_delete.extend(stored.map(|(partition, _)| (group.clone(), topic.to_owned(), *partition)));
        };
        for group in self.by_topic.get(topic).into_iter().flatten() {
            collect_removed(group, &self.groups[group]);
        }
        for (group, topics) in self.pending.values().flatten() {
            collect_removed(group, topics);
        }
        to_delete.iter().for_each(|(group, topic, partition)| self.remove(group, topic, *partition, step));
    }

    /// Deletes the offsets for which `is_expired(group, topic, offset)` is true, except those with a pending
    /// transactional update.
    pub(crate) fn expire(&mut self, is_expired: impl Fn(&str, &str, &CommittedOffset) -> bool, step: &mut Step) {
        let mut to_delete = Vec::new();
        for (group, topics) in &self.groups {
            for (topic, partitions) in topics {
                for (partition, stored) in partitions {
                    if is_expired(group, topic, &stored.committed) && !self.is_pending(group, topic, *partition) {
                        to_delete.push((group.clone(), topic.clone(), *partition));
                    }
                }
            }
        }
        to_delete.iter().for_each(|(group, topic, partition)| self.remove(group, topic, *partition, step));
    }

    /// Removes a partition's committed and pending offsets from memory. Returns true if there were any.
    fn remove_from_memory(&mut self, group: &str, topic: &str, partition: i32) -> bool {
        let taken = take(&mut self.groups, group, topic, partition);
        self.bytes -= taken.as_ref().map_or(0, |taken| taken.committed.size_bytes(group, topic));
        if taken.is_some() && self.groups.get(group).is_none_or(|topics| !topics.contains_key(topic)) {
            let groups = self.by_topic.get_mut(topic).expect("every topic with offsets is in the by_topic index");
            groups.remove(group);
            if groups.is_empty() {
                self.by_topic.remove(topic);
            }
            self.pairs -= 1;
        }
        let mut found = taken.is_some();
        for producer in self.open.get(group).cloned().into_iter().flatten() {
            let Some(groups) = self.pending.get_mut(&producer) else { continue };
            let taken = take(groups, group, topic, partition);
            self.pending_bytes -= taken.as_ref().map_or(0, |taken| taken.pending_bytes(group, topic));
            found |= taken.is_some();
        }
        found
    }

    /// Applies the producer's pending offsets on commit, or discards them on abort.
    pub(crate) fn on_transaction_ended(&mut self, producer_id: i64, committed: bool) {
        let Some(groups) = self.pending.remove(&producer_id) else { return };
        self.open.retain(|_, producers| {
            producers.remove(&producer_id);
            !producers.is_empty()
        });
        for (group, topics) in groups {
            for (topic, partitions) in topics {
                for (partition, stored) in partitions {
                    self.pending_bytes -= stored.pending_bytes(&group, &topic);
                    if committed {
                        self.apply_transactional(&group, &topic, partition, stored);
                    }
                }
            }
        }
    }

    /// Makes a consumer offset that was written in a transaction take effect, now that the transaction has committed.
    /// Does nothing if the group has committed a newer offset for the partition in the meantime.
    fn apply_transactional(&mut self, group: &str, topic: &str, partition: i32, stored: StoredOffset) {
        let present = self.groups.get(group).and_then(|topics| topics.get(topic)?.get(&partition));
        if present.is_some_and(|present| present.sequence > stored.sequence) {
            return;
        }
        if let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| stored.sequence <= snapshot.start_sequence) {
            snapshot.deferred.insert((group.to_owned(), topic.to_owned(), partition));
        }
        self.store(group, topic, partition, stored);
    }

    /// Starts a snapshot, which appends all committed offsets to the log again so that older records can be deleted.
    pub(super) fn begin_snapshot(&mut self) {
        self.snapshot = Some(OffsetSnapshot {
            start_sequence: self.sequence,
            cursor: None,
            is_scan_done: false,
            deferred: BTreeSet::new(),
        });
    }

    /// Writes the next part of the current snapshot, up to the size limit in `chunk`. A snapshot appends all previously
    /// committed offsets to the log again, so that older records can be deleted.
    pub(super) fn continue_snapshot(&mut self, chunk: &mut SnapshotChunk, step: &mut Step) -> SnapshotProgress {
        let mut snapshot = self.snapshot.take().expect("a snapshot is in progress");
        if !snapshot.is_scan_done {
            self.scan(&mut snapshot, chunk, step);
        }
        if snapshot.is_scan_done && !chunk.is_full() {
            self.write_deferred(&mut snapshot, chunk, step);
        }
        let mut progress = match () {
            () if !snapshot.is_scan_done || chunk.is_full() => SnapshotProgress::More,
            () if !snapshot.deferred.is_empty() || self.has_pending_before(&snapshot) => SnapshotProgress::Blocked,
            () => SnapshotProgress::Complete,
        };
        if planted!(SnapshotLeavesOutPending) && progress == SnapshotProgress::Blocked {
            progress = SnapshotProgress::Complete;
        }
        self.snapshot = (progress != SnapshotProgress::Complete).then_some(snapshot);
        progress
    }

    fn scan(&mut self, snapshot: &mut OffsetSnapshot, chunk: &mut SnapshotChunk, step: &mut Step) {
        let Offsets { groups, pending, open, sequence, .. } = self;
        let from = snapshot.cursor.clone();
        let first = from.as_ref().map_or(Bound::Unbounded, |(group, ..)| Bound::Included(group.as_str()));
        let mut last: Option<(&String, &String, i32)> = None;
        for (group, topics) in groups.range_mut::<str, _>((first, Bound::Unbounded)) {
            let from = from.as_ref().filter(|(of, ..)| of == group);
            let first = from.map_or(Bound::Unbounded, |(_, topic, _)| Bound::Included(topic.as_str()));
            for (topic, partitions) in topics.range_mut::<str, _>((first, Bound::Unbounded)) {
                let from = from.filter(|(_, of, _)| of == topic);
                let first = from.map_or(Bound::Unbounded, |(_, _, partition)| Bound::Excluded(*partition));
                for (partition, stored) in partitions.range_mut((first, Bound::Unbounded)) {
                    if chunk.is_full() {
                        let last = last.map(|(group, topic, partition)| (group.clone(), topic.clone(), partition));
                        snapshot.cursor = last.or(snapshot.cursor.take());
                        return;
                    }
                    chunk.count_visit();
                    last = Some((group, topic, *partition));
                    if stored.sequence > snapshot.start_sequence {
                        continue;
                    }
                    if is_pending(open, pending, group, topic, *partition) {
                        snapshot.deferred.insert((group.clone(), topic.clone(), *partition));
                        continue;
                    }
                    *sequence += 1;
                    stored.sequence = *sequence;
                    chunk.push(step, stored.committed.record(group, topic, *partition));
                }
            }
        }
        snapshot.is_scan_done = true;
    }

    fn write_deferred(&mut self, snapshot: &mut OffsetSnapshot, chunk: &mut SnapshotChunk, step: &mut Step) {
        let Offsets { groups, pending, open, sequence, .. } = self;
        snapshot.deferred.retain(|(group, topic, partition)| {
            if chunk.is_full() {
                return true;
            }
            chunk.count_visit();
            let stored = groups.get_mut(group).and_then(|topics| topics.get_mut(topic)?.get_mut(partition));
            let Some(stored) = stored.filter(|stored| stored.sequence <= snapshot.start_sequence) else { return false };
            if is_pending(open, pending, group, topic, *partition) {
                return true;
            }
            *sequence += 1;
            stored.sequence = *sequence;
            chunk.push(step, stored.committed.record(group, topic, *partition));
            false
        });
    }

    fn has_pending_before(&self, snapshot: &OffsetSnapshot) -> bool {
        let topics = self.pending.values().flat_map(|groups| groups.values().flat_map(BTreeMap::values));
        topics.flat_map(BTreeMap::values).any(|stored| stored.sequence <= snapshot.start_sequence)
    }

    /// Applies an offset record from the log. Returns the group id, or `None` for a tombstone.
    ///
    /// # Errors
    /// Fails if the record is malformed.
    pub(crate) fn replay(
        &mut self,
        record_type: i16,
        producer: Option<Producer>,
        key: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Option<String>, DecodeError> {
        let (group, topic, partition) = if record_type == LegacyOffsetCommitKey::RECORD_TYPE {
            let key: LegacyOffsetCommitKey<'_> = decode_key(key)?;
            (key.group.into_owned(), key.topic.into_owned(), key.partition)
        } else {
            let key: OffsetCommitKey<'_> = decode_key(key)?;
            (key.group.into_owned(), key.topic.into_owned(), key.partition)
        };
        let Some(value) = value else {
            self.remove_from_memory(&group, &topic, partition);
            return Ok(None);
        };
        let mut decoder = Decoder::new(value);
        let version = decoder.i16()?;
        let value = OffsetCommitValue::decode(&mut decoder, version)?;
        let topic_id = decoder.remaining().try_into().ok().map(Uuid);
        if topic_id.is_none() {
            decoder.finish()?;
        }
        let committed = CommittedOffset {
            topic_id,
            offset: value.offset,
            leader_epoch: value.leader_epoch,
            metadata: value.metadata.into_owned(),
            commit_timestamp: value.commit_timestamp,
            expire_timestamp: (value.expire_timestamp >= 0).then_some(value.expire_timestamp),
        };
        self.put(&group, &topic, partition, committed, producer);
        Ok(Some(group))
    }
}

fn key(group: &str, topic: &str, partition: i32) -> bytes::Bytes {
    let key = OffsetCommitKey { group: group.into(), topic: topic.into(), partition };
    encode_key(&key).expect("group and topic names came from a request, so they fit in a record key")
}

/// Adds a (group, topic, partition) key to `to_delete` for each of the committed offsets in `topics`.
fn collect_keys<'o>(
    to_delete: &mut BTreeSet<OffsetKey>,
    group: &str,
    topics: impl IntoIterator<Item = (&'o String, &'o Partitions)>,
) {
    for (topic, partitions) in topics {
        to_delete.extend(partitions.keys().map(|partition| (group.to_owned(), topic.clone(), *partition)));
    }
}

/// Returns true if an open transaction has a pending offset for the partition.
fn is_pending(
    open: &BTreeMap<String, BTreeSet<i64>>,
    pending: &BTreeMap<i64, BTreeMap<String, ByTopic>>,
    group: &str,
    topic: &str,
    partition: i32,
) -> bool {
    let producers = open.get(group).into_iter().flatten();
    producers
        .filter_map(|producer| pending.get(producer)?.get(group)?.get(topic))
        .any(|partitions| partitions.contains_key(&partition))
}

/// Returns the entry for `name`, inserting a default if needed. Allocates the key only on insertion.
fn entry<'m, V: Default>(map: &'m mut BTreeMap<String, V>, name: &str) -> &'m mut V {
    if !map.contains_key(name) {
        map.insert(name.to_owned(), V::default());
    }
    map.get_mut(name).expect("the entry exists after insertion")
}

/// Removes and returns an offset, dropping any maps that become empty.
fn take(groups: &mut BTreeMap<String, ByTopic>, group: &str, topic: &str, partition: i32) -> Option<StoredOffset> {
    let topics = groups.get_mut(group)?;
    let partitions = topics.get_mut(topic)?;
    let taken = partitions.remove(&partition);
    if partitions.is_empty() {
        topics.remove(topic);
    }
    if topics.is_empty() {
        groups.remove(group);
    }
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOPIC_ID: Uuid = Uuid([1; 16]);

    fn offset(offset: i64) -> CommittedOffset {
        CommittedOffset {
            topic_id: Some(TOPIC_ID),
            offset,
            leader_epoch: 1,
            metadata: "m".to_owned(),
            commit_timestamp: 5,
            expire_timestamp: None,
        }
    }

    fn replayed(records: &[(Option<Producer>, Record)]) -> Offsets {
        let mut offsets = Offsets::default();
        for (producer, record) in records {
            offsets
                .replay(1, *producer, &record.key, record.value.as_deref())
                .expect("the offset store can replay its own records");
        }
        offsets
    }

    fn at(offsets: &Offsets, partition: i32) -> Option<i64> {
        match offsets.fetch("g", "t", partition, false) {
            FetchedOffset::Committed(committed) => Some(committed.offset),
            _ => None,
        }
    }

    #[test]
    fn transactional_offset_applies_on_commit_unless_superseded() {
        let producer = Some(Producer { id: 7, epoch: 0 });
        let mut offsets = Offsets::default();
        let mut step = Step::default();
        offsets.commit("g", "t", 0, offset(1), None, &mut step);
        offsets.commit("g", "t", 0, offset(2), producer, &mut step);
        offsets.commit("g", "t", 1, offset(3), producer, &mut step);
        assert_eq!((at(&offsets, 0), at(&offsets, 1)), (Some(1), None));
        assert_eq!(offsets.fetch("g", "t", 1, true), FetchedOffset::Unstable);
        offsets.commit("g", "t", 1, offset(4), None, &mut step);
        offsets.on_transaction_ended(7, true);
        assert_eq!((at(&offsets, 0), at(&offsets, 1)), (Some(2), Some(4)));
        assert!(matches!(offsets.fetch("g", "t", 1, true), FetchedOffset::Committed(_)));

        let mut step = Step::default();
        offsets.commit("g", "t", 2, offset(9), producer, &mut step);
        offsets.on_transaction_ended(7, false);
        assert_eq!(at(&offsets, 2), None);
    }

    #[test]
    fn replay_restores_state() {
        let producer = Producer { id: 7, epoch: 0 };
        let (mut offsets, mut log) = (Offsets::default(), Vec::new());
        let mut step = Step::default();
        offsets.commit("g", "t", 0, offset(1), None, &mut step);
        offsets.commit("h", "t", 0, CommittedOffset { expire_timestamp: Some(8), ..offset(1) }, None, &mut step);
        log.extend(step.records.drain(..).map(|record| (None, record)));
        offsets.commit("g", "u", 3, offset(5), Some(producer), &mut step);
        log.extend(step.records.drain(..).map(|record| (Some(producer), record)));
        offsets.remove("g", "t", 0, &mut step);
        offsets.remove("g", "absent", 0, &mut step);
        assert_eq!(step.records.len(), 1, "removing an absent offset writes no tombstone");
        log.extend(step.records.drain(..).map(|record| (None, record)));
        let mut again = replayed(&log);
        for offsets in [&mut offsets, &mut again] {
            offsets.on_transaction_ended(7, true);
            assert!(matches!(offsets.fetch("g", "u", 3, true), FetchedOffset::Committed(_)));
            assert_eq!(offsets.fetch("g", "t", 0, true), FetchedOffset::Absent);
            let FetchedOffset::Committed(stored) = offsets.fetch("h", "t", 0, false) else {
                panic!("expected a committed offset")
            };
            assert_eq!((stored.offset, stored.expire_timestamp), (1, Some(8)));
        }
    }

    #[test]
    fn remove_group_drops_pending_offsets() {
        let mut offsets = Offsets::default();
        let mut step = Step::default();
        offsets.commit("g", "t", 0, offset(1), None, &mut step);
        offsets.commit("g", "t", 0, offset(2), Some(Producer { id: 7, epoch: 0 }), &mut step);
        offsets.commit("h", "t", 0, offset(3), None, &mut step);
        let mut step = Step::default();
        offsets.remove_group("g", &mut step);
        assert_eq!(step.records.len(), 1);
        offsets.on_transaction_ended(7, true);
        assert!(!offsets.has_any("g") && offsets.has_any("h"));
        offsets.expire(|_, _, committed| committed.offset == 3, &mut step);
        assert!(!offsets.has_any("h"));
        assert!(offsets.topics().is_empty() && offsets.by_topic.is_empty() && offsets.size_bytes() == 0);
    }

    /// The topic may be deleted and created again while no coordinator can write the tombstones.
    #[test]
    fn a_loaded_offset_keeps_its_topic_id() {
        let mut offsets = replayed(&[(None, offset(12).record("g", "t", 0))]);
        assert_eq!(offsets.fetch("g", "t", 0, false), FetchedOffset::Committed(&offset(12)));
        offsets.remove_topic("t", |id| id == Some(TOPIC_ID), &mut Step::default());
        assert_eq!(at(&offsets, 0), None);
    }

    #[test]
    fn remove_topic_deletes_only_its_offsets() {
        let mut offsets = Offsets::default();
        let mut step = Step::default();
        for (group, topic, producer) in [("g", "t", None), ("g", "u", None), ("h", "t", None), ("i", "t", Some(7))] {
            let producer = producer.map(|id| Producer { id, epoch: 0 });
            (0..2).for_each(|partition| offsets.commit(group, topic, partition, offset(1), producer, &mut step));
        }
        assert_eq!(offsets.topics(), ["t", "u"].map(str::to_owned).into());
        let mut step = Step::default();
        offsets.remove_topic("t", |of| of != Some(TOPIC_ID), &mut step);
        assert!(step.records.is_empty(), "offsets with a different topic id are kept");
        offsets.remove_topic("t", |of| of == Some(TOPIC_ID), &mut step);
        assert_eq!(step.records.len(), 6, "one tombstone per group and partition");
        assert_eq!(offsets.topics(), ["u".to_owned()].into());
        offsets.remove_topic("t", |_| true, &mut step);
        assert_eq!(step.records.len(), 6);
        offsets.on_transaction_ended(7, true);
        assert!(offsets.has_any("g") && !offsets.has_any("h") && !offsets.has_any("i"));
    }
}
