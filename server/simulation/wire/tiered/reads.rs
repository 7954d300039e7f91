//! A consumer gets its evicted records however seldom it fetches (TS19).

use engine_runtime::io::Instant;
use engine_runtime::io::sim::store::{StoreMethod, StoreMode};
use wire::protocol::ErrorCode;
use wire::protocol::messages::fetch::FetchRequest;

use super::{EVICTED, Fetched, Tiered, fetch_request, secs};

/// Returns a broker with three evicted records in the topic `old`, and a local one in the topic `live`.
fn old_and_live() -> Tiered {
    let tiered = Tiered::new();
    tiered.create("old", 1, EVICTED);
    tiered.create("live", 1, &[]);
    tiered.produce("old", 0, &[1, 2, 3], 10);
    tiered.produce("live", 0, &[1], 10);
    tiered.await_eviction("old", 3);
    tiered
}

fn both() -> FetchRequest<'static> {
    fetch_request(&[("live", 0, 0), ("old", 0, 0)])
}

#[test]
fn a_fetch_with_local_records_also_returns_evicted_ones() {
    for isolation_level in [0, 1] {
        let (fetched, _) = old_and_live().fetch(FetchRequest { isolation_level, ..both() });
        assert_eq!(fetched, [Fetched { error: 0, end: Some(1) }, Fetched { error: 0, end: Some(3) }]);
    }
}

#[test]
fn a_slow_consumer_advances_although_the_store_is_slower_than_its_fetch() {
    for interval in [15, 90] {
        let tiered = old_and_live();
        tiered.store.set_mode(StoreMode::Slow(secs(1)));
        assert_eq!(tiered.fetch(both()).0[1].end, None);
        tiered.broker.run_for(secs(interval));
        assert_eq!(tiered.fetch(both()).0[1].end, Some(3), "after {interval} s");
    }
}

/// Retention deletes objects while their loads wait for memory, so a healthy store often reports a missing object.
#[test]
fn a_missing_object_of_another_topic_does_not_starve_a_slow_consumer() {
    let tiered = old_and_live();
    let other = tiered.create("other", 1, EVICTED).to_string();
    tiered.produce("other", 0, &[1], 10);
    tiered.await_eviction("other", 1);
    let is_removed = |name: &str| name.contains(&other) && name.contains(".log.");
    tiered.store.with_objects(Instant::default(), |all| all.retain(|name, _| !is_removed(name)));
    tiered.store.set_mode(StoreMode::Slow(secs(1)));
    assert_eq!(tiered.fetch(both()).0[1].end, None);
    // The block expires unread, and the last load before the consumer's return fails.
    tiered.broker.run_for(secs(90));
    assert_eq!(tiered.fetch(fetch_request(&[("other", 0, 0)])).0[0].end, None);
    tiered.broker.run_for(secs(20));
    assert_eq!(tiered.fetch(both()).0[1].end, Some(3));
}

#[test]
fn a_flipped_bit_in_an_object_costs_one_batch() {
    let tiered = Tiered::new();
    tiered.create("old", 1, &[]);
    (0..7).for_each(|_| tiered.produce("old", 0, &[1], 1_000));
    EVICTED.iter().for_each(|(name, value)| tiered.configure("old", name, value));
    tiered.await_eviction("old", 7);
    tiered.store.with_objects(Instant::default(), |all| {
        let (_, object) = all.iter_mut().find(|(name, _)| name.contains(".log.")).expect("the records are uploaded");
        let mut bytes = object.to_vec();
        let batch_bytes = bytes.len() / 7;
        [2, 4].into_iter().for_each(|offset| bytes[offset * batch_bytes + 500] ^= 1);
        *object = bytes.into();
    });
    let end_from = |offset| tiered.fetch(fetch_request(&[("old", 0, offset)])).0[0].end;
    let expected = [Some(2), Some(2), None, Some(4), None, Some(7), Some(7)];
    assert_eq!([0, 1, 2, 3, 4, 5, 6].map(end_from), expected);
    assert_eq!([5, 0, 3].map(end_from), [Some(7), Some(2), Some(4)]);
}

#[test]
fn evicted_records_do_not_wait_for_min_bytes() {
    let request = FetchRequest { min_bytes: 1 << 20, max_wait_ms: 20_000, ..fetch_request(&[("old", 0, 0)]) };
    let (fetched, time) = old_and_live().fetch(request);
    assert!(fetched[0].end == Some(3) && time < secs(1), "{fetched:?} after {time:?}");
}

#[test]
fn a_slow_consumer_gets_more_partitions_than_the_cache_holds() {
    const PARTITIONS: i32 = 12;
    let tiered = Tiered::with_memory(64 << 20);
    tiered.create("old", PARTITIONS, EVICTED);
    tiered.create("live", 1, &[]);
    tiered.produce("live", 0, &[1], 10);
    (0..PARTITIONS).for_each(|partition| tiered.produce("old", partition, &[1], 800_000));
    tiered.await_eviction("old", 1);
    let mut positions: Vec<_> = (0..PARTITIONS).map(|partition| ("old", partition, 0)).collect();
    while !positions.is_empty() {
        let (fetched, _) = tiered.fetch(fetch_request(&[&positions[..], &[("live", 0, 0)]].concat()));
        let before = positions.len();
        let mut results = fetched.iter();
        positions.retain(|_| results.next().is_some_and(|it| it.end.is_none()));
        assert!(positions.len() < before, "no partition has advanced: {fetched:?}");
        tiered.broker.run_for(secs(8));
    }
}

