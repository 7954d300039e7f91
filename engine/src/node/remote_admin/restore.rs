//! A broker's steps in restoring a cluster from the store of its predecessor (TS26). No records are copied.
//!
//! Every step can be repeated. A step that an operator could undo afterwards is recorded in the store, and is not done
//! again. [`procedure`] puts the steps in order.

mod offsets;
pub mod procedure;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::offsets::OffsetsStep;
use super::{RemoteAdmin, backups, invalid, json};
use crate::controller::remote::{RemoteChange, RemoteRestore};
use crate::controller::{ControllerRequest, NewTopic};
use crate::log::PartitionId;
use crate::metadata::configs::broker_configs;
use crate::metadata::image::LocalImage;
use crate::metadata::records::encode_all;
use crate::metadata::remote::{ObjectSummary, RESTORE_PRODUCER_ID_GAP, RemotePointer};
use crate::metadata::{MetadataImage, MetadataRecord, is_internal};
use crate::protocol::{ApiError, ErrorCode, Uuid};
use crate::remote::adoption::Listing;
use crate::remote::backup::{self, BACKUPS, BrokerDefaults, Dated, Milestone, Progress, SavedMetadata, SavedTopic};
use crate::remote::manifest::Entry;
use crate::remote::names::{self, OWNERS, TOPICS};
use crate::remote::retention::{RetentionPolicy, as_unit, preserving_configs};

type Configs = BTreeMap<String, String>;

/// The number of records in one request to the controller.
const RECORDS_PER_REQUEST: usize = 500;
/// The replication factor of a topic that is newer than the backup.
const DEFAULT_REPLICATION_FACTOR: usize = 3;
/// How long a step waits for the metadata that an earlier step has seen on another broker.
const METADATA_TIMEOUT: Duration = Duration::from_secs(10);

/// One step of a restore. Each variant names the type of its response. A cluster is given by its instance id.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RestoreStep {
    /// Finds the cluster that used the store before, and its newest backup: `Backup`.
    FindBackup,
    /// Lists the partitions that have objects whose names are greater than the given one: `StoredPartitions`.
    ListPartitions(String),
    /// Returns the retention that topics inherit on this broker, once the given cluster-wide configs are restored:
    /// [`RetentionPolicy`]. The broker first applies the metadata up to the given offset.
    Inherited(Configs, i64),
    /// Reads the manifest of a partition, given by topic id and index: `StoredPartition`.
    Inspect(String, i32),
    /// Counts the offsets of such a partition that a policy would delete now: `u64`.
    CountExpired(String, i32, RetentionPolicy),
    /// Counts the groups whose offsets a coordinator partition of the cluster has saved: `usize`.
    CountGroups(String, i32),
    /// Takes the store over from the cluster, and restores its configs and quotas: the metadata offset.
    TakeOver(String),
    /// Like [`RestoreStep::Inspect`], but copies the manifest for a new pointer.
    Prepare(String, i32),
    /// Records that a newer topic has replaced the topic with this id: `()`.
    MarkReplaced(String),
    /// Creates a topic or its further partitions, with the given pointers and leader epochs by partition index: the
    /// replication factor and the metadata offset.
    Topic(SavedTopic, BTreeMap<i32, (RemotePointer, i32)>),
    /// Commits some of the offsets that a coordinator partition has saved: `OffsetsOutcome`.
    Offsets(OffsetsStep),
    /// Writes this broker's first backup of offsets: the coordinator partitions that it has not saved, if there are
    /// any coordinators. The broker first applies the metadata up to the given offset.
    SaveOffsets(i64),
    /// Restores the cluster's ACLs. With `true`, also lets the backups of this cluster begin: `()`.
    Finish(String, bool),
}

impl RestoreStep {
    /// Describes the change for the audit log, or returns `None` if the step changes nothing that clients see.
    pub(super) fn change(&self) -> Option<String> {
        match self {
            Self::TakeOver(cluster) => Some(format!("take the remote store over from cluster {cluster}")),
            Self::Topic(topic, _) => Some(format!("restore the topic {}", topic.name)),
            Self::Offsets(step) => Some(format!("restore group offsets of cluster {}", step.instance_id)),
            Self::Finish(cluster, _) => Some(format!("restore the ACLs of cluster {cluster}")),
            _ => None,
        }
    }
}

