//! A node's membership in the controller quorum. The member bootstraps or joins the cluster, replicates the metadata,
//! votes if it is a voter, and keeps its broker registered.
//!
//! It consists of four tasks. The event loop (`super::event_loop`) may wait for the disk. The others never do: one
//! sends the node's heartbeats, one forwards its controller requests (`super::forwarder`), and one drives the cluster's
//! operations while the node is the active controller (`super::driver`).
//!
//! A single node is the only voter of its quorum. It sends no heartbeats, and its requests take a shorter way
//! (`super::loopback`). `engine/docs/replication.md` lists the differences.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::brokers::Broker;
use engine_metadata::configs::topic_policy::patterns::CompilePattern;
use engine_metadata::{MetadataDelta, MetadataImage, MetadataRecord, NewImage, Settings, random_id};
use engine_runtime::io::local::{self, Notify};
use engine_runtime::io::{Class, Instant, Io, LocalFuture, Stream};
use engine_runtime::link::connection::{ANY_NODE, Greeting, Handover, TrafficClass};
use engine_runtime::link::frame::Sender;
use engine_runtime::link::peers::{Event, PeerMessage, Peers};
use engine_runtime::link::trust::Trust;
use engine_runtime::version::{Version, VersionOffer};
use futures_lite::future::or;
use wire::protocol::Uuid;

use super::bootstrap::{BootstrapRecord, Identity};
use super::cluster_id::ChosenClusterId;
use super::discovery::Discovery;
use super::driver::{Driver, DriverInbox};
use super::event_loop::EventLoop;
use super::forwarder::{ControllerContact, Forwarder};
use super::health::HealthMonitor;
use super::loopback::Loopback;
pub use super::message::Lease;
use super::message::{ControllerHeartbeat, Message, NodeHeartbeat};
use super::storage::raft_log::{RaftLog, RaftLogRecord};
use super::voter::RaftMessage;
use crate::controller::brokers::{Registration, SuspectLogs};
use crate::controller::operations::load::LoadReport;
use crate::controller::relaxed::RecoveredEnds;
use crate::controller::sessions::{Heartbeat, SessionTiming};
use crate::controller::slow_brokers::report::HealthReport;
use crate::controller::{ControllerReply, ControllerRequest, MetadataLimits};

/// How often this node checks on its unanswered requests to the controller. Until its broker is registered, it also
/// sends heartbeats at this interval.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum bytes of messages of one traffic class that may wait for the metadata quorum's event loop to read them.
/// Further messages of that class are dropped, and their senders retransmit them.
const MAX_UNREAD_BYTES: usize = 16 << 20;
const MAX_UNREAD_EVENTS: usize = 10_000;
/// Maximum number of lease renewals that may wait to take effect. The lease is the time for which the controller
/// considers this broker alive, and each accepted heartbeat renews it.
///
/// A renewal takes effect only once this node has caught up with the controller's metadata. Dropping excess renewals is
/// harmless, since the next heartbeat yields another.
const MAX_PENDING_LEASES: usize = 16;

/// The reason why a quorum member has stopped, as a message for the operator. The process must then exit.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// The node has no replicas left. This is no failure, so the process exits with status 0.
    #[error(
        "this node was decommissioned and stops. Disable its service, then delete its data. To use its id again, run \
         `corelog node undrain`"
    )]
    Decommissioned,
    /// The node cannot use its metadata log, or cannot be a member of its cluster.
    #[error("{0}")]
    Failed(String),
}

impl From<io::Error> for MemberError {
    fn from(error: io::Error) -> MemberError {
        MemberError::Failed(error.to_string())
    }
}

/// Runs a task of the member whose I/O error stops the member.
async fn stop_on_error(task: impl Future<Output = io::Result<()>>) -> Result<(), MemberError> {
    Ok(task.await?)
}

