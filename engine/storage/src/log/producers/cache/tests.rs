use engine_runtime::io::sim::{Faults, World};
use engine_runtime::limits::MIN_MEMORY_PER_CORE;
use wire::protocol::{ErrorCode, Uuid};
use wire::record::BatchBuilder;
use wire::record::batch::BatchView;
use wire::record::control::{EndTransactionMarker, end_transaction_marker};

use super::*;
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::{IncomingBatch, ProducerStates, SequenceCheck};

const HOUR: Duration = Duration::from_secs(3600);

/// A core's producer memory, shared by several partitions.
struct Core {
    world: World,
    budget: MemoryBudget,
    memory: ProducerMemory,
    partitions: Vec<ProducerStates>,
    end: i64,
}

impl Core {
    fn new() -> Core {
        Core::with_partitions(2)
    }

    fn with_partitions(count: usize) -> Core {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let io = world.block_on(node, |io| async move { io });
        let budget = MemoryBudget::new(MIN_MEMORY_PER_CORE);
        let memory = ProducerMemory::new(io, &budget, HOUR);
        let mut partitions = Vec::from_iter((0..count).map(|_| ProducerStates::default()));
        partitions.iter_mut().for_each(|states| states.count_in(&memory, 0));
        Core { world, budget, memory, partitions, end: 0 }
    }

    fn batch(id: i64, sequence: i32, transactional: bool) -> Vec<u8> {
        let mut batch = BatchBuilder::new().producer(id, 0, sequence).transactional(transactional);
        batch.append(1000, None, Some(b"x"), &[]);
        batch.finish().to_vec()
    }

    /// Appends a single-record batch without draining it, and returns its bytes.
    fn append(&mut self, partition: usize, id: i64, sequence: i32, transactional: bool) -> Vec<u8> {
        let bytes = Core::batch(id, sequence, transactional);
        self.apply(partition, &bytes);
        bytes
    }

    fn apply(&mut self, partition: usize, bytes: &[u8]) {
        let view = BatchView::parse(bytes).expect("the test batch is valid");
        self.partitions[partition].apply(&view, self.end);
        self.end += 1;
        self.assert_within_limit();
    }

    /// Appends the first batch of a new producer as a leader does. Returns false if the producer is refused.
    fn add_producer(&mut self, partition: usize) -> bool {
        let id = self.end;
        let is_admitted = self.partitions[partition].admit(id, SequenceCheck::Append).is_ok();
        if is_admitted {
            self.append(partition, id, 0, false);
            self.partitions[partition].protect(id, partition_id(partition));
        }
        is_admitted
    }

    /// Adds producers to `partitions` in turn, until all of them refuse.
    fn leak(&mut self, partitions: std::ops::Range<usize>) {
        while partitions.clone().filter(|partition| self.add_producer(*partition)).count() > 0 {}
    }

    fn assert_within_limit(&self) {
        let (used, limit) = (self.budget.used(Class::Producers), self.budget.limit(Class::Producers));
        assert!(used <= limit, "{used} of {limit} bytes");
    }

    fn contains(&self, partition: usize, id: i64) -> bool {
        self.partitions[partition].contains(id)
    }

    /// Returns how many producers fit in memory if none needs a second copy of its state.
    fn capacity() -> i64 {
        let bytes = MemoryBudget::new(MIN_MEMORY_PER_CORE).limit(Class::Producers);
        bytes as i64 / PRODUCER_BYTES as i64
    }
}

fn partition_id(partition: usize) -> PartitionId {
    PartitionId { topic_id: Uuid([1; 16]), partition: partition as i32 }
}

#[test]
fn one_partition_can_use_most_of_the_capacity_and_is_named() {
    let mut core = Core::with_partitions(3);
    assert!(core.add_producer(0) && core.add_producer(2));
    core.leak(1..2);
    let max_protected = core.memory.0.core.as_ref().expect("the memory has a limit").max_protected();
    assert!(core.partitions[1].len() > max_protected * 85 / 100, "{} of {max_protected}", core.partitions[1].len());
    let mut named = None;
    core.memory.sample_limits(|id| named.insert(id).to_id_string().into());
    assert_eq!(named, Some(partition_id(1)));
    assert_eq!(core.partitions[1].admit(2, SequenceCheck::Append), Ok(()), "a known producer continues");
    core.world.run_for(HOUR);
    assert!(core.add_producer(1));
    assert_eq!(Vec::from_iter(core.memory.0.by_partition.borrow().values().copied()), [(1, partition_id(1))]);
    core.partitions.clear();
    assert_eq!(core.budget.used(Class::Producers), 0);
}

