use super::AcquireMode::{BatchOptimized, RecordLimit};
use super::*;

const CONFIG: SharePartitionConfig = SharePartitionConfig {
    max_deliveries: 3,
    max_in_flight: 100,
    lock_ms: 1000,
    may_renew: true,
    may_grow: true,
    has_dead_letter_queue: false,
};

fn span(first: i64, last: i64) -> Span {
    Span { first, last }
}

fn spans(of: &[(i64, i64)]) -> Vec<Span> {
    of.iter().map(|(first, last)| span(*first, *last)).collect()
}

fn new() -> SharePartition {
    SharePartition::load(1, 0, &[])
}

/// Acquires from `batches` as if they had been read at `next_fetch_offset`.
fn acquire_as(
    state: &mut SharePartition,
    now_ms: u64,
    member: &str,
    batches: &[(i64, i64)],
    max_records: i64,
) -> Vec<(i64, i64, i16)> {
    let (offset, batches) = (state.next_fetch_offset(), spans(batches));
    let fetched = FetchedBatches {
        offset,
        batches: &batches,
        hidden: &[],
        max_records,
        mode: BatchOptimized,
        batch_size: 100,
        connection: 7,
    };
    let acquired = state.acquire(now_ms, member, &CONFIG, &fetched);
    acquired.iter().map(|run| (run.span.first, run.span.last, run.deliveries)).collect()
}

fn acquire(state: &mut SharePartition, batches: &[(i64, i64)]) -> Vec<(i64, i64, i16)> {
    acquire_as(state, 0, "m", batches, 1000)
}

fn acknowledgement(first: i64, last: i64, kinds: &[i8]) -> Acknowledgement {
    Acknowledgement { span: span(first, last), kinds: kinds.to_vec() }
}

fn try_acknowledge(
    state: &mut SharePartition,
    member: &str,
    acknowledgements: &[Acknowledgement],
) -> Result<Option<StateWrite>, ErrorCode> {
    state.acknowledge(0, member, 7, &CONFIG, acknowledgements).map_err(|api_error| api_error.0)
}

/// Returns a write's batches as (first offset, last offset, state, delivery count).
fn batches(write: &StateWrite) -> Vec<(i64, i64, i8, i16)> {
    let batch = |batch: &write_share_group_state::StateBatch| {
        (batch.first_offset, batch.last_offset, batch.delivery_state, batch.delivery_count)
    };
    write.batches.iter().map(batch).collect()
}

/// Acknowledges a range and completes the write.
fn acknowledge(state: &mut SharePartition, first: i64, last: i64, kinds: &[i8]) -> Vec<(i64, i64, i8, i16)> {
    let write = try_acknowledge(state, "m", &[acknowledgement(first, last, kinds)]);
    let write = write.expect("the member owns the records").expect("the acknowledgement produces a write");
    state.on_write_succeeded(write.number);
    batches(&write)
}

#[test]
fn start_offset_advances_after_durable_accept() {
    let mut state = new();
    assert_eq!(acquire(&mut state, &[(0, 4), (5, 9)]), [(0, 9, 1)]);
    assert_eq!((state.next_fetch_offset(), state.start), (10, 0));
    let write = try_acknowledge(&mut state, "m", &[acknowledgement(0, 9, &[1])])
        .expect("the member owns the records")
        .expect("the acknowledgement produces a write");
    assert_eq!((batches(&write), write.start_offset, write.state_epoch), (vec![(0, 9, 2, 1)], 0, 1));
    assert_eq!(state.start, 0, "the start offset waits for the write");
    assert!(!state.is_idle());
    let again = try_acknowledge(&mut state, "m", &[acknowledgement(0, 9, &[1])]);
    assert_eq!(again, Err(ErrorCode::InvalidRecordState), "records with a write in progress cannot be acknowledged");
    state.on_write_succeeded(write.number);
    assert_eq!((state.start, state.next_fetch_offset()), (10, 10));
    assert!(state.is_idle());
    assert_eq!(
        try_acknowledge(&mut state, "m", &[acknowledgement(0, 9, &[1])]),
        Ok(None),
        "acknowledgements below the start offset are ignored"
    );
}

