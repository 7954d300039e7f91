//! Connects a shard's partitions to the replication protocol: leadership, the high watermark and ISR changes.
//!
//! [`crate::replication`] makes the decisions; this module applies them to partitions, clients and coordinators. Its
//! submodules manage the connections between brokers, send a leader's log, append to a follower's log, truncate or
//! reset it, and repair corruption. None of this is used in single-node mode.
//!
//! Invariant: every change to a replica or its log is followed by [`Shard::propagate_replica_state`] before the next
//! await.

mod follower;
mod leader;
pub(super) mod links;
mod log_reset;
pub(super) mod repairs;
mod rpc;
mod throttles;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use super::Shard;
use super::message::owner;
use super::partition::Partition;
use crate::controller::sessions::Timing;
use crate::io::local::Bell;
use crate::io::{Instant, Io, Pace, RateLimiter};
use crate::link::frame::Sender;
use crate::link::trust::Trust;
use crate::log::{CompactionBounds, Log, PartitionId};
use crate::metadata::image::Topic;
use crate::metadata::partitions::{EPOCH_LEAP, IsrChange};
use crate::metadata::{MetadataImage, Settings};
use crate::protocol::{ErrorCode, Uuid};
use crate::replication::contacts::Contacts;
use crate::replication::{LogView, Metadata, Patience, Process, Replica};
use leader::Outlet;
use links::{Link, Upstream};
use log_reset::Mending;
use throttles::{ThrottledReplicas, Throttles};

/// Interval between checks of leaders with outstanding work. A high watermark update that no batch has carried to the
/// followers is sent then.
const TICK: Duration = Duration::from_millis(50);

/// The replication state shared by all partitions of a shard.
pub(crate) struct Cluster {
    own: Sender,
    trust: Trust,
    timing: Timing,
    pub(super) patience: Patience,
    presence: Rc<Presence>,
    /// Outgoing replication connections, keyed by the peer's broker id and shard. The next field holds the incoming
    /// ones.
    links: RefCell<BTreeMap<(i32, usize), Rc<Link>>>,
    upstreams: RefCell<BTreeMap<(i32, usize), Rc<Upstream>>>,
    /// For each broker, the incarnation to which a connection was last lost, and when.
    lost: RefCell<BTreeMap<i32, (Uuid, Instant)>>,
    /// Offset of the last metadata image that a follower or the controller quorum revealed to be stale.
    outdated_image: Cell<Option<i64>>,
    /// Leader partitions to check on the next tick.
    restless: RefCell<BTreeSet<PartitionId>>,
    restless_bell: Bell,
    /// ISR changes waiting to be sent to the controller.
    isr_changes: RefCell<BTreeMap<PartitionId, IsrChange>>,
    isr_bell: Bell,
    /// Rate limiter for replicas that this broker throttles as their leader.
    throttled: Cell<RateLimiter>,
    throttled_replicas: RefCell<ThrottledReplicas>,
}

/// The clock and peer contact times from which a leader decides whether its lease is still valid.
struct Presence {
    io: Io,
    contacts: RefCell<Contacts>,
}

/// The replication state of one partition.
pub(super) struct Replicated {
    replica: Replica,
    presence: Rc<Presence>,
    /// True if the metadata lists this broker as a replica. Otherwise an empty log is kept until the topic is deleted,
    /// because old journal entries would be replayed into a new log with the same id.
    is_held: bool,
    /// True while the log is being truncated or reset, or waits for a checkpoint. Appends and metadata updates are not
    /// applied during that time.
    is_being_mended: bool,
    /// On a leader, the link to each follower.
    followers: Vec<Outlet>,
    /// On a leader, the size of the ISR.
    in_sync: Option<u64>,
    /// On a follower, the connection on which the last append arrived.
    upstream: Option<Rc<Upstream>>,
    /// On a follower, the high watermark last reported by the leader.
    leaders_high_watermark: i64,
}

