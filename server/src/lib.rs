//! The Corelog broker: the Kafka protocol layer between client sockets and the engine's shards.
//!
//! A good reading order follows a request:
//! - [`broker`] holds the state of each core.
//! - [`listener`] accepts connections.
//! - [`security::authentication`] identifies the client.
//! - [`connection`] splits the stream into requests.
//! - [`dispatch`] selects the handler.
//! - [`handlers`] call the shards and the controller.
//!
//! All I/O goes through the engine's `Io`, and only the binary chooses its backend. The exceptions are the threads of
//! [`logging`], of [`supervisor`] and of [`http`], which serves the console and the counters of [`stats`]. The operator
//! commands in [`cli`] and the checks in [`host`] also use blocking I/O.

/// Evaluates to true if the given planted bug (a deliberate defect that tests must catch) is enabled. Always false
/// without the `planted` feature.
#[cfg(feature = "planted")]
macro_rules! planted {
    ($bug:ident) => {
        engine::planted::is(engine::planted::Bug::$bug)
    };
}
#[cfg(not(feature = "planted"))]
macro_rules! planted {
    ($bug:ident) => {
        false
    };
}

mod admin;
pub mod allocator;
pub mod apis;
pub mod broker;
pub mod cli;
pub mod client;
pub mod config;
pub mod connection;
pub mod cores;
pub mod dispatch;
mod gateway;
pub mod handlers;
pub mod host;
pub mod http;
pub mod http_memory;
pub mod large_requests;
mod limit_monitor;
pub mod limits;
pub mod listener;
pub mod logging;
pub mod quota;
pub mod remote_store;
pub mod request;
pub mod response_memory;
pub mod run;
mod runtime;
pub mod security;
pub mod sizing;
pub mod stats;
pub mod supervisor;
pub mod working_memory;

#[cfg(test)]
mod docs;
