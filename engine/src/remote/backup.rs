//! Backups of the metadata and of committed offsets, from which a new cluster can be restored (TS26).
//!
//! ```text
//! backup/<cluster id>/metadata/<20-digit milliseconds>-<nonce>
//! backup/<cluster id>/offsets/<coordinator partition>/<20-digit milliseconds>-<nonce>
//! backup/<cluster id>/restore/unfinished
//! ```
//!
//! Each cluster has its own directory, so a restored cluster never displaces the backups of its predecessor. It writes
//! no backup until its restore has finished, so a cluster's backup is never a part of another.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::client::StoreClient;
use crate::io::YieldBudget;
use crate::io::store::StoreError;
use crate::metadata::configs::broker_configs::is_safe_to_display;
use crate::metadata::configs::topic_configs::is_tiered;
use crate::metadata::records::encode_all;
use crate::metadata::{MetadataImage, MetadataRecord, is_internal};

pub(crate) const BACKUPS: &str = "backup";
/// The number of backups that are kept in each directory.
const KEPT: usize = 12;

/// A topic in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedTopic {
    /// The topic's name.
    pub name: String,
    /// The topic's id, in its text form.
    pub id: String,
    /// The number of partitions.
    pub partitions: usize,
    /// The number of replicas of the first partition.
    pub replication_factor: usize,
    /// The configs that are set on the topic.
    pub configs: BTreeMap<String, String>,
}

impl SavedTopic {
    /// Returns true if the topic has `remote.storage.enable=true`.
    pub fn is_tiered(&self) -> bool {
        is_tiered(&self.configs)
    }
}

/// A group's committed offset in a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedOffset {
    /// The partition's index.
    pub partition: i32,
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The text that the consumer committed with the offset.
    pub metadata: String,
}

/// The committed offsets of one coordinator partition, by group id and topic name. In the store, `/` and the topic's id
/// follow the name.
pub type SavedOffsets = BTreeMap<String, BTreeMap<String, Vec<SavedOffset>>>;

/// The metadata of a cluster, without secrets and without anything that describes its nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedMetadata {
    pub topics: Vec<SavedTopic>,
    /// The ids of the deleted topics that may still have objects.
    pub purges: Vec<String>,
    pub next_producer_id: i64,
    /// The ACLs, quotas, and cluster-wide and group configs, each as a metadata record in hexadecimal.
    settings: Vec<String>,
}

impl SavedMetadata {
    pub(crate) async fn of(image: &MetadataImage, yield_budget: &YieldBudget) -> SavedMetadata {
        let mut saved = SavedMetadata { next_producer_id: image.next_producer_id, ..SavedMetadata::default() };
        for topic in image.topics.values().filter(|topic| !is_internal(&topic.name)) {
            yield_budget.spend(1).await;
            saved.topics.push(SavedTopic {
                name: topic.name.clone(),
                id: topic.id.to_string(),
                partitions: topic.partitions.len(),
                replication_factor: topic.partitions[0].replicas.len() - topic.partitions[0].removing.len(),
                configs: topic.configs.clone(),
            });
        }
        saved.purges = image.remote.purges.keys().map(ToString::to_string).collect();
        for record in image.portable_settings() {
            yield_budget.spend(1).await;
            // Listeners and their files belong to the nodes.
            let is_of_node = |name: &str| ["listener", "ssl.", "sasl."].iter().any(|prefix| name.starts_with(prefix));
            if !matches!(&record, MetadataRecord::BrokerConfig { name, .. } if !is_safe_to_display(name) || is_of_node(name))
            {
                saved.settings.push(encode_all(&[record]).iter().map(|byte| format!("{byte:02x}")).collect());
            }
        }
        saved
    }

    /// Returns the ACLs, quotas and configs, or `None` if this build does not know one of the records.
    pub(crate) fn settings(&self) -> Option<Vec<MetadataRecord>> {
        let decode = |text: &String| {
            let byte = |at| u8::from_str_radix(text.get(at..at + 2)?, 16).ok();
            MetadataRecord::decode(&mut (0..text.len()).step_by(2).map(byte).collect::<Option<Bytes>>()?).ok()
        };
        self.settings.iter().map(decode).collect()
    }
}

pub(crate) fn metadata_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/metadata")
}

pub(crate) fn offsets_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/offsets")
}

/// Returns the name of the object that exists while the cluster is being restored.
pub(crate) fn restore_marker(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/restore/unfinished")
}

/// Returns true if a restore into the cluster has begun and not finished.
pub(crate) async fn is_restoring(client: &StoreClient, cluster_id: &str) -> Result<bool, StoreError> {
    Ok(client.list_all(&format!("{BACKUPS}/{cluster_id}/restore")).await?.contains(&restore_marker(cluster_id)))
}

/// Returns the time in a backup's name, in milliseconds since the Unix epoch.
pub(crate) fn time_of(name: &str) -> Option<i64> {
    let (time, nonce) = name.rsplit('/').next()?.split_once('-')?;
    // An interrupted write to a directory leaves a file with a suffix.
    time.parse().ok().filter(|_| u64::from_str_radix(nonce, 16).is_ok())
}

/// Adds a backup to `directory`. An empty backup is written only to supersede another.
pub(crate) async fn write(
    client: &StoreClient,
    directory: &str,
    sealed: &Bytes,
    is_empty: bool,
) -> Result<(), StoreError> {
    let names = client.list_all(directory).await?;
    if is_empty && names.is_empty() {
        return Ok(());
    }
    // The previous writer's clock may have been ahead.
    let after_newest = names.iter().filter_map(|name| time_of(name)).map(|time| time.saturating_add(1));
    let time = after_newest.fold(client.io().wall_clock_ms(), i64::max);
    client.put_verified(&format!("{directory}/{time:020}-{:016x}", client.io().random_u64()), sealed).await
}

/// Deletes the oldest backups in `directory`.
pub(crate) async fn prune(client: &StoreClient, directory: &str) -> Result<(), StoreError> {
    let mut names = client.list_all(directory).await?;
    names.truncate(names.len().saturating_sub(KEPT));
    client.delete_all(names, |_| true).await
}

/// Returns the newest intact backup in `directory` with its time, or `None` if the directory has no backup.
///
/// # Errors
/// If the store fails, or if every backup is corrupt.
pub(crate) async fn read<T: DeserializeOwned>(
    client: &StoreClient,
    directory: &str,
) -> Result<Option<(i64, T)>, StoreError> {
    let mut result = Ok(None);
    for name in client.list_all(directory).await?.iter().rev() {
        let Some(time) = time_of(name) else { continue };
        match client.get_sealed(name).await {
            Err(error) if error.kind.is_object_lost() => result = Err(error),
            read => return read.map(|contents| Some((time, contents))),
        }
    }
    result
}
