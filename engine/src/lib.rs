//! Corelog's storage and replication engine. All of it is deterministic given an [`io::Io`], so it can run in a
//! simulator.
//!
//! Suggested reading order:
//!
//! - [`io`]: the interface to disks, the network, time and randomness.
//! - [`memory`]: each core's memory budget.
//! - [`record`] and [`protocol`]: Kafka's record batch format and wire protocol.
//! - [`log`]: durable storage of partitions.
//! - [`metadata`]: the cluster's state, which the [`controller`] changes.
//! - [`coordinator`]: group and transaction coordination.
//! - [`shard`]: one core's event loop over its partitions.
//! - [`link`]: connections between nodes, used by the metadata [`quorum`] and by partition [`replication`].

/// Evaluates to true if the named planted bug is enabled. A planted bug is a deliberate defect that is switched on to
/// check that the tests detect it. Without the `planted` feature, this is the constant `false`.
#[cfg(feature = "planted")]
macro_rules! planted {
    ($bug:ident) => {
        crate::planted::is(crate::planted::Bug::$bug)
    };
}
#[cfg(not(feature = "planted"))]
macro_rules! planted {
    ($bug:ident) => {
        false
    };
}

pub mod controller;
pub mod coordinator;
pub mod fetching;
#[cfg(test)]
mod golden;
pub mod inspect;
pub mod io;
pub mod limits;
pub mod link;
pub mod log;
pub mod memory;
pub mod metadata;
pub mod node;
#[cfg(feature = "planted")]
pub mod planted;
pub mod quorum;
mod remote;
pub mod replication;
pub mod shard;
pub mod sharing;
pub mod stats;
pub mod version;

pub use wire::{costs, protocol, record};
