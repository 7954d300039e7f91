//! The checker of the combined workload. Clients report what they send and receive, and a violation panics at once.
//!
//! - A record has one offset, and an offset has one record.
//! - A log starts above a record only if one of the topic's [`DeletionRules`] allows that.
//! - A reader passes a record without receiving it only if compaction may remove it, or if its transaction is not
//!   committed and the reader uses `read_committed`.
//! - `read_committed` receives a record only if its producer has asked to commit, and then receives all of the
//!   transaction.
//! - A commit marker ends only a transaction whose producer has asked to commit.
//! - A restore loses only the records that were not uploaded, and the transactions of which they were a part.
//! - A crash loses an acknowledged record only as [`relaxed`](super::relaxed) allows, and no record that was visible.
//! - A mirror has its source's records at the same offsets. A promotion loses none. A failover loses only those beyond
//!   the cut, and in each partition the transactions that are open there.
//!
//! A request that has timed out can take effect at any later time, and a broker can have old metadata. The rules
//! therefore use the shortest retention that the operator has ever requested for a topic.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use checker::Summary;
use engine_metadata::MetadataImage;
use engine_storage::shard::message::PartitionId;
use wire::protocol::Uuid;

use super::features::Feature;

/// An upper bound on the size of a transaction marker.
const MARKER_BYTES: u64 = 100;
/// The number of markers that a log may have beyond the last offset that any client has seen.
const MAX_UNSEEN_MARKERS: i64 = 4;

/// The number of a record, which the record carries in a header.
pub(super) type RecordId = usize;
pub(super) type TransactionId = usize;

/// The rules by which the operator lets a topic's records disappear.
#[derive(Debug, Default)]
pub(super) struct DeletionRules {
    retention_ms: Option<i64>,
    retention_bytes: Option<i64>,
    is_compacted: bool,
    /// True if tiering may have been switched off, which deletes the uploaded records.
    drops_remote_tier: bool,
}

impl DeletionRules {
    /// Takes into account that the topic config `name` may have `value` from now on.
    pub(super) fn allow(&mut self, name: &str, value: &str) {
        let lower = |limit: &mut Option<i64>| {
            *limit = value.parse().ok().filter(|value| *value >= 0).into_iter().chain(*limit).min();
        };
        match name {
            "retention.ms" => lower(&mut self.retention_ms),
            "retention.bytes" => lower(&mut self.retention_bytes),
            "cleanup.policy" => self.is_compacted |= value.contains("compact"),
            "remote.storage.enable" => self.drops_remote_tier |= value == "false",
            _ => {}
        }
    }

    /// Returns true if the topic may have had a retention limit, without which `--max-disk` deletes nothing.
    fn may_have_limit(&self) -> bool {
        self.retention_ms.or(self.retention_bytes).is_some()
    }
}

/// A record that a producer has tried to write.
#[derive(Debug, Clone)]
pub(super) struct SentRecord {
    pub partition: PartitionId,
    pub key: u64,
    pub is_tombstone: bool,
    /// The record's share of its batch's size, rounded up.
    pub bytes: u64,
    /// The time of the first attempt, in milliseconds since the Unix epoch. No broker has received the record earlier.
    pub sent_ms: i64,
    pub transaction: Option<TransactionId>,
}

#[derive(Debug)]
struct Record {
    sent: SentRecord,
    /// `None` until an acknowledgement or a reader reveals the offset.
    offset: Option<i64>,
    /// True if a restore has lost this record, or a later one of its transaction in the same partition.
    is_lost: bool,
    /// True if crashes have lost this record of a relaxed topic. Only a delayed request can store it again.
    has_vanished: bool,
}

#[derive(Debug, Clone, Default)]
struct Transaction {
    producer_id: i64,
    is_commit_requested: bool,
    /// Whether the transaction is committed, as far as its producer or a reader has found out.
    is_committed: Option<bool>,
}

