//! The log read behind Fetch, ShareFetch, follower catch-up and coordinator loading.
//!
//! In a cluster, a read that finds corruption waits for a repair from another replica and is then retried once.

use std::io;

use engine_runtime::io::{Class, local};
use engine_runtime::stats::DiskWork;
use futures_lite::future::or;

use super::Fetcher;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, ReadBounds, ReadOutcome, WaitPolicy};
use crate::shard::disk::corruption_log::Unrepaired;

impl Fetcher {
    /// Reads record batches from a partition's log. A read from memory runs in the calling task. A read from disk runs
    /// in [`Class::CatchUp`], and in its class of the device's scheduler, so that a backlog takes only a limited share
    /// of the CPU and the disk.
    pub(in crate::shard) async fn read_log(&self, log: &SharedLog, bounds: ReadBounds) -> io::Result<ReadOutcome> {
        let ReadBounds { offset, end_offset, max_bytes, at_least_one, .. } = bounds;
        let reads_nothing = offset >= end_offset || (max_bytes == 0 && !at_least_one);
        let needs_disk = !reads_nothing && !reader::is_in_memory(&log.borrow(), offset);
        let read = async || {
            if needs_disk {
                return self.read_in_catch_up_task(log, bounds).await;
            }
            let bounds = ReadBounds { wait_policy: WaitPolicy::Unlimited, work: DiskWork::Urgent, ..bounds };
            reader::read(&self.context.io, log, &self.store.open_segments, bounds).await
        };
        let found = read().await;
        let may_retry = is_corrupt(&found) && self.report_corruption(log, offset, &found).await;
        if may_retry { Box::pin(read()).await } else { found }
    }

    /// Like [`Fetcher::read_log`] with [`ReadBounds::new`], but a read from disk is urgent and runs in the calling
    /// task.
    pub(in crate::shard) async fn read_log_urgently(
        &self,
        log: &SharedLog,
        offset: i64,
        end_offset: i64,
        max_bytes: usize,
    ) -> io::Result<ReadOutcome> {
        let bounds = ReadBounds::new(offset..end_offset, max_bytes, DiskWork::Urgent);
        let read = || reader::read(&self.context.io, log, &self.store.open_segments, bounds);
        let found = read().await;
        let may_retry = is_corrupt(&found) && self.report_corruption(log, offset, &found).await;
        if may_retry { Box::pin(read()).await } else { found }
    }

    /// Reads from disk in a task of [`Class::CatchUp`], which ends if this future is dropped. Sequential readers get
    /// read-ahead.
    async fn read_in_catch_up_task(&self, log: &SharedLog, bounds: ReadBounds) -> io::Result<ReadOutcome> {
        let io = self.context.io.clone();
        let log = log.clone();
        let opened = self.store.open_segments.clone();
        let (sender, outcome) = local::oneshot();
        let (_cancel_on_drop, cancelled) = local::oneshot::<()>();
        self.context.io.spawn(Class::CatchUp, async move {
            let read = async { sender.send(reader::read_sequentially(&io, &log, &opened, bounds).await) };
            or(async { _ = cancelled.await }, read).await;
        });
        outcome.await.unwrap_or_else(|| Err(io::Error::other("the broker is shutting down")))
    }

    /// Reports the corruption that a read has `found` at `offset`. In a cluster, waits for a repair. Returns true if
    /// the read should be retried.
    async fn report_corruption(&self, log: &SharedLog, offset: i64, found: &io::Result<ReadOutcome>) -> bool {
        if !self.context.is_clustered {
            // The caller logs I/O errors.
            if found.is_ok() {
                let now = self.context.io.now();
                self.repairs.corruption_log.on_unrepaired(&log.borrow(), offset, &Unrepaired::NoOtherReplica, now);
            }
            return false;
        }
        let id = log.borrow().id;
        Box::pin(self.repairs.wait_for_repair(id, offset)).await;
        // The log may have been truncated or emptied during the repair.
        (log.borrow().log_start_offset()..log.borrow().durable_end_offset()).contains(&offset)
    }

    /// Returns the offset at which reading can resume after the corrupt range that contains `offset`.
    pub(in crate::shard) async fn find_end_of_corruption(&self, log: &SharedLog, offset: i64) -> io::Result<i64> {
        reader::end_of_corruption(&self.context.io, log, &self.store.open_segments, offset).await
    }
}

/// Returns true if a read has found corrupt records, or that their segment file is missing.
fn is_corrupt(found: &io::Result<ReadOutcome>) -> bool {
    match found {
        Ok(outcome) => matches!(outcome, ReadOutcome::Corrupt),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}