/// Configuration of a quorum member.
#[derive(Debug, Clone)]
pub struct MemberConfig {
    /// The metadata log directory.
    pub directory: PathBuf,
    /// The initial controllers, as `HOST:PORT` by node id. Once the cluster exists, the metadata defines the voters and
    /// this list only helps to find them (rule F7 in `engine/docs/replication.md`). Empty on a single node, and on a
    /// node that knows only bootstrap servers.
    pub controllers: BTreeMap<i32, String>,
    /// The `HOST:PORT` addresses of further controllers, whose ids are unknown (rules F9 and F10).
    pub bootstrap_servers: Vec<String>,
    /// The records that a new cluster begins with if this node is its first active controller.
    pub initial_records: Vec<MetadataRecord>,
    /// The `directory.id` in the `meta.properties` beside the metadata log. A request to add a voter may name it. It
    /// never identifies a vote, because `kafka-storage.sh format` can give a new disk the id of a lost one.
    pub directory_alias: Option<Uuid>,
    /// The id that the cluster must have, or `None` to accept any.
    pub cluster_id: Option<ChosenClusterId>,
    /// The address on which this node accepts connections from other nodes. `None` on a single node.
    pub listen: Option<SocketAddr>,
    /// How this node authenticates other nodes.
    pub trust: Trust,
    /// The node's static settings, including its id.
    pub settings: Arc<Settings>,
    /// The heartbeat interval and session timeout of the cluster's brokers.
    pub timing: SessionTiming,
    /// The limits on partition count and config size that this node enforces as the active controller.
    pub limits: MetadataLimits,
    /// The compiler for the patterns of the topic rules.
    pub compile_pattern: CompilePattern,
    /// Maximum number of connections on the cluster listener that have not authenticated yet.
    pub max_unauthenticated: usize,
    /// The metadata log is replaced by a snapshot after growing by this many bytes. `None` selects the default.
    pub snapshot_after_bytes: Option<u64>,
}

impl MemberConfig {
    pub(super) fn is_single_node(&self) -> bool {
        self.controllers.is_empty() && self.bootstrap_servers.is_empty()
    }

    pub(super) fn is_sole_controller(&self) -> bool {
        self.controllers.keys().eq([&self.settings.node_id])
    }
}

/// A node's identity once it has bootstrapped or joined a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// The cluster, node and process ids that this node puts on its messages to other nodes.
    pub sender: Sender,
    /// The id of the data directory that holds the metadata log.
    pub directory_id: Uuid,
    /// The ids of the broker processes that have run on this data directory: the last one that registered with the
    /// controller, and all later ones.
    incarnations: Vec<Uuid>,
}

/// An event that the metadata quorum code passes to the node's shards (the cores that serve partitions).
pub enum MemberEvent {
    /// The controller has accepted a heartbeat and renewed this broker's lease: the time during which the broker counts
    /// as alive.
    Lease(Lease),
    /// This node's metadata is out of date: it cannot write its metadata log, and the other voters have committed newer
    /// entries. The event repeats while that lasts.
    StaleMetadata,
    /// Another broker has opened a connection to this node, for replication or requests. The event hands the socket
    /// over to a local CPU core that serves partitions.
    Stream(Handover, Stream),
}

type Listener = Box<dyn Fn(MemberEvent)>;

/// This node's participant in the metadata quorum. Provides the latest metadata, registers the broker and forwards
/// requests to the active controller.
#[derive(Default)]
pub struct Member {
    joined: RefCell<Option<Joined>>,
    image: RefCell<Arc<MetadataImage>>,
    /// The metadata changes accumulated since an image was last taken for publishing to clients. `next_image` takes
    /// them. `None` during startup, until `start_publishing` is called.
    delta: RefCell<Option<MetadataDelta>>,
    /// Offset of the metadata image that this node's clients see. `None` until `start_publishing` is called during
    /// startup.
    published: Cell<Option<i64>>,
    pub(super) is_active: Cell<bool>,
    pub(super) term_start: Cell<(u64, u64)>,
    /// The highest Raft index that is both committed and stored in this node's own log. Heartbeats report it as
    /// [`NodeHeartbeat::stored`].
    pub(super) stored: Cell<u64>,
    /// Wakes waiting tasks when this node joins the cluster, applies new metadata, or receives a heartbeat from the
    /// active controller.
    changed: Notify,
    listener: RefCell<Option<Listener>>,

    pub(super) iteration_started: Cell<Instant>,
    events: RefCell<VecDeque<Event<Message>>>,
    /// The bytes and the number of the queued events, by traffic class.
    unread: [Cell<(usize, usize)>; TrafficClass::COUNT],
    /// Wakes the metadata quorum's event loop when an event has been queued for it.
    pub(super) notify: Notify,

