use wire::record::batch::{set_base_offset, set_leader_epoch};
use wire::record::control::{EndTransactionMarker, end_transaction_marker};
use wire::record::{BatchBuilder, crc};

use super::*;

const SOURCE_EPOCH: i32 = 5;
const LOCAL_EPOCH: i32 = 100;
const NOW_MS: i64 = 1_000_000;
const RETENTION_MS: i64 = 80_000;

/// The positions of fields in a batch's header.
const LENGTH_AT: usize = 8;
const MAGIC_AT: usize = 16;
const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const LAST_OFFSET_DELTA_AT: usize = 23;
const RECORD_COUNT_AT: usize = 57;

fn placed(mut bytes: Vec<u8>, base_offset: i64) -> Vec<u8> {
    set_base_offset(&mut bytes, base_offset);
    set_leader_epoch(&mut bytes, SOURCE_EPOCH);
    bytes
}

fn build(mut builder: BatchBuilder, offsets: Range<i64>, value: &[u8]) -> Vec<u8> {
    let base_offset = offsets.start;
    for _ in offsets {
        builder.append(NOW_MS, None, Some(value), &[]);
    }
    placed(builder.finish(), base_offset)
}

fn batch(offsets: Range<i64>) -> Vec<u8> {
    build(BatchBuilder::new(), offsets, b"value")
}

fn batch_of_epoch(offsets: Range<i64>, epoch: i32) -> Vec<u8> {
    let mut bytes = batch(offsets);
    set_leader_epoch(&mut bytes, epoch);
    bytes
}

/// Overwrites a field of one batch, and corrects the CRC.
fn patched(mut bytes: Vec<u8>, at: usize, field: &[u8]) -> Vec<u8> {
    bytes[at..at + field.len()].copy_from_slice(field);
    let checksum = crc::of(&bytes[ATTRIBUTES_AT..]);
    bytes[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

/// Returns a batch that spans `offsets` and has only its first `count` records.
fn compacted(offsets: Range<i64>, count: i64) -> Vec<u8> {
    let delta = (offsets.end - offsets.start - 1) as i32;
    patched(batch(offsets.start..offsets.start + count), LAST_OFFSET_DELTA_AT, &delta.to_be_bytes())
}

fn with_wrong_crc(mut bytes: Vec<u8>) -> Vec<u8> {
    bytes[CRC_AT] ^= 1;
    bytes
}

fn summary(bytes: &[u8]) -> BatchSummary {
    BatchSummary::of(&BatchView::parse(bytes).unwrap())
}

/// Returns a committed log with the offsets from 0 to `end`.
fn log_to(end: i64) -> MirroredLog {
    MirroredLog {
        start: 0,
        committed_end: end,
        end,
        last_leader_epoch: Some(LOCAL_EPOCH),
        first_open_offset: None,
        delete_retention_ms: None,
        is_short_of_space: false,
        has_too_many_segments: false,
    }
}

fn compacted_log() -> MirroredLog {
    MirroredLog { delete_retention_ms: Some(RETENTION_MS), ..log_to(10) }
}

/// Returns the position of a log whose batches are all from [`SOURCE_EPOCH`].
fn current_position() -> Position {
    Position { version: 1, epoch: SOURCE_EPOCH, leader_epoch: LOCAL_EPOCH, complete_ms: NOW_MS, ..Position::INITIAL }
}

fn local(log: MirroredLog, position: &Position) -> Local<'_> {
    Local { log, position, leader_epoch: LOCAL_EPOCH, caught_up_ms: 0, now_ms: NOW_MS }
}

fn response(start: i64, end: i64, records: &[u8]) -> Fetched<'_> {
    Fetched { start, stable_end: end, end, records }
}

fn unchecked() -> PartitionCopy {
    let mut copy = PartitionCopy::default();
    copy.restart(SOURCE_EPOCH);
    copy
}

fn copying() -> PartitionCopy {
    PartitionCopy { stage: Stage::Copying, ..unchecked() }
}

/// Returns a partition whose log ends at 10, after it has learned that the source's log starts at `start`.
fn resuming(start: i64) -> PartitionCopy {
    let mut copy = copying();
    copy.on_out_of_range(&log_to(10));
    assert_eq!(copy.next(&log_to(10), &current_position()), Ok(Next::Offsets));
    assert_eq!(copy.on_offsets(&log_to(10), start, 100), Ok(()));
    assert_eq!(copy.next(&log_to(10), &current_position()), Ok(Next::Fetch(start)));
    copy
}

