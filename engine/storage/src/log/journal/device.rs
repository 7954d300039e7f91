//! The state that all shards of a node share about one device.
//!
//! A shard measures its *durable writes*, for which producers wait, and publishes their sums every few milliseconds.
//! `estimate` turns them into the one estimate of the device's speed. Two state machines without I/O build on it:
//! `bypass` decides whether batches may bypass the journal, and `window` how much background work the device can take.
//! `scheduler` divides that window, and `background` performs the operations. `unflushed` limits the queue that relaxed
//! partitions may build.

mod background;
mod bypass;
pub mod estimate;
pub(crate) mod recent;
mod scheduler;
mod unflushed;
mod window;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::atomic::{AtomicIsize, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Duration;

pub(crate) use background::BackgroundWrite;
use bypass::{BypassControl, Totals};
use engine_runtime::io::Instant;
use engine_runtime::io::local::{Sender, oneshot};
use engine_runtime::stats::DiskStats;
use engine_runtime::stats::health::NEGLIGIBLE_DELAY;
use estimate::{Estimate, Estimator, Observations, Unloaded};
use scheduler::Scheduler;
use unflushed::{BudgetControl, LocalBudget};
use window::Samples;

/// The usual interval at which a shard publishes its writes, which takes a lock.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
/// How long a shard relies on the last decision about the bypass that it has seen.
const DECISION_LIFETIME: Duration = Duration::from_secs(1);

/// Maximum number of small direct writes that a shard has in flight on a device. The other logs collect more batches
/// meanwhile. Without a limit, they would all write at once, each with a fraction of its backlog.
/// Benchmark: `keyed`, which has 258 instead of 283 MB/s without the limit. The simulation does not show that.
const MAX_SMALL_WRITES: usize = 8;

/// The kinds of durable writes. They differ in their unloaded time, because a segment write also flushes metadata.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DurableWrite {
    Journal,
    Segment,
}

#[derive(Default)]
struct SharedState {
    unloaded: Estimator,
    bypass: BypassControl,
    scheduler: Scheduler,
    budget: BudgetControl,
}

#[derive(Default)]
struct SharedDevice {
    state: Mutex<SharedState>,
    /// [`Scheduler::idle_since`], which every durable write reads.
    idle_since: AtomicU64,
    /// The time up to which overdue writes have been counted.
    overdue_until: AtomicU64,
    /// The unflushed bytes of relaxed partitions that the shards have published.
    unflushed_bytes: AtomicIsize,
}

/// The devices of a node, by filesystem id.
#[derive(Default)]
pub struct NodeDevices(Mutex<BTreeMap<u64, Arc<SharedDevice>>>);

impl NodeDevices {
    /// Returns one shard's handle to the device of `filesystem`. The bypass begins at `min_load_percent` of the usual
    /// thresholds; with 0, it is always allowed. The shard's operations are counted in `stats`.
    pub fn open(&self, filesystem: u64, min_load_percent: u32, stats: Arc<DiskStats>) -> Device {
        let shared = self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(filesystem).or_default().clone();
        Device(Rc::new(LocalState { shared, min_load_percent, stats, ..LocalState::default() }))
    }
}

/// The union of the recent periods in which a write was in flight, as disjoint periods, oldest first.
#[derive(Default)]
struct BusyPeriods(VecDeque<(Instant, Instant)>);

impl BusyPeriods {
    /// Bounds the memory. A write that outlasts this many separate periods counts the earlier ones twice.
    const MAX_PERIODS: usize = 16;

    /// Adds a write that ended after all earlier ones, and returns the time by which the union has grown.
    fn add(&mut self, mut began: Instant, ended: Instant) -> Duration {
        let mut counted = Duration::ZERO;
        while let Some(&(from, to)) = self.0.back().filter(|(_, to)| *to >= began) {
            counted += to.since(from);
            began = began.min(from);
            self.0.pop_back();
        }
        if self.0.len() == Self::MAX_PERIODS {
            self.0.pop_front();
        }
        self.0.push_back((began, ended));
        ended.since(began).saturating_sub(counted)
    }
}

