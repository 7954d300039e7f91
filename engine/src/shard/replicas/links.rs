//! Connections between this shard and the shards of other brokers.
//!
//! A shard opens a [`Link`] to each remote shard to which it sends appends (as a leader) or inter-broker requests. The
//! accepting end is a [`LeaderLink`], which carries the responses back. If all brokers have the same core count, each
//! shard has one link per broker. A slow core applies TCP backpressure to its own connections only.
//!
//! Invariant: once a newer connection exists between two shards, nothing more is accepted from the older one.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;

use super::rpc::{Question, Verdict};
use super::{Cluster, process_of};
use crate::io::local::{self, Bell, Line};
use crate::io::{Class, Instant, Pace, RateLimiter, Stream};
use crate::link::connection::{self, CONNECT_PAUSE, Channel, FRAME_BYTES, Opening, Outbox, Route};
use crate::link::field::variants;
use crate::link::frame::Sender;
use crate::log::PartitionId;
use crate::metadata::MetadataImage;
use crate::metadata::brokers::Broker;
use crate::metadata::partitions::NO_LEADER;
use crate::protocol::Uuid;
use crate::replication::Process;
use crate::replication::message::{Answer, Message};
use crate::shard::Shard;
use crate::shard::message::{Reply, Request, owner};
use crate::stats::PeerStats;

/// A follower stops reading appends and sending keep-alives while this many bytes of its responses are unsent.
const UNSENT_ANSWER_BYTES: usize = 1 << 20;
/// How long a live broker must be unreachable before a warning is logged. The warning repeats every `WARNING_INTERVAL`.
const UNREACHED: Duration = Duration::from_secs(10);
const WARNING_PAUSE: Duration = Duration::from_mins(1);

/// The body of a message between shards of different brokers.
pub(super) enum Frame {
    Replication(Message),
    /// An inter-broker request, with a correlation id that the response echoes.
    Question(u64, Question),
    Verdict(u64, Option<Verdict>),
}
variants!(Frame { 1 => Replication(message), 2 => Question(number, question), 3 => Verdict(number, verdict) });

/// FIFO queue of partitions, without duplicates.
#[derive(Default)]
pub(super) struct Turns {
    order: RefCell<VecDeque<PartitionId>>,
    all: RefCell<BTreeSet<PartitionId>>,
    bell: Bell,
}

impl Turns {
    pub(super) fn push(&self, id: PartitionId) {
        if self.all.borrow_mut().insert(id) {
            self.order.borrow_mut().push_back(id);
            self.bell.ring();
        }
    }

    pub(super) fn pop(&self) -> Option<PartitionId> {
        self.all.borrow_mut().take(&self.order.borrow_mut().pop_front()?)
    }

    pub(super) async fn any(&self) {
        self.bell.until(|| (!self.order.borrow().is_empty()).then_some(())).await;
    }
}

/// An outgoing connection to a shard of another broker. Reconnects automatically.
pub(super) struct Link {
    pub broker: i32,
    shard: usize,
    /// The broker to connect to. `None` once the remote shard no longer exists.
    target: RefCell<Option<Target>>,
    retargeted: Bell,
    is_up: Cell<bool>,
    pub outbox: Outbox,
    /// Orders the tasks that wait for capacity in the outbox.
    senders: Line,
    pub stats: Arc<PeerStats>,
    /// Leader partitions that may have something to send from memory. The next field holds those that must read from
    /// segments.
    pub due: Turns,
    pub behind: Turns,
    /// Rate limiter for the remote broker's `follower.replication.throttled.rate`.
    pub throttled: Cell<RateLimiter>,
    asked: RefCell<BTreeMap<u64, local::Sender<Reply>>>,
    last_number: Cell<u64>,
}