/// Plans a response for a checked log that ends at 10.
fn plan_of(records: &[u8]) -> Result<Plan, Failure> {
    copying().plan(&local(log_to(10), &current_position()), &response(0, 100, records))
}

/// Plans the first response for a log that ends at 10 with the batch `last`.
fn overlap_of(last: &[u8], records: &[u8]) -> Result<Plan, Failure> {
    let mut copy = unchecked();
    copy.on_last_batch(Some(summary(last)));
    copy.plan(&local(log_to(10), &current_position()), &response(0, 100, records))
}

fn append(fill_to: i64, bytes: Range<usize>) -> Plan {
    Plan::Append { deletes_log: false, resets: false, fill_to, batches: bytes }
}

#[track_caller]
fn recorded(result: Result<Plan, Failure>) -> Position {
    match result {
        Ok(Plan::Record(position)) => position,
        other => panic!("expected a new position, found {other:?}"),
    }
}

#[track_caller]
fn assert_stops<T: std::fmt::Debug>(result: Result<T, Failure>, reason: StopReason, words: &str) {
    match result {
        Err(Failure::Stop(found)) if found.reason == reason && found.detail.contains(words) => {}
        other => panic!("expected a stop for {reason:?} with {words:?}, found {other:?}"),
    }
}

#[test]
fn valid_batches_and_markers_are_appended() {
    let commit = EndTransactionMarker { committed: true, producer_id: 7, producer_epoch: 0, coordinator_epoch: 0 };
    let data = build(BatchBuilder::new().producer(7, 0, 0).transactional(true), 12..14, b"value");
    let records = [batch(10..12), data, placed(end_transaction_marker(&commit, NOW_MS), 14)].concat();
    assert_eq!(plan_of(&records), Ok(append(10, 0..records.len())));
}

#[test]
fn an_invalid_first_batch_stops_the_partition() {
    let control = BatchBuilder::new().producer(7, 0, -1).transactional(true).control(true);
    let cases = [
        (with_wrong_crc(batch(10..12)), "a wrong CRC"),
        (patched(batch(10..12), MAGIC_AT, &[0]), "old message format 0"),
        (patched(batch(10..12), MAGIC_AT, &[1]), "old message format 1"),
        (patched(batch(10..12), MAGIC_AT, &[3]), "a malformed batch"),
        (patched(batch(10..12), LENGTH_AT, &i32::MIN.to_be_bytes()), "a malformed batch"),
        (batch(8..10), "do not ascend"),
        (placed(batch(0..2), -1), "impossible offsets"),
        (placed(batch(0..2), MAX_LOG_END_OFFSET - 2), "impossible offsets"),
        (placed(batch(0..2), 1 << 62), "impossible offsets"),
        (placed(batch(0..2), i64::MAX), "impossible offsets"),
        (patched(batch(10..12), LAST_OFFSET_DELTA_AT, &i32::MIN.to_be_bytes()), "impossible offsets"),
        (patched(batch(10..12), RECORD_COUNT_AT, &3_i32.to_be_bytes()), "record count"),
        (patched(batch(10..12), RECORD_COUNT_AT, &i32::MIN.to_be_bytes()), "record count"),
        (patched(batch(10..12), ATTRIBUTES_AT, &7_i16.to_be_bytes()), "codec"),
        (build(BatchBuilder::new().transactional(true), 10..12, b"value"), "without a producer"),
        (build(control.clone(), 10..11, b"value"), "a malformed marker"),
        (build(control, 10..12, b"value"), "a malformed marker"),
    ];
    for (records, words) in cases {
        assert_stops(plan_of(&records), StopReason::InvalidBatch, words);
    }
}

#[test]
fn an_invalid_later_batch_is_left_for_the_next_fetch() {
    let first = batch(10..12);
    let old_format = patched(batch(12..14), MAGIC_AT, &[1]);
    let too_high = placed(batch(0..2), i64::MAX);
    for second in [with_wrong_crc(batch(12..14)), old_format, too_high, batch(10..12), batch(11..14)] {
        let records = [first.clone(), second, batch(14..16)].concat();
        assert_eq!(plan_of(&records), Ok(append(10, 0..first.len())));
    }
}

