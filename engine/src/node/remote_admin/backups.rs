//! Writes the backups of the metadata and of committed offsets (TS26).
//!
//! The unfenced broker with the lowest id saves the metadata, and each group coordinator's broker saves its offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;

use super::{RemoteAdmin, invalid, stopping};
use crate::coordinator::group::{GroupReply, GroupRequest};
use crate::coordinator::{self, CoordinatorKind};
use crate::io::YieldBudget;
use crate::io::store::StoreError;
use crate::log::PartitionId;
use crate::metadata::features;
use crate::node::Core;
use crate::protocol::ApiError;
use crate::protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponsePartitions};
use crate::remote::backup::{self, SavedMetadata, SavedOffset, SavedOffsets};
use crate::remote::manifest::{Checksum, seal};
use crate::shard::message::{Reply, Request, owner};
use crate::stats::RemoteTask;
use crate::version::Version;

/// The longest wait after a failed backup.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The interval at which changed metadata is saved between two full backups. A restore must not apply an old retention.
const METADATA_INTERVAL: Duration = Duration::from_secs(10);

struct Backups {
    admin: RemoteAdmin,
    /// The checksum of the last backup in each directory, if this broker has been the only writer since.
    written: BTreeMap<String, (i32, Checksum)>,
    /// The metadata log offset of the last image that was considered for a backup.
    image_offset: i64,
    /// The directories that may have more backups than are kept.
    unpruned: BTreeSet<String>,
}

/// The task that writes a broker's backups every `remote.backup.interval.ms`, if they have changed. It ends at once on a
/// node without a store.
pub async fn run_backups(core: Core) {
    if core.config().remote_store.is_none() {
        return;
    }
    let (mut backups, mut last_error) = (
        Backups {
            admin: RemoteAdmin::new(&core),
            written: BTreeMap::new(),
            image_offset: -1,
            unpruned: BTreeSet::new(),
        },
        None,
    );
    loop {
        let image = backups.admin.image();
        let interval = image.broker_values(&core.config().settings).number("remote.backup.interval.ms");
        let mut delay = Duration::from_millis(interval as u64);
        let is_ready = features::version(&image) >= Version::V3 && !core.has_stale_metadata();
        drop(image);
        let error = if is_ready { backups.write_all().await.err() } else { None };
        let prune_error = backups.prune().await.err();
        if !is_ready || error.is_some() || prune_error.is_some() {
            delay = delay.min(MAX_RETRY_DELAY);
        }
        match (&error, &last_error) {
            (Some(ApiError { message: Some(message), .. }), None) => {
                tracing::error!("cannot back up the metadata and group offsets; will retry. {message}")
            }
            (None, Some(_)) if is_ready => tracing::info!("the backups in the remote store are up to date again"),
            _ => {}
        }
        last_error = if is_ready { error } else { last_error };
        let reason = match (last_error.as_ref().and_then(|error| error.message.as_deref()), prune_error) {
            (Some(message), _) => Some(format!("the backups are out of date ({})", message.trim_end_matches('.'))),
            (None, error) => error.map(|error| format!("old backups remain ({error})")),
        };
        core.io().stats().remote.set_failure(RemoteTask::Backup, reason);
        let until = core.io().now() + delay;
        while core.io().now() < until {
            core.io().sleep_until(until.min(core.io().now() + METADATA_INTERVAL)).await;
            let has_changed = backups.image_offset != backups.admin.image().offset && !core.has_stale_metadata();
            if has_changed && is_ready && last_error.is_none() && backups.write_metadata().await.is_err() {
                break;
            }
        }
    }
}

impl Backups {
    /// The metadata comes last, because a restore takes it as a sign that the backup is complete. Once
    /// there is such a sign, offsets that cannot be saved no longer hold the metadata back.
    async fn write_all(&mut self) -> Result<(), ApiError> {
        self.admin.claim().await?;
        let offsets = self.write_offsets().await.map(drop);
        let directory = backup::metadata_directory(&self.admin.image().instance_id);
        if offsets.is_ok() || !self.admin.client.list(&directory, "").await?.0.is_empty() {
            self.write_metadata().await?;
        }
        offsets
    }

    /// Deletes the oldest backups of the directories that have got a new one. Those that fail are left for the next call.
    async fn prune(&mut self) -> Result<(), StoreError> {
        if !self.unpruned.is_empty() {
            self.admin.check_owner().await?;
        }
        let mut result = Ok(());
        for directory in std::mem::take(&mut self.unpruned) {
            if let Err(error) = backup::prune(&self.admin.client, &directory).await {
                self.unpruned.insert(directory);
                result = result.and(Err(error));
            }
        }
        result
    }

