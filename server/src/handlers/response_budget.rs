//! Limits and charges a response whose size depends on the state of the coordinators.
//!
//! A short request can ask for all that state, and for the same state many times.

use engine::memory::Reservation;

use super::response_permit;
use crate::broker::Broker;
use crate::limits::SMALL_RESPONSE;

/// A response may use a core's memory divided by this number while it is built.
const MEMORY_DIVISOR: u64 = 4;

/// The memory of one response while it is built.
pub(super) struct ResponseBudget<'b> {
    broker: &'b Broker,
    permit: Option<Reservation>,
    used: usize,
}

impl<'b> ResponseBudget<'b> {
    /// Creates a budget that has not reserved any memory.
    pub(super) fn new(broker: &'b Broker) -> ResponseBudget<'b> {
        ResponseBudget { broker, permit: None, used: 0 }
    }

    /// Returns the bytes that the response may still grow by.
    pub(super) fn bytes_left(&self) -> usize {
        ((self.broker.config.node.core_memory_bytes() / MEMORY_DIVISOR) as usize).saturating_sub(self.used)
    }

    /// Returns the bytes that the response may grow by without a further reservation. A small response needs none.
    pub(super) fn reserved_bytes_left(&self) -> usize {
        let reserved = self.permit.as_ref().map_or(0, Reservation::bytes).max(SMALL_RESPONSE);
        reserved.saturating_sub(self.used).min(self.bytes_left())
    }

    /// Waits until `bytes` more are reserved. Only one response per core at a time gets more than the permits hold.
    pub(super) async fn reserve(&mut self, bytes: usize) {
        let total = self.used + bytes;
        if total <= SMALL_RESPONSE {
            return;
        }
        let permit = match self.permit.take() {
            Some(permit) => permit,
            None => response_permit(self.broker).await,
        };
        let permit = self.permit.insert(permit);
        if total > permit.bytes() {
            permit.grow_or_overdraw(total - permit.bytes()).await;
        }
    }

    /// Adds `bytes` to the response, and waits until they are reserved.
    pub(super) async fn spend(&mut self, bytes: usize) {
        self.reserve(bytes).await;
        self.used += bytes;
    }
}
