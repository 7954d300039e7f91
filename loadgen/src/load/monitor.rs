//! Takes a run through its phases, and decides whether it passed.
//!
//! The phases are: connect, generate load, wait for the last acknowledgements, let the consumers catch up, and stop.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use engine_client::Client;
use engine_runtime::io::{Class, Instant, Io};
use serde_json::Value;
use units::{percent, whole};

use super::backpressure::Regulator;
use super::observer::Observer;
use super::overload::Backlog;
use super::producer::MIN_STALL;
use super::sampler::Sampler;
use super::shared::Shared;
use super::{Plan, THREAD_NAME, lock};
use crate::brokers::contention::OwnLoad;
use crate::failure::{Cause, Failure};
use crate::host::{self, Activity};
use crate::report::progress::Progress;
use crate::result::{CatchUp, ClusterLoad, Cpu, LinkLoad, Measurements, per};

/// The time from the last client being ready to the start. It lets every thread learn the start time in advance.
const START_DELAY: Duration = Duration::from_millis(30);
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// A client that waits for a leader says so more often than this.
const FAILOVER_REPORT_AGE: Duration = Duration::from_millis(250);
/// How long the clients get to finish after a signal or a fatal error, and to leave their groups.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);
/// Load threads that are busy for this share of the time are the bottleneck.
const SATURATED_SHARE: f64 = 0.85;
/// Consumers that hold the producers back for this share of the time are the limit.
const HELD_SHARE: f64 = 0.1;

/// The side that fell behind the offered rate.
enum Overload {
    Producers { lag_ms: f64 },
    Consumers { lag_ms: f64 },
}

pub(super) struct Monitor<'a> {
    io: &'a Io,
    shared: &'a Shared,
    sampler: Sampler<'a>,
    start: Instant,
    producer_lag: Backlog,
    consumer_lag: Backlog,
    regulators: Vec<Regulator<'a>>,
    /// The polls of the measurement, and those of them at which producers waited for their consumers.
    polls: u64,
    held_polls: u64,
    /// The total time in which some client waited for a new leader, and the end of the last poll.
    leaderless: (Duration, Instant),
    /// When the consumers began to read their backlog, until they have caught up.
    catching_up_since: Option<Instant>,
    catch_up: Option<CatchUp>,
    /// When to stop waiting for the clients, after a signal or a fatal error.
    deadline: Option<Instant>,
}

