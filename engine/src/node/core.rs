//! The handle through which code on one core sends requests to the rest of the node and receives the replies. A request
//! goes to the controller or to a shard, a core that owns some of the partitions.
//!
//! Invariant: every request gets exactly one reply, but replies can arrive in any order.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use engine_control::controller::{ControllerReply, ControllerRequest, MetadataLimits};
use engine_control::quorum::member::{Lease, Member, MemberError};
use engine_coordinator::fetching::FetchSessions;
use engine_metadata::MetadataImage;
use engine_metadata::brokers::{Broker, Endpoint};
use engine_metadata::image::LocalImage;
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::local::{self, Notify};
use engine_runtime::io::mailbox::Mailbox;
use engine_runtime::io::{Class, DetachedStream, Instant, Io, Stream};
use engine_runtime::link::connection::ShardPeer;
use engine_runtime::link::frame::Sender;
use engine_runtime::memory::{self, Allowance, CachePool, MemoryBudget};
use engine_storage::log::PartitionId;
use engine_storage::log::journal::DiskFailure;
use engine_storage::log::journal::device::NodeDevices;
use engine_storage::log::recovery::{JournalScan, RecoveredJournal, RecoveredLog};
use engine_storage::log::segment::trash::Trash;
use engine_storage::shard::context::node_events::NodeEvents;
use engine_storage::shard::context::rate_limits::NodeRateLimiters;
use engine_storage::shard::context::remote_tier::RemoteTier;
use engine_storage::shard::context::transaction_ends::TransactionEnds;
use engine_storage::shard::disk::hung_disks::DiskReports;
use engine_storage::shard::message::exchange::{Exchange, PendingProduce, ProduceBatch, ProduceTraffic};
use engine_storage::shard::message::reply::{ReplyRouter, ReplyTo};
use engine_storage::shard::message::{Produce, Read, ReadPart, Reply, Request};
use engine_storage::shard::replicas::{CatchUps, Dialer};
use engine_storage::shard::reports::partitions::PartitionSampler;
use engine_storage::shard::{Prevalidator, PublishedImage, Shard, SubjectIds};
use wire::protocol::{ApiError, ErrorCode};

use super::calls::{Call, CallMessage, Calls};
use super::health_report::ShardStats;
use super::strays::PartitionLocations;
use super::{NodeConfig, StartError};

/// Poll interval while waiting for a failover to complete.
const FAILOVER_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// A message between the cores of a node.
pub enum Message {
    /// Asks a shard to read these journals (write-ahead logs) at startup. Each is given as
    /// `(data or journal directory, journal number)`. The shard joins the node's allowance first.
    ReadJournals(Vec<(PathBuf, usize)>, Allowance),
    /// Startup: the contents of the journals that a shard read, or the error.
    JournalsRead(Result<Vec<JournalScan>, StartError>),
    /// Startup: hands a shard its recovered logs.
    Start(Box<ShardRecovery>),
    /// Startup: hands a network core the first image, and the state that the node's cores share.
    Serve(Arc<MetadataImage>, Arc<TransactionEnds>),
    /// A shard reports at startup whether it has adopted the recovered partition logs assigned to it. Adopting a log
    /// makes its recovered records durable in the shard's own write-ahead journal.
    Adopted(Result<(), StartError>),
    /// Tells a shard at startup that the previous run's journal files are no longer needed, so it may reuse or delete
    /// them.
    Release,
    /// A shard reports at startup that it has recycled or deleted the previous run's journal files, or why it could
    /// not.
    Released(Result<(), StartError>),
    /// Startup has completed on all cores, or has failed.
    Ready(Result<(), StartError>),
    /// A request for the shard on the receiving core: `(sending core's index, request id, request)`. The reply repeats
    /// the id.
    Request(usize, u64, Request),
    /// A shard's reply to a `Request` message. The number is the id of that request.
    Reply(u64, Reply),
    /// A step of a function that one core runs on another.
    Call(CallMessage),
    /// Produced batches for the receiving core's shard, and results of the batches that the receiving core has sent.
    Produce(ProduceTraffic),
    /// A controller request, with the sending core's index and a token that the reply echoes.
    Control(usize, u64, ControllerRequest),
    /// The controller's reply to a request from the receiving core. The number is the id of that request.
    ControlReply(u64, ControllerReply),
    /// A client connection for the receiving core to serve.
    Connection(DetachedStream, Origin),
    /// Notifies [`Core::signals`] on the receiving core.
    Signal,
    /// A request to tell the controller that this broker is ready or is stopping:
    /// `(sending core's index, request id, state)`. It goes to the CPU core that handles cluster metadata, which
    /// answers with a `ControlReply`.
    BrokerState(usize, u64, BrokerState),
    /// Tells the receiving core that the controller has answered this broker's heartbeat. That extends the broker's
    /// lease, the time during which it counts as alive.
    Lease(Lease),
    /// Tells the receiving core that this node's cluster metadata is out of date. The other voters have committed newer
    /// entries, but this node cannot write its metadata log. See
    /// [`engine_control::quorum::member::MemberEvent::StaleMetadata`].
    StaleMetadata,
    /// Hands an incoming replication connection from another broker to the local shard that will serve it.
    Stream(ShardPeer, DetachedStream),
}

