//! One core's handle to the broker: requests to any shard and to the controller, and their answers.
//!
//! The invariant: each question has one answer, in whatever order they come, and who no longer waits for news is
//! forgotten on the other side too.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::pin::Pin;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use crate::shard::message::{Reply, Request, owner};
use crate::shard::reply::{Carrier, ReplyTo};

use crate::shard::{Shard, ShownImage};

use super::strays::Places;
use super::{NodeConfig, StartError};
use crate::accounts::{self, Accounts};
use crate::controller::{ControllerReply, ControllerRequest};
use crate::io::local::{self, Bell};
use crate::io::mailbox::Mailbox;
use crate::io::{Class, DetachedStream, Io, Stream};
use crate::link::connection::Route;
use crate::link::frame::Sender;
use crate::log::PartitionId;
use crate::log::journal::DiskFailure;
use crate::log::recovery::{Reading, RecoveredJournal, RecoveredLog};
use crate::metadata::MetadataImage;
use crate::metadata::brokers::{Broker, Endpoint};
use crate::protocol::{Refusal, Uuid};
use crate::quorum::member::{Lease, Member};

/// Between two looks whether a failover is over.
const FAILOVER_LOOK: Duration = Duration::from_millis(5);

/// What travels between the cores of a broker.
pub enum Message {
    /// Read the journals of these numbers, each in the data directory of that number.
    ReadJournals(Vec<(usize, usize)>),
    /// What they say; or why they cannot be read.
    JournalsRead(Result<Vec<Reading>, StartError>),
    /// Hand these logs to the shard.
    Start(Box<StartOf>),
    /// The shard has taken over what it was handed, durably; or has not.
    Adopted(Result<(), StartError>),
    /// Old files may be given up now.
    Release,
    /// The shard has given them up; or could not.
    Released(Result<(), StartError>),
    /// The broker is ready; or cannot be.
    Ready(Result<(), StartError>),
    /// A request, its sender and the token of its answer.
    Request(usize, u64, Request),
    /// The answer to the sender's token.
    Reply(u64, Reply),
    /// The sender no longer waits for the answer to this token. It is answered at once, if it is not on its way.
    Cancel(usize, u64),
    /// A request to the controller.
    Control(usize, u64, ControllerRequest),
    /// Its answer.
    ControlReply(u64, ControllerReply),
    /// A connection that the receiver serves from now on.
    Connection(DetachedStream, Accepted),
    /// To the metadata core of a cluster's node; answered as a request to the controller.
    Presence(usize, u64, Presence),
    /// The controller has answered a heartbeat.
    Lease(Lease),
    /// See [`crate::quorum::member::News::LeftBehind`].
    LeftBehind,
    /// A connection that a shard of another broker has opened to the receiver.
    Stream(Sender, Route, DetachedStream),
}

/// Whose connection it is, and to which listener.
#[derive(Debug, Clone, Copy)]
pub struct Accepted {
    /// The client.
    pub peer: SocketAddr,
    /// The listener's place among those of the node.
    pub listener: usize,
}

/// What a broker tells its cluster of itself.
#[derive(Debug, Clone, Copy)]
pub enum Presence {
    /// It may be given partitions to lead.
    Ready,
    /// They are to be taken from it.
    Stopping,
}

/// What a shard starts from.
pub struct StartOf {
    pub(super) image: Arc<MetadataImage>,
    pub(super) journal: Option<RecoveredJournal>,
    pub(super) logs: Vec<RecoveredLog>,
    /// See [`Recovered::is_unproved`].
    pub(super) is_unproved: bool,
    /// See [`Recovered::clock_s`].
    pub(super) clock_s: u32,
    pub(super) places: Places,
    /// What its frames say, in a cluster.
    pub(super) sender: Option<Sender>,
}

/// The answer to a request that waits for something. Whoever drops it no longer waits, and its shard is told.
pub struct Waiting {
    core: Core,
    shard: usize,
    token: u64,
    reply: local::Receiver<Reply>,
    is_over: bool,
}

impl Future for Waiting {
    type Output = Option<Reply>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Reply>> {
        let reply = Pin::new(&mut self.reply).poll(cx);
        self.is_over |= reply.is_ready();
        reply
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        if !self.is_over {
            self.core.cancel(self.shard, self.token);
        }
    }
}

