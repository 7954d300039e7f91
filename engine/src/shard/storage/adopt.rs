//! Copies recovered records into new journal files at startup, which is called adoption. This applies to records that
//! crash recovery found but that are not yet part of their log's segments.

use std::io;
use std::rc::Rc;

use bytes::Bytes;

use super::LogStore;
use crate::log::journal::commit_group::Entry;
use crate::log::maintenance::truncation;
use crate::log::partition::directory;
use crate::log::recovery::ReplayStep;
use crate::log::segment::chunk::batches_in;
use crate::log::{Log, PartitionId};
use crate::record::batch::batches;
use crate::shard::context::ShardContext;

/// At startup, copies recovered records that are not in segments yet into the new journal, so that the old journal
/// files can be reused.
pub(crate) struct Adopter {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
}

impl Adopter {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>) -> Adopter {
        Adopter { context: context.clone(), store: store.clone() }
    }

    /// At startup, applies to partition `id` the recovered changes that its segments do not reflect yet. Each of
    /// `pieces` appends batches, truncates the log or marks offsets as corrupt. Startup begins new journal files, and
    /// the batches are copied into them.
    pub(crate) async fn adopt(&self, id: PartitionId, pieces: Vec<ReplayStep>) -> io::Result<()> {
        for piece in pieces {
            match piece {
                ReplayStep::Truncate(at) => self.adopt_truncation(id, at).await?,
                ReplayStep::Corrupt(end) => self.adopt_corruption(id, end).await,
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
                    let dir = log.borrow().dir().clone();
                    match extent.read(&self.context.io, &dir, id).await? {
                        Some(bytes) => {
                            self.adopt_bytes(id, &entry, &batches_in(&bytes, entry.base_offset..entry.end_offset))
                                .await?
                        }
                        None => self.adopt_corruption(id, entry.end_offset).await,
                    }
                }
            }
            if self.context.failure.is_set() {
                break;
            }
        }
        Ok(())
    }

    /// At startup, repeats a truncation to offset `at` that the journal recorded but the last checkpoint does not
    /// reflect.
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

    /// At startup, marks as corrupt the offsets whose records could not be recovered. They run from the end of the
    /// log's durable records up to `end`. First waits for the records recovered so far to become durable, so that they
    /// are not marked too.
    async fn adopt_corruption(&self, id: PartitionId, end: i64) {
        self.context.journal.wait_until_flushed_or_failed(&self.context.failure).await;
        self.with_log(id, |log| {
            let range = log.durable_end_offset()..end;
            tracing::error!(partition = %id, ?range, "the journal is corrupt; this broker has lost the records in this offset range");
            log.mark_corrupt(end);
        });
    }

    /// At startup, appends recovered batches to the journal. If they do not fit into one journal file together, they
    /// are appended one at a time. That can happen if journal files were larger before the restart.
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

    pub(in crate::shard) fn with_log(&self, id: PartitionId, action: impl FnOnce(&mut Log)) {
        let partitions = self.context.partitions.borrow();
        action(
            &mut partitions
                .get(&id)
                .expect("a partition must exist before startup recovery modifies its log")
                .log
                .borrow_mut(),
        );
    }

    pub(crate) fn journal_files_created(&self) -> usize {
        self.context.journal.files_created()
    }

    pub(crate) fn add_free_journal_files(&self, files: Vec<crate::io::File>) {
        self.context.journal.add_free(files);
    }
}