/// The origin of a client connection.
#[derive(Debug, Clone, Copy)]
pub enum Origin {
    /// A listener has accepted the connection.
    Listener(Accepted),
    /// The HTTP API of the node with this id has opened the connection. That is this node or an authenticated one, so
    /// it is trusted to name its caller.
    Gateway(i32),
}

/// A client and its listener.
#[derive(Debug, Clone, Copy)]
pub struct Accepted {
    /// The client's address.
    pub peer: SocketAddr,
    /// Index of the listener that accepted the connection.
    pub listener: usize,
}

/// A broker's contact with the rest of its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Contact {
    /// The broker is in contact with the controller or with another broker, or it is a single node.
    Connected,
    /// The broker has lost contact with the controller, and with every broker that replicates a shard's partitions.
    Isolated,
    /// Other nodes are known to have newer metadata that this node currently cannot obtain.
    Stale,
}

/// A lifecycle state that a broker reports to the controller.
#[derive(Debug, Clone, Copy)]
pub enum BrokerState {
    /// The broker has started and can be elected partition leader.
    Ready,
    /// The broker is shutting down, and its partitions should get other leaders.
    Stopping,
}

/// Everything that a shard needs to start: its recovered partition logs and journal, and the cluster metadata. Sent by
/// the core that coordinates startup.
pub struct ShardRecovery {
    pub(super) image: Arc<MetadataImage>,
    pub(super) journal: Option<RecoveredJournal>,
    pub(super) logs: Vec<RecoveredLog>,
    /// True if part of a journal is too corrupt to tell which partitions it held records for. Any partition not found
    /// in the journals may then have lost records.
    pub(super) has_unknown_loss: bool,
    /// The last wall-clock time considered correct before the restart, in seconds since the Unix epoch. Used to detect
    /// a wrong clock at startup.
    pub(super) clock_s: u32,
    /// True if the disk is still too full for the startup reserves, which the previous run had reduced. No shard may
    /// then take its normal reserve, because that would leave the others too little.
    pub(super) keeps_reserve_reduced: bool,
    pub(super) locations: PartitionLocations,
    /// Identifies this node as the sender in its messages to other nodes. `None` in single-node mode.
    pub(super) sender: Option<Sender>,
    pub(super) node_events: Arc<NodeEvents>,
    pub(super) rate_limiters: Arc<NodeRateLimiters>,
    pub(super) cache_pool: Arc<CachePool>,
    pub(super) transaction_ends: Arc<TransactionEnds>,
    pub(super) devices: Arc<NodeDevices>,
    pub(super) dialer: Arc<Dialer>,
    pub(super) catch_ups: Arc<CatchUps>,
    pub(super) shard_stats: Arc<ShardStats>,
    pub(super) disk_reports: Arc<[DiskReports]>,
    pub(super) trash: Arc<Trash>,
}

