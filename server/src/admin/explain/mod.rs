//! Explains in plain sentences what is wrong with a partition, topic, group, node or cluster, and what to do next.
//!
//! The work has two halves. [`gather`] reads [`facts::Facts`] from the cluster. It continues when a permission, a broker
//! or the quorum is missing, and records what it could not see. [`diagnosis`] is a pure function from those facts to
//! typed findings, with its rules in [`partitions`], [`groups`], [`nodes`], [`security`], [`slow`] and [`mirrors`].
//! [`stopping`] uses the same facts to predict the effect of stopping nodes.
//!
//! This is the only place that judges health. `cluster status` and the console's overview also pass their facts to
//! [`diagnosis`], and take the states of nodes from [`facts::Facts::state`].
//!
//! Invariants: nothing here changes the cluster. A sentence states only facts that were seen. A step that can lose data
//! states the loss, and is offered only once its problem has lasted for [`facts::Thresholds::stuck_after`], unless
//! the problem cannot end by itself, as with a stopped partition of a mirror.

pub(crate) mod command;
pub(super) mod diagnosis;
mod elections;
pub(crate) mod facts;
pub(crate) mod finding;
pub(super) mod gather;
mod groups;
mod handovers;
mod mirrors;
mod nodes;
mod partitions;
mod security;
mod slow;
mod stopping;
#[cfg(test)]
mod tests;
mod throttles;
mod words;