impl Monitor<'_> {
    pub(crate) async fn run(io: &Io, shared: &Arc<Shared>, progress: &Progress) -> Measurements {
        io.spawn(Class::Foreground, stop_on_signal(io.clone(), shared.clone()));
        while !shared.connecting.is_done() && !shared.stop_producers.is_set() {
            progress.connecting();
            io.sleep(POLL_INTERVAL).await;
        }
        wait_for_team(io, shared).await;
        wait_for_start_time(io, shared, progress).await;
        let start = start_time(io, shared);
        let observer = Observer::start(io, &shared.plan, start);
        let mut monitor = Monitor {
            io,
            shared,
            sampler: Sampler::new(io, shared, progress, start),
            start,
            producer_lag: Backlog::default(),
            consumer_lag: Backlog::default(),
            regulators: shared.plan.windows.iter().map(|window| Regulator::new(window, start)).collect(),
            polls: 0,
            held_polls: 0,
            leaderless: (Duration::ZERO, start),
            catching_up_since: None,
            catch_up: None,
            deadline: None,
        };
        shared.start.get_or_init(|| start);
        let activity_before = Activity::now();
        let busy = monitor.generate_load().await;
        let activity = [activity_before, Activity::now()];
        let load_s = io.now().since(start).as_secs_f64();
        observer.stop();
        let overload = monitor.find_overload();
        let overload = monitor.finish_producing(overload).await;
        monitor.finish_consuming().await;
        shared.stop_consumers.set();
        let mut result = monitor.conclude(overload, busy);
        let cores = result.own_cpu.as_ref().map_or(0.0, |cpu| cpu.seconds / (load_s - result.warmup_s).max(0.1));
        let own = OwnLoad { boot_id: host::boot_id(), cpus: shared.plan.own_cpus(), cores };
        let observed = observer.finish(&own, result.warmup_s..load_s).await;
        result.cluster = observed.load;
        result.full_disks = observed.full_disks;
        let reported =
            observed.cores.map(|cores| Cpu::new(cores * result.throughput.seconds, cores, result.headline()));
        result.broker_cpu = result.broker_cpu.take().or(reported);
        result.cluster.iter_mut().for_each(|cluster| add_plan(cluster, &shared.plan));
        result.link = fullest_link(&shared.plan, &activity, load_s);
        let deadline = io.now() + STOP_TIMEOUT;
        while !shared.consumers.is_done() && io.now() < deadline {
            io.sleep(POLL_INTERVAL).await;
        }
        shared.exit.set();
        progress.finish();
        Measurements { failures: lock(&shared.failures).clone(), ..result }
    }

    /// Sleeps briefly and does the periodic work. Returns false if the run must not wait any longer.
    async fn poll(&mut self) -> bool {
        let (shared, plan) = (self.shared, &self.shared.plan);
        self.io.sleep_until(self.sampler.next_tick().min(self.io.now() + POLL_INTERVAL)).await;
        let (now, (produced, consumed)) = (self.io.now(), shared.totals());
        let is_warm = now >= self.start + plan.warmup || produced.records >= plan.max_warmup_records;
        if is_warm && !self.sampler.is_measuring() {
            self.sampler.end_warmup();
        }
        let elapsed_s = now.since(self.start).as_secs_f64();
        self.sampler.poll(now, produced, consumed);
        let unread_ms = self.sampler.consumer_lag_s(now, consumed) * 1e3;
        if now < shared.end(self.start) && !shared.producers.is_done() {
            self.regulate(now);
        }
        let throttled_until_s = shared.throttled_until().since(self.start).as_secs_f64();
        self.producer_lag.observe(elapsed_s, produced.records, throttled_until_s);
        self.consumer_lag.observe(elapsed_s, consumed.records, throttled_until_s);
        let failovers_s = self.failover_seconds(now);
        if now >= self.sampler.next_tick() {
            let row = self.sampler.tick();
            if !row.warmup && !shared.producers.is_done() {
                self.producer_lag.sample(shared.max_ms(|gauge| &gauge.backlog_ns), failovers_s);
                self.consumer_lag.sample(unread_ms - plan.delivery_delay.as_secs_f64() * 1e3, failovers_s);
            }
        }
        if let Some(since) = self.catching_up_since.take_if(|_| unread_ms <= POLL_INTERVAL.as_millis() as f64) {
            let from_s = since.since(self.start).as_secs_f64();
            self.catch_up = Some(CatchUp { from_s, to_s: elapsed_s, bytes: consumed.bytes });
        }
        if (produced.bytes >= plan.backlog_bytes || shared.producers.is_done()) && shared.start_consumers.set() {
            self.catching_up_since = Some(now);
        }
        !self.is_stopping() || now < *self.deadline.get_or_insert(now + STOP_TIMEOUT)
    }

    /// Moves the producers' windows, and fails the run if a subscription blocks one for too long.
    fn regulate(&mut self, now: Instant) {
        let plan = &self.shared.plan;
        // Missing or corrupt records are never counted as consumed.
        if lock(&self.shared.failures).count > 0 {
            return plan.windows.iter().for_each(|window| window.open());
        }
        let held = self.regulators.iter_mut().fold(false, |held, regulator| regulator.update(now) | held);
        let since = self.regulators.iter().filter_map(|regulator| regulator.stalled_since(now)).min();
        // No Produce request is in flight, so only the consumers show that a broker hangs.
        let unexplained_since = since.map(|since| since.max(self.shared.throttled_until()));
        let gap_since = unexplained_since.filter(|since| now.since(*since) >= MIN_STALL);
        if let Some(since) = gap_since {
            self.shared.add_gap(since, now, "waiting for consumers that received nothing");
        } else if self.sampler.is_measuring() {
            self.polls += 1;
            self.held_polls += u64::from(held);
        }
        if since.is_some_and(|since| now.since(since) > plan.delivery_timeout()) {
            let seconds = plan.delivery_timeout().as_secs_f64();
            let message = format!("a subscription received none of its acknowledged records for {seconds} s");
            self.shared.abort(Cause::NoResponse.with(message));
        }
    }

    /// Returns the total duration of the failovers until `now`. A gap is known only after a while, but it includes
    /// the time before the clients noticed the failure.
    fn failover_seconds(&mut self, now: Instant) -> f64 {
        let (waited, polled) = &mut self.leaderless;
        if now.since(Instant(self.shared.last_failover_ns.load(Relaxed))) < FAILOVER_REPORT_AGE {
            *waited += now.since(*polled);
        }
        *polled = now;
        let mut gaps_s = 0.0;
        let mut counted_from_s = f64::MAX;
        for gap in lock(&self.shared.gaps).iter().rev() {
            gaps_s += (gap.to_s.min(counted_from_s) - gap.from_s).max(0.0);
            counted_from_s = counted_from_s.min(gap.from_s);
        }
        waited.as_secs_f64().max(gaps_s)
    }

    fn is_stopping(&self) -> bool {
        self.shared.interrupted.is_set() || self.shared.aborted.is_set()
    }

    /// Returns true if the clients have reached their volume limit, or have failed. Producers that have sent their
    /// last scheduled record do not end the run early: the rest of its duration counts too.
    fn has_ended_early(&self) -> bool {
        let shared = self.shared;
        let Some(job) = shared.plan.producers.first() else { return shared.consumers.is_done() };
        let has_volume = || job.settings.max_records.is_some_and(|max| shared.totals().0.records >= max);
        shared.producers.is_done() && (has_volume() || lock(&shared.failures).count > 0)
    }

    /// Returns the share of the time in which the load threads ran or waited for a CPU.
    async fn generate_load(&mut self) -> f64 {
        let (shared, began, before) = (self.shared, self.io.now(), host::runnable_seconds(THREAD_NAME));
        while !self.has_ended_early() && !self.is_stopping() && self.io.now() < shared.end(self.start) {
            self.poll().await;
        }
        if !shared.plan.producers.is_empty() && !self.has_ended_early() {
            self.sampler.end_load(self.io.now().min(shared.end(self.start)));
        }
        let available = self.io.now().since(began).as_secs_f64() * shared.plan.cpus.len() as f64;
        (host::runnable_seconds(THREAD_NAME) - before) / available
    }

    fn find_overload(&self) -> Option<Overload> {
        let plan = &self.shared.plan;
        plan.producers.first()?.settings.rate?;
        let consumers = self.consumer_lag.overload_ms().filter(|_| plan.backlog_bytes == 0);
        let producers = self.producer_lag.overload_ms().map(|lag_ms| Overload::Producers { lag_ms });
        producers.or(consumers.map(|lag_ms| Overload::Consumers { lag_ms }))
    }

    /// Lets the producers send every record that was due, so that a late stall counts in full. An overloaded run
    /// discards its backlog instead, because sending it could take arbitrarily long.
    async fn finish_producing(&mut self, mut overload: Option<Overload>) -> Option<Overload> {
        let (shared, began) = (self.shared, self.io.now());
        while !shared.producers.is_done() {
            if overload.is_none() && self.io.now().since(began) > shared.plan.cluster.timeout && shared.lag_ms() > 0.0 {
                overload = Some(Overload::Producers { lag_ms: shared.lag_ms() });
            }
            if overload.is_some() {
                shared.stop_producers.set();
            }
            if !self.poll().await {
                shared.abort(Cause::Interrupted.with("the run was stopped while records were still unacknowledged"));
                break;
            }
        }
        overload
    }

    /// Waits until every acknowledged record has been consumed. Sequence numbers cannot reveal a missing last record,
    /// so this also compares the counts.
    async fn finish_consuming(&mut self) {
        let (shared, began) = (self.shared, self.io.now());
        if shared.plan.subscriptions.is_empty() {
            return;
        }
        while self.poll().await && lock(&shared.failures).count == 0 {
            let acknowledged = lock(&shared.acknowledged);
            let is_at_end = shared.plan.subscriptions.iter().all(|subscription| {
                let mut ends = acknowledged.get(&subscription.topic.name).into_iter().flatten();
                ends.all(|(&partition, &end)| subscription.position(partition) >= end)
            });
            let (produced, consumed) = shared.totals();
            let (expected, consumed_records) = (produced.records * shared.plan.fan_out(), consumed.records);
            if is_at_end && consumed_records >= expected {
                return;
            }
            if self.io.now().since(began.max(consumed.last)) > shared.plan.delivery_timeout() {
                let received = format!("the consumers received {consumed_records} of {expected}");
                return shared.fail(match shared.plan.producers[0].settings.acks {
                    0 => Cause::Other.with(format!("records are missing, which acks=0 allows: {received}")),
                    _ => Cause::WrongRecords.with(format!("acknowledged records are missing: {received}")),
                });
            }
        }
    }

    fn conclude(self, overload: Option<Overload>, busy: f64) -> Measurements {
        let (shared, plan) = (self.shared, &self.shared.plan);
        // The backlog of a run that an error has stopped says nothing about the cluster's capacity.
        let overload = overload.filter(|_| !shared.aborted.is_set());
        let gaps = lock(&shared.gaps).clone();
        let unacknowledged =
            shared.gauges.iter().map(|gauge| gauge.unacknowledged.load(Relaxed)).fold(0, u64::saturating_add);
        // Ctrl-C discards the records that linger, which is no fault of the cluster.
        let is_disturbed = shared.aborted.is_set() || overload.is_some() || !gaps.is_empty();
        let is_measured = self.sampler.is_measuring();
        let held = per(self.held_polls as f64, self.polls as f64).unwrap_or(0.0);
        let consumers_fall_behind = self.consumer_lag.overload_ms().is_some();
        // A gap that no acknowledgement has ended lowers the rates like any other.
        let result = self.sampler.finish(gaps.last().map_or(0.0, |gap| gap.to_s));
        // CPU time is the fallback for kernels without scheduler statistics. A spinning thread always looks busy.
        let running = result.own_cpu.as_ref().map(|cpu| (cpu.cores / plan.cpus.len() as f64).min(1.0));
        let busy = busy.max(running.unwrap_or(0.0)).min(1.0);
        let loadgen_saturated = busy >= SATURATED_SHARE && plan.spin.is_zero();
        let offered = plan.producers.first().and_then(|job| job.settings.rate);
        let is_empty = !plan.producers.is_empty() && result.latency.n == 0;
        if let Some(overload) = &overload {
            let (side, lag_ms, reached) = match overload {
                Overload::Producers { lag_ms } => ("producers", lag_ms, Some(&result.throughput)),
                Overload::Consumers { lag_ms } => ("consumers", lag_ms, result.delivered.as_ref()),
            };
            let (subject, remedy) = match loadgen_saturated {
                true => ("loadgen", "give it more idle CPUs with --cores"),
                false => ("the broker", "use larger batches or more clients"),
            };
            lock(&shared.failures).add_message(format!(
                "{subject} does not keep up with {} records/s: the {side} reached {} records/s and fell {lag_ms:.0} ms \
                 behind, while loadgen ran or waited for a CPU {} of the time; lower --rate, or {remedy}",
                whole(offered.unwrap_or(0.0)),
                whole(reached.and_then(|reached| reached.records_per_s).unwrap_or(0.0)),
                percent(busy),
            ));
        } else if !shared.aborted.is_set() && !shared.interrupted.is_set() && (!is_measured || is_empty) {
            let message = "nothing was measured: the run ended before any record was due after the warm-up";
            shared.fail(Cause::NothingMeasured.with(message));
        }
        let mut result = Measurements {
            offered_records_per_s: offered,
            overloaded: overload.is_some(),
            linger_s: plan.producers.first().map_or(0.0, |job| job.settings.linger().as_secs_f64()),
            delivery_delay_s: plan.delivery_delay.as_secs_f64(),
            producers_held: (!plan.windows.is_empty()).then_some(held),
            throttled_s: shared.throttled_s(),
            loadgen_busy: busy,
            loadgen_waiting: running.map_or(0.0, |running| busy - running),
            loadgen_saturated,
            compression: shared.compression(),
            interrupted: shared.interrupted.is_set(),
            gaps,
            unacknowledged_records: if is_disturbed { unacknowledged } else { 0 },
            retried_batches: shared.retried_batches.load(Relaxed),
            may_have_duplicates: shared.retried_batches.load(Relaxed) > 0 && !plan.producers[0].settings.idempotent,
            transactions: shared.transactions.load(Relaxed),
            catch_up: self.catch_up,
            least_partition_share: least_partition_share(shared),
            ..result
        };
        result.consumers_behind = match overload {
            Some(overload) => matches!(overload, Overload::Consumers { .. }),
            None if offered.is_some() => {
                result.producers_keep_up() && !result.consumers_keep_up() && result.delivers_less()
            }
            None if result.is_unbounded() => consumers_fall_behind,
            // With acks=0, the backlog includes the records that the broker has yet to store.
            None => held >= HELD_SHARE && plan.producers[0].settings.acks != 0,
        };
        result
    }
}

