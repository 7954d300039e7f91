//! Tests the rules whose situations are too brief or too large to stage on real brokers. The others are staged in
//! `server/tests/process/explain.rs`.

use std::time::Duration;

use corelog_broker::stats::report::{FetchMemoryReport, ProducerMemoryReport, StorageFaults};
use corelog_broker::stats::summary::{Election, Handover, LogEnd, Marks, Slowness};
use engine::mirror::api::{MirrorStatus, PartitionStatus, State, Stop, StopReason, TopicStatus};
use engine_metadata::degraded::SlowCause;
use engine_metadata::slow_nodes::{SlowNode, Treatment};

use super::command::{Command, Subject};
use super::facts::{
    Controller, DirFacts, Facts, GroupFacts, LatestOffset, LogFacts, MirrorFacts, NodeFacts, PartitionFacts, Thresholds,
};
use super::finding::{Cause, Explanation, Finding};
use super::{diagnosis, stopping};
use crate::admin::groups::{GroupDescription, GroupKind, GroupMember, GroupPartition, LagTrend};
use crate::admin::metadata::TopicPartition;

fn id(partition: i32) -> TopicPartition {
    TopicPartition::new("orders", partition)
}

/// Returns a healthy cluster of three voters, in which every partition is on all nodes and led by node 0.
fn cluster(partitions: i32) -> Facts {
    let node = || NodeFacts {
        address: Some("a:1".into()),
        is_reachable: true,
        is_heard: true,
        is_voter: true,
        ..NodeFacts::default()
    };
    let (replicas, second) = (|| vec![0, 1, 2], Duration::from_secs(1));
    let partition = || PartitionFacts {
        leader: Some(0),
        replicas: replicas(),
        isr: replicas(),
        min_isr: Some(2),
        ..PartitionFacts::default()
    };
    Facts {
        controller: Controller::Active,
        nodes: (0..3).map(|id| (id, node())).collect(),
        partitions: (0..partitions).map(|index| (id(index), partition())).collect(),
        observed: second,
        thresholds: Thresholds { commit_interval: second, stuck_after: second },
        ..Facts::default()
    }
}

fn node(facts: &mut Facts, id: i32) -> &mut NodeFacts {
    facts.nodes.get_mut(&id).unwrap()
}

fn first(facts: &mut Facts) -> &mut PartitionFacts {
    facts.partitions.get_mut(&id(0)).unwrap()
}

fn causes(explanation: &Explanation) -> Vec<Cause> {
    explanation.findings.iter().map(|it| it.cause).collect()
}

fn of_partition(facts: &Facts) -> Explanation {
    diagnosis::diagnose(facts, &Subject::Partition(id(0)))
}

#[test]
fn a_disk_that_writes_twice_is_a_notice_with_its_remedies() {
    let mut facts = cluster(0);
    node(&mut facts, 1).writing_twice_limit = Some(("/data".into(), 120_000_000));
    let explanation = diagnosis::diagnose(&facts, &Subject::Cluster);
    let finding = explanation.findings.iter().find(|it| it.cause == Cause::DiskWritesTwice).unwrap();
    assert!(explanation.healthy && finding.details[0] == "The disk of /data writes 120 MB/s.", "{finding:?}");
    assert!(format!("{finding:?}").contains("--journal-dir"));
}

#[test]
fn an_expired_certificate_and_an_unread_groups_claim_are_reported() {
    let mut facts = cluster(1);
    node(&mut facts, 1).security.groups_claims = Some(vec!["groups".to_owned()]);
    node(&mut facts, 2).security.groups_claims = Some(Vec::new());
    let expiry_ms = facts.now_ms - 1;
    node(&mut facts, 2).security.certificate_expiries_ms.insert("SSL".to_owned(), expiry_ms);
    let explanation = diagnosis::diagnose(&facts, &Subject::Cluster);
    assert_eq!(causes(&explanation), [Cause::CertificateExpired, Cause::GroupsClaimDiffers]);
    assert!(explanation.findings[1].summary.starts_with("Node 2 does not read groups"));
    node(&mut facts, 1).level = Some(3);
    assert_eq!(causes(&diagnosis::diagnose(&facts, &Subject::Node(1))), [Cause::GroupsNeedUpgrade]);
}

#[test]
fn one_fault_gives_one_finding_however_many_partitions_it_affects() {
    let mut facts = cluster(20_000);
    facts.partitions.values_mut().for_each(|it| it.leader = Some(1));
    let explanation = diagnosis::diagnose(&facts, &Subject::Cluster);
    let [finding] = &explanation.findings[..] else { panic!("{:?}", causes(&explanation)) };
    assert_eq!((finding.partition_count, finding.partitions.len(), explanation.healthy), (20_000, 100, true));
    assert!(finding.details[1].ends_with("orders-1, orders-2, orders-3, orders-4 and 19,995 more."), "{finding:?}");
    assert_eq!(finding.next[0].command, Some(Command::ElectPreferred(None)));
}

