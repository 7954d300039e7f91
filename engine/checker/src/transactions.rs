//! Checks the atomicity and isolation of transactions (invariant I6).
//!
//! Each value is a unique number that one transaction appends to one partition, so a partition is a list whose versions
//! are ordered by offset. A transaction may also commit a consumer offset that is private to its writer, which counts
//! as one more value.
//!
//! Atomicity: a transaction has one outcome, and all evidence must agree with it: the commit or abort response, records
//! read as committed or aborted, and its committed offset.
//!
//! Isolation: the dependency graph must have no cycle (anomalies G0 and G1c). An edge from T to U means that T was
//! decided before U, because:
//! - U began after T's commit was observed (real-time order, which includes each writer's own order);
//! - U read a value that T wrote (wr); or
//! - both have the same writer, and T's values precede U's in a partition (ww).
//!
//! There are no ww edges between different writers, because Kafka lets their transactions interleave freely. There are
//! no rw edges, because a commit is acknowledged before its markers are written, so a later read may not see it yet.

use std::collections::{BTreeMap, BTreeSet};

use crate::graph::{Graph, cycles};
use crate::{Partition, Rule, Violation};

/// The records in one `read_committed` fetch response.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommittedRead {
    /// The (offset, value) pairs of committed records.
    pub committed: Vec<(i64, u64)>,
    /// The (offset, value) pairs of records that the response marks as aborted.
    pub aborted: Vec<(i64, u64)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outcome {
    Committed,
    Aborted,
}

struct Transaction {
    writer: u64,
    /// The logical start time: the number of transaction outcomes observed before this transaction began.
    started: u64,
    /// The values that the transaction wrote, with their partitions.
    values: Vec<(u64, Partition)>,
    /// The transactions whose values this transaction read.
    read: BTreeSet<u64>,
    /// Whether the transaction commits its writer's consumer offset. The offset is the transaction's number.
    commits_offset: bool,
    commit_sent: bool,
    /// True until anything happens that could end the transaction.
    surely_open: bool,
    /// The observed outcome, if any, with a description of the evidence.
    outcome: Option<(Outcome, &'static str)>,
}

/// Records transaction events and checks them for violations.
#[derive(Default)]
pub struct Transactions {
    transactions: BTreeMap<u64, Transaction>,
    /// The transaction of each value.
    writers: BTreeMap<u64, u64>,
    slots: BTreeMap<(Partition, i64), u64>,
    locations: BTreeMap<u64, i64>,
    /// Acknowledged offsets of the transactions that are certainly still open, by partition.
    open: BTreeMap<Partition, BTreeMap<i64, u64>>,
    /// The highest observed (high watermark, last stable offset) of each partition.
    ends: BTreeMap<Partition, (i64, i64)>,
    /// The highest committed consumer offset observed for each writer.
    offsets: BTreeMap<u64, u64>,
    /// Transactions in the order in which their outcomes were observed. Logical time n follows the first n.
    decided: Vec<u64>,
    /// Number of producer instances that each writer has successfully initialised.
    producers: BTreeMap<u64, u64>,
    /// Values found by the current sweep (full re-read).
    swept: BTreeSet<u64>,
    violations: Vec<Violation>,
    read: u64,
}

impl Transactions {
    /// Records the start of a transaction, whose number must exceed all earlier ones. Set `may_time_out` if the broker
    /// may abort it on its own.
    pub fn begin(&mut self, transaction: u64, writer: u64, may_time_out: bool) {
        let begun = Transaction {
            writer,
            started: self.decided.len() as u64,
            values: Vec::new(),
            read: BTreeSet::new(),
            commits_offset: false,
            commit_sent: false,
            surely_open: !may_time_out,
            outcome: None,
        };
        assert!(self.transactions.insert(transaction, begun).is_none(), "a transaction must begin only once");
    }

    /// Records that `value` is about to be sent for the first time in `transaction`.
    pub fn sent(&mut self, transaction: u64, value: u64, partition: Partition) {
        self.get(transaction).values.push((value, partition));
        assert!(self.writers.insert(value, transaction).is_none(), "a value must be recorded as sent only once");
    }

    /// Records that the transaction is about to commit a consumer offset.
    pub fn offset_sent(&mut self, transaction: u64) {
        self.get(transaction).commits_offset = true;
    }

