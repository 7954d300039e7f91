//! The bootstrap protocol, by which the nodes in `--controllers` form exactly one new cluster.
//!
//! Each node repeatedly sends a [`Hello`] to the others. The node with the lowest id, the initiator, collects the ids
//! of all nodes' data directories. It then has every node confirm that it still has no cluster, and creates the
//! bootstrap record: the cluster id and initial voters. Every node that has the record offers it to the others.
//!
//! The module does no I/O and reads no clock. The caller must make the node's [`Identity`] durable before it sends the
//! first `Hello`. It must make a returned record durable before it sends the next one.
//!
//! `engine/model/src/bootstrap.rs` specifies the protocol as rules F0 to F6.

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::random_id;
use engine_runtime::link::field::fields;
use wire::protocol::Uuid;

/// The identity of a node's metadata directory, written at its first startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The node's id.
    pub node_id: i32,
    /// A random id generated when the directory was initialized.
    pub directory_id: Uuid,
    /// The node ids in `--controllers` at the first startup. Includes this node if it is an initial controller.
    /// Empty on a single node, until its first startup with `--controllers`. A node that knows only bootstrap servers
    /// has the single id [`engine_runtime::link::connection::ANY_NODE`].
    pub controllers: BTreeSet<i32>,
}
fields!(Identity { node_id, directory_id, controllers });

impl Identity {
    /// Returns true if the directory has only ever been used by a single node.
    pub(super) fn is_single_node(&self) -> bool {
        self.controllers.is_empty()
    }
}

/// The record that creates a cluster: its id and initial voters. A data directory that stores one never accepts
/// another.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapRecord {
    /// The cluster's instance id, which is random.
    pub cluster_id: Uuid,
    /// The initial voters: the directory id of each listed node, by node id.
    pub voters: BTreeMap<i32, Uuid>,
}
fields!(BootstrapRecord { cluster_id, voters });

impl BootstrapRecord {
    /// Returns true if `identity` is an initial voter, matching both node id and directory id.
    pub fn includes(&self, identity: &Identity) -> bool {
        self.voters.get(&identity.node_id) == Some(&identity.directory_id)
    }
}

/// The message that the nodes in `--controllers` send each other repeatedly in order to form a new cluster.
///
/// Specified by rule F1 in `engine/model/src/bootstrap.rs`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The sender's identity.
    pub identity: Identity,
    /// The cluster id and initial voters that the sender has stored and invites the receiver to accept. `None` if the
    /// sender has no cluster yet.
    pub bootstrap: Option<BootstrapRecord>,
    /// A random number with which the sending node detects stale messages. Its peers copy the number into their own
    /// messages. The node accepts a proposed cluster id and voter set only from a message that carries its current
    /// number.
    pub nonce: u64,
    /// A copy of the latest `nonce` received from the destination node, which proves that this message is recent.
    /// `None` if none was received.
    pub echo: Option<u64>,
    /// The id of the current confirmation round, if any. Before creating a cluster, the node with the lowest id sends a
    /// random round id. Each other node repeats it to confirm that it has no cluster yet.
    pub round: Option<u64>,
    /// The [chosen cluster id](super::cluster_id), which the bootstrap protocol does not read. Without `bootstrap`, it
    /// is the id that the sender expects. With `bootstrap`, it is the id of a running cluster that rejects the
    /// receiver.
    pub cluster_id: Option<String>,
}
fields!(Hello { identity, bootstrap, nonce, echo, round, cluster_id });

/// The reason why bootstrap has not completed, for reporting to the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BootstrapWait {
    /// No message has arrived from these nodes in `--controllers`, and forming a cluster needs every listed node. If
    /// one will never start, the operator must set up all nodes again without it in the list.
    MissingNodes(Vec<i32>),
    /// The node with the given id was started with the given `--controllers` list, which differs from the local one.
    ListMismatch(i32, BTreeSet<i32>),
    /// The cluster was formed without this node's current data directory: the node had a different one at the time.
    /// Raft voters are identified by directory id, so the node now joins as a non-voter.
    ///
    /// Specified by rule F5 in `engine/model/src/bootstrap.rs`.
    BootstrappedWithout(BootstrapRecord),
    /// All listed nodes are reachable and bootstrap is in progress.
    InProgress,
}