#[test]
fn the_state_of_a_node_combines_the_views_of_the_client_and_the_controller() {
    for (is_fenced, is_reachable, is_heard, cause) in [
        (false, false, true, Cause::NodeUnreachable),
        (false, false, false, Cause::NodeDown),
        (true, true, false, Cause::NodeFenced),
        (true, false, true, Cause::NodeFenced),
        (true, false, false, Cause::NodeDown),
    ] {
        let mut facts = cluster(0);
        *node(&mut facts, 1) =
            NodeFacts { address: Some("a:1".into()), is_fenced, is_reachable, is_heard, ..NodeFacts::default() };
        assert_eq!(causes(&diagnosis::diagnose(&facts, &Subject::Node(1))), [cause]);
    }
}

#[test]
fn the_metadata_is_stale_until_the_controller_has_fenced_a_silent_broker() {
    let mut facts = cluster(1);
    node(&mut facts, 1).is_reachable = false;
    assert!(!facts.is_metadata_stale(), "only this client cannot reach the broker");
    node(&mut facts, 1).is_heard = false;
    assert!(facts.is_metadata_stale());
    node(&mut facts, 1).is_fenced = true;
    assert!(!facts.is_metadata_stale());
    facts.controller = Controller::Missing;
    assert!(facts.is_metadata_stale());
}

#[test]
fn a_group_with_an_unknown_lag_is_not_said_to_have_none() {
    let error = Some("The lag in orders-0 is unknown.".to_owned());
    let partition = GroupPartition { topic: "orders".into(), error: error.clone(), ..GroupPartition::default() };
    let group = GroupDescription {
        name: "g".into(),
        kind: GroupKind::Classic,
        state: "Empty".into(),
        coordinator: 0,
        protocol_type: String::new(),
        assignor: String::new(),
        members: Vec::new(),
        not_ready_reason: None,
        partitions: vec![partition],
        lag: None,
        not_started: 0,
        age_ms: None,
        trend: None,
        error,
    };
    let groups = vec![GroupFacts { name: "g".into(), current: Ok(group), earlier: None }];
    let facts = Facts { groups, group_partitions: 1, ..cluster(1) };
    let explanation = diagnosis::diagnose(&facts, &Subject::Group("g".into()));
    assert_eq!(explanation.summary, "No problem was found with group g, but some facts are missing.");
    assert_eq!(explanation.unknown, ["Group g: The lag in orders-0 is unknown."]);
}

#[test]
fn a_handover_names_the_node_for_which_it_waits() {
    for (waits_for, node, reason) in [
        (vec![2], 2, "node 2 to copy the last records"),
        (vec![], 0, "node 0 to flush its records and request the election"),
    ] {
        let mut facts = cluster(1);
        let handover = Handover {
            topic: "orders".into(),
            partition: 0,
            leader: 0,
            successor: 1,
            waits_for,
            ..Handover::default()
        };
        facts.conditions.handovers = vec![Handover { topic: "other".into(), ..handover.clone() }, handover];
        let explanation = of_partition(&facts);
        assert_eq!((causes(&explanation), explanation.healthy), (vec![Cause::HandoverWaiting], true));
        let summary = format!("The handover of orders-0 from node 0 to node 1 waits for {reason}.");
        assert_eq!(explanation.findings[0].summary, summary);
        assert_eq!(first_remedies(&explanation), [Command::Explain(Subject::Node(node))]);
    }
}

#[test]
fn only_a_silent_leader_is_said_to_lose_its_partition_by_force() {
    for (waits_for, is_optional, needs_awaited, end) in [
        (vec![], false, false, "If node 0 is silent for 15 seconds, the controller forces the election."),
        (vec![2], true, true, "The move is cancelled if a follower makes no progress."),
        (vec![2], false, false, "A follower that makes no progress leaves the ISR."),
        (vec![2], false, true, "or replica.lag.time.max.ms removes it from the ISR."),
    ] {
        let mut facts = cluster(1);
        let topic = "orders".into();
        facts.conditions.handovers =
            vec![Handover { topic, partition: 0, leader: 0, successor: 1, waits_for, is_optional, needs_awaited }];
        let details = of_partition(&facts).findings[0].details.join(" ");
        assert!(details.ends_with(end), "{details}");
    }
}

#[test]
fn below_the_min_isr_the_unreadable_records_are_named() {
    for (latest, words) in [
        (LatestOffset::HighWatermark(100), "cannot read the records from offset 100 on"),
        (LatestOffset::Unavailable, "cannot read the newest records, or get the latest offset"),
    ] {
        let mut facts = cluster(1);
        first(&mut facts).isr = vec![0];
        first(&mut facts).latest_offset = Some(latest);
        let finding = &of_partition(&facts).findings[0];
        assert!(finding.cause == Cause::BelowMinIsr && finding.details.concat().contains(words), "{finding:?}");
    }
}

/// Returns a cluster of two partitions with the given ISR, in which node 2 has a slow disk.
fn with_slow_node(treatment: Treatment, isr: &[i32]) -> Facts {
    let mut facts = cluster(2);
    let node = SlowNode { id: 2, cause: Some(SlowCause::Disk), verdict: None, treatment };
    facts.conditions.slow.insert(2, Slowness::from(&node));
    facts.partitions.values_mut().for_each(|it| it.isr = isr.to_vec());
    facts
}

fn first_remedies(explanation: &Explanation) -> Vec<Command> {
    explanation.findings[0].next.iter().filter_map(|step| step.command.clone()).collect()
}

