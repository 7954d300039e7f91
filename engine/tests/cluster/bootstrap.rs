//! Tests quorum bootstrap among three nodes under crashes, disk replacements and arbitrarily delayed hellos.

use std::collections::BTreeSet;

use engine_control::quorum::bootstrap::{BootstrapRecord, BootstrapWait, Bootstrapper, Hello, Identity};
use engine_metadata::random_id;
use engine_runtime::link::frame::Sender;

use crate::cluster::{failing_seeds, frame_round_trip};
use crate::rng::Rng;

const ALL: [i32; 3] = [0, 1, 2];

struct Node {
    /// The identity stored on the node's disk.
    identity: Identity,
    stored: Option<BootstrapRecord>,
    process: Bootstrapper,
}

struct Nodes {
    rng: Rng,
    nodes: Vec<Node>,
    /// Every hello sent so far, with its recipient.
    sent: Vec<(i32, Hello)>,
}

impl Nodes {
    fn new(seed: u64) -> Nodes {
        let mut rng = Rng::new(seed);
        let nodes = ALL.iter().map(|id| Nodes::empty_node(&mut rng, *id, &ALL)).collect();
        Nodes { rng, nodes, sent: Vec::new() }
    }

    fn empty_node(rng: &mut Rng, node_id: i32, list: &[i32]) -> Node {
        let random = &mut || rng.below(u64::MAX);
        let identity =
            Identity { node_id, directory_id: random_id(random), controllers: list.iter().copied().collect() };
        Node { process: Bootstrapper::new(identity.clone(), None, random), identity, stored: None }
    }

    fn replace_disk(&mut self, id: i32, list: &[i32]) {
        self.nodes[id as usize] = Nodes::empty_node(&mut self.rng, id, list);
    }

    fn restart(&mut self, id: i32) {
        let node = &mut self.nodes[id as usize];
        node.process = Bootstrapper::new(node.identity.clone(), node.stored.clone(), &mut || self.rng.below(u64::MAX));
    }

    fn process(&self, id: i32) -> &Bootstrapper {
        &self.nodes[id as usize].process
    }

    /// Sends a hello without delivering it. Returns its index in `sent`.
    fn send(&mut self, from: i32, to: i32) -> usize {
        self.sent.push((to, frame_round_trip(&Sender::default(), &self.process(from).hello(to)).1));
        self.sent.len() - 1
    }

    fn deliver(&mut self, number: usize) {
        let (to, hello) = self.sent[number].clone();
        let node = &mut self.nodes[to as usize];
        let Some(bootstrap) = node.process.on_hello(hello, &mut || self.rng.below(u64::MAX)).cloned() else { return };
        assert_eq!(node.stored.replace(bootstrap.clone()), None, "a directory must store at most one bootstrap record");
        assert_eq!(
            bootstrap.voters[&to], node.identity.directory_id,
            "a stored bootstrap record must name its own directory"
        );
        for other in
            self.nodes.iter().filter(|other| bootstrap.voters.values().any(|id| *id == other.identity.directory_id))
        {
            assert!(
                other.identity.controllers.iter().eq(bootstrap.voters.keys()),
                "all voters in a bootstrap record must have the same controller list"
            );
        }
        let held = self.nodes.iter().flat_map(|node| &node.stored).filter(|held| held.voters.len() == ALL.len());
        assert!(
            held.map(|held| held.cluster_id).collect::<BTreeSet<_>>().len() <= 1,
            "two different bootstrap records are stored at the same time"
        );
    }

    fn send_and_deliver(&mut self, from: i32, to: i32) {
        let number = self.send(from, to);
        self.deliver(number);
    }

    fn exchange_hellos(&mut self, among: &[i32]) {
        for _ in 0..6 {
            among.iter().for_each(|from| among.iter().for_each(|to| self.send_and_deliver(*from, *to)));
        }
    }

    /// Exchanges hellos until node 0 has stored a bootstrap record that no other node has seen.
    fn bootstrap_first_node(&mut self) {
        [(1, 0), (2, 0), (0, 1), (0, 2), (1, 0), (2, 0)]
            .into_iter()
            .for_each(|(from, to)| self.send_and_deliver(from, to));
        assert_eq!(self.holders(), [0]);
    }

    /// Checks bootstrap F6: a bootstrap is never declared failed while a majority of its directories exist.
    fn check_failure_detection(&self) {
        for bootstrap in self.nodes.iter().filter(|node| node.process.has_failed()).flat_map(|node| &node.stored) {
            let left = self.nodes.iter().filter(|node| bootstrap.includes(&node.identity)).count();
            assert!(
                2 * left <= bootstrap.voters.len(),
                "a bootstrap was declared failed although {left} of its directories exist"
            );
        }
    }

    fn holders(&self) -> Vec<i32> {
        self.nodes.iter().filter(|node| node.stored.is_some()).map(|node| node.identity.node_id).collect()
    }
}

