//! The metadata core of a node of a cluster: it founds the cluster or joins it, follows the metadata, votes if it is a voter, and keeps
//! its broker registered.
//!
//! Three tasks. One goes round ([`super::round`]) and may wait for the disk. The others never do: one sends the node's beats, the other
//! its requests to the controller ([`super::forwarder`]).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_lite::future::or;

use super::forwarder::{Forwarder, Heard};
use super::founding::{Founding, Identity};
pub use super::message::Lease;
use super::message::{Beat, Message, Word};
use super::round::Round;
use super::storage::raft_log::{Note, RaftLog};
use crate::controller::brokers::{Doubts, Registration};
use crate::controller::sessions::{Heartbeat, Timing};
use crate::controller::{Bounds, ControllerReply, ControllerRequest};
use crate::io::local::{self, Bell};
use crate::io::{Instant, Io, Stream};
use crate::link::connection::Route;
use crate::link::frame::Sender;
use crate::link::peers::{Event, Peers};
use crate::link::trust::Trust;
use crate::metadata::brokers::Broker;
use crate::metadata::{MetadataDelta, MetadataImage, NewImage, Settings, random_id};
use crate::protocol::Uuid;

/// Between two beats while the broker waits for its registration; and between two looks at open requests.
const SOON: Duration = Duration::from_millis(50);
/// What comes while so much is unread is dropped: all of it is sent again.
const UNREAD_BYTES: usize = 32 << 20;
const UNREAD_EVENTS: usize = 10_000;
/// More leases than these do not wait for their images: the next beat brings another.
const WAITING_LEASES: usize = 16;

/// What a member is started with.
#[derive(Debug, Clone)]
pub struct MemberConfig {
    /// Where its log is.
    pub directory: PathBuf,
    /// The controllers that found the cluster, as `HOST:PORT`. Afterwards these are hints where to find it (F7).
    pub controllers: BTreeMap<i32, String>,
    /// Where it listens for other nodes.
    pub listen: SocketAddr,
    /// How it knows them.
    pub trust: Trust,
    /// Its static settings, with its id.
    pub settings: Arc<Settings>,
    /// Those of the cluster.
    pub timing: Timing,
    /// What it allows as the controller.
    pub bounds: Bounds,
    /// Connections that have not shown yet whose they are.
    pub most_strangers: usize,
    /// Growth of the log after which a snapshot takes its place, in bytes; `None` for the usual one.
    pub snapshot_after_bytes: Option<u64>,
}

impl MemberConfig {
    pub(super) fn lists_itself_alone(&self) -> bool {
        self.controllers.keys().eq([&self.settings.node_id])
    }
}

/// Who a node is, once it has a cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Joined {
    /// What its frames say.
    pub sender: Sender,
    /// The id of the data directory with its metadata log.
    pub directory_id: Uuid,
    /// The processes that this has had: the last one that was registered, and all since.
    incarnations: Vec<Uuid>,
}

/// What a member has for the shards of its node.
pub enum News {
    /// Until when they may take themselves for alive.
    Lease(Lease),
    /// Its disk takes no metadata, and the other voters have gone on without it. It is said again while that lasts.
    LeftBehind,
    /// A connection from a shard of another node.
    Stream(Sender, Route, Stream),
}

type Listener = Box<dyn Fn(News)>;

/// A core's handle to its member.
#[derive(Default)]
pub struct Member {
    joined: RefCell<Option<Joined>>,
    image: RefCell<Arc<MetadataImage>>,
    /// What has changed since the last image that was taken; `None` while nobody takes any.
    delta: RefCell<Option<MetadataDelta>>,
    /// The offset of the image that clients see, likewise.
    shown: Cell<Option<i64>>,
    pub(super) is_active: Cell<bool>,
    /// See [`Beat::stored`].
    pub(super) stored: Cell<u64>,
    /// Rings when it has joined, has a new image, or hears the controller.
    changed: Bell,
    listener: RefCell<Option<Listener>>,