impl std::fmt::Display for BootstrapWait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            BootstrapWait::MissingNodes(nodes) => write!(
                f,
                "cluster bootstrap is waiting for nodes {nodes:?}; if one of them will never start, empty \
                 the data directories of all nodes and restart them with a shorter --controllers list"
            ),
            BootstrapWait::ListMismatch(node, controllers) => {
                write!(
                    f,
                    "cluster bootstrap is blocked because node {node} lists the controllers {controllers:?}; all nodes \
                     need the same --controllers"
                )
            }
            BootstrapWait::BootstrappedWithout(bootstrap) => write!(
                f,
                "cluster {} was bootstrapped with a different data directory for this node, so this node joins as a \
                 non-voter; if the original disk is just not mounted, stop the node and mount the disk; if the disk \
                 was replaced, restore the vote with `corelog cluster replace-disk ID`",
                bootstrap.cluster_id
            ),
            BootstrapWait::InProgress => write!(f, "cluster bootstrap is in progress"),
        }
    }
}

/// The state machine with which one node in `--controllers` agrees with the others on a new cluster's id and initial
/// voters.
#[derive(Debug)]
pub struct Bootstrapper {
    identity: Identity,
    record: Option<BootstrapRecord>,
    nonce: u64,
    /// The last bootstrap message from each other node in `--controllers`. It may be arbitrarily old.
    hellos: BTreeMap<i32, Hello>,
    /// The id of the latest confirmation round that this node started or responded to, if any. Before a cluster is
    /// created, all nodes must confirm in one round that they have no cluster yet.
    round: Option<u64>,
    /// The nodes that have confirmed in the current round that they have no cluster yet. Used only on the node with the
    /// lowest id, which creates the cluster.
    confirmed: BTreeSet<i32>,
}

impl Bootstrapper {
    /// Creates the state machine for forming a cluster, from what the node has on disk at startup. `record` holds the
    /// cluster id and initial voters, or is `None` if the node has no cluster yet.
    pub fn new(identity: Identity, record: Option<BootstrapRecord>, random: &mut dyn FnMut() -> u64) -> Bootstrapper {
        assert!(
            identity.controllers.contains(&identity.node_id),
            "only a node listed in --controllers may take part in bootstrap"
        );
        Bootstrapper {
            identity,
            record,
            nonce: random(),
            hellos: BTreeMap::new(),
            round: None,
            confirmed: BTreeSet::new(),
        }
    }

    /// Returns the bootstrap record, which holds the cluster id and the voters that Raft starts with. Returns `None` if
    /// this node has no cluster yet.
    ///
    /// Specified by rule F4 in `engine/model/src/bootstrap.rs`.
    pub fn bootstrap(&self) -> Option<&BootstrapRecord> {
        self.record.as_ref()
    }

    /// Returns the message that reports this node's bootstrap state to node `to`.
    pub fn hello(&self, to: i32) -> Hello {
        let echo = self.hellos.get(&to).map(|hello| hello.nonce);
        Hello {
            identity: self.identity.clone(),
            bootstrap: self.record.clone(),
            nonce: self.nonce,
            echo,
            round: self.round,
            cluster_id: None,
        }
    }

