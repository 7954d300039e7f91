//! The information that each node announces at startup: its supported features and its endpoint (KIP-919).

use std::collections::BTreeMap;

use engine_metadata::brokers::{NodeInfo, Voter};
use engine_metadata::{MetadataImage, MetadataRecord, features};
use engine_runtime::version::Version;
use wire::protocol::Uuid;

use super::Context;

/// A node's report of its address and capabilities to the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeAnnouncement {
    /// The node id.
    pub id: i32,
    /// The id of the directory that holds the node's metadata log. The controller ignores the announcement unless this
    /// directory is registered for the node.
    pub directory_id: Uuid,
    /// The address at which other nodes reach this node, as `HOST:PORT`.
    pub address: String,
    /// The node's supported features, its controller endpoint and its disk generation. The disk generation is an
    /// ever-increasing counter stored on the node's disk, used to detect a disk restored from an older copy.
    pub node_info: NodeInfo,
    /// See [`MetadataImage::static_defaults`].
    pub static_defaults: BTreeMap<String, String>,
}

impl NodeAnnouncement {
    /// Returns the metadata records that store the node's announced address and capabilities, where they differ from
    /// `image`. The result is empty if the node is neither a quorum voter nor a registered broker.
    pub fn records_to_update(&self, image: &MetadataImage) -> Vec<MetadataRecord> {
        let NodeAnnouncement { id, directory_id, address, node_info, static_defaults } = self.clone();
        let voter = image.voters.get(&id).filter(|voter| voter.directory_id == directory_id);
        let is_broker = image.brokers.get(&id).is_some_and(|broker| broker.directories.contains(&directory_id));
        let mut records = Vec::new();
        if voter.is_some_and(|voter| voter.address != address) {
            records.push(MetadataRecord::Voter { id, voter: Some(Voter { directory_id, address }) });
        }
        if (voter.is_some() || is_broker) && image.node_infos.get(&id) != Some(&node_info) {
            records.push(MetadataRecord::NodeInfo { id, node_info });
        }
        let has_other_defaults = image.static_defaults.get(&id) != Some(&static_defaults);
        if (voter.is_some() || is_broker) && has_other_defaults && features::version(image) >= Version::V4 {
            records.push(MetadataRecord::StaticDefaults { id, configs: static_defaults });
        }
        records
    }
}

pub(super) fn announce(context: &mut Context<'_>, announcement: &NodeAnnouncement) {
    context.records.extend(announcement.records_to_update(context.image));
}
