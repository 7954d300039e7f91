//! A broker's steps in restoring a cluster from the store of its predecessor (TS26). No records are copied.
//!
//! Every step can be repeated. A step that an operator could undo afterwards is recorded in the store, and is not done
//! again. [`procedure`] puts the steps in order.

#[cfg(feature = "sim")]
pub mod fuzzing;
mod offsets;
pub mod procedure;
mod settings;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use engine_control::controller::remote::{RemoteChange, RemoteRestore, check_pointer};
use engine_control::controller::topics::MAX_PARTITIONS_PER_REQUEST;
use engine_control::controller::{ControllerRequest, NewTopic};
use engine_metadata::acls::{Operation, ResourceType};
use engine_metadata::configs::broker_configs;
use engine_metadata::configs::topic_configs::{REGISTRY_OWNER, RegistryOwner};
use engine_metadata::image::LocalImage;
use engine_metadata::records::encode_all;
use engine_metadata::remote::{RESTORE_PRODUCER_ID_GAP, RemotePointer};
use engine_metadata::schema_ids::SchemaIds;
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::io::{BYTES_PER_COST, YieldBudget};
use engine_storage::log::PartitionId;
use engine_storage::remote::adoption::Candidate;
use engine_storage::remote::backup::{
    self, BACKUPS, BrokerDefaults, Found, Milestone, Progress, SavedMetadata, SavedTopic,
};
use engine_storage::remote::catalog::Catalog;
use engine_storage::remote::listing::Listing;
use engine_storage::remote::manifest::{Entry, Manifest};
use engine_storage::remote::names::{self, OWNERS, RoundId, TOPICS};
use engine_storage::remote::position::Dated;
use engine_storage::remote::retention::{RetentionPolicy, as_unit};
use engine_storage::remote::settings::SavedSetting;
use engine_storage::remote::validation::corrupt;
use serde::{Deserialize, Serialize};
use wire::protocol::{ApiError, ErrorCode, Uuid};

use self::offsets::OffsetsStep;
use self::settings::SettingsOutcome;
use super::{Caller, RemoteAdmin, backups, invalid, json, schemas};
use crate::node::schema_log;

type Configs = BTreeMap<String, String>;

/// The number of records in one request to the controller.
const RECORDS_PER_REQUEST: usize = 500;
/// The replication factor of a topic that is newer than the backup.
const DEFAULT_REPLICATION_FACTOR: usize = 3;
/// The number of the old cluster's brokers whose defaults are read.
const MAX_OLD_BROKERS: usize = 1_000;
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
    /// Counts the groups whose offsets a coordinator partition of the cluster has saved: the number, and
    /// descriptions of the invalid backups.
    CountGroups(String, i32),
    /// Takes the store over from the cluster: the metadata offset.
    TakeOver(String),
    /// Restores configs, quotas and ACLs of the cluster: `SettingsOutcome`.
    Settings(String, Vec<SavedSetting>),
    /// Records that the configs and quotas of the cluster are restored: `()`.
    MarkSettings(String),
    /// Like [`RestoreStep::Inspect`], but copies the manifest for a new pointer.
    Prepare(String, i32),
    /// Records that a newer topic has replaced the topic with this id: `()`.
    MarkReplaced(String),
    /// Creates a topic or its further partitions, with the given pointers and leader epochs by partition index: the
    /// replication factor and the metadata offset.
    Topic(SavedTopic, BTreeMap<i32, (RemotePointer, i32)>),
    /// Writes the schemas of the cluster to the topic `_schemas`: `SchemasOutcome`. The flag is true if Corelog's
    /// registry has written that topic. The broker first applies the metadata up to the given offset.
    Schemas(String, bool, i64),
    /// Commits some of the offsets that a coordinator partition has saved: `OffsetsOutcome`.
    Offsets(OffsetsStep),
    /// Writes this broker's first backup of offsets: the coordinator partitions that it has not saved, if there are
    /// any coordinators. The broker first applies the metadata up to the given offset.
    SaveOffsets(i64),
    /// Restores the last ACLs, and lets the backups of this cluster begin: `SettingsOutcome`.
    Finish(FinishStep),
}