/// A summary of the newest backup of the cluster that used the store before, and of the cluster that restores it.
#[derive(Debug, Serialize, Deserialize)]
struct Backup {
    /// The old cluster's id as its clients saw it.
    cluster_id: String,
    instance_id: String,
    /// The time of the backup in milliseconds since the Unix epoch, or `None` if the cluster never wrote one.
    time_ms: Option<i64>,
    /// The topics, tiered or not.
    topics: Dated<Vec<SavedTopic>>,
    /// The longest defaults of the old brokers, with the position of the oldest of their backups.
    defaults: Option<Dated<BrokerDefaults>>,
    /// The cluster-wide configs that are still to be restored.
    cluster_configs: Configs,
    /// The number of configs and quotas that are still to be restored.
    settings: usize,
    /// The number of ACLs that are still to be restored.
    acls: usize,
    /// The ids of deleted and replaced topics, whose remaining objects must not be restored.
    deleted_ids: BTreeSet<String>,
    /// The coordinator partitions that have saved offsets.
    offset_partitions: BTreeSet<i32>,
    /// The name and the number of partitions of this cluster's topics, by id.
    existing: BTreeMap<String, (String, usize)>,
    /// This cluster's brokers, each with true if it is fenced.
    brokers: BTreeMap<i32, bool>,
    metadata_offset: i64,
    /// The broker's time, in milliseconds since the Unix epoch.
    now_ms: i64,
    is_finished: bool,
}

/// A part of the list of partitions that have objects.
#[derive(Debug, Serialize, Deserialize)]
struct StoredPartitions {
    /// Each partition's topic id and index.
    partitions: BTreeSet<(String, i32)>,
    /// The name after which to continue, or `None` at the end.
    next: Option<String>,
}

/// A partition's remote tier, as its newest manifest describes it.
#[derive(Debug, Default, Serialize, Deserialize)]
struct StoredPartition {
    /// The partition's first pointer in the new cluster. It names a manifest only after [`RestoreStep::Prepare`].
    pointer: RemotePointer,
    /// The leader epoch in which the manifest was written.
    leader_epoch: i32,
    /// The topic, or `None` if there is no readable manifest.
    topic: Option<SavedTopic>,
    /// The retention that topics inherited on the manifest's writer.
    inherited: Option<Dated<RetentionPolicy>>,
    /// A description of missing objects, for the operator.
    problem: Option<String>,
}

/// The effect of resuming the retention of a restored partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct Resumption {
    /// The retention that will apply.
    pub retention: RetentionPolicy,
    /// The number of uploaded offsets that it deletes at once.
    pub expired: u64,
}

pub(super) async fn serve(admin: &RemoteAdmin, step: RestoreStep) -> Result<Vec<u8>, ApiError> {
    match step {
        RestoreStep::FindBackup => json(find_backup(admin).await),
        RestoreStep::ListPartitions(after) => json(list_partitions(admin, &after).await),
        RestoreStep::Inherited(configs, offset) => {
            let image = image_at(admin, offset).await?;
            json(Ok(inherited(admin, &image, configs)))
        }
        RestoreStep::Inspect(id, partition) => json(read_partition(admin, &id, partition, false).await),
        RestoreStep::CountExpired(id, partition, policy) => json(count_stored(admin, &id, partition, policy).await),
        RestoreStep::CountGroups(cluster, partition) => {
            json(offsets::read(admin, &cluster, partition).await.map(|groups| groups.len()))
        }
        RestoreStep::TakeOver(cluster) => json(take_over(admin, &cluster).await.map(|()| admin.image().offset)),
        RestoreStep::Prepare(id, partition) => json(read_partition(admin, &id, partition, true).await),
        RestoreStep::MarkReplaced(id) => json(record(admin, Milestone::Replaced(&parse_id(&id)?.to_string())).await),
        RestoreStep::Topic(topic, pointers) => json(create_topic(admin, topic, pointers).await),
        RestoreStep::Offsets(step) => json(offsets::restore(admin, step).await),
        RestoreStep::SaveOffsets(offset) => {
            image_at(admin, offset).await?;
            json(backups::save_restored_offsets(&admin.core).await)
        }
        RestoreStep::Finish(cluster, is_complete) => json(finish(admin, &cluster, is_complete).await),
    }
}

