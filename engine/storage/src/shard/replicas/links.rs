//! Connections between this shard and the shards of other brokers.
//!
//! A shard opens a [`Link`] to each remote shard to which it sends appends (as a leader) or inter-broker requests. The
//! accepting end is a [`LeaderLink`], which carries the responses back. The remote shard follows from that broker's
//! slot for the partition. A slow core applies TCP backpressure to its own connections only.
//!
//! Invariant: once a newer connection exists between two shards, nothing more is accepted from the older one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::metadata::brokers::Broker;
use engine_metadata::metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::metadata::{MetadataImage, features};
use engine_runtime::io::local::{self, FifoLock, Notify};
use engine_runtime::io::{Class, Instant, LocalFuture, Stream, YieldBudget};
use engine_runtime::limits::MAX_REPLICATION_MEMORY_WAIT;
use engine_runtime::link::connection::{
    self, Channel, Greeting, MAX_FRAME_BYTES, Outbox, Preamble, RECONNECT_DELAY, Route, ShardPeer, ShutdownOnDrop,
};
use engine_runtime::link::field::variants;
use engine_runtime::link::frame::Sender;
use engine_runtime::link::reader::FrameReader;
use engine_runtime::memory::{self, Permit, Reservation};
use engine_runtime::stats::PeerStats;
use engine_runtime::version::VersionOffer;
use futures_lite::future::or;
use wire::protocol::Uuid;

use super::rpc::{RpcRequest, RpcResponse};
use super::{Cluster, incarnation_of};
use crate::log::PartitionId;
use crate::replication::BrokerIncarnation;
use crate::replication::message::{AppendResponse, Message};
use crate::shard::Shard;
use crate::shard::context::ShardContext;
use crate::shard::message::{Reply, Request};
use crate::shard::node_events::NodeWarning;

/// Maximum bytes of responses that a follower may have waiting to be sent to its leader. At the limit, the follower
/// applies backpressure: it stops reading the batches that the leader pushes, and queues no more keep-alives.
const MAX_UNSENT_RESPONSE_BYTES: usize = 1 << 20;
/// The size from which a frame waits for one of the [`RECEIVE_LANES`].
const MIN_LIMITED_FRAME_BYTES: usize = 16 << 10;
/// The number of larger frames that a shard holds at a time from one broker, however many links that broker has to it.
const RECEIVE_LANES: usize = 2;
/// The least to which [`Cluster::send_bytes`] reduces a size.
const MIN_SEND_BYTES: usize = 32 << 10;
/// How long a live broker must be unreachable before a warning is logged. The warning repeats every `WARNING_INTERVAL`.
const UNREACHABLE_WARNING_DELAY: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_mins(1);
/// The delay between attempts to connect to a broker that is fenced.
const FENCED_RECONNECT_DELAY: Duration = Duration::from_millis(500);

/// The body of a message between shards of different brokers.
#[derive(Debug)]
pub(super) enum Frame {
    Replication(Message),
    /// An inter-broker request, with a correlation id that the response echoes.
    Request(u64, RpcRequest),
    Response(u64, Option<RpcResponse>),
}
variants!(Frame { 1 => Replication(message), 2 => Request(number, rpc), 3 => Response(number, rpc_response) });

/// FIFO queue of partitions, without duplicates.
#[derive(Default)]
pub(super) struct PartitionQueue {
    order: RefCell<VecDeque<PartitionId>>,
    all: RefCell<BTreeSet<PartitionId>>,
    notify: Notify,
}

impl PartitionQueue {
    pub(super) fn push(&self, id: PartitionId) {
        if self.all.borrow_mut().insert(id) {
            self.order.borrow_mut().push_back(id);
            self.notify.notify();
        }
    }

    pub(super) fn pop(&self) -> Option<PartitionId> {
        self.all.borrow_mut().take(&self.order.borrow_mut().pop_front()?)
    }

    pub(super) async fn wait_non_empty(&self) {
        self.notify.wait_until(|| (!self.order.borrow().is_empty()).then_some(())).await;
    }
}