/// What a core is made of.
pub(crate) struct CoreState {
    pub(super) io: Io,
    pub(super) mailbox: Mailbox<Message>,
    pub(super) config: Arc<NodeConfig>,
    /// The newest image that every core has applied.
    pub(super) shown: ShownImage,
    pub(super) shard: RefCell<Option<Rc<Shard>>>,
    pub(super) next_token: Cell<u64>,
    pub(super) replies: RefCell<BTreeMap<u64, local::Sender<Reply>>>,
    pub(super) control_replies: RefCell<BTreeMap<u64, local::Sender<ControllerReply>>>,
    /// Requests to the controller, on the metadata core.
    pub(super) controls: RefCell<VecDeque<(usize, u64, ControllerRequest)>>,
    pub(super) control_bell: Bell,
    pub(super) connections: RefCell<VecDeque<(DetachedStream, Accepted)>>,
    pub(super) connection_bell: Bell,
    pub(super) accounts: Accounts,
    pub(super) failure: DiskFailure,
    /// On the metadata core of a cluster's node; and why that has ended.
    pub(super) member: RefCell<Option<Rc<Member>>>,
    pub(super) expelled: DiskFailure,
}

impl Carrier for CoreState {
    fn carry(&self, to: usize, token: u64, reply: Reply) {
        match to == self.io.core() {
            true => self.take_reply(token, reply),
            false => self.mailbox.send(&self.io, to, Message::Reply(token, reply)),
        }
    }
}

impl CoreState {
    fn take_reply(&self, token: u64, reply: Reply) {
        let sender = self.replies.borrow_mut().remove(&token);
        sender.expect("each answer has its question").send(reply);
    }
}

/// One core's handle to the broker.
#[derive(Clone)]
pub struct Core(pub(super) Rc<CoreState>);

/// A core for who looks at it and must not keep it.
pub struct WeakCore(Weak<CoreState>);

impl WeakCore {
    /// The core, if it is still there.
    pub fn get(&self) -> Option<Core> {
        self.0.upgrade().map(Core)
    }
}

impl Core {
    /// The core's handle to the world.
    pub fn io(&self) -> &Io {
        &self.0.io
    }

    /// How many shards there are.
    pub fn shards(&self) -> usize {
        self.0.config.shards
    }

    /// The layout of the broker.
    pub(crate) fn config(&self) -> &NodeConfig {
        &self.0.config
    }

    /// The newest image that every core has applied.
    pub fn image(&self) -> Arc<MetadataImage> {
        self.0.shown.borrow().clone()
    }

    /// A handle that does not keep the core.
    pub fn downgrade(&self) -> WeakCore {
        WeakCore(Rc::downgrade(&self.0))
    }

    /// The core's memory by its use; its shard has the same.
    pub fn accounts(&self) -> &Accounts {
        &self.0.accounts
    }

    /// Shows the states of this core's shard among what it counts; the metadata core has none.
    pub fn publish_figures(&self) {
        for (class, gauge) in accounts::Class::ALL.iter().zip(&self.0.io.stats().accounts) {
            gauge.set(self.0.accounts.used(*class) as i64);
        }
        if let Some(shard) = self.0.shard.borrow().as_ref() {
            shard.publish_figures();
        }
    }

    /// Completes when the disk has failed under this core: the process must leave.
    pub async fn failed(&self) -> String {
        self.0.failure.wait().await
    }

    /// Completes when the node cannot be part of its cluster any more, with a sentence: the process must leave.
    pub async fn expelled(&self) -> String {
        self.0.expelled.wait().await
    }

    /// Asks the shard that leads a partition, on whichever broker; only what brokers ask each other. The future gives `None` if no
    /// leader was reached, or its answer was lost.
    pub(super) fn ask_leader(&self, id: PartitionId, request: Request) -> local::Receiver<Reply> {
        match self.config().cluster {
            Some(_) => self.shard().ask_leader(id, request),
            None => self.request(owner(id, self.shards()), request),
        }
    }

    /// Whether this broker of a cluster hears no controller, and this core none of the brokers that it replicates with.
    pub fn is_isolated(&self) -> bool {
        self.config().cluster.is_some() && self.shard().is_isolated()
    }

