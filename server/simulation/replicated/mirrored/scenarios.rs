//! One scenario for each way in which a mirror could lose or duplicate a record. `planted` runs each with its bug.

use engine::mirror::api::{Action, MirrorRequest, MirrorSettings};
use engine_metadata::mirrors::StopReason;
use engine_runtime::io::sim::CrashKind;
use engine_runtime::limits::DELETION_STEP_BYTES;
use wire::protocol::ErrorCode;
use wire::protocol::messages::describe_producers::{DescribeProducersRequest, DescribeProducersResponse, TopicRequest};
use wire::protocol::messages::offset_for_leader_epoch::{
    OffsetForLeaderEpochRequest, OffsetForLeaderEpochResponse, OffsetForLeaderPartition, OffsetForLeaderTopic,
};
use wire::protocol::messages::write_txn_markers::{WritableTxnMarker, WritableTxnMarkerTopic, WriteTxnMarkersRequest};

use super::pair::{BULK, OUTPUT, Pair, Side, TOPIC, require};
use super::settings;
use crate::replicated::ms;

macro_rules! scenarios {
    ($($name:ident,)*) => {
        mod tests {
            $(#[test]
            fn $name() {
                super::$name();
            })*
        }
    };
}

scenarios! {
    pause_during_an_append,
    share_a_small_response,
    send_a_marker_to_a_copy,
    follow_the_log_start,
    start_a_follower_inside_a_filler,
    skip_an_open_transaction,
    elect_an_unclean_source_leader,
    recreate_the_source_topic,
    miss_a_tombstone,
    commit_with_open_output,
    fail_over_only_the_output,
    restart_with_old_offsets,
    start_after_the_source,
    commit_on_both_sides,
    delete_a_source_group,
    copy_acls_in_both_directions,
    reuse_a_producer_id,
    crash_after_sealing,
    seal_with_a_paused_follower,
    promote_during_writes,
    fail_back,
    ask_for_a_source_epoch,
}

/// M3: a cancelled link still waits for the journal when its successor appends the same batches.
pub(crate) fn pause_during_an_append() {
    let pair = Pair::stopped(1, 1, 1);
    pair.mirror.cluster.set_disk_options(DELETION_STEP_BYTES, u64::MAX);
    pair.source.start();
    pair.mirror.start();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(1);
    pair.mirror.create_topic(BULK, &[1], &[]);
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    pair.world.hang_disk_at(pair.mirror.cluster.broker, "/journal".as_ref(), ms(4_000));
    pair.mirror.flood(BULK, 40, 100_000);
    pair.world.run_for(ms(500));
    pair.source.produce_to(TOPIC, 3, 100_000);
    pair.world.run_for(ms(500));
    pair.mirror.set_paused(true);
    pair.mirror.set_paused(false);
    pair.world.run_for(ms(5_000));
    pair.assert_equal(TOPIC);
}

/// M4: one partition fills a response, so the source returns nothing for the other.
pub(crate) fn share_a_small_response() {
    let pair = Pair::start(1, 1);
    for topic in [TOPIC, OUTPUT] {
        pair.source.create_topic(topic, &[1], &[]);
        pair.source.produce_to(topic, 25, 20_000);
    }
    let rate = 40_000;
    let began = pair.world.now();
    pair.mirror.create_mirror(MirrorSettings { rate: Some(rate), ..settings(".*") });
    pair.assert_equal(TOPIC);
    pair.assert_equal(OUTPUT);
    let expected = ms(1_000 * 2 * 25 * 20_000 / rate);
    let elapsed = pair.world.now().since(began);
    assert!((expected * 9 / 10..expected * 11 / 10).contains(&elapsed), "the copy has taken {elapsed:?}");
}