/// A function that gets each published image.
type ImageObserver = Box<dyn Fn(&Arc<MetadataImage>)>;

/// The per-core state shared by all clones of a `Core`.
pub(crate) struct CoreState {
    pub(super) io: Io,
    pub(super) mailbox: Mailbox<Message>,
    pub(super) exchange: Rc<Exchange>,
    pub(super) config: Arc<NodeConfig>,
    /// The latest metadata image that every core has applied.
    pub(super) published: PublishedImage,
    /// The offset of the latest image that changes existing topics, and the time at which the shards began to apply it.
    pub(super) announced_image: Cell<(i64, Instant)>,
    /// Notified when `published` changes. Not used on the metadata core.
    pub(super) image_notify: Notify,
    pub(super) image_observer: OnceCell<ImageObserver>,
    /// `None` on a network core and on the metadata core.
    pub(super) shard: RefCell<Option<Rc<Shard>>>,
    /// Validates the batches that this core's connections produce to the shards of other cores.
    pub(super) prevalidator: Rc<Prevalidator>,
    /// The fetch sessions that this core's connections have created. Empty on the metadata core.
    pub(super) fetch_sessions: OnceCell<RefCell<FetchSessions>>,
    /// Empty on the metadata core.
    pub(super) transaction_ends: OnceCell<Arc<TransactionEnds>>,
    pub(super) calls: Calls,
    pub(super) link_identity: Cell<Option<Sender>>,
    pub(super) next_token: Cell<u64>,
    pub(super) replies: RefCell<BTreeMap<u64, local::Sender<Reply>>>,
    pub(super) control_replies: RefCell<BTreeMap<u64, local::Sender<ControllerReply>>>,
    /// Queued controller requests, as `(sending core's index, request id, request)`. Used only on the core that handles
    /// cluster metadata.
    pub(super) controls: RefCell<VecDeque<(usize, u64, ControllerRequest)>>,
    pub(super) control_notify: Notify,
    pub(super) connections: RefCell<VecDeque<(DetachedStream, Origin)>>,
    pub(super) connection_notify: Notify,
    pub(super) signals: Notify,
    pub(super) memory_budget: MemoryBudget,
    pub(super) failure: DiskFailure,
    /// The component through which this node is a member of the controller's Raft quorum. If it terminates, the
    /// `expelled` field holds the reason.
    ///
    /// Only the CPU core that handles cluster metadata has one. `None` on the other cores.
    pub(super) member: RefCell<Option<Rc<Member>>>,
    pub(super) expelled: RefCell<Option<MemberError>>,
    pub(super) expelled_notify: Notify,
    /// Empty except on the metadata core of a cluster's broker.
    pub(super) shard_stats: Arc<ShardStats>,
}

impl ReplyRouter for CoreState {
    fn deliver(&self, to: usize, token: u64, reply: Reply) {
        match to == self.io.core() {
            true => self.complete_request(token, reply),
            false => self.send(to, Message::Reply(token, reply)),
        }
    }
}

impl CoreState {
    /// Sends `message` now. The outbox goes first, so that core `to` receives everything in the order of the calls.
    fn send(&self, to: usize, message: Message) {
        self.flush_outbox(to);
        self.mailbox.send(&self.io, to, message);
    }

    fn flush_outbox(&self, to: usize) {
        if let Some(traffic) = self.exchange.take_outbox(to) {
            self.mailbox.send(&self.io, to, Message::Produce(traffic));
        }
    }

    fn complete_request(&self, token: u64, reply: Reply) {
        let sender = self.replies.borrow_mut().remove(&token);
        sender.expect("a shard reply must match a pending request").send(reply);
    }
}

/// The handle through which code on one CPU core reaches the rest of the node. It sends requests to the controller and
/// to the shards that own the partitions, and provides the current cluster metadata.
#[derive(Clone)]
pub struct Core(pub(super) Rc<CoreState>);

