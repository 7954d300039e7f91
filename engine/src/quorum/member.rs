//! The metadata core of a node that is a listed controller and a broker: it founds the cluster or finds its founding, votes, applies
//! what is committed, and keeps its broker registered.
//!
//! Two tasks. One goes round: take what has come ([`super::message`]), let time pass, decide ([`super::active`]), write and send
//! ([`super::voter`]), apply. The other sends the broker's heartbeats, which wait for no disk.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;

use super::active::{Active, Asked, turn_away};
use super::founding::{Founder, Hello, Identity};
use super::message::Message;
use super::raft_log::{Note, RaftLog};
use super::voter::Voter;
use crate::controller::brokers::Registration;
use crate::controller::sessions::{Heartbeat, Sessions, Timing};
use crate::controller::{Controller, ControllerReply, ControllerRequest};
use crate::io::local::{self, Bell};
use crate::io::{Instant, Io};
use crate::link::frame::Sender;
use crate::link::peers::{Event, FRAME_BYTES, Peers};
use crate::metadata::brokers::Broker;
use crate::metadata::{MetadataImage, Settings, random_id};
use crate::protocol::Uuid;

/// The longest time between two rounds.
const ROUND: Duration = Duration::from_millis(10);
/// Between two hellos while the node is blank.
const HELLO_PAUSE: Duration = Duration::from_millis(50);
/// How often it is said what a founding or a registration waits for.
const REMINDER: Duration = Duration::from_secs(10);
/// What comes while so much is unread is dropped: all of it is sent again.
const UNREAD_BYTES: usize = 2 * FRAME_BYTES;
const UNREAD_EVENTS: usize = 10_000;

/// What a member is started with.
#[derive(Debug, Clone)]
pub struct MemberConfig {
    /// Where its log is.
    pub directory: PathBuf,
    /// All controllers, itself among them, with the addresses on which they listen. Once the cluster is founded these are hints (F7).
    pub controllers: BTreeMap<i32, SocketAddr>,
    /// Its broker: id, endpoints, rack and shards.
    pub broker: Broker,
    /// Its static settings.
    pub settings: Arc<Settings>,
    /// Those of the cluster.
    pub timing: Timing,
}

/// A core's handle to its member.
#[derive(Default)]
pub struct Member {
    image: RefCell<Arc<MetadataImage>>,
    is_active: Cell<bool>,
    /// Zero until it holds a founding.
    cluster_id: Cell<Uuid>,
    /// When its last round began.
    round_began: Cell<Instant>,
    asked: RefCell<VecDeque<Asked>>,
    events: RefCell<VecDeque<Event<Message>>>,
    unread_bytes: Cell<usize>,
    /// Rings when something is asked, or has come.
    bell: Bell,
    /// The last nonce of each voter.
    nonces: RefCell<BTreeMap<i32, u64>>,
    /// Rings when a heartbeat is not to wait for its time.
    heartbeat_bell: Bell,
}

impl Member {
    /// What it has applied; all of it is committed.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    /// Whether it takes itself for the active controller.
    pub fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// Asks it as the controller. The reply is NOT_CONTROLLER unless it is the active one, and REQUEST_TIMED_OUT if it has ceased to be
    /// so and nobody knows what became of the request.
    pub fn ask(&self, request: ControllerRequest) -> local::Receiver<ControllerReply> {
        let (sender, receiver) = local::oneshot();
        self.asked.borrow_mut().push_back((request, sender));
        self.bell.ring();
        receiver
    }

    /// Takes part in the cluster until it cannot any more.
    ///
    /// # Errors
    /// Why not, as a sentence for the operator. The process has to end.
    pub async fn run(self: Rc<Member>, io: Io, config: MemberConfig) -> io::Result<()> {
        let mut log = RaftLog::open(&io, &config.directory).await?;
        let identity = identity(&io, &mut log, &config).await?;
        let incarnation = random_id(&mut || io.random_u64());
        log.keep(vec![Note::Started(incarnation)]).await?;
        let registration = Registration {
            broker: Broker { incarnation, ..config.broker.clone() },
            directories: [(identity.directory_id, log.kept().incarnations.clone())].into(),
            unproved: BTreeSet::new(),
            is_disk_replaced: false,
        };
        let cluster_id = log.kept().founding.as_ref().map(|founding| founding.cluster_id).unwrap_or_default();
        let own = Sender { cluster_id, cluster_epoch: 0, node_id: identity.node_id, incarnation };
        let listener = io.listen(config.controllers[&own.node_id]).await?;
        let member = self.clone();
        let peers = Peers::start(&io, own, listener, &config.controllers, move |event| member.receive(event));
        let founder = Founder::new(identity, log.kept().founding.clone(), &mut || io.random_u64());
        let mut task = Task {
            member: &self,
            io: &io,
            config: &config,
            peers: &peers,
            founder,
            next_hello: io.now(),
            next_reminder: io.now() + REMINDER,
        };
        task.found(&mut log).await?;
        self.cluster_id.set(peers.own().cluster_id);
        or(task.vote(Voter::new(&io, log)), self.beat(&io, &config, &peers, &registration)).await
    }

