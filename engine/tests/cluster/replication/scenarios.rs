//! Replication scenarios that random runs rarely reach, and tests of the failover time guarantees.

use engine_control::controller::ControllerRequest;
use engine_control::controller::brokers::{Fencing, Registration};
use engine_control::controller::elections::ElectionType;
use engine_metadata::brokers::{Broker, FenceReason};
use engine_metadata::partitions::NO_LEADER;
use engine_replication::StoredWatermark;
use wire::protocol::Uuid;

use super::broker::TIMEOUTS;
use super::net::{CONTROLLER, Content};
use super::{Cluster, ms};

pub(super) const FOREVER: u64 = 1_000_000;

/// Starts a cluster with one partition on all brokers, led by broker 1, and commits one record.
fn cluster(brokers: i32, min_insync_replicas: u64) -> Cluster {
    let mut cluster = Cluster::new(1, brokers, &[(1..=brokers).collect()], min_insync_replicas);
    cluster.commit(1);
    cluster
}

impl Cluster {
    fn commit(&mut self, leader: i32) {
        self.wait_for("a leader", ms(1_000), |it| it.broker(leader).visible_end(0).is_some() && it.produces_at(leader));
        assert!(self.produce(leader, 0));
        let end = self.broker(leader).disk.logs[0].end();
        self.wait_for("a commit", ms(1_000), |it| it.broker(leader).visible_end(0) == Some(end));
    }

    fn produces_at(&self, id: i32) -> bool {
        self.broker(id).accepts_produce(0, self.now())
    }

    pub(super) fn kill(&mut self, id: i32) {
        self.crash(id);
        self.report_connection_refused(id);
    }

    pub(super) fn disconnect(&mut self, one: i32, other: i32) {
        self.net.block_link(one, other, FOREVER);
        self.net.block_link(other, one, FOREVER);
    }

    fn wait_for_isr(&mut self, isr: &[i32]) {
        self.wait_for("an ISR", ms(5_000), |it| it.state(0).isr == isr);
    }

    fn fence_of(&self, id: i32) -> Option<FenceReason> {
        self.quorum.image().brokers[&id].status.fence
    }

    fn wait_for_registration(&mut self, id: i32) {
        let own = self.broker(id).running.as_ref().map(|running| running.process.incarnation);
        self.wait_for("a registration", ms(5_000), |it| {
            it.quorum.image().incarnation(id) == own && it.fence_of(id).is_none()
        });
    }

    /// Restarts broker `id` and runs until the leader requests its return to the ISR. That request is held back.
    fn hold_expansion(&mut self, id: i32) {
        self.kill(id);
        self.wait_for("the broker to leave the ISR", ms(100), |it| !it.state(0).isr.contains(&id));
        self.net.hold_filter = |envelope| matches!(envelope.content, Content::Alter(..));
        self.start(id);
        self.wait_for("a request", ms(1_000), |it| !it.net.held.is_empty());
    }
}

#[test]
fn leader_failover_takes_one_entry_and_one_round_trip() {
    let mut cluster = cluster(3, 2);
    let entries = cluster.quorum.entries;
    cluster.kill(1);
    cluster.wait_for("a new leader", ms(30), |it| it.produces_at(2));
    assert_eq!((&cluster.state(0).isr[..], cluster.quorum.entries), (&[2, 3][..], entries + 1));
    cluster.commit(2);
    cluster.start(1);
    cluster.wait_for("the broker to rejoin the ISR", ms(200), Cluster::is_healthy);
    cluster.elect(ElectionType::Preferred, 0);
    cluster.commit(1);
}

#[test]
fn isolated_leader_stops_before_it_is_replaced() {
    let mut cluster = cluster(3, 2);
    [CONTROLLER, 2, 3].into_iter().for_each(|other| cluster.disconnect(1, other));
    let took = cluster.wait_for("a new leader", ms(2_050), |it| it.produces_at(2));
    assert!(took >= ms(1_700) && !cluster.produces_at(1), "{took:?}");
}

#[test]
fn connected_brokers_keep_serving_without_a_controller() {
    let mut cluster = cluster(3, 2);
    cluster.net.hold_filter = |envelope| envelope.from == CONTROLLER;
    cluster.run_for(ms(10_000));
    cluster.commit(1);
    cluster.disconnect(1, 3);
    cluster.wait_for("the leader to stop", ms(2_050), |it| !it.produces_at(1));
}

