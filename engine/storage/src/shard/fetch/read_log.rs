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
use crate::shard::corruption_log::Unrepaired;

impl Fetcher {
    /// Reads record batches from a partition's log with [`reader::read`]. In a cluster, a read that finds corruption
    /// waits for a repair from another replica, and is then retried once.
    pub(in crate::shard) async fn read_log(
        &self,
        log: &SharedLog,
        offset: i64,
        end_offset: i64,
        max_bytes: usize,
        at_least_one: bool,
    ) -> io::Result<ReadOutcome> {
        let read = || {
            reader::read(&self.context.io, log, &self.store.open_segments, offset, end_offset, max_bytes, at_least_one)
        };
        self.with_repair(log, offset, read).await
    }

    /// Like [`Fetcher::read_within`], for a reader that takes at least one batch, and that can wait for an oversized
    /// one.
    pub(in crate::shard) async fn read_log_at_low_priority(
        &self,
        log: &SharedLog,
        offset: i64,
        end_offset: i64,
        max_bytes: usize,
        work: DiskWork,
    ) -> io::Result<ReadOutcome> {
        let wait_policy = WaitPolicy::Unlimited;
        self.read_within(log, ReadBounds { offset, end_offset, max_bytes, at_least_one: true, wait_policy, work }).await
    }

    /// Like [`Fetcher::read_log`], but a read from disk runs in [`Class::CatchUp`], and in its class of the device's
    /// scheduler. A backlog then takes only a limited share of the CPU and the disk. Sequential readers get read-ahead.
    pub(in crate::shard) async fn read_within(&self, log: &SharedLog, bounds: ReadBounds) -> io::Result<ReadOutcome> {
        let ReadBounds { offset, end_offset, max_bytes, at_least_one, .. } = bounds;
        let reads_nothing = offset >= end_offset || (max_bytes == 0 && !at_least_one);
        if reads_nothing || reader::is_in_memory(&log.borrow(), offset) {
            return self.read_log(log, offset, end_offset, max_bytes, at_least_one).await;
        }
        let read = || async {
            let (io, log, opened) = (self.context.io.clone(), log.clone(), self.store.open_segments.clone());
            let (sender, outcome) = local::oneshot();
            let (_cancel_on_drop, cancelled) = local::oneshot::<()>();
            self.context.io.spawn(Class::CatchUp, async move {
                let read = async { sender.send(reader::read_sequentially(&io, &log, &opened, bounds).await) };
                or(async { _ = cancelled.await }, read).await;
            });
            outcome.await.unwrap_or_else(|| Err(io::Error::other("the broker is shutting down")))
        };
        self.with_repair(log, offset, read).await
    }

    /// Runs `read`, and runs it again after a repair if it finds corruption at `offset`.
    async fn with_repair<F: Future<Output = io::Result<ReadOutcome>>>(
        &self,
        log: &SharedLog,
        offset: i64,
        read: impl Fn() -> F,
    ) -> io::Result<ReadOutcome> {
        let found = read().await;
        let is_lost = |error: &io::Error| error.kind() == io::ErrorKind::NotFound;
        if !(matches!(found, Ok(ReadOutcome::Corrupt)) || found.as_ref().is_err_and(is_lost)) {
            return found;
        }
        if !self.context.is_clustered {
            // The caller logs I/O errors.
            if found.is_ok() {
                let now = self.context.io.now();
                self.repairs.corruption_log.on_unrepaired(&log.borrow(), offset, &Unrepaired::NoOtherReplica, now);
            }
            return found;
        }
        let id = log.borrow().id;
        Box::pin(self.repairs.wait_for_repair(id, offset)).await;
        // The log may have been truncated or emptied during the repair.
        let is_in_log = (log.borrow().log_start_offset()..log.borrow().durable_end_offset()).contains(&offset);
        if is_in_log { Box::pin(read()).await } else { found }
    }

    /// Returns the offset at which reading can resume after the corrupt range that contains `offset`.
    pub(in crate::shard) async fn find_end_of_corruption(&self, log: &SharedLog, offset: i64) -> io::Result<i64> {
        reader::end_of_corruption(&self.context.io, log, &self.store.open_segments, offset).await
    }
}
