//! The inter-node transport. Nodes exchange [`frame`]s over [`connection`]s, and a frame's body is a sequence of
//! [`field`]s. [`peers`] manages the connections of the metadata core; shards manage their own.
//!
//! The message types are defined by the replication and quorum modules.

pub mod connection;
pub mod eviction;
pub mod field;
pub mod frame;
pub mod peers;
pub mod trust;
