//! The store of committed offsets by group, topic and partition, including those pending in open transactions.
//!
//! Invariant: the store equals the result of replaying the log in order, and a transactional offset takes effect only
//! with its commit marker. The groups decide whether a commit is allowed.

mod map;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use engine_runtime::memory::heap::{entry_bytes, map_bytes, node_bytes, shared_bytes, tree_bytes};
use map::{ByTopic, Name, OffsetMap};
use wire::protocol::data::{LegacyOffsetCommitKey, OffsetCommitKey, OffsetCommitValue};
use wire::protocol::value::{decode_key, encode_key, encode_value};
use wire::protocol::{DecodeError, Decoder, Message, RecordData, Uuid};

use crate::snapshots::{SnapshotChunk, SnapshotProgress};
use crate::{Producer, Record, Step};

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
    /// For an offset that a mirror has copied, its term and its round (mirroring M15). It follows the topic id in the
    /// record.
    pub mirror_version: Option<std::num::NonZeroU64>,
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
        let mirror_version = self.mirror_version.map(|version| version.get().to_be_bytes());
        let value = [&value[..], topic_id, mirror_version.as_ref().map_or(&[][..], |bytes| bytes)].concat();
        Record { key: key(group, topic, partition), value: Some(value.into()) }
    }
}

/// Maximum size of an offset record in bytes, excluding its strings.
const RECORD_BYTES: usize = 100;
/// Memory of a topic in the index of groups by topic, besides its groups. A topic name has at most 249 bytes.
const INDEXED_TOPIC_BYTES: usize = node_bytes::<Name, ()>() + shared_bytes(249);
/// Pending offsets that replace committed ones need no free memory while they take less than these bytes plus a quarter
/// of the memory of the committed offsets. Transactional applications thus continue when the memory is exhausted.
const FREE_PENDING_BYTES: usize = 32 << 10;

/// Returns the maximum size of an offset's record in the log, in bytes.
pub(crate) fn record_bytes(group: &str, topic: &str, metadata_len: usize) -> usize {
    group.len() + topic.len() + metadata_len + RECORD_BYTES
}

/// A committed consumer offset and a sequence number. Offset commits are numbered in the order of their log records, so
/// the number shows which of two commits is newer.
#[derive(Debug, Clone)]
struct StoredOffset {
    committed: CommittedOffset,
    sequence: u64,
    /// The time of the first of the consecutive commits of this offset, as far as the replayed log shows them.
    moved_at_ms: i64,
}

impl StoredOffset {
    fn metadata_len(&self) -> usize {
        self.committed.metadata.len()
    }
}

