//! The follower side of replication. Batches from the leader go into the same journal, under the same limits, as
//! produced batches.
//!
//! A link never waits for a single log, because the leader keeps pushing. A blocked log answers `NotReady` instead. It
//! reports its end again only when its queue is half empty, so the leader's retries carry no batches until then.
//!
//! Invariant: there is no await between the replica's decision to accept an append and the write to the log.

use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_replication::message::{Append, AppendError, AppendResponse};
use engine_replication::{ReplicationTimeouts, Step};
use engine_runtime::io::{BYTES_PER_COST, YieldBudget};
use engine_runtime::limits::MAX_REPLICATED_OFFSET;
use wire::protocol::ErrorCode;
use wire::record::batch::{BatchView, batches};

use super::dependencies::Dependencies;
use super::local::LocalReplicas;
use super::log_reset::LogReset;
use super::roles::RoleUpdater;
use crate::log::partition::direct::QueueLevel;
use crate::log::partition::{SharedLog, replication};
use crate::log::recovery::append_times::TimeSpan;
use crate::log::{CompactionBounds, Log, PartitionId};
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{AppendCapacity, RequestRouter, Upcall};
use crate::shard::disk::LogStore;
use crate::shard::disk::disk_errors::DiskHealth;
use crate::shard::disk::disk_quota::DiskQuota;
use crate::shard::disk::housekeeping::Housekeeper;
use crate::shard::disk::journal_bypass::JournalBypass;
use crate::shard::disk::max_disk::is_incoming;
use crate::shard::message::{DiskRequest, Request};
use crate::shard::partition::Partition;
use crate::shard::partition::data_dirs::CopyAdmission;
use crate::shard::partition::link::LeaderLink;
use crate::shard::partition::replica_state::view;

/// How long a log with a full queue may block its link. A rejection discards all batches that are on their way, so a
/// log that is merely slow should slow the link down instead.
const MAX_QUEUE_WAIT: Duration = Duration::from_millis(250);
/// The longest wait of a new replica for the next measurement of the disks. It delays the leader's other partitions.
const COPY_GRANT_TIMEOUT: Duration = Duration::from_millis(100);

/// A follower's next action after trying to append the batches that its leader sent.
enum NextStep {
    Done,
    /// Process the leader's append request again from the start, because the follower's log has changed.
    Again,
    /// Wait until the follower has disk space and memory for this many bytes, then retry the leader's append request.
    Wait(usize),
    /// Wait until a new replica is granted more disk space, then retry the leader's append request.
    AwaitGrant,
    /// Wait until the log's queue for direct writes has space, then retry the leader's append request.
    AwaitQueue,
    Respond(AppendResponse),
}

/// Appends the batches that leaders send to the logs of this shard's followers.
pub(super) struct LogReceiver {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    journal_bypass: Rc<JournalBypass>,
    housekeeper: Rc<Housekeeper>,
    disk_quota: Rc<DiskQuota>,
    router: Upcall<dyn RequestRouter>,
    capacity: Upcall<dyn AppendCapacity>,
    timeouts: ReplicationTimeouts,
    replicas: Rc<LocalReplicas>,
    roles: Rc<RoleUpdater>,
}

