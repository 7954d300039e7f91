//! Schedules log compaction for a shard, one log at a time and at the lowest priority.
//!
//! Every `log.cleaner.backoff.ms`, logs are compacted in descending order of dirty ratio until none is eligible. If
//! compaction of a log fails, the failure is logged, counted in a metric and retried later; other logs are not
//! affected. [`crate::log::cleaner`] describes a single compaction pass.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use crate::accounts::Class as Memory;
use crate::io::fault::DiskFault;
use crate::io::{Instant, Pace};
use crate::limits::{LEAST_CLEANED_BATCH_BYTES, MOST_CLEANED_BATCH_BYTES};
use crate::log::maintenance::cleaner::{Done, Means, Pass, Plan, Traffic};
use crate::log::partition::SharedLog;
use crate::log::partition::activity::{Activity, ActivityGuard};
use crate::log::{Log, PartitionId};
use crate::shard::context::{ShardContext, logs};
use crate::shard::storage::LogStore;
use crate::shard::storage::disk_errors::DiskHealth;
use crate::shard::storage::housekeeping::House;

/// Delay before a failed compaction is retried.
const RETRY: Duration = Duration::from_mins(10);
/// Delay before retrying a compaction that ran out of disk space, memory or file descriptors.
const RETRY_AFTER_LACK: Duration = Duration::from_secs(30);

/// Schedules log compaction: one log at a time, highest dirty ratio first.
pub(crate) struct Compactor {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    health: Rc<DiskHealth>,
    house: Rc<House>,
    /// Bytes appended to compacted logs since startup.
    dirtied_bytes: Cell<u64>,
    /// The partition being compacted, if any.
    compacting: Cell<Option<PartitionId>>,
}