#[derive(Default)]
struct LocalState {
    shared: Arc<SharedDevice>,
    min_load_percent: u32,
    stats: Arc<DiskStats>,
    /// The periods in which a durable write was in flight.
    busy_periods: RefCell<BusyPeriods>,
    /// Indexed by [`DurableWrite`].
    estimates: RefCell<[Estimate; 2]>,
    unpublished: RefCell<(Totals, Samples, Observations)>,
    published_at: Cell<Instant>,
    /// True if no background work has overlapped the last durable write.
    was_undisturbed: Cell<bool>,
    /// The slowdown above which a durable write counts as slow, as of `published_at`.
    max_slowdown: Cell<f64>,
    allows_bypass_until: Cell<Instant>,
    admits_small_backlogs: Cell<bool>,
    budget: LocalBudget,
    /// The number of [`SmallWritePermit`]s.
    small_writes: Cell<usize>,
    /// The writers that wait for such a permit, oldest first.
    waiting_writers: RefCell<VecDeque<Sender<SmallWritePermit>>>,
}

/// Allows one small direct write. When dropped, it passes to the writer that has waited longest.
pub(crate) struct SmallWritePermit(Device);

impl Drop for SmallWritePermit {
    fn drop(&mut self) {
        let next = self.0.0.waiting_writers.borrow_mut().pop_front();
        match next {
            Some(next) => next.send(SmallWritePermit(self.0.clone())),
            None => self.0.0.small_writes.update(|writes| writes - 1),
        }
    }
}

/// One shard's handle to a device. Clones refer to the same handle. The default is a device that no other shard uses.
#[derive(Clone, Default)]
pub struct Device(Rc<LocalState>);

impl Device {
    fn lock(&self) -> MutexGuard<'_, SharedState> {
        self.0.shared.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Changes the shared state, and then wakes the operations that may start, on whichever shard they wait.
    fn update<T>(&self, now: Instant, change: impl FnOnce(&mut SharedState) -> T) -> T {
        let mut state = self.lock();
        let result = change(&mut state);
        let started = state.scheduler.dispatch(now);
        self.0.shared.idle_since.store(state.scheduler.idle_since().0, Ordering::Relaxed);
        drop(state);
        started.into_iter().for_each(Waker::wake);
        result
    }

    /// Stores the size of the scheduler's window in this shard's metrics.
    pub(crate) fn publish_stats(&self, now: Instant) {
        self.0.stats.window_bytes.set(self.lock().scheduler.window.bytes(now) as i64);
    }

    /// Returns true if busy logs may bypass the journals on this device.
    pub(crate) fn allows_bypass(&self, now: Instant) -> bool {
        self.0.min_load_percent == 0 || now < self.0.allows_bypass_until.get()
    }

    /// Returns true if logs with little data waiting may bypass the journals too.
    pub(crate) fn admits_small_backlogs(&self) -> bool {
        self.0.admits_small_backlogs.get()
    }

    /// Returns this shard's estimate of the writes of `kind`.
    pub(crate) fn estimate(&self, kind: DurableWrite) -> Estimate {
        self.0.estimates.borrow()[kind as usize]
    }

    /// Returns true if batches can leave the journal on `journal` for this device without waiting for a slower disk.
    /// Test: `a_busy_journal_disk_sends_no_batches_to_a_slower_or_unknown_disk`.
    pub(crate) fn can_relieve(&self, journal: &Device) -> bool {
        let own_time = self.estimate(DurableWrite::Segment).write_time;
        let times = own_time.zip(journal.estimate(DurableWrite::Journal).write_time);
        let is_same = Arc::ptr_eq(&self.0.shared, &journal.0.shared);
        is_same || self.0.min_load_percent == 0 || times.is_some_and(|(own, other)| own <= other)
    }

    /// Records an append of `bytes` on this shard, whose journal is on this device.
    pub(crate) fn on_append(&self, bytes: usize) {
        self.0.unpublished.borrow_mut().0.appended_bytes += bytes as u64;
    }

    /// Records that an append of this shard has to wait until drains have freed memory.
    pub(crate) fn on_append_held(&self) {
        self.0.unpublished.borrow_mut().0.held_appends += 1;
    }

    /// Records that `bytes` have bypassed this shard's journal, which is on this device.
    pub(crate) fn on_bypassed(&self, bytes: usize) {
        self.0.unpublished.borrow_mut().0.bypassed_bytes += bytes as u64;
    }