/// The last step of a restore. Its ACLs may deny the client any further step.
#[derive(Debug, Serialize, Deserialize)]
pub struct FinishStep {
    instance_id: String,
    /// The ACLs of the cluster resource.
    acls: Vec<SavedSetting>,
    /// True if all other ACLs are restored.
    has_other_acls: bool,
    /// True if everything but the ACLs is restored.
    is_complete: bool,
    /// True if the restore finishes even if something is not restored.
    skips_failures: bool,
}

impl RestoreStep {
    /// Describes the change for the audit log, or returns `None` if the step changes nothing that clients see.
    pub(super) fn change(&self) -> Option<String> {
        match self {
            Self::TakeOver(cluster) => Some(format!("take the remote store over from cluster {cluster}")),
            Self::Topic(topic, _) => Some(format!("restore the topic {}", topic.name)),
            Self::Schemas(cluster, ..) => Some(format!("restore the schemas of cluster {cluster}")),
            Self::Offsets(step) => Some(format!("restore group offsets of cluster {}", step.instance_id)),
            Self::Finish(step) => Some(format!("restore the ACLs of cluster {}", step.instance_id)),
            _ => None,
        }
    }
}

/// A summary of the newest backup of the cluster that used the store before, and of the cluster that restores it.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Backup {
    /// The old cluster's id as its clients saw it.
    cluster_id: String,
    instance_id: String,
    /// The name of the backup, or `None` if the cluster has no valid one.
    name: Option<String>,
    /// True if the cluster has backups of its metadata, and none of them is valid.
    is_lost: bool,
    /// Names the backups that are not valid, or that have invalid items.
    problems: Vec<String>,
    /// The topics, tiered or not.
    topics: Dated<Vec<SavedTopic>>,
    /// The longest defaults of the old brokers, with the position of the oldest of their backups.
    defaults: Option<Dated<BrokerDefaults>>,
    /// The configs, quotas and ACLs that are still to be restored.
    settings: Vec<SavedSetting>,
    /// The ids of deleted and replaced topics, whose remaining objects must not be restored.
    deleted_ids: BTreeSet<String>,
    /// The coordinator partitions that have saved offsets.
    offset_partitions: BTreeSet<i32>,
    /// The name and the number of partitions of this cluster's topics, by id.
    existing: BTreeMap<String, (String, usize)>,
    /// This cluster's brokers, each with true if it is fenced.
    brokers: BTreeMap<i32, bool>,
    /// The number of partitions that one topic can have in this cluster.
    max_partitions: usize,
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
    /// The name of the manifest.
    source: String,
    /// Describes the missing and the invalid objects, for the operator.
    problems: Vec<String>,
}

/// The effect of resuming the retention of a restored partition.
#[derive(Debug, Serialize, Deserialize)]
pub struct Resumption {
    /// The retention that will apply.
    pub retention: RetentionPolicy,
    /// The number of uploaded offsets that it deletes at once.
    pub expired: u64,
}

pub(super) async fn serve(admin: &RemoteAdmin, step: RestoreStep, caller: &dyn Caller) -> Result<Vec<u8>, ApiError> {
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
            json(offsets::read(admin, &cluster, partition).await.map(|(groups, problems)| (groups.len(), problems)))
        }
        RestoreStep::TakeOver(cluster) => json(take_over(admin, &cluster).await.map(|()| admin.image().offset)),
        RestoreStep::Settings(cluster, saved) => {
            json(settings::restore(admin, caller, &progress_of(admin, &cluster).await?, saved).await)
        }
        RestoreStep::MarkSettings(cluster) => {
            progress_of(admin, &cluster).await?;
            json(record(admin, Milestone::Settings).await)
        }
        RestoreStep::Prepare(id, partition) => json(read_partition(admin, &id, partition, true).await),
        RestoreStep::MarkReplaced(id) => json(record(admin, Milestone::Replaced(&parse_id(&id)?.to_string())).await),
        RestoreStep::Topic(topic, pointers) => json(create_topic(admin, caller, topic, pointers).await),
        RestoreStep::Schemas(cluster, is_owned, offset) => {
            caller.authorize(Operation::AlterConfigs, ResourceType::Topic, schema_log::TOPIC)?;
            progress_of(admin, &cluster).await?;
            image_at(admin, offset).await?;
            json(schemas::restore(admin, &cluster, is_owned).await)
        }
        RestoreStep::Offsets(step) => json(offsets::restore(admin, caller, step).await),
        RestoreStep::SaveOffsets(offset) => {
            image_at(admin, offset).await?;
            json(backups::save_restored_offsets(&admin.core).await)
        }
        RestoreStep::Finish(step) => json(finish(admin, caller, step).await),
    }
}

