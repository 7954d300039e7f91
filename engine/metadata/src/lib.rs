//! The cluster's state: brokers, topics, partitions, configs, ACLs and quotas, and the records that change it.
//!
//! This crate only represents the state. It does no I/O, and must not know how the controller decides or how a shard
//! reacts. Both depend on this crate, and so need not depend on each other.
//!
//! An image is exactly the result of applying the records in order, so it is the same on every node. A broker's static
//! settings are combined with it only when a config is read.
//!
//! Start from [`MetadataImage`], the state at one offset, and [`MetadataRecord`], one change to it.

#[macro_use(planted)]
extern crate engine_runtime;

pub mod acls;
pub mod brokers;
pub mod configs;
pub mod cordon;
pub mod dead_letters;
pub mod degraded;
pub mod deleted_names;
mod delta;
pub mod elections;
pub mod features;
pub mod handovers;
pub mod image;
pub mod min_isr;
pub mod mirrors;
pub mod operations;
pub mod partitions;
pub mod quotas;
pub mod records;
pub mod remote;
pub mod schema_ids;
pub mod scram;
pub mod session_timing;
pub mod slots;
pub mod slow_nodes;
pub mod tokens;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use configs::broker_configs::{BrokerValues, Settings};
pub use delta::MetadataDelta;
pub use image::MetadataImage;
pub use records::MetadataRecord;
use wire::protocol::Uuid;

/// The topics that store coordinator state. Only the broker writes to them.
const INTERNAL_TOPICS: [&str; 3] = ["__consumer_offsets", "__transaction_state", "__share_group_state"];

/// Returns true if `topic` stores coordinator state. Other names that start with `__` are ordinary user topics.
pub fn is_internal(topic: &str) -> bool {
    INTERNAL_TOPICS.contains(&topic)
}

/// The topic of the schema registry.
pub const SCHEMAS_TOPIC: &str = "_schemas";

/// Returns a random non-zero id whose text form does not start with '-', like Kafka's `Uuid.randomUuid`.
pub fn random_id(random: &mut dyn FnMut() -> u64) -> Uuid {
    loop {
        let id = Uuid((u128::from(random()) << 64 | u128::from(random())).to_be_bytes());
        if !id.is_zero() && !id.to_string().starts_with('-') {
            return id;
        }
    }
}

/// A new immutable snapshot of the cluster metadata, and its differences from the previous one.
pub type NewImage = (Arc<MetadataImage>, Arc<MetadataDelta>);

/// A persistent ordered map: a modified copy shares its unchanged parts with the original.
pub type Map<K, V> = rpds::RedBlackTreeMapSync<K, V>;

/// Stores `settings` under `key`, or removes the key if `settings` is empty.
fn replace<K: Ord, I, V>(all: &mut Map<K, BTreeMap<I, V>>, key: K, settings: BTreeMap<I, V>) {
    match settings.is_empty() {
        true => drop(all.remove_mut(&key)),
        false => all.insert_mut(key, settings),
    }
}
