//! Backups of the metadata, of committed offsets and of schemas, from which a new cluster can be restored (TS26).
//!
//! ```text
//! backup/<instance id>/metadata/<20-digit milliseconds>-<nonce>
//! backup/<instance id>/brokers/<node id>/<20-digit milliseconds>-<nonce>
//! backup/<instance id>/offsets/<coordinator partition>/<20-digit milliseconds>-<nonce>
//! backup/<instance id>/schemas/<20-digit milliseconds>-<nonce>
//! backup/<instance id>/restore/<milestone>
//! backup/<instance id>/restored-offsets/<old coordinator partition>/<nonce>
//! ```
//!
//! Each cluster has its own directory, so a restored cluster never displaces the backups of its predecessor. It saves
//! no metadata until its restore has finished, so a cluster's backup is never a part of another.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use engine_metadata::configs::topic_configs::is_tiered;
use engine_metadata::remote::MAX_SAVED_PRODUCER_ID;
use engine_metadata::{MetadataImage, Settings, is_internal};
use engine_runtime::io::YieldBudget;
use engine_runtime::io::store::StoreError;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use wire::protocol::Uuid;
use wire::protocol::decoder::MAX_STRING_BYTES;

use super::client::{MAX_PARSED_BYTES, StoreClient};
use super::position::Dated;
use super::retention::RetentionPolicy;
use super::settings::{self, SavedSetting, shorten};
use super::validation::{Checked, MAX_NAME_BYTES, parse_json, require, validate_description};

/// The store's directory for the backups of all clusters.
pub const BACKUPS: &str = "backup";
/// The number of backups that are kept in each directory.
const KEPT: usize = 12;
/// The number of backups in a directory that a restore tries, beginning with the newest.
const MAX_TRIED: usize = 4 * KEPT;
/// The number of invalid items of one backup that are described.
const MAX_DESCRIBED_ITEMS: usize = 100;
/// The greatest `offsets.retention.minutes`, in milliseconds.
pub const MAX_OFFSETS_RETENTION_MS: i64 = i32::MAX as i64 * 60_000;

/// The contents of one kind of backup.
pub trait Contents: Serialize + DeserializeOwned + Send + 'static {
    /// Validates the contents (TS29). An invalid item, such as a topic or a setting, is moved to `rejected`, so that it
    /// does not prevent the restore of the others.
    fn validate(&mut self, rejected: &mut Rejected) -> Checked;
}

/// Describes the invalid items of a backup.
#[derive(Debug, Default)]
pub struct Rejected {
    described: Vec<String>,
    count: usize,
}

impl Rejected {
    /// Returns true if `result` is `Ok`, and otherwise notes the item that it describes.
    fn passes<T>(&mut self, result: Result<T, String>) -> bool {
        let Err(description) = result else { return true };
        self.count += 1;
        self.described.extend((self.count <= MAX_DESCRIBED_ITEMS).then_some(description));
        false
    }

    /// Returns a line for each of the first invalid items, and one that counts the others.
    pub fn into_descriptions(self) -> impl Iterator<Item = String> {
        let more = self.count - self.described.len();
        self.described.into_iter().chain((more > 0).then(|| format!("{more} more items are not valid")))
    }
}

/// Parses and validates an unsealed backup, which may take `max_bytes` of memory.
pub fn parse<T: Contents>(json: &[u8], max_bytes: usize) -> Checked<(Dated<T>, Rejected)> {
    let mut backup: Dated<T> = parse_json(json, max_bytes)?;
    let mut rejected = Rejected::default();
    backup.contents.validate(&mut rejected)?;
    Ok((backup, rejected))
}

/// Checks that `text` is a topic id in the form that the names in the store have.
fn validate_topic_id(text: &str) -> Checked {
    require(text.parse().is_ok_and(|id: Uuid| id != Uuid::ZERO && id.to_string() == text), "the topic id is malformed")
}

/// The effective settings of one broker that delete records or offsets, whatever their source.
#[derive(Debug, Serialize, Deserialize)]
pub struct BrokerDefaults {
    /// The retention of a topic without configs of its own.
    pub retention: RetentionPolicy,
    /// `offsets.retention.minutes`, in milliseconds.
    pub offsets_retention_ms: i64,
}

