//! How the listed controllers found one cluster, and never two: rules F1 to F6 of the model `founding`.
//!
//! Each sends all others its [`Hello`], again and again. The smallest id collects the directories of all, asks them all once more,
//! and founds; whoever holds the founding offers it. Knows no files, clocks or connections: what a step says is to be stored must be
//! durable before the next hello leaves, as the [`Identity`] is before the first (F0).

use std::collections::{BTreeMap, BTreeSet};

use crate::link::field::fields;
use crate::metadata::random_id;
use crate::protocol::Uuid;

/// What a data directory says of itself from its first start on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The node's id.
    pub node_id: i32,
    /// Drawn when the directory was blank.
    pub directory_id: Uuid,
    /// The ids of the controllers that it was first started with, its own among them.
    pub list: BTreeSet<i32>,
}
fields!(Identity { node_id, directory_id, list });

/// A cluster's beginning. A directory never holds a second one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Founding {
    /// The cluster's id.
    pub cluster_id: Uuid,
    /// The first voters: each listed node with its directory.
    pub voters: BTreeMap<i32, Uuid>,
}
fields!(Founding { cluster_id, voters });

impl Founding {
    /// Whether that very directory has a part in it.
    pub fn names(&self, identity: &Identity) -> bool {
        self.voters.get(&identity.node_id) == Some(&identity.directory_id)
    }
}

/// What a listed node tells another (F1).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    /// The sender's.
    pub identity: Identity,
    /// What it holds, and so offers; `None` while it is blank.
    pub founding: Option<Founding>,
    /// What an offer to the sender has to come with.
    pub nonce: u64,
    /// The last nonce that it has from the receiver.
    pub echo: Option<u64>,
    /// From the founder the second round that it asks; from others the one that they answer.
    pub round: Option<u64>,
}
fields!(Hello { identity, founding, nonce, echo, round });

/// Why a founding is not complete, for an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// These listed nodes have not been heard. If one never comes, all begin anew with a shorter list.
    Unheard(Vec<i32>),
    /// That node was started with another list.
    OtherList(i32, BTreeSet<i32>),
    /// The cluster was founded with another directory of this node, and this one joins without a vote (F5).
    FoundedWithout(Founding),
    /// All are there, and it is under way.
    Round,
}

impl std::fmt::Display for Wait {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Wait::Unheard(nodes) => write!(
                f,
                "the cluster is not founded before the nodes {nodes:?} are heard; if one never comes, empty the data directories of \
                 all, and start them with a shorter list of controllers"
            ),
            Wait::OtherList(node, list) => {
                write!(f, "the cluster is not founded, for node {node} has the controllers {list:?}; all need the same")
            }
            Wait::FoundedWithout(founding) => write!(
                f,
                "cluster {} was founded with another data directory of this node, and this one joins without a vote; if its disk is only not mounted, stop it and mount that",
                founding.cluster_id
            ),
            Wait::Round => write!(f, "the cluster is being founded"),
        }
    }
}

/// One listed node's part.
#[derive(Debug)]
pub struct Founder {
    identity: Identity,
    holds: Option<Founding>,
    nonce: u64,
    /// The last hello of each other listed node; it may be of any time.
    heard: BTreeMap<i32, Hello>,
    /// The second round that it asks as the founder, or has last answered.
    round: Option<u64>,
    /// Who has answered the round that it asks.
    confirmed: BTreeSet<i32>,
}

impl Founder {
    /// At a start, with what the directory holds.
    pub fn new(identity: Identity, holds: Option<Founding>, random: &mut dyn FnMut() -> u64) -> Founder {
        assert!(identity.list.contains(&identity.node_id), "only listed nodes found");
        Founder { identity, holds, nonce: random(), heard: BTreeMap::new(), round: None, confirmed: BTreeSet::new() }
    }

    /// What it holds: then its Raft starts, with these voters (F4).
    pub fn founding(&self) -> Option<&Founding> {
        self.holds.as_ref()
    }

    /// What it has to tell that node now.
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

    /// Takes a hello. Gives the founding that it holds from now on, which is to be stored.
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
                    // F3: it says that it is blank, so that no offer from before may count any more.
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

    /// F2: founds if it is the founder, and all were blank at one time. To be called at a start too: a list of one hears no hello.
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
        // Drawn after all directories are known: each that answers it was blank now.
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

    /// F3.
    fn accept(&mut self, offered: Founding, echo: Option<u64>, random: &mut dyn FnMut() -> u64) -> Option<&Founding> {
        assert!(self.holds.is_none(), "a bootstrapped node must not accept a second bootstrap offer");
        let mut is_named = self.is_named_in(&offered);
        if planted!(AcceptByNode) {
            is_named = true;
        }
        let is_only_one = self.heard.values().flat_map(|hello| &hello.founding).all(|held| *held == offered);
        (is_named && is_only_one && echo == Some(self.nonce)).then(|| self.hold(offered, random))
    }

    /// With a new nonce, so that what echoes it is from after the founding.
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

    /// What it waits for; `None` if it holds a founding.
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

    /// F6: whether the founding that it holds can never have a majority, so that an operator may have it abandoned: if the own Raft
    /// log has no entry, and under a new directory id. Only a hello that echoes this process's nonce tells what a node has now.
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
