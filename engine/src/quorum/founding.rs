//! The bootstrap protocol, by which the listed controllers form exactly one cluster (rules F1 to F6 of the bootstrap
//! model).
//!
//! Each node repeatedly sends a [`Hello`] to the others. The node with the lowest id, the initiator, collects all
//! directory ids, confirms in a second round that every node is still empty, and creates the bootstrap record. Every
//! node that has the record offers it to the others.
//!
//! The module does no I/O and reads no clock. The caller must make a returned record durable before sending the next
//! hello, and the [`Identity`] before the first (F0).

use std::collections::{BTreeMap, BTreeSet};

use crate::link::field::fields;
use crate::metadata::random_id;
use crate::protocol::Uuid;

/// The identity of a node's metadata directory, written at its first startup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The node's id.
    pub node_id: i32,
    /// A random id generated when the directory was initialized.
    pub directory_id: Uuid,
    /// The node ids in `--controllers` at the first startup. Includes this node if it is an initial controller.
    pub list: BTreeSet<i32>,
}
fields!(Identity { node_id, directory_id, list });

/// The record that creates a cluster: its id and initial voters. A directory never accepts a second one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founding {
    /// The cluster's id.
    pub cluster_id: Uuid,
    /// The initial voters: the directory id of each listed node, by node id.
    pub voters: BTreeMap<i32, Uuid>,
}
fields!(Founding { cluster_id, voters });

impl Founding {
    /// Returns true if `identity` is an initial voter, matching both node id and directory id.
    pub fn names(&self, identity: &Identity) -> bool {
        self.voters.get(&identity.node_id) == Some(&identity.directory_id)
    }
}

/// The bootstrap message that listed controllers exchange (bootstrap F1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The sender's identity.
    pub identity: Identity,
    /// The sender's bootstrap record, which it thereby offers. `None` while the sender is empty.
    pub founding: Option<Founding>,
    /// The sender accepts an offered record only from a hello that echoes this nonce.
    pub nonce: u64,
    /// The last nonce that the sender received from the receiver.
    pub echo: Option<u64>,
    /// The id of the confirmation round: requested by the initiator, echoed by the other nodes.
    pub round: Option<u64>,
}
fields!(Hello { identity, founding, nonce, echo, round });

/// The reason why bootstrap has not completed, for reporting to the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// No hello has arrived from these listed nodes. If one will never start, all must start over with a shorter list.
    Unheard(Vec<i32>),
    /// This node was started with a different controller list.
    OtherList(i32, BTreeSet<i32>),
    /// The cluster was bootstrapped with a different directory of this node, so this one joins as a non-voter
    /// (bootstrap F5).
    FoundedWithout(Founding),
    /// All listed nodes are reachable and bootstrap is in progress.
    Round,
}

impl std::fmt::Display for Wait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Wait::Unheard(nodes) => write!(
                f,
                "cluster bootstrap is waiting for nodes {nodes:?}; if one of them will never start, empty \
                 the data directories of all nodes and restart them with a shorter --controllers list"
            ),
            Wait::OtherList(node, list) => {
                write!(f, "cluster bootstrap is blocked because node {node} lists the controllers {list:?}; all nodes \
                     need the same --controllers")
            }
            Wait::FoundedWithout(founding) => write!(
                f,
                "cluster {} was bootstrapped with a different data directory for this node, so it joins as a \
                 non-voter; if the original disk is just not mounted, stop the node and mount it",
                founding.cluster_id
            ),
            Wait::Round => write!(f, "cluster bootstrap is in progress"),
        }
    }
}

/// The bootstrap state machine of one listed controller.
#[derive(Debug)]
pub struct Founder {
    identity: Identity,
    holds: Option<Founding>,
    nonce: u64,
    /// The last hello received from each other listed node. It may be arbitrarily old.
    heard: BTreeMap<i32, Hello>,
    /// The confirmation round that this node is running as the initiator, or last responded to.
    round: Option<u64>,
    /// On the initiator, the nodes that have confirmed the current round.
    confirmed: BTreeSet<i32>,
}

impl Founder {
    /// Creates the state machine at startup, from the stored identity and bootstrap record, if any.
    pub fn new(identity: Identity, holds: Option<Founding>, random: &mut dyn FnMut() -> u64) -> Founder {
        assert!(identity.list.contains(&identity.node_id), "only a node listed in --controllers may take part in bootstrap");
        Founder { identity, holds, nonce: random(), heard: BTreeMap::new(), round: None, confirmed: BTreeSet::new() }
    }

    /// Returns the bootstrap record, if this node has one. Raft then starts with its voters (bootstrap F4).
    pub fn founding(&self) -> Option<&Founding> {
        self.holds.as_ref()
    }

    /// Returns the hello to send to node `to`.
    pub fn hello(&self, to: i32) -> Hello {
        let echo = self.heard.get(&to).map(|hello| hello.nonce);
        Hello {
            identity: self.identity.clone(),
            founding: self.holds.clone(),
            nonce: self.nonce,
            echo,
            round: self.round,
        }
    }

