//! A producer: plain, idempotent or transactional, in an open or a closed loop.
//!
//! - On schedule, the pacer adds *arrivals* to the [`queues`] of the partitions. An arrival is a record or a
//!   whole batch, represented only by the time at which it was due. The pacer never waits for a broker.
//! - One [`link`] per leader makes batches from the arrivals, sends them and handles the acknowledgements.
//! - The supervisor finds new leaders and enforces the timeout.
//!
//! Invariant: latency counts from the time at which a record was due, however late or often it is sent.

mod link;
mod queues;

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use engine_client::Client;
use engine_client::error::retriable;
use engine_client::metadata::Topic;
use engine_client::transaction::{ProducerId, Transactions, init_idempotent};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Class, Instant};
use futures_lite::future;

use super::backpressure::Window;
use super::payload::{self, BatchFormat, Template};
use super::schedule::{Arrival, Random, Schedule};
use super::shared::Shared;
use super::{CHECK_INTERVAL, lock};
use crate::failure::{Cause, Failure};
use crate::result::Metric;
use link::Link;
pub(super) use link::MIN_STALL;
use queues::Queues;

/// The limit on unsent arrivals of all producers. Later arrivals wait in the schedule and keep their due times.
const MAX_QUEUED_ARRIVALS: usize = 8 << 20;
/// The pacer yields after this many steps of its schedule.
const MAX_STEPS_PER_SLICE: usize = 16 << 10;
/// How often a producer that waits for its consumers looks at its window.
const WINDOW_INTERVAL: Duration = Duration::from_millis(10);
/// After this long without a response, a producer checks whether the leader has changed.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(1);
/// Brokers remember only this many batches of an idempotent producer for deduplication.
const MAX_IDEMPOTENT_IN_FLIGHT: usize = 5;
const MAX_IN_FLIGHT: usize = 10_000;

/// How records become requests.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Batching {
    /// Every request has one full batch for each of `partitions` partitions. It is due as a whole and gives one sample.
    Fixed { partitions: usize },
    /// As in Kafka's clients, records are due one by one and wait up to `linger` for others. Each gives one sample.
    Linger { linger: Duration, partitioner: Partitioner },
}

/// How a record's partition is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Partitioner {
    /// Moves to the next partition after a batch's worth of records.
    Sticky,
    RoundRobin,
    Random,
}

/// The settings that all producers of a run have in common.
#[derive(Debug, Clone)]
pub(crate) struct ProducerSettings {
    pub(crate) format: BatchFormat,
    pub(crate) batching: Batching,
    /// Records per second of all producers together; `None` for a closed loop.
    pub(crate) rate: Option<f64>,
    pub(crate) arrival: Arrival,
    pub(crate) burst: u32,
    /// The limit for all producers together. [`Batching::Fixed`] rounds it up to whole requests.
    pub(crate) max_records: Option<u64>,
    pub(crate) max_in_flight: usize,
    pub(crate) acks: i16,
    pub(crate) idempotent: bool,
    /// How long each transaction stays open; `None` without transactions.
    pub(crate) transaction_interval: Option<Duration>,
    /// Whether to resend after a retriable error, instead of failing the run.
    pub(crate) retries: bool,
    pub(crate) seed: u64,
}

impl ProducerSettings {
    pub(crate) fn validate(&self) -> Result<()> {
        let limit = if self.idempotent { MAX_IDEMPOTENT_IN_FLIGHT } else { MAX_IN_FLIGHT };
        let reason = if self.idempotent { " for an idempotent producer" } else { "" };
        ensure!(
            (1..=limit).contains(&self.max_in_flight),
            "the requests in flight must be between 1 and {limit}{reason}"
        );
        ensure!(!self.idempotent || self.acks == -1, "an idempotent producer needs acks=all");
        ensure!(self.idempotent || self.transaction_interval.is_none(), "transactions need idempotence and acks=all");
        ensure!(self.rate.is_none_or(|rate| rate > 0.0 && rate.is_finite()), "the rate must be above 0");
        ensure!(self.burst >= 1, "the burst size must be at least 1");
        self.format.validate()
    }

    /// Returns the records in a batch while the brokers keep up, if each of `producers` writes to `partitions`.
    pub(crate) fn typical_batch_records(&self, producers: usize, partitions: usize) -> usize {
        let (Batching::Linger { linger, partitioner }, Some(rate)) = (self.batching, self.rate) else {
            return self.format.max_records;
        };
        let open_batches = producers * if partitioner == Partitioner::Sticky { 1 } else { partitions };
        ((rate * linger.as_secs_f64() / open_batches as f64) as usize).clamp(1, self.format.max_records)
    }

    fn records_per_arrival(&self) -> usize {
        match self.batching {
            Batching::Fixed { .. } => self.format.max_records,
            Batching::Linger { .. } => 1,
        }
    }