    async fn write_metadata(&mut self) -> Result<(), ApiError> {
        let (image, core) = (self.admin.image(), self.admin.core.clone());
        let (own, is_single_node) = (core.config().node_id, core.config().cluster.is_none());
        let directory = backup::metadata_directory(&image.instance_id);
        if is_single_node || image.brokers.keys().find(|id| !image.is_fenced(**id)) == Some(&own) {
            self.write(directory, 0, &SavedMetadata::of(&image, &YieldBudget::new(core.io())).await, false).await?;
        } else {
            self.written.remove(&directory);
        }
        self.image_offset = image.offset;
        Ok(())
    }

    async fn write_offsets(&mut self) -> Result<(), ApiError> {
        let (image, core) = (self.admin.image(), self.admin.core.clone());
        let (own, is_single_node) = (core.config().node_id, core.config().cluster.is_none());
        let Some(topic) = image.topic(CoordinatorKind::Group.topic()) else { return Ok(()) };
        let mut result = Ok(());
        for (partition, state) in (0..).zip(&topic.partitions).filter(|(_, it)| is_single_node || it.leader == own) {
            if let Some(offsets) = self.offsets(PartitionId { topic_id: topic.id, partition }).await? {
                let directory = format!("{}/{partition}", backup::offsets_directory(&image.instance_id));
                result = result.and(self.write(directory, state.leader_epoch, &offsets, offsets.is_empty()).await);
            }
        }
        result
    }

    /// Writes `contents` unless this broker has already done so in the leader epoch `epoch`.
    async fn write(
        &mut self,
        directory: String,
        epoch: i32,
        contents: &impl Serialize,
        is_empty: bool,
    ) -> Result<(), ApiError> {
        let sealed = Bytes::from(seal(contents));
        let (_memory, version) = (self.admin.pool.reserve(2 * sealed.len()).await, (epoch, Checksum::of(&sealed)));
        if self.written.get(&directory) != Some(&version) {
            self.admin.check_owner().await?;
            if backup::is_restoring(&self.admin.client, &self.admin.image().instance_id).await? {
                return Err(invalid(
                    "A restore has not finished. If it was interrupted, run `corelog remote restore` again.",
                ));
            }
            // A failed write may take effect.
            self.written.remove(&directory);
            self.unpruned.insert(directory.clone());
            backup::write(&self.admin.client, &directory, &sealed, is_empty).await?;
            self.written.insert(directory, version);
        }
        Ok(())
    }

    /// Returns the offsets of a coordinator partition, or `None` if its coordinator is loading or has moved.
    async fn offsets(&self, id: PartitionId) -> Result<Option<SavedOffsets>, ApiError> {
        let core = &self.admin.core;
        let send = async |request| {
            let request = Request::Coordinate(id, coordinator::Request::Group(request));
            match core.request(owner(id, core.shards()), request).await.ok_or_else(stopping)? {
                Reply::Coordinate(coordinator::Reply::Group(reply)) => Ok::<_, ApiError>(Some(reply)),
                _ => Ok(None),
            }
        };
        let list = GroupRequest::List { states: Arc::default(), types: Arc::default() };
        let (Some(GroupReply::List(groups)), mut saved) = (send(list).await?, SavedOffsets::new()) else {
            return Ok(None);
        };
        for group in groups {
            let request =
                OffsetFetchRequestGroup { group_id: group.group_id.clone(), topics: None, ..Default::default() };
            let fetch = GroupRequest::Fetch { request, stable: false, max_bytes: usize::MAX };
            let Some(GroupReply::Fetch(fetched, _)) = send(fetch).await? else { return Ok(None) };
            for topic in fetched.topics.into_vec() {
                let offset = |it: &OffsetFetchResponsePartitions<'_>| SavedOffset {
                    partition: it.partition_index,
                    offset: it.committed_offset,
                    metadata: it.metadata.as_deref().unwrap_or_default().to_owned(),
                };
                let offsets = topic.partitions.iter().filter(|it| it.committed_offset >= 0).map(offset).collect();
                if let Some(key) = self.admin.image().topic(&topic.name).map(|it| format!("{}/{}", it.name, it.id)) {
                    saved.entry(group.group_id.to_string()).or_default().insert(key, offsets);
                }
            }
        }
        Ok(Some(saved))
    }
}
