//! The log read behind Fetch, ShareFetch, follower catch-up and coordinator loading.
//!
//! In a cluster, a read that finds corruption waits for a repair from another replica and is then retried once.

use std::io;

use super::Fetcher;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, ReadOutcome};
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
