//! ListOffsets: finds the offsets for special timestamps, and searches both tiers by time.
//!
//! A local search costs CPU time, so the partitions are searched one after another. A search of the remote tier mostly
//! waits and may fail, so those run concurrently and are repeated until a timeout (TS21, KIP-1075).

use std::cell::RefCell;
use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::task::Poll;
use std::time::Duration;

use engine_runtime::io::{Instant, YieldBudget};
use wire::protocol::ErrorCode;

use super::Fetcher;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, TimedOffset};
use crate::remote::backoff::Backoff;
use crate::shard::message::{ListOffset, ListedOffset};

/// The special timestamp that selects the first record with the greatest timestamp.
const MAX_TIMESTAMP: i64 = -3;

/// Time limit for the local searches of one request on a core. The remaining partitions fail with `REQUEST_TIMED_OUT`,
/// which clients retry. The limit keeps timestamp lookups from delaying other requests: each decompresses a batch,
/// possibly to a thousand times its size.
const LOCAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Limits a client's own timeout, because the searches continue after the client has disconnected.
const MAX_CLIENT_TIMEOUT: Duration = Duration::from_mins(5);
/// The maximum number of partitions whose remote tier one request searches at a time on a core.
const MAX_REMOTE_SEARCHES: usize = 64;

impl Fetcher {
    /// Looks up an offset in each of `parts`. `timeout` replaces `remote.list.offsets.request.timeout.ms`.
    ///
    /// The results cover the records that a relaxed topic has acknowledged before. If their flush is late, the error
    /// is `OFFSET_NOT_AVAILABLE`. Below the minimum ISR size, the results cover only the committed records.
    pub async fn list_offsets(&self, parts: &[ListOffset], timeout: Option<Duration>) -> Vec<ListedOffset> {
        let io = &self.context.io;
        let needs_end = |part: &&ListOffset| part.timestamp >= -1 || part.timestamp == MAX_TIMESTAMP;
        let mut waiting_parts = parts;
        if planted!(LatestOffsetDoesNotWait) {
            waiting_parts = &[];
        }
        let unflushed = self.context.wait_for_early_acks(waiting_parts.iter().filter(needs_end).map(|it| it.id)).await;
        let began = io.now();
        let yield_budget = YieldBudget::new(io);
        let mut listed = vec![ListedOffset::unknown(ErrorCode::RequestTimedOut); parts.len()];
        let mut remote = VecDeque::new();
        for (index, part) in parts.iter().enumerate() {
            yield_budget.spend(1).await;
            if self.may_need_store(part) {
                remote.push_back((index, Backoff::default()));
            } else if io.now() < began + LOCAL_TIMEOUT {
                listed[index] = self.try_list_offset(part).await;
            }
        }
        if !remote.is_empty() {
            let configured = self.duration_setting("remote.list.offsets.request.timeout.ms");
            let timeout = timeout.map_or(configured, |timeout| timeout.min(configured.max(MAX_CLIENT_TIMEOUT)));
            Box::pin(self.list_remote_offsets(parts, remote, &mut listed, began + timeout)).await;
        }
        for (part, result) in parts.iter().zip(&mut listed).filter(|(part, _)| unflushed.contains(&part.id)) {
            // Later records cannot change a search by time that has found one.
            let is_final = !needs_end(&part) || result.error.is_error() || part.timestamp >= 0 && result.offset >= 0;
            if !is_final {
                *result = ListedOffset::unknown(ErrorCode::OffsetNotAvailable);
            }
        }
        listed
    }

    /// Like [`Fetcher::list_offsets`], for one partition.
    pub(in crate::shard) async fn list_offset(&self, part: &ListOffset) -> ListedOffset {
        self.list_offsets(std::slice::from_ref(part), None).await.remove(0)
    }

    fn may_need_store(&self, part: &ListOffset) -> bool {
        let is_search = part.timestamp >= 0 || part.timestamp == MAX_TIMESTAMP;
        let partitions = self.context.partitions.borrow();
        is_search && partitions.get(&part.id).is_some_and(|it| self.may_have_evicted(&it.log, part.timestamp))
    }