#[test]
fn an_incomplete_last_batch_is_dropped() {
    let first_bytes = batch(10..12).len();
    let records = [batch(10..12), batch(20..22)].concat();
    for length in 0..records.len() {
        let usable = if length < first_bytes { 0 } else { first_bytes };
        assert_eq!(plan_of(&records[..length]), Ok(append(10, 0..usable)), "{length} bytes");
    }
}

#[test]
fn impossible_offsets_of_a_response_are_retried() {
    let position = current_position();
    for (start, end) in [(-1, 100), (50, 40), (0, MAX_LOG_END_OFFSET)] {
        let result = copying().plan(&local(log_to(10), &position), &response(start, end, &[]));
        assert!(matches!(result, Err(Failure::Retry(_))), "{start} to {end}: {result:?}");
    }
}

#[test]
fn only_a_later_batch_proves_a_gap() {
    assert_eq!(plan_of(&[]), Ok(append(10, 0..0)));
    let records = [batch(20..22), batch(30..32)].concat();
    assert_eq!(plan_of(&records), Ok(append(20, 0..records.len())));
}

#[test]
fn all_gaps_of_a_log_share_one_limit() {
    let position = current_position();
    let plan = |log, records: &[u8]| copying().plan(&local(log, &position), &response(0, 2 * MAX_SPAN, records));
    let last = placed(batch(0..2), MAX_SPAN);
    let beyond = placed(batch(0..2), MAX_SPAN + 5);
    assert_eq!(plan(log_to(10), &[last.clone(), beyond.clone()].concat()), Ok(append(MAX_SPAN, 0..last.len())));
    assert_stops(plan(log_to(MAX_SPAN), &beyond), StopReason::InvalidBatch, "too far from the copy's start");
    assert_eq!(plan(MirroredLog { start: 5, ..log_to(10) }, &beyond), Ok(append(MAX_SPAN + 5, 0..beyond.len())));
}

#[test]
fn no_gap_is_filled_beyond_the_high_watermark_of_the_source() {
    let position = current_position();
    let plan = |records: &[u8]| copying().plan(&local(log_to(10), &position), &response(0, 11, records));
    let contiguous = [batch(10..12), batch(12..14)].concat();
    let misplaced = placed(batch(0..2), 14 + (1 << 46));
    assert!(matches!(plan(&misplaced), Err(Failure::Retry(_))));
    assert_eq!(plan(&[contiguous.clone(), misplaced].concat()), Ok(append(10, 0..contiguous.len())));
}

#[test]
fn the_log_start_follows_the_source() {
    let mut copy = copying();
    assert_eq!(copy.plan(&local(log_to(10), &current_position()), &response(4, 10, &[])), Ok(append(10, 0..0)));
    assert_eq!(copy.wanted_start(), 4);
}

#[test]
fn a_skip_is_counted_once_before_anything_is_appended() {
    let mut copy = resuming(50);
    let records = batch(48..52);
    let fetched = response(50, 100, &records);
    let position = recorded(copy.plan(&local(log_to(10), &current_position()), &fetched));
    assert_eq!((position.version, position.skipped_offsets, position.skipped_end), (2, 38, 48));
    assert_eq!(copy.next(&log_to(10), &position), Ok(Next::Fetch(50)));
    let skip = Plan::Append { deletes_log: true, resets: true, fill_to: 48, batches: 0..records.len() };
    assert_eq!(copy.plan(&local(log_to(10), &position), &fetched), Ok(skip));
}

#[test]
fn an_empty_source_is_filled_to_its_end() {
    let mut copy = resuming(100);
    let fetched = response(100, 100, &[]);
    let position = recorded(copy.plan(&local(log_to(10), &current_position()), &fetched));
    assert_eq!(position.skipped_offsets, 90);
    let skip = Plan::Append { deletes_log: true, resets: true, fill_to: 100, batches: 0..0 };
    assert_eq!(copy.plan(&local(log_to(10), &position), &fetched), Ok(skip));
}

#[test]
fn a_source_start_in_the_next_batch_skips_nothing() {
    let records = batch(10..14);
    // A log that has been compared with the source keeps its records until the group offsets have followed (M6).
    for (mut copy, start, deletes_log) in [(copying(), 10, false), (resuming(12), 12, true)] {
        let plan = copy.plan(&local(log_to(10), &current_position()), &response(start, 100, &records));
        assert_eq!(plan, Ok(Plan::Append { deletes_log, resets: false, fill_to: 10, batches: 0..records.len() }));
    }
}

