//! Frees disk space without losing a record, while the broker is near `--max-disk`.
//!
//! Only a partition's leader can make the space of a tiered or internal log free: it uploads the segments, or deletes
//! the obsolete records. A replica that is short of space therefore seals its active segment and asks its leader, which
//! may be itself. The reply says how much of the log will become free. `disk::max_disk` deletes no record on account
//! of that part, and evicts it once it is uploaded.
//!
//! The active segments of a mirror's copies are sealed too, so that they can be deleted before any only copy (M25).

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::{Instant, YieldBudget};

use super::tiering::uploads::Uploader;
use super::trimming::LogTrimmer;
use crate::log::partition::SharedLog;
use crate::log::{Log, PartitionId};
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::disk::LogStore;
use crate::shard::disk::disk_quota::DiskQuota;
use crate::shard::disk::housekeeping::Housekeeper;
use crate::shard::disk::max_disk::has_undamaged_source;
use crate::shard::message::{ReclaimPart, Reply, Request};

/// The pause between two rounds of requests to the leaders.
const ROUND_INTERVAL: Duration = Duration::from_millis(500);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_PARTS_PER_REQUEST: usize = 4_096;
/// How long the uploads of a partition must fail before its segments are a reason to delete other records.
const MIN_FAILURE_TIME: Duration = Duration::from_secs(30);

/// Has the leaders free the space of this shard's logs, and does that as a leader.
pub(crate) struct SpaceReclaimer {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    housekeeper: Rc<Housekeeper>,
    uploader: Rc<Uploader>,
    trimmer: Rc<LogTrimmer>,
    router: Upcall<dyn RequestRouter>,
    /// For each led partition whose uploads fail: its remote end, and since when they fail at that offset.
    failures: RefCell<BTreeMap<PartitionId, (i64, Instant)>>,
}

