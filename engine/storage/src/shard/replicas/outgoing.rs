//! The connections that this shard opens, to send appends and inter-broker requests.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::partitions::PartitionState;
use engine_metadata::{MetadataImage, features};
use engine_replication::BrokerIncarnation;
use engine_replication::message::Message;
use engine_runtime::io::{Class, Stream, WarningThrottle, YieldBudget, local};
use engine_runtime::link::connection::{self, Channel, MAX_FRAME_BYTES, Preamble, RECONNECT_DELAY, Route};
use engine_runtime::link::frame::Sender;
use engine_runtime::link::reader::FrameReader;
use engine_runtime::link::trust::Trust;
use futures_lite::future::or;
use wire::protocol::Uuid;

use super::config::ReplicationConfig;
use super::dependencies::Dependencies;
use super::dialer::{Priority, Turn};
use super::leader::LogSender;
use super::link_table::LinkTable;
use super::liveness::Liveness;
use super::rpc::{Frame, RpcRequest, RpcResponse, wrong_direction};
use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::context::node_events::NodeWarning;
use crate::shard::disk::LogStore;
use crate::shard::message::{Reply, Request};
use crate::shard::partition::link::{Link, Target, incarnation_of};
use crate::shard::partition::replica_state::lease::LeaseState;

/// How long a live broker must be unreachable before a warning is logged. The warning repeats every `WARNING_INTERVAL`.
const UNREACHABLE_WARNING_DELAY: Duration = Duration::from_secs(10);
const WARNING_INTERVAL: Duration = Duration::from_mins(1);

/// Creates the outgoing links, and keeps each connected with a task of its own.
pub(super) struct LinkConnector {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    config: ReplicationConfig,
    trust: Trust,
    lease: Rc<LeaseState>,
    links: Rc<LinkTable>,
    liveness: Rc<Liveness>,
    sender: LogSender,
}