#[test]
fn a_degraded_node_is_named_and_is_not_said_to_catch_up() {
    for is_reachable in [true, false] {
        let mut facts = with_slow_node(Treatment::Degraded, &[0, 1]);
        node(&mut facts, 2).is_reachable = is_reachable;
        let problems = diagnosis::diagnose(&facts, &Subject::Cluster).problems();
        assert_eq!(problems, ["Node 2 is slow (disk) and degraded: 2 partitions have one copy fewer."]);
        let explanation = of_partition(&facts);
        assert_eq!(causes(&explanation), [Cause::NodeSlow, Cause::UnderReplicated]);
        assert_eq!(explanation.findings[1].details[0], "Node 2 is slow (disk) and degraded.");
        assert_eq!(explanation.findings[1].next[0].command, Some(Command::Explain(Subject::Node(2))));
    }
}

#[test]
fn a_slow_node_in_all_its_isrs_makes_the_cluster_unhealthy() {
    for (treatment, reason, remedy) in [
        (Treatment::SwitchedOff, "auto.broker.degrade.enable", Command::LeaveIsr(2)),
        (Treatment::LeavesIsr, "--leave-isr", Command::Undrain(2)),
    ] {
        let explanation = diagnosis::diagnose(&with_slow_node(treatment, &[0, 1, 2]), &Subject::Cluster);
        assert_eq!((causes(&explanation), explanation.healthy), (vec![Cause::NodeSlow], false));
        assert!(explanation.findings[0].details[0].contains(reason), "{explanation:?}");
        assert_eq!(first_remedies(&explanation).last(), Some(&remedy));
    }
}

#[test]
fn another_node_can_stop_once_the_degraded_one_has_rejoined() {
    let mut facts = with_slow_node(Treatment::Degraded, &[0, 1]);
    assert!(stopping::check(&facts, &[2]).healthy);
    let restart = Command::WaitUntilOkToStop(vec![2]);
    assert_eq!(first_remedies(&stopping::check(&facts, &[1])), [Command::Drain(1), restart]);
    facts.conditions.drained.push(1);
    assert_eq!(first_remedies(&stopping::check(&facts, &[1]))[0], Command::WaitUntilOkToStop(vec![1]));
    assert_eq!(causes(&of_partition(&facts)), [Cause::NodeSlow, Cause::ReplicaCatchingUp]);
    facts.partitions.values_mut().for_each(|it| it.isr.push(2));
    assert!(stopping::check(&facts, &[1]).healthy);
    facts.conditions.stopping.push(1);
    assert_eq!(causes(&stopping::check(&facts, &[2])), [Cause::WouldLoseQuorum, Cause::WouldFallBelowMinIsr]);
}

#[test]
fn stale_metadata_does_not_hide_a_dead_replica() {
    let mut facts = Facts { controller: Controller::Missing, ..cluster(1) };
    facts.nodes.values_mut().for_each(|node| node.is_heard = false);
    node(&mut facts, 1).is_reachable = false;
    assert_eq!(causes(&of_partition(&facts)), [Cause::NoQuorum, Cause::IsrCannotShrink]);
    node(&mut facts, 0).is_reachable = false;
    assert_eq!(causes(&of_partition(&facts)), [Cause::NoQuorum, Cause::LeaderDown]);
}

#[test]
fn an_unclean_election_is_not_suggested_while_a_complete_replica_runs() {
    let mut facts = cluster(1);
    (node(&mut facts, 0).is_fenced, node(&mut facts, 0).is_reachable) = (true, false);
    for (electable, cause) in [(vec![0, 1], Cause::NoLeader), (vec![0], Cause::LastInSyncReplicaDown)] {
        *first(&mut facts) =
            PartitionFacts { replicas: vec![0, 1], electable: Some(electable), ..PartitionFacts::default() };
        let finding = &of_partition(&facts).findings[0];
        let is_suggested = finding.next.iter().any(|step| step.command == Some(Command::ElectUnclean(id(0))));
        assert_eq!((finding.cause, is_suggested), (cause, cause != Cause::NoLeader));
    }
}

/// Returns a cluster in which node 0 is down, and a relaxed partition on all nodes has no leader.
fn with_marks(offsets: &[(i32, i64)]) -> Facts {
    let mut facts = cluster(1);
    node(&mut facts, 0).is_fenced = true;
    node(&mut facts, 0).is_reachable = false;
    node(&mut facts, 0).is_heard = false;
    *first(&mut facts) = PartitionFacts {
        replicas: vec![0, 1, 2],
        electable: Some(vec![0, 1, 2]),
        marks: Marks { allows_receipts: true, offsets: offsets.iter().copied().collect(), election: None },
        ..PartitionFacts::default()
    };
    facts
}

