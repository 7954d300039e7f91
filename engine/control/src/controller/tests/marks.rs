//! The marks of restarted replicas in relaxed partitions, and the elections among them.

use engine_metadata::brokers::FenceReason;
use engine_metadata::partitions::{NO_EPOCH, NO_LEADER};
use engine_runtime::ids::PartitionId;

use super::*;
use crate::controller::brokers::{Fencing, Registration, SuspectLogs};
use crate::controller::elections::ElectionType;
use crate::controller::partition_change::is_election_overdue;
use crate::controller::relaxed::RecoveredEnds;

const TOPIC: &str = "assigned";
const DIRECTORY: Uuid = Uuid([1; 16]);

impl Cluster {
    /// Brokers 1 to 3, with one relaxed partition on all of them.
    pub(super) fn with_relaxed_partition() -> Cluster {
        let mut cluster = Cluster::new(&[]);
        let mut records = cluster.controller.bootstrap_records(|| Uuid([77; 16]), None);
        records.extend((2..=3).map(|id| MetadataRecord::RegisterBroker(Broker { id, shards: 1, ..Broker::default() })));
        cluster.controller.apply(&records, 0).unwrap();
        let configs = with_config("durability", "relaxed").configs;
        cluster.create_one(NewTopic { configs, ..with_assignments(&[(0, &[1, 2, 3])]) }).unwrap();
        cluster
    }

    pub(super) fn relaxed_id(&self) -> PartitionId {
        PartitionId { topic_id: self.topic(TOPIC).id, partition: 0 }
    }

    pub(super) fn relaxed_state(&self) -> PartitionState {
        let state = self.topic(TOPIC).partitions[0].clone();
        assert!(!is_election_overdue(self.controller.image(), &state), "{state:?}");
        state
    }

    /// Fences `ids`. The other unfenced brokers are witnesses.
    pub(super) fn fence_together(&mut self, ids: &[i32]) {
        let brokers = ids.iter().map(|id| (*id, FenceReason::Unresponsive)).collect();
        let witnesses = ids.iter().map(|id| (*id, BTreeSet::from([1, 2, 3]))).collect();
        self.handle(ControllerRequest::FenceBrokers(Fencing { brokers, witnesses }));
    }

    pub(super) fn registration(&mut self, id: i32, recovered_ends: RecoveredEnds) -> Registration {
        let previous = self.controller.image().incarnation(id).unwrap();
        let incarnation = Uuid([previous.0[0] + 1; 16]);
        Registration {
            broker: Broker { id, incarnation, shards: 1, ..Broker::default() },
            directories: [(DIRECTORY, vec![previous])].into(),
            suspect_logs: SuspectLogs::default(),
            is_disk_replaced: false,
            recovered_ends,
        }
    }

    /// Registers and unfences a fenced broker whose log ends at `end`.
    pub(super) fn restart(&mut self, id: i32, end: i64) {
        let ends = RecoveredEnds::from_iter([(self.relaxed_id(), end)]).to_mark(self.controller.image(), id);
        let registration = self.registration(id, ends);
        let reply = self.handle(ControllerRequest::JoinCluster(registration));
        assert!(matches!(reply, ControllerReply::JoinCluster(Ok(_))), "{reply:?}");
        self.handle(ControllerRequest::UnfenceBrokers([id].into()));
    }

    pub(super) fn request_isr(&mut self, isr: &[i32]) -> Result<(), ErrorCode> {
        let PartitionState { leader, leader_epoch, partition_epoch, .. } = self.relaxed_state();
        let isr = isr.iter().map(|id| (*id, self.controller.image().incarnation(*id).unwrap())).collect();
        let change = IsrChange { leader, leader_epoch, partition_epoch, isr, flags_stale_elr: false };
        match self.handle(ControllerRequest::AlterPartitions(vec![(self.relaxed_id(), change)])) {
            ControllerReply::AlterPartitions(results) => results[0],
            other => panic!("expected an AlterPartitions reply: {other:?}"),
        }
    }
}

