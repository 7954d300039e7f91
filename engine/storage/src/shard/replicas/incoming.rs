//! The connections that other brokers open to this shard, to send appends and inter-broker requests.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;

use engine_replication::message::Message;
use engine_runtime::io::{Class, Instant, Stream, YieldBudget};
use engine_runtime::limits::MAX_REPLICATION_MEMORY_WAIT;
use engine_runtime::link::connection::{MAX_FRAME_BYTES, ShardPeer, ShutdownOnDrop};
use engine_runtime::link::frame::Sender;
use engine_runtime::link::reader::FrameReader;
use engine_runtime::memory::{self, Permit, Reservation};
use futures_lite::future::or;

use super::config::{ReplicationConfig, TICK};
use super::dependencies::Dependencies;
use super::follower::LogReceiver;
use super::link_table::LinkTable;
use super::liveness::Liveness;
use super::receive_window::ReceiveWindow;
use super::rpc::{Frame, RpcResponse, wrong_direction};
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::partition::link::{LeaderLink, incarnation_of};

/// Maximum bytes of responses that a follower may have waiting to be sent to its leader. At the limit, the follower
/// applies backpressure: it stops reading the batches that the leader pushes, and queues no more keep-alives.
const MAX_UNSENT_RESPONSE_BYTES: usize = 1 << 20;
/// The size from which a frame waits for the [`ReceiveWindow`] of its broker.
const MIN_LIMITED_FRAME_BYTES: usize = 16 << 10;
/// The largest size of that window, however many links the broker has to the shard.
const MAX_WINDOW_BYTES: usize = 8 << 20;

/// Reads the frames of the incoming links, limits their memory, and sends the responses.
pub(super) struct LinkServer {
    context: Rc<ShardContext>,
    router: Upcall<dyn RequestRouter>,
    config: ReplicationConfig,
    links: Rc<LinkTable>,
    liveness: Rc<Liveness>,
    receiver: LogReceiver,
    /// By broker id.
    windows: RefCell<BTreeMap<i32, Rc<ReceiveWindow>>>,
}

impl LinkServer {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        config: ReplicationConfig,
        links: &Rc<LinkTable>,
        liveness: &Rc<Liveness>,
        receiver: LogReceiver,
    ) -> LinkServer {
        LinkServer {
            context: dependencies.context.clone(),
            router: dependencies.router.clone(),
            config,
            links: links.clone(),
            liveness: liveness.clone(),
            receiver,
            windows: RefCell::default(),
        }
    }

    /// Serves a connection opened by a shard of another broker until it closes.
    pub(super) async fn serve(self: Rc<Self>, peer: ShardPeer, stream: Stream) {
        let ShardPeer { sender: from, route, version } = peer;
        let stream = ShutdownOnDrop(stream);
        let leader_link = Rc::new(LeaderLink::new(from, route, self.context.io.stats().replication.peer(from.node_id)));
        self.links.add_incoming(&leader_link);
        leader_link.outbox.set_version(version);
        let write = leader_link.outbox.write_to(&self.context.io, &stream.0, || self.config.greeting(&self.context));
        let ended =
            or(self.send_responses(&leader_link), or(self.read_leader_link(&leader_link, &stream.0), write)).await;
        tracing::debug!(broker = from.node_id, shard = route.from, ?ended, "incoming replication connection closed");
        if !leader_link.is_closed() {
            self.liveness.on_connection_lost(incarnation_of(from));
        }
        self.links.remove_incoming(&leader_link);
    }

    /// Sends this follower's queued responses and periodic keep-alives to the leader.
    ///
    /// Queued responses always go first, because one may tell the leader that it has been replaced. A keep-alive that
    /// arrived earlier would wrongly confirm its leadership.
    async fn send_responses(&self, leader_link: &LeaderLink) -> io::Result<()> {
        let push = |message| leader_link.outbox.push(self.config.own, &Frame::Replication(message));
        let notified_at = Cell::new(Instant::default());
        let flush = || {
            let now = self.context.io.coarse_now();
            if self.links.catch_ups.is_receiving(now) && now.since(notified_at.get()) >= TICK {
                notified_at.set(now);
                leader_link.outbox.push(self.config.own, &Frame::CopyingBacklog);
            }
            if let Some(responses) = leader_link.take_responses() {
                push(Message::Responses(responses));
            }
        };
        let respond = async {
            loop {
                leader_link.wait_for_responses().await;
                if leader_link.is_closed() {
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
                self.context.io.sleep_aligned(self.config.timing.heartbeat).await;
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
        let mut claim = budget.allowance().acquire_to_receive(2 * bytes);
        if let Some(permit) = io.timeout(wait, &mut claim).await {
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

    async fn read_leader_link(&self, leader_link: &Rc<LeaderLink>, stream: &Stream) -> io::Result<()> {
        let yield_budget = YieldBudget::new(&self.context.io);
        let max_bytes = |from: Sender| (from == leader_link.from).then_some(MAX_FRAME_BYTES);
        let mut reader = FrameReader::new(&self.context.io, stream);
        let window = self.windows.borrow_mut().entry(leader_link.broker()).or_default().clone();
        let window_bytes = self.context.memory_budget.oversized_bytes().min(MAX_WINDOW_BYTES);
        // An oversized frame waits for a permit instead.
        let limited_bytes = MIN_LIMITED_FRAME_BYTES..=self.context.memory_budget.oversized_bytes();
        loop {
            leader_link.outbox.wait_until_below(MAX_UNSENT_RESPONSE_BYTES).await;
            let header = reader.read_accepted_header(max_bytes).await?;
            if header.body_bytes == 0 {
                continue;
            }
            let _admission = match limited_bytes.contains(&header.body_bytes) {
                true => Some(window.admit(header.body_bytes, window_bytes).await),
                false => None,
            };
            let _memory = self.reserve_frame(leader_link.broker(), header.body_bytes).await?;
            match reader.read_message(&header).await? {
                Frame::Replication(Message::Appends(appends)) => {
                    for (id, (append, chunks)) in appends {
                        if append.is_backlog {
                            self.links.catch_ups.on_received(self.context.io.coarse_now());
                        }
                        self.receiver.handle_append(leader_link, id, &append, &chunks, &yield_budget).await;
                    }
                }
                Frame::Request(number, rpc) => {
                    let request = rpc.into_request(&self.context.image());
                    let reply = request.map(|it| self.router.get().route_to_shard(self.context.number, it));
                    let own = self.config.own;
                    let leader_link = leader_link.clone();
                    self.context.io.spawn(Class::Foreground, async move {
                        let reply = if let Some(reply) = reply { reply.await } else { None };
                        leader_link.outbox.push(own, &Frame::Response(number, reply.map(RpcResponse::of)));
                    });
                }
                Frame::Replication(Message::Responses(_) | Message::KeepAlive)
                | Frame::Response(..)
                | Frame::CopyingBacklog => {
                    return Err(wrong_direction());
                }
            }
        }
    }
}
