//! The replication service, which connects a shard's partitions to the replication protocol: leadership, the high
//! watermark and ISR changes.
//!
//! [`engine_replication`] makes the decisions; this module applies them to partitions, clients and coordinators. The
//! state of each replica is in `partition::replica_state`, because the partition reads it.
//!
//! [`Replication`] is the entry point, and exists only in a cluster. `Replication::new` builds its parts in dependency
//! order. Each part can refer only to those built before it, so there is no `Rc` cycle.

mod config;
pub(super) mod dependencies;
mod dialer;
mod disk_watcher;
mod follower;
mod incoming;
mod isr;
mod leader;
mod link_table;
mod liveness;
mod local;
pub(super) mod log_reset;
mod outgoing;
mod receive_window;
mod roles;
mod rpc;
mod stop_notices;
pub(super) mod throttles;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use config::ReplicationConfig;
use dependencies::Dependencies;
pub use dialer::Dialer;
use disk_watcher::DiskWatcher;
use engine_metadata::MetadataImage;
use engine_metadata::elections::LogEndReport;
use engine_metadata::partitions::{IsrChange, PartitionState};
use engine_replication::ReplicationTimeouts;
use engine_replication::message::StopStep;
use engine_runtime::io::local::Receiver;
use engine_runtime::io::{Class, Instant, Io, LocalFuture, Stream};
use engine_runtime::link::connection::ShardPeer;
use engine_runtime::link::frame::Sender;
use engine_runtime::link::trust::Trust;
use follower::LogReceiver;
use incoming::LinkServer;
use isr::IsrMonitor;
use leader::LogSender;
use link_table::LinkTable;
use liveness::Liveness;
use local::LocalReplicas;
use log_reset::LogResetter;
use outgoing::LinkConnector;
use roles::RoleUpdater;
pub use stop_notices::STOP_NOTICE_TIMEOUT;
use stop_notices::StopNotices;
use wire::protocol::ErrorCode;

use super::disk::hung_disks::HungDisks;
use super::message::{Reply, Request, StopNotice};
use super::partition::Partition;
pub use super::partition::catch_up::CatchUps;
use super::partition::replica_state::lease::LeaseState;
use crate::log::PartitionId;

/// The parameters that only a shard in a cluster needs.
pub struct ReplicationStart {
    /// Identifies this process to other brokers.
    pub own: Sender,
    /// Authenticates the connections to other brokers.
    pub trust: Trust,
    /// Shared by all shards of the node.
    pub dialer: Arc<Dialer>,
    /// Shared by all shards of the node.
    pub catch_ups: Arc<CatchUps>,
    /// Detects the disks that have stopped completing writes.
    pub hung_disks: HungDisks,
}

/// Replicates the partitions of one shard, as their leader or as a follower.
pub struct Replication {
    config: ReplicationConfig,
    lease: Rc<LeaseState>,
    links: Rc<LinkTable>,
    liveness: Rc<Liveness>,
    replicas: Rc<LocalReplicas>,
    isr: Rc<IsrMonitor>,
    disks: Rc<DiskWatcher>,
    connector: Rc<LinkConnector>,
    roles: Rc<RoleUpdater>,
    server: Rc<LinkServer>,
    stop_notices: StopNotices,
}

impl Replication {
    /// Creates the service without links or tasks.
    pub(super) fn new(
        start: ReplicationStart,
        dependencies: &Dependencies<'_>,
        log_resetter: &Rc<LogResetter>,
    ) -> Replication {
        let config = ReplicationConfig::new(start.own, &dependencies.context.settings);
        let lease = Rc::new(LeaseState::new(&dependencies.context.io, config.timing.lease));
        let links = Rc::new(LinkTable::new(start.dialer, start.catch_ups));
        let liveness = Rc::new(Liveness::new(dependencies, config.timing, &lease, &links));
        let replicas = Rc::new(LocalReplicas::new(dependencies, config, &links));
        let isr = Rc::new(IsrMonitor::new(dependencies, config, &lease, &replicas));
        let disks = Rc::new(DiskWatcher::new(dependencies, config, start.hung_disks, &replicas));
        let sender = LogSender::new(dependencies, config, &links, &liveness, &replicas);
        let connector =
            Rc::new(LinkConnector::new(dependencies, config, start.trust, &lease, &links, &liveness, sender));
        let roles =
            Rc::new(RoleUpdater::new(dependencies, config.own, &lease, &replicas, &disks, &connector, log_resetter));
        let receiver = LogReceiver::new(dependencies, config.timeouts, &replicas, &roles);
        let server = Rc::new(LinkServer::new(dependencies, config, &links, &liveness, receiver));
        let stop_notices = StopNotices::new(dependencies, config.own, &replicas);
        Replication { config, lease, links, liveness, replicas, isr, disks, connector, roles, server, stop_notices }
    }

    /// Gives every partition its first role, and starts the periodic tasks. All recovered records must be durable.
    pub(super) fn start(&self, io: &Io) {
        self.roles.init_roles();
        io.spawn(Class::Replication, self.isr.clone().run_leader_ticks());
        io.spawn(Class::Replication, self.disks.clone().watch_disks());
        io.spawn(Class::Foreground, self.liveness.clone().watch_lease());
    }

    pub(super) fn timeouts(&self) -> ReplicationTimeouts {
        self.config.timeouts
    }

    /// Returns true if `state` lists this broker as a replica.
    pub(super) fn is_replica(&self, state: &PartitionState) -> bool {
        state.replicas.contains(&self.config.own.node_id)
    }