impl SpaceReclaimer {
    pub(in crate::shard) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        housekeeper: &Rc<Housekeeper>,
        uploader: &Rc<Uploader>,
        trimmer: &Rc<LogTrimmer>,
        router: &Upcall<dyn RequestRouter>,
    ) -> SpaceReclaimer {
        SpaceReclaimer {
            context: context.clone(),
            store: store.clone(),
            housekeeper: housekeeper.clone(),
            uploader: uploader.clone(),
            trimmer: trimmer.clone(),
            router: router.clone(),
            failures: RefCell::default(),
        }
    }

    /// The task that asks the leaders while a data directory is short of space.
    pub(in crate::shard) async fn run(self: Rc<Self>, disk_quota: Rc<DiskQuota>) {
        while !self.context.is_shutting_down() {
            disk_quota.quota_granted().wait_until(|| self.store.data_dirs.is_any_short().then_some(())).await;
            let parts = self.prepare_round().await;
            self.ask_leaders(parts).await;
            self.context.io.sleep(ROUND_INTERVAL).await;
        }
    }

    /// Seals the large active segments of tiered and mirrored logs, and returns the request for each log that may
    /// become smaller.
    async fn prepare_round(&self) -> Vec<ReclaimPart> {
        let yield_budget = YieldBudget::new(&self.context.io);
        let ids: Vec<PartitionId> = self.context.partitions.borrow().keys().copied().collect();
        let select = |id: PartitionId| {
            let partitions = self.context.partitions.borrow();
            let partition = partitions.get(&id).filter(|it| it.is_assigned())?;
            let log = partition.log.borrow();
            let is_copy = !log.is_tiered()
                && partition.allows_disk_limit_deletion()
                && has_undamaged_source(&self.context, id)
                && !self.context.is_protected(id);
            let is_relevant = is_copy
                || log.is_tiered()
                || partition.is_internal() && log.disk_usage().sealed_bytes_below(i64::MAX) > 0;
            Some((partition.log.clone(), partition.data_dir().reclaim_slack().filter(|_| is_relevant)?, is_copy))
        };
        let logs: Vec<_> = yield_budget.map(ids, select).await.into_iter().flatten().collect();
        let count = logs.len() as u64;
        let prepare = |(shared, slack, is_copy): (SharedLog, u64, bool)| {
            let log = &mut *shared.borrow_mut();
            // The logs that are left alone stay within the slack together. Sealing them would only make tiny objects.
            let is_large =
                log.disk_usage().disk_bytes() - log.disk_usage().sealed_bytes_below(i64::MAX) > slack / count;
            let seals = (log.is_tiered() || is_copy) && is_large;
            let end = if seals { self.seal(&shared, log) } else { log.disk_usage().sealed_end() };
            let is_asked = !is_copy && end > log.pending_start_offset();
            is_asked.then(|| ReclaimPart { id: log.id, end, log_end: log.log_end_offset() })
        };
        yield_budget.map(logs, prepare).await.into_iter().flatten().collect()
    }

    /// Has the active segment sealed soon. Returns the offset that it reaches at least.
    fn seal(&self, shared: &SharedLog, log: &mut Log) -> i64 {
        if log.request_roll() {
            self.store.dirty_logs.mark_dirty(shared, log);
            self.housekeeper.wake();
        }
        log.durable_end_offset()
    }

    /// Sends `parts` to their leaders, and gives each partition the reply.
    async fn ask_leaders(&self, parts: Vec<ReclaimPart>) {
        let io = &self.context.io;
        let image = self.context.image();
        let router = self.router.get();
        let yield_budget = YieldBudget::new(io);
        let mut by_leader = BTreeMap::<(i32, usize), Vec<ReclaimPart>>::new();
        for part in parts {
            yield_budget.spend(1).await;
            by_leader.entry(router.locate_leader(&image, part.id)).or_default().push(part);
        }
        let mut replies = Vec::new();
        for parts in by_leader.values() {
            for parts in parts.chunks(MAX_PARTS_PER_REQUEST) {
                let reply = router.clone().route_to_leader(parts[0].id, Request::ReclaimSpace(parts.to_vec()));
                replies.push((parts, reply));
            }
        }
        drop((router, image));
        let deadline = io.now() + REPLY_TIMEOUT;
        for (parts, reply) in replies {
            let ends = match io.timeout_at(deadline, reply).await.flatten() {
                Some(Reply::ReclaimSpace(ends)) => ends,
                _ => Vec::new(),
            };
            yield_budget.spend(parts.len()).await;
            let mut partitions = self.context.partitions.borrow_mut();
            for (index, part) in parts.iter().enumerate() {
                let Some(partition) = partitions.get_mut(&part.id) else { continue };
                // A silent leader is no evidence that uploads fail, nor that internal records are obsolete.
                let assumed = if partition.is_internal() { 0 } else { i64::MAX };
                partition.set_reclaimable_end(ends.get(index).copied().flatten().unwrap_or(assumed), io.now());
            }
        }
    }

    /// Answers [`Request::ReclaimSpace`].
    pub(in crate::shard) async fn serve(&self, parts: Vec<ReclaimPart>) -> Vec<Option<i64>> {
        self.failures.borrow_mut().retain(|id, _| self.context.leads_in(*id).is_some());
        YieldBudget::new(&self.context.io).map(parts, |part| self.reclaim(part)).await
    }

    fn reclaim(&self, ReclaimPart { id, end, log_end }: ReclaimPart) -> Option<i64> {
        self.context.leads_in(id)?;
        let (shared, is_internal) =
            self.context.partitions.borrow().get(&id).map(|it| (it.log.clone(), it.is_internal()))?;
        if is_internal {
            return Some(self.trimmer.delete_now(id).max(shared.borrow().pending_start_offset()));
        }
        shared.borrow_mut().expedite_upload(end);
        let is_failing = self.uploader.expedite(id);
        let log = &mut *shared.borrow_mut();
        // A replica that has yet to reach the remote end cannot evict. It resumes at this log's start instead (TS15).
        let start = log.tiers().evictable_end();
        if log_end < log.remote().end && start > log.pending_start_offset() && self.context.accepts_log_starts() {
            log.advance_start(&self.context.journal, start);
            self.store.dirty_logs.mark_dirty(&shared, log);
        }
        if !log.tiers().may_upload() {
            return Some(log.remote().end);
        }
        if end > log.disk_usage().sealed_end() {
            self.seal(&shared, log);
        }
        Some(if self.has_failed_for_long(log, is_failing) { log.remote().end } else { i64::MAX })
    }

    fn has_failed_for_long(&self, log: &Log, is_failing: bool) -> bool {
        let mut failures = self.failures.borrow_mut();
        let now = self.context.io.now();
        let earlier = failures.remove(&log.id).filter(|(end, _)| *end == log.remote().end);
        let since = earlier.map_or(now, |(_, since)| since);
        failures.extend(is_failing.then_some((log.id, (log.remote().end, since))));
        is_failing && now.since(since) >= MIN_FAILURE_TIME
    }
}
