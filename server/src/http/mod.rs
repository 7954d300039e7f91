//! The HTTP port: the web console, the admin API, the schema registry, `/metrics` and the probes.
//!
//! [`server`] accepts connections on the tokio runtime, and routes their requests. `monitoring` serves the metrics and
//! the probes, `assets` the files of the console, `api` everything under `/api/`, and `registry` everything under
//! `/registry`. `origin` rejects the requests that another web site has caused.
//!
//! Invariants: this module never touches the io_uring instances or files of the data path, and a core never waits for it.
//! Its buffers count against [`corelog_broker::http_memory`].

pub(crate) mod api;
mod assets;
mod body;
mod connections;
mod monitoring;
mod origin;
mod preflight;
mod problem;
mod registry;
pub mod server;

pub use crate::gateway::oidc::OidcClient;
