//! The broker: from sockets to shards.
//!
//! Read in this order: [`broker`] is what runs on each core, [`listener`] brings connections, [`security::authentication`] finds out
//! whose they are, [`connection`] cuts them into requests, [`dispatch`] finds the handler, [`handlers`] ask shards and controller. Only the
//! binary chooses a backend; everything here reaches the world through the engine's `Io`, but for the threads of
//! [`http`], which shows what [`figures`] counts, and of [`logging`].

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

mod admin;
pub mod allocator;
pub mod apis;
pub mod broker;
pub mod call;
pub mod cli;
pub mod client;
pub mod config;
pub mod connection;
pub mod cores;
pub mod dispatch;
pub mod figures;
pub mod handlers;
pub mod http;
pub mod limits;
pub mod listener;
pub mod logging;
pub mod memory;
pub mod quota;
pub mod run;
pub mod security;
pub mod unpacking;

#[cfg(test)]
mod docs;
