//! The rules for a partition whose election waits until the replica with the newest log is known.

use corelog_broker::stats::summary::{Election, LogEnd};
use engine_control::controller::contests::CONTEST_TIMEOUT;
use units::{duration, number};

use super::finding::{Cause, Finding};
use super::partitions::Partition;
use super::words::{agree, capitalized, nodes};

impl Partition<'_> {
    /// Returns the finding for a partition without a leader in which being electable is not enough to lead: after a
    /// forced election, after a restore, or with a stale ELR.
    pub(super) fn awaiting_newest_log(self) -> Option<Finding> {
        let Partition { id, state, .. } = self;
        let election = state.marks.election.as_ref()?;
        let electable = state.electable.as_deref().unwrap_or(&state.replicas);
        if election.is_forced {
            let finding = Finding::new(Cause::NoLeader, format!("{id} is offline: it has no leader.")).of(id, &[]);
            let finding = finding.detail(format!(
                "Its leader was replaced without a handover. The controller waits up to {} for the reports of the \
                 electable replicas, and elects the newest log.",
                duration(CONTEST_TIMEOUT)
            ));
            return Some(self.awaiting_election(finding.details(self.log_ends())));
        }
        let (awaited, reason) = if election.is_restored && election.compares_logs {
            let reason = "After force-standalone, any replica may have the newest log. The partition waits until all \
                          have reported, or until an unclean election.";
            (self.unreported_or_newer(election, &Vec::from_iter(election.log_ends.keys().copied())), reason)
        } else if election.is_restored {
            let reason = "After force-standalone, a replica that is out of sync may have the newest log. Below \
                          corelog.version 4, no election compares the logs.";
            (self.all_blocked(electable)?, reason)
        } else if election.has_stale_elr && election.isr.is_empty() {
            let reason = "Its last leader has acknowledged acks=1 below min.insync.replicas, and may have lost records \
                          in a restart. The newest log of the electable replicas will lead.";
            (self.unreported_or_newer(election, electable), reason)
        } else if election.has_stale_elr {
            let reason = "Its last leader has acknowledged acks=1 below min.insync.replicas, so the replicas outside \
                          the ISR may miss those records.";
            (self.all_blocked(&election.isr)?, reason)
        } else {
            return None;
        };
        if awaited.is_empty() {
            return None;
        }
        let finding = self.awaiting_replicas(&awaited).detail(reason).details(self.log_ends());
        let end = election.unclean_winner.and_then(|node| self.end_offset(node));
        Some(self.with_unclean_election(finding, &awaited, end))
    }

    /// Returns `candidates` if none of them can lead now.
    fn all_blocked(self, candidates: &[i32]) -> Option<Vec<i32>> {
        candidates.iter().all(|node| self.is_blocked(*node)).then(|| candidates.to_vec())
    }

    /// Returns those of `candidates` that have not reported, or have reported a newer log than any running one.
    fn unreported_or_newer(self, election: &Election, candidates: &[i32]) -> Vec<i32> {
        let end = |node: &i32| election.log_ends.get(node).copied().flatten();
        let newest_running = candidates.iter().filter(|node| !self.is_blocked(**node)).filter_map(end).max();
        candidates.iter().copied().filter(|node| end(node).is_none() || end(node) > newest_running).collect()
    }

    /// Returns the offset from which the election of `node` can lose records: the end of its log, or else its high
    /// watermark.
    pub(super) fn end_offset(self, node: i32) -> Option<i64> {
        let reported = self.state.marks.election.as_ref().and_then(|it| *it.log_ends.get(&node)?);
        reported.map(|it| it.end_offset).or_else(|| self.state.logs.get(&node)?.end_offset)
    }

    /// Returns a sentence for each replica whose log end is known, and one for the others. Returns nothing if no end is
    /// known.
    pub(super) fn log_ends(self) -> Vec<String> {
        let Some(election) = &self.state.marks.election else { return Vec::new() };
        let mut sentences = Vec::new();
        let mut silent = Vec::new();
        for (node, reported) in &election.log_ends {
            let Some(LogEnd { last_epoch, end_offset }) = *reported else {
                silent.push(*node);
                continue;
            };
            let epoch = if last_epoch < 0 { String::new() } else { format!(", in leader epoch {last_epoch}") };
            sentences.push(format!("The log of node {node} ends at offset {}{epoch}.", number(end_offset)));
        }
        if !sentences.is_empty() && !silent.is_empty() {
            let rest = agree(silent.len(), "has not reported its log", "have not reported their logs");
            sentences.push(format!("{} {rest}.", capitalized(&nodes(&silent))));
        }
        sentences
    }
}