    pub(super) round_began: Cell<Instant>,
    events: RefCell<VecDeque<Event<Message>>>,
    unread_bytes: Cell<usize>,
    /// Rings when something has come for the round.
    pub(super) bell: Bell,

    registration: RefCell<Option<Registration>>,
    is_ready: Cell<bool>,
    is_stopping: Cell<bool>,
    has_had_lease: Cell<bool>,
    /// Those that wait until the shards have the image with that offset.
    leases: RefCell<VecDeque<(i64, Lease)>>,
    /// See [`Beat::receiving`].
    receiving: Cell<Option<(u64, u32)>>,
    /// The last nonce of each voter.
    nonces: RefCell<BTreeMap<i32, u64>>,
    /// Rings when a beat is not to wait for its time.
    beat_bell: Bell,

    controller: Cell<Option<Heard>>,
    /// The offset of the image that it had then.
    committed: Cell<i64>,
    /// The last entry that a message of Raft has called committed, read or not.
    committed_by_raft: Cell<u64>,
    /// The voters as another node has told them, with the offset of its image.
    pub(super) hints: RefCell<(i64, BTreeMap<i32, String>)>,
    forwarder: RefCell<Forwarder>,
    forward_bell: Bell,
}

impl Member {
    /// Takes part in the cluster until it cannot any more.
    ///
    /// # Errors
    /// Why not, as a sentence for the operator. The process has to end.
    pub async fn run(self: Rc<Member>, io: Io, config: MemberConfig) -> io::Result<()> {
        let (mut log, lone) = RaftLog::open(&io, &config.directory).await?;
        if let Some(image) = lone {
            convert(&io, &mut log, &image, &config).await?;
        }
        let identity = identity(&io, &mut log, &config).await?;
        let (node_id, directory_id, incarnation) =
            (identity.node_id, identity.directory_id, random_id(&mut || io.random_u64()));
        log.keep(vec![Note::Started(incarnation)]).await?;
        let cluster_id = log.kept().founding.as_ref().map(|founding| founding.cluster_id).unwrap_or_default();
        let own = Sender { cluster_id, cluster_epoch: log.kept().cluster_epoch(), node_id, incarnation };
        let listener = io.listen(config.listen).await.map_err(|error| {
            io::Error::other(format!(
                "cannot listen for other nodes on {}: {error}; see --cluster-listen",
                config.listen
            ))
        })?;
        let (member, of_peers) = (self.clone(), io.clone());
        let peers = Peers::start(&io, config.trust.clone(), own, listener, config.most_strangers, move |event| {
            member.receive(&of_peers, event)
        });
        let mut round = Round::new(&self, &io, &config, &peers, identity, &log);
        let take_part = async {
            round.found(&mut log).await?;
            let incarnations = log.kept().incarnations.clone();
            assert!(self.joined.borrow().is_none(), "a quorum member must join its cluster only once");
            self.joined.replace(Some(Joined { sender: peers.own(), directory_id, incarnations }));
            self.changed.ring();
            or(round.go_on(log), self.beat(&io, &config, &peers)).await
        };
        or(take_part, self.forward(&io, &peers)).await
    }

    /// Completes when it has a cluster.
    pub async fn joined(&self) -> Joined {
        self.changed.until(|| self.joined.borrow().clone()).await
    }

    /// What it has applied; all of it is committed.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    /// Whether it takes itself for the active controller.
    pub fn is_active(&self) -> bool {
        self.is_active.get()
    }

    /// How many entries that it knows to be committed its clients do not see yet.
    pub(crate) fn lag(&self) -> i64 {
        (self.committed.get().max(self.image().offset) - self.shown()).max(0)
    }

    /// When it has last heard the active controller.
    pub(crate) fn controller_heard(&self) -> Option<Instant> {
        self.controller.get().map(|heard| heard.at)
    }

    /// Asks the controller, wherever that is. The reply is REQUEST_TIMED_OUT if none has answered; the change may be made all the same.
    pub fn ask(&self, io: &Io, request: ControllerRequest) -> local::Receiver<ControllerReply> {
        self.forward_bell.ring();
        self.forwarder.borrow_mut().ask(io.now(), request)
    }