#[derive(Default)]
struct Partition {
    offsets: BTreeMap<i64, RecordId>,
    by_key: BTreeMap<u64, Vec<RecordId>>,
    /// The size of the records whose offsets are unknown.
    unplaced_bytes: u64,
    /// The highest log start offset, last stable offset and end offset that clients have seen.
    start: i64,
    stable_end: i64,
    end: i64,
    /// Like `end`, but without acknowledgements, which a relaxed topic gives above the high watermark.
    visible_end: i64,
    /// The highest offset in any DeleteRecords request, and in any that has succeeded.
    requested_start: i64,
    confirmed_start: i64,
    /// `--max-disk` may delete the records that were sent before this time.
    disk_limit_ms: i64,
    /// The end of the records that the remote store has for certain.
    uploaded_end: i64,
    /// The end of the offsets that a mirror had skipped when it became writable.
    skipped_end: i64,
    /// For each consumer, the offset up to which it has read everything that was not deleted.
    positions: BTreeMap<&'static str, i64>,
}

struct Topic {
    name: String,
    /// True once the operator has asked to delete the topic.
    is_deleted: bool,
}

/// Everything that the clients of one seed have sent and seen.
#[derive(Default)]
pub(super) struct History {
    records: Vec<Record>,
    transactions: Vec<Transaction>,
    topics: BTreeMap<Uuid, Topic>,
    partitions: BTreeMap<PartitionId, Partition>,
    /// The rules by topic name. A late request can apply to any topic of that name.
    rules: BTreeMap<String, DeletionRules>,
    /// True if clocks jump. A wrong clock may then expire any record of a topic with a time limit.
    has_wrong_clocks: bool,
    acknowledged: u64,
    has_failed_over: bool,
    read: u64,
    /// The features that have had an effect.
    pub occurred: BTreeSet<Feature>,
    /// Further counters for the seed's report, by name.
    pub tally: BTreeMap<&'static str, u64>,
}

impl History {
    pub(super) fn new(has_wrong_clocks: bool) -> History {
        History { has_wrong_clocks, ..History::default() }
    }

    pub(super) fn summary(&self) -> Summary {
        Summary { acknowledged: self.acknowledged, read: self.read, sent: self.records.len() as u64 }
    }

    pub(super) fn rules(&mut self, topic: &str) -> &mut DeletionRules {
        self.rules.entry(topic.to_owned()).or_default()
    }

    fn rules_of(&self, id: PartitionId) -> &DeletionRules {
        &self.rules[&self.topics[&id.topic_id].name]
    }

    pub(super) fn topic_name(&self, id: PartitionId) -> &str {
        &self.topics[&id.topic_id].name
    }

    /// Returns the partition's name as Kafka writes it.
    pub(super) fn name(&self, id: PartitionId) -> String {
        format!("{}-{}", self.topics[&id.topic_id].name, id.partition)
    }

    /// Notes a partition that the metadata lists. Returns false if its topic is being deleted.
    pub(super) fn discover(&mut self, topic: &str, id: PartitionId) -> bool {
        self.partitions.entry(id).or_default();
        let topic = self.topics.entry(id.topic_id).or_insert_with(|| Topic { name: topic.into(), is_deleted: false });
        !topic.is_deleted
    }

    pub(super) fn request_deletion(&mut self, topic_id: Uuid) {
        self.topics.get_mut(&topic_id).expect("the topic was discovered").is_deleted = true;
    }

    pub(super) fn exists(&self, id: PartitionId) -> bool {
        self.partitions.contains_key(&id) && !self.topics[&id.topic_id].is_deleted
    }

    /// Returns every partition that any client has seen, except those of deleted topics.
    pub(super) fn partitions(&self) -> Vec<PartitionId> {
        self.partitions.keys().copied().filter(|id| self.exists(*id)).collect()
    }

    fn partition(&mut self, id: PartitionId) -> &mut Partition {
        self.partitions.get_mut(&id).expect("the partition was discovered")
    }

    /// Returns the highest log start offset and end offset that clients have seen.
    pub(super) fn offsets(&self, id: PartitionId) -> Range<i64> {
        self.partitions[&id].start..self.partitions[&id].end
    }

    pub(super) fn next_record_id(&self) -> RecordId {
        self.records.len()
    }

    pub(super) fn send(&mut self, sent: SentRecord) {
        let id = self.records.len();
        let partition = self.partition(sent.partition);
        partition.by_key.entry(sent.key).or_default().push(id);
        partition.unplaced_bytes += sent.bytes;
        self.records.push(Record { sent, offset: None, is_lost: false, has_vanished: false });
    }

