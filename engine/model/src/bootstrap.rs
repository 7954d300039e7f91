//! Model of how the listed controllers bootstrap exactly one cluster.
//!
//! P is the bootstrap record, which names each initial voter's directory. A *holder* is a node that has stored P. A
//! node is *empty* if it has stored no such record. The *list* is the controller list that a node was started with.
//!
//! # Rules
//!
//! - **F0** A node's identity (node id, random directory id and list) is durable before it sends anything. A directory
//!   without P cannot be started with a different list; it must be wiped first.
//! - **F1** A hello carries the ids, the list, P if the node holds it, and the peer's nonce. Empty nodes with different
//!   lists both report the mismatch and wait.
//! - **F2** The empty node with the lowest listed id (the initiator) collects the directory ids of all listed nodes. It
//!   then draws a new nonce and queries each node again. Only if all confirm that they are empty, with the same
//!   directory and list, does it store P durably and then offer it.
//! - **F3** An empty node accepts P if and only if P names its node and directory, the lists are equal, and the offer
//!   carries its current nonce. The nonce changes at each start and each second-round response. The node stores and
//!   flushes P before responding. Every running holder offers P to P's empty directories. A directory never holds a
//!   second P.
//! - **F4** A holder starts Raft immediately, with P's directories as voters.
//! - **F5** An empty listed node whose directory is not in P becomes a learner. F2 already prevents it from
//!   bootstrapping.
//! - **F6** `abort-bootstrap` is allowed only while all of P's nodes are reachable, fewer than a majority of P's
//!   directories remain (the others were replaced or hold another P), and the local Raft log is empty. It assigns a new
//!   directory id. If the log has an entry, the quorum is lost and needs `force-standalone`.
//! - **F7** After bootstrap, the list is only an address hint.
//! - **F8** An empty node that lists only itself listens first, and does not bootstrap if a cluster member contacts it.
//!   This only removes behaviours and guarantees nothing, since the other nodes may be down.
//!
//! # Limitations
//!
//! The model does not cover more than three nodes, or lists whose majorities do not intersect. An old disk that returns
//! during an unfinished bootstrap can split the cluster (`old-disk-returns-splits`).
//!
//! # Abstractions
//!
//! Each abstraction only adds behaviours. A message may be delivered repeatedly and at any later time, unless the
//! receiver checks its nonce. A second-round response counts from when it was made, and an offer from when it was sent.
//! Crashes and restarts are unlimited. Directory ids are generations of a node's disk.
//!
//! Raft is reduced to its first entry: a candidate needs votes from a majority of P's directories, replicates the entry
//! to other holders, and commits it once a majority of P's directories have it.

use crate::{Run, Size};
use stateright::{Model, Property};

pub const N: usize = 3;
const P: usize = 5; // maximum bootstrap records per state
const NONE: u8 = 9;
const EVERYONE: u8 = 0b111;
const SINGLE_NODE: u8 = 0b100; // a list that contains only node 2

pub mod bug {
    crate::bugs! {
        0 STALE_HELLO "stale-hello" "F2: an empty node's hello counts regardless of its age";
        1 ONE_ROUND "one-round" "F2: the initiator uses fresh hellos but skips the second round";
        2 OFFER_EARLY "offer-before-durable" "F2: the initiator acts on P before P is durable";
        3 BY_NODE "accept-by-node" "F3: a node accepts P if its node id is named, whatever its directory";
        4 LISTS "lists-not-compared" "F1: lists are not compared";
        5 HOLDER_ACCEPTS "holder-accepts" "F3: a holder without an entry accepts another bootstrap record";
        6 NO_REOFFER "only-initiator-offers" "F3: only the initiator's directory offers P";
        7 ABANDON_UNCHECKED "abandon-unchecked" "F6: the bootstrap is aborted although a majority of P's directories remain";
        8 ABANDON_KEEPS "abandon-keeps-directory" "F6: an abort keeps the directory id";
        9 ABANDON_ENTRY "abandon-with-entry" "F6: an abort is allowed with an entry that is not known to be committed";
        10 MAJORITY "bootstrap-with-majority" "F2: hellos from a majority of the list suffice";
        11 IDENTITY "identity-not-durable" "F0: an empty node loses its directory id in a crash";
        14 OLD_DISK "old-disk-returns" "a fault outside F0-F7: a disk that was replaced comes back";
        13 LATE_OFFER "late-offer" "F3: an offer is accepted regardless of its age, even from a lost disk";
        12 SEEN_LOSS "abandon-without-all-heard" "F6: an unreachable directory counts as lost";
    }
}
use bug::*;

