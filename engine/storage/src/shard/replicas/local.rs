//! Passes the changes of a replica's state on to its partition, its clients, its coordinator and the other replicas.
//!
//! Invariant: every change to a replica or its log is followed by [`LocalReplicas::propagate`] before the next await.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::elections::LogEndReport;
use engine_metadata::partitions::IsrChange;
use engine_replication::LogView;
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Instant, YieldBudget};
use wire::protocol::ErrorCode;

use super::config::{ReplicationConfig, TICK};
use super::dependencies::Dependencies;
use super::link_table::LinkTable;
use crate::log::PartitionId;
use crate::shard::context::{ShardContext, ShutdownStep};
use crate::shard::coordinator::Coordinators;
use crate::shard::disk::LogStore;
use crate::shard::partition::Partition;
use crate::shard::partition::replica_state::{Replicated, view};
use crate::shard::reports::partitions::PartitionSampler;
use crate::shard::share_partitions::Shares;

/// Acts on the changes of this shard's replicas. Both the leader side and the follower side report to it.
pub(super) struct LocalReplicas {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    coordinators: Rc<Coordinators>,
    shares: Rc<Shares>,
    sampler: Rc<PartitionSampler>,
    config: ReplicationConfig,
    links: Rc<LinkTable>,
    /// The partitions that this shard leads and must examine at the next tick of its replication timer. A tick checks
    /// for lagging followers, needed ISR changes and lost contact with the cluster.
    needs_tick: RefCell<BTreeSet<PartitionId>>,
    tick_notify: Notify,
    /// ISR changes waiting to be sent to the controller.
    isr_changes: RefCell<BTreeMap<PartitionId, IsrChange>>,
    isr_changes_notify: Notify,
    /// Reports waiting to be sent to the controller, each with its leader epoch.
    log_ends: RefCell<BTreeMap<PartitionId, (i32, LogEndReport)>>,
    log_ends_notify: Notify,
}

