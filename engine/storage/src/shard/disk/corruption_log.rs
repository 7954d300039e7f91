//! Log lines about corrupt records and their repair.
//!
//! Corruption is found and repaired one checksum range at a time, and readers retry. To keep the log readable, each kind
//! of problem is logged at most once a minute per partition, and consecutive repairs are logged as one summary.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::mem::{Discriminant, discriminant};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::Instant;

use crate::log::{Log, PartitionId};

/// Minimum interval between two lines about the same kind of problem in one partition.
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);
/// A partition's repairs are logged when no further repair has followed for this long.
const SUMMARY_DELAY: Duration = Duration::from_secs(5);
/// Maximum time between a repair and its summary, if the repairs continue without a pause.
const MAX_SUMMARY_DELAY: Duration = Duration::from_mins(1);
const MAX_LISTED_RANGES: usize = 20;

/// The reason why corrupt records have not been repaired.
pub(in crate::shard) enum Unrepaired {
    /// These replicas have not answered or are not ready. They may have an intact copy.
    Waiting(Vec<i32>),
    NoOtherReplica,
    /// All other replicas have answered, and none has the original bytes.
    NoIntactCopy,
    Failed(io::Error),
}

impl From<io::Error> for Unrepaired {
    fn from(error: io::Error) -> Unrepaired {
        Unrepaired::Failed(error)
    }
}

/// The repairs of one partition that have not been logged yet.
struct RepairSummary {
    partition: Rc<str>,
    ranges: Vec<Range<i64>>,
    bytes: usize,
    brokers: BTreeSet<i32>,
    began: Instant,
    due: Instant,
}

/// Limits and summarizes a shard's log lines about corruption.
#[derive(Default)]
pub(in crate::shard) struct CorruptionLog {
    recent: RefCell<BTreeMap<PartitionId, Vec<LoggedProblem>>>,
    summaries: RefCell<BTreeMap<PartitionId, RepairSummary>>,
}

type LoggedProblem = (Discriminant<Unrepaired>, Instant);

impl CorruptionLog {
    /// Logs that the records at `offset` remain corrupt, unless the same reason was logged recently for this partition.
    pub(in crate::shard) fn on_unrepaired(&self, log: &Log, offset: i64, reason: &Unrepaired, now: Instant) {
        if !self.claim_line(log.id, discriminant(reason), now) {
            return;
        }
        let partition = &log.name;
        match reason {
            Unrepaired::Waiting(brokers) => tracing::warn!(
                %partition,
                offset,
                ?brokers,
                "the repair of corrupt records waits for replicas that may hold intact copies. Their brokers are \
                 starting or unreachable; will retry. If a broker will not return, reassign the partition without it"
            ),
            Unrepaired::NoOtherReplica => tracing::error!(
                %partition,
                offset,
                "corrupt records cannot be repaired because the partition has no other replica; fetches of these \
                 records fail with CORRUPT_MESSAGE (see server/docs/troubleshooting.md#corrupt-records)"
            ),
            Unrepaired::NoIntactCopy => tracing::error!(
                %partition,
                offset,
                "corrupt records cannot be repaired because no other replica has an intact, exact copy of the \
                 original batches; these records remain unreadable on this broker \
                 (see server/docs/troubleshooting.md#corrupt-records)"
            ),
            Unrepaired::Failed(error) => tracing::error!(
                %partition,
                offset,
                "failed to repair corrupt records from another replica ({error}); these records remain \
                 unreadable on this broker"
            ),
        }
    }

    fn claim_line(&self, id: PartitionId, kind: Discriminant<Unrepaired>, now: Instant) -> bool {
        let mut recent = self.recent.borrow_mut();
        let is_recent = |(_, at): &LoggedProblem| now.since(*at) < REPEAT_INTERVAL;
        if recent.get(&id).into_iter().flatten().any(|logged| logged.0 == kind && is_recent(logged)) {
            return false;
        }
        recent.retain(|_, logged| {
            logged.retain(is_recent);
            !logged.is_empty()
        });
        recent.entry(id).or_default().push((kind, now));
        true
    }

    /// Adds a repair with data from `broker` to the partition's next summary.
    pub(super) fn on_repaired(&self, log: &Log, offsets: Range<i64>, bytes: usize, broker: i32, now: Instant) {
        let mut summaries = self.summaries.borrow_mut();
        let summary = summaries.entry(log.id).or_insert_with(|| RepairSummary {
            partition: log.name.clone(),
            ranges: Vec::new(),
            bytes: 0,
            brokers: BTreeSet::new(),
            began: now,
            due: now,
        });
        summary.ranges.push(offsets);
        summary.bytes += bytes;
        summary.brokers.insert(broker);
        summary.due = (now + SUMMARY_DELAY).min(summary.began + MAX_SUMMARY_DELAY);
    }

    /// Logs the summaries that are due at `now`, and returns the time at which the next one is due.
    pub(super) fn flush_due(&self, now: Instant) -> Option<Instant> {
        let mut summaries = self.summaries.borrow_mut();
        summaries.values().filter(|summary| summary.due <= now).for_each(RepairSummary::log);
        summaries.retain(|_, summary| summary.due > now);
        summaries.values().map(|summary| summary.due).min()
    }

    /// Logs all remaining summaries, at shutdown.
    pub(in crate::shard) fn flush(&self) {
        self.summaries.take().values().for_each(RepairSummary::log);
    }
}

impl RepairSummary {
    fn log(&self) {
        tracing::warn!(
            partition = %self.partition,
            offsets = %format_ranges(&self.ranges),
            bytes = self.bytes,
            from = ?self.brokers,
            "repaired corrupt records from another replica; check this broker's disk"
        );
    }
}

/// Formats offset ranges for a log line. Adjacent ranges are merged, and a long list is shortened.
pub(in crate::shard) fn format_ranges(ranges: &[Range<i64>]) -> String {
    let mut merged = ranges.to_vec();
    merged.sort_unstable_by_key(|range| range.start);
    merged.dedup_by(|next, previous| {
        let is_adjacent = next.start <= previous.end;
        if is_adjacent {
            previous.end = previous.end.max(next.end);
        }
        is_adjacent
    });
    match merged.split_at_checked(MAX_LISTED_RANGES) {
        Some((listed, rest @ [.., last])) => format!("{listed:?} and {} more ranges up to {}", rest.len(), last.end),
        _ => format!("{merged:?}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_and_shortened() {
        assert_eq!(format_ranges(&[20..30, 0..5, 5..10, 22..25]), "[0..10, 20..30]");
        let many: Vec<_> = (0..25).map(|index| 2 * index..2 * index + 1).collect();
        assert!(format_ranges(&many).ends_with("38..39] and 5 more ranges up to 49"));
    }
}