/// Returns [`Measurements::least_partition_share`].
fn least_partition_share(shared: &Shared) -> Option<f64> {
    const MIN_MEAN_BATCHES: f64 = 20.0;
    let ends = Vec::from_iter(lock(&shared.acknowledged).values().flat_map(|ends| ends.values().copied()));
    let mean = per(ends.iter().sum::<i64>() as f64, ends.len() as f64)?;
    let batch_records = shared.plan.producers.first()?.settings.format.max_records;
    if mean < MIN_MEAN_BATCHES * batch_records as f64 { None } else { Some(*ends.iter().min()? as f64 / mean) }
}

/// Waits until the clients of the other processes of a sweep are ready too.
async fn wait_for_team(io: &Io, shared: &Shared) {
    let Some(team) = &shared.plan.team else { return };
    let mut ready = pin!(async {
        if let Err(error) = team.exchange(&Client::new(io.clone(), shared.plan.cluster.clone()), Value::Null).await {
            shared.abort(Failure::of("the step cannot start", &error));
        }
    });
    while !shared.stop_producers.is_set() && io.timeout(POLL_INTERVAL, &mut ready).await.is_none() {}
}

/// Returns the time until `--start-at`, which is zero if it has passed or is not set.
fn time_until_start(io: &Io, plan: &Plan) -> Duration {
    Duration::from_millis(plan.start_at_ms.unwrap_or(0).saturating_sub(io.wall_clock_ms() as u64))
}