    pub(super) fn acknowledge(&mut self, id: PartitionId, base_offset: i64, records: Range<RecordId>) {
        self.acknowledged += records.len() as u64;
        (base_offset..).zip(records).for_each(|(offset, record)| self.place(id, offset, record));
    }

    fn place(&mut self, id: PartitionId, offset: i64, number: RecordId) {
        let record = &self.records[number];
        let is_consistent = record.sent.partition == id && record.offset.is_none_or(|known| known == offset);
        assert!(is_consistent, "duplicate record at offset {offset} of {}: {record:?}", self.name(id));
        let placed_bytes = if record.offset.is_none() { record.sent.bytes } else { 0 };
        self.records[number].offset = Some(offset);
        self.records[number].has_vanished = false;
        let partition = self.partition(id);
        partition.unplaced_bytes -= placed_bytes;
        partition.end = partition.end.max(offset + 1);
        let known = *partition.offsets.entry(offset).or_insert(number);
        assert_eq!(known, number, "two records at offset {offset} of {}", self.name(id));
    }

    /// Forgets the offsets of acknowledged `records` that crashes have lost, so that other records can get them. Checks
    /// that none of them was visible.
    pub(super) fn observe_loss(&mut self, id: PartitionId, records: Range<RecordId>) {
        for number in records {
            let offset = self.records[number].offset.take().expect("an acknowledged record has an offset");
            let visible_end = self.partitions[&id].visible_end;
            let name = self.name(id);
            assert!(
                offset >= visible_end,
                "lost record: {name} was visible up to {visible_end}, but has lost {offset}"
            );
            self.records[number].has_vanished = true;
            let bytes = self.records[number].sent.bytes;
            let partition = self.partition(id);
            partition.offsets.remove(&offset);
            partition.unplaced_bytes += bytes;
            partition.end = partition.offsets.last_key_value().map_or(0, |(last, _)| last + 1).max(visible_end);
        }
    }

    /// Returns false if the record has vanished, or if nothing has revealed its offset.
    pub(super) fn has_offset(&self, record: RecordId) -> bool {
        self.records[record].offset.is_some()
    }

    /// Returns the record with the highest offset that a client knows.
    pub(super) fn last_record(&self, id: PartitionId) -> Option<RecordId> {
        self.partitions.get(&id)?.offsets.last_key_value().map(|(_, record)| *record)
    }

    /// Checks the result of a ListOffsets request for the latest offset. `record` was known before the request.
    pub(super) fn observe_latest_offset(&self, id: PartitionId, latest: i64, record: RecordId) {
        let Some(offset) = self.records[record].offset.filter(|_| self.exists(id)) else { return };
        assert!(offset < latest, "stale latest offset: {} reports {latest} after it had {offset}", self.name(id));
    }

    pub(super) fn begin_transaction(&mut self, producer_id: i64) -> TransactionId {
        self.transactions.push(Transaction { producer_id, ..Transaction::default() });
        self.transactions.len() - 1
    }

    pub(super) fn request_commit(&mut self, transaction: TransactionId) {
        self.transactions[transaction].is_commit_requested = true;
    }

    pub(super) fn confirm_commit(&mut self, number: TransactionId) {
        let before = self.transactions[number].is_committed.replace(true);
        assert_ne!(before, Some(false), "transaction {number} is committed, but a reader has skipped a part of it");
        self.occurred.insert(Feature::Transactions);
    }

    pub(super) fn request_start(&mut self, id: PartitionId, offset: i64) {
        let partition = self.partition(id);
        partition.requested_start = partition.requested_start.max(offset);
    }

    pub(super) fn confirm_start(&mut self, id: PartitionId, offset: i64) {
        let partition = self.partition(id);
        partition.confirmed_start = partition.confirmed_start.max(offset);
    }

    /// Lets `--max-disk` delete the partition's records that are sent before `until_ms`.
    pub(super) fn allow_disk_limit_deletion(&mut self, id: PartitionId, until_ms: i64) {
        self.partition(id).disk_limit_ms = until_ms;
    }

