//! Adjusts a follower's log when it cannot append the batches that the leader pushes to it. The follower does one of
//! these:
//!
//! - Truncates the log.
//! - Empties the log.
//! - Adopts the leader's record of how far the log has been compacted.
//!
//! These operations wait for the disk, so they run in a separate task. The follower asks the leader to resend later.
//!
//! Invariant: the follower accepts neither appends nor metadata updates in the meantime, so it cannot become leader
//! with a log that is about to change.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::partitions::NO_EPOCH;
use engine_runtime::io::fault::DiskFault;
use futures_lite::future::or;

use super::dependencies::Dependencies;
use crate::log::maintenance::log_state::LogState;
use crate::log::maintenance::truncation;
use crate::log::partition::SharedLog;
use crate::log::partition::activity::Activity;
use crate::log::partition::remote::RemoteConflict;
use crate::log::{CompactionBounds, Log, PartitionId};
use crate::shard::context::ShardContext;
use crate::shard::context::remote_tier::RemoteTier;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::disk::LogStore;
use crate::shard::disk::housekeeping::Housekeeper;
use crate::shard::maintenance::compaction::Compactor;
use crate::shard::maintenance::truncation::Truncator;
use crate::shard::message::apply_queue::ApplyQueue;
use crate::shard::message::{LogStateRequest, Reply, Request};
use crate::shard::partition::replica_state::view;

/// Delay before a failed truncation or reset of a follower's log may be retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// How long a replica waits for the log state with which it resumes. It applies no metadata in the meantime.
const STATE_TIMEOUT: Duration = Duration::from_secs(20);

/// A change that a follower must make to its log before it can continue replicating.
#[derive(Debug, Clone, Copy)]
pub(super) enum LogReset {
    /// Truncate the follower's log to this offset. If that fails, empty the log, provided that the replication protocol
    /// allows this replica to discard its records. It then restarts at offset 0, which needs no log state.
    Truncate(i64),
    /// Empty the log and restart it at this offset, without producers.
    Empty(i64),
    /// Empty the log and restart it at offset `start`, with the log state that the leader has there (TS15).
    FromLeader {
        leader: i32,
        leader_epoch: i32,
        start: i64,
    },
    /// Empty the log and restart it at the end of the remote tier, before this replica leads (TS16).
    FromStore,
    Inherit(CompactionBounds),
}

/// Truncates and empties logs. A single node uses it too, to resume a log from the remote tier.
pub(in crate::shard) struct LogResetter {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    housekeeper: Rc<Housekeeper>,
    remote: Rc<RemoteTier>,
    compactor: Rc<Compactor>,
    truncator: Rc<Truncator>,
    apply_queue: Rc<ApplyQueue>,
    router: Upcall<dyn RequestRouter>,
}

impl LogResetter {
    pub(in crate::shard) fn new(dependencies: &Dependencies<'_>) -> LogResetter {
        LogResetter {
            context: dependencies.context.clone(),
            store: dependencies.store.clone(),
            housekeeper: dependencies.housekeeper.clone(),
            remote: dependencies.remote.clone(),
            compactor: dependencies.compactor.clone(),
            truncator: dependencies.truncator.clone(),
            apply_queue: dependencies.apply_queue.clone(),
            router: dependencies.router.clone(),
        }
    }

    /// Applies `reset` to the log of a follower. `may_discard` permits emptying a log that cannot be truncated. After a
    /// failure, returns only when the reset may be retried.
    pub(super) async fn reset_follower(&self, id: PartitionId, log: &SharedLog, reset: LogReset, may_discard: bool) {
        if let Err(error) = self.reset_log(log, reset, may_discard).await {
            tracing::error!(
                partition = %self.context.partition_name(id),
                "failed to truncate or empty this follower's log to match its leader ({error}); replication of this \
                 partition will be retried. Attempted operation: {reset:?}"
            );
            self.context.io.sleep(RETRY_DELAY).await;
        }
    }

