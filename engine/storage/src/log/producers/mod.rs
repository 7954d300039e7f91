//! The state of idempotent and transactional producers, derived from the batches of a log.
//!
//! `state` validates epochs and sequence numbers and tracks open transactions. [`changes`] is the form in which
//! checkpoints and snapshots store that state. `cache` limits the memory that the producers of one core use.
//! Nothing in this folder does I/O.

pub mod aborted;
pub(crate) mod cache;
pub mod changes;
pub(crate) mod state;