/// An outgoing connection to a shard of another broker. Reconnects automatically.
pub(super) struct Link {
    pub broker: i32,
    shard: usize,
    /// The remote broker to connect to. Each link leads to one shard (CPU core) of that broker. `None` once the
    /// metadata no longer lists the broker or that shard.
    target: RefCell<Option<Target>>,
    retargeted: Notify,
    is_up: Cell<bool>,
    pub outbox: Outbox,
    /// A lock that sending tasks hold while they wait for space in this connection's send queue, so that they get space
    /// in arrival order.
    senders: FifoLock,
    pub stats: Arc<PeerStats>,
    /// The partitions for which a send to this follower is due, because they may have new batches in memory. If the
    /// follower is so far behind that the batches must be read from disk, the partition is in `catching_up` instead.
    pub due: PartitionQueue,
    pub catching_up: PartitionQueue,
    /// The partitions that a replication throttle applies to. They wait separately, so that they delay no others.
    pub throttled: PartitionQueue,
    /// When a new high watermark last caused a send.
    pub announced_at: Cell<Instant>,
    in_flight: RefCell<BTreeMap<u64, local::Sender<Reply>>>,
    last_correlation_id: Cell<u64>,
}

/// The remote broker to connect to, as registered in the metadata: its address, shard count and incarnation id. That id
/// identifies one run of the broker's process.
#[derive(Clone, PartialEq, Eq)]
struct Target {
    incarnation: Uuid,
    address: String,
    shards: u32,
}

impl Target {
    fn of(broker: &Broker, shard: usize) -> Option<Target> {
        let address = broker.cluster_address().filter(|_| shard < broker.shards as usize)?;
        Some(Target { incarnation: broker.incarnation, address, shards: broker.shards })
    }
}

impl Link {
    fn peer(&self) -> Option<BrokerIncarnation> {
        self.target
            .borrow()
            .as_ref()
            .map(|target| BrokerIncarnation { broker: self.broker, incarnation: target.incarnation })
    }

    /// Waits until fewer than `bytes` are queued for sending. Waiters are served in FIFO order, so that new produce
    /// traffic cannot starve followers that are catching up.
    pub(super) async fn wait_for_capacity(&self, bytes: usize) {
        let _guard = self.senders.lock().await;
        self.outbox.wait_until_below(bytes).await;
    }

    /// Marks a partition as having data to send to the follower. Does nothing while disconnected, because every
    /// partition is checked on reconnect anyway.
    pub(super) fn schedule_send(&self, id: PartitionId) {
        if self.is_up.get() {
            self.due.push(id);
        }
    }
}

/// An incoming connection from a shard of another broker, which sends appends and inter-broker requests.
pub(super) struct LeaderLink {
    from: Sender,
    route: Route,
    pub stats: Arc<PeerStats>,
    /// Until this time, the follower immediately rejects batches from the leader for which it has no disk space or
    /// memory.
    ///
    /// Normally it waits for space, but that blocks every partition on the connection. Waiting is therefore suspended
    /// for a while after a wait times out.
    pub no_wait_until: Cell<Instant>,
    is_replaced: Cell<bool>,
    outbox: Outbox,
    responses: RefCell<Vec<(PartitionId, AppendResponse)>>,
    notify: Notify,
}

impl LeaderLink {
    pub(super) fn broker(&self) -> i32 {
        self.from.node_id
    }

    /// Queues this follower's response to an append from the leader. All responses queued before the current task
    /// yields are sent in one message. The response is dropped if the connection is closed.
    pub(super) fn response(&self, id: PartitionId, response: AppendResponse) {
        if !self.is_replaced.get() {
            self.responses.borrow_mut().push((id, response));
            self.notify.notify();
        }
    }

    fn close(&self) {
        self.is_replaced.set(true);
        self.notify.notify();
    }
}

impl Cluster {
    fn greeting(&self, context: &ShardContext) -> Greeting {
        let offer = VersionOffer::new(features::version(&context.image()), context.settings.max_version());
        Greeting { sender: self.own, offer }
    }

