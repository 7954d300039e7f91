//! Keeps the copy of a backlog from delaying commits. "Joining the ISR" in `engine/docs/replication.md` has the rules.
//!
//! All shards of a node share one [`CatchUps`], and each outgoing link has a [`LinkCatchUp`].

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use engine_replication::message::AppendResponse;
use engine_replication::window::CatchUpWindow;
use engine_runtime::io::{Instant, Io};
use futures_lite::future::or;

use crate::log::PartitionId;

/// The time that a backlog may spend in queues, as long as that lets the copy advance.
const QUEUE_DELAY: Duration = Duration::from_millis(20);
const MAX_DELAY_DOUBLINGS: u32 = 7;
/// The interval at which a link checks that its copy advances.
const REVIEW_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a waiting link lets the pieces of others time out.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);
/// A link forgets a piece that has no acknowledgement after this long.
const MAX_PIECE_AGE: Duration = Duration::from_secs(10);
/// A node counts as receiving a backlog for a quarter of the time for which it has done so, within these limits.
const MIN_HOLD: Duration = Duration::from_millis(200);
const MAX_HOLD: Duration = Duration::from_secs(2);

/// The window for one broker, and the links that wait for it.
#[derive(Default)]
struct Destination {
    window: CatchUpWindow,
    /// By the number of the piece.
    waiting: BTreeMap<u64, Option<Waker>>,
    last_number: u64,
}

/// The backlogs that a node sends and receives.
#[derive(Default)]
pub struct CatchUps {
    /// By broker id.
    destinations: Mutex<BTreeMap<i32, Destination>>,
    /// The period in which this node counts as receiving a backlog.
    receiving_since: AtomicU64,
    receiving_until: AtomicU64,
}

impl CatchUps {
    /// Notes that a part of a backlog has arrived.
    pub(in crate::shard) fn on_received(&self, now: Instant) {
        if !self.is_receiving(now) {
            self.receiving_since.store(now.0, Ordering::Relaxed);
        }
        let duration = now.since(Instant(self.receiving_since.load(Ordering::Relaxed)));
        self.receiving_until.fetch_max((now + (duration / 4).clamp(MIN_HOLD, MAX_HOLD)).0, Ordering::Relaxed);
    }

    pub(in crate::shard) fn is_receiving(&self, now: Instant) -> bool {
        now.0 < self.receiving_until.load(Ordering::Relaxed)
    }

    /// Applies `change`, and then admits the waiting pieces that fit, on whichever shard they wait.
    fn update<T>(&self, now: Instant, broker: i32, change: impl FnOnce(&mut Destination) -> T) -> T {
        let mut destinations = self.destinations.lock().unwrap_or_else(PoisonError::into_inner);
        let destination = destinations.entry(broker).or_default();
        let result = change(destination);
        let mut admitted = Vec::new();
        while let Some(first) = destination.waiting.first_entry()
            && destination.window.try_add(now, *first.key())
        {
            admitted.extend(first.remove());
        }
        drop(destinations);
        admitted.into_iter().for_each(Waker::wake);
        result
    }

    /// Waits until the window for `broker` has space. Returns the piece, and the bytes that it should have.
    pub(in crate::shard) async fn admit(self: &Arc<Self>, io: &Io, broker: i32) -> (Piece, usize) {
        let number = self.update(io.now(), broker, |it| {
            it.last_number += 1;
            it.waiting.insert(it.last_number, None);
            it.last_number
        });
        let piece = Piece { io: io.clone(), all: self.clone(), broker, number };
        let admitted = poll_fn(|context| {
            piece.update(|it| match it.waiting.get_mut(&number) {
                Some(waker) => {
                    *waker = Some(context.waker().clone());
                    Poll::Pending
                }
                None => Poll::Ready(it.window.piece_bytes()),
            })
        });
        let expire = async {
            loop {
                io.sleep(EXPIRY_INTERVAL).await;
                piece.update(|_| ());
            }
        };
        let bytes = or(admitted, expire).await;
        (piece, bytes)
    }
}

/// A place in the queue for a window, and then in the window.
pub(in crate::shard) struct Piece {
    io: Io,
    all: Arc<CatchUps>,
    broker: i32,
    number: u64,
}

