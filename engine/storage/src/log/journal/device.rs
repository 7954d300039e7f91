//! Measures the writes that all shards of a node make to one device, and paces the background writes among them.
//!
//! **Shortage.** The *unloaded time* of a durable write is estimated from the fastest writes of its kind so far. Over a
//! window of 100 ms, the *slowdown* is the total time of the writes divided by their total unloaded time. A device with
//! spare bandwidth has a slowdown near 1, however slow it is and however many writes it serves in parallel. The device is
//! *congested* if the slowdown is 3 or more, with at least one write in flight on average. Two
//! congested windows in a row begin a shortage, in which busy logs bypass the journal.
//!
//! The bypass may end the congestion. The shortage therefore lasts while writing every batch twice would need most of the
//! bandwidth that the device has shown during the shortage. After a minute without congestion it ends
//! regardless, because the congestion may have had another cause.
//!
//! **Pacing.** While producers wait for the device, background writes are small, and each is followed by a pause of three
//! times its duration, whichever shard makes the next one. As a writer's *urgency* rises from 0 to 1, its pauses shrink and
//! then its writes grow.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine_runtime::io::buffer::round_down;
use engine_runtime::io::local::{Sender, oneshot};
use engine_runtime::io::{Instant, Io};
use engine_runtime::limits::SEGMENT_WRITE_BYTES;
use engine_runtime::stats::DiskStats;

/// The minimum period over which the writes to a device are summed.
const WINDOW: Duration = Duration::from_millis(100);
/// The minimum interval at which a shard adds its writes to the device's window, which takes a lock.
const PUBLISH_INTERVAL: Duration = Duration::from_millis(20);
/// The slowdown from which a device is congested. A device that shares its time evenly reaches it at two thirds of its
/// bandwidth.
const CONGESTED_SLOWDOWN: f64 = 3.0;
/// How long a shortage lasts after the last window that confirmed it.
const SHORTAGE_TIME: Duration = Duration::from_secs(1);
/// The longest that a shortage lasts without congestion.
const PROBE_INTERVAL: Duration = Duration::from_secs(60);
/// The size of a background write that is not urgent. A journal write may have to wait for one such write.
const MIN_BACKGROUND_WRITE_BYTES: usize = 128 << 10;
/// The time from one background write to the next, in multiples of its duration, if the next one is not urgent.
const BACKGROUND_PERIOD: f64 = 4.0;
/// The longest that a background writer sleeps before it checks its urgency again.
const MAX_PAUSE: Duration = Duration::from_millis(10);

/// Maximum number of small direct writes that a shard has in flight on a device. The other logs collect more batches
/// meanwhile. Without a limit, they would all write at once, each with a fraction of its backlog.
const MAX_SMALL_WRITES: usize = 8;

/// The kinds of durable writes. They differ in their unloaded time, because a segment write also flushes metadata.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DurableWrite {
    Journal,
    Segment,
}

/// The lowest time of any write of one kind, and the lowest time per byte, in seconds.
#[derive(Debug, Clone, Copy)]
struct Unloaded {
    per_write: f64,
    per_byte: f64,
}

impl Default for Unloaded {
    fn default() -> Unloaded {
        Unloaded { per_write: f64::INFINITY, per_byte: f64::INFINITY }
    }
}

impl Unloaded {
    fn min(self, other: Unloaded) -> Unloaded {
        Unloaded { per_write: self.per_write.min(other.per_write), per_byte: self.per_byte.min(other.per_byte) }
    }
}

/// Sums over the writes that completed in some period.
#[derive(Debug, Default)]
struct Totals {
    /// Bytes of all writes, including those in the background.
    written: u64,
    /// Bytes that bypassed the journals on this device.
    bypassed: u64,
    /// The durations of the durable writes, in seconds.
    busy: f64,
    /// The unloaded times of the same writes, in seconds.
    unloaded: f64,
}

/// The state of one device, which the shards share.
#[derive(Debug, Default)]
struct SharedState {
    unloaded: [Unloaded; 2],
    window_start: Instant,
    window: Totals,
    /// True if the previous window was congested.
    was_congested: bool,
    congested_at: Instant,
    short_until: Instant,
    /// The highest write rate of the current shortage, in bytes per second.
    bandwidth: f64,
    /// Producers count as waiting for the device until this time.
    foreground_until: Instant,
    /// The start and the size in bytes of the latest background write.
    background: (Instant, usize),
}