    /// Returns an upper bound on the size of the partition's log from `start` on.
    pub(super) fn max_bytes_from(&self, id: PartitionId, start: i64) -> u64 {
        let partition = &self.partitions[&id];
        let known = || partition.offsets.range(start..).map(|(_, record)| self.records[*record].sent.bytes);
        let markers = (partition.end - start - known().count() as i64).max(0) + MAX_UNSEEN_MARKERS;
        known().sum::<u64>() + partition.unplaced_bytes + markers as u64 * MARKER_BYTES
    }

    /// Checks that the topic's rules allow the deletion of every record below `start`.
    pub(super) fn observe_start(&mut self, id: PartitionId, start: i64, now_ms: i64) {
        if !self.exists(id) || start <= self.partitions[&id].start {
            return;
        }
        let causes = self.deletion_causes(id, start, now_ms).unwrap_or_else(|violation| panic!("{violation}"));
        self.occurred.extend(causes);
        self.partition(id).start = start;
    }

    /// Notes that a mirror had skipped the offsets up to `end` when it became writable.
    pub(super) fn observe_skip(&mut self, id: PartitionId, end: i64) {
        self.partition(id).skipped_end = end;
    }

    /// Returns the end of the offsets that a mirror had skipped when it became writable. Its log may still cover them.
    pub(super) fn skipped_end(&self, id: PartitionId) -> i64 {
        self.partitions[&id].skipped_end
    }

    /// Returns true if the topic's rules allow the deletion of every record below `start`.
    pub(super) fn may_start_at(&self, id: PartitionId, start: i64, now_ms: i64) -> bool {
        start <= self.partitions[&id].start || self.deletion_causes(id, start, now_ms).is_ok()
    }

    fn deletion_causes(&self, id: PartitionId, start: i64, now_ms: i64) -> Result<Vec<Feature>, String> {
        let rules = self.rules_of(id);
        let partition = &self.partitions[&id];
        let mut causes = Vec::new();
        for (offset, record) in partition.offsets.range(partition.start..start) {
            let sent_ms = self.records[*record].sent.sent_ms;
            let is_displaced = sent_ms < partition.disk_limit_ms && rules.may_have_limit();
            if *offset < partition.requested_start || is_displaced || rules.drops_remote_tier {
                continue;
            }
            let is_old = rules.retention_ms.is_some_and(|limit| now_ms - sent_ms > limit || self.has_wrong_clocks);
            let is_excess = || rules.retention_bytes.is_some_and(|it| self.max_bytes_from(id, offset + 1) >= it as u64);
            // Compaction removes a segment that has become empty.
            if !is_old && self.may_be_compacted(*record) {
                continue;
            }
            if !is_old && !is_excess() {
                return Err(format!(
                    "lost record: {} starts at {start}, but no rule allows deleting offset {offset}, which is {} ms old \
                     and is followed by at most {} bytes; {rules:?}",
                    self.name(id),
                    now_ms - sent_ms,
                    self.max_bytes_from(id, offset + 1)
                ));
            }
            causes.push(if is_old { Feature::RetentionByTime } else { Feature::RetentionBySize });
        }
        Ok(causes)
    }

    pub(super) fn observe_ends(&mut self, id: PartitionId, stable_end: i64, end: i64) {
        let partition = self.partition(id);
        partition.stable_end = partition.stable_end.max(stable_end);
        partition.end = partition.end.max(end);
        partition.visible_end = partition.visible_end.max(end);
    }

    /// Returns whether `read_committed` receives the record, or `None` if that is unknown.
    fn is_committed(&self, record: RecordId) -> Option<bool> {
        let Some(number) = self.records[record].sent.transaction else { return Some(true) };
        match &self.transactions[number] {
            _ if self.records[record].is_lost => Some(false),
            Transaction { is_commit_requested: false, .. } => Some(false),
            transaction => transaction.is_committed,
        }
    }

    pub(super) fn is_compacted(&self, id: PartitionId) -> bool {
        self.rules_of(id).is_compacted
    }

    /// Returns true if compaction may remove the record at `offset`.
    pub(super) fn may_be_compacted_at(&self, id: PartitionId, offset: i64) -> bool {
        self.partitions[&id].offsets.get(&offset).is_some_and(|record| self.may_be_compacted(*record))
    }

