//! Partitions that are gone, and their files.
//!
//! A log is dropped from memory first; then its directory gets a name that no topic can have, so that its own is free
//! at once; when that is on stable storage, the change of topics is answered. The files are unlinked after it, which
//! for many or large ones takes seconds. The invariant: what a crash leaves under such a name the next start removes.
//!
//! In a cluster the metadata wait for that only so long, but for a new topic of the same name: a broker whose disk hangs has to learn
//! what it leads, in order to hand that over.
//!
//! A directory that cannot be renamed or unlinked costs itself alone: it stays until a start can remove it, and a new topic
//! of that name has another one (see [`directory`]).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use futures_lite::future::or;

use crate::io::fault::{DiskFault, Lack, despite_lacks};
use crate::io::local::Bell;
use crate::io::{Class, Io};
use crate::log::PartitionId;
use crate::log::partition::{SharedLog, directory};
use crate::metadata::image::Topic;

use super::Shard;
use crate::protocol::{ErrorCode, Uuid};

/// What a directory's name begins with while it is being removed.
pub(crate) const DOOMED: &str = "@doomed-";

/// So many batches that are in memory are dropped in one turn.
const CHUNKS_AT_ONCE: usize = 10_000;

/// What is left to do for partitions that are gone.
#[derive(Default)]
pub(super) struct Removal {
    /// Those that the checkpoint still names.
    pub(super) removed: RefCell<Vec<PartitionId>>,
    /// Whether the tail cache may hold something of some.
    pub(super) has_gone: Cell<bool>,
    /// Names of topics whose directories are being renamed.
    leaving: RefCell<BTreeSet<String>>,
    left: Bell,
    /// Directories to be unlinked.
    doomed: RefCell<VecDeque<PathBuf>>,
    bell: Bell,
}

impl Shard {
    /// Gives up the partitions of these topics. Their names are free when this returns, in a cluster by [`Shard::names_are_free`].
    pub(super) async fn remove_topics(self: &Rc<Shard>, topics: &[Uuid]) -> io::Result<()> {
        let of_topic = |topic_id: &Uuid| {
            let id = |partition| PartitionId { topic_id: *topic_id, partition };
            self.partitions.borrow().range(id(0)..=id(i32::MAX)).map(|(id, _)| *id).collect::<Vec<_>>()
        };
        let gone: Vec<PartitionId> = topics.iter().flat_map(of_topic).collect();
        let logs: Vec<(PartitionId, SharedLog)> = gone.into_iter().filter_map(|id| self.take_away(id)).collect();
        self.started.ring();
        let Some(cluster) = &self.cluster else { return self.set_all_aside(logs).await };
        let (shard, image, removal) = (self.clone(), self.image(), &self.removal);
        let names: Vec<String> = topics.iter().filter_map(|id| Some(image.topics.get(id)?.name.clone())).collect();
        let is_stuck = !removal.leaving.borrow().is_empty();
        removal.leaving.borrow_mut().extend(names.clone());
        self.io.spawn(Class::Foreground, async move {
            match shard.set_all_aside(logs).await {
                Ok(()) => names.iter().for_each(|name| drop(shard.removal.leaving.borrow_mut().take(name))),
                Err(error) => shard.failure.set(format!("the removal of a topic failed on disk: {error}")),
            }
            shard.removal.left.ring();
        });
        if !is_stuck {
            let left = removal.left.until(|| removal.leaving.borrow().is_empty().then_some(()));
            or(left, self.io.sleep(cluster.patience.retry)).await;
        }
        Ok(())
    }

    /// Completes when no directory of a removed topic has the name of one of these.
    pub(super) async fn names_are_free(&self, topics: impl Iterator<Item = &Arc<Topic>>) -> io::Result<()> {
        for topic in topics {
            let is_free = || (!self.removal.leaving.borrow().contains(&topic.name)).then_some(Ok(()));
            or(self.removal.left.until(is_free), async { Err(io::Error::other(self.failure.wait().await)) }).await?;
        }
        Ok(())
    }

