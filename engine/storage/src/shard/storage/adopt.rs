//! Carries recovered records over into the new journal (write-ahead log) at startup, which is called *adoption*.
//!
//! Each startup begins new journal files. Records that are not yet part of their partition's segments are copied into
//! them, so that the old files can be reused.

use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::LogStore;
use crate::io::LocalFuture;
use crate::log::journal::commit_group::Entry;
use crate::log::maintenance::truncation;
use crate::log::partition::directory;
use crate::log::recovery::ReplayStep;
use crate::log::segment::chunk::batches_in;
use crate::log::{Log, PartitionId};
use crate::memory::Permit;
use crate::record::batch::batches;
use crate::shard::context::ShardContext;
use crate::shard::corruption_log::format_ranges;

/// How long the copy of an oversized batch waits for its turn. The earlier copies stay in memory until startup is
/// complete, so the turn may never come on a node that has less memory than before.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(5);

/// At startup, copies recovered records that are not in segments yet into the new journal, so that the old journal
/// files can be reused.
pub struct Adopter {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
}

impl Adopter {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>) -> Adopter {
        Adopter { context: context.clone(), store: store.clone() }
    }

    /// Restores (adopts) at startup the changes to partition `id` that were recovered from the previous run's
    /// write-ahead log and are not in segments yet.
    ///
    /// Each of `pieces` appends batches, truncates the log or marks offsets as corrupt. Appended batches are copied
    /// into this run's write-ahead log.
    pub fn adopt(&self, id: PartitionId, pieces: Vec<ReplayStep>) -> LocalFuture<'_, io::Result<()>> {
        Box::pin(self.replay(id, pieces))
    }

    async fn replay(&self, id: PartitionId, pieces: Vec<ReplayStep>) -> io::Result<()> {
        let mut lost = Vec::new();
        for piece in pieces {
            let _turn = self.wait_for_turn(&piece).await;
            match piece {
                ReplayStep::Truncate(at) => self.adopt_truncation(id, at).await?,
                ReplayStep::Corrupt(end) => lost.push(self.adopt_corruption(id, end).await),
                ReplayStep::Bytes(entry, bytes) => self.adopt_bytes(id, &entry, &bytes).await?,
                ReplayStep::Extent(entry, extent) => {
                    let log = self
                        .context
                        .partitions
                        .borrow()
                        .get(&id)
                        .expect("a partition must exist before its recovered records are replayed")
                        .log
                        .clone();
                    // Check that the directory belongs to this partition. Otherwise the batches would not be found and
                    // would be permanently marked as lost.
                    directory::check_ownership(&self.context.io, &log).await?;
                    let (dir, name) = (log.borrow().dir().clone(), log.borrow().name.clone());
                    match extent.read(&self.context.io, &dir, &name).await? {
                        Some(bytes) => {
                            self.adopt_bytes(id, &entry, &batches_in(&bytes, entry.base_offset..entry.end_offset))
                                .await?
                        }
                        None => lost.push(self.adopt_corruption(id, entry.end_offset).await),
                    }
                }
            }
            if self.context.failure.is_set() {
                break;
            }
        }
        if !lost.is_empty() {
            tracing::error!(
                partition = %self.context.partition_name(id),
                offsets = %format_ranges(&lost),
                "this broker has lost the records at these offsets: startup recovery could not read them from disk. \
                 Either the write-ahead journal is corrupt, or their segment file is corrupt or missing"
            );
        }
        Ok(())
    }

    /// Waits for the memory to hold the batches of `piece` twice, if they are oversized.
    async fn wait_for_turn(&self, piece: &ReplayStep) -> Option<Permit> {
        let budget = &self.context.memory_budget;
        let bytes = match piece {
            ReplayStep::Bytes(_, bytes) => bytes.len(),
            ReplayStep::Extent(_, extent) => extent.length as usize,
            ReplayStep::Truncate(_) | ReplayStep::Corrupt(_) => 0,
        };
        if bytes <= budget.oversized_bytes() {
            return None;
        }
        let timeout = async {
            self.context.io.sleep(MAX_MEMORY_WAIT).await;
            None
        };
        futures_lite::future::or(async { Some(budget.allowance().acquire_working(&[], bytes).await) }, timeout).await
    }

    /// Replays at startup a truncation of the partition's log to offset `at`. The truncation was recovered from the
    /// write-ahead log, and the last checkpoint does not include it.
    async fn adopt_truncation(&self, id: PartitionId, at: i64) -> io::Result<()> {
        let log = self
            .context
            .partitions
            .borrow()
            .get(&id)
            .expect("a partition must exist before its recovered truncation is replayed")
            .log
            .clone();
        truncation::replay_truncation(&self.context.io, &self.store.open_segments, &log, at).await?;
        self.store.dirty_logs.mark_dirty(&log, &mut log.borrow_mut());
        Ok(())
    }

    /// Records at startup that the partition's next records could not be recovered. Marks the offsets from the log's
    /// durable end offset up to `end` as corrupt, and returns that range.
    ///
    /// First waits for the records recovered so far to be flushed, so that they fall outside that range.
    async fn adopt_corruption(&self, id: PartitionId, end: i64) -> Range<i64> {
        self.context.journal.wait_until_flushed_or_failed(&self.context.failure).await;
        self.with_log(id, |log| {
            let range = log.durable_end_offset()..end;
            log.mark_corrupt(end);
            range
        })
    }

    /// Copies the recovered batches in `bytes` into the new journal (write-ahead log) at startup.
    ///
    /// If they do not fit into one journal file together, they are appended one at a time. That can happen if journal
    /// files were larger before the restart.
    async fn adopt_bytes(&self, id: PartitionId, entry: &Entry, bytes: &Bytes) -> io::Result<()> {
        if bytes.len() <= self.context.max_batch_bytes {
            return self.adopt_whole(id, entry, bytes).await;
        }
        let mut position = 0;
        for batch in batches(bytes) {
            let batch = batch.expect("recovery must yield only complete batches");
            let (base_offset, end_offset) = (batch.base_offset(), batch.last_offset() + 1);
            let part = bytes.slice(position..position + batch.total_size());
            position += batch.total_size();
            self.adopt_whole(id, &Entry { base_offset, end_offset, ..*entry }, &part).await?;
        }
        Ok(())
    }

    async fn adopt_whole(&self, id: PartitionId, entry: &Entry, bytes: &Bytes) -> io::Result<()> {
        if !self.context.journal.has_capacity(bytes.len()) {
            let failed = async {
                drop(self.context.failure.wait().await);
                Ok(())
            };
            futures_lite::future::or(self.context.journal.wait_for_capacity_at_startup(bytes.len()), failed).await?;
        }
        if !self.context.failure.is_set() {
            self.with_log(id, |log| log.replay(&self.context.journal, entry, bytes));
        }
        Ok(())
    }

    pub(in crate::shard) fn with_log<T>(&self, id: PartitionId, action: impl FnOnce(&mut Log) -> T) -> T {
        let partitions = self.context.partitions.borrow();
        action(
            &mut partitions
                .get(&id)
                .expect("a partition must exist before startup recovery modifies its log")
                .log
                .borrow_mut(),
        )
    }

    /// Returns the size of each file of the new journal, in bytes.
    pub fn journal_file_bytes(&self) -> u64 {
        self.context.journal.file_bytes()
    }

    /// Returns the number of files that the new journal has created so far.
    pub fn journal_files_created(&self) -> usize {
        self.context.journal.files_created()
    }

    /// Gives the new journal `files` of an old journal for reuse.
    pub fn add_free_journal_files(&self, files: Vec<crate::io::File>) {
        self.context.journal.add_free(files);
    }
}