    /// Returns how much of `max_bytes` a frame on `link` may have. The shard's other links to the same broker that have
    /// unsent frames reduce that, so that a slow follower holds little memory however many shards it has.
    pub(super) fn send_bytes(&self, link: &Link, max_bytes: usize) -> usize {
        let links = self.links.borrow();
        let to_broker = links.range((link.broker, 0)..=(link.broker, usize::MAX));
        let busy = to_broker.filter(|((_, shard), other)| *shard != link.shard && other.outbox.bytes() > 0).count();
        (max_bytes / busy.max(1)).max(MIN_SEND_BYTES)
    }

    /// Returns the lock that the link from `route.from` of `broker` holds while it has a large frame.
    fn receive_lane(&self, broker: i32, route: Route) -> Rc<FifoLock> {
        self.receive_lanes.borrow_mut().entry((broker, route.from as usize % RECEIVE_LANES)).or_default().clone()
    }

    /// Notifies the `former` leader of a partition that a newer leader epoch exists. If this shard's image does not
    /// have that broker's slot yet, it notifies all connected shards. Those without the partition ignore the response.
    pub(super) fn fence(&self, context: &ShardContext, former: i32, id: PartitionId, response: AppendResponse) {
        let slot = context.image().partition(id.topic_id, id.partition).and_then(|state| state.slot(former));
        for (_, leader_link) in self.leader_links.borrow().range((former, 0)..=(former, usize::MAX)) {
            let route = &leader_link.route;
            if slot.is_none_or(|slot| slot.checked_rem(route.from_shards) == Some(route.from)) {
                leader_link.response(id, response.clone());
            }
        }
    }
}

/// Outgoing connections.
impl Shard {
    /// Returns the link to the shard of `broker` that owns the partition, creating it if needed. Returns `None` if the
    /// broker is not registered.
    pub(super) fn link_for(
        self: &Rc<Shard>,
        image: &MetadataImage,
        broker: i32,
        state: &PartitionState,
    ) -> Option<Rc<Link>> {
        let known = image.brokers.get(&broker)?;
        let shard = state.shard_on(broker, known.shards as usize);
        let mut links = self.cluster().links.borrow_mut();
        if let Some(link) = links.get(&(broker, shard)) {
            return Some(link.clone());
        }
        let link = Rc::new(Link {
            broker,
            shard,
            target: RefCell::new(Some(Target::of(known, shard)?)),
            retargeted: Notify::default(),
            is_up: Cell::new(false),
            outbox: Outbox::default(),
            senders: FifoLock::default(),
            stats: self.context.io.stats().replication.peer(broker),
            due: PartitionQueue::default(),
            catching_up: PartitionQueue::default(),
            throttled: PartitionQueue::default(),
            in_flight: RefCell::default(),
            announced_at: Cell::default(),
            last_correlation_id: Cell::new(0),
        });
        links.insert((broker, shard), link.clone());
        self.context.io.spawn(Class::Replication, self.clone().run_link(link.clone()));
        Some(link)
    }

    /// Updates the outgoing connections to match the broker registrations in `image`.
    ///
    /// Also resets any connection that is waiting for responses from a fenced broker, which might never answer. The
    /// pending requests then fail, and can be retried at the new partition leaders.
    pub(in crate::shard) fn retarget_links(&self, image: &MetadataImage) {
        self.cluster().links.borrow_mut().retain(|(broker, shard), link| {
            let target = image.brokers.get(broker).and_then(|broker| Target::of(broker, *shard));
            let has_stuck_requests = image.is_fenced(*broker) && !link.in_flight.borrow().is_empty();
            if link.target.replace(target.clone()) != target || has_stuck_requests {
                link.retargeted.notify();
            }
            target.is_some()
        });
    }

