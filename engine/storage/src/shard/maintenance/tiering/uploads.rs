//! Schedules the leader's work on the remote tier of each partition.
//!
//! A periodic pass does the work that needs no store, so that retention limits the disk during an outage. It queues the
//! partitions that have other work. Each partition has at most one job at a time (TS7), and an idle one has none.
//!
//! A job is a sequence of steps, each of which fails and backs off by itself. No job waits for a failing store, and the
//! jobs of stalled partitions have their own workers, so a failure delays neither other steps nor other partitions
//! (TS28).

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::remote::{PointerChange, RemoteChange};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant, YieldBudget};
use engine_runtime::stats::{RemoteFailure, RemoteTask};

use super::markers::lost_markers;
use super::round::{Leadership, WrittenRound};
use crate::log::PartitionId;
use crate::log::maintenance::retention;
use crate::remote::backoff::Backoff;
use crate::remote::client::LaneLimits;
use crate::remote::memory::MemoryPool;
use crate::remote::writer::{MAX_DROPPED_NAMES, RoundError};
use crate::shard::context::ShardContext;
use crate::shard::context::remote_tier::RemoteTier;
use crate::shard::context::upcalls::{ReplicaEvents, Upcall};
use crate::shard::disk::LogStore;
use crate::shard::fetch::Fetcher;
use crate::shard::message::TierStatus;
use crate::shard::partition::Partition;

/// The memory for upload buffers, in 64ths of the core's memory.
const BUFFER_SHARES: usize = 2;
/// The longest time between two passes.
const MAX_PASS_INTERVAL: Duration = Duration::from_secs(2);
/// A round starts before the task interval is over if this much waits.
const URGENT_BYTES: u64 = 1 << 30;
const SWEEP_INTERVAL: Duration = Duration::from_hours(24);
/// A partition that this broker begins to lead this soon after its start is swept at once.
const STARTUP_PERIOD: Duration = Duration::from_mins(10);
const FROZEN: &str =
    "it is frozen and rejects producers, because the store may be newer than the metadata; run `corelog remote adopt`";

/// A part of a job, in the order in which failures are reported.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Markers,
    Round,
    Retention,
    /// The sweep, and the deletions after a commit.
    Deletion,
}

/// The failure of a step's last attempt.
#[derive(Default)]
struct Failure {
    reason: String,
    backoff: Backoff,
}

/// The jobs that wait for a worker, and the number of workers that take them.
#[derive(Default)]
struct JobQueue {
    jobs: RefCell<VecDeque<Leadership>>,
    workers: Cell<usize>,
}

/// The scheduler's state for a partition that this broker leads.
#[derive(Default)]
struct Schedule {
    /// The leader epoch and the pointer's generation that the other fields refer to.
    term: (i32, u32),
    /// True while a job is queued or running.
    is_busy: bool,
    next_job: Instant,
    next_sweep: Instant,
    /// True once a sweep has found that the metadata is not older than the store. No round starts before that.
    is_swept: bool,
    /// True if a round is due even without a segment to upload: to let a sweep delete the objects of an abandoned
    /// round, or to write a raised log start offset into the manifest, where a restore finds it.
    needs_commit: bool,
    /// The pointer's start at the last pass.
    start: i64,
    /// The round whose manifest or verification has failed.
    written: Option<Box<WrittenRound>>,
    failures: BTreeMap<Step, Failure>,
    /// True if the partition was frozen at the last pass. That has been logged.
    is_frozen: bool,
}

impl Schedule {
    fn is_stalled(&self) -> bool {
        self.is_frozen || !self.failures.is_empty()
    }

    /// Returns true if `step` should run: when its back-off ends if it has failed, and otherwise if it `has_work`.
    fn is_due(&self, step: Step, now: Instant, has_work: impl FnOnce() -> bool) -> bool {
        self.failures.get(&step).map_or_else(has_work, |failure| now >= failure.backoff.until)
    }
}

