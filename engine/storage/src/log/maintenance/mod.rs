//! Background work on the records that a log already holds.
//!
//! - `retention` chooses a new log start offset, and `prune` deletes the files that are no longer needed.
//! - `cleaner` compacts sealed segments.
//! - `scrub` detects corruption, and `repair` overwrites corrupt bytes with those of another replica.
//! - [`relocation`] moves a log to another log directory.
//! - `truncation` removes the end of a follower's log.
//! - `missed_markers` completes the producer state of a compacted log after a restart or a truncation.
//! - `stable_offset` recomputes the last stable offset after a restart.
//!
//! Each module works on one log at a time. The shard decides when the work runs.

pub(crate) mod cleaner;
pub mod log_state;
pub(crate) mod missed_markers;
pub(crate) mod prune;
pub mod relocation;
pub(crate) mod repair;
pub(crate) mod retention;
pub(crate) mod scan;
pub(crate) mod scrub;
pub(crate) mod stable_offset;
pub(crate) mod truncation;