    /// Returns true if this shard (CPU core) has lost contact with the controller and with every broker that it
    /// replicates with. Implements `crate::node::Core::is_isolated`.
    pub fn is_isolated(&self) -> bool {
        let (cluster, now) = (self.cluster(), self.context.io.now());
        let (contacts, links) = (cluster.lease_state.contacts.borrow(), cluster.links.borrow());
        let in_contact = |link: &Rc<Link>| link.peer().is_some_and(|peer| contacts.is_in_contact(now, peer));
        !contacts.has_controller(now)
            && !links.is_empty()
            && !links.values().any(in_contact)
            && cluster.leader_links.borrow().is_empty()
    }

    /// Returns true if partition leaders are likely to change soon, which holds in any of these cases:
    ///
    /// - Another broker disconnected less than `within` ago and is not fenced yet.
    /// - Another broker's session is about to expire.
    /// - This broker has lost contact with the controller, so it may have missed a change.
    ///
    /// Polled by `crate::node::Core::wait_for_failover`.
    pub fn expects_failover(&self, image: &MetadataImage, within: Duration) -> bool {
        let (cluster, now) = (self.cluster(), self.context.io.now());
        let mut lost = cluster.lost.borrow_mut();
        lost.retain(|broker, (incarnation, at)| {
            now.since(*at) < within && image.incarnation(*broker) == Some(*incarnation) && !image.is_fenced(*broker)
        });
        // The controller measures the lease from the broker's last heartbeat, which may be up to one interval before or
        // after its last keep-alive.
        let margin = (within + cluster.timing.heartbeat).min(cluster.timing.lease / 3);
        let is_losing = |peer: BrokerIncarnation| {
            !image.is_fenced(peer.broker) && cluster.lease_state.contacts.borrow().is_near_expiry(now, peer, margin)
        };
        // A broker that resumes after a pause may have newer metadata waiting unread in its sockets.
        let may_be_behind = !cluster.lease_state.contacts.borrow().has_controller(now);
        may_be_behind
            || !lost.is_empty()
            || cluster.links.borrow().values().filter_map(|link| link.peer()).any(is_losing)
    }

    /// Returns the broker id and shard index of a partition's leader. Partitions with the same result can share one
    /// request.
    pub(in crate::shard) fn leader_shard(&self, image: &MetadataImage, id: PartitionId) -> (i32, usize) {
        let Some(state) = image.partition(id.topic_id, id.partition) else { return (NO_LEADER, 0) };
        let other = image.brokers.get(&state.leader).filter(|broker| broker.id != self.context.settings.node_id);
        let shards = other.map_or(self.context.shards, |broker| broker.shards as usize);
        (state.leader, state.shard_on(state.leader, shards))
    }

    /// Sends a request to the shard that leads a partition, on this or another broker. The receiver yields no reply if
    /// there is no leader or the connection is lost; the request may still have been executed.
    pub fn send_to_leader(self: &Rc<Shard>, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        let (leader, shard) = self.leader_shard(&self.context.image(), id);
        match self.cluster.is_none() || leader == self.context.settings.node_id {
            true => self.send_request(shard, request),
            false => self.send_to_broker(leader, id, request),
        }
    }

    /// Sends a request to the shard of another broker that owns partition `id`.
    pub(crate) fn send_to_broker(
        self: &Rc<Shard>,
        broker: i32,
        id: PartitionId,
        request: Request,
    ) -> local::Receiver<Reply> {
        let (sender, receiver) = local::oneshot();
        let image = self.context.image();
        let state = image.partition(id.topic_id, id.partition);
        if let Some(link) = state.and_then(|state| self.link_for(&image, broker, state)) {
            if !link.is_up.get() {
                // Any version that the handshake can select is at least the finalized one.
                link.outbox.set_version(features::version(&image));
            }
            link.last_correlation_id.update(|number| number + 1);
            link.in_flight.borrow_mut().insert(link.last_correlation_id.get(), sender);
            link.outbox
                .push(self.cluster().own, &Frame::Request(link.last_correlation_id.get(), RpcRequest::of(request)));
        }
        receiver
    }

