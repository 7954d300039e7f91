//! Writes the backups of the metadata, of committed offsets and of schemas (TS26).
//!
//! The unfenced broker with the lowest id saves the metadata, and each group coordinator's broker saves its offsets.
//! The leader of `_schemas` saves that topic. Every broker saves the retention that its topics inherit.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use engine_coordinator::CoordinatorKind;
use engine_coordinator::group::{GroupReply, GroupRequest};
use engine_runtime::io::store::{StoreError, StoreErrorKind};
use engine_runtime::io::{WarningThrottle, YieldBudget};
use engine_runtime::stats::{RemoteFailure, RemoteTask};
use engine_storage::log::PartitionId;
use engine_storage::remote::backup::{
    self, BrokerDefaults, Contents, Progress, Rejected, SavedMetadata, SavedOffset, SavedOffsets,
};
use engine_storage::remote::client::MAX_PARSED_BYTES;
use engine_storage::remote::manifest::{Checksum, seal};
use engine_storage::remote::position::{Dated, Position};
use engine_storage::remote::validation::{check_json_size, unwritable};
use engine_storage::shard::message::{Reply, Request};
use wire::protocol::messages::offset_fetch::{OffsetFetchRequestGroup, OffsetFetchResponsePartitions};
use wire::protocol::{ApiError, ErrorCode};

use super::{RemoteAdmin, invalid, schemas, stopping};
use crate::node::Core;
use crate::node::schema_log::AppendCondition;

/// The longest wait after a failed backup.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The interval at which changed metadata and schemas are saved between two full backups. A restore must not apply an
/// old retention, and must have the schemas of the uploaded records.
const METADATA_INTERVAL: Duration = Duration::from_secs(10);
/// The interval between the warnings that the retention of restored partitions is still paused.
const REMINDER_INTERVAL: Duration = Duration::from_hours(1);

/// The reason why a cluster writes no backups between the start and the end of its restore.
pub(super) const UNFINISHED_RESTORE: &str =
    "the restore has not finished, so this cluster writes no backups; run `corelog remote restore` again";

/// The reason why a backup was not written.
enum BackupError {
    UnfinishedRestore,
    Failed(ApiError),
}

impl<E: Into<ApiError>> From<E> for BackupError {
    fn from(error: E) -> BackupError {
        BackupError::Failed(error.into())
    }
}

impl BackupError {
    fn into_api_error(self) -> ApiError {
        match self {
            BackupError::UnfinishedRestore => invalid(UNFINISHED_RESTORE),
            BackupError::Failed(error) => error,
        }
    }
}

/// The condition under which unchanged contents are saved.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rewrite {
    /// In a new leader epoch.
    InEpoch(i32),
    /// After any change of the metadata. A restore then knows that the backup is newer than the manifests.
    AtNewPosition,
    Never,
}

struct Backups {
    admin: RemoteAdmin,
    /// The last backup in each directory, if this broker has been the only writer since.
    written: BTreeMap<String, (Rewrite, Dated<Checksum>)>,
    /// True if a restore writes these backups, as its last step.
    is_for_restore: bool,
    /// The metadata log offset of the last image that was considered for a backup.
    image_offset: i64,
    /// The end of `_schemas` at its last backup by this broker.
    schemas_end: Option<AppendCondition>,
    /// The directories that may have more backups than are kept.
    unpruned: BTreeSet<String>,
}

/// The task that writes a broker's backups every `remote.backup.interval.ms`, if they have changed. It ends at once on a
/// node without a store.
pub async fn run_backups(core: Core) {
    if core.config().remote_store.is_none() {
        return;
    }
    let mut backups = Backups::new(&core, false);
    let mut last_error = None;
    let reminders = WarningThrottle::new(REMINDER_INTERVAL);
    loop {
        let image = backups.admin.image();
        let interval = image.broker_values(&core.config().settings).number("remote.backup.interval.ms");
        let mut delay = Duration::from_millis(interval as u64);
        let is_ready = !core.has_stale_metadata();
        let is_paused = image.remote.pointers.values().any(|it| it.is_retention_paused);
        if is_paused && reminders.admit(core.io().now()).is_some() {
            tracing::warn!(
                "the retention of restored topics is paused, so their records do not expire. Run `corelog remote \
                 resume-retention`"
            );
        }
        drop(image);
        let wrong_store_errors = || core.io().stats().remote.errors[StoreErrorKind::WrongStore as usize].get();
        let errors_before = wrong_store_errors();
        let error = if is_ready { backups.write_all().await.err() } else { None };
        let prune_error = backups.prune().await.err();
        if !is_ready || error.is_some() || prune_error.is_some() {
            delay = delay.min(MAX_RETRY_DELAY);
        }
        match (&error, &last_error) {
            (Some(BackupError::UnfinishedRestore), Some(BackupError::UnfinishedRestore)) => {}
            (Some(BackupError::UnfinishedRestore), _) => tracing::warn!("{UNFINISHED_RESTORE}"),
            (Some(BackupError::Failed(ApiError { message: Some(message), .. })), None) => {
                tracing::error!("cannot back up the metadata, group offsets and schemas; will retry. {message}")
            }
            (None, Some(_)) if is_ready => tracing::info!("the backups in the remote store are up to date again"),
            _ => {}
        }
        last_error = if is_ready { error } else { last_error };
        let reason = match &last_error {
            // The status checks the owner itself, so it is right at once after a claim or a restore.
            _ if wrong_store_errors() > errors_before => None,
            Some(BackupError::UnfinishedRestore) => Some(RemoteFailure::UnfinishedRestore),
            Some(BackupError::Failed(ApiError { error: ErrorCode::KafkaStorageError, message: Some(message) })) => {
                Some(RemoteFailure::Error(format!("the backups are out of date ({})", message.trim_end_matches('.'))))
            }
            _ => prune_error.map(|error| RemoteFailure::Error(format!("old backups remain ({error})"))),
        };
        core.io().stats().remote.set_failure(RemoteTask::Backup, reason);
        let until = core.io().now() + delay;
        while core.io().now() < until {
            core.io().sleep_until(until.min(core.io().now() + METADATA_INTERVAL)).await;
            if is_ready && last_error.is_none() && backups.write_schemas().await.is_err() {
                break;
            }
            let has_changed = backups.image_offset != backups.admin.image().offset && !core.has_stale_metadata();
            if has_changed && is_ready && last_error.is_none() && backups.write_metadata(Rewrite::Never).await.is_err()
            {
                break;
            }
        }
    }
}

