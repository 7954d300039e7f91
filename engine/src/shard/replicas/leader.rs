//! The leader side of replication: pushing batches to followers.
//!
//! Batches still in memory are sent immediately, even before the leader's own flush. Concurrently, followers that are
//! catching up are served from segments, one piece at a time.
//!
//! Invariant: at most two frames are buffered for a follower, however slow it is. Everything else stays in the log.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;

use super::links::{Frame, Link};
use super::throttles::Throttles;
use super::view;
use crate::io::{BYTES_PER_COST, Pace, RateLimiter};
use crate::log::PartitionId;
use crate::log::partition::reader::Found;
use crate::record::batch::batches;
use crate::replication::Process;
use crate::replication::message::{Answer, Append, Message};
use crate::shard::Shard;

/// Target size of a frame of appends, in bytes. The next frame is built only when less than this is queued.
const FRAME_BYTES: usize = 1 << 20;
/// Bytes counted for each append in addition to its batches.
const APPEND_BYTES: usize = 128;
/// Bytes read from a segment at a time for a follower that is catching up. A read starts only when less than this is
/// queued.
const PIECE_BYTES: usize = 512 << 10;
/// Delay before a failed log read for a follower is retried.
const READ_RETRY: Duration = Duration::from_secs(1);
/// A throttled read covers this much time at the configured rate, or at least one batch.
const THROTTLE_STEP: Duration = Duration::from_millis(250);
/// Maximum pause after a throttled send, however low the rate.
const LONGEST_THROTTLE: Duration = Duration::from_secs(10);

type Appends = Vec<(PartitionId, (Append, Vec<Bytes>))>;

/// A leader partition's link to one follower, with the throttles that apply to it.
pub(super) struct Outlet {
    pub link: Rc<Link>,
    throttles: Throttles,
    /// This partition's contribution to the link's lag metric, in offsets.
    lag: Cell<i64>,
}

impl Outlet {
    pub(super) fn new(link: Rc<Link>, throttles: Throttles) -> Outlet {
        Outlet { link, throttles, lag: Cell::new(0) }
    }

    /// Updates the lag metric: the follower now trails by `lag` offsets.
    pub(super) fn count_lag(&self, lag: i64) {
        self.link.stats.lag.add(lag - self.lag.replace(lag));
    }
}

impl Drop for Outlet {
    fn drop(&mut self) {
        self.count_lag(0);
    }
}

/// The outcome of trying to send a partition's next batches from memory.
enum Sent {
    Nothing,
    Bytes(usize),
    NotInMemory,
}

impl Shard {
    /// Sends in-memory batches of the link's due partitions, for as long as the connection lasts.
    pub(super) async fn send_from_memory(&self, link: &Link) -> io::Result<()> {
        let pace = Pace::new(&self.context.io);
        loop {
            link.due.any().await;
            link.room(FRAME_BYTES).await;
            let (mut appends, mut bytes, mut cost) = (Vec::new(), 0, 0);
            while bytes < FRAME_BYTES
                && let Some(id) = link.due.pop()
            {
                cost += 1;
                match self.add_from_memory(link, id, FRAME_BYTES - bytes, &mut appends) {
                    Sent::Nothing => {}
                    Sent::Bytes(added) => {
                        bytes += APPEND_BYTES + added;
                        link.due.push(id);
                    }
                    Sent::NotInMemory => link.behind.push(id),
                }
            }
            self.push_appends(link, appends);
            pace.spend(cost + bytes / BYTES_PER_COST).await;
        }
    }

    fn add_from_memory(&self, link: &Link, id: PartitionId, max_bytes: usize, appends: &mut Appends) -> Sent {
        let Some((offsets, throttles)) = self.to_send(link, id) else { return Sent::Nothing };
        let chunks = match offsets.is_empty() {
            true => Some(Vec::new()),
            false if throttles.of_leader || throttles.of_follower => None,
            false => self.context.partitions.borrow()[&id].log.borrow().copy_from_memory(offsets.clone(), max_bytes),
        };
        let Some(chunks) = chunks else { return Sent::NotInMemory };
        self.add_append(link, id, offsets, chunks, appends).map_or(Sent::NotInMemory, Sent::Bytes)
    }

