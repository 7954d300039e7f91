//! Backups of the metadata and of committed offsets, from which a new cluster can be restored (TS26).
//!
//! ```text
//! backup/<instance id>/metadata/<20-digit milliseconds>-<nonce>
//! backup/<instance id>/brokers/<node id>/<20-digit milliseconds>-<nonce>
//! backup/<instance id>/offsets/<coordinator partition>/<20-digit milliseconds>-<nonce>
//! backup/<instance id>/restore/<milestone>
//! backup/<instance id>/restored-offsets/<old coordinator partition>/<nonce>
//! ```
//!
//! Each cluster has its own directory, so a restored cluster never displaces the backups of its predecessor. It saves
//! no metadata until its restore has finished, so a cluster's backup is never a part of another.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::client::StoreClient;
use super::retention::RetentionPolicy;
use crate::io::YieldBudget;
use crate::io::store::StoreError;
use crate::metadata::configs::broker_configs::is_safe_to_display;
use crate::metadata::configs::topic_configs::is_tiered;
use crate::metadata::records::encode_all;
use crate::metadata::remote::RESTORE_PRODUCER_ID_GAP;
use crate::metadata::{MetadataImage, MetadataRecord, Settings, is_internal};

pub(crate) const BACKUPS: &str = "backup";
/// The number of backups that are kept in each directory.
const KEPT: usize = 12;

/// A point in the history of the metadata, over all clusters that have used a store. It orders backups and manifests
/// without a clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Position {
    /// A number that every restore raises.
    pub restores: i64,
    /// The offset in the cluster's metadata log.
    pub metadata_offset: i64,
}

impl Position {
    pub(crate) fn of(image: &MetadataImage) -> Position {
        Position { restores: image.next_producer_id / RESTORE_PRODUCER_ID_GAP, metadata_offset: image.offset }
    }
}

/// Contents with the position of the metadata that they were taken from.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Dated<T> {
    pub position: Position,
    pub contents: T,
}

/// The effective settings of one broker that delete records or offsets, whatever their source.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct BrokerDefaults {
    /// The retention of a topic without configs of its own.
    pub retention: RetentionPolicy,
    /// `offsets.retention.minutes`, in milliseconds.
    pub offsets_retention_ms: i64,
}

impl BrokerDefaults {
    pub(crate) fn of(image: &MetadataImage, settings: &Settings) -> BrokerDefaults {
        let values = image.broker_values(settings);
        BrokerDefaults {
            retention: RetentionPolicy::inherited(&values),
            offsets_retention_ms: values.number("offsets.retention.minutes").saturating_mul(60_000),
        }
    }
}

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
pub(crate) struct SavedOffset {
    /// The partition's index.
    pub partition: i32,
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The text that the consumer committed with the offset.
    pub metadata: String,
}

/// The committed offsets of one coordinator partition, by group id and topic id.
pub(crate) type SavedOffsets = BTreeMap<String, BTreeMap<String, Vec<SavedOffset>>>;

/// The metadata of a cluster, without secrets and without the settings of its nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct SavedMetadata {
    /// The cluster's id, as clients see it.
    pub cluster_id: String,
    /// The ids of the registered brokers.
    pub brokers: BTreeSet<i32>,
    pub topics: Vec<SavedTopic>,
    /// The ids of the deleted topics that may still have objects.
    pub purges: Vec<String>,
    pub next_producer_id: i64,
    /// The ACLs, quotas, and cluster-wide and group configs, each as a metadata record in hexadecimal.
    settings: Vec<String>,
}

impl SavedMetadata {
    pub(crate) async fn of(image: &MetadataImage, yield_budget: &YieldBudget) -> SavedMetadata {
        let mut saved = SavedMetadata {
            cluster_id: image.cluster_id.clone(),
            brokers: image.brokers.keys().copied().collect(),
            next_producer_id: image.next_producer_id,
            ..SavedMetadata::default()
        };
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

pub(crate) fn brokers_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/brokers")
}

/// Returns the directory that lists the offsets that the cluster has restored from an old coordinator partition.
pub(crate) fn restored_offsets_directory(cluster_id: &str, partition: i32) -> String {
    format!("{BACKUPS}/{cluster_id}/restored-offsets/{partition}")
}

fn restore_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/restore")
}

/// A fact about a restore, which an object in the new cluster's directory records permanently.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Milestone<'a> {
    /// The restore of the cluster with this instance id has begun.
    Source(&'a str),
    /// The configs and quotas are restored.
    Settings,
    /// The old cluster has replaced the topic with this id by another of the same name.
    Replaced(&'a str),
    Acls,
    Finished,
}

impl Milestone<'_> {
    fn name(self) -> String {
        match self {
            Milestone::Source(id) => format!("source.{id}"),
            Milestone::Settings => "settings".to_owned(),
            Milestone::Replaced(id) => format!("replaced.{id}"),
            Milestone::Acls => "acls".to_owned(),
            Milestone::Finished => "finished".to_owned(),
        }
    }

    pub(crate) async fn record(self, client: &StoreClient, cluster_id: &str) -> Result<(), StoreError> {
        let name = self.name();
        client.put_verified(&format!("{}/{name}", restore_directory(cluster_id)), &Bytes::from(name)).await
    }
}

/// The milestones of the restore into one cluster.
pub(crate) struct Progress(BTreeSet<String>);

impl Progress {
    pub(crate) async fn load(client: &StoreClient, cluster_id: &str) -> Result<Progress, StoreError> {
        Ok(Progress::of(&client.list_all(&restore_directory(cluster_id)).await?, cluster_id))
    }

    /// Finds the cluster's milestones among the `names` of objects.
    pub(crate) fn of(names: &[String], cluster_id: &str) -> Progress {
        let directory = restore_directory(cluster_id) + "/";
        // An interrupted write to a directory leaves a file whose name has a suffix with `#`.
        let own = names.iter().filter_map(|name| name.strip_prefix(&directory)).filter(|name| !name.contains('#'));
        Progress(own.map(str::to_owned).collect())
    }

    pub(crate) fn has(&self, milestone: Milestone<'_>) -> bool {
        self.0.contains(&milestone.name())
    }

    /// Returns the instance id of the cluster that is restored, or `None` if no restore has begun.
    pub(crate) fn source(&self) -> Option<&str> {
        self.0.iter().find_map(|name| name.strip_prefix("source."))
    }

    pub(crate) fn replaced_topics(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|name| name.strip_prefix("replaced."))
    }

    /// Returns true if a restore has begun and not finished.
    pub(crate) fn is_unfinished(&self) -> bool {
        self.source().is_some() && !self.has(Milestone::Finished)
    }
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
) -> Result<Option<(i64, Dated<T>)>, StoreError> {
    let mut result = Ok(None);
    for name in client.list_all(directory).await?.iter().rev() {
        let Some(time) = time_of(name) else { continue };
        match client.get_sealed(name).await {
            Err(error) if error.kind.is_object_lost() => {
                let reason = format!("{name} is missing or corrupt, or was written by another version of Corelog");
                result = Err(StoreError::new(error.kind, reason));
            }
            read => return read.map(|contents| Some((time, contents))),
        }
    }
    result
}