#[test]
fn a_new_copy_neither_counts_nor_resets_at_its_first_gap() {
    let mut copy = copying();
    let records = batch(50..52);
    let fetched = response(50, 100, &records);
    let position = recorded(copy.plan(&local(log_to(0), &Position::INITIAL), &fetched));
    assert_eq!((position.version, position.epoch, position.skipped_offsets), (1, SOURCE_EPOCH, 0));
    assert_eq!(copy.plan(&local(log_to(0), &position), &fetched), Ok(append(50, 0..records.len())));
}

#[test]
fn a_source_start_that_moves_back_skips_nothing() {
    let records = batch(50..52);
    let result = resuming(50).plan(&local(log_to(10), &current_position()), &response(0, 100, &records));
    assert!(matches!(result, Err(Failure::Retry(_))), "{result:?}");
}

#[test]
fn every_other_source_epoch_needs_a_position() {
    for epoch in [SOURCE_EPOCH - 1, SOURCE_EPOCH + 1] {
        let position = recorded(plan_of(&batch_of_epoch(12..14, epoch)));
        let expected =
            Position { version: 2, epoch, first_offset: 10, previous_epoch: SOURCE_EPOCH, ..current_position() };
        assert_eq!(position, expected);
        let records = [batch(10..12), batch_of_epoch(12..14, epoch)].concat();
        assert_eq!(plan_of(&records), Ok(append(10, 0..batch(10..12).len())));
    }
}

#[test]
fn the_epoch_and_the_last_batch_are_checked_before_copying() {
    let log = log_to(10);
    let position = current_position();
    let last = batch(8..10);
    let mut copy = unchecked();
    assert_eq!(copy.next(&log, &position), Ok(Next::EpochEnd(SOURCE_EPOCH)));
    assert_eq!(copy.on_epoch_end(&log, SOURCE_EPOCH, (SOURCE_EPOCH, 10)), Ok(()));
    assert_eq!(copy.next(&log, &position), Ok(Next::LastBatch));
    copy.on_last_batch(Some(summary(&last)));
    assert_eq!(copy.next(&log, &position), Ok(Next::Fetch(9)));
    assert_eq!(copy.plan(&local(log, &position), &response(0, 12, &[])), Ok(append(10, 0..0)));
    assert!(!copy.is_checked(), "an empty response proves nothing");

    let records = [last.clone(), batch(10..12)].concat();
    let plan = copy.plan(&local(log, &position), &response(0, 12, &records));
    assert_eq!(plan, Ok(append(10, last.len()..records.len())));
    assert!(copy.is_checked());

    copy.restart(SOURCE_EPOCH + 1);
    assert_eq!(copy.next(&log, &position), Ok(Next::EpochEnd(SOURCE_EPOCH)));
}

#[test]
fn the_source_need_not_know_the_epoch_of_a_skip() {
    let check = |skipped_end: i64, end: i64| {
        let mut copy = unchecked();
        let position = Position { skipped_end, ..current_position() };
        assert_eq!(copy.next(&log_to(10), &position), Ok(Next::EpochEnd(SOURCE_EPOCH)));
        copy.on_epoch_end(&log_to(10), SOURCE_EPOCH, (SOURCE_EPOCH - 1, end))
    };
    assert_eq!(check(10, 10), Ok(()), "the source may have written nothing in the epoch of the skip");
    assert_stops(check(10, 9), StopReason::Diverged, "ends at offset 9");
    assert_stops(check(9, 10), StopReason::Diverged, "ends at offset 10");
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "nothing in the epoch of the skip")]
fn planted_check_of_the_epoch_of_a_skip_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::MirrorRequiresEpochOfSkip));
    the_source_need_not_know_the_epoch_of_a_skip();
}

#[test]
fn the_source_must_have_the_same_epoch_up_to_the_log_end() {
    let check = |answer: (i32, i64)| unchecked().on_epoch_end(&log_to(10), SOURCE_EPOCH, answer);
    assert_eq!(check((SOURCE_EPOCH, 20)), Ok(()));
    assert_eq!(check((-1, -1)), Ok(()), "the last batch is the only check then");
    assert_stops(check((SOURCE_EPOCH, 9)), StopReason::Diverged, "ends at offset 9");
    assert_stops(check((SOURCE_EPOCH - 1, 20)), StopReason::Diverged, "ends at offset 20");
}