impl SharedState {
    fn close_window(&mut self, now: Instant, min_load_percent: u32) {
        let seconds = now.since(std::mem::replace(&mut self.window_start, now)).as_secs_f64();
        let Totals { written, bypassed, busy, unloaded } = std::mem::take(&mut self.window);
        let slowdown = if unloaded > 0.0 { busy / unloaded } else { 0.0 };
        let load = (busy / seconds).min(slowdown / CONGESTED_SLOWDOWN);
        let is_congested = 100.0 * load >= f64::from(min_load_percent);
        let rate = written as f64 / seconds;
        if std::mem::replace(&mut self.was_congested, is_congested) && is_congested {
            self.congested_at = now;
            if now >= self.short_until {
                self.bandwidth = rate;
                self.short_until = now + SHORTAGE_TIME;
            }
        }
        if now < self.short_until {
            // An average, because completions come in bursts.
            self.bandwidth += (rate - self.bandwidth).max(0.0) / 8.0;
            let needed = (written + bypassed) as f64 / seconds;
            if needed >= 0.75 * self.bandwidth && now.since(self.congested_at) < PROBE_INTERVAL {
                self.short_until = now + SHORTAGE_TIME;
            }
        }
    }
}

/// The devices of a node, by filesystem id.
#[derive(Default)]
pub struct NodeDevices(Mutex<BTreeMap<u64, Arc<Mutex<SharedState>>>>);

impl NodeDevices {
    /// Returns one shard's handle to the device of `filesystem`. The device counts as congested from `min_load_percent`
    /// of the usual threshold; with 0, its bandwidth is always short. The shard's writes are counted in `stats`.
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
    shared: Arc<Mutex<SharedState>>,
    min_load_percent: u32,
    stats: Arc<DiskStats>,
    /// The periods in which a durable write was in flight.
    busy_periods: RefCell<BusyPeriods>,
    unloaded: Cell<[Unloaded; 2]>,
    unpublished: RefCell<Totals>,
    published_at: Cell<Instant>,
    short_until: Cell<Instant>,
    /// A moving average of the duration of this shard's background writes, in seconds per byte.
    background_per_byte: Cell<f64>,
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
    fn shared(&self) -> MutexGuard<'_, SharedState> {
        self.0.shared.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if the device has too little bandwidth to write every batch twice.
    pub(crate) fn is_short_of_bandwidth(&self, now: Instant) -> bool {
        self.0.min_load_percent == 0 || now < self.0.short_until.get()
    }