    /// Returns true if a share group can receive a record at `offset`, or if the offset is deleted. Every topic that
    /// has had the name `topic` counts.
    pub(super) fn may_deliver(&self, topic: &str, partition: i32, offset: i64, is_read_committed: bool) -> bool {
        let is_visible = |record: &RecordId| !is_read_committed || self.is_committed(*record) != Some(false);
        let mut named =
            self.partitions.iter().filter(|(id, _)| id.partition == partition && self.topic_name(**id) == topic);
        named.any(|(id, it)| !self.exists(*id) || offset < it.start || it.offsets.get(&offset).is_some_and(is_visible))
    }

    /// Returns true if compaction may remove the record.
    fn may_be_compacted(&self, number: RecordId) -> bool {
        let Record { sent, offset, .. } = &self.records[number];
        let replaces = |other: &RecordId| {
            let Record { offset: other_offset, is_lost, has_vanished, .. } = self.records[*other];
            !has_vanished
                && (other_offset.is_none() || other_offset > *offset)
                && (is_lost || self.is_committed(*other) != Some(false))
        };
        self.rules_of(sent.partition).is_compacted
            && (sent.is_tombstone
                || self.is_committed(number) != Some(true)
                || self.partitions[&sent.partition].by_key[&sent.key].iter().any(replaces))
    }

    /// Checks a record that a reader has received.
    pub(super) fn observe_delivery(&mut self, id: PartitionId, offset: i64, record: RecordId, is_read_committed: bool) {
        self.read += 1;
        self.place(id, offset, record);
        self.observe_ends(id, 0, offset + 1);
        let Some(number) = self.records[record].sent.transaction.filter(|_| is_read_committed) else { return };
        assert!(
            self.is_committed(record) != Some(false),
            "uncommitted record: read_committed has received offset {offset} of {}: {:?}, {:?}",
            self.name(id),
            self.records[record],
            self.transactions[number]
        );
        self.transactions[number].is_committed = Some(true);
    }

    /// Checks that the producer has asked to commit the transaction that a commit marker at `offset` ends.
    pub(super) fn observe_commit_marker(&self, id: PartitionId, offset: i64, producer_id: i64) {
        let earlier = self.partitions[&id].offsets.range(..offset).rev();
        let mut transactions =
            earlier.filter_map(|(_, it)| Some(&self.transactions[self.records[*it].sent.transaction?]));
        let last = transactions.find(|transaction| transaction.producer_id == producer_id);
        assert!(
            last.is_none_or(|transaction| transaction.is_commit_requested),
            "uncommitted record: offset {offset} of {} commits {last:?}",
            self.name(id)
        );
    }

    /// Checks a read that has covered the offsets `covered`, and has returned the records `received`.
    pub(super) fn observe_read(
        &mut self,
        id: PartitionId,
        covered: Range<i64>,
        received: &BTreeMap<i64, RecordId>,
        is_read_committed: bool,
    ) {
        received.iter().for_each(|(offset, record)| self.observe_delivery(id, *offset, *record, is_read_committed));
        if !self.exists(id) {
            return;
        }
        let known = self.partitions[&id].offsets.range(covered).map(|(offset, record)| (*offset, *record));
        for (offset, record) in known.filter(|(offset, _)| !received.contains_key(offset)).collect::<Vec<_>>() {
            match (self.is_committed(record), self.records[record].sent.transaction) {
                (Some(true), _) if self.may_be_compacted(record) => drop(self.occurred.insert(Feature::Compaction)),
                _ if self.may_be_compacted(record) => {}
                (Some(false), Some(_)) if is_read_committed => {}
                (None, Some(number)) if is_read_committed => self.transactions[number].is_committed = Some(false),
                _ => panic!(
                    "skipped record: a read has passed {offset} of {}: {:?}",
                    self.name(id),
                    self.records[record]
                ),
            }
        }
    }