    registration: RefCell<Option<Registration>>,
    /// The ends of all logs, until the broker is registered. Each attempt sends those that the metadata requires.
    recovered_ends: RefCell<RecoveredEnds>,
    is_ready: Cell<bool>,
    is_stopping: Cell<bool>,
    has_had_lease: Cell<bool>,
    /// Queued extensions of the broker's lease, the time for which the controller considers it alive. Each takes effect
    /// once all cores have applied the metadata up to the offset stored with it.
    leases: RefCell<VecDeque<(i64, Lease)>>,
    /// Progress of the metadata snapshot that this node is receiving, as `(snapshot's log index, parts received)`.
    /// `None` if it is not receiving one. Heartbeats report it as [`NodeHeartbeat::receiving`].
    receiving: Cell<Option<(u64, u32)>>,
    /// The last nonce received from each voter, by node id. This broker repeats the nonce in its heartbeats, to prove
    /// that it was still alive after the nonce was issued.
    nonces: RefCell<BTreeMap<i32, u64>>,
    /// Wakes this node's heartbeat task, so that it sends the next heartbeat to the voters immediately.
    heartbeat_notify: Notify,
    health: RefCell<HealthMonitor>,

    controller: Cell<Option<ControllerContact>>,
    /// The committed metadata offset that the active controller reported in its last heartbeat.
    committed: Cell<i64>,
    /// The highest commit index that other nodes have reported in Raft messages. It is updated as messages arrive, so
    /// it advances even while this node is too stalled to process them.
    committed_by_raft: Cell<u64>,
    /// Hints for reaching the quorum's voters while this node's metadata is out of date, sent by a node with newer
    /// metadata. Holds `(that node's metadata offset, address by voter id)`.
    pub(super) hints: RefCell<(i64, BTreeMap<i32, String>)>,
    pub(super) discovery: Discovery,
    forwarder: RefCell<Forwarder>,
    forward_notify: Notify,
    /// True on a single node, whose requests go to `loopback` instead of `forwarder`.
    is_single_node: Cell<bool>,
    pub(super) loopback: RefCell<Loopback>,

    pub(super) driver: DriverInbox,
    /// The unanswered request for a load report: the controller's node id and the request's number.
    load_request: Cell<Option<(i32, u64)>>,
    load_notify: Notify,
    /// The answer to that request, until the event loop sends it.
    pub(super) load_report: Cell<Option<(i32, u64, LoadReport)>>,
}