    /// Fills `listed` for the parts with the indexes in `queue`. A part that fails returns to the end of the queue, so
    /// that it does not hold up the others.
    async fn list_remote_offsets(
        &self,
        parts: &[ListOffset],
        queue: VecDeque<(usize, Backoff)>,
        listed: &mut [ListedOffset],
        deadline: Instant,
    ) {
        let io = &self.context.io;
        let count = queue.len().min(MAX_REMOTE_SEARCHES);
        let queue = RefCell::new(queue);
        let listed = RefCell::new(listed);
        let next = || queue.borrow_mut().pop_front().filter(|_| !self.context.is_shutting_down());
        let yield_budget = YieldBudget::new(io);
        let work = async || {
            while let Some((index, mut backoff)) = next() {
                yield_budget.spend(1).await;
                if io.now() < backoff.until {
                    io.sleep_until(backoff.until).await;
                }
                let result = self.try_list_offset(&parts[index]).await;
                if result.error == ErrorCode::RequestTimedOut {
                    backoff.extend(io, Backoff::MAX_FOR_CLIENTS);
                    queue.borrow_mut().push_back((index, backoff));
                }
                listed.borrow_mut()[index] = result;
            }
        };
        let mut workers: Vec<_> = (0..count).map(|_| Box::pin(work())).collect();
        let all = poll_fn(|cx| {
            workers.retain_mut(|worker| worker.as_mut().poll(cx).is_pending());
            if workers.is_empty() { Poll::Ready(()) } else { Poll::Pending }
        });
        io.timeout_at(deadline, all).await;
    }

    /// Makes one attempt. The error is `REQUEST_TIMED_OUT` if the remote store has failed.
    async fn try_list_offset(&self, part: &ListOffset) -> ListedOffset {
        let unknown = ListedOffset::unknown;
        let (log, end, availability) = {
            let partitions = self.context.partitions.borrow();
            let Some(partition) = partitions.get(&part.id) else { return unknown(ErrorCode::NotLeaderOrFollower) };
            let isolation_error =
                if partition.can_report_end() { ErrorCode::None } else { ErrorCode::NotLeaderOrFollower };
            let availability = partition.check_offsets_available();
            let end_error = if matches!(part.timestamp, -1 | MAX_TIMESTAMP) { availability } else { ErrorCode::None };
            let errors =
                [partition.check_reader(part.current_leader_epoch, part.allow_follower), isolation_error, end_error];
            if let Some(error) = errors.into_iter().find(|error| *error != ErrorCode::None) {
                return unknown(error);
            }
            if let Some(named) = partition.special_offset(part.timestamp, part.read_committed) {
                return named;
            }
            let end = partition.visible_end(part.read_committed);
            (partition.log.clone(), end, availability)
        };
        let found = match Box::pin(self.find_by_time(&log, part.timestamp, end)).await {
            Ok(found) => found,
            Err(error) => return unknown(error),
        };
        match found {
            _ if log.borrow().is_deleted() => unknown(ErrorCode::UnknownTopicOrPartition),
            Ok(Some(TimedOffset { timestamp, offset, leader_epoch })) => {
                ListedOffset { error: ErrorCode::None, timestamp, offset, leader_epoch }
            }
            // A new leader may have a committed record above its high watermark.
            Ok(None) => unknown(availability),
            Err(error) => {
                tracing::error!(
                    partition = %self.context.partition_name(part.id),
                    "offset lookup by timestamp failed ({error}); the ListOffsets request gets KAFKA_STORAGE_ERROR \
                     for this partition"
                );
                unknown(ErrorCode::KafkaStorageError)
            }
        }
    }

    /// Searches both tiers for a record below `end`. The outer error is that of the remote tier, and the inner one that
    /// of the local disk.
    async fn find_by_time(
        &self,
        log: &SharedLog,
        timestamp: i64,
        end: i64,
    ) -> Result<io::Result<Option<TimedOffset>>, ErrorCode> {
        let io = &self.context.io;
        let opened = &self.store.open_segments;
        loop {
            let start = log.borrow().earliest_offset();
            let local_start = log.borrow().tiers().local_read_start();
            let target = match timestamp {
                MAX_TIMESTAMP => match reader::greatest_timestamp(io, log, opened, end).await {
                    Ok(local) => Ok(local.max(self.greatest_remote_timestamp(log, local).await?)),
                    failed => failed,
                },
                _ => Ok(Some(timestamp)),
            };
            let found = match target {
                Ok(Some(target)) => match self.find_remote_by_time(log, target).await? {
                    Some(found) => return Ok(Ok(Some(found))),
                    None => reader::find_by_time(io, log, opened, target, end).await,
                },
                other => other.map(|_| None),
            };
            // Neither search has covered the records that were evicted in the meantime, and the record with the
            // greatest timestamp may have been deleted.
            let is_target_deleted = timestamp == MAX_TIMESTAMP && log.borrow().earliest_offset() != start;
            if !log.borrow().tiers().is_remote(local_start) && !is_target_deleted {
                return Ok(found);
            }
        }
    }
}