impl BrokerDefaults {
    /// Takes the defaults from a broker's metadata and startup settings.
    pub fn of(image: &MetadataImage, settings: &Settings) -> BrokerDefaults {
        let values = image.broker_values(settings);
        BrokerDefaults {
            retention: RetentionPolicy::inherited(&values),
            offsets_retention_ms: values.number("offsets.retention.minutes").saturating_mul(60_000),
        }
    }
}

impl Contents for BrokerDefaults {
    fn validate(&mut self, _: &mut Rejected) -> Checked {
        self.retention.validate()?;
        require((0..=MAX_OFFSETS_RETENTION_MS).contains(&self.offsets_retention_ms), "its retention is out of range")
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

    /// Checks the topic's values, which come from the untrusted store (TS29).
    pub fn validate(&self) -> Checked {
        validate_topic_id(&self.id)?;
        require((1..=i16::MAX as usize).contains(&self.replication_factor), "the replication factor is out of range")?;
        validate_description(&self.name, self.partitions, &self.configs)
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

/// The committed offsets of one coordinator partition, by group id and topic id.
pub type SavedOffsets = BTreeMap<String, BTreeMap<String, Vec<SavedOffset>>>;

impl Contents for SavedOffsets {
    fn validate(&mut self, rejected: &mut Rejected) -> Checked {
        let validate_topic = |(topic_id, offsets): (&String, &Vec<SavedOffset>)| {
            validate_topic_id(topic_id)?;
            let mut partitions = BTreeSet::new();
            offsets.iter().try_for_each(|saved| {
                require(saved.partition >= 0 && saved.offset >= 0, "a partition or an offset is negative")?;
                require(partitions.insert(saved.partition), "a partition is repeated")?;
                require(saved.metadata.len() <= MAX_STRING_BYTES, "the metadata of an offset is too long")
            })
        };
        self.retain(|group, topics| {
            let checked = require(group.len() <= MAX_STRING_BYTES, "the group id is too long")
                .and_then(|()| topics.iter().try_for_each(validate_topic));
            rejected.passes(checked.map_err(|reason| format!("the offsets of group {}: {reason}", shorten(group))))
        });
        Ok(())
    }
}

/// The live records of the topic `_schemas`.
#[derive(Debug, Serialize, Deserialize)]
pub struct SavedSchemas {
    /// The topic's id, in its text form.
    pub topic_id: String,
    /// The key and the value of each record, in the order of their offsets.
    pub records: Vec<(String, String)>,
}

impl Contents for SavedSchemas {
    /// The registry checks each record when it reads the topic.
    fn validate(&mut self, _: &mut Rejected) -> Checked {
        validate_topic_id(&self.topic_id)
    }
}

/// The metadata of a cluster, without secrets and without the settings of its nodes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct SavedMetadata {
    /// The cluster's id, as clients see it.
    pub cluster_id: String,
    /// The ids of the registered brokers.
    pub brokers: BTreeSet<i32>,
    /// The topics, with their configs.
    pub topics: Vec<SavedTopic>,
    /// The ids of the deleted topics that may still have objects.
    pub purges: Vec<String>,
    /// The first producer id that the cluster had not allocated.
    pub next_producer_id: i64,
    /// The ACLs, quotas, and cluster-wide and group configs.
    pub settings: Vec<SavedSetting>,
    /// The cluster had used only lower schema ids. Absent at level 1. A reader may ignore it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub schema_ids_end: Option<i64>,
}

impl Contents for SavedMetadata {
    fn validate(&mut self, rejected: &mut Rejected) -> Checked {
        require((1..=MAX_NAME_BYTES).contains(&self.cluster_id.len()), "its cluster id is empty or too long")?;
        let mut ids = BTreeSet::new();
        self.topics.retain(|topic| {
            let checked = topic.validate().and_then(|()| require(ids.insert(topic.id.clone()), "its id is repeated"));
            rejected.passes(checked.map_err(|reason| format!("topic {}: {reason}", shorten(&topic.name))))
        });
        self.purges.retain(|id| {
            let checked = validate_topic_id(id).and_then(|()| require(!ids.contains(id), "the topic also exists"));
            rejected.passes(checked.map_err(|reason| format!("the deletion of topic {}: {reason}", shorten(id))))
        });
        self.settings.retain(|setting| rejected.passes(setting.record()));
        let next = self.next_producer_id;
        if !(0..MAX_SAVED_PRODUCER_ID).contains(&next) {
            rejected.passes::<()>(Err(format!("next_producer_id {next}: it is out of range")));
            self.next_producer_id = 0;
        }
        Ok(())
    }
}

impl SavedMetadata {
    /// Copies the metadata to save from `image`, yielding as `yield_budget` requires.
    pub async fn of(image: &MetadataImage, yield_budget: &YieldBudget) -> SavedMetadata {
        let mut saved = SavedMetadata {
            cluster_id: image.cluster_id.clone(),
            brokers: image.brokers.keys().copied().collect(),
            next_producer_id: image.next_producer_id,
            schema_ids_end: Some(image.schema_ids.end).filter(|end| *end > 1),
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
            if settings::check(&record).is_ok() {
                saved.settings.push(SavedSetting::of(record));
            }
        }
        saved
    }
}

/// Returns the directory of a cluster's metadata backups.
pub fn metadata_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/metadata")
}

/// Returns the directory of the backups of a cluster's committed offsets.
pub fn offsets_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/offsets")
}

