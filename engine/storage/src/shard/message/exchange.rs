//! Carries produced batches to the cores that own their partitions, and the results back.
//!
//! Only the core that received a Produce request knows the request. It keeps a slot with one result for each batch. The
//! batches travel separately, each with the address of its result, so a shard keeps no state for a request as a whole.
//!
//! Batches and results for another core collect in an outbox. The first entry wakes the task that sends the outboxes.
//! That task runs after the tasks that are already runnable, so the entries of all connections in one round of the
//! event loop share a mailbox message. No timer is involved, so an idle core sends at once.
//!
//! Invariants:
//! - The batches for one core keep their order.
//! - Every batch gets exactly one result. A slot is reused only after its last result has arrived.

use std::cell::RefCell;
use std::rc::Rc;

use engine_runtime::io::Instant;
use engine_runtime::io::local::Notify;
use engine_runtime::memory::Reservation;
use slab::Slab;
use wire::protocol::ErrorCode;
use wire::record::{Checked, Rejected, TopicRules};

use super::{Origin, Parts, ProducePart, Produced};

/// A message is sent as soon as it has this many batches, so that its receiver can work while the sender continues.
const MAX_BATCHES_PER_MESSAGE: usize = 64;
/// The number of entries for which the queues of the produce path keep their memory after a burst.
pub(in crate::shard) const MAX_IDLE_CAPACITY: usize = 1024;

/// One partition's batch, with the fields of its [`super::Produce`] request.
pub struct ProduceBatch {
    /// The partition and its records.
    pub part: ProducePart,
    /// The request's `acks`: 0, 1, or -1 for all in-sync replicas.
    pub acks: i16,
    /// The API version of the request.
    pub version: i16,
    /// The sender, whose batches must enter a partition in order.
    pub origin: Origin,
    /// When the connection passed the request on.
    pub sent_at: Instant,
    /// When the request times out.
    pub deadline: Instant,
    /// The timeout in milliseconds that the client has set. `deadline` may allow more, for the sake of a slow disk.
    pub timeout_ms: u32,
    /// The slot that receives the batch's result.
    pub reply_to: ResultAddress,
    /// The index of the shard that owns the partition.
    pub shard: usize,
    /// The receiving core's findings, if any. Boxed, because a small batch has none.
    pub prevalidation: Option<Box<Prevalidation>>,
    /// The end that the log must have, for a conditional append. Boxed, because other batches have none.
    pub expected_end: Option<Box<super::LogEnd>>,
}

impl ProduceBatch {
    /// Makes the owner answer the batch with the retriable `error`, after the earlier batches of its connection.
    pub fn reject_retriable(&mut self, error: ErrorCode) {
        self.prevalidation = Some(Box::new(Prevalidation::Retriable(error)));
    }
}

/// The findings about a batch on the core that has received it.
pub enum Prevalidation {
    /// The result of validation under these rules.
    Verdict(TopicRules, Result<Checked, Rejected>),
    /// The batch fails with this error, and the producer will send it again.
    Retriable(ErrorCode),
}

/// The destination of one batch's result.
#[derive(Clone, Copy)]
pub struct ResultAddress {
    core: u32,
    slot: u32,
    /// The position of the batch in its request.
    index: u32,
}

impl ResultAddress {
    /// Returns true for the first batch of a request.
    pub(in crate::shard) fn is_first(self) -> bool {
        self.index == 0
    }
}

/// The batches and results that one core sends to another in one message, oldest first.
#[derive(Default)]
pub struct ProduceTraffic {
    batches: Vec<ProduceBatch>,
    results: Vec<(ResultAddress, Produced)>,
}

impl ProduceTraffic {
    fn is_empty(&self) -> bool {
        self.batches.is_empty() && self.results.is_empty()
    }
}

/// The results of one request.
struct Slot {
    results: Parts<Produced>,
    missing: usize,
    /// Notified by the last result. `None` once the `PendingProduce` has been dropped.
    completed: Option<Notify>,
    /// Memory that the batches need besides their request. Released with the last result.
    memory: Vec<Reservation>,
}

/// One core's requests in flight and its outboxes.
pub struct Exchange {
    core: u32,
    slots: RefCell<Slab<Slot>>,
    /// Indexed by the receiving core.
    outboxes: RefCell<Vec<ProduceTraffic>>,
    /// The cores whose outbox may hold entries.
    destinations: RefCell<Vec<usize>>,
    added: Notify,
}

impl Exchange {
    /// Creates the exchange of the core with index `core`, out of `cores`.
    pub fn new(core: usize, cores: usize) -> Rc<Exchange> {
        let outboxes = RefCell::new((0..cores).map(|_| ProduceTraffic::default()).collect());
        let (slots, destinations, added) = Default::default();
        Rc::new(Exchange { core: core as u32, slots, outboxes, destinations, added })
    }

    /// Reserves the results of a request with `batches` batches. The last result notifies `completed`.
    #[inline]
    pub fn begin(self: &Rc<Self>, batches: usize, completed: &Notify) -> PendingProduce {
        let results = (0..batches).map(|_| Produced::rejected(ErrorCode::UnknownServerError)).collect();
        let slot = Slot { results, missing: batches, completed: Some(completed.clone()), memory: Vec::new() };
        PendingProduce { exchange: self.clone(), slot: self.slots.borrow_mut().insert(slot) }
    }

    /// Keeps `memory` reserved until the request that `address` belongs to is complete.
    pub(crate) fn hold(&self, address: ResultAddress, memory: Reservation) {
        assert_eq!(address.core, self.core, "only the core of a request may charge memory to it");
        self.slots.borrow_mut()[address.slot as usize].memory.push(memory);
    }

