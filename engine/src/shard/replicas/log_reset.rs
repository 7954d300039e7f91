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

use super::{Replicated, view};
use crate::io::Class;
use crate::io::fault::DiskFault;
use crate::log::maintenance::truncation;
use crate::log::partition::SharedLog;
use crate::log::partition::activity::Activity;
use crate::log::{CompactionBounds, Log, PartitionId};
use crate::metadata::MetadataDelta;
use crate::shard::Shard;

/// Delay before a failed truncation or reset of a follower's log may be retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// A change that a follower must make to its log before it can continue replicating.
#[derive(Debug, Clone, Copy)]
pub(super) enum LogReset {
    /// Truncate the follower's log to offset `at`. If that fails, empty the log and restart it at offset
    /// `fallback_start`, provided that the replication protocol allows this replica to discard its records.
    Truncate {
        at: i64,
        fallback_start: i64,
    },
    Empty(i64),
    Inherit(CompactionBounds),
}

impl Shard {
    pub(super) fn spawn_log_reset(self: &Rc<Shard>, id: PartitionId, replicated: &mut Replicated, reset: LogReset) {
        assert!(
            !replicated.is_resetting && !replicated.replica.is_leader(),
            "{}: only a follower's log may be reset, and by one task at a time",
            self.context.partition_name(id)
        );
        replicated.is_resetting = true;
        let (shard, may_discard) = (self.clone(), replicated.replica.may_discard_log());
        self.context.io.spawn(Class::Replication, async move {
            let Some(log) = shard.context.partitions.borrow().get(&id).map(|partition| partition.log.clone()) else {
                return;
            };
            if let Err(error) = shard.reset_log(&log, reset, may_discard).await {
                tracing::error!(
                    partition = %shard.context.partition_name(id),
                    "failed to truncate or empty this follower's log to match its leader ({error}); replication of \
                     this partition will be retried. Attempted operation: {reset:?}"
                );
                shard.context.io.sleep(RETRY_DELAY).await;
            }
            // An image being applied may already have skipped this partition, so wait for it and then update the role.
            shard.apply_queue.idle().await;
            shard.with_replica(id, |replicated, _| replicated.is_resetting = false);
            shard.update_role(&shard.context.image(), id);
            shard.coordinators.open_coordinators(&shard.context.image(), &MetadataDelta::default());
        });
    }

    async fn reset_log(self: &Rc<Shard>, log: &SharedLog, reset: LogReset, may_discard: bool) -> io::Result<()> {
        if self.context.is_shutting_down() {
            return Ok(());
        }
        let id = log.borrow().id;
        match reset {
            LogReset::Truncate { at, fallback_start } => match self.truncator.truncate_one(id, at).await {
                Ok(_) if may_discard && log.borrow().is_suspended() => {
                    log.borrow_mut().accept_loss();
                    self.housekeeper.wait_for_checkpoint(log).await
                }
                Ok(_) => Ok(()),
                Err(_) if may_discard && !self.context.is_shutting_down() => self.empty_log(log, fallback_start).await,
                Err(error) => Err(io::Error::other(error.name())),
            },
            LogReset::Empty(start) => self.empty_log(log, start).await,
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

    async fn empty_log(self: &Rc<Shard>, log: &SharedLog, start: i64) -> io::Result<()> {
        let id = log.borrow().id;
        let guard = Log::try_begin(log, Activity::Reset)
            .expect("a log reset must be able to start regardless of other work on the log");
        self.store.drained.wait_until(|| (!self.compactor.is_compacting(id)).then_some(())).await;
        self.store.dirty_logs.mark_dirty(log, &mut log.borrow_mut());
        let emptied = truncation::reset(&self.truncator.truncation_context(id), log, start).await;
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
            replicated.replica.on_emptied(view(&log.borrow()));
        }
        self.store.dirty_logs.update_size(&mut log.borrow_mut());
        self.housekeeper.wait_for_checkpoint(log).await
    }
}
