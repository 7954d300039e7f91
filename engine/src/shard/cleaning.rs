//! Compaction of the shard's logs, one after another, behind everything else.
//!
//! Each `log.cleaner.backoff.ms` the log with the greatest part that is not clean goes first, until none is worth it. One
//! that cannot be gone through is named in the log and in a figure, and tried again later; it holds up no other. What a pass
//! does, [`crate::log::maintenance::cleaner`] says.

use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use super::{Shard, logs};
use crate::accounts::Class as Memory;
use crate::io::fault::DiskFault;
use crate::io::{Instant, Pace};
use crate::limits::{LEAST_CLEANED_BATCH_BYTES, MOST_CLEANED_BATCH_BYTES};
use crate::log::maintenance::cleaner::{Done, Means, Pass, Plan, Traffic};
use crate::log::partition::SharedLog;
use crate::log::partition::activity::{Activity, ActivityGuard};
use crate::log::{Log, PartitionId};

/// How long a log is left alone that cannot be gone through.
const RETRY: Duration = Duration::from_mins(10);
/// And one for which there was too little room, or something else.
const RETRY_AFTER_LACK: Duration = Duration::from_secs(30);

/// How often a wait looks whether its config has been changed.
const CONFIG_IS_READ_EVERY: Duration = Duration::from_mins(1);

impl Shard {
    /// Compacts what is worth it, for ever.
    pub(super) async fn keep_clean(self: Rc<Shard>) {
        if !self.image().broker_values(&self.settings).boolean("log.cleaner.enable") {
            return;
        }
        let mut uncleanable: BTreeMap<PartitionId, Instant> = BTreeMap::new();
        while !self.is_over() {
            self.wait_out_config(self.io.now(), "log.cleaner.backoff.ms").await;
            while self.compact_round(&mut uncleanable).await {}
        }
    }

    /// Makes one pass over each log that is worth it; whether there was any. All logs are looked through once for the round.
    async fn compact_round(self: &Rc<Shard>, uncleanable: &mut BTreeMap<PartitionId, Instant>) -> bool {
        if self.is_over() {
            return false;
        }
        uncleanable.retain(|_, until| *until > self.io.now());
        self.drain_late().await;
        let mut has_passed = false;
        for id in self.dirtiest_first(uncleanable).await {
            // The passes before it may have taken long.
            let Some((log, plan)) = self.plan_pass(id).filter(|_| !self.is_over()) else { continue };
            has_passed = true;
            if let Err(error) = self.compact(&log, plan).await {
                if log.borrow().calls_pass_off() || self.is_over() {
                    continue;
                }
                tracing::error!(partition = %id, "it cannot be compacted ({error}); it is tried again later");
                let retry = if DiskFault::lack(&error).is_some() { RETRY_AFTER_LACK } else { RETRY };
                uncleanable.insert(id, self.io.now() + retry);
            }
        }
        has_passed
    }

    /// Waits until the time that a config says is over, counted from `since`: also if it is made shorter meanwhile.
    pub(super) async fn wait_out_config(&self, since: Instant, name: &str) {
        while !self.is_over() {
            let ms = self.image().broker_values(&self.settings).number(name);
            let until = since + Duration::from_millis(u64::try_from(ms).unwrap_or(0).max(1));
            let now = self.io.now();
            if now >= until {
                return;
            }
            self.io.sleep_until(until.min(now + CONFIG_IS_READ_EVERY)).await;
        }
    }

    /// The logs that are worth a pass, by the part of them that is not clean.
    async fn dirtiest_first(&self, uncleanable: &BTreeMap<PartitionId, Instant>) -> Vec<PartitionId> {
        let all = logs(&self.partitions.borrow());
        let (pace, mut dirty, mut kept) = (Pace::new(&self.io), Vec::new(), 0);
        for log in all {
            pace.spend(1).await;
            let log = log.borrow();
            if log.is_compacted() && !uncleanable.contains_key(&log.id) {
                kept += usize::from(log.is_kept_from_compaction());
                dirty.extend(self.plan_pass(log.id).map(|(_, plan)| (plan.dirty_ratio, log.id)));
            }
        }
        self.io.stats().housekeeping.uncleanable.set((uncleanable.len() + kept) as i64);
        dirty.sort_by(|one, other| other.0.total_cmp(&one.0));
        dirty.into_iter().map(|(_, id)| id).collect()
    }

