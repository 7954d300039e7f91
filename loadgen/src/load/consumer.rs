//! A consumer, which gets its partitions from the plan or from a consumer group.
//!
//! It runs one [`Fetcher`] per leader. The next Fetch is in flight while the previous response is verified. A fetcher
//! that fails returns its partitions, and the consumer starts new fetchers at their current leaders.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use engine_client::connection::{Connection, decode};
use engine_client::error::{check, is_retriable};
use engine_client::group::Member;
use engine_client::metadata::Topic;
use engine_client::{Broker, Client};
use engine_runtime::io::{Class, Instant};
use futures_lite::future;
use wire::protocol::messages::fetch::{FetchPartition, FetchRequest, FetchResponse, FetchTopic};
use wire::protocol::{ApiKey, Records};
use wire::record::{BatchView, batches};

use super::shared::{Shared, Totals};
use super::verify::{Subscription, Verifier, position_after};
use super::{CHECK_INTERVAL, payload};
use crate::failure::{Cause, Failure};
use crate::result::Metric;

/// The time between a group member's heartbeats, and between its offset commits.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// With retries, a Fetch is abandoned when it is overdue by this long.
const UNRESPONSIVE_AFTER: Duration = Duration::from_secs(5);
/// The producers of the thread get a turn after a read of this size, and after this time of verification.
const MAX_READ_BYTES: usize = 256 << 10;
const VERIFICATION_SLICE: Duration = Duration::from_micros(50);

/// The settings that all consumers of a run have in common.
#[derive(Debug, Clone)]
pub(crate) struct ConsumerSettings {
    pub(crate) max_bytes: i32,
    pub(crate) partition_max_bytes: i32,
    pub(crate) min_bytes: i32,
    pub(crate) max_wait_ms: i32,
    pub(crate) read_committed: bool,
    /// Whether to use incremental fetch sessions (KIP-227).
    pub(crate) sessions: bool,
    /// Whether every record gives a latency sample. Otherwise, records that were due together give one.
    pub(crate) samples_records: bool,
    /// The limit for all consumers of a subscription together.
    pub(crate) max_records: Option<u64>,
    /// Whether to reconnect after a retriable error, instead of failing the run.
    pub(crate) retries: bool,
}

/// Where a consumer's partitions come from.
#[derive(Debug, Clone)]
pub(crate) enum Source {
    Partitions(Vec<i32>),
    /// The run starts when the group has all its `members`.
    Group {
        id: String,
        members: usize,
    },
}

/// The work of one consumer.
#[derive(Clone)]
pub(crate) struct ConsumerJob {
    pub(crate) settings: ConsumerSettings,
    pub(crate) subscription: Arc<Subscription>,
    pub(crate) source: Source,
}

struct Consumer {
    client: Rc<Client>,
    shared: Arc<Shared>,
    job: ConsumerJob,
    state: RefCell<State>,
    /// Increases with each new assignment, which ends the earlier fetchers.
    epoch: Cell<u64>,
}

#[derive(Default)]
struct State {
    /// The assigned partitions that have no fetcher.
    leaderless: Vec<i32>,
    /// The time of each partition's first error since its last successful fetch.
    failing_since: BTreeMap<i32, Instant>,
    /// The latest retriable error of a fetcher.
    last_error: Option<Failure>,
    fetchers: usize,
    connecting: usize,
    is_assigned: bool,
    /// The first permanent error of a fetcher.
    error: Option<anyhow::Error>,
}

/// Runs the plan's consumer `index` until it reaches its end offsets or is stopped.
pub(super) async fn run(client: Rc<Client>, shared: &Arc<Shared>, index: usize) -> Result<()> {
    let job = &shared.plan.consumers[index];
    shared.wait_for(&client.io, &shared.connecting_producers).await;
    let (state, epoch) = Default::default();
    let consumer = Rc::new(Consumer { client, shared: shared.clone(), job: job.clone(), state, epoch });
    match &job.source {
        Source::Partitions(partitions) => {
            consumer.assign(partitions);
            consumer.supervise().await
        }
        Source::Group { id, members } => {
            let mut member = Member::new(&consumer.client, id, &job.subscription.topic);
            future::or(consumer.supervise(), consumer.take_part(&mut member, *members)).await?;
            member.leave().await;
            Ok(())
        }
    }
}

