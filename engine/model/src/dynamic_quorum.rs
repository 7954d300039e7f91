//! Model of how nodes that know only `controller.quorum.bootstrap.servers` (KIP-853) form at most one cluster.
//!
//! An *initiator* is an empty node whose directory was formatted with itself as an initial voter. Any other empty node
//! can only join a cluster. The model extends that of [`super::bootstrap`], where the initial voters agree among
//! themselves. Here they are therefore one node.
//!
//! # Rules
//!
//! - **F9** The ids of the bootstrap servers are only address hints. Neither a bootstrap server nor a missing list
//!   makes a node an initial voter.
//! - **F10** The initiator begins F2 only after each bootstrap server outside its list has confirmed, in two
//!   consecutive rounds and with the same directory, that it is empty and is no initiator. An initiator that hears of a
//!   cluster joins it.
//! - **F11** A directory id is always random. The id that `kafka-storage.sh format` has written is only an alias in a
//!   request to add a voter, because the tool gives a new disk the id in `--initial-controllers` again. The planted bug
//!   `accept-by-node` of the bootstrap model shows the effect of such a reuse.
//!
//! # Limitations
//!
//! An initiator cannot learn of a cluster whose nodes are all missing from its bootstrap servers, unless one of them
//! contacts it (F8). The run `server-not-listed` shows that.
//!
//! # Abstractions
//!
//! A confirmation is true at some moment of its round, which the round's random id ensures. A disk can be replaced at
//! any time by one of either format, as a start script does that formats an empty volume.

use crate::{Run, Size};
use stateright::{Model, Property};

const N: usize = 3;

pub mod bug {
    crate::bugs! {
        0 ALONE "initiator-asks-no-server" "F10: an initiator forms a cluster at once, as in Kafka";
        1 ONE_ROUND "witnesses-one-round" "F10: one round of confirmations suffices";
        2 INITIATOR_CONFIRMS "initiator-confirms" "F10: another initiator counts as a confirmation";
        3 MAJORITY "witness-majority" "F10: confirmations from a majority of the servers suffice";
        4 JOINER_FOUNDS "joiner-founds" "F9: a node without initial voters forms a cluster if the others are empty";
        5 ANY_DIRECTORY "witness-any-directory" "F10: the directories of the two rounds are not compared";
        6 NOT_LISTED "server-not-listed" "a fault outside F9-F11: the bootstrap servers omit the last node";
    }
}
use bug::*;

