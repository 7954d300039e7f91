//! Removes the partitions of deleted topics, and their files.
//!
//! A log is first dropped from memory. Its directory is then renamed to a name that no topic can have, which frees the
//! original name immediately. The metadata change completes once the rename is durable. The files are deleted
//! afterwards, through the [`Trash`].
//!
//! In a cluster, applying metadata waits only a limited time for the rename. A broker with a hung disk must still
//! learn which partitions it leads, so that it can hand them over. If the rename is still pending after that time, a new
//! topic of the same name uses the fallback directories.
//!
//! A directory that cannot be renamed or unlinked affects nothing else. It stays until a later startup removes it, and
//! a new topic of the same name uses a different directory (see [`directory`]).
//!
//! Invariant: a renamed directory left by a crash is removed at the next startup.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::image::Topic;
use engine_runtime::io::fault::{DiskFault, Exhausted, retry_on_exhaustion};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, Io};
use wire::protocol::Uuid;

use super::LogStore;
use crate::log::PartitionId;
use crate::log::partition::SharedLog;
use crate::log::partition::directory::{self, DirContents};
use crate::log::segment::trash::Trash;
use crate::shard::context::ShardContext;

/// Name prefix of a directory that is pending deletion.
// The prefix is part of the on-disk format.
pub const PENDING_DELETE_PREFIX: &str = "@doomed-";

/// Maximum number of chunks of a deleted log that are freed in one time slice, before yielding to other tasks. A chunk
/// is a run of consecutive batches held in memory.
const MAX_CHUNKS_PER_SLICE: usize = 10_000;

/// Outstanding cleanup work for removed partitions.
pub(crate) struct Removal {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    /// Deleted partitions whose deletion has not been recorded in a checkpoint yet.
    removed: RefCell<Vec<PartitionId>>,
    /// True if the in-memory cache may still hold the tails (most recent batches) of deleted partitions' logs.
    has_stale_tails: Cell<bool>,
    /// The names and ids of the deleted topics whose partition directories are being renamed, each with the time of its
    /// deletion. A directory is renamed before it is deleted, so that a new topic can use its name.
    renaming: RefCell<BTreeMap<(String, Uuid), Instant>>,
    rename_done: Notify,
    /// Directories of deleted partitions that are waiting to be removed from disk.
    to_delete: RefCell<VecDeque<PathBuf>>,
    notify: Notify,
}