fn parse_id(text: &str) -> Result<Uuid, ApiError> {
    text.parse().map_err(|_| invalid("The topic id is malformed."))
}

/// Rejects a cluster id that would change the meaning of a name in the store.
fn check_cluster_id(admin: &RemoteAdmin, id: &str) -> Result<(), ApiError> {
    let is_plain = !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if is_plain && id != admin.image().instance_id {
        Ok(())
    } else {
        Err(invalid("The id is not that of another cluster."))
    }
}

/// Waits until this broker has applied the metadata up to `offset`.
async fn image_at(admin: &RemoteAdmin, offset: i64) -> Result<LocalImage, ApiError> {
    let io = admin.core.io();
    let deadline = io.now() + METADATA_TIMEOUT;
    while admin.image().offset < offset {
        if io.now() >= deadline {
            return Err(ApiError::new(ErrorCode::RequestTimedOut, "The broker's metadata is out of date."));
        }
        io.sleep(Duration::from_millis(20)).await;
    }
    Ok(admin.image())
}

async fn progress(admin: &RemoteAdmin) -> Result<Progress, ApiError> {
    Ok(Progress::load(&admin.client, &admin.image().instance_id).await?)
}

async fn record(admin: &RemoteAdmin, milestone: Milestone<'_>) -> Result<(), ApiError> {
    Ok(milestone.record(&admin.client, &admin.image().instance_id).await?)
}

/// Returns the owner markers of other clusters, each with its instance id.
async fn other_owners(admin: &RemoteAdmin) -> Result<Vec<(String, String)>, ApiError> {
    let markers = admin.client.list_all(OWNERS).await?;
    let image = admin.image();
    let with_id = |marker: String| Some((marker.rsplit('/').next()?.split('.').next()?.to_owned(), marker));
    Ok(markers.into_iter().filter_map(with_id).filter(|(id, _)| *id != image.instance_id).collect())
}

async fn metadata(admin: &RemoteAdmin, instance_id: &str) -> Result<Option<(i64, Dated<SavedMetadata>)>, ApiError> {
    check_cluster_id(admin, instance_id)?;
    Ok(backup::read(&admin.client, &backup::metadata_directory(instance_id)).await?)
}

/// Returns the instance id of the cluster to restore. `backups` are the names of all backups.
///
/// A restore that has begun stays with its cluster. Otherwise it is the store's owner, if that has saved its metadata,
/// or else the last other cluster that has. An owner without a backup was lost early, or during its own restore.
async fn predecessor(admin: &RemoteAdmin, backups: &[String]) -> Result<String, ApiError> {
    let own = admin.image().instance_id.clone();
    if let Some(source) = Progress::of(backups, &own).source() {
        return Ok(source.to_owned());
    }
    let owner = other_owners(admin).await?.pop().map(|(id, _)| id);
    let writer = |name: &String| match name.split('/').collect::<Vec<_>>()[..] {
        [_, id, "metadata", _] if id != own && !Progress::of(backups, id).is_unfinished() => {
            Some((owner.as_deref() == Some(id), backup::time_of(name)?, id.to_owned()))
        }
        _ => None,
    };
    backups.iter().filter_map(writer).max().map(|(.., id)| id).or(owner).ok_or_else(|| {
        invalid("The remote store has nothing from another cluster. Check that --remote-store is the old cluster's.")
    })
}

/// Returns the numbers that name the directories in `parent`.
fn numbered_directories(names: &[String], parent: &str) -> BTreeSet<i32> {
    let number = |name: &String| name.strip_prefix(parent)?.strip_prefix('/')?.split('/').next()?.parse().ok();
    names.iter().filter_map(number).collect()
}

