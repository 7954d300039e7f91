//! The state and the rules of the schema registry, which has the REST API of Confluent's registry.
//!
//! The state is the topic `_schemas`. Every broker follows it, and any broker may change it, so no node is elected.
//! `engine/docs/schema-registry.md` has the rules G1 to G23.
//!
//! The crate does no I/O, reads no clock and parses no schema. It reaches the brokers through [`Brokers`], the ACLs
//! through [`Permissions`] and the parsers through [`Parsers`], so the simulation runs the same code as a node.
//!
//! Start from these:
//! - [`Request::parse`] turns an HTTP request into a [`Query`] or a [`Change`].
//! - [`Follower`] reads the topic, and publishes each state as an immutable [`View`].
//! - [`Session::answer`] answers a query from a view, and [`Session::change`] makes a change.

#[macro_use(planted)]
extern crate engine_runtime;

mod candidate;
mod capacity;
mod changes;
mod error;
mod follower;
mod index;
mod queries;
mod records;
mod reply;
mod request;
mod schema;
mod session;
mod state;
#[cfg(test)]
mod tests;
mod writer;

pub use error::Error;
pub use follower::{Brokers, Follower, Publisher, View};
pub use reply::Reply;
pub use request::{Change, Query, Request};
pub use schema::{MAX_REFERENCES, SchemaKey};
pub use session::{MAX_SOURCE_BYTES, ParseError, Parsers, Permissions, ResolvedSchema, Scope, Session};
pub use writer::{Outcome, Store, view_for};
