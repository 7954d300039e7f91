//! Elections that compare the logs of the replicas, which exist from level 4.
//!
//! While a partition has no leader, its logs cannot change. Each running replica then reports the end of its log into
//! the metadata, and an election that can lose records takes the newest log. `engine/docs/replication.md` has the rules
//! N1 to N5.

use std::cmp::Reverse;

use engine_runtime::link::field::{fields, variants};
use engine_runtime::version::Version;
use wire::protocol::Uuid;

use crate::features;
use crate::image::MetadataImage;
use crate::partitions::PartitionState;

/// The end of a replica's log. The newer of two logs compares as greater (election N2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct LogEnd {
    /// The leader epoch of the last record, or [`NO_EPOCH`](super::partitions::NO_EPOCH) if the log has had none.
    pub epoch: i32,
    /// The log end offset.
    pub offset: i64,
}
fields!(LogEnd { epoch, offset });

/// A replica's report of its log, for a partition without a leader (election N1).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogEndReport {
    /// The id of the replica's broker.
    pub broker: i32,
    /// The process that reported. A later process may have another disk, so the report does not count for it.
    pub incarnation: Uuid,
    /// The end of the log.
    pub end: LogEnd,
}
fields!(LogEndReport { broker, incarnation, end });

/// The reason why a partition stays without a leader until replicas have reported their logs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Contest {
    /// A running leader has been deposed without a handover. The newest log among these electable replicas wins
    /// (election N4).
    Forced(Vec<i32>),
    /// `force-standalone` has discarded the ISR and the ELR, because the metadata may be older than the logs. The newest
    /// log wins once every replica has reported, or an operator runs an unclean election (election N5).
    ///
    /// The list has the replicas that were electable, and still have their disks. If it is empty, every copy of a committed
    /// record may be missing, so only an operator ends the contest.
    Restored(Vec<i32>),
}
variants!(Contest { 1 => Forced(candidates), 2 => Restored(intact) });

impl PartitionState {
    /// Returns true if the partition has had no leader since a `force-standalone` at level 4.
    pub fn is_restored(&self) -> bool {
        matches!(self.contest, Some(Contest::Restored(_)))
    }
}

impl MetadataImage {
    /// Returns the former replicas for which a restored partition waits, because they have not registered since
    /// `force-standalone`. Their copies may be from before a reassignment, and so have the only log.
    pub fn absent_former_replicas<'a>(&'a self, state: &'a PartitionState) -> impl Iterator<Item = i32> + 'a {
        let slots = if state.is_restored() { &state.slots[..] } else { &[] };
        let former = slots.iter().map(|(broker, _)| *broker).filter(|it| !state.replicas.contains(it));
        former.filter(|it| self.incarnation(*it) == Some(Uuid::ZERO))
    }

    /// Returns true if replicas report their logs, and elections compare them.
    pub fn compares_logs(&self) -> bool {
        features::version(self) >= Version::V4
    }

    /// Returns true if leaders protect `acks=1` against clean stops: they set [`PartitionState::has_stale_elr`], and
    /// confirm the stop of a follower.
    pub fn guards_clean_stops(&self) -> bool {
        features::version(self) >= Version::V4
    }

    /// Returns the end that the registered process of `broker` has reported, if it has.
    pub fn log_end(&self, state: &PartitionState, broker: i32) -> Option<LogEnd> {
        let report = state.log_ends.iter().find(|it| it.broker == broker)?;
        (self.incarnation(broker) == Some(report.incarnation)).then_some(report.end)
    }

    /// Returns true if an unclean election has no running replica to wait for.
    pub fn has_all_log_ends(&self, state: &PartitionState) -> bool {
        !self.compares_logs()
            || state.replicas.iter().all(|it| self.is_fenced(*it) || self.log_end(state, *it).is_some())
    }

    /// Returns the unfenced replica with the newest log, among those that have reported and pass `is_candidate`. Of equal
    /// logs, an ISR member comes first, and a demoted broker last.
    pub fn newest_replica(&self, state: &PartitionState, is_candidate: impl Fn(i32) -> bool) -> Option<i32> {
        let running = state.replicas.iter().copied().filter(|it| is_candidate(*it) && !self.is_fenced(*it));
        let reported = running.filter_map(|it| Some((it, self.log_end(state, it)?)));
        let newest = reported.min_by_key(|(it, end)| (Reverse(*end), !state.isr.contains(it), self.demotion(*it)));
        newest.map(|(broker, _)| broker)
    }

    /// Returns the unfenced ELR member with the highest mark.
    pub fn highest_mark(&self, state: &PartitionState) -> Option<i32> {
        let present = state.replicas.iter().copied().filter(|it| state.elr.contains(it) && !self.is_fenced(*it));
        present.filter(|it| state.mark(*it).is_some()).min_by_key(|it| (Reverse(state.mark(*it)), self.is_demoted(*it)))
    }

    /// Returns the replica that an unclean election would choose now (election N3).
    ///
    /// An unfenced ELR member comes first, because it has every committed record. Otherwise the newest log wins, so no
    /// replica wins before one has reported. Below level 4, the first unfenced replica wins.
    pub fn unclean_winner(&self, state: &PartitionState) -> Option<i32> {
        let first_unfenced = |brokers: &[i32]| brokers.iter().copied().find(|it| !self.is_fenced(*it));
        if let Some(member) = first_unfenced(&state.elr) {
            let newest =
                if state.has_stale_elr { self.newest_replica(state, |it| state.elr.contains(&it)) } else { None };
            return newest.or_else(|| self.highest_mark(state)).or(Some(member));
        }
        if planted!(UncleanTakesFirst) {
            return first_unfenced(&state.replicas);
        }
        if self.compares_logs() { self.newest_replica(state, |_| true) } else { first_unfenced(&state.replicas) }
    }
}
