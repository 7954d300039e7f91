//! Tells a partition's leader how far behind a consumer at some offset is.
//!
//! The *first unconsumed record* is the first record from the consumer's offset up to the high watermark. Deleted
//! records, compaction gaps, transaction markers and the records of aborted transactions are skipped. The records of an
//! open transaction are not, because a consumer is waiting for them. Only a log with markers or gaps above the offset
//! has to be read to find that record. The result of such a search is cached, so that a stopped consumer costs no reads.
//! A search in the remote tier starts a load and continues when that has ended, so that several can wait at once.

mod leaders;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::{BYTES_PER_COST, Instant, YieldBudget};
use engine_runtime::memory::{Loan, MemoryBudget};
use engine_runtime::stats::DiskWork;
use wire::protocol::ErrorCode;
use wire::record::batch::BatchView;
use wire::record::{Scratch, batches};

use crate::log::CompactionBounds;
use crate::log::partition::SharedLog;
use crate::log::partition::gaps;
use crate::log::partition::lag;
use crate::log::partition::reader::{self, ReadBounds, ReadOutcome};
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::disk::LogStore;
use crate::shard::fetch::Fetcher;
use crate::shard::message::{LagOrigin, PartitionId, PartitionLag, ReadFrom};

/// How long one request may read logs. Later searches end where they are, and the next request continues them.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The bytes that one step of a search reads: one checksum range.
const SEARCH_READ_BYTES: usize = 64 << 10;
/// The most searches of one request that wait for the remote tier. Their blocks take cache space from consumers.
const MAX_REMOTE_SEARCHES: usize = 16;
/// How often a search that waits for the remote tier tries again.
const REMOTE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// How long a search stays cached without use.
const SEARCH_LIFETIME: Duration = Duration::from_mins(1);
/// How long a record that compaction may remove is taken to exist, unless compaction is seen to advance.
const FOUND_LIFETIME: Duration = Duration::from_mins(10);
/// Estimated memory of a cached search, in bytes.
const SEARCH_BYTES: usize = 2 * size_of::<((PartitionId, i64), Search)>();

/// The progress of a search for the first unconsumed record.
#[derive(Debug, Clone, Copy)]
struct Search {
    /// The leader epoch. A later leader may have other records at the same offsets.
    epoch: i32,
    /// There is no record from the consumer's offset up to this one.
    next: i64,
    /// If `next` holds a record that no marker can abort any more: when it was seen, and how far compaction was then.
    found: Option<(Instant, CompactionBounds)>,
    /// True if the search has read from disk, so that its result is worth caching.
    is_costly: bool,
    used_at: Instant,
}

/// The result of one read of a search.
enum Step {
    Record {
        offset: i64,
        is_decided: bool,
    },
    NoRecordBefore(i64),
    /// The batches are being loaded from the remote tier.
    Loading,
}

/// The state in which a request leaves a search.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    Complete,
    /// The search can continue when a load from the remote tier has ended.
    Loading,
    /// The time is over, or the log cannot be read.
    Interrupted,
}

/// Measures the lag of offsets in the partitions that a shard leads.
pub struct LagReader {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    fetcher: Rc<Fetcher>,
    router: Upcall<dyn RequestRouter>,
    searches: RefCell<BTreeMap<(PartitionId, i64), Search>>,
    memory: RefCell<Loan>,
    next_eviction: Cell<Instant>,
}

