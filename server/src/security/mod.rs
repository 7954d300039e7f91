//! Authentication, authorization and auditing.
//!
//! A [`listener`] uses [`tls`], [`sasl`], both or neither, according to the configs in its [`scope`]. [`node`] holds the
//! security state of a node, and [`reload`] refreshes its certificates and keys. [`authentication`] establishes the
//! principal of a connection, [`access`] checks its requests with the [`authorizer`], and [`changes`] records
//! administrative requests in the [`audit`] log.

pub mod access;
pub mod audit;
pub mod authentication;
pub mod authorizer;
pub(crate) mod caller;
pub mod certificates;
pub mod changes;
pub mod controller_listener;
mod error_response;
pub mod jaas;
pub mod listener;
pub mod node;
pub mod preauth;
pub mod principal;
pub mod reload;
pub mod sasl;
pub mod scope;
pub mod stores;
pub mod tls;
pub mod tokens;