    /// Makes this broker's replica of a partition the leader or a follower, according to `image`.
    pub(super) fn update_role(&self, image: &MetadataImage, id: PartitionId) {
        self.roles.update_role(image, id);
    }

    /// Updates the role of every partition, after a change to broker registrations or broker configs.
    pub(super) async fn update_all_roles(&self, image: &MetadataImage) {
        self.roles.update_all_roles(image).await;
    }

    /// Updates the outgoing connections to match the broker registrations in `image`.
    pub(super) fn retarget_links(&self, image: &MetadataImage) {
        self.links.retarget(image);
    }

    /// Schedules the newly appended records of `partition` for sending to its followers.
    pub(super) fn notify_followers(&self, partition: &Partition) {
        self.replicas.notify_followers(partition);
    }

    /// Reports that appended records or a higher log start offset of `partition` have become durable.
    pub(super) fn on_durable(&self, partition: &mut Partition) {
        self.replicas.on_durable(partition);
    }

    /// Reports that this broker's disk made an append fail. The caller must not have borrowed the partitions.
    pub(super) fn report_disk_problem(&self, id: PartitionId) {
        self.replicas.report_disk_problem(id);
    }

    /// Sends a request to the shard of another broker that owns partition `id`.
    pub(super) fn send_to_broker(&self, broker: i32, id: PartitionId, request: Request) -> Receiver<Reply> {
        self.connector.send_to_broker(broker, id, request)
    }

    /// Serves a connection opened by a shard of another broker until it closes.
    pub fn serve_leader_link(&self, peer: ShardPeer, stream: Stream) -> LocalFuture<'static, ()> {
        Box::pin(self.server.clone().serve(peer, stream))
    }

    /// Waits until there are ISR changes to send to the controller, and takes all of them.
    pub async fn next_isr_changes(&self) -> Vec<(PartitionId, IsrChange)> {
        self.replicas.next_isr_changes().await
    }

    /// Waits until there are reports of partitions without a leader, and takes all of them. Each has its leader epoch.
    pub async fn next_log_ends(&self) -> Vec<(PartitionId, i32, LogEndReport)> {
        self.replicas.next_log_ends().await
    }

    /// Reports that a batch with `acks=1` is being parked. It may be waiting for the flag of a stale ELR.
    pub(super) fn on_acks_one_parked(&self, id: PartitionId) {
        self.replicas.with_replica(id, |replicated, _| self.replicas.request_flag(id, replicated));
    }

    /// Tells the leaders that this broker is about to take `step`, and waits up to [`STOP_NOTICE_TIMEOUT`] for their
    /// confirmations. Returns the number of ISRs whose leader has not confirmed. One shard does this for all.
    pub fn notify_leaders(&self, step: StopStep) -> LocalFuture<'_, usize> {
        Box::pin(self.stop_notices.send(step))
    }

    /// Handles the notice of a stopping follower. Returns the partitions for which it is not confirmed yet.
    pub(super) async fn on_stop_notice(&self, notice: StopNotice) -> Vec<PartitionId> {
        self.stop_notices.receive(notice).await
    }

    /// Begins a shutdown: the partitions below their minimum ISR size reject all further batches of producers.
    pub fn announce_shutdown(&self) {
        self.replicas.announce_shutdown();
    }

    /// Rejects all further batches of producers, for a shutdown. Then waits until the partitions that this shard still
    /// leads are flushed on every running replica that could be elected. The wait also ends after `max_stall` without
    /// progress, and at `deadline`. Returns the number of acknowledged records that an electable replica may miss.
    pub fn stop_producers(&self, max_stall: Duration, deadline: Instant) -> LocalFuture<'_, i64> {
        Box::pin(self.replicas.stop_producers(max_stall, deadline))
    }

    /// Handles the controller's response to an ISR change.
    pub fn on_isr_change(&self, id: PartitionId, change: &IsrChange, result: Result<(), ErrorCode>) {
        self.isr.on_response(id, change, result);
    }

    /// Extends this broker's lease after the controller has accepted the heartbeat sent at `sent`. The lease is the
    /// period in which the broker cannot be fenced for missed heartbeats.
    ///
    /// `unconfirmed` is the time since the controller last heard from a majority of voters.
    /// `LeaderLease::on_heartbeat_response` shortens the lease by that much, because a new controller may have taken
    /// over.
    pub fn on_lease(&self, sent: Instant, unconfirmed: Duration) {
        self.lease.extend(sent, unconfirmed);
    }

    /// Marks the current metadata image as stale, because another node has a newer one.
    pub fn mark_image_stale(&self) {
        self.liveness.mark_image_stale();
    }

    /// Returns true if this shard is stuck with outdated cluster metadata. That means that another node is known to
    /// have newer metadata, and the controller has not acknowledged a recent heartbeat from this broker. Implements
    /// `crate::node::Core::has_stale_metadata`.
    pub fn has_stale_metadata(&self) -> bool {
        self.liveness.has_stale_metadata()
    }

    /// Returns true if this shard (CPU core) has lost contact with the controller and with every broker that it
    /// replicates with. Implements `crate::node::Core::is_isolated`.
    pub fn is_isolated(&self) -> bool {
        self.liveness.is_isolated()
    }

    /// Returns true if partition leaders are likely to change soon, which holds in any of these cases:
    ///
    /// - Another broker disconnected less than `within` ago and is not fenced yet.
    /// - Another broker's session is about to expire.
    /// - This broker has lost contact with the controller, so it may have missed a change.
    ///
    /// Polled by `crate::node::Core::wait_for_failover`.
    pub fn expects_failover(&self, image: &MetadataImage, within: Duration) -> bool {
        self.liveness.expects_failover(image, within)
    }
}