    /// Records that `value` was acknowledged at `offset`.
    pub fn acknowledged(&mut self, value: u64, offset: i64) {
        let transaction = self.writers[&value];
        let partition = self.partition_of(value);
        self.observe(partition, offset, value);
        let end = self.ends.entry(partition).or_default();
        end.0 = end.0.max(offset + 1);
        if self.transactions[&transaction].surely_open {
            self.open.entry(partition).or_default().insert(offset, transaction);
        }
    }

    /// Records that a commit (if `commit` is true) or an abort is about to be requested.
    pub fn end_sent(&mut self, transaction: u64, commit: bool) {
        self.get(transaction).commit_sent |= commit;
        self.no_longer_open(transaction);
    }

    /// Records that the transaction's commit or abort was acknowledged.
    pub fn ended(&mut self, transaction: u64, commit: bool) {
        let (outcome, reason) = match commit {
            true => (Outcome::Committed, "its commit was acknowledged"),
            false => (Outcome::Aborted, "its abort was acknowledged"),
        };
        self.record_outcome(transaction, outcome, reason, None);
    }

    /// Records that `writer` is about to initialise a new producer, which aborts its open transactions.
    pub fn producer_sent(&mut self, writer: u64) {
        let of_writer = self.transactions.iter().filter(|(_, found)| found.writer == writer && found.surely_open);
        for transaction in of_writer.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.no_longer_open(transaction);
        }
    }

    /// Records that `writer` has initialised a new producer. Returns the producer's ordinal, starting at 1.
    pub fn producer_initialized(&mut self, writer: u64) -> u64 {
        let given = self.producers.entry(writer).or_default();
        *given += 1;
        *given
    }

    /// Returns how many producers `writer` has initialised. New requests from all but the latest must be rejected.
    pub fn producers(&self, writer: u64) -> u64 {
        self.producers.get(&writer).copied().unwrap_or(0)
    }

    /// Records that a request from a writer's `number`th producer was accepted. `newest` is the value of
    /// [`Transactions::producers`] from before the request was sent.
    pub fn accepted(&mut self, description: &str, number: u64, newest: u64) {
        if number < newest {
            let description = format!(
                "{description} from producer instance {number} was accepted after instance {newest} had fenced it"
            );
            self.report_violation(Rule::Fenced, None, description);
        }
    }

    /// Returns the highest last stable offset observed so far.
    pub fn stable(&self, partition: Partition) -> i64 {
        self.ends.get(&partition).map_or(0, |ends| ends.1)
    }

    /// Records the high watermark and last stable offset in a response. `floor` is the value of
    /// [`Transactions::stable`] from before the request was sent.
    pub fn ends_seen(&mut self, partition: Partition, floor: i64, high_watermark: i64, stable: i64) {
        if stable > high_watermark {
            let description = format!("the last stable offset is past the high watermark {high_watermark}");
            self.report_at(Rule::Unstable, partition, stable, None, description);
        }
        if stable < floor {
            let description = format!("the last stable offset decreased from {floor}");
            self.report_at(Rule::WentBack, partition, stable, None, description);
        }
        let passed = self.open.get(&partition).and_then(|open| open.first_key_value()).filter(|open| *open.0 < stable);
        if let Some((offset, transaction)) = passed.map(|(offset, transaction)| (*offset, *transaction)) {
            let description = format!(
                "transaction {transaction} is still open at this offset, but the last stable offset is {stable}"
            );
            self.report_at(Rule::Unstable, partition, offset, None, description);
        }
        let ends = self.ends.entry(partition).or_default();
        *ends = (ends.0.max(high_watermark), ends.1.max(stable));
    }

    /// Records the result of a `read_committed` fetch. `stable` is the last stable offset in the same response.
    pub fn read_committed(&mut self, partition: Partition, stable: i64, seen: &CommittedRead) {
        self.read += (seen.committed.len() + seen.aborted.len()) as u64;
        let cases = [(&seen.committed, Outcome::Committed, "one of its values was read as committed")]
            .into_iter()
            .chain([(&seen.aborted, Outcome::Aborted, "one of its values was read as aborted")]);
        for (records, outcome, reason) in cases {
            for (offset, value) in records.iter().copied() {
                if offset >= stable {
                    let description = format!("value {value} was read at or beyond the last stable offset {stable}");
                    self.report_at(Rule::Unstable, partition, offset, Some(value), description);
                }
                if self.observe(partition, offset, value) {
                    self.record_outcome(self.writers[&value], outcome, reason, Some((partition, offset, value)));
                }
            }
        }
    }

