//! The ISR replication protocol, as state machines without I/O.
//!
//! This crate must not know the log's files, the shard or the links. Start from [`replication::Replica`].

#[macro_use(planted)]
extern crate engine_runtime;

pub mod offsets;
pub mod replication;
