//! Tests quorum bootstrap among three nodes under crashes, disk replacements and arbitrarily delayed hellos.

use std::collections::BTreeSet;

use engine::link::frame::Sender;
use engine::metadata::random_id;
use engine::quorum::founding::{Founder, Founding, Hello, Identity, Wait};

use crate::chance::Chance;
use crate::{failing, seeds, through_a_frame};

const ALL: [i32; 3] = [0, 1, 2];

struct Node {
    /// The identity stored on the node's disk.
    identity: Identity,
    stored: Option<Founding>,
    process: Founder,
}

struct Nodes {
    chance: Chance,
    nodes: Vec<Node>,
    /// Every hello sent so far, with its recipient.
    sent: Vec<(i32, Hello)>,
}

impl Nodes {
    fn new(seed: u64) -> Nodes {
        let mut chance = Chance::new(seed);
        let nodes = ALL.iter().map(|id| Nodes::blank(&mut chance, *id, &ALL)).collect();
        Nodes { chance, nodes, sent: Vec::new() }
    }

    fn blank(chance: &mut Chance, node_id: i32, list: &[i32]) -> Node {
        let random = &mut || chance.below(u64::MAX);
        let identity = Identity { node_id, directory_id: random_id(random), list: list.iter().copied().collect() };
        Node { process: Founder::new(identity.clone(), None, random), identity, stored: None }
    }

    fn replace_disk(&mut self, id: i32, list: &[i32]) {
        self.nodes[id as usize] = Nodes::blank(&mut self.chance, id, list);
    }

    fn restart(&mut self, id: i32) {
        let node = &mut self.nodes[id as usize];
        node.process = Founder::new(node.identity.clone(), node.stored.clone(), &mut || self.chance.below(u64::MAX));
    }

    fn process(&self, id: i32) -> &Founder {
        &self.nodes[id as usize].process
    }

    /// Sends a hello without delivering it. Returns its index in `sent`.
    fn send(&mut self, from: i32, to: i32) -> usize {
        self.sent.push((to, through_a_frame(&Sender::default(), &self.process(from).hello(to)).1));
        self.sent.len() - 1
    }

    fn deliver(&mut self, number: usize) {
        let (to, hello) = self.sent[number].clone();
        let node = &mut self.nodes[to as usize];
        let Some(founding) = node.process.on_hello(hello, &mut || self.chance.below(u64::MAX)).cloned() else { return };
        assert_eq!(node.stored.replace(founding.clone()), None, "a directory must store at most one bootstrap record");
        assert_eq!(founding.voters[&to], node.identity.directory_id, "a stored bootstrap record must name its own directory");
        for other in
            self.nodes.iter().filter(|other| founding.voters.values().any(|id| *id == other.identity.directory_id))
        {
            assert!(other.identity.list.iter().eq(founding.voters.keys()), "all voters in a bootstrap record must have the same controller list");
        }
        let held = self.nodes.iter().flat_map(|node| &node.stored).filter(|held| held.voters.len() == ALL.len());
        assert!(
            held.map(|held| held.cluster_id).collect::<BTreeSet<_>>().len() <= 1,
            "two different bootstrap records are stored at the same time"
        );
    }

    fn tell(&mut self, from: i32, to: i32) {
        let number = self.send(from, to);
        self.deliver(number);
    }

    fn let_talk(&mut self, among: &[i32]) {
        for _ in 0..6 {
            among.iter().for_each(|from| among.iter().for_each(|to| self.tell(*from, *to)));
        }
    }

    /// Exchanges hellos until node 0 has stored a bootstrap record that no other node has seen.
    fn let_found(&mut self) {
        [(1, 0), (2, 0), (0, 1), (0, 2), (1, 0), (2, 0)].into_iter().for_each(|(from, to)| self.tell(from, to));
        assert_eq!(self.holders(), [0]);
    }

    /// Checks bootstrap F6: a bootstrap is never declared failed while a majority of its directories exist.
    fn judge_doom(&self) {
        for founding in self.nodes.iter().filter(|node| node.process.is_doomed()).flat_map(|node| &node.stored) {
            let left = self.nodes.iter().filter(|node| founding.names(&node.identity)).count();
            assert!(2 * left <= founding.voters.len(), "a bootstrap was declared failed although {left} of its directories exist");
        }
    }

    fn holders(&self) -> Vec<i32> {
        self.nodes.iter().filter(|node| node.stored.is_some()).map(|node| node.identity.node_id).collect()
    }
}

