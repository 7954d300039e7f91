//! The information that each node announces at startup: its supported features and its endpoint (KIP-919).

use super::Context;
use crate::metadata::brokers::{Profile, Voter};
use crate::metadata::{MetadataImage, MetadataRecord};
use crate::protocol::Uuid;

/// A node's report of its address and capabilities to the controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Introduction {
    /// The node id.
    pub id: i32,
    /// The id of the directory that holds the node's metadata log. A report with an unregistered directory is ignored.
    pub directory_id: Uuid,
    /// The address at which other nodes reach this node, as `HOST:PORT`.
    pub address: String,
    /// The node's supported features, endpoint and disk generation.
    pub profile: Profile,
}

impl Introduction {
    /// Returns the records that bring `image` up to date with this report. Returns none if the node is neither a voter
    /// nor a registered broker.
    pub fn news_to(&self, image: &MetadataImage) -> Vec<MetadataRecord> {
        let Introduction { id, directory_id, address, profile } = self.clone();
        let voter = image.voters.get(&id).filter(|voter| voter.directory_id == directory_id);
        let is_broker = image.brokers.get(&id).is_some_and(|broker| broker.directories.contains(&directory_id));
        let mut records = Vec::new();
        if voter.is_some_and(|voter| voter.address != address) {
            records.push(MetadataRecord::Voter { id, voter: Some(Voter { directory_id, address }) });
        }
        if (voter.is_some() || is_broker) && image.profiles.get(&id) != Some(&profile) {
            records.push(MetadataRecord::Profile { id, profile });
        }
        records
    }
}

pub(super) fn introduce(context: &mut Context<'_>, introduction: &Introduction) {
    context.records.extend(introduction.news_to(context.image));
}
