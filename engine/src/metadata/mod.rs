//! Metadata: what the cluster is.
//!
//! An image is its records applied in order, and nothing else; a delta says what some of them change. Nothing here decides,
//! and nothing depends on who looks: what a broker was started with joins the image where values are read.

pub mod acls;
pub mod brokers;
pub mod configs;
mod delta;
pub mod features;
pub mod image;
pub(crate) mod min_isr;
pub mod partitions;
pub mod quotas;
pub mod records;
pub mod scram;
pub mod tokens;

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::protocol::Uuid;
pub use configs::broker_configs::{BrokerValues, Settings};
pub use delta::MetadataDelta;
pub use image::MetadataImage;
pub use records::MetadataRecord;

/// The topics that coordinators keep their states in: only the broker itself writes them.
const INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Whether coordinators keep their states in the topic. Others whose names begin like theirs are their users' own.
pub fn is_internal(topic: &str) -> bool {
    INTERNAL_TOPICS.contains(&topic)
}

/// A random id that is not zero and whose text does not begin with '-' (as `Uuid.randomUuid` of Kafka).
pub fn random_id(random: &mut dyn FnMut() -> u64) -> Uuid {
    loop {
        let id = Uuid((u128::from(random()) << 64 | u128::from(random())).to_be_bytes());
        if !id.is_zero() && !id.to_string().starts_with('-') {
            return id;
        }
    }
}

/// An image, and what is not the same as in the one before it.
pub(crate) type NewImage = (Arc<MetadataImage>, Arc<MetadataDelta>);

/// A map of which a changed copy shares with the old one what did not change.
pub(crate) type Map<K, V> = rpds::RedBlackTreeMapSync<K, V>;

/// Puts settings into a map of them; where none are left, the key goes too.
fn replace<K: Ord, I, V>(all: &mut Map<K, BTreeMap<I, V>>, key: K, settings: BTreeMap<I, V>) {
    match settings.is_empty() {
        true => drop(all.remove_mut(&key)),
        false => all.insert_mut(key, settings),
    }
}