    /// Gives an image that is as new as a controller's has been since the start, and has the cluster's first records.
    pub(crate) async fn caught_up(&self) -> Arc<MetadataImage> {
        let is_new = |image: &Arc<MetadataImage>| image.offset >= self.committed.get() && !image.cluster_id.is_empty();
        self.changed.until(|| self.controller.get().and(Some(self.image())).filter(is_new)).await
    }

    /// Registers the node's broker, fenced. Gives an image with that: it has all that any process of this node has known.
    pub async fn register(&self, broker: Broker, doubts: Doubts, is_disk_replaced: bool) -> Arc<MetadataImage> {
        let Joined { sender, directory_id, incarnations } = self.joined().await;
        let broker = Broker { id: sender.node_id, incarnation: sender.incarnation, ..broker };
        let directories = [(directory_id, incarnations)].into();
        self.registration.replace(Some(Registration { broker, directories, doubts, is_disk_replaced }));
        self.beat_bell.ring();
        self.changed.until(|| self.is_registered().then(|| self.image())).await
    }

    /// From now on [`Member::next_image`] tells what differs from the present image, and replies wait for [`Member::on_shown`].
    pub(crate) fn begin_to_publish(&self) -> Arc<MetadataImage> {
        assert!(self.shown.get().is_none(), "metadata publishing must start only once");
        self.delta.replace(Some(MetadataDelta::default()));
        self.shown.set(Some(self.image().offset));
        self.image()
    }

    /// The newest image, once clients see an older one.
    pub(crate) async fn next_image(&self) -> NewImage {
        let image = self.changed.until(|| Some(self.image()).filter(|image| image.offset > self.shown())).await;
        (image, Arc::new(self.delta.replace(Some(MetadataDelta::default())).expect("it has begun to publish")))
    }

    /// Clients see the image with that offset.
    pub(crate) fn on_shown(&self, offset: i64) {
        assert!(
            offset > self.shown(),
            "the published offset must increase, but went from {} to {offset}",
            self.shown()
        );
        assert!(offset <= self.image().offset, "metadata offset {offset} was published before it was applied");
        self.shown.set(Some(offset));
        self.pass_on_leases();
        self.ring_all();
    }

    /// From now on shards are told.
    pub(crate) fn tell(&self, listener: impl Fn(News) + 'static) {
        self.listener.replace(Some(Box::new(listener)));
    }

    /// The broker has opened its logs. Completes when its clients see it unfenced.
    pub async fn be_ready(&self) {
        self.is_ready.set(true);
        self.beat_bell.ring();
        self.changed.until(|| (self.has_had_lease.get() && self.shown() >= self.image().offset).then_some(())).await;
    }

    /// The broker is about to stop. Completes when others lead what they can.
    pub async fn hand_over(&self) {
        self.is_stopping.set(true);
        self.beat_bell.ring();
        let id = self.joined().await.sender.node_id;
        let is_out = || {
            let image = self.image();
            let mut states = image.topics.values().flat_map(|topic| &topic.partitions);
            image.is_fenced(id) && self.shown() >= image.offset && states.all(|state| state.leader != id)
        };
        self.changed.until(|| is_out().then_some(())).await;
    }

    fn shown(&self) -> i64 {
        self.shown.get().unwrap_or_else(|| self.image().offset)
    }

    fn ring_all(&self) {
        [&self.changed, &self.beat_bell, &self.forward_bell].into_iter().for_each(Bell::ring);
    }

    pub(super) fn is_registered(&self) -> bool {
        let own = self.joined.borrow().as_ref().map(|joined| joined.sender);
        own.is_some_and(|own| self.image().incarnation(own.node_id) == Some(own.incarnation))
    }

    /// The active controller, as it has last heard it.
    pub(super) fn controller(&self) -> Option<Heard> {
        self.controller.get()
    }

