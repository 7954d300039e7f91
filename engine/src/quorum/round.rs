//! The event loop of a quorum member.
//!
//! Each iteration handles received messages, advances timers, proposes an entry ([`super::active`]), persists and sends
//! Raft's output ([`super::voter`]), applies committed entries, and sends metadata and replies to other nodes
//! ([`super::publisher`]).
//!
//! Every node runs Raft, so that it can respond as soon as it becomes a voter. A non-voter, or a voter behind the
//! retained entries, gets metadata directly from the active controller, so its image can be ahead of its log.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use futures_lite::future::or;

use super::active::Active;
use super::desk::Desk;
use super::forwarder::Heard;
use super::founding::{Founder, Founding, Hello, Identity, Wait};
use super::member::{Member, MemberConfig};
use super::message::{Beat, Lease, Message, Word};
use super::storage::metadata_log::COMPACT_AFTER_BYTES;
use super::storage::raft_log::{Note, RaftLog};
use super::voter::Voter;
use crate::controller::sessions::Sessions;
use crate::controller::{Controller, ControllerReply};
use crate::io::{Instant, Io};
use crate::link::connection::CONNECT_PAUSE;
use crate::link::frame::Sender;
use crate::link::peers::{AddressBook, Event, Peers};
use crate::metadata::{MetadataImage, MetadataRecord, brokers, features, random_id};

/// Maximum idle time between two iterations of the event loop.
const ROUND: Duration = Duration::from_millis(10);
/// Interval between hellos while the node has no bootstrap record.
const HELLO_PAUSE: Duration = Duration::from_millis(50);
/// How long an empty node listens before bootstrapping as the sole controller. If it already belonged to a cluster,
/// those nodes keep trying to connect.
const LISTEN_FIRST: Duration = CONNECT_PAUSE.saturating_mul(10);
/// Minimum interval between log messages about what the node is waiting for.
const REMINDER: Duration = Duration::from_secs(5);

/// A quorum member's main task: bootstraps or joins the cluster, then drives Raft and the controller.
pub(super) struct Round<'a> {
    member: &'a Member,
    io: &'a Io,
    config: &'a MemberConfig,
    peers: &'a Rc<Peers<Message>>,
    identity: Identity,
    /// The bootstrap state machine, if this node is or may become an initial voter.
    founder: Option<Founder>,
    next_hello: Instant,
    next_reminder: Instant,
    /// When this node's broker registration was last rejected.
    turned_away: Option<Instant>,
}

/// The components that exist once the node belongs to a cluster.
struct Parts {
    founding: Founding,
    voter: Voter,
    active: Active,
    desk: Desk,
    /// The nonce last broadcast to all nodes.
    announced: Option<u64>,
}