    async fn run_link(self: Rc<Shard>, link: Rc<Link>) {
        let mut next_warning = self.context.io.now() + UNREACHABLE_WARNING_DELAY;
        loop {
            let (seen, began) = (link.retargeted.generation(), self.context.io.now());
            let Some(target) = link.target.borrow().clone() else { return drop(link.in_flight.take()) };
            let retargeted = || async {
                link.retargeted.notified_since(seen).await;
                Ok(())
            };
            let ended = or(retargeted(), self.run_connection(&link, &target)).await;
            tracing::debug!(broker = link.broker, shard = link.shard, ?ended, "outgoing replication connection closed");
            if link.is_up.replace(false) {
                self.cluster().lost.borrow_mut().insert(link.broker, (target.incarnation, self.context.io.now()));
            }
            let in_contact = self.cluster().lease_state.contacts.borrow().is_in_contact(
                self.context.io.now(),
                BrokerIncarnation { broker: link.broker, incarnation: target.incarnation },
            );
            if in_contact || self.context.image().is_fenced(link.broker) {
                next_warning = next_warning.max(self.context.io.now() + UNREACHABLE_WARNING_DELAY);
            } else if let Some(error) = ended.err().filter(|_| self.context.io.now() >= next_warning) {
                let (now, broker, address) = (self.context.io.now(), link.broker, &target.address);
                next_warning = now + WARNING_INTERVAL;
                if self.context.node_events.claim_warning(NodeWarning::BrokerUnreachable(broker), now) {
                    tracing::warn!(
                        "cannot reach broker {broker} at {address} ({error}) although the controller considers that \
                         broker alive; check that broker's --cluster-advertise"
                    );
                }
            }
            link.outbox.clear();
            link.in_flight.take();
            // A node can have thousands of links to a broker that is down. Its next registration ends this wait.
            let is_down = || self.context.image().is_fenced(link.broker);
            let delay = async {
                self.context.io.sleep_until(began + RECONNECT_DELAY).await;
                while is_down() && self.context.io.now() < began + FENCED_RECONNECT_DELAY {
                    self.context.io.sleep(RECONNECT_DELAY).await;
                }
            };
            or(async { drop(retargeted().await) }, delay).await;
        }
    }

    async fn run_connection(self: &Rc<Shard>, link: &Rc<Link>, target: &Target) -> io::Result<()> {
        let own = self.cluster().greeting(&self.context);
        let route = Route {
            from: self.context.number as u32,
            from_shards: self.context.shards as u32,
            to: link.shard as u32,
            to_shards: target.shards,
        };
        let opening = Preamble { to: link.broker, channel: Channel::Shards(route) };
        let (stream, peer) =
            connection::open(&self.context.io, &self.cluster().trust, &target.address, own, opening).await?;
        link.outbox.set_version(own.negotiate(&peer)?);
        let send = async {
            self.probe_all(link).await;
            or(self.send_from_memory(link), or(self.send_from_segments(link), self.send_throttled(link))).await
        };
        let read = self.read_responses(link, &stream.0, target.incarnation);
        or(read, or(send, link.outbox.write_to(&self.context.io, &stream.0, || own))).await
    }

    /// Marks `link` as connected, and asks the follower where its log ends for each partition replicated over it. This
    /// is needed because batches sent on the previous connection may have been lost.
    async fn probe_all(&self, link: &Rc<Link>) {
        assert!(!link.is_up.get(), "a link must have at most one connection");
        link.is_up.set(true);
        let uses_link = |it: &super::Replicated| it.followers.iter().any(|follower| Rc::ptr_eq(&follower.link, link));
        let ids: Vec<PartitionId> = {
            let partitions = self.context.partitions.borrow();
            partitions
                .iter()
                .filter(|(_, it)| it.replicated.as_deref().is_some_and(uses_link))
                .map(|(id, _)| *id)
                .collect()
        };
        let probe = |id| {
            self.with_replica(id, |it, log| it.replica.on_link_broken(link.broker, log));
            link.due.push(id);
        };
        YieldBudget::new(&self.context.io).map(ids, probe).await;
    }

