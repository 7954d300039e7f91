//! Cluster features (KIP-584): the levels that this build supports, and the levels finalized for the cluster.
//!
//! A feature is listed here only when all its APIs are implemented, because clients choose their protocol by the
//! advertised features. A feature has its implicit level until a metadata record sets another. An implicit level never
//! changes between releases, because nodes of different releases must agree on it.

use engine_runtime::version::Version;

use crate::brokers::{Endpoint, NodeInfo};
use crate::image::MetadataImage;

/// The feature whose level is the cluster's finalized [`Version`]. It is not in [`FEATURES`], which lists only Kafka's
/// features.
pub const CORELOG_VERSION: &str = "corelog.version";

/// The feature that enables eligible leader replicas (KIP-966) at level 1. `min.insync.replicas` can then be set per
/// cluster and per topic, but not per broker. Corelog always keeps an ELR, so the level cannot be lowered. A stored
/// level 0 only lifts the restrictions on `min.insync.replicas`.
pub const ELIGIBLE_LEADER_REPLICAS_VERSION: &str = "eligible.leader.replicas.version";

/// The feature that versions the quorum format. Level 1 allows the voters to change.
pub const KRAFT_VERSION: &str = "kraft.version";

/// The feature that enables streams groups (KIP-1071) at level 1.
pub const STREAMS_VERSION: &str = "streams.version";

/// The feature that versions the metadata format.
pub const METADATA_VERSION: &str = "metadata.version";

/// The feature that enables the consumer group protocol (KIP-848) at level 1.
pub const GROUP_VERSION: &str = "group.version";

/// The feature that enables share groups (KIP-932) at level 1, and their dead-letter queues (KIP-1191) at level 2.
pub const SHARE_VERSION: &str = "share.version";

/// A versioned cluster feature (KIP-584), with the levels that this build supports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Feature {
    /// The feature's name in Kafka.
    pub name: &'static str,
    /// The lowest level that this build supports.
    pub min: i16,
    /// The highest level that this build supports.
    pub max: i16,
    /// The finalized level if no metadata record sets one. Level 0 is not reported to clients.
    pub implicit: i16,
}

/// All features, sorted by name.
pub const FEATURES: &[Feature] = &[
    Feature { name: ELIGIBLE_LEADER_REPLICAS_VERSION, min: 0, max: 1, implicit: 1 },
    Feature { name: GROUP_VERSION, min: 0, max: 1, implicit: 1 },
    Feature { name: KRAFT_VERSION, min: 0, max: 1, implicit: 1 },
    // 7 is 3.3-IV3, 33 is 4.4-IV2.
    Feature { name: METADATA_VERSION, min: 7, max: 33, implicit: 33 },
    Feature { name: SHARE_VERSION, min: 0, max: 2, implicit: 2 },
    Feature { name: STREAMS_VERSION, min: 0, max: 1, implicit: 1 },
    // Version 2 is KIP-890: Produce 12, EndTxn 5 and TxnOffsetCommit 5 rely on it.
    Feature { name: "transaction.version", min: 0, max: 2, implicit: 2 },
];

/// Looks up a feature by name.
pub fn find(name: &str) -> Option<&'static Feature> {
    FEATURES.iter().find(|feature| feature.name == name)
}

/// Builds the description that this node reports to the controller: the feature levels that this build supports, with
/// [`CORELOG_VERSION`] up to `max_version`, and `controller_endpoint`.
pub fn local_node_info(max_version: Version, controller_endpoint: Option<Endpoint>) -> NodeInfo {
    let features = FEATURES.iter().map(|feature| (feature.name.to_owned(), feature.min..=feature.max));
    let own = (CORELOG_VERSION.to_owned(), Version::OLDEST_RUNNING.level()..=max_version.level());
    let features = features.chain([own]).collect();
    NodeInfo { features, controller_endpoint, ..NodeInfo::default() }
}

/// Returns the name and level of a finalized feature whose metadata this build cannot replay, if any.
pub fn unsupported(image: &MetadataImage) -> Option<(&str, i16)> {
    let mut own = local_node_info(Version::MAX, None);
    own.features.insert(CORELOG_VERSION.to_owned(), Version::OLDEST_STORED.level()..=Version::MAX.level());
    image.features.iter().map(|(name, level)| (name.as_str(), *level)).find(|(name, level)| !own.supports(name, *level))
}

/// Returns the cluster's finalized version, which limits the formats that any node may write.
pub fn version(image: &MetadataImage) -> Version {
    image.features.get(CORELOG_VERSION).map_or(Version::OLDEST_STORED, |level| Version::from_level(*level))
}

/// Returns true if this build may serve clients at the cluster's version. Otherwise a node only replays the metadata
/// log, votes and reports its versions.
pub fn can_serve(image: &MetadataImage) -> bool {
    version(image) >= Version::OLDEST_RUNNING
}

/// Returns the newest version that node `id` last reported, or `None` if the node has reported nothing yet.
pub fn max_version_of(image: &MetadataImage, id: i32) -> Option<Version> {
    let levels = image.node_infos.get(&id)?.features.get(CORELOG_VERSION)?;
    Some(Version::from_level(*levels.end()))
}

/// Returns the finalized level of a feature, or 0 if the feature is unknown.
pub fn level(image: &MetadataImage, name: &str) -> i16 {
    let finalised = image.features.get(name).copied();
    finalised.unwrap_or_else(|| find(name).map_or(0, |feature| feature.implicit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unsupported_levels_are_detected() {
        for (name, level, is_unsupported) in [
            (CORELOG_VERSION, 1, false),
            (CORELOG_VERSION, 99, true),
            (SHARE_VERSION, 2, false),
            (SHARE_VERSION, 3, true),
            ("new", 0, false),
            ("new", 1, true),
        ] {
            let mut image = MetadataImage::default();
            image.features.insert(name.to_owned(), level);
            assert_eq!(unsupported(&image), is_unsupported.then_some((name, level)));
        }
    }

    #[test]
    fn the_table_is_sorted_and_consistent() {
        assert!(FEATURES.is_sorted_by(|a, b| a.name < b.name));
        assert!(FEATURES.iter().all(|feature| feature.implicit == 0 || feature.implicit >= feature.min));
        assert!(FEATURES.iter().all(|feature| feature.implicit <= feature.max));
    }
}