impl Compactor {
    pub(crate) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        health: &Rc<DiskHealth>,
        house: &Rc<House>,
    ) -> Compactor {
        Compactor {
            context: context.clone(),
            store: store.clone(),
            health: health.clone(),
            house: house.clone(),
            dirtied_bytes: Cell::default(),
            compacting: Cell::default(),
        }
    }

    /// Counts `bytes` appended to a compacted log. Compaction stops yielding to producers when it falls behind this count.
    pub(in crate::shard) fn record_dirtied(&self, bytes: u64) {
        self.dirtied_bytes.set(self.dirtied_bytes.get() + bytes);
    }

    /// True while a compaction pass reads or rewrites the partition's log.
    pub(in crate::shard) fn is_compacting(&self, id: PartitionId) -> bool {
        self.compacting.get() == Some(id)
    }

    /// The log cleaner task. Compacts eligible logs until the shard shuts down.
    pub(in crate::shard) async fn keep_clean(self: Rc<Self>) {
        if !self.context.image().broker_values(&self.context.settings).boolean("log.cleaner.enable") {
            return;
        }
        let mut uncleanable: BTreeMap<PartitionId, Instant> = BTreeMap::new();
        while !self.context.is_over() {
            self.context.wait_out_config(self.context.io.now(), "log.cleaner.backoff.ms").await;
            while self.compact_round(&mut uncleanable).await {}
        }
    }

    /// Scans all logs once and runs one compaction pass on each eligible log. Returns true if any pass was attempted.
    async fn compact_round(self: &Rc<Self>, uncleanable: &mut BTreeMap<PartitionId, Instant>) -> bool {
        if self.context.is_over() {
            return false;
        }
        uncleanable.retain(|_, until| *until > self.context.io.now());
        self.house.drain_late().await;
        let mut has_passed = false;
        for id in self.dirtiest_first(uncleanable).await {
            // Plan again, because the earlier passes may have taken a long time.
            let Some((log, plan)) = self.plan_pass(id).filter(|_| !self.context.is_over()) else { continue };
            has_passed = true;
            if let Err(error) = self.compact(&log, plan).await {
                if log.borrow().calls_pass_off() || self.context.is_over() {
                    continue;
                }
                tracing::error!(partition = %id, "log compaction failed ({error}); it will be retried later");
                let retry = if DiskFault::lack(&error).is_some() { RETRY_AFTER_LACK } else { RETRY };
                uncleanable.insert(id, self.context.io.now() + retry);
            }
        }
        has_passed
    }

    /// Returns the partitions eligible for compaction, highest dirty ratio first.
    async fn dirtiest_first(&self, uncleanable: &BTreeMap<PartitionId, Instant>) -> Vec<PartitionId> {
        let all = logs(&self.context.partitions.borrow());
        let (pace, mut dirty, mut kept) = (Pace::new(&self.context.io), Vec::new(), 0);
        for log in all {
            pace.spend(1).await;
            let log = log.borrow();
            if log.is_compacted() && !uncleanable.contains_key(&log.id) {
                kept += usize::from(log.is_kept_from_compaction());
                dirty.extend(self.plan_pass(log.id).map(|(_, plan)| (plan.dirty_ratio, log.id)));
            }
        }
        self.context.io.stats().housekeeping.uncleanable.set((uncleanable.len() + kept) as i64);
        dirty.sort_by(|one, other| other.0.total_cmp(&one.0));
        dirty.into_iter().map(|(_, id)| id).collect()
    }

    /// Plans a compaction pass for a partition. Returns `None` if its log is not currently eligible.
    fn plan_pass(&self, id: PartitionId) -> Option<(SharedLog, Plan)> {
        // Use only trusted time: a wrong clock could remove tombstones too early.
        let now_ms = self.context.steady_clock.last_ms(&self.context.io)?;
        let log = self.context.partitions.borrow().get(&id)?.log.clone();
        let plan = log.borrow().to_compact(now_ms)?;
        Some((log, plan))
    }

    async fn compact(&self, log: &SharedLog, plan: Plan) -> io::Result<()> {
        let image = self.context.image();
        let settings = image.broker_values(&self.context.settings);
        let traffic = || {
            let image = self.context.image();
            let values = image.broker_values(&self.context.settings);
            let rate = values.text("log.cleaner.io.max.bytes.per.second").and_then(|text| text.parse::<f64>().ok());
            Traffic {
                most_bytes_per_second: rate.unwrap_or(f64::MAX) / self.context.shards as f64,
                journal_bytes: self.context.journal.written_bytes(),
                dirtied_bytes: self.dirtied_bytes.get(),
                is_called_off: self.context.is_over() || log.borrow().calls_pass_off(),
            }
        };
        let most_bytes = self.context.accounts.limit(Memory::Compaction);
        let most_key_bytes = settings.number("log.cleaner.dedupe.buffer.size").max(0) as usize;
        let means = Means {
            io: &self.context.io,
            opened: &self.store.opened,
            accounts: &self.context.accounts,
            most_key_bytes: most_key_bytes.min(most_bytes / 5 * 3),
            // A batch is held in memory twice: the original and the compacted copy.
            most_batch_bytes: (most_bytes / 5).clamp(LEAST_CLEANED_BATCH_BYTES, MOST_CLEANED_BATCH_BYTES),
            traffic: &traffic,
            now_ms: self
                .context
                .steady_clock
                .last_ms(&self.context.io)
                .ok_or_else(|| io::Error::other("the system clock has jumped"))?,
        };
        self.compacting.set(Some(log.borrow().id));
        let result = self.make_pass(&means, log, plan).await;
        self.compacting.set(None);
        self.note_compaction(log);
        self.house.schedule_pruning([log.clone()]);
        self.house.wake();
        // A failed flush is fatal, because earlier writes may have been lost.
        if let Err(error) = &result
            && DiskFault::of(error) == DiskFault::Flush
        {
            self.context.failure.set(format!("failed to flush a compacted segment: {error}"));
        }
        result
    }

    async fn make_pass(&self, means: &Means<'_>, log: &SharedLog, plan: Plan) -> io::Result<()> {
        // This phase only reads the log, so retention may run concurrently.
        let mut pass = Pass::begin(means, log, plan).await?;
        loop {
            let guard = self.begin_compaction(log).await;
            if self.health.is_disk_full() {
                return Err(io::Error::from_raw_os_error(libc::ENOSPC));
            }
            let before = pass.done();
            let goes_on = pass.rewrite_next().await?;
            let done = pass.done();
            let stats = &self.context.io.stats().housekeeping;
            stats.compacted_bytes.add(done.read_bytes - before.read_bytes);
            stats.compacted_left_bytes.add(done.written_bytes - before.written_bytes);
            if !goes_on {
                let Done { read_bytes, written_bytes } = done;
                tracing::debug!(partition = %log.borrow().id, read_bytes, written_bytes, "compacted log");
                return Ok(());
            }
            drop(guard);
            self.give_up_replaced(log).await;
        }
    }

    /// Pauses compaction to delete the files of replaced segments for at least one time slice, so that a pass needs
    /// little more than one segment of extra disk space.
    async fn give_up_replaced(&self, log: &SharedLog) {
        self.note_compaction(log);
        // Also delete segments that retention has expired meanwhile: housekeeping may not get to them before the next
        // group of segments is rewritten.
        let old = self.house.forget_old_segments();
        self.house.schedule_pruning(old);
        self.house.schedule_pruning([log.clone()]);
        self.house.wake();
        let are_gone = self.store.drained.until(|| log.borrow().is_as_checkpointed().then_some(()));
        futures_lite::future::or(are_gone, async { drop(self.context.failure.wait().await) }).await;
        self.house.prune(log).await;
    }

    async fn begin_compaction<'a>(&self, log: &'a SharedLog) -> ActivityGuard<'a> {
        let guard = self.store.drained.until(|| Log::try_begin(log, Activity::Compact)).await;
        self.note_compaction(log);
        guard
    }

    /// Sets whether the log is being compacted, and marks it dirty so that checkpoints record its changed segments.
    fn note_compaction(&self, log: &SharedLog) {
        let mut state = log.borrow_mut();
        self.store.watched.touch(log, &mut state);
        // A log directory move may be waiting for the compaction to finish.
        self.store.drained.ring();
    }
}