    async fn read_responses(&self, link: &Link, stream: &Stream, incarnation: Uuid) -> io::Result<()> {
        let (cluster, yield_budget) = (self.cluster(), YieldBudget::new(&self.context.io));
        let max_bytes = |from: Sender| (from.incarnation == incarnation).then_some(MAX_FRAME_BYTES);
        let mut reader = FrameReader::new(&self.context.io, stream);
        loop {
            let (from, frame, _) = reader.read(max_bytes).await?;
            match frame {
                Frame::Replication(Message::Responses(responses)) => {
                    yield_budget
                        .map(responses, |(id, response)| {
                            self.handle_follower_response(link, incarnation_of(from), id, &response)
                        })
                        .await;
                    self.store.log_start_advanced.notify();
                }
                Frame::Replication(Message::KeepAlive) => {
                    cluster
                        .lease_state
                        .contacts
                        .borrow_mut()
                        .on_keep_alive(self.context.io.now(), incarnation_of(from));
                }
                Frame::Response(number, rpc_response) => {
                    let reply_to = link.in_flight.borrow_mut().remove(&number);
                    reply_to
                        .zip(rpc_response)
                        .into_iter()
                        .for_each(|(to, rpc_response)| to.send(rpc_response.into_reply()));
                }
                Frame::Replication(Message::Appends(_)) | Frame::Request(..) => return Err(wrong_direction()),
            }
        }
    }
}