#[test]
fn follower_fences_leader_that_controller_cannot_reach() {
    let mut cluster = cluster(3, 2);
    cluster.disconnect(1, CONTROLLER);
    cluster.wait_for("a new leader", ms(2_050), |it| it.produces_at(2));
    cluster.wait_for("the old leader to stop", ms(20), |it| !it.produces_at(1));
}

#[test]
fn a_slow_follower_leaves_the_isr_but_not_below_its_minimum() {
    let mut cluster = cluster(3, 2);
    for id in [2, 3] {
        cluster.broker_mut(id).faults.stalled_disk = cluster.now() + ms(FOREVER);
    }
    cluster.produce(1, 0);
    cluster.run_for(TIMEOUTS.lag - ms(50));
    assert_eq!(cluster.state(0).isr, [1, 2, 3]);
    cluster.run_for(TIMEOUTS.lag - ms(50));
    assert_eq!(cluster.state(0).isr, [1, 3]);
    // Once broker 2 catches up, it replaces the lagging broker 3 in the ISR.
    cluster.broker_mut(2).faults = Default::default();
    cluster.wait_for_isr(&[1, 2]);
    cluster.commit(1);
}

#[test]
fn stalled_follower_leaves_isr_even_below_min_isr() {
    let mut cluster = cluster(2, 2);
    cluster.broker_mut(2).faults.stalled_disk = cluster.now() + ms(FOREVER);
    cluster.produce(1, 0);
    cluster.wait_for("a short ISR", 3 * TIMEOUTS.lag, |it| it.state(0).isr == [1]);
    cluster.broker_mut(2).faults = Default::default();
    cluster.wait_for_isr(&[1, 2]);
    cluster.commit(1);
}

#[test]
fn a_follower_with_a_full_disk_is_not_waited_for() {
    let mut cluster = cluster(3, 2);
    cluster.broker_mut(3).faults.full_disk = cluster.now() + ms(3_000);
    cluster.produce(1, 0);
    cluster.wait_for("a commit", ms(60), |it| it.broker(1).visible_end(0) == Some(2));
    let entries = cluster.quorum.entries;
    cluster.wait_for("the broker to rejoin the ISR", ms(3_500), Cluster::is_healthy);
    assert_eq!(cluster.quorum.entries, entries + 1, "the ISR must not flap while the disk is full");
}

#[test]
fn spurious_connection_refusal_disables_fast_fencing_until_restart() {
    let mut cluster = cluster(3, 2);
    cluster.broker_mut(3).faults.pause = cluster.now() + ms(100);
    cluster.report_connection_refused(3);
    cluster.wait_for_isr(&[1, 2]);
    cluster.wait_for_isr(&[1, 2, 3]);
    cluster.kill(3);
    cluster.run_for(ms(1_000));
    assert_eq!(cluster.fence_of(3), None);
    cluster.start(3);
    cluster.wait_for_registration(3);
    cluster.kill(3);
    cluster.run_for(ms(50));
    assert_eq!(cluster.fence_of(3), Some(FenceReason::ConnectionRefused));
}

#[test]
fn controller_pause_does_not_fence_brokers() {
    let mut cluster = cluster(3, 2);
    let entries = cluster.quorum.entries;
    cluster.net.lose_all();
    cluster.net.now = cluster.now() + ms(10_000);
    cluster.net.block_link(3, CONTROLLER, 1_000);
    cluster.run_for(ms(3_000));
    assert_eq!(cluster.quorum.entries, entries);
}

#[test]
fn last_electable_replica_with_empty_disk_waits_for_operator() {
    let mut cluster = cluster(1, 1);
    let own = cluster.broker(1).disk.clone();
    cluster.kill(1);
    cluster.wipe_disk(1);
    cluster.broker_mut(1).is_disk_replaced = false;
    cluster.start(1);
    cluster.run_for(ms(5_000));
    assert_eq!((cluster.state(0).leader, &cluster.state(0).isr[..]), (NO_LEADER, &[1][..]));
    // The original disk returns, as if it had only been unmounted.
    cluster.crash(1);
    cluster.broker_mut(1).disk = own;
    cluster.start(1);
    cluster.commit(1);
    assert_eq!(cluster.broker(1).visible_end(0), Some(2));
}