#[test]
fn failed_write_rolls_back() {
    let mut state = new();
    acquire(&mut state, &[(0, 9)]);
    let write = try_acknowledge(&mut state, "m", &[acknowledgement(2, 5, &[1, 2, 3, 0])])
        .expect("the member owns the records")
        .expect("the acknowledgement produces a write");
    assert_eq!(batches(&write), [(2, 2, 2, 1), (3, 3, 0, 1), (4, 4, 4, 1), (5, 5, 4, 1)]);
    state.on_write_failed(write.number);
    assert_eq!((state.start, state.next_fetch_offset()), (0, 10));
    assert_eq!(
        acknowledge(&mut state, 0, 9, &[1]),
        [(0, 1, 2, 1), (2, 2, 2, 1), (3, 3, 2, 1), (4, 4, 2, 1), (5, 5, 2, 1), (6, 9, 2, 1)]
    );
    assert_eq!(state.start, 10);
}

#[test]
fn released_records_are_redelivered_then_archived() {
    let mut state = new();
    acquire(&mut state, &[(0, 4)]);
    acknowledge(&mut state, 1, 2, &[2]);
    assert_eq!(state.next_fetch_offset(), 1);
    assert_eq!(acquire_as(&mut state, 0, "n", &[(0, 4)], 1000), [(1, 1, 2), (2, 2, 2)]);
    let not_owner = try_acknowledge(&mut state, "m", &[acknowledgement(0, 4, &[1])]);
    assert_eq!(not_owner, Err(ErrorCode::InvalidRecordState));
    let release = |state: &mut SharePartition, kind| {
        let write = try_acknowledge(state, "n", &[acknowledgement(1, 2, &[kind])])
            .expect("the member owns the records")
            .expect("the acknowledgement produces a write");
        state.on_write_succeeded(write.number);
        batches(&write)
    };
    assert_eq!(release(&mut state, 2), [(1, 2, 0, 2)]);
    assert_eq!(acquire_as(&mut state, 0, "n", &[(0, 4)], 1000), [(1, 1, 3), (2, 2, 3)]);
    assert_eq!(release(&mut state, 2), [(1, 2, 4, 3)], "the records are archived after the third delivery");
    assert_eq!(state.next_fetch_offset(), 5);
    acknowledge(&mut state, 0, 0, &[1]);
    assert_eq!(state.start, 3);
}

#[test]
fn lock_expiry_counts_delivery_but_leaving_does_not() {
    let mut state = new();
    acquire_as(&mut state, 0, "m", &[(0, 4)], 1000);
    acquire_as(&mut state, 500, "n", &[(5, 9)], 1000);
    assert_eq!(state.next_deadline_ms(), Some(1000));
    assert_eq!(state.expire(999, &CONFIG), None);
    let expired = state.expire(1000, &CONFIG).expect("the first lock has expired");
    assert_eq!(batches(&expired), [(0, 4, 0, 1)]);
    assert_eq!(state.next_fetch_offset(), 10, "redelivery waits for the write");
    assert_eq!(state.next_deadline_ms(), Some(1500));
    state.on_write_failed(expired.number);
    assert_eq!(state.next_fetch_offset(), 0, "expired records become available even if the write fails");
    let left = state.release("n", None, &CONFIG).expect("the member had acquired records");
    assert_eq!(batches(&left), [(5, 9, 0, 0)]);
    state.on_write_succeeded(left.number);
    assert_eq!(state.release("n", None, &CONFIG), None);
    assert_eq!(acquire(&mut state, &[(0, 9)]), [(0, 4, 2), (5, 9, 1)]);
}

