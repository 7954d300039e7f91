//! Protocol-level tests against a simulated broker: response contents and order, durability across power loss, and
//! isolation from misbehaving clients.

pub(crate) mod admin;
mod authorized_lists;
mod big_arrays;
mod coordinator_limits;
mod error_codes;
mod group_lag;
pub(crate) mod groups;
mod harness;
mod hostile;
mod identity;
mod internal_topics;
mod limits;
mod order;
mod retention;
pub(crate) mod share_groups;
mod shared_reads;
mod slow_consumers;
mod stopping;
mod streams_groups;
pub(crate) mod subscriptions;
pub(crate) mod tiered;