    /// What a pass over a partition's log would do now; `None` if it is not worth one.
    fn plan_pass(&self, id: PartitionId) -> Option<(SharedLog, Plan)> {
        // A clock that is wrong would take tombstones away.
        let now_ms = self.steady_clock.last_ms(&self.io)?;
        let log = self.partitions.borrow().get(&id)?.log.clone();
        let plan = log.borrow().to_compact(now_ms)?;
        Some((log, plan))
    }

    async fn compact(&self, log: &SharedLog, plan: Plan) -> io::Result<()> {
        let image = self.image();
        let settings = image.broker_values(&self.settings);
        let traffic = || {
            let image = self.image();
            let values = image.broker_values(&self.settings);
            let rate = values.text("log.cleaner.io.max.bytes.per.second").and_then(|text| text.parse::<f64>().ok());
            Traffic {
                most_bytes_per_second: rate.unwrap_or(f64::MAX) / self.shards as f64,
                journal_bytes: self.journal.written_bytes(),
                dirtied_bytes: self.dirtied_bytes.get(),
                is_called_off: self.is_over() || log.borrow().calls_pass_off(),
            }
        };
        let most_bytes = self.accounts.limit(Memory::Compaction);
        let most_key_bytes = settings.number("log.cleaner.dedupe.buffer.size").max(0) as usize;
        let means = Means {
            io: &self.io,
            opened: &self.opened,
            accounts: &self.accounts,
            most_key_bytes: most_key_bytes.min(most_bytes / 5 * 3),
            // It is in memory as it was and as it will be.
            most_batch_bytes: (most_bytes / 5).clamp(LEAST_CLEANED_BATCH_BYTES, MOST_CLEANED_BATCH_BYTES),
            traffic: &traffic,
            now_ms: self.steady_clock.last_ms(&self.io).ok_or_else(|| io::Error::other("the clock has jumped"))?,
        };
        self.compacting.set(Some(log.borrow().id));
        let result = self.make_pass(&means, log, plan).await;
        self.compacting.set(None);
        self.note_compaction(log);
        self.house.outdated.borrow_mut().push(log.clone());
        self.house.bell.ring();
        // A flush that has failed voids what was written before it.
        if let Err(error) = &result
            && DiskFault::of(error) == DiskFault::Flush
        {
            self.failure.set(format!("a flush of a compacted segment failed: {error}"));
        }
        result
    }

    async fn make_pass(&self, means: &Means<'_>, log: &SharedLog, plan: Plan) -> io::Result<()> {
        // It only reads: retention goes on meanwhile.
        let mut pass = Pass::begin(means, log, plan).await?;
        loop {
            let guard = self.begin_compaction(log).await;
            if self.gate.disk_full.get() {
                return Err(io::Error::from_raw_os_error(libc::ENOSPC));
            }
            let before = pass.done();
            let goes_on = pass.rewrite_next().await?;
            let done = pass.done();
            let stats = &self.io.stats().housekeeping;
            stats.compacted_bytes.add(done.read_bytes - before.read_bytes);
            stats.compacted_left_bytes.add(done.written_bytes - before.written_bytes);
            if !goes_on {
                let Done { read_bytes, written_bytes } = done;
                tracing::debug!(partition = %log.borrow().id, read_bytes, written_bytes, "a log was compacted");
                return Ok(());
            }
            drop(guard);
            self.give_up_replaced(log).await;
        }
    }

    /// Has the files of what was replaced removed, for a turn at least, so that a pass takes little more room than a segment's.
    async fn give_up_replaced(&self, log: &SharedLog) {
        self.note_compaction(log);
        // What retention has taken meanwhile goes now too: housekeeping may not come to it before the next group begins.
        let old = self.forget_old_segments();
        self.house.outdated.borrow_mut().extend(old);
        self.house.outdated.borrow_mut().push(log.clone());
        self.house.bell.ring();
        let are_gone = self.drained.until(|| log.borrow().is_as_checkpointed().then_some(()));
        futures_lite::future::or(are_gone, async { drop(self.failure.wait().await) }).await;
        self.prune(log).await;
    }

    async fn begin_compaction<'a>(&self, log: &'a SharedLog) -> ActivityGuard<'a> {
        let guard = self.drained.until(|| Log::try_begin(log, Activity::Compact)).await;
        self.note_compaction(log);
        guard
    }

    /// While a log is being compacted, and after it, checkpoints look at it: its segments change.
    fn note_compaction(&self, log: &SharedLog) {
        let mut state = log.borrow_mut();
        self.watched.touch(log, &mut state);
        // A move may wait for its end.
        self.drained.ring();
    }
}