impl LocalReplicas {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        config: ReplicationConfig,
        links: &Rc<LinkTable>,
    ) -> LocalReplicas {
        LocalReplicas {
            context: dependencies.context.clone(),
            store: dependencies.store.clone(),
            coordinators: dependencies.coordinators.clone(),
            shares: dependencies.shares.clone(),
            sampler: dependencies.sampler.clone(),
            config,
            links: links.clone(),
            needs_tick: RefCell::default(),
            tick_notify: Notify::default(),
            isr_changes: RefCell::default(),
            isr_changes_notify: Notify::default(),
            log_ends: RefCell::default(),
            log_ends_notify: Notify::default(),
        }
    }

    /// Runs `action` on a partition's replication state, then acts on any resulting change, such as a new leader or
    /// high watermark. Returns `None` if this shard has no replica of the partition.
    pub(super) fn with_replica<T>(
        &self,
        id: PartitionId,
        action: impl FnOnce(&mut Replicated, LogView<'_>) -> T,
    ) -> Option<T> {
        let mut partitions = self.context.partitions.borrow_mut();
        let partition = partitions.get_mut(&id)?;
        let result = action(partition.replicated.as_mut()?, view(&partition.log.borrow()));
        self.propagate(partition);
        Some(result)
    }

    /// Updates a partition's replication state after a change to its local log became durable. The change is either
    /// appended records or a higher log start offset.
    pub(super) fn on_durable(&self, partition: &mut Partition) {
        let Some(replicated) = &mut partition.replicated else { return };
        replicated.replica_mut().on_durable(self.context.io.now(), view(&partition.log.borrow()));
        self.propagate(partition);
    }

    /// Tells replication that an append to the partition was rejected because of this broker's disk. The append may be
    /// a produced batch, a coordinator's records or a transaction marker. Leadership may move to another replica as a
    /// result.
    pub(super) fn report_disk_problem(&self, id: PartitionId) {
        if self.with_replica(id, |it, log| it.replica_mut().on_storage_error(self.context.io.now(), log)).is_some() {
            self.schedule_tick(id);
        }
    }

    /// Acts on a change to a partition's replication state:
    /// - On a follower, acknowledges the replicated records to the leader.
    /// - Starts or ends leadership of the partition, and advances a handover.
    /// - Advances the high watermark.
    /// - Completes or fails waiting requests, and marks the watchers.
    pub(super) fn propagate(&self, partition: &mut Partition) {
        let log = partition.log.borrow();
        let id = log.id;
        let replicated = partition.replicated.as_mut().expect("the partition must have replication state");
        let leader_epoch = replicated.replica().is_leader().then(|| replicated.replica().epoch());
        let committed = replicated.replica().committed();
        let is_under_min_isr = !replicated.replica().has_enough_replicas();
        replicated.acknowledge(&log);
        for (former, response) in replicated.replica_mut().fences() {
            let slot = self.context.image().partition(id.topic_id, id.partition).and_then(|state| state.slot(former));
            self.links.fence(former, slot, id, response);
        }
        if replicated.replica().has_handover()
            && let Some(change) = replicated.advance_handover(self.context.io.now(), &log, self.config.timeouts)
        {
            if change.successor().is_some() {
                replicated.acknowledged.on_handed_over();
            }
            self.queue_isr_change(id, change);
        }
        // Stopping G2: a follower may have left for the ELR without records that are acknowledged already.
        if is_under_min_isr
            && replicated.replica().needs_flag()
            && replicated.acknowledged.count_uncommitted_from(committed.high_watermark) > 0
        {
            self.request_flag(id, replicated);
        }
        if replicated.update_pause(&self.context.io) {
            self.context.pause_ended.notify();
        }
        if replicated.replica().needs_tick(view(&log)) {
            self.schedule_tick(id);
        }
        let committed_before = log.committed_end();
        drop(log);
        if partition.epoch_if_leader() != leader_epoch {
            self.change_epoch(id, partition, leader_epoch);
        }
        partition.log.borrow_mut().set_committed(committed);
        if partition.committed_end() > committed_before {
            partition.on_committed();
            if leader_epoch.is_some() {
                self.coordinators.on_committed(id, partition.committed_end());
                self.announce_high_watermark(id, partition);
            }
        } else {
            partition.acknowledge_early();
        }
        if update_readability(partition) || partition.committed_end() < committed_before {
            partition.log.borrow().watchers.mark_all();
        }
        if leader_epoch.is_some() && is_under_min_isr {
            partition.reject_uncommitted(ErrorCode::NotEnoughReplicasAfterAppend);
            self.coordinators.reject_uncommitted(id, ErrorCode::CoordinatorNotAvailable);
        }
    }

    /// Makes the partition the leader of `leader_epoch`, or a follower for `None`.
    ///
    /// A leader that stays the leader keeps its waiting batches, because its log has not been truncated (handover H9).
    /// It keeps the other state of its clients only if it has skipped no epoch. Another leader could otherwise have
    /// settled the records that a share group has locked here. Coordinators always reload, because they abandon a
    /// partly appended step when the epoch changes.
    fn change_epoch(&self, id: PartitionId, partition: &mut Partition, leader_epoch: Option<i32>) {
        if planted!(NewEpochFailsWaiters) {
            partition.resign();
        }
        if leader_epoch.is_none() {
            partition.resign();
        }
        self.coordinators.close(id);
        if !leader_epoch.is_some_and(|epoch| partition.continues_in(epoch)) {
            self.context.transaction_ends.on_leader_change();
            self.shares.close(id);
            self.context.io.stats().replication.leader_changes.add(leader_epoch.is_some().into());
        }
        self.sampler.request(partition);
        self.store.log_start_advanced.notify();
        if let Some(epoch) = leader_epoch {
            partition.become_leader(epoch);
        }
    }

    /// Asks the controller to flag the ELR of a partition as stale, if records with `acks=1` need that.
    pub(super) fn request_flag(&self, id: PartitionId, replicated: &mut Replicated) {
        if let Some(change) = replicated.replica_mut().request_flag(self.context.io.now(), self.config.timeouts) {
            self.queue_isr_change(id, change);
        }
    }

    pub(super) fn queue_log_end(&self, id: PartitionId, leader_epoch: i32, report: LogEndReport) {
        self.log_ends.borrow_mut().insert(id, (leader_epoch, report));
        self.log_ends_notify.notify();
    }

    pub(super) async fn next_log_ends(&self) -> Vec<(PartitionId, i32, LogEndReport)> {
        let all = || Some(self.log_ends.take()).filter(|reports| !reports.is_empty());
        let reports = self.log_ends_notify.wait_until(all).await;
        reports.into_iter().map(|(id, (leader_epoch, report))| (id, leader_epoch, report)).collect()
    }

    pub(super) fn queue_isr_change(&self, id: PartitionId, change: IsrChange) {
        self.isr_changes.borrow_mut().insert(id, change);
        self.isr_changes_notify.notify();
    }

    pub(super) async fn next_isr_changes(&self) -> Vec<(PartitionId, IsrChange)> {
        let all = || Some(self.isr_changes.take()).filter(|changes| !changes.is_empty());
        self.isr_changes_notify.wait_until(all).await.into_iter().collect()
    }

    pub(super) fn announce_shutdown(&self) {
        self.context.shutdown_step.set(ShutdownStep::Announced);
    }

    /// Implements [`super::Replication::stop_producers`].
    pub(super) async fn stop_producers(&self, max_stall: Duration, deadline: Instant) -> i64 {
        let io = &self.context.io;
        self.context.shutdown_step.set(ShutdownStep::ProducersStopped);
        let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
        let yield_budget = YieldBudget::new(io);
        let mut targets = Vec::new();
        for id in ids {
            yield_budget.spend(1).await;
            self.with_replica(id, |replicated, _| replicated.replica_mut().on_shutdown());
            let partitions = self.context.partitions.borrow();
            targets.extend(partitions.get(&id).map(|partition| (id, partition.log.borrow().log_end_offset())));
        }
        let mut at_risk = 0;
        let mut progressed_at = io.now();
        for (id, target) in targets {
            yield_budget.spend(1).await;
            let mut previous_end = i64::MAX;
            while let Some((end, records)) = self.replication_progress(id) {
                if end > std::mem::replace(&mut previous_end, end) {
                    progressed_at = io.now();
                }
                if end >= target || io.now() >= deadline.min(progressed_at + max_stall) {
                    at_risk += records;
                    break;
                }
                io.sleep(TICK).await;
            }
        }
        at_risk
    }

    /// Returns the offset that a leader's running replicas have flushed, or `i64::MAX` on a follower. Also returns the
    /// number of acknowledged records that an electable replica may miss. A follower has such records if it has not
    /// truncated since a forced election.
    fn replication_progress(&self, id: PartitionId) -> Option<(i64, i64)> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id)?;
        let replicated = partition.replicated.as_ref()?;
        let ends = replicated.replicated_ends(self.context.io.now(), view(&partition.log.borrow()));
        let safe_end = ends.map_or(0, |it| it.all).max(partition.committed_end());
        Some((ends.map_or(i64::MAX, |it| it.running), replicated.acknowledged.count_from(safe_end)))
    }

    /// Sends the followers a new high watermark without waiting for the next batch or tick, so that their consumers see
    /// the records at once. Unless consumers are sent to followers, a link gets at most one such message in each tick.
    fn announce_high_watermark(&self, id: PartitionId, partition: &Partition) {
        let now = self.context.io.coarse_now();
        let min_interval = if self.config.has_follower_reads { Duration::ZERO } else { TICK };
        for follower in partition.replicated.iter().flat_map(|it| it.followers()) {
            follower.link.announce(id, now, min_interval);
        }
    }

    /// Wakes the tasks that send this partition's data to its followers, because there may be something new to send.
    pub(super) fn notify_followers(&self, partition: &Partition) {
        if let Some(replicated) = partition.replicated.as_ref().filter(|replicated| replicated.has_followers()) {
            let id = partition.log.borrow().id;
            replicated.followers().iter().for_each(|follower| follower.link.schedule_send(id));
            self.schedule_tick(id);
        }
    }

    fn schedule_tick(&self, id: PartitionId) {
        let mut needs_tick = self.needs_tick.borrow_mut();
        if needs_tick.insert(id) && needs_tick.len() == 1 {
            self.tick_notify.notify();
        }
    }

    /// Waits until a partition needs a tick, and then for one [`TICK`]. Takes all partitions that need one by then.
    /// Also returns by how much the tick is late.
    pub(super) async fn next_tick(&self) -> (BTreeSet<PartitionId>, Duration) {
        self.tick_notify.wait_until(|| (!self.needs_tick.borrow().is_empty()).then_some(())).await;
        let due = self.context.io.now() + TICK;
        self.context.io.sleep_until(due).await;
        (self.needs_tick.take(), self.context.io.now().since(due))
    }
}

/// Records whether consumers can read a replicated partition. Returns true if that has changed.
fn update_readability(partition: &mut Partition) -> bool {
    let is_readable = partition.epoch_if_readable().is_some();
    let has_offsets = partition.check_offsets_available() == ErrorCode::None;
    let has_changed = partition.replicated.as_mut().is_some_and(|it| it.update_readability(is_readable, has_offsets));
    if planted!(LostMarkOfLeaderChange) {
        return false;
    }
    has_changed
}