impl Member {
    /// Runs the quorum member. Returns only if the member cannot continue.
    ///
    /// # Errors
    /// The reason why the member has stopped.
    pub fn run(self: Rc<Member>, io: Io, config: MemberConfig) -> LocalFuture<'static, Result<(), MemberError>> {
        Box::pin(async move {
            self.is_single_node.set(config.is_single_node());
            let mut log = RaftLog::open(&io, &config.directory).await?;
            let identity = identity(&io, &mut log, &config).await?;
            let (node_id, directory_id, incarnation) =
                (identity.node_id, identity.directory_id, random_id(&mut || io.random_u64()));
            if !config.is_single_node() {
                log.append(vec![RaftLogRecord::Started(incarnation)]).await?;
            }
            let cluster_id =
                log.persistent().bootstrap.as_ref().map(|bootstrap| bootstrap.cluster_id).unwrap_or_default();
            let sender = Sender { cluster_id, cluster_epoch: log.persistent().cluster_epoch(), node_id, incarnation };
            let own =
                Greeting { sender, offer: VersionOffer::new(Version::OLDEST_STORED, config.settings.max_version()) };
            let member = self.clone();
            let peers_io = io.clone();
            let peers = Peers::new(&io, config.trust.clone(), own, move |event| member.receive(&peers_io, event));
            if let Some(address) = config.listen {
                let listener = io.listen(address).await.map_err(|error| {
                    io::Error::other(format!(
                        "cannot listen for other nodes on address {address}: {error}; see --cluster-listen"
                    ))
                })?;
                peers.accept_on(listener, config.max_unauthenticated);
            }
            for server in &config.bootstrap_servers {
                let probe = self.clone().probe(io.clone(), peers.clone(), server.clone(), config.timing.lease);
                io.spawn(Class::Foreground, probe);
            }
            let mut event_loop = EventLoop::new(&self, &io, &config, &peers, identity, &log);
            let participate = async {
                event_loop.bootstrap(&mut log).await?;
                let incarnations = log.persistent().incarnations.clone();
                assert!(self.joined.borrow().is_none(), "a quorum member must join its cluster only once");
                self.joined.replace(Some(Joined { sender: peers.identity(), directory_id, incarnations }));
                self.changed.notify();
                let driver = Driver::new(&self, &io, &config.settings, &peers);
                if config.is_single_node() {
                    return Ok(or(event_loop.run_alone(log), driver.run()).await?);
                }
                let heartbeat = self.node_heartbeat(&io, &config, &peers);
                or(stop_on_error(event_loop.run(log)), or(heartbeat, stop_on_error(driver.run()))).await
            };
            if config.is_single_node() {
                return participate.await;
            }
            let too_old = async { Err(MemberError::Failed(peers.too_old().await.to_string())) };
            or(participate, or(stop_on_error(self.forward(&io, &peers)), too_old)).await
        })
    }

    /// Task that identifies the nodes at a bootstrap server while this node has heard of no controller for
    /// `max_silence`.
    async fn probe(self: Rc<Member>, io: Io, peers: Rc<Peers<Message>>, server: String, max_silence: Duration) {
        let is_needed = || self.last_controller_contact().is_none_or(|at| io.now().since(at) > max_silence);
        self.discovery.probe(&io, &peers, &server, is_needed).await;
    }

    /// Waits until the node has bootstrapped or joined a cluster.
    pub async fn joined(&self) -> Joined {
        self.changed.wait_until(|| self.joined.borrow().clone()).await
    }

    /// Returns the latest applied metadata image, all of which is committed.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    /// Returns the term of the last applied entry, and an offset at or before which that term has begun.
    pub fn term_start(&self) -> (u64, u64) {
        self.term_start.get()
    }

    /// Returns true if this node believes that it is the active controller, at a version at which it can serve.
    pub fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// Returns how far the metadata that this node serves to clients lags behind the latest known commit, in metadata
    /// log entries.
    pub fn lag(&self) -> i64 {
        (self.committed.get().max(self.image().offset) - self.published()).max(0)
    }

    /// Returns the highest Raft index that is committed and stored on this node's disk. It is 0 if the node has never
    /// been a voter with this disk.
    pub fn stored_index(&self) -> u64 {
        self.stored.get()
    }

    /// Returns when the last heartbeat from the active controller arrived, if any has.
    pub fn last_controller_contact(&self) -> Option<Instant> {
        self.controller.get().map(|contact| contact.at)
    }

    /// Sends a request to the active controller. In a cluster, the reply is `REQUEST_TIMED_OUT` if none responds; the
    /// change may still take effect.
    pub fn request(&self, io: &Io, request: ControllerRequest) -> local::Receiver<ControllerReply> {
        if self.is_single_node.get() {
            self.notify.notify();
            return self.loopback.borrow_mut().submit(request);
        }
        self.forward_notify.notify();
        self.forwarder.borrow_mut().submit(io.now(), request)
    }

    /// Waits until the image meets `condition`. It is checked at every change and every controller heartbeat.
    pub async fn wait_for(&self, condition: impl Fn(&MetadataImage) -> bool) {
        self.changed.wait_until(|| condition(&self.image()).then_some(())).await;
    }

    /// Task that answers the active controller's requests for a load report with the result of `measure`.
    pub async fn report_load(&self, measure: impl AsyncFn() -> Option<LoadReport>) {
        loop {
            let (controller, number) = self.load_notify.wait_until(|| self.load_request.take()).await;
            self.load_report.set(measure().await.map(|report| (controller, number, report)));
            self.notify.notify();
        }
    }

    /// Waits until this node has applied everything that an active controller reported as committed, including the
    /// cluster's initial records. Returns that image.
    pub async fn caught_up(&self) -> Arc<MetadataImage> {
        let is_new = |image: &Arc<MetadataImage>| image.offset >= self.committed.get() && !image.cluster_id.is_empty();
        self.changed.wait_until(|| self.controller.get().and(Some(self.image())).filter(is_new)).await
    }

    /// Registers this node's broker with the controller. The broker starts out fenced. `recovered_ends` must
    /// cover all its logs.
    ///
    /// Waits for a metadata image that contains the registration, and returns it. That image is newer than any that the
    /// broker saw before it restarted.
    pub fn register(
        &self,
        broker: Broker,
        suspect_logs: SuspectLogs,
        recovered_ends: RecoveredEnds,
        is_disk_replaced: bool,
    ) -> LocalFuture<'_, Arc<MetadataImage>> {
        Box::pin(async move {
            let Joined { sender, directory_id, incarnations } = self.joined().await;
            let broker = Broker { id: sender.node_id, incarnation: sender.incarnation, ..broker };
            let directories = [(directory_id, incarnations)].into();
            let registration = Registration {
                broker,
                directories,
                suspect_logs,
                is_disk_replaced,
                recovered_ends: RecoveredEnds::default(),
            };
            self.registration.replace(Some(registration));
            self.recovered_ends.replace(recovered_ends);
            self.heartbeat_notify.notify();
            let image = self.changed.wait_until(|| self.is_registered().then(|| self.image())).await;
            self.recovered_ends.take();
            image
        })
    }

    /// Starts publishing metadata, that is, making it visible to this node's clients. Returns the first image to
    /// publish; [`Member::next_image`] returns later ones.
    ///
    /// From now on, the reply to a controller request is delayed until clients can see the change that it made. The
    /// caller reports each published image with [`Member::on_published`].
    pub fn start_publishing(&self) -> Arc<MetadataImage> {
        assert!(self.published.get().is_none(), "metadata publishing must start only once");
        self.delta.replace(Some(MetadataDelta::default()));
        self.published.set(Some(self.image().offset));
        self.image()
    }

    /// Returns true once [`Member::start_publishing`] has been called.
    pub fn is_publishing(&self) -> bool {
        self.published.get().is_some()
    }

    /// Waits for a metadata image newer than the one that clients see, and returns it with the changes between the two.
    pub async fn next_image(&self) -> NewImage {
        let image =
            self.changed.wait_until(|| Some(self.image()).filter(|image| image.offset > self.published())).await;
        (
            image,
            Arc::new(
                self.delta
                    .replace(Some(MetadataDelta::default()))
                    .expect("start_publishing must be called before next_image"),
            ),
        )
    }

    /// Records that the image at `offset` is now visible to clients.
    pub fn on_published(&self, offset: i64) {
        assert!(
            offset > self.published(),
            "the published offset must increase, but went from {} to {offset}",
            self.published()
        );
        assert!(offset <= self.image().offset, "metadata offset {offset} was published before it was applied");
        self.published.set(Some(offset));
        self.loopback.borrow_mut().release(offset);
        self.emit_leases();
        self.notify_all();
    }

    /// Sets the callback through which the metadata quorum passes events to the cores that serve partitions.
    pub fn set_listener(&self, listener: impl Fn(MemberEvent) + 'static) {
        self.listener.replace(Some(Box::new(listener)));
    }

    /// Starts the health reports. Each call of `source` must cover the time since the previous one.
    pub fn set_health_source(&self, source: impl FnMut() -> HealthReport + 'static) {
        self.health.borrow_mut().source = Some(Box::new(source));
    }

    /// Tells the controller that the broker has opened its logs. Waits until the metadata that clients see shows the
    /// broker as unfenced.
    pub async fn mark_ready(&self) {
        self.is_ready.set(true);
        self.heartbeat_notify.notify();
        self.changed
            .wait_until(|| (self.has_had_lease.get() && self.published() >= self.image().offset).then_some(()))
            .await;
    }

    /// Starts a controlled shutdown, and waits until the broker is fenced and leads no partition.
    pub fn controlled_shutdown(&self) -> LocalFuture<'_, ()> {
        Box::pin(async move {
            self.is_stopping.set(true);
            self.heartbeat_notify.notify();
            let id = self.joined().await.sender.node_id;
            let is_out = || {
                let image = self.image();
                let mut states = image.topics.values().flat_map(|topic| &topic.partitions);
                image.is_fenced(id) && self.published() >= image.offset && states.all(|state| state.leader != id)
            };
            self.changed.wait_until(|| is_out().then_some(())).await;
        })
    }

    pub(super) fn published(&self) -> i64 {
        self.published.get().unwrap_or_else(|| self.image().offset)
    }

    fn notify_all(&self) {
        [&self.changed, &self.heartbeat_notify, &self.forward_notify].into_iter().for_each(Notify::notify);
    }

    pub(super) fn is_registered(&self) -> bool {
        let own = self.joined.borrow().as_ref().map(|joined| joined.sender);
        own.is_some_and(|own| self.image().incarnation(own.node_id) == Some(own.incarnation))
    }

    /// Returns the last known active controller.
    pub(super) fn controller(&self) -> Option<ControllerContact> {
        self.controller.get()
    }

    /// Replaces this node's metadata image with a newer one, and wakes the tasks that wait for metadata changes.
    /// `delta` lists what changed.
    pub(super) fn set_image(&self, image: Arc<MetadataImage>, delta: MetadataDelta) {
        assert!(self.joined.borrow().is_some(), "a node must join a cluster before applying metadata");
        let (old, new) = (self.image().offset, image.offset);
        assert!(new > old, "the applied offset must increase, but went from {old} to {new}");
        self.delta.borrow_mut().iter_mut().for_each(|all| all.merge(&delta));
        self.image.replace(image);
        self.emit_leases();
        self.notify_all();
    }

    pub(super) fn set_receiving(&self, receiving: Option<(u64, u32)>) {
        if self.receiving.replace(receiving) != receiving {
            self.heartbeat_notify.notify();
        }
    }

    fn receive(&self, io: &Io, event: Event<Message>) {
        let own = self.joined.borrow().as_ref().map(|joined| joined.sender);
        let is_of_other_epoch = |from: Sender| own.is_some_and(|own| own.cluster_epoch != from.cluster_epoch);
        let bytes = match event {
            Event::Message(_, Message::Hello(_) | Message::Welcome(..), bytes) => bytes,
            Event::Message(from, ..) if own.is_none_or(|own| own.cluster_id != from.cluster_id) => return,
            Event::Message(from, _, bytes) if is_of_other_epoch(from) => bytes,
            Event::Stream(peer, stream) if is_of_other_epoch(peer.sender()) => return stream.shutdown(),
            Event::Message(from, Message::ControllerHeartbeat(heartbeat), _) => {
                return self.on_controller_heartbeat(io, from.node_id, heartbeat);
            }
            Event::Message(_, Message::Reply(number, offset, reply), _) => {
                self.forwarder.borrow_mut().on_reply(number, offset, reply);
                return self.forward_notify.notify();
            }
            Event::Message(_, Message::Verdict(verdict), _) => return self.health.borrow_mut().on_verdict(io, verdict),
            Event::Message(from, Message::RequestLoad(number), _) => {
                self.load_request.set(Some((from.node_id, number)));
                return self.load_notify.notify();
            }
            Event::Message(from, Message::Load(number, report), _) => {
                return self.driver.on_load_report(from.node_id, number, report);
            }
            Event::Message(_, Message::Raft(RaftMessage(ref message), _), bytes) => {
                self.committed_by_raft.update(|known| known.max(message.commit));
                bytes
            }
            Event::Message(_, _, bytes) => bytes,
            Event::Refused(_) => 0,
            Event::Stream(peer, stream) => return self.emit(MemberEvent::Stream(peer, stream)),
        };
        let class = if let Event::Message(_, message, _) = &event { message.class() } else { TrafficClass::Control };
        let (unread_bytes, unread_events) = self.unread[class as usize].get();
        if unread_bytes < MAX_UNREAD_BYTES && unread_events < MAX_UNREAD_EVENTS {
            self.unread[class as usize].set((unread_bytes + bytes, unread_events + 1));
            self.events.borrow_mut().push_back(event);
            self.notify.notify();
        }
    }

    fn emit(&self, event: MemberEvent) {
        if let Some(listener) = &*self.listener.borrow() {
            listener(event);
        }
    }

    fn on_controller_heartbeat(
        &self,
        io: &Io,
        node_id: i32,
        ControllerHeartbeat { term, committed, nonce, lease }: ControllerHeartbeat,
    ) {
        let before = self.controller.get();
        if before.is_some_and(|before| before.term > term) {
            return;
        }
        if before.is_none_or(|before| before.term != term) && !self.is_active() {
            tracing::info!(term, "node {node_id} is the active controller");
        }
        self.controller.set(Some(ControllerContact { node_id, term, at: io.now() }));
        self.committed.set(committed);
        self.changed.notify();
        if self.nonces.borrow_mut().insert(node_id, nonce) != Some(nonce) {
            self.notify_all();
        }
        if self.leases.borrow().len() < MAX_PENDING_LEASES {
            self.leases.borrow_mut().extend(lease.map(|lease| (committed, lease)));
        }
        self.emit_leases();
    }

    /// Announces renewals of this broker's lease to the CPU cores that serve partitions. The lease is the time for
    /// which the controller considers the broker alive.
    ///
    /// A renewal is held back until those cores have caught up with the metadata that the controller had when granting
    /// it. Otherwise a recently fenced broker could resume serving partitions that it no longer leads.
    fn emit_leases(&self) {
        let next = || self.leases.borrow_mut().pop_front_if(|(offset, _)| *offset <= self.published());
        while let Some((_, lease)) = next() {
            self.emit(MemberEvent::Lease(lease));
            self.has_had_lease.set(true);
        }
    }

    pub(super) fn take_events(&self) -> VecDeque<Event<Message>> {
        self.unread.iter().for_each(|unread| unread.set((0, 0)));
        self.events.take()
    }

    /// Task that sends this node's heartbeats to every voter of the metadata quorum. It also resends the broker's
    /// registration request until the metadata shows the broker as registered.
    async fn node_heartbeat(
        &self,
        io: &Io,
        config: &MemberConfig,
        peers: &Rc<Peers<Message>>,
    ) -> Result<(), MemberError> {
        let Joined { sender: Sender { node_id: broker, incarnation, .. }, directory_id, .. } = self.joined().await;
        let mut was_registered = false;
        let mut position = None;
        let mut progressed_at = io.now();
        loop {
            let (seen, image, is_registered) = (self.heartbeat_notify.generation(), self.image(), self.is_registered());
            // A broker registers only once its metadata is current. An older image could miss an undrain.
            if self.registration.borrow().is_some() && image.operations.is_decommissioned(broker) {
                return Err(MemberError::Decommissioned);
            }
            if was_registered && !is_registered {
                let reason = format!(
                    "this process is no longer registered as broker {broker}: another process has taken that \
                         id, or the broker was unregistered"
                );
                return Err(MemberError::Failed(reason));
            }
            was_registered = is_registered;
            // A node stuck on its disk applies no metadata. Stop sending heartbeats, so that it is fenced and given no
            // partitions to lead.
            let is_stuck = io.now().since(self.iteration_started.get()) > config.timing.lease;
            self.is_active.update(|is_active| is_active && !is_stuck);
            let current = (image.offset, self.receiving.get());
            if position.replace(current) != Some(current) || self.committed.get() <= image.offset {
                progressed_at = io.now();
            }
            // The controller's heartbeats can arrive while its entries do not.
            let misses_entries = io.now().since(progressed_at) > config.timing.lease;
            if misses_entries || is_stuck && self.committed_by_raft.get() as i64 > image.offset {
                self.emit(MemberEvent::StaleMetadata);
            }
            let registration = self.registration.borrow().as_ref().filter(|_| !is_registered).map(|it| Registration {
                recovered_ends: self.recovered_ends.borrow().to_mark(&image, broker),
                ..it.clone()
            });
            let mut voters: BTreeSet<i32> = config.controllers.keys().chain(image.voters.keys()).copied().collect();
            voters.extend(self.hints.borrow().1.keys());
            voters.extend(self.discovery.nodes().into_iter().map(|(id, _)| id));
            if let Some(report) = self.health.borrow_mut().poll(io, &image, peers, config.timing.heartbeat) {
                voters.iter().for_each(|voter| peers.send(*voter, Message::Health(report.clone())));
            }
            for voter in voters.into_iter().filter(|_| !is_stuck) {
                let echo = self.nonces.borrow().get(&voter).copied();
                let (is_ready, is_stopping) = (self.is_ready.get(), self.is_stopping.get());
                let heartbeat = Heartbeat { broker, incarnation, echo: echo.unwrap_or(0), is_ready, is_stopping };
                let node_heartbeat = NodeHeartbeat {
                    sent: io.now(),
                    directory_id,
                    directory_alias: config.directory_alias,
                    has_vote: image.voters.get(&broker).is_some_and(|voter| voter.directory_id == directory_id),
                    stored: self.stored.get(),
                    applied: image.offset,
                    published: self.published(),
                    receiving: self.receiving.get(),
                    heartbeat: is_registered.then_some(heartbeat),
                };
                peers.send(voter, Message::NodeHeartbeat(node_heartbeat));
                if let Some((registration, echo)) = registration.as_ref().zip(echo)
                    && !peers.has_send_backlog(voter, TrafficClass::Admin)
                {
                    peers.send(voter, Message::Register(Box::new(registration.clone()), echo));
                }
            }
            let pause = if registration.is_some() { POLL_INTERVAL } else { config.timing.heartbeat };
            io.timeout(pause, self.heartbeat_notify.notified_since(seen)).await;
        }
    }

    async fn forward(&self, io: &Io, peers: &Peers<Message>) -> io::Result<()> {
        loop {
            let (seen, controller) = (self.forward_notify.generation(), self.controller.get());
            let has_backlog = |to, class| peers.has_send_backlog(to, class);
            let requests = self.forwarder.borrow_mut().poll(io.now(), controller, self.published(), has_backlog);
            if let Some(ControllerContact { node_id, .. }) = controller {
                requests.into_iter().for_each(|request| peers.send(node_id, Message::Request(request)));
            }
            let is_idle = self.forwarder.borrow().is_idle();
            match is_idle {
                true => self.forward_notify.notified_since(seen).await,
                false => _ = io.timeout(POLL_INTERVAL, self.forward_notify.notified_since(seen)).await,
            }
        }
    }
}

