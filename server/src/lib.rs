//! The broker: from sockets to shards.
//!
//! Read in this order: [`broker`] is what runs on each core, [`listener`] brings connections, [`authentication`] finds out
//! whose they are, [`connection`] cuts them into requests, [`dispatch`] finds the handler, [`handlers`] ask shards and controller. Only the
//! binary chooses a backend; everything here reaches the world through the engine's `Io`, but for the threads of
//! [`metrics`], which shows what [`figures`] counts, and of [`logging`].

/// Whether this bug is put in; never without the feature `planted`.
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

pub mod access;
pub mod allocator;
pub mod apis;
pub mod authentication;
pub mod authorizer;
pub mod broker;
pub mod call;
pub mod changes;
pub mod client;
pub mod config;
pub mod connection;
pub mod cores;
pub mod dispatch;
pub mod figures;
pub mod handlers;
pub mod limits;
pub mod listener;
pub mod logging;
pub mod look;
pub mod memory;
pub mod metrics;
pub mod operate;
pub mod quota;
pub mod renewal;
pub mod run;
pub mod security;
pub mod unpacking;
