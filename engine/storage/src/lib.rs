//! The data plane of one core: partition logs, their replication, the remote tier, and the shard that drives them.
//!
//! This crate must not know the controller, the quorum, client connections or the other cores' startup. It follows
//! metadata images, and sends its requests through handles that the node gives it. The log and the shard share one
//! crate, because every record passes through both.
//!
//! Start from [`shard::Shard`], which serves each [`shard::message::Request`], and from [`log::Log`], one partition.

#[macro_use(planted)]
extern crate engine_runtime;

pub mod log;
pub mod remote;
pub mod shard;
