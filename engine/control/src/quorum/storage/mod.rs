//! The durable state of the controller quorum.
//!
//! [`metadata_log`] is an append-only log of opaque batches, kept in two identical files. `raft_log` stores Raft's
//! entries and vote there. Neither module uses the journal or the segments of partition logs.

pub mod metadata_log;
pub(super) mod raft_log;