    /// Records a durable write of `bytes` that was in flight from `began` to `ended`.
    pub(crate) fn on_durable_write(&self, kind: DurableWrite, began: Instant, ended: Instant, bytes: usize) {
        let seconds = ended.since(began).as_secs_f64();
        let mut unloaded = self.0.unloaded.get();
        let own = &mut unloaded[kind as usize];
        *own = own.min(Unloaded { per_write: seconds, per_byte: seconds / bytes as f64 });
        let mut totals = self.0.unpublished.borrow_mut();
        totals.written += bytes as u64;
        totals.busy += seconds;
        let unloaded_seconds = own.per_write + own.per_byte * bytes as f64;
        totals.unloaded += unloaded_seconds;
        let stats = &self.0.stats;
        stats.written_bytes.add(bytes as u64);
        stats.durable_writes.add(1);
        stats.durable_bytes.add(bytes as u64);
        stats.durable_ns.add(ended.since(began).as_nanos() as u64);
        stats.unloaded_ns.add((unloaded_seconds * 1e9) as u64);
        stats.busy_ns.add(self.0.busy_periods.borrow_mut().add(began, ended).as_nanos() as u64);
        if ended.since(self.0.published_at.get()) >= PUBLISH_INTERVAL {
            let mut shared = self.shared();
            unloaded = [0, 1].map(|kind| unloaded[kind].min(shared.unloaded[kind]));
            shared.unloaded = unloaded;
            let own = std::mem::take(&mut *totals);
            shared.window.written += own.written;
            shared.window.bypassed += own.bypassed;
            shared.window.busy += own.busy;
            shared.window.unloaded += own.unloaded;
            shared.foreground_until = ended + WINDOW;
            if ended.since(shared.window_start) >= WINDOW {
                shared.close_window(ended, self.0.min_load_percent);
            }
            self.0.short_until.set(shared.short_until);
            self.0.published_at.set(ended);
        }
        self.0.unloaded.set(unloaded);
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

    /// Records that `bytes` have bypassed this shard's journal, which is on this device.
    pub(crate) fn on_bypassed(&self, bytes: usize) {
        self.0.unpublished.borrow_mut().bypassed += bytes as u64;
    }

    /// Records a background write of `bytes` that took `duration`.
    pub(crate) fn on_background_write(&self, duration: Duration, bytes: usize) {
        // The time of a small write is mostly latency.
        let per_byte = duration.as_secs_f64() / bytes.max(MIN_BACKGROUND_WRITE_BYTES) as f64;
        self.0.background_per_byte.update(|average| (7.0 * average + per_byte) / 8.0);
        self.shared().window.written += bytes as u64;
        self.0.stats.written_bytes.add(bytes as u64);
    }

    /// Waits until the device's budget allows a background write, and returns the most bytes that it may have: a multiple
    /// of the block size, up to [`SEGMENT_WRITE_BYTES`]. With an `urgency` of 1 or more, it never waits.
    pub(crate) async fn pace(&self, io: &Io, urgency: &dyn Fn() -> f64) -> usize {
        loop {
            match self.try_start_background_write(io.now(), urgency()) {
                Ok(bytes) => return bytes,
                Err(pause) => io.sleep(pause.min(MAX_PAUSE)).await,
            }
        }
    }

    fn try_start_background_write(&self, now: Instant, urgency: f64) -> Result<usize, Duration> {
        let mut shared = self.shared();
        let urgency = if now < shared.foreground_until { urgency.clamp(0.0, 1.0) } else { 1.0 };
        let (started_at, bytes) = shared.background;
        let period = self.0.background_per_byte.get() * bytes as f64 * BACKGROUND_PERIOD * (1.0 - urgency);
        let pause = Duration::from_secs_f64(period).saturating_sub(now.since(started_at));
        if !pause.is_zero() {
            return Err(pause);
        }
        let extra = (SEGMENT_WRITE_BYTES - MIN_BACKGROUND_WRITE_BYTES) as f64 * urgency * urgency * urgency;
        shared.background = (now, round_down(MIN_BACKGROUND_WRITE_BYTES + extra as usize));
        Ok(shared.background.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const BYTES: usize = 1 << 20;

    /// Two shards that write to one device.
    struct Shards {
        handles: [Device; 2],
        now: Instant,
    }

    impl Shards {
        fn new() -> Shards {
            let devices = NodeDevices::default();
            Shards {
                handles: [(); 2].map(|()| devices.open(1, 100, Arc::default())),
                now: Instant::default() + 1000 * MS,
            }
        }

        /// Completes one write every `interval` for `time`, each after `latency`. Returns true if bandwidth is short.
        fn run(&mut self, kind: DurableWrite, time: Duration, interval: Duration, latency: Duration) -> bool {
            for number in 0..(time.as_micros() / interval.as_micros()) as usize {
                self.now = self.now + interval;
                let device = &self.handles[number % 2];
                if matches!(kind, DurableWrite::Segment) {
                    device.on_bypassed(BYTES);
                }
                device.on_durable_write(kind, Instant(self.now.0 - latency.as_nanos() as u64), self.now, BYTES);
            }
            self.handles[0].is_short_of_bandwidth(self.now)
        }
    }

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
    fn parallel_writes_are_no_shortage_until_their_latency_rises() {
        let mut shards = Shards::new();
        assert!(!shards.run(DurableWrite::Journal, 2000 * MS, MS / 4, 4 * MS), "16 writes are in flight");
        assert!(!shards.run(DurableWrite::Journal, 2000 * MS, 200 * MS, 50 * MS), "the device is mostly idle");
        assert!(shards.run(DurableWrite::Journal, 500 * MS, MS / 4, 50 * MS));
    }

    #[test]
    fn shortage_lasts_while_writing_twice_would_need_the_bandwidth() {
        let short = || {
            let mut shards = Shards::new();
            shards.run(DurableWrite::Journal, 500 * MS, 10 * MS, MS);
            assert!(shards.run(DurableWrite::Journal, 1000 * MS, MS, 20 * MS));
            shards
        };
        assert!(!short().run(DurableWrite::Segment, 1500 * MS, 5 * MS, 20 * MS), "slow direct writes are no load");
        let mut shards = short();
        assert!(shards.run(DurableWrite::Segment, PROBE_INTERVAL / 2, 2 * MS, 2 * MS));
        assert!(!shards.run(DurableWrite::Segment, PROBE_INTERVAL, 2 * MS, 2 * MS), "the journal is tried again");
    }

    #[test]
    fn shards_share_one_budget_for_background_writes() {
        let mut shards = Shards::new();
        shards.run(DurableWrite::Journal, 100 * MS, MS, MS);
        let [first, second] = &shards.handles;
        (0..100).for_each(|_| second.on_background_write(MS, MIN_BACKGROUND_WRITE_BYTES));
        assert_eq!(first.try_start_background_write(shards.now, 0.0), Ok(MIN_BACKGROUND_WRITE_BYTES));
        assert!(second.try_start_background_write(shards.now + 3 * MS, 0.0).is_err());
        assert_eq!(second.try_start_background_write(shards.now + 4 * MS, 0.0), Ok(MIN_BACKGROUND_WRITE_BYTES));
        assert_eq!(second.try_start_background_write(shards.now + 4 * MS, 1.0), Ok(SEGMENT_WRITE_BYTES));
        let idle = shards.now + 2 * WINDOW;
        assert!([(); 2].map(|()| second.try_start_background_write(idle, 0.0)) == [Ok(SEGMENT_WRITE_BYTES); 2]);
    }
}
