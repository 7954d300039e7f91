//! The cluster's state: brokers, topics, partitions, configs, ACLs and quotas, and the records that change it.
//!
//! This crate only represents the state. It does no I/O, and must not know how the controller decides or how a shard
//! reacts. Both depend on this crate, and so need not depend on each other.
//!
//! Start from [`metadata::MetadataImage`], the state at one offset, and [`metadata::MetadataRecord`], one change to it.

#[macro_use(planted)]
extern crate engine_runtime;

pub mod metadata;
