//! One connection to a broker of the source, and the partitions that are fetched through it.
//!
//! A link keeps one Fetch in flight, in a fetch session (KIP-227). It *visits* only the partitions that a response or a
//! timer has touched, so an idle partition costs nothing. A visit decides whether the partition is in the session.
//!
//! The link fetches again while the last response is being replicated, and waits for the one before. The followers are
//! therefore at most two responses behind.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use engine_client::error::check;
use engine_client::metadata::{EARLIEST, LATEST};
use engine_client::quota::QuotaLimit;
use engine_metadata::mirrors::{Position, Stop};
use engine_runtime::io::{BYTES_PER_COST, Class, Instant, Io, SharedRateLimiter, YieldBudget};
use engine_storage::shard::reports::mirrors::Leadership;
use engine_storage::shard::{BatchSummary, MirroredLog, Refusal, Shard};
use session::{FetchSession, FetchedPartition, Key, Wanted};
use wire::protocol::{ApiKey, ErrorCode};
use wire::record::control::reset_marker;
use wire::record::{BatchView, batches};

use super::copier::{CopiedPartition, Copier, Inbox};
use super::fetch_size::MIN_FETCH_BYTES;
use super::log_start::{DELETION_WAITS, allowed_start};
use super::partition::{Failure, Fetched, Local, Next, Plan};
use super::source::{Address, Query, SourceConnection, describe};

mod session;

/// The longest wait of the source for new records, and so the longest delay of a new partition.
const MAX_WAIT: Duration = Duration::from_millis(500);
/// The shortest time between two fetches that return nothing, and between two visits of a waiting partition.
const MIN_WAIT: Duration = Duration::from_millis(10);
/// How long a fetch waits for the commit of earlier responses. A failed follower then only slows the link down.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The shortest pause after a throttle. A small fetch gets a few milliseconds, although the quota stays used up.
const MIN_THROTTLE: Duration = Duration::from_millis(100);
/// The longest throttle time of the source that is obeyed at once.
const MAX_THROTTLE: Duration = Duration::from_secs(30);
/// How long a partition may be behind before it moves to the lane for backlogs.
const BACKLOG_DELAY: Duration = Duration::from_secs(3);
/// The interval at which the positions of compacted partitions are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_mins(1);
/// The interval at which a partition looks whether its log start offset may advance.
const HELD_START_INTERVAL: Duration = Duration::from_secs(2);
/// The first version of Fetch with the log start offset.
const MIN_FETCH_VERSION: i16 = 5;

/// Separates the partitions with a backlog from the others, whose new records would wait behind it (M2).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Lane {
    Tail,
    Backlog,
}

/// The reason why a partition leaves the fetch session.
enum Interruption {
    /// The local log cannot be changed now.
    Refused(Refusal),
    /// The partition waits for a commit or for the controller.
    Waiting,
    /// The source has responded with this error code.
    Source(i16),
    Failed(Failure),
}

impl From<Refusal> for Interruption {
    fn from(refusal: Refusal) -> Interruption {
        Interruption::Refused(refusal)
    }
}

impl From<Failure> for Interruption {
    fn from(failure: Failure) -> Interruption {
        Interruption::Failed(failure)
    }
}

pub(super) struct Link {
    copier: Rc<Copier>,
    io: Io,
    shard: Rc<Shard>,
    address: Address,
    lane: Lane,
    inbox: Rc<Inbox>,
    partitions: BTreeMap<Key, CopiedPartition>,
    /// The partitions to visit before the next fetch.
    touched: BTreeSet<Key>,
    /// The time of a later visit for each partition that needs one, and the earliest of those times.
    timers: BTreeMap<Key, Instant>,
    next_timer: Option<Instant>,
    session: FetchSession,
    quota_limit: QuotaLimit,
    /// When the last Fetch that has been processed was sent.
    fetched_at: Rc<Cell<Instant>>,
    /// The log ends after the last response.
    uncommitted: Vec<(Leadership, i64)>,
    seen_cancellations: u64,
    next_refresh: Instant,
    yield_budget: Rc<YieldBudget>,
}

