//! Connects a shard's partitions to the replication protocol: leadership, the high watermark and ISR changes.
//!
//! [`crate::replication`] makes the decisions; this module applies them to partitions, clients and coordinators. Its
//! submodules manage the connections between brokers, send a leader's log, append to a follower's log, truncate or
//! reset it, and repair corruption. None of this is used in single-node mode.
//!
//! Invariant: every change to a replica or its log is followed by `Shard::propagate_replica_state` before the next
//! await.

mod follower;
mod leader;
pub(super) mod links;
mod log_reset;
pub(super) mod repairs;
mod rpc;
pub(super) mod throttles;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::metadata::image::Topic;
use engine_metadata::metadata::partitions::{IsrChange, UNSAFE_RECOVERY_EPOCH_BUMP};
use engine_metadata::metadata::session_timing::SessionTiming;
use engine_metadata::metadata::{MetadataImage, Settings};
use engine_runtime::io::local::{FifoLock, Notify};
use engine_runtime::io::{Instant, Io, YieldBudget};
use engine_runtime::limits::JOURNAL_FILES;
use engine_runtime::link::frame::Sender;
use engine_runtime::link::trust::Trust;
use leader::FollowerLink;
use links::{LeaderLink, Link};
use log_reset::LogReset;
use throttles::{ThrottledReplicas, Throttles};
use wire::protocol::{ErrorCode, Uuid};

use super::Shard;
use super::partition::Partition;
use super::storage::hung_disks::HungDisks;
use crate::log::partition::remote::RemoteConflict;
use crate::log::{CompactionBounds, Log, PartitionId};
use crate::replication::lease::LeaderLease;
use crate::replication::{BrokerIncarnation, LogView, Metadata, Replica, ReplicationTimeouts};

/// Interval at which a leader checks partitions that have data to replicate or may need an ISR change. The check also
/// sends followers the new high watermark, unless they have it already.
const TICK: Duration = Duration::from_millis(50);

/// The replication state shared by all partitions of a shard.
pub struct Cluster {
    own: Sender,
    trust: Trust,
    timing: SessionTiming,
    pub(super) timeouts: ReplicationTimeouts,
    lease_state: Rc<LeaseState>,
    /// Outgoing replication connections, keyed by the peer's broker id and shard index. `leader_links` holds the
    /// incoming ones.
    links: RefCell<BTreeMap<(i32, usize), Rc<Link>>>,
    leader_links: RefCell<BTreeMap<(i32, usize), Rc<LeaderLink>>>,
    /// The locks that limit the frames which this shard receives at a time, by broker id and lane.
    receive_lanes: RefCell<BTreeMap<(i32, usize), Rc<FifoLock>>>,
    /// The most recent loss of a connection to each broker, by broker id. Holds the broker's incarnation id, which
    /// identifies one run of its process, and the time of the loss.
    lost: RefCell<BTreeMap<i32, (Uuid, Instant)>>,
    /// The metadata log offset that this shard had applied when it last learned that another node has newer metadata.
    /// The shard's metadata image is stale for as long as it stays at this offset. `None` if that has never happened.
    stale_image: Cell<Option<i64>>,
    /// The partitions that this shard leads and must examine at the next tick of its replication timer. A tick checks
    /// for lagging followers, needed ISR changes and lost contact with the cluster.
    needs_tick: RefCell<BTreeSet<PartitionId>>,
    tick_notify: Notify,
    /// ISR changes waiting to be sent to the controller.
    isr_changes: RefCell<BTreeMap<PartitionId, IsrChange>>,
    isr_notify: Notify,
    throttled_replicas: RefCell<ThrottledReplicas>,
    hung_disks: HungDisks,
    /// True if `replica.selector.class` sends consumers to followers.
    has_follower_reads: bool,
}

/// Tracks this broker's lease: the period after contact with other nodes in which it can be sure that it still leads
/// its partitions. Once the lease expires, other leaders may have been elected.
struct LeaseState {
    io: Io,
    contacts: RefCell<LeaderLease>,
    /// Notified when the controller extends the lease.
    extended: Notify,
}