#[derive(Clone, Copy, Debug)]
pub struct Cfg {
    name: &'static str,
    disks: u8, // maximum disk replacements
    bugs: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Node {
    disk: u8, // directory id
    is_initiator: bool,
    cluster: Option<(u8, u8)>, // the node and the directory that formed it
    // In-memory state: the directories that have confirmed in the previous round and in this one.
    previous: Option<[Option<u8>; N]>,
    current: [Option<u8>; N],
    may_form: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    node: [Node; N],
    disks: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Act {
    Restart(usize),
    Replace(usize, bool),
    Confirm(usize, usize),
    EndRound(usize),
    Form(usize),
    Join(usize, usize),
}

fn without_memory(node: Node) -> Node {
    Node { disk: node.disk, is_initiator: node.is_initiator, cluster: node.cluster, ..Node::default() }
}

impl Cfg {
    fn bug(&self, b: u64) -> bool {
        self.bugs & b != 0
    }

    fn servers(&self, n: usize) -> impl Iterator<Item = usize> {
        (0..N - usize::from(self.bug(NOT_LISTED))).filter(move |m| *m != n)
    }

    fn step(&self, last: &State, a: Act) -> Option<State> {
        let mut s = *last;
        let founds =
            |n: usize| last.node[n].cluster.is_none() && (last.node[n].is_initiator || self.bug(JOINER_FOUNDS));
        match a {
            Act::Restart(n) => s.node[n] = without_memory(s.node[n]),
            Act::Replace(n, is_initiator) => {
                s.disks = s.disks.checked_sub(1)?;
                s.node[n] = Node { disk: s.node[n].disk + 1, is_initiator, ..Node::default() };
            }
            Act::Confirm(n, by) => {
                let witness = s.node[by];
                let confirms = witness.cluster.is_none() && (!witness.is_initiator || self.bug(INITIATOR_CONFIRMS));
                (founds(n) && confirms).then_some(())?;
                s.node[n].current[by] = Some(if self.bug(ANY_DIRECTORY) { 0 } else { witness.disk });
            }
            Act::EndRound(n) => {
                let node = &mut s.node[n];
                let missing = self.servers(n).filter(|m| node.current[*m].is_none()).count();
                (founds(n) && missing <= usize::from(self.bug(MAJORITY))).then_some(())?;
                let current = std::mem::take(&mut node.current);
                node.may_form |= node.previous.replace(current) == Some(current) || self.bug(ONE_ROUND);
            }
            Act::Form(n) => {
                (founds(n) && (s.node[n].may_form || self.bug(ALONE))).then_some(())?;
                s.node[n] = without_memory(Node { cluster: Some((n as u8, s.node[n].disk)), ..s.node[n] });
            }
            Act::Join(n, by) => {
                s.node[n].cluster.is_none().then_some(())?;
                s.node[n] = without_memory(Node { cluster: Some(s.node[by].cluster?), ..s.node[n] });
            }
        }
        Some(s)
    }

    /// Checks that all nodes end in one cluster without further faults, if a cluster or exactly one initiator exists.
    fn heals(&self, start: &State) -> bool {
        let mut s = *start;
        for n in (0..3).flat_map(|_| 0..N) {
            let joins = self.servers(n).map(|m| Act::Join(n, m));
            let confirmations = self.servers(n).map(|m| Act::Confirm(n, m));
            for a in joins.chain(confirmations).chain([Act::EndRound(n), Act::Form(n)]) {
                s = self.step(&s, a).unwrap_or(s);
            }
        }
        for (n, m) in (0..N).flat_map(|n| (0..N).map(move |m| (n, m))) {
            s = self.step(&s, Act::Join(n, m)).unwrap_or(s);
        }
        let is_possible = start.node.iter().any(|it| it.cluster.is_some())
            || start.node.iter().filter(|it| it.is_initiator).count() == 1;
        !is_possible || s.node.iter().all(|it| it.cluster.is_some())
    }
}

impl Model for Cfg {
    type State = State;
    type Action = Act;

    fn init_states(&self) -> Vec<State> {
        let node =
            |mask: usize| std::array::from_fn(|n| Node { is_initiator: mask & (1 << n) != 0, ..Node::default() });
        (0..1 << N).map(|mask| State { node: node(mask), disks: self.disks }).collect()
    }

    fn actions(&self, _: &State, out: &mut Vec<Act>) {
        for n in 0..N {
            out.extend([
                Act::Restart(n),
                Act::Replace(n, false),
                Act::Replace(n, true),
                Act::EndRound(n),
                Act::Form(n),
            ]);
            out.extend(self.servers(n).flat_map(|m| [Act::Confirm(n, m), Act::Join(n, m)]));
        }
    }

    fn next_state(&self, s: &State, a: Act) -> Option<State> {
        self.step(s, a)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all = vec![Property::always("two clusters never exist at once", |_, s: &State| {
            let mut clusters = s.node.iter().filter_map(|it| it.cluster);
            clusters.next().is_none_or(|first| clusters.all(|other| other == first))
        })];
        if self.bugs == 0 {
            all.push(Property::always("with all nodes up, they end in one cluster", |c: &Cfg, s: &State| c.heals(s)));
        }
        all
    }
}

impl Run for Cfg {
    fn name(&self) -> &'static str {
        self.name
    }
    fn planted(&self) -> bool {
        self.bugs != 0
    }
    fn size(&self) -> Size {
        Size::Quick
    }
    fn format_state(s: &State) -> String {
        let node = |(n, it): (usize, &Node)| {
            let state = it
                .cluster
                .map_or(if it.is_initiator { "initiator" } else { "joiner" }.to_owned(), |it| format!("{it:?}"));
            format!("{n}{}:{state}", (b'a' + it.disk) as char)
        };
        Vec::from_iter(s.node.iter().enumerate().map(node)).join("  ")
    }
    fn all() -> Vec<Cfg> {
        let planted = ALL.iter().map(|(bugs, name, _)| Cfg { name, disks: 4, bugs: *bugs });
        [Cfg { name: "dynamic-quorum-4-disks", disks: 4, bugs: 0 }].into_iter().chain(planted).collect()
    }
}