fn run_seed(seed: u64) {
    let mut all = Nodes::new(seed);
    let (disks, max_delay) = (all.rng.below(5), 1 + all.rng.below(40));
    let mut replaced = 0;
    for _ in 0..all.rng.below(400) {
        let (one, other) = (all.rng.below(3) as i32, all.rng.below(3) as i32);
        match all.rng.below(60) {
            0 => all.restart(one),
            1 | 2 if replaced < disks => {
                all.replace_disk(one.min(other), &ALL);
                replaced += 1;
            }
            3..25 => drop(all.send(one, other)),
            25..40 => all.send_and_deliver(one, other),
            _ => {
                let late = all.rng.below(max_delay) as usize;
                all.sent.len().checked_sub(1 + late).into_iter().for_each(|number| all.deliver(number));
            }
        }
        all.check_failure_detection();
    }
    all.exchange_hellos(&ALL);
    let holders = all.holders();
    assert!(replaced > 0 || holders == ALL, "all nodes must be voters if no disk was lost");
    for id in ALL {
        let is_learner = matches!(all.process(id).wait_reason(), Some(BootstrapWait::BootstrappedWithout(_)));
        assert_eq!(
            is_learner,
            !holders.contains(&id),
            "each node must store the bootstrap record or know that it was left out"
        );
        assert_eq!(
            all.process(id).has_failed(),
            holders == [id],
            "a bootstrap must be abortable exactly when it has lost its majority"
        );
    }
    if let [last] = holders[..] {
        all.replace_disk(last, &ALL);
        all.exchange_hellos(&ALL);
        assert_eq!(all.holders(), ALL, "the nodes must bootstrap again after the abort");
    }
}

#[test]
#[ignore = "long"]
fn exactly_one_cluster_is_bootstrapped() {
    assert_eq!(failing_seeds(testkit::selected_seeds(5_000), run_seed).collect::<Vec<_>>(), [0u64; 0]);
}

#[test]
fn offer_from_lost_disk_is_ignored_after_next_round() {
    let mut all = Nodes::new(1);
    all.bootstrap_first_node();
    let late = all.send(0, 2);
    all.replace_disk(0, &ALL);
    all.bootstrap_first_node();
    all.deliver(late);
    assert_eq!(all.holders(), [0]);
    all.exchange_hellos(&ALL);
    all.deliver(late);
    assert_eq!(all.holders(), ALL);
}

#[test]
fn disk_replacement_restarts_the_round() {
    let mut all = Nodes::new(1);
    let empty_hello = all.send(2, 0);
    all.bootstrap_first_node();
    all.send_and_deliver(0, 2);
    all.replace_disk(0, &ALL);
    all.deliver(empty_hello);
    // Node 1 reports an empty disk, then accepts the first bootstrap record from node 2.
    [(1, 0), (0, 1), (1, 0), (1, 2), (2, 1)].into_iter().for_each(|(from, to)| all.send_and_deliver(from, to));
    all.replace_disk(2, &ALL);
    [(2, 0), (0, 2), (2, 0)].into_iter().for_each(|(from, to)| all.send_and_deliver(from, to));
    assert_eq!(all.holders(), [1]);
}

#[test]
fn stale_hellos_do_not_fail_a_bootstrap() {
    let mut all = Nodes::new(1);
    let late = [1, 2].map(|id| {
        all.send_and_deliver(0, id);
        let late = all.send(id, 0);
        all.replace_disk(id, &ALL);
        late
    });
    all.bootstrap_first_node();
    late.into_iter().for_each(|number| all.deliver(number));
    assert!(!all.process(0).has_failed());
}

#[test]
fn nodes_report_why_they_wait() {
    let mut all = Nodes::new(1);
    all.exchange_hellos(&[0, 1]);
    assert_eq!((all.holders(), all.process(1).wait_reason()), (vec![], Some(BootstrapWait::MissingNodes(vec![2]))));
    all.replace_disk(2, &[0, 2]);
    all.exchange_hellos(&ALL);
    assert_eq!(
        (all.holders(), all.process(0).wait_reason()),
        (vec![], Some(BootstrapWait::ListMismatch(2, [0, 2].into())))
    );
}

#[test]
fn single_voter_bootstraps_immediately() {
    let mut all = Nodes::new(1);
    all.replace_disk(2, &[2]);
    let node = &mut all.nodes[2];
    let bootstrap =
        node.process.try_bootstrap(&mut || all.rng.below(u64::MAX)).expect("a single voter bootstraps without peers");
    assert_eq!(bootstrap.voters, [(2, node.identity.directory_id)].into());
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let scenarios: [(&str, fn()); 3] = [
        ("asked again", disk_replacement_restarts_the_round),
        ("late offer", offer_from_lost_disk_is_ignored_after_next_round),
        ("waiting", nodes_report_why_they_wait),
    ];
    crate::cluster::assert_found(
        &engine_runtime::planted::Bug::BOOTSTRAP_BUGS,
        testkit::selected_seeds(2_000),
        run_seed,
        &scenarios,
    );
}
