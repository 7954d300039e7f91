//! The leader side of replication: pushing batches to followers.
//!
//! Batches still in memory are sent immediately, even before the leader has flushed them. Concurrently, followers that
//! are catching up are served from segment files, a limited amount at a time.
//!
//! Invariant: at most two replication messages are buffered for a follower, however slow it is. Everything else stays
//! in the log.

use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_replication::message::{Append, AppendResponse, Message};
use engine_replication::{Backlog, BrokerIncarnation};
use engine_runtime::io::{BYTES_PER_COST, YieldBudget};
use engine_runtime::stats::DiskWork;
use futures_lite::future::{or, zip};
use wire::record::batch::batches;

use super::config::ReplicationConfig;
use super::dependencies::Dependencies;
use super::link_table::LinkTable;
use super::liveness::Liveness;
use super::local::LocalReplicas;
use super::rpc::Frame;
use super::throttles::{Credit, follower_rate, leader_rate, move_rate};
use crate::log::PartitionId;
use crate::log::maintenance::retention;
use crate::log::partition::gaps;
use crate::log::partition::reader::{ReadBounds, ReadOutcome, WaitPolicy};
use crate::log::recovery::append_times::TimeSpan;
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::fetch::Fetcher;
use crate::shard::message::{Reply, Request};
use crate::shard::partition::link::{Link, PartitionQueue};
use crate::shard::partition::replica_state::follower_link::Throttles;
use crate::shard::partition::replica_state::view;

/// Target size of one replication message to a follower, in bytes. The next message is built only when less than this
/// is waiting to be sent.
const FRAME_BYTES: usize = 1 << 20;
/// Estimated per-partition overhead in a replication message, in bytes, on top of the batches.
const APPEND_OVERHEAD_BYTES: usize = 128;
/// Size in bytes of each segment read for a follower that is catching up. The next read starts only when fewer bytes
/// than this are waiting to be sent to the follower.
const CATCH_UP_READ_BYTES: usize = 512 << 10;
/// Delay before a failed log read for a follower is retried.
const READ_RETRY_DELAY: Duration = Duration::from_secs(1);

type Appends = Vec<(PartitionId, (Append, Vec<Bytes>))>;

/// The outcome of trying to send a follower the next batches of a partition from memory, without reading the disk.
enum SendOutcome {
    Nothing,
    Bytes(usize),
    NotInMemory,
    Throttled,
    /// The batches must wait for the window of the follower's broker.
    Backlog,
}

/// The next send of one partition to a follower.
struct Due {
    offsets: Range<i64>,
    throttles: Throttles,
    backlog: Option<Backlog>,
}

/// The bytes of one send from segments.
#[derive(Default)]
struct Sent {
    bytes: usize,
    /// The part that counts against the throttle of an operation.
    move_bytes: usize,
    /// The end offset of the batches.
    end: i64,
}

/// Sends the logs of the partitions that this shard leads over the links to their followers.
pub(super) struct LogSender {
    context: Rc<ShardContext>,
    fetcher: Rc<Fetcher>,
    router: Upcall<dyn RequestRouter>,
    config: ReplicationConfig,
    links: Rc<LinkTable>,
    liveness: Rc<Liveness>,
    replicas: Rc<LocalReplicas>,
}