/// The replication state of one partition.
pub(super) struct Replicated {
    replica: Replica,
    lease_state: Rc<LeaseState>,
    /// True if the metadata lists this broker as a replica of the partition.
    ///
    /// False after the partition is reassigned to other brokers. This broker then keeps an empty log for it until the
    /// topic is deleted. If the log were removed and later recreated, crash recovery would replay old write-ahead log
    /// entries into the new log. The broker keeps its slot too, so a returning replica finds this log.
    is_assigned: bool,
    /// True while a background task truncates or resets this follower's log, until that change is durable in a
    /// checkpoint. Meanwhile, the replica applies neither appends nor metadata updates.
    is_resetting: bool,
    /// The replication connection to each of the partition's followers. Used only while this replica is the leader.
    followers: Vec<FollowerLink>,
    /// On a leader, the size of the ISR.
    isr_size: Option<u64>,
    /// The connection on which this follower last received an append from the partition's leader, if any.
    leader_link: Option<Rc<LeaderLink>>,
    /// On a follower, the high watermark last reported by the leader.
    leader_high_watermark: i64,
    /// The state that the partition's watchers have seen.
    readability: Option<Readability>,
}

/// The parts of a replica's state that decide whether a consumer's read fails.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Readability {
    leader_epoch: i32,
    is_assigned: bool,
    is_readable: bool,
    has_offsets: bool,
}

impl Cluster {
    /// Creates a shard's replication state, without connections. `own` identifies the shard to other brokers.
    pub fn new(io: &Io, own: Sender, trust: Trust, settings: &Settings, hung_disks: HungDisks) -> Cluster {
        let timing = SessionTiming::from_settings(settings);
        let lag_ms = settings.static_configs.get("replica.lag.time.max.ms").and_then(|ms| ms.trim().parse().ok());
        let defaults = ReplicationTimeouts::default();
        let contacts = RefCell::new(LeaderLease::new(timing.lease));
        Cluster {
            own,
            trust,
            timing,
            timeouts: ReplicationTimeouts { lag: lag_ms.map_or(defaults.lag, Duration::from_millis), ..defaults },
            lease_state: Rc::new(LeaseState { io: io.clone(), contacts, extended: Notify::default() }),
            links: RefCell::default(),
            leader_links: RefCell::default(),
            receive_lanes: RefCell::default(),
            lost: RefCell::default(),
            stale_image: Cell::default(),
            needs_tick: RefCell::default(),
            tick_notify: Notify::default(),
            isr_changes: RefCell::default(),
            isr_notify: Notify::default(),
            throttled_replicas: RefCell::default(),
            hung_disks,
            has_follower_reads: settings.static_configs.contains_key("replica.selector.class"),
        }
    }

    fn schedule_tick(&self, id: PartitionId) {
        let mut needs_tick = self.needs_tick.borrow_mut();
        if needs_tick.insert(id) && needs_tick.len() == 1 {
            self.tick_notify.notify();
        }
    }
}

impl Replicated {
    /// Returns true if this replica is the leader and has had contact with the cluster recently enough to be sure that
    /// it has not been replaced.
    pub(super) fn is_active_leader(&self) -> bool {
        self.replica.accepts_produce(self.lease_state.io.now(), &self.lease_state.contacts.borrow())
    }

    /// Returns true if this follower may serve committed records to consumers (KIP-392). Both of these must hold:
    ///
    /// - It is in the ISR or is an eligible leader replica. Other followers may lag far behind or still hold deleted
    ///   records.
    /// - Its high watermark is past all offsets that compaction has removed. Otherwise, a consumer could read a key's
    ///   old value without the tombstone that deletes it.
    ///
    /// The second condition is rule K7 of the compaction model in `engine/model`.
    pub(super) fn serves_follower_reads(&self, log: &Log) -> bool {
        let is_eligible = self.is_assigned && !self.is_resetting && self.replica.is_electable_follower();
        if planted!(ServesBelowHoles) {
            return is_eligible;
        }
        is_eligible && log.committed_end() >= log.bounds().holes
    }