impl Consumer {
    /// Follows the group's rebalances and commits offsets. Returns only on an error.
    async fn take_part(self: &Rc<Self>, member: &mut Member<'_>, members: usize) -> Result<()> {
        loop {
            let assignment = member.join().await?;
            let is_forming = assignment.members < members && !self.state.borrow().is_assigned;
            if !is_forming {
                self.assign(&assignment.partitions);
            }
            loop {
                self.client.io.sleep(if is_forming { CHECK_INTERVAL } else { HEARTBEAT_INTERVAL }).await;
                let positions =
                    assignment.partitions.iter().map(|&index| (index, self.job.subscription.position(index)));
                let offsets: Vec<_> = positions.filter(|&(_, offset)| offset > 0).collect();
                if !member.heartbeat().await? || !offsets.is_empty() && !member.commit(&offsets).await? {
                    break;
                }
            }
        }
    }

    fn assign(self: &Rc<Self>, partitions: &[i32]) {
        let is_first = self.epoch.replace(self.epoch.get() + 1) == 0;
        let mut state = self.state.borrow_mut();
        (state.leaderless, state.is_assigned) = (partitions.to_vec(), true);
        state.failing_since.clear();
        drop(state);
        if is_first {
            self.route(&self.job.subscription.topic);
        }
    }

    async fn supervise(self: &Rc<Self>) -> Result<()> {
        let (io, timeout) = (&self.client.io, self.client.cluster.timeout);
        let mut is_ready = false;
        while !self.shared.stop_consumers.is_set() {
            io.sleep_aligned(CHECK_INTERVAL).await;
            let needs_leader = {
                let mut state = self.state.borrow_mut();
                state.error.take().map_or(Ok(()), Err)?;
                if !is_ready && state.is_assigned && state.connecting == 0 {
                    is_ready = true;
                    self.shared.connecting.count_down();
                }
                if state.fetchers == 0
                    && state.leaderless.is_empty()
                    && matches!(self.job.source, Source::Partitions(_))
                {
                    break;
                }
                if let Some((partition, &since)) = state.failing_since.iter().min_by_key(|(_, since)| **since) {
                    self.shared.last_failover_ns.fetch_max(io.now().0, Relaxed);
                    if let Some(last) = state.last_error.as_ref().filter(|_| io.now().since(since) >= timeout) {
                        let seconds = timeout.as_secs_f64();
                        bail!(
                            last.cause.with(format!("no leader served partition {partition} for {seconds} s: {last}"))
                        );
                    }
                }
                !state.leaderless.is_empty()
            };
            if needs_leader && let Some(topic) = self.client.refresh(&self.job.subscription.topic.name).await {
                self.route(&topic);
            }
        }
        Ok(())
    }

    /// Starts fetchers for the partitions that have none, at their leaders in `topic`.
    fn route(self: &Rc<Self>, topic: &Topic) {
        let leaderless = std::mem::take(&mut self.state.borrow_mut().leaderless);
        for (leader, partitions) in topic.by_leader(&leaderless) {
            let mut state = self.state.borrow_mut();
            let Some(leader) = leader.cloned() else {
                state.leaderless.extend(partitions);
                continue;
            };
            state.fetchers += 1;
            state.connecting += 1;
            drop(state);
            self.client.io.spawn(Class::Foreground, self.clone().fetch_from(leader, partitions, self.epoch.get()));
        }
    }

    async fn fetch_from(self: Rc<Self>, leader: Broker, partitions: Vec<i32>, epoch: u64) {
        let connection = self.client.connect(&leader).await;
        self.state.borrow_mut().connecting -= 1;
        let result = async { Fetcher::new(&self, connection?, &partitions)?.run(epoch).await }.await;
        let mut state = self.state.borrow_mut();
        state.fetchers -= 1;
        let Err(error) = result else { return };
        if !self.job.settings.retries || !is_retriable(&error) {
            state.error.get_or_insert(error);
        } else if epoch == self.epoch.get() {
            state.last_error = Some(Failure::of(&leader, &error));
            for partition in partitions {
                state.failing_since.entry(partition).or_insert(self.client.io.now());
                state.leaderless.push(partition);
            }
        }
    }
}