#[test]
fn a_leak_leaves_capacity_for_a_partition_with_few_producers() {
    for (leaking, at_once) in [(1, 1), (2, 2), (30, 30), (200, 200), (12, 1)] {
        let mut core = Core::with_partitions(leaking + 1);
        (0..leaking).step_by(at_once).for_each(|first| core.leak(first..first + at_once));
        assert!((0..3).all(|_| core.add_producer(leaking)), "{leaking} partitions, {at_once} at once");
        let kept: usize = core.partitions.iter().map(ProducerStates::len).sum();
        assert_eq!(kept, core.end as usize, "no producer is evicted");
    }
}

#[test]
fn evicts_least_recently_used_across_partitions() {
    let mut core = Core::new();
    for id in 0..Core::capacity() {
        core.append((id % 2) as usize, id, 0, false);
    }
    assert!((0..Core::capacity()).all(|id| core.contains((id % 2) as usize, id)), "all producers fit in memory");
    core.append(0, 0, 1, false);
    core.append(1, 1_000_000, 0, false);
    core.append(1, 1_000_001, 0, false);
    assert!(core.contains(0, 0), "a recently used producer is kept");
    assert!(!core.contains(1, 1) && !core.contains(0, 2) && core.contains(1, 3));
    for id in 0..10 * Core::capacity() {
        core.append(0, 2_000_000 + id, 0, false);
    }
    assert_eq!(core.partitions[0].len() + core.partitions[1].len(), Core::capacity() as usize);
}

#[test]
fn open_transactions_are_pinned_up_to_half_the_memory() {
    let mut core = Core::new();
    for id in 0..Core::capacity() / 2 {
        assert!(core.partitions[1].admit_transaction(i64::MAX));
        core.append(0, id, 0, true);
    }
    assert!(!core.partitions[1].admit_transaction(i64::MAX));
    for id in 0..2 * Core::capacity() {
        core.append(1, 1_000_000 + id, 0, false);
    }
    assert!((0..Core::capacity() / 2).all(|id| core.contains(0, id)));
    let marker = EndTransactionMarker { committed: true, producer_id: 3, producer_epoch: 0, coordinator_epoch: 0 };
    core.apply(0, &end_transaction_marker(&marker, 2000));
    assert!(core.partitions[1].admit_transaction(i64::MAX));
    for id in 0..Core::capacity() {
        core.append(1, 2_000_000 + id, 0, false);
    }
    assert!(!core.contains(0, 3) && core.contains(0, 2));
}

#[test]
fn replicated_transactions_leave_capacity_for_other_producers() {
    let mut core = Core::new();
    let mut apply = |partition: usize, id, transactional| {
        let bytes = Core::batch(id, 0, transactional);
        core.partitions[partition].apply(&BatchView::parse(&bytes).expect("the test batch is valid"), id);
    };
    (0..2 * Core::capacity()).for_each(|id| apply(0, id, true));
    (0..Core::capacity()).for_each(|id| apply(1, 1_000_000 + id, false));
    assert_eq!(core.partitions[1].len(), Core::capacity() as usize / 4);
    assert!(core.contains(1, 1_000_000 + Core::capacity() - 1));
}

#[test]
fn checkpointed_transaction_is_pinned_until_marker_is_drained() {
    let mut core = Core::new();
    let batch = core.append(0, 3, 0, true);
    core.partitions[0].apply_drained(&BatchView::parse(&batch).expect("the test batch is valid"), 0);
    let marker = EndTransactionMarker { committed: false, producer_id: 3, producer_epoch: 0, coordinator_epoch: 0 };
    let marker = end_transaction_marker(&marker, 2000);
    core.apply(0, &marker);
    let fill = |core: &mut Core, from: i64| {
        for id in 0..2 * Core::capacity() {
            core.append(1, from + id, 0, false);
        }
    };
    fill(&mut core, 1_000_000);
    assert!(core.contains(0, 3));
    core.partitions[0].apply_drained(&BatchView::parse(&marker).expect("the test batch is valid"), 1);
    fill(&mut core, 2_000_000);
    assert!(!core.contains(0, 3));
}