    fn receive(&self, event: Event<Message>) {
        let bytes = match &event {
            Event::Message(_, Message::Hello(_), bytes) => *bytes,
            Event::Message(from, ..) if from.cluster_id != self.cluster_id.get() || from.cluster_id.is_zero() => return,
            Event::Message(from, Message::Nonce(nonce), _) => {
                if self.nonces.borrow_mut().insert(from.node_id, *nonce) != Some(*nonce) {
                    self.heartbeat_bell.ring();
                }
                return;
            }
            Event::Message(_, _, bytes) => *bytes,
            Event::Refused(_) => 0,
        };
        if self.unread_bytes.get() < UNREAD_BYTES && self.events.borrow().len() < UNREAD_EVENTS {
            self.unread_bytes.update(|unread| unread + bytes);
            self.events.borrow_mut().push_back(event);
            self.bell.ring();
        }
    }

    fn take_events(&self) -> VecDeque<Event<Message>> {
        self.unread_bytes.set(0);
        self.events.take()
    }

    /// Sends each voter the broker's heartbeats, and its registration until it has applied that.
    async fn beat(
        &self,
        io: &Io,
        config: &MemberConfig,
        peers: &Peers<Message>,
        registration: &Registration,
    ) -> io::Result<()> {
        let Broker { id: broker, incarnation, .. } = registration.broker;
        let mut was_registered = false;
        loop {
            let (seen, is_ready) = (self.heartbeat_bell.rings(), self.image().incarnation(broker) == Some(incarnation));
            if was_registered && !is_ready {
                return Err(io::Error::other(format!(
                    "another process has registered as broker {broker}; each needs an id of its own"
                )));
            }
            was_registered = is_ready;
            // One that cannot write applies nothing any more: it is to be fenced, and given no partition to lead.
            let is_stuck = io.now().since(self.round_began.get()) > config.timing.lease;
            if is_stuck {
                self.is_active.set(false);
                turn_away(&mut self.asked.borrow_mut());
            }
            for voter in config.controllers.keys().filter(|_| !is_stuck) {
                let nonce = self.nonces.borrow().get(voter).copied();
                let echo = nonce.unwrap_or(0);
                peers.send(
                    *voter,
                    Message::Heartbeat(Heartbeat { broker, incarnation, echo, is_ready, is_stopping: false }),
                );
                if nonce.is_some() && !is_ready {
                    peers.send(*voter, Message::Register(registration.clone(), echo));
                }
            }
            let pause = if is_ready { config.timing.heartbeat } else { HELLO_PAUSE };
            or(self.heartbeat_bell.rung_since(seen), io.sleep(pause)).await;
        }
    }
}

/// Rule F0: what the directory says of itself, which is durable before anything is sent.
async fn identity(io: &Io, log: &mut RaftLog, config: &MemberConfig) -> io::Result<Identity> {
    let (node_id, list) = (config.broker.id, config.controllers.keys().copied().collect::<BTreeSet<i32>>());
    let directory = config.directory.display();
    let refusal = match log.kept().identity.clone() {
        _ if !list.contains(&node_id) => format!("node {node_id} is not among the controllers {list:?}"),
        Some(kept) if kept.node_id != node_id => {
            format!("{directory} is that of node {}, and this is node {node_id}", kept.node_id)
        }
        Some(kept) if kept.list != list && log.kept().founding.is_none() => format!(
            "{directory} was begun with the controllers {:?}, and these are {list:?}; empty it on every node to begin anew",
            kept.list
        ),
        Some(kept) => return Ok(kept),
        None => {
            let identity = Identity { node_id, directory_id: random_id(&mut || io.random_u64()), list };
            return log.keep(vec![Note::Identity(identity.clone())]).await.map(|()| identity);
        }
    };
    Err(io::Error::other(refusal))
}

/// The task that goes round.
struct Task<'a> {
    member: &'a Member,
    io: &'a Io,
    config: &'a MemberConfig,
    peers: &'a Peers<Message>,
    founder: Founder,
    next_hello: Instant,
    next_reminder: Instant,
}

