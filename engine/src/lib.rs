//! Corelog's engine: a node that ties the control plane and the shards together, and the one crate that the server
//! uses.
//!
//! All of the engine is deterministic given an [`io::Io`], so it can run in a simulator. It must not know client
//! connections, authentication or the command line. This crate has only the modules [`node`], [`mirror`] and
//! [`inspect`]. It re-exports the others from the crates below it, which `engine/docs/architecture.md` shows.
//!
//! Start from [`node::NodeConfig`], with which [`node::start`] starts a core, and from [`node::Core`], the handle
//! through which the server uses that core.

#[macro_use(planted)]
extern crate engine_runtime;

pub mod inspect;
#[cfg(feature = "sim")]
pub mod invariants;
pub mod mirror;
pub mod node;

pub use engine_client as client;
pub use engine_control::{controller, quorum};
pub use engine_coordinator::{coordinator, fetching, sharing};
pub use engine_metadata::metadata;
#[cfg(feature = "planted")]
pub use engine_runtime::planted;
pub use engine_runtime::{io, limits, link, memory, stats, version};
use engine_storage::remote;
pub use engine_storage::{log, replication, shard};
pub use wire::{costs, protocol, record};
