//! What this broker keeps for a partition as its leader, who judges producers, and knows who waits for what.

use std::collections::VecDeque;
use std::rc::Rc;

use super::produce::rejected_batches::Refusals;
use super::produce::verification::Verifications;
use super::purgatory::{PendingProduce, Readers};
use crate::log::producers::cache::ProducerMemory;

/// What a leader keeps besides the log.
pub(super) struct Leader {
    /// The epoch in which it leads, or did last.
    pub epoch: i32,
    /// Whether it does now.
    pub leads: bool,
    /// Produces by the end offset that must be committed, in offset order but for duplicates.
    pub produces: VecDeque<(i64, Rc<PendingProduce>, usize)>,
    /// Likewise those with acks=1, for which it is enough that it is durable here.
    pub flushes: VecDeque<(i64, Rc<PendingProduce>, usize)>,
    /// Readers, the end that each has seen, and whether it reads committed records alone.
    pub readers: Rc<Readers>,
    /// Transactions that producers may open.
    pub verifications: Verifications,
    /// Batches that were refused for now.
    pub refusals: Refusals,
}

impl Leader {
    /// One that has not been told its epoch.
    pub(super) fn new(memory: ProducerMemory) -> Leader {
        Leader {
            epoch: -1,
            leads: false,
            flushes: VecDeque::new(),
            produces: VecDeque::new(),
            readers: Rc::default(),
            verifications: Verifications::new(memory.clone()),
            refusals: Refusals::new(memory),
        }
    }
}