/// A weak reference to a `Core`, for observers that must not keep it alive.
pub struct WeakCore(Weak<CoreState>);

impl WeakCore {
    /// Upgrades this weak reference to a `Core` handle. Returns `None` if all such handles have been dropped.
    pub fn get(&self) -> Option<Core> {
        self.0.upgrade().map(Core)
    }
}

impl Core {
    /// Returns the core's I/O handle.
    pub fn io(&self) -> &Io {
        &self.0.io
    }

    /// Returns the number of shards on this node. A shard is a CPU core that owns some of the node's partitions.
    pub fn shards(&self) -> usize {
        self.0.config.shards
    }

    /// Returns the number of cores that serve client connections.
    pub fn serving_cores(&self) -> usize {
        self.0.config.serving_cores()
    }

    /// Returns true if this core owns partitions.
    pub fn has_shard(&self) -> bool {
        self.io().core() < self.shards()
    }

    /// Runs `function` on this core if it has a shard, and otherwise on the shard that acts for this network core. That
    /// shard has the lease and the links to other brokers. Returns `None` if the node is shutting down.
    pub(crate) async fn on_shard<T: Send + 'static>(
        &self,
        function: impl AsyncFnOnce(Core) -> T + Send + 'static,
    ) -> Option<T> {
        match self.has_shard() {
            true => Some(function(self.clone()).await),
            false => self.call(self.acting_shard(), function).await,
        }
    }

    fn acting_shard(&self) -> usize {
        self.io().core() % self.shards()
    }

    /// Returns the shard to which requests for a partition go. If this broker has no log of the partition, that shard
    /// rejects them.
    pub fn shard_of(&self, id: PartitionId) -> usize {
        self.0.published.borrow().shard_on(id, self.0.config.node_id, self.shards())
    }

    /// Like [`Core::shard_of`], for a caller that has already looked up the partition.
    #[inline]
    pub fn shard_of_state(&self, state: &PartitionState) -> usize {
        state.shard_on(self.0.config.node_id, self.0.config.shards)
    }

    /// Returns the node's static configuration.
    pub(crate) fn config(&self) -> &NodeConfig {
        &self.0.config
    }

    /// Returns the latest metadata image that every core has applied.
    #[inline]
    pub fn image(&self) -> LocalImage {
        self.0.published.borrow().clone()
    }

    /// Returns the identity of this process in inter-node frames. `None` in single-node mode, and without a shard.
    pub fn link_identity(&self) -> Option<Sender> {
        self.0.link_identity.get()
    }

    /// Returns a weak reference to this core.
    pub fn downgrade(&self) -> WeakCore {
        WeakCore(Rc::downgrade(&self.0))
    }

    /// Returns the core's memory budget, which its shard also uses.
    pub fn memory_budget(&self) -> &MemoryBudget {
        &self.0.memory_budget
    }

    /// Updates this core's gauges for memory usage and, if it has a shard, for the shard's state. Core 0 also samples
    /// the limits on the cluster's metadata.
    pub fn publish_stats(&self) {
        for (class, gauge) in memory::Class::ALL.iter().zip(&self.0.io.stats().memory) {
            gauge.set(self.0.memory_budget.used(*class) as i64);
        }
        if let Some(shard) = self.0.shard.borrow().as_ref() {
            shard.publish_stats();
        }
        self.0.fetch_sessions.get().inspect(|sessions| sessions.borrow().sample_limits(self.io().now()));
        if self.io().core() == 0 {
            // The active controller's memory sets these limits, so they concern only nodes that can have that role.
            let (image, config) = (self.image(), self.config());
            let can_control = config.cluster.is_none() || image.voters.contains_key(&config.node_id);
            let limits = if can_control { config.limits() } else { MetadataLimits::NONE };
            limits.sample(&image, &self.io().stats().limits);
        }
    }

    /// Returns the sampler of this core's partitions, or `None` if the core has no shard.
    pub fn partition_sampler(&self) -> Option<Rc<PartitionSampler>> {
        self.0.shard.borrow().as_ref().map(|shard| shard.sampler.clone())
    }

    /// Notifies [`Core::signals`] on every core that serves connections, including this one.
    pub fn signal_serving_cores(&self) {
        (0..self.config().serving_cores()).for_each(|core| match core == self.io().core() {
            true => self.0.signals.notify(),
            false => self.send(core, Message::Signal),
        });
    }

    /// Returns the notification by which another core points this core to work in the server's shared state.
    pub fn signals(&self) -> &Notify {
        &self.0.signals
    }

    /// Waits for a fatal disk failure on this core and returns its description. The process must then exit.
    pub async fn failed(&self) -> String {
        self.0.failure.wait().await
    }

    /// Waits until the node can no longer be part of its cluster, and returns the reason. The process must then exit.
    pub async fn expelled(&self) -> MemberError {
        self.0.expelled_notify.wait_until(|| self.0.expelled.borrow().clone()).await
    }

    /// Sends an inter-broker request to the shard that leads a partition, on this or another broker. The receiver
    /// yields `None` if no leader was reached or the reply was lost.
    pub(crate) fn send_to_leader(&self, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        if self.config().cluster.is_none() {
            return self.request(self.shard_of(id), request);
        }
        if self.has_shard() {
            return self.shard().send_to_leader(id, request);
        }
        let (sender, receiver) = local::oneshot();
        let call =
            self.call(self.acting_shard(), async move |core: Core| core.shard().send_to_leader(id, request).await);
        self.io().spawn(Class::Foreground, async move {
            if let Some(reply) = call.await.flatten() {
                sender.send(reply);
            }
        });
        receiver
    }

    /// Returns true if other nodes are known to have newer cluster metadata that this node currently cannot obtain.
    /// That happens when the local disk hangs or the controller is unreachable. This core must have a shard.
    pub(crate) fn has_stale_metadata(&self) -> bool {
        self.config().cluster.is_some() && self.shard().replication().has_stale_metadata()
    }

    /// Waits up to `timeout` for an expected change of partition leaders to appear in the metadata, and then tells how
    /// far clients can rely on that metadata.
    ///
    /// - If another broker has just disconnected or its session is about to expire, waits until that broker is fenced.
    /// - If this broker has lost contact with the controller, waits until contact is restored.
    /// - Otherwise, and if the metadata is stale, returns at once.
    pub async fn wait_for_failover(&self, timeout: Duration) -> Contact {
        if self.config().cluster.is_none() {
            return Contact::Connected;
        }
        let wait = async move |core: Core| {
            let shard = core.shard();
            let replication = shard.replication();
            if replication.has_stale_metadata() {
                return (Contact::Stale, 0);
            }
            let until = core.io().now() + timeout;
            while core.io().now() < until && replication.expects_failover(&core.image(), timeout) {
                core.io().sleep(FAILOVER_POLL_INTERVAL).await;
            }
            (if replication.is_isolated() { Contact::Isolated } else { Contact::Connected }, core.image().offset)
        };
        let (contact, offset) = self.on_shard(wait).await.unwrap_or((Contact::Stale, 0));
        // The image with the new leaders may still be on its way to a network core.
        while self.image().offset < offset {
            self.io().sleep(FAILOVER_POLL_INTERVAL).await;
        }
        contact
    }

    /// Lets this core's shard validate the schema ids of produced records with `registry`.
    pub fn validate_schema_ids_with(&self, registry: Arc<dyn SubjectIds>) {
        self.shard().schema_ids.connect(registry);
    }

    /// Calls `observe` with each later metadata image, before the change that has caused it is acknowledged.
    /// Only the first call counts.
    pub fn observe_images(&self, observe: impl Fn(&Arc<MetadataImage>) + 'static) {
        self.0.image_observer.get_or_init(|| Box::new(observe));
    }

    pub(crate) fn shard(&self) -> Rc<Shard> {
        self.0.shard.borrow().clone().expect("this core must have a shard")
    }

    /// Sends a request to a shard without waiting; requests are queued in call order. The receiver yields the reply, or
    /// `None` if the broker is shutting down.
    pub fn request(&self, shard: usize, request: Request) -> local::Receiver<Reply> {
        assert!(shard < self.shards(), "shard index {shard} is out of range");
        let (sender, receiver) = local::oneshot();
        self.count_routed(shard);
        match self.own_shard(shard) {
            Some(own) => own.handle(request, ReplyTo::Local(sender)),
            None => {
                let token = self.token();
                self.0.replies.borrow_mut().insert(token, sender);
                self.send(shard, Message::Request(self.0.io.core(), token, request));
            }
        }
        receiver
    }

    /// Like [`Core::request`], but `submit` passes the request to the shard. Returns when `submit` has ended, which can
    /// be long before the reply.
    pub(super) async fn submit(
        &self,
        shard: usize,
        submit: impl AsyncFnOnce(&Shard, ReplyTo) + Send + 'static,
    ) -> local::Receiver<Reply> {
        let (sender, receiver) = local::oneshot();
        let from = self.io().core();
        let token = self.token();
        self.0.replies.borrow_mut().insert(token, sender);
        self.count_routed(shard);
        let run = async move |core: Core| submit(&core.shard(), ReplyTo::Remote(core.router(), from, token)).await;
        self.call(shard, run).await;
        receiver
    }

    /// Reads the records that are visible now in partitions of one shard. The result has one element per partition.
    pub fn read(&self, shard: usize, read: Read) -> Call<Vec<ReadPart>> {
        self.call_shard(shard, Class::Foreground, async move |shard| shard.fetcher.read_parts(read).await)
    }

    /// Sends each batch of `produce` to its entry in `shards`, without waiting. Batches enter a partition in the
    /// order of these calls. `completed` is notified when the last result has arrived.
    pub fn produce(&self, produce: Produce, shards: impl Iterator<Item = usize>, completed: &Notify) -> PendingProduce {
        self.produce_or_reject(produce, u32::MAX, shards, &[], completed)
    }

    /// Like [`Core::produce`], but a batch fails if `errors` has an error at its index, which must be retriable. The
    /// partition learns of the failure in the order of the batches, and lets no later batch overtake the retry.
    ///
    /// `timeout_ms` is the client's own timeout, which limits the wait for a paused partition.
    pub fn produce_or_reject(
        &self,
        produce: Produce,
        timeout_ms: u32,
        mut shards: impl Iterator<Item = usize>,
        errors: &[ErrorCode],
        completed: &Notify,
    ) -> PendingProduce {
        let Produce { acks, version, origin, sent_at, deadline, parts } = produce;
        let pending = self.0.exchange.begin(parts.len(), completed);
        for (index, part) in parts.into_iter().enumerate() {
            let shard = shards.next().expect("every batch has a shard");
            let reply_to = pending.address(index);
            let mut batch = ProduceBatch {
                part,
                acks,
                version,
                origin,
                sent_at,
                deadline,
                timeout_ms,
                reply_to,
                shard,
                prevalidation: None,
                expected_end: None,
            };
            if let Some(error) = errors.get(index).filter(|error| **error != ErrorCode::None) {
                batch.reject_retriable(*error);
            }
            self.count_routed(shard);
            if let Some(own) = self.own_shard(shard) {
                own.enqueue(batch);
            } else if self.0.prevalidator.wants(&batch) && self.io().core() < self.config().metadata_core() {
                self.0.prevalidator.enqueue(batch);
            } else if self.0.exchange.send_batch(batch) {
                self.0.flush_outbox(shard);
            }
        }
        pending
    }

    pub(super) fn count_routed(&self, shard: usize) {
        let routing = &self.io().stats().routing;
        if shard == self.io().core() { routing.local.add(1) } else { routing.remote.add(1) }
    }

    /// Returns the shard with index `number` if it runs on this core.
    fn own_shard(&self, number: usize) -> Option<Rc<Shard>> {
        self.0.shard.borrow().as_ref().filter(|_| number == self.0.io.core()).cloned()
    }

    /// Returns the number of requests on this core that are waiting for stable storage or for the remote tier.
    pub fn waiting(&self) -> usize {
        self.0.shard.borrow().as_ref().map_or(0, |shard| shard.waiting())
    }

    /// Returns [`TransactionEnds::count`] for this node.
    pub fn transaction_ends(&self, producer_id: i64) -> u64 {
        self.0.transaction_ends.get().map_or(0, |ends| ends.count(producer_id))
    }

    /// Returns the number of watchers of this core's logs. Visits every partition.
    pub fn watchers(&self) -> usize {
        self.0.shard.borrow().as_ref().map_or(0, |shard| shard.watchers())
    }

    /// Sends a request to the controller. Returns once the change is durable and applied on every core, or `None` if
    /// the node is shutting down.
    pub async fn controller(&self, request: ControllerRequest) -> Option<ControllerReply> {
        self.call_metadata_core(|from, token| Message::Control(from, token, request)).await
    }

    async fn call_metadata_core(&self, message: impl FnOnce(usize, u64) -> Message) -> Option<ControllerReply> {
        let (sender, receiver) = local::oneshot();
        let token = self.token();
        self.0.control_replies.borrow_mut().insert(token, sender);
        self.send(self.config().metadata_core(), message(self.0.io.core(), token));
        receiver.await
    }

    /// Announces this broker once its listeners are open, so that it appears in the metadata. Returns `None` if the
    /// broker is shutting down.
    pub async fn register(&self, endpoints: Vec<Endpoint>, rack: Option<String>) -> Option<Result<(), ApiError>> {
        let config = self.config();
        if config.cluster.is_some() {
            // In a cluster, the broker registered before opening its logs, so it only has to report that it is ready.
            return self
                .call_metadata_core(|from, token| Message::BrokerState(from, token, BrokerState::Ready))
                .await
                .map(|_| Ok(()));
        }
        // A single node needs no incarnation: the lock on its data directory keeps other processes out, and its broker
        // is never fenced.
        let shards = u32::try_from(config.shards).expect("the shard count must fit in a u32");
        let log_dirs = config.log_dirs().expect("the startup has checked the directories");
        let broker = Broker { id: config.node_id, endpoints, rack, shards, log_dirs, ..Broker::default() };
        match self.controller(ControllerRequest::RegisterBroker(broker)).await? {
            ControllerReply::RegisterBroker(result) => Some(result),
            other => unreachable!("unexpected reply to RegisterBroker: {other:?}"),
        }
    }

    /// Moves the leadership of this broker's partitions to other brokers (controlled shutdown). Waits for slow
    /// followers, but for little more than a minute.
    pub async fn controlled_shutdown(&self) {
        if self.config().cluster.is_some() && self.config().is_broker() {
            self.call_metadata_core(|from, token| Message::BrokerState(from, token, BrokerState::Stopping)).await;
        }
    }

    /// Passes a client connection to another core, which receives it from [`Core::next_connection`].
    pub fn hand_over(&self, core: usize, stream: DetachedStream, origin: Origin) {
        assert!(core < self.config().serving_cores(), "a broker's metadata core must not be given client connections");
        self.send(core, Message::Connection(stream, origin));
    }

    /// Waits for the next client connection passed to this core.
    pub async fn next_connection(&self) -> (Stream, Origin) {
        let (stream, origin) =
            self.0.connection_notify.wait_until(|| self.0.connections.borrow_mut().pop_front()).await;
        (self.0.io.adopt(stream), origin)
    }

    /// Shuts down every shard. Returns true if all stopped cleanly, so that the next startup has nothing to replay.
    pub async fn stop(&self) -> bool {
        let stops: Vec<_> = (0..self.shards()).map(|shard| self.request(shard, Request::Stop)).collect();
        let mut are_clean = true;
        for stop in stops {
            are_clean &= matches!(stop.await, Some(Reply::Stop(true)));
        }
        are_clean
    }

    /// Task that forwards the shard's requests to other cores. Never returns.
    pub(super) async fn forward(&self, shard: &Shard) {
        loop {
            let (to, request, sender) = shard.next_outgoing().await;
            let token = self.token();
            self.0.replies.borrow_mut().insert(token, sender);
            self.send(to, Message::Request(self.0.io.core(), token, request));
        }
    }

    /// Task that sends the shard's changes of remote tiers to the controller. Runs until the node stops.
    pub(super) async fn send_remote_changes(self, remote: Rc<RemoteTier>) {
        while self.controller(ControllerRequest::ChangeRemote(remote.next_changes().await)).await.is_some() {}
    }

    fn router(&self) -> Weak<dyn ReplyRouter> {
        // The explicit type makes the coercion to a trait object happen after the downgrade.
        let router: Weak<CoreState> = Rc::downgrade(&self.0);
        router
    }

    pub(super) fn token(&self) -> u64 {
        let token = self.0.next_token.get();
        self.0.next_token.set(token + 1);
        token
    }

    pub(super) fn send(&self, to: usize, message: Message) {
        self.0.send(to, message);
    }

    /// Task that sends the outboxes of produced batches and their results. Never returns.
    pub(super) async fn run_outbox(self) {
        loop {
            self.0.flush_outbox(self.0.exchange.next_destination().await);
        }
    }

    pub(super) async fn dispatch(&self) {
        loop {
            for message in self.0.mailbox.receive().await {
                self.receive(message);
            }
            // Other cores can refill the mailbox as fast as it is emptied.
            if !self.0.mailbox.is_empty() {
                self.io().yield_now().await;
            }
        }
    }

    pub(super) fn receive(&self, message: Message) {
        match message {
            Message::Request(from, token, request) => {
                let shard = self.0.shard.borrow().clone();
                let shard = shard.expect("a shard request must be sent to a core that has a shard");
                shard.handle(request, ReplyTo::Remote(self.router(), from, token));
            }
            Message::Reply(token, reply) => self.0.complete_request(token, reply),
            Message::Call(message) => self.on_call_message(message),
            Message::Produce(traffic) => {
                self.0.exchange.receive(traffic).into_iter().for_each(|batch| self.shard().enqueue(batch))
            }
            Message::Control(from, token, request) => {
                let metadata_core = self.config().metadata_core();
                assert_eq!(self.io().core(), metadata_core, "only the metadata core may queue controller requests");
                self.0.controls.borrow_mut().push_back((from, token, request));
                self.0.control_notify.notify();
            }
            Message::ControlReply(token, reply) => {
                let sender = self.0.control_replies.borrow_mut().remove(&token);
                sender.expect("a controller reply must match a pending request").send(reply);
            }
            Message::Connection(stream, origin) => {
                self.0.connections.borrow_mut().push_back((stream, origin));
                self.0.connection_notify.notify();
            }
            Message::Signal => self.0.signals.notify(),
            Message::BrokerState(from, token, state) => {
                self.io().spawn(Class::Foreground, self.clone().change_broker_state(from, token, state));
            }
            Message::Lease(lease) => self.shard().replication().on_lease(lease.sent, lease.unconfirmed),
            Message::StaleMetadata => self.shard().replication().mark_image_stale(),
            Message::Stream(peer, stream) => {
                let serve = self.shard().replication().serve_leader_link(peer, self.io().adopt(stream));
                self.io().spawn(Class::Replication, serve);
            }
            Message::ReadJournals(..)
            | Message::JournalsRead(_)
            | Message::Start(_)
            | Message::Serve(..)
            | Message::Adopted(_)
            | Message::Release
            | Message::Released(_)
            | Message::Ready(_) => unreachable!("received a startup message after startup completed"),
        }
    }

    /// Waits for the next message sent to this CPU core during startup. Several messages can arrive at once, so `early`
    /// holds the rest for later calls.
    pub(super) async fn next_startup_message(&self, early: &mut VecDeque<Message>) -> Message {
        if early.is_empty() {
            early.extend(self.0.mailbox.receive().await);
        }
        early.pop_front().expect("a mailbox receive must return at least one message")
    }
}
