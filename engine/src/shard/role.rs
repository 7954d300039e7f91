//! The in-memory state of a partition leader: producer checks and waiting requests.

use std::collections::VecDeque;
use std::rc::Rc;

use super::produce::rejected_batches::Rejections;
use super::produce::verification::Verifications;
use super::purgatory::{PendingProduce, Readers};
use crate::log::producers::cache::ProducerMemory;

/// A partition leader's state other than the log.
pub(super) struct LeaderState {
    /// The epoch in which this replica is, or last was, the leader; −1 if it never was.
    pub epoch: i32,
    /// True if this replica is currently the leader.
    pub is_leader: bool,
    /// The acks=all produce requests that wait for their batch to be committed, in offset order. Each entry holds the
    /// batch's end offset, the request, and this partition's index in the request.
    pub produces: VecDeque<(i64, Rc<PendingProduce>, usize)>,
    /// The acks=1 produce requests that wait for their batch to be flushed to the local disk. Each entry holds the
    /// batch's end offset, the request, and this partition's index in the request.
    pub flushes: VecDeque<(i64, Rc<PendingProduce>, usize)>,
    /// Readers waiting for new records.
    pub readers: Rc<Readers>,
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
            is_leader: false,
            flushes: VecDeque::new(),
            produces: VecDeque::new(),
            readers: Rc::default(),
            verifications: Verifications::new(memory.clone()),
            rejections: Rejections::new(memory),
        }
    }
}
