//! Features of the cluster (KIP-584): which levels this build supports, and which are finalised.
//!
//! A feature stands in the table once all its APIs are served, never before: clients choose their protocol by
//! it. A cluster is founded with the table's levels; UpdateFeatures moves them.

use super::brokers::{Endpoint, Profile};
use super::image::MetadataImage;
use super::min_isr::MIN_ISR_VERSION;

/// Whether replicas that have all that was acknowledged are known when they are not in sync (KIP-966), from level 1
/// on. `min.insync.replicas` is then the cluster's matter and its topics', not a broker's.
pub(crate) const ELIGIBLE_LEADER_REPLICAS_VERSION: &str = "eligible.leader.replicas.version";

/// The level of the quorum's format: from 1 on its voters may change.
pub(crate) const KRAFT_VERSION: &str = "kraft.version";

/// Kafka 4.1 knows this feature and supports none of its levels but 0, which tools ask for.
pub(crate) const STREAMS_VERSION: &str = "streams.version";

/// The level of the metadata's format.
pub(crate) const METADATA_VERSION: &str = "metadata.version";

/// Whether there are groups of the consumer protocol (KIP-848): from level 1 on.
pub const GROUP_VERSION: &str = "group.version";

/// Whether there are share groups: from level 1 on.
pub(crate) const SHARE_VERSION: &str = "share.version";

/// A feature and its levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feature {
    /// Kafka's name.
    pub name: &'static str,
    /// The lowest level that this build supports.
    pub min: i16,
    /// The highest level that this build supports.
    pub max: i16,
    /// The level that a new cluster has; 0 is not told.
    pub initial: i16,
}

/// All features, sorted by name.
pub const FEATURES: &[Feature] = &[
    Feature { name: ELIGIBLE_LEADER_REPLICAS_VERSION, min: 0, max: 1, initial: 1 },
    Feature { name: GROUP_VERSION, min: 0, max: 1, initial: 1 },
    Feature { name: KRAFT_VERSION, min: 0, max: 1, initial: 1 },
    // 7 is 3.3-IV3, 27 is 4.1-IV1.
    Feature { name: METADATA_VERSION, min: 7, max: 27, initial: 27 },
    // KIP-932, which Kafka 4.1 has as a preview: finalised only by who asks for it.
    Feature { name: SHARE_VERSION, min: 0, max: 1, initial: 0 },
    // Version 2 is KIP-890: Produce 12, EndTxn 5 and TxnOffsetCommit 5 rely on it.
    Feature { name: "transaction.version", min: 0, max: 2, initial: 2 },
];

/// The feature of that name.
pub(crate) fn find(name: &str) -> Option<&'static Feature> {
    FEATURES.iter().find(|feature| feature.name == name)
}

/// That of a node of this build.
pub(crate) fn own_profile(controller_endpoint: Option<Endpoint>) -> Profile {
    let features = FEATURES.iter().map(|feature| (feature.name.to_owned(), feature.min..=feature.max));
    let features = features.chain([(MIN_ISR_VERSION.to_owned(), 0..=1)]).collect();
    Profile { features, controller_endpoint, ..Profile::default() }
}

/// A finalised level that this build cannot run with, and its feature.
pub(crate) fn unsupported(image: &MetadataImage) -> Option<(&str, i16)> {
    let own = own_profile(None);
    image.features.iter().map(|(name, level)| (name.as_str(), *level)).find(|(name, level)| !own.supports(name, *level))
}

/// The level of a feature that is in force; 0 if there is no such feature.
pub fn level(image: &MetadataImage, name: &str) -> i16 {
    let finalised = image.features.get(name).copied();
    finalised.unwrap_or_else(|| find(name).map_or(0, |feature| feature.initial))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_of_a_newer_build_is_told() {
        for (name, level, is_told) in
            [(SHARE_VERSION, 1, false), (SHARE_VERSION, 2, true), ("new", 0, false), ("new", 1, true)]
        {
            let mut image = MetadataImage::default();
            image.features.insert(name.to_owned(), level);
            assert_eq!(unsupported(&image), is_told.then_some((name, level)));
        }
    }

    #[test]
    fn the_table_is_sorted_and_consistent() {
        assert!(FEATURES.is_sorted_by(|a, b| a.name < b.name));
        assert!(FEATURES.iter().all(|feature| feature.initial == 0 || feature.initial >= feature.min));
        assert!(FEATURES.iter().all(|feature| feature.initial <= feature.max));
    }
}
