//! The write path of a partition leader.
//!
//! A produced batch is validated in [`queue`], waits for capacity in [`backpressure`], and enters the log in
//! [`appends`]. Transaction markers enter the log through [`transactions`].

mod appends;
pub(super) mod backpressure;
mod oversized;
pub(super) mod queue;
pub(super) mod rejected_batches;
pub(super) mod timeouts;
mod transactions;
pub(super) mod verification;
