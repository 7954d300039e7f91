//! The steps that restore a cluster from the store of its predecessor (TS26). No records are copied.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{RemoteAdmin, invalid};
use crate::controller::remote::{RemoteChange, RemoteRestore};
use crate::controller::{ControllerRequest, NewTopic};
use crate::log::PartitionId;
use crate::metadata::MetadataRecord;
use crate::metadata::records::encode_all;
use crate::metadata::remote::{RESTORE_PRODUCER_ID_GAP, RemotePointer};
use crate::protocol::{ApiError, Uuid};
use crate::remote::adoption::Listing;
use crate::remote::backup::{self, BACKUPS, SavedMetadata, SavedOffsets, SavedTopic};
use crate::remote::names::{self, OWNERS, TOPICS};

/// The number of records in one request to the controller.
const RECORDS_PER_REQUEST: usize = 500;
/// The replication factor of a topic that is newer than the backup.
const DEFAULT_REPLICATION_FACTOR: usize = 3;

/// A summary of the newest backup of the cluster that used the store before.
#[derive(Debug, Serialize, Deserialize)]
pub struct Backup {
    /// That cluster's id.
    pub cluster_id: String,
    /// The time of the backup in milliseconds since the Unix epoch, or `None` if the cluster never wrote one.
    pub time_ms: Option<i64>,
    /// The topics, tiered or not.
    pub topics: Vec<SavedTopic>,
    /// The ids of deleted topics, whose remaining objects must not be restored.
    pub deleted_ids: Vec<String>,
    /// The coordinator partitions that have saved offsets.
    pub offset_partitions: BTreeSet<i32>,
    /// The ids of this cluster's topics, which an interrupted restore has created.
    pub existing_ids: Vec<String>,
}

/// A part of the list of partitions that have objects.
#[derive(Debug, Serialize, Deserialize)]
pub struct StoredPartitions {
    /// Each partition's topic id and index.
    pub partitions: BTreeSet<(String, i32)>,
    /// The name after which to continue, or `None` at the end.
    pub next: Option<String>,
}

