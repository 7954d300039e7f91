//! Connections between this shard and those of other brokers.
//!
//! A shard opens one, a [`Link`], to each shard that it has something for: appends as a leader, or a question. At the other end that is
//! an [`Upstream`], by which answers go back. Where brokers have equally many cores, each shard has one link to each broker. A core
//! that is slow holds up its own connections alone, by TCP's window. The invariant: nothing of a connection is taken once a newer one
//! between the same two shards is there.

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

/// Answers wait, and no more appends are read, while so many bytes do that the leader has not taken.
const UNSENT_ANSWER_BYTES: usize = 1 << 20;
/// A broker that is not reached for so long is named in the log, and again after the longer time.
const UNREACHED: Duration = Duration::from_secs(10);
const WARNING_PAUSE: Duration = Duration::from_mins(1);

/// The body of a frame between shards.
pub(super) enum Frame {
    Replication(Message),
    /// With a number that its verdict repeats.
    Question(u64, Question),
    Verdict(u64, Option<Verdict>),
}
variants!(Frame { 1 => Replication(message), 2 => Question(number, question), 3 => Verdict(number, verdict) });

/// Partitions that wait for something, each once, in the order of their coming.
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

/// To a shard of another broker.
pub(super) struct Link {
    pub broker: i32,
    shard: usize,
    /// `None` once there is no such shard any more.
    target: RefCell<Option<Target>>,
    retargeted: Bell,
    is_up: Cell<bool>,
    pub outbox: Outbox,
    /// Of those who wait for room in it.
    senders: Line,
    pub stats: Arc<PeerStats>,
    /// Leaders that may have something to send: from memory, and from segments.
    pub due: Turns,
    pub behind: Turns,
    /// For replicas that their own broker throttles.
    pub throttled: Cell<RateLimiter>,
    asked: RefCell<BTreeMap<u64, local::Sender<Reply>>>,
    last_number: Cell<u64>,
}

/// A broker's registered process.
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

    /// Completes when fewer than `bytes` wait for the connection. Senders take turns: producers who keep it full would else let nobody
    /// catch up.
    pub(super) async fn room(&self, bytes: usize) {
        let _turn = self.senders.turn().await;
        self.outbox.below(bytes).await;
    }

    /// While there is no connection nothing is noted: a new one begins with all partitions.
    pub(super) fn note_due(&self, id: PartitionId) {
        if self.is_up.get() {
            self.due.push(id);
        }
    }
}

/// From a shard of another broker.
pub(super) struct Upstream {
    from: Sender,
    route: Route,
    pub stats: Arc<PeerStats>,
    /// Until then its appends do not wait for room: one has in vain, and all that comes behind them would wait too.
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

    /// That leaves with all others of this turn, if the connection lives.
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
    /// Tells a former leader that it is none.
    pub(super) fn fence(&self, former: i32, id: PartitionId, answer: Answer) {
        let upstreams = self.upstreams.borrow();
        let mut of_former = upstreams.range((former, 0)..=(former, usize::MAX)).map(|(_, upstream)| upstream);
        if let Some(upstream) = of_former.find(|it| owner(id, it.route.from_shards as usize) == it.route.from as usize)
        {
            upstream.answer(id, answer);
        }
    }
}

/// The side that opens.
impl Shard {
    /// The link to the shard of that broker which has the partition; `None` if the broker is not registered.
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

    /// Has the links lead to the processes that the image names. One with questions to a fenced broker begins anew: that may live
    /// and never answer, and others lead by now.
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

    /// See [`crate::node::Core::is_isolated`].
    pub(crate) fn is_isolated(&self) -> bool {
        let (cluster, now) = (self.cluster(), self.context.io.now());
        let (contacts, links) = (cluster.presence.contacts.borrow(), cluster.links.borrow());
        let is_heard = |link: &Rc<Link>| link.process().is_some_and(|process| contacts.hears(now, process));
        !contacts.has_controller(now)
            && !links.is_empty()
            && !links.values().any(is_heard)
            && cluster.upstreams.borrow().is_empty()
    }