impl LagReader {
    pub(in crate::shard) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        fetcher: &Rc<Fetcher>,
        router: &Upcall<dyn RequestRouter>,
    ) -> LagReader {
        LagReader {
            context: context.clone(),
            store: store.clone(),
            fetcher: fetcher.clone(),
            router: router.clone(),
            searches: RefCell::default(),
            memory: RefCell::new(store.lag_memory.empty_loan()),
            next_eviction: Cell::default(),
        }
    }

    pub(in crate::shard) fn fetcher(&self) -> &Rc<Fetcher> {
        &self.fetcher
    }

    /// Returns an empty loan from the core's memory for consumer lag.
    pub fn empty_loan(&self) -> Loan {
        self.store.lag_memory.empty_loan()
    }

    /// Returns the lag of a consumer at each of `origins`, in order.
    pub async fn measure(&self, origins: Vec<(PartitionId, LagOrigin)>) -> Vec<Result<PartitionLag, ErrorCode>> {
        let (now, yield_budget) = (self.context.io.now(), YieldBudget::new(&self.context.io));
        if now >= self.next_eviction.get() {
            self.next_eviction.set(now + SEARCH_LIFETIME / 2);
            let mut searches = self.searches.borrow_mut();
            searches.retain(|_, search| now < search.used_at + SEARCH_LIFETIME);
            self.memory.borrow_mut().force_resize(searches.len() * SEARCH_BYTES);
        }
        let until = now + SEARCH_TIMEOUT;
        let mut results = vec![Err(ErrorCode::RequestTimedOut); origins.len()];
        let mut unfinished = Vec::from_iter(0..origins.len());
        loop {
            let mut loading = Vec::new();
            for index in unfinished {
                yield_budget.spend(1).await;
                let may_load = loading.len() < MAX_REMOTE_SEARCHES;
                let measured = self.measure_one(origins[index], until, may_load, &yield_budget).await;
                if matches!(measured, Ok((_, Progress::Loading))) {
                    loading.push(index);
                }
                results[index] = measured.map(|(lag, _)| lag);
            }
            if loading.is_empty() {
                return results;
            }
            unfinished = loading;
            self.context.io.sleep(REMOTE_POLL_INTERVAL).await;
        }
    }

    /// Returns the log and the leader epoch of a partition whose high watermark this broker may report. Below the
    /// minimum ISR size, a new leader reports the lag up to the end of the records that it can serve.
    fn led_log(&self, id: PartitionId) -> Result<(SharedLog, i32), ErrorCode> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id).filter(|it| it.can_report_end()).ok_or(ErrorCode::NotLeaderOrFollower)?;
        let is_committing = partition.has_enough_replicas();
        let availability = if is_committing { partition.check_offsets_available() } else { ErrorCode::None };
        let errors = [partition.check_reader(-1, false), availability];
        errors.into_iter().find(|error| error.is_error()).map_or(Ok(()), Err)?;
        Ok((partition.log.clone(), partition.epoch_if_leader().ok_or(ErrorCode::NotLeaderOrFollower)?))
    }

    async fn measure_one(
        &self,
        (id, origin): (PartitionId, LagOrigin),
        until: Instant,
        may_load: bool,
        yield_budget: &YieldBudget,
    ) -> Result<(PartitionLag, Progress), ErrorCode> {
        let (log, epoch) = self.led_log(id)?;
        let (start, stable_end, end) = {
            let log = log.borrow();
            (log.earliest_offset(), log.last_stable_offset(), log.committed_end())
        };
        let offset = match origin {
            LagOrigin::Offset(offset) => offset,
            LagOrigin::Age(ms) => {
                lag::first_offset_since(&log.borrow(), self.context.io.wall_clock_ms().saturating_sub_unsigned(ms))
            }
        };
        let cached = self.searches.borrow().get(&(id, offset)).copied().filter(|search| search.epoch == epoch);
        let mut search =
            cached.unwrap_or(Search { epoch, next: offset, found: None, is_costly: false, used_at: until });
        if search.next < start {
            (search.next, search.found) = (start, None);
        }
        let progress = self.advance(&log, &mut search, (stable_end, end), until, may_load, yield_budget).await;
        let is_complete = progress == Progress::Complete;
        if self.led_log(id)?.1 != epoch {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        if search.is_costly || !is_complete {
            self.cache((id, offset), Search { used_at: until, ..search });
        }
        let lag = PartitionLag { offset, start, stable_end, end, age_ms: 0, is_estimate: false, retention_ratio: 0.0 };
        if search.next >= end {
            return Ok((lag, progress));
        }
        let log = log.borrow();
        let age = lag::record_age(&log, search.next, self.context.io.wall_clock_ms());
        // An age of 0 means that there is no record, but a new record's approximate append time can be in the future.
        let age_ms = age.ms.max(1);
        let is_estimate = age.is_estimate || !is_complete;
        let retention_ratio = lag::retention_ratio(&log, search.next, age_ms);
        Ok((PartitionLag { age_ms, is_estimate, retention_ratio, ..lag }, progress))
    }

    /// Moves `search` to the first record, or to at least `end` if there is none.
    /// Without `may_load`, it stops at the remote tier.
    async fn advance(
        &self,
        shared: &SharedLog,
        search: &mut Search,
        (stable_end, end): (i64, i64),
        until: Instant,
        may_load: bool,
        yield_budget: &YieldBudget,
    ) -> Progress {
        while search.next < end {
            let bounds = {
                let (log, next) = (shared.borrow(), search.next);
                let bounds = log.bounds();
                let is_still_there = |(seen_at, seen_bounds): (Instant, CompactionBounds)| {
                    next >= bounds.holes || (seen_bounds == bounds && until < seen_at + FOUND_LIFETIME)
                };
                if next >= lag::plain_records_start(&log) || search.found.is_some_and(is_still_there) {
                    return Progress::Complete;
                }
                bounds
            };
            search.found = None;
            if self.context.is_shutting_down() || self.context.io.now() >= until {
                return Progress::Interrupted;
            }
            let id = shared.borrow().id;
            let is_remote = shared.borrow().tiers().is_remote(search.next);
            search.is_costly |= is_remote || !reader::is_in_memory(&shared.borrow(), search.next);
            let step = match is_remote {
                true if may_load => Box::pin(self.read_remote(id, search.next, yield_budget)).await,
                true => Some(Step::Loading),
                false => Box::pin(self.read(shared, search.next, (stable_end, end), yield_budget)).await,
            };
            match step {
                Some(Step::Record { offset, is_decided }) => {
                    (search.next, search.found) = (offset, is_decided.then_some((until, bounds)));
                    return Progress::Complete;
                }
                Some(Step::NoRecordBefore(next)) => search.next = next,
                Some(Step::Loading) => return Progress::Loading,
                None => return Progress::Interrupted,
            }
        }
        Progress::Complete
    }

    /// Looks for a record in the evicted batch at offset `from`. Returns `None` if the batch cannot be read.
    async fn read_remote(&self, id: PartitionId, from: i64, yield_budget: &YieldBudget) -> Option<Step> {
        // A larger read could reach the end of the block, and so start read-ahead.
        let part = self.fetcher.read_part(&ReadFrom::new(id, from, 1), true, 1, true).await;
        if part.loading_offset.is_some() {
            return Some(Step::Loading);
        }
        let batch = batches(part.records.first()?).flatten().next()?;
        yield_budget.spend(1 + batch.total_size() / BYTES_PER_COST).await;
        let has_aborted =
            |(producer_id, first): &(i64, i64)| *producer_id == batch.producer_id() && *first <= batch.base_offset();
        let is_aborted = batch.attributes().is_transactional() && part.aborted_transactions.iter().any(has_aborted);
        if !batch.attributes().is_control()
            && !is_aborted
            && let Some(offset) = first_record(&batch, from, &self.context.memory_budget, yield_budget).await
        {
            return Some(Step::Record { offset, is_decided: true });
        }
        (batch.last_offset() >= from).then_some(Step::NoRecordBefore(batch.last_offset() + 1))
    }

    /// Looks for a record in the next batches from offset `from`. Returns `None` if they cannot be read.
    async fn read(
        &self,
        log: &SharedLog,
        from: i64,
        (stable_end, end): (i64, i64),
        yield_budget: &YieldBudget,
    ) -> Option<Step> {
        // Whether a transaction was aborted is known only below the last stable offset.
        let is_decided = from < stable_end;
        let end = if is_decided { stable_end } else { end };
        let gap_end = gaps::end_of_gap_if_empty(&log.borrow(), from..end);
        let found = self.fetcher.read_log(log, ReadBounds::new(from..end, SEARCH_READ_BYTES, DiskWork::Read)).await;
        let ReadOutcome::Batches(chunks) = found.ok()? else { return None };
        yield_budget.spend(chunks.iter().map(|chunk| chunk.len()).sum::<usize>() / BYTES_PER_COST).await;
        let all = || chunks.iter().flat_map(|chunk| batches(chunk)).flatten();
        let Some(read_end) = all().last().map(|batch| batch.last_offset() + 1) else {
            return gap_end.map(Step::NoRecordBefore);
        };
        let aborted = match is_decided && all().any(|batch| batch.attributes().is_transactional()) {
            true => {
                reader::aborted_transactions(&self.context.io, log, &self.store.open_segments, from, read_end).await
            }
            false => Ok(Vec::new()),
        };
        let aborted = aborted.ok()?;
        let is_aborted = |batch: &BatchView<'_>| {
            let mut own = aborted.iter().filter(|it| it.producer_id == batch.producer_id());
            own.any(|it| (it.first_offset..it.last_offset).contains(&batch.base_offset()))
        };
        for batch in all().filter(|batch| !batch.attributes().is_control() && !is_aborted(batch)) {
            if let Some(offset) = first_record(&batch, from, &self.context.memory_budget, yield_budget).await {
                return Some(Step::Record { offset, is_decided });
            }
        }
        (read_end > from).then_some(Step::NoRecordBefore(read_end))
    }

    fn cache(&self, key: (PartitionId, i64), search: Search) {
        let mut searches = self.searches.borrow_mut();
        // Most of the memory is left to the indexes of append times.
        let (bytes, max_bytes) = ((searches.len() + 1) * SEARCH_BYTES, self.context.memory_budget.share_bytes() / 2);
        if searches.contains_key(&key) || (bytes <= max_bytes && self.memory.borrow_mut().try_resize(bytes)) {
            searches.insert(key, search);
        }
    }
}

/// Returns an offset of `batch`, at or above `from`, if the batch has a record there or later.
async fn first_record(
    batch: &BatchView<'_>,
    from: i64,
    memory: &MemoryBudget,
    yield_budget: &YieldBudget,
) -> Option<i64> {
    let has_gaps = batch.record_count() <= batch.last_offset_delta();
    if !has_gaps || from <= batch.base_offset() {
        return (batch.record_count() > 0 && from <= batch.last_offset()).then(|| from.max(batch.base_offset()));
    }
    Some(reader::find_record(batch, &mut Scratch::new(), memory, yield_budget, |_, offset| offset >= from).await?.1)
}