    async fn reset_log(&self, log: &SharedLog, reset: LogReset, may_discard: bool) -> io::Result<()> {
        if self.context.is_shutting_down() {
            return Ok(());
        }
        let id = log.borrow().id;
        match reset {
            LogReset::Truncate(at) => match self.truncator.truncate(id, at).await {
                Ok(_) if may_discard && log.borrow().is_suspended() => {
                    log.borrow_mut().accept_loss();
                    self.housekeeper.wait_for_checkpoint(log).await
                }
                Ok(_) => Ok(()),
                Err(_) if may_discard && !self.context.is_shutting_down() => {
                    self.empty_log(log, 0, LogState::default()).await
                }
                Err(error) => Err(io::Error::other(error.name())),
            },
            LogReset::Empty(start) => self.empty_log(log, start, LogState::default()).await,
            LogReset::FromLeader { leader, leader_epoch, start } => {
                if planted!(ResumesWithoutState) {
                    return self.empty_log(log, start, LogState::default()).await;
                }
                if planted!(ResetsBeforeStateLoads) {
                    self.empty_log(log, start, LogState::default()).await?;
                }
                let reply = self.router.get().route_to_broker(
                    leader,
                    id,
                    Request::LogState(LogStateRequest { id, leader_epoch, offset: start }),
                );
                // This replica may be the successor, and cannot lead while it waits.
                let is_deposed = || {
                    let image = self.context.image();
                    let partition = image.partition(id.topic_id, id.partition);
                    partition.is_none_or(|it| it.leader_epoch > leader_epoch).then_some(None)
                };
                let reply = or(reply, self.remote.applied.wait_until(is_deposed));
                let state = match self.context.io.timeout(STATE_TIMEOUT, reply).await.flatten() {
                    Some(Reply::LogState(Some((bytes, leader_now_ms)))) => {
                        let date_back = |age_ms| self.context.steady_clock.date_back(&self.context.io, age_ms);
                        LogState::decode(&bytes).map(|state| state.with_own_clock(leader_now_ms, date_back))
                    }
                    _ => None,
                };
                // The leader has changed or has evicted more. Its next append says where to resume.
                let Some(state) = state else { return Ok(()) };
                self.empty_log(log, start, state).await
            }
            LogReset::FromStore => {
                self.apply_queue.idle().await;
                let pointer = self.remote.pointer(id);
                let state = self.context.io.timeout(STATE_TIMEOUT, self.remote.state_at_end(id, &pointer)).await;
                let state = state
                    .ok_or_else(|| io::Error::other("the remote store does not respond"))?
                    .map_err(io::Error::other)?;
                let image = self.context.image();
                let start = pointer.start.max(pointer.end);
                let partition =
                    image.partition(id.topic_id, id.partition).filter(|it| it.leader == self.context.settings.node_id);
                let conflict =
                    partition.and_then(|partition| log.borrow().tiers().remote_conflict(partition.unclean_epoch));
                if conflict != Some(RemoteConflict::MustResume(start)) || self.remote.pointer(id) != pointer {
                    return Ok(());
                }
                tracing::warn!(
                    partition = %log.borrow().name,
                    start,
                    "this replica is missing records that were uploaded or deleted; it discards its log and leads from \
                     the end of the remote tier"
                );
                let date_back = |age_ms| self.context.steady_clock.date_back(&self.context.io, age_ms);
                self.empty_log(log, start, state.value.with_unknown_clock(date_back)).await
            }
            LogReset::Inherit(bounds) => {
                log.borrow_mut().set_bounds(bounds);
                if planted!(BoundsNotCheckpointed) {
                    self.store.dirty_logs.mark_dirty(log, &mut log.borrow_mut());
                    return Ok(());
                }
                self.housekeeper.wait_for_checkpoint(log).await
            }
        }
    }

    /// Restarts a single node's `log` at the end of its remote tier (TS16). Retries until the log continues that tier
    /// or is deleted.
    pub(in crate::shard) async fn resume_from_store(&self, log: &SharedLog) {
        while !log.borrow().is_deleted() && log.borrow().tiers().remote_conflict(NO_EPOCH).is_some() {
            if let Err(error) = self.reset_log(log, LogReset::FromStore, true).await {
                tracing::error!(partition = %log.borrow().name, "the partition is offline until its remote tier can be read: {error}");
            }
            if log.borrow().tiers().remote_conflict(NO_EPOCH).is_some() {
                self.context.io.sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn empty_log(&self, log: &SharedLog, start: i64, state: LogState) -> io::Result<()> {
        let id = log.borrow().id;
        let guard = Log::try_begin(log, Activity::Reset)
            .expect("a log reset must be able to start regardless of other work on the log");
        self.store.drained.wait_until(|| (!self.compactor.is_compacting(id)).then_some(())).await;
        self.store.dirty_logs.mark_dirty(log, &mut log.borrow_mut());
        let emptied = truncation::reset(&self.truncator.truncation_context(id), log, start, state).await;
        drop(guard);
        if emptied.as_ref().is_err_and(|error| DiskFault::classify(error) == DiskFault::Flush) {
            self.context.failure.set("a flush failed while a follower's log was being emptied".to_owned());
        }
        emptied?;
        tracing::info!(
            partition = %self.context.partition_name(id),
            start,
            "emptied this follower's log; replication from the leader resumes at the new log start offset"
        );
        if let Some(replicated) =
            self.context.partitions.borrow_mut().get_mut(&id).and_then(|partition| partition.replicated.as_mut())
        {
            replicated.replica_mut().on_emptied(view(&log.borrow()));
        }
        self.store.dirty_logs.update_size(&mut log.borrow_mut());
        self.housekeeper.wait_for_checkpoint(log).await
    }
}
