//! Gives each replica the role that the metadata assigns to it, and suspends that while a follower's log is reset.

use std::cell::RefCell;
use std::rc::Rc;

use engine_metadata::elections::LogEndReport;
use engine_metadata::partitions::{NO_LEADER, UNSAFE_RECOVERY_EPOCH_BUMP};
use engine_metadata::{MetadataDelta, MetadataImage};
use engine_replication::{Metadata, Replica};
use engine_runtime::io::{Class, YieldBudget};
use engine_runtime::link::frame::Sender;

use super::dependencies::Dependencies;
use super::disk_watcher::DiskWatcher;
use super::local::LocalReplicas;
use super::log_reset::{LogReset, LogResetter};
use super::outgoing::LinkConnector;
use super::throttles::ThrottledReplicas;
use crate::log::partition::remote::RemoteConflict;
use crate::log::{CompactionBounds, Log, PartitionId};
use crate::shard::context::ShardContext;
use crate::shard::coordinator::Coordinators;
use crate::shard::disk::LogStore;
use crate::shard::message::apply_queue::ApplyQueue;
use crate::shard::partition::link::incarnation_of;
use crate::shard::partition::replica_state::follower_link::{FollowerLink, Throttles};
use crate::shard::partition::replica_state::lease::LeaseState;
use crate::shard::partition::replica_state::{Replicated, view};

/// Makes this shard's replicas leaders or followers, and links each leader to its followers.
pub(super) struct RoleUpdater {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    coordinators: Rc<Coordinators>,
    apply_queue: Rc<ApplyQueue>,
    own: Sender,
    lease: Rc<LeaseState>,
    replicas: Rc<LocalReplicas>,
    disks: Rc<DiskWatcher>,
    connector: Rc<LinkConnector>,
    log_resetter: Rc<LogResetter>,
    throttled_replicas: RefCell<ThrottledReplicas>,
}