#[test]
fn the_highest_mark_wins_in_every_order_of_return() {
    for order in [[1, 2, 3], [2, 1, 3], [3, 1, 2], [1, 3, 2]] {
        let mut cluster = Cluster::with_relaxed_partition();
        cluster.fence_together(&[1, 2, 3]);
        for id in order {
            assert_eq!(cluster.relaxed_state().leader, NO_LEADER);
            cluster.restart(id, if id == 2 { 12 } else { 10 });
        }
        let state = cluster.relaxed_state();
        assert_eq!((state.leader, &state.isr[..], &state.marks[..]), (2, &[2][..], &[(1, 10), (3, 10)][..]));
        assert_eq!(cluster.request_isr(&[1]), Err(ErrorCode::IneligibleReplica), "a handover to a marked replica");
        cluster.request_isr(&[2, 3]).unwrap();
        let state = cluster.relaxed_state();
        assert!(state.elr.is_empty() && state.marks.is_empty(), "{state:?}");
    }
}

#[test]
fn a_replica_without_a_mark_leads_at_once() {
    let mut cluster = Cluster::with_relaxed_partition();
    cluster.fence_together(&[1, 2, 3]);
    cluster.restart(1, 99);
    cluster.handle(ControllerRequest::UnfenceBrokers([3].into()));
    let state = cluster.relaxed_state();
    assert_eq!((state.leader, &state.elr[..], &state.marks[..]), (3, &[1, 2][..], &[(1, 99)][..]));
}

#[test]
fn a_mark_survives_restarts_and_a_lower_minimum_while_there_is_no_leader() {
    let mut cluster = Cluster::with_relaxed_partition();
    cluster.fence_together(&[1, 2, 3]);
    cluster.restart(3, 12);
    cluster.fence_together(&[3]);
    cluster.restart(3, 13);
    cluster.alter(named(TOPIC), &[("min.insync.replicas", SET, Some("1"))]).unwrap();
    assert_eq!(cluster.relaxed_state().marks, [(3, 13)]);
    [1, 2].into_iter().for_each(|id| cluster.restart(id, 10));
    assert_eq!(cluster.relaxed_state().leader, 3);
}

#[test]
fn an_unclean_election_takes_the_highest_mark_that_is_present_and_keeps_the_elr() {
    let mut cluster = Cluster::with_relaxed_partition();
    cluster.fence_together(&[1, 2, 3]);
    cluster.restart(1, 10);
    cluster.restart(2, 11);
    let partitions = vec![(TOPIC.to_owned(), 0)];
    cluster.handle(ControllerRequest::ElectLeaders { kind: ElectionType::Unclean, partitions });
    let state = cluster.relaxed_state();
    assert_eq!((state.leader, &state.elr[..], state.unclean_epoch), (2, &[1, 3][..], NO_EPOCH));
}

#[test]
fn the_removal_of_the_awaited_broker_ends_the_wait() {
    let mut cluster = Cluster::with_relaxed_partition();
    cluster.fence_together(&[1, 2, 3]);
    cluster.restart(1, 10);
    cluster.restart(2, 11);
    assert_eq!(cluster.handle(ControllerRequest::UnregisterBroker(3)), ControllerReply::Done(Ok(())));
    assert_eq!(cluster.relaxed_state().leader, 2);
}

#[test]
fn a_registration_must_list_exactly_the_partitions_where_the_broker_stays_electable() {
    let mut cluster = Cluster::with_relaxed_partition();
    let listed = |cluster: &Cluster| RecoveredEnds::default().to_mark(cluster.controller.image(), 1);
    assert_eq!(listed(&cluster), RecoveredEnds::default());
    cluster.fence_together(&[1, 2, 3]);
    assert_eq!(listed(&cluster), RecoveredEnds::from_iter([(cluster.relaxed_id(), 0)]));
    let registration = cluster.registration(1, RecoveredEnds::default());
    let (reply, records) = cluster.decide(ControllerRequest::JoinCluster(registration));
    assert!(matches!(reply, ControllerReply::JoinCluster(Err(_))) && records.is_empty(), "{reply:?}");
}

#[test]
fn a_topic_that_is_flushed_again_still_gets_marks() {
    let mut cluster = Cluster::with_relaxed_partition();
    cluster.alter(named(TOPIC), &[("durability", DELETE, None)]).unwrap();
    cluster.fence_together(&[1, 2, 3]);
    cluster.restart(1, 10);
    assert_eq!(cluster.relaxed_state().marks, [(1, 10)]);
}
