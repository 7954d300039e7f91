//! The services that delete, rewrite, verify or move stored records.
//!
//! These services build on [`super::storage`] and do not call each other.

pub(super) mod compaction;
pub(super) mod delete_records;
pub(super) mod log_dir_moves;
pub(super) mod retention;
pub(super) mod scrub;
pub(super) mod truncation;