    /// The round has a newer image.
    pub(super) fn set_image(&self, image: Arc<MetadataImage>, delta: MetadataDelta) {
        assert!(self.joined.borrow().is_some(), "a node must join a cluster before applying metadata");
        let (old, new) = (self.image().offset, image.offset);
        assert!(new > old, "the applied offset must increase, but went from {old} to {new}");
        self.delta.borrow_mut().iter_mut().for_each(|all| all.add(&delta));
        self.image.replace(image);
        self.pass_on_leases();
        self.ring_all();
    }

    pub(super) fn set_receiving(&self, receiving: Option<(u64, u32)>) {
        if self.receiving.replace(receiving) != receiving {
            self.beat_bell.ring();
        }
    }

    fn receive(&self, io: &Io, event: Event<Message>) {
        let own = self.joined.borrow().as_ref().map(|joined| joined.sender);
        let is_of_other_epoch = |from: Sender| own.is_some_and(|own| own.cluster_epoch != from.cluster_epoch);
        let bytes = match event {
            Event::Message(_, Message::Hello(_) | Message::Welcome(..), bytes) => bytes,
            Event::Message(from, ..) if own.is_none_or(|own| own.cluster_id != from.cluster_id) => return,
            Event::Message(from, _, bytes) if is_of_other_epoch(from) => bytes,
            Event::Stream(from, _, stream) if is_of_other_epoch(from) => return stream.shutdown(),
            Event::Message(from, Message::Word(word), _) => return self.hear(io, from.node_id, word),
            Event::Message(_, Message::Reply(number, offset, reply), _) => {
                self.forwarder.borrow_mut().on_reply(number, offset, reply);
                return self.forward_bell.ring();
            }
            Event::Message(_, Message::Raft(ref message, _), bytes) => {
                self.committed_by_raft.update(|known| known.max(message.commit));
                bytes
            }
            Event::Message(_, _, bytes) => bytes,
            Event::Refused(_) => 0,
            Event::Stream(from, route, stream) => return self.pass_on(News::Stream(from, route, stream)),
        };
        if self.unread_bytes.get() < UNREAD_BYTES && self.events.borrow().len() < UNREAD_EVENTS {
            self.unread_bytes.update(|unread| unread + bytes);
            self.events.borrow_mut().push_back(event);
            self.bell.ring();
        }
    }

    fn pass_on(&self, news: News) {
        if let Some(listener) = &*self.listener.borrow() {
            listener(news);
        }
    }

    fn hear(&self, io: &Io, node_id: i32, Word { term, committed, nonce, lease }: Word) {
        let before = self.controller.get();
        if before.is_some_and(|before| before.term > term) {
            return;
        }
        self.controller.set(Some(Heard { node_id, term, at: io.now() }));
        self.committed.set(committed);
        self.changed.ring();
        if self.nonces.borrow_mut().insert(node_id, nonce) != Some(nonce) {
            self.ring_all();
        }
        if self.leases.borrow().len() < WAITING_LEASES {
            self.leases.borrow_mut().extend(lease.map(|lease| (committed, lease)));
        }
        self.pass_on_leases();
    }

    /// A lease holds of the image that the controller had: the broker may have been fenced, and lost its partitions, just before.
    fn pass_on_leases(&self) {
        let next = || self.leases.borrow_mut().pop_front_if(|(offset, _)| *offset <= self.shown());
        while let Some((_, lease)) = next() {
            self.pass_on(News::Lease(lease));
            self.has_had_lease.set(true);
        }
    }

    pub(super) fn take_events(&self) -> VecDeque<Event<Message>> {
        self.unread_bytes.set(0);
        self.events.take()
    }