    /// Handles a hello. If this node thereby creates or accepts a bootstrap record, returns it for the caller to
    /// persist.
    pub fn on_hello(&mut self, hello: Hello, random: &mut dyn FnMut() -> u64) -> Option<&Founding> {
        let from = hello.identity.node_id;
        if from == self.identity.node_id || !self.identity.list.contains(&from) {
            return None;
        }
        let before = self.heard.insert(from, hello.clone());
        if let Some(held) = &self.holds {
            if planted!(HolderAccepts) {
                let other = hello.founding.filter(|it| it != held && self.is_named_in(it));
                return other.map(|other| self.hold(other, random));
            }
            return None;
        }
        let is_as_before =
            before.is_some_and(|it| (it.identity, it.founding) == (hello.identity.clone(), hello.founding.clone()));
        if self.is_founder(self.identity.node_id) && !is_as_before {
            if planted!(OneRound) {
                self.confirmed.retain(|node| *node != from);
            } else {
                self.round = None;
                self.confirmed.clear();
            }
        }
        if !self.has_same_list(&hello) {
            return None;
        }
        if planted!(FounderAloneOffers) && hello.founding.is_some() && !self.is_founder(from) {
            return None;
        }
        match hello.founding {
            Some(offered) => self.accept(offered, hello.echo, random),
            None if self.is_founder(self.identity.node_id) => {
                self.confirmed.extend((self.round.is_some() && hello.round == self.round).then_some(from));
                self.found(random)
            }
            None => {
                if self.is_founder(from) && hello.round.is_some() && hello.round != self.round {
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

    /// Creates the bootstrap record if this node is the initiator and all listed nodes were empty at the same moment
    /// (bootstrap F2). Call it at startup too, since a sole controller receives no hellos.
    pub fn found(&mut self, random: &mut dyn FnMut() -> u64) -> Option<&Founding> {
        let is_blank = |hello: &&Hello| hello.founding.is_none() && self.has_same_list(hello);
        let mut others = self.identity.list.len() - 1;
        if planted!(FoundWithMajority) {
            others = self.identity.list.len() / 2;
        }
        let knows_all = self.heard.values().filter(is_blank).count() >= others;
        if self.holds.is_some() || !self.is_founder(self.identity.node_id) || !knows_all {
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
        let all = self.heard.values().map(|hello| &hello.identity).chain([&self.identity]);
        let voters = all.map(|identity| (identity.node_id, identity.directory_id)).collect();
        Some(self.hold(Founding { cluster_id: random_id(random), voters }, random))
    }

    /// Accepts an offered record if it lists this directory, no peer has a different one, and the offer echoes the
    /// current nonce (bootstrap F3).
    fn accept(&mut self, offered: Founding, echo: Option<u64>, random: &mut dyn FnMut() -> u64) -> Option<&Founding> {
        assert!(self.holds.is_none(), "a bootstrapped node must not accept a second bootstrap offer");
        let mut is_named = self.is_named_in(&offered);
        if planted!(AcceptByNode) {
            is_named = true;
        }
        let is_only_one = self.heard.values().flat_map(|hello| &hello.founding).all(|held| *held == offered);
        (is_named && is_only_one && echo == Some(self.nonce)).then(|| self.hold(offered, random))
    }

    /// Stores the record and changes the nonce, so that any hello echoing the new nonce is known to be more recent.
    fn hold(&mut self, founding: Founding, random: &mut dyn FnMut() -> u64) -> &Founding {
        self.nonce = random();
        self.holds.insert(founding)
    }

    fn is_founder(&self, node_id: i32) -> bool {
        self.identity.list.first() == Some(&node_id)
    }

    fn has_same_list(&self, hello: &Hello) -> bool {
        if planted!(ListsNotCompared) {
            return true;
        }
        hello.identity.list == self.identity.list
    }

    fn is_named_in(&self, founding: &Founding) -> bool {
        founding.names(&self.identity)
    }

    fn unheard(&self) -> Vec<i32> {
        let is_unheard = |id: &i32| *id != self.identity.node_id && !self.heard.contains_key(id);
        self.identity.list.iter().copied().filter(is_unheard).collect()
    }

    /// Returns the reason why bootstrap is incomplete, or `None` if this node has a bootstrap record.
    pub fn waits_for(&self) -> Option<Wait> {
        let foundings = self.heard.values().filter(|hello| self.has_same_list(hello)).flat_map(|hello| &hello.founding);
        let without = foundings.into_iter().find(|founding| !self.is_named_in(founding));
        let other = self.heard.values().find(|hello| !self.has_same_list(hello)).map(|hello| &hello.identity);
        let unheard = self.unheard();
        match (without, other) {
            _ if self.holds.is_some() => None,
            (Some(founding), _) => Some(Wait::FoundedWithout(founding.clone())),
            (_, Some(other)) => Some(Wait::OtherList(other.node_id, other.list.clone())),
            _ if !unheard.is_empty() => Some(Wait::Unheard(unheard)),
            _ => Some(Wait::Round),
        }
    }

    /// Returns true if too few of the record's directories remain to ever form a majority. An operator may then abort
    /// the bootstrap, which needs an empty Raft log and assigns a new directory id (bootstrap F6). Only hellos that
    /// echo the current nonce count as evidence.
    pub fn is_doomed(&self) -> bool {
        let Some(founding) = &self.holds else { return false };
        let is_lost = |hello: &&Hello| {
            let is_named = founding.names(&hello.identity);
            hello.echo == Some(self.nonce) && !(is_named && hello.founding.as_ref().is_none_or(|held| held == founding))
        };
        let left = founding.voters.len() - self.heard.values().filter(is_lost).count();
        if planted!(AbandonUnheard) {
            return 2 * (left - self.unheard().len()) <= founding.voters.len();
        }
        if planted!(AbandonUnchecked) {
            return self.unheard().is_empty();
        }
        self.unheard().is_empty() && 2 * left <= founding.voters.len()
    }
}
