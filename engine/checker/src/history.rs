//! Records the values that clients sent, had acknowledged and read, and checks them against the log's guarantees.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

/// A partition, identified by topic id, so that a recreated topic with the same name is distinct.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Partition {
    /// The topic's id.
    pub topic: [u8; 16],
    /// The partition's number.
    pub number: i32,
}

impl fmt::Display for Partition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let topic = u32::from_be_bytes([self.topic[0], self.topic[1], self.topic[2], self.topic[3]]);
        write!(f, "{topic:08x}-{}", self.number)
    }
}

/// The kind of guarantee that was violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// An acknowledged or previously read value is no longer at its offset (invariants I1, T3).
    Lost,
    /// A value appears at two offsets (invariant I2).
    Duplicate,
    /// A partition contains a value that was never sent to it (invariant I3).
    Phantom,
    /// Two different values were observed at the same offset (invariants I4, T3).
    Changed,
    /// A read skipped offsets (invariant I4).
    Gap,
    /// A producer's values are not in the order in which it sent them (invariant I5).
    Order,
    /// A value from an idempotent producer is missing although a later one is present (invariant I5).
    Hole,
    /// A read returned altered bytes, or CORRUPT_MESSAGE where no corruption was injected (invariant I10).
    Corrupt,
    /// An end offset or log start offset decreased after a client had observed it (invariant I12).
    WentBack,
    /// A record or committed offset lies beyond the reported end of the partition.
    PastEnd,
    /// An idempotent producer's next batch was rejected, or a producer id was assigned twice.
    Producer,
    /// A created topic has disappeared, or a deleted topic has reappeared.
    Topic,
    /// Requests still fail after all faults have stopped (invariant I11).
    Stuck,
    /// A transaction is only partly visible, or its outcome differs from the acknowledged one (invariant I6).
    Torn,
    /// A `read_committed` consumer saw a transaction whose commit was never requested (invariant I6; anomalies G1a,
    /// G1b).
    Dirty,
    /// Committed transactions form a dependency cycle (invariant I6; anomalies G0, G1c).
    Cycle,
    /// The last stable offset advanced past an open transaction (invariant I6).
    Unstable,
    /// A request from a fenced producer or group member was accepted (invariants I6, I8).
    Fenced,
    /// A group's committed offset decreased, or has a value that was never committed (invariant I8).
    Offset,
    /// Two members own a partition at the same time or in the same generation (invariant I8).
    Owners,
}

/// A violation of one of the broker's guarantees.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The guarantee that was violated.
    pub rule: Rule,
    /// The affected partition, if any.
    pub partition: Option<Partition>,
    /// The affected offset, or −1.
    pub offset: i64,
    /// The affected value, if any.
    pub value: Option<u64>,
    /// A human-readable description of the violation.
    pub description: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.partition {
            Some(partition) => write!(f, "{:?} at {partition}@{}: {}", self.rule, self.offset, self.description),
            None => write!(f, "{:?}: {}", self.rule, self.description),
        }
    }
}

/// Counts of the values in a checked history.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Summary {
    /// Number of values sent.
    pub sent: u64,
    /// Number of distinct values acknowledged.
    pub acknowledged: u64,
    /// Number of values read, including repeated reads.
    pub read: u64,
}

/// The values that one producer sent to one partition. The log must preserve their order.
struct Stream {
    partition: Partition,
    idempotent: bool,
    /// Ranges of values, in the order in which they were sent.
    values: Vec<Range<u64>>,
}

/// The value observed at one offset.
struct Slot {
    value: u64,
    acknowledged: bool,
    /// The number of the latest sweep (full re-read) that found the value at this offset.
    sweep: u64,
}

#[derive(Default)]
struct Log {
    slots: BTreeMap<i64, Slot>,
    /// The highest end offset reported to any client. `start` is the highest log start offset.
    end: i64,
    start: i64,
    /// Offsets at which a read returned CORRUPT_MESSAGE.
    corrupt: BTreeSet<i64>,
}

#[derive(Default)]
struct Topic {
    delete_sent: bool,
    deleted: bool,
}