impl LinkConnector {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        config: ReplicationConfig,
        trust: Trust,
        lease: &Rc<LeaseState>,
        links: &Rc<LinkTable>,
        liveness: &Rc<Liveness>,
        sender: LogSender,
    ) -> LinkConnector {
        LinkConnector {
            context: dependencies.context.clone(),
            store: dependencies.store.clone(),
            config,
            trust,
            lease: lease.clone(),
            links: links.clone(),
            liveness: liveness.clone(),
            sender,
        }
    }

    /// Returns the link to the shard of `broker` that owns the partition, creating it if needed. Returns `None` if the
    /// broker is not registered.
    pub(super) fn link_for(
        self: &Rc<Self>,
        image: &MetadataImage,
        broker: i32,
        state: &PartitionState,
    ) -> Option<Rc<Link>> {
        let known = image.brokers.get(&broker)?;
        let shard = state.shard_on(broker, known.shards as usize);
        if let Some(link) = self.links.outgoing(broker, shard) {
            return Some(link);
        }
        let target = Target::of(known, shard)?;
        let link = Rc::new(Link::new(broker, shard, target, self.context.io.stats().replication.peer(broker)));
        self.links.add_outgoing(&link);
        self.context.io.spawn(Class::Replication, self.clone().run_link(link.clone()));
        Some(link)
    }

    /// Sends a request to the shard of another broker that owns partition `id`.
    pub(super) fn send_to_broker(
        self: &Rc<Self>,
        broker: i32,
        id: PartitionId,
        request: Request,
    ) -> local::Receiver<Reply> {
        let (sender, receiver) = local::oneshot();
        let image = self.context.image();
        let state = image.partition(id.topic_id, id.partition);
        if let Some(link) = state.and_then(|state| self.link_for(&image, broker, state)) {
            if !link.is_up() {
                // Any version that the handshake can select is at least the finalized one.
                link.outbox.set_version(features::version(&image));
            }
            let correlation_id = link.begin_request(sender);
            link.outbox.push(self.config.own, &Frame::Request(correlation_id, RpcRequest::of(request)));
        }
        receiver
    }

    async fn run_link(self: Rc<Self>, link: Rc<Link>) {
        let warnings = WarningThrottle::new(WARNING_INTERVAL);
        warnings.postpone(self.context.io.now() + UNREACHABLE_WARNING_DELAY);
        loop {
            let seen = link.retargeted.generation();
            let began = self.context.io.now();
            let Some(target) = link.target() else { return link.fail_requests() };
            let retargeted = async {
                link.retargeted.notified_since(seen).await;
                Ok(())
            };
            let ended = or(retargeted, self.dial(&link, &target)).await;
            tracing::debug!(broker = link.broker, shard = link.shard, ?ended, "outgoing replication connection closed");
            let peer = BrokerIncarnation { broker: link.broker, incarnation: target.incarnation };
            if link.mark_down() {
                self.liveness.on_connection_lost(peer);
            }
            let now = self.context.io.now();
            let in_contact = self.lease.contacts().is_in_contact(now, peer);
            if in_contact || self.context.image().is_fenced(link.broker) {
                warnings.postpone(now + UNREACHABLE_WARNING_DELAY);
            } else if let Some(error) = ended.err().filter(|_| warnings.admit(now).is_some()) {
                let broker = link.broker;
                let address = &target.address;
                if self.context.node_events.claim_warning(NodeWarning::BrokerUnreachable(broker), now) {
                    tracing::warn!(
                        "cannot reach broker {broker} at {address} ({error}) although the controller considers that \
                         broker alive; check that broker's --cluster-advertise"
                    );
                }
            }
            link.outbox.clear();
            link.fail_requests();
            self.context.io.timeout_at(began + RECONNECT_DELAY, link.retargeted.notified_since(seen)).await;
        }
    }

    /// Waits for the link's turn, connects, and serves the connection until it fails.
    async fn dial(&self, link: &Link, target: &Target) -> io::Result<()> {
        let turn = self.wait_for_turn(link).await;
        let has_response = Cell::new(false);
        let ended = self.run_connection(link, target, turn, &has_response).await;
        if !has_response.get() {
            self.links.dialer.on_failure(link.broker, self.context.io.now());
        }
        ended
    }

    /// Waits until the link may connect. While the broker is unreachable, the link's requests fail in the meantime, so
    /// that their callers can retry elsewhere.
    async fn wait_for_turn(&self, link: &Link) -> Turn<'_> {
        let io = &self.context.io;
        let dialer = &self.links.dialer;
        let awaited = async {
            link.wait_until_awaited().await;
            None
        };
        if let Some(turn) =
            or(awaited, async { Some(dialer.wait_for_turn(io, link.broker, Priority::Idle).await) }).await
        {
            return turn;
        }
        let fail_requests = async {
            loop {
                io.sleep(RECONNECT_DELAY).await;
                if dialer.is_unreachable(link.broker) {
                    link.outbox.clear();
                    link.fail_requests();
                }
            }
        };
        or(dialer.wait_for_turn(io, link.broker, Priority::Awaited), fail_requests).await
    }

    async fn run_connection(
        &self,
        link: &Link,
        target: &Target,
        turn: Turn<'_>,
        has_response: &Cell<bool>,
    ) -> io::Result<()> {
        let own = self.config.greeting(&self.context);
        let route = Route {
            from: self.context.number as u32,
            from_shards: self.context.shards as u32,
            to: link.shard as u32,
            to_shards: target.shards,
        };
        let opening = Preamble { to: link.broker, channel: Channel::Shards(route) };
        let (stream, peer) = connection::open(&self.context.io, &self.trust, &target.address, own, opening).await?;
        drop(turn);
        link.outbox.set_version(own.negotiate(&peer)?);
        let send = async {
            link.mark_up();
            self.sender.send_to_followers(link).await
        };
        let read = self.read_responses(link, &stream.0, target.incarnation, has_response);
        or(read, or(send, link.outbox.write_to(&self.context.io, &stream.0, || own))).await
    }

    async fn read_responses(
        &self,
        link: &Link,
        stream: &Stream,
        incarnation: Uuid,
        has_response: &Cell<bool>,
    ) -> io::Result<()> {
        let yield_budget = YieldBudget::new(&self.context.io);
        let max_bytes = |from: Sender| (from.incarnation == incarnation).then_some(MAX_FRAME_BYTES);
        let mut reader = FrameReader::new(&self.context.io, stream);
        loop {
            let (from, frame, _) = reader.read(max_bytes).await?;
            if !has_response.replace(true) {
                self.links.dialer.on_contact(link.broker);
            }
            match frame {
                Frame::Replication(Message::Responses(responses)) => {
                    yield_budget
                        .map(responses, |(id, response)| {
                            self.sender.handle_follower_response(link, incarnation_of(from), id, &response)
                        })
                        .await;
                    self.store.log_start_advanced.notify();
                }
                Frame::Replication(Message::KeepAlive) => self.lease.on_keep_alive(incarnation_of(from)),
                Frame::CopyingBacklog => {
                    // The follower repeats this with each keep-alive.
                    link.copies_backlog_until.set(self.context.io.now() + self.config.timing.heartbeat * 3 / 2);
                }
                Frame::Response(number, response) => link.finish_request(number, response.map(RpcResponse::into_reply)),
                Frame::Replication(Message::Appends(_)) | Frame::Request(..) => return Err(wrong_direction()),
            }
        }
    }
}
