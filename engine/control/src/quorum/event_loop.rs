//! The event loop through which a node takes part in the metadata quorum.
//!
//! Each iteration does the following:
//!
//! 1. Handles received messages and timers.
//! 2. Proposes a Raft entry, if this node is the active controller ([`super::active`]).
//! 3. Persists Raft's state and sends its messages ([`super::voter`]).
//! 4. Applies committed entries.
//! 5. Sends metadata and replies to other nodes ([`super::publisher`]).
//!
//! Even non-voters run Raft, so that they can respond as soon as they become voters. They get their metadata directly
//! from the active controller, as do voters too far behind to catch up from its log. A node's metadata can therefore be
//! newer than its own Raft log.
//!
//! A single node does only steps 2 to 4, for its own requests.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::{MetadataImage, MetadataRecord, brokers, features, random_id};
use engine_runtime::io::{Instant, Io, WarningThrottle};
use engine_runtime::limits::FILE_CHECK_INTERVAL;
use engine_runtime::link::connection::{RECONNECT_DELAY, TrafficClass};
use engine_runtime::link::frame::Sender;
use engine_runtime::link::peers::{AddressBook, Event, Peers};

use super::active::QuorumController;
use super::bootstrap::{BootstrapRecord, BootstrapWait, Bootstrapper, Hello, Identity};
use super::cluster_id::ClusterIdAgreement;
use super::discovery::Witnesses;
use super::forwarder::ControllerContact;
use super::member::{Member, MemberConfig};
use super::message::{ControllerHeartbeat, Lease, Message, NodeHeartbeat};
use super::publisher::Publisher;
use super::storage::metadata_log::COMPACT_AFTER_BYTES;
use super::storage::raft_log::{RaftLog, RaftLogRecord};
use super::voter::{RaftMessage, Voter};
use crate::controller::sessions::Sessions;
use crate::controller::{Controller, ControllerReply, ControllerRequest, migration};

/// Maximum idle time between two iterations of the event loop during bootstrap, and while a change is in progress.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Interval between bootstrap messages to the controllers while this node has no cluster yet.
const HELLO_INTERVAL: Duration = Duration::from_millis(50);
/// How long a node with an empty disk waits before creating a new cluster, if it is the only configured controller.
///
/// The node may in fact belong to an existing cluster and have lost its disk. The delay gives that cluster's nodes time
/// to connect, which stops it from creating a second cluster.
const SOLE_BOOTSTRAP_DELAY: Duration = RECONNECT_DELAY.saturating_mul(10);
/// Minimum interval between log messages about what the node is waiting for.
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// The task through which a node takes part in the metadata quorum. It forms or joins a cluster, then runs Raft and the
/// controller.
pub(super) struct EventLoop<'a> {
    member: &'a Member,
    io: &'a Io,
    config: &'a MemberConfig,
    peers: &'a Rc<Peers<Message>>,
    identity: Identity,
    /// The state machine that forms a new cluster with the other initial voters of the metadata quorum. `None` if this
    /// node cannot be one of those voters.
    bootstrapper: Option<Bootstrapper>,
    /// `Some` while this node is an empty initiator that may not begin the bootstrap yet.
    witnesses: Option<Witnesses>,
    cluster_id: ClusterIdAgreement,
    next_hello: Instant,
    warnings: WarningThrottle,
    /// When this node's broker registration was last rejected.
    rejected_at: Option<Instant>,
}

/// The parts of the quorum event loop, such as Raft and the controller, that are created only once the node has formed
/// or joined a cluster.
struct Components {
    bootstrap: BootstrapRecord,
    voter: Voter,
    active: QuorumController,
    publisher: Publisher,
    /// The nonce that this node, as active controller, last announced to all nodes. `None` if there is none. A broker
    /// repeats the nonce in its heartbeats to prove that it was still alive after the announcement.
    announced: Option<u64>,
}