    /// Returns the number of arrivals that are due at each step of the schedule.
    fn arrivals_per_step(&self) -> usize {
        match self.batching {
            Batching::Fixed { partitions } => partitions,
            Batching::Linger { .. } => 1,
        }
    }

    /// Returns how long a record may wait for its batch to fill.
    pub(crate) fn linger(&self) -> Duration {
        match self.batching {
            Batching::Linger { linger, .. } => linger,
            Batching::Fixed { .. } => Duration::ZERO,
        }
    }

    /// Returns the part of `max_records` that falls to one of `producers`, in arrivals.
    fn max_arrivals(&self, index: usize, producers: usize) -> u64 {
        let Some(records) = self.max_records else { return u64::MAX };
        let steps = records.div_ceil((self.records_per_arrival() * self.arrivals_per_step()) as u64);
        let own = steps / producers as u64 + u64::from((index as u64) < steps % producers as u64);
        own.saturating_mul(self.arrivals_per_step() as u64)
    }
}

/// The work of one producer.
#[derive(Clone)]
pub(crate) struct ProducerJob {
    pub(crate) settings: ProducerSettings,
    pub(crate) topic: Arc<Topic>,
    pub(crate) partitions: Vec<i32>,
    /// Whether nothing else writes to these partitions, so that acknowledged offsets must be consecutive.
    pub(crate) is_exclusive: bool,
    /// The limit on the consumers' backlog, for a closed loop.
    pub(crate) window: Option<Arc<Window>>,
}

struct Producer {
    client: Rc<Client>,
    shared: Arc<Shared>,
    job: ProducerJob,
    index: usize,
    id: Option<ProducerId>,
    transactional_id: Option<String>,
    template: Template,
    queues: RefCell<Queues>,
    links: RefCell<Vec<Rc<Link>>>,
    /// Notified when every batch that was sent has been acknowledged.
    settled: Notify,
    /// The start of the run or of a commit, until the next transaction has begun.
    paused_since: Cell<Option<Instant>>,
    /// The acknowledged records of the open transaction.
    uncommitted: Cell<u64>,
    /// The first permanent error of a link.
    error: RefCell<Option<anyhow::Error>>,
    /// The latest retriable error of a link. A broker that stops gives other errors before it closes its connections.
    last_error: RefCell<Option<Failure>>,
}

/// Runs the plan's producer `index` until all its records are acknowledged.
pub(super) async fn run(client: Rc<Client>, shared: &Arc<Shared>, index: usize) -> Result<()> {
    let (job, io) = (&shared.plan.producers[index], &client.io);
    let settings = &job.settings;
    let transactional_id = settings.transaction_interval.map(|_| format!("{}-producer-{index}", job.topic.name));
    let transactions = match &transactional_id {
        Some(id) => Some(Transactions::init(&client, id).await?),
        None => None,
    };
    let id = match &transactions {
        Some(transactions) => Some(transactions.producer),
        None if settings.idempotent => Some(init_idempotent(&client).await?),
        None => None,
    };
    // Not derived from the seed, because runs with the same seed may write to the same topic.
    let writer = payload::producer_id(payload::local_clock_id(), io.random_u64());
    let mut random = Random::new(settings.seed, (1 << 32) + index as u64);
    let producer = Rc::new(Producer {
        client: client.clone(),
        shared: shared.clone(),
        job: job.clone(),
        index,
        id,
        transactional_id: transactional_id.clone(),
        template: Template::new(&settings.format, &mut random),
        queues: Queues::new(job, writer, settings.max_arrivals(index, shared.plan.producers.len()), random).into(),
        links: RefCell::default(),
        settled: Notify::default(),
        paused_since: Cell::default(),
        uncommitted: Cell::default(),
        error: RefCell::default(),
        last_error: RefCell::default(),
    });
    shared.initializing_producers.count_down();
    shared.wait_for(io, &shared.initializing_producers).await;
    producer.route(&job.topic);
    let result = future::or(producer.produce(transactions), producer.supervise()).await;
    producer.report_waiting();
    producer.links.take().iter().for_each(|link| link.close());
    let mut queues = producer.queues.borrow_mut();
    queues.discard_unsent();
    shared.gauges[index].in_flight.store(0, Relaxed);
    shared.gauges[index].lag_ns.store(0, Relaxed);
    let mut acknowledged = lock(&shared.acknowledged);
    let ends = acknowledged.entry(job.topic.name.clone()).or_default();
    for (partition, end) in queues.end_offsets() {
        ends.entry(partition).and_modify(|known| *known = end.max(*known)).or_insert(end);
    }
    result
}