/// Combines the defaults of the old cluster's brokers, except those that had been removed.
async fn longest_defaults(
    admin: &RemoteAdmin,
    backups: &[String],
    instance_id: &str,
    saved: &Dated<SavedMetadata>,
) -> Result<Option<Dated<BrokerDefaults>>, ApiError> {
    let parent = backup::brokers_directory(instance_id);
    let mut all = Vec::new();
    for broker in numbered_directories(backups, &parent) {
        let read = match backup::read::<BrokerDefaults>(&admin.client, &format!("{parent}/{broker}")).await {
            // The retention is paused, so a corrupt backup of the defaults need not prevent the restore.
            Err(error) if error.kind.is_object_lost() => None,
            read => read?,
        };
        let is_member = saved.contents.brokers.contains(&broker);
        all.extend(read.map(|(_, defaults)| defaults).filter(|it| is_member || it.position > saved.position));
    }
    Ok(all.into_iter().reduce(|one, two| Dated {
        position: one.position.min(two.position),
        contents: BrokerDefaults {
            retention: one.contents.retention.longest(two.contents.retention),
            offsets_retention_ms: one.contents.offsets_retention_ms.max(two.contents.offsets_retention_ms),
        },
    }))
}

async fn find_backup(admin: &RemoteAdmin) -> Result<Backup, ApiError> {
    let names = admin.client.list_all(BACKUPS).await?;
    let instance_id = predecessor(admin, &names).await?;
    let (time_ms, saved) = metadata(admin, &instance_id).await?.unzip();
    let saved = saved.unwrap_or_default();
    let defaults = longest_defaults(admin, &names, &instance_id, &saved).await?;
    let Dated { position, contents: saved } = saved;
    let image = admin.image();
    let progress = Progress::of(&names, &image.instance_id);
    let is_finished = progress.has(Milestone::Finished);
    if is_finished && !image.knows_all_deletions() {
        return Err(invalid("The restore has finished, and this cluster has deleted too many topics to repeat it."));
    }
    let settings = if progress.has(Milestone::Settings) { Vec::new() } else { missing_settings(&saved, &image)? };
    let acls = if progress.has(Milestone::Acls) { 0 } else { acls(&saved)?.len() };
    let deleted = image.deleted.iter().chain(image.remote.purges.keys()).map(ToString::to_string);
    Ok(Backup {
        cluster_id: if time_ms.is_some() { saved.cluster_id } else { instance_id.clone() },
        time_ms,
        topics: Dated { position, contents: saved.topics },
        defaults,
        cluster_configs: cluster_configs(&settings),
        settings: settings.len(),
        acls,
        deleted_ids: deleted.chain(saved.purges).chain(progress.replaced_topics().map(str::to_owned)).collect(),
        offset_partitions: numbered_directories(&names, &backup::offsets_directory(&instance_id)),
        existing: image.topics.values().map(|it| (it.id.to_string(), (it.name.clone(), it.partitions.len()))).collect(),
        brokers: image.brokers.keys().map(|id| (*id, image.is_fenced(*id))).collect(),
        metadata_offset: image.offset,
        now_ms: admin.core.io().wall_clock_ms(),
        is_finished,
        instance_id,
    })
}

async fn list_partitions(admin: &RemoteAdmin, after: &str) -> Result<StoredPartitions, ApiError> {
    let (listed, has_more) = admin.client.list(TOPICS, after).await?;
    let partitions = listed.iter().filter_map(|name| names::partition_of(name));
    // Every object's own name sorts before "z", so this skips the rest of the last partition.
    let skip = |last: &String| match names::partition_of(last) {
        Some(id) => format!("{}/z", names::partition_directory(id)).max(last.clone()),
        None => last.clone(),
    };
    Ok(StoredPartitions {
        partitions: partitions.map(|id| (id.topic_id.to_string(), id.partition)).collect(),
        next: listed.last().filter(|_| has_more).map(skip),
    })
}

/// Returns the retention that topics inherit on this broker, once `restored` is added to the cluster-wide configs.
fn inherited(admin: &RemoteAdmin, image: &MetadataImage, mut restored: Configs) -> RetentionPolicy {
    restored.retain(|name, value| broker_configs::check_dynamic(&[(name.clone(), value.clone())].into()).is_ok());
    restored.extend(image.cluster_configs.clone());
    RetentionPolicy::inherited(&image.broker_values(&admin.core.config().settings).with(false, &restored))
}

