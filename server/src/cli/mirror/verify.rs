//! The `corelog mirror verify` command. The local leader of each partition reads both logs and returns checksums.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use engine::mirror::api::{DigestRequest, Digests, PartitionStatus, State, TopicStatus};
use indicatif::ProgressBar;
use serde::Serialize;

use super::comparison::{Comparison, Side, Verdict};
use super::{Selection, status};
use crate::admin::clock::sleep;
use crate::admin::{AdminClient, AdminError, AdminResult, ErrorKind, in_parallel};
use crate::cli::args::ClientArgs;
use crate::cli::outcome::{Outcome, health};
use crate::cli::output::{count, number, progress};

/// The number of partitions that are compared at the same time.
const WORKERS: usize = 4;
/// The command fails after this many consecutive partitions could not be read.
const MAX_FAILURES_IN_A_ROW: usize = 8;
/// How often a read is sent if it fails in a way that can pass, and the pause between the attempts.
const MAX_ATTEMPTS: usize = 4;
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a read may return nothing new. Each such read has taken some seconds in the broker.
const MAX_STALLED_READS: usize = 10;

/// The result for one partition.
#[derive(Serialize)]
struct Checked<'a> {
    topic: &'a str,
    partition: i32,
    /// `None` if the comparison has failed.
    #[serde(flatten)]
    verdict: Option<Verdict>,
    error: Option<AdminError>,
    /// True if the partition no longer copies, so that the source's later records will not arrive.
    is_stopped: bool,
}

impl Checked<'_> {
    /// Returns one sentence for each way in which the partition fails the verification.
    fn findings(&self) -> Vec<String> {
        let name = format!("{}-{}", self.topic, self.partition);
        let verdict = self.verdict.as_ref();
        let differs = |offset| format!("{name} differs from the source, first at offset {offset}.");
        let deleted = |Range { start, end }| {
            format!("{name} has deleted the offsets {start} to {}, which the source still has.", end - 1_i64)
        };
        let findings = [
            verdict.and_then(|it| it.first_difference).map(differs),
            verdict.and_then(|it| it.deleted_from_copy.clone()).map(deleted),
            self.error.as_ref().map(|error| format!("{name} was not compared: {error}")),
            self.is_stopped.then(|| format!("{name} has stopped copying; `corelog mirror status` gives the reason.")),
        ];
        findings.into_iter().flatten().collect()
    }
}

#[derive(Serialize)]
struct Report<'a> {
    /// True if all selected partitions have been compared, are the same on both sides, and have not stopped.
    is_identical: bool,
    /// The number of partitions that were left out after too many failures.
    not_attempted: usize,
    partitions: Vec<Checked<'a>>,
}

pub(super) fn run(client: &ClientArgs, selection: &Selection) -> Outcome {
    let admin = client.connect()?;
    let (mirror, topics) = admin.mirror_with_topics(&selection.name)?;
    let topics = selection.apply(topics)?;
    let partitions = Vec::from_iter(topics.iter().flat_map(|topic| topic.partitions.iter().map(move |it| (topic, it))));
    let bar = progress("Verifying", partitions.iter().map(|(_, it)| weight(it)).sum(), "{percent}%");
    let verifier = Verifier { admin: &admin, mirror: &selection.name, bar: &bar };
    let next = AtomicUsize::new(0);
    let failures_in_a_row = AtomicUsize::new(0);
    let work = |_: &usize| {
        let mut results = Vec::new();
        while failures_in_a_row.load(Ordering::Relaxed) < MAX_FAILURES_IN_A_ROW
            && let Some((topic, partition)) = partitions.get(next.fetch_add(1, Ordering::Relaxed))
        {
            let result = verifier.compare(topic, partition);
            match result {
                Ok(_) => failures_in_a_row.store(0, Ordering::Relaxed),
                Err(_) => _ = failures_in_a_row.fetch_add(1, Ordering::Relaxed),
            }
            let error = result.as_ref().err().cloned();
            results.push(Checked {
                topic: &topic.name,
                partition: partition.partition,
                verdict: result.ok(),
                error,
                is_stopped: partition.state == State::Stopped,
            });
        }
        results
    };
    let mut checked = Vec::from_iter(in_parallel(0..WORKERS, work).into_values().flatten());
    bar.finish_and_clear();
    checked.sort_by_key(|it| (it.topic, it.partition));
    if checked.iter().all(|it| it.verdict.is_none())
        && let Some(Checked { topic, partition, error: Some(error), .. }) = checked.first()
    {
        return Err(error.clone().about(format!("Cannot compare {topic}-{partition}")).into());
    }
    let not_attempted = partitions.len() - checked.len();
    let is_identical = not_attempted == 0 && checked.iter().all(|it| it.findings().is_empty());
    client.print(&Report { is_identical, not_attempted, partitions: checked }, |report| {
        let ignored = status::describe_ignored(&mirror).filter(|_| selection.topics.is_none());
        Vec::from_iter(render(report, &selection.name).into_iter().chain(ignored)).join("\n")
    });
    health(is_identical && (selection.topics.is_some() || mirror.ignored_topics == 0))
}

