//! Turns the metrics of a broker's cores into the reports from which the controller finds slow brokers.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use engine_control::controller::slow_brokers::report::HealthReport;
use engine_runtime::io::{Instant, Io};
use engine_runtime::stats::CoreStats;

/// The metrics of the shards that have started.
#[derive(Default)]
pub(super) struct ShardStats(Mutex<Vec<Arc<CoreStats>>>);

impl ShardStats {
    pub(super) fn add(&self, stats: &Arc<CoreStats>) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push(stats.clone());
    }
}

/// The sums of the counters over all cores.
#[derive(Default)]
struct Totals {
    at: Instant,
    paused_ns: u64,
    overdue_ns: u64,
    writes: u64,
    write_ns: u64,
    write_squares: u64,
    written_bytes: u64,
    sent_bytes: u64,
    received_bytes: u64,
    own_wait_ns: u64,
    wait_ns: BTreeMap<i32, u64>,
    isolated_checks: u64,
}

impl Totals {
    fn read(io: &Io, shards: &ShardStats) -> Totals {
        let mut totals =
            Totals { at: io.now(), paused_ns: io.stats().replication.paused_ns.get(), ..Totals::default() };
        for shard in shards.0.lock().unwrap_or_else(PoisonError::into_inner).iter() {
            totals.own_wait_ns += shard.replication.own_wait_ns.get();
            totals.isolated_checks += shard.replication.isolated_checks.get();
            for disk in shard.dirs.disks().values() {
                totals.overdue_ns += disk.overdue_ns.get();
                totals.writes += disk.durable_writes.get();
                totals.write_ns = totals.write_ns.wrapping_add(disk.durable_ns.get());
                totals.write_squares = totals.write_squares.wrapping_add(disk.durable_squares.get());
                totals.written_bytes += disk.written_bytes.get();
            }
            for (id, peer) in shard.replication.peers() {
                totals.sent_bytes += peer.sent_bytes.get();
                totals.received_bytes += peer.received_bytes.get();
                *totals.wait_ns.entry(id).or_default() += peer.wait_ns.get();
            }
        }
        totals
    }

    fn since(&self, before: &Totals) -> HealthReport {
        let wait = |(id, ns): (&i32, &u64)| (*id, Duration::from_nanos(ns - before.wait_ns.get(id).unwrap_or(&0)));
        HealthReport {
            interval: self.at.since(before.at),
            paused: Duration::from_nanos(self.paused_ns - before.paused_ns),
            overdue: Duration::from_nanos(self.overdue_ns - before.overdue_ns),
            writes: self.writes - before.writes,
            write_time: Duration::from_nanos(self.write_ns.wrapping_sub(before.write_ns)),
            write_squares: self.write_squares.wrapping_sub(before.write_squares),
            written_bytes: self.written_bytes - before.written_bytes,
            sent_bytes: self.sent_bytes - before.sent_bytes,
            received_bytes: self.received_bytes - before.received_bytes,
            own_wait: Duration::from_nanos(self.own_wait_ns - before.own_wait_ns),
            waits: HealthReport::longest_waits(self.wait_ns.iter().map(wait).collect()),
            probe_delays: BTreeMap::new(),
            has_isolated_leaders: self.isolated_checks > before.isolated_checks,
        }
    }
}

/// Returns a function that reports on the time since its previous call. `io` is that of the metadata core.
pub(super) fn reporter(io: Io, shards: Arc<ShardStats>) -> impl FnMut() -> HealthReport {
    let mut totals = Totals::read(&io, &shards);
    move || {
        let before = std::mem::replace(&mut totals, Totals::read(&io, &shards));
        totals.since(&before)
    }
}