/// The registered incarnation, address and shard count of a remote broker.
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
    fn process(&self) -> Option<Process> {
        self.target.borrow().as_ref().map(|target| Process { broker: self.broker, incarnation: target.incarnation })
    }

    /// Waits until fewer than `bytes` are queued for sending. Waiters are served in FIFO order, so that new produce
    /// traffic cannot starve followers that are catching up.
    pub(super) async fn room(&self, bytes: usize) {
        let _turn = self.senders.turn().await;
        self.outbox.below(bytes).await;
    }

    /// Queues a partition for sending. Does nothing while disconnected, because a new connection probes all partitions.
    pub(super) fn note_due(&self, id: PartitionId) {
        if self.is_up.get() {
            self.due.push(id);
        }
    }
}

/// An incoming connection from a shard of another broker, which sends appends and inter-broker requests.
pub(super) struct Upstream {
    from: Sender,
    route: Route,
    pub stats: Arc<PeerStats>,
    /// Until this time, appends that find no space are rejected instead of waiting. Set after a wait times out, because
    /// a waiting append blocks the whole connection.
    pub hurries_until: Cell<Instant>,
    is_replaced: Cell<bool>,
    outbox: Outbox,
    answers: RefCell<Vec<(PartitionId, Answer)>>,
    bell: Bell,
}

impl Upstream {
    pub(super) fn broker(&self) -> i32 {
        self.from.node_id
    }

    /// Queues a response, to be sent in one frame with any others queued before the next yield. Dropped if the
    /// connection is closed.
    pub(super) fn answer(&self, id: PartitionId, answer: Answer) {
        if !self.is_replaced.get() {
            self.answers.borrow_mut().push((id, answer));
            self.bell.ring();
        }
    }

    fn end(&self) {
        self.is_replaced.set(true);
        self.bell.ring();
    }
}

impl Cluster {
    /// Notifies the `former` leader of a partition that a newer leader epoch exists.
    pub(super) fn fence(&self, former: i32, id: PartitionId, answer: Answer) {
        let upstreams = self.upstreams.borrow();
        let mut of_former = upstreams.range((former, 0)..=(former, usize::MAX)).map(|(_, upstream)| upstream);
        if let Some(upstream) = of_former.find(|it| owner(id, it.route.from_shards as usize) == it.route.from as usize)
        {
            upstream.answer(id, answer);
        }
    }
}

/// Outgoing connections.
impl Shard {
    /// Returns the link to the shard of `broker` that owns the partition, creating it if needed. Returns `None` if the
    /// broker is not registered.
    pub(super) fn link_for(self: &Rc<Shard>, image: &MetadataImage, broker: i32, id: PartitionId) -> Option<Rc<Link>> {
        let known = image.brokers.get(&broker)?;
        let (shard, mut links) = (owner(id, known.shards as usize), self.cluster().links.borrow_mut());
        if let Some(link) = links.get(&(broker, shard)) {
            return Some(link.clone());
        }
        let link = Rc::new(Link {
            broker,
            shard,
            target: RefCell::new(Some(Target::of(known, shard)?)),
            retargeted: Bell::default(),
            is_up: Cell::new(false),
            outbox: Outbox::default(),
            senders: Line::default(),
            stats: self.context.io.stats().replication.peer(broker),
            due: Turns::default(),
            behind: Turns::default(),
            throttled: Cell::default(),
            asked: RefCell::default(),
            last_number: Cell::new(0),
        });
        links.insert((broker, shard), link.clone());
        self.context.io.spawn(Class::Replication, self.clone().keep_linked(link.clone()));
        Some(link)
    }

    /// Points all links at the broker incarnations in `image`. A link with outstanding requests to a fenced broker is
    /// reconnected, which fails them: that broker may never respond, and its partitions have new leaders.
    pub(in crate::shard) fn retarget_links(&self, image: &MetadataImage) {
        self.cluster().links.borrow_mut().retain(|(broker, shard), link| {
            let target = image.brokers.get(broker).and_then(|broker| Target::of(broker, *shard));
            let asks_in_vain = image.is_fenced(*broker) && !link.asked.borrow().is_empty();
            if link.target.replace(target.clone()) != target || asks_in_vain {
                link.retargeted.ring();
            }
            target.is_some()
        });
    }