impl Producer {
    async fn produce(self: &Rc<Self>, transactions: Option<Transactions<'_>>) -> Result<()> {
        let (io, settings) = (&self.client.io, &self.job.settings);
        while !self.links.borrow().iter().all(|link| link.is_connected()) {
            io.sleep_aligned(CHECK_INTERVAL / 5).await;
        }
        self.shared.connecting_producers.count_down();
        self.shared.connecting.count_down();
        let start = self.shared.started(io).await;
        self.queues.borrow_mut().end = self.shared.end(start);
        if let Some(rate) = settings.rate {
            io.spawn(Class::Foreground, self.clone().pace(start, rate));
        }
        if let Some(window) = self.job.window.clone() {
            io.spawn(Class::Foreground, self.clone().follow_window(window));
        }
        let is_finished = || self.queues.borrow().is_finished();
        let Some((mut transactions, interval)) = transactions.zip(settings.transaction_interval) else {
            self.queues.borrow_mut().resume();
            while !is_finished() {
                io.sleep_aligned(CHECK_INTERVAL).await;
            }
            return Ok(());
        };
        self.paused_since.set(Some(io.now()));
        while !is_finished() {
            transactions.begin(&self.job.topic.name, &self.job.partitions).await?;
            self.paused_since.set(None);
            self.queues.borrow_mut().resume();
            let commit_at = io.now() + interval;
            while io.now() < commit_at && !is_finished() {
                io.sleep_until(commit_at.min(io.now() + CHECK_INTERVAL)).await;
            }
            self.queues.borrow_mut().pause();
            self.settled.wait_until(|| self.queues.borrow().is_settled().then_some(())).await;
            self.paused_since.set(Some(io.now()));
            transactions.commit().await?;
            self.shared.transactions.fetch_add(1, Relaxed);
            self.job.window.iter().for_each(|window| window.add_readable(self.uncommitted.take()));
        }
        Ok(())
    }

    /// Counts acknowledged records towards the consumers' backlog, as soon as they can be read.
    fn add_to_backlog(&self, records: u64) {
        if self.transactional_id.is_some() {
            self.uncommitted.set(self.uncommitted.get() + records);
        } else if let Some(window) = &self.job.window {
            window.add_readable(records);
        }
    }

    /// Lets the partitions that wait for the consumers continue, or notice the end of the run.
    async fn follow_window(self: Rc<Self>, window: Arc<Window>) {
        let io = &self.client.io;
        while self.queues.borrow().remaining > 0 {
            io.sleep_aligned(WINDOW_INTERVAL).await;
            let mut queues = self.queues.borrow_mut();
            if !window.is_full() || io.now() >= queues.end {
                queues.release();
            }
        }
    }

    /// Queues the arrivals of an open loop. It wakes once per linger period, not once per record.
    async fn pace(self: Rc<Self>, start: Instant, rate: f64) {
        let (io, settings, producers) = (&self.client.io, &self.job.settings, self.shared.plan.producers.len());
        let steps_per_s = rate / (settings.records_per_arrival() * settings.arrivals_per_step() * producers) as f64;
        let mut schedule = Schedule::new(
            settings.arrival,
            steps_per_s,
            settings.burst,
            start.0,
            (self.index, producers),
            settings.seed,
        );
        let (linger, end) = (self.linger(steps_per_s), self.shared.end(start));
        // Time spent waiting for queue space is the broker's delay, not loadgen's.
        let mut not_before = start;
        while schedule.due() < end.0 && self.queues.borrow().remaining > 0 {
            if self.queues.borrow().unsent >= MAX_QUEUED_ARRIVALS / producers {
                let late_s = io.now().min(end).since(Instant(schedule.due())).as_secs_f64();
                let overdue = (late_s * steps_per_s * settings.arrivals_per_step() as f64) as u64;
                let remaining = self.queues.borrow().remaining;
                self.queues.borrow_mut().overdue = overdue.min(remaining);
                io.sleep(Duration::from_millis(1)).await;
                not_before = io.now();
                continue;
            }
            let wake_at = not_before.max(Instant(schedule.due()) + linger);
            io.sleep_until(wake_at).await;
            let now = io.now();
            let (mut queues, mut counters) = (self.queues.borrow_mut(), self.shared.counters(io));
            for _ in 0..MAX_STEPS_PER_SLICE {
                let due = Instant(schedule.due());
                if due > now || due >= end || queues.remaining == 0 {
                    break;
                }
                (0..settings.arrivals_per_step()).for_each(|_| queues.add_arrival(due));
                counters.sample(Metric::SchedulingDelay, wake_at.max(due), now, 1);
                schedule.advance();
            }
        }
        let mut queues = self.queues.borrow_mut();
        queues.remaining = 0;
        if schedule.due() >= end.0 {
            // With random arrivals, the count was an estimate.
            queues.overdue = 0;
        }
    }