impl Link {
    pub(super) fn start(copier: &Rc<Copier>, (address, lane): (Address, Lane)) -> Rc<Inbox> {
        let io = copier.mirroring.io();
        let link = Link {
            copier: copier.clone(),
            io: io.clone(),
            shard: copier.mirroring.core.shard(),
            address,
            lane,
            inbox: Rc::default(),
            partitions: BTreeMap::new(),
            touched: BTreeSet::new(),
            timers: BTreeMap::new(),
            next_timer: None,
            session: FetchSession::default(),
            quota_limit: QuotaLimit::default(),
            fetched_at: Rc::default(),
            uncommitted: Vec::new(),
            seen_cancellations: 0,
            next_refresh: io.now() + REFRESH_INTERVAL,
            yield_budget: Rc::new(YieldBudget::new(io)),
        };
        let inbox = link.inbox.clone();
        io.spawn(if lane == Lane::Tail { Class::Replication } else { Class::CatchUp }, link.run());
        inbox
    }

    /// Ends after an error, or when the link has no partitions. Returns all partitions to the copier.
    async fn run(mut self) {
        let problem: Option<Rc<str>> = self.serve().await.err().map(|error| describe(&error).into());
        self.copier.links.borrow_mut().remove(&(self.address.clone(), self.lane));
        let all = std::mem::take(&mut self.partitions).into_values().chain(self.inbox.partitions.take());
        self.yield_budget.map(all, |partition| self.copier.take_back(partition, problem.as_ref())).await;
    }

    async fn serve(&mut self) -> Result<()> {
        let mut connection = self.copier.source.connect(&self.address).await?;
        let version = connection.version(ApiKey::Fetch)?;
        ensure!(version >= MIN_FETCH_VERSION, "the source is older than Kafka 1.1");
        loop {
            let generation = self.inbox.added.generation();
            self.collect();
            if self.partitions.is_empty() {
                return Ok(());
            }
            let visited = self.visit_touched(&mut connection).await;
            visited.with_context(|| format!("cannot check the logs of the source's broker at {}", self.address))?;
            let now = self.io.now();
            let wait = self.next_timer.map_or(MAX_WAIT, |at| at.since(now)).clamp(MIN_WAIT, MAX_WAIT);
            if self.session.is_empty() {
                self.io.timeout(wait, self.inbox.added.notified_since(generation)).await;
            } else {
                let fetched = self.fetch(&mut connection, version, wait).await;
                fetched.with_context(|| format!("cannot fetch from the source's broker at {}", self.address))?;
            }
        }
    }

    /// Adds the new partitions, drops the cancelled ones, and touches those whose timers have expired.
    fn collect(&mut self) {
        if std::mem::replace(&mut self.seen_cancellations, self.copier.cancellations.get()) != self.seen_cancellations {
            let cancelled = self.partitions.iter().filter(|(_, partition)| partition.is_cancelled.get());
            Vec::from_iter(cancelled.map(|(key, _)| key.clone())).iter().for_each(|key| drop(self.remove(key)));
        }
        for partition in self.inbox.partitions.take().into_iter().filter(|it| !it.is_cancelled.get()) {
            let key = (partition.topic.clone(), partition.at.id.partition);
            self.remove(&key);
            self.touched.insert(key.clone());
            self.partitions.insert(key, partition);
        }
        let now = self.io.now();
        if self.next_timer.is_some_and(|at| at <= now) {
            self.touched.extend(self.timers.extract_if(.., |_, at| *at <= now + MIN_WAIT).map(|(key, _)| key));
            self.next_timer = self.timers.values().copied().min();
        }
        if now >= self.next_refresh {
            self.next_refresh = now + REFRESH_INTERVAL;
            self.refresh_positions();
        }
    }

    fn refresh_positions(&mut self) {
        let mirroring = &self.copier.mirroring;
        let image = mirroring.image();
        for partition in self.partitions.values_mut() {
            let position = image.mirrors.position(partition.at.id);
            if let Ok(log) = self.shard.mirrored_log(partition.at)
                && !partition.awaits_controller(mirroring, position)
                && let Some(next) = partition.copy.refreshed_position(&local(&self.io, partition, log, position))
            {
                partition.propose(mirroring, next);
            }
        }
    }