/// A partition whose remote tier is ready to be restored.
#[derive(Debug, Serialize, Deserialize)]
pub struct PreparedPartition {
    /// The partition's first pointer in the new cluster.
    pub pointer: RemotePointer,
    /// The leader epoch in which the manifest was written.
    pub leader_epoch: i32,
    /// The topic as the manifest describes it, or `None` if there is no readable manifest.
    pub topic: Option<SavedTopic>,
    /// A description of missing objects, for the operator.
    pub problem: Option<String>,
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

/// Returns the owner markers of other clusters, each with its cluster id.
async fn other_owners(admin: &RemoteAdmin) -> Result<Vec<(String, String)>, ApiError> {
    let (markers, image) = (admin.client.list_all(OWNERS).await?, admin.image());
    let with_id = |marker: String| Some((marker.rsplit('/').next()?.split('.').next()?.to_owned(), marker));
    Ok(markers.into_iter().filter_map(with_id).filter(|(id, _)| *id != image.instance_id).collect())
}

async fn metadata(admin: &RemoteAdmin, cluster_id: &str) -> Result<Option<(i64, SavedMetadata)>, ApiError> {
    check_cluster_id(admin, cluster_id)?;
    Ok(backup::read(&admin.client, &backup::metadata_directory(cluster_id)).await?)
}

/// Returns the id of the cluster to restore: the store's owner, if that has saved its metadata, or else the last other
/// cluster that has. An owner without a backup was lost early, or during its own restore. `backups` are the names of all
/// backups.
async fn predecessor(admin: &RemoteAdmin, backups: &[String]) -> Result<String, ApiError> {
    let (own, owner) = (admin.image().instance_id.clone(), other_owners(admin).await?.pop().map(|(id, _)| id));
    let writer = |name: &String| match name.split('/').collect::<Vec<_>>()[..] {
        [_, id, "metadata", _] if id != own => {
            Some((owner.as_deref() == Some(id), backup::time_of(name)?, id.to_owned()))
        }
        _ => None,
    };
    backups.iter().filter_map(writer).max().map(|(.., id)| id).or(owner).ok_or_else(|| {
        invalid("The remote store has nothing from another cluster. Check that --remote-store is the old cluster's.")
    })
}

pub(super) async fn find_backup(admin: &RemoteAdmin) -> Result<Backup, ApiError> {
    let (names, image) = (admin.client.list_all(BACKUPS).await?, admin.image());
    let cluster_id = predecessor(admin, &names).await?;
    let (time_ms, saved) = metadata(admin, &cluster_id).await?.unzip();
    let (saved, offsets) = (saved.unwrap_or_default(), backup::offsets_directory(&cluster_id) + "/");
    let partition_of = |name: &String| name.strip_prefix(&offsets)?.split('/').next()?.parse().ok();
    let deleted = image.deleted.iter().chain(image.remote.purges.keys()).map(ToString::to_string);
    Ok(Backup {
        time_ms,
        topics: saved.topics,
        deleted_ids: deleted.chain(saved.purges).collect(),
        offset_partitions: names.iter().filter_map(partition_of).collect(),
        existing_ids: image.topics.keys().map(ToString::to_string).collect(),
        cluster_id,
    })
}

pub(super) async fn list_partitions(admin: &RemoteAdmin, after: &str) -> Result<StoredPartitions, ApiError> {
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

async fn restore_records(admin: &RemoteAdmin, records: &[MetadataRecord]) -> Result<(), ApiError> {
    for records in records.chunks(RECORDS_PER_REQUEST) {
        admin.submit(ControllerRequest::RestoreRemote(RemoteRestore::Settings(encode_all(records)))).await?;
    }
    Ok(())
}

fn settings(saved: &SavedMetadata) -> Result<Vec<MetadataRecord>, ApiError> {
    saved.settings().ok_or_else(|| invalid("The backup was written by a newer version of Corelog."))
}

/// The cluster-wide configs come before any topic, because they may keep retention from deleting restored records.
pub(super) async fn take_over(admin: &RemoteAdmin, cluster_id: &str) -> Result<(), ApiError> {
    let (_, saved) = metadata(admin, cluster_id).await?.unwrap_or_default();
    let (owners, image) = (other_owners(admin).await?, admin.image());
    let backups = admin.client.list_all(BACKUPS).await?;
    let expected = predecessor(admin, &backups).await?;
    if expected != cluster_id {
        return Err(invalid(format!("The remote store belongs to cluster {expected}, not to {cluster_id}.")));
    }
    // The settings may have been changed on purpose since a finished restore.
    let has_taken_over =
        owners.is_empty() && image.next_producer_id >= saved.next_producer_id.saturating_add(RESTORE_PRODUCER_ID_GAP);
    if has_taken_over && !backup::is_restoring(&admin.client, &image.instance_id).await? {
        return Ok(admin.check_owner().await?);
    }
    if !owners.is_empty() && !image.remote.pointers.is_empty() {
        return Err(invalid("This cluster already has remote records. Restore into a new cluster."));
    }
    let mut records = settings(&saved)?;
    records.retain(|record| !matches!(record, MetadataRecord::Acl { .. }));
    // A cluster that was lost before its first backup has already used the ids after one gap.
    let writers = backups.iter().filter_map(|name| name.split('/').nth(1));
    let clusters: BTreeSet<&str> =
        writers.chain(owners.iter().map(|(id, _)| id.as_str())).filter(|id| *id != image.instance_id).collect();
    let gap = RESTORE_PRODUCER_ID_GAP.saturating_mul(clusters.len() as i64);
    records.push(MetadataRecord::ProducerIds { next: saved.next_producer_id.saturating_add(gap) });
    for id in &saved.purges {
        records.push(MetadataRecord::RemotePurge { topic_id: parse_id(id)?, is_done: false });
    }
    admin.client.put_marker(cluster_id, &backup::restore_marker(&image.instance_id)).await?;
    restore_records(admin, &records).await?;
    // With its marker in the store, this cluster stops the old one even if the deletions fail.
    let marker = match &image.remote.owner {
        Some(marker) => admin.client.put_marker(&image.instance_id, marker).await.map(|()| marker.clone())?,
        None => admin.client.put_new_marker(&image.instance_id).await?,
    };
    admin.submit(ControllerRequest::ChangeRemote(vec![RemoteChange::Claim(marker)])).await?;
    for (_, marker) in owners {
        admin.client.delete(marker).await?;
    }
    tracing::info!("this cluster has taken the remote store over from cluster {cluster_id}");
    Ok(admin.check_owner().await?)
}

pub(super) async fn prepare(
    admin: &RemoteAdmin,
    topic_id: &str,
    partition: i32,
) -> Result<PreparedPartition, ApiError> {
    let id = PartitionId { topic_id: parse_id(topic_id)?, partition };
    if admin.image().topics.contains_key(&id.topic_id) {
        return Err(invalid("The topic has already been restored."));
    }
    admin.check_owner().await?;
    let listing = Listing::load(&admin.client, id).await?;
    let sequence = listing.next_sequence(0);
    let Some(candidate) = listing.newest(&admin.client, &admin.catalog()).await? else {
        // Only the first round leaves objects without a manifest. Otherwise the objects must survive the sweep.
        let is_frozen = listing.max_sequence() > 1 || listing.manifests().next().is_some();
        let problem = "the manifest is lost; the partition starts empty and frozen, and its objects are kept";
        let pointer = RemotePointer { sequence, is_frozen, ..RemotePointer::default() };
        return Ok(PreparedPartition {
            pointer,
            leader_epoch: 0,
            topic: None,
            problem: is_frozen.then(|| problem.into()),
        });
    };
    let pointer = candidate.copy(&admin.client, id, sequence).await?;
    let (manifest, missing) = (candidate.manifest, candidate.missing);
    let topic = SavedTopic {
        name: manifest.topic,
        id: topic_id.to_owned(),
        partitions: manifest.partitions,
        replication_factor: DEFAULT_REPLICATION_FACTOR,
        configs: manifest.configs,
    };
    let problem = (missing > 0).then(|| format!("{missing} objects are missing; run `corelog remote verify`"));
    Ok(PreparedPartition { pointer, leader_epoch: manifest.leader_epoch, topic: Some(topic), problem })
}

/// Returns the topic's replication factor, which is lower than the saved one if there are too few brokers.
pub(super) async fn create_topic(
    admin: &RemoteAdmin,
    saved: SavedTopic,
    pointers: Vec<(i32, RemotePointer, i32)>,
) -> Result<usize, ApiError> {
    admin.check_owner().await?;
    let replicas = saved.replication_factor.min(admin.image().brokers.len());
    let topic = NewTopic {
        name: saved.name,
        partitions: i32::try_from(saved.partitions).map_err(|_| invalid("The partition count is too large."))?,
        replication_factor: replicas as i16,
        assignments: Vec::new(),
        configs: saved.configs.into_iter().map(|(name, value)| (name, Some(value))).collect(),
    };
    let pointers = pointers.into_iter().map(|(partition, pointer, epoch)| (partition, (pointer, epoch))).collect();
    admin
        .submit(ControllerRequest::RestoreRemote(RemoteRestore::Topic { id: parse_id(&saved.id)?, topic, pointers }))
        .await
        .map(|()| replicas)
}

/// Returns the saved offsets of the restored topics, each lowered to the end of its restored partition.
pub(super) async fn offsets(admin: &RemoteAdmin, cluster_id: &str, partition: i32) -> Result<SavedOffsets, ApiError> {
    check_cluster_id(admin, cluster_id)?;
    let directory = format!("{}/{partition}", backup::offsets_directory(cluster_id));
    let (_, mut groups): (i64, SavedOffsets) = backup::read(&admin.client, &directory).await?.unwrap_or_default();
    let image = admin.image();
    for topics in groups.values_mut() {
        // A topic may have been replaced by another of the same name.
        let by_name = |(key, offsets): (String, _)| match key.split_once('/') {
            Some((name, id)) => {
                image.topic(name).filter(|it| it.id.to_string() == id).map(|_| (name.to_owned(), offsets))
            }
            None => Some((key, offsets)),
        };
        *topics = std::mem::take(topics).into_iter().filter_map(by_name).collect();
        topics.retain(|name, offsets| {
            let Some(topic) = image.topic(name) else { return false };
            offsets.retain(|saved| image.has_partition(topic.id, saved.partition));
            for saved in offsets.iter_mut() {
                let pointer = image.remote.pointer(topic.id, saved.partition);
                saved.offset = saved.offset.min(pointer.end.max(pointer.start));
            }
            !offsets.is_empty()
        });
    }
    groups.retain(|_, topics| !topics.is_empty());
    Ok(groups)
}

/// Restores the ACLs and finishes the restore. Afterwards it does nothing, so that it cannot undo a revocation.
pub(super) async fn acls(admin: &RemoteAdmin, cluster_id: &str) -> Result<(), ApiError> {
    let own = admin.image().instance_id.clone();
    if !backup::is_restoring(&admin.client, &own).await? {
        return Ok(());
    }
    let (_, saved) = metadata(admin, cluster_id).await?.unwrap_or_default();
    let mut records = settings(&saved)?;
    records.retain(|record| matches!(record, MetadataRecord::Acl { .. }));
    restore_records(admin, &records).await?;
    Ok(admin.client.delete(backup::restore_marker(&own)).await?)
}