/// Saves the schemas and the offsets that this broker leads while a restore is unfinished. Returns the coordinator
/// partitions that this broker has not saved, or `None` if the cluster has no coordinators.
pub(super) async fn save_restored_offsets(core: &Core) -> Result<Option<BTreeSet<i32>>, ApiError> {
    let mut backups = Backups::new(core, true);
    let write = async {
        backups.write_defaults(Rewrite::Never).await?;
        backups.write_schemas().await?;
        backups.write_offsets().await
    };
    let unsaved = write.await.map_err(BackupError::into_api_error)?;
    let image = core.image();
    let Some(topic) = image.topic(CoordinatorKind::Group.topic()) else { return Ok(None) };
    let is_starting = |index: &i32| {
        image.partition(topic.id, *index).is_some_and(|it| it.leader < 0 || it.leader == core.config().node_id)
    };
    if unsaved.iter().flatten().any(is_starting) {
        // The client asks again at once.
        core.io().sleep(Duration::from_millis(500)).await;
    }
    Ok(unsaved)
}

impl Backups {
    fn new(core: &Core, is_for_restore: bool) -> Backups {
        Backups {
            admin: RemoteAdmin::new(core),
            written: BTreeMap::new(),
            is_for_restore,
            image_offset: -1,
            schemas_end: None,
            unpruned: BTreeSet::new(),
        }
    }

    /// The metadata comes last, because a restore takes it as a sign that the backup is complete. Once
    /// there is such a sign, offsets that cannot be saved no longer hold the metadata back. Schemas never do.
    async fn write_all(&mut self) -> Result<(), BackupError> {
        self.admin.claim().await?;
        let offsets = self.write_offsets().await.map(drop);
        let schemas = self.write_schemas().await;
        let directory = backup::metadata_directory(&self.admin.image().instance_id);
        if offsets.is_ok() || !self.admin.client.list(&directory, "").await?.0.is_empty() {
            self.write_metadata(Rewrite::AtNewPosition).await?;
        }
        offsets.and(schemas)
    }

    /// Deletes the oldest backups of the directories that have got a new one. Those that fail are left for the next
    /// call.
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

    async fn write_defaults(&mut self, rewrite: Rewrite) -> Result<(), BackupError> {
        let image = self.admin.image();
        let core = self.admin.core.clone();
        let directory = format!("{}/{}", backup::brokers_directory(&image.instance_id), core.config().node_id);
        let contents = BrokerDefaults::of(&image, &core.config().settings);
        self.write(directory, Dated { position: Position::of(&image), contents }, rewrite, false).await
    }

    async fn write_metadata(&mut self, rewrite: Rewrite) -> Result<(), BackupError> {
        let image = self.admin.image();
        let core = self.admin.core.clone();
        let directory = backup::metadata_directory(&image.instance_id);
        let defaults = self.write_defaults(rewrite).await;
        let lowest = image.brokers.keys().find(|id| !image.is_fenced(**id));
        if core.config().cluster.is_none() || lowest == Some(&core.config().node_id) {
            let contents = SavedMetadata::of(&image, &YieldBudget::new(core.io())).await;
            self.write(directory, Dated { position: Position::of(&image), contents }, rewrite, false).await?;
        } else {
            self.written.remove(&directory);
        }
        defaults.map(|()| self.image_offset = image.offset)
    }