/// Returns the directory of the backups of a cluster's schemas.
pub fn schemas_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/schemas")
}

/// Returns the directory of the backups of a cluster's broker defaults.
pub fn brokers_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/brokers")
}

/// Returns the directory that lists the offsets that the cluster has restored from an old coordinator partition.
pub fn restored_offsets_directory(cluster_id: &str, partition: i32) -> String {
    format!("{BACKUPS}/{cluster_id}/restored-offsets/{partition}")
}

fn restore_directory(cluster_id: &str) -> String {
    format!("{BACKUPS}/{cluster_id}/restore")
}

/// A fact about a restore, which an object in the new cluster's directory records permanently.
#[derive(Debug, Clone, Copy)]
pub enum Milestone<'a> {
    /// The restore of the cluster with this instance id has begun.
    Source(&'a str),
    /// The store has the new cluster's marker, and the producer ids and the purges are restored.
    TakenOver,
    /// The configs and quotas are restored.
    Settings,
    /// The old cluster has replaced the topic with this id by another of the same name.
    Replaced(&'a str),
    /// The ACLs are restored.
    Acls,
    /// The restore is complete.
    Finished,
}

impl Milestone<'_> {
    fn name(self) -> String {
        match self {
            Milestone::Source(id) => format!("source.{id}"),
            Milestone::TakenOver => "taken-over".to_owned(),
            Milestone::Settings => "settings".to_owned(),
            Milestone::Replaced(id) => format!("replaced.{id}"),
            Milestone::Acls => "acls".to_owned(),
            Milestone::Finished => "finished".to_owned(),
        }
    }

    /// Writes the object that records this milestone for the cluster `cluster_id`.
    pub async fn record(self, client: &StoreClient, cluster_id: &str) -> Result<(), StoreError> {
        let name = self.name();
        client.put_verified(&format!("{}/{name}", restore_directory(cluster_id)), &Bytes::from(name)).await
    }
}

/// The milestones of the restore into one cluster.
pub struct Progress(BTreeSet<String>);

impl Progress {
    /// Lists the milestones of the cluster `cluster_id` in the store.
    pub async fn load(client: &StoreClient, cluster_id: &str) -> Result<Progress, StoreError> {
        Ok(Progress::of(&client.list_all(&restore_directory(cluster_id)).await?, cluster_id))
    }

    /// Finds the cluster's milestones among the sorted `names` of objects.
    pub fn of(names: &[String], cluster_id: &str) -> Progress {
        let directory = restore_directory(cluster_id) + "/";
        // An interrupted write to a directory leaves a file whose name has a suffix with `#`.
        let later = &names[names.partition_point(|name| *name < directory)..];
        let own = later.iter().map_while(|name| name.strip_prefix(&directory)).filter(|name| !name.contains('#'));
        Progress(own.map(str::to_owned).collect())
    }

