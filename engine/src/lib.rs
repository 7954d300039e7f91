//! Corelog's engine: all that is deterministic once it is given an [`io::Io`].
//!
//! Read in this order: [`io`] is the seam to the world, [`accounts`] a core's memory, [`record`] and [`protocol`] know bytes, [`log`] keeps
//! them, [`metadata`] is what the cluster is, [`controller`] decides how it changes, [`coordinator`] what becomes of groups,
//! [`shard`] is one core's loop over its partitions. Between nodes, [`link`] carries what [`quorum`] and [`replication`] say.

/// Whether a planted bug is on; always false, and gone from the code, without the feature `planted`.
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

pub mod accounts;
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
pub mod metadata;
pub mod node;
#[cfg(feature = "planted")]
pub mod planted;
pub mod quorum;
pub mod replication;
pub mod shard;
pub mod sharing;
pub mod stats;

pub use wire::{protocol, record};