#[test]
fn stale_registration_does_not_shrink_isr() {
    let mut cluster = cluster(1, 1);
    cluster.kill(1);
    cluster.net.hold_filter = |envelope| matches!(envelope.content, Content::Register(..));
    cluster.start(1);
    cluster.run_for(ms(200));
    cluster.crash(1);
    cluster.net.hold_filter = |_| false;
    cluster.start(1);
    cluster.commit(1);
    cluster.kill(1);
    cluster.run_for(ms(3_000));
    cluster.net.release();
    cluster.run_for(ms(100));
    assert_eq!(cluster.state(0).isr, [1]);
}

#[test]
fn follower_responds_again_once_leader_knows_its_incarnation() {
    let mut cluster = cluster(2, 2);
    cluster.disconnect(2, 1);
    cluster.kill(1);
    cluster.wait_for("a new leader", ms(100), |it| it.produces_at(2));
    // Hold the first probe of the new epoch, so that it arrives later without any link breaking.
    cluster.net.heal();
    cluster.net.hold_filter = |envelope| matches!(envelope.content, Content::Frame(..)) && envelope.from == 2;
    cluster.kill(2);
    cluster.run_for(ms(100));
    cluster.start(2);
    cluster.wait_for("broker 2 to lead again", ms(1_000), |it| it.produces_at(2));
    cluster.run_for(ms(50));
    cluster.broker_mut(2).faults.stalled_metadata = cluster.now() + ms(1_000);
    cluster.start(1);
    cluster.run_for(ms(500));
    cluster.net.release();
    cluster.wait_for_isr(&[1, 2]);
}

#[test]
fn repeatedly_rejected_registration_does_not_block_unfencing() {
    let mut cluster = Cluster::new(1, 2, &[vec![1], vec![2]], 1);
    [1, 2].into_iter().for_each(|id| cluster.kill(id));
    cluster.wipe_disk(1);
    cluster.broker_mut(1).is_disk_replaced = false;
    cluster.start(1);
    cluster.run_for(ms(3_000));
    let before = cluster.quorum.nonce();
    cluster.run_for(ms(1_000));
    assert_eq!(cluster.quorum.nonce(), before);
}

#[test]
fn broker_stays_electable_only_with_all_directories_intact() {
    let (one, other, empty, old, new) = (Uuid([1; 16]), Uuid([2; 16]), Uuid([3; 16]), Uuid([4; 16]), Uuid([5; 16]));
    let succeeds = |registered: &[Uuid], directories: &[(Uuid, &[Uuid])]| {
        let directories = directories.iter().map(|(id, incarnations)| (*id, incarnations.to_vec())).collect();
        let registration = Registration {
            broker: Broker::default(),
            directories,
            suspect_logs: Default::default(),
            recovered_ends: Default::default(),
            is_disk_replaced: false,
        };
        registration.is_successor_of(&Broker {
            incarnation: old,
            directories: registered.to_vec(),
            ..Broker::default()
        })
    };
    assert!(succeeds(&[one, other], &[(one, &[old, new]), (other, &[old, new]), (empty, &[new])]));
    assert!(!succeeds(&[one, other], &[(one, &[old, new]), (other, &[new])]));
    assert!(!succeeds(&[one, other], &[(one, &[old, new]), (empty, &[new])]));
    assert!(succeeds(&[], &[(one, &[old, new])]), "a former single-node broker must stay electable");
    assert!(!succeeds(&[], &[(empty, &[new])]));
}

/// Case (b) of the replication model: a delayed ISR expansion must not admit a broker that has since lost its disk.
#[test]
fn delayed_isr_expansion_does_not_admit_empty_disk() {
    let mut cluster = cluster(3, 2);
    cluster.hold_expansion(3);
    cluster.kill(3);
    cluster.wipe_disk(3);
    cluster.disconnect(1, 3);
    cluster.start(3);
    cluster.wait_for_registration(3);
    cluster.net.release();
    cluster.run_for(ms(1_000));
    cluster.commit(1);
}

/// Case (c) of the replication model: a duplicate of a rejected ISR change must not succeed later.
#[test]
fn duplicate_of_rejected_isr_change_has_stale_epoch() {
    let mut cluster = cluster(3, 1);
    cluster.hold_expansion(3);
    cluster.net.hold_filter = |_| false;
    cluster.disconnect(1, 3);
    cluster.broker_mut(3).faults.pause = cluster.now() + ms(1_000);
    cluster.report_connection_refused(3);
    cluster.run_for(ms(500));
    cluster.commit(1);
    cluster.wait_for_registration(3);
    cluster.net.release();
    cluster.run_for(ms(100));
    assert_eq!(cluster.state(0).isr, [1, 2]);
}