fn live(seed: u64) {
    let mut all = Nodes::new(seed);
    let (disks, lateness) = (all.chance.below(5), 1 + all.chance.below(40));
    let mut replaced = 0;
    for _ in 0..all.chance.below(400) {
        let (one, other) = (all.chance.below(3) as i32, all.chance.below(3) as i32);
        match all.chance.below(60) {
            0 => all.restart(one),
            1 | 2 if replaced < disks => {
                all.replace_disk(one.min(other), &ALL);
                replaced += 1;
            }
            3..25 => drop(all.send(one, other)),
            25..40 => all.tell(one, other),
            _ => {
                let late = all.chance.below(lateness) as usize;
                all.sent.len().checked_sub(1 + late).into_iter().for_each(|number| all.deliver(number));
            }
        }
        all.judge_doom();
    }
    all.let_talk(&ALL);
    let holders = all.holders();
    assert!(replaced > 0 || holders == ALL, "all nodes must be voters if no disk was lost");
    for id in ALL {
        let is_learner = matches!(all.process(id).waits_for(), Some(Wait::FoundedWithout(_)));
        assert_eq!(is_learner, !holders.contains(&id), "each node must store the bootstrap record or know that it was left out");
        assert_eq!(
            all.process(id).is_doomed(),
            holders == [id],
            "a bootstrap must be abortable exactly when it has lost its majority"
        );
    }
    if let [last] = holders[..] {
        all.replace_disk(last, &ALL);
        all.let_talk(&ALL);
        assert_eq!(all.holders(), ALL, "the nodes must bootstrap again after the abort");
    }
}

#[test]
fn one_cluster_is_founded() {
    assert_eq!(failing(seeds(5_000), live).collect::<Vec<_>>(), []);
}

#[test]
fn an_offer_of_a_disk_that_is_gone_is_void_after_the_next_round() {
    let mut all = Nodes::new(1);
    all.let_found();
    let late = all.send(0, 2);
    all.replace_disk(0, &ALL);
    all.let_found();
    all.deliver(late);
    assert_eq!(all.holders(), [0]);
    all.let_talk(&ALL);
    all.deliver(late);
    assert_eq!(all.holders(), ALL);
}

#[test]
fn all_are_asked_again_when_one_has_another_disk() {
    let mut all = Nodes::new(1);
    let blank = all.send(2, 0);
    all.let_found();
    all.tell(0, 2);
    all.replace_disk(0, &ALL);
    all.deliver(blank);
    // Node 1 reports an empty disk, then accepts the first bootstrap record from node 2.
    [(1, 0), (0, 1), (1, 0), (1, 2), (2, 1)].into_iter().for_each(|(from, to)| all.tell(from, to));
    all.replace_disk(2, &ALL);
    [(2, 0), (0, 2), (2, 0)].into_iter().for_each(|(from, to)| all.tell(from, to));
    assert_eq!(all.holders(), [1]);
}

#[test]
fn hellos_of_disks_that_were_gone_before_a_founding_do_not_doom_it() {
    let mut all = Nodes::new(1);
    let late = [1, 2].map(|id| {
        all.tell(0, id);
        let late = all.send(id, 0);
        all.replace_disk(id, &ALL);
        late
    });
    all.let_found();
    late.into_iter().for_each(|number| all.deliver(number));
    assert!(!all.process(0).is_doomed());
}

#[test]
fn nodes_say_whom_they_wait_for() {
    let mut all = Nodes::new(1);
    all.let_talk(&[0, 1]);
    assert_eq!((all.holders(), all.process(1).waits_for()), (vec![], Some(Wait::Unheard(vec![2]))));
    all.replace_disk(2, &[0, 2]);
    all.let_talk(&ALL);
    assert_eq!((all.holders(), all.process(0).waits_for()), (vec![], Some(Wait::OtherList(2, [0, 2].into()))));
}

#[test]
fn a_list_of_one_founds_at_once() {
    let mut all = Nodes::new(1);
    all.replace_disk(2, &[2]);
    let node = &mut all.nodes[2];
    let founding = node.process.found(&mut || all.chance.below(u64::MAX)).expect("a single voter bootstraps without peers");
    assert_eq!(founding.voters, [(2, node.identity.directory_id)].into());
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let scenarios: [(&str, fn()); 3] = [
        ("asked again", all_are_asked_again_when_one_has_another_disk),
        ("late offer", an_offer_of_a_disk_that_is_gone_is_void_after_the_next_round),
        ("waiting", nodes_say_whom_they_wait_for),
    ];
    crate::assert_found(&engine::planted::Bug::OF_FOUNDING, seeds(2_000), live, &scenarios);
}
