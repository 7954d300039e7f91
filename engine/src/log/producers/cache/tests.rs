use super::*;
use crate::io::sim::{Faults, World};
use crate::limits::LEAST_MEMORY_PER_CORE;
use crate::log::producers::state::{Incoming, ProducerStates, SequenceCheck};
use crate::protocol::ErrorCode;
use crate::record::BatchBuilder;
use crate::record::batch::BatchView;
use crate::record::control::{EndTransactionMarker, end_transaction_marker};

const HOUR: Duration = Duration::from_secs(3600);

/// A core's producer memory, shared by two partitions.
struct Core {
    world: World,
    accounts: Accounts,
    memory: ProducerMemory,
    partitions: [ProducerStates; 2],
    end: i64,
}

impl Core {
    fn new() -> Core {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let io = world.block_on(node, |io| async move { io });
        let accounts = Accounts::new(LEAST_MEMORY_PER_CORE);
        let memory = ProducerMemory::new(io, &accounts);
        let mut partitions = <[ProducerStates; 2]>::default();
        partitions.iter_mut().for_each(|states| states.count_in(&memory));
        Core { world, accounts, memory, partitions, end: 0 }
    }

    fn batch(id: i64, sequence: i32, transactional: bool) -> Vec<u8> {
        let mut batch = BatchBuilder::new().producer(id, 0, sequence).transactional(transactional);
        batch.append(1000, None, Some(b"x"), &[]);
        batch.finish().to_vec()
    }

    /// Appends a single-record batch without draining it, and returns its bytes.
    fn append(&mut self, partition: usize, id: i64, sequence: i32, transactional: bool) -> Vec<u8> {
        let bytes = Core::batch(id, sequence, transactional);
        self.note(partition, &bytes);
        bytes
    }

    fn note(&mut self, partition: usize, bytes: &[u8]) {
        let view = BatchView::parse(bytes).expect("the test batch is valid");
        self.partitions[partition].note(&view, self.end);
        self.end += 1;
        self.judge();
    }

    fn judge(&self) {
        let (used, limit) = (self.accounts.used(Class::Producers), self.accounts.limit(Class::Producers));
        assert!(used <= limit, "{used} of {limit} bytes");
    }

    fn knows(&self, partition: usize, id: i64) -> bool {
        self.partitions[partition].knows(id)
    }

    /// Returns how many producers fit in memory if none needs a second copy of its state.
    fn room() -> i64 {
        let bytes = Accounts::new(LEAST_MEMORY_PER_CORE).limit(Class::Producers);
        bytes as i64 / PRODUCER_BYTES as i64
    }
}

#[test]
fn who_was_used_least_recently_is_forgotten_first_whatever_his_partition() {
    let mut core = Core::new();
    for id in 0..Core::room() {
        core.append((id % 2) as usize, id, 0, false);
    }
    assert!((0..Core::room()).all(|id| core.knows((id % 2) as usize, id)), "all producers fit in memory");
    core.append(0, 0, 1, false);
    core.append(1, 1_000_000, 0, false);
    core.append(1, 1_000_001, 0, false);
    assert!(core.knows(0, 0), "a recently used producer is kept");
    assert!(!core.knows(1, 1) && !core.knows(0, 2) && core.knows(1, 3));
    for id in 0..10 * Core::room() {
        core.append(0, 2_000_000 + id, 0, false);
    }
    assert_eq!(core.partitions[0].len() + core.partitions[1].len(), Core::room() as usize);
}

#[test]
fn an_open_transaction_is_not_forgotten_and_half_of_the_memory_is_for_them() {
    let mut core = Core::new();
    for id in 0..Core::room() / 2 {
        assert!(!core.partitions[1].is_full_of_transactions());
        core.append(0, id, 0, true);
    }
    assert!(core.partitions[1].is_full_of_transactions());
    for id in 0..2 * Core::room() {
        core.append(1, 1_000_000 + id, 0, false);
    }
    assert!((0..Core::room() / 2).all(|id| core.knows(0, id)));
    let marker = EndTransactionMarker { committed: true, producer_id: 3, producer_epoch: 0, coordinator_epoch: 0 };
    core.note(0, &end_transaction_marker(&marker, 2000));
    assert!(!core.partitions[1].is_full_of_transactions());
    for id in 0..Core::room() {
        core.append(1, 2_000_000 + id, 0, false);
    }
    assert!(!core.knows(0, 3) && core.knows(0, 2));
}

