//! Elections that compare the replicas' reports, and the wait of a partition with a stale ELR.

use engine_metadata::elections::{Contest, LogEnd, LogEndReport};
use engine_metadata::partitions::{NO_EPOCH, NO_LEADER};

use super::*;
use crate::controller::brokers::Registration;
use crate::controller::elections::Reassignment;
use crate::controller::relaxed::RecoveredEnds;

impl Cluster {
    fn report(&mut self, broker: i32, epoch: i32, offset: i64) {
        let incarnation = self.controller.image().incarnation(broker).unwrap();
        let report = LogEndReport { broker, incarnation, end: LogEnd { epoch, offset } };
        let leader_epoch = self.relaxed_state().leader_epoch;
        self.decide(ControllerRequest::ReportLogEnds(vec![(self.relaxed_id(), leader_epoch, report)]));
    }

    /// Leader 1 is cut off, and asks for a successor among the other two.
    fn with_forced_contest() -> Cluster {
        let mut cluster = Cluster::with_relaxed_partition();
        cluster.request_isr(&[2, 3]).unwrap();
        let state = cluster.relaxed_state();
        assert_eq!((state.leader, state.contest), (NO_LEADER, Some(Contest::Forced(vec![2, 3]))));
        cluster
    }

    /// Leader 1 is alone in the ISR, has flagged the ELR of broker 2 as stale, and is then fenced.
    fn with_stale_elr() -> Cluster {
        let mut cluster = Cluster::with_relaxed_partition();
        cluster.request_isr(&[1, 2]).unwrap();
        cluster.request_isr(&[1]).unwrap();
        let PartitionState { leader, leader_epoch, partition_epoch, .. } = cluster.relaxed_state();
        let isr = vec![(1, cluster.controller.image().incarnation(1).unwrap())];
        let change = IsrChange { leader, leader_epoch, partition_epoch, isr, flags_stale_elr: true };
        cluster.handle(ControllerRequest::AlterPartitions(vec![(cluster.relaxed_id(), change)]));
        assert_eq!(cluster.request_isr(&[2]), Err(ErrorCode::IneligibleReplica));
        cluster.fence_together(&[1]);
        assert_eq!(cluster.relaxed_state().leader, NO_LEADER);
        cluster
    }
}

#[test]
fn a_higher_epoch_beats_a_longer_log_and_the_deposed_leader_is_no_candidate() {
    let mut cluster = Cluster::with_forced_contest();
    cluster.report(1, 5, 99);
    cluster.report(2, 3, 50);
    assert_eq!(cluster.relaxed_state().leader, NO_LEADER);
    cluster.report(3, 4, 20);
    let state = cluster.relaxed_state();
    assert_eq!((state.leader, state.unclean_epoch, state.isr.len()), (3, NO_EPOCH, 3));
    assert!(!state.has_election_record());
}

#[test]
fn a_contest_does_not_wait_for_a_silent_or_fenced_candidate() {
    let mut cluster = Cluster::with_forced_contest();
    cluster.report(3, 0, 10);
    cluster.handle(ControllerRequest::ExpireContests);
    assert_eq!(cluster.relaxed_state().leader, 3);

    let mut cluster = Cluster::with_forced_contest();
    cluster.handle(ControllerRequest::ExpireContests);
    assert_eq!(cluster.relaxed_state().leader, 2);

    let mut cluster = Cluster::with_forced_contest();
    cluster.fence_together(&[2]);
    assert_eq!(cluster.relaxed_state().leader, 3);

    let mut cluster = Cluster::with_forced_contest();
    cluster.fence_together(&[2, 3]);
    assert_eq!(cluster.relaxed_state().leader, 1);
}

#[test]
fn a_reassignment_removes_the_winner_of_a_contest_only_after_its_handover() {
    let mut cluster = Cluster::with_forced_contest();
    let topic = cluster.controller.image().topics[&cluster.relaxed_id().topic_id].name.clone();
    let reassignments = vec![Reassignment { topic, partition: 0, replicas: Some(vec![2]) }];
    cluster.handle(ControllerRequest::Reassign { reassignments, may_change_factor: true });
    cluster.report(2, 0, 10);
    cluster.report(3, 0, 11);
    let state = cluster.relaxed_state();
    assert_eq!((state.leader, state.successor), (3, Some(2)));
}

#[test]
fn a_stale_elr_of_a_relaxed_partition_takes_the_newer_of_its_log_and_the_restarted_leaders() {
    for (leader_end, winner) in [(12, 1), (9, 2)] {
        let mut cluster = Cluster::with_stale_elr();
        cluster.report(2, 0, 10);
        cluster.restart(1, leader_end);
        cluster.report(1, 0, leader_end);
        assert_eq!(cluster.relaxed_state().leader, winner);
    }
}

#[test]
fn a_stale_elr_leads_only_once_the_operator_has_accepted_the_loss_of_the_leaders_disk() {
    let mut cluster = Cluster::with_stale_elr();
    let ends = RecoveredEnds::default().to_mark(cluster.controller.image(), 1);
    let empty = Registration { directories: BTreeMap::new(), ..cluster.registration(1, ends) };
    let reply = cluster.handle(ControllerRequest::JoinCluster(empty.clone()));
    assert!(matches!(reply, ControllerReply::JoinCluster(Err(_))), "{reply:?}");
    cluster.handle(ControllerRequest::JoinCluster(Registration { is_disk_replaced: true, ..empty }));
    let state = cluster.relaxed_state();
    assert_eq!((state.leader, state.unclean_epoch), (2, NO_EPOCH));
}

#[test]
fn a_restored_partition_whose_electable_replicas_have_other_disks_waits_for_the_operator() {
    let mut cluster = Cluster::with_relaxed_partition();
    cluster.fence_together(&[1, 2, 3]);
    let contest = Some(Contest::Restored(vec![2, 3]));
    let state = PartitionState { isr: Vec::new(), contest, ..cluster.relaxed_state() };
    let record = MetadataRecord::Partition { topic_id: cluster.relaxed_id().topic_id, partition: 0, state };
    let offset = cluster.controller.image().offset + 1;
    cluster.controller.apply(&[record], offset).unwrap();
    cluster.restart(1, 100);
    for (id, is_disk_replaced, is_accepted) in [(2, false, true), (3, false, false), (3, true, true)] {
        let registration = cluster.registration(id, RecoveredEnds::default());
        let empty = Registration { directories: BTreeMap::new(), is_disk_replaced, ..registration };
        let reply = cluster.handle(ControllerRequest::JoinCluster(empty));
        assert_eq!(matches!(reply, ControllerReply::JoinCluster(Ok(_))), is_accepted, "{reply:?}");
    }
    cluster.handle(ControllerRequest::UnfenceBrokers([2, 3].into()));
    cluster.report(1, 0, 100);
    cluster.report(2, NO_EPOCH, 0);
    cluster.report(3, NO_EPOCH, 0);
    let state = cluster.relaxed_state();
    assert_eq!((state.leader, cluster.controller.image().unclean_winner(&state)), (NO_LEADER, Some(1)));
}