    /// Returns true if this shard has lost contact with the controller and with all its peers; see
    /// [`crate::node::Core::is_isolated`].
    pub(crate) fn is_isolated(&self) -> bool {
        let (cluster, now) = (self.cluster(), self.context.io.now());
        let (contacts, links) = (cluster.presence.contacts.borrow(), cluster.links.borrow());
        let is_heard = |link: &Rc<Link>| link.process().is_some_and(|process| contacts.hears(now, process));
        !contacts.has_controller(now)
            && !links.is_empty()
            && !links.values().any(is_heard)
            && cluster.upstreams.borrow().is_empty()
    }

    /// Returns true if a leader change is likely soon, because contact with a broker or the controller is being lost;
    /// see [`crate::node::Core::after_failover`].
    pub(crate) fn expects_failover(&self, image: &MetadataImage, within: Duration) -> bool {
        let (cluster, now) = (self.cluster(), self.context.io.now());
        let mut lost = cluster.lost.borrow_mut();
        lost.retain(|broker, (incarnation, at)| {
            now.since(*at) < within && image.incarnation(*broker) == Some(*incarnation) && !image.is_fenced(*broker)
        });
        // The controller measures the lease from the broker's last heartbeat, which may be up to one interval before or
        // after its last keep-alive.
        let margin = (within + cluster.timing.heartbeat).min(cluster.timing.lease / 3);
        let is_losing = |process: Process| {
            !image.is_fenced(process.broker) && cluster.presence.contacts.borrow().is_losing(now, process, margin)
        };
        // A broker that resumes after a pause may have newer metadata waiting unread in its sockets.
        let may_be_behind = !cluster.presence.contacts.borrow().has_controller(now);
        may_be_behind
            || !lost.is_empty()
            || cluster.links.borrow().values().filter_map(|link| link.process()).any(is_losing)
    }

    /// Returns the broker id and shard index of a partition's leader. Partitions with the same result can share one
    /// request.
    pub(in crate::shard) fn place_of_leader(&self, image: &MetadataImage, id: PartitionId) -> (i32, usize) {
        let leader = image.partition(id.topic_id, id.partition).map_or(NO_LEADER, |state| state.leader);
        let other = image.brokers.get(&leader).filter(|broker| broker.id != self.context.settings.node_id);
        (leader, owner(id, other.map_or(self.context.shards, |broker| broker.shards as usize)))
    }

    /// Sends a request to the shard that leads a partition, on this or another broker. The receiver yields no reply if
    /// there is no leader or the connection is lost; the request may still have been executed.
    pub(crate) fn ask_leader(self: &Rc<Shard>, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        let leader = self.context.image().partition(id.topic_id, id.partition).map_or(NO_LEADER, |state| state.leader);
        match self.cluster.is_none() || leader == self.context.settings.node_id {
            true => self.ask(owner(id, self.context.shards), request),
            false => self.ask_broker(leader, id, request),
        }
    }

    /// Sends a request to the shard of another broker that owns partition `id`.
    pub(in crate::shard) fn ask_broker(
        self: &Rc<Shard>,
        broker: i32,
        id: PartitionId,
        request: Request,
    ) -> local::Receiver<Reply> {
        let (sender, receiver) = local::oneshot();
        if let Some(link) = self.link_for(&self.context.image(), broker, id) {
            link.last_number.update(|number| number + 1);
            link.asked.borrow_mut().insert(link.last_number.get(), sender);
            link.outbox.push(self.cluster().own, &Frame::Question(link.last_number.get(), Question::of(request)));
        }
        receiver
    }