#[test]
fn invalid_acknowledgements_change_nothing() {
    let mut state = new();
    let rejected = |state: &mut SharePartition, first, last, kinds: &[i8]| {
        try_acknowledge(state, "m", &[acknowledgement(first, last, kinds)])
            .expect_err("the acknowledgement is rejected")
    };
    assert_eq!(rejected(&mut state, 0, 3, &[1]), ErrorCode::InvalidRecordState);
    acquire(&mut state, &[(2, 5)]);
    assert_eq!(state.start, 2);
    assert_eq!(rejected(&mut state, 2, 6, &[1]), ErrorCode::InvalidRequest);
    assert_eq!(rejected(&mut state, 6, 7, &[1]), ErrorCode::InvalidRequest);
    assert_eq!(rejected(&mut state, 2, 5, &[5]), ErrorCode::InvalidRequest);
    assert_eq!(rejected(&mut state, 2, 5, &[]), ErrorCode::InvalidRequest);
    // The first range is valid and the second is not, so neither is applied.
    let half = [acknowledgement(2, 3, &[1]), acknowledgement(4, 9, &[1])];
    assert_eq!(try_acknowledge(&mut state, "m", &half), Err(ErrorCode::InvalidRequest));
    let twice = [acknowledgement(2, 3, &[1]), acknowledgement(3, 4, &[1])];
    assert_eq!(try_acknowledge(&mut state, "m", &twice), Err(ErrorCode::InvalidRecordState));
    assert_eq!(acknowledge(&mut state, 2, 5, &[1]), [(2, 5, 2, 1)]);
}

#[test]
fn acquisition_aligns_to_batch_boundaries() {
    let mut state = new();
    let log = spans(&[(0, 4), (5, 9), (10, 14), (15, 19)]);
    let fetched = FetchedBatches {
        offset: 0,
        batches: &log,
        hidden: &[],
        max_records: 7,
        mode: BatchOptimized,
        batch_size: 5,
        connection: 7,
    };
    let acquired = state.acquire(0, "m", &CONFIG, &fetched);
    let got: Vec<_> = acquired.iter().map(|run| run.span).collect();
    assert_eq!(got, spans(&[(0, 4), (5, 9)]));
    assert_eq!(state.next_fetch_offset(), 10);
    let fetched = FetchedBatches {
        offset: 10,
        batches: &log[2..],
        hidden: &[],
        max_records: 100,
        mode: BatchOptimized,
        batch_size: 100,
        connection: 7,
    };
    assert_eq!(state.acquire(0, "m", &CONFIG, &fetched).len(), 1);
    let fetched = FetchedBatches { max_records: 0, ..fetched };
    assert_eq!(state.acquire(0, "m", &CONFIG, &fetched), []);
}

#[test]
fn in_flight_limit_allows_redelivery() {
    let mut state = new();
    acquire(&mut state, &[(0, 99)]);
    assert!(!state.can_acquire(&CONFIG));
    acknowledge(&mut state, 50, 50, &[2]);
    assert!(state.can_acquire(&CONFIG));
    assert_eq!(acquire(&mut state, &[(0, 99)]), [(50, 50, 2)]);
    assert!(!state.can_acquire(&CONFIG));
    acknowledge(&mut state, 0, 0, &[1]);
    assert!(state.can_acquire(&CONFIG), "advancing the start offset frees in-flight capacity");
}

#[test]
fn load_restores_state_and_gaps() {
    let batch = |first_offset, last_offset, delivery_state, delivery_count| read_share_group_state::StateBatch {
        first_offset,
        last_offset,
        delivery_state,
        delivery_count,
    };
    let recorded = [batch(15, 19, 0, 1), batch(5, 9, 2, 1), batch(10, 12, 4, 3)];
    let mut state = SharePartition::load(7, 0, &recorded);
    assert_eq!((state.start, state.next_fetch_offset(), state.state_epoch), (0, 0, 7));
    // Offsets 0 to 4, 13 and 14 were acquired when the broker stopped.
    assert_eq!(acquire(&mut state, &[(0, 9), (10, 19), (20, 24)]), [(0, 4, 1), (13, 14, 1), (15, 19, 2), (20, 24, 1)]);
    acknowledge(&mut state, 0, 4, &[1]);
    assert_eq!(state.start, 13);
    let done = SharePartition::load(1, 0, &[batch(0, 9, 2, 1)]);
    assert_eq!((done.start, done.next_fetch_offset()), (10, 10));
}

