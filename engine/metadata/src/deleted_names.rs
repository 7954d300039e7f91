//! The names of deleted topics, by which a broker tells its own leftover directories from an operator's copies.

use wire::protocol::Uuid;
use wire::record::crc;

use crate::{Map, MetadataRecord};

/// The checksums of the names of the topics in [`super::MetadataImage::deleted`]. Unlike a name, a checksum has a small,
/// fixed size.
///
/// Every deletion adds a name, but only a snapshot of level 4 or later keeps it. Two images with the same offset can
/// therefore know different names. Only a broker's decisions about its own disk may depend on them, and all values
/// compare as equal.
#[derive(Debug, Clone, Default)]
pub struct DeletedNames(Map<Uuid, u32>);

impl PartialEq for DeletedNames {
    fn eq(&self, _: &DeletedNames) -> bool {
        true
    }
}

impl DeletedNames {
    /// Returns whether the deleted topic `id` had this name, or `None` if its name is unknown.
    pub fn was_named(&self, id: Uuid, name: &str) -> Option<bool> {
        self.0.get(&id).map(|checksum| *checksum == checksum_of(name))
    }

    /// Returns true if any deleted topic is known to have had this name.
    pub fn contains(&self, name: &str) -> bool {
        let wanted = checksum_of(name);
        self.0.values().any(|checksum| *checksum == wanted)
    }

    pub(super) fn insert(&mut self, id: Uuid, checksum: u32) {
        self.0.insert_mut(id, checksum);
    }

    pub(super) fn remove(&mut self, id: Uuid) {
        self.0.remove_mut(&id);
    }

    pub(super) fn to_records(&self) -> impl Iterator<Item = MetadataRecord> {
        self.0.iter().map(|(id, checksum)| MetadataRecord::DeletedName { id: *id, checksum: *checksum })
    }
}

pub(super) fn checksum_of(name: &str) -> u32 {
    crc::of(name.as_bytes())
}

#[cfg(test)]
mod tests {
    use super::super::MetadataImage;
    use super::super::features::CORELOG_VERSION;
    use super::*;

    #[test]
    fn a_snapshot_keeps_the_names_from_level_4_on() {
        let id = Uuid([1; 16]);
        let image_of = |records: &[MetadataRecord]| {
            let mut image = MetadataImage::default();
            assert_eq!(records.iter().try_for_each(|record| image.apply(record)), Ok(()));
            image
        };
        for (level, expected) in [(3, [None, None]), (4, [Some(true), Some(false)])] {
            let image = image_of(&[
                MetadataRecord::Feature { name: CORELOG_VERSION.to_owned(), level },
                MetadataRecord::Topic { id, name: "orders".to_owned() },
                MetadataRecord::RemoveTopic { id },
            ]);
            assert_eq!(image.deleted_names.was_named(id, "orders"), Some(true));
            let names = image_of(&image.to_records()).deleted_names;
            assert_eq!(["orders", "backup"].map(|name| names.was_named(id, name)), expected);
        }
    }
}
