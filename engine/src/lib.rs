//! Corelog's engine: a node that ties the control plane and the shards together.
//!
//! All of the engine is deterministic given an [`engine_runtime::io::Io`], so it can run in a simulator. It must not
//! know client connections, authentication or the command line. `engine/docs/architecture.md` shows the crates below
//! this one.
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