#[test]
fn the_tail_of_an_earlier_leader_is_checked_with_the_previous_epoch() {
    let position = Position { first_offset: 8, previous_epoch: 3, ..current_position() };
    let earlier = MirroredLog { last_leader_epoch: Some(LOCAL_EPOCH - 1), ..log_to(10) };
    assert_eq!(unchecked().next(&log_to(10), &position), Ok(Next::EpochEnd(SOURCE_EPOCH)));
    assert_eq!(unchecked().next(&earlier, &position), Ok(Next::EpochEnd(3)));
    assert_eq!(unchecked().next(&log_to(8), &position), Ok(Next::EpochEnd(3)));
    assert_eq!(unchecked().next(&log_to(7), &position), Ok(Next::LastBatch));
}

#[test]
fn an_outdated_source_leader_is_retried() {
    let mut copy = unchecked();
    copy.restart(SOURCE_EPOCH - 1);
    assert!(matches!(copy.next(&log_to(10), &current_position()), Err(Failure::Retry(_))));
}

#[test]
fn another_last_batch_stops_the_partition() {
    for other in [build(BatchBuilder::new(), 8..10, b"other"), batch(9..10), batch(8..11)] {
        assert_stops(overlap_of(&batch(8..10), &other), StopReason::Diverged, "other records");
    }
}

#[test]
fn compaction_of_the_last_batch_is_no_divergence() {
    let whole = batch(8..10);
    let thinned = compacted(8..10, 1);
    assert_eq!(overlap_of(&whole, &thinned), Ok(append(10, 0..0)));
    assert_eq!(overlap_of(&thinned, &whole), Ok(append(10, 0..0)));
    let later = batch(10..12);
    assert_eq!(overlap_of(&whole, &later), Ok(append(10, 0..later.len())));
}

#[test]
fn only_a_batch_without_records_may_straddle_the_log_end() {
    assert_stops(plan_of(&batch(8..12)), StopReason::Diverged, "inside a batch");
    let emptied = compacted(8..12, 0);
    assert_eq!(plan_of(&emptied), Ok(append(10, 0..emptied.len())));
}

#[test]
fn a_shorter_source_stops_the_partition() {
    let mut copy = copying();
    copy.on_out_of_range(&log_to(10));
    assert!(matches!(copy.on_offsets(&log_to(10), 0, 10), Err(Failure::Retry(_))));
    assert_stops(copy.on_offsets(&log_to(10), 0, 9), StopReason::Diverged, "log ends at 9");
}

#[test]
fn an_attached_log_must_exceed_neither_the_cut_nor_its_epoch() {
    let attached = |cut: i64, epoch: i32| {
        unchecked().next(&log_to(10), &Position { version: 1, attachment: Some((cut, epoch)), ..Position::INITIAL })
    };
    assert_eq!(attached(10, LOCAL_EPOCH), Ok(Next::LastBatch));
    assert_stops(attached(9, LOCAL_EPOCH), StopReason::Diverged, "attached log");
    assert_stops(attached(10, LOCAL_EPOCH - 1), StopReason::Diverged, "attached log");
}

/// M12: after the clock has gone back, a long absence must not look like none.
#[test]
fn a_time_of_completeness_in_the_future_counts_as_too_old() {
    let plan = |ahead_ms: i64, records: &[u8]| {
        let position = Position { complete_ms: NOW_MS + ahead_ms, ..current_position() };
        copying().plan(&local(compacted_log(), &position), &response(0, 100, records))
    };
    for records in [batch(11..13), compacted(10..13, 2), compacted(10..13, 0)] {
        assert!(plan(RETENTION_MS / 8, &records).is_ok());
        assert_stops(plan(RETENTION_MS, &records), StopReason::MissedCompaction, "tombstone");
    }
}

#[cfg(feature = "planted")]
#[test]
#[should_panic(expected = "expected a stop for MissedCompaction")]
fn planted_trust_in_a_future_time_is_found() {
    engine_runtime::planted::plant(Some(engine_runtime::planted::Bug::MirrorTrustsFutureTime));
    a_time_of_completeness_in_the_future_counts_as_too_old();
}