    /// Returns true if this broker is in contact with the controller, meaning that the controller recently acknowledged
    /// its heartbeat. The broker's metadata is then considered current.
    pub(super) fn has_controller(&self) -> bool {
        self.lease_state.contacts.borrow().has_controller(self.lease_state.io.now())
    }

    pub(super) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the number of offsets by which this follower trails the leader's high watermark; 0 on a leader.
    pub(super) fn lag(&self, log: &Log) -> i64 {
        if self.replica.is_leader() { 0 } else { (self.leader_high_watermark - log.log_end_offset()).max(0) }
    }

    pub(super) fn has_followers(&self) -> bool {
        !self.followers.is_empty()
    }

    pub(super) fn is_assigned(&self) -> bool {
        self.is_assigned
    }
}

/// Returns the offsets and epochs of `log` that the replication state machine needs.
pub(super) fn view(log: &Log) -> LogView<'_> {
    LogView {
        start: log.log_start_offset(),
        end: log.log_end_offset(),
        durable_end: log.durable_end_offset(),
        epochs: log.leader_epochs(),
        bounds: log.bounds(),
    }
}

fn incarnation_of(sender: Sender) -> BrokerIncarnation {
    BrokerIncarnation { broker: sender.node_id, incarnation: sender.incarnation }
}

impl Shard {
    pub(super) fn cluster(&self) -> &Cluster {
        self.cluster.as_ref().expect("replication code must not run in single-node mode")
    }

    /// Returns true if this shard should store a log for the partition. That is the case if this broker is one of the
    /// partition's replicas and its slot leads to this shard.
    pub(super) fn hosts(&self, topic: &Topic, id: PartitionId) -> bool {
        let state = &topic.partitions[id.partition as usize];
        let is_replica = |cluster: &Cluster| state.replicas.contains(&cluster.own.node_id);
        self.context.is_shard_of(state) && self.cluster.as_ref().is_none_or(is_replica)
    }

    /// Assigns every partition its initial leader or follower role. Called once all recovered records are durable.
    pub(super) fn init_roles(self: &Rc<Shard>) {
        let (image, ids) = (self.context.image(), self.context.partitions.borrow().keys().copied().collect::<Vec<_>>());
        ids.into_iter().for_each(|id| self.update_role(&image, id));
    }

    /// Updates the role of every partition, after a change to broker registrations or broker configs.
    pub(super) async fn update_all_roles(self: &Rc<Shard>, image: &MetadataImage) {
        let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
        YieldBudget::new(&self.context.io).map(ids, |id| self.update_role(image, id)).await;
    }