    async fn keep_linked(self: Rc<Shard>, link: Rc<Link>) {
        let mut next_warning = self.context.io.now() + UNREACHED;
        loop {
            let (seen, began) = (link.retargeted.rings(), self.context.io.now());
            let Some(target) = link.target.borrow().clone() else { return drop(link.asked.take()) };
            let retargeted = || async {
                link.retargeted.rung_since(seen).await;
                Ok(())
            };
            let ended = or(retargeted(), self.use_link(&link, &target)).await;
            tracing::debug!(broker = link.broker, shard = link.shard, ?ended, "outgoing replication connection closed");
            if link.is_up.replace(false) {
                self.cluster().lost.borrow_mut().insert(link.broker, (target.incarnation, self.context.io.now()));
            }
            let is_heard = self
                .cluster()
                .presence
                .contacts
                .borrow()
                .hears(self.context.io.now(), Process { broker: link.broker, incarnation: target.incarnation });
            if is_heard || self.context.image().is_fenced(link.broker) {
                next_warning = next_warning.max(self.context.io.now() + UNREACHED);
            } else if let Some(error) = ended.err().filter(|_| self.context.io.now() >= next_warning) {
                next_warning = self.context.io.now() + WARNING_PAUSE;
                let (broker, address) = (link.broker, &target.address);
                tracing::warn!(
                    "cannot reach broker {broker} at {address} ({error}) although the controller considers \
                     it alive; check that broker's --cluster-advertise"
                );
            }
            link.outbox.clear();
            link.asked.take();
            or(async { drop(retargeted().await) }, self.context.io.sleep_until(began + CONNECT_PAUSE)).await;
        }
    }

    async fn use_link(self: &Rc<Shard>, link: &Rc<Link>, target: &Target) -> io::Result<()> {
        let own = self.cluster().own;
        let route = Route {
            from: self.context.number as u32,
            from_shards: self.context.shards as u32,
            to: link.shard as u32,
            to_shards: target.shards,
        };
        let opening = Opening { to: link.broker, channel: Channel::Shards(route) };
        let stream =
            Closing(connection::open(&self.context.io, &self.cluster().trust, &target.address, own, opening).await?);
        let send = async {
            self.probe_all(link).await;
            or(self.send_from_memory(link), self.send_from_segments(link)).await
        };
        let read = self.read_answers(link, &stream.0, target.incarnation);
        or(read, or(send, link.outbox.write_to(&self.context.io, &stream.0, || own))).await
    }

    /// Marks the link as connected and probes the follower's position for each partition on it, because appends in
    /// flight on the previous connection may have been lost.
    async fn probe_all(&self, link: &Rc<Link>) {
        assert!(!link.is_up.get(), "a link must have at most one connection");
        link.is_up.set(true);
        let goes_by_it = |it: &super::Replicated| it.followers.iter().any(|follower| Rc::ptr_eq(&follower.link, link));
        let ids: Vec<PartitionId> = {
            let partitions = self.context.partitions.borrow();
            partitions
                .iter()
                .filter(|(_, it)| it.replicated.as_deref().is_some_and(goes_by_it))
                .map(|(id, _)| *id)
                .collect()
        };
        let probe = |id| {
            self.with_replica(id, |it, log| it.replica.on_link_broken(link.broker, log));
            link.due.push(id);
        };
        Pace::new(&self.context.io).map(ids, probe).await;
    }

    async fn read_answers(&self, link: &Link, stream: &Stream, incarnation: Uuid) -> io::Result<()> {
        let (cluster, pace) = (self.cluster(), Pace::new(&self.context.io));
        let most_bytes = |from: Sender| (from.incarnation == incarnation).then_some(FRAME_BYTES);
        loop {
            let (from, frame, _) = connection::read(&self.context.io, stream, most_bytes).await?;
            match frame {
                Frame::Replication(Message::Answers(answers)) => {
                    pace.map(answers, |(id, answer)| self.take_answer(link, process_of(from), id, &answer)).await;
                    self.store.started.ring();
                }
                Frame::Replication(Message::KeepAlive) => {
                    cluster.presence.contacts.borrow_mut().on_keep_alive(self.context.io.now(), process_of(from));
                }
                Frame::Verdict(number, verdict) => {
                    let asked = link.asked.borrow_mut().remove(&number);
                    asked.zip(verdict).into_iter().for_each(|(to, verdict)| to.send(verdict.into_reply()));
                }
                Frame::Replication(Message::Appends(_)) | Frame::Question(..) => return Err(wrong_way()),
            }
        }
    }
}