/// Reads some partitions from their common leader.
struct Fetcher<'a> {
    consumer: &'a Consumer,
    connection: Connection,
    version: i16,
    /// The offset to fetch next, for each partition that has not reached its end.
    positions: BTreeMap<i32, i64>,
    /// Zero without a fetch session.
    session_id: i32,
    session_epoch: i32,
    /// The time within which the broker must respond, unless a quota delays it.
    timeout: Duration,
    throttled_until: Instant,
    verifier: Verifier,
    /// The id of this machine's monotonic clock. Due times from other clocks give no latency.
    clock: u16,
}

impl<'a> Fetcher<'a> {
    fn new(consumer: &'a Consumer, mut connection: Connection, partitions: &[i32]) -> Result<Self> {
        let ConsumerJob { settings, subscription, .. } = &consumer.job;
        let overdue = if settings.retries { UNRESPONSIVE_AFTER } else { connection.timeout };
        connection.reader.max_read_bytes = MAX_READ_BYTES;
        let positions = partitions.iter().map(|&index| (index, subscription.position(index)));
        Ok(Fetcher {
            consumer,
            version: connection.versions.highest(ApiKey::Fetch)?,
            connection,
            positions: positions.filter(|&(index, position)| !subscription.is_end(index, position)).collect(),
            session_id: 0,
            session_epoch: if settings.sessions { 0 } else { -1 },
            timeout: Duration::from_millis(settings.max_wait_ms as u64) + overdue,
            throttled_until: Instant::default(),
            verifier: Verifier::new(),
            clock: payload::local_clock_id(),
        })
    }

    async fn run(mut self, epoch: u64) -> Result<()> {
        let Consumer { client, shared, job, state, .. } = self.consumer;
        let start = shared.started(&client.io).await;
        while !shared.start_consumers.is_set() {
            client.io.sleep_aligned(CHECK_INTERVAL / 5).await;
        }
        let mut last_progress = client.io.now();
        self.request(&[]).await?;
        while let Some((&partition, &position)) = self.positions.first_key_value() {
            let frame = self.connection.receive().await?;
            if shared.stop_consumers.is_set() || epoch != self.consumer.epoch.get() {
                break;
            }
            let now = client.io.now();
            let response = decode::<FetchRequest<'_>>(&frame, self.version, self.connection.correlation_id)?;
            self.throttled_until = shared.add_throttle(self.throttled_until, now, response.throttle_time_ms);
            state.borrow_mut().failing_since.retain(|index, _| {
                let mut returned = response.responses.iter().flat_map(|topic| &topic.partitions);
                !self.positions.contains_key(index)
                    || returned.any(|p| p.partition_index == *index && p.error_code != 0)
            });
            let fetched = self.advance(&response)?;
            // Without end offsets, empty responses are normal.
            if !fetched.is_empty() || !job.subscription.has_end() {
                last_progress = now;
            }
            let cause = if now < self.throttled_until { Cause::Quota } else { Cause::WrongRecords };
            ensure!(
                now.since(last_progress) < client.cluster.timeout,
                cause.with(format!(
                    "partition {partition}: the broker returns no records at offset {position}, before the end offset"
                ))
            );
            self.request(&fetched).await?;
            self.verify(&fetched, now, start).await;
        }
        Ok(())
    }

    /// Sends the next Fetch, unless all partitions have ended. `fetched` is the content of the previous response.
    async fn request(&mut self, fetched: &[(i32, &[u8])]) -> Result<()> {
        if self.positions.is_empty() {
            return Ok(());
        }
        self.connection.timeout = self.timeout + self.throttled_until.since(self.consumer.client.io.now());
        self.connection.renew_login().await?;
        let (settings, topic) = (&self.consumer.job.settings, &self.consumer.job.subscription.topic);
        let convert = |(&partition, &fetch_offset)| FetchPartition {
            partition,
            fetch_offset,
            partition_max_bytes: settings.partition_max_bytes,
            ..Default::default()
        };
        let partitions: Vec<_> = if self.session_id == 0 {
            // A full response omits the last partitions, so a fixed order would starve them.
            let mut all: Vec<_> = self.positions.iter().map(convert).collect();
            all.rotate_left(self.connection.correlation_id as usize % self.positions.len());
            all
        } else {
            fetched.iter().filter_map(|(index, _)| self.positions.get_key_value(index)).map(convert).collect()
        };
        let topic = FetchTopic { topic: topic.name.as_str().into(), topic_id: topic.id, partitions };
        let request = FetchRequest {
            max_wait_ms: settings.max_wait_ms,
            min_bytes: settings.min_bytes,
            max_bytes: settings.max_bytes,
            isolation_level: settings.read_committed.into(),
            session_id: self.session_id,
            session_epoch: self.session_epoch,
            topics: if topic.partitions.is_empty() { Vec::new() } else { vec![topic] },
            ..Default::default()
        };
        self.connection.send(&request, self.version).await
    }

