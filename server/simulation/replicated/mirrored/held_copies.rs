//! Scenarios in which a copy may be the only one, so that neither `--max-disk` nor the source may delete its records
//! (M6, M7, M25).

use engine::mirror::api::{Action, MirrorSettings};
use wire::protocol::ErrorCode;

use super::pair::{BULK, OUTPUT, Pair, TOPIC};
use super::settings;
use crate::replicated::ms;

const KEPT_FOR_EVER: [(&str, &str); 2] = [("segment.bytes", "1048576"), ("retention.ms", "-1")];
const VALUE_BYTES: usize = 400_000;
const SPACE_BELOW_MAX_DISK: u64 = 8 << 20;

/// Returns a pair whose source has a backup with `records` large records of [`TOPIC`]. The backup is without the records
/// of [`OUTPUT`], which the mirror has copied.
fn pair_with_outdated_backup(records: usize, settings: MirrorSettings) -> Pair {
    let pair = Pair::start(1, 1);
    pair.mirror.limit_disk(SPACE_BELOW_MAX_DISK);
    pair.source.create_topic(TOPIC, &[1], &KEPT_FOR_EVER);
    pair.source.create_topic(OUTPUT, &[1], &[]);
    pair.source.produce_to(TOPIC, records, VALUE_BYTES);
    pair.source.back_up();
    pair.source.produce_to(OUTPUT, 5, 10);
    pair.mirror.create_mirror(settings);
    pair.mirror.sync();
    pair
}

#[test]
#[ignore = "long"]
fn the_copies_of_a_damaged_source_pause_at_max_disk_and_keep_their_records() {
    let pair = pair_with_outdated_backup(10, settings(".*"));
    pair.source.lose_history(true);
    pair.mirror.wait_for_stop();
    pair.source.produce_to(TOPIC, 20, VALUE_BYTES);
    pair.world.run_for(ms(10_000));
    assert_eq!(pair.mirror.offsets(TOPIC).start, 0, "--max-disk has deleted records");
    pair.mirror.wait_for_problem("--max-disk has no space");
    // The second deletion passes the end of the paused copy.
    for start in [9, 28] {
        assert_eq!(pair.source.delete_records(start), ErrorCode::None);
        pair.world.run_for(ms(20_000));
        assert_eq!(pair.mirror.offsets(TOPIC).start, 0, "the mirror has repeated the deletion up to {start}");
    }
    pair.mirror.try_exclude(OUTPUT).expect("the pattern is valid");
    pair.assert_equal(TOPIC);
}

#[test]
#[ignore = "long"]
fn a_paused_copy_follows_only_the_deletions_of_an_undamaged_source() {
    for is_damaged in [true, false] {
        let pair = pair_with_outdated_backup(30, settings(OUTPUT));
        pair.mirror.create_topic(BULK, &[1], &[]);
        pair.mirror.act(Action::Alter {
            before: settings(OUTPUT),
            after: settings(&format!("{TOPIC}|{OUTPUT}")),
            retries: false,
            excluded_topics: None,
        });
        pair.mirror.wait_for_problem("--max-disk has no space");
        // The mirror finds the deletion and the damage at the same time.
        pair.cut_link();
        if is_damaged {
            pair.source.lose_history(true);
        }
        assert_eq!(pair.source.delete_records(6), ErrorCode::None);
        pair.world.heal();
        pair.world.run_for(ms(60_000));
        assert_eq!(pair.mirror.offsets(TOPIC).start, if is_damaged { 0 } else { 6 });
    }
}

#[test]
fn a_source_that_has_deleted_all_records_empties_the_copy_only_if_it_is_undamaged() {
    for (is_damaged, new_records) in [(true, 0), (true, 3), (false, 3)] {
        let pair = pair_with_outdated_backup(2, settings(".*"));
        pair.cut_link();
        if is_damaged {
            pair.source.lose_history(true);
        }
        pair.source.produce(new_records);
        let end = 2 + new_records as i64;
        assert_eq!(pair.source.delete_records(end), ErrorCode::None);
        pair.world.heal();
        pair.world.run_for(ms(40_000));
        assert_eq!(pair.mirror.offsets(TOPIC).start, if is_damaged { 0 } else { end });
    }
}

#[test]
#[ignore = "long"]
fn max_disk_deletes_nothing_from_a_stopped_copy_or_a_paused_mirror() {
    for is_paused in [false, true] {
        let pair = pair_with_outdated_backup(10, settings(".*"));
        if is_paused {
            pair.mirror.set_paused(true);
        } else {
            pair.source.delete_topic();
            pair.mirror.wait_for_stop();
        }
        pair.mirror.limit_disk(SPACE_BELOW_MAX_DISK / 4);
        pair.world.run_for(ms(15_000));
        assert_eq!(pair.mirror.offsets(TOPIC), 0..10);
    }
}

#[test]
#[ignore = "long"]
fn max_disk_deletes_nothing_after_the_metadata_of_the_source_has_stepped_back() {
    let pair = Pair::start(1, 1);
    pair.source.create_topic(TOPIC, &[1], &KEPT_FOR_EVER);
    pair.source.produce_to(TOPIC, 10, VALUE_BYTES);
    pair.source.back_up();
    for value in ["1000000", "2000000"].repeat(20) {
        pair.source.set_config("max.message.bytes", value);
    }
    pair.mirror.create_mirror(settings(".*"));
    pair.mirror.sync();
    pair.source.lose_history(true);
    let status = pair.mirror.wait_for("the report of the damage", |status| status.is_source_damaged);
    assert_eq!(status.partitions.stopped, 0);
    pair.mirror.limit_disk(SPACE_BELOW_MAX_DISK / 4);
    pair.world.run_for(ms(15_000));
    assert_eq!(pair.mirror.offsets(TOPIC), 0..10);
}
