//! Protocol-level tests against a simulated broker: response contents and order, durability across power loss, and
//! isolation from misbehaving clients.

mod admin;
mod big_arrays;
#[path = "../../../engine/tests/node/captured_log.rs"]
mod captured_log;
#[path = "../simulation/cluster.rs"]
#[allow(dead_code, reason = "shared with the simulation, which uses more of it")]
mod cluster;
#[path = "../simulation/connection.rs"]
#[allow(dead_code, reason = "shared with the simulation, which uses more of it")]
mod connection;
mod coordinator_limits;
mod group_lag;
mod groups;
mod harness;
mod hostile;
mod identity;
mod internal_topics;
mod limits;
mod order;
mod share_groups;
mod tiered;
