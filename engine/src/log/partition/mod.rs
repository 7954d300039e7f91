//! The log of one partition, with its write and read paths.
//!
//! Start with [`Log`], which holds the state in memory and does no I/O. An appended batch goes to the journal, stays
//! in the `tail` once it is durable, and is later written to a segment by `drain`. Large batches may bypass the
//! journal (`direct`). `reader` serves reads from the tail or from segments.
//!
//! Code outside this folder changes a log only through its methods. `activity` defines which background work may
//! run on a log at the same time.

pub(crate) mod activity;
pub(crate) mod config;
pub(crate) mod direct;
pub mod directory;
pub(crate) mod drain;
mod log;
pub(crate) mod open_files;
pub(crate) mod reader;
pub(crate) mod replication;
pub(crate) mod segments;
pub(crate) mod tail;
pub(crate) mod tail_cache;
pub(crate) mod undrained;

pub use log::Log;
pub(super) use log::RetainedPrefix;
pub(crate) use log::{DirtyList, SharedLog};