#[test]
fn offsets_missing_from_log_are_skipped() {
    let recorded =
        read_share_group_state::StateBatch { first_offset: 5, last_offset: 9, delivery_state: 0, delivery_count: 1 };
    let mut state = SharePartition::load(1, 0, &[recorded]);
    // The log no longer has offsets 0 to 7.
    assert_eq!(acquire(&mut state, &[(8, 11)]), [(8, 8, 2), (9, 9, 2), (10, 11, 1)]);
    assert_eq!(state.start, 8);
}

#[test]
fn advancing_log_start_drops_earlier_state() {
    let mut state = new();
    acquire(&mut state, &[(0, 9)]);
    state.log_start_moved(4, &CONFIG);
    assert_eq!((state.start, state.next_fetch_offset()), (4, 10));
    assert_eq!(acknowledge(&mut state, 0, 9, &[1]), [(4, 9, 2, 1)]);
    state.log_start_moved(20, &CONFIG);
    assert_eq!((state.start, state.next_fetch_offset()), (20, 20));
}

#[test]
fn aborted_records_are_archived() {
    let mut state = new();
    let log = spans(&[(0, 4), (5, 9), (10, 10), (11, 14)]);
    let aborted = spans(&[(0, 4), (5, 9)]);
    let fetched = FetchedBatches {
        offset: 0,
        batches: &log,
        hidden: &aborted[1..],
        max_records: 100,
        mode: BatchOptimized,
        batch_size: 100,
        connection: 7,
    };
    let acquired = state.acquire(0, "m", &CONFIG, &fetched);
    let got: Vec<_> = acquired.iter().map(|run| run.span).collect();
    assert_eq!(got, spans(&[(0, 4), (10, 14)]));
    acknowledge(&mut state, 0, 4, &[1]);
    assert_eq!(state.start, 10);
    let mut state = new();
    let fetched = FetchedBatches { batches: &log[..2], hidden: &aborted, ..fetched };
    assert_eq!(state.acquire(0, "m", &CONFIG, &fetched), []);
    assert_eq!(state.start, 10, "aborted records need no acknowledgement");
}

/// Under random operations, a record has at most one owner and an accepted record is never redelivered.
#[test]
fn record_never_has_two_owners() {
    let mut bits = 11u64;
    let mut random = |below: i64| {
        bits = bits.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        ((bits >> 33) % below as u64) as i64
    };
    let log: Vec<Span> = (0..60).map(|at| span(at * 5, at * 5 + 4)).collect();
    for _ in 0..200 {
        let mut state = new();
        let mut held: BTreeMap<i64, String> = BTreeMap::new();
        let mut done = std::collections::BTreeSet::new();
        let mut pending: Vec<StateWrite> = Vec::new();
        let mut now_ms = 0;
        for _ in 0..150 {
            let member = ["a", "b", "c"][random(3) as usize];
            match random(6) {
                0 | 1 => {
                    let offset = state.next_fetch_offset();
                    let from = log.partition_point(|batch| batch.last < offset);
                    let batches = &log[from.min(log.len())..(from + 1 + random(4) as usize).min(log.len())];
                    let fetched = FetchedBatches {
                        offset,
                        batches,
                        hidden: &[],
                        max_records: 1 + random(12),
                        mode: [BatchOptimized, RecordLimit][random(2) as usize],
                        batch_size: 1 + random(8),
                        connection: 7,
                    };
                    for run in state.acquire(now_ms, member, &CONFIG, &fetched) {
                        assert!(run.deliveries <= CONFIG.max_deliveries);
                        for at in run.span.first..=run.span.last {
                            assert_eq!(held.insert(at, member.to_owned()), None, "offset {at} is already acquired");
                            assert!(!done.contains(&at), "offset {at} was already acknowledged or archived");
                        }
                    }
                }
                2 | 3 => {
                    let owned: Vec<i64> =
                        held.iter().filter(|(_, owner)| *owner == member).map(|(at, _)| *at).take(7).collect();
                    let kind = 1 + random(3) as i8;
                    let acknowledgements: Vec<_> = owned.iter().map(|at| acknowledgement(*at, *at, &[kind])).collect();
                    if let Ok(Some(write)) = try_acknowledge(&mut state, member, &acknowledgements) {
                        owned.iter().for_each(|at| drop(held.remove(at)));
                        pending.push(write);
                    }
                }
                4 => {
                    now_ms += random(700) as u64;
                    if let Some(write) = state.expire(now_ms, &CONFIG) {
                        for batch in &write.batches {
                            (batch.first_offset..=batch.last_offset).for_each(|at| drop(held.remove(&at)));
                        }
                        pending.push(write);
                    }
                }
                _ if !pending.is_empty() => {
                    let write = pending.remove(random(pending.len() as i64) as usize);
                    for batch in write.batches.iter().filter(|batch| batch.delivery_state != 0) {
                        done.extend(batch.first_offset..=batch.last_offset);
                    }
                    let start = state.start;
                    state.on_write_succeeded(write.number);
                    assert!(state.start >= start);
                    assert!(!pending.is_empty() || state.progress() == done.len() as i64, "progress counts each once");
                    assert!(
                        (start..state.start).all(|at| done.contains(&at)),
                        "the start offset passes only completed records"
                    );
                }
                _ => {}
            }
        }
    }
}