/// Uploads segments, applies retention to the remote tier, and deletes its obsolete objects.
pub struct Uploader {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    remote: Rc<RemoteTier>,
    fetcher: Rc<Fetcher>,
    replicas: Upcall<dyn ReplicaEvents>,
    pool: Rc<MemoryPool>,
    schedules: RefCell<BTreeMap<PartitionId, Schedule>>,
    /// The jobs of the partitions that are not stalled, and of those that are.
    queues: [JobQueue; 2],
    /// Starts the next pass early.
    expedited: Notify,
    started: Instant,
}

impl Uploader {
    pub(in crate::shard) fn new(
        context: &Rc<ShardContext>,
        store: &Rc<LogStore>,
        remote: &Rc<RemoteTier>,
        fetcher: &Rc<Fetcher>,
        replicas: &Upcall<dyn ReplicaEvents>,
    ) -> Uploader {
        Uploader {
            context: context.clone(),
            store: store.clone(),
            remote: remote.clone(),
            fetcher: fetcher.clone(),
            replicas: replicas.clone(),
            pool: MemoryPool::new(&context.memory_budget, BUFFER_SHARES),
            schedules: RefCell::default(),
            queues: Default::default(),
            expedited: Notify::default(),
            started: context.io.now(),
        }
    }

    fn setting(&self, name: &str) -> i64 {
        self.context.image().broker_values(&self.context.settings).number(name)
    }

    /// The task that runs the passes until the shard shuts down.
    pub(in crate::shard) async fn run(self: Rc<Self>) {
        let (io, yield_budget) = (&self.context.io, YieldBudget::new(&self.context.io));
        while !self.context.is_shutting_down() {
            let interval = Duration::from_millis(self.setting("remote.log.manager.task.interval.ms").max(1) as u64);
            let max_workers = self.apply_limits();
            self.remote.reader.expire();
            let failed_read = self.remote.reader.lasting_failure().map(|(id, error)| {
                format!("consumers do not get the evicted records of {} ({error})", self.context.partition_name(id))
            });
            io.stats().remote.set_failure(RemoteTask::Read, failed_read.map(RemoteFailure::Error));
            let now_ms = self.context.steady_clock.trusted_now_ms(io);
            let ids: Vec<PartitionId> = self.context.partitions.borrow().keys().copied().collect();
            let (mut lag_bytes, mut bytes, mut oldest_s) = (0, 0, u32::MAX);
            for id in ids {
                yield_budget.spend(1).await;
                let Some(leadership) = self.leadership(id) else { continue };
                for segment in retention::uploadable_segments(&leadership.log.borrow(), io.wall_clock_ms())
                    .filter(|it| it.size > 0)
                {
                    lag_bytes += segment.size;
                    // A receive time of 0 is unknown.
                    oldest_s = if segment.received_s == 0 { oldest_s } else { oldest_s.min(segment.received_s) };
                }
                bytes = u64::saturating_add(bytes, self.remote.pointer(id).bytes);
                self.check(leadership, interval, now_ms);
            }
            let (mut schedules, stats) = (self.schedules.take(), &io.stats().remote);
            schedules.retain(|id, schedule| schedule.is_busy || self.context.leads_in(*id).is_some());
            stats.stalled_partitions.set(schedules.values().filter(|it| it.is_stalled()).count() as i64);
            self.schedules.replace(schedules);
            stats.lag_bytes.set(lag_bytes as i64);
            stats.lag_seconds.set(io.wall_clock_s().saturating_sub(oldest_s).into());
            stats.bytes.set(bytes as i64);
            for (index, queue) in self.queues.iter().enumerate() {
                while queue.workers.get() < max_workers.min(queue.jobs.borrow().len()) {
                    queue.workers.update(|count| count + 1);
                    io.spawn(Class::Maintenance, self.clone().work(index));
                }
            }
            let expedited = self.expedited.notified_since(self.expedited.generation());
            io.timeout(interval.min(MAX_PASS_INTERVAL), expedited).await;
        }
    }