#[test]
fn marked_replicas_wait_for_the_others_and_an_election_takes_the_highest_running_mark() {
    let mut facts = with_marks(&[(0, 99), (1, 70), (2, 80)]);
    let finding = of_partition(&facts).findings.remove(0);
    assert_eq!(finding.summary, "orders-0 is offline: it waits for node 0, which may have more records.");
    assert!(finding.details[2].ends_with("node 0 at offset 99; node 1 at offset 70; node 2 at offset 80."));
    assert!(finding.next[1].action.ends_with("from offset 80 on"), "{finding:?}");
    assert_eq!(finding.next[1].command, Some(Command::ElectUnclean(id(0))));
    node(&mut facts, 0).silent_ms = Some(1);
    assert_eq!(of_partition(&facts).findings[0].next.len(), 1, "node 0 may be restarting");
    assert_eq!(of_partition(&with_marks(&[(1, 70)])).findings[0].cause, Cause::NoLeader, "node 2 can lead at once");
}

#[test]
fn a_partition_with_marks_needs_all_its_electable_replicas() {
    let mut facts = with_marks(&[(1, 70), (2, 80)]);
    facts.nodes.values_mut().for_each(|node| node.is_voter = false);
    assert_eq!(causes(&stopping::check(&facts, &[1])), [Cause::WouldGoOffline]);
    for id in [1, 2] {
        *node(&mut facts, id) = NodeFacts { address: Some("a:1".into()), is_fenced: true, ..NodeFacts::default() };
    }
    let finding = of_partition(&facts).findings.remove(0);
    assert_eq!(finding.cause, Cause::AllReplicasDown);
    assert_eq!(finding.next[0].action, "start nodes 0, 1 and 2 with their disks");
}

/// Returns the finding for a partition without a leader. Node 0 is down, and node 2 has a newer log than node 1.
fn with_election(isr: &[i32], electable: &[i32], election: Election) -> Finding {
    let mut facts = with_marks(&[]);
    let end = |last_epoch, end_offset| election.compares_logs.then_some(LogEnd { last_epoch, end_offset });
    let log_ends = [(0, None), (1, end(3, 110)), (2, end(4, 105))].into();
    let partition = first(&mut facts);
    partition.electable = Some(electable.to_vec());
    partition.marks =
        Marks { election: Some(Election { log_ends, isr: isr.to_vec(), ..election }), ..Marks::default() };
    partition.logs.insert(2, LogFacts { end_offset: Some(105), ..LogFacts::default() });
    of_partition(&facts).findings.remove(0)
}

#[test]
fn every_wait_for_a_newer_log_names_the_ends_and_the_unclean_winner() {
    let plain = || Election { compares_logs: true, unclean_winner: Some(2), ..Election::default() };
    let stale = || Election { has_stale_elr: true, ..plain() };
    let cases: [(&[i32], &[i32], _, _, _); 4] = [
        (&[0], &[0], plain(), Cause::LastInSyncReplicaDown, "Node 2 is up but out of sync"),
        (&[], &[], Election { is_restored: true, ..plain() }, Cause::ReplicaAwaited, "until all have reported"),
        (&[0], &[0, 2], stale(), Cause::ReplicaAwaited, "outside the ISR may miss those records"),
        (&[], &[0, 2], stale(), Cause::ReplicaAwaited, "The newest log of the electable replicas will lead"),
    ];
    for (isr, electable, election, cause, words) in cases {
        let finding = with_election(isr, electable, election);
        let text = format!("{finding:?}");
        let ends = "The log of node 1 ends at offset 110, in leader epoch 3. The log of node 2 ends at offset 105, in \
                    leader epoch 4. Node 0 has not reported its log.";
        assert!(finding.cause == cause && text.contains(words) && finding.details.join(" ").contains(ends), "{text}");
        assert!(finding.next[0].action.starts_with("start node 0") && text.contains("from offset 105 on"), "{text}");
        assert_eq!(finding.next[1].command, Some(Command::ElectUnclean(id(0))));
    }
    let forced = with_election(&[1, 2], &[1, 2], Election { is_forced: true, ..plain() });
    assert!(forced.cause == Cause::NoLeader && forced.details[0].contains("without a handover"), "{forced:?}");
    assert_eq!(with_election(&[1], &[1, 2], stale()).cause, Cause::NoLeader, "the last leader is back");
}

#[test]
fn a_restored_isr_is_not_said_to_be_complete() {
    let election = Election { is_restored: true, unclean_winner: Some(1), ..Election::default() };
    let text = format!("{:?}", with_election(&[0], &[0], election));
    assert!(text.contains("out of sync may have the newest log") && !text.contains("all committed"), "{text}");
}

#[test]
fn the_time_to_catch_up_follows_from_how_fast_the_gap_closes() {
    let log = |earlier, size_bytes| LogFacts {
        size_bytes,
        earlier_size_bytes: Some(earlier),
        offset_lag: 7,
        ..LogFacts::default()
    };
    for (leader, follower, outlook, cause) in [
        (log(1_000, 1_100), log(500, 700), "7 records (400 B) left, about 4 s.", Cause::Moving),
        (log(1_000, 1_300), log(500, 700), "but producers write faster than it copies.", Cause::Moving),
        (log(1_000, 1_000), log(500, 500), "but it copied nothing in the last 1 s.", Cause::MoveStuck),
    ] {
        let mut facts = cluster(1);
        let partition = first(&mut facts);
        (partition.isr, partition.adding, partition.logs) = (vec![0, 1], vec![2], [(0, leader), (2, follower)].into());
        let finding = &of_partition(&facts).findings[0];
        assert!(finding.cause == cause && finding.details[0].ends_with(outlook), "{finding:?}");
    }
}

