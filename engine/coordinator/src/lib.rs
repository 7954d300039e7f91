//! The state machines that track clients: groups, transactions, share partitions and fetch sessions.
//!
//! They do no I/O and read no clock. They must not know logs, shards or the metadata image: the shard passes in the
//! time and the topics, and appends the records that they return.
//!
//! Start from [`coordinator::StateMachine`], which turns a [`coordinator::Request`] into a [`coordinator::Step`].

#[macro_use(planted)]
extern crate engine_runtime;

pub mod coordinator;
pub mod fetching;
pub mod sharing;