async fn restore_records(admin: &RemoteAdmin, records: &[MetadataRecord]) -> Result<(), ApiError> {
    for records in records.chunks(RECORDS_PER_REQUEST) {
        admin.submit(ControllerRequest::RestoreRemote(RemoteRestore::Settings(encode_all(records)))).await?;
    }
    Ok(())
}

fn settings(saved: &SavedMetadata) -> Result<Vec<MetadataRecord>, ApiError> {
    saved.settings().ok_or_else(|| invalid("The backup was written by a newer version of Corelog."))
}

fn acls(saved: &SavedMetadata) -> Result<Vec<MetadataRecord>, ApiError> {
    Ok(settings(saved)?.into_iter().filter(|record| matches!(record, MetadataRecord::Acl { .. })).collect())
}

/// Returns the saved configs and quotas that the operator has not set in this cluster.
fn missing_settings(saved: &SavedMetadata, image: &MetadataImage) -> Result<Vec<MetadataRecord>, ApiError> {
    let is_missing = |record: &MetadataRecord| match record {
        MetadataRecord::BrokerConfig { name, .. } => !image.cluster_configs.contains_key(name),
        MetadataRecord::ClientQuota { entity, key, .. } => {
            image.quotas.get(entity).is_none_or(|values| !values.contains_key(key))
        }
        MetadataRecord::ResourceConfig { kind, resource, name, .. } => {
            image.resource_config(*kind, resource).is_none_or(|configs| !configs.contains_key(name))
        }
        _ => false,
    };
    Ok(settings(saved)?.into_iter().filter(is_missing).collect())
}

fn cluster_configs(records: &[MetadataRecord]) -> Configs {
    let config = |record: &MetadataRecord| match record {
        MetadataRecord::BrokerConfig { name, value, .. } => Some((name.clone(), value.clone()?)),
        _ => None,
    };
    records.iter().filter_map(config).collect()
}

/// Returns the topic configs that keep the restored `settings` from deleting records of this cluster's own topics.
fn protect_own_topics(admin: &RemoteAdmin, settings: &[MetadataRecord]) -> Vec<MetadataRecord> {
    let image = admin.image();
    let before = inherited(admin, &image, Configs::new());
    let after = inherited(admin, &image, cluster_configs(settings));
    let mut records = Vec::new();
    for topic in image.topics.values().filter(|topic| before != after && !is_internal(&topic.name)) {
        let record = |(name, value)| MetadataRecord::TopicConfig { topic_id: topic.id, name, value: Some(value) };
        records.extend(preserving_configs(&topic.configs, before, after).into_iter().map(record));
    }
    records
}

async fn take_over(admin: &RemoteAdmin, instance_id: &str) -> Result<(), ApiError> {
    check_cluster_id(admin, instance_id)?;
    let owners = other_owners(admin).await?;
    let backups = admin.client.list_all(BACKUPS).await?;
    let expected = predecessor(admin, &backups).await?;
    if expected != instance_id {
        return Err(invalid(format!("The remote store belongs to cluster {expected}, not to {instance_id}.")));
    }
    let image = admin.image();
    if !owners.is_empty() && !image.remote.pointers.is_empty() {
        return Err(invalid("This cluster already has remote records. Restore into a new cluster."));
    }
    if !Progress::of(&backups, &image.instance_id).has(Milestone::Settings) {
        // An unreadable backup must not stop the old cluster.
        settings(&metadata(admin, instance_id).await?.unwrap_or_default().1.contents)?;
        record(admin, Milestone::Source(instance_id)).await?;
        // With its marker in the store, this cluster stops the old one even if the deletions fail.
        let marker = match &image.remote.owner {
            Some(marker) => admin.client.put_marker(&image.instance_id, marker).await.map(|()| marker.clone())?,
            None => admin.client.put_new_marker(&image.instance_id).await?,
        };
        admin.submit(ControllerRequest::ChangeRemote(vec![RemoteChange::Claim(marker)])).await?;
        // A cluster that was lost before its first backup has already used the ids after one gap.
        let writers = backups.iter().filter_map(|name| name.split('/').nth(1));
        let clusters: BTreeSet<&str> =
            writers.chain(owners.iter().map(|(id, _)| id.as_str())).filter(|id| *id != image.instance_id).collect();
        restore_settings(admin, instance_id, RESTORE_PRODUCER_ID_GAP.saturating_mul(clusters.len() as i64)).await?;
        tracing::info!("this cluster has taken the remote store over from cluster {instance_id}");
    }
    for (_, marker) in owners {
        admin.client.delete(marker).await?;
    }
    Ok(admin.check_owner().await?)
}