#[test]
fn directories_are_offline_nearly_full_or_full() {
    let dir = |is_offline, free_gib: i64| DirFacts {
        path: "/d".into(),
        is_offline,
        space: Some((free_gib << 30, 100 << 30)),
        ..DirFacts::default()
    };
    let none = StorageFaults::default;
    let refusing = || StorageFaults { rejects_writes: true, ..none() };
    let path = || vec!["/d".to_owned()];
    for (dir, faults, summary) in [
        (dir(true, 50), none(), "The directory /d of node 1 is offline."),
        (dir(false, 9), none(), "A disk of node 1 is nearly full."),
        (
            dir(false, 0),
            StorageFaults { full_dirs: path(), ..none() },
            "Node 1 refuses writes to the partitions in /d, because its disk is full.",
        ),
        (
            dir(false, 0),
            StorageFaults { full_dirs: path(), ..refusing() },
            "Node 1 refuses all writes, because its disk is full.",
        ),
        (
            dir(false, 9),
            StorageFaults { dirs_at_max_disk: path(), ..refusing() },
            "Node 1 refuses all writes, because it has reached --max-disk.",
        ),
        (
            dir(false, 50),
            StorageFaults { has_disk_failure: true, ..refusing() },
            "Node 1 refuses all writes, because a write to its disk has failed.",
        ),
        (
            dir(false, 50),
            StorageFaults { stalled_dead_letters: 2, ..none() },
            "Node 1 cannot write the dead letters of 2 share partitions.",
        ),
        (dir(false, 50), StorageFaults { corrupt_ranges: 2, ..none() }, "Node 1 has 2 ranges of corrupt records."),
        (
            dir(false, 50),
            StorageFaults { stalled_uploads: 1, ..none() },
            "Node 1 cannot upload 1 partition to the remote store.",
        ),
    ] {
        let mut facts = cluster(1);
        node(&mut facts, 1).dirs = vec![dir];
        node(&mut facts, 1).faults = faults;
        assert_eq!(diagnosis::diagnose(&facts, &Subject::Node(1)).findings[0].summary, summary);
    }
}

#[test]
fn the_partition_with_the_most_producers_is_named() {
    let summaries = |used_bytes, partition: &str, subject: Subject| {
        let mut facts = cluster(1);
        let largest_partition = Some(partition.to_owned());
        node(&mut facts, 0).producer_memory =
            ProducerMemoryReport { used_bytes, capacity_bytes: 100, largest_partition };
        Vec::from_iter(diagnosis::diagnose(&facts, &subject).findings.into_iter().map(|it| it.summary))
    };
    for subject in [Subject::Cluster, Subject::Node(0), Subject::Partition(id(0))] {
        assert!(summaries(89, "orders-0", subject.clone()).is_empty());
        let expected = "A shard of node 0 has too many producers, and orders-0 has the most.";
        assert_eq!(summaries(94, "orders-0", subject), [expected]);
    }
    assert!(summaries(94, "orders-old-0", Subject::Partition(id(0))).is_empty());
}

#[test]
fn consumers_that_wait_for_memory_are_reported() {
    for subject in [Subject::Cluster, Subject::Node(0), Subject::Partition(id(0))] {
        let summaries = |starved_consumers| {
            let mut facts = cluster(1);
            node(&mut facts, 0).fetch_memory = FetchMemoryReport { starved_consumers, blocked_consumers: 4 };
            Vec::from_iter(diagnosis::diagnose(&facts, &subject).findings.into_iter().map(|it| it.summary))
        };
        assert!(summaries(0).is_empty());
        assert_eq!(summaries(36), ["36 consumers are waiting for response memory on node 0."]);
    }
}

#[test]
fn a_copy_that_max_disk_pauses_is_stuck_for_that_reason() {
    let mut facts = cluster(1);
    first(&mut facts).isr = vec![0, 1];
    first(&mut facts).adding = vec![2];
    node(&mut facts, 2).faults.is_copy_paused = true;
    let finding = &of_partition(&facts).findings[0];
    assert!(finding.cause == Cause::MoveStuck && finding.details[0].contains("--max-disk"), "{finding:?}");
}

#[test]
fn a_node_that_may_be_restarting_is_not_given_up() {
    for (silent_ms, is_lost) in [(20_000, false), (700_000, true)] {
        let mut facts = Facts { thresholds: Thresholds::default(), ..cluster(1) };
        *node(&mut facts, 0) = NodeFacts {
            address: Some("a:1".into()),
            is_fenced: true,
            silent_ms: Some(silent_ms),
            ..NodeFacts::default()
        };
        let logs = [(1, LogFacts { end_offset: Some(1_200), ..LogFacts::default() })].into();
        *first(&mut facts) =
            PartitionFacts { replicas: vec![0, 1], electable: Some(vec![0]), logs, ..PartitionFacts::default() };
        let text = format!("{:?}", diagnosis::diagnose(&facts, &Subject::Cluster));
        assert_eq!([text.contains("ElectUnclean"), text.contains("permanently lost")], [is_lost; 2], "{text}");
        assert!(text.contains("and lose every record from offset 1,200 on"), "{text}");
    }
}