/// Incoming connections.
impl Shard {
    /// Serves a connection opened by a shard of another broker until it closes.
    pub(crate) async fn serve_upstream(self: Rc<Shard>, from: Sender, route: Route, stream: Stream) {
        let (cluster, stream, key) = (self.cluster(), Closing(stream), (from.node_id, route.from as usize));
        let (hurries_until, is_replaced, outbox, answers, bell) = Default::default();
        let stats = self.context.io.stats().replication.peer(from.node_id);
        let upstream = Rc::new(Upstream { from, route, stats, hurries_until, is_replaced, outbox, answers, bell });
        cluster.upstreams.borrow_mut().insert(key, upstream.clone()).into_iter().for_each(|older| older.end());
        let write = upstream.outbox.write_to(&self.context.io, &stream.0, || cluster.own);
        let ended = or(self.send_answers(&upstream), or(self.read_upstream(&upstream, &stream.0), write)).await;
        tracing::debug!(broker = from.node_id, shard = route.from, ?ended, "incoming replication connection closed");
        if !upstream.is_replaced.get() {
            cluster.lost.borrow_mut().insert(from.node_id, (from.incarnation, self.context.io.now()));
        }
        upstream.end();
        cluster.upstreams.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &upstream));
    }

    /// Sends queued responses and periodic keep-alives. Responses are flushed before each keep-alive, so that a
    /// keep-alive never overtakes a fencing response.
    async fn send_answers(&self, upstream: &Upstream) -> io::Result<()> {
        let (cluster, push) =
            (self.cluster(), |message| upstream.outbox.push(self.cluster().own, &Frame::Replication(message)));
        let flush = || {
            if !upstream.answers.borrow().is_empty() {
                push(Message::Answers(upstream.answers.take()));
            }
        };
        let answer = async {
            loop {
                let has_news = || upstream.is_replaced.get() || !upstream.answers.borrow().is_empty();
                upstream.bell.until(|| has_news().then_some(())).await;
                if upstream.is_replaced.get() {
                    return Ok(());
                }
                flush();
            }
        };
        let keep_alive = async {
            loop {
                upstream.outbox.below(UNSENT_ANSWER_BYTES).await;
                flush();
                push(Message::KeepAlive);
                self.context.io.sleep(cluster.timing.heartbeat).await;
            }
        };
        or(answer, keep_alive).await
    }

    async fn read_upstream(self: &Rc<Shard>, upstream: &Rc<Upstream>, stream: &Stream) -> io::Result<()> {
        let (pace, is_own) = (Pace::new(&self.context.io), |id| owner(id, self.context.shards) == self.context.number);
        let most_bytes = |from: Sender| (from == upstream.from).then_some(FRAME_BYTES);
        loop {
            upstream.outbox.below(UNSENT_ANSWER_BYTES).await;
            match connection::read(&self.context.io, stream, most_bytes).await?.1 {
                Frame::Replication(Message::Appends(appends)) => {
                    for (id, (append, chunks)) in appends {
                        self.take_append(upstream, id, &append, &chunks, &pace).await;
                    }
                }
                Frame::Question(number, question) => {
                    let request =
                        question.into_request(&self.context.image()).filter(|request| request.names_only(is_own));
                    let (reply, own, upstream) =
                        (request.map(|it| self.ask(self.context.number, it)), self.cluster().own, upstream.clone());
                    self.context.io.spawn(Class::Foreground, async move {
                        let reply = if let Some(reply) = reply { reply.await } else { None };
                        upstream.outbox.push(own, &Frame::Verdict(number, reply.map(Verdict::of)));
                    });
                }
                Frame::Replication(Message::Answers(_) | Message::KeepAlive) | Frame::Verdict(..) => {
                    return Err(wrong_way());
                }
            }
        }
    }
}

fn wrong_way() -> io::Error {
    io::Error::other("received a replication message that is only valid in the opposite direction")
}

/// Shuts the socket down on drop, so that the connection closes even if the kernel still has a read pending on it.
struct Closing(Stream);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}