    /// Checks a `read_committed` read of a whole log from `start` on. Returns a description of a value that the reader
    /// has received without the later record of its key. That is correct only if compaction ran during the read.
    pub(super) fn observe_whole_log(
        &self,
        id: PartitionId,
        offsets: Range<i64>,
        received: &BTreeMap<i64, RecordId>,
    ) -> Option<String> {
        let partition = &self.partitions[&id];
        let name = self.name(id);
        assert!(offsets.start >= partition.confirmed_start, "{name} serves deleted records again: {offsets:?}");
        assert!(offsets.end >= partition.end, "lost record: {name} has {offsets:?}, but ended at {}", partition.end);
        let key_of = |record: &RecordId| self.records[*record].sent.key;
        let newest: BTreeMap<u64, i64> = received.iter().map(|(offset, record)| (key_of(record), *offset)).collect();
        let mut committed = partition.offsets.iter().filter(|(_, record)| self.is_committed(**record) == Some(true));
        let replacement = committed.find(|(offset, record)| {
            let is_value = |at: &i64| !self.records[received[at]].sent.is_tombstone;
            // The source may have removed the record for a later one, which the failover has lost.
            let may_be_lost = |it: &RecordId| self.records[*it].is_lost || self.records[*it].offset.is_none();
            newest.get(&key_of(record)).is_some_and(|newest| newest < offset && is_value(newest))
                && !(self.has_failed_over && partition.by_key[&key_of(record)].iter().any(may_be_lost))
        });
        replacement
            .map(|(offset, _)| format!("{name} has an old value, but not the record at {offset} that replaced it"))
    }

    /// Returns the offsets and send times of the records that a consumer of the partition must still be able to
    /// receive.
    pub(super) fn required_records(&self, id: PartitionId) -> impl Iterator<Item = (i64, i64)> {
        let partition = &self.partitions[&id];
        let kept = partition.offsets.range(partition.start..);
        let required = kept.filter(|(_, it)| self.is_committed(**it) == Some(true) && !self.may_be_compacted(**it));
        required.map(|(offset, record)| (*offset, self.records[*record].sent.sent_ms))
    }

    /// Returns the offset up to which `consumer` has read everything that was not deleted.
    pub(super) fn position(&self, consumer: &str, id: PartitionId) -> i64 {
        self.partitions[&id].positions.get(consumer).copied().unwrap_or(0)
    }

    pub(super) fn advance(&mut self, consumer: &'static str, id: PartitionId, offset: i64) {
        let position = self.partition(id).positions.entry(consumer).or_default();
        *position = offset.max(*position);
    }

    /// Forgets the positions of a consumer that starts from the beginning again.
    pub(super) fn rewind(&mut self, consumer: &str) {
        for partition in self.partitions.values_mut() {
            partition.positions.remove(consumer);
        }
    }

    /// Returns the position of `consumer` in each of its partitions that has more records for it.
    pub(super) fn backlog(&self, consumer: &str) -> Vec<(PartitionId, i64)> {
        let behind = |(id, partition): (&PartitionId, &Partition)| {
            partition.positions.get(consumer).filter(|at| **at < partition.stable_end).map(|at| (*id, *at))
        };
        self.partitions.iter().filter_map(behind).collect()
    }

    /// Describes a partition in which `consumer` has not advanced since it had `backlog`.
    pub(super) fn first_without_progress(&self, consumer: &str, backlog: &[(PartitionId, i64)]) -> Option<String> {
        let (id, offset) = backlog.iter().find(|(id, at)| self.exists(*id) && self.position(consumer, *id) == *at)?;
        Some(format!("{} at offset {offset} of {:?}", self.name(*id), self.offsets(*id)))
    }

    /// Notes the uploads that `image` has committed. A restore must bring them back.
    pub(super) fn observe_uploads(&mut self, image: &MetadataImage) {
        for (id, partition) in &mut self.partitions {
            let pointer = image.remote.pointer(id.topic_id, id.partition);
            if pointer.has_records() {
                partition.uploaded_end = partition.uploaded_end.max(pointer.end);
            }
        }
    }