impl Piece {
    fn update<T>(&self, change: impl FnOnce(&mut Destination) -> T) -> T {
        self.all.update(self.io.coarse_now(), self.broker, change)
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        self.update(|it| {
            it.waiting.remove(&self.number);
            it.window.remove(self.number);
        });
    }
}

/// The pieces that one link has sent, and the queueing delay that they may cause.
///
/// Live traffic can fill the queues by itself. The delay therefore doubles each second in which the follower's lag has
/// not fallen, the backlog has had less than a third of the link's bytes, or the window has stayed narrow. Otherwise it
/// halves again.
#[derive(Default)]
pub(in crate::shard) struct LinkCatchUp {
    /// Each piece with its size and the time of sending, by partition and end offset.
    pieces: BTreeMap<(PartitionId, i64), (Piece, usize, Instant)>,
    delay_doublings: u32,
    /// The time of the last review, and the follower's lag then.
    reviewed: Option<(Instant, i64)>,
    /// The bytes since the last review.
    backlog_bytes: u64,
    all_bytes: u64,
    has_had_wide_window: bool,
}

impl LinkCatchUp {
    /// Counts the bytes of any append.
    pub(in crate::shard) fn on_append(&mut self, bytes: usize) {
        self.all_bytes += bytes as u64;
    }

    /// Keeps `piece` until the follower has acknowledged the partition and offset of `end`. `lag` is the number of
    /// records that the follower's broker misses.
    pub(in crate::shard) fn on_sent(&mut self, piece: Piece, end: (PartitionId, i64), bytes: usize, lag: i64) {
        let now = piece.io.now();
        self.has_had_wide_window |= piece.update(|it| {
            it.window.resize(now, piece.number, bytes);
            !it.window.is_narrow()
        });
        self.pieces.insert(end, (piece, bytes, now));
        self.backlog_bytes += bytes as u64;
        self.review(now, lag);
    }

    fn review(&mut self, now: Instant, lag: i64) {
        self.delay_doublings = match self.reviewed.filter(|(at, _)| now.since(*at) < MAX_PIECE_AGE) {
            None => 0,
            Some((at, _)) if now.since(at) < REVIEW_INTERVAL => return,
            Some((_, before))
                if lag < before && 3 * self.backlog_bytes >= self.all_bytes && self.has_had_wide_window =>
            {
                self.delay_doublings.saturating_sub(1)
            }
            Some(_) => (self.delay_doublings + 1).min(MAX_DELAY_DOUBLINGS),
        };
        self.reviewed = Some((now, lag));
        self.backlog_bytes = 0;
        self.all_bytes = 0;
        self.has_had_wide_window = false;
        self.pieces.retain(|_, (.., sent_at)| now.since(*sent_at) < MAX_PIECE_AGE);
    }

    /// Releases the pieces of partition `id` that `response` acknowledges or rejects.
    pub(in crate::shard) fn on_response(&mut self, now: Instant, id: PartitionId, response: &AppendResponse) {
        let durable_end = match response {
            AppendResponse::Durable(_, _, end) | AppendResponse::Receipt(_, _, end, _) => Some(*end),
            _ => None,
        };
        let max_delay = QUEUE_DELAY * (1 << self.delay_doublings);
        let ends = (id, i64::MIN)..=(id, durable_end.unwrap_or(i64::MAX));
        for (_, (piece, bytes, sent_at)) in self.pieces.extract_if(ends, |_, _| true) {
            if durable_end.is_some() {
                piece.update(|it| it.window.on_acknowledged(now, bytes, now.since(sent_at), max_delay));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_allowed_delay_rises_only_while_the_copy_is_starved() {
        let mut link = LinkCatchUp::default();
        let mut now = Instant::default();
        let doublings =
            [(90, 50), (80, 50), (85, 50), (84, 10), (70, 50), (60, 50), (50, 50)].map(|(lag, backlog_bytes)| {
                now = now + REVIEW_INTERVAL;
                link.on_append(100);
                link.backlog_bytes = backlog_bytes;
                link.has_had_wide_window = lag != 50;
                link.review(now, lag);
                link.delay_doublings
            });
        assert_eq!(doublings, [0, 0, 1, 2, 1, 0, 1]);
    }
}
