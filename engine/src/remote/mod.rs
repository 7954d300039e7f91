//! The remote tier: the objects that hold a partition's old records, and how one core reads and writes them.
//!
//! Objects are immutable. The metadata has a pointer to a partition's [`manifest`], which lists its objects, and each
//! object has an [`index`] of its checksum ranges. Checksums follow the same chain, so no unverified byte is served.
//! The store is untrusted, so every object also passes a [`validation`] when it is parsed and before it is written.
//! `engine/docs/tiered-storage.md` has the rules, TS1 to TS30. This module knows nothing about leaders or clients.

pub(crate) mod adoption;
pub(crate) mod backoff;
pub(crate) mod backup;
pub(crate) mod catalog;
pub(crate) mod client;
pub(crate) mod index;
pub(crate) mod listing;
pub(crate) mod manifest;
pub(crate) mod memory;
pub(crate) mod names;
pub(crate) mod reader;
pub(crate) mod retention;
pub(crate) mod settings;
pub(crate) mod validation;
pub(crate) mod verify;
pub(crate) mod writer;