    /// Makes this broker's replica of a partition the leader or a follower, according to the metadata `image`.
    ///
    /// The leader epoch and ISR are updated at the same time, so that the replica never mixes old and new metadata. See
    /// rule R11 in `engine/docs/replication.md`.
    pub(super) fn update_role(self: &Rc<Shard>, image: &MetadataImage, id: PartitionId) {
        let mut partitions = self.context.partitions.borrow_mut();
        let (Some(cluster), Some(partition), Some(topic)) =
            (&self.cluster, partitions.get_mut(&id), image.topics.get(&id.topic_id))
        else {
            return;
        };
        let (state, own, log) = (&topic.partitions[id.partition as usize], cluster.own.node_id, partition.log.borrow());
        let epoch_before = partition.replicated.as_ref().map(|replicated| replicated.replica.epoch());
        let is_disk_hung = cluster.hung_disks.affects(partition.data_dir());
        let replicated = partition.replicated.get_or_insert_with(|| {
            let mut replica = Replica::new(incarnation_of(cluster.own), log.stored_watermark(), view(&log));
            replica.set_disk_hung(is_disk_hung);
            let lease_state = cluster.lease_state.clone();
            Box::new(Replicated {
                replica,
                lease_state,
                is_assigned: true,
                is_resetting: false,
                followers: Vec::new(),
                isr_size: None,
                leader_link: None,
                leader_high_watermark: 0,
                readability: None,
            })
        });
        if replicated.is_resetting {
            return;
        }
        let is_elected = state.leader == own && image.incarnation(own) == Some(cluster.own.incarnation);
        match log.tiers().remote_conflict(state.unclean_epoch).filter(|_| is_elected && !replicated.replica.is_leader())
        {
            Some(RemoteConflict::MustResume(_)) => return self.spawn_log_reset(id, replicated, LogReset::FromStore),
            Some(RemoteConflict::Diverged) => {
                return tracing::error!(
                    partition = &*partition.name,
                    "this replica does not lead, because its records differ from those in the remote store; move the \
                     leadership to another replica, or switch tiered storage off for the topic"
                );
            }
            None => {}
        }
        let metadata = Metadata {
            image,
            state,
            min_insync_replicas: image.min_insync_replicas(topic),
            allows_unclean_election: image.allows_unclean_election(topic, &self.context.settings),
        };
        replicated.replica.apply(self.context.io.now(), metadata, view(&log));
        let isr_size = replicated.replica.is_leader().then_some(state.isr.len() as u64);
        if let Some((before, now)) = std::mem::replace(&mut replicated.isr_size, isr_size).zip(isr_size) {
            self.context.io.stats().replication.isr_shrinks.add(before.saturating_sub(now));
            self.context.io.stats().replication.isr_expands.add(now.saturating_sub(before));
        }
        replicated.is_assigned = state.replicas.contains(&own);
        let followers = state.replicas.iter().filter(|broker| **broker != own && replicated.replica.is_leader());
        let throttles = |broker: i32| match state.isr.contains(&broker) {
            true => Throttles::default(),
            false => cluster.throttled_replicas.borrow_mut().get(topic, id.partition, own, broker),
        };
        let is_moving = |broker: &i32| {
            state.adding.contains(broker)
                && !state.isr.contains(broker)
                && image.operations.moves.contains_key(&(id.topic_id, id.partition))
        };
        let link = |broker: &i32| {
            let throttles = Throttles { is_move: is_moving(broker), ..throttles(*broker) };
            Some(FollowerLink::new(self.link_for(image, *broker, state)?, throttles))
        };
        replicated.followers = followers.filter_map(link).collect();
        // Keep the log if a leader of this epoch has already sent it records: a later image makes this broker a replica
        // again, and it may be electable because of them.
        let is_unassigned =
            !replicated.is_assigned && epoch_before < Some(state.leader_epoch) && log.log_end_offset() > 0;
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
        partition.log.borrow_mut().keep_unflushed(!replicated.followers.is_empty());
        if is_unassigned && !may_be_only_copy {
            self.spawn_log_reset(id, replicated, LogReset::Empty(0));
        }
        self.propagate_replica_state(partition);
        self.notify_followers(partition);
        // Compaction K7: an ISR member's log reaches its own holes offset. A leader whose log does not was elected
        // uncleanly, in an image that this shard may have skipped.
        let ends_below_holes = || partition.log.borrow().log_end_offset() < partition.log.borrow().bounds().holes;
        if partition.epoch_if_leader().is_some_and(|epoch| epoch == state.unclean_epoch || ends_below_holes()) {
            accept_loss(&mut partition.log.borrow_mut());
            self.store.dirty_logs.mark_dirty(&partition.log, &mut partition.log.borrow_mut());
        }
    }

