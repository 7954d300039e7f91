//! Nominations whose leader does not respond.

use super::*;
use crate::controller::handovers::{HANDOVER_TIMEOUT, HandoverTimers};

/// Returns a fixture whose leaders complete no handover by themselves.
fn stalled(brokers: i32, partitions: i32, factor: i16) -> Fixture {
    let mut it = Fixture::new(brokers, partitions, factor);
    it.cluster.are_leaders_stalled = true;
    it
}

fn reassign(it: &mut Fixture, replicas: Vec<i32>) -> PartitionState {
    let reassignments = vec![Reassignment { topic: "t".to_owned(), partition: 0, replicas: Some(replicas) }];
    it.cluster.handle(ControllerRequest::Reassign { reassignments, may_change_factor: true });
    it.states().remove(0)
}

#[test]
fn a_replaced_reassignment_keeps_only_its_electable_replicas() {
    let mut it = Fixture::new(4, 1, 1);
    reassign(&mut it, vec![1]);
    it.catch_up(|_| true);
    assert_eq!(it.assignment(), [[1]]);
    assert_eq!(reassign(&mut it, vec![2, 3]).adding, [2, 3]);
    it.catch_up(|broker| broker == 2);
    let state = reassign(&mut it, vec![4]);
    assert_eq!((state.replicas, state.adding, state.removing), (vec![4, 1, 2], vec![4], vec![1, 2]));
}

#[test]
fn one_expiry_moves_the_leaderships_beyond_the_limit_too() {
    let mut it = stalled(2, 2_400, 2);
    it.apply(MetadataRecord::BrokerCondition { id: 1, condition: Some(BrokerCondition::Stopping) });
    for _ in 0..2 {
        it.cluster.handle(ControllerRequest::RelieveLeaders(BTreeSet::new()));
        assert_eq!((it.led_by(1), it.image().nominations.count(1)), (1_200, 1_000));
    }
    it.cluster.handle(ControllerRequest::ExpireHandovers(1));
    assert_eq!((it.led_by(1), it.image().nominations.count(1)), (0, 0));
}

#[test]
fn an_expiry_completes_a_reassignment_that_removes_the_leader() {
    let mut it = stalled(2, 1, 2);
    let leader = it.states()[0].leader;
    let follower = 3 - leader;
    let state = reassign(&mut it, vec![follower]);
    assert_eq!((state.leader, state.successor, state.removing), (leader, Some(follower), vec![leader]));
    it.cluster.handle(ControllerRequest::ExpireHandovers(leader));
    let state = it.states().remove(0);
    assert_eq!((state.leader, state.successor, state.replicas), (follower, None, vec![follower]));
}

#[test]
fn an_expiry_reverts_the_move_of_a_rebalance() {
    let mut it = stalled(1, 4, 1);
    it.add_broker(2);
    it.start(Goal::Rebalance);
    it.tick(SECOND);
    it.catch_up(|_| true);
    assert_eq!(it.image().nominations.count(1), 2);
    it.cluster.handle(ControllerRequest::ExpireHandovers(1));
    assert_eq!((it.led_by(1), it.replicas_on(2), it.image().nominations.count(1)), (4, 0, 0));
}

#[test]
fn the_wait_of_a_preferred_election_does_not_count_towards_forcing() {
    let mut it = stalled(2, 1, 2);
    let leader = it.states()[0].leader;
    reassign(&mut it, vec![3 - leader, leader]);
    it.cluster.handle(ControllerRequest::RebalanceLeaders);
    let mut timers = HandoverTimers::default();
    let after = |timeouts: u32| Instant::default() + timeouts * HANDOVER_TIMEOUT;
    assert_eq!([0, 1].map(|timeouts| timers.poll(after(timeouts), &it.image())), [None, Some(leader)]);
    it.apply(MetadataRecord::BrokerCondition { id: leader, condition: Some(BrokerCondition::Stopping) });
    assert_eq!([1, 2].map(|timeouts| timers.poll(after(timeouts), &it.image())), [None, Some(leader)]);
}

#[test]
fn a_drain_says_that_it_waits_for_an_isr_that_can_spare_no_member() {
    for (factor, is_waiting) in [(2, true), (3, false)] {
        let mut it = stalled(3, 1, factor);
        it.cluster.alter(named("t"), &[("min.insync.replicas", SET, Some("2"))]).unwrap();
        let id = it.start(Goal::Drain { node: it.states()[0].leader });
        it.tick(SECOND);
        let reason = it.status(id).reason;
        assert_eq!(reason.as_ref().is_some_and(|it| it.contains("such as t-0, wait until")), is_waiting, "{reason:?}");
    }
}