impl Removal {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>) -> Removal {
        Removal {
            context: context.clone(),
            store: store.clone(),
            removed: RefCell::default(),
            has_stale_tails: Cell::default(),
            renaming: RefCell::default(),
            rename_done: Notify::default(),
            to_delete: RefCell::default(),
            notify: Notify::default(),
        }
    }

    /// Returns the partitions whose deletion has not been recorded in a checkpoint yet, oldest first.
    pub(super) fn uncheckpointed(&self) -> Vec<PartitionId> {
        self.removed.borrow().clone()
    }

    /// Notes that a durable checkpoint has recorded the oldest `count` pending partition deletions.
    /// [`Self::uncheckpointed`] no longer returns those partitions.
    pub(super) fn mark_checkpointed(&self, count: usize) {
        self.removed.borrow_mut().drain(..count);
    }

    /// Returns true if a partition was deleted since the last call, and clears that flag. If true, the in-memory cache
    /// of recent batches may still hold batches of deleted partitions.
    pub(super) fn take_deletion_flag(&self) -> bool {
        self.has_stale_tails.take()
    }

    /// Starts removing `logs`, the partition logs of the deleted `topics`. Renames their directories, so that new
    /// topics can use the names, and queues them for deletion.
    ///
    /// If `max_wait` is set, the renames run in a background task, and this call waits at most that long for them. A
    /// rename error then stops the shard, because this call may already have returned.
    pub(in crate::shard) async fn remove_logs(
        self: &Rc<Self>,
        topics: &[Uuid],
        logs: Vec<(PartitionId, SharedLog)>,
        max_wait: Option<Duration>,
    ) -> io::Result<()> {
        let Some(max_wait) = max_wait else { return self.rename_all_for_deletion(logs).await };
        let (this, image) = (self.clone(), self.context.image());
        let names: Vec<_> = topics.iter().filter_map(|id| Some((image.topics.get(id)?.name.clone(), *id))).collect();
        let is_stuck = !self.renaming.borrow().is_empty();
        let now = self.context.io.now();
        self.renaming.borrow_mut().extend(names.iter().map(|name| (name.clone(), now)));
        self.context.io.spawn(Class::Foreground, async move {
            match this.rename_all_for_deletion(logs).await {
                Ok(()) => names.iter().for_each(|name| _ = this.renaming.borrow_mut().remove(name)),
                Err(error) => this.context.failure.set(format!("disk error while deleting a topic: {error}")),
            }
            this.rename_done.notify();
        });
        if !is_stuck {
            let rename_done = self.rename_done.wait_until(|| self.renaming.borrow().is_empty().then_some(()));
            self.context.io.timeout(max_wait, rename_done).await;
        }
        Ok(())
    }

    /// If a deleted topic still occupies the directory names of `topic`, returns the time of its deletion.
    pub(in crate::shard) fn occupied_since(&self, topic: &Topic) -> Option<Instant> {
        let renaming = self.renaming.borrow();
        let later = renaming.range((topic.name.clone(), Uuid::ZERO)..);
        later.take_while(|((name, _), _)| *name == topic.name).map(|(_, since)| *since).min()
    }

    /// Waits until the directory names for the new `topics` are free, or have been occupied for `max_wait`.
    pub(in crate::shard) async fn wait_for_free_names(
        &self,
        topics: impl Iterator<Item = &Arc<Topic>>,
        max_wait: Duration,
    ) {
        for topic in topics {
            let Some(since) = self.occupied_since(topic) else { continue };
            let is_free = || self.occupied_since(topic).is_none().then_some(());
            self.context.io.timeout_at(since + max_wait, self.rename_done.wait_until(is_free)).await;
        }
    }

    async fn rename_all_for_deletion(&self, logs: Vec<(PartitionId, SharedLog)>) -> io::Result<()> {
        let (mut to_delete, mut changed) = (Vec::with_capacity(logs.len()), BTreeSet::new());
        for (id, log) in logs {
            loop {
                // Check on every iteration: trimming of the active segment may start while this task yields.
                self.store.drained.wait_until(|| (!log.borrow().activities.is_draining()).then_some(())).await;
                if !log.borrow_mut().drop_chunks(MAX_CHUNKS_PER_SLICE) {
                    break;
                }
                self.context.io.yield_now().await;
            }
            self.store.open_segments.invalidate(id);
            self.removed.borrow_mut().push(id);
            self.has_stale_tails.set(true);
            if !self.retry_on_exhaustion(async || directory::is_owned_by_log(&self.context.io, &log).await).await? {
                continue;
            }
            let dir = log.borrow().dir().to_path_buf();
            let renamed = dir.with_file_name(format!("{}-delete", id.to_id_string()));
            match self.retry_on_exhaustion(async || rename_for_deletion(&self.context.io, &dir, &renamed).await).await {
                Ok(exists) => {
                    changed.insert(
                        dir.parent().expect("a partition directory must have a parent data directory").to_owned(),
                    );
                    to_delete.extend(exists.then_some(renamed));
                }
                Err(error) => {
                    if planted!(StuckDirectoryIsDiskFailure) {
                        return Err(error);
                    }
                    warn_not_deleted(&dir, &error);
                }
            }
        }
        if !changed.is_empty() {
            for data_dir in &changed {
                self.retry_on_exhaustion(async || self.context.io.sync_dir(data_dir).await).await?;
            }
            if planted!(ChangeWaitsForUnlinks) {
                for dir in std::mem::take(&mut to_delete) {
                    directory::remove(&self.context.io, &Trash::default(), &dir).await?;
                }
            }
            self.to_delete.borrow_mut().extend(to_delete);
            self.notify.notify();
        }
        Ok(())
    }

    /// Task that removes the directories of deleted partitions from disk, after they have been renamed to free their
    /// names. A failure only wastes space, and the removal is retried at the next startup. Never returns.
    pub(in crate::shard) async fn delete_pending(self: Rc<Self>) {
        loop {
            let dir: PathBuf = self.notify.wait_until(|| self.to_delete.borrow_mut().pop_front()).await;
            let remove = async || directory::remove(&self.context.io, &self.store.trash, &dir).await;
            if let Err(error) = self.retry_on_exhaustion(remove).await {
                warn_not_deleted(&dir, &error);
            }
        }
    }

    /// Runs `work`, retrying if it runs out of a resource such as file descriptors or memory; see
    /// [`retry_on_exhaustion`].
    async fn retry_on_exhaustion<T>(&self, work: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
        retry_on_exhaustion(&self.context.io, "removing the directory of a deleted partition", work).await
    }
}

