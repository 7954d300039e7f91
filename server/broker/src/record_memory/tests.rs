//! Tests of the memory for fetched records.

use engine_runtime::limits::MIN_MEMORY_PER_CORE;
use futures_lite::future;

use super::*;

const START: Instant = Instant(0);
const BATCH: ReadLimit = ReadLimit { max_bytes: MIN_READ_BYTES, min_one_batch: true };

/// Returns the pace of a consumer with a backlog that took `bytes` within `time`.
fn pace(bytes: usize, time: Duration) -> ConsumerPace {
    let pace = ConsumerPace::default();
    pace.on_records(START, bytes, true);
    pace.on_fetch(START + time, false);
    pace
}

fn prompt() -> ConsumerPace {
    pace(MIN_READ_BYTES, Duration::from_millis(1))
}

/// Reserves all of `class` but `spare` bytes.
fn fill(budget: &MemoryBudget, class: Class, spare: usize) -> Reservation {
    budget.try_reserve(class, budget.limit(class) - spare).expect("the class is unused")
}

fn waited(memory: &mut RecordMemory<'_>) -> bool {
    future::block_on(future::poll_once(memory.wait_in_queue(START))).is_some()
}

#[test]
fn many_readers_respect_the_limits_and_take_turns() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let paces = [(); 100].map(|()| prompt());
    let mut readers: Vec<_> = paces.iter().map(|pace| RecordMemory::new(&budget, pace)).collect();
    let given: usize = readers.iter_mut().map(|reader| reader.reserve_read(50 << 20, 1, START).max_bytes).sum();
    assert_eq!(given, budget.limit(Class::Responses) + budget.limit(Class::ResponsesSlow));
    // One waiting reader may exceed the limit. The next may do so once that reader's response is written.
    assert!(readers[99].has_shortfall() && waited(&mut readers[99]));
    assert!(!waited(&mut readers[98]));
    assert_eq!(readers[99].reserve_read(50 << 20, 1, START), BATCH);
    assert!(readers[99].settle(3 << 20), "the reader whose turn it is may hold one large batch");
    assert!(budget.exceeded().is_empty());
    readers.pop();
    assert!(waited(&mut readers[98]));
    drop(readers);
    assert_eq!(budget.total(), 0);
}

#[test]
fn crowd_of_new_consumers_starts_with_short_responses() {
    let budget = MemoryBudget::new(1 << 30);
    let first_read = |pace: &ConsumerPace| RecordMemory::new(&budget, pace).reserve_read(MIN_READ_BYTES, 1, START);
    assert_eq!(first_read(&ConsumerPace::default()), BATCH);
    let _crowd = budget.try_reserve(Class::ResponsesSlow, 2 * CROWDED_SLOW_BYTES);
    assert_eq!(first_read(&ConsumerPace::default()), ReadLimit { max_bytes: 128 << 10, ..BATCH });
    assert_eq!(first_read(&pace(100_000, Duration::from_secs(4))), ReadLimit { max_bytes: 250_000, ..BATCH });
    assert_eq!(first_read(&prompt()), BATCH);
}

#[test]
fn oversized_batch_is_dropped_until_memory_is_free() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let others = fill(&budget, Class::Responses, MIN_READ_BYTES);
    let pace = prompt();
    let mut reader = RecordMemory::new(&budget, &pace);
    assert_eq!(reader.reserve_read(MIN_READ_BYTES, 1, START), BATCH);
    assert!(!reader.settle(2 * MIN_READ_BYTES));
    assert_eq!(reader.settle_prefix(&[0, 2 * MIN_READ_BYTES]), 0);
    assert_eq!(budget.used(Class::Responses), others.bytes());
    drop(others);
    assert!(waited(&mut reader));
    assert_eq!(reader.reserve_read(MIN_READ_BYTES, 1, START).max_bytes, 2 * MIN_READ_BYTES);
    assert!(reader.settle(100) && !reader.has_shortfall());
    assert_eq!(budget.used(Class::Responses), 100);
}

#[test]
fn reader_keeps_its_reservation_while_others_wait() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let _others = [fill(&budget, Class::Responses, MIN_READ_BYTES), fill(&budget, Class::ResponsesSlow, 0)];
    let paces = [(); 3].map(|()| prompt());
    let [mut reader, mut in_turn, mut next] = paces.each_ref().map(|pace| RecordMemory::new(&budget, pace));
    assert_eq!(reader.reserve_read(3 * MIN_READ_BYTES, 1, START), BATCH);
    for waiter in [&mut in_turn, &mut next] {
        assert_eq!(waiter.reserve_read(MIN_READ_BYTES, 1, START), ReadLimit::default());
    }
    assert!(waited(&mut in_turn), "one waiting reader may exceed the limit");
    let mut waits = Box::pin(next.wait_in_queue(START));
    assert!(future::block_on(future::poll_once(&mut waits)).is_none());
    let batch = MIN_READ_BYTES / 10 * 9;
    assert!(!reader.settle(2 * batch));
    assert_eq!(reader.settle_prefix(&[0, batch, batch]), 2);
    assert!(!reader.has_shortfall());
}