    /// Records a write of `bytes` that no producer has waited for. It predicts the time of a direct write to a segment.
    fn on_background_write(&self, began: Instant, ended: Instant, bytes: usize) {
        self.0.estimates.borrow_mut()[DurableWrite::Segment as usize].add(began, ended);
        self.0.stats.written_bytes.add(bytes as u64);
        self.lock().bypass.on_background_write(bytes);
    }

    /// Records a durable write of `bytes` that was in flight from `began` to `ended`.
    pub(crate) fn on_durable_write(&self, kind: DurableWrite, began: Instant, ended: Instant, bytes: usize) {
        let duration = ended.since(began).max(Duration::from_nanos(1));
        let seconds = duration.as_secs_f64();
        let measured = Unloaded { per_write: seconds, per_byte: seconds / bytes as f64 };
        let unloaded_seconds = {
            let estimate = &mut self.0.estimates.borrow_mut()[kind as usize];
            estimate.add(began, ended);
            estimate.unloaded = estimate.unloaded.min(measured);
            estimate.unloaded.seconds(bytes)
        };
        let slowdown = seconds / unloaded_seconds;

        let stats = &self.0.stats;
        stats.written_bytes.add(bytes as u64);
        if matches!(kind, DurableWrite::Journal) {
            stats.journal_bytes.add(bytes as u64);
        }
        stats.durable_writes.add(1);
        stats.durable_bytes.add(bytes as u64);
        stats.durable_ns.add(duration.as_nanos() as u64);
        stats.durable_squares.add(duration.as_micros().pow(2) as u64);
        if duration > NEGLIGIBLE_DELAY {
            let counted_until = Instant(self.0.shared.overdue_until.fetch_max(ended.0, Ordering::Relaxed));
            stats.overdue_ns.add(ended.since(counted_until.max(began + NEGLIGIBLE_DELAY)).as_nanos() as u64);
        }
        stats.unloaded_ns.add((unloaded_seconds * 1e9) as u64);
        stats.busy_ns.add(self.0.busy_periods.borrow_mut().add(began, ended).as_nanos() as u64);

        let is_undisturbed = self.0.shared.idle_since.load(Ordering::Relaxed) <= began.0;
        let (totals, samples, observations) = &mut *self.0.unpublished.borrow_mut();
        totals.add_durable_write(bytes, seconds, unloaded_seconds);
        samples.add(slowdown, is_undisturbed, self.0.max_slowdown.get());
        samples.bytes_in_flight += scheduler::average_in_flight(bytes, duration);
        observations.add(kind, measured, slowdown, is_undisturbed);
        // A probe of the window waits for the first undisturbed write.
        // Test: `compaction_gives_way_to_producers_unless_it_would_fall_behind_them`.
        let ends_probe = !self.0.was_undisturbed.replace(is_undisturbed) && is_undisturbed;
        if ends_probe || ended.since(self.0.published_at.get()) >= PUBLISH_INTERVAL {
            self.publish(ended, std::mem::take(totals), std::mem::take(samples), std::mem::take(observations));
        }
    }

    fn publish(&self, now: Instant, totals: Totals, samples: Samples, observations: Observations) {
        self.0.published_at.set(now);
        self.update(now, |shared| {
            let unloaded = shared.unloaded.update(now, observations);
            for (estimate, unloaded) in self.0.estimates.borrow_mut().iter_mut().zip(unloaded) {
                estimate.unloaded = unloaded;
            }
            if let Ok(trip) = Duration::try_from_secs_f64(unloaded[DurableWrite::Journal as usize].per_write) {
                shared.scheduler.window.trip = trip;
                shared.bypass.trip = Some(trip);
            }
            let trip = shared.scheduler.window.trip;
            shared.scheduler.on_durable_writes(now, samples);
            self.0.budget.bytes.set(shared.budget.update(now, totals.appended_bytes, trip));
            self.0.max_slowdown.set(shared.scheduler.window.max_slowdown());
            shared.bypass.add(totals);
            let is_allowed = shared.bypass.decide(now, f64::from(self.0.min_load_percent) / 100.0);
            self.0.allows_bypass_until.set(if is_allowed { now + DECISION_LIFETIME } else { now });
            self.0.admits_small_backlogs.set(shared.bypass.admits_small_backlogs());
        });
    }