#[derive(Clone, Copy, Debug)]
pub struct Cfg {
    name: &'static str,
    disks: u8,      // maximum disk replacements
    bootstraps: u8, // maximum bootstrap records created
    dead: bool,     // node 0 may fail permanently
    lists: bool,    // node 2 may have another list
    liveness: bool,
    returns: bool,    // a disk that was replaced may come back
    split_only: bool, // check only for a split into two clusters
    bugs: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Node {
    disk: u8,  // directory id
    list: u8,  // bound to the directory (F0)
    holds: u8, // index of the stored bootstrap record + 1, or 0
    entry: bool,
    up: bool,
    dead: bool,
    offered: u8,    // mask of the records offered under this node's current nonce (F3)
    volatile: bool, // planted: P is not flushed yet
    held: u8,       // ghost state: the record this directory has held
    newest: u8,
    old: Option<(u8, u8, bool, u8)>, // the replaced disk: (disk, holds, entry, held)
    hello_sent: u8,                  // mask of this node's directories that sent a hello while empty
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Bootstrap {
    list: u8,
    dirs: [u8; N],
    committed: bool,
    quorum: u8,  // ghost state: nodes that had the entry at commit
    lost: u8,    // ghost state: nodes whose disk was replaced
    aborted: u8, // ghost state: nodes that aborted this bootstrap
}

#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct State {
    node: [Node; N],
    bootstrap: [Bootstrap; P],
    created: u8,
    disks: u8,
    // In-memory state of the initiator, node 0. A single-node list needs none.
    heard: [u8; N],
    round: bool,
    fresh: u8,
    split: bool,
    forgotten: bool,
    held_two: bool,
    foreign: bool,
    operator: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Act {
    Start(u8),
    Crash(u8),
    Replace(u8, u8),
    Return(u8),
    FailPermanently,
    Hear(u8, u8),
    Round,
    Confirm(u8),
    Rejected(u8),
    Bootstrap(u8),
    Flush(u8),
    Offer(u8, u8),
    Accept(u8, u8),
    Lead(u8),
    Append(u8, u8),
    Abort(u8),
}

fn nodes(mask: u8) -> impl Iterator<Item = usize> {
    (0..N).filter(move |&n| mask & (1 << n) != 0)
}
fn ignore(_: bool) {}
fn majority(list: u8) -> u32 {
    list.count_ones() / 2 + 1
}

impl Cfg {
    fn bug(&self, b: u64) -> bool {
        self.bugs & b != 0
    }

    /// Returns true if record `p` names node `n` with its current directory.
    fn is_named(&self, s: &State, p: usize, n: usize) -> bool {
        let f = &s.bootstrap[p];
        f.list & (1 << n) != 0 && (f.dirs[n] == s.node[n].disk || self.bug(BY_NODE))
    }

    fn holders(&self, s: &State, p: usize) -> impl Iterator<Item = usize> {
        let (me, s) = (*self, *s);
        nodes(s.bootstrap[p].list).filter(move |&n| s.node[n].holds == p as u8 + 1 && me.is_named(&s, p, n))
    }

    /// Counts the directories of record `p` that hold it or may still accept it, as far as a node can observe.
    fn possible(&self, s: &State, p: usize) -> u32 {
        let open = |&n: &usize| {
            let node = &s.node[n];
            let heard = node.up || !self.bug(SEEN_LOSS);
            heard && (!node.up || s.bootstrap[p].dirs[n] == node.disk && (node.holds == 0 || node.holds == p as u8 + 1))
        };
        nodes(s.bootstrap[p].list).filter(open).count() as u32
    }

    /// Like [`Cfg::possible`], but uses the actual state of all disks, including unreachable ones.
    fn truly_possible(&self, s: &State, p: usize) -> u32 {
        let open = |&n: &usize| {
            self.is_named(s, p, n) && !s.node[n].dead && (s.node[n].holds == 0 || s.node[n].holds == p as u8 + 1)
        };
        nodes(s.bootstrap[p].list).filter(open).count() as u32
    }

    fn new_directory(&self, s: &mut State, n: usize) {
        let old = s.node[n];
        let newest = old.newest + 1;
        s.node[n] =
            Node { disk: newest, newest, list: old.list, hello_sent: old.hello_sent, old: old.old, ..Node::default() };
        self.forget(s, n);
    }

    /// Clears the in-memory state of node `n`.
    fn forget(&self, s: &mut State, n: usize) {
        if n == 0 {
            (s.heard, s.round, s.fresh) = ([NONE; N], false, 0);
        }
    }

    fn send_hello(&self, s: &mut State, n: usize) {
        if s.node[n].holds == 0 {
            s.node[n].hello_sent |= 1 << s.node[n].disk;
        }
    }

    fn hold(&self, s: &mut State, n: usize, p: usize) {
        let node = &mut s.node[n];
        s.held_two |= node.held != 0 && node.held != p as u8 + 1;
        (node.holds, node.held, node.offered) = (p as u8 + 1, p as u8 + 1, 0);
        self.forget(s, n);
    }

    fn settle(&self, s: &mut State) {
        for p in 0..s.created as usize {
            let quorum = self.holders(s, p).filter(|&n| s.node[n].entry).fold(0u8, |m, n| m | 1 << n);
            if !s.bootstrap[p].committed && quorum.count_ones() >= majority(s.bootstrap[p].list) {
                (s.bootstrap[p].committed, s.bootstrap[p].quorum) = (true, quorum);
                // Safety: a second bootstrap may commit only if every disk that committed the first is lost.
                let survives = |f: &Bootstrap| f.committed && f.list == s.bootstrap[p].list && f.quorum & !f.lost != 0;
                s.split |= (0..s.created as usize).any(|o| o != p && survives(&s.bootstrap[o]));
            }
        }
    }

    fn step(&self, last: &State, a: Act) -> Option<State> {
        let mut s = *last;
        let up = |n: usize| last.node[n].up;
        match a {
            Act::Start(n) => {
                let n = n as usize;
                if up(n) || s.node[n].dead {
                    return None;
                }
                s.node[n].up = true;
                self.send_hello(&mut s, n);
            }
            Act::Crash(n) => {
                let n = n as usize;
                if !up(n) {
                    return None;
                }
                (s.node[n].up, s.node[n].offered) = (false, 0);
                self.forget(&mut s, n);
                if s.node[n].volatile {
                    (s.node[n].holds, s.node[n].entry, s.node[n].volatile) = (0, false, false);
                }
                if self.bug(IDENTITY) && s.node[n].holds == 0 {
                    if s.node[n].newest >= 3 {
                        return None;
                    }
                    self.new_directory(&mut s, n);
                }
            }
            Act::Replace(n, list) => {
                let n = n as usize;
                if s.node[n].dead || s.disks == 0 {
                    return None;
                }
                s.disks -= 1;
                let of = |f: &&mut Bootstrap| f.dirs[n] == last.node[n].disk && f.list & (1 << n) != 0;
                s.bootstrap[..last.created as usize].iter_mut().filter(of).for_each(|f| f.lost |= 1 << n);
                self.new_directory(&mut s, n);
                s.node[n].list = list;
                let was = last.node[n];
                s.node[n].old = self.returns.then_some((was.disk, was.holds, was.entry, was.held));
            }
            Act::Return(n) => {
                let n = n as usize;
                let (disk, holds, entry, held) = s.node[n].old.take()?;
                for f in &mut s.bootstrap[..last.created as usize] {
                    if f.dirs[n] == last.node[n].disk {
                        f.lost |= 1 << n;
                    } else if f.dirs[n] == disk {
                        f.lost &= !(1 << n);
                    }
                }
                let newest = last.node[n].newest;
                s.node[n] = Node {
                    disk,
                    holds,
                    entry,
                    held,
                    newest,
                    list: last.node[n].list,
                    hello_sent: last.node[n].hello_sent,
                    ..Node::default()
                };
                self.forget(&mut s, n);
            }
            Act::FailPermanently => {
                if s.node[0].dead {
                    return None;
                }
                (s.node[0].up, s.node[0].dead) = (false, true);
                self.forget(&mut s, 0);
            }
            // First round: a hello of any age counts if the lists match (F1).
            Act::Hear(n, disk) => {
                let (n, f) = (n as usize, s.node[0]);
                let now = up(n) && s.node[n].holds == 0 && s.node[n].disk == disk;
                let known = s.node[n].hello_sent & (1 << disk) != 0 && (now || !self.bug(ONE_ROUND));
                let same = s.node[n].list == f.list || self.bug(LISTS);
                if !f.up || f.holds != 0 || f.list & (1 << n) == 0 || !known || !same || s.heard[n] == disk {
                    return None;
                }
                (s.heard[n], s.round, s.fresh) = (disk, false, 0);
            }
            // Second round: draw a new nonce once all directories are known.
            Act::Round => {
                let f = s.node[0];
                let heard = nodes(f.list).filter(|&n| n != 0 && s.heard[n] != NONE).count() as u32 + 1;
                let enough = if self.bug(MAJORITY) { majority(f.list) } else { f.list.count_ones() };
                if !f.up || f.holds != 0 || s.round || heard < enough {
                    return None;
                }
                (s.round, s.fresh) = (true, 0);
            }
            Act::Confirm(n) => {
                let n = n as usize;
                let ok = up(n) && s.node[n].holds == 0 && s.node[n].disk == s.heard[n];
                if !s.round || !ok || s.fresh & (1 << n) != 0 {
                    return None;
                }
                s.fresh |= 1 << n;
                s.node[n].offered = 0;
            }
            Act::Rejected(n) => {
                let n = n as usize;
                if !s.round || !up(n) || s.node[n].holds == 0 && s.node[n].disk == s.heard[n] || s.heard[n] == NONE {
                    return None;
                }
                (s.heard[n], s.round, s.fresh) = (NONE, false, 0);
            }
            Act::Bootstrap(n) => {
                let (n, f) = (n as usize, s.node[n as usize]);
                let others = f.list & !(1 << n);
                let heard = nodes(others).filter(|&o| s.heard[o] != NONE).fold(0u8, |m, o| m | 1 << o);
                let ready = if self.bug(STALE_HELLO | ONE_ROUND) {
                    heard == others
                } else {
                    s.round && s.fresh == others || others == 0
                };
                let ready = ready || self.bug(MAJORITY) && s.round && s.fresh.count_ones() + 1 >= majority(f.list);
                if !f.up || f.holds != 0 || n != f.list.trailing_zeros() as usize || !ready || s.created as usize == P {
                    return None;
                }
                let p = s.created as usize;
                let mut dirs = [NONE; N];
                nodes(others)
                    .filter(|&o| !self.bug(MAJORITY) || s.fresh & (1 << o) != 0)
                    .for_each(|o| dirs[o] = s.heard[o]);
                dirs[n] = f.disk;
                s.foreign |= nodes(others).any(|o| dirs[o] == s.node[o].disk && s.node[o].list != f.list);
                let lost =
                    nodes(others).filter(|&o| dirs[o] != NONE && dirs[o] != s.node[o].disk).fold(0, |m, o| m | 1 << o);
                s.bootstrap[p] = Bootstrap { list: f.list, dirs, lost, ..Bootstrap::default() };
                s.created += 1;
                self.hold(&mut s, n, p);
                s.node[n].volatile = self.bug(OFFER_EARLY);
            }
            Act::Flush(n) => {
                if !s.node[n as usize].volatile {
                    return None;
                }
                s.node[n as usize].volatile = false;
            }
            Act::Offer(p, n) => {
                let (p, n) = (p as usize, n as usize);
                let sent = self.holders(&s, p).any(up) && s.node[n].up && s.node[n].holds == 0;
                if p >= s.created as usize || !sent || s.node[n].offered & (1 << p) != 0 || self.bug(LATE_OFFER) {
                    return None;
                }
                s.node[n].offered |= 1 << p;
            }
            Act::Accept(p, n) => {
                let (p, n) = (p as usize, n as usize);
                let node = s.node[n];
                if node.offered & (1 << p) == 0 && !self.bug(LATE_OFFER | HOLDER_ACCEPTS) {
                    return None;
                }
                let free = node.holds == 0 || self.bug(HOLDER_ACCEPTS) && !node.entry && node.holds != p as u8 + 1;
                let same = node.list == s.bootstrap[p].list || self.bug(LISTS);
                if p >= s.created as usize || !node.up || !free || !same || !self.is_named(&s, p, n) {
                    return None;
                }
                self.hold(&mut s, n, p);
            }
            Act::Lead(n) => {
                let (n, node) = (n as usize, s.node[n as usize]);
                if !node.up || node.holds == 0 || node.entry {
                    return None;
                }
                let p = node.holds as usize - 1;
                let voters: Vec<usize> = self.holders(&s, p).filter(|&v| up(v) && !s.node[v].entry).collect();
                // A node with the entry does not vote for a node without it.
                if voters.len() < majority(s.bootstrap[p].list) as usize || !voters.contains(&n) {
                    return None;
                }
                s.forgotten |= s.bootstrap[p].committed;
                s.node[n].entry = true;
            }
            Act::Append(from, to) => {
                let (f, t) = (s.node[from as usize], s.node[to as usize]);
                let both = f.up && t.up && f.holds != 0 && f.holds == t.holds && f.entry && !t.entry;
                if !both || !self.is_named(&s, t.holds as usize - 1, to as usize) {
                    return None;
                }
                s.node[to as usize].entry = true;
            }
            Act::Abort(n) => {
                let (n, node) = (n as usize, s.node[n as usize]);
                if !node.up || node.holds == 0 || node.entry && !self.bug(ABANDON_ENTRY) {
                    return None;
                }
                let p = node.holds as usize - 1;
                if self.possible(&s, p) >= majority(s.bootstrap[p].list) && !self.bug(ABANDON_UNCHECKED) {
                    return None;
                }
                s.bootstrap[p].aborted |= 1 << n;
                if self.bug(ABANDON_KEEPS) {
                    (s.node[n].holds, s.node[n].entry) = (0, false);
                } else {
                    self.new_directory(&mut s, n);
                    s.node[n].up = true;
                }
                self.send_hello(&mut s, n);
                s.operator = true;
            }
        }
        self.settle(&mut s);
        Some(s)
    }

    fn complete(&self, s: &State) -> bool {
        (0..s.created as usize).any(|p| {
            let f = &s.bootstrap[p];
            f.committed
                && self.truly_possible(s, p) >= majority(f.list)
                && nodes(f.list).all(|n| !self.is_named(s, p, n) || s.node[n].holds != 0)
        })
    }

    /// Checks liveness when all listed nodes stay up with their current disks. The bootstrap must complete, after
    /// `abort-bootstrap` where F6 allows it, unless a possibly committed bootstrap has lost its majority.
    fn heals(&self, start: &State) -> bool {
        if start.node.iter().any(|n| n.dead || n.list != EVERYONE) {
            return true;
        }
        let mut s = State { operator: false, ..*start };
        let go = |s: &mut State, a: Act| self.step(s, a).map(|t| *s = t).is_some();
        for _ in 0..20 {
            let before = s;
            (0..N as u8).for_each(|n| ignore(go(&mut s, Act::Start(n))));
            for (p, n) in (0..s.created).flat_map(|p| (0..N as u8).map(move |n| (p, n))) {
                let initiator = s.bootstrap[p as usize].dirs[0] == s.node[0].disk && s.node[0].holds == p + 1;
                if self.holders(&s, p as usize).next().is_some()
                    && (initiator || !self.bug(NO_REOFFER))
                    && !self.bug(HOLDER_ACCEPTS)
                {
                    go(&mut s, Act::Offer(p, n));
                    go(&mut s, Act::Accept(p, n));
                }
            }
            for n in 1..N as u8 {
                let disk = s.node[n as usize].disk;
                go(&mut s, Act::Rejected(n));
                go(&mut s, Act::Hear(n, disk));
            }
            go(&mut s, Act::Round);
            (1..N as u8).for_each(|n| ignore(go(&mut s, Act::Confirm(n))));
            (0..N as u8).for_each(|n| {
                ignore(go(&mut s, Act::Bootstrap(n)) || go(&mut s, Act::Flush(n)) || go(&mut s, Act::Lead(n)))
            });
            (0..N as u8).for_each(|n| (0..N as u8).for_each(|m| ignore(go(&mut s, Act::Append(m, n)))));
            if self.complete(&s) {
                // An operator must not be needed unless a disk was lost.
                return !(s.operator && self.disks == 0);
            }
            if s == before && !(0..N as u8).any(|n| go(&mut s, Act::Abort(n))) {
                break;
            }
        }
        // With a possibly committed entry and too few disks, this is a lost quorum rather than a failed bootstrap.
        let lost = |f: &Bootstrap| f.list.count_ones() - f.lost.count_ones() < majority(f.list);
        s.node.iter().any(|n| n.entry && lost(&s.bootstrap[n.holds as usize - 1]))
    }
}

impl Model for Cfg {
    type State = State;
    type Action = Act;

    fn init_states(&self) -> Vec<State> {
        // Nodes begin stopped, so that they can start in any order.
        let node = Node { list: EVERYONE, ..Node::default() };
        let s = State { node: [node; N], heard: [NONE; N], disks: self.disks, ..State::default() };
        let mut single_node = s;
        single_node.node[2].list = SINGLE_NODE;
        if self.lists { vec![s, single_node] } else { vec![s] }
    }

    fn actions(&self, s: &State, out: &mut Vec<Act>) {
        if s.split || s.forgotten || s.held_two || s.foreign {
            return;
        }
        for n in 0..N as u8 {
            out.extend([
                Act::Start(n),
                Act::Crash(n),
                Act::Replace(n, EVERYONE),
                Act::Flush(n),
                Act::Lead(n),
                Act::Abort(n),
                Act::Confirm(n),
                Act::Rejected(n),
            ]);
            out.extend((0..=s.node[n as usize].newest).filter(|_| n > 0).map(|disk| Act::Hear(n, disk)));
            out.extend((0..s.created).flat_map(|p| [Act::Offer(p, n), Act::Accept(p, n)]));
            out.extend((0..N as u8).filter(|&m| m != n).map(|m| Act::Append(m, n)));
            out.extend((s.created < self.bootstraps).then_some(Act::Bootstrap(n)));
        }
        out.push(Act::Round);
        out.extend((0..N as u8).map(Act::Return));
        out.extend(self.dead.then_some(Act::FailPermanently));
        out.extend(self.lists.then_some(Act::Replace(2, SINGLE_NODE)));
    }

    fn next_state(&self, s: &State, a: Act) -> Option<State> {
        self.step(s, a).filter(|t| t.node.iter().all(|n| n.newest < 6))
    }

    fn properties(&self) -> Vec<Property<Self>> {
        let mut all: Vec<Property<Self>> = vec![
            Property::always(
                "one cluster: no second bootstrap commits while a disk of the first exists",
                |_, s: &State| !s.split,
            ),
            Property::always("no quorum without the committed entry is elected", |_, s: &State| !s.forgotten),
            Property::always("a directory never holds two bootstrap records", |_, s: &State| !s.held_two),
            Property::always("P names no directory of another list", |_, s: &State| !s.foreign),
            Property::always(
                "a committed bootstrap loses its majority only through disk loss",
                |c: &Cfg, s: &State| {
                    (0..s.created as usize).all(|p| {
                        let f = &s.bootstrap[p];
                        let dead = f.lost | s.node[0].dead as u8;
                        let enough = (f.list & !dead).count_ones() >= majority(f.list);
                        !f.committed
                            || f.quorum & f.aborted == 0 && (!enough || c.truly_possible(s, p) >= majority(f.list))
                    })
                },
            ),
        ];
        if self.bugs & (STALE_HELLO | ONE_ROUND | LATE_OFFER) == 0 {
            all.push(Property::always("two bootstrap records for one list are never held at once", |_, s: &State| {
                let held = |n: &Node| n.holds != 0 && !n.dead && n.list == EVERYONE;
                let mut held = s.node.iter().filter(|n| held(n)).map(|n| n.holds);
                let first = held.next();
                held.all(|p| Some(p) == first)
            }));
        }
        if self.split_only {
            all.truncate(1);
        }
        if self.liveness {
            all.push(Property::always(
                "with all nodes up, bootstrap completes or reports the required operator action",
                |c: &Cfg, s: &State| c.heals(s),
            ));
        }
        all
    }
}

impl Run for Cfg {
    fn name(&self) -> &'static str {
        self.name
    }
    fn planted(&self) -> bool {
        self.bugs != 0 && !self.name.ends_with("does-not-split")
    }
    fn size(&self) -> Size {
        if self.name == "bootstrap-4-disks" { Size::Long } else { Size::Quick }
    }
    fn format_state(s: &State) -> String {
        let node = |(i, n): (usize, &Node)| {
            let holds = if n.holds == 0 {
                "empty".into()
            } else {
                format!("P{}{}", n.holds, if n.entry { "+entry" } else { "" })
            };
            format!(
                "{i}{}:{}{holds}",
                (b'a' + n.disk) as char,
                if n.dead {
                    "gone "
                } else if n.up {
                    ""
                } else {
                    "down "
                }
            )
        };
        let nodes: Vec<String> = s.node.iter().enumerate().map(node).collect();
        let bootstrap = |f: &Bootstrap| format!("{:?}{}", f.dirs, if f.committed { " committed" } else { "" });
        let bootstraps: Vec<String> = s.bootstrap[..s.created as usize].iter().map(bootstrap).collect();
        format!("{} | {} | heard {:?} fresh {:03b}", nodes.join("  "), bootstraps.join("  "), s.heard, s.fresh)
    }
    fn all() -> Vec<Cfg> {
        let base = Cfg {
            name: "",
            disks: 2,
            bootstraps: 2,
            dead: false,
            lists: false,
            liveness: false,
            returns: false,
            split_only: false,
            bugs: 0,
        };
        let with = |b: u64, c: Cfg| Cfg { name: ALL.iter().find(|x| x.0 == b).unwrap().1, bugs: b, ..c };
        vec![
            Cfg { name: "bootstrap-no-disk-fault", disks: 0, liveness: true, ..base },
            Cfg { name: "bootstrap-live-1-disk", disks: 1, liveness: true, ..base },
            Cfg { name: "bootstrap-live-2-disks", liveness: true, ..base },
            Cfg { name: "bootstrap-3-disks", disks: 3, bootstraps: 3, ..base },
            Cfg { name: "bootstrap-smallest-gone", dead: true, ..base },
            Cfg { name: "bootstrap-lists", lists: true, ..base },
            Cfg { name: "bootstrap-live-3-disks", disks: 3, bootstraps: 3, liveness: true, ..base },
            Cfg { name: "bootstrap-4-disks", disks: 4, bootstraps: 4, ..base },
            Cfg { name: "old-disk-returns", returns: true, bugs: OLD_DISK, ..base },
            Cfg { name: "old-disk-returns-splits", returns: true, split_only: true, bugs: OLD_DISK, ..base },
            with(STALE_HELLO, base),
            Cfg { name: "stale-hello-splits", split_only: true, ..with(STALE_HELLO, base) },
            with(ONE_ROUND, base),
            Cfg { name: "one-round-splits", split_only: true, ..with(ONE_ROUND, base) },
            Cfg {
                name: "late-offer-does-not-split",
                split_only: true,
                ..with(LATE_OFFER, Cfg { disks: 3, bootstraps: 3, ..base })
            },
            with(LATE_OFFER, base),
            with(OFFER_EARLY, base),
            with(BY_NODE, base),
            with(LISTS, Cfg { lists: true, ..base }),
            with(HOLDER_ACCEPTS, base),
            with(NO_REOFFER, Cfg { liveness: true, ..base }),
            with(ABANDON_UNCHECKED, base),
            with(ABANDON_KEEPS, base),
            with(ABANDON_ENTRY, Cfg { disks: 3, ..base }),
            with(MAJORITY, base),
            with(IDENTITY, Cfg { disks: 0, liveness: true, ..base }),
            with(SEEN_LOSS, base),
        ]
    }
}