impl Task<'_> {
    /// Until the log has a founding.
    async fn found(&mut self, log: &mut RaftLog) -> io::Result<()> {
        while log.kept().founding.is_none() {
            let seen = self.member.bell.rings();
            turn_away(&mut self.member.asked.borrow_mut());
            self.founder.found(&mut || self.io.random_u64());
            for event in self.member.take_events() {
                if let Event::Message(from, Message::Hello(hello), _) = event {
                    self.hear(from, hello);
                }
            }
            if let Some(founding) = self.founder.founding() {
                log.keep(vec![Note::Founding(founding.clone())]).await?;
                tracing::info!(cluster_id = %founding.cluster_id, "the cluster is founded");
                self.peers.set_own(Sender { cluster_id: founding.cluster_id, ..self.peers.own() });
            }
            self.say_hello(HELLO_PAUSE);
            self.remind(|founder| founder.waits_for().map(|wait| wait.to_string()));
            or(self.member.bell.rung_since(seen), self.io.sleep(ROUND)).await;
        }
        Ok(())
    }

    async fn vote(&mut self, mut voter: Voter) -> io::Result<()> {
        let (io, own) = (self.io, self.peers.own());
        let sessions = Sessions::new(io.now(), self.config.timing);
        let mut active = Active::new(io, Controller::new(self.config.settings.clone()), sessions);
        let (mut heard, mut announced) = (BTreeMap::new(), None);
        loop {
            let seen = self.member.bell.rings();
            self.member.round_began.set(io.now());
            for event in self.member.take_events() {
                self.take(event, &mut voter, &mut active, &mut heard)?;
            }
            voter.tick();
            self.advance(&mut voter, &mut active).await?;
            let mut asked = self.member.asked.take();
            active.decide(own.cluster_id, &mut asked, |data| voter.propose(data)).await;
            asked.into_iter().rev().for_each(|left| self.member.asked.borrow_mut().push_front(left));
            for (broker, why) in active.turned_away.drain(..) {
                self.peers.send(broker, Message::NotRegistered(why.into()));
            }
            let nonce = active.sessions.nonce();
            if let Some(nonce) = nonce.filter(|_| std::mem::replace(&mut announced, nonce) != nonce) {
                self.config.controllers.keys().for_each(|broker| self.peers.send(*broker, Message::Nonce(nonce)));
            }
            self.advance(&mut voter, &mut active).await?;
            self.say_hello(self.config.timing.heartbeat);
            or(self.member.bell.rung_since(seen), io.sleep(ROUND)).await;
        }
    }

    /// `heard` has the last process of each node that has said anything.
    fn take(
        &mut self,
        event: Event<Message>,
        voter: &mut Voter,
        active: &mut Active,
        heard: &mut BTreeMap<i32, Sender>,
    ) -> io::Result<()> {
        let image = active.image().clone();
        let (from, message) = match event {
            Event::Message(from, message, _) => (from, message),
            Event::Refused(node) => {
                voter.on_dead(node);
                heard
                    .get(&node)
                    .into_iter()
                    .for_each(|last| active.sessions.on_refused(&image, node, last.incarnation));
                return Ok(());
            }
        };
        if from.cluster_id == self.member.cluster_id.get() {
            heard.insert(from.node_id, from);
        }
        match message {
            Message::Hello(hello) => self.hear(from, hello),
            Message::Raft(message) => voter.step(from.node_id, message)?,
            Message::Heartbeat(heartbeat) => {
                active.sessions.on_heartbeat(self.io.now(), &image, heartbeat);
                active
                    .sessions
                    .nonce()
                    .into_iter()
                    .for_each(|nonce| self.peers.send(from.node_id, Message::Nonce(nonce)));
            }
            Message::Register(registration, echo) => {
                drop(active.registrations.insert(from.node_id, (registration, echo)))
            }
            Message::NotRegistered(why) => {
                self.remind(|_| Some(format!("this broker is not registered yet: {}", String::from_utf8_lossy(&why))));
            }
            Message::Nonce(_) => unreachable!("that is for the heartbeats"),
        }
        Ok(())
    }

    /// Has written and sent what Raft wants, and shows what that commits.
    async fn advance(&mut self, voter: &mut Voter, active: &mut Active) -> io::Result<()> {
        for entry in voter.advance(|to, message| self.peers.send(to, Message::Raft(message))).await? {
            active.apply(entry.index, entry.data)?;
        }
        let own = self.peers.own();
        let before = self.member.image.replace(active.image().clone());
        self.member.is_active.set(voter.active_term().is_some());
        active.set_term(voter.active_term());
        let is_registered = |image: &MetadataImage| image.incarnation(own.node_id) == Some(own.incarnation);
        if is_registered(active.image()) && !is_registered(&before) {
            self.member.heartbeat_bell.ring();
            voter.log().keep(vec![Note::Registered(own.incarnation)]).await?;
        }
        Ok(())
    }

    fn hear(&mut self, from: Sender, hello: Hello) {
        if hello.identity.node_id == from.node_id {
            self.founder.on_hello(hello, &mut || self.io.random_u64());
        }
    }

    /// One that holds the founding goes on with that: it offers it, and a new disk learns by it that it has come too late.
    fn say_hello(&mut self, pause: Duration) {
        if self.io.now() >= self.next_hello {
            self.next_hello = self.io.now() + pause;
            let others = self.config.controllers.keys().filter(|id| **id != self.config.broker.id);
            others.for_each(|to| self.peers.send(*to, Message::Hello(self.founder.hello(*to))));
        }
    }

    fn remind(&mut self, sentence: impl FnOnce(&Founder) -> Option<String>) {
        if self.io.now() >= self.next_reminder {
            self.next_reminder = self.io.now() + REMINDER;
            sentence(&self.founder).into_iter().for_each(|sentence| tracing::warn!("{sentence}"));
        }
    }
}