#[test]
fn acquisition_stops_at_in_flight_limit() {
    let mut state = new();
    let log: Vec<(i64, i64)> = (0..50).map(|batch| (batch * 10, batch * 10 + 9)).collect();
    assert_eq!(acquire(&mut state, &log), [(0, 99, 1)], "100 records may be in flight");
    assert!(!state.can_acquire(&CONFIG));
    acknowledge(&mut state, 0, 39, &[1]);
    assert_eq!(acquire(&mut state, &log[10..]), [(100, 139, 1)]);
}

#[test]
fn release_by_connection_keeps_other_locks() {
    let mut state = new();
    let acquire_on = |state: &mut SharePartition, first, connection| {
        let batches = spans(&[(first, first + 4)]);
        let fetched = FetchedBatches {
            offset: first,
            batches: &batches,
            hidden: &[],
            max_records: 5,
            mode: BatchOptimized,
            batch_size: 5,
            connection,
        };
        assert_eq!(state.acquire(0, "m", &CONFIG, &fetched).len(), 1);
    };
    acquire_on(&mut state, 0, 1);
    acquire_on(&mut state, 5, 2);
    let freed = state.release("m", Some(1), &CONFIG).expect("the member acquired records on connection 1");
    assert_eq!(freed.batches.iter().map(|batch| (batch.first_offset, batch.last_offset)).collect::<Vec<_>>(), [(0, 4)]);
}

fn acquire_exactly(
    state: &mut SharePartition,
    log: &[(i64, i64)],
    hidden: &[(i64, i64)],
    max_records: i64,
) -> Vec<Span> {
    let (offset, batches, hidden) = (state.next_fetch_offset(), &spans(log), &spans(hidden));
    let fetched =
        FetchedBatches { offset, batches, hidden, max_records, mode: RecordLimit, batch_size: 1, connection: 7 };
    state.acquire(0, "m", &CONFIG, &fetched).iter().map(|run| run.span).collect()
}

#[test]
fn record_limit_splits_new_and_redelivered_batches() {
    let mut state = new();
    assert_eq!(acquire_exactly(&mut state, &[(0, 49)], &[], 5), [span(0, 4)]);
    assert_eq!(acquire_exactly(&mut state, &[(0, 49)], &[], 5), [span(5, 9)]);
    acknowledge(&mut state, 0, 4, &[2]);
    assert_eq!(acquire_exactly(&mut state, &[(0, 49)], &[], 2), spans(&[(0, 0), (1, 1)]));
    assert_eq!(acquire_exactly(&mut state, &[(0, 49)], &[], 5), spans(&[(2, 2), (3, 3), (4, 4), (10, 11)]));
    assert_eq!(acquire_exactly(&mut state, &[(0, 49), (50, 199)], &[], 500), [span(12, 99)], "100 may be in flight");
}

#[test]
fn record_limit_does_not_count_hidden_records() {
    let (mut state, log) = (new(), [(0, 1), (2, 40), (41, 41), (42, 49)]);
    assert_eq!(acquire_exactly(&mut state, &log, &log[1..3], 3), spans(&[(0, 1), (42, 42)]));
}