/// Waits until shortly before `--start-at`. Fails the run if that time has passed.
async fn wait_for_start_time(io: &Io, shared: &Shared, progress: &Progress) {
    if shared.plan.start_at_ms.is_some()
        && time_until_start(io, &shared.plan).is_zero()
        && !shared.stop_producers.is_set()
    {
        shared.abort(Cause::LateStart.with("the clients were not ready by --start-at; choose a later time"));
    }
    while time_until_start(io, &shared.plan) > START_DELAY + POLL_INTERVAL * 2 && !shared.stop_producers.is_set() {
        progress.waiting(time_until_start(io, &shared.plan));
        io.sleep(POLL_INTERVAL).await;
    }
}

fn start_time(io: &Io, shared: &Shared) -> Instant {
    let is_scheduled = shared.plan.start_at_ms.is_some() && !shared.stop_producers.is_set();
    io.now() + if is_scheduled { time_until_start(io, &shared.plan) } else { START_DELAY }
}

/// Adds the facts that the brokers do not know.
fn add_plan(cluster: &mut ClusterLoad, plan: &Plan) {
    let round_trip = plan.survey.brokers.iter().map(|broker| broker.round_trip).max().unwrap_or_default();
    cluster.round_trip_ms = round_trip.as_secs_f64() * 1e3;
    cluster.shares_cpus = !plan.shared_cpus().is_empty();
    if plan.producers.iter().all(|job| job.settings.acks >= 0) {
        cluster.commit_waits.clear();
    }
}

fn fullest_link(plan: &Plan, [before, after]: &[Activity; 2], seconds: f64) -> Option<LinkLoad> {
    let is_remote = plan.survey.brokers.iter().any(|broker| !broker.address.ip().is_loopback());
    let links = after.traffic(before).into_iter().filter(|_| is_remote && seconds > 0.0);
    let links = links.map(|(interface, bytes, speed)| LinkLoad {
        interface,
        mb_per_s: bytes as f64 / 1e6 / seconds,
        max_mb_per_s: speed / 1e6,
    });
    links.max_by(|a, b| a.share().total_cmp(&b.share()))
}

async fn stop_on_signal(io: Io, shared: Arc<Shared>) {
    io.terminated().await;
    shared.interrupted.set();
    shared.stop_producers.set();
}