/// Incoming connections.
impl Shard {
    /// Serves a connection opened by a shard of another broker until it closes.
    pub fn serve_leader_link(self: Rc<Shard>, peer: ShardPeer, stream: Stream) -> LocalFuture<'static, ()> {
        Box::pin(async move {
            let ShardPeer { sender: from, route, version } = peer;
            let (cluster, stream, key) = (self.cluster(), ShutdownOnDrop(stream), (from.node_id, route.from as usize));
            let (no_wait_until, is_replaced, outbox, responses, notify) = Default::default();
            let stats = self.context.io.stats().replication.peer(from.node_id);
            let leader_link =
                Rc::new(LeaderLink { from, route, stats, no_wait_until, is_replaced, outbox, responses, notify });
            cluster
                .leader_links
                .borrow_mut()
                .insert(key, leader_link.clone())
                .into_iter()
                .for_each(|older| older.close());
            leader_link.outbox.set_version(version);
            let write = leader_link.outbox.write_to(&self.context.io, &stream.0, || cluster.greeting(&self.context));
            let ended =
                or(self.send_responses(&leader_link), or(self.read_leader_link(&leader_link, &stream.0), write)).await;
            tracing::debug!(
                broker = from.node_id,
                shard = route.from,
                ?ended,
                "incoming replication connection closed"
            );
            if !leader_link.is_replaced.get() {
                cluster.lost.borrow_mut().insert(from.node_id, (from.incarnation, self.context.io.now()));
            }
            leader_link.close();
            cluster.leader_links.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &leader_link));
        })
    }

    /// Sends this follower's queued responses and periodic keep-alives to the leader.
    ///
    /// Queued responses always go first, because one may tell the leader that it has been replaced. A keep-alive that
    /// arrived earlier would wrongly confirm its leadership.
    async fn send_responses(&self, leader_link: &LeaderLink) -> io::Result<()> {
        let (cluster, push) =
            (self.cluster(), |message| leader_link.outbox.push(self.cluster().own, &Frame::Replication(message)));
        let flush = || {
            if !leader_link.responses.borrow().is_empty() {
                push(Message::Responses(leader_link.responses.take()));
            }
        };
        let respond = async {
            loop {
                let has_work = || leader_link.is_replaced.get() || !leader_link.responses.borrow().is_empty();
                leader_link.notify.wait_until(|| has_work().then_some(())).await;
                if leader_link.is_replaced.get() {
                    return Ok(());
                }
                flush();
            }
        };
        let keep_alive = async {
            loop {
                leader_link.outbox.wait_until_below(MAX_UNSENT_RESPONSE_BYTES).await;
                flush();
                push(Message::KeepAlive);
                self.context.io.sleep_aligned(cluster.timing.heartbeat).await;
            }
        };
        or(respond, keep_alive).await
    }

    /// Counts a frame of `bytes` from a leader while it is received and appended. An oversized frame waits for a
    /// permit, which also covers the journal's copy.
    ///
    /// # Errors
    /// If the permit is not granted in time. The leader sends the frame's batches again on the next connection.
    async fn reserve_frame(&self, leader: i32, bytes: usize) -> io::Result<(Reservation, Option<Permit>)> {
        let budget = &self.context.memory_budget;
        let mut reservation = budget.empty_reservation(memory::Class::Connections);
        if bytes <= budget.oversized_bytes() {
            reservation.force_resize(bytes);
            return Ok((reservation, None));
        }
        let io = &self.context.io;
        // Of two nodes that wait for each other, only one should close its connection.
        let wait = MAX_REPLICATION_MEMORY_WAIT * (50 + (io.random_u64() % 51) as u32) / 100;
        let timeout = async {
            io.sleep(wait).await;
            None
        };
        let mut claim = budget.allowance().acquire_to_receive(2 * bytes);
        if let Some(permit) = or(async { Some((&mut claim).await) }, timeout).await {
            return Ok((reservation, Some(permit)));
        }
        if claim.is_granted() {
            return Ok((reservation, Some(claim.await)));
        }
        tracing::warn!(
            leader,
            bytes,
            "this follower has no memory for a very large batch now, so it closes the replication connection and the \
             leader sends the batch again; raise --memory if this is frequent"
        );
        Err(io::ErrorKind::OutOfMemory.into())
    }

    async fn read_leader_link(self: &Rc<Shard>, leader_link: &Rc<LeaderLink>, stream: &Stream) -> io::Result<()> {
        let yield_budget = YieldBudget::new(&self.context.io);
        let max_bytes = |from: Sender| (from == leader_link.from).then_some(MAX_FRAME_BYTES);
        let mut reader = FrameReader::new(&self.context.io, stream);
        let lane = self.cluster().receive_lane(leader_link.broker(), leader_link.route);
        // An oversized frame waits for a permit instead.
        let limited_bytes = MIN_LIMITED_FRAME_BYTES..=self.context.memory_budget.oversized_bytes();
        loop {
            leader_link.outbox.wait_until_below(MAX_UNSENT_RESPONSE_BYTES).await;
            let header = reader.read_accepted_header(max_bytes).await?;
            if header.body_bytes == 0 {
                continue;
            }
            let _turn = if limited_bytes.contains(&header.body_bytes) { Some(lane.lock().await) } else { None };
            let _memory = self.reserve_frame(leader_link.broker(), header.body_bytes).await?;
            match reader.read_message(&header).await? {
                Frame::Replication(Message::Appends(appends)) => {
                    for (id, (append, chunks)) in appends {
                        self.handle_append(leader_link, id, &append, &chunks, &yield_budget).await;
                    }
                }
                Frame::Request(number, rpc) => {
                    let request = rpc.into_request(&self.context.image());
                    let (reply, own, leader_link) = (
                        request.map(|it| self.send_request(self.context.number, it)),
                        self.cluster().own,
                        leader_link.clone(),
                    );
                    self.context.io.spawn(Class::Foreground, async move {
                        let reply = if let Some(reply) = reply { reply.await } else { None };
                        leader_link.outbox.push(own, &Frame::Response(number, reply.map(RpcResponse::of)));
                    });
                }
                Frame::Replication(Message::Responses(_) | Message::KeepAlive) | Frame::Response(..) => {
                    return Err(wrong_direction());
                }
            }
        }
    }
}

fn wrong_direction() -> io::Error {
    io::Error::other("received a replication message that is only valid in the opposite direction")
}

#[cfg(test)]
mod tests {
    #[test]
    fn frames_match_the_golden_files() {
        engine_runtime::link::samples::check_golden::<super::Frame>("shard-messages");
    }
}