    /// Sends each voter the node's beats, and the broker's registration until it has applied that.
    async fn beat(&self, io: &Io, config: &MemberConfig, peers: &Peers<Message>) -> io::Result<()> {
        let Joined { sender: Sender { node_id: broker, incarnation, .. }, directory_id, .. } = self.joined().await;
        let mut was_registered = false;
        loop {
            let (seen, image, is_registered) = (self.beat_bell.rings(), self.image(), self.is_registered());
            if was_registered && !is_registered {
                let why =
                    format!("this process is broker {broker} no more: another one has that id, or it was unregistered");
                return Err(io::Error::other(why));
            }
            was_registered = is_registered;
            // One that cannot write applies nothing any more: it is to be fenced, and given no partition to lead.
            let is_stuck = io.now().since(self.round_began.get()) > config.timing.lease;
            self.is_active.update(|is_active| is_active && !is_stuck);
            if is_stuck && self.committed_by_raft.get() as i64 > image.offset {
                self.pass_on(News::LeftBehind);
            }
            let registration = self.registration.borrow().clone().filter(|_| !is_registered);
            let mut voters: BTreeSet<i32> = config.controllers.keys().chain(image.voters.keys()).copied().collect();
            voters.extend(self.hints.borrow().1.keys());
            for voter in voters.into_iter().filter(|_| !is_stuck) {
                let echo = self.nonces.borrow().get(&voter).copied();
                let (is_ready, is_stopping) = (self.is_ready.get(), self.is_stopping.get());
                let heartbeat = Heartbeat { broker, incarnation, echo: echo.unwrap_or(0), is_ready, is_stopping };
                let beat = Beat {
                    sent: io.now(),
                    directory_id,
                    has_vote: image.voters.get(&broker).is_some_and(|voter| voter.directory_id == directory_id),
                    stored: self.stored.get(),
                    applied: image.offset,
                    shown: self.shown(),
                    receiving: self.receiving.get(),
                    heartbeat: is_registered.then_some(heartbeat),
                };
                peers.send(voter, Message::Beat(beat));
                if let Some((registration, echo)) = registration.clone().zip(echo) {
                    peers.send(voter, Message::Register(Box::new(registration), echo));
                }
            }
            let pause = if registration.is_some() { SOON } else { config.timing.heartbeat };
            or(self.beat_bell.rung_since(seen), io.sleep(pause)).await;
        }
    }

    async fn forward(&self, io: &Io, peers: &Peers<Message>) -> io::Result<()> {
        loop {
            let (seen, controller) = (self.forward_bell.rings(), self.controller.get());
            let asks = self.forwarder.borrow_mut().turn(io.now(), controller, self.shown());
            if let Some(Heard { node_id, .. }) = controller {
                asks.into_iter().for_each(|ask| peers.send(node_id, Message::Ask(ask)));
            }
            let is_idle = self.forwarder.borrow().is_idle();
            match is_idle {
                true => self.forward_bell.rung_since(seen).await,
                false => or(self.forward_bell.rung_since(seen), io.sleep(SOON)).await,
            }
        }
    }
}

/// Makes the log of a broker that was alone that of a cluster with one voter, all at once.
async fn convert(io: &Io, log: &mut RaftLog, image: &MetadataImage, config: &MemberConfig) -> io::Result<()> {
    let (node_id, directory) = (config.settings.node_id, config.directory.display());
    if !config.lists_itself_alone() {
        return Err(io::Error::other(format!(
            "{directory} is that of a broker that was alone; start it with --controllers {node_id}@HOST:PORT and no others, which \
             get their votes afterwards, or empty it to join another cluster"
        )));
    }
    let cluster_id = image.cluster_id.parse().map_err(|_| io::Error::other(format!("{directory} names no cluster")))?;
    let identity = Identity { node_id, directory_id: random_id(&mut || io.random_u64()), list: [node_id].into() };
    let founding = Founding { cluster_id, voters: [(node_id, identity.directory_id)].into() };
    log.begin_with(identity, founding, image).await?;
    tracing::info!("this broker was alone, and is the one voter of a cluster from now on");
    Ok(())
}

/// Rule F0: what the directory says of itself, which is durable before anything is sent.
async fn identity(io: &Io, log: &mut RaftLog, config: &MemberConfig) -> io::Result<Identity> {
    let (node_id, list) = (config.settings.node_id, config.controllers.keys().copied().collect::<BTreeSet<i32>>());
    let directory = config.directory.display();
    let refusal = match log.kept().identity.clone() {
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
            if planted!(IdentityNotDurable) {
                return Ok(identity);
            }
            return log.keep(vec![Note::Identity(identity.clone())]).await.map(|()| identity);
        }
    };
    Err(io::Error::other(refusal))
}