    /// Returns the offsets to send to the follower next and the throttles that apply, or `None` if nothing is to be
    /// sent.
    fn to_send(&self, link: &Link, id: PartitionId) -> Option<(Range<i64>, Throttles)> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id)?;
        let it = partition.replicated.as_ref()?;
        let follower = it.followers.iter().find(|follower| std::ptr::eq(&*follower.link, link))?;
        Some((
            it.replica.to_send(self.context.io.now(), link.broker, view(&partition.log.borrow()))?,
            follower.throttles,
        ))
    }

    /// Adds an append of `chunks`, the first batches of the range just returned by [`Shard::to_send`]. Returns their
    /// size in bytes, or `None` if batches are missing.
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
        let (log, bytes) = (partition.log.borrow(), chunks.iter().map(Bytes::len).sum());
        let end = if offsets.is_empty() { offsets.end } else { log.end_of_copy(offsets.clone(), &chunks)? };
        let replica = &mut partition.replicated.as_mut().expect("a leader partition must have replication state").replica;
        let first =
            chunks.first().and_then(|chunk| batches(chunk).flatten().next()).filter(|batch| batch.record_count() > 0);
        let first_batch = first.map_or(offsets.start, |batch| batch.base_offset().min(offsets.start));
        let mut append = Append { first_batch, ..replica.send(link.broker, offsets.start..end, view(&log)) };
        if planted!(AppendByBase)
            && let Some(batch) = first
        {
            append.from = batch.base_offset().max(append.from);
        }
        appends.push((id, (append, chunks)));
        link.stats.sent_bytes.add(bytes as u64);
        Some(bytes)
    }

    fn push_appends(&self, link: &Link, appends: Appends) {
        if !appends.is_empty() {
            link.outbox.push(self.cluster().own, &Frame::Replication(Message::Appends(appends)));
        }
    }

    /// Sends batches from segments for partitions whose follower is catching up, for as long as the connection lasts.
    pub(super) async fn send_from_segments(&self, link: &Link) -> io::Result<()> {
        loop {
            link.behind.any().await;
            link.room(PIECE_BYTES).await;
            let Some(id) = link.behind.pop() else { continue };
            if let Err(why) = self.send_piece(link, id).await {
                tracing::error!(partition = %id, follower = link.broker, "failed to read the log for a follower that is catching up; will retry: {why}");
                self.with_replica(id, |it, _| it.replica.rest(link.broker, self.context.io.now() + READ_RETRY));
            }
            self.context.io.yield_now().await;
        }
    }

    async fn send_piece(&self, link: &Link, id: PartitionId) -> io::Result<()> {
        let now = self.context.io.now();
        let Some((offsets, throttles)) = self.to_send(link, id) else { return Ok(()) };
        let (log, epoch) =
            self.context.partitions.borrow().get(&id).map(|it| (it.log.clone(), it.leads_in())).expect("a partition with batches to send must exist");
        let end = offsets.end.min(log.borrow().durable_end_offset());
        let limits = self.limits(link, throttles);
        // Not durable yet, or throttled. The next tick queues the partition again.
        if end <= offsets.start
            || limits.iter().any(|(limiter, rate)| now < limiter.get().ready_at_capped(*rate, LONGEST_THROTTLE))
        {
            return Ok(());
        }
        let most =
            limits.iter().map(|(_, rate)| (rate * THROTTLE_STEP.as_secs_f64()) as usize).fold(PIECE_BYTES, usize::min);
        let found = self.fetcher.read_log(&log, offsets.start, end, most, true).await;
        let is_same = self.context.leads_in(id) == epoch;
        link.due.push(id);
        if !is_same || self.to_send(link, id).is_none_or(|(now, _)| now.start != offsets.start) {
            return Ok(());
        }
        let damaged = || io::Error::other(format!("the records at offset {} are corrupt", offsets.start));
        let Found::Batches(chunks) = found? else { return Err(damaged()) };
        let mut appends = Vec::new();
        let bytes = self.add_append(link, id, offsets.start..end, chunks, &mut appends).ok_or_else(damaged)?;
        self.push_appends(link, appends);
        // Each send restarts the limiters, so an idle link earns no credit for a burst.
        let mut restarted = RateLimiter::new(now);
        restarted.record(bytes as u64);
        limits.iter().for_each(|(limiter, _)| limiter.set(restarted));
        Ok(())
    }

    /// Returns each applicable throttle's state and this link's share of its rate, in bytes per second.
    fn limits<'a>(&'a self, link: &'a Link, throttles: Throttles) -> Vec<(&'a Cell<RateLimiter>, f64)> {
        let image = self.context.image();
        let rate = |broker, name, links: usize| {
            (image.values_of(broker, &self.context.settings).number(name) as f64 / links as f64).max(1.0)
        };
        let of_leader = || {
            (
                &self.cluster().throttled,
                rate(self.context.settings.node_id, "leader.replication.throttled.rate", self.context.shards),
            )
        };
        let of_follower = || {
            let links =
                self.context.shards.max(image.brokers.get(&link.broker).map_or(1, |broker| broker.shards as usize));
            (&link.throttled, rate(link.broker, "follower.replication.throttled.rate", links))
        };
        throttles.of_leader.then(of_leader).into_iter().chain(throttles.of_follower.then(of_follower)).collect()
    }

    /// Handles a follower's response to an append.
    pub(super) fn take_answer(&self, link: &Link, from: Process, id: PartitionId, answer: &Answer) {
        let patience = self.cluster().patience;
        self.with_replica(id, |it, log| {
            if matches!(answer, Answer::Fenced(epoch) if *epoch > it.replica.epoch()) {
                self.note_outdated_image();
            }
            it.replica.on_answer(self.context.io.now(), from, answer, log, patience);
        });
        if matches!(answer, Answer::Mismatch(..)) {
            link.due.push(id);
        }
    }
}