    /// Checks that the cluster with `image` has restored all uploads, and forgets the other records.
    pub(super) fn observe_restore(&mut self, image: &MetadataImage, now_ms: i64) {
        for id in self.partitions.keys().copied().collect::<Vec<_>>() {
            let pointer = image.remote.pointer(id.topic_id, id.partition);
            // The new cluster may already have uploaded markers of its own.
            let end = pointer.restored_end;
            self.observe_start(id, pointer.start, now_ms);
            let uploaded_end = std::mem::take(&mut self.partition(id).uploaded_end);
            if end < uploaded_end && self.exists(id) && !self.rules_of(id).drops_remote_tier {
                let lost = self.partitions[&id].offsets.range(end..uploaded_end).next_back().map(|(at, _)| at + 1);
                // Only records that a rule allows to be deleted may be missing.
                self.observe_start(id, lost.unwrap_or(0), now_ms);
            }
            self.truncate(id, end);
            if image.partition(id.topic_id, id.partition).is_none() {
                self.partitions.remove(&id);
            }
        }
        self.occurred.insert(Feature::Restore);
    }

    /// Continues with the mirror that has `image`, and whose topics are all writable. Checks that a promotion has lost
    /// nothing.
    pub(super) fn observe_move(&mut self, image: &MetadataImage, is_failover: bool) {
        self.has_failed_over = is_failover;
        let copies = BTreeMap::from_iter(image.mirrors.topics.iter().map(|(id, topic)| (topic.source_id, *id)));
        for id in Vec::from_iter(self.partitions.keys().copied()) {
            let copy = copies.get(&id.topic_id).map(|topic_id| PartitionId { topic_id: *topic_id, ..id });
            let cut = copy.and_then(|copy| image.mirrors.seals.get(&copy)?.cut).map(|cut| cut.offset);
            if is_failover {
                self.truncate(id, cut.unwrap_or(0));
                self.split_last_transactions(id);
            } else if self.exists(id) {
                let end = self.partitions[&id].end;
                assert!(cut >= Some(end), "lost record: {} ended at {end}, but its cut is {cut:?}", self.name(id));
            }
            let Some(copy) = copy.filter(|_| cut.is_some()) else {
                self.partitions.remove(&id);
                continue;
            };
            let partition = self.partitions.remove(&id).expect("the partition was just listed");
            partition.by_key.values().flatten().for_each(|record| self.records[*record].sent.partition = copy);
            self.partitions.insert(copy, partition);
            self.observe_skip(copy, image.mirrors.positions.get(&copy).map_or(0, |position| position.skipped_end));
            let Topic { name, is_deleted } = &self.topics[&id.topic_id];
            self.topics.insert(copy.topic_id, Topic { name: name.clone(), is_deleted: *is_deleted });
        }
    }

    /// Lets the last transaction of each producer in the partition end otherwise than it has in other partitions.
    fn split_last_transactions(&mut self, id: PartitionId) {
        let records = Vec::from_iter(self.partitions[&id].offsets.values().copied());
        let numbers = records.iter().filter_map(|record| self.records[*record].sent.transaction);
        let last = BTreeMap::from_iter(numbers.map(|number| (self.transactions[number].producer_id, number)));
        for number in last.into_values() {
            let mut part = self.transactions[number].clone();
            part.is_committed.take_if(|is_committed| *is_committed);
            for record in &records {
                let transaction = self.records[*record].sent.transaction.as_mut().filter(|it| **it == number);
                transaction.into_iter().for_each(|transaction| *transaction = self.transactions.len());
            }
            self.transactions.push(part);
        }
    }

    fn truncate(&mut self, id: PartitionId, end: i64) {
        let partition = self.partitions.get_mut(&id).expect("the partition was discovered");
        let lost = partition.offsets.split_off(&end);
        let transactions: BTreeSet<_> = lost.values().filter_map(|it| self.records[*it].sent.transaction).collect();
        for record in partition.by_key.values().flatten() {
            let record = &mut self.records[*record];
            record.is_lost |= record.offset >= Some(end);
            record.is_lost |= record.sent.transaction.is_some_and(|number| transactions.contains(&number));
        }
        let offsets = [
            &mut partition.start,
            &mut partition.stable_end,
            &mut partition.visible_end,
            &mut partition.requested_start,
        ];
        for offset in offsets.into_iter().chain(partition.positions.values_mut()) {
            *offset = end.min(*offset);
        }
        partition.end = end;
        partition.confirmed_start = 0;
    }
}