/// Restores the configs, quotas and purges, and skips `producer_id_gap` producer ids.
async fn restore_settings(admin: &RemoteAdmin, instance_id: &str, producer_id_gap: i64) -> Result<(), ApiError> {
    let saved = metadata(admin, instance_id).await?.unwrap_or_default().1.contents;
    let settings = missing_settings(&saved, &admin.image())?;
    let mut records = protect_own_topics(admin, &settings);
    records.extend(settings);
    records.push(MetadataRecord::ProducerIds { next: saved.next_producer_id.saturating_add(producer_id_gap) });
    for id in &saved.purges {
        records.push(MetadataRecord::RemotePurge { topic_id: parse_id(id)?, is_done: false });
    }
    restore_records(admin, &records).await?;
    record(admin, Milestone::Settings).await
}

/// Describes a partition by its newest manifest. With `copies`, the pointer names a copy of that manifest.
async fn read_partition(
    admin: &RemoteAdmin,
    topic_id: &str,
    partition: i32,
    copies: bool,
) -> Result<StoredPartition, ApiError> {
    let id = PartitionId { topic_id: parse_id(topic_id)?, partition };
    if copies {
        admin.check_owner().await?;
    }
    let listing = Listing::load(&admin.client, id).await?;
    let Some(mut candidate) = listing.newest(&admin.client, &admin.catalog()).await? else {
        // Only the first round leaves objects without a manifest. Otherwise the objects must survive the sweep.
        let is_frozen = listing.max_sequence() > 1 || listing.manifests().next().is_some();
        let problem = "the manifest is lost; the partition starts empty and frozen, and its objects are kept";
        let pointer = RemotePointer { sequence: listing.next_sequence(0), is_frozen, ..RemotePointer::default() };
        return Ok(StoredPartition { pointer, problem: is_frozen.then(|| problem.into()), ..Default::default() });
    };
    let image = admin.image();
    let pointer = if !copies {
        candidate.pointer(Default::default(), Default::default())
    } else if image.has_partition(id.topic_id, partition) {
        return Err(invalid("The partition has been restored meanwhile. Run the command again."));
    } else {
        // All copies for one cluster get the same number, so that a late request cannot make the pointer look outdated.
        let own = Some(image.instance_id.clone());
        let is_copy = std::mem::replace(&mut candidate.manifest.restored_by, own.clone()) == own;
        let sequence = if is_copy { listing.max_sequence() } else { listing.next_sequence(0) };
        candidate.copy(&admin.client, id, sequence).await?
    };
    let missing = candidate.missing;
    let manifest = candidate.manifest;
    let topic = SavedTopic {
        name: manifest.topic,
        id: topic_id.to_owned(),
        partitions: manifest.partitions,
        replication_factor: DEFAULT_REPLICATION_FACTOR,
        configs: manifest.configs,
    };
    Ok(StoredPartition {
        pointer,
        leader_epoch: manifest.leader_epoch,
        topic: Some(topic),
        inherited: manifest.inherited,
        problem: (missing > 0).then(|| format!("{missing} objects are missing; run `corelog remote verify`")),
    })
}

/// Returns the number of offsets from `start` on that `policy` deletes now (TS12). `objects` are the first parts of
/// a log of `log_bytes`.
fn count_expired(
    admin: &RemoteAdmin,
    policy: RetentionPolicy,
    objects: &[ObjectSummary],
    start: i64,
    mut log_bytes: u64,
) -> u64 {
    let now_ms = admin.core.io().wall_clock_ms();
    let mut end = start;
    for object in objects {
        log_bytes = log_bytes.max(object.bytes);
        if object.end > start && !policy.limits().allows_deleting(&as_unit(*object), log_bytes, Some(now_ms)) {
            break;
        }
        log_bytes -= object.bytes;
        end = end.max(object.end);
    }
    end.abs_diff(start)
}