#[test]
fn idle_producers_expire() {
    let mut core = Core::new();
    core.append(0, 1, 0, false);
    core.append(0, 2, 0, true);
    core.world.run_for(HOUR);
    core.append(1, 3, 0, false);
    core.append(1, 4, 0, false);
    core.world.run_for(HOUR);
    assert!(!core.memory.expire_idle(3 * HOUR, 10));
    assert!(core.contains(0, 1));
    assert!(!core.memory.expire_idle(2 * HOUR, 10), "no more producers are due to expire");
    assert!(!core.contains(0, 1) && core.contains(0, 2) && core.contains(1, 3));
    assert!(core.memory.expire_idle(HOUR, 1), "more producers may be due to expire");
    assert!(!core.contains(1, 3) && core.contains(1, 4));
    assert!(!core.memory.expire_idle(HOUR, 2));
    assert!(core.contains(0, 2), "a producer with an open transaction does not expire");
}

#[test]
fn dropping_partition_releases_its_producers() {
    let mut core = Core::new();
    for id in 0..10 {
        core.append(0, id, 0, id % 2 == 0);
        core.append(1, id, 0, id % 2 == 0);
    }
    core.partitions[0] = ProducerStates::default();
    assert_eq!(core.budget.used(Class::Producers), 10 * PRODUCER_BYTES);
    core.partitions[1] = ProducerStates::default();
    assert_eq!(core.budget.used(Class::Producers), 0);
    assert_eq!(core.memory.0.pinned.get(), 0);
    assert!(core.memory.0.order.borrow().entries.is_empty());
}

#[test]
fn producer_evicted_before_drain_can_return() {
    let mut core = Core::new();
    let old = core.append(0, 7, 0, false);
    core.partitions[0].evict_unless_pinned(7);
    core.partitions[0].apply_drained(&BatchView::parse(&old).expect("the test batch is valid"), 0);
    assert!(!core.contains(0, 7), "draining does not restore an evicted producer");
    let old = core.append(0, 7, 1, false);
    core.partitions[0].evict_unless_pinned(7);
    let new = core.append(0, 7, 2, false);
    core.partitions[0].apply_drained(&BatchView::parse(&old).expect("the test batch is valid"), 1);
    core.partitions[0].apply_drained(&BatchView::parse(&new).expect("the test batch is valid"), 2);
    let sent_again =
        IncomingBatch { producer_id: 7, epoch: 0, first_sequence: 2, last_sequence: 2, transactional: false };
    assert!(matches!(core.partitions[0].check(&sent_again), SequenceCheck::Duplicate(_)));
    let too_old = IncomingBatch { first_sequence: 1, last_sequence: 1, ..sent_again };
    assert_eq!(core.partitions[0].check(&too_old), SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber));
    assert_eq!(core.budget.used(Class::Producers), PRODUCER_BYTES);
}

#[test]
fn replicated_producers_do_not_evict_a_protected_one() {
    let mut core = Core::new();
    core.append(0, 1, 0, false);
    core.partitions[0].protect(1, partition_id(0));
    (0..2 * Core::capacity()).for_each(|id| drop(core.append(1, id, 0, false)));
    assert!(core.contains(0, 1));
    core.world.run_for(HOUR);
    (0..2 * Core::capacity()).for_each(|id| drop(core.append(1, id, 1, false)));
    assert!(!core.contains(0, 1));
    assert_eq!(core.partitions[0].admit(1, SequenceCheck::Append), Ok(()));
}

#[test]
fn a_restart_evicts_idle_producers_before_an_active_one_with_a_lower_id() {
    let mut core = Core::new();
    (1..Core::capacity()).for_each(|id| drop(core.append(0, id, 0, false)));
    let recent_offset = core.end;
    core.append(0, 0, 0, false);
    core.partitions[0].count_in(&core.memory, recent_offset);
    (0..Core::capacity() / 2).for_each(|id| drop(core.append(1, id, 0, false)));
    assert!(core.contains(0, 0));
}

#[test]
fn a_new_leader_refuses_a_producer_that_it_has_evicted_early() {
    let mut core = Core::new();
    (0..Core::capacity() + 10).for_each(|id| drop(core.append(0, id, 0, false)));
    let admit = |id| core.partitions[0].admit(id, SequenceCheck::Append);
    let refused = Err(ErrorCode::RequestTimedOut);
    assert_eq!([0, 9, 10, 1_000_000].map(admit), [refused, refused, Ok(()), Ok(())]);

    let mut checkpoint = Vec::new();
    core.partitions[0].changes(true).encode(&mut checkpoint);
    let mut restarted = ProducerStates::restore(ProducerChanges::decode(&mut &checkpoint[..]).expect("a checkpoint"));
    restarted.count_in(&core.memory, 0);
    assert_eq!(restarted.admit(0, SequenceCheck::Append), refused);
    core.world.run_for(HOUR);
    assert_eq!([&restarted, &core.partitions[0]].map(|it| it.admit(0, SequenceCheck::Append)), [Ok(()); 2]);
}
