//! Authentication, authorization and auditing.
//!
//! A [`listener`] uses [`tls`], [`sasl`], both or neither, according to the configs in its [`scope`]. [`node`] holds
//! the security state of a node. The [`authorizer`] evaluates ACLs, and [`audit`] logs denials and changes.
//! [`ineffective`] finds the settings that have no effect.
//!
//! This module knows nothing of connections or requests. `connection::authentication` establishes the principal of a
//! connection, and `handlers::access` checks its requests.

pub mod audit;
pub mod authorizer;
pub mod caller;
pub mod certificates;
pub mod controller_listener;
pub mod ineffective;
pub mod jaas;
pub mod listener;
pub mod local_peers;
pub mod node;
pub mod preauth;
pub mod principal;
pub mod sasl;
pub mod scope;
pub mod tls;
pub mod tokens;

pub use credentials::stores;

#[cfg(test)]
mod format_tests;
