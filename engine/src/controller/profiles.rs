//! What each node says of itself at its start: the features that it supports, and where it is reached (KIP-919).

use super::Context;
use crate::metadata::brokers::{Profile, Voter};
use crate::metadata::{MetadataImage, MetadataRecord};
use crate::protocol::Uuid;

/// A node's word on itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Introduction {
    /// Its id.
    pub id: i32,
    /// The data directory with its metadata log: another process under that id has no say.
    pub directory_id: Uuid,
    /// Where other nodes reach it, as `HOST:PORT`.
    pub address: String,
    /// The rest.
    pub profile: Profile,
}

impl Introduction {
    /// The records by which the image would say that; none while it has the node neither as a voter nor as a broker.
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
