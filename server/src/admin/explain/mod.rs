//! Explains in plain sentences what is wrong with a partition, topic, group, node or cluster, and what to do next.
//!
//! The work has two halves. [`gather`] reads [`facts::Facts`] from the cluster. It continues when a permission, a broker
//! or the quorum is missing, and records what it could not see. [`diagnosis`] is a pure function from those facts to
//! typed findings, with its rules in [`partitions`], [`groups`] and [`nodes`]. [`stopping`] uses the same facts to
//! predict the effect of stopping nodes.
//!
//! Invariants: nothing here changes the cluster. A sentence states only facts that were seen.

pub(crate) mod command;
mod diagnosis;
mod facts;
pub(crate) mod finding;
mod gather;
mod groups;
mod nodes;
mod partitions;
mod stopping;
#[cfg(test)]
mod tests;
mod words;