    /// Returns how long the first record of a request waits: the linger time, or the mean time to fill a batch.
    fn linger(&self, records_per_s: f64) -> Duration {
        let Batching::Linger { linger, partitioner } = self.job.settings.batching else { return Duration::ZERO };
        let open_batches = if partitioner == Partitioner::Sticky { 1 } else { self.job.partitions.len() };
        let fill_s = ((self.job.settings.format.max_records - 1) * open_batches) as f64 / records_per_s;
        Duration::from_secs_f64(fill_s.min(linger.as_secs_f64()))
    }

    /// Returns only if the producer fails.
    async fn supervise(self: &Rc<Self>) -> Result<()> {
        loop {
            self.client.io.sleep_aligned(CHECK_INTERVAL).await;
            self.report_waiting();
            if !self.check()? {
                continue;
            }
            for link in self.links.clone().into_inner() {
                link.check_address(self).await;
            }
            // An address can pass to another cluster, whose topic of the same name must not get the records.
            if let Some(topic) = self.client.refresh(&self.job.topic.name).await
                && topic.id == self.job.topic.id
            {
                self.route(&topic);
            }
        }
    }

    /// Publishes the unacknowledged records, and extends the current gaps until now. A gap thus counts even if it
    /// never ends.
    fn report_waiting(&self) {
        let now = self.client.io.now();
        let queues = self.queues.borrow();
        self.shared.gauges[self.index].unacknowledged.store(queues.unacknowledged_records(), Relaxed);
        self.links.borrow().iter().for_each(|link| link.report_stall(&self.shared, now));
        if let Some(outage) = queues.oldest_outage().filter(|outage| now.since(outage.since) >= MIN_STALL) {
            self.shared.add_gap(outage.since, now, &outage.cause);
        }
        if let Some(since) = self.paused_since.get().filter(|since| now.since(*since) >= MIN_STALL) {
            self.shared.add_gap(since, now, "waiting for the transaction coordinator");
        }
    }

    /// Publishes the producer's state and enforces the timeout. Returns true if a leader may have changed.
    fn check(&self) -> Result<bool> {
        self.error.take().map_or(Ok(()), Err)?;
        let (now, timeout) = (self.client.io.now(), self.client.cluster.timeout);
        let (mut queues, links) = (self.queues.borrow_mut(), self.links.borrow());
        if self.shared.stop_producers.is_set() {
            queues.discard_unsent();
        }
        let gauge = &self.shared.gauges[self.index];
        let age = |due: Instant| now.0.saturating_sub(due.0);
        let lag = queues.oldest_unsent().map_or(0, age);
        gauge.lag_ns.store(lag, Relaxed);
        // Keep the final value: a backlog that ends only because the schedule ends was not cleared.
        if queues.remaining > 0 || queues.unsent > 0 {
            let requests_grow = matches!(self.job.settings.batching, Batching::Linger { .. });
            let in_flight = links.iter().filter(|_| requests_grow).filter_map(|link| link.oldest_due());
            gauge.backlog_ns.store(in_flight.map(age).fold(lag, u64::max), Relaxed);
        }
        gauge.in_flight.store(links.iter().map(|link| link.in_flight() as u64).sum(), Relaxed);
        let seconds = timeout.as_secs_f64();
        if let Some(outage) = queues.oldest_outage() {
            self.shared.last_failover_ns.fetch_max(now.0, Relaxed);
            if now.since(outage.since) >= timeout {
                let last = self.last_error.take().unwrap_or_else(|| Cause::NoLeader.with(&*outage.cause));
                bail!(last.cause.with(format!("no leader accepted records for {seconds} s: {last}")));
            }
        }
        let longest_wait = links.iter().map(|link| link.waiting_for(now)).max().unwrap_or_default();
        ensure!(
            longest_wait < timeout,
            Cause::NoResponse.with(format!("a Produce request got no acknowledgement within {seconds} s"))
        );
        Ok(self.job.settings.retries && (longest_wait > UNRESPONSIVE_AFTER || queues.needs_leader()))
    }

    /// Abandons unresponsive former leaders, and attaches the partitions without a link to their leaders in `topic`.
    fn route(self: &Rc<Self>, topic: &Topic) {
        let now = self.client.io.now();
        for link in self.links.clone().into_inner() {
            if link.waiting_for(now) > UNRESPONSIVE_AFTER && self.queues.borrow().has_moved(&link, topic) {
                link.fail(self, retriable("the leader stopped responding"));
            }
        }
        let mut links = self.links.borrow_mut();
        self.queues.borrow_mut().attach(|partition| {
            let leader = topic.leader(partition)?;
            if !links.iter().any(|link| link.broker == *leader) {
                links.push(Link::spawn(self, leader));
            }
            links.iter().find(|link| link.broker == *leader).cloned()
        });
    }
}
