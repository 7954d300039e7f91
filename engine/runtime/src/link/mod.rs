//! The inter-node transport. Nodes exchange [`frame`]s over [`connection`]s, and a frame's body is a sequence of
//! [`field`]s.
//!
//! [`peers`] manages the connections for controller and metadata quorum traffic. The cores that serve partitions manage
//! their own connections. The message types are defined by the replication and quorum modules.

pub mod connection;
pub mod eviction;
pub mod field;
pub mod frame;
#[cfg(feature = "sim")]
pub mod golden;
#[cfg(feature = "sim")]
mod json_samples;
pub mod peers;
pub mod probe;
pub mod reader;
#[cfg(feature = "sim")]
pub mod samples;
pub mod trust;