    /// Returns the coordinator partitions that this broker has not saved, or `None` if the cluster has none.
    async fn write_offsets(&mut self) -> Result<Option<BTreeSet<i32>>, BackupError> {
        let image = self.admin.image();
        let own = self.admin.core.config().node_id;
        let is_single_node = self.admin.core.config().cluster.is_none();
        let Some(topic) = image.topic(CoordinatorKind::Group.topic()) else { return Ok(None) };
        let mut unsaved: BTreeSet<i32> = (0..).take(topic.partitions.len()).collect();
        let mut result = Ok(());
        for (partition, state) in (0..).zip(&topic.partitions).filter(|(_, it)| is_single_node || it.leader == own) {
            if let Some(contents) = self.offsets(PartitionId { topic_id: topic.id, partition }).await? {
                let directory = format!("{}/{partition}", backup::offsets_directory(&image.instance_id));
                let is_empty = contents.is_empty();
                let offsets = Dated { position: Position::of(&image), contents };
                result =
                    result.and(self.write(directory, offsets, Rewrite::InEpoch(state.leader_epoch), is_empty).await);
                unsaved.remove(&partition);
            }
        }
        result.map(|()| Some(unsaved))
    }

    /// Saves the topic `_schemas`, if this broker leads it and it has changed. A leader that cannot serve it yet
    /// leaves that to a later call.
    async fn write_schemas(&mut self) -> Result<(), BackupError> {
        let end = schemas::end_if_leader(&self.admin).await.ok().flatten();
        let Some(end) = end.filter(|end| self.schemas_end.as_ref() != Some(end)) else { return Ok(()) };
        let Some(contents) = schemas::collect(&self.admin, &end).await? else { return Ok(()) };
        let image = self.admin.image();
        let directory = backup::schemas_directory(&image.instance_id);
        let backup = Dated { position: Position::of(&image), contents };
        let sealed = self.admin.core.io().spawn_blocking(move || {
            let sealed = seal(&backup);
            check_json_size(&sealed, MAX_PARSED_BYTES).map(|()| sealed)
        });
        let sealed = sealed.await.map_err(|error| invalid(format!("Cannot start a thread: {error}.")))?;
        let sealed = sealed.map_err(|reason| unwritable(&directory, reason))?;
        self.put(&directory, sealed.into(), false).await?;
        self.schemas_end = Some(end);
        Ok(())
    }

    /// Writes `backup` if its contents have changed, or if `rewrite` requires it.
    async fn write(
        &mut self,
        directory: String,
        mut backup: Dated<impl Contents>,
        rewrite: Rewrite,
        is_empty: bool,
    ) -> Result<(), BackupError> {
        let version = Dated { position: backup.position, contents: Checksum::of(&seal(&backup.contents)) };
        let is_current = |(last_rewrite, last): &(Rewrite, Dated<Checksum>)| match rewrite {
            Rewrite::InEpoch(_) => last.contents == version.contents && *last_rewrite == rewrite,
            Rewrite::AtNewPosition => *last == version,
            Rewrite::Never => last.contents == version.contents,
        };
        if self.written.get(&directory).is_some_and(is_current) {
            return Ok(());
        }
        let mut rejected = Rejected::default();
        backup.contents.validate(&mut rejected).map_err(|reason| unwritable(&directory, reason))?;
        for item in rejected.into_descriptions() {
            tracing::warn!(directory, item, "leaving an item out of a backup, because a restore would reject it");
        }
        let sealed = Bytes::from(seal(&backup));
        // The limit of a reader also depends on its memory, which the operator can raise.
        check_json_size(&sealed, MAX_PARSED_BYTES).map_err(|reason| unwritable(&directory, reason))?;
        self.put(&directory, sealed, is_empty).await?;
        self.written.insert(directory, (rewrite, version));
        Ok(())
    }

    /// Adds a backup to `directory`.
    async fn put(&mut self, directory: &str, sealed: Bytes, is_empty: bool) -> Result<(), BackupError> {
        let _memory = self.admin.pool.reserve(2 * sealed.len()).await;
        self.admin.check_owner().await?;
        let own = self.admin.image().instance_id.clone();
        if !self.is_for_restore && Progress::load(&self.admin.client, &own).await?.is_unfinished() {
            return Err(BackupError::UnfinishedRestore);
        }
        // A failed write may take effect.
        self.written.remove(directory);
        // Only a backup that has been read back may displace an older one.
        self.unpruned.remove(directory);
        backup::write(&self.admin.client, directory, &sealed, is_empty).await?;
        self.unpruned.insert(directory.to_owned());
        Ok(())
    }

    /// Returns the offsets of a coordinator partition, or `None` if its coordinator is loading or has moved.
    async fn offsets(&self, id: PartitionId) -> Result<Option<SavedOffsets>, ApiError> {
        let core = &self.admin.core;
        let send = async |request| {
            let request = Request::Coordinate(id, engine_coordinator::Request::Group(request));
            match core.request(core.shard_of(id), request).await.ok_or_else(stopping)? {
                Reply::Coordinate(engine_coordinator::Reply::Group(reply)) => Ok::<_, ApiError>(Some(reply)),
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
                if let Some(key) = self.admin.image().topic(&topic.name).map(|it| it.id.to_string()) {
                    saved.entry(group.group_id.to_string()).or_default().insert(key, offsets);
                }
            }
        }
        Ok(Some(saved))
    }
}
