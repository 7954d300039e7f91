//! Reads from a partition whose ISR stays below its minimum size, so that its leader commits nothing.

pub(super) mod rig;

use engine_runtime::io::sim::CrashKind;
use testkit::Fetch;
use wire::protocol::ErrorCode;
use wire::protocol::messages::delete_topics::DeleteTopicsRequest;
use wire::protocol::messages::elect_leaders::ElectLeadersRequest;
use wire::protocol::messages::metadata::MetadataRequest;

use self::rig::{LATEST, MAX_WAIT_MS, Outage, with_outage};
use super::gray::GrayFault;
use super::known::Topic;
use super::ms;
use crate::connection::Connection;

/// Long enough for a replica to save its high watermark.
const IDLE_MS: u64 = 4_000;

#[test]
fn a_new_leader_serves_the_committed_records() {
    with_outage(Topic::Kept, &[2, 3], |outage| {
        outage.produce(0..3);
        outage.fail_over_with_uncommitted_record();
        for read_committed in [false, true] {
            let fetched = outage.fetch(0, read_committed);
            assert_eq!((fetched.offsets, fetched.high_watermark, fetched.stable_end), (vec![0, 1, 2], 3, 3));
        }
        // A consumer may have read the last record from the previous leader.
        [3, 4].into_iter().for_each(|offset| outage.assert_fetch_waits(offset));
        assert_eq!(outage.fetch(5, false).error, ErrorCode::OffsetOutOfRange);
        let unavailable = Err(ErrorCode::OffsetNotAvailable);
        let listed = [LATEST, -2, 0, i64::MAX].map(|timestamp| outage.list_offset(timestamp));
        assert_eq!(listed, [unavailable, Ok(0), Ok(0), unavailable]);

        outage.start(2);
        outage.wait_for_isr(&[2, 3]);
        assert_eq!(outage.fetch(3, false).offsets, [3]);
        assert_eq!(outage.list_offset(LATEST), Ok(4));
    });
}

#[test]
fn the_successor_of_an_idle_leader_knows_the_latest_offset() {
    with_outage(Topic::Kept, &[2, 3], |outage| {
        outage.produce(0..3);
        outage.kill(2);
        outage.wait_for_isr(&[3]);
        assert_eq!(outage.list_offset(LATEST), Ok(3));
    });
}

#[test]
fn a_restarted_leader_knows_the_latest_offset_of_an_idle_log() {
    for (survivor, crash) in [(2, None), (2, Some(CrashKind::Kill)), (3, Some(CrashKind::TotalPowerLoss))] {
        with_outage(Topic::Kept, &[2, 3], |outage| {
            outage.keep_records_in_journal();
            outage.produce(0..3);
            if crash.is_some() {
                outage.run_for(IDLE_MS);
            }
            outage.kill(5 - survivor);
            outage.wait_for_isr(&[survivor]);
            outage.restart(survivor, crash);
            assert_eq!(outage.list_offset(LATEST), Ok(3), "broker {survivor} after {crash:?}");
            assert_eq!(outage.fetch(0, true).offsets, [0, 1, 2]);
        });
    }
}

#[test]
fn a_killed_leader_of_a_busy_log_knows_a_recent_high_watermark() {
    with_outage(Topic::Kept, &[2, 3], |outage| {
        outage.keep_records_in_journal();
        (0..40).for_each(|value| outage.produce(value..value + 1));
        [2, 3].into_iter().for_each(|id| outage.kill(id));
        outage.start(2);
        outage.wait_for_isr(&[2]);
        let high_watermark = outage.fetch(0, false).high_watermark;
        assert!(high_watermark >= 40 - (IDLE_MS / rig::PAUSE_MS) as i64, "the high watermark is {high_watermark}");
    });
}

/// After a kill, the uncommitted marker is in the journal. After a clean stop, it is in a segment.
#[test]
fn the_last_stable_offset_survives_a_restart() {
    for crash in [Some(CrashKind::Kill), None] {
        with_outage(Topic::Kept, &[2, 3], |outage| {
            outage.keep_records_in_journal();
            outage.leave_marker_uncommitted(3);
            outage.wait_for_isr(&[2]);
            outage.run_for(IDLE_MS);
            assert_only_first_transaction_is_stable(outage);
            outage.restart(2, crash);
            assert_only_first_transaction_is_stable(outage);

            outage.start(3);
            outage.wait_for_isr(&[2, 3]);
            // The coordinator may have repeated the marker.
            assert!(outage.fetch(4, true).stable_end >= 8);
        });
    }
}

