//! The admin API under `/api/v1/`.
//!
//! [`service`] authenticates a request, limits it, and runs its handler on a separate thread. A handler is an ordinary
//! blocking function that gets a [`call::Call`] with the caller's admin client. [`endpoints`] lists the handlers, and a
//! test generates the OpenAPI document from that list.
//!
//! Invariant: a handler learns about the cluster only through the admin client, so it cannot bypass an ACL.

mod advertised;
mod call;
mod cluster;
mod cookies;
mod decoding;
mod endpoint;
mod endpoints;
mod groups;
mod listings;
mod mirrors;
#[cfg(test)]
mod openapi;
mod operations;
mod paging;
mod parameters;
mod records;
mod security;
pub(crate) mod service;
mod session;
mod topic_schemas;
mod topics;