async fn count_stored(
    admin: &RemoteAdmin,
    topic_id: &str,
    partition: i32,
    policy: RetentionPolicy,
) -> Result<u64, ApiError> {
    let listing = Listing::load(&admin.client, PartitionId { topic_id: parse_id(topic_id)?, partition }).await?;
    let Some(candidate) = listing.newest(&admin.client, &admin.catalog()).await? else { return Ok(0) };
    let objects: Vec<_> = candidate.objects().map(Entry::summary).collect();
    let bytes = objects.iter().map(|object| object.bytes).fold(0, u64::saturating_add);
    Ok(count_expired(admin, policy, &objects, candidate.manifest.start, bytes))
}

/// Describes the effect of resuming a partition's retention. `local_only_bytes` is the size of its other records.
pub(super) async fn plan_resumption(
    admin: &RemoteAdmin,
    topic: &str,
    partition: i32,
    local_only_bytes: u64,
) -> Result<Resumption, ApiError> {
    let image = admin.image();
    let (id, pointer) = admin.find(topic, partition)?;
    let broker = image.broker_values(&admin.core.config().settings);
    let retention = RetentionPolicy::resolve(&image.topics[&id.topic_id].configs, &broker);
    let catalog = admin.catalog();
    let manifest = catalog.manifest(id, &pointer).await?;
    let mut objects = Vec::new();
    for page in &manifest.pages {
        objects.extend(catalog.page(id, page).await?.iter().map(Entry::summary));
    }
    objects.extend(manifest.objects.iter().map(Entry::summary));
    let bytes = pointer.bytes.saturating_add(local_only_bytes);
    Ok(Resumption { retention, expired: count_expired(admin, retention, &objects, pointer.start, bytes) })
}

pub(super) async fn resume_retention(admin: &RemoteAdmin, topic: &str, partitions: &[i32]) -> Result<(), ApiError> {
    for partitions in partitions.chunks(RECORDS_PER_REQUEST) {
        let ids = partitions.iter().map(|index| Ok(admin.find(topic, *index)?.0)).collect::<Result<_, ApiError>>()?;
        admin.submit(ControllerRequest::RestoreRemote(RemoteRestore::ResumeRetention(ids))).await?;
    }
    Ok(())
}

/// Returns the topic's replication factor, which is lower than the saved one if too few brokers accept replicas, and
/// the offset of metadata that has the topic.
async fn create_topic(
    admin: &RemoteAdmin,
    saved: SavedTopic,
    pointers: BTreeMap<i32, (RemotePointer, i32)>,
) -> Result<(usize, i64), ApiError> {
    admin.check_owner().await?;
    let image = admin.image();
    let brokers = image.brokers.keys().filter(|id| !image.operations.is_drained(**id)).count();
    let replicas = saved.replication_factor.min(brokers.max(1));
    let topic = NewTopic {
        name: saved.name,
        partitions: i32::try_from(saved.partitions).map_err(|_| invalid("The partition count is too large."))?,
        replication_factor: replicas as i16,
        assignments: Vec::new(),
        configs: saved.configs.into_iter().map(|(name, value)| (name, Some(value))).collect(),
    };
    let id = parse_id(&saved.id)?;
    admin.submit(ControllerRequest::RestoreRemote(RemoteRestore::Topic { id, topic, pointers })).await?;
    Ok((replicas, admin.image().offset))
}

/// Restores the ACLs only once, so that a repetition cannot undo a revocation.
async fn finish(admin: &RemoteAdmin, instance_id: &str, is_complete: bool) -> Result<(), ApiError> {
    let progress = progress(admin).await?;
    if progress.source() != Some(instance_id) {
        return Err(invalid("No restore of that cluster has begun. Run the command again."));
    }
    if !progress.has(Milestone::Acls) {
        let saved = metadata(admin, instance_id).await?.unwrap_or_default().1.contents;
        restore_records(admin, &acls(&saved)?).await?;
        record(admin, Milestone::Acls).await?;
    }
    if is_complete { record(admin, Milestone::Finished).await } else { Ok(()) }
}
