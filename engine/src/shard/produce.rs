//! The write path of a partition leader.
//!
//! A Produce request is validated in [`queue`], waits for capacity in [`backpressure`], and enters the log in
//! [`appends`]. Transaction markers enter the log through [`transactions`].

mod appends;
pub(super) mod backpressure;
pub(super) mod queue;
pub(super) mod rejected_batches;
mod transactions;
pub(super) mod verification;

use super::message::Produced;
use super::partition::CommitTarget;

/// The outcome of appending produced records to one partition. Holds the result for the producer, and the offset that
/// must be committed before responding. `None` means that there is nothing to wait for.
type Appended = (Produced, Option<CommitTarget>);