/// M5: nothing local takes an offset or removes one.
pub(crate) fn send_a_marker_to_a_copy() {
    let pair = Pair::in_sync(&[]);
    let producer = pair.source.begin_transaction(TOPIC);
    pair.assert_equal(TOPIC);
    let topics = vec![TopicRequest { name: TOPIC.into(), partition_indexes: vec![0] }];
    let producers = pair.mirror.ask_leader(TOPIC, (DescribeProducersRequest { topics }, 0), |reply| {
        Ok(reply.message::<DescribeProducersResponse<'_>>().topics[0].partitions[0].active_producers.len())
    });
    assert_eq!(producers, 0, "tools would report a hanging transaction");
    let marker = WritableTxnMarker {
        producer_id: producer.0,
        producer_epoch: producer.1,
        topics: vec![WritableTxnMarkerTopic { name: TOPIC.into(), partition_indexes: vec![0] }],
        coordinator_epoch: 1_000,
        ..Default::default()
    };
    pair.mirror.ask_leader(TOPIC, (WriteTxnMarkersRequest { markers: vec![marker] }, 1), |_| Ok(()));
    let batch = pair.mirror.batch((-1, -1), "key", Some(1));
    assert_eq!(pair.mirror.send(TOPIC, batch, false), Err(ErrorCode::PolicyViolation));
    assert_eq!(pair.mirror.delete_records(5), ErrorCode::PolicyViolation);
    pair.source.end_transaction(producer, true);
    pair.assert_equal(TOPIC);
}

/// M6: the source's log starts above offset 0, and gets no further records.
pub(crate) fn follow_the_log_start() {
    let pair = Pair::start(1, 1);
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(10);
    pair.source.delete_records(4);
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    pair.source.delete_records(6);
    pair.assert_equal(TOPIC);
    pair.source.produce(1);
    pair.assert_equal(TOPIC);
    assert_eq!(pair.mirror.status().skipped_offsets, 0);
}

/// M4, M6: the copy has a filler for a gap in the source's log, and starts inside that filler. The copy is not
/// compacted.
pub(crate) fn start_a_follower_inside_a_filler() {
    let pair = Pair::start(1, 3);
    let configs = [("cleanup.policy", "compact"), ("segment.ms", "500"), ("min.cleanable.dirty.ratio", "0.01")];
    pair.source.create_topic(TOPIC, &[1], &configs);
    pair.source.send(TOPIC, pair.source.batch((-1, -1), "kept", Some(1)), false).expect("the topic is writable");
    pair.source.produce(10);
    let has_gap = (0..30).any(|_| {
        pair.world.run_for(ms(600));
        pair.source.produce(1);
        pair.source.read(TOPIC).batches.range(1..10).next().is_none()
    });
    assert!(has_gap, "the source has not compacted its log");
    pair.source.set_config("cleanup.policy", "delete");
    assert_eq!(pair.source.delete_records(5), ErrorCode::None);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.move_to(&[1]);
    pair.assert_equal(TOPIC);
    pair.mirror.move_to(&[2]);
    pair.assert_equal(TOPIC);
}

/// M7: the source deletes a transaction's marker before the mirror has it.
pub(crate) fn skip_an_open_transaction() {
    let pair = Pair::in_sync(&[]);
    let producer = pair.source.begin_transaction(TOPIC);
    pair.assert_equal(TOPIC);
    pair.mirror.set_paused(true);
    pair.source.end_transaction(producer, false);
    pair.source.produce(10);
    pair.source.delete_records(15);
    pair.mirror.set_paused(false);
    pair.assert_equal(TOPIC);
    assert_eq!(pair.mirror.status().skipped_offsets, 4);
}

/// M10: the source's new leader has other records at the copied offsets.
pub(crate) fn elect_an_unclean_source_leader() {
    let pair = Pair::start(5, 1);
    pair.source.create_topic(TOPIC, &[4, 5], &[("unclean.leader.election.enable", "true")]);
    pair.source.produce(5);
    pair.source.crash(5, CrashKind::Kill);
    pair.source.produce(5);
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    let copied = pair.mirror.read(TOPIC);
    pair.mirror.set_paused(true);
    pair.source.crash(4, CrashKind::Kill);
    pair.source.cluster.brokers()[4].start(1, false);
    pair.source.produce(10);
    pair.mirror.set_paused(false);
    pair.world.run_for(ms(10_000));
    assert_eq!(pair.mirror.read(TOPIC), copied, "two histories are spliced");
    assert_eq!(pair.mirror.wait_for_stop(), StopReason::Diverged);
    pair.mirror.act(Action::Resync { topics: vec![TOPIC.to_owned()], is_dry_run: false });
    pair.assert_equal(TOPIC);
}

/// M11: the copy has no record that could be compared with the new topic.
pub(crate) fn recreate_the_source_topic() {
    let pair = Pair::in_sync(&[]);
    pair.source.delete_records(10);
    pair.assert_equal(TOPIC);
    pair.mirror.set_paused(true);
    pair.source.delete_topic();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(20);
    pair.mirror.set_paused(false);
    pair.world.run_for(ms(10_000));
    assert_eq!(pair.mirror.read(TOPIC).offsets, 10..10, "two histories are spliced");
    assert_eq!(pair.mirror.wait_for_stop(), StopReason::TopicRecreated);
    pair.mirror.act(Action::Failover(Some(vec![TOPIC.to_owned()])));
    pair.mirror.wait_for("a problem", |status| status.problems.iter().any(|it| it.contains("new records")));
}

/// M13: consumers would get the old records a second time.
#[test]
fn deleted_topic_is_not_copied_again_after_its_failover() {
    let pair = Pair::in_sync(&[]);
    pair.mirror.act(Action::Failover(Some(vec![TOPIC.to_owned()])));
    pair.mirror.wait_for("the sealing", |status| status.partitions.writable == 1);
    pair.mirror.delete_topic();
    pair.world.run_for(ms(15_000));
    let image = pair.mirror.cluster.brokers()[0].image().expect("the broker runs");
    assert!(image.topic(TOPIC).is_none(), "the deleted topic has returned");

    pair.mirror.create_topic(TOPIC, &[1], &[("read.only", "true")]);
    pair.mirror.act(Action::Resync { topics: vec![TOPIC.to_owned()], is_dry_run: false });
    pair.assert_equal(TOPIC);
}

/// M12: the source removes a tombstone while the mirror is paused.
pub(crate) fn miss_a_tombstone() {
    let pair = Pair::start(1, 1);
    let configs = [
        ("cleanup.policy", "compact"),
        ("delete.retention.ms", "2000"),
        ("segment.ms", "500"),
        ("min.cleanable.dirty.ratio", "0.01"),
    ];
    pair.source.create_topic(TOPIC, &[1], &configs);
    let send = |value_bytes| pair.source.send(TOPIC, pair.source.batch((-1, -1), "deleted", value_bytes), false);
    pair.source.send(TOPIC, pair.source.batch((-1, -1), "kept", Some(1)), false).expect("the topic is writable");
    send(Some(10)).expect("the topic is writable");
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    pair.mirror.set_paused(true);
    let tombstone = send(None).expect("the topic is writable");
    for _ in 0..30 {
        pair.source.produce(1);
        pair.world.run_for(ms(600));
    }
    assert!(!pair.source.read(TOPIC).batches.contains_key(&tombstone), "the source keeps the tombstone");
    pair.mirror.set_paused(false);
    assert_eq!(pair.mirror.wait_for_stop(), StopReason::MissedCompaction);
}

/// M14: a failover would abort the output for the input that the group has committed.
pub(crate) fn commit_with_open_output() {
    let pair = Pair::in_sync(&[]);
    pair.source.create_topic(OUTPUT, &[1], &[]);
    let producer = pair.source.begin_transaction(OUTPUT);
    pair.source.commit_offset(7);
    pair.world.run_for(ms(15_000));
    assert_eq!(pair.mirror.committed_offset(), -1, "the offset is ahead of the output");
    assert_eq!(pair.mirror.status().some_blocking, [format!("{OUTPUT}-0")]);
    pair.source.end_transaction(producer, true);
    pair.mirror.sync();
    assert_eq!(pair.mirror.committed_offset(), 7);
}

/// M14: the source's application continues after its output topic has failed over.
fn fail_over_only_the_output() {
    let pair = Pair::in_sync(&[]);
    pair.source.create_topic(OUTPUT, &[1], &[]);
    pair.source.produce_to(OUTPUT, 3, 10);
    pair.assert_equal(OUTPUT);
    pair.mirror.act(Action::Failover(Some(vec![OUTPUT.to_owned()])));
    pair.source.commit_offset(3);
    pair.world.run_for(ms(15_000));
    assert_eq!(pair.mirror.committed_offset(), 3, "the output is complete");
    pair.source.produce_to(OUTPUT, 4, 10);
    pair.source.commit_offset(7);
    pair.world.run_for(ms(15_000));
    assert_eq!(pair.mirror.committed_offset(), 3, "the offset is ahead of the output");
    pair.mirror.wait_for("a problem", |status| status.problems.iter().any(|it| it.contains("has failed over")));
    pair.mirror.act(Action::Alter {
        before: settings(".*"),
        after: settings(TOPIC),
        retries: false,
        excluded_topics: None,
    });
    pair.mirror.sync();
    assert_eq!(pair.mirror.committed_offset(), 7);
}

/// M24: a new runner must not report the offsets as fresh.
fn restart_with_old_offsets() {
    let pair = Pair::in_sync(&[]);
    pair.mirror.sync();
    pair.source.begin_transaction(TOPIC);
    let before = pair.mirror.wait_for("old offsets", |status| status.offsets_age_ms > 30_000).offsets_age_ms;
    pair.mirror.crash(1, CrashKind::Kill);
    pair.mirror.start();
    assert!(pair.mirror.status().offsets_age_ms >= before, "the age has started again");
}

/// M19: the old source has deleted records before it was attached, as its retention does.
fn start_after_the_source() {
    let pair = Pair::in_sync(&[]);
    pair.mirror.fail_over();
    assert_eq!(pair.source.delete_records(4), ErrorCode::None);
    pair.source.set_config("read.only", "true");
    let pair = pair.reversed();
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.act(Action::Attach { topics: vec![TOPIC.to_owned()], is_dry_run: false });
    pair.mirror.sync();
    assert_eq!(pair.mirror.status().problems, [""; 0]);
    pair.mirror.act(Action::Promote { topics: None, needs_fence: false });
    pair.mirror.wait_until_writable();
}

/// M15: a group that has moved keeps its own offset.
pub(crate) fn commit_on_both_sides() {
    let pair = Pair::in_sync(&[]);
    for offset in [5, 3] {
        pair.source.commit_offset(offset);
        pair.mirror.sync();
        assert_eq!(pair.mirror.committed_offset(), offset);
    }
    assert_eq!(pair.mirror.heartbeat_of_old_member(), ErrorCode::UnknownMemberId, "a switched consumer fails");
    pair.mirror.commit_offset(8);
    pair.source.commit_offset(4);
    pair.mirror.sync();
    assert_eq!(pair.mirror.committed_offset(), 8, "the group is rewound");
    assert_eq!(pair.mirror.status().groups_in_use, 1);
}

/// M15: a group that is deleted on the source must not keep its old offset, unless the topic has been promoted.
fn delete_a_source_group() {
    let pair = Pair::in_sync(&[]);
    for is_promoted in [false, true] {
        pair.source.commit_offset(5);
        pair.mirror.sync();
        if is_promoted {
            pair.mirror.act(Action::Promote { topics: None, needs_fence: false });
            pair.mirror.wait_until_writable();
        }
        pair.source.delete_group();
        pair.mirror.sync();
        pair.mirror.sync();
        assert_eq!(pair.mirror.committed_offset(), if is_promoted { 5 } else { -1 });
    }
}

/// M16: each side would add again the ACL that the other has removed.
fn copy_acls_in_both_directions() {
    let pair = Pair::start(1, 1);
    for side in [&pair.source, &pair.mirror] {
        side.create_mirror(MirrorSettings { copies_acls: true, ..settings(".*") });
    }
    for side in [&pair.source, &pair.mirror] {
        side.wait_for("a problem", |status| status.problems.iter().any(|it| it.contains("--no-acls on one side")));
    }
}

/// M17: a producer of the mirror's cluster has the id of one of the source.
pub(crate) fn reuse_a_producer_id() {
    let pair = Pair::start(1, 1);
    let producer = pair.mirror.init_producer(false);
    assert_eq!(pair.source.init_producer(false), producer);
    pair.source.create_topic(TOPIC, &[1], &[]);
    assert_eq!(pair.source.send(TOPIC, pair.source.batch(producer, "key", Some(1)), false), Ok(0));
    pair.mirror.create_mirror(settings(".*"));
    pair.assert_equal(TOPIC);
    pair.mirror.fail_over();
    let offset = pair.mirror.send(TOPIC, pair.mirror.batch(producer, "key", Some(2)), false);
    assert_eq!(offset, Ok(2), "a new batch is taken for a duplicate");
}

/// M17: a checkpoint is written while the markers are only in the journal.
pub(crate) fn crash_after_sealing() {
    for bulk_batches in [0, 8, 16] {
        let pair = Pair::in_sync(&[]);
        pair.source.begin_transaction(TOPIC);
        pair.assert_equal(TOPIC);
        pair.world.stop(pair.mirror.cluster.broker);
        pair.world.run_for(ms(5_000));
        pair.mirror.start();
        pair.mirror.create_topic(BULK, &[1], &[]);
        pair.mirror.produce_to(BULK, bulk_batches, 100_000);
        pair.mirror.fail_over();
        pair.mirror.produce_to(BULK, 16 - bulk_batches, 100_000);
        pair.mirror.crash(1, CrashKind::PowerLoss);
        pair.mirror.start();
        let log = pair.mirror.read(TOPIC);
        assert_eq!(log.aborted, [10], "aborted records are delivered");
        assert_eq!((log.offsets, log.stable_end), (0..13, 13), "the partition has been sealed again");
    }
}

/// M18: the markers are only on the leader.
pub(crate) fn seal_with_a_paused_follower() {
    let pair = Pair::start(1, 4);
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.begin_transaction(TOPIC);
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.move_to(&[1, 4]);
    pair.assert_equal(TOPIC);
    pair.world.block_link(pair.mirror.cluster.brokers()[3].broker, pair.mirror.cluster.broker);
    pair.mirror.retry("a failover", async |router| {
        let request = MirrorRequest::Mirror(super::MIRROR.to_owned(), Action::Failover(None));
        require(super::call::<()>(router, 2, &request).await?.is_ok())
    });
    pair.world.run_for(ms(800));
    assert_eq!(pair.mirror.cut(), None, "the partition is writable before its markers are committed");
    pair.world.heal();
    pair.mirror.wait_until_writable();
    assert_eq!(pair.mirror.cut().map(|cut| (cut.offset, cut.aborted_transactions)), Some((1, 1)));
}

/// M19: the source gets records after it has been quiet for a while.
pub(crate) fn promote_during_writes() {
    let pair = Pair::in_sync(&[]);
    pair.mirror.act(Action::Promote { topics: None, needs_fence: true });
    pair.mirror
        .wait_for("the fence", |it| it.promotion_wait.as_ref().is_some_and(|it| it.contains("accepts producers")));
    pair.mirror.act(Action::CancelPromotion);
    pair.mirror.act(Action::Promote { topics: None, needs_fence: false });
    pair.world.run_for(ms(5_000));
    for _ in 0..40 {
        pair.source.produce(1);
        pair.world.run_for(ms(500));
    }
    pair.mirror.wait_until_writable();
    assert_eq!(pair.mirror.cut().map(|cut| cut.offset), Some(50), "the tail is lost");
}

/// M21: the old source follows the new one, unless it has stranded records.
pub(crate) fn fail_back() {
    for stranded in [2, 0] {
        let pair = Pair::in_sync(&[]);
        pair.mirror.fail_over();
        pair.source.produce(stranded);
        pair.mirror.produce(5);
        pair.source.set_config("read.only", "true");
        pair.mirror.wait_for("the stranded offsets", move |status| status.stranded_offsets == stranded as u64);
        let pair = pair.reversed();
        pair.mirror.create_mirror(settings(".*"));
        let topics = vec![TOPIC.to_owned()];
        let outcome = pair.mirror.act(Action::Attach { topics: topics.clone(), is_dry_run: false });
        assert_eq!(outcome[0]["refusal"].is_null(), stranded == 0, "the attach has the wrong result: {outcome}");
        if stranded > 0 {
            pair.mirror.act(Action::Resync { topics, is_dry_run: false });
        }
        pair.assert_equal(TOPIC);
        pair.source.set_config("read.only", "true");
        pair.mirror.act(Action::Promote { topics: None, needs_fence: true });
        pair.mirror.wait_until_writable();
        pair.mirror.produce(1);
        assert_eq!(pair.mirror.read(TOPIC).offsets, 0..18);
    }
}

fn epoch_end(side: &Side, leader_epoch: i32) -> i64 {
    let partitions = vec![OffsetForLeaderPartition { leader_epoch, ..Default::default() }];
    let topics = vec![OffsetForLeaderTopic { topic: TOPIC.into(), partitions }];
    side.ask_leader(TOPIC, (OffsetForLeaderEpochRequest { replica_id: -1, topics }, 4), |reply| {
        let response: OffsetForLeaderEpochResponse<'_> = reply.message();
        require(response.topics[0].partitions[0].error_code == 0).map(|()| response.topics[0].partitions[0].end_offset)
    })
}

/// M23: a consumer that has moved validates its position with the source's leader epoch.
pub(crate) fn ask_for_a_source_epoch() {
    let pair = Pair::in_sync(&[]);
    assert_eq!(epoch_end(&pair.mirror, 0), i64::MAX, "the consumer reads the log again");
    pair.mirror.fail_over();
    pair.mirror.produce(3);
    assert_eq!(epoch_end(&pair.mirror, 0), 10);
}