    /// Runs `action` on a partition's replication state, then acts on any resulting change, such as a new leader or
    /// high watermark. Returns `None` if this shard has no replica of the partition.
    fn with_replica<T>(&self, id: PartitionId, action: impl FnOnce(&mut Replicated, LogView<'_>) -> T) -> Option<T> {
        let mut partitions = self.context.partitions.borrow_mut();
        let partition = partitions.get_mut(&id)?;
        let result = action(partition.replicated.as_mut()?, view(&partition.log.borrow()));
        self.propagate_replica_state(partition);
        Some(result)
    }

    /// Updates a partition's replication state after a change to its local log became durable. The change is either
    /// appended records or a higher log start offset.
    pub(super) fn on_replica_durable(&self, partition: &mut Partition) {
        let Some(replicated) = &mut partition.replicated else { return };
        replicated.replica.on_durable(self.context.io.now(), view(&partition.log.borrow()));
        self.propagate_replica_state(partition);
    }

    /// Tells replication that an append to the partition was rejected because of this broker's disk. The append may be
    /// a produced batch, a coordinator's records or a transaction marker. Leadership may move to another replica as a
    /// result.
    pub(super) fn report_disk_problem(&self, id: PartitionId) {
        if self.with_replica(id, |it, log| it.replica.on_storage_error(self.context.io.now(), log)).is_some() {
            self.cluster().schedule_tick(id);
        }
    }

    /// Task that tells all affected replicas when a disk begins or ceases to hang. Never returns.
    pub(super) async fn watch_disks(self: Rc<Shard>) {
        let (cluster, yield_budget) = (self.cluster(), YieldBudget::new(&self.context.io));
        let is_full = || self.context.journal.files_in_use() >= JOURNAL_FILES || !self.store.tails.has_memory();
        loop {
            // Keep-alives use the same interval, so the checks add no wake-ups.
            cluster.hung_disks.changed(cluster.timing.heartbeat, cluster.timeouts.lag, is_full).await;
            let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
            let update = |id| {
                let is_hung = self.context.with_data_dir(id, |dir| cluster.hung_disks.affects(dir))?;
                self.with_replica(id, |it, _| it.replica.set_disk_hung(is_hung))
            };
            yield_budget.map(ids, update).await;
        }
    }

    /// Acts on a change to a partition's replication state:
    /// - On a follower, acknowledges the replicated records to the leader.
    /// - Starts or ends leadership of the partition.
    /// - Advances the high watermark.
    /// - Completes or fails waiting requests, and marks the watchers.
    fn propagate_replica_state(&self, partition: &mut Partition) {
        let (cluster, id) = (self.cluster(), partition.log.borrow().id);
        let replicated = partition.replicated.as_mut().expect("the partition must have replication state");
        let (leader_epoch, committed) =
            (replicated.replica.is_leader().then(|| replicated.replica.epoch()), replicated.replica.committed());
        let (is_under_min_isr, log) = (!replicated.replica.has_enough_replicas(), partition.log.borrow());
        if let Some(leader_link) =
            replicated.leader_link.as_ref().filter(|link| Some(link.broker()) == replicated.replica.leader())
            && !replicated.is_resetting
            && let Some((_, response)) = replicated.replica.acknowledge(view(&log))
        {
            leader_link.response(id, response);
        }
        replicated.replica.fences().for_each(|(former, response)| cluster.fence(&self.context, former, id, response));
        if replicated.replica.needs_tick(view(&log)) {
            cluster.schedule_tick(id);
        }
        let committed_before = log.committed_end();
        drop(log);
        if partition.epoch_if_leader() != leader_epoch {
            partition.resign();
            self.context.transaction_ends.on_leader_change();
            self.coordinators.close(id);
            self.shares.close(id);
            self.stats.count_removed(id);
            self.sampler.request(partition);
            self.store.log_start_advanced.notify();
            if let Some(epoch) = leader_epoch {
                self.context.io.stats().replication.leader_changes.add(1);
                partition.become_leader(epoch);
            }
        }
        partition.log.borrow_mut().set_committed(committed);
        if partition.committed_end() > committed_before {
            partition.on_committed();
            if leader_epoch.is_some() {
                self.coordinators.on_committed(id, partition.committed_end());
                self.announce_high_watermark(id, partition);
            }
        }
        if update_readability(partition) || partition.committed_end() < committed_before {
            partition.log.borrow().watchers.mark_all();
        }
        if leader_epoch.is_some() && is_under_min_isr {
            partition.reject_uncommitted(ErrorCode::NotEnoughReplicasAfterAppend);
            self.coordinators.reject_uncommitted(id, ErrorCode::CoordinatorNotAvailable);
        }
    }

    /// Sends the followers a new high watermark without waiting for the next batch or tick, so that their consumers see
    /// the records at once. Unless consumers are sent to followers, a link gets at most one such message in each tick.
    fn announce_high_watermark(&self, id: PartitionId, partition: &Partition) {
        let now = self.context.io.coarse_now();
        for FollowerLink { link, .. } in partition.replicated.iter().flat_map(|it| &it.followers) {
            let since = now.since(link.announced_at.get());
            if self.cluster().has_follower_reads || since.is_zero() || since >= TICK {
                link.announced_at.set(now);
                link.schedule_send(id);
            }
        }
    }

    /// Wakes the tasks that send this partition's data to its followers, because there may be something new to send.
    pub(super) fn notify_followers(&self, partition: &Partition) {
        if let Some(replicated) = partition.replicated.as_ref().filter(|replicated| !replicated.followers.is_empty()) {
            let id = partition.log.borrow().id;
            replicated.followers.iter().for_each(|follower| follower.link.schedule_send(id));
            self.cluster().schedule_tick(id);
        }
    }

    /// Marks the current metadata image as stale, because another node has a newer one.
    pub fn mark_image_stale(&self) {
        self.cluster().stale_image.set(Some(self.context.image().offset));
    }

    /// Returns true if this shard is stuck with outdated cluster metadata. That means that another node is known to
    /// have newer metadata, and the controller has not acknowledged a recent heartbeat from this broker. Implements
    /// `crate::node::Core::has_stale_metadata`.
    pub fn has_stale_metadata(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| {
            cluster.stale_image.get() == Some(self.context.image().offset)
                && !cluster.lease_state.contacts.borrow().has_controller(self.context.io.now())
        })
    }

