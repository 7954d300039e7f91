//! One test for each order of stops that has a rule of its own.

use engine_metadata::partitions::NO_LEADER;
use engine_runtime::io::sim::CrashKind;
use testkit::{CapturedLog, TestRng};
use wire::protocol::messages::metadata::{MetadataRequest, MetadataResponse};

use super::super::rig::{Rig, Role, Setup};
use super::super::{GrayFault, seconds};
use super::{ALL, LEADER_ONLY};
use crate::replicated::{Router, addresses, ms};

/// Starts a cluster whose only controller is node 1. The partitions are on the other three nodes, and node 2 leads.
fn start_with_separate_controller() -> Rig {
    let mut rig = Rig::start_idle(Setup { voters: 1, ..Setup::new(4, Role::Controller) });
    rig.start_light_load(&[vec![2, 3, 4]]);
    rig
}

fn start_on_slow_disks(setup: Setup, assignment: &[Vec<i32>]) -> Rig {
    let mut rig = Rig::start_idle(setup);
    rig.start_light_load(assignment);
    (1..=setup.nodes).for_each(|id| rig.inject(GrayFault::SlowFlush(60), id, &[]));
    rig.run_for(seconds(1));
    rig
}

/// Waits until the producer with `acks=1` has delivered the records that become due in the next half second.
fn write_with_acks_one(rig: &mut Rig) {
    let until = rig.run_for(ms(500)).end;
    rig.wait_for("a write with acks=1", seconds(1), |rig| rig.producer(LEADER_ONLY).has_delivered_until(until));
}

pub(crate) fn stop_followers_and_then_leader() {
    let mut rig = start_with_separate_controller();
    rig.stop(3);
    rig.stop(4);
    write_with_acks_one(&mut rig);
    rig.stop(2);
    rig.start_in_turn(&[4, 3, 2], 4_000);
    rig.finish_without_duplicates();
}

#[test]
fn three_stops_in_turn_lose_no_record() {
    stop_followers_and_then_leader();
}

#[test]
#[ignore = "long"]
fn a_leader_that_has_lost_its_quorum_and_its_followers_rejects_acks_one() {
    let mut rig = Rig::start_idle(Setup::new(3, Role::Controller));
    rig.start_light_load(&[vec![1, 2, 3]]);
    rig.stop(2);
    rig.stop(3);
    rig.run_for(seconds(1));
    rig.stop_together(&[1]);
    rig.start_in_turn(&[3, 2, 1], 4_000);
    rig.finish_without_duplicates();
}

#[test]
#[ignore = "long"]
fn stops_after_that_of_the_controller_lose_no_record() {
    let mut rig = start_with_separate_controller();
    rig.stop(1);
    [3, 4, 2].into_iter().for_each(|id| rig.stop_together(&[id]));
    rig.start_in_turn(&[1, 3, 4, 2], 4_000);
    rig.finish_without_duplicates();
}

#[test]
#[ignore = "long"]
fn only_a_partition_with_acks_one_waits_for_its_crashed_leader() {
    let mut rig = start_with_separate_controller();
    rig.stop(3);
    rig.stop(4);
    write_with_acks_one(&mut rig);
    rig.cluster.world.crash(rig.broker(2).broker, CrashKind::PowerLoss);
    rig.start_broker(4);
    rig.run_for(seconds(5));
    assert_eq!([ALL, LEADER_ONLY].map(|topic| rig.state(topic).leader), [4, NO_LEADER]);
    rig.start_in_turn(&[3, 2], 1_000);
    assert!(!rig.state(LEADER_ONLY).has_stale_elr);
    rig.finish();
}

#[test]
#[ignore = "long"]
fn an_unclean_election_takes_a_stale_elr_member_first_and_is_clean() {
    let log = CapturedLog::start();
    let mut rig = start_with_separate_controller();
    rig.stop(3);
    rig.stop(4);
    write_with_acks_one(&mut rig);
    rig.stop(2);
    rig.start_broker(3);
    rig.start_broker(4);
    let before = rig.state(LEADER_ONLY);
    assert_eq!((before.leader, &before.elr[..]), (NO_LEADER, &[4][..]));
    rig.elect_unclean();
    let after = rig.state(LEADER_ONLY);
    assert_eq!((after.leader, after.unclean_epoch), (4, before.unclean_epoch));
    log.assert_lines(3, &["unclean leader election in 1 partition", LEADER_ONLY]);
}

pub(crate) fn restart_needed_follower() {
    let setup = Setup { min_isr: Some("2"), ..Setup::new(3, Role::Controller) };
    let mut rig = start_on_slow_disks(setup, &[vec![1, 2], vec![2, 3], vec![3, 1]]);
    for id in 1..=3 {
        rig.stop(id);
        rig.start_in_turn(&[id], 0);
        rig.wait_for_delivery(seconds(10));
    }
    rig.finish_without_duplicates();
}

#[test]
fn a_rolling_restart_at_the_minimum_isr_repeats_no_record() {
    restart_needed_follower();
}

#[test]
#[ignore = "long"]
fn the_stop_of_all_nodes_at_once_repeats_no_record() {
    let assignment = [vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]];
    let mut rig = start_on_slow_disks(Setup::new(3, Role::Controller), &assignment);
    for order in [[1, 2, 3], [3, 2, 1], [2, 3, 1]] {
        rig.stop_together(&order);
        rig.start_in_turn(&order, 500);
        rig.wait_for_delivery(seconds(10));
    }
    rig.finish_without_duplicates();
}

#[test]
#[ignore = "long"]
fn stops_a_moment_apart_end_soon_and_no_metadata_omits_all_brokers() {
    let assignment = [vec![1, 2, 3], vec![2, 3, 1], vec![3, 1, 2]];
    let mut rig = start_on_slow_disks(Setup::new(3, Role::Controller), &assignment);
    let io = rig.cluster.world.io(rig.cluster.clients, 0);
    for id in 1..=3 {
        let mut router = Router::new(io.clone(), addresses(&rig.cluster), TestRng::new(io.random_u64(), 0));
        io.spawn(engine_runtime::io::Class::Foreground, async move {
            loop {
                if let Ok(reply) = router.request(id, MetadataRequest::default(), 12).await {
                    assert!(!reply.message::<MetadataResponse<'_>>().brokers.is_empty(), "no broker is listed");
                }
                router.io.sleep(ms(20)).await;
            }
        });
    }
    for gap_ms in [0, 100, 200, 400, 800] {
        for id in [1, 3, 2] {
            rig.cluster.world.stop(rig.broker(id).broker);
            rig.cluster.world.run_for(ms(gap_ms));
        }
        let have_exited = || rig.cluster.brokers().iter().all(|broker| !broker.is_running());
        assert!(rig.cluster.world.run_until(seconds(9), have_exited), "the stops {gap_ms} ms apart are late");
        rig.start_in_turn(&[1, 2, 3], 0);
        rig.wait_for_delivery(seconds(10));
    }
    rig.finish_without_duplicates();
}