    /// Whether other nodes have shown this core that its metadata are old, and it gets no newer ones: its disk hangs, or it does not
    /// reach the controller.
    pub fn is_left_behind(&self) -> bool {
        self.config().cluster.is_some() && self.shard().is_left_behind()
    }

    /// If a connection with another broker has just ended, or a silent one's lease is about to, waits until the metadata have that one
    /// fenced; if this one has no lease, until it has; or for `longest`.
    pub async fn after_failover(&self, longest: Duration) {
        let until = self.io().now() + longest;
        while self.config().cluster.is_some()
            && self.io().now() < until
            && self.shard().expects_failover(&self.image(), longest)
        {
            self.io().sleep(FAILOVER_LOOK).await;
        }
    }

    fn shard(&self) -> Rc<Shard> {
        self.0.shard.borrow().clone().expect("this is a shard's core")
    }

    /// Queues the request for that shard at once, in the order of the calls. The future gives the answer, or
    /// `None` if the broker is going away.
    pub fn request(&self, shard: usize, request: Request) -> local::Receiver<Reply> {
        assert!(shard < self.shards(), "there is no shard {shard}");
        let (sender, receiver) = local::oneshot();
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

    /// As [`Core::request`], for one that waits for news: it is cancelled when the answer is no longer waited for.
    pub fn wait(&self, shard: usize, request: Request) -> Waiting {
        let (sender, reply) = local::oneshot();
        let (token, own_number) = (self.token(), self.0.io.core());
        self.0.replies.borrow_mut().insert(token, sender);
        match self.own_shard(shard) {
            Some(own) => own.handle(request, ReplyTo::Remote(self.carrier(), own_number, token)),
            None => self.send(shard, Message::Request(own_number, token, request)),
        }
        Waiting { core: self.clone(), shard, token, reply, is_over: false }
    }

    fn cancel(&self, shard: usize, token: u64) {
        let own_number = self.0.io.core();
        match self.own_shard(shard) {
            Some(own) => own.cancel((own_number, token)),
            None => self.send(shard, Message::Cancel(own_number, token)),
        }
    }

    /// The shard of that number, if it is this core's.
    fn own_shard(&self, number: usize) -> Option<Rc<Shard>> {
        self.0.shard.borrow().as_ref().filter(|_| number == self.0.io.core()).cloned()
    }

    /// Requests that wait on this core, for stable storage or for news.
    pub fn waiting(&self) -> usize {
        self.0.shard.borrow().as_ref().map_or(0, |shard| shard.waiting())
    }

    /// Answers that this core waits for from others.
    pub fn replies_under_way(&self) -> usize {
        self.0.replies.borrow().len()
    }

    /// Asks the controller; answered when the change is durable and in force on every core.
    pub async fn controller(&self, request: ControllerRequest) -> Option<ControllerReply> {
        self.ask_metadata_core(|from, token| Message::Control(from, token, request)).await
    }

    async fn ask_metadata_core(&self, message: impl FnOnce(usize, u64) -> Message) -> Option<ControllerReply> {
        let (sender, receiver) = local::oneshot();
        let token = self.token();
        self.0.control_replies.borrow_mut().insert(token, sender);
        self.send(self.shards(), message(self.0.io.core(), token));
        receiver.await
    }

    /// Registers this broker, whose listeners are there: from then on images name it. `None` if the broker is going away.
    pub async fn register(&self, endpoints: Vec<Endpoint>, rack: Option<String>) -> Option<Result<(), Refusal>> {
        let (io, config) = (self.io(), self.config());
        if config.cluster.is_some() {
            // It was registered before its logs were opened.
            return self
                .ask_metadata_core(|from, token| Message::Presence(from, token, Presence::Ready))
                .await
                .map(|_| Ok(()));
        }
        let incarnation = Uuid((u128::from(io.random_u64()) << 64 | u128::from(io.random_u64())).to_be_bytes());
        let shards = u32::try_from(config.shards).expect("a machine has fewer cores");
        let broker = Broker { id: config.node_id, incarnation, endpoints, rack, shards, ..Broker::default() };
        match self.controller(ControllerRequest::RegisterBroker(broker)).await? {
            ControllerReply::RegisterBroker(result) => Some(result),
            other => unreachable!("not the answer to this request: {other:?}"),
        }
    }

    /// Has other brokers take what this one leads, as far as that can be within some seconds.
    pub async fn give_up_leadership(&self) {
        if self.config().cluster.is_some() && self.config().is_broker() {
            self.ask_metadata_core(|from, token| Message::Presence(from, token, Presence::Stopping)).await;
        }
    }

    /// Gives a connection to another core, which gets it from [`Core::next_connection`].
    pub fn hand_over(&self, core: usize, stream: DetachedStream, accepted: Accepted) {
        assert!(core < self.config().serving_cores(), "a broker's metadata core has no connections");
        self.send(core, Message::Connection(stream, accepted));
    }

    /// The next connection that was given to this core.
    pub async fn next_connection(&self) -> (Stream, Accepted) {
        let (stream, accepted) = self.0.connection_bell.until(|| self.0.connections.borrow_mut().pop_front()).await;
        (self.0.io.adopt(stream), accepted)
    }

    /// Stops every shard cleanly, so that the next start has nothing to replay; whether all could.
    pub async fn stop(&self) -> bool {
        let stops: Vec<_> = (0..self.shards()).map(|shard| self.request(shard, Request::Stop)).collect();
        let mut are_clean = true;
        for stop in stops {
            are_clean &= matches!(stop.await, Some(Reply::Stop(true)));
        }
        are_clean
    }

    /// Sends on what the shard asks of others, for ever.
    pub(super) async fn forward(&self, shard: &Shard) {
        loop {
            let (to, request, sender) = shard.next_outgoing().await;
            let token = self.token();
            self.0.replies.borrow_mut().insert(token, sender);
            self.send(to, Message::Request(self.0.io.core(), token, request));
        }
    }

    fn carrier(&self) -> Weak<dyn Carrier> {
        // Named, so that it is unsized here.
        let carrier: Weak<CoreState> = Rc::downgrade(&self.0);
        carrier
    }

    fn token(&self) -> u64 {
        let token = self.0.next_token.get();
        self.0.next_token.set(token + 1);
        token
    }

    pub(super) fn send(&self, to: usize, message: Message) {
        self.0.mailbox.send(&self.0.io, to, message);
    }

    pub(super) async fn dispatch(&self) {
        loop {
            for message in self.0.mailbox.receive().await {
                self.receive(message);
            }
        }
    }

    pub(super) fn receive(&self, message: Message) {
        match message {
            Message::Request(from, token, request) => {
                let shard = self.0.shard.borrow().clone();
                let shard = shard.expect("only shards are asked");
                shard.handle(request, ReplyTo::Remote(self.carrier(), from, token));
            }
            Message::Reply(token, reply) => self.0.take_reply(token, reply),
            Message::Cancel(from, token) => {
                let shard = self.0.shard.borrow().clone();
                shard.expect("only shards are asked to wait").cancel((from, token));
            }
            Message::Control(from, token, request) => {
                assert_eq!(self.io().core(), self.shards(), "only the metadata core may queue controller requests");
                self.0.controls.borrow_mut().push_back((from, token, request));
                self.0.control_bell.ring();
            }
            Message::ControlReply(token, reply) => {
                let sender = self.0.control_replies.borrow_mut().remove(&token);
                sender.expect("each answer has its question").send(reply);
            }
            Message::Connection(stream, accepted) => {
                self.0.connections.borrow_mut().push_back((stream, accepted));
                self.0.connection_bell.ring();
            }
            Message::Presence(from, token, presence) => {
                self.io().spawn(Class::Foreground, self.clone().change_presence(from, token, presence));
            }
            Message::Lease(lease) => self.shard().on_lease(lease.sent, lease.unconfirmed),
            Message::LeftBehind => self.shard().note_outdated_image(),
            Message::Stream(from, route, stream) => {
                self.io().spawn(Class::Replication, self.shard().serve_upstream(from, route, self.io().adopt(stream)));
            }
            Message::ReadJournals(_)
            | Message::JournalsRead(_)
            | Message::Start(_)
            | Message::Adopted(_)
            | Message::Release
            | Message::Released(_)
            | Message::Ready(_) => unreachable!("the start is over"),
        }
    }

    /// The next message of the start.
    pub(super) async fn next_of_start(&self, early: &mut VecDeque<Message>) -> Message {
        if early.is_empty() {
            early.extend(self.0.mailbox.receive().await);
        }
        early.pop_front().expect("a mailbox gives at least one message")
    }
}