/// Records produce and fetch events and checks them for violations. Each record value is identified by a unique number.
#[derive(Default)]
pub struct History {
    logs: BTreeMap<Partition, Log>,
    streams: BTreeMap<u64, Stream>,
    /// Maps the first value of each sent range to the range's end and its stream.
    senders: BTreeMap<u64, (u64, u64)>,
    /// The partition and offset at which each value was observed.
    locations: BTreeMap<u64, (Partition, i64)>,
    producer_ids: BTreeSet<i64>,
    topics: BTreeMap<[u8; 16], Topic>,
    sweep: u64,
    violations: Vec<Violation>,
    summary: Summary,
}

impl History {
    /// Declares a stream with the unique id `stream`: one producer writing to one partition. The log must preserve its
    /// order and, if it is `idempotent`, must not skip values.
    pub fn open_stream(&mut self, stream: u64, partition: Partition, idempotent: bool) {
        let opened = self.streams.insert(stream, Stream { partition, idempotent, values: Vec::new() });
        assert!(opened.is_none(), "a stream must be opened only once");
    }

    /// Records that `values` are about to be sent for the first time. Retries are not recorded.
    pub fn sent(&mut self, stream: u64, values: Range<u64>) {
        self.summary.sent += values.end - values.start;
        self.senders.insert(values.start, (values.end, stream));
        self.streams
            .get_mut(&stream)
            .expect("a stream must be opened before values are sent on it")
            .values
            .push(values);
    }

    /// Records that `values` were acknowledged at consecutive offsets from `base_offset`.
    pub fn acknowledged(&mut self, partition: Partition, values: Range<u64>, base_offset: i64) {
        for (offset, value) in (base_offset..).zip(values) {
            if self.observe(partition, offset, value) {
                let slot =
                    self.log(partition).slots.get_mut(&offset).expect("the value was just recorded at this offset");
                let first = !std::mem::replace(&mut slot.acknowledged, true);
                self.summary.acknowledged += u64::from(first);
            }
            let log = self.log(partition);
            log.end = log.end.max(offset + 1);
        }
    }

    /// Records the (offset, value) pairs returned by a fetch at offset `from`. The first batch may start before `from`.
    /// `end` is the end offset reported in the same response.
    pub fn read(&mut self, partition: Partition, from: i64, end: i64, records: &[(i64, u64)]) {
        let mut expected = records.first().map_or(from, |first| first.0.min(from));
        for &(offset, value) in records {
            if offset != expected {
                self.report_at(
                    Rule::Gap,
                    partition,
                    offset,
                    format!("a read from offset {from} skipped offset {expected}"),
                );
            }
            if offset >= end {
                self.report_at(
                    Rule::PastEnd,
                    partition,
                    offset,
                    format!("read a record at or beyond the reported end offset {end}"),
                );
            }
            expected = offset + 1;
            self.summary.read += 1;
            if self.observe(partition, offset, value) {
                let sweep = self.sweep;
                self.log(partition).slots.get_mut(&offset).expect("the value was just recorded at this offset").sweep =
                    sweep;
            }
        }
        let log = self.log(partition);
        log.end = log.end.max(expected);
    }

    /// Records that a read returned bytes that no producer sent.
    pub fn read_garbage(&mut self, partition: Partition, offset: i64, description: String) {
        self.report_at(Rule::Corrupt, partition, offset, description);
    }

    /// Records that a read at `offset` returned CORRUPT_MESSAGE. The caller may excuse the resulting violation if it
    /// injected corruption there.
    pub fn read_corrupt(&mut self, partition: Partition, offset: i64) {
        if self.log(partition).corrupt.insert(offset) {
            let value = self.log(partition).slots.get(&offset).map(|slot| slot.value);
            self.violations.push(Violation {
                rule: Rule::Corrupt,
                partition: Some(partition),
                offset,
                value,
                description: "a read returned CORRUPT_MESSAGE".to_owned(),
            });
        }
    }

    /// Returns the highest end offset observed so far. Later requests must see at least this value.
    pub fn end(&self, partition: Partition) -> i64 {
        self.logs.get(&partition).map_or(0, |log| log.end)
    }

    /// Records the end offset in a response. `floor` is the value of [`History::end`] from before the request was sent.
    pub fn end_seen(&mut self, partition: Partition, floor: i64, end: i64) {
        if end < floor {
            self.report_at(Rule::WentBack, partition, end, format!("the end offset decreased from {floor}"));
        }
        let log = self.log(partition);
        log.end = log.end.max(end);
    }

