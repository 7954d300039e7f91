//! The Kafka protocol layer of Corelog: everything between a client's socket and the engine's shards.
//!
//! Every record and every Kafka request passes through this crate. It accepts connections, authenticates clients,
//! applies ACLs, quotas and memory limits, and has a handler for each API.
//!
//! The crate must not know the command line, configuration files, HTTP or an async runtime other than the engine's. Its
//! cores do all I/O through the engine's `Io`, so the simulation runs the same code as the binary. Only the threads of
//! [`logging`], [`metrics`] and [`run::sampler`], and the loading of keys in [`security`], use the system directly.
//!
//! Start from these:
//! - [`run::run_core`] runs one core of a node, given a [`broker::BrokerConfig`].
//! - [`broker::Broker`] is the state that the connections and handlers of one core share.
//! - [`request::RequestContext`] is one request, as a handler sees it.
//!
//! A request passes through [`listener`], [`connection`] and [`dispatch`] to one of the [`handlers`]. The table in
//! [`apis`] selects the handler.

#[macro_use(planted)]
extern crate engine_runtime;

pub mod addresses;
pub mod allocator;
pub mod apis;
mod bandwidth_monitor;
pub mod broker;
pub mod client;
pub mod connection;
pub mod consumer_pace;
mod core_chooser;
pub mod dispatch;
pub mod drain;
pub mod handlers;
pub mod health;
pub mod http_memory;
pub mod iops_monitor;
pub mod large_requests;
mod limit_monitor;
pub mod limits;
pub mod listener;
pub mod logging;
pub mod metrics;
pub mod quota;
pub mod record_memory;
mod reload;
pub mod request;
pub mod response_memory;
pub mod run;
pub mod security;
mod settings_monitor;
pub mod stats;
mod verified_partitions;
pub mod working_memory;
