//! The background services that manage the storage and memory of one CPU core's logs.
//!
//! - `drainer` writes records to their segment files after they have been stored in the journal (write-ahead log).
//! - `housekeeping` writes checkpoints, and drains the logs that cannot wait for the drainer.
//! - `disk_errors` decides how to react to an I/O error, and [`hung_disks`] detects a disk that does not respond.
//! - `disk_quota`, [`max_disk`] and `file_scan` limit the disk space that producers may fill.
//! - `repairs` replaces corrupt bytes with those of another replica.
//! - `watermarks` carries the high watermarks and the last stable offsets over a restart.

pub(super) mod adopt;
pub(super) mod corruption_log;
pub(super) mod dirty_logs;
pub(super) mod disk_errors;
pub(super) mod disk_quota;
pub(super) mod drainer;
mod file_scan;
pub(crate) mod housekeeping;
pub mod hung_disks;
pub mod journal_bypass;
pub mod max_disk;
pub mod removal;
pub(super) mod repairs;
mod segment_memory;
pub(super) mod tails;
mod usage;
mod watermarks;

use std::path::PathBuf;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use dirty_logs::DirtyLogs;
use engine_runtime::io::local::Notify;
use engine_runtime::limits::SegmentDescriptors;
use engine_runtime::memory::{Class as Memory, SpareMemory};
use tails::Tails;

use super::context::ShardContext;
use super::partition::data_dirs::DataDirs;
use crate::log::maintenance::retention;
use crate::log::partition::SharedLog;
use crate::log::partition::open_files::OpenFileSlots;
use crate::log::partition::reader::OpenSegments;
use crate::log::producers::cache::ProducerMemory;
use crate::log::segment::trash::Trash;

/// The disk that holds a shard's journal.
pub struct JournalDisk {
    /// The data directory or the separate journal directory that contains the journal.
    pub dir: PathBuf,
    /// Index of the data directory that shares its free space with the journal, if there is one.
    pub data_dir: Option<usize>,
}

/// The directories, open files and caches that the logs of one shard share.
pub(crate) struct LogStore {
    pub(super) data_dirs: DataDirs,
    pub(super) journal_disk: JournalDisk,
    pub(super) trash: Arc<Trash>,
    pub(super) open_segments: OpenSegments,
    pub(super) open_files: OpenFileSlots,
    pub(super) descriptors: SegmentDescriptors,
    pub(super) tails: Tails,
    pub(super) producers: ProducerMemory,
    pub(super) lag_memory: SpareMemory,
    pub(super) dirty_logs: DirtyLogs,
    /// Notified when a log start offset advances or a log is removed.
    pub(super) log_start_advanced: Notify,
    /// Wakes waiting tasks after records have been drained. Draining writes records that were stored only in the
    /// journal (write-ahead log) to their segment files.
    pub(super) drained: Notify,
    /// Notified when housekeeping may have records to write to segments, or a checkpoint to write.
    pub(super) housekeeping_due: Notify,
}

impl LogStore {
    pub(super) fn new(
        context: &Rc<ShardContext>,
        data_dirs: DataDirs,
        journal_disk: JournalDisk,
        trash: Arc<Trash>,
        descriptors: SegmentDescriptors,
    ) -> LogStore {
        let drained = Notify::default();
        let retry_window_ms = context.image().broker_values(&context.settings).number("producer.id.expiration.min.ms");
        let retry_window = Duration::from_millis(retry_window_ms.unsigned_abs());
        let open_segments = OpenSegments::new(&descriptors, &context.memory_budget);
        data_dirs.devices().for_each(|(path, device)| open_segments.set_device(path, device));
        LogStore {
            data_dirs,
            journal_disk,
            trash,
            open_segments,
            open_files: OpenFileSlots::new(descriptors.active, &context.memory_budget, drained.clone()),
            descriptors,
            tails: Tails::new(context),
            producers: ProducerMemory::new(context.io.clone(), &context.memory_budget, retry_window),
            lag_memory: SpareMemory::new(&context.memory_budget, Memory::Lag),
            dirty_logs: DirtyLogs::new(&context.memory_budget),
            log_start_advanced: Notify::default(),
            drained,
            housekeeping_due: Notify::default(),
        }
    }

    /// Advances a log's start offset as its retention settings require. If `now_ms` is `None`, only size-based
    /// retention applies.
    ///
    /// The new offset must be recorded in the journal (write-ahead log). If the journal is full, the change is left to
    /// a later call.
    pub(super) fn apply_retention(&self, context: &ShardContext, log: &SharedLog, now_ms: Option<i64>) {
        let mut state = log.borrow_mut();
        if state.is_deleted() {
            return;
        }
        let start = retention::next_local_start(&mut state, now_ms).filter(|_| context.accepts_log_starts());
        if let Some(start) = start {
            tracing::debug!(partition = %state.name, start, "retention advanced the log start offset");
            state.advance_start(&context.journal, start);
        }
        if state.needs_checkpoint() {
            self.dirty_logs.mark_dirty(log, &mut state);
        }
    }
}