#[test]
fn only_nodes_that_are_known_to_be_up_count_as_survivors() {
    let mut facts = cluster(1);
    assert!(stopping::check(&facts, &[1]).healthy);
    assert_eq!(causes(&stopping::check(&facts, &[1, 2])), [Cause::WouldLoseQuorum, Cause::WouldFallBelowMinIsr]);
    // Node 2 has just died. It is still in the ISR, and the controller has heard from it recently.
    node(&mut facts, 2).is_reachable = false;
    assert_eq!(causes(&stopping::check(&facts, &[1])), [Cause::WouldLoseQuorum, Cause::WouldFallBelowMinIsr]);
    assert!(stopping::check(&facts, &[2]).healthy);
}

/// Returns a group with one member and partition, as Apache Kafka describes it: without an age or a trend.
fn kafka_group(state: &str, committed: i64, end: i64) -> GroupDescription {
    let mut partition = GroupPartition::default();
    (partition.topic, partition.member) = ("orders".into(), Some("m".into()));
    (partition.committed, partition.end, partition.lag) = (Some(committed), Some(end), Some(end - committed));
    let assignment = [("orders".to_owned(), vec![0])].into();
    GroupDescription {
        name: "billing".into(),
        kind: GroupKind::Classic,
        state: state.into(),
        coordinator: 0,
        protocol_type: "consumer".into(),
        assignor: "range".into(),
        not_ready_reason: None,
        members: vec![GroupMember {
            id: "m".into(),
            instance_id: None,
            client_id: "app".into(),
            host: "h".into(),
            assignment,
            standby_tasks: Vec::new(),
        }],
        partitions: vec![partition],
        lag: None,
        not_started: 0,
        age_ms: None,
        trend: None,
        error: None,
    }
}

#[test]
fn groups_are_judged_by_two_descriptions() {
    let stable = |committed, end| kafka_group("Stable", committed, end);
    let not_ready = || GroupDescription { not_ready_reason: Some("A topic is missing.".into()), ..stable(0, 5_000) };
    for (earlier, current, expected) in [
        // The lag of a consumer that keeps up varies, and a transaction marker leaves a lag of 1.
        (stable(1_000, 1_100), stable(1_200, 2_100), &[][..]),
        (stable(99, 100), stable(99, 100), &[]),
        (stable(0, 5_000), stable(0, 5_100), &[Cause::MemberStuck]),
        (stable(0, 5_000), stable(10, 5_100), &[Cause::LagRising]),
        (stable(0, 5_000), stable(100, 5_100), &[Cause::LagSteady]),
        (stable(0, 5_000), stable(900, 5_100), &[Cause::LagFalling]),
        (stable(0, 5_000), kafka_group("Reconciling", 0, 5_000), &[Cause::Rebalancing]),
        (stable(9, 9), not_ready(), &[Cause::Rebalancing]),
        (not_ready(), not_ready(), &[Cause::TopologyNotReady]),
        (kafka_group("Reconciling", 9, 9), stable(9, 9), &[]),
    ] {
        let groups = vec![GroupFacts { name: "billing".into(), current: Ok(current), earlier: Some(earlier) }];
        let facts = Facts { groups, ..cluster(1) };
        assert_eq!(
            causes(&diagnosis::diagnose(&facts, &Subject::Group("billing".into()))),
            expected,
            "{:?}",
            facts.groups
        );
    }
}

/// Returns the findings about a group with the default thresholds. Its member has two partitions with records of an
/// hour ago, and commits `advance` records of the second during the observation.
fn of_backlog(state: &str, members: usize, idle_ms: u64, advance: i64) -> Explanation {
    let describe = |advance| {
        let mut group = kafka_group(state, 0, 5_000);
        group.partitions.extend(kafka_group(state, advance, 5_000).partitions);
        group.partitions[1].partition = 1;
        group.members.truncate(members);
        for it in &mut group.partitions {
            (it.age_ms, it.idle_ms) = (Some(3_600_000), Some(idle_ms));
            it.member.take_if(|_| members == 0);
        }
        group
    };
    let groups =
        vec![GroupFacts { name: "billing".into(), current: Ok(describe(advance)), earlier: Some(describe(0)) }];
    diagnosis::diagnose(&Facts { groups, thresholds: Thresholds::default(), ..cluster(2) }, &Subject::Cluster)
}

#[test]
fn only_a_long_standstill_is_a_fault_and_offers_a_destructive_step() {
    let (minute, hour) = (59_000, 3_600_000);
    for (explanation, cause, is_destructive) in [
        (of_backlog("Stable", 1, hour, 300), Cause::LagFalling, false),
        (of_backlog("Stable", 1, minute, 0), Cause::NoRecentCommit, false),
        (of_backlog("Stable", 1, hour, 0), Cause::MemberStuck, true),
        (of_backlog("Empty", 0, minute, 0), Cause::NoRecentCommit, false),
        (of_backlog("Empty", 0, hour, 0), Cause::NoMembers, true),
        (of_backlog("PreparingRebalance", 1, minute, 0), Cause::Rebalancing, false),
    ] {
        assert_eq!((causes(&explanation), explanation.healthy), (vec![cause], !is_destructive));
        let mut commands = explanation.findings[0].next.iter().filter_map(|step| step.command.as_ref());
        assert_eq!(commands.any(|it| matches!(it, Command::Seek(..) | Command::DeleteGroup(_))), is_destructive);
    }
    let stuck = of_backlog("PreparingRebalance", 1, 2 * minute, 0);
    assert_eq!(causes(&stuck), [Cause::RebalanceStuck]);
    assert_eq!(stuck.summary, "The nodes and partitions are healthy, but groups and transactions have 1 problem.");
}