/// Committed offsets, by partition index.
type Committed = OffsetMap<i32>;
/// Offsets of open transactions, by partition index and producer id.
type Pending = OffsetMap<(i32, i64)>;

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
    committed: Committed,
    /// For each topic, the groups that have committed offsets for it.
    by_topic: BTreeMap<Name, BTreeSet<Name>>,
    pending: Pending,
    /// The keys of the pending offsets, by producer id and sequence number.
    by_producer: BTreeMap<(i64, u64), OffsetKey>,
    sequence: u64,
    /// Estimated total record size of the committed offsets, in bytes.
    bytes: usize,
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
type OffsetKey = (Name, Name, i32);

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
        let stored = StoredOffset { moved_at_ms: committed.commit_timestamp, committed, sequence: self.sequence };
        let Some(Producer { id, .. }) = producer else { return self.store(group, topic, partition, stored) };
        if let Some(before) = self.pending.insert(group, topic, (partition, id), stored) {
            self.by_producer.remove(&(id, before.sequence));
        }
        let (group, topic) = self.pending.names(group, topic).expect("the offset was just inserted");
        self.by_producer.insert((id, self.sequence), (group, topic, partition));
    }

    fn store(&mut self, group: &str, topic: &str, partition: i32, mut stored: StoredOffset) {
        let before = self.committed.partitions(group, topic).and_then(|partitions| partitions.get(&partition));
        if let Some(before) = before.filter(|before| before.committed.offset == stored.committed.offset) {
            stored.moved_at_ms = before.moved_at_ms;
        }
        self.bytes += record_bytes(group, topic, stored.metadata_len());
        if let Some(before) = self.committed.insert(group, topic, partition, stored) {
            self.bytes -= record_bytes(group, topic, before.metadata_len());
            return;
        }
        let (group, topic) = self.committed.names(group, topic).expect("the offset was just inserted");
        self.by_topic.entry(topic).or_default().insert(group);
    }

    /// Returns when the committed offset last changed, in milliseconds since the Unix epoch. Consumers also commit an
    /// unchanged offset.
    pub(crate) fn moved_at_ms(&self, group: &str, topic: &str, partition: i32) -> Option<i64> {
        Some(self.committed.partitions(group, topic)?.get(&partition)?.moved_at_ms)
    }

    /// Returns the estimated total record size of the committed offsets, in bytes.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.bytes as u64
    }

    /// Returns an upper limit on the memory use of all offsets, in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        let deferred = self.snapshot.as_ref().map_or(0, |snapshot| snapshot.deferred.len());
        let roots = usize::from(!self.committed.groups.is_empty()) + usize::from(!self.pending.groups.is_empty());
        self.committed.bytes
            + self.pending.bytes
            + roots * node_bytes::<Name, ByTopic<i32>>()
            + map_bytes(&self.by_topic)
            + self.by_topic.len() * INDEXED_TOPIC_BYTES
            + map_bytes(&self.by_producer)
            + tree_bytes::<OffsetKey, ()>(deferred)
    }

    /// Estimates by how many bytes memory use grows if `group` commits offsets. `offsets` yields the topic, partition
    /// and length of the metadata of each, sorted by topic and without a repeated partition.
    ///
    /// A new offset counts in full. Overwriting an offset counts only the increase in metadata length. In a transaction
    /// the old value stays until the end, which counts beyond [`FREE_PENDING_BYTES`].
    pub(crate) fn growth<'t>(
        &self,
        group: &str,
        offsets: impl Iterator<Item = (&'t str, i32, usize)>,
        in_transaction: bool,
    ) -> usize {
        let mut new_bytes = if self.committed.groups.contains_key(group) { 0 } else { Pending::group_bytes(group) };
        let mut copy_bytes = Pending::group_bytes(group);
        let index_bytes = if in_transaction { entry_bytes::<(i64, u64), OffsetKey>() } else { 0 };
        let mut previous_topic = None;
        for (topic, partition, metadata_len) in offsets {
            let partitions = self.committed.partitions(group, topic);
            if previous_topic.replace(topic) != Some(topic) {
                *(if partitions.is_some() { &mut copy_bytes } else { &mut new_bytes }) += Pending::topic_bytes(topic);
            }
            let bytes_of = |metadata_len| Pending::offset_bytes(group, topic, metadata_len) + index_bytes;
            let known_bytes = partitions.and_then(|it| it.get(&partition)).map_or(0, |it| bytes_of(it.metadata_len()));
            new_bytes += bytes_of(metadata_len).saturating_sub(known_bytes);
            copy_bytes += known_bytes;
        }
        let free_bytes = (FREE_PENDING_BYTES + self.committed.bytes / 4).saturating_sub(self.pending.bytes);
        new_bytes + if in_transaction { copy_bytes.saturating_sub(free_bytes) } else { 0 }
    }

    /// Looks up a partition's committed offset. With `stable`, returns `Unstable` if an open transaction may still
    /// change it.
    pub(crate) fn fetch(&self, group: &str, topic: &str, partition: i32, stable: bool) -> FetchedOffset<'_> {
        if stable && self.is_pending(group, topic, partition) {
            return FetchedOffset::Unstable;
        }
        let stored = self.committed.partitions(group, topic).and_then(|partitions| partitions.get(&partition));
        stored.map_or(FetchedOffset::Absent, |stored| FetchedOffset::Committed(&stored.committed))
    }

    /// Returns the topics and partitions for which the group has committed offsets.
    pub(crate) fn partitions(&self, group: &str) -> impl Iterator<Item = (&str, impl Iterator<Item = i32>)> {
        let topics = self.committed.groups.get(group).into_iter().flatten();
        topics.map(|(topic, partitions)| (&**topic, partitions.keys().copied()))
    }

    /// Returns the topics in which the group has committed or pending offsets. A topic may be repeated.
    pub(crate) fn topics_of<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a str> {
        let committed = self.committed.groups.get(group).into_iter().flat_map(BTreeMap::keys);
        committed.chain(self.pending.groups.get(group).into_iter().flat_map(BTreeMap::keys)).map(|topic| &**topic)
    }

    fn is_pending(&self, group: &str, topic: &str, partition: i32) -> bool {
        self.pending.producers(group, topic, partition).next().is_some()
    }

    /// Returns true if the group has any offsets, either committed or pending in an open transaction.
    pub(crate) fn has_any(&self, group: &str) -> bool {
        self.committed.groups.contains_key(group) || self.pending.groups.contains_key(group)
    }

    /// Returns true if the group's first committed offset has been copied by a mirror.
    pub(crate) fn is_mirrored(&self, group: &str) -> bool {
        let first = self.partitions(group).find_map(|(topic, mut partitions)| Some((topic, partitions.next()?)));
        first.is_some_and(|(topic, partition)| {
            matches!(self.fetch(group, topic, partition, false), FetchedOffset::Committed(it) if it.mirror_version.is_some())
        })
    }

    /// Returns the time of the group's last commit that is not a mirror's, in milliseconds since the Unix epoch. It is
    /// `i64::MAX` while a transaction has offsets of the group.
    pub(crate) fn last_own_commit_ms(&self, group: &str) -> Option<i64> {
        if self.pending.groups.contains_key(group) {
            return Some(i64::MAX);
        }
        let stored = self.committed.groups.get(group)?.values().flat_map(|partitions| partitions.values());
        stored.filter(|it| it.committed.mirror_version.is_none()).map(|it| it.committed.commit_timestamp).max()
    }

    /// Returns the first id within `from` of a group that has committed offsets.
    pub(crate) fn first_group(&self, from: Bound<&str>) -> Option<&str> {
        self.committed.groups.range::<str, _>((from, Bound::Unbounded)).next().map(|(group, _)| &**group)
    }

    /// Deletes a partition's committed and pending offsets, and writes a tombstone if there were any.
    pub(crate) fn remove(&mut self, group: &str, topic: &str, partition: i32, step: &mut Step) {
        if self.remove_from_memory(group, topic, partition) {
            step.records.push(Record { key: key(group, topic, partition), value: None });
        }
    }

    /// Deletes the offsets of a group in a topic for which `is_removed` returns true, until `step` is full.
    fn remove_if(&mut self, group: &str, topic: &str, is_removed: impl Fn(&CommittedOffset) -> bool, step: &mut Step) {
        let committed = self.committed.partitions(group, topic).into_iter().flatten().map(|(index, it)| (*index, it));
        let pending = self.pending.partitions(group, topic).into_iter().flatten().map(|((index, _), it)| (*index, it));
        let removed = committed.chain(pending).filter(|(_, stored)| is_removed(&stored.committed));
        for partition in Vec::from_iter(removed.map(|(partition, _)| partition)) {
            if step.is_full() {
                return;
            }
            self.remove(group, topic, partition, step);
        }
    }

    /// Deletes the offsets of a group, until `step` is full.
    pub(crate) fn remove_group(&mut self, group: &str, step: &mut Step) {
        while !step.is_full() {
            let Some(topic) = self.topics_of(group).next().map(str::to_owned) else { return };
            self.remove_if(group, &topic, |_| true, step);
        }
    }

    /// Deletes the offsets of deleted topics, until `step` is full. Looks only at the topics in `names`, or at all if
    /// it is `None`.
    ///
    /// A new topic may have reused the name, so an offset is deleted only if `is_removed` returns true for the topic's
    /// name and the id stored with the offset. That id is `None` if unknown.
    pub(crate) fn remove_topics(
        &mut self,
        names: Option<&BTreeSet<&str>>,
        is_removed: impl Fn(&str, Option<Uuid>) -> bool,
        step: &mut Step,
    ) {
        let indexed = match names {
            Some(names) => Vec::from_iter(names.iter().filter_map(|name| self.by_topic.get_key_value(*name))),
            None => Vec::from_iter(&self.by_topic),
        };
        let committed = indexed.into_iter().flat_map(|(topic, groups)| groups.iter().map(move |group| (group, topic)));
        let pending = self.pending.groups.iter().flat_map(|(group, topics)| topics.keys().map(move |it| (group, it)));
        let pending = pending.filter(|(_, topic)| names.is_none_or(|names| names.contains(&***topic)));
        let pairs = Vec::from_iter(committed.chain(pending).map(|(group, topic)| (group.clone(), topic.clone())));
        for (group, topic) in pairs {
            if step.is_full() {
                return;
            }
            self.remove_if(&group, &topic, |committed| is_removed(&topic, committed.topic_id), step);
        }
    }

    /// Deletes the offsets of `group` for which `is_expired(topic, offset)` is true, until `step` is full. An offset
    /// with a pending transactional update stays. Returns the number of offsets that it has looked at.
    pub(crate) fn expire(
        &mut self,
        group: &str,
        is_expired: impl Fn(&str, &CommittedOffset) -> bool,
        step: &mut Step,
    ) -> usize {
        let mut visits = 0;
        let topics = Vec::from_iter(self.committed.groups.get(group).into_iter().flat_map(BTreeMap::keys).cloned());
        for topic in topics {
            let offsets = self.committed.partitions(group, &topic).into_iter().flatten().inspect(|_| visits += 1);
            let expired = offsets.filter(|(_, stored)| is_expired(&topic, &stored.committed));
            for partition in Vec::from_iter(expired.map(|(partition, _)| *partition)) {
                if step.is_full() {
                    return visits;
                }
                if !self.is_pending(group, &topic, partition) {
                    self.remove(group, &topic, partition, step);
                }
            }
        }
        visits
    }

    /// Removes a partition's committed and pending offsets from memory. Returns true if there were any.
    fn remove_from_memory(&mut self, group: &str, topic: &str, partition: i32) -> bool {
        let producers = Vec::from_iter(self.pending.producers(group, topic, partition));
        for id in &producers {
            let pending = self.pending.remove(group, topic, &(partition, *id)).expect("the offset was just found");
            self.by_producer.remove(&(*id, pending.sequence));
        }
        let Some(removed) = self.committed.remove(group, topic, &partition) else { return !producers.is_empty() };
        self.bytes -= record_bytes(group, topic, removed.metadata_len());
        if self.committed.partitions(group, topic).is_none() {
            let groups = self.by_topic.get_mut(topic).expect("every topic with offsets is in the by_topic index");
            groups.remove(group);
            if groups.is_empty() {
                self.by_topic.remove(topic);
            }
        }
        true
    }

    /// Applies the producer's pending offsets on commit, or discards them on abort.
    pub(crate) fn on_transaction_ended(&mut self, producer_id: i64, committed: bool) {
        while let Some((&first, _)) = self.by_producer.range((producer_id, 0)..=(producer_id, u64::MAX)).next() {
            let (group, topic, partition) = self.by_producer.remove(&first).expect("the key was just found");
            let stored = self.pending.remove(&group, &topic, &(partition, producer_id));
            let stored = stored.expect("every key in the index of producers has a pending offset");
            if committed {
                self.apply_transactional(&group, &topic, partition, stored);
            }
        }
    }

    /// Makes a consumer offset that was written in a transaction take effect, now that the transaction has committed.
    /// Does nothing if the group has committed a newer offset for the partition in the meantime.
    fn apply_transactional(&mut self, group: &str, topic: &str, partition: i32, stored: StoredOffset) {
        let present = self.committed.partitions(group, topic).and_then(|partitions| partitions.get(&partition));
        let sequence = stored.sequence;
        if present.is_some_and(|present| present.sequence > sequence) {
            return;
        }
        self.store(group, topic, partition, stored);
        if let Some(snapshot) = self.snapshot.as_mut().filter(|snapshot| sequence <= snapshot.start_sequence) {
            let (group, topic) = self.committed.names(group, topic).expect("the offset was just stored");
            snapshot.deferred.insert((group, topic, partition));
        }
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
        let Offsets { committed: OffsetMap { groups, .. }, pending, sequence, .. } = self;
        let from = snapshot.cursor.clone();
        let first = from.as_ref().map_or(Bound::Unbounded, |(group, ..)| Bound::Included(&**group));
        let mut last: Option<(&Name, &Name, i32)> = None;
        for (group, topics) in groups.range_mut::<str, _>((first, Bound::Unbounded)) {
            let from = from.as_ref().filter(|(of, ..)| of == group);
            let first = from.map_or(Bound::Unbounded, |(_, topic, _)| Bound::Included(&**topic));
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
                    if pending.producers(group, topic, *partition).next().is_some() {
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
        let Offsets { committed: OffsetMap { groups, .. }, pending, sequence, .. } = self;
        snapshot.deferred.retain(|(group, topic, partition)| {
            if chunk.is_full() {
                return true;
            }
            chunk.count_visit();
            let stored = groups.get_mut(group).and_then(|topics| topics.get_mut(topic)?.get_mut(partition));
            let Some(stored) = stored.filter(|stored| stored.sequence <= snapshot.start_sequence) else { return false };
            if pending.producers(group, topic, *partition).next().is_some() {
                return true;
            }
            *sequence += 1;
            stored.sequence = *sequence;
            chunk.push(step, stored.committed.record(group, topic, *partition));
            false
        });
    }

    fn has_pending_before(&self, snapshot: &OffsetSnapshot) -> bool {
        self.by_producer.keys().any(|(_, sequence)| *sequence <= snapshot.start_sequence)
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
        let topic_id = (!decoder.remaining().is_empty()).then(|| decoder.take(16)).transpose()?;
        let topic_id = topic_id.map(|id| Uuid(id.try_into().expect("16 bytes were taken")));
        let mirror_version = (!decoder.remaining().is_empty()).then(|| decoder.i64()).transpose()?;
        decoder.finish()?;
        let committed = CommittedOffset {
            topic_id,
            offset: value.offset,
            leader_epoch: value.leader_epoch,
            metadata: value.metadata.into_owned(),
            commit_timestamp: value.commit_timestamp,
            expire_timestamp: (value.expire_timestamp >= 0).then_some(value.expire_timestamp),
            mirror_version: mirror_version.and_then(|version| std::num::NonZeroU64::new(version as u64)),
        };
        self.put(&group, &topic, partition, committed, producer);
        Ok(Some(group))
    }
}

fn key(group: &str, topic: &str, partition: i32) -> bytes::Bytes {
    let key = OffsetCommitKey { group: group.into(), topic: topic.into(), partition };
    encode_key(&key).expect("group and topic names came from a request, so they fit in a record key")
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
            mirror_version: None,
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
        offsets.expire("h", |_, committed| committed.offset == 3, &mut step);
        assert!(!offsets.has_any("h"));
        assert!(offsets.memory_bytes() == 0 && offsets.by_topic.is_empty() && offsets.size_bytes() == 0);
    }

    /// The topic may be deleted and created again while no coordinator can write the tombstones.
    #[test]
    fn a_loaded_offset_keeps_its_topic_id() {
        let mut offsets = replayed(&[(None, offset(12).record("g", "t", 0))]);
        assert_eq!(offsets.fetch("g", "t", 0, false), FetchedOffset::Committed(&offset(12)));
        offsets.remove_topics(Some(&["t"].into()), |_, id| id == Some(TOPIC_ID), &mut Step::default());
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
        let mut step = Step::default();
        offsets.remove_topics(Some(&["t"].into()), |_, of| of != Some(TOPIC_ID), &mut step);
        assert!(step.records.is_empty(), "offsets with a different topic id are kept");
        offsets.remove_topics(Some(&["t"].into()), |_, of| of == Some(TOPIC_ID), &mut step);
        assert_eq!(step.records.len(), 6, "one tombstone per group and partition");
        assert!(offsets.topics_of("g").eq(["u"]));
        offsets.remove_topics(Some(&["t"].into()), |_, _| true, &mut step);
        assert_eq!(step.records.len(), 6);
        offsets.on_transaction_ended(7, true);
        assert!(offsets.has_any("g") && !offsets.has_any("h") && !offsets.has_any("i"));
    }
}