    fn remove(&mut self, key: &Key) -> Option<CopiedPartition> {
        self.session.set(key, None);
        self.timers.remove(key);
        self.touched.remove(key);
        self.partitions.remove(key).inspect(CopiedPartition::leave_end)
    }

    fn set_timer(&mut self, key: &Key, delay: Duration) {
        let at = self.io.coarse_now() + delay;
        self.timers.insert(key.clone(), at);
        self.next_timer = Some(self.next_timer.map_or(at, |next| next.min(at)));
    }

    fn interrupt(&mut self, key: &Key, interruption: Interruption) {
        let Some(partition) = self.partitions.get_mut(key) else { return };
        partition.leave_end();
        self.session.set(key, None);
        self.touched.remove(key);
        let problem: Option<Rc<str>> = match interruption {
            Interruption::Waiting => {
                let delay = (partition.fail(None) / 4).min(MAX_WAIT);
                return self.set_timer(key, delay);
            }
            Interruption::Refused(refusal) => {
                let delay = partition.fail(Some(&refusal.to_string().into()));
                // Each attempt fetches the records again, and a shortage of space or a stall lasts.
                let is_lasting = matches!(
                    refusal,
                    Refusal::MaxDisk | Refusal::Storage | Refusal::Stalled | Refusal::TooManySegments
                );
                return self.set_timer(key, if is_lasting { delay } else { delay.min(MAX_WAIT) });
            }
            Interruption::Source(code) => {
                check(code).context("the source does not serve the partition").err().map(|it| describe(&it).into())
            }
            Interruption::Failed(Failure::Retry(problem)) => Some(problem.into()),
            Interruption::Failed(Failure::Stop(stop)) => {
                partition.stop = Some(stop);
                None
            }
        };
        self.remove(key).into_iter().for_each(|partition| self.copier.take_back(partition, problem.as_ref()));
    }

    /// Visits partitions until each is in the session or waits.
    async fn visit_touched(&mut self, connection: &mut SourceConnection) -> Result<()> {
        while !self.touched.is_empty() {
            let mut epoch_checks = Vec::new();
            let mut out_of_range = Vec::new();
            let mut stops = Vec::new();
            while let Some(key) = self.touched.pop_first() {
                self.yield_budget.spend(1).await;
                match self.visit(&key).await {
                    Ok(Some(Next::EpochEnd(epoch))) => epoch_checks.push((key, epoch)),
                    Ok(Some(_)) => out_of_range.push(key),
                    Ok(None) => {}
                    Err(interruption) => self.interrupt(&key, interruption),
                }
            }
            if !epoch_checks.is_empty() {
                let (keys, epochs): (Vec<_>, Vec<_>) = epoch_checks.into_iter().unzip();
                let ends = connection.epoch_ends(&self.queries(&keys), &epochs).await?;
                for ((key, asked), end) in keys.iter().zip(epochs).zip(ends) {
                    self.apply_answer(key, end, &mut stops, |it, log, end| it.copy.on_epoch_end(log, asked, end));
                }
            }
            if !out_of_range.is_empty() {
                let queries = self.queries(&out_of_range);
                let earliest = connection.list_offsets(&queries, EARLIEST, false).await?;
                let latest = connection.list_offsets(&queries, LATEST, false).await?;
                for ((key, earliest), latest) in out_of_range.iter().zip(earliest).zip(latest) {
                    let both = earliest.and_then(|earliest| Ok((earliest, latest?)));
                    self.apply_answer(key, both, &mut stops, |it, log, (earliest, latest)| {
                        it.copy.on_offsets(log, earliest, latest)
                    });
                }
            }
            if !stops.is_empty() {
                self.confirm_stops(connection, stops).await?;
            }
        }
        Ok(())
    }