impl Cluster {
    pub(crate) fn new(io: &Io, own: Sender, trust: Trust, settings: &Settings) -> Cluster {
        let timing = Timing::of(settings);
        let lag_ms = settings.static_configs.get("replica.lag.time.max.ms").and_then(|ms| ms.trim().parse().ok());
        let usual = Patience::default();
        Cluster {
            own,
            trust,
            timing,
            patience: Patience { lag: lag_ms.map_or(usual.lag, Duration::from_millis), ..usual },
            presence: Rc::new(Presence { io: io.clone(), contacts: RefCell::new(Contacts::new(timing.lease)) }),
            links: RefCell::default(),
            upstreams: RefCell::default(),
            lost: RefCell::default(),
            outdated_image: Cell::default(),
            restless: RefCell::default(),
            restless_bell: Bell::default(),
            isr_changes: RefCell::default(),
            isr_bell: Bell::default(),
            throttled: Cell::default(),
            throttled_replicas: RefCell::default(),
        }
    }

    fn watch(&self, id: PartitionId) {
        let mut restless = self.restless.borrow_mut();
        if restless.insert(id) && restless.len() == 1 {
            self.restless_bell.ring();
        }
    }
}

impl Replicated {
    /// Returns true if this replica is the leader and its lease is valid.
    pub(super) fn serves(&self) -> bool {
        self.replica.takes_produce(self.presence.io.now(), &self.presence.contacts.borrow())
    }

    /// Returns true if this follower may serve committed records to consumers (KIP-392). It must be electable;
    /// otherwise it may lag far behind or still hold deleted records. It must also have committed up to the log's
    /// compaction holes (compaction K7: below that offset it may have a value but not yet its tombstone).
    pub(super) fn shows_as_follower(&self, log: &Log) -> bool {
        let is_eligible = self.is_held && !self.is_being_mended && self.replica.follows_with_seat();
        if planted!(ServesBelowHoles) {
            return is_eligible;
        }
        is_eligible && log.committed_end() >= log.bounds().holes
    }

    /// Returns true while this broker's controller lease is valid, so its metadata can be considered current.
    pub(super) fn has_controller(&self) -> bool {
        self.presence.contacts.borrow().has_controller(self.presence.io.now())
    }

    pub(super) fn replica(&self) -> &Replica {
        &self.replica
    }

    /// Returns the number of offsets by which this follower trails the leader's high watermark; 0 on a leader.
    pub(super) fn lag(&self, log: &Log) -> i64 {
        if self.replica.leads() { 0 } else { (self.leaders_high_watermark - log.log_end_offset()).max(0) }
    }

    pub(super) fn has_followers(&self) -> bool {
        !self.followers.is_empty()
    }

