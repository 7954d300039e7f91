//! A node's schema registry, and the tools that decode records with any registry.
//!
//! The crate [`registry`] has the state and the rules. [`service`] runs them on a node: [`store`] follows and writes
//! the topic, and [`access`] applies the ACLs. [`workers`] parse schemas in child processes. [`client`] talks to a
//! registry over HTTP, [`decoder`] turns records into JSON, and [`encoding`] does the reverse.
//!
//! Invariant: nothing here starts a thread, a connection or a process before its first use, or before the topic exists.

pub(crate) mod access;
pub(crate) mod client;
pub(crate) mod decoder;
pub(crate) mod encoding;
pub(crate) mod service;
mod store;
pub(crate) mod workers;

pub(crate) use ::registry::{ResolvedSchema, SchemaKey};

pub(crate) use self::service::Registry;