#[test]
fn renewal_moves_only_the_deadline_of_its_records() {
    let mut state = new();
    acquire(&mut state, &[(0, 9)]);
    let renew = |state: &mut SharePartition, member, config, kinds: &[i8]| {
        state.acknowledge(600, member, 8, config, &[acknowledgement(0, 1, kinds)])
    };
    assert_eq!(renew(&mut state, "n", &CONFIG, &[RENEW]), Err(NOT_OWNER));
    let disabled = SharePartitionConfig { may_renew: false, ..CONFIG };
    assert_eq!(renew(&mut state, "m", &disabled, &[1, RENEW]), Err(RENEWAL_DISABLED));
    assert_eq!(renew(&mut state, "m", &CONFIG, &[RENEW]), Ok(None), "a renewal is not persisted");
    assert_eq!(state.expire(1000, &CONFIG).map(|write| batches(&write)), Some(vec![(2, 9, 0, 1)]));
    assert_eq!(state.release("m", Some(7), &CONFIG), None, "the lock has moved to the connection that renewed it");
    assert_eq!(state.expire(1599, &CONFIG), None);
    assert_eq!(state.expire(1600, &CONFIG).map(|write| batches(&write)), Some(vec![(0, 1, 0, 1)]));
    assert_eq!(renew(&mut state, "m", &CONFIG, &[RENEW]), Err(NOT_ACQUIRED));
}

#[test]
fn progress_without_acknowledgements_is_reported_once() {
    let mut state = new();
    assert_eq!(state.report_progress(), None);
    acquire(&mut state, &[(0, 4)]);
    acknowledge(&mut state, 0, 4, &[1]);
    assert_eq!(state.report_progress(), None, "the acknowledgement has reported its records");
    assert_eq!(acquire_exactly(&mut state, &[(5, 5)], &[(5, 5)], 1), []);
    let write = state.report_progress().expect("the marker is complete");
    assert_eq!((write.start_offset, write.completed, write.batches.len()), (6, 0, 0));
    assert_eq!(state.report_progress(), None);
    state.on_write_failed(write.number);
    assert!(state.report_progress().is_some(), "a failed report is repeated");
}

#[test]
fn ranges_do_not_multiply_while_memory_is_exhausted() {
    let mut state = new();
    acquire(&mut state, &[(0, 49)]);
    let config = SharePartitionConfig { may_grow: false, ..CONFIG };
    let mut acknowledge = |kinds: &[i8]| state.acknowledge(0, "m", 7, &config, &[acknowledgement(0, 39, kinds)]).err();
    assert_eq!(acknowledge(&[1, 2].repeat(20)), Some(TOO_MANY_ENTRIES));
    assert_eq!(acknowledge(&[1]), None);
}

#[test]
fn a_record_that_needs_a_dead_letter_outlasts_its_deletion() {
    let config = SharePartitionConfig { has_dead_letter_queue: true, ..CONFIG };
    let mut state = new();
    acquire_as(&mut state, 0, "a", &[(0, 3)], 10);
    state.log_start_moved(10, &config);
    assert_eq!(state.next_fetch_offset(), 10);
    let acknowledgement = Acknowledgement { span: span(0, 3), kinds: vec![1, 3, 3, 0] };
    let write = state.acknowledge(0, "a", 0, &config, &[acknowledgement]).unwrap().unwrap();
    assert!(!state.has_dead_letters(), "the rejection may still be rolled back");
    state.on_write_succeeded(write.number);
    state.log_start_moved(20, &config);
    let due = DeadLetters { span: span(1, 2), deliveries: 1, cause: DeadLetterCause::Rejected };
    assert_eq!((Vec::from_iter(state.dead_letters(&config)), state.start, state.is_idle()), (vec![due], 1, false));
    for (offset, start) in [(1, 2), (2, 20)] {
        let write = state.archive(&[span(offset, offset)], &config).unwrap();
        state.on_write_failed(write.number);
        assert_eq!(state.start, start);
    }
}
