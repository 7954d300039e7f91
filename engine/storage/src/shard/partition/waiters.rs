//! Appended batches and transaction markers that wait to be flushed or replicated before they are acknowledged.
//!
//! A waiter is a plain entry in a queue of its partition. It has no timer, because almost none times out: the shard
//! calls [`CommitWaiters::expire`] periodically on the partitions that have waiters.

use std::collections::VecDeque;
use std::rc::Rc;

use engine_runtime::io::Instant;
use wire::protocol::ErrorCode;

use crate::shard::message::Produced;
use crate::shard::message::exchange::{Exchange, ResultAddress};

/// The acknowledgement of one batch, ready to be sent.
pub(crate) struct Waiter {
    /// The result to send on success.
    pub result: Produced,
    /// When the wait fails with `REQUEST_TIMED_OUT`.
    pub deadline: Instant,
    pub reply_to: ResultAddress,
    /// True if a relaxed topic may acknowledge the batch before its flush.
    pub is_relaxed: bool,
    pub exchange: Rc<Exchange>,
}

impl Waiter {
    pub(super) fn succeed(self) {
        self.exchange.send_result(self.reply_to, self.result);
    }

    pub(in crate::shard) fn fail(self, error: ErrorCode) {
        self.exchange.send_result(self.reply_to, Produced::rejected(error));
    }
}

/// Waiters in the order of their end offsets.
#[derive(Default)]
pub(in crate::shard) struct WaiterQueue(VecDeque<(i64, Waiter)>);

impl WaiterQueue {
    /// Adds a waiter for the offsets below `end`. The retry of an earlier batch belongs before later batches.
    pub(in crate::shard) fn insert(&mut self, end: i64, waiter: Waiter) {
        let at = self.0.iter().rposition(|(other, _)| *other <= end).map_or(0, |before| before + 1);
        self.0.insert(at, (end, waiter));
    }

    /// Acknowledges the batches that end at or below `reached`.
    pub(super) fn succeed_up_to(&mut self, reached: i64) {
        while let Some((_, waiter)) = self.0.pop_front_if(|(end, _)| *end <= reached) {
            waiter.succeed();
        }
    }

    /// Acknowledges the relaxed batches that end at or below the result of `limit`, up to the first other batch.
    /// Returns the end offset of the last one.
    pub(super) fn succeed_early(&mut self, limit: impl FnOnce() -> i64) -> Option<i64> {
        let limit = self.0.front().map(|_| limit())?;
        let mut last_end = None;
        while let Some((end, waiter)) = self.0.pop_front_if(|(end, waiter)| *end <= limit && waiter.is_relaxed) {
            waiter.succeed();
            last_end = Some(end);
        }
        last_end
    }

    pub(super) fn fail_all(&mut self, error: ErrorCode) {
        self.0.drain(..).for_each(|(_, waiter)| waiter.fail(error));
    }

    fn expire(&mut self, now: Instant) {
        let is_overdue = |(_, waiter): &(i64, Waiter)| waiter.deadline <= now;
        if self.0.iter().any(is_overdue) {
            let overdue;
            (overdue, self.0) = std::mem::take(&mut self.0).into_iter().partition(is_overdue);
            WaiterQueue(overdue).fail_all(ErrorCode::RequestTimedOut);
        }
    }
}

/// The waiters of one partition.
#[derive(Default)]
pub(in crate::shard) struct CommitWaiters {
    /// Batches with acks=all, which wait for the high watermark.
    pub committed: WaiterQueue,
    /// Batches with acks=1, which wait for the leader's flush.
    pub flushed: WaiterQueue,
    /// Whether the shard calls [`CommitWaiters::expire`] on this partition.
    is_watched: bool,
    /// Whether a waiter was added since the last such call.
    is_active: bool,
}

impl CommitWaiters {
    pub(in crate::shard) fn len(&self) -> usize {
        self.committed.0.len() + self.flushed.0.len()
    }

    /// Records that a waiter was added. Returns true if the caller must start the periodic calls of `expire`.
    pub(in crate::shard) fn watch(&mut self) -> bool {
        self.is_active = true;
        !std::mem::replace(&mut self.is_watched, true)
    }

    pub(super) fn is_watched(&self) -> bool {
        self.is_watched
    }

    /// Frees the queues if they are empty and no periodic call of `expire` will do so. Transaction markers start no
    /// such calls, because they have no deadline.
    pub(in crate::shard) fn release_if_unwatched(&mut self) {
        if !self.is_watched && self.len() == 0 {
            *self = CommitWaiters::default();
        }
    }

    /// Fails the overdue waiters. If the partition has become idle, frees the queues and returns false, which ends the
    /// periodic calls.
    pub(in crate::shard) fn expire(&mut self, now: Instant) -> bool {
        self.committed.expire(now);
        self.flushed.expire(now);
        if !std::mem::take(&mut self.is_active) && self.len() == 0 {
            *self = CommitWaiters::default();
        }
        self.is_watched
    }
}