    /// Returns true if the restore has reached `milestone`.
    pub fn has(&self, milestone: Milestone<'_>) -> bool {
        self.0.contains(&milestone.name())
    }

    /// Returns the instance id of the cluster that is restored, or `None` if no restore has begun.
    pub fn source(&self) -> Option<&str> {
        self.0.iter().find_map(|name| name.strip_prefix("source."))
    }

    /// Returns the topic id of each [`Milestone::Replaced`].
    pub fn replaced_topics(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|name| name.strip_prefix("replaced."))
    }

    /// Returns true if a restore has begun and not finished.
    pub fn is_unfinished(&self) -> bool {
        self.source().is_some() && !self.has(Milestone::Finished)
    }
}

/// Returns the time in a backup's name, in milliseconds since the Unix epoch.
pub fn time_of(name: &str) -> Option<i64> {
    let (time, nonce) = name.rsplit('/').next()?.split_once('-')?;
    // An interrupted write to a directory leaves a file with a suffix.
    time.parse().ok().filter(|_| u64::from_str_radix(nonce, 16).is_ok())
}

/// Adds a backup to `directory`. An empty backup is written only to supersede another.
pub async fn write(client: &StoreClient, directory: &str, sealed: &Bytes, is_empty: bool) -> Result<(), StoreError> {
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
pub async fn prune(client: &StoreClient, directory: &str) -> Result<(), StoreError> {
    let mut names = client.list_all(directory).await?;
    names.truncate(names.len().saturating_sub(KEPT));
    client.delete_all(names, |_| true).await
}

/// The result of reading a directory of backups.
pub struct Found<T> {
    /// The name and the contents of the newest valid backup.
    pub newest: Option<(String, Dated<T>)>,
    /// Names each newer backup that is not valid, and describes the invalid items that `newest` has lost.
    pub problems: Vec<String>,
}

impl<T> Found<T> {
    /// Returns true if the directory has backups, and none of them is valid.
    pub fn is_lost(&self) -> bool {
        self.newest.is_none() && !self.problems.is_empty()
    }

    /// Returns the contents of the newest valid backup, if there is one.
    pub fn into_contents(self) -> Option<T> {
        self.newest.map(|(_, backup)| backup.contents)
    }
}

/// Reads the newest valid backup in `directory`.
///
/// # Errors
/// If the store fails.
pub async fn read<T: Contents>(client: &StoreClient, directory: &str) -> Result<Found<T>, StoreError> {
    let max_bytes = client.max_parsed_bytes();
    let mut problems = Vec::new();
    let names = client.list_all(directory).await?;
    for name in names.into_iter().rev().filter(|name| time_of(name).is_some()).take(MAX_TRIED) {
        match client.get_sealed(&name, MAX_PARSED_BYTES, move |json| parse(json, max_bytes)).await {
            Ok((backup, rejected)) => {
                problems.extend(rejected.into_descriptions().map(|item| format!("Not restored from {name}: {item}.")));
                return Ok(Found { newest: Some((name, backup)), problems });
            }
            Err(error) if error.kind.is_object_lost() => problems.push(format!("A backup is skipped: {error}.")),
            Err(error) => return Err(error),
        }
    }
    Ok(Found { newest: None, problems })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_names_of_milestones_match_the_golden_file() {
        use Milestone::{Acls, Finished, Replaced, Settings, Source, TakenOver};
        // A new variant does not compile here. Add it to the list too.
        let name = |milestone: Milestone<'_>| match milestone {
            Source(_) | TakenOver | Settings | Replaced(_) | Acls | Finished => {
                format!("{}/{}", restore_directory("c"), milestone.name())
            }
        };
        let names = [Source("s"), TakenOver, Settings, Replaced("t"), Acls, Finished].map(name);
        engine_runtime::link::golden::Samples::default()
            .text("the names", &names.join("\n"))
            .check("restore-milestones", engine_runtime::version::Version::V1);
    }
}