fn render(report: &Report<'_>, mirror: &str) -> Vec<String> {
    let verdicts = || report.partitions.iter().filter_map(|it| it.verdict.as_ref());
    let mut lines = Vec::from_iter(report.partitions.iter().flat_map(Checked::findings));
    if report.not_attempted > 0 {
        let left = count(report.not_attempted, "more partition");
        lines.push(format!("Gave up on {left} after these failures. Select other topics with --topics."));
    }
    let offsets = verdicts().fold(0_i64, |sum, it| sum.saturating_add(it.compared.end - it.compared.start));
    let compared = format!("Compared {} in {}.", count(offsets, "offset"), count(verdicts().count(), "partition"));
    lines.push(match verdicts().filter(|it| it.first_difference.is_some() || it.deleted_from_copy.is_some()).count() {
        0 if report.is_identical => format!("{compared} The copy matches the source."),
        0 => format!("{compared} These match the source."),
        different => format!(
            "{compared} Partitions that differ: {}. To copy a topic again, run `corelog mirror resync {mirror} \
             --topics TOPIC`.",
            number(different)
        ),
    });
    let later = verdicts().fold(0_u64, |sum, it| sum.saturating_add(it.later_offsets));
    lines.extend((later > 0).then(|| format!("Not compared: {} of the source.", count(later, "later offset"))));
    lines
}

/// Returns a partition's share of the progress bar.
fn weight(partition: &PartitionStatus) -> u64 {
    const MAX_WEIGHT: i64 = 1 << 40;
    partition.cut.or(partition.end).unwrap_or(0).clamp(1, MAX_WEIGHT) as u64
}

struct Verifier<'a> {
    admin: &'a AdminClient,
    mirror: &'a str,
    bar: &'a ProgressBar,
}

impl Verifier<'_> {
    fn compare(&self, topic: &TopicStatus, partition: &PartitionStatus) -> AdminResult<Verdict> {
        if partition.is_missing {
            return Err(AdminError::new(ErrorKind::Conflict, "Only the source has the partition"));
        }
        if partition.state == State::Sealing {
            return Err(AdminError::new(ErrorKind::Conflict, "The partition is becoming writable; try again"));
        }
        let mut comparison = Comparison::new(topic.is_compacted, partition.cut);
        let mut shown = 0;
        let mut stalled_reads = 0;
        while let Some((side, offset)) = comparison.next_read() {
            let request = DigestRequest {
                topic: topic.name.clone(),
                partition: partition.partition,
                of_source: side == Side::Source,
                offset,
                of_records: topic.is_compacted,
            };
            comparison.add(self.read(&request)?);
            stalled_reads = if comparison.next_read() == Some((side, offset)) { stalled_reads + 1 } else { 0 };
            if stalled_reads == MAX_STALLED_READS {
                let log = if request.of_source { "source" } else { "copy" };
                let message = format!("The {log} returns no records at offset {offset}; try again");
                return Err(AdminError::new(ErrorKind::Unavailable, message));
            }
            let position = (comparison.position().max(0) as u64).clamp(shown, weight(partition));
            self.bar.inc(position - shown);
            shown = position;
        }
        self.bar.inc(weight(partition) - shown);
        Ok(comparison.finish())
    }

    /// A read fails if the log start passes it, or if the source elects a leader.
    fn read(&self, request: &DigestRequest) -> AdminResult<Digests> {
        let may_pass =
            |error: &AdminError| error.is_source_failure() && (request.offset > 0 || error.is_below_log_start());
        for _ in 1..MAX_ATTEMPTS {
            match self.admin.mirror_digests(self.mirror, request) {
                Err(error) if may_pass(&error) => sleep(RETRY_DELAY),
                result => return result,
            }
        }
        self.admin.mirror_digests(self.mirror, request)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stopped_partition_fails_although_its_records_match() {
        let findings = |is_stopped| {
            let verdict = Some(Comparison::new(false, None).finish());
            Checked { topic: "orders", partition: 0, verdict, error: None, is_stopped }.findings()
        };
        assert!(findings(false).is_empty());
        assert_eq!(findings(true), ["orders-0 has stopped copying; `corelog mirror status` gives the reason."]);
    }
}