    pub(super) fn is_held(&self) -> bool {
        self.is_held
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

fn process_of(sender: Sender) -> Process {
    Process { broker: sender.node_id, incarnation: sender.incarnation }
}

impl Shard {
    pub(super) fn cluster(&self) -> &Cluster {
        self.cluster.as_ref().expect("replication code must not run in single-node mode")
    }

    /// Returns true if this shard should have a log for the partition: it is the owning shard and the broker is a
    /// replica.
    pub(super) fn holds(&self, topic: &Topic, id: PartitionId) -> bool {
        let is_replica =
            |cluster: &Cluster| topic.partitions[id.partition as usize].replicas.contains(&cluster.own.node_id);
        owner(id, self.context.shards) == self.context.number && self.cluster.as_ref().is_none_or(is_replica)
    }

    /// Assigns every partition its initial leader or follower role. Called once all recovered records are durable.
    pub(super) fn take_first_roles(self: &Rc<Shard>) {
        let (image, ids) = (self.context.image(), self.context.partitions.borrow().keys().copied().collect::<Vec<_>>());
        ids.into_iter().for_each(|id| self.take_role(&image, id));
    }

    /// Updates the role of every partition, after a change to broker registrations or broker configs.
    pub(super) async fn take_all_roles(self: &Rc<Shard>, image: &MetadataImage) {
        let ids: Vec<_> = self.context.partitions.borrow().keys().copied().collect();
        Pace::new(&self.context.io).map(ids, |id| self.take_role(image, id)).await;
    }

    /// Updates a partition's role, epoch and ISR from `image` (replication R11: a metadata version is applied as a
    /// whole).
    pub(super) fn take_role(self: &Rc<Shard>, image: &MetadataImage, id: PartitionId) {
        let mut partitions = self.context.partitions.borrow_mut();
        let (Some(cluster), Some(partition), Some(topic)) =
            (&self.cluster, partitions.get_mut(&id), image.topics.get(&id.topic_id))
        else {
            return;
        };
        let (state, own, log) = (&topic.partitions[id.partition as usize], cluster.own.node_id, partition.log.borrow());
        let epoch_before = partition.replicated.as_ref().map(|it| it.replica.epoch());
        let it = partition.replicated.get_or_insert_with(|| {
            let replica = Replica::new(process_of(cluster.own), log.committed_before(), view(&log));
            let presence = cluster.presence.clone();
            Box::new(Replicated {
                replica,
                presence,
                is_held: true,
                is_being_mended: false,
                followers: Vec::new(),
                in_sync: None,
                upstream: None,
                leaders_high_watermark: 0,
            })
        });
        if it.is_being_mended {
            return;
        }
        let metadata = Metadata {
            image,
            state,
            min_insync_replicas: image.min_insync_replicas(topic),
            allows_unclean_election: image.allows_unclean_election(topic, &self.context.settings),
        };
        it.replica.apply(self.context.io.now(), metadata, view(&log));
        let in_sync = it.replica.leads().then_some(state.isr.len() as u64);
        if let Some((before, now)) = std::mem::replace(&mut it.in_sync, in_sync).zip(in_sync) {
            self.context.io.stats().replication.isr_shrinks.add(before.saturating_sub(now));
            self.context.io.stats().replication.isr_expands.add(now.saturating_sub(before));
        }
        it.is_held = state.replicas.contains(&own);
        let followers = state.replicas.iter().filter(|broker| **broker != own && it.replica.leads());
        let throttles = |broker: i32| match state.isr.contains(&broker) {
            true => Throttles::default(),
            false => cluster.throttled_replicas.borrow_mut().of(topic, id.partition, own, broker),
        };
        let link = |broker: &i32| Some(Outlet::new(self.link_for(image, *broker, id)?, throttles(*broker)));
        it.followers = followers.filter_map(link).collect();
        // Keep the log if a leader of this epoch has already sent it records: a later image makes this broker a replica
        // again, and it may be electable because of them.
        let is_taken_away = !it.is_held && epoch_before < Some(state.leader_epoch) && log.log_end_offset() > 0;
        // After force-standalone, the surviving voter may have missed the reassignment that moved the partition here.
        // This log may then be the only copy.
        let may_be_last = state.unclean_epoch - log.leader_epochs().latest().unwrap_or(0) > EPOCH_LEAP / 2;
        if is_taken_away && may_be_last && epoch_before.is_none() {
            tracing::warn!(
                partition = &*partition.name,
                "no longer a replica of this partition; keeping the log because after force-standalone it \
                 may be the only copy"
            );
        }
        drop(log);
        partition.log.borrow_mut().keep_unflushed(!it.followers.is_empty());
        if is_taken_away && !may_be_last {
            self.begin_to_mend(id, it, Mending::Empty(0));
        }
        self.follow_up(partition);
        self.tell_followers(partition);
        // Compaction K7: an ISR member's log reaches its own holes offset. A leader whose log does not was elected
        // uncleanly, in an image that this shard may have skipped.
        let ends_below_holes = || partition.log.borrow().log_end_offset() < partition.log.borrow().bounds().holes;
        if partition.leads_in().is_some_and(|epoch| epoch == state.unclean_epoch || ends_below_holes()) {
            accept_loss(&mut partition.log.borrow_mut());
            self.store.watched.touch(&partition.log, &mut partition.log.borrow_mut());
        }
    }

    /// Runs `action` on a partition's replication state and propagates the effects. Returns `None` if there is no such
    /// replica.
    fn with_replica<T>(&self, id: PartitionId, act: impl FnOnce(&mut Replicated, LogView<'_>) -> T) -> Option<T> {
        let mut partitions = self.context.partitions.borrow_mut();
        let partition = partitions.get_mut(&id)?;
        let result = act(partition.replicated.as_mut()?, view(&partition.log.borrow()));
        self.follow_up(partition);
        Some(result)
    }

    /// Notifies the replica that its log's durable end offset or start offset has advanced.
    pub(super) fn on_replica_durable(&self, partition: &mut Partition) {
        let Some(it) = &mut partition.replicated else { return };
        it.replica.on_durable(self.context.io.now(), view(&partition.log.borrow()));
        self.follow_up(partition);
    }

    /// Records that a produce, coordinator write or marker was rejected because of this broker's disk. This may cause
    /// leadership to move to another replica.
    pub(super) fn note_hindered(&self, id: PartitionId) {
        if self.with_replica(id, |it, log| it.replica.on_hindered(self.context.io.now(), log)).is_some() {
            self.cluster().watch(id);
        }
    }

    /// Propagates a replica's current state: acknowledges to its leader, applies leadership changes, advances the high
    /// watermark, and completes or fails waiting requests.
    fn follow_up(&self, partition: &mut Partition) {
        let (cluster, id) = (self.cluster(), partition.log.borrow().id);
        let it = partition.replicated.as_mut().expect("the partition must have replication state");
        let (leads_in, committed) = (it.replica.leads().then(|| it.replica.epoch()), it.replica.committed());
        let (lacks_replicas, log) = (!it.replica.has_enough_replicas(), partition.log.borrow());
        if let Some(upstream) = it.upstream.as_ref().filter(|it_is| Some(it_is.broker()) == it.replica.leader())
            && !it.is_being_mended
            && let Some((_, answer)) = it.replica.acknowledge(view(&log))
        {
            upstream.answer(id, answer);
        }
        it.replica.fences().for_each(|(former, answer)| cluster.fence(former, id, answer));
        if it.replica.is_restless(view(&log)) {
            cluster.watch(id);
        }
        let committed_before = log.committed_end();
        drop(log);
        if partition.leads_in() != leads_in {
            partition.resign();
            self.coordinators.close(id);
            self.shares.close(id);
            self.stats.count_gone(id);
            self.store.started.ring();
            if let Some(epoch) = leads_in {
                self.context.io.stats().replication.leader_changes.add(1);
                partition.lead(epoch);
            }
        }
        partition.log.borrow_mut().set_committed(committed);
        if partition.committed_end() > committed_before {
            partition.on_committed();
            leads_in.into_iter().for_each(|_| self.coordinators.settle(id, partition.committed_end()));
        }
        if leads_in.is_some() && lacks_replicas {
            partition.refuse_uncommitted(ErrorCode::NotEnoughReplicasAfterAppend);
            self.coordinators.refuse_uncommitted(id, ErrorCode::CoordinatorNotAvailable);
        }
    }

    /// Wakes the links to the partition's followers, because the leader may have something to send.
    pub(super) fn tell_followers(&self, partition: &Partition) {
        if let Some(it) = partition.replicated.as_ref().filter(|it| !it.followers.is_empty()) {
            let id = partition.log.borrow().id;
            it.followers.iter().for_each(|follower| follower.link.note_due(id));
            self.cluster().watch(id);
        }
    }

    /// Marks the current metadata image as stale, because another node has a newer one.
    pub(crate) fn note_outdated_image(&self) {
        self.cluster().outdated_image.set(Some(self.context.image().offset));
    }

    /// Returns true if the metadata is known to be stale and the controller lease has expired; see
    /// [`crate::node::Core::is_left_behind`].
    pub(crate) fn is_left_behind(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| {
            cluster.outdated_image.get() == Some(self.context.image().offset)
                && !cluster.presence.contacts.borrow().has_controller(self.context.io.now())
        })
    }

    /// Extends the lease after the controller has responded to a heartbeat; see [`Contacts::on_heartbeat_response`].
    pub(crate) fn on_lease(&self, sent: Instant, unconfirmed: Duration) {
        self.cluster().presence.contacts.borrow_mut().on_heartbeat_answered(sent, unconfirmed);
    }

    /// Task that periodically checks leaders with outstanding work for lagging followers, ISR changes and lease expiry.
    /// Never returns.
    pub(super) async fn watch_followers(self: Rc<Shard>) {
        let (cluster, pace) = (self.cluster(), Pace::new(&self.context.io));
        loop {
            cluster.restless_bell.until(|| (!cluster.restless.borrow().is_empty()).then_some(())).await;
            self.context.io.sleep(TICK).await;
            pace.map(cluster.restless.take(), |id| self.look_at_leader(id)).await;
        }
    }

    fn look_at_leader(&self, id: PartitionId) {
        let cluster = self.cluster();
        let is_cut_off = self.with_replica(id, |it, log| {
            if let Some(change) = it.replica.isr_change(self.context.io.now(), log, cluster.patience) {
                if let Some(successor) = change.successor() {
                    tracing::warn!(partition = %id, successor, "this broker's disk is full, failing or slow; transferring partition leadership to \
                         another replica");
                }
                cluster.isr_changes.borrow_mut().insert(id, change);
                cluster.isr_bell.ring();
            }
            for follower in &it.followers {
                follower.link.note_due(id);
                follower.count_lag(it.replica.lag_of(follower.link.broker, log));
            }
            it.replica.leads() && !it.serves()
        });
        // The lease has expired and another leader may exist. Fail waiting requests so that clients refresh their
        // metadata.
        if let Some(partition) = self.context.partitions.borrow_mut().get_mut(&id).filter(|_| is_cut_off == Some(true))
        {
            partition.refuse_uncommitted(ErrorCode::NotLeaderOrFollower);
            self.coordinators.refuse_uncommitted(id, ErrorCode::NotCoordinator);
        }
    }

    /// Waits until there are ISR changes to send to the controller, and takes all of them.
    pub(crate) async fn next_isr_changes(&self) -> Vec<(PartitionId, IsrChange)> {
        let cluster = self.cluster();
        let all = || Some(cluster.isr_changes.take()).filter(|changes| !changes.is_empty());
        cluster.isr_bell.until(all).await.into_iter().collect()
    }

    /// Handles the controller's response to an ISR change.
    pub(crate) fn on_isr_change(&self, id: PartitionId, change: &IsrChange, result: Result<(), ErrorCode>) {
        if let Err(error) = result {
            tracing::debug!(partition = %id, error = error.name(), "the controller rejected an ISR change");
            self.with_replica(id, |it, _| it.replica.on_isr_change_refused(change));
        }
    }
}

/// Makes an uncleanly elected leader's log authoritative: clamps the compaction offsets inherited from the previous
/// leader to its end offset, and lifts any suspension for data loss.
fn accept_loss(log: &mut Log) {
    let (CompactionBounds { holes, settled, gone, decided, clean }, end) = (log.bounds(), log.log_end_offset());
    let [holes, settled, gone, decided, clean] = [holes, settled, gone, decided, clean].map(|bound| bound.min(end));
    log.set_bounds(CompactionBounds { holes, settled, gone, decided, clean });
    if log.is_suspended() {
        log.accept_loss();
    }
}

impl super::upcalls::ReplicaEvents for Shard {
    fn tell_followers(&self, partition: &Partition) {
        Shard::tell_followers(self, partition)
    }

    fn note_hindered(&self, id: PartitionId) {
        Shard::note_hindered(self, id)
    }
}