    /// Starts the partition's expedited uploads without waiting for the task interval. Returns true if they fail.
    pub(in crate::shard) fn expedite(&self, id: PartitionId) -> bool {
        let Some(leadership) = self.leadership(id).filter(|it| it.uploadable_bytes() > 0) else { return false };
        let mut schedules = self.schedules.borrow_mut();
        let Some(schedule) = schedules.get_mut(&id) else { return !self.remote.client.has_store() };
        if !schedule.is_busy && leadership.log.borrow().tiers().expedited_end().is_some() {
            schedule.next_job = self.context.io.now();
            self.expedited.notify();
        }
        let blocks_rounds = |step: &Step| match step {
            Step::Markers | Step::Round => true,
            Step::Deletion => !schedule.is_swept,
            Step::Retention => false,
        };
        // Without the controller, no upload starts. That is no failure of the store.
        schedule.failures.keys().any(blocks_rounds) && self.remote.has_lease(id)
    }

    /// Describes the tiered partitions that this shard leads.
    pub async fn status(&self) -> Vec<TierStatus> {
        let (image, ids) = (self.context.image(), self.context.partitions.borrow().keys().copied().collect::<Vec<_>>());
        let describe = |id: PartitionId| {
            let (leadership, pointer) = (self.leadership(id)?, self.remote.pointer(id));
            let log = Some(leadership.log.borrow()).filter(|log| log.is_tiered())?;
            Some(TierStatus {
                topic: image.topics.get(&id.topic_id)?.name.clone(),
                partition: id.partition,
                log_start_offset: log.earliest_offset(),
                local_start_offset: log.log_start_offset(),
                remote_end_offset: pointer.end,
                local_only_records: (log.log_end_offset() - log.tiers().upload_start()).max(0) as u64,
                local_bytes: log.segments().iter().map(|it| it.size).sum::<u64>() + log.undrained_bytes() as u64,
                remote_bytes: pointer.bytes,
                lag_bytes: leadership.uploadable_bytes(),
                space_wait: log.tiers().expedited_end().map(|end| {
                    let obstacle = match () {
                        () if leadership.uploadable_bytes() > 0 => "their upload",
                        () if log.disk_usage().sealed_end() < end => "their segment to be sealed",
                        () if log.committed_end() < log.disk_usage().sealed_end() => "the other replicas",
                        () => "an open transaction to end",
                    };
                    format!("a replica is near --max-disk, and the records below offset {end} wait for {obstacle}")
                }),
                local_only_bytes: log.tiers().local_only_bytes(),
                is_retention_paused: pointer.is_retention_paused,
                is_frozen: pointer.is_frozen,
                stall_reason: match pointer.is_frozen {
                    true => Some(FROZEN.to_owned()),
                    false => self
                        .schedules
                        .borrow()
                        .get(&id)
                        .and_then(|it| Some(it.failures.values().next()?.reason.clone())),
                },
            })
        };
        YieldBudget::new(&self.context.io).map(ids, describe).await.into_iter().flatten().collect()
    }

    /// Gives the store client the broker's rate limits and this shard's share of the thread pools. Returns the number of
    /// jobs to run at a time.
    fn apply_limits(&self) -> usize {
        let shards = self.context.shards;
        let lane = |pool: &str, rate: Option<&str>| LaneLimits {
            concurrency: (self.setting(pool) as usize).div_ceil(shards),
            bytes_per_second: rate.map_or(f64::INFINITY, |rate| self.setting(rate) as f64),
        };
        let copy =
            lane("remote.log.manager.copier.thread.pool.size", Some("remote.log.manager.copy.max.bytes.per.second"));
        let fetch = lane("remote.log.reader.threads", Some("remote.log.manager.fetch.max.bytes.per.second"));
        // A Kafka thread handles one partition, for which up to four requests are in flight here.
        let per_partition = |lane: LaneLimits| LaneLimits { concurrency: 4 * lane.concurrency, ..lane };
        let expiration = lane("remote.log.manager.expiration.thread.pool.size", None);
        self.remote.client.set_limits([per_partition(copy), per_partition(fetch), expiration]);
        copy.concurrency
    }