#[test]
fn the_next_fetch_of_a_connection_keeps_its_place() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let _prompt = fill(&budget, Class::Responses, 0);
    let mut others = fill(&budget, Class::ResponsesSlow, 0);
    let mut overdraft = budget.empty_reservation(Class::ResponsesSlow);
    future::block_on(overdraft.grow_or_overdraw(1));
    let paces = [(); 2].map(|()| pace(MIN_READ_BYTES, Duration::from_secs(25)));
    let starved = |pace| {
        let mut memory = RecordMemory::new(&budget, pace);
        assert_eq!(memory.reserve_read(MIN_READ_BYTES, 1, START), ReadLimit::default());
        memory
    };
    assert!(!waited(&mut starved(&paces[0])), "the first fetch times out");
    let [mut earlier, mut later] = paces.each_ref().map(starved);
    let mut waits = [later.wait_in_queue(START), earlier.wait_in_queue(START)].map(Box::pin);
    let mut poll = || waits.each_mut().map(|wait| future::block_on(future::poll_once(wait)).is_some());
    assert_eq!(poll(), [false, false]);
    others.shrink_to(others.bytes() - MIN_READ_BYTES - 1);
    assert_eq!(poll(), [false, true]);
}

#[test]
fn new_connections_that_never_read_leave_memory_to_others() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let paces: Vec<_> = (0..1_000).map(|_| ConsumerPace::default()).collect();
    let mut stalled = Vec::new();
    for pace in &paces {
        let mut memory = RecordMemory::new(&budget, pace);
        let bytes = memory.reserve_read(50 << 20, 1, START).max_bytes;
        let is_kept = memory.review_read(bytes, || true, START);
        assert!(memory.settle(if is_kept { bytes } else { 0 }));
        stalled.push(memory);
    }
    assert_eq!(budget.used(Class::ResponsesSmall), 0);
    assert_eq!(RecordMemory::new(&budget, &prompt()).reserve_read(50 << 20, 1, START), BATCH);
}

#[test]
fn few_records_are_read_while_the_classes_for_large_responses_are_full() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let _others = [Class::Responses, Class::ResponsesSlow].map(|class| fill(&budget, class, 0));
    for has_backlog in [false, true] {
        let pace = ConsumerPace::default();
        let mut memory = RecordMemory::new(&budget, &pace);
        let limit = memory.reserve_read(50 << 20, 1, START);
        assert_eq!(limit, ReadLimit { max_bytes: limits::SMALL_RESPONSE, min_one_batch: false });
        assert_eq!(memory.review_read(100, || has_backlog, START), !has_backlog);
        assert_eq!(memory.has_shortfall(), has_backlog);
    }
}

#[test]
fn slow_consumers_also_get_half_of_the_class_for_prompt_ones() {
    let budget = MemoryBudget::new(128 << 20);
    let paces = [(); 30].map(|()| pace(MIN_READ_BYTES, Duration::from_secs(2)));
    let mut readers = paces.each_ref().map(|pace| RecordMemory::new(&budget, pace));
    let given: usize = readers.iter_mut().map(|reader| reader.reserve_read(MIN_READ_BYTES, 1, START).max_bytes).sum();
    assert_eq!(given, budget.limit(Class::Responses));
}

#[test]
fn a_pipelined_fetch_does_not_count_as_prompt() {
    let pace = ConsumerPace::default();
    pace.on_records(START, MIN_READ_BYTES, true);
    pace.on_fetch(START, true);
    assert_eq!(pace.prompt_bytes(), 0);
}

#[test]
fn resting_consumer_gets_the_end_of_its_log() {
    let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
    let half = budget.limit(Class::Responses) / 2;
    let _stalled = [fill(&budget, Class::ResponsesSlow, 0), fill(&budget, Class::Responses, half)];
    let took = Duration::from_micros(1_000_020);
    let now = START + took;
    for has_backlog in [false, true] {
        let pace = pace(60_000, took);
        let mut reader = RecordMemory::new(&budget, &pace);
        assert_eq!(reader.reserve_read(MIN_READ_BYTES, 1, now).max_bytes, limits::SMALL_RESPONSE);
        assert_eq!(reader.review_read(40_000, || has_backlog, now), !has_backlog);
        assert_eq!(pace.next_limited_read() > now + 20 * took, has_backlog);
    }
}

#[test]
fn small_response_that_is_taken_promptly_keeps_a_consumer_prompt() {
    for (took, is_prompt) in [(limits::PROMPT_TIME, true), (2 * limits::PROMPT_TIME, false)] {
        let pace = prompt();
        pace.on_records(START, 100, true);
        pace.on_fetch(START + took, false);
        assert_eq!(pace.is_prompt(), is_prompt);
    }
}

#[test]
fn new_share_consumer_does_not_wait_for_stalled_new_connections() {
    let budget = MemoryBudget::new(128 << 20);
    let half = budget.limit(Class::Responses) / 2;
    let _stalled = [fill(&budget, Class::ResponsesSlow, 0), fill(&budget, Class::Responses, half)];
    let pace = ConsumerPace::default();
    let acquired = RecordMemory::new(&budget, &pace).reserve_acquisition(MIN_READ_BYTES, START);
    assert_eq!(acquired, Some(limits::SMALL_RESPONSE));
}

#[test]
fn large_batch_of_a_new_consumer_moves_to_the_class_that_has_space() {
    let budget = MemoryBudget::new(128 << 20);
    let _stalled = fill(&budget, Class::ResponsesSlow, 2 * MIN_READ_BYTES);
    let pace = ConsumerPace::default();
    let mut reader = RecordMemory::new(&budget, &pace);
    assert!(reader.reserve_read(MIN_READ_BYTES, 1, START).min_one_batch && !reader.settle(5_000_000));
    assert_eq!(reader.settle_prefix(&[0, 5_000_000, 100]), 2);
    assert_eq!(budget.used(Class::Responses), 5_000_000);
}