    /// Handles another node's bootstrap message. If this node thereby creates or accepts a bootstrap record (the
    /// cluster id and initial voters), returns it for the caller to persist.
    pub fn on_hello(&mut self, hello: Hello, random: &mut dyn FnMut() -> u64) -> Option<&BootstrapRecord> {
        let from = hello.identity.node_id;
        if from == self.identity.node_id || !self.identity.controllers.contains(&from) {
            return None;
        }
        let before = self.hellos.insert(from, hello.clone());
        if let Some(held) = &self.record {
            if planted!(HolderAccepts) {
                let other = hello.bootstrap.filter(|it| it != held && self.is_named_in(it));
                return other.map(|other| self.store(other, random));
            }
            return None;
        }
        let is_unchanged =
            before.is_some_and(|it| (it.identity, it.bootstrap) == (hello.identity.clone(), hello.bootstrap.clone()));
        let mut restarts_round = self.is_initiator(self.identity.node_id) && !is_unchanged;
        if planted!(OneRound) && restarts_round {
            self.confirmed.retain(|node| *node != from);
            restarts_round = false;
        }
        if restarts_round {
            self.round = None;
            self.confirmed.clear();
        }
        if !self.has_same_list(&hello) {
            return None;
        }
        if planted!(OnlyInitiatorOffers) && hello.bootstrap.is_some() && !self.is_initiator(from) {
            return None;
        }
        match hello.bootstrap {
            Some(offered) => self.accept(offered, hello.echo, random),
            None if self.is_initiator(self.identity.node_id) => {
                self.confirmed.extend((self.round.is_some() && hello.round == self.round).then_some(from));
                self.try_bootstrap(random)
            }
            None => {
                if self.is_initiator(from) && hello.round.is_some() && hello.round != self.round {
                    // Bootstrap F3: this node is confirming that it is empty, so a new nonce must invalidate all
                    // earlier offers.
                    self.round = hello.round;
                    if planted!(LateOffer) {
                        return None;
                    }
                    self.nonce = random();
                }
                None
            }
        }
    }

    /// Tries to create a new cluster, and returns its id and initial voters. Returns `None` unless both of these hold:
    ///
    /// - This node has the lowest id in `--controllers`.
    /// - All listed nodes have confirmed, in the same round of messages, that they have no cluster yet.
    ///
    /// Call it at startup as well as after receiving a message, because a cluster's only controller receives no
    /// messages.
    ///
    /// Specified by rule F2 in `engine/model/src/bootstrap.rs`.
    pub fn try_bootstrap(&mut self, random: &mut dyn FnMut() -> u64) -> Option<&BootstrapRecord> {
        let is_empty = |hello: &&Hello| hello.bootstrap.is_none() && self.has_same_list(hello);
        let mut others = self.identity.controllers.len() - 1;
        if planted!(BootstrapWithMajority) {
            others = self.identity.controllers.len() / 2;
        }
        let knows_all = self.hellos.values().filter(is_empty).count() >= others;
        if self.record.is_some() || !self.is_initiator(self.identity.node_id) || !knows_all {
            return None;
        }
        // The round id is generated after all directories are known, so every node that echoes it was still empty at
        // this moment.
        self.round.get_or_insert_with(&mut *random);
        let mut needs_confirmations = self.confirmed.len() < others;
        if planted!(StaleHello) {
            needs_confirmations = false;
        }
        if needs_confirmations {
            return None;
        }
        let all = self.hellos.values().map(|hello| &hello.identity).chain([&self.identity]);
        let voters = all.map(|identity| (identity.node_id, identity.directory_id)).collect();
        Some(self.store(BootstrapRecord { cluster_id: random_id(random), voters }, random))
    }