    /// Returns the highest log start offset observed so far.
    pub fn start(&self, partition: Partition) -> i64 {
        self.logs.get(&partition).map_or(0, |log| log.start)
    }

    /// Returns the known value with the highest offset below `offset`.
    pub fn value_before(&self, partition: Partition, offset: i64) -> Option<u64> {
        let log = self.logs.get(&partition)?;
        log.slots.range(..offset).next_back().map(|(_, slot)| slot.value)
    }

    /// Like [`History::end_seen`], but for the log start offset. Records before it are no longer expected to exist. The
    /// caller must check that the topic's retention allows this start offset.
    pub fn start_seen(&mut self, partition: Partition, floor: i64, start: i64) {
        if start < floor {
            self.report_at(Rule::WentBack, partition, start, format!("the log start offset decreased from {floor}"));
        }
        let log = self.log(partition);
        log.start = log.start.max(start);
    }

    /// Records that a producer was assigned `id`, which must be unique.
    pub fn producer_id(&mut self, id: i64) {
        if !self.producer_ids.insert(id) {
            self.report_general(Rule::Producer, format!("producer id {id} was assigned twice"));
        }
    }

    /// Records that a topic was observed or its creation was acknowledged. `deleted_before` is the value of
    /// [`History::is_deleted`] from before the request was sent.
    pub fn topic_seen(&mut self, topic: [u8; 16], deleted_before: bool) {
        self.topics.entry(topic).or_default();
        if deleted_before {
            self.report_general(Rule::Topic, format!("deleted topic {} has reappeared", name(topic)));
        }
    }

    /// Records that a topic's deletion is about to be requested.
    pub fn topic_delete_sent(&mut self, topic: [u8; 16]) {
        self.topics.entry(topic).or_default().delete_sent = true;
    }

    /// Records that a topic's deletion was acknowledged.
    pub fn topic_deleted(&mut self, topic: [u8; 16]) {
        self.topics.entry(topic).or_default().deleted = true;
    }

    /// Whether the topic's deletion was acknowledged.
    pub fn is_deleted(&self, topic: [u8; 16]) -> bool {
        self.topics.get(&topic).is_some_and(|topic| topic.deleted)
    }

    /// Returns true if the topic's deletion has been requested, so that it may no longer exist.
    pub fn is_delete_sent(&self, topic: [u8; 16]) -> bool {
        self.topics.get(&topic).is_some_and(|topic| topic.delete_sent)
    }

    /// Records a violation that the caller detected.
    pub fn report_violation(&mut self, rule: Rule, partition: Option<Partition>, description: String) {
        self.violations.push(Violation { rule, partition, offset: -1, value: None, description });
    }

    /// Returns the numbers of values sent, acknowledged and read so far.
    pub fn summary(&self) -> Summary {
        self.summary
    }

    /// Starts a sweep: a full re-read of all partitions.
    pub fn begin_sweep(&mut self) {
        self.sweep += 1;
    }

    /// Ends a sweep that has read every partition of the existing `topics`. Known values that it did not find are
    /// reported as lost.
    pub fn end_sweep(&mut self, topics: &BTreeSet<[u8; 16]>) {
        let mut lost = Vec::new();
        for (partition, log) in self.logs.iter().filter(|(partition, _)| topics.contains(&partition.topic)) {
            let missing = log.slots.range(log.start..).filter(|(_, slot)| slot.sweep != self.sweep);
            lost.extend(missing.map(|(offset, slot)| {
                let observed = if slot.acknowledged { "acknowledged" } else { "read" };
                let description = match log.corrupt.contains(offset) {
                    true => format!(
                        "value {} was {observed}, but reading its offset now returns CORRUPT_MESSAGE",
                        slot.value
                    ),
                    false => format!("value {} was {observed} but is now missing", slot.value),
                };
                Violation {
                    rule: Rule::Lost,
                    partition: Some(*partition),
                    offset: *offset,
                    value: Some(slot.value),
                    description,
                }
            }));
        }
        self.violations.extend(lost);
        let known: Vec<_> = self.topics.iter().map(|(id, topic)| (*id, topic.delete_sent, topic.deleted)).collect();
        for (id, delete_sent, deleted) in known {
            match topics.contains(&id) {
                false if !delete_sent => self
                    .report_general(Rule::Topic, format!("topic {} has disappeared without being deleted", name(id))),
                true if deleted => {
                    self.report_general(Rule::Topic, format!("deleted topic {} has reappeared", name(id)))
                }
                _ => {}
            }
        }
    }

