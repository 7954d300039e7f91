//! Prepares a follower's log that cannot accept the leader's next append: truncates it, empties it, or adopts the
//! leader's compaction offsets.
//!
//! These operations wait for the disk, so they run in a separate task while the leader is asked to retry.
//!
//! Invariant: the replica accepts neither appends nor metadata updates in the meantime, so it cannot become leader with
//! a log that is about to change.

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
const RETRY: Duration = Duration::from_secs(1);

/// A change that a follower must make to its log before it can continue replicating.
#[derive(Debug, Clone, Copy)]
pub(super) enum Mending {
    /// Truncate the log to `at`. If that fails and the log may be discarded, empty it and restart at `fallback_start`.
    Cut {
        at: i64,
        or_anew: i64,
    },
    Empty(i64),
    Inherit(CompactionBounds),
}

impl Shard {
    pub(super) fn begin_to_mend(self: &Rc<Shard>, id: PartitionId, it: &mut Replicated, mending: Mending) {
        assert!(!it.is_being_mended && !it.replica.leads(), "{id}: only a follower's log may be reset, and by one task at a time");
        it.is_being_mended = true;
        let (shard, may_give_up) = (self.clone(), it.replica.may_give_up_log());
        self.context.io.spawn(Class::Replication, async move {
            let Some(log) = shard.context.partitions.borrow().get(&id).map(|partition| partition.log.clone()) else {
                return;
            };
            if let Err(error) = shard.mend(&log, mending, may_give_up).await {
                tracing::error!(partition = %id, "failed to align the follower's log with its leader ({mending:?}); replication of this \
                     partition will be retried: {error}");
                shard.context.io.sleep(RETRY).await;
            }
            // An image being applied may already have skipped this partition, so wait for it and then update the role.
            shard.applies.idle().await;
            shard.with_replica(id, |it, _| it.is_being_mended = false);
            shard.take_role(&shard.context.image(), id);
            shard.coordinators.open_coordinators(&shard.context.image(), &MetadataDelta::default());
        });
    }

    async fn mend(self: &Rc<Shard>, log: &SharedLog, mending: Mending, may_give_up: bool) -> io::Result<()> {
        if self.context.is_over() {
            return Ok(());
        }
        let id = log.borrow().id;
        match mending {
            Mending::Cut { at, or_anew } => match self.truncator.truncate_one(id, at).await {
                Ok(_) if may_give_up && log.borrow().is_suspended() => {
                    log.borrow_mut().accept_loss();
                    self.house.have_checkpointed(log).await
                }
                Ok(_) => Ok(()),
                Err(_) if may_give_up && !self.context.is_over() => self.empty(log, or_anew).await,
                Err(error) => Err(io::Error::other(error.name())),
            },
            Mending::Empty(start) => self.empty(log, start).await,
            Mending::Inherit(bounds) => {
                log.borrow_mut().set_bounds(bounds);
                if planted!(BoundsNotCheckpointed) {
                    self.store.watched.touch(log, &mut log.borrow_mut());
                    return Ok(());
                }
                self.house.have_checkpointed(log).await
            }
        }
    }

    async fn empty(self: &Rc<Shard>, log: &SharedLog, start: i64) -> io::Result<()> {
        let id = log.borrow().id;
        let guard = Log::try_begin(log, Activity::Reset).expect("no activity excludes a reset");
        self.store.drained.until(|| (!self.compactor.is_compacting(id)).then_some(())).await;
        self.store.watched.touch(log, &mut log.borrow_mut());
        let emptied = truncation::empty(&self.truncator.means_of_cut(id), log, start).await;
        drop(guard);
        if emptied.as_ref().is_err_and(|error| DiskFault::of(error) == DiskFault::Flush) {
            self.context.failure.set("a flush failed while a follower's log was being emptied".to_owned());
        }
        emptied?;
        tracing::info!(partition = %id, start, "discarded this replica's log; it now begins empty at the given offset");
        if let Some(it) =
            self.context.partitions.borrow_mut().get_mut(&id).and_then(|partition| partition.replicated.as_mut())
        {
            it.replica.on_emptied(view(&log.borrow()));
        }
        self.store.watched.count(&mut log.borrow_mut());
        self.house.have_checkpointed(log).await
    }
}
