//! The history checker: verifies client observations against the guarantees of a commit log.
//!
//! A simulation, real clients or a load generator feed it events in the order in which clients observed them. A
//! [`Violation`] is recorded only for behaviour that no correct log could show. A request without a response may or may
//! not have taken effect.
//!
//! The checker must not know how the broker works, so it depends on no other crate. Start from [`History`].
//!
//! The invariants follow Jepsen's Kafka workload:
//! - I1: an acknowledged value stays at its offset.
//! - I2: no value appears twice.
//! - I3: no value appears that was never sent.
//! - I4: the value at an offset never changes.
//! - I5: each producer's order is preserved.
//! - I6: transactions are atomic and isolated; see [`Transactions`].
//! - I8: group offsets and partition ownership are consistent; see [`Groups`].
//! - I12: end offsets never decrease.

mod graph;
mod groups;
mod history;
pub mod payload;
mod transactions;

pub use groups::Groups;
pub use history::{History, Partition, Rule, Summary, Violation};
pub use transactions::{CommittedRead, Transactions};
