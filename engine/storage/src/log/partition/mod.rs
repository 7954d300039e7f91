//! The log of one partition, with its write and read paths.
//!
//! Start with [`Log`], which holds the state in memory and does no I/O. Code outside this folder changes a log only
//! through its methods.
//!
//! An appended batch is first written to the journal (write-ahead log), and later to a segment file. The main
//! submodules are:
//!
//! - `tail` keeps batches in memory between those two writes.
//! - `drain` writes them to segment files.
//! - `direct` lets a busy log bypass the journal.
//! - `reader` serves reads from memory or from segment files.
//! - `activity` defines which background jobs may run on a log at the same time.

pub(crate) mod activity;
pub(crate) mod config;
mod corrupt_ranges;
pub(crate) mod direct;
pub mod directory;
pub(crate) mod drain;
pub(crate) mod gaps;
pub(crate) mod lag;
mod log;
pub(crate) mod obsolete;
pub(crate) mod open_files;
pub mod reader;
pub(crate) mod remote;
pub(crate) mod replication;
pub(crate) mod segments;
pub(crate) mod space;
pub(crate) mod tail;
pub(crate) mod tail_cache;
pub(crate) mod undrained;

pub use log::Log;
pub(super) use log::RetainedPrefix;
pub(crate) use log::{DirtyList, SharedLog, UnsavedWatermarks};