    /// See [`crate::node::Core::after_failover`].
    pub(crate) fn expects_failover(&self, image: &MetadataImage, within: Duration) -> bool {
        let (cluster, now) = (self.cluster(), self.context.io.now());
        let mut lost = cluster.lost.borrow_mut();
        lost.retain(|broker, (incarnation, at)| {
            now.since(*at) < within && image.incarnation(*broker) == Some(*incarnation) && !image.is_fenced(*broker)
        });
        // The controller counts from a heartbeat, which has left up to one interval before or after the last keep-alive.
        let margin = (within + cluster.timing.heartbeat).min(cluster.timing.lease / 3);
        let is_losing = |process: Process| {
            !image.is_fenced(process.broker) && cluster.presence.contacts.borrow().is_losing(now, process, margin)
        };
        // One that wakes from a pause has the news in its sockets.
        let may_be_behind = !cluster.presence.contacts.borrow().has_controller(now);
        may_be_behind
            || !lost.is_empty()
            || cluster.links.borrow().values().filter_map(|link| link.process()).any(is_losing)
    }

    /// The broker that leads a partition, and its shard that has it: partitions with the same can be asked for together.
    pub(in crate::shard) fn place_of_leader(&self, image: &MetadataImage, id: PartitionId) -> (i32, usize) {
        let leader = image.partition(id.topic_id, id.partition).map_or(NO_LEADER, |state| state.leader);
        let other = image.brokers.get(&leader).filter(|broker| broker.id != self.context.settings.node_id);
        (leader, owner(id, other.map_or(self.context.shards, |broker| broker.shards as usize)))
    }

    /// Asks the shard that leads a partition, on whichever broker. There is no reply if none does, or if the connection ends: what was
    /// asked may have been done all the same.
    pub(crate) fn ask_leader(self: &Rc<Shard>, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        let leader = self.context.image().partition(id.topic_id, id.partition).map_or(NO_LEADER, |state| state.leader);
        match self.cluster.is_none() || leader == self.context.settings.node_id {
            true => self.ask(owner(id, self.context.shards), request),
            false => self.ask_broker(leader, id, request),
        }
    }

    /// Asks the shard of another broker that a partition belongs to.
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
            tracing::debug!(broker = link.broker, shard = link.shard, ?ended, "a link has ended");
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
                    "broker {broker} counts as alive, and is not reached at {address} ({error}): see its --cluster-advertise"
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

    /// What was under way on the last connection may be lost.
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

/// The side that is opened.
impl Shard {
    /// Serves a connection that a shard of another broker has opened, until it ends.
    pub(crate) async fn serve_upstream(self: Rc<Shard>, from: Sender, route: Route, stream: Stream) {
        let (cluster, stream, key) = (self.cluster(), Closing(stream), (from.node_id, route.from as usize));
        let (hurries_until, is_replaced, outbox, answers, bell) = Default::default();
        let stats = self.context.io.stats().replication.peer(from.node_id);
        let upstream = Rc::new(Upstream { from, route, stats, hurries_until, is_replaced, outbox, answers, bell });
        cluster.upstreams.borrow_mut().insert(key, upstream.clone()).into_iter().for_each(|older| older.end());
        let write = upstream.outbox.write_to(&self.context.io, &stream.0, || cluster.own);
        let ended = or(self.send_answers(&upstream), or(self.read_upstream(&upstream, &stream.0), write)).await;
        tracing::debug!(broker = from.node_id, shard = route.from, ?ended, "a connection of another broker has ended");
        if !upstream.is_replaced.get() {
            cluster.lost.borrow_mut().insert(from.node_id, (from.incarnation, self.context.io.now()));
        }
        upstream.end();
        cluster.upstreams.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, &upstream));
    }

    /// With a keep-alive now and then, behind all fences that are known by then.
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
    io::Error::other("a message has come the wrong way")
}

/// A connection that ends with its task, also while the kernel still reads it.
struct Closing(Stream);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.shutdown();
    }
}