/// Explains a group with one member after an observation of 6 s. Each partition has its earlier and its current
/// committed offset, end, age and idle time, the last two in seconds.
fn of_observed(partitions: &[[(i64, i64, u64, u64); 2]], trend: Option<LagTrend>) -> Explanation {
    let describe = |reading: usize| {
        let partitions = (0..).zip(partitions).map(|(partition, readings)| {
            let (committed, end, age_s, idle_s) = readings[reading];
            let position = kafka_group("Stable", committed, end).partitions.remove(0);
            GroupPartition { partition, age_ms: Some(age_s * 1_000), idle_ms: Some(idle_s * 1_000), ..position }
        });
        GroupDescription { partitions: partitions.collect(), trend, ..kafka_group("Stable", 0, 0) }
    };
    let groups = vec![GroupFacts { name: "billing".into(), current: Ok(describe(1)), earlier: Some(describe(0)) }];
    let facts = Facts { groups, thresholds: Thresholds::default(), observed: Duration::from_secs(6), ..cluster(2) };
    diagnosis::diagnose(&facts, &Subject::Group("billing".into()))
}

#[test]
fn a_stuck_partition_is_named_and_is_skipped_only_after_a_long_time() {
    let keeping_up = [(100, 110, 1, 1), (700, 710, 1, 1)];
    for (seconds, steps) in [(60, 1), (3_600, 2)] {
        let stuck = [(5, 5_000, seconds, seconds), (5, 5_600, seconds + 6, seconds + 6)];
        let explanation = of_observed(&[keeping_up, stuck], None);
        assert_eq!((causes(&explanation), explanation.healthy), (vec![Cause::PartitionStuck], false));
        let finding = &explanation.findings[0];
        assert!(finding.summary.contains("stuck in orders-1,"), "{}", finding.summary);
        assert_eq!((finding.next.len(), &finding.next[0].command), (steps, &Some(Command::ReadRecord(id(1), 5))));
    }
    let slow = [(0, 5_000, 60, 1), (100, 5_600, 65, 1)];
    let explanation = of_observed(&[slow, [(5, 5_000, 60, 60), (5, 5_600, 66, 66)]], None);
    assert_eq!(causes(&explanation), [Cause::LagRising]);
    assert!(explanation.findings[0].details.iter().any(|it| it.starts_with("It does not advance in orders-1.")));
}

#[test]
fn a_rising_lag_is_never_said_to_fall() {
    let falling = Some(LagTrend::falling(100.0, 5_000, 0));
    let rising = Some(LagTrend::Rising { records_per_s: 30.0 });
    // Both consume 70 of 100 records per second. The observation has two commits of the first, and one of the second.
    let two_commits = [(0, 5_000, 60, 4), (700, 5_600, 59, 0)];
    let one_commit = [(0, 5_000, 60, 1), (350, 5_600, 62, 2)];
    let fast = [(0, 5_000, 60, 4), (2_000, 5_600, 40, 0)];
    let new_backlog = [(0, 0, 0, 60), (0, 9_000, 5, 66)];
    for (partitions, trend, expected) in [
        (&[two_commits][..], None, Cause::LagSteady),
        (&[two_commits], rising, Cause::LagRising),
        (&[one_commit], falling, Cause::LagSteady),
        (&[fast, new_backlog], None, Cause::LagSteady),
        (&[fast], rising, Cause::LagFalling),
        (&[fast], falling, Cause::LagFalling),
    ] {
        assert_eq!(causes(&of_observed(partitions, trend)), [expected], "{partitions:?} {trend:?}");
    }
}

#[test]
fn transaction_markers_and_aborted_records_are_no_backlog() {
    let causes_with = |start, stable_positions: &[i64]| {
        let mut group = kafka_group("Stable", 100, 105);
        let partition = &mut group.partitions[0];
        partition.lag_from = partition.committed;
        partition.start = Some(start);
        let groups = vec![GroupFacts { name: "billing".into(), current: Ok(group.clone()), earlier: Some(group) }];
        let stable_positions = stable_positions.iter().map(|offset| (id(0), *offset)).collect();
        causes(&diagnosis::diagnose(&Facts { groups, stable_positions, ..cluster(1) }, &Subject::Cluster))
    };
    assert_eq!(causes_with(0, &[]), [Cause::MemberStuck]);
    assert_eq!([causes_with(0, &[100]), causes_with(101, &[100])], [[]; 2]);
    assert_eq!(causes_with(102, &[100]), [Cause::OffsetsDeleted]);
}