    /// Checks every stream for reordered and skipped values, and returns the summary and all violations.
    pub fn finish(mut self) -> (Summary, Vec<Violation>) {
        let streams = std::mem::take(&mut self.streams);
        for stream in streams.values() {
            self.check_stream(stream);
        }
        (self.summary, self.violations)
    }

    fn check_stream(&mut self, stream: &Stream) {
        // Deleted topics and records before the log start offset are not read in full. An unobserved value may have
        // been there if there are enough unread offsets.
        let is_deleted = self.is_delete_sent(stream.partition.topic);
        let unread = if is_deleted { i64::MAX } else { self.start(stream.partition) };
        let mut last = -1;
        let mut missing: Option<u64> = None;
        let mut unseen = 0;
        for value in stream.values.iter().cloned().flatten() {
            let Some((_, offset)) = self.locations.get(&value).copied() else {
                missing = missing.or(Some(value));
                unseen += 1;
                continue;
            };
            if offset.min(unread) - last > unseen {
                missing = None;
            }
            unseen = 0;
            if offset <= last {
                let description =
                    format!("value {value} precedes a value that was sent earlier, which is at offset {last}");
                self.report_at(Rule::Order, stream.partition, offset, description);
            }
            if let Some(missing) = missing.filter(|_| stream.idempotent) {
                let description =
                    format!("value {value} is present, but the same producer's earlier value {missing} is missing");
                self.report_at(Rule::Hole, stream.partition, offset, description);
                return;
            }
            last = last.max(offset);
        }
    }

    /// Records that `value` was observed at `offset`. Returns false if that conflicts with the history.
    fn observe(&mut self, partition: Partition, offset: i64, value: u64) -> bool {
        let sender = self.senders.range(..=value).next_back().filter(|(_, (end, _))| value < *end);
        let stream = sender.and_then(|(_, (_, stream))| self.streams.get(stream));
        if stream.is_none_or(|stream| stream.partition != partition) {
            self.report_value(Rule::Phantom, partition, offset, value, "was never sent to this partition".to_owned());
            return false;
        }
        let known = self.locations.get(&value).copied();
        if let Some((_, other)) = known.filter(|(_, other)| *other != offset) {
            self.report_value(Rule::Duplicate, partition, offset, value, format!("also appears at offset {other}"));
            return false;
        }
        let sweep = self.sweep;
        let log = self.log(partition);
        let slot = log.slots.entry(offset).or_insert(Slot { value, acknowledged: false, sweep });
        let (existing, was_corrupt) = (slot.value, log.corrupt.contains(&offset));
        if existing != value {
            self.report_value(
                Rule::Changed,
                partition,
                offset,
                value,
                format!("replaced value {existing} at this offset"),
            );
            return false;
        }
        if was_corrupt {
            self.report_value(
                Rule::Changed,
                partition,
                offset,
                value,
                "is at an offset that previously returned CORRUPT_MESSAGE".to_owned(),
            );
        }
        self.locations.insert(value, (partition, offset));
        true
    }

    fn log(&mut self, partition: Partition) -> &mut Log {
        self.logs.entry(partition).or_default()
    }

    fn report_at(&mut self, rule: Rule, partition: Partition, offset: i64, description: String) {
        self.violations.push(Violation { rule, partition: Some(partition), offset, value: None, description });
    }

    fn report_value(&mut self, rule: Rule, partition: Partition, offset: i64, value: u64, description: String) {
        let description = format!("value {value} {description}");
        self.violations.push(Violation { rule, partition: Some(partition), offset, value: Some(value), description });
    }

    fn report_general(&mut self, rule: Rule, description: String) {
        self.report_violation(rule, None, description);
    }
}

fn name(topic: [u8; 16]) -> String {
    format!("{:08x}", u32::from_be_bytes([topic[0], topic[1], topic[2], topic[3]]))
}

#[cfg(test)]
mod tests;