    /// Records the (offset, value) pairs returned by a `read_uncommitted` fetch.
    pub fn read_uncommitted(&mut self, partition: Partition, records: &[(i64, u64)]) {
        self.read += records.len() as u64;
        for (offset, value) in records {
            self.observe(partition, *offset, *value);
        }
    }

    /// Records that `transaction` read the committed values in `seen`.
    pub fn read_within(&mut self, transaction: u64, seen: &CommittedRead) {
        let read: Vec<u64> = seen.committed.iter().filter_map(|(_, value)| self.writers.get(value).copied()).collect();
        self.get(transaction).read.extend(read);
    }

    /// Returns the highest committed consumer offset observed for `writer`, or 0.
    pub fn offset(&self, writer: u64) -> u64 {
        self.offsets.get(&writer).copied().unwrap_or(0)
    }

    /// Records a fetch of the writer's committed consumer offset. `floor` is the value of [`Transactions::offset`] from
    /// before the request was sent.
    pub fn offset_seen(&mut self, writer: u64, floor: u64, offset: u64) {
        let found = self.transactions.get(&offset).filter(|found| found.writer == writer && found.commits_offset);
        if found.is_none() {
            self.report_violation(
                Rule::Phantom,
                None,
                format!("offset {offset} of writer {writer} was never committed"),
            );
            return;
        }
        if offset < floor {
            self.report_violation(
                Rule::Offset,
                None,
                format!("the committed offset of writer {writer} decreased from {floor} to {offset}"),
            );
        }
        self.record_outcome(offset, Outcome::Committed, "its offset commit was visible", None);
        let known = self.offsets.entry(writer).or_default();
        *known = (*known).max(offset);
    }

    /// Records a violation that the caller detected.
    pub fn report_violation(&mut self, rule: Rule, partition: Option<Partition>, description: String) {
        self.violations.push(Violation { rule, partition, offset: -1, value: None, description });
    }

    /// How many transactions are known to be committed and to be aborted, and how many values were read.
    pub fn counts(&self) -> (u64, u64, u64) {
        let count = |outcome| {
            let known =
                self.transactions.values().filter(|found| found.outcome.is_some_and(|(known, _)| known == outcome));
            known.count() as u64
        };
        (count(Outcome::Committed), count(Outcome::Aborted), self.read)
    }

    /// Starts a sweep: a full re-read of all partitions with `read_committed`.
    pub fn begin_sweep(&mut self) {
        self.swept.clear();
    }

    /// Ends a sweep that has read every partition to its end, and reports known values that it did not find as lost.
    /// `offsets` holds each writer's committed consumer offset, or 0 for none.
    pub fn end_sweep(&mut self, offsets: &BTreeMap<u64, u64>) {
        let missing: Vec<_> = self.locations.iter().filter(|(value, _)| !self.swept.contains(value)).collect();
        let missing: Vec<_> = missing.into_iter().map(|(value, offset)| (*value, *offset)).collect();
        for (value, offset) in missing {
            let description = format!("value {value} was acknowledged or read but is now missing");
            self.report_at(Rule::Lost, self.partition_of(value), offset, Some(value), description);
        }
        let mut torn = Vec::new();
        for (number, found) in &self.transactions {
            let Some((Outcome::Committed, reason)) = found.outcome else { continue };
            let missing = found.values.iter().find(|(value, _)| !self.swept.contains(value));
            torn.extend(missing.map(|(value, partition)| {
                (Some(*partition), format!("transaction {number}: {reason}, but value {value} is missing"))
            }));
            let fetched = offsets.get(&found.writer).copied().unwrap_or(0);
            if found.commits_offset && fetched < *number {
                let description =
                    format!("transaction {number}: {reason}, but the committed offset is still {fetched}");
                torn.push((None, description));
            }
        }
        torn.into_iter().for_each(|(partition, description)| self.report_violation(Rule::Torn, partition, description));
    }

    /// Checks for dependency cycles and returns all violations.
    pub fn finish(mut self) -> Vec<Violation> {
        for cycle in cycles(&self.graph()) {
            let members: Vec<_> = cycle.into_iter().filter(|node| node % 2 == 0).map(|node| node / 2).collect();
            let description = format!("transactions {members:?} form a dependency cycle");
            self.report_violation(Rule::Cycle, None, description);
        }
        self.violations
    }