    /// Adds a batch to the outbox for its shard. Returns true if that outbox should be sent now.
    #[inline]
    pub fn send_batch(&self, batch: ProduceBatch) -> bool {
        self.with_outbox(batch.shard, |outbox| {
            push(&mut outbox.batches, batch);
            outbox.batches.len() >= MAX_BATCHES_PER_MESSAGE
        })
    }

    /// Delivers the result of a batch, or adds it to an outbox if the request belongs to another core.
    pub(crate) fn send_result(&self, to: ResultAddress, result: Produced) {
        if to.core != self.core {
            return self.with_outbox(to.core as usize, |outbox| push(&mut outbox.results, (to, result)));
        }
        let mut slots = self.slots.borrow_mut();
        let slot = &mut slots[to.slot as usize];
        slot.results[to.index as usize] = result;
        slot.missing = slot.missing.checked_sub(1).expect("each produced batch must get exactly one result");
        if slot.missing == 0 {
            slot.memory.clear();
            match &slot.completed {
                Some(completed) => completed.notify(),
                None => release(&mut slots, to.slot as usize),
            }
        }
    }

    /// Delivers the results in a message from another core, and returns its batches.
    #[inline]
    pub fn receive(&self, traffic: ProduceTraffic) -> Vec<ProduceBatch> {
        traffic.results.into_iter().for_each(|(to, result)| self.send_result(to, result));
        traffic.batches
    }

    fn with_outbox<T>(&self, to: usize, add: impl FnOnce(&mut ProduceTraffic) -> T) -> T {
        let outbox = &mut self.outboxes.borrow_mut()[to];
        if outbox.is_empty() {
            self.destinations.borrow_mut().push(to);
            self.added.notify();
        }
        add(outbox)
    }

    /// Empties the outbox for core `to`. Returns `None` if it was empty.
    #[inline]
    pub fn take_outbox(&self, to: usize) -> Option<ProduceTraffic> {
        Some(std::mem::take(&mut self.outboxes.borrow_mut()[to])).filter(|traffic| !traffic.is_empty())
    }

    /// Waits until an outbox has received an entry, and returns the index of its core.
    pub async fn next_destination(&self) -> usize {
        self.added.wait_until(|| self.destinations.borrow_mut().pop()).await
    }

    /// Returns the number of this core's requests in flight.
    #[inline]
    pub fn in_flight(&self) -> usize {
        self.slots.borrow().len()
    }
}

/// Appends to an outbox list, which grows in larger steps than a `Vec` would.
fn push<T>(entries: &mut Vec<T>, entry: T) {
    if entries.len() == entries.capacity() {
        entries.reserve(if entries.is_empty() { 8 } else { MAX_BATCHES_PER_MESSAGE });
    }
    entries.push(entry);
}

fn release(slots: &mut Slab<Slot>, slot: usize) {
    slots.remove(slot);
    if slots.is_empty() && slots.capacity() > MAX_IDLE_CAPACITY {
        *slots = Slab::new();
    }
}

/// A produce request that waits for its results. Dropping it discards the results but does not cancel the appends.
pub struct PendingProduce {
    exchange: Rc<Exchange>,
    slot: usize,
}

impl PendingProduce {
    /// Returns the address for the result of the request's batch number `index`.
    #[inline]
    pub fn address(&self, index: usize) -> ResultAddress {
        ResultAddress { core: self.exchange.core, slot: self.slot as u32, index: index as u32 }
    }

    /// Returns true once every batch has its result.
    #[inline]
    pub fn is_complete(&self) -> bool {
        self.exchange.slots.borrow()[self.slot].missing == 0
    }

    /// Returns one result for each batch, in request order.
    ///
    /// # Panics
    /// If the request is not complete.
    #[inline]
    pub fn into_results(self) -> Parts<Produced> {
        assert!(self.is_complete(), "the results of a produce request must not be read before all have arrived");
        std::mem::take(&mut self.exchange.slots.borrow_mut()[self.slot].results)
    }

    /// Waits until the request is complete, and returns its results.
    pub async fn results(self) -> Parts<Produced> {
        let completed = self.exchange.slots.borrow()[self.slot].completed.clone();
        let completed = completed.expect("a slot is abandoned only when its request is dropped");
        completed.wait_until(|| self.is_complete().then_some(())).await;
        self.into_results()
    }
}

impl Drop for PendingProduce {
    #[inline]
    fn drop(&mut self) {
        let mut slots = self.exchange.slots.borrow_mut();
        match slots[self.slot].missing {
            0 => release(&mut slots, self.slot),
            _ => slots[self.slot].completed = None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_result_of_a_dropped_request_does_not_reach_the_next_request() {
        let (near, far, notify) = (Exchange::new(0, 2), Exchange::new(1, 2), Notify::default());
        let late = near.begin(1, &notify).address(0);
        let next = near.begin(2, &notify);
        far.send_result(late, Produced::rejected(ErrorCode::None));
        far.send_result(next.address(1), Produced::rejected(ErrorCode::RequestTimedOut));
        near.receive(far.take_outbox(0).expect("both results are in one message"));
        assert!(!next.is_complete() && notify.generation() == 0);
        near.send_result(next.address(0), Produced::rejected(ErrorCode::CorruptMessage));
        assert_eq!(
            next.into_results()[..],
            [ErrorCode::CorruptMessage, ErrorCode::RequestTimedOut].map(Produced::rejected)
        );
        assert_eq!((notify.generation(), near.in_flight()), (1, 0));
    }
}
