//! What nodes send each other: [`frame`]s, whose bodies are [`field`]s one after another, over [`connection`]s. Those of a metadata
//! core are its [`peers`]; shards keep their own.
//!
//! Knows no messages: those of replication and of the quorum stand with them.

pub mod connection;
pub mod crowd;
pub mod field;
pub mod frame;
pub mod peers;
pub mod trust;
