//! Gives each caller of the HTTP API an admin client with the caller's own identity.
//!
//! The API makes no decision on access to topics, groups or the cluster. [`login`] establishes the caller with the
//! settings of a client listener, and [`connector`] opens connections that the brokers attribute to that caller. ACLs,
//! quotas, connection limits and the audit log then apply as for a Kafka client. [`sessions`] remembers the logins of
//! browsers, [`oidc`] gets their tokens from an OpenID provider, and [`callers`] limits the work of each caller.
//!
//! Invariants: the admin client of a request never has another identity than the request. Nothing here runs on a core.

pub(crate) mod callers;
pub(crate) mod connector;
mod failures;
pub(crate) mod login;
pub(crate) mod oidc;
pub(crate) mod sessions;
pub(crate) mod verified;