impl LogReceiver {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        timeouts: ReplicationTimeouts,
        replicas: &Rc<LocalReplicas>,
        roles: &Rc<RoleUpdater>,
    ) -> LogReceiver {
        LogReceiver {
            context: dependencies.context.clone(),
            store: dependencies.store.clone(),
            health: dependencies.health.clone(),
            journal_bypass: dependencies.journal_bypass.clone(),
            housekeeper: dependencies.housekeeper.clone(),
            disk_quota: dependencies.disk_quota.clone(),
            router: dependencies.router.clone(),
            capacity: dependencies.capacity.clone(),
            timeouts,
            replicas: replicas.clone(),
            roles: roles.clone(),
        }
    }

    /// Applies an append from the leader, or responds with the reason for rejecting it. Accepted batches are
    /// acknowledged once they are durable.
    pub(super) async fn handle_append(
        &self,
        leader_link: &Rc<LeaderLink>,
        id: PartitionId,
        append: &Append,
        chunks: &[Bytes],
        yield_budget: &YieldBudget,
    ) {
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        leader_link.stats.received_bytes.add(bytes as u64);
        yield_budget.spend(1 + bytes / BYTES_PER_COST).await;
        let timeout = self.timeouts.retry;
        let began = self.context.io.coarse_now();
        let deadline = began + timeout;
        let mut refused_from = QueueLevel::Full;
        loop {
            let next = self.try_append(leader_link, id, append, chunks, refused_from);
            // A follower acknowledges only whole appends, so the queue's limit does not interrupt one.
            if !matches!(next, NextStep::AwaitQueue) {
                refused_from = QueueLevel::Stalled;
            }
            match next {
                NextStep::AwaitQueue if self.context.io.now() >= began + MAX_QUEUE_WAIT => {
                    return leader_link.response(id, append.rejected(AppendError::NotReady));
                }
                NextStep::AwaitQueue => {
                    let drained = self.store.drained.notified_since(self.store.drained.generation());
                    self.context.io.timeout_at(began + MAX_QUEUE_WAIT, drained).await;
                }
                NextStep::Done => return,
                NextStep::Again => {}
                NextStep::Respond(response) => return leader_link.response(id, response),
                NextStep::AwaitGrant if self.context.io.now() >= deadline => {
                    return leader_link.response(id, append.rejected(AppendError::NotReady));
                }
                NextStep::AwaitGrant => {
                    let granted = self.disk_quota.quota_granted();
                    let seen = granted.generation();
                    drop(self.router.get().route_to_shard(0, Request::Disk(DiskRequest::QuotaNeeded)));
                    self.context.io.timeout(COPY_GRANT_TIMEOUT, granted.notified_since(seen)).await;
                }
                NextStep::Wait(_) if self.context.io.now() < leader_link.no_wait_until.get() => {
                    return leader_link.response(id, append.rejected(AppendError::NotReady));
                }
                NextStep::Wait(size) => match self.capacity.get().wait_for_append_capacity(id, size, deadline).await {
                    Ok(()) => {}
                    // The disk is only slow. The leader decides whether this follower lags too much.
                    Err(ErrorCode::RequestTimedOut) => leader_link.no_wait_until.set(self.context.io.now() + timeout),
                    Err(_) => return leader_link.response(id, append.rejected(AppendError::Storage)),
                },
            }
        }
    }

    /// Takes the next step for `append`. Its batches are refused if the log's queue has reached `refused_from`.
    fn try_append(
        &self,
        leader_link: &Rc<LeaderLink>,
        id: PartitionId,
        append: &Append,
        chunks: &[Bytes],
        refused_from: QueueLevel,
    ) -> NextStep {
        let not_ready = NextStep::Respond(append.rejected(AppendError::NotReady));
        // Recovery would reject a log with such offsets.
        if append.to.max(append.from).max(append.log_start) > MAX_REPLICATED_OFFSET {
            return NextStep::Respond(append.rejected(AppendError::Storage));
        }
        let mut partitions = self.context.partitions.borrow_mut();
        let Some(partition) = partitions.get_mut(&id) else { return not_ready };
        let Some(replicated) = partition.replicated.as_mut().filter(|replicated| replicated.has_usable_log()) else {
            return not_ready;
        };
        let log = partition.log.borrow();
        // A log that has lost records must not report its position to a leader until the lost part has been truncated,
        // where that is allowed.
        let mut has_lost_some = log.is_suspended() || log.first_corrupt_offset().is_some();
        if planted!(AckPastHole) {
            has_lost_some = log.is_suspended();
        }
        if replicated.replica().is_unknown_to_leaders() && has_lost_some {
            if replicated.replica().may_discard_log() {
                let at = log.first_corrupt_offset().unwrap_or(log.log_end_offset());
                self.roles.spawn_log_reset(id, replicated, LogReset::Truncate(at));
            }
            return not_ready;
        }
        let step = replicated.replica_mut().on_append(leader_link.broker(), append, view(&log));
        let has_records = log.log_start_offset() < log.log_end_offset();
        let has_missed_tombstones = has_records && append.bounds.tombstones_removed > log.log_end_offset();
        if matches!(step, Step::Empty(_)) && has_missed_tombstones {
            self.context.io.stats().housekeeping.restarted_copies.add(1);
        }
        let level = self.store.tails.queue_level(&log);
        drop(log);
        replicated.note_append(leader_link, append.high_watermark);
        let mut start_reset = |reset| {
            self.roles.spawn_log_reset(id, replicated, reset);
            NextStep::Respond(append.rejected(AppendError::NotReady))
        };
        let (next, from) = match step {
            Step::Done => (NextStep::Done, None),
            Step::Append(_) if level == QueueLevel::Stalled => (not_ready, None),
            Step::Append(_) if level >= refused_from => (NextStep::AwaitQueue, None),
            Step::Respond(AppendResponse::Mismatch(..)) if level >= QueueLevel::High => (not_ready, None),
            Step::Respond(response) => (NextStep::Respond(response), None),
            Step::Truncate(at) => (start_reset(LogReset::Truncate(at)), None),
            Step::Empty(start) => (start_reset(self.restart_at(id, start, leader_link.broker(), append)), None),
            Step::Inherit(bounds) => (start_reset(LogReset::Inherit(bounds)), None),
            Step::Contradicts(at) => {
                // This can happen if the leader's disk was restored from a copy; this log is then the one to keep. No
                // simulated fault may cause it.
                let name = &partition.name;
                let leader = leader_link.broker();
                let violation = format!(
                    "broker {leader} leads partition {name} but is missing committed records from offset {at} \
                     onward (replication invariant S2: committed records are never truncated)"
                );
                debug_assert!(false, "{violation}");
                tracing::error!(
                    "the leader's log conflicts with this follower's log: {violation}. This follower keeps its \
                     committed records and stops replicating. If the leader's disk was restored from a backup, see \
                     `corelog cluster mark-restored --help`"
                );
                (NextStep::Respond(append.rejected(AppendError::Storage)), None)
            }
            Step::Append(from) => (NextStep::Again, Some(from)),
        };
        self.replicas.propagate(partition);
        match (from, next) {
            (Some(from), _) => {
                let received_s = match append.age_ms {
                    0 => 0,
                    age_ms => self.context.steady_clock.date_back(&self.context.io, age_ms),
                };
                let next = self.append_from_leader(partition, (from, received_s), append, chunks);
                adopt_append_times(&self.context, &self.housekeeper, &partition.log, append, received_s);
                // A tiered log frees space by eviction, for which its records must be committed first (TS11).
                if !matches!(next, NextStep::Again)
                    && partition.log.borrow().is_tiered()
                    && !partition.log.borrow().is_broken()
                    && let Some(replicated) = &mut partition.replicated
                {
                    replicated.replica_mut().on_partial_append(append, view(&partition.log.borrow()));
                    self.replicas.propagate(partition);
                }
                next
            }
            (None, NextStep::Done) => {
                adopt_decided_transactions(&mut partition.log.borrow_mut(), append);
                self.follow_log_start(partition, append)
            }
            (None, next) => next,
        }
    }

    /// Returns the reset that empties a log and restarts it at `start`, as `append` from `leader` demands. Only a log
    /// that starts above offset 0 needs the leader's log state.
    fn restart_at(&self, id: PartitionId, start: i64, leader: i32, append: &Append) -> LogReset {
        if planted!(CommitsUnlistedTransaction)
            && !self.context.image().remote.pointer(id.topic_id, id.partition).has_records()
        {
            return LogReset::Empty(start);
        }
        match start > 0 {
            true => LogReset::FromLeader { leader, leader_epoch: append.leader_epoch, start },
            false => LogReset::Empty(start),
        }
    }

    /// Appends the leader's batches starting at offset `from`, until all are written or space runs out. Their
    /// retention begins at `received_s`, or now if that is 0.
    fn append_from_leader(
        &self,
        partition: &Partition,
        (from, received_s): (i64, u32),
        append: &Append,
        chunks: &[Bytes],
    ) -> NextStep {
        let mut log = partition.log.borrow_mut();
        let assignment = partition.data_dir();
        assert_eq!(from, log.log_end_offset(), "{}: a follower must append at its log end offset", partition.name);
        let is_limited_copy = assignment.limits_copies() && is_incoming(&self.context, log.id);
        let all = chunks
            .iter()
            .flat_map(|chunk| batches(chunk))
            .map(|batch| batch.expect("a leader must send complete batches"));
        let mut all = all.peekable();
        // A mirror has fillers outside the compacted part of its log, and the log can start inside one (M4, M6).
        let mut gaps_end = append.bounds.holes;
        while let Some(earlier) = all.next_if(|batch| batch.base_offset() < from) {
            if earlier.record_count() == 0 {
                gaps_end = gaps_end.max(earlier.last_offset() + 1);
            }
        }
        if planted!(FollowerRejectsPartialFiller) {
            gaps_end = append.bounds.holes;
        }
        while log.log_end_offset() < append.to {
            let end = log.log_end_offset();
            let filler = &mut Vec::new();
            let batch = all.next_if(|batch| batch.base_offset() == end).unwrap_or_else(|| {
                let gap_end = all.peek().map_or(append.to, BatchView::base_offset);
                assert!(
                    gap_end <= gaps_end,
                    "{}: offset gaps may occur only in a filler or in the compacted part of a log",
                    partition.name
                );
                *filler = replication::filler(gap_end - end);
                BatchView::parse(filler).expect("a placeholder batch built for an offset gap must parse")
            });
            let size = batch.total_size();
            // Like the leader, accept coordinator records and markers on a full disk. Otherwise no group could commit
            // offsets and no transaction could complete.
            let is_internal = partition.is_internal() || batch.attributes().is_control();
            let is_full = !self.health.accepts_appends() || assignment.is_full();
            if log.is_broken() || is_full && !(is_internal && self.health.accepts_internal_appends()) {
                // Still follow the leader's log start offset, which may be the only way to free space.
                self.delete_before(&mut log, append.log_start);
                return NextStep::Respond(append.rejected(AppendError::Storage));
            }
            match is_limited_copy.then(|| assignment.admit_copy(size as u64, log.bypass.unflushed_bytes())) {
                None | Some(CopyAdmission::Allowed) => {}
                Some(CopyAdmission::AfterNextGrant) => return NextStep::AwaitGrant,
                Some(CopyAdmission::Paused) => {
                    self.delete_before(&mut log, append.log_start);
                    return NextStep::Respond(append.rejected(AppendError::Storage));
                }
            }
            let has_space = is_full || assignment.has_quota(size) && self.store.tails.has_memory();
            if !(has_space && self.context.journal.has_capacity(size)) {
                return if is_full {
                    NextStep::Respond(append.rejected(AppendError::NotReady))
                } else {
                    NextStep::Wait(size)
                };
            }
            if !is_full {
                self.journal_bypass.route(&partition.log, &mut log, size);
            }
            log.append_as_follower(&self.context.journal, &batch, append.epoch, received_s);
            assignment.consume_quota(if is_full { 0 } else { size });
        }
        assert_eq!(
            log.log_end_offset(),
            append.to,
            "{}: after an append, the log must end at the append's end offset",
            partition.name
        );
        NextStep::Again
    }

    fn delete_before(&self, log: &mut Log, start: i64) {
        let start = start.min(log.committed_end());
        if start > log.pending_start_offset() && self.context.accepts_log_starts() && !self.context.failure.is_set() {
            log.advance_start(&self.context.journal, start);
        }
    }

    /// Advances this follower's log start offset to the leader's, which arrives in the leader's `append` request. It
    /// never advances past the follower's high watermark.
    ///
    /// If the start offset is still behind the leader's and the request has no records, the request is rejected. This
    /// makes the leader send its start offset again, so that the follower can catch up later.
    fn follow_log_start(&self, partition: &Partition, append: &Append) -> NextStep {
        let mut log = partition.log.borrow_mut();
        self.delete_before(&mut log, append.log_start);
        if log.pending_start_offset() < append.log_start && append.is_empty() {
            NextStep::Respond(append.rejected(AppendError::NotReady))
        } else {
            NextStep::Done
        }
    }
}

