//! What nodes send each other: [`frame`]s, whose bodies are [`field`]s one after another, over the connections of [`peers`].
//!
//! Knows no messages: those of replication and of the quorum stand with them.

pub mod field;
pub mod frame;
pub mod peers;