fn warn_not_deleted(dir: &Path, error: &io::Error) {
    tracing::warn!(
        "failed to delete the removed partition's directory {} ({error}); will retry at the next startup",
        dir.display()
    );
}

/// Renames a partition directory for later deletion, which frees its name, and returns true. If the disk is too full
/// even for a rename, deletes the directory immediately and returns false.
async fn rename_for_deletion(io: &Io, dir: &Path, to_delete: &Path) -> io::Result<bool> {
    match io.rename(dir, to_delete).await {
        Err(error) if DiskFault::exhausted(&error) == Some(Exhausted::Space) => {
            directory::remove(io, &Trash::default(), dir).await.map(|()| false)
        }
        renamed => renamed.map(|()| true),
    }
}

/// Deletes a partition directory, renaming it first so that its name is free immediately.
pub async fn remove_partition_dir(io: &Io, trash: &Trash, data_dir: &Path, dir: &Path) -> io::Result<()> {
    let to_delete = pending_delete_path(io, data_dir);
    match rename_for_deletion(io, dir, &to_delete).await? {
        true => delete_renamed(io, trash, data_dir, &to_delete).await,
        false => io.sync_dir(data_dir).await,
    }
}

/// Deletes `dir`, which the partition `id` has been moved from. Retries each step while a resource is exhausted.
///
/// # Errors
/// If a step fails for another reason. `NotFound` if the log had no segments, and therefore no directory.
pub(in crate::shard) async fn remove_moved_dir(io: &Io, trash: &Trash, id: PartitionId, dir: &Path) -> io::Result<()> {
    const OPERATION: &str = "removing the old directory of a moved partition";
    let data_dir = dir.parent().expect("a partition directory must have a parent data directory");
    if planted!(OldDirectoryRemovalNotRetried) {
        return remove_partition_dir(io, trash, data_dir, dir).await;
    }
    let to_delete = pending_delete_path(io, data_dir);
    let rename = async || -> io::Result<Option<bool>> {
        // A log without segments has never claimed its directory, so another partition may do so between two attempts.
        if DirContents::read(io, dir).await?.metadata.belongs_to_other(id) {
            return Ok(None);
        }
        rename_for_deletion(io, dir, &to_delete).await.map(Some)
    };
    let Some(is_renamed) = retry_on_exhaustion(io, OPERATION, rename).await? else { return Ok(()) };
    match is_renamed {
        true => {
            retry_on_exhaustion(io, OPERATION, async || delete_renamed(io, trash, data_dir, &to_delete).await).await
        }
        false => retry_on_exhaustion(io, OPERATION, async || io.sync_dir(data_dir).await).await,
    }
}

/// Returns a random path that marks a directory for deletion. A descriptive name could collide with a directory that
/// failed to be deleted, or exceed the file name length limit.
fn pending_delete_path(io: &Io, data_dir: &Path) -> PathBuf {
    data_dir.join(format!("{PENDING_DELETE_PREFIX}{:016x}", io.random_u64()))
}

/// Deletes a partition directory that was renamed to mark it for deletion. Makes the rename durable first, so that a
/// crash cannot bring back a half-deleted directory under its original name.
pub async fn delete_renamed(io: &Io, trash: &Trash, data_dir: &Path, dir: &Path) -> io::Result<()> {
    io.sync_dir(data_dir).await?;
    directory::remove(io, trash, dir).await
}

/// Removes a directory and its files. It must not contain subdirectories.
pub async fn remove_dir_with_files(io: &Io, dir: &Path) -> io::Result<()> {
    for entry in io.read_dir(dir).await? {
        io.remove_file(&dir.join(entry.name)).await?;
    }
    io.remove_dir(dir).await
}