    /// Stops partitions unless the answers were about another topic. OffsetForLeaderEpoch and ListOffsets have no topic
    /// ids, so the broker that has answered must still know each topic by its old id.
    async fn confirm_stops(&mut self, connection: &mut SourceConnection, stops: Vec<(Key, Stop)>) -> Result<()> {
        let metadata = connection.metadata(&stops.iter().map(|(key, _)| &*key.0).collect()).await?;
        for (key, stop) in stops {
            if planted!(MirrorStopsWithoutTopicId) {
                self.interrupt(&key, Interruption::Failed(Failure::Stop(stop)));
                continue;
            }
            let failure = match metadata.topics.get(&*key.0) {
                Some(Ok(topic)) if topic.is_topic(self.partitions[&key].source_id) => Failure::Stop(stop),
                _ => Failure::Retry("the topic has changed on the source"),
            };
            self.interrupt(&key, Interruption::Failed(failure));
        }
        Ok(())
    }

    fn queries<'k>(&self, keys: &'k [Key]) -> Vec<Query<'k>> {
        let epoch = |key: &Key| self.partitions[key].copy.source_epoch();
        keys.iter().map(|key| Query { topic: &key.0, partition: key.1, current_epoch: epoch(key) }).collect()
    }

    fn apply_answer<T>(
        &mut self,
        key: &Key,
        answer: Result<T, i16>,
        stops: &mut Vec<(Key, Stop)>,
        apply: impl FnOnce(&mut CopiedPartition, &MirroredLog, T) -> Result<(), Failure>,
    ) {
        let partition = self.partitions.get_mut(key).expect("a partition stays in its link during a request");
        let log = unchanged_log(&self.shard, partition);
        let applied = || Ok(apply(partition, &log?, answer.map_err(Interruption::Source)?)?);
        match applied() {
            Ok(()) => drop(self.touched.insert(key.clone())),
            Err(Interruption::Failed(Failure::Stop(stop))) => stops.push((key.clone(), stop)),
            Err(interruption) => self.interrupt(key, interruption),
        }
    }

    /// Advances a partition's log start, and puts it into the session. Returns the request that it needs first instead.
    async fn visit(&mut self, key: &Key) -> Result<Option<Next>, Interruption> {
        let mirroring = self.copier.mirroring.clone();
        let Some(partition) = self.partitions.get_mut(key).filter(|it| !it.is_cancelled.get()) else { return Ok(None) };
        let at = partition.at;
        let log = self.shard.mirrored_log(at)?;
        partition.asked_end = log.end;
        let source_start = partition.copy.wanted_start().min(log.end);
        let wanted_start = allowed_start(&self.copier, partition, &log)?;
        if wanted_start.min(log.committed_end) > log.start {
            self.shard.delete_mirrored(at, wanted_start.min(log.committed_end), false).await?;
        }
        let image = mirroring.image();
        let position = image.mirrors.position(at.id);
        if partition.awaits_controller(&mirroring, position) {
            return Err(Interruption::Waiting);
        }
        let offset = loop {
            match partition.copy.next(&log, position)? {
                Next::LastBatch => partition.copy.on_last_batch(self.shard.last_mirrored_batch(at).await?),
                Next::Fetch(offset) => break offset,
                request => {
                    self.session.set(key, None);
                    return Ok(Some(request));
                }
            }
        };
        let wanted = Wanted { topic_id: partition.source_id, offset, current_epoch: partition.copy.source_epoch() };
        self.session.set(key, Some(wanted));
        if planted!(MirrorStartNotRetried) {
            return Ok(None);
        }
        if source_start > log.start {
            self.set_timer(key, if wanted_start > log.start { MAX_WAIT } else { HELD_START_INTERVAL });
        }
        Ok(None)
    }

    async fn fetch(&mut self, connection: &mut SourceConnection, version: i16, wait: Duration) -> Result<()> {
        let copier = self.copier.clone();
        let by_rate = copier.rate.get().map_or(usize::MAX, |rate| (rate as usize / 10).max(MIN_FETCH_BYTES));
        let max_bytes = copier.mirroring.memory.fetch_bytes().min(by_rate).min(copier.fetch_size.bytes());
        let max_bytes = max_bytes.min(self.quota_limit.bytes());
        let sent_at = self.io.now();
        let response = self.session.fetch(connection, version, max_bytes, wait).await;
        let response = response.inspect_err(|_| copier.fetch_size.on_failure())?;
        copier.fetch_size.on_response(response.frame.bytes.len(), response.frame.transfer_time);
        self.quota_limit.on_response(max_bytes, response.frame.bytes.len(), response.throttle);
        let is_corelog = connection.is_corelog();
        let earlier = std::mem::take(&mut self.uncommitted);
        let mut is_busy = false;
        for fetched in &response.partitions {
            self.yield_budget.spend(1 + fetched.records.len() / BYTES_PER_COST).await;
            // Each further partition would wait just as long. The source sends its records again.
            let copied = if is_busy { Err(Refusal::Busy.into()) } else { self.copy(fetched, is_corelog).await };
            is_busy = matches!(copied, Err(Interruption::Refused(Refusal::Busy)));
            copied.unwrap_or_else(|interruption| self.interrupt(&fetched.key, interruption));
        }
        if response.is_complete {
            self.fetched_at.set(sent_at);
        }
        let bytes: usize = response.partitions.iter().map(|it| it.records.len()).sum();
        let throttle = match response.throttle {
            Duration::ZERO => Duration::ZERO,
            throttle => throttle.clamp(MIN_THROTTLE, MAX_THROTTLE),
        };
        drop(response);
        // A source that responds at once without progress must not keep the core busy.
        let pause = if self.uncommitted.is_empty() { MIN_WAIT } else { Duration::ZERO };
        let not_before = (sent_at + pause).max(self.io.now() + throttle);
        let rate = || copier.rate.get().map_or(SharedRateLimiter::UNLIMITED, |rate| rate as f64);
        if bytes > 0 {
            copier.shared.rate_limiter.acquire(&self.io, bytes as u64, rate).await;
        }
        self.shard.wait_for_commits(&earlier, self.io.now() + COMMIT_TIMEOUT).await;
        if not_before > self.io.now() {
            self.io.sleep_until(not_before).await;
        }
        Ok(())
    }

    /// Applies one partition of a response. `is_corelog` describes the source.
    async fn copy(&mut self, response: &FetchedPartition, is_corelog: bool) -> Result<(), Interruption> {
        let mirroring = self.copier.mirroring.clone();
        let key = &response.key;
        let Some(partition) = self.partitions.get_mut(key).filter(|it| !it.is_cancelled.get()) else { return Ok(()) };
        partition.leave_end();
        self.touched.insert(key.clone());
        let at = partition.at;
        let log = unchanged_log(&self.shard, partition)?;
        match response.error {
            0 => {}
            code if code == ErrorCode::OffsetOutOfRange.code() => {
                partition.copy.on_out_of_range(&log);
                return Ok(());
            }
            code => return Err(Interruption::Source(code)),
        }
        let image = mirroring.image();
        let position = image.mirrors.position(at.id);
        if partition.awaits_controller(&mirroring, position) {
            return Err(Interruption::Waiting);
        }
        let FetchedPartition { start, stable_end, end, ref records, .. } = *response;
        if start > log.end && log.start < log.end && self.copier.has_diverged.get() {
            return Err(DELETION_WAITS.into());
        }
        let fetched = Fetched { start, stable_end, end, records };
        let plan = partition.copy.plan(&local(&self.io, partition, log, position), &fetched)?;
        partition.report.source_end.set(Some(end));
        if let Plan::Record(position) = plan {
            if log.committed_end == log.end {
                partition.propose(&mirroring, position);
                partition.failures = 0;
            }
            // A request without an epoch also succeeds after an election, which only the epoch of a batch shows (M10).
            if partition.copy.source_epoch() < 0 {
                partition.copy.restart(-1);
                partition.report.checked_epoch.set(None);
            }
            return Err(Interruption::Waiting);
        }
        let appender = Appender { shard: &self.shard, io: &self.io, yield_budget: &self.yield_budget };
        let bytes = appender.append(partition, log.end, &plan, records).await?;
        self.copier.shared.copied_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let after = self.shard.mirrored_log(at)?;
        self.uncommitted.extend((after.end > log.end).then_some((at, after.end)));
        let local_after = local(&self.io, partition, after, position);
        if let Some(decided) = partition.copy.find_missing_markers(&local_after, &fetched, is_corelog)? {
            self.shard.decide_mirrored(at, decided, after.end).await?;
        }
        let is_caught_up = partition.copy.is_caught_up(&after, &fetched);
        partition.failures = 0;
        partition.report.problem.take();
        partition.report.checked_epoch.set(partition.copy.is_checked().then(|| partition.copy.source_epoch()));
        let lane = if is_caught_up {
            partition.report.caught_up_at.replace(Some(self.fetched_at.clone()));
            partition.behind_since = None;
            Lane::Tail
        } else {
            let now = self.io.coarse_now();
            let has_backlog = now.since(*partition.behind_since.get_or_insert(now)) >= BACKLOG_DELAY;
            if has_backlog && partition.copy.is_checked() { Lane::Backlog } else { self.lane }
        };
        let source_epoch = partition.copy.source_epoch();
        if lane != self.lane
            && let Some(partition) = self.remove(key)
        {
            self.copier.route(partition, (self.address.clone(), lane), source_epoch);
        }
        Ok(())
    }
}