impl<'a> Round<'a> {
    pub(super) fn new(
        member: &'a Member,
        io: &'a Io,
        config: &'a MemberConfig,
        peers: &'a Rc<Peers<Message>>,
        identity: Identity,
        log: &RaftLog,
    ) -> Round<'a> {
        let held = log.kept().founding.clone();
        let has_part =
            identity.list.contains(&identity.node_id) && held.as_ref().is_none_or(|held| held.names(&identity));
        let founder = has_part.then(|| Founder::new(identity.clone(), held, &mut || io.random_u64()));
        let round = Round {
            member,
            io,
            config,
            peers,
            identity,
            founder,
            next_hello: io.now(),
            next_reminder: io.now() + REMINDER,
            turned_away: None,
        };
        peers.set_book(round.address_book(&MetadataImage::default()));
        round
    }

    /// Runs the bootstrap protocol until a bootstrap record is stored, either a new one or that of an existing cluster.
    pub(super) async fn found(&mut self, log: &mut RaftLog) -> io::Result<()> {
        if log.kept().founding.is_none() && self.config.lists_itself_alone() {
            self.listen_first(log).await?;
        }
        while log.kept().founding.is_none() {
            let (seen, mut welcome) = (self.member.bell.rings(), None);
            if let Some(founder) = &mut self.founder {
                founder.found(&mut || self.io.random_u64());
            }
            for event in self.member.take_events() {
                match event {
                    Event::Message(from, Message::Hello(hello), _) => self.hear(from, hello),
                    Event::Message(_, Message::Welcome(founding, epochs), _) if !founding.names(&self.identity) => {
                        welcome = Some((founding, epochs))
                    }
                    _ => {}
                }
            }
            let founded = self.founder.as_ref().and_then(Founder::founding).cloned();
            if let Some((founding, epochs)) = founded.map(|founding| (founding, Vec::new())).or(welcome) {
                if planted!(OfferBeforeDurable) {
                    self.next_hello = self.io.now();
                    self.say_hello(false);
                }
                log.keep(vec![Note::Founding(founding.clone()), Note::ClusterEpochs(epochs)]).await?;
                let cluster_epoch = log.kept().cluster_epoch();
                self.peers.set_own(Sender { cluster_id: founding.cluster_id, cluster_epoch, ..self.peers.own() });
                match self.founder.take_if(|founder| founder.founding().is_none()) {
                    Some(_) => tracing::warn!("{}", Wait::FoundedWithout(founding)),
                    None => tracing::info!(cluster_id = %founding.cluster_id, "joined cluster"),
                }
            }
            self.say_hello(log.kept().founding.is_none());
            let wait = self.founder.as_ref().and_then(Founder::waits_for);
            self.remind(|| {
                wait.map_or("waiting to join: no node in --controllers has reported a running cluster yet".to_owned(), |it| it.to_string())
            });
            or(self.member.bell.rung_since(seen), self.io.sleep(ROUND)).await;
        }
        Ok(())
    }

    /// Listens before bootstrapping as the sole controller, and fails if a node of an existing cluster connects. This
    /// node may have belonged to a cluster that has grown since (bootstrap F8).
    async fn listen_first(&self, log: &mut RaftLog) -> io::Result<()> {
        self.io.sleep(LISTEN_FIRST).await;
        let Some(Sender { node_id, cluster_id, .. }) = self.peers.claimant() else { return Ok(()) };
        // Nothing was sent yet, so drop the identity to allow a restart with a different controller list.
        log.begin_anew(Vec::new()).await?;
        Err(io::Error::other(format!(
            "node {node_id} expects this node to belong to cluster {cluster_id}, but its data directory is \
             empty; not bootstrapping a second cluster. If the disk is just not mounted, mount it; if it is \
             lost, add the other voters to --controllers"
        )))
    }

    /// Runs the event loop after bootstrap. Returns only on a fatal error.
    pub(super) async fn go_on(&mut self, mut log: RaftLog) -> io::Result<()> {
        let (io, began) = (self.io, self.io.now());
        let mut controller = Controller::new(self.config.settings.clone());
        controller.bound(self.config.bounds);
        let mut active = Active::new(io, controller, Sessions::new(io.now(), self.config.timing));
        log.take_snapshot().try_for_each(|part| active.receive(part))?;
        let founding = log.kept().founding.clone().expect("the event loop must not run without a bootstrap record");
        let mut parts = Parts { founding, voter: Voter::new(io, log), active, desk: Desk::new(io), announced: None };
        // Apply the stored entries first, so that Raft knows the current voters before its first tick.
        self.advance(&mut parts).await?;
        loop {
            let seen = self.member.bell.rings();
            self.member.round_began.set(io.now());
            for event in self.member.take_events() {
                match event {
                    Event::Message(from, message, _) if self.is_of_other_epoch(from) => {
                        self.meet(from, message, &mut parts).await?
                    }
                    Event::Message(_, Message::Raft(message, stored), _)
                        if let Some(lost) = parts.voter.lost_entry(&message, stored) =>
                    {
                        return self.give_up_vote(parts.voter.log(), lost).await;
                    }
                    event => self.take(event, &mut parts)?,
                }
            }
            parts.voter.tick();
            self.advance(&mut parts).await?;
            if parts.voter.has_vote() {
                let first = |controller: &Controller| self.first_records(controller, &parts.founding);
                parts.active.decide(first, |data| parts.voter.propose(data)).await;
                self.announce(&mut parts);
                self.advance(&mut parts).await?;
            }
            self.tell_others(&mut parts);
            parts
                .voter
                .compact_if_grown(&parts.active, self.config.snapshot_after_bytes.unwrap_or(COMPACT_AFTER_BYTES))
                .await?;
            parts.voter.keep_others().await?;
            self.say_hello(false);
            self.look_at_founding(parts.voter.log()).await?;
            let last_news = self.member.controller_heard().max(self.turned_away);
            if io.now().since(last_news.unwrap_or(began)) > REMINDER {
                self.remind(|| {
                    "no contact with an active controller; check that a majority of the voters is running \
                     and reachable".to_owned()
                });
            }
            or(self.member.bell.rung_since(seen), io.sleep(ROUND)).await;
        }
    }

    fn is_of_other_epoch(&self, from: Sender) -> bool {
        let own = self.peers.own();
        from.cluster_id == own.cluster_id && from.cluster_epoch != own.cluster_epoch
    }

    /// Handles a message from another cluster epoch (see [`super::unsafe_recovery`]). A node in an ancestor epoch
    /// discards its metadata and exits, because its shards have already applied that metadata. Sibling epochs have
    /// issued the same leader epochs and must never mix.
    async fn meet(&mut self, from: Sender, message: Message, parts: &mut Parts) -> io::Result<()> {
        let (log, own) = (parts.voter.log(), self.peers.own().cluster_epoch);
        let has_come_of = |epochs: &[u32], epoch| epoch == 0 || epochs.contains(&epoch);
        match message {
            _ if has_come_of(&log.kept().cluster_epochs, from.cluster_epoch) => {
                self.peers.answer(from, Message::Welcome(parts.founding.clone(), log.kept().cluster_epochs.clone()));
            }
            Message::Welcome(founding, epochs) if has_come_of(&epochs, own) => {
                let survivor = *founding.voters.keys().next().unwrap_or(&from.node_id);
                log.give_way(founding, epochs).await?;
                return Err(io::Error::other(format!(
                    "force-standalone was run on node {survivor}, so this node has discarded its metadata \
                     and its vote; restart it with that node in --controllers"
                )));
            }
            _ => self.remind(|| {
                format!("node {} follows a different voter on which force-standalone was also run; keep one of the \
                     two clusters, and restart the other's nodes with empty disks", from.node_id)
            }),
        }
        Ok(())
    }

    /// Drops the vote of a disk found to be an older copy, and returns the error with which the node exits. Having
    /// forgotten entries and votes, it could otherwise elect a voter that is missing committed entries.
    async fn give_up_vote(&self, log: &mut RaftLog, lost: u64) -> io::Result<()> {
        let (last, node_id) = (log.kept().last_index(), self.identity.node_id);
        log.become_other(random_id(&mut || self.io.random_u64()), None).await?;
        Err(io::Error::other(format!(
            "this voter had acknowledged entry {lost}, but its log ends at {last}: the data directory is an \
             older copy and has now lost its vote; start with the original directory, or restart with this \
             one and run `corelog cluster replace-disk {node_id}`"
        )))
    }

    /// While the Raft log is empty, records and logs that the bootstrap has failed if it can never reach a majority
    /// (bootstrap F6).
    async fn look_at_founding(&mut self, log: &mut RaftLog) -> io::Result<()> {
        if log.kept().last_index() > 0 {
            return Ok(());
        }
        if !log.kept().is_doomed && self.founder.as_ref().is_some_and(Founder::is_doomed) {
            log.keep(vec![Note::Doomed]).await?;
        }
        if log.kept().is_doomed {
            self.remind(|| {
                "the founding cannot succeed, for most of the disks that it was begun with are gone; stop this node, and see `corelog \
                 cluster abort-bootstrap`"
                    .to_owned()
            });
        }
        Ok(())
    }

    /// Returns the records with which a cluster's first entry begins, including the initial voters. Empty once they
    /// have been applied.
    fn first_records(&self, controller: &Controller, founding: &Founding) -> Vec<MetadataRecord> {
        let mut records = controller.found(|| founding.cluster_id);
        if controller.image().voters.is_empty() {
            for (id, directory_id) in &founding.voters {
                let address = self.config.controllers.get(id).cloned().unwrap_or_default();
                records.push(MetadataRecord::Voter {
                    id: *id,
                    voter: Some(brokers::Voter { directory_id: *directory_id, address }),
                });
            }
        }
        records
    }

    fn take(&mut self, event: Event<Message>, parts: &mut Parts) -> io::Result<()> {
        let Parts { founding, voter, active, desk, .. } = parts;
        let (from, message) = match event {
            Event::Message(from, message, _) => (from, message),
            Event::Refused(node) => {
                voter.on_dead(node);
                let image = active.image().clone();
                desk.last_of(node)
                    .into_iter()
                    .for_each(|last| active.sessions.on_refused(&image, node, last.incarnation));
                return Ok(());
            }
            Event::Stream(..) => unreachable!("replication connections go to the shards, not to the quorum event loop"),
        };
        match message {
            // Bootstrap F5: an empty node that is not an initial voter joins as a non-voter. Wait for the first entry,
            // because until then the bootstrap may be aborted.
            Message::Hello(hello)
                if hello.founding.is_none() && !founding.names(&hello.identity) && active.image().offset > 0 =>
            {
                self.peers.answer(from, Message::Welcome(founding.clone(), voter.log().kept().cluster_epochs.clone()));
            }
            Message::Hello(hello) => self.hear(from, hello),
            Message::Raft(message, _) => voter.step(from.node_id, message, active),
            Message::Beat(beat) => self.answer_beat(from, beat, parts),
            Message::Register(registration, echo) => {
                drop(active.registrations.insert(from.node_id, (from, *registration, echo)))
            }
            Message::NotRegistered(why) => {
                self.turned_away = Some(self.io.now());
                self.remind(|| format!("this broker is not registered yet: {why}"));
            }
            Message::Entries(first, entries) => {
                (first..).zip(entries).try_for_each(|(index, (term, data))| active.apply(index, term, data))?;
            }
            Message::Snapshot(part) => active.receive(part)?,
            Message::Ask(ask) if active.term().is_some() => {
                desk.on_ask(from, ask, active).into_iter().for_each(|reply| self.peers.answer(from, reply));
            }
            Message::Voters(offset, addresses) if offset > active.image().offset.max(self.member.hints.borrow().0) => {
                self.member.hints.replace((offset, addresses));
                self.peers.set_book(self.address_book(active.image()));
            }
            Message::Ask(_) | Message::Welcome(..) | Message::Voters(..) => {}
            Message::Word(_) | Message::Reply(..) => unreachable!("controller heartbeats and replies are handled before they reach the event loop"),
        }
        Ok(())
    }

    fn answer_beat(&self, from: Sender, beat: Beat, Parts { voter, active, desk, .. }: &mut Parts) {
        let image = active.image().clone();
        desk.on_beat(from, beat, &image);
        voter.on_stored(beat.directory_id, beat.stored);
        beat.heartbeat.into_iter().for_each(|heartbeat| active.sessions.on_heartbeat(self.io.now(), &image, heartbeat));
        let term = active.term().filter(|term| Some(*term) == voter.active_term());
        if let Some((term, nonce)) = term.zip(active.sessions.nonce()) {
            let is_alive = image.incarnation(from.node_id) == Some(from.incarnation) && !image.is_fenced(from.node_id);
            let lease = is_alive.then(|| Lease { sent: beat.sent, unconfirmed: voter.unconfirmed() });
            self.peers.answer(from, Message::Word(Word { term, committed: image.offset, nonce, lease }));
        } else if self.has_id_of_controller(from, &beat, &image) {
            // That node sends its controller messages to itself, so only the other voters can report the conflict.
            let why =
                format!("Another running process has node id {}. Start this one with a different --node-id.", from.node_id);
            self.peers.answer(from, Message::NotRegistered(why));
        } else if beat.applied < image.offset {
            // Send the current voters: the active controller may not be in that node's list (bootstrap F7: the list is
            // only a hint).
            let addresses = image.voters.iter().map(|(id, voter)| (*id, voter.address.clone())).collect();
            self.peers.answer(from, Message::Voters(image.offset, addresses));
        }
    }

    /// Returns true if the heartbeat has the active controller's node id but a different directory id.
    fn has_id_of_controller(&self, from: Sender, beat: &Beat, image: &MetadataImage) -> bool {
        let is_alive =
            |heard: Heard| heard.node_id == from.node_id && self.io.now().since(heard.at) < self.config.timing.lease;
        self.member.controller().is_some_and(is_alive)
            && image.voters.get(&from.node_id).is_some_and(|voter| voter.directory_id != beat.directory_id)
    }

    /// Persists and sends Raft's output, applies newly committed entries, and hands the resulting image to the member.
    async fn advance(&mut self, Parts { founding, voter, active, desk, .. }: &mut Parts) -> io::Result<()> {
        for entry in voter.advance(|to, message, stored| self.peers.send(to, Message::Raft(message, stored))).await? {
            active.apply(entry.index, entry.term, entry.data)?;
        }
        assert!(voter.stored() >= self.member.stored.get(), "the durable commit index must not decrease");
        self.member.stored.set(voter.stored());
        let (image, own) = (active.image().clone(), self.peers.own());
        // An image from a later term shows that this leader was deposed, even if Raft does not know yet. The applied
        // entries are then not its own.
        let mut term = voter.active_term().filter(|term| *term == active.applied_term());
        if planted!(DecidesBeforeOwnEntry) {
            term = voter.active_term();
        }
        if active.term() != term {
            desk.on_new_term();
            term.into_iter().for_each(|term| tracing::info!(term, "this node is the active controller"));
        }
        self.member.is_active.set(term.is_some());
        for (to, mut reply) in active.set_term(term) {
            if let (ControllerReply::DescribeQuorum(Ok(state)), Some(term)) = (&mut reply, active.term()) {
                *state = Some(desk.describe(&image, own.node_id, term));
            }
            desk.hold(to, image.offset, reply);
        }
        voter.follow(&image, founding);
        self.member.set_receiving(active.receiving());
        if image.offset > self.member.image().offset {
            if let Some((feature, level)) = features::unsupported(&image) {
                return Err(io::Error::other(format!(
                    "the cluster has finalized {feature} at level {level}, which this version of Corelog \
                     does not support; upgrade this node"
                )));
            }
            if self.config.lists_itself_alone() && image.voters.len() > 1 && self.member.image().voters.len() <= 1 {
                tracing::warn!(
                    "--controllers lists only this node; add the other voters before the next restart, or \
                     starting on an empty disk could bootstrap a second cluster"
                );
            }
            let was_registered = self.member.is_registered();
            if image.offset >= self.member.hints.borrow().0 {
                self.member.hints.take();
            }
            self.peers.set_book(self.address_book(&image));
            self.member.set_image(image, active.take_delta());
            if self.member.is_registered() && !was_registered {
                voter.log().keep(vec![Note::Registered(own.incarnation)]).await?;
            }
        }
        Ok(())
    }

    /// Broadcasts a new controller nonce immediately, without waiting for the nodes' next heartbeats.
    fn announce(&self, Parts { active, desk, announced, .. }: &mut Parts) {
        let nonce = active.sessions.nonce();
        if let Some((term, nonce)) = active.term().zip(nonce).filter(|_| std::mem::replace(announced, nonce) != nonce) {
            desk.senders().for_each(|to| {
                self.peers
                    .answer(to, Message::Word(Word { term, committed: active.image().offset, nonce, lease: None }))
            });
        }
    }

    fn tell_others(&self, Parts { voter, active, desk, .. }: &mut Parts) {
        active.turned_away.drain(..).for_each(|(to, why)| self.peers.answer(to, Message::NotRegistered(why)));
        let metadata = if voter.leads_with(active.image()) { desk.feed(active, voter.log()) } else { Vec::new() };
        metadata
            .into_iter()
            .chain(desk.release(active.image()))
            .for_each(|(to, message)| self.peers.answer(to, message));
    }

    /// Returns the addresses to stay connected to. Every node connects to the voters. Voters also connect to each
    /// broker, in order to detect when its process exits.
    fn address_book(&self, image: &MetadataImage) -> AddressBook {
        let is_voter = image.voters.contains_key(&self.identity.node_id);
        let of_flags = self.config.controllers.iter().map(|(id, address)| (*id, address.clone()));
        let of_voters = image.voters.iter().map(|(id, voter)| (*id, voter.address.clone()));
        let brokers = image.brokers.values().filter(|broker| is_voter || image.voters.contains_key(&broker.id));
        let of_brokers = brokers.filter_map(|broker| Some((broker.id, broker.cluster_address()?)));
        let of_hints = self.member.hints.borrow().1.clone();
        let mut book: AddressBook = BTreeMap::new();
        for (id, address) in
            of_flags.chain(of_voters).chain(of_brokers).chain(of_hints).filter(|(_, address)| !address.is_empty())
        {
            let known = book.entry(id).or_default();
            if !known.contains(&address) {
                known.push(address);
            }
        }
        book
    }

    fn hear(&mut self, from: Sender, hello: Hello) {
        if let Some(founder) = self.founder.as_mut().filter(|_| hello.identity.node_id == from.node_id) {
            founder.on_hello(hello, &mut || self.io.random_u64());
        }
    }

    /// Sends hellos to the listed controllers when due. An initial voter continues after bootstrap, to offer the record
    /// to the others.
    fn say_hello(&mut self, is_blank: bool) {
        if self.io.now() < self.next_hello || (!is_blank && self.founder.is_none()) {
            return;
        }
        self.next_hello = self.io.now() + if is_blank { HELLO_PAUSE } else { self.config.timing.heartbeat };
        let of_stranger =
            || Hello { identity: self.identity.clone(), founding: None, nonce: 0, echo: None, round: None };
        for to in self.config.controllers.keys().filter(|id| **id != self.identity.node_id) {
            self.peers.send(*to, Message::Hello(self.founder.as_ref().map_or_else(of_stranger, |it| it.hello(*to))));
        }
    }

    fn remind(&mut self, sentence: impl FnOnce() -> String) {
        if self.io.now() >= self.next_reminder {
            self.next_reminder = self.io.now() + REMINDER;
            tracing::warn!("{}", sentence());
        }
    }
}
