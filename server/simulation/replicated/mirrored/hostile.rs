//! A hostile source: a relay in front of a real broker changes its responses, or delays a request.

use std::ops::Range;

use engine::mirror::api::Action;
use engine_metadata::mirrors::StopReason;
use wire::protocol::ApiKey;
use wire::record::batch::set_base_offset;
use wire::record::crc;

use super::pair::{Pair, TOPIC};
use super::relay::{Relay, Tampering};
use super::settings;
use crate::replicated::ms;

/// Adds five records, which the mirror gets in one response that `change` alters.
fn add_changed_batches(change: fn(&mut Vec<Vec<u8>>)) -> Pair {
    let (pair, relay) = Relay::start(1);
    pair.mirror.set_paused(true);
    pair.source.produce(5);
    relay.tampering.replace(Tampering::Batches(change));
    pair.mirror.set_paused(false);
    pair
}

#[test]
fn group_with_a_long_id_is_reported() {
    let (pair, relay) = Relay::start(1);
    relay.tampering.replace(Tampering::LongGroupId);
    pair.mirror.wait_for("a problem", |status| status.problems.iter().any(|it| it.contains("2,048 bytes")));
    pair.mirror.sync();
    relay.tampering.replace(Tampering::None);
    pair.mirror.wait_for("the end of the problem", |status| status.problems.is_empty());
}

/// M10: OffsetForLeaderEpoch has only the topic's name, so the new topic answers with its shorter log.
#[test]
pub(crate) fn topic_that_is_recreated_during_the_epoch_check_has_not_diverged() {
    let (pair, relay) = Relay::start(1);
    pair.mirror.set_paused(true);
    relay.tampering.replace(Tampering::Held(ApiKey::OffsetForLeaderEpoch));
    pair.mirror.set_paused(false);
    assert!(pair.world.run_until(ms(10_000), || relay.has_held_request.get()), "the mirror checks no epoch");
    pair.source.delete_topic();
    pair.source.create_topic(TOPIC, &[1], &[]);
    pair.source.produce(3);
    relay.tampering.replace(Tampering::None);
    assert_eq!(pair.mirror.wait_for_stop(), StopReason::TopicRecreated);
}

#[test]
fn partial_last_batch_is_fetched_again() {
    let pair = add_changed_batches(|all| {
        all.truncate(3);
        all.iter_mut().skip(2).for_each(|batch| batch.truncate(70));
    });
    pair.assert_equal(TOPIC);
}

#[test]
fn corrupt_or_unordered_batch_stops_the_partition() {
    let changes: [fn(&mut Vec<Vec<u8>>); 3] = [
        |all| all.iter_mut().filter(|batch| batch[7] == 12).for_each(|batch| batch[65] ^= 1),
        |all| all.iter_mut().filter(|batch| batch[7] == 12).for_each(|batch| batch[7] = 3),
        |all| all.iter_mut().filter(|batch| batch[7] == 12).for_each(|batch| batch[0] = 0x7f),
    ];
    for change in changes {
        let pair = add_changed_batches(change);
        assert_eq!(pair.mirror.wait_for_stop(), StopReason::InvalidBatch);
        let mut expected = pair.source.read(TOPIC).batches;
        expected.split_off(&12);
        assert_eq!(pair.mirror.read(TOPIC).batches, expected);
    }
}

/// M8: each of these small batches spans all the offsets of a segment.
#[test]
fn segments_of_a_copy_stay_within_the_memory_budget() {
    const BATCHES: i64 = 12_000;
    const CRC: Range<usize> = 17..21;
    const LAST_OFFSET_DELTA: Range<usize> = 23..27;
    let pair = add_changed_batches(|all| {
        let Some(first) = all.iter().position(|batch| batch[7] == 10) else { return };
        let mut wide = all.split_off(first).swap_remove(0);
        wide[LAST_OFFSET_DELTA].copy_from_slice(&i32::MAX.to_be_bytes());
        let checksum = crc::of(&wide[CRC.end..]);
        wide[CRC].copy_from_slice(&checksum.to_be_bytes());
        for index in 0..BATCHES {
            set_base_offset(&mut wide, 10 + (index << 31));
            all.push(wide.clone());
        }
    });
    pair.mirror.wait_for_stop();
    let segments = pair.mirror.offsets(TOPIC).end >> 31;
    assert!((1_000..BATCHES).contains(&segments), "the copy has {segments} segments");

    pair.source.create_topic("other", &[1], &[]);
    pair.source.produce_to("other", 5, 10);
    pair.assert_equal("other");
}

/// M6: the log start must not wait for group offsets, which wait for the refused records.
#[test]
#[ignore = "long"]
fn copy_with_too_many_segments_follows_a_deletion() {
    const BATCHES: i64 = 8_000;
    let pair = Pair::in_sync(&[("internal.segment.bytes", "1000")]);
    pair.source.commit_offset(0);
    pair.source.produce_to(TOPIC, BATCHES as usize, 600);
    pair.world.run_for(ms(20_000));
    pair.source.produce(1);
    let end = pair.source.offsets(TOPIC).end;
    pair.source.commit_offset(end);
    pair.world.run_for(ms(10_000));
    let copied_end = pair.mirror.offsets(TOPIC).end;
    assert!((1_000..end).contains(&copied_end), "the copy ends at {copied_end}");

    assert!(!pair.source.delete_records(copied_end - 10).is_error());
    pair.world.run_for(ms(30_000));
    assert_eq!(pair.mirror.offsets(TOPIC), copied_end - 10..end);
}

#[test]
#[ignore = "long"]
fn oversized_or_endless_response_ends_only_its_connection() {
    for size in [u32::MAX, i32::MAX as u32, 200 << 20, 4 << 20] {
        let (pair, relay) = Relay::start(1);
        relay.tampering.replace(Tampering::Endless(size));
        pair.world.run_for(ms(1_000));
        pair.source.produce(5);
        pair.world.run_for(ms(40_000));
        let status = pair.mirror.wait_for("a problem", |status| !status.problems.is_empty());
        assert!(status.lag_ms >= Some(30_000) && status.lag_offsets != Some(0), "{status:?}");
        relay.tampering.replace(Tampering::None);
        pair.assert_equal(TOPIC);
    }
}

/// A source that lies can make a copy wrong. It must not harm the broker, nor keep a new copy from being right.
#[test]
#[ignore = "long"]
fn random_bytes_in_responses_do_not_harm_the_broker() {
    for seed in testkit::selected_seeds(3) {
        println!("seed {seed}");
        let (pair, relay) = Relay::start(seed);
        relay.tampering.replace(Tampering::Noise(2 + seed % 3 * 4));
        for step in 0..300 {
            pair.source.produce(1);
            pair.world.run_for(ms(200));
            if step % 30 == 29 {
                pair.mirror.try_act(Action::Resync { topics: vec![TOPIC.to_owned()], is_dry_run: false }).ok();
            }
        }
        relay.tampering.replace(Tampering::None);
        pair.world.run_for(ms(20_000));
        assert_eq!(pair.mirror.cluster.take_failures(), Vec::<String>::new());
        pair.mirror.act(Action::Delete { deletes_topics: true });
        pair.mirror.create_mirror(settings(".*"));
        pair.assert_equal(TOPIC);
    }
}