fn parse_id(text: &str) -> Result<Uuid, ApiError> {
    text.parse().map_err(|_| invalid("The topic id is malformed."))
}

/// Rejects a cluster id that would change the meaning of a name in the store.
fn check_cluster_id(admin: &RemoteAdmin, id: &str) -> Result<(), ApiError> {
    if names::is_plain(id) && id != admin.image().instance_id {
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

/// Returns the progress of the restore of the cluster `instance_id`, which must have begun.
async fn progress_of(admin: &RemoteAdmin, instance_id: &str) -> Result<Progress, ApiError> {
    let progress = Progress::load(&admin.client, &admin.image().instance_id).await?;
    if progress.source() != Some(instance_id) {
        return Err(invalid("No restore of that cluster has begun. Run the command again."));
    }
    Ok(progress)
}

/// Returns the number of partitions that one topic can have. The controller creates a topic in steps, so a larger one
/// would take the partitions of all others before it fails.
fn max_partitions(admin: &RemoteAdmin) -> usize {
    admin.core.config().limits().partitions.max(MAX_PARTITIONS_PER_REQUEST)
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

async fn metadata(admin: &RemoteAdmin, instance_id: &str) -> Result<Found<SavedMetadata>, ApiError> {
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
    let owner = other_owners(admin).await?.into_iter().map(|(id, _)| id).rfind(|id| names::is_plain(id));
    let mut newest = BTreeMap::new();
    for name in backups {
        if let [_, id, "metadata", _] = name.split('/').collect::<Vec<_>>()[..] {
            let time = newest.entry(id).or_default();
            *time = backup::time_of(name).max(*time);
        }
    }
    newest.retain(|id, _| *id != own && names::is_plain(id) && !Progress::of(backups, id).is_unfinished());
    let writers = newest.into_iter().filter_map(|(id, time)| Some((owner.as_deref() == Some(id), time?, id)));
    writers.max().map(|(.., id)| id.to_owned()).or(owner).ok_or_else(|| {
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
    problems: &mut Vec<String>,
) -> Result<Option<Dated<BrokerDefaults>>, ApiError> {
    let parent = backup::brokers_directory(instance_id);
    let mut all = Vec::new();
    for broker in numbered_directories(backups, &parent).into_iter().take(MAX_OLD_BROKERS) {
        // The retention is paused, so a corrupt backup of the defaults need not prevent the restore.
        let found = backup::read::<BrokerDefaults>(&admin.client, &format!("{parent}/{broker}")).await?;
        problems.extend(found.problems.into_iter().take(1));
        let is_member = saved.contents.brokers.contains(&broker);
        all.extend(found.newest.map(|(_, defaults)| defaults).filter(|it| is_member || it.position > saved.position));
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
    let found = metadata(admin, &instance_id).await?;
    let is_lost = found.is_lost();
    let Found { newest, mut problems } = found;
    let (name, saved) = newest.unzip();
    let saved = saved.unwrap_or_default();
    let defaults = longest_defaults(admin, &names, &instance_id, &saved, &mut problems).await?;
    let Dated { position, contents: saved } = saved;
    let image = admin.image();
    let progress = Progress::of(&names, &image.instance_id);
    let is_finished = progress.has(Milestone::Finished);
    if is_finished && !image.knows_all_deletions() {
        return Err(invalid("The restore has finished, and this cluster has deleted too many topics to repeat it."));
    }
    let yield_budget = YieldBudget::new(admin.core.io());
    let mut pending = Vec::new();
    for setting in saved.settings {
        yield_budget.spend(1 + 16 * setting.bytes() / BYTES_PER_COST).await;
        let Ok(record) = setting.record() else { continue };
        if !settings::is_pending(&record, &image, &progress) {
            continue;
        }
        match settings::substitute(&record) {
            Some((substitute, problem)) => {
                problems.push(problem);
                pending.push(SavedSetting::of(substitute));
            }
            None => pending.push(setting),
        }
    }
    let deleted = image.deleted.iter().chain(image.remote.purges.keys()).map(ToString::to_string);
    Ok(Backup {
        cluster_id: if name.is_some() { saved.cluster_id } else { instance_id.clone() },
        name,
        is_lost,
        problems,
        topics: Dated { position, contents: saved.topics },
        defaults,
        settings: pending,
        deleted_ids: deleted.chain(saved.purges).chain(progress.replaced_topics().map(str::to_owned)).collect(),
        offset_partitions: numbered_directories(&names, &backup::offsets_directory(&instance_id)),
        existing: image.topics.values().map(|it| (it.id.to_string(), (it.name.clone(), it.partitions.len()))).collect(),
        brokers: image.brokers.keys().map(|id| (*id, image.is_fenced(*id))).collect(),
        max_partitions: max_partitions(admin),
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
    if !Progress::of(&backups, &image.instance_id).has(Milestone::TakenOver) {
        // A store that refuses to return the backup must not stop the old cluster.
        metadata(admin, instance_id).await?;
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
        restore_ids(admin, instance_id, RESTORE_PRODUCER_ID_GAP.saturating_mul(clusters.len().max(1) as i64)).await?;
        tracing::info!("this cluster has taken the remote store over from cluster {instance_id}");
    }
    for (_, marker) in owners {
        admin.client.delete(marker).await?;
    }
    Ok(admin.check_owner().await?)
}

/// Restores the purges and the reserved schema ids, and skips `producer_id_gap` producer ids.
async fn restore_ids(admin: &RemoteAdmin, instance_id: &str, producer_id_gap: i64) -> Result<(), ApiError> {
    let found = metadata(admin, instance_id).await?;
    let is_lost = found.is_lost();
    let saved = found.into_contents().unwrap_or_default();
    let next = MetadataRecord::ProducerIds { next: saved.next_producer_id.saturating_add(producer_id_gap) };
    let purge = |id: &String| Some(MetadataRecord::RemotePurge { topic_id: id.parse().ok()?, is_done: false });
    let purges = saved.purges.chunks(RECORDS_PER_REQUEST).map(|ids| ids.iter().filter_map(purge).collect());
    let mut ids = vec![next];
    ids.extend(saved.schema_ids_end.map(|end| MetadataRecord::SchemaIds(SchemaIds::default().extended_to(end))));
    for records in [ids].into_iter().chain(purges) {
        admin.submit(ControllerRequest::RestoreRemote(RemoteRestore::Records(encode_all(&records)))).await?;
    }
    // The operator may repair the backup and repeat the restore.
    if is_lost { Ok(()) } else { record(admin, Milestone::TakenOver).await }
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
    let listing = Listing::load(&admin.client, id, None).await?;
    let empty = RemotePointer { sequence: listing.next_empty_sequence(0), ..RemotePointer::default() };
    // Unlike a failure of the store, this error is not worth a retry.
    let out_of_range = |name: &str| invalid(corrupt(name, "it has values that are out of range").message);
    check_pointer(&empty, 0).map_err(|_| out_of_range(&listing.newest_name))?;
    let catalog = admin.catalog();
    let (candidate, mut problems) = listing.newest(&admin.client, &catalog).await?;
    let Some(mut candidate) = candidate else {
        // Only the first round leaves objects without a manifest. Otherwise the objects must survive the sweep.
        let is_frozen = listing.has_had_manifest();
        let problem = "the manifest is lost; the partition starts empty and frozen, and its objects are kept";
        problems.extend(is_frozen.then(|| problem.to_owned()));
        return Ok(StoredPartition { pointer: RemotePointer { is_frozen, ..empty }, problems, ..Default::default() });
    };
    let source = listing.path(&candidate.name);
    let mut pointer = candidate.pointer(RoundId::default(), Default::default());
    check_pointer(&pointer, candidate.manifest.leader_epoch).map_err(|_| out_of_range(&source))?;
    let image = admin.image();
    if copies {
        if image.has_partition(id.topic_id, partition) {
            return Err(invalid("The partition has been restored meanwhile. Run the command again."));
        }
        // All copies for one cluster get the same number, so that a late request cannot make the pointer look outdated.
        let own = Some(image.instance_id.clone());
        let is_copy = std::mem::replace(&mut candidate.manifest.restored_by, own.clone()) == own;
        let sequence = if is_copy { listing.max_sequence } else { listing.next_sequence(0) };
        pointer = candidate.copy(&admin.client, &catalog, id, sequence).await?;
    }
    if candidate.missing > 0 {
        problems.push(format!("{} objects of {source} are missing; run `corelog remote verify`", candidate.missing));
    }
    problems.extend(describe_lost_state(&catalog, id, &candidate).await?);
    Ok(StoredPartition { problems, ..StoredPartition::of(id, source, pointer, candidate.manifest) })
}

/// Describes the fault of the log state from which the restored partition must resume (TS16), if it has one.
async fn describe_lost_state(
    catalog: &Catalog,
    id: PartitionId,
    found: &Candidate,
) -> Result<Option<String>, ApiError> {
    let Some(object) = found.newest.as_ref().filter(|_| found.manifest.start < found.manifest.end) else {
        return Ok(None);
    };
    let mut problem = None;
    // A response can be damaged.
    for _ in 0..2 {
        match catalog.state(id, object, found.manifest.end_epoch).await {
            Ok(_) => return Ok(None),
            Err(error) if error.kind.is_object_lost() => problem = Some(error),
            Err(error) => return Err(error.into()),
        }
    }
    Ok(problem.map(|error| format!("{error}; the partition has no leader until you put that object back")))
}

impl StoredPartition {
    /// Describes the partition `id`, whose manifest has the name `source`.
    fn of(id: PartitionId, source: String, pointer: RemotePointer, manifest: Manifest) -> StoredPartition {
        let topic = SavedTopic {
            name: manifest.topic,
            id: id.topic_id.to_string(),
            partitions: manifest.partitions,
            replication_factor: DEFAULT_REPLICATION_FACTOR,
            configs: manifest.configs,
        };
        StoredPartition {
            pointer,
            leader_epoch: manifest.leader_epoch,
            topic: Some(topic),
            inherited: manifest.inherited,
            source,
            problems: Vec::new(),
        }
    }
}

/// Returns the number of offsets from `start` on that `policy` deletes now (TS12). The objects of `manifest` are the
/// first parts of a log of `log_bytes`.
async fn count_expired(
    admin: &RemoteAdmin,
    id: PartitionId,
    manifest: &Manifest,
    policy: RetentionPolicy,
    start: i64,
    mut log_bytes: u64,
) -> Result<u64, ApiError> {
    let now_ms = admin.core.io().wall_clock_ms();
    let catalog = admin.catalog();
    let mut end = start;
    let mut expires = |object: &Entry| {
        let unit = as_unit(object.summary());
        let is_expired = object.to <= start || policy.limits().allows_deleting(&unit, log_bytes, Some(now_ms));
        if is_expired {
            log_bytes = log_bytes.saturating_sub(object.bytes);
            end = end.max(object.to);
        }
        is_expired
    };
    'counted: {
        for page in &manifest.pages {
            if !catalog.page(id, page).await?.iter().all(&mut expires) {
                break 'counted;
            }
        }
        manifest.objects.iter().all(&mut expires);
    }
    Ok(end.abs_diff(start))
}

async fn count_stored(
    admin: &RemoteAdmin,
    topic_id: &str,
    partition: i32,
    policy: RetentionPolicy,
) -> Result<u64, ApiError> {
    let id = PartitionId { topic_id: parse_id(topic_id)?, partition };
    let listing = Listing::load(&admin.client, id, None).await?;
    let (Some(candidate), _) = listing.newest(&admin.client, &admin.catalog()).await? else { return Ok(0) };
    let pointer = candidate.pointer(RoundId::default(), Default::default());
    count_expired(admin, id, &candidate.manifest, policy, pointer.start, pointer.bytes).await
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
    let manifest = admin.catalog().manifest(id, &pointer).await?;
    let bytes = pointer.bytes.saturating_add(local_only_bytes);
    Ok(Resumption { retention, expired: count_expired(admin, id, &manifest, retention, pointer.start, bytes).await? })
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
    caller: &dyn Caller,
    mut saved: SavedTopic,
    pointers: BTreeMap<i32, (RemotePointer, i32)>,
) -> Result<(usize, i64), ApiError> {
    saved.validate().map_err(|reason| invalid(format!("The topic is not valid: {reason}.")))?;
    let id = parse_id(&saved.id)?;
    admin.check_owner().await?;
    let image = admin.image();
    if image.topics.contains_key(&id) {
        caller.authorize(Operation::Alter, ResourceType::Topic, &saved.name)?;
    } else if !caller.may_create_topics() {
        caller.authorize(Operation::Create, ResourceType::Topic, &saved.name)?;
    }
    let brokers = image.brokers.keys().filter(|id| image.accepts_replicas(**id)).count();
    let replicas = saved.replication_factor.min(brokers.max(1));
    let describe = |(name, value)| format!("restore the config {name}={value} of the topic {}", saved.name);
    let configs: Vec<String> = saved.configs.iter().map(describe).collect();
    if saved.name == schema_log::TOPIC && !saved.is_tiered() {
        // No registry may assign an id before the topic has its records.
        saved.configs.insert(REGISTRY_OWNER.to_owned(), RegistryOwner::Restore.name().to_owned());
    }
    let result = admin.submit(topic_request(id, saved, replicas, pointers)).await;
    let code = result.as_ref().map_or_else(|error| error.error.code(), |()| 0);
    caller.audit(configs.into_iter().map(|config| (config, code)).collect());
    result.map(|()| (replicas, admin.image().offset))
}

/// Returns the request that creates the valid topic `saved`, with at most its number of replicas.
fn topic_request(
    id: Uuid,
    saved: SavedTopic,
    replicas: usize,
    pointers: BTreeMap<i32, (RemotePointer, i32)>,
) -> ControllerRequest {
    let topic = NewTopic {
        name: saved.name,
        partitions: saved.partitions as i32,
        replication_factor: replicas as i16,
        assignments: Vec::new(),
        configs: saved.configs.into_iter().map(|(name, value)| (name, Some(value))).collect(),
    };
    ControllerRequest::RestoreRemote(RemoteRestore::Topic { id, topic, pointers })
}

/// Restores the ACLs only once, so that a repetition cannot undo a revocation.
async fn finish(admin: &RemoteAdmin, caller: &dyn Caller, step: FinishStep) -> Result<SettingsOutcome, ApiError> {
    let progress = progress_of(admin, &step.instance_id).await?;
    let outcome = settings::restore(admin, caller, &progress, step.acls).await?;
    let has_acls = step.has_other_acls && outcome.failure.is_none();
    if (has_acls || step.skips_failures) && !progress.has(Milestone::Acls) {
        record(admin, Milestone::Acls).await?;
    }
    if has_acls && step.is_complete || step.skips_failures {
        record(admin, Milestone::Finished).await?;
    }
    Ok(outcome)
}