    /// Extends this broker's lease after the controller has accepted the heartbeat sent at `sent`. The lease is the
    /// period in which the broker cannot be fenced for missed heartbeats.
    ///
    /// `unconfirmed` is the time since the controller last heard from a majority of voters.
    /// [`LeaderLease::on_heartbeat_response`] shortens the lease by that much, because a new controller may have taken
    /// over.
    pub fn on_lease(&self, sent: Instant, unconfirmed: Duration) {
        self.cluster().lease_state.contacts.borrow_mut().on_heartbeat_response(sent, unconfirmed);
        self.cluster().lease_state.extended.notify();
    }

    /// Task that marks the watchers of all partitions when the controller's lease expires. Never returns.
    pub(super) async fn watch_lease(self: Rc<Shard>) {
        let LeaseState { io, contacts, extended } = &*self.cluster().lease_state;
        let expiry = || Some(contacts.borrow().controller_until()).filter(|until| io.now() < *until);
        loop {
            extended.wait_until(expiry).await;
            while let Some(until) = expiry() {
                io.sleep_until(until).await;
            }
            if !planted!(LostMarkOfLeaseExpiry) {
                let logs = super::context::logs(&self.context.partitions.borrow());
                YieldBudget::new(io).map(logs, |log| log.borrow().watchers.mark_all()).await;
            }
        }
    }

    /// Task that runs a periodic check (tick) on the partitions that this shard leads, skipping those with no
    /// replication work. It checks for lagging followers, needed ISR changes and lost contact with the cluster. Never
    /// returns.
    pub(super) async fn run_leader_ticks(self: Rc<Shard>) {
        let (cluster, yield_budget) = (self.cluster(), YieldBudget::new(&self.context.io));
        loop {
            cluster.tick_notify.wait_until(|| (!cluster.needs_tick.borrow().is_empty()).then_some(())).await;
            self.context.io.sleep(TICK).await;
            yield_budget.map(cluster.needs_tick.take(), |id| self.tick_leader(id)).await;
        }
    }