impl RoleUpdater {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        own: Sender,
        lease: &Rc<LeaseState>,
        replicas: &Rc<LocalReplicas>,
        disks: &Rc<DiskWatcher>,
        connector: &Rc<LinkConnector>,
        log_resetter: &Rc<LogResetter>,
    ) -> RoleUpdater {
        RoleUpdater {
            context: dependencies.context.clone(),
            store: dependencies.store.clone(),
            coordinators: dependencies.coordinators.clone(),
            apply_queue: dependencies.apply_queue.clone(),
            own,
            lease: lease.clone(),
            replicas: replicas.clone(),
            disks: disks.clone(),
            connector: connector.clone(),
            log_resetter: log_resetter.clone(),
            throttled_replicas: RefCell::default(),
        }
    }

    /// Assigns every partition its initial leader or follower role. Called once all recovered records are durable.
    pub(super) fn init_roles(self: &Rc<Self>) {
        let image = self.context.image();
        let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
        ids.into_iter().for_each(|id| self.update_role(&image, id));
    }

    /// Updates the role of every partition, after a change to broker registrations or broker configs.
    pub(super) async fn update_all_roles(self: &Rc<Self>, image: &MetadataImage) {
        let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
        YieldBudget::new(&self.context.io).map(ids, |id| self.update_role(image, id)).await;
    }

    /// Makes this broker's replica of a partition the leader or a follower, according to the metadata `image`.
    ///
    /// The leader epoch and ISR are updated at the same time, so that the replica never mixes old and new metadata. See
    /// rule R11 in `engine/docs/replication.md`.
    pub(super) fn update_role(self: &Rc<Self>, image: &MetadataImage, id: PartitionId) {
        let mut partitions = self.context.partitions.borrow_mut();
        let Some(partition) = partitions.get_mut(&id) else { return };
        let Some(topic) = image.topics.get(&id.topic_id) else { return };
        let state = &topic.partitions[id.partition as usize];
        let own = self.own.node_id;
        let log = partition.log.borrow();
        let epoch_before = partition.replicated.as_ref().map(|replicated| replicated.replica().epoch());
        let is_disk_hung = self.disks.is_hung(partition.data_dir());
        let mut uses_receipts = partition.is_relaxed() && topic.allows_receipts;
        if planted!(EarlyAckWithoutFlag) {
            uses_receipts = partition.is_relaxed();
        }
        let replicated = partition.replicated.get_or_insert_with(|| {
            let mut replica = Replica::new(incarnation_of(self.own), log.stored_watermark(), view(&log));
            replica.set_disk_hung(is_disk_hung);
            Box::new(Replicated::new(replica, self.lease.clone()))
        });
        if replicated.is_resetting() {
            return;
        }
        let is_elected = state.leader == own && image.incarnation(own) == Some(self.own.incarnation);
        match log
            .tiers()
            .remote_conflict(state.unclean_epoch)
            .filter(|_| is_elected && !replicated.replica().is_leader())
        {
            Some(RemoteConflict::MustResume(_)) => return self.spawn_log_reset(id, replicated, LogReset::FromStore),
            Some(RemoteConflict::Diverged) => {
                return tracing::error!(
                    partition = &*partition.name,
                    "this replica does not lead, because its records differ from those in the remote store; drain this \
                     node to move the leadership, or switch tiered storage off for the topic"
                );
            }
            None => {}
        }
        let metadata = Metadata {
            image,
            state,
            min_insync_replicas: image.min_insync_replicas(topic),
            allows_unclean_election: image.allows_unclean_election(topic, &self.context.settings),
            uses_receipts,
        };
        replicated.replica_mut().apply(self.context.io.now(), metadata, view(&log));
        let isr_size = state.isr.len() as u64;
        if let Some(before) = replicated.replace_isr_size(isr_size) {
            self.context.io.stats().replication.isr_shrinks.add(before.saturating_sub(isr_size));
            self.context.io.stats().replication.isr_expands.add(isr_size.saturating_sub(before));
        }
        replicated.set_assigned(state.replicas.contains(&own));
        // Election N1. A broker reports only once it is unfenced, because its unfencing usually brings a leader.
        if state.leader == NO_LEADER
            && image.compares_logs()
            && replicated.is_assigned()
            && replicated.replica().epoch() == state.leader_epoch
            && image.incarnation(own) == Some(self.own.incarnation)
            && !image.is_fenced(own)
            && image.log_end(state, own).is_none()
        {
            let report = LogEndReport { broker: own, incarnation: self.own.incarnation, end: view(&log).log_end() };
            self.replicas.queue_log_end(id, state.leader_epoch, report);
        }
        let followers = state.replicas.iter().filter(|broker| **broker != own && replicated.replica().is_leader());
        let throttles = |broker: i32| match state.isr.contains(&broker) {
            true => Throttles::default(),
            false => self.throttled_replicas.borrow_mut().get(topic, id.partition, own, broker),
        };
        let is_moving = |broker: &i32| {
            state.adding.contains(broker)
                && !state.isr.contains(broker)
                && image.operations.moves.contains_key(&(id.topic_id, id.partition))
        };
        let link = |broker: &i32| {
            let throttles = Throttles { is_move: is_moving(broker), ..throttles(*broker) };
            Some(FollowerLink::new(self.connector.link_for(image, *broker, state)?, throttles))
        };
        let followers = followers.filter_map(link).collect();
        replicated.set_followers(followers);
        // Keep the log if a leader of this epoch has already sent it records: a later image makes this broker a replica
        // again, and it may be electable because of them.
        let is_unassigned =
            !replicated.is_assigned() && epoch_before < Some(state.leader_epoch) && log.log_end_offset() > 0;
        // After force-standalone, the surviving voter may have missed the reassignment that moved the partition here.
        // This log may then be the only copy.
        let may_be_only_copy =
            state.unclean_epoch - log.leader_epochs().latest().unwrap_or(0) > UNSAFE_RECOVERY_EPOCH_BUMP / 2;
        if is_unassigned && may_be_only_copy && epoch_before.is_none() {
            tracing::warn!(
                partition = &*partition.name,
                "this partition is no longer assigned to this broker, but its log is kept because it may be the only \
                 copy. The assignment may be outdated: a forced recovery of the controller quorum (`corelog metadata \
                 force-standalone`) can lose recent reassignments"
            );
        }
        drop(log);
        partition.log.borrow_mut().keep_unflushed(replicated.has_followers());
        if is_unassigned && !may_be_only_copy {
            self.spawn_log_reset(id, replicated, LogReset::Empty(0));
        }
        self.replicas.propagate(partition);
        self.replicas.notify_followers(partition);
        // Compaction K7: an ISR member's log reaches its own holes offset. A leader whose log does not was elected
        // uncleanly, in an image that this shard may have skipped.
        let ends_below_holes = || partition.log.borrow().log_end_offset() < partition.log.borrow().bounds().holes;
        if partition.epoch_if_leader().is_some_and(|epoch| epoch == state.unclean_epoch || ends_below_holes()) {
            accept_loss(&mut partition.log.borrow_mut());
            self.store.dirty_logs.mark_dirty(&partition.log, &mut partition.log.borrow_mut());
        }
    }

    /// Starts a task that applies `reset` to a follower's log and then updates the replica's role. Until then, the
    /// replica accepts neither appends nor metadata updates.
    pub(super) fn spawn_log_reset(self: &Rc<Self>, id: PartitionId, replicated: &mut Replicated, reset: LogReset) {
        assert!(
            !replicated.is_resetting() && !replicated.replica().is_leader(),
            "{}: only a follower's log may be reset, and by one task at a time",
            self.context.partition_name(id)
        );
        self.warn_about_loss(id, replicated, reset);
        replicated.set_resetting(true);
        let may_discard = replicated.replica().may_discard_log();
        self.context.io.spawn(Class::Replication, self.clone().run_log_reset(id, reset, may_discard));
    }

    /// Warns if `reset` removes records that this replica has acknowledged as a leader.
    fn warn_about_loss(&self, id: PartitionId, replicated: &mut Replicated, reset: LogReset) {
        let (kept_end, lost_from, effect) = match reset {
            LogReset::Inherit(_) => return,
            LogReset::Truncate(at) => (at, at, "the new leader does not have them, so they are lost"),
            _ => (0, replicated.replica().committed().high_watermark, "they are lost unless the new leader has them"),
        };
        let records = replicated.acknowledged.count_from(lost_from);
        replicated.acknowledged.remove_from(kept_end);
        if records > 0 {
            tracing::warn!(
                partition = %self.context.partition_name(id),
                records,
                offset = lost_from,
                "truncating records that this broker acknowledged as the leader; {effect}. Records with acks=all \
                 survive every election except an unclean one"
            );
        }
    }

    async fn run_log_reset(self: Rc<Self>, id: PartitionId, reset: LogReset, may_discard: bool) {
        let Some(log) = self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone()) else {
            return;
        };
        // The replica serves no reads meanwhile.
        log.borrow().watchers.mark_all();
        self.log_resetter.reset_follower(id, &log, reset, may_discard).await;
        // An image being applied may already have skipped this partition, so wait for it and then update the role.
        self.apply_queue.idle().await;
        self.replicas.with_replica(id, |replicated, _| replicated.set_resetting(false));
        self.update_role(&self.context.image(), id);
        self.coordinators.open_coordinators(&self.context.image(), &MetadataDelta::default());
    }
}

/// Accepts the data loss of an unclean election: the new leader continues from its own `log`, even though records may
/// be missing. If the log was rejecting writes because of possible data loss, it becomes writable again.
///
/// Also caps the offsets that track compaction progress at the log end offset. They may have been copied from the
/// previous leader, whose log was longer.
fn accept_loss(log: &mut Log) {
    let CompactionBounds { holes, settled, tombstones_removed: removed, decided, clean } = log.bounds();
    let end = log.log_end_offset();
    let [holes, settled, removed, decided, clean] =
        [holes, settled, removed, decided, clean].map(|bound| bound.min(end));
    log.set_bounds(CompactionBounds { holes, settled, tombstones_removed: removed, decided, clean });
    if log.is_suspended() {
        log.accept_loss();
    }
}