#[test]
fn compaction_stops_a_partition_that_has_been_behind_for_too_long() {
    let plan = |behind_ms: i64, records: &[u8]| {
        let position = Position { complete_ms: NOW_MS - behind_ms, ..current_position() };
        copying().plan(&local(compacted_log(), &position), &response(0, 100, records))
    };
    for records in [batch(11..13), compacted(10..13, 2), compacted(10..13, 0)] {
        assert!(plan(RETENTION_MS / 2, &records).is_ok());
        assert_stops(plan(RETENTION_MS / 2 + 1, &records), StopReason::MissedCompaction, "tombstone");
    }
    let whole = batch(10..13);
    assert_eq!(plan(RETENTION_MS, &whole), Ok(append(10, 0..whole.len())));
}

#[test]
fn a_gap_never_stops_the_copy_of_a_log_that_keeps_its_tombstones() {
    let position = Position { complete_ms: 0, ..current_position() };
    let behind = local(MirroredLog { delete_retention_ms: Some(i64::MAX), ..log_to(10) }, &position);
    let records = batch(11..13);
    assert_eq!(copying().plan(&behind, &response(0, 100, &records)), Ok(append(11, 0..records.len())));
    assert_eq!(copying().refreshed_position(&behind), None);
}

#[test]
fn the_first_copy_of_a_compacted_log_must_come_from_one_leader() {
    let mut copy = copying();
    let empty = MirroredLog { delete_retention_ms: Some(RETENTION_MS), ..log_to(0) };
    let position = recorded(copy.plan(&local(empty, &Position::INITIAL), &response(0, 100, &batch(0..10))));
    let behind = local(compacted_log(), &position);
    let after_gap = batch(11..13);
    assert!(copy.plan(&behind, &response(0, 100, &after_gap)).is_ok());

    copy.source_epoch += 1;
    assert_stops(copy.plan(&behind, &response(0, 100, &after_gap)), StopReason::MissedCompaction, "leader changed");
    let caught_up = Local { caught_up_ms: NOW_MS, ..behind };
    assert!(copy.plan(&caught_up, &response(0, 100, &after_gap)).is_ok());
    assert_eq!(copy.refreshed_position(&caught_up).map(|it| it.empty_epoch), Some(None));
}

#[test]
fn a_leader_that_has_caught_up_refreshes_the_position() {
    let position = Position { complete_ms: NOW_MS - RETENTION_MS, ..current_position() };
    let behind = local(compacted_log(), &position);
    let caught_up = Local { caught_up_ms: NOW_MS, ..behind };
    assert_eq!(copying().refreshed_position(&behind), None);
    assert_eq!(copying().refreshed_position(&caught_up), Some(Position { version: 2, ..current_position() }));
    assert_eq!(copying().refreshed_position(&Local { log: log_to(10), ..caught_up }), None);
    assert!(copying().plan(&caught_up, &response(0, 100, &batch(11..13))).is_ok());
}

#[test]
fn a_transaction_that_the_source_has_ended_must_have_a_marker() {
    let log = MirroredLog { first_open_offset: Some(4), ..log_to(10) };
    let position = current_position();
    let check = |start: i64, stable_end: i64, end: i64| {
        copying().find_missing_markers(&local(log, &position), &Fetched { start, stable_end, end, records: &[] }, true)
    };
    assert_eq!(check(0, 4, 10), Ok(None));
    assert_eq!(check(6, 6, 10), Ok(None), "the source has deleted the first records of the transaction");
    assert_eq!(check(0, 20, 20), Ok(None), "the marker may follow");
    assert_stops(check(0, 10, 10), StopReason::MissedCompaction, "transaction at offset 4");
}

#[test]
fn a_marker_that_corelog_has_never_had_was_a_commit_marker() {
    let position = current_position();
    let check = |behind_ms: i64, is_corelog: bool| {
        let local = local(MirroredLog { first_open_offset: Some(4), ..compacted_log() }, &position);
        let position = Position { complete_ms: local.now_ms - behind_ms, ..position.clone() };
        let local = Local { position: &position, caught_up_ms: 0, ..local };
        copying().find_missing_markers(&local, &Fetched { start: 0, stable_end: 8, end: 10, records: &[] }, is_corelog)
    };
    assert_eq!(check(0, true), Ok(Some(8)));
    assert_stops(check(RETENTION_MS, true), StopReason::MissedCompaction, "no longer has its marker");
    assert_stops(check(0, false), StopReason::MissedCompaction, "no longer has its marker");
}