/// Returns a cluster whose topic is a copy of the mirror `dr`, with one partition for each of `states`.
fn mirrored(states: &[State]) -> Facts {
    let stop = Stop { reason: StopReason::Diverged, detail: "the source has other records".into() };
    let partition = |(partition, state): (i32, &State)| PartitionStatus {
        partition,
        state: *state,
        end: None,
        source_end: None,
        is_source_end_stale: false,
        is_missing: false,
        lag_ms: None,
        open_transactions: 0,
        skipped_offsets: 0,
        cut: None,
        stop: (*state == State::Stopped).then(|| stop.clone()),
        problem: None,
    };
    let partitions = Vec::from_iter((0..).zip(states).map(partition));
    let amount = |state| states.iter().filter(|it| **it == state).count();
    let mut status = MirrorStatus { name: "dr".into(), ..MirrorStatus::default() };
    status.partitions.mirroring = amount(State::Mirroring);
    status.partitions.promoting = amount(State::Promoting);
    status.partitions.stopped = amount(State::Stopped);
    status.promotion_wait = (status.partitions.promoting > 0).then(|| "the source accepts producers".into());
    status.some_stopped =
        partitions.iter().filter_map(|it| Some(("orders".into(), it.partition, it.stop.clone()?))).collect();
    let topic = TopicStatus {
        name: "orders".into(),
        ignored_because: None,
        is_read_only: false,
        is_compacted: false,
        partitions,
    };
    Facts { mirrors: vec![MirrorFacts { status, topic: Some(topic) }], ..cluster(states.len() as i32) }
}

fn of_topic(facts: &Facts) -> Explanation {
    diagnosis::diagnose(facts, &Subject::Topic("orders".into()))
}

#[test]
fn a_stopped_partition_has_its_cause_and_two_remedies() {
    let facts = mirrored(&[State::Mirroring, State::Stopped, State::Stopped]);
    let of_cluster = diagnosis::diagnose(&facts, &Subject::Cluster);
    assert_eq!(of_cluster.summary, "The nodes and partitions are healthy, but mirrors have 1 problem.");
    for explanation in [of_cluster, of_topic(&facts)] {
        let finding = &explanation.findings[0];
        assert_eq!((finding.cause, explanation.healthy), (Cause::MirrorStopped, false));
        assert_eq!(finding.partitions, [id(1), id(2)]);
        assert_eq!(finding.details[0], "The source has other records.");
        let commands = Vec::from_iter(finding.next.iter().filter_map(|step| step.command.clone()));
        let remedies = [Command::FailOver, Command::Resync].map(|command| command("dr".into(), "orders".into()));
        assert_eq!(commands, remedies);
    }
    assert_eq!(causes(&of_partition(&facts)), [Cause::MirroredTopic]);
}

#[test]
fn a_remedy_selects_no_similar_topic() {
    assert_eq!(Command::Resync("dr".into(), "a.b".into()).line(&[]), r"corelog mirror resync dr --topics 'a\.b'");
}

#[test]
fn stopped_partitions_beyond_the_list_are_counted() {
    let mut facts = mirrored(&[State::Stopped]);
    facts.mirrors[0].status.partitions.stopped = 500;
    let finding = &diagnosis::diagnose(&facts, &Subject::Cluster).findings[0];
    assert_eq!(finding.details.last().unwrap(), "The mirror has 500 stopped partitions in all.");
}

#[test]
fn the_problems_of_a_mirror_are_a_fault_unless_it_is_paused() {
    for (is_paused, cause) in [(false, Cause::MirrorFailing), (true, Cause::MirrorPaused)] {
        let mut facts = mirrored(&[State::Mirroring]);
        facts.mirrors[0].status.problems = vec!["the source refuses connections".into()];
        facts.mirrors[0].status.settings.is_paused = is_paused;
        for explanation in [diagnosis::diagnose(&facts, &Subject::Cluster), of_topic(&facts)] {
            assert_eq!((causes(&explanation), explanation.healthy), (vec![cause, Cause::MirroredTopic], is_paused));
            assert_eq!(explanation.findings[0].details, ["Problem: the source refuses connections."]);
        }
    }
}

#[test]
fn a_topic_that_rejects_producers_on_purpose_has_no_fault() {
    for (facts, expected) in [
        (mirrored(&[State::Mirroring]), &[Cause::MirroredTopic][..]),
        (mirrored(&[State::Promoting]), &[Cause::PromotionWaiting]),
        (mirrored(&[State::Sealing]), &[Cause::MirroredTopic]),
        (mirrored(&[State::Writable]), &[]),
        (Facts { read_only_topics: ["orders".to_owned()].into(), ..cluster(1) }, &[Cause::ReadOnlyTopic]),
    ] {
        for explanation in [of_topic(&facts), of_partition(&facts)] {
            assert_eq!((&causes(&explanation)[..], explanation.healthy), (expected, true));
        }
    }
}

#[test]
fn every_cause_is_documented() {
    let (source, page) = (include_str!("finding.rs"), include_str!("../../../docs/troubleshooting.md"));
    let variants = source.split("enum Cause {").nth(1).unwrap().split('}').next().unwrap().split_whitespace();
    for variant in variants.map(|it| it.trim_end_matches(',')) {
        let code: String =
            variant.chars().flat_map(|c| c.is_uppercase().then_some('_').into_iter().chain(c.to_lowercase())).collect();
        assert!(page.contains(&format!("`{}`", &code[1..])), "troubleshooting.md does not describe {}", &code[1..]);
    }
}