impl<'a> EventLoop<'a> {
    pub(super) fn new(
        member: &'a Member,
        io: &'a Io,
        config: &'a MemberConfig,
        peers: &'a Rc<Peers<Message>>,
        identity: Identity,
        log: &RaftLog,
    ) -> EventLoop<'a> {
        let held = log.persistent().bootstrap.clone();
        let is_initial_voter = identity.controllers.contains(&identity.node_id)
            && held.as_ref().is_none_or(|held| held.includes(&identity));
        let is_initiator = held.is_none() && identity.controllers.first() == Some(&identity.node_id);
        let witnesses = is_initiator.then(|| Witnesses::new(io.random_u64()));
        let bootstrapper = is_initial_voter.then(|| Bootstrapper::new(identity.clone(), held, &mut || io.random_u64()));
        let event_loop = EventLoop {
            member,
            io,
            config,
            peers,
            identity,
            bootstrapper,
            witnesses,
            cluster_id: ClusterIdAgreement::new(config.cluster_id.clone()),
            next_hello: io.now(),
            warnings: WarningThrottle::new(WARNING_INTERVAL),
            rejected_at: None,
        };
        event_loop.warnings.postpone(io.now() + WARNING_INTERVAL);
        peers.set_address_book(event_loop.address_book(&MetadataImage::default()));
        event_loop
    }

    /// Forms a new cluster or joins an existing one. Returns once the cluster id and initial voters are stored in
    /// `log`.
    pub(super) async fn bootstrap(&mut self, log: &mut RaftLog) -> io::Result<()> {
        let mut id_conflict = None;
        while log.persistent().bootstrap.is_none() {
            let (seen, mut welcome) = (self.member.notify.generation(), None);
            self.use_discovered_nodes(&MetadataImage::default());
            let witness_wait = self.await_witnesses(log).await?;
            if let Some(bootstrapper) = self.bootstrapper.as_mut().filter(|_| self.witnesses.is_none()) {
                bootstrapper.try_bootstrap(&mut || self.io.random_u64());
            }
            for event in self.member.take_events() {
                match event {
                    Event::Message(from, Message::Hello(hello), _) => {
                        if let (Some(_), Some(actual)) = (&hello.bootstrap, &hello.cluster_id) {
                            self.cluster_id.check(actual).map_err(io::Error::other)?;
                            continue;
                        }
                        match self.cluster_id.on_hello(&hello, &self.identity, &self.member.image()) {
                            Ok(()) => self.on_hello_while_empty(from, hello),
                            Err(conflict) => id_conflict = Some(conflict),
                        }
                    }
                    Event::Message(_, Message::Welcome(bootstrap, epochs), _)
                        if !bootstrap.includes(&self.identity) =>
                    {
                        welcome = Some((bootstrap, epochs))
                    }
                    _ => {}
                }
            }
            let created = self.bootstrapper.as_ref().and_then(Bootstrapper::bootstrap).cloned();
            if let Some((bootstrap, epochs)) = created.map(|bootstrap| (bootstrap, Vec::new())).or(welcome) {
                if planted!(OfferBeforeDurable) {
                    self.next_hello = self.io.now();
                    self.send_hellos(false);
                }
                log.append(vec![RaftLogRecord::Bootstrap(bootstrap.clone()), RaftLogRecord::ClusterEpochs(epochs)])
                    .await?;
                self.witnesses = None;
                let cluster_epoch = log.persistent().cluster_epoch();
                self.peers.set_identity(Sender {
                    cluster_id: bootstrap.cluster_id,
                    cluster_epoch,
                    ..self.peers.identity()
                });
                match self.bootstrapper.take_if(|bootstrapper| bootstrapper.bootstrap().is_none()) {
                    Some(_) => tracing::warn!("{}", BootstrapWait::BootstrappedWithout(bootstrap)),
                    None => tracing::info!(cluster_id = %bootstrap.cluster_id, "joined cluster"),
                }
            }
            self.send_hellos(log.persistent().bootstrap.is_none());
            let wait = self.bootstrapper.as_ref().and_then(Bootstrapper::wait_reason);
            self.warn_periodically(|| {
                id_conflict.take().or(witness_wait).or(wait.map(|it| it.to_string())).unwrap_or_else(|| {
                    "waiting to join the cluster: no node in --controllers or controller.quorum.bootstrap.servers has \
                     reported a running cluster yet. A new cluster needs initial voters: list them in --controllers, or \
                     format one node with --standalone"
                        .to_owned()
                })
            });
            self.io.timeout(POLL_INTERVAL, self.member.notify.notified_since(seen)).await;
        }
        Ok(())
    }

    fn use_discovered_nodes(&self, image: &MetadataImage) {
        if self.member.discovery.take_change() {
            self.peers.set_address_book(self.address_book(image));
        }
    }

    /// Lets the initiator begin the bootstrap once its witnesses allow that (rule F10). Until then, returns the reason.
    async fn await_witnesses(&mut self, log: &mut RaftLog) -> io::Result<Option<String>> {
        let Some(witnesses) = &mut self.witnesses else { return Ok(None) };
        let mut ids = match self.member.discovery.all_ids(&self.config.bootstrap_servers) {
            Ok(ids) => ids,
            Err(server) => {
                return Ok(Some(format!(
                    "cluster bootstrap is waiting for the bootstrap server {server}, which may already have a cluster. \
                     Start that node. Only if no cluster has ever existed, you can instead remove it from \
                     controller.quorum.bootstrap.servers for the first start"
                )));
            }
        };
        let own = self.identity.node_id;
        if ids.contains(&own) {
            return Ok(Some(format!(
                "cluster bootstrap is blocked, because a bootstrap server also has the node id {own}"
            )));
        }
        ids.retain(|id| !self.identity.controllers.contains(id));
        if !witnesses.have_confirmed(&ids, || self.io.random_u64()) {
            return Ok(Some(witnesses.wait_reason(&ids)));
        }
        self.witnesses = None;
        if self.config.is_sole_controller() {
            self.check_no_existing_cluster(log).await?;
        }
        Ok(None)
    }

    fn on_hello_while_empty(&mut self, from: Sender, hello: Hello) {
        if let Some(round) = Witnesses::round_to_confirm(&hello, &self.identity) {
            self.peers.reply(from, Message::Hello(Hello { echo: Some(round), ..self.non_voter_hello() }));
        }
        match &mut self.witnesses {
            Some(witnesses) => witnesses.on_hello(&hello),
            None => self.on_hello(from, hello),
        }
    }

    /// Checks that no cluster exists yet, before the only configured controller creates one on its empty disk. Waits
    /// briefly, and fails if a node of an existing cluster connects.
    ///
    /// Without this check, a controller that has lost its disk would create a second cluster. This is rule F8 of the
    /// bootstrap model in `engine/model`.
    async fn check_no_existing_cluster(&self, log: &mut RaftLog) -> io::Result<()> {
        self.io.sleep(SOLE_BOOTSTRAP_DELAY).await;
        let Some(Sender { node_id, cluster_id, .. }) = self.peers.last_inbound_peer() else { return Ok(()) };
        // Nothing was sent yet, so drop the identity to allow a restart with a different controller list.
        log.reset(Vec::new()).await?;
        Err(io::Error::other(format!(
            "node {node_id} expects this node to belong to cluster {cluster_id}, but this node's data directory is \
             empty; not bootstrapping a second cluster. If the disk is just not mounted, mount it; if the disk is \
             lost, add the other voters to --controllers"
        )))
    }

    /// Runs the event loop of a cluster's node after bootstrap. Returns only on a fatal error.
    pub(super) async fn run(&mut self, log: RaftLog) -> io::Result<()> {
        let (io, began) = (self.io, self.io.now());
        let last_at_start = log.persistent().last_index();
        let mut components = self.replay(log).await?;
        let mut has_stayed_sole = components.voter.is_sole();
        let knows_others = self.config.controllers.len() > 1 || self.config.bootstrap_servers.len() > 1;
        if has_stayed_sole && knows_others && last_at_start > 0 {
            // The disk may be a copy from before the others became voters. Let them connect before the election.
            io.sleep(SOLE_BOOTSTRAP_DELAY).await;
        }
        loop {
            has_stayed_sole &= components.voter.is_sole();
            let seen = self.member.notify.generation();
            let offset_before = components.active.image().offset;
            self.member.iteration_started.set(io.now());
            self.use_discovered_nodes(components.active.image());
            for event in self.member.take_events() {
                match event {
                    Event::Message(from, message, _) if self.is_of_other_epoch(from) => {
                        self.on_other_cluster_epoch(from, message, &mut components).await?
                    }
                    event => {
                        if let Event::Message(_, Message::Raft(RaftMessage(message), stored), _) = &event
                            && let Some(lost) = components.voter.lost_entry(message, *stored)
                        {
                            let log = components.voter.log();
                            let last = log.persistent().last_index();
                            return self.on_restored_disk(log, lost, last).await;
                        }
                        // The only voter has every committed entry, and has given no other node a vote since its start.
                        // Its present log proves nothing, because it appends without asking any other node.
                        if let Event::Message(from, message, _) = &event
                            && has_stayed_sole
                            && from.node_id != self.identity.node_id
                            && let Some(lost) = message.committed_at_voter().filter(|index| *index > last_at_start)
                        {
                            return self.on_restored_disk(components.voter.log(), lost, last_at_start).await;
                        }
                        self.handle_event(event, &mut components)?
                    }
                }
            }
            components.voter.tick();
            let handicap = if !components.voter.has_vote() {
                None
            } else if components.active.judge_brokers() {
                Some("its broker is degraded")
            } else if migration::prefers_other_voter(components.active.image(), self.identity.node_id) {
                Some("it cannot manage brokers at the cluster's corelog.version")
            } else {
                None
            };
            components.voter.resign_if_unfit(handicap, self.peers.log_failures(), self.config.timing.lease);
            self.advance(&mut components).await?;
            if components.voter.has_vote() {
                self.propose(&mut components).await;
                self.announce(&mut components);
                self.advance(&mut components).await?;
            }
            self.send_to_peers(&mut components);
            self.compact_if_grown(&mut components).await?;
            components.voter.persist_peer_progress().await?;
            self.send_hellos(false);
            self.check_bootstrap_failed(components.voter.log()).await?;
            let last_contact = self.member.last_controller_contact().max(self.rejected_at);
            if io.now().since(last_contact.unwrap_or(began)) > WARNING_INTERVAL {
                self.warn_periodically(|| {
                    "no contact with an active controller; check that a majority of the voters is running \
                     and reachable"
                        .to_owned()
                });
            }
            let deadline = self.next_deadline(&components, offset_before);
            io.timeout_at(deadline, self.member.notify.notified_since(seen)).await;
        }
    }

    /// Runs the event loop of a single node, which has no messages or timers to handle. Returns only on a fatal error.
    pub(super) async fn run_alone(&mut self, log: RaftLog) -> io::Result<()> {
        let own = self.peers.identity();
        let mut components = self.replay(log).await?;
        components.voter.tick();
        self.advance(&mut components).await?;
        let term =
            components.active.term().ok_or(io::Error::other("the metadata log does not give this node a vote"))?;
        // The member considers its metadata current once it has heard from an active controller.
        let heartbeat =
            ControllerHeartbeat { term, committed: components.active.image().offset, nonce: 0, lease: None };
        self.peers.reply(own, Message::ControllerHeartbeat(heartbeat));
        loop {
            let seen = self.member.notify.generation();
            let requests = self.member.loopback.borrow_mut().take_requests();
            for (number, request) in requests {
                match request {
                    ControllerRequest::Operations(json) => self.member.driver.submit((own, number), &json),
                    request => components.active.enqueue((own, number), request),
                }
            }
            self.propose(&mut components).await;
            self.advance(&mut components).await?;
            let offset = components.active.image().offset;
            for ((_, number), reply) in self.member.driver.take_replies() {
                self.member.loopback.borrow_mut().hold(number, offset, reply);
            }
            self.member.loopback.borrow_mut().release(self.member.published());
            if let Some((node, number, report)) = self.member.load_report.take() {
                self.member.driver.on_load_report(node, number, report);
            }
            self.compact_if_grown(&mut components).await?;
            components.voter.log().forget_entries(offset as u64);
            if components.active.has_requests() {
                self.io.yield_now().await;
                continue;
            }
            self.io.timeout(FILE_CHECK_INTERVAL, self.member.notify.notified_since(seen)).await;
            if self.member.notify.generation() == seen {
                components.voter.log().check_writable()?;
            }
        }
    }

    /// Starts Raft and the controller. Applies the stored entries, so that Raft knows the current voters before its
    /// first tick.
    async fn replay(&mut self, mut log: RaftLog) -> io::Result<Components> {
        let io = self.io;
        let mut controller = Controller::new(self.config.settings.clone());
        controller.set_limits(self.config.limits);
        controller.set_pattern_compiler(self.config.compile_pattern);
        let sessions = Sessions::new(io.now(), self.config.timing);
        let mut active = QuorumController::new(io, controller, sessions, self.config.is_single_node());
        log.take_snapshot().try_for_each(|part| active.receive_snapshot_part(part))?;
        let bootstrap =
            log.persistent().bootstrap.clone().expect("the event loop must not run without a bootstrap record");
        let mut components = Components {
            bootstrap,
            voter: Voter::new(io, log),
            active,
            publisher: Publisher::new(io),
            announced: None,
        };
        self.advance(&mut components).await?;
        Ok(components)
    }

    /// Lets the controller propose its next entry, if it is active.
    async fn propose(&self, Components { bootstrap, voter, active, .. }: &mut Components) {
        let first = |controller: &Controller| self.first_records(controller, bootstrap);
        active.propose_next(first, async |data| voter.propose(data).await).await;
    }

    async fn compact_if_grown(&self, Components { voter, active, .. }: &mut Components) -> io::Result<()> {
        voter.compact_if_grown(active, self.config.snapshot_after_bytes.unwrap_or(COMPACT_AFTER_BYTES)).await
    }

    /// Returns when the next iteration must run if no message arrives. `offset_before` is the metadata offset at the
    /// start of this iteration. Periodic work that needs no precision, such as rebalancing, runs with Raft's ticks.
    fn next_deadline(&self, Components { voter, active, publisher, .. }: &Components, offset_before: i64) -> Instant {
        let has_work = active.has_requests() || active.sessions.is_fencing() || publisher.holds_replies();
        let is_busy = has_work || active.image().offset != offset_before;
        // The sessions treat a gap of one heartbeat interval between iterations as a pause of the process.
        let max_sleep = if is_busy { POLL_INTERVAL } else { POLL_INTERVAL.max(self.config.timing.heartbeat / 4) };
        let deadline = voter.next_deadline().min(self.io.now() + max_sleep);
        active.sessions.next_expiry().map_or(deadline, |expiry| expiry.min(deadline))
    }

    fn is_of_other_epoch(&self, from: Sender) -> bool {
        let own = self.peers.identity();
        from.cluster_id == own.cluster_id && from.cluster_epoch != own.cluster_epoch
    }

    /// Handles a message from a node whose cluster epoch differs from this node's.
    ///
    /// The cluster epoch changes when an operator recovers a lost quorum with `force-standalone` (see
    /// [`super::unsafe_recovery`]). There are three cases:
    ///
    /// - The sender's epoch is outdated. This node replies with the new one.
    /// - This node's epoch is outdated. It discards its stored metadata. It also exits, because the running process has
    ///   already applied that metadata.
    /// - Each side was recovered separately. This node only logs a warning. The two clusters must never merge, because
    ///   they have issued the same leader epochs.
    async fn on_other_cluster_epoch(
        &mut self,
        from: Sender,
        message: Message,
        components: &mut Components,
    ) -> io::Result<()> {
        let (log, own) = (components.voter.log(), self.peers.identity().cluster_epoch);
        let descends_from = |epochs: &[u32], epoch| epoch == 0 || epochs.contains(&epoch);
        match message {
            _ if descends_from(&log.persistent().cluster_epochs, from.cluster_epoch) => {
                self.peers.reply(
                    from,
                    Message::Welcome(components.bootstrap.clone(), log.persistent().cluster_epochs.clone()),
                );
            }
            Message::Welcome(bootstrap, epochs) if descends_from(&epochs, own) => {
                let survivor = *bootstrap.voters.keys().next().unwrap_or(&from.node_id);
                log.join_cluster_epoch(bootstrap, epochs).await?;
                return Err(io::Error::other(format!(
                    "force-standalone was run on node {survivor}, making that node the only voter of the controller \
                     quorum. This node has therefore discarded its metadata and is no longer a voter; restart it \
                     with that node (the only voter) in --controllers"
                )));
            }
            _ => self.warn_periodically(|| {
                format!(
                    "force-standalone was run on two different voters, and node {} is in the other resulting \
                     cluster; keep one of the two clusters, and restart the other's nodes with empty disks",
                    from.node_id
                )
            }),
        }
        Ok(())
    }

    /// Handles the discovery that this voter's disk was restored from an older copy. Gives up its place as a Raft
    /// voter, and returns the error with which the node must exit. `lost` is the index of an entry that it must have,
    /// and `last` is the copy's last index.
    ///
    /// A voter that has forgotten entries and votes could help elect a leader that is missing committed entries.
    async fn on_restored_disk(&self, log: &mut RaftLog, lost: u64, last: u64) -> io::Result<()> {
        let node_id = self.identity.node_id;
        log.replace_directory_id(random_id(&mut || self.io.random_u64()), None).await?;
        Err(io::Error::other(format!(
            "this controller must have entry {lost} of the metadata log, but its log ended at entry {last}, \
             so the data directory is an older copy. The node has lost its vote in the controller quorum; start \
             with the original directory, or restart with this one and all voters in --controllers, and run \
             `corelog cluster replace-disk {node_id}`"
        )))
    }

    /// Checks whether forming a new cluster has failed permanently, because too many initial voters have lost their
    /// disks to reach a majority. If so, records the failure on disk and warns the operator. Does nothing once the Raft
    /// log has an entry.
    ///
    /// This is rule F6 of the bootstrap model in `engine/model`.
    async fn check_bootstrap_failed(&mut self, log: &mut RaftLog) -> io::Result<()> {
        if log.persistent().last_index() > 0 {
            return Ok(());
        }
        if !log.persistent().bootstrap_failed && self.bootstrapper.as_ref().is_some_and(Bootstrapper::has_failed) {
            log.append(vec![RaftLogRecord::BootstrapFailed]).await?;
        }
        if log.persistent().bootstrap_failed {
            self.warn_periodically(|| {
                "cluster bootstrap cannot succeed because too many of its original disks are gone; stop this node and \
                 see `corelog cluster abort-bootstrap`"
                    .to_owned()
            });
        }
        Ok(())
    }

    /// Returns the metadata records that initialize a new cluster, such as those for its initial voters. They must be
    /// the first records in the Raft log. For an existing cluster, returns the next step of its [`migration`].
    ///
    /// A single node has no address, so it records its vote only when it becomes the first node of a cluster.
    fn first_records(&self, controller: &Controller, bootstrap: &BootstrapRecord) -> Vec<MetadataRecord> {
        let mut records = controller.bootstrap_records(|| bootstrap.cluster_id, self.cluster_id.expected());
        if records.is_empty() {
            records = migration::next_records(controller.image(), controller.settings());
        } else {
            records.extend_from_slice(&self.config.initial_records);
        }
        if controller.image().voters.is_empty() && !self.config.is_single_node() {
            for (id, directory_id) in &bootstrap.voters {
                let address = self.config.controllers.get(id).cloned().unwrap_or_default();
                records.push(MetadataRecord::Voter {
                    id: *id,
                    voter: Some(brokers::Voter { directory_id: *directory_id, address }),
                });
            }
        }
        records
    }

    fn handle_event(&mut self, event: Event<Message>, components: &mut Components) -> io::Result<()> {
        let Components { bootstrap, voter, active, publisher, .. } = components;
        let (from, message) = match event {
            Event::Message(from, message, _) => (from, message),
            Event::Refused(node) => {
                voter.on_dead(node);
                let image = active.image().clone();
                publisher
                    .latest_incarnation(node)
                    .into_iter()
                    .for_each(|last| active.sessions.on_connection_refused(&image, node, last.incarnation));
                return Ok(());
            }
            Event::Stream(..) => unreachable!("a replication connection was wrongly routed to the quorum event loop"),
        };
        if let Message::Hello(hello) = &message
            && let Err(conflict) = self.cluster_id.on_hello(hello, &self.identity, active.image())
        {
            let actual = &active.image().cluster_id;
            if hello.bootstrap.is_none() && !actual.is_empty() {
                let (bootstrap, cluster_id) = (Some(bootstrap.clone()), Some(actual.clone()));
                self.peers.reply(from, Message::Hello(Hello { bootstrap, cluster_id, ..self.non_voter_hello() }));
            }
            self.warn_periodically(|| conflict);
            return Ok(());
        }
        match message {
            // Bootstrap F5: an empty node that is not an initial voter joins as a non-voter. Wait for the first entry,
            // because until then the bootstrap may be aborted.
            Message::Hello(hello)
                if hello.bootstrap.is_none() && !bootstrap.includes(&hello.identity) && active.image().offset > 0 =>
            {
                self.peers
                    .reply(from, Message::Welcome(bootstrap.clone(), voter.log().persistent().cluster_epochs.clone()));
            }
            Message::Hello(hello) => self.on_hello(from, hello),
            Message::Raft(RaftMessage(message), _) => voter.step(from.node_id, message, active),
            Message::NodeHeartbeat(node_heartbeat) => self.on_node_heartbeat(from, node_heartbeat, components),
            Message::Health(report) => {
                active.slow_brokers.on_report(self.io.now(), from.node_id, from.incarnation, report);
                if active.term().is_some() {
                    self.peers.reply(from, Message::Verdict(active.slow_brokers.verdict().clone()));
                }
            }
            Message::Register(registration, echo) => {
                drop(active.registrations.insert(from.node_id, (from, *registration, echo)))
            }
            Message::NotRegistered(reason) => {
                self.rejected_at = Some(self.io.now());
                self.warn_periodically(|| format!("this broker is not registered yet: {reason}"));
            }
            Message::Entries(first, entries) => {
                (first..).zip(entries).try_for_each(|(index, (term, data))| active.apply(index, term, data))?;
            }
            Message::Snapshot(part) => active.receive_snapshot_part(part)?,
            Message::Request(request) if active.term().is_some() => {
                let has_backlog = |class| self.peers.has_reply_backlog(from, class);
                if let Some(reply) = publisher.on_request(from, request, active, &self.member.driver, has_backlog) {
                    self.peers.reply(from, reply);
                }
            }
            Message::Voters(offset, addresses) if offset > active.image().offset.max(self.member.hints.borrow().0) => {
                self.member.hints.replace((offset, addresses));
                self.peers.set_address_book(self.address_book(active.image()));
            }
            Message::Request(_) | Message::Welcome(..) | Message::Voters(..) => {}
            Message::ControllerHeartbeat(_)
            | Message::Reply(..)
            | Message::RequestLoad(_)
            | Message::Load(..)
            | Message::Verdict(_) => {
                unreachable!("a message reached the quorum event loop, but should have been handled on receipt")
            }
        }
        Ok(())
    }

    fn on_node_heartbeat(
        &self,
        from: Sender,
        node_heartbeat: NodeHeartbeat,
        Components { voter, active, publisher, .. }: &mut Components,
    ) {
        let image = active.image().clone();
        publisher.on_heartbeat(from, node_heartbeat, &image);
        voter.on_stored(node_heartbeat.directory_id, node_heartbeat.stored);
        node_heartbeat
            .heartbeat
            .into_iter()
            .for_each(|heartbeat| active.sessions.on_heartbeat(self.io.now(), &image, heartbeat));
        let term = active.term().filter(|term| Some(*term) == voter.active_term());
        if let Some((term, nonce)) = term.zip(active.sessions.nonce()) {
            let is_alive = image.incarnation(from.node_id) == Some(from.incarnation) && !image.is_fenced(from.node_id);
            let lease = is_alive.then(|| Lease { sent: node_heartbeat.sent, unconfirmed: voter.unconfirmed() });
            self.peers.reply(
                from,
                Message::ControllerHeartbeat(ControllerHeartbeat { term, committed: image.offset, nonce, lease }),
            );
        } else if self.has_id_of_controller(from, &node_heartbeat, &image) {
            // That node sends its controller messages to itself, so only the other voters can report the conflict.
            let reason = format!(
                "Another running process has node id {}. Start this node with a different --node-id.",
                from.node_id
            );
            self.peers.reply(from, Message::NotRegistered(reason));
        } else if node_heartbeat.applied < image.offset {
            // Send the current voters: the active controller may not be in that node's list (bootstrap F7: the list is
            // only a hint).
            let addresses = image.voters.iter().map(|(id, voter)| (*id, voter.address.clone())).collect();
            self.peers.reply(from, Message::Voters(image.offset, addresses));
        }
    }

    /// Returns true if a heartbeat comes from another process that wrongly uses the active controller's node id. Such a
    /// process is recognized by the id of its data directory, which differs from the controller's.
    fn has_id_of_controller(&self, from: Sender, node_heartbeat: &NodeHeartbeat, image: &MetadataImage) -> bool {
        let is_alive = |contact: ControllerContact| {
            contact.node_id == from.node_id && self.io.now().since(contact.at) < self.config.timing.lease
        };
        self.member.controller().is_some_and(is_alive)
            && image.voters.get(&from.node_id).is_some_and(|voter| voter.directory_id != node_heartbeat.directory_id)
    }

    /// Persists and sends Raft's output, applies newly committed entries, and makes the resulting metadata image
    /// available to the rest of the node.
    async fn advance(&mut self, Components { voter, active, publisher, .. }: &mut Components) -> io::Result<()> {
        for entry in voter
            .advance(|to, message, stored| self.peers.send(to, Message::Raft(RaftMessage(message), stored)))
            .await?
        {
            active.apply(entry.index, entry.term, entry.data)?;
        }
        assert!(voter.stored() >= self.member.stored.get(), "the durable commit index must not decrease");
        self.member.stored.set(voter.stored());
        let (image, own) = (active.image().clone(), self.peers.identity());
        // An image from a later term shows that this leader was deposed, even if Raft does not know yet. The applied
        // entries are then not its own.
        let mut term = voter.active_term().filter(|term| *term == active.applied_term());
        if planted!(DecidesBeforeOwnEntry) {
            term = voter.active_term();
        }
        if active.term() != term {
            publisher.on_new_term();
            term.into_iter().for_each(|term| tracing::info!(term, "this node is the active controller"));
        }
        self.member.is_active.set(term.is_some() && features::can_serve(&image));
        self.member.term_start.set(active.applied_term_start());
        for (to, mut reply) in active.set_term(term) {
            if self.config.is_single_node() {
                self.member.loopback.borrow_mut().hold(to.1, image.offset, reply);
                continue;
            }
            if let (ControllerReply::DescribeQuorum(Ok(state)), Some(term)) = (&mut reply, active.term()) {
                *state = Some(publisher.describe(&image, own.node_id, term));
            }
            publisher.hold(to, image.offset, reply);
        }
        voter.sync_voters(&image);
        self.member.set_receiving(active.receiving());
        if image.offset > self.member.image().offset {
            self.cluster_id.check(&image.cluster_id).map_err(io::Error::other)?;
            if image.features != self.member.image().features
                && let Some((feature, level)) = features::unsupported(&image)
            {
                return Err(io::Error::other(format!(
                    "the cluster has finalized {feature} at level {level}, which this version of Corelog \
                     does not support; upgrade this node"
                )));
            }
            let knows_no_other = self.config.is_sole_controller() && self.config.bootstrap_servers.is_empty();
            if knows_no_other && image.voters.len() > 1 && self.member.image().voters.len() <= 1 {
                tracing::warn!(
                    "--controllers lists only this node, but the controller quorum has more voters. If this node \
                     is ever started on an empty disk, it could bootstrap a second cluster. Add the other voters to \
                     --controllers or controller.quorum.bootstrap.servers before the next restart"
                );
            }
            let was_registered = self.member.is_registered();
            if image.offset >= self.member.hints.borrow().0 {
                self.member.hints.take();
            }
            self.peers.set_finalized_version(features::version(&image));
            self.peers.set_address_book(self.address_book(&image));
            self.member.set_image(image, active.take_delta());
            if self.member.is_registered() && !was_registered {
                voter.log().append(vec![RaftLogRecord::Registered(own.incarnation)]).await?;
            }
        }
        Ok(())
    }

    /// On the active controller, immediately sends its current nonce to all nodes in a heartbeat, unless it was already
    /// announced.
    ///
    /// When a broker fails, the controller waits for the other brokers to prove that they are still alive. They do so
    /// by sending the nonce back, so announcing it late would slow the failover.
    fn announce(&self, Components { active, publisher, announced, .. }: &mut Components) {
        let nonce = active.sessions.nonce();
        if let Some((term, nonce)) = active.term().zip(nonce).filter(|_| std::mem::replace(announced, nonce) != nonce) {
            publisher.senders().for_each(|to| {
                self.peers.reply(
                    to,
                    Message::ControllerHeartbeat(ControllerHeartbeat {
                        term,
                        committed: active.image().offset,
                        nonce,
                        lease: None,
                    }),
                )
            });
        }
    }

    fn send_to_peers(&self, Components { voter, active, publisher, .. }: &mut Components) {
        active.rejected.drain(..).for_each(|(to, reason)| self.peers.reply(to, Message::NotRegistered(reason)));
        for (to, reply) in self.member.driver.take_replies() {
            publisher.hold(to, active.image().offset, reply);
        }
        if let Some((to, number, report)) = self.member.load_report.take()
            && !self.peers.has_send_backlog(to, TrafficClass::Admin)
        {
            self.peers.send(to, Message::Load(number, report));
        }
        let has_backlog = |to| self.peers.has_reply_backlog(to, TrafficClass::Log);
        let metadata = if voter.leads_with(active.image()) {
            publisher.metadata_to_send(active, voter.log(), has_backlog)
        } else {
            Vec::new()
        };
        metadata
            .into_iter()
            .chain(publisher.release(active.image(), self.peers.identity()))
            .for_each(|(to, message)| self.peers.reply(to, message));
    }

    /// Returns the addresses to stay connected to. Every node connects to the voters. Voters also connect to each
    /// broker, in order to detect when its process exits.
    fn address_book(&self, image: &MetadataImage) -> AddressBook {
        let is_voter = image.voters.contains_key(&self.identity.node_id);
        let from_flags = self.config.controllers.iter().map(|(id, address)| (*id, address.clone()));
        let from_voters = image.voters.iter().map(|(id, voter)| (*id, voter.address.clone()));
        let brokers = image.brokers.values().filter(|broker| is_voter || image.voters.contains_key(&broker.id));
        let from_brokers = brokers.filter_map(|broker| Some((broker.id, broker.cluster_address()?)));
        let from_hints = self.member.hints.borrow().1.clone();
        let mut book: AddressBook = BTreeMap::new();
        for (id, address) in from_flags
            .chain(from_voters)
            .chain(from_brokers)
            .chain(from_hints)
            .chain(self.member.discovery.nodes())
            .filter(|(_, address)| !address.is_empty())
        {
            let known = book.entry(id).or_default();
            if !known.contains(&address) {
                known.push(address);
            }
        }
        book
    }

    fn on_hello(&mut self, from: Sender, hello: Hello) {
        if let Some(bootstrapper) = self.bootstrapper.as_mut().filter(|_| hello.identity.node_id == from.node_id) {
            bootstrapper.on_hello(hello, &mut || self.io.random_u64());
        }
    }

    /// Sends a `Hello` to the nodes listed in `--controllers`, if one is due. Nodes use this periodic message to form
    /// or join a cluster. `is_empty` is true if this node has not stored a cluster id yet.
    ///
    /// The cluster's initial voters keep sending it after the cluster is formed, so that the other nodes can learn the
    /// cluster id and voters.
    fn send_hellos(&mut self, is_empty: bool) {
        if self.io.now() < self.next_hello || (!is_empty && self.bootstrapper.is_none()) {
            return;
        }
        self.next_hello = self.io.now() + if is_empty { HELLO_INTERVAL } else { self.config.timing.heartbeat };
        for to in self.config.controllers.keys().filter(|id| **id != self.identity.node_id) {
            let hello = self.bootstrapper.as_ref().map_or_else(|| self.non_voter_hello(), |it| it.hello(*to));
            let cluster_id = self.cluster_id.to_announce(&self.identity).filter(|_| hello.bootstrap.is_none());
            self.peers.send(*to, Message::Hello(Hello { cluster_id, ..hello }));
        }
        let discovered = self.member.discovery.nodes().into_iter().map(|(id, _)| id).filter(|_| is_empty);
        for to in discovered.filter(|id| *id != self.identity.node_id && !self.config.controllers.contains_key(id)) {
            let round = self.witnesses.as_ref().map(Witnesses::round);
            let cluster_id = self.cluster_id.to_announce(&self.identity);
            self.peers.send(to, Message::Hello(Hello { round, cluster_id, ..self.non_voter_hello() }));
        }
    }

    fn non_voter_hello(&self) -> Hello {
        Hello { identity: self.identity.clone(), bootstrap: None, nonce: 0, echo: None, round: None, cluster_id: None }
    }

    fn warn_periodically(&self, message: impl FnOnce() -> String) {
        if self.warnings.admit(self.io.now()).is_some() {
            tracing::warn!("{}", message());
        }
    }
}
