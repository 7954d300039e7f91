//! Measures the files that count against a `--max-disk` size, but whose sizes the shards do not track: indexes, producer
//! snapshots, checkpoints, the metadata log, quarantined data and the files of other programs.
//!
//! A result is used until the next scan, and too high a value would delete records needlessly. The scan therefore
//! leaves out the files that can be both large and short-lived: the segments of partitions, and everything that is
//! being deleted. Too low a value would admit a replica that does not fit, so a scan waits if descriptors or memory
//! run out.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_runtime::io::buffer::BLOCK;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::local::Notify;
use engine_runtime::io::{DirEntry, TIME_SLICE, YieldBudget};

use super::LogStore;
use super::removal::PENDING_DELETE_PREFIX;
use crate::log::journal::{file_number, reserve};
use crate::log::maintenance::relocation::parse_staging_name;
use crate::log::partition::directory::parse_fallback_name;
use crate::log::segment::{SegmentName, trash};
use crate::shard::context::ShardContext;

/// The shortest pause between two scans.
const MIN_PAUSE: Duration = Duration::from_secs(5);
/// The pause after a scan, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 100;
/// The pause before a directory is listed again, after descriptors or memory have run out.
const SHORTAGE_PAUSE: Duration = Duration::from_millis(100);
/// The cost of looking up one file's size, in the units of [`YieldBudget`].
const COST_PER_FILE: usize = TIME_SLICE / 16;

/// The result of a scan, in bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ScannedBytes {
    /// Journal files and startup reserves. They can exceed their configured size, for example for a very large batch.
    pub journals: u64,
    /// The copies of partitions that are moving to another data directory.
    pub moving: u64,
    pub other: u64,
}

/// Periodically scans the data directories and the journal directory. Runs on one shard of the node.
pub(super) struct FileScan {
    context: Rc<ShardContext>,
    roots: BTreeSet<PathBuf>,
    latest: Cell<Option<ScannedBytes>>,
    /// The time that the current scan has waited for shortages to end.
    waited: Cell<Duration>,
}

impl FileScan {
    pub(super) fn new(context: &Rc<ShardContext>, store: &LogStore) -> FileScan {
        let data_dirs = (0..store.data_dirs.len()).map(|number| store.data_dirs.path(number).to_owned());
        let roots = data_dirs.chain([store.journal_disk.dir.clone()]).collect();
        FileScan { context: context.clone(), roots, latest: Cell::default(), waited: Cell::default() }
    }

    /// Returns the result of the last complete scan, or `None` before the first.
    pub(super) fn latest(&self) -> Option<ScannedBytes> {
        self.latest.get()
    }

    /// The task that scans until the shard shuts down. `startup_image` is the metadata with which the shard started.
    /// `has_result` is notified after the first scan.
    pub(super) async fn run(self: Rc<Self>, startup_image: Arc<MetadataImage>, has_result: Notify) {
        let io = &self.context.io;
        // The directories whose segments no log counts. Only startup leaves such directories. One that loses its
        // partition later is about to be deleted.
        let mut foreign = BTreeSet::new();
        for root in &self.roots {
            let entries = self.list(root).await.into_iter();
            let unknown = entries.filter(|entry| entry.is_dir && !is_partition(&startup_image, &entry.name));
            foreign.extend(unknown.map(|entry| root.join(entry.name)));
        }
        drop(startup_image);
        while !self.context.is_shutting_down() {
            let (began, mut scanned) = (io.now(), ScannedBytes::default());
            for root in &self.roots {
                self.scan_root(root, &mut foreign, &mut scanned).await;
            }
            if self.latest.replace(Some(scanned)).is_none() {
                has_result.notify();
            }
            let duration = io.now().since(began).saturating_sub(self.waited.take());
            io.sleep(MIN_PAUSE.max(duration * PAUSE_FACTOR)).await;
        }
    }

    /// Returns the entries of `dir`, after waiting out any shortage. A directory that cannot be read for another reason,
    /// such as `lost+found`, counts as empty.
    async fn list(&self, dir: &Path) -> Vec<DirEntry> {
        loop {
            match self.context.io.read_dir(dir).await {
                Err(error) if DiskFault::exhausted(&error).is_some() => {
                    self.waited.update(|waited| waited + SHORTAGE_PAUSE);
                    self.context.io.sleep(SHORTAGE_PAUSE).await;
                }
                entries => return entries.unwrap_or_default(),
            }
        }
    }

    /// Adds the files below `root` to `scanned`.
    async fn scan_root(&self, root: &Path, foreign: &mut BTreeSet<PathBuf>, scanned: &mut ScannedBytes) {
        let io = &self.context.io;
        let (yield_budget, mut dirs) = (YieldBudget::new(io), vec![root.to_owned()]);
        while let Some(dir) = dirs.pop() {
            // Listing a directory blocks the core.
            yield_budget.spend(TIME_SLICE).await;
            let name = dir.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let is_top_level = dir.parent() == Some(root);
            if foreign.contains(&dir) && is_partition(&self.context.image(), name) {
                foreign.remove(&dir);
            }
            let is_moving = is_top_level && parse_staging_name(name).is_some();
            let has_counted_segments = is_top_level && !foreign.contains(&dir);
            for entry in self.list(&dir).await {
                let (name, path) = (entry.name.as_str(), dir.join(&entry.name));
                if name.starts_with(PENDING_DELETE_PREFIX) || name.starts_with(trash::PREFIX) {
                    continue;
                }
                if entry.is_dir {
                    dirs.extend(Some(path).filter(|path| !self.roots.contains(path)));
                    continue;
                }
                let total = match SegmentName::parse(name) {
                    _ if is_moving => &mut scanned.moving,
                    Some((_, "log")) if has_counted_segments => continue,
                    _ if !is_top_level && (file_number(name).is_some() || name == reserve::NAME) => {
                        &mut scanned.journals
                    }
                    _ => &mut scanned.other,
                };
                *total += io.unshared_len(&path).unwrap_or(0).next_multiple_of(BLOCK as u64);
                yield_budget.spend(COST_PER_FILE).await;
            }
        }
    }
}

/// Returns true if `name` is the name of the directory of a partition in `image`.
fn is_partition(image: &MetadataImage, name: &str) -> bool {
    let by_name = || {
        let (topic, partition) = name.rsplit_once('-')?;
        Some((image.topic(topic)?.id, partition.parse().ok()?))
    };
    let id = parse_fallback_name(name).map(|id| (id.topic_id, id.partition)).or_else(by_name);
    id.is_some_and(|(topic_id, partition)| image.has_partition(topic_id, partition))
}