/// Ends the transactions that are open in a complete `log`, although its leader counts them as decided. The leader of a
/// mirror decides a transaction whose marker the source has lost (mirroring M12).
fn adopt_decided_transactions(log: &mut Log, append: &Append) {
    let own = log.bounds();
    let CompactionBounds { holes, decided, .. } = append.bounds;
    if decided > own.decided
        && log.committed_end() >= holes
        && log.producers().first_open_offset().is_some_and(|first| first < decided)
    {
        log.set_bounds(CompactionBounds { holes: holes.max(own.holes), decided, ..own });
    }
}

/// Gives the batches that `log` has just received from `append` the times at which the first leader appended them.
fn adopt_append_times(
    context: &ShardContext,
    housekeeper: &Housekeeper,
    log: &SharedLog,
    append: &Append,
    received_s: u32,
) {
    if append.append_ages.is_empty() {
        return;
    }
    let date = |age_ms| context.steady_clock.date_back(&context.io, age_ms);
    let span = |&(offset, max_age_ms, min_age_ms): &(i64, u64, u64)| {
        let last_s = date(min_age_ms);
        TimeSpan { offset, first_s: date(max_age_ms).min(last_s), last_s }
    };
    let spans: Vec<TimeSpan> = append.append_ages.iter().map(span).collect();
    let received_s = if received_s == 0 { context.io.wall_clock_s() } else { received_s };
    if log.borrow_mut().adopt_append_times(&spans, received_s) {
        housekeeper.checkpoint_soon(log);
    }
}