/// Returns the log that a response refers to. A cancelled link can append one more batch after its successor has asked.
fn unchanged_log(shard: &Shard, partition: &CopiedPartition) -> Result<MirroredLog, Interruption> {
    let log = shard.mirrored_log(partition.at)?;
    if planted!(MirrorAppendsAfterStaleCheck) {
        return Ok(log);
    }
    if log.end != partition.asked_end {
        return Err(Failure::Retry("the local log has changed during a request").into());
    }
    Ok(log)
}

fn local<'a>(io: &Io, partition: &CopiedPartition, log: MirroredLog, position: &'a Position) -> Local<'a> {
    let now_ms = io.wall_clock_ms();
    let behind = partition.report.caught_up_at.borrow().as_ref().map(|at| io.coarse_now().since(at.get()));
    let caught_up_ms = behind.map_or(0, |behind| now_ms - behind.as_millis() as i64);
    Local { log, position, leader_epoch: partition.at.epoch, caught_up_ms, now_ms }
}

/// Carries out a [`Plan::Append`].
struct Appender<'a> {
    shard: &'a Rc<Shard>,
    io: &'a Io,
    yield_budget: &'a YieldBudget,
}

impl Appender<'_> {
    /// Changes a log that ends at `end`. Returns the bytes of the copied batches.
    async fn append(
        &self,
        partition: &mut CopiedPartition,
        mut end: i64,
        plan: &Plan,
        records: &[u8],
    ) -> Result<usize, Refusal> {
        let Plan::Append { deletes_log, resets, fill_to, batches: range } = plan else { return Ok(0) };
        let at = partition.at;
        if *deletes_log {
            self.shard.delete_mirrored(at, end, true).await?;
        }
        if *resets {
            let marker = reset_marker(self.io.wall_clock_ms());
            end = self.shard.append_mirrored(at, end, &BatchView::parse(&marker).expect("a marker must parse")).await?;
        }
        self.shard.fill_mirrored(at, end, *fill_to).await?;
        end = *fill_to;
        let mut bytes = 0;
        for batch in batches(&records[range.clone()]).map(|batch| batch.expect("the plan has checked the batch")) {
            self.yield_budget.spend(1 + batch.total_size() / BYTES_PER_COST).await;
            let mut is_cancelled = partition.is_cancelled.get();
            if planted!(MirrorAppendsAfterStaleCheck) {
                is_cancelled = false;
            }
            if is_cancelled {
                return Err(Refusal::Changed);
            }
            // An empty batch could open a transaction whose marker the source has removed.
            let summary = BatchSummary::of(&batch);
            let gap_end = if summary.has_records { summary.base_offset } else { summary.end_offset };
            if gap_end > end {
                self.shard.fill_mirrored(at, end, gap_end).await?;
            }
            if summary.has_records {
                self.shard.append_mirrored(at, gap_end, &batch).await?;
                partition.copy.on_appended(summary);
                bytes += batch.total_size();
            }
            end = summary.end_offset;
        }
        Ok(bytes)
    }
}