/// Case (q) of the replication model: the leader and its follower lose power, and the leader never returns.
#[test]
fn isr_change_from_dead_leader_keeps_pending_replica_electable() {
    let mut cluster = cluster(2, 1);
    cluster.net.hold_filter = |envelope| matches!(envelope.content, Content::Alter(..));
    cluster.disconnect(1, 2);
    cluster.produce(1, 0);
    cluster.wait_for("a request", ms(2_000), |it| !it.net.held.is_empty());
    cluster.crash(1);
    cluster.kill(2);
    cluster.fence_without_witness(2);
    cluster.net.release();
    cluster.start(2);
    cluster.wait_for("a leader", ms(5_000), |it| it.produces_at(2));
}

/// Case (a) of the replication model: a deposed leader's append reaches a just-restarted broker that led a later epoch.
#[test]
fn unregistered_broker_follows_no_leader() {
    let mut cluster = cluster(3, 1);
    // Broker 2 gets a record of epoch 0 that broker 3 does not have.
    cluster.disconnect(1, 3);
    cluster.produce(1, 0);
    cluster.run_for(ms(50));
    cluster.net.hold_filter = |envelope| envelope.from == 3 && matches!(envelope.content, Content::Frame(..));
    cluster.broker_mut(2).faults.pause = cluster.now() + ms(100);
    cluster.kill(1);
    cluster.wait_for("broker 3 to lead", ms(100), |it| it.produces_at(3));
    cluster.run_for(ms(200));
    cluster.kill(3);
    cluster.wait_for("broker 2 to commit the record", ms(200), |it| {
        it.produces_at(2) && it.broker(2).visible_end(0) == Some(2)
    });
    // Broker 2 restarts without a checkpointed high watermark.
    cluster.crash(2);
    cluster.broker_mut(2).disk.logs[0].checkpointed = StoredWatermark::NONE;
    cluster.disconnect(2, CONTROLLER);
    cluster.start(2);
    cluster.net.release();
    cluster.run_for(ms(100));
    assert_eq!(cluster.broker(2).disk.logs[0].end(), 2);
}

/// Case (n) of the replication model: a follower learns of an unclean election from an append, before the metadata
/// arrives.
#[test]
fn append_announces_unclean_election_before_metadata() {
    let mut cluster = cluster(2, 1);
    cluster.kill(2);
    cluster.wait_for_isr(&[1]);
    cluster.commit(1);
    cluster.disconnect(1, CONTROLLER);
    cluster.wait_for("no leader", ms(3_000), |it| it.state(0).leader == NO_LEADER);
    cluster.net.block_link(1, 2, 500);
    cluster.start(2);
    cluster.wait_for_registration(2);
    cluster.elect(ElectionType::Unclean, 0);
    cluster.run_for(ms(1_000));
    assert_eq!((cluster.broker(1).disk.logs[0].end(), cluster.broker(1).visible_end(0)), (1, Some(1)));
}

impl Cluster {
    /// Fences a broker as if only brokers without a replica of this partition had echoed the nonce.
    fn fence_without_witness(&mut self, id: i32) {
        let fencing = Fencing { brokers: [(id, FenceReason::ConnectionRefused)].into(), ..Default::default() };
        self.admin_request(ControllerRequest::FenceBrokers(fencing));
        self.quorum.fail_over(&mut self.net, false);
    }
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let scenarios: [(&str, fn()); 11] = [
        ("new controller", super::split::new_controller_finishes_an_unfencing),
        ("fenced leader", super::split::fenced_leader_cannot_shrink_the_isr_between_entries),
        ("overdue election", super::split::unclean_election_does_not_overtake_a_clean_one),
        ("empty disk", super::split::empty_disk_is_registered_in_the_last_entry),
        ("lower minimum", super::split::lower_minimum_is_committed_in_the_last_entry),
        ("unclean", append_announces_unclean_election_before_metadata),
        ("late registration", stale_registration_does_not_shrink_isr),
        ("empty successor", delayed_isr_expansion_does_not_admit_empty_disk),
        ("rejected duplicate", duplicate_of_rejected_isr_change_has_stale_epoch),
        ("dead leader's request", isr_change_from_dead_leader_keeps_pending_replica_electable),
        ("unregistered", unregistered_broker_follows_no_leader),
    ];
    crate::cluster::assert_found(
        &engine_runtime::planted::Bug::REPLICATION_BUGS,
        testkit::selected_seeds(200),
        super::nemesis::run_seed,
        &scenarios,
    );
}