    /// Builds the dependency graph. Node 2t is transaction t, and node 2n + 1 is the logical time after the first n
    /// observed outcomes.
    fn graph(&self) -> Graph {
        let mut graph = Graph::new();
        let committed = |number: &u64| {
            self.transactions.get(number).is_some_and(|found| matches!(found.outcome, Some((Outcome::Committed, _))))
        };
        let mut add = |from: u64, to: u64| graph.entry(from).or_default().extend([to]);
        for (index, number) in self.decided.iter().enumerate() {
            let moment = 2 * (index as u64 + 1) + 1;
            add(moment - 2, moment);
            if committed(number) {
                add(2 * number, moment);
            }
        }
        for (number, found) in self.transactions.iter().filter(|(number, _)| committed(number)) {
            add(2 * found.started + 1, 2 * number);
            for read in found.read.iter().filter(|read| *read != number && committed(read)) {
                add(2 * read, 2 * number);
            }
        }
        // Slots are in the order of offsets, partition by partition.
        let mut last: BTreeMap<(Partition, u64), u64> = BTreeMap::new();
        for ((partition, _), value) in &self.slots {
            let number = self.writers[value];
            if !committed(&number) {
                continue;
            }
            let before = last.insert((*partition, self.transactions[&number].writer), number);
            if let Some(before) = before.filter(|before| *before != number) {
                add(2 * before, 2 * number);
            }
        }
        graph
    }

    fn get(&mut self, transaction: u64) -> &mut Transaction {
        self.transactions.get_mut(&transaction).expect("a transaction must begin before it is used")
    }

    fn partition_of(&self, value: u64) -> Partition {
        let values = &self.transactions[&self.writers[&value]].values;
        values
            .iter()
            .find(|(sent, _)| *sent == value)
            .expect("a value must be listed in the transaction that wrote it")
            .1
    }

    fn no_longer_open(&mut self, transaction: u64) {
        if std::mem::replace(&mut self.get(transaction).surely_open, false) {
            for open in self.open.values_mut() {
                open.retain(|_, of| *of != transaction);
            }
        }
    }

    /// Records that `value` was observed at `offset`. Returns false if that conflicts with the history.
    fn observe(&mut self, partition: Partition, offset: i64, value: u64) -> bool {
        if !self.writers.contains_key(&value) || self.partition_of(value) != partition {
            let description = format!("value {value} was never sent to this partition");
            self.report_at(Rule::Phantom, partition, offset, Some(value), description);
            return false;
        }
        let other = *self.locations.entry(value).or_insert(offset);
        if other != offset {
            let description = format!("value {value} also appears at offset {other}");
            self.report_at(Rule::Duplicate, partition, offset, Some(value), description);
            return false;
        }
        let existing = *self.slots.entry((partition, offset)).or_insert(value);
        if existing != value {
            let description = format!("value {value} replaced value {existing} at this offset");
            self.report_at(Rule::Changed, partition, offset, Some(value), description);
            return false;
        }
        self.swept.insert(value);
        true
    }

    fn record_outcome(
        &mut self,
        transaction: u64,
        outcome: Outcome,
        reason: &'static str,
        at: Option<(Partition, i64, u64)>,
    ) {
        let found = self.get(transaction);
        if outcome == Outcome::Committed && !found.commit_sent {
            let description = format!("transaction {transaction}: {reason}, but its commit was never requested");
            self.report_maybe_at(Rule::Dirty, at, description);
            return;
        }
        match found.outcome {
            None => {
                found.outcome = Some((outcome, reason));
                self.no_longer_open(transaction);
                self.decided.push(transaction);
            }
            Some((known, before)) if known != outcome => {
                let description = format!("transaction {transaction}: {reason}, but earlier {before}");
                self.report_maybe_at(Rule::Torn, at, description);
            }
            Some(_) => {}
        }
    }

    fn report_maybe_at(&mut self, rule: Rule, at: Option<(Partition, i64, u64)>, description: String) {
        match at {
            Some((partition, offset, value)) => self.report_at(rule, partition, offset, Some(value), description),
            None => self.report_violation(rule, None, description),
        }
    }

    fn report_at(&mut self, rule: Rule, partition: Partition, offset: i64, value: Option<u64>, description: String) {
        self.violations.push(Violation { rule, partition: Some(partition), offset, value, description });
    }
}

#[cfg(test)]
mod tests;