    async fn set_all_aside(&self, logs: Vec<(PartitionId, SharedLog)>) -> io::Result<()> {
        let (mut doomed, mut changed) = (Vec::with_capacity(logs.len()), BTreeSet::new());
        for (id, log) in logs {
            loop {
                // The trim of its segment may begin between two turns.
                self.drained.until(|| (!log.borrow().is_draining()).then_some(())).await;
                if !log.borrow_mut().drop_chunks(CHUNKS_AT_ONCE) {
                    break;
                }
                self.io.yield_now().await;
            }
            self.opened.forget(id);
            self.removal.removed.borrow_mut().push(id);
            self.removal.has_gone.set(true);
            if !self.despite_lacks(async || directory::is_logs_own(&self.io, &log).await).await? {
                continue;
            }
            let dir = log.borrow().dir().to_path_buf();
            let renamed = dir.with_file_name(format!("{id}-delete"));
            match self.despite_lacks(async || set_aside(&self.io, &dir, &renamed).await).await {
                Ok(is_there) => {
                    changed.insert(dir.parent().expect("a partition's directory is in a data directory").to_owned());
                    doomed.extend(is_there.then_some(renamed));
                }
                Err(error) if planted!(StuckDirectoryIsDiskFailure) => return Err(error),
                Err(error) => tell_left(&dir, &error),
            }
        }
        if !changed.is_empty() {
            for data_dir in &changed {
                self.despite_lacks(async || self.io.sync_dir(data_dir).await).await?;
            }
            if planted!(ChangeWaitsForUnlinks) {
                for dir in std::mem::take(&mut doomed) {
                    directory::remove(&self.io, &dir).await?;
                }
            }
            self.removal.doomed.borrow_mut().extend(doomed);
            self.removal.bell.ring();
        }
        Ok(())
    }

    /// Nobody finds the partition any more, and who waits for it is told.
    fn take_away(&self, id: PartitionId) -> Option<(PartitionId, SharedLog)> {
        let mut partition = self.partitions.borrow_mut().remove(&id)?;
        partition.close(ErrorCode::UnknownTopicOrPartition);
        self.count_gone(id);
        self.coordinators.close(id);
        self.shares.close(id);
        let log = partition.log.clone();
        log.borrow_mut().mark_deleted();
        self.watched.count(&mut log.borrow_mut());
        Some((id, log))
    }

    /// Unlinks what has been renamed, for ever. What cannot be unlinked only takes room: it is tried again at the next
    /// start.
    pub(crate) async fn unlink_doomed(self: Rc<Shard>) {
        loop {
            let dir: PathBuf = self.removal.bell.until(|| self.removal.doomed.borrow_mut().pop_front()).await;
            if let Err(error) = self.despite_lacks(async || directory::remove(&self.io, &dir).await).await {
                tell_left(&dir, &error);
            }
        }
    }

    /// See [`fault::despite_lacks`].
    async fn despite_lacks<T>(&self, work: impl AsyncFn() -> io::Result<T>) -> io::Result<T> {
        despite_lacks(&self.io, "the removal of a partition", work).await
    }
}

fn tell_left(dir: &Path, error: &io::Error) {
    tracing::warn!("{} could not be removed ({error}): the next start tries it again", dir.display());
}

/// Gives a partition's directory a name that no topic can have, so that its own is free at once; gives whether it is still
/// there. On a full disk there may be no room for another name, and it goes on the spot, which makes room.
async fn set_aside(io: &Io, dir: &Path, doomed: &Path) -> io::Result<bool> {
    match io.rename(dir, doomed).await {
        Err(error) if DiskFault::lack(&error) == Some(Lack::Space) => directory::remove(io, dir).await.map(|()| false),
        renamed => renamed.map(|()| true),
    }
}

/// Renames a partition's directory, so that its name is free at once, and removes what is in it.
pub(crate) async fn remove_partition_dir(io: &Io, data_dir: &Path, dir: &Path) -> io::Result<()> {
    // One that could not be removed may still have any name that says more. A topic's can be as long as names may be.
    let doomed = data_dir.join(format!("{DOOMED}{:016x}", io.random_u64()));
    match set_aside(io, dir, &doomed).await? {
        true => finish(io, data_dir, &doomed).await,
        false => io.sync_dir(data_dir).await,
    }
}

/// Removes what has been renamed. Its name may not be on stable storage: a part of its files is not to come back under the
/// old one.
pub(crate) async fn finish(io: &Io, data_dir: &Path, dir: &Path) -> io::Result<()> {
    io.sync_dir(data_dir).await?;
    directory::remove(io, dir).await
}

/// Removes a directory and the files in it; it holds no directories.
pub(crate) async fn remove_dir_with_files(io: &Io, dir: &Path) -> io::Result<()> {
    for entry in io.read_dir(dir).await? {
        io.remove_file(&dir.join(entry.name)).await?;
    }
    io.remove_dir(dir).await
}
