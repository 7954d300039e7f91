//! Orders the versions of what clusters have saved in a store.

use engine_metadata::MetadataImage;
use engine_metadata::remote::RESTORE_PRODUCER_ID_GAP;
use serde::{Deserialize, Serialize};

/// A point in the history of the metadata, over all clusters that have used a store. It orders backups and manifests
/// without a clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Position {
    /// A number that every restore raises.
    pub restores: i64,
    /// The offset in the cluster's metadata log.
    pub metadata_offset: i64,
}

impl Position {
    /// Returns the position of `image` in its cluster's metadata.
    pub fn of(image: &MetadataImage) -> Position {
        Position { restores: image.next_producer_id / RESTORE_PRODUCER_ID_GAP, metadata_offset: image.offset }
    }
}

/// Contents with the position of the metadata that they were taken from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dated<T> {
    /// Tells which of two versions of the contents is newer.
    pub position: Position,
    /// The saved value.
    pub contents: T,
}