#[test]
fn the_partitions_of_a_slow_consumer_take_turns_in_a_full_cache() {
    const PARTITIONS: i32 = 8;
    const FETCHES: i64 = 24;
    /// With so little memory, the four partitions of a shard share one block. Priority begins after two wasted loads.
    const MAX_EMPTY_FETCHES: u32 = 5;
    let tiered = Tiered::with_memory(256 << 10);
    tiered.create("old", PARTITIONS, EVICTED);
    for partition in 0..PARTITIONS {
        (0..FETCHES).for_each(|_| tiered.produce("old", partition, &[1], 4_000));
    }
    tiered.await_eviction("old", FETCHES);
    let mut positions: Vec<_> = (0..PARTITIONS).map(|partition| ("old", partition, 0)).collect();
    let mut empty_fetches = [0; PARTITIONS as usize];
    for _ in 0..FETCHES {
        let mut request = fetch_request(&positions);
        // Each partition returns one batch, and the response has space for all of them.
        request.topics.iter_mut().for_each(|topic| topic.partitions[0].partition_max_bytes = 6_000);
        let (fetched, _) = tiered.fetch(request);
        for (((.., offset), count), result) in positions.iter_mut().zip(&mut empty_fetches).zip(fetched) {
            *offset = result.end.unwrap_or(*offset);
            *count = if result.end.is_some() { 0 } else { *count + 1 };
        }
        assert!(empty_fetches.iter().all(|count| *count <= MAX_EMPTY_FETCHES), "{empty_fetches:?} at {positions:?}");
        tiered.broker.run_for(secs(8));
    }
}

#[test]
pub(crate) fn a_fetch_does_not_evict_the_block_that_it_is_about_to_read() {
    const PARTITIONS: i32 = 8;
    const BATCHES: i64 = 4;
    // The cache of a shard holds only one block.
    let tiered = Tiered::with_memory(256 << 10);
    tiered.create("old", PARTITIONS, EVICTED);
    for partition in 0..PARTITIONS {
        (0..BATCHES).for_each(|_| tiered.produce("old", partition, &[1], 4_000));
    }
    tiered.await_eviction("old", BATCHES);
    let mut one_batch = fetch_request(&[("old", 0, 0)]);
    one_batch.topics[0].partitions[0].partition_max_bytes = 6_000;
    assert_eq!(tiered.fetch(one_batch).0[0].end, Some(1));
    // The rest of the block stays cached, but becomes idle and therefore evictable.
    tiered.broker.run_for(secs(8));
    let positions = Vec::from_iter((0..PARTITIONS).map(|partition| ("old", partition, i64::from(partition == 0))));
    let (fetched, _) = tiered.fetch(fetch_request(&positions));
    assert!(fetched[0].end.is_some(), "the fetch has evicted its own block: {fetched:?}");
}

#[test]
fn a_hung_store_hardly_delays_the_local_partitions_of_a_fetch() {
    let tiered = old_and_live();
    tiered.store.set_mode(StoreMode::Hung);
    let mut total = secs(0);
    for _ in 0..40 {
        let (fetched, time) = tiered.fetch(both());
        assert_eq!(fetched[0].end, Some(1));
        total += time;
        tiered.broker.run_for(secs(1));
    }
    assert!(total < secs(2), "{total:?}");
}

#[test]
fn a_slow_consumer_learns_that_the_store_refuses_its_records() {
    let tiered = old_and_live();
    tiered.refuse(StoreMethod::Get, ".log.");
    let has_failed = (0..4).any(|_| {
        tiered.broker.run_for(secs(20));
        tiered.fetch(both()).0[1].error == ErrorCode::KafkaStorageError.code()
    });
    assert!(has_failed);
    tiered.store.set_refusal(None);
    tiered.broker.run_for(secs(20));
    assert_eq!(tiered.fetch(both()).0[1], Fetched { error: 0, end: Some(3) });
}

/// Returns a broker whose store has refused the records of `old` for so long that a fetch gets an error.
fn after_long_outage() -> Tiered {
    let tiered = old_and_live();
    tiered.refuse(StoreMethod::Get, ".log.");
    // An object counts as lost after eight failed loads.
    for _ in 0..10 {
        tiered.fetch(both());
        tiered.broker.run_for(secs(20));
    }
    assert_eq!(tiered.fetch(both()).0[1].error, ErrorCode::KafkaStorageError.code());
    tiered.store.set_refusal(None);
    tiered.broker.run_for(secs(20));
    tiered
}

/// TS22: the load succeeds after its fetch has returned, so no read ends the series of failures.
#[test]
pub(crate) fn an_outage_is_forgotten_after_a_successful_load() {
    let tiered = after_long_outage();
    tiered.store.set_mode(StoreMode::Slow(secs(1)));
    assert_eq!(tiered.fetch(both()).0[1].end, None);
    // The block expires unread.
    tiered.broker.run_for(secs(90));
    tiered.store.set_mode(StoreMode::Healthy);
    tiered.refuse(StoreMethod::Get, ".log.");
    assert_eq!(tiered.fetch(both()).0[1], Fetched { error: 0, end: None }, "the old outage still counts");
}

/// TS22: a single response can be wrong, so one miss does not prove that an object is lost.
#[test]
pub(crate) fn one_miss_after_an_outage_is_no_lost_object() {
    let tiered = after_long_outage();
    tiered.store.with_objects(Instant::default(), |all| all.retain(|name, _| !name.contains(".log.")));
    assert_eq!(tiered.fetch(both()).0[1], Fetched { error: 0, end: None }, "one miss counts as a loss");
}