    /// Moves the positions past the batches in `response`, and returns each partition's unverified batches.
    fn advance<'r>(&mut self, response: &'r FetchResponse<'_>) -> Result<Vec<(i32, &'r [u8])>> {
        check(response.error_code).context("Fetch failed")?;
        self.session_id = response.session_id;
        self.session_epoch = match self.session_id {
            0 => self.session_epoch.min(0),
            _ => self.session_epoch.checked_add(1).unwrap_or(1),
        };
        let mut fetched = Vec::new();
        for data in response.responses.iter().flat_map(|topic| &topic.partitions) {
            let index = data.partition_index;
            check(data.error_code).with_context(|| format!("Fetch of partition {index} failed"))?;
            ensure!(
                !self.consumer.job.settings.read_committed
                    || data.aborted_transactions.as_ref().is_none_or(Vec::is_empty),
                "partition {index} has an aborted transaction, although loadgen commits every transaction"
            );
            let position = self.positions.get_mut(&index);
            let position = position
                .with_context(|| format!("the response includes partition {index}, which was not requested"))?;
            if let Some(Records::Borrowed(records)) = &data.records
                && !records.is_empty()
            {
                *position = position_after(records, *position).with_context(|| format!("partition {index}"))?;
                if self.consumer.job.subscription.is_end(index, *position) {
                    self.positions.remove(&index);
                }
                fetched.push((index, *records));
            }
        }
        Ok(fetched)
    }

    /// Verifies and counts the records of a response that arrived at `now`.
    async fn verify(&mut self, fetched: &[(i32, &[u8])], now: Instant, start: Instant) {
        let Consumer { client, shared, .. } = self.consumer;
        shared.counters(&client.io).consumed.requests += 1;
        let mut all = fetched.iter().flat_map(|&(partition, records)| {
            batches(records).map_while(Result::ok).map(move |batch| (partition, batch))
        });
        while self.verify_slice(&mut all, now, start) {
            client.io.yield_now().await;
        }
    }

    /// Verifies batches, each with its partition, for [`VERIFICATION_SLICE`]. Returns false if none is left.
    fn verify_slice<'r>(
        &mut self,
        all: &mut impl Iterator<Item = (i32, BatchView<'r>)>,
        now: Instant,
        start: Instant,
    ) -> bool {
        let Consumer { client, shared, job, .. } = self.consumer;
        let end = client.io.now() + VERIFICATION_SLICE;
        let mut totals = Totals { last: now, ..Totals::default() };
        let mut counters = shared.counters(&client.io);
        let has_more = all.any(|(partition, batch)| {
            let mut last_due = 0;
            let failures = self.verifier.verify(&job.subscription, partition, &batch, |stamped, bytes| {
                totals.records += 1;
                totals.bytes += bytes as u64;
                let is_new = std::mem::replace(&mut last_due, stamped.due_ns) != stamped.due_ns;
                let is_current = stamped.due_ns >= start.0 && payload::clock_of(stamped.producer) == self.clock;
                if is_current && (is_new || job.settings.samples_records) {
                    counters.sample(Metric::EndToEnd, Instant(stamped.due_ns), now, 1);
                }
            });
            failures.into_iter().for_each(|message| shared.fail(Cause::WrongRecords.with(message)));
            client.io.now() >= end
        });
        counters.consumed.add(totals);
        job.subscription.consumed.fetch_add(totals.records, Relaxed);
        if job.settings.max_records.is_some_and(|limit| job.subscription.consumed.load(Relaxed) >= limit) {
            shared.stop_consumers.set();
        }
        has_more
    }
}
