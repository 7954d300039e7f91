//! Scenarios in which something happens between two entries of one change (replication R25).

use engine_control::controller::brokers::Fencing;
use engine_control::controller::elections::ElectionType;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::brokers::FenceReason;
use engine_metadata::partitions::NO_LEADER;

use super::net::Content;
use super::scenarios::FOREVER;
use super::{Cluster, ms, partitions};

const PARTITIONS: usize = 3;

/// Starts a cluster in which broker 1 leads three partitions with one record each, and an entry changes one partition.
fn cluster(brokers: i32, min_insync_replicas: u64) -> Cluster {
    let mut cluster = Cluster::new(1, brokers, &vec![(1..=brokers).collect(); PARTITIONS], min_insync_replicas);
    cluster.quorum.split_changes(ms(5));
    cluster.produce_to_all(1);
    cluster
}

impl Cluster {
    fn produce_to_all(&mut self, leader: i32) {
        self.run_for(ms(400));
        (0..PARTITIONS).for_each(|partition| assert!(self.produce(leader, partition)));
        self.run_for(ms(200));
    }

    fn leaders(&self) -> Vec<i32> {
        partitions(self.quorum.image()).map(|(_, state)| state.leader).collect()
    }

    /// Runs until the first entry of a failover is committed. The controller writes no further entry for it.
    fn stop_after_first_entry(&mut self) {
        self.quorum.split_changes(ms(FOREVER));
        self.wait_for("the first entry", ms(5_000), |it| it.quorum.next_entry_at.is_some());
        self.quorum.split_changes(ms(5));
    }

    fn replace_controller(&mut self) {
        self.quorum.fail_over(&mut self.net, true);
    }

    fn wait_for_leader(&mut self, leader: i32) {
        self.wait_for("the leaders", ms(5_000), |it| it.leaders() == [leader; PARTITIONS]);
    }
}

#[test]
fn new_controller_finishes_a_failover() {
    let mut cluster = cluster(3, 2);
    cluster.kill(1);
    cluster.stop_after_first_entry();
    assert_eq!(cluster.leaders(), [2, 1, 1]);
    // The restarted broker must not inherit the leader epochs of the remaining partitions.
    let before = cluster.quorum.image().incarnation(1);
    cluster.start(1);
    cluster.run_for(ms(500));
    assert_eq!(cluster.quorum.image().incarnation(1), before);
    cluster.replace_controller();
    cluster.wait_for("all replicas", ms(2_000), Cluster::is_healthy);
    assert!(!cluster.leaders().contains(&1));
}

#[test]
pub(super) fn new_controller_finishes_an_unfencing() {
    let mut cluster = cluster(1, 1);
    cluster.kill(1);
    cluster.wait_for_leader(NO_LEADER);
    cluster.start(1);
    cluster.stop_after_first_entry();
    assert_eq!(cluster.leaders(), [1, NO_LEADER, NO_LEADER]);
    cluster.replace_controller();
    cluster.wait_for_leader(1);
}

#[test]
pub(super) fn unclean_election_does_not_overtake_a_clean_one() {
    let mut cluster = cluster(1, 1);
    cluster.kill(1);
    cluster.wait_for_leader(NO_LEADER);
    cluster.start(1);
    cluster.stop_after_first_entry();
    let before = cluster.state(2).clone();
    cluster.elect(ElectionType::Unclean, 2);
    assert_eq!(*cluster.state(2), before);
}

/// Both replicas lose power, and only the follower returns.
#[test]
pub(super) fn fenced_leader_cannot_shrink_the_isr_between_entries() {
    let mut cluster = cluster(2, 1);
    cluster.net.hold_filter = |envelope| matches!(envelope.content, Content::Alter(..));
    cluster.disconnect(1, 2);
    cluster.produce(1, 2);
    cluster.wait_for("a request", ms(2_000), |it| !it.net.held.is_empty());
    [1, 2].into_iter().for_each(|id| cluster.crash(id));
    let brokers = [1, 2].map(|id| (id, FenceReason::Unresponsive)).into();
    let fencing = ControllerRequest::FenceBrokers(Fencing { brokers, ..Default::default() });
    assert_eq!(cluster.quorum.decide(&fencing, &mut cluster.net), None);
    cluster.quorum.next_entry_at = Some(cluster.now() + ms(FOREVER));
    cluster.net.release();
    cluster.run_for(ms(100));
    cluster.replace_controller();
    cluster.start(2);
    cluster.wait_for_leader(2);
}

#[test]
pub(super) fn empty_disk_is_registered_in_the_last_entry() {
    let mut cluster = cluster(2, 2);
    cluster.kill(2);
    cluster.wait_for("the ELR", ms(200), |it| it.state(2).elr == [2]);
    let before = cluster.quorum.image().incarnation(2);
    cluster.wipe_disk(2);
    cluster.start(2);
    cluster.wait_for("the first entry", ms(5_000), |it| it.state(0).elr.is_empty());
    assert_eq!((cluster.quorum.image().incarnation(2), &cluster.state(2).elr[..]), (before, &[2][..]));
    cluster.replace_controller();
    cluster.wait_for("all replicas", ms(5_000), Cluster::is_healthy);
}

#[test]
fn broker_is_unregistered_in_the_last_entry() {
    let mut cluster = cluster(2, 2);
    cluster.kill(2);
    cluster.wait_for("the ELR", ms(200), |it| it.state(2).elr == [2]);
    for reply in [None, None, Some(ControllerReply::Done(Ok(())))] {
        assert!(cluster.quorum.image().brokers.contains_key(&2));
        assert_eq!(cluster.quorum.decide(&ControllerRequest::UnregisterBroker(2), &mut cluster.net), reply);
    }
    assert!(!cluster.quorum.image().brokers.contains_key(&2));
    assert!(partitions(cluster.quorum.image()).all(|(_, state)| state.elr.is_empty()));
}

#[test]
pub(super) fn lower_minimum_is_committed_in_the_last_entry() {
    let mut cluster = cluster(2, 2);
    cluster.kill(2);
    cluster.wait_for("the ELR", ms(200), |it| it.state(2).elr == [2]);
    let entries = cluster.quorum.entries;
    cluster.set_min_isr(1);
    cluster.produce_to_all(1);
    assert_eq!((cluster.quorum.entries, cluster.broker(1).visible_end(2)), (entries + 3, Some(2)));
    // A higher minimum changes no ELR, so it takes one entry.
    cluster.set_min_isr(2);
    cluster.produce_to_all(1);
    assert_eq!((cluster.quorum.entries, cluster.broker(1).visible_end(2)), (entries + 4, Some(2)));
}
