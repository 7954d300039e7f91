//! The in-memory state of a partition leader: producer checks and waiting requests.

use super::early_acks::EarlyAcks;
use super::rejected_batches::Rejections;
use super::verification::Verifications;
use super::waiters::CommitWaiters;
use crate::log::Log;
use crate::log::producers::cache::ProducerMemory;

/// A partition leader's state other than the log.
pub(super) struct LeaderState {
    /// The epoch in which this replica is, or last was, the leader; −1 if it never was.
    pub epoch: i32,
    /// The first of the consecutive epochs up to `epoch` that this replica has led without an interruption.
    pub first_epoch: i32,
    /// The log end offset with which this process began to lead `first_epoch`.
    pub first_offset: i64,
    /// True if this replica is currently the leader.
    pub is_leader: bool,
    /// Batches that wait to be flushed or replicated.
    pub waiters: CommitWaiters,
    /// Present while a relaxed partition has produced batches above its high watermark.
    pub early_acks: Option<Box<EarlyAcks>>,
    /// The verification guards issued so far: tokens that each let a producer open a transaction in this partition
    /// (KIP-890).
    pub verifications: Verifications,
    /// Batches rejected with a retriable error. The same producer's later batches must not be appended before the
    /// retry.
    pub rejections: Rejections,
}

impl LeaderState {
    /// Creates the state of a replica that is not yet a leader.
    pub(super) fn new(memory: ProducerMemory) -> LeaderState {
        LeaderState {
            epoch: -1,
            first_epoch: -1,
            first_offset: 0,
            is_leader: false,
            waiters: CommitWaiters::default(),
            early_acks: None,
            verifications: Verifications::new(memory.clone()),
            rejections: Rejections::new(memory),
        }
    }

    /// Returns the offset below which this leader may have acknowledged records, with any `acks`.
    pub(super) fn acknowledged_end(&self, log: &Log) -> i64 {
        log.durable_end_offset().max(self.early_acks.as_ref().map_or(0, |it| it.acknowledged_end()))
    }
}