    /// Returns `None` unless this broker leads the partition, and that has or had a remote tier.
    fn leadership(&self, id: PartitionId) -> Option<Leadership> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id)?;
        let is_relevant = partition.log.borrow().is_tiered() || self.remote.pointer(id).sequence > 0;
        partition.epoch_if_leader().filter(|_| is_relevant).map(|epoch| Leadership {
            context: self.context.clone(),
            store: self.store.clone(),
            remote: self.remote.clone(),
            fetcher: self.fetcher.clone(),
            pool: self.pool.clone(),
            id,
            epoch,
            log: partition.log.clone(),
            started: self.started,
        })
    }

    /// Does a partition's work that needs no store, and queues a job if there is more.
    fn check(&self, leadership: Leadership, interval: Duration, now_ms: Option<i64>) {
        let (Leadership { id, epoch, log, .. }, now) = (&leadership, self.context.io.now());
        let (pointer, is_tiered) = (self.remote.pointer(*id), log.borrow().is_tiered());
        if is_tiered {
            // Deleting a local segment also deletes the objects below it, whose records may have later timestamps.
            let expiry_ms = now_ms.filter(|_| leadership.have_timestamps_expired(now_ms));
            let mut state = log.borrow_mut();
            let start =
                retention::retention_start_offset(&mut state, expiry_ms).filter(|_| !pointer.is_retention_paused);
            if let Some(start) = start.filter(|start| *start > pointer.start) {
                self.remote.request(RemoteChange::Pointer(*id, *epoch, PointerChange::RaiseStart(start)));
            }
            if now_ms.is_some_and(|now_ms| state.request_roll_if_old(now_ms)) || state.needs_checkpoint() {
                self.store.dirty_logs.mark_dirty(log, &mut state);
            }
        }
        let mut schedules = self.schedules.borrow_mut();
        let (term, is_new) = ((*epoch, pointer.generation), !schedules.contains_key(id));
        let schedule = schedules.entry(*id).or_default();
        if schedule.is_busy {
            return;
        }
        if is_new || schedule.term != term {
            // Sweeps are spread over the day, except those that delete the objects of a tier that was switched off, and
            // those that may find that the cluster has been started on old copies of its disks.
            let is_emptied = pointer.sequence > 0 && pointer.manifest_bytes == 0;
            let is_starting = is_new && now.since(self.started) < STARTUP_PERIOD;
            let delay =
                if is_emptied || is_starting { 0 } else { self.context.io.random_u64() % SWEEP_INTERVAL.as_secs() };
            *schedule = Schedule {
                term,
                next_sweep: now + Duration::from_secs(delay),
                start: pointer.start,
                ..Schedule::default()
            };
        }
        if std::mem::replace(&mut schedule.start, pointer.start) < pointer.start {
            schedule.needs_commit |= pointer.has_records() && pointer.oldest.end > pointer.start;
        }
        let has_lost_markers = self.context.partitions.borrow().get(id).is_some_and(|it| it.has_lost_markers());
        if !std::mem::replace(&mut schedule.is_frozen, pointer.is_frozen) && pointer.is_frozen {
            tracing::error!(
                partition = %log.borrow().name,
                "the partition's remote tier is frozen, because the store may have commits that the metadata has lost. \
                 It rejects producers, and nothing is uploaded, evicted or deleted, until you run `corelog remote \
                 adopt`"
            );
        }
        let is_due = now >= schedule.next_job
            || !schedule.failures.contains_key(&Step::Round) && leadership.uploadable_bytes() >= URGENT_BYTES;
        let has_work = || {
            schedule.is_due(Step::Markers, now, || false)
                || schedule.is_due(Step::Deletion, now, || now >= schedule.next_sweep)
                || schedule.is_due(Step::Round, now, || is_tiered && schedule.needs_commit || leadership.needs_round())
                || schedule.is_due(Step::Retention, now, || is_tiered && leadership.is_retention_due(now_ms))
        };
        if has_lost_markers || is_due && !pointer.is_frozen && has_work() {
            (schedule.is_busy, schedule.next_job) = (true, now + interval);
            let mut queue = self.queues[usize::from(schedule.is_stalled())].jobs.borrow_mut();
            if has_lost_markers { queue.push_front(leadership) } else { queue.push_back(leadership) }
        }
    }

    /// Runs the jobs of the queue with the index `queue`, until it is empty.
    async fn work(self: Rc<Self>, queue: usize) {
        let queue = &self.queues[queue];
        let next_job = || queue.jobs.borrow_mut().pop_front().filter(|_| !self.context.is_shutting_down());
        while let Some(leadership) = next_job() {
            self.run_job(&leadership).await;
            self.update(leadership.id, |schedule| schedule.is_busy = false);
        }
        queue.workers.update(|count| count - 1);
    }

    fn update<T>(&self, id: PartitionId, change: impl FnOnce(&mut Schedule) -> T) -> T {
        change(self.schedules.borrow_mut().get_mut(&id).expect("a partition with a job has a schedule"))
    }

    /// Runs the steps that are due. Returns `None` if the job has ended early.
    async fn run_job(&self, leadership: &Leadership) -> Option<()> {
        let id = leadership.id;
        let io = &self.context.io;
        let is_due = |step, has_work: bool| self.update(id, |schedule| schedule.is_due(step, io.now(), || has_work));
        is_due(Step::Markers, true).then_some(())?;
        self.record(leadership, Step::Markers, self.restore_markers(leadership).await)?.then_some(())?;
        if self.remote.pointer(id).is_frozen || self.context.leads_in(id) != Some(leadership.epoch) {
            return None;
        }
        let now_ms = self.context.steady_clock.trusted_now_ms(io);
        if is_due(Step::Retention, true) {
            let has_work = leadership.log.borrow().is_tiered() && leadership.is_retention_due(now_ms);
            let result = if has_work { leadership.apply_retention(now_ms).await } else { Ok(()) };
            self.record(leadership, Step::Retention, result)?;
        }
        // The listing also reveals metadata that is older than the store, before a round could overwrite its history.
        if is_due(Step::Deletion, self.update(id, |schedule| !schedule.is_swept || io.now() >= schedule.next_sweep)) {
            self.record(leadership, Step::Deletion, self.sweep(leadership).await)?;
        }
        if self.update(id, |schedule| schedule.is_swept) && is_due(Step::Round, true) {
            let (dropped, result) = match self.run_round(leadership).await {
                Ok(dropped) => (dropped, Ok(())),
                Err(error) => (Vec::new(), Err(error)),
            };
            self.record(leadership, Step::Round, result)?;
            // A success here says nothing about the objects that earlier deletions have left.
            if let Err(error) = leadership.delete(dropped).await {
                self.record(leadership, Step::Deletion, Err(error))?;
            }
        }
        Some(())
    }

    /// Records the `result` of a step. Returns whether the step has succeeded, or `None` if the job is obsolete.
    fn record(&self, leadership: &Leadership, step: Step, result: Result<(), RoundError>) -> Option<bool> {
        let error = match result {
            Ok(()) => {
                self.update(leadership.id, |schedule| schedule.failures.remove(&step));
                return Some(true);
            }
            Err(RoundError::Obsolete) => return None,
            Err(error) => error,
        };
        let is_new = self.update(leadership.id, |schedule| {
            let failure = schedule.failures.entry(step).or_default();
            failure.backoff.extend(&self.context.io, Backoff::MAX_IN_BACKGROUND);
            std::mem::replace(&mut failure.reason, error.to_string()).is_empty()
        });
        // The client logs the requests that the store does not serve.
        if is_new && !matches!(&error, RoundError::Store(error) if !error.kind.is_object_lost()) {
            tracing::error!(
                partition = %leadership.log.borrow().name,
                "cannot update the partition's remote tier ({error}); its segments stay on the local disk. Will retry"
            );
        }
        Some(false)
    }

    async fn sweep(&self, leadership: &Leadership) -> Result<(), RoundError> {
        let on_current = |needs_commit| {
            self.remote.on_checked(leadership.id);
            self.update(leadership.id, |schedule| {
                schedule.is_swept = true;
                schedule.needs_commit = needs_commit;
            })
        };
        let result = leadership.sweep(on_current).await;
        self.remote.on_checked(leadership.id);
        result?;
        self.update(leadership.id, |schedule| schedule.next_sweep = self.context.io.now() + SWEEP_INTERVAL);
        Ok(())
    }

    /// Runs a round if one is needed, or continues the one that has failed. Returns the objects that the commit has
    /// dropped.
    async fn run_round(&self, leadership: &Leadership) -> Result<Vec<String>, RoundError> {
        let id = leadership.id;
        let needs_commit = self.update(id, |schedule| schedule.needs_commit) && leadership.log.borrow().is_tiered();
        let kept = self.update(id, |schedule| schedule.written.take()).filter(|written| written.is_current());
        if kept.is_none() && !needs_commit && !leadership.needs_round() {
            return Ok(Vec::new());
        }
        let round = async {
            let mut written = match kept {
                Some(written) => written,
                None => Box::new(leadership.write_round().await?),
            };
            match leadership.commit(&mut written).await {
                Ok(()) => Ok(written.dropped),
                Err(RoundError::Store(error)) if !error.kind.is_object_lost() => {
                    self.update(id, |schedule| schedule.written = Some(written));
                    Err(error.into())
                }
                Err(error) => Err(error),
            }
        };
        let result = round.await;
        self.update(id, |schedule| {
            if needs_commit || !result.as_ref().is_ok_and(|dropped| dropped.len() < MAX_DROPPED_NAMES) {
                schedule.next_sweep = self.context.io.now();
            }
            schedule.needs_commit &= result.is_err();
        });
        result
    }

    /// Appends the markers that the log has lost, as the manifest has them (TS17).
    async fn restore_markers(&self, leadership: &Leadership) -> Result<(), RoundError> {
        let id = leadership.id;
        if !self.context.partitions.borrow().get(&id).is_some_and(|it| it.has_lost_markers()) {
            return Ok(());
        }
        let pointer = self.remote.pointer(id);
        let manifest = match pointer.has_records() {
            true => self.remote.catalog.manifest(id, &pointer).await?,
            false => Rc::default(),
        };
        let with_partition = |action: &dyn Fn(&mut Partition)| {
            let mut partitions = self.context.partitions.borrow_mut();
            let partition = partitions.get_mut(&id).filter(|it| it.epoch_if_leader() == Some(leadership.epoch));
            let is_applied = leadership.log.borrow().remote().end == pointer.end && !self.context.is_shutting_down();
            let partition = partition.filter(|_| is_applied).ok_or(RoundError::Obsolete)?;
            action(partition);
            self.replicas.get().records_appended(partition);
            Ok::<(), RoundError>(())
        };
        with_partition(&|_| ())?;
        let markers = lost_markers(&leadership.log.borrow(), &manifest.crossing, self.context.io.wall_clock_ms());
        for marker in markers {
            self.context.journal.wait_for_capacity(marker.len()).await;
            with_partition(&|partition| partition.append_internal(&self.context.journal, &marker))?;
        }
        with_partition(&|partition| partition.on_markers_restored())
    }
}