impl LogSender {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        config: ReplicationConfig,
        links: &Rc<LinkTable>,
        liveness: &Rc<Liveness>,
        replicas: &Rc<LocalReplicas>,
    ) -> LogSender {
        LogSender {
            context: dependencies.context.clone(),
            fetcher: dependencies.fetcher.clone(),
            router: dependencies.router.clone(),
            config,
            links: links.clone(),
            liveness: liveness.clone(),
            replicas: replicas.clone(),
        }
    }

    /// Serves the followers behind `link`, which has just connected. Runs for as long as the connection lasts.
    pub(super) async fn send_to_followers(&self, link: &Link) -> io::Result<()> {
        self.probe_all(link).await;
        let catch_up =
            or(self.send_from_segments(link, &link.urgent), self.send_from_segments(link, &link.catching_up));
        or(self.send_from_memory(link), or(catch_up, self.send_throttled(link))).await
    }

    /// Asks the follower where its log ends, for each partition replicated over `link`. This is needed because batches
    /// sent on the previous connection may have been lost.
    async fn probe_all(&self, link: &Link) {
        let ids: Vec<PartitionId> = {
            let partitions = self.context.partitions.borrow();
            partitions
                .iter()
                .filter(|(_, it)| it.replicated.as_ref().is_some_and(|it| it.follower_on(link).is_some()))
                .map(|(id, _)| *id)
                .collect()
        };
        let probe = |id| {
            self.replicas.with_replica(id, |it, log| it.replica_mut().on_link_broken(link.broker, log));
            link.due.push(id);
        };
        YieldBudget::new(&self.context.io).map(ids, probe).await;
    }

    /// Sends batches that are still in memory to the follower, for each partition queued on `link`. Runs for as long as
    /// the connection lasts.
    async fn send_from_memory(&self, link: &Link) -> io::Result<()> {
        let yield_budget = YieldBudget::new(&self.context.io);
        loop {
            link.due.wait_non_empty().await;
            link.wait_for_capacity(self.links.send_bytes(link, FRAME_BYTES)).await;
            let max_bytes = self.links.send_bytes(link, FRAME_BYTES);
            let mut appends = Vec::new();
            let mut bytes = 0;
            let mut cost = 0;
            while bytes < max_bytes
                && let Some(id) = link.due.pop()
            {
                cost += 1;
                match self.add_from_memory(link, id, max_bytes - bytes, &mut appends) {
                    SendOutcome::Nothing => {}
                    SendOutcome::Bytes(added) => {
                        bytes += APPEND_OVERHEAD_BYTES + added;
                        link.due.push(id);
                    }
                    SendOutcome::NotInMemory if self.is_awaited(link, id) => link.urgent.push(id),
                    SendOutcome::NotInMemory | SendOutcome::Backlog => link.catching_up.push(id),
                    SendOutcome::Throttled => link.throttled.push(id),
                }
            }
            self.push_appends(link, appends);
            yield_budget.spend(cost + bytes / BYTES_PER_COST).await;
        }
    }

    fn add_from_memory(&self, link: &Link, id: PartitionId, max_bytes: usize, appends: &mut Appends) -> SendOutcome {
        let Some(Due { offsets, throttles, backlog }) = self.to_send(link, id) else { return SendOutcome::Nothing };
        let chunks = match offsets.is_empty() {
            true => Some(Vec::new()),
            false if throttles != Throttles::default() => return SendOutcome::Throttled,
            false if backlog.is_some() && !self.is_awaited(link, id) => return SendOutcome::Backlog,
            false => self.context.partitions.borrow()[&id].log.borrow().read_for_follower(offsets.clone(), max_bytes),
        };
        let Some(chunks) = chunks else { return SendOutcome::NotInMemory };
        self.add_append(link, id, offsets, chunks, appends).map_or(SendOutcome::NotInMemory, SendOutcome::Bytes)
    }

    /// Returns what to send to the follower next, or `None` if nothing is to be sent.
    fn to_send(&self, link: &Link, id: PartitionId) -> Option<Due> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id)?;
        let it = partition.replicated.as_ref()?;
        let follower = it.follower_on(link)?;
        let now = self.context.io.coarse_now();
        let offsets = it.replica().to_send(now, link.broker, view(&partition.log.borrow()))?;
        let mut throttles = follower.throttles_at(offsets.start);
        if throttles != Throttles::default() && it.replica().maximal_isr().any(|broker| broker == link.broker) {
            throttles = Throttles::default();
        }
        Some(Due { backlog: it.replica().backlog_of(now, link.broker, &offsets), offsets, throttles })
    }

    /// Notes that `bytes` with the offsets `sent` went to the follower, and returns the part that counts against the
    /// throttle of an operation. `durable_end` is that of the log before the batches were read.
    fn charge_move(&self, link: &Link, id: PartitionId, sent: Range<i64>, bytes: usize, durable_end: i64) -> usize {
        let partitions = self.context.partitions.borrow();
        let Some(partition) = partitions.get(&id) else { return 0 };
        let Some(follower) = partition.replicated.as_ref().and_then(|it| it.follower_on(link)) else { return 0 };
        let end = sent.end;
        let unflushed = durable_end..partition.log.borrow().log_end_offset();
        let Some(charged) = follower.charge_move(sent, bytes, unflushed) else { return 0 };
        if !follower.throttles_at(end).is_move {
            link.due.push(id);
        }
        charged
    }

    /// Adds one partition's batches, `chunks`, to `appends`, the replication message being built for a follower.
    /// Returns their size in bytes. Returns `None` and adds nothing if they have an offset gap that compaction did not
    /// cause.
    ///
    /// `offsets` is the range that the follower needs next, as just returned by [`Self::to_send`]. `chunks` must begin
    /// at its start, but need not reach its end.
    fn add_append(
        &self,
        link: &Link,
        id: PartitionId,
        offsets: Range<i64>,
        chunks: Vec<Bytes>,
        appends: &mut Appends,
    ) -> Option<usize> {
        let mut partitions = self.context.partitions.borrow_mut();
        let partition = partitions.get_mut(&id).expect("a partition with batches to send must exist");
        let log = partition.log.borrow();
        let bytes = chunks.iter().map(Bytes::len).sum();
        let end =
            if offsets.is_empty() { offsets.end } else { gaps::covered_end_offset(&log, offsets.clone(), &chunks)? };
        let replicated = partition.replicated.as_mut().expect("a leader partition must have replication state");
        let backlog = replicated.replica().backlog_of(self.context.io.coarse_now(), link.broker, &offsets);
        let is_backlog = backlog == Some(Backlog::Returning)
            && replicated.follower_on(link).is_some_and(|it| it.throttles_at(offsets.start) == Throttles::default());
        let replica = replicated.replica_mut();
        let first =
            chunks.first().and_then(|chunk| batches(chunk).flatten().next()).filter(|batch| batch.record_count() > 0);
        let first_batch = first.map_or(offsets.start, |batch| batch.base_offset().min(offsets.start));
        // Unflushed batches are new, so the usual append needs no clock reading.
        let (age_ms, append_ages) = match !offsets.is_empty() && end <= log.durable_end_offset() {
            true => (
                retention::min_age_ms(
                    &log,
                    offsets.start..end,
                    self.context.steady_clock.earliest_now_ms(&self.context.io),
                ),
                append_ages(
                    log.append_times_for_follower(offsets.start..end),
                    self.context.steady_clock.uncorrected_now_ms(&self.context.io),
                ),
            ),
            false => (0, Vec::new()),
        };
        let mut append = Append {
            first_batch,
            age_ms,
            append_ages,
            is_backlog,
            ..replica.send(link.broker, offsets.start..end, view(&log))
        };
        if planted!(AppendByBase)
            && let Some(batch) = first
        {
            append.from = batch.base_offset().max(append.from);
        }
        appends.push((id, (append, chunks)));
        link.stats.sent_bytes.add(bytes as u64);
        link.catch_up.borrow_mut().on_append(bytes);
        Some(bytes)
    }

    fn push_appends(&self, link: &Link, appends: Appends) {
        if !appends.is_empty() {
            link.outbox.push(self.config.own, &Frame::Replication(Message::Appends(appends)));
        }
    }

    /// Reads batches from segment files and sends them over `link`, for the partitions in `queue`, in which the
    /// follower is catching up. Runs for as long as the connection lasts.
    async fn send_from_segments(&self, link: &Link, queue: &PartitionQueue) -> io::Result<()> {
        loop {
            queue.wait_non_empty().await;
            link.wait_for_capacity(self.links.send_bytes(link, CATCH_UP_READ_BYTES)).await;
            let Some(id) = queue.pop() else { continue };
            // The urgent partitions must not queue behind one that waits for the window.
            if std::ptr::eq(queue, &raw const link.urgent) && !self.is_awaited(link, id) {
                link.catching_up.push(id);
                continue;
            }
            // A partition that has become throttled moves to the other queue at the next tick.
            if self.to_send(link, id).is_some_and(|due| due.throttles == Throttles::default()) {
                self.send_piece(link, id, self.links.send_bytes(link, CATCH_UP_READ_BYTES)).await;
            }
        }
    }

    /// Sends batches over `link` for the partitions that a replication throttle applies to, as fast as the throttles
    /// allow. Runs for as long as the connection lasts.
    async fn send_throttled(&self, link: &Link) -> io::Result<()> {
        let context = &*self.context;
        let mut leader_credit = Credit::default();
        let mut follower_credit = Credit::default();
        let mut sender_credit = Credit::default();
        let mut receiver_credit = Credit::default();
        loop {
            link.throttled.wait_non_empty().await;
            let Some(id) = link.throttled.pop() else { continue };
            let Some(due) = self.to_send(link, id) else { continue };
            let Throttles { leader_side, follower_side, is_move } = due.throttles;
            let from_leader = async |bytes| {
                context.rate_limiters.leader.acquire(&context.io, bytes, || leader_rate(context)).await;
                true
            };
            let from_follower =
                async |bytes| self.acquire_from_follower(link, id, Request::AcquireFollowerRate(bytes)).await;
            let allowed = zip(
                leader_credit.available(leader_side.then(|| leader_rate(context)), from_leader),
                follower_credit.available(follower_side.then(|| follower_rate(context, link.broker)), from_follower),
            );
            let from_sender = async |bytes| {
                context.rate_limiters.sent_moves.acquire(&context.io, bytes, || move_rate(context)).await;
                true
            };
            let from_receiver =
                async |bytes| self.acquire_from_follower(link, id, Request::AcquireMoveRate(bytes)).await;
            let rate = is_move.then(|| move_rate(context));
            let allowed_move =
                zip(sender_credit.available(rate, from_sender), receiver_credit.available(rate, from_receiver));
            // Without credit, the next tick queues the partition again.
            let ((Some(by_leader), Some(by_follower)), (Some(by_sender), Some(by_receiver))) =
                zip(allowed, allowed_move).await
            else {
                continue;
            };
            link.wait_for_capacity(CATCH_UP_READ_BYTES).await;
            let max_bytes = CATCH_UP_READ_BYTES.min(by_leader).min(by_follower).min(by_sender).min(by_receiver);
            let sent = self.send_piece(link, id, max_bytes).await;
            leader_credit.spend(sent.bytes);
            follower_credit.spend(sent.bytes);
            sender_credit.spend(sent.move_bytes);
            receiver_credit.spend(sent.move_bytes);
        }
    }

    /// Sends the follower a `request` for credit under one of its throttles. Returns true once the credit is granted.
    async fn acquire_from_follower(&self, link: &Link, id: PartitionId, request: Request) -> bool {
        let reply = self.router.get().route_to_broker(link.broker, id, request);
        matches!(reply.await, Some(Reply::AcquireFollowerRate))
    }

    /// Sends a partition's next durable batches: up to `max_bytes`, but at least one. Unless a commit waits for them,
    /// they wait for the window of the follower's broker.
    async fn send_piece(&self, link: &Link, id: PartitionId, max_bytes: usize) -> Sent {
        let admitted = match self.is_awaited(link, id) {
            true => None,
            false => Some(self.links.catch_ups.admit(&self.context.io, link.broker).await),
        };
        let max_bytes = admitted.as_ref().map_or(max_bytes, |(_, piece_bytes)| max_bytes.min(*piece_bytes));
        let sent = self.try_send_piece(link, id, max_bytes).await.unwrap_or_else(|error| {
            tracing::error!(
                partition = %self.context.partition_name(id),
                follower = link.broker,
                "failed to read the log for a follower that is catching up ({error}); will retry"
            );
            self.replicas.with_replica(id, |it, _| {
                it.replica_mut().pause_follower(link.broker, self.context.io.now() + READ_RETRY_DELAY)
            });
            Sent::default()
        });
        if let Some((piece, _)) = admitted.filter(|_| sent.bytes > 0) {
            link.catch_up.borrow_mut().on_sent(piece, (id, sent.end), sent.bytes, link.stats.lag.get());
        }
        self.context.io.yield_now().await;
        sent
    }

    /// Returns true if the partition's commits wait for the follower behind `link`: the follower is in the maximal ISR,
    /// or the ISR is below its minimum.
    fn is_awaited(&self, link: &Link, id: PartitionId) -> bool {
        let partitions = self.context.partitions.borrow();
        let replica = partitions.get(&id).and_then(|it| it.replicated.as_ref()).map(|it| it.replica());
        replica.is_some_and(|it| !it.has_enough_replicas() || it.maximal_isr().any(|broker| broker == link.broker))
    }

    async fn try_send_piece(&self, link: &Link, id: PartitionId, max_bytes: usize) -> io::Result<Sent> {
        let Some(Due { offsets, .. }) = self.to_send(link, id) else { return Ok(Sent::default()) };
        let (log, epoch) = self
            .context
            .partitions
            .borrow()
            .get(&id)
            .map(|it| (it.log.clone(), it.epoch_if_leader()))
            .expect("a partition with batches to send must exist");
        let durable_end = log.borrow().durable_end_offset();
        let end = offsets.end.min(durable_end);
        // Not durable yet. The next tick queues the partition again.
        if end <= offsets.start {
            if !offsets.is_empty() {
                self.charge_move(link, id, offsets.start..offsets.start, 0, durable_end);
            }
            return Ok(Sent::default());
        }
        let bounds = ReadBounds {
            offset: offsets.start,
            end_offset: end,
            max_bytes,
            at_least_one: true,
            wait_policy: WaitPolicy::Urgent,
            work: if self.is_awaited(link, id) { DiskWork::Urgent } else { DiskWork::CatchUp },
        };
        let found = self.fetcher.read_log(&log, bounds).await;
        let is_same = self.context.leads_in(id) == epoch;
        link.due.push(id);
        if !is_same || self.to_send(link, id).is_none_or(|now| now.offsets.start != offsets.start) {
            return Ok(Sent::default());
        }
        let corrupt = || io::Error::other(format!("the records at offset {} are corrupt", offsets.start));
        let ReadOutcome::Batches(chunks) = found? else { return Err(corrupt()) };
        let mut appends = Vec::new();
        let bytes = self.add_append(link, id, offsets.start..end, chunks, &mut appends).ok_or_else(corrupt)?;
        let sent_end = appends.last().map_or(offsets.start, |(_, (append, _))| append.to);
        self.push_appends(link, appends);
        Ok(Sent {
            bytes,
            end: sent_end,
            move_bytes: self.charge_move(link, id, offsets.start..sent_end, bytes, durable_end),
        })
    }

    /// Handles a follower's response to an append.
    pub(super) fn handle_follower_response(
        &self,
        link: &Link,
        from: BrokerIncarnation,
        id: PartitionId,
        response: &AppendResponse,
    ) {
        let timeouts = self.config.timeouts;
        let now = self.context.io.now();
        link.catch_up.borrow_mut().on_response(now, id, response);
        let may_resume = self.replicas.with_replica(id, |it, log| {
            let may_resume = it.replica().resumes_on_progress(from.broker);
            if matches!(response, AppendResponse::Fenced(epoch) if *epoch > it.replica().epoch()) {
                self.liveness.mark_image_stale();
            }
            it.replica_mut().on_response(now, from, response, log, timeouts);
            may_resume
        });
        if may_resume == Some(true) || matches!(response, AppendResponse::Mismatch(..)) {
            link.due.push(id);
        }
    }
}

/// Converts `spans` to [`Append::append_ages`]. Each age is that of the middle of a second, so that a follower with the
/// same clock arrives at the same second.
fn append_ages(spans: &[TimeSpan], now_ms: i64) -> Vec<(i64, u64, u64)> {
    if spans.first().is_none_or(|span| i64::from(span.first_s) * 1000 >= now_ms) {
        return Vec::new();
    }
    let age_ms = |second: u32| u64::try_from(now_ms - (i64::from(second) * 1000 - 500)).unwrap_or(0);
    spans.iter().map(|span| (span.offset, age_ms(span.first_s), age_ms(span.last_s))).collect()
}