    fn tick_leader(&self, id: PartitionId) {
        let cluster = self.cluster();
        let lease_expired = self.with_replica(id, |replicated, log| {
            let now = self.context.io.now();
            let contacts = &cluster.lease_state.contacts;
            let is_isolated = replicated.replica.check_isolation(now, &contacts.borrow(), cluster.timeouts);
            if let Some(change) = replicated.replica.isr_change(now, log, cluster.timeouts) {
                // A hung disk is logged once, and not for each of its partitions.
                if let Some(successor) = change.successor().filter(|_| !replicated.replica.is_disk_hung()) {
                    let reason = match is_isolated {
                        true => "this broker cannot reach enough followers",
                        false => "this broker's disk is full, failing or slow",
                    };
                    tracing::warn!(
                        partition = %self.context.partition_name(id),
                        successor,
                        "{reason}; transferring partition leadership to another replica"
                    );
                }
                cluster.isr_changes.borrow_mut().insert(id, change);
                cluster.isr_notify.notify();
            }
            for follower in &replicated.followers {
                follower.link.schedule_send(id);
                follower.set_lag(replicated.replica.lag_of(follower.link.broker, log));
            }
            replicated.replica.is_leader() && !replicated.is_active_leader()
        });
        // The lease has expired and another leader may exist. Fail waiting requests so that clients refresh their
        // metadata.
        if let Some(partition) =
            self.context.partitions.borrow_mut().get_mut(&id).filter(|_| lease_expired == Some(true))
        {
            partition.reject_uncommitted(ErrorCode::NotLeaderOrFollower);
            self.coordinators.reject_uncommitted(id, ErrorCode::NotCoordinator);
        }
    }

    /// Waits until there are ISR changes to send to the controller, and takes all of them.
    pub async fn next_isr_changes(&self) -> Vec<(PartitionId, IsrChange)> {
        let cluster = self.cluster();
        let all = || Some(cluster.isr_changes.take()).filter(|changes| !changes.is_empty());
        cluster.isr_notify.wait_until(all).await.into_iter().collect()
    }

    /// Handles the controller's response to an ISR change.
    pub fn on_isr_change(&self, id: PartitionId, change: &IsrChange, result: Result<(), ErrorCode>) {
        if let Err(error) = result {
            tracing::debug!(
                partition = %self.context.partition_name(id),
                error = error.name(),
                "the controller rejected an ISR change"
            );
            self.with_replica(id, |it, _| it.replica.on_isr_change_rejected(change));
        }
    }
}

/// Records the present [`Readability`] of a replicated partition. Returns true if it has changed.
fn update_readability(partition: &mut Partition) -> bool {
    let is_readable = partition.epoch_if_readable().is_some();
    let has_offsets = partition.check_offsets_available() == ErrorCode::None;
    let Some(replicated) = &mut partition.replicated else { return false };
    let leader_epoch = replicated.replica.epoch();
    let now = Readability { leader_epoch, is_assigned: replicated.is_assigned, is_readable, has_offsets };
    replicated.readability.replace(now) != Some(now) && !planted!(LostMarkOfLeaderChange)
}

/// Accepts the data loss of an unclean election: the new leader continues from its own `log`, even though records may
/// be missing. If the log was rejecting writes because of possible data loss, it becomes writable again.
///
/// Also caps the offsets that track compaction progress at the log end offset. They may have been copied from the
/// previous leader, whose log was longer.
fn accept_loss(log: &mut Log) {
    let (CompactionBounds { holes, settled, tombstones_removed: removed, decided, clean }, end) =
        (log.bounds(), log.log_end_offset());
    let [holes, settled, removed, decided, clean] =
        [holes, settled, removed, decided, clean].map(|bound| bound.min(end));
    log.set_bounds(CompactionBounds { holes, settled, tombstones_removed: removed, decided, clean });
    if log.is_suspended() {
        log.accept_loss();
    }
}

impl super::upcalls::ReplicaEvents for Shard {
    fn records_appended(&self, partition: &Partition) {
        Shard::notify_followers(self, partition)
    }

    fn append_failed(&self, id: PartitionId) {
        Shard::report_disk_problem(self, id)
    }
}
