//! The services that move records from the journal to segments and manage the memory and disk space of the logs.
//!
//! [`housekeeping`] drains logs and writes checkpoints. [`disk_errors`] decides how the shard reacts to an I/O error.
//! [`disk_quota`] and [`max_disk`] limit the disk space that producers may fill.

pub(super) mod adopt;
pub(crate) mod data_dirs;
pub(super) mod dirty_logs;
pub(super) mod disk_errors;
pub(super) mod disk_quota;
pub(crate) mod housekeeping;
pub(super) mod journal_bypass;
pub(crate) mod max_disk;
pub(crate) mod removal;
pub(super) mod tails;

use std::rc::Rc;

use super::context::ShardContext;
use crate::io::local::Bell;
use crate::limits::SegmentDescriptors;
use crate::log::partition::open_files::Places;
use crate::log::partition::reader::OpenSegments;
use crate::log::producers::cache::ProducerMemory;
use data_dirs::DataDirs;
use dirty_logs::Watched;
use tails::Tails;

/// The directories, open files and caches that the logs of one shard share.
pub(crate) struct LogStore {
    pub(super) data_dirs: DataDirs,
    /// Index of the data directory that holds the journal.
    pub(super) journal_dir: usize,
    pub(super) opened: OpenSegments,
    pub(super) places: Places,
    pub(super) descriptors: SegmentDescriptors,
    pub(super) tails: Tails,
    pub(super) producers: ProducerMemory,
    pub(super) watched: Watched,
    /// Notified when a log start offset advances or a log is removed.
    pub(super) started: Bell,
    /// Notified when a drain (a write of journaled records to their segments) finishes.
    pub(super) drained: Bell,
}

impl LogStore {
    pub(super) fn new(
        context: &Rc<ShardContext>,
        data_dirs: DataDirs,
        journal_dir: usize,
        descriptors: SegmentDescriptors,
    ) -> LogStore {
        let drained = Bell::default();
        LogStore {
            data_dirs,
            journal_dir,
            opened: OpenSegments::new(&descriptors, &context.accounts),
            places: Places::new(descriptors.active, &context.accounts, drained.clone()),
            descriptors,
            tails: Tails::new(context),
            producers: ProducerMemory::new(context.io.clone(), &context.accounts),
            watched: Watched::default(),
            started: Bell::default(),
            drained,
        }
    }
}