#[test]
fn the_last_stable_offset_survives_a_truncation() {
    with_outage(Topic::Kept, &[2, 3, 4], |outage| {
        outage.leave_marker_uncommitted(4);
        outage.wait_for_isr(&[2, 3]);
        let world = &outage.client.cluster.world;
        world.block_link(outage.broker(2).broker, outage.broker(3).broker);
        outage.produce_without_response(0);
        world.pause(outage.broker(2).broker, ms(15_000));
        outage.wait_for_isr(&[3]);
        world.heal();
        outage.wait_for_isr(&[2, 3]);
        outage.client.move_to(&[2, 3, 4], 2);
        outage.run_for(500);
        assert_eq!(outage.fetch(9, false).error, ErrorCode::OffsetOutOfRange, "the record has been truncated");
        assert_only_first_transaction_is_stable(outage);
    });
}

/// Checks the log that [`Outage::leave_marker_uncommitted`] has written.
fn assert_only_first_transaction_is_stable(outage: &Outage<'_>) {
    let fetched = outage.fetch(0, true);
    assert_eq!((fetched.offsets, fetched.high_watermark, fetched.stable_end), (vec![0, 1, 2, 3], 7, 4));
    // The second marker is in the log.
    outage.assert_fetch_waits(8);
}

#[test]
fn a_new_leader_serves_a_compacted_log() {
    with_outage(Topic::Keyed, &[2, 3], |outage| {
        outage.overwrite_one_key();
        outage.fail_over_with_uncommitted_record();
        let offsets = outage.fetch(0, false).offsets;
        assert!(offsets.len() < 30 && offsets.last() == Some(&29), "the leader serves {offsets:?}");
    });
}

/// Compaction K7. The new replica crashes before it has saved a high watermark beyond the gaps that it has copied.
#[test]
fn a_leader_knows_that_the_records_below_its_holes_are_committed() {
    with_outage(Topic::Keyed, &[2, 4], |outage| {
        outage.overwrite_one_key();
        outage.keep_records_in_journal();
        outage.client.move_to(&[2, 3], 2);
        [2, 3].into_iter().for_each(|id| outage.kill(id));
        outage.start(3);
        outage.wait_for_isr(&[3]);
        assert!(outage.fetch(0, false).high_watermark >= 20, "the leader hides the records below its holes");
        outage.start(2);
        outage.wait_for_isr(&[2, 3]);
        assert_eq!(outage.fetch(29, false).offsets, [29]);
    });
}

#[test]
fn an_uncleanly_elected_leader_serves_its_log() {
    with_outage(Topic::Kept, &[2, 3, 4], |outage| {
        outage.set_min_isr("2");
        outage.produce(0..3);
        outage.kill(4);
        outage.wait_for_isr(&[2, 3]);
        [2, 3].into_iter().for_each(|id| outage.kill(id));
        outage.start(4);
        outage.run_for(10_000);
        outage.call(1, ElectLeadersRequest { election_type: 1, topic_partitions: None, timeout_ms: 20_000 }, 2);
        outage.wait_for_isr(&[4]);
        assert_eq!(outage.fetch(0, true).offsets, [0, 1, 2]);
        assert_eq!(outage.list_offset(LATEST), Ok(3));
    });
}

/// A client that still finds the topic keeps its position, and skips the first records of a new topic with that name.
#[test]
fn the_metadata_shows_a_deletion_once_a_fetch_has_failed() {
    with_outage(Topic::Keyed, &[2, 3], |outage| {
        // The shard must have a directory to rename.
        outage.overwrite_one_key();
        GrayFault::SlowFlush(100).begin(outage.broker(2), &[]);
        let cluster = outage.client.cluster;
        let name = Topic::Keyed.name();
        let topic_id = outage.image().topic(name).expect("the topic exists").id;
        let addresses = [1, 2].map(|id| outage.broker(id).address);
        cluster.world.block_on(cluster.clients, move |io| async move {
            let mut admin = Connection::connect(&io, addresses[0], "admin").await;
            let mut consumer = Connection::connect(&io, addresses[1], "consumer").await;
            let delete =
                DeleteTopicsRequest { topic_names: vec![name.into()], timeout_ms: 5_000, ..Default::default() };
            admin.send(&delete, 5).await.expect("the broker is running");
            let fetch = Fetch::topic_id(topic_id).partition(0, 30).wait_for(1, 10 * MAX_WAIT_MS).build();
            let response = consumer.call(&fetch, 17).await;
            let failed = &response.responses[0].partitions[0];
            assert_ne!(failed.error_code, 0);
            assert_eq!(failed.current_leader.leader_id, -1, "the error names a leader of the deleted topic");
            let all_topics = MetadataRequest { topics: None, ..Default::default() };
            let topics = consumer.call(&all_topics, 12).await.topics;
            assert!(topics.iter().all(|topic| topic.name.as_deref() != Some(name)), "the topic is still listed");
        });
    });
}
