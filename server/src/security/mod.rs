//! Who is at the other end: what a node shows, whom it believes, and what it writes down of that.
//!
//! A [`listener`] has [`tls`], [`sasl`], both or neither, by the configs in its [`scope`]. [`node`] has all of a node's. Nothing here
//! knows a connection or a request: `authentication.rs` drives it for one, and `access.rs` decides what that one may do.

pub mod audit;
pub mod certificates;
pub mod listener;
pub mod lobby;
pub mod node;
pub mod principal;
pub mod sasl;
pub mod scope;
pub mod stores;
pub mod tls;
pub mod tokens;