    /// Waits until this shard may start another small direct write.
    pub(crate) async fn admit_small_write(&self) -> SmallWritePermit {
        if self.0.small_writes.get() < MAX_SMALL_WRITES {
            self.0.small_writes.update(|writes| writes + 1);
            return SmallWritePermit(self.clone());
        }
        let (sender, receiver) = oneshot();
        self.0.waiting_writers.borrow_mut().push_back(sender);
        receiver.await.expect("every waiting writer gets a permit")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_writes_count_once_as_busy_time() {
        let mut periods = BusyPeriods::default();
        let writes = [(0, 10), (5, 12), (20, 22), (24, 26), (18, 30), (30, 31)];
        assert_eq!(
            writes.map(|(began, ended)| periods.add(Instant(began), Instant(ended)).as_nanos()),
            [10, 2, 2, 2, 8, 1]
        );
    }

    #[test]
    fn the_unloaded_time_of_a_small_write_is_one_trip() {
        const SECOND: u64 = 1_000_000_000;
        let device = Device::default();
        device.on_durable_write(DurableWrite::Journal, Instant(0), Instant(SECOND), 4_096);
        device.on_durable_write(DurableWrite::Journal, Instant(SECOND), Instant(4 * SECOND), 4_096);
        assert_eq!(device.0.stats.unloaded_ns.get(), 2 * SECOND);
    }

    /// Records a write that takes `millis` every `interval_millis`, during `seconds`.
    fn write_steadily(device: &Device, seconds: std::ops::Range<u64>, millis: u64, interval_millis: usize) {
        for began in (1_000 * seconds.start..1_000 * seconds.end).step_by(interval_millis) {
            let began = Instant::default() + Duration::from_millis(began);
            device.on_durable_write(DurableWrite::Journal, began, began + Duration::from_millis(millis), 4_096);
        }
    }

    /// Returns true if `device` would be congested if its journal writes took `millis`.
    fn is_congested_at(device: &Device, millis: u64) -> bool {
        let write_time = Some(Duration::from_millis(millis));
        Estimate { write_time, ..device.estimate(DurableWrite::Journal) }.is_congested()
    }

    #[test]
    fn every_shard_learns_that_a_disk_has_become_slower_and_that_it_has_recovered() {
        let devices = NodeDevices::default();
        let [first, second] = [0, 0].map(|filesystem| devices.open(filesystem, 100, Arc::default()));
        let is_congested = || [&first, &second].map(|device| is_congested_at(device, 5));
        write_steadily(&first, 0..1, 1, 50);
        write_steadily(&second, 1..2, 1, 50);
        write_steadily(&first, 2..9, 5, 50);
        assert_eq!(is_congested(), [true, true], "a short slow phase changes nothing");
        write_steadily(&first, 9..25, 5, 50);
        write_steadily(&second, 25..26, 5, 50);
        assert_eq!(is_congested(), [false, false]);
        write_steadily(&first, 26..27, 1, 50);
        write_steadily(&second, 27..28, 5, 50);
        assert_eq!(is_congested(), [true, true]);
    }

    #[test]
    fn a_lasting_queue_does_not_raise_the_unloaded_time() {
        let device = Device::default();
        write_steadily(&device, 0..1, 1, 50);
        write_steadily(&device, 1..120, 5, 5);
        assert!(is_congested_at(&device, 5));
    }

    #[test]
    fn a_busy_journal_disk_sends_no_batches_to_a_slower_or_unknown_disk() {
        let devices = NodeDevices::default();
        let [journal, fast, slow, unknown] =
            [0, 1, 2, 3].map(|filesystem| devices.open(filesystem, 100, Arc::default()));
        write_steadily(&journal, 0..1, 3, 50);
        for (device, millis) in [(&fast, 1), (&slow, 8)] {
            device.on_background_write(Instant(0), Instant(0) + Duration::from_millis(millis), 1 << 20);
        }
        assert_eq!([&journal, &fast, &slow, &unknown].map(|it| it.can_relieve(&journal)), [true, true, false, false]);
    }
}