    /// Accepts the cluster id and initial voters that another node offers, and returns them. Returns `None` unless all
    /// of these hold:
    ///
    /// - The voters include this node, with its current directory id.
    /// - No peer has reported a different cluster.
    /// - The offer is recent: `echo` repeats the nonce that this node currently sends to its peers.
    ///
    /// Specified by rule F3 in `engine/model/src/bootstrap.rs`.
    fn accept(
        &mut self,
        offered: BootstrapRecord,
        echo: Option<u64>,
        random: &mut dyn FnMut() -> u64,
    ) -> Option<&BootstrapRecord> {
        assert!(self.record.is_none(), "a bootstrapped node must not accept a second bootstrap offer");
        let mut is_named = self.is_named_in(&offered);
        if planted!(AcceptByNode) {
            is_named = true;
        }
        let is_only_one = self.hellos.values().flat_map(|hello| &hello.bootstrap).all(|held| *held == offered);
        (is_named && is_only_one && echo == Some(self.nonce)).then(|| self.store(offered, random))
    }

    /// Stores the cluster id and initial voters in memory, and returns them.
    ///
    /// Also changes this node's nonce, the random number that peers echo back to it. This lets the node recognize
    /// messages sent before it had a cluster, since they echo the old nonce.
    fn store(&mut self, bootstrap: BootstrapRecord, random: &mut dyn FnMut() -> u64) -> &BootstrapRecord {
        self.nonce = random();
        self.record.insert(bootstrap)
    }

    fn is_initiator(&self, node_id: i32) -> bool {
        self.identity.controllers.first() == Some(&node_id)
    }

    fn has_same_list(&self, hello: &Hello) -> bool {
        if planted!(ListsNotCompared) {
            return true;
        }
        hello.identity.controllers == self.identity.controllers
    }

    fn is_named_in(&self, bootstrap: &BootstrapRecord) -> bool {
        bootstrap.includes(&self.identity)
    }

    fn missing_nodes(&self) -> Vec<i32> {
        let is_missing = |id: &i32| *id != self.identity.node_id && !self.hellos.contains_key(id);
        self.identity.controllers.iter().copied().filter(is_missing).collect()
    }

    /// Returns what this node is waiting for in order to form a cluster, or `None` if it already has one.
    pub fn wait_reason(&self) -> Option<BootstrapWait> {
        let records = self.hellos.values().filter(|hello| self.has_same_list(hello)).flat_map(|hello| &hello.bootstrap);
        let without = records.into_iter().find(|bootstrap| !self.is_named_in(bootstrap));
        let other = self.hellos.values().find(|hello| !self.has_same_list(hello)).map(|hello| &hello.identity);
        let missing_nodes = self.missing_nodes();
        match (without, other) {
            _ if self.record.is_some() => None,
            (Some(bootstrap), _) => Some(BootstrapWait::BootstrappedWithout(bootstrap.clone())),
            (_, Some(other)) => Some(BootstrapWait::ListMismatch(other.node_id, other.controllers.clone())),
            _ if !missing_nodes.is_empty() => Some(BootstrapWait::MissingNodes(missing_nodes)),
            _ => Some(BootstrapWait::InProgress),
        }
    }

    /// Returns true if the new cluster's initial voters can never form a majority. This happens when too many of them
    /// have lost their data directory or joined another cluster. Stale messages from peers do not count as evidence.
    ///
    /// An operator may then abort the bootstrap, provided that this node's Raft log is empty. Aborting gives the node a
    /// new directory id. See rule F6 in `engine/model/src/bootstrap.rs`.
    pub fn has_failed(&self) -> bool {
        let Some(bootstrap) = &self.record else { return false };
        let is_lost = |hello: &&Hello| {
            let is_named = bootstrap.includes(&hello.identity);
            hello.echo == Some(self.nonce)
                && !(is_named && hello.bootstrap.as_ref().is_none_or(|held| held == bootstrap))
        };
        let remaining = bootstrap.voters.len() - self.hellos.values().filter(is_lost).count();
        if planted!(AbandonUnheard) {
            return 2 * (remaining - self.missing_nodes().len()) <= bootstrap.voters.len();
        }
        if planted!(AbandonUnchecked) {
            return self.missing_nodes().is_empty();
        }
        self.missing_nodes().is_empty() && 2 * remaining <= bootstrap.voters.len()
    }
}