#[test]
fn transactions_that_larger_leaders_have_opened_leave_room_for_other_producers() {
    let mut core = Core::new();
    let mut note = |partition: usize, id, transactional| {
        let bytes = Core::batch(id, 0, transactional);
        core.partitions[partition].note(&BatchView::parse(&bytes).expect("the test batch is valid"), id);
    };
    (0..2 * Core::room()).for_each(|id| note(0, id, true));
    (0..Core::room()).for_each(|id| note(1, 1_000_000 + id, false));
    assert_eq!(core.partitions[1].len(), Core::room() as usize / 4);
    assert!(core.knows(1, 1_000_000 + Core::room() - 1));
}

#[test]
fn a_transaction_that_is_open_in_the_checkpoint_is_not_forgotten_before_its_marker_is_in_a_segment() {
    let mut core = Core::new();
    let batch = core.append(0, 3, 0, true);
    core.partitions[0].note_drained(&BatchView::parse(&batch).expect("the test batch is valid"), 0);
    let marker = EndTransactionMarker { committed: false, producer_id: 3, producer_epoch: 0, coordinator_epoch: 0 };
    let marker = end_transaction_marker(&marker, 2000);
    core.note(0, &marker);
    let crowd = |core: &mut Core, from: i64| {
        for id in 0..2 * Core::room() {
            core.append(1, from + id, 0, false);
        }
    };
    crowd(&mut core, 1_000_000);
    assert!(core.knows(0, 3));
    core.partitions[0].note_drained(&BatchView::parse(&marker).expect("the test batch is valid"), 1);
    crowd(&mut core, 2_000_000);
    assert!(!core.knows(0, 3));
}

#[test]
fn silence_is_forgotten_by_time() {
    let mut core = Core::new();
    core.append(0, 1, 0, false);
    core.append(0, 2, 0, true);
    core.world.run_for(HOUR);
    core.append(1, 3, 0, false);
    core.append(1, 4, 0, false);
    core.world.run_for(HOUR);
    assert!(!core.memory.forget_silent(3 * HOUR, 10));
    assert!(core.knows(0, 1));
    assert!(!core.memory.forget_silent(2 * HOUR, 10), "no more producers are due to expire");
    assert!(!core.knows(0, 1) && core.knows(0, 2) && core.knows(1, 3));
    assert!(core.memory.forget_silent(HOUR, 1), "more producers may be due to expire");
    assert!(!core.knows(1, 3) && core.knows(1, 4));
    assert!(!core.memory.forget_silent(HOUR, 2));
    assert!(core.knows(0, 2), "a producer with an open transaction does not expire");
}

#[test]
fn what_is_known_of_a_partition_goes_with_it() {
    let mut core = Core::new();
    for id in 0..10 {
        core.append(0, id, 0, id % 2 == 0);
        core.append(1, id, 0, id % 2 == 0);
    }
    core.partitions[0] = ProducerStates::default();
    assert_eq!(core.accounts.used(Class::Producers), 10 * PRODUCER_BYTES);
    core.partitions[1] = ProducerStates::default();
    assert_eq!(core.accounts.used(Class::Producers), 0);
    assert_eq!(core.memory.0.pinned.get(), 0);
    assert!(core.memory.0.order.borrow().entries.is_empty());
}

#[test]
fn who_was_forgotten_before_his_batches_were_in_a_segment_may_come_again() {
    let mut core = Core::new();
    let old = core.append(0, 7, 0, false);
    core.partitions[0].forget_unless_open(7);
    core.partitions[0].note_drained(&BatchView::parse(&old).expect("the test batch is valid"), 0);
    assert!(!core.knows(0, 7), "draining does not restore an evicted producer");
    let old = core.append(0, 7, 1, false);
    core.partitions[0].forget_unless_open(7);
    let new = core.append(0, 7, 2, false);
    core.partitions[0].note_drained(&BatchView::parse(&old).expect("the test batch is valid"), 1);
    core.partitions[0].note_drained(&BatchView::parse(&new).expect("the test batch is valid"), 2);
    let sent_again = Incoming { producer_id: 7, epoch: 0, first_sequence: 2, last_sequence: 2, transactional: false };
    assert!(matches!(core.partitions[0].check(&sent_again), SequenceCheck::Duplicate(_)));
    let too_old = Incoming { first_sequence: 1, last_sequence: 1, ..sent_again };
    assert_eq!(core.partitions[0].check(&too_old), SequenceCheck::Reject(ErrorCode::OutOfOrderSequenceNumber));
    assert_eq!(core.accounts.used(Class::Producers), PRODUCER_BYTES);
}