/// Returns this node's identity: its node id, directory id and initial controller list. Loads it from `log` and checks
/// it against `config`, or creates it at the first startup. A single node needs no agreement with other nodes, so it
/// also creates its bootstrap record.
///
/// The identity must be durable before the node sends any message (rule F0 in `engine/docs/replication.md`).
async fn identity(io: &Io, log: &mut RaftLog, config: &MemberConfig) -> io::Result<Identity> {
    let node_id = config.settings.node_id;
    let mut list = BTreeSet::from_iter(config.controllers.keys().copied());
    if list.is_empty() && !config.is_single_node() {
        list.insert(ANY_NODE);
    }
    let directory = config.directory.display();
    if config.is_single_node() {
        let reserved = log.reserve_startup().await;
        reserved
            .map_err(|error| io::Error::other(format!("cannot extend the metadata log in {directory}: {error}")))?;
    }
    let error = match log.persistent().identity.clone() {
        Some(stored) if stored.node_id != node_id => format!(
            "metadata log directory {directory} belongs to node {0}, but this is node {node_id}; start with \
             --node-id {0}, or with another --data-dir",
            stored.node_id
        ),
        Some(stored) if config.is_single_node() && !stored.is_single_node() => format!(
            "metadata log directory {directory} belongs to a node of a cluster, but this broker was started as a \
             single node; start the broker with --controllers"
        ),
        Some(stored) if stored.is_single_node() && config.is_sole_controller() => {
            let identity = Identity { controllers: list, ..stored };
            log.append(vec![RaftLogRecord::Identity(identity.clone())]).await?;
            tracing::info!("this single node is now the only voter of a cluster, which other nodes can join");
            return Ok(identity);
        }
        Some(stored) if stored.is_single_node() && !config.is_single_node() => format!(
            "metadata log directory {directory} holds single-node data. To convert this node to a cluster, start \
             with only --controllers {node_id}@HOST:PORT, then run `corelog cluster add-controller` for each new \
             voter. To join another cluster, empty the directory"
        ),
        Some(stored)
            if stored.controllers.contains(&ANY_NODE)
                && stored.controllers != list
                && log.persistent().bootstrap.is_none() =>
        {
            format!(
                "metadata log directory {directory} was initialized to join a cluster at the bootstrap servers, and has \
                 no data yet; to make this node an initial voter, empty the directory and format it again"
            )
        }
        Some(stored) if stored.controllers != list && log.persistent().bootstrap.is_none() => format!(
            "metadata log directory {directory} was initialized with the controllers {:?}, but --controllers now \
             lists {list:?}; to change the list before bootstrap completes, empty this directory on every node",
            stored.controllers
        ),
        Some(stored) => return Ok(stored),
        None => {
            let identity = Identity { node_id, directory_id: random_id(&mut || io.random_u64()), controllers: list };
            if planted!(IdentityNotDurable) {
                return Ok(identity);
            }
            let mut records = vec![RaftLogRecord::Identity(identity.clone())];
            if identity.is_single_node() {
                let cluster_id = random_id(&mut || io.random_u64());
                let voters = [(node_id, identity.directory_id)].into();
                records.push(RaftLogRecord::Bootstrap(BootstrapRecord { cluster_id, voters }));
            }
            return log.append(records).await.map(|()| identity);
        }
    };
    Err(io::Error::other(error))
}
