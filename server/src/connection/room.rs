//! Closes idle and stalled connections, and evicts slow connections that hold memory which others need.
//!
//! Invariant: a connection is closed before its own timeout only if memory is scarce ([`is_scarce`]) or another request
//! is waiting for memory.

use std::rc::Rc;
use std::time::Duration;

use engine::accounts;
use engine::io::{BYTES_COPIED_PER_COST, Instant, Pace};

use super::reader::class_of;
use super::{Connection, Connections};
use crate::broker::Broker;
use crate::call::Overlap;
use crate::client::Presence;
use crate::memory::is_scarce;
use crate::{allocator, limits};

/// Memory classes that never exceed their limit, whatever clients do.
const KEPT_STRICTLY: [accounts::Class; 7] = [
    accounts::Class::ReceivedSmall,
    accounts::Class::Received,
    accounts::Class::ReceivedLarge,
    accounts::Class::AnswersSmall,
    accounts::Class::FetchSessions,
    accounts::Class::ShareSessions,
    accounts::Class::Waiters,
];

/// Periodic task that closes idle and stalled connections, and copies unread responses out of shared buffers. Also
/// releases freed memory and ticks the audit log.
pub async fn janitor(broker: Rc<Broker>, all: Rc<Connections>) {
    let pace = Pace::new(broker.io());
    while !broker.is_stopping() {
        broker.io().sleep(limits::JANITOR_INTERVAL).await;
        allocator::give_back();
        broker.audit.tick(broker.io().wall_clock_ms());
        if broker.io().core() == 0 {
            broker.config.security.audit.tick(broker.io().wall_clock_ms());
        }
        // Fetches that wait for record memory do not signal memory pressure themselves.
        broker.wants_room.ring();
        let now = broker.io().now();
        let exceeded = broker.core.accounts().exceeded();
        debug_assert!(
            !exceeded.iter().any(|class| KEPT_STRICTLY.contains(class)),
            "memory classes {exceeded:?} exceed their limits"
        );
        for connection in all.list() {
            pace.spend(1).await;
            connection.look_for_end(now);
            if connection.is_overdue(now) {
                tracing::debug!(peer = %connection.client.peer, "closing idle or stalled connection");
                connection.stream.shutdown();
            } else if connection.is_unread_for(limits::SHARED_ANSWER_STALL, now) {
                pace.spend(connection.copy_out().div_ceil(BYTES_COPIED_PER_COST)).await;
            }
        }
    }
}

const OF_ANSWERS: [accounts::Class; 3] =
    [accounts::Class::AnswersSmall, accounts::Class::Answers, accounts::Class::AnswersWaiting];

/// Task that evicts connections with stalled responses while response memory is scarce. Each round closes a quarter of
/// them, longest stalled first.
pub async fn make_room(broker: Rc<Broker>, all: Rc<Connections>) {
    let scarce = || OF_ANSWERS.into_iter().filter(|class| is_scarce(broker.core.accounts(), *class));
    loop {
        broker.wants_room.until(|| scarce().next()).await;
        let (now, mut still) = (broker.io().now(), all.list());
        still.retain(|connection| {
            !connection.is_cut.get() && scarce().any(|class| connection.is_in_the_way(class, now))
        });
        still.sort_by_key(|connection| connection.stands_since());
        let quarter = still.len().div_ceil(4);
        for connection in still.into_iter().take(quarter) {
            connection.complain("response memory is low, and this client's responses are not being read or are queued behind a \
                 waiting request");
            connection.cut();
        }
        broker.io().sleep(limits::MEMORY_PATIENCE).await;
    }
}

impl Connections {
    /// Frees request memory of `class` for waiting requests by evicting connections.
    ///
    /// Connections with a stalled request are always evicted. Those whose requests arrive slowly, or are queued behind
    /// an earlier request or response, are evicted slowest first until they hold at most half of the class. If all
    /// clients are slow merely because there are many, the remaining ones can then make progress.
    pub(super) fn cut_slow_bodies(&self, broker: &Broker, class: accounts::Class) {
        let now = broker.io().now();
        let recently = |last: Instant| now.since(last) < limits::MEMORY_PATIENCE;
        if self.cut_bodies_at.get().is_some_and(recently) {
            return;
        }
        self.cut_bodies_at.set(Some(now));
        let answers_stand = self.list().iter().any(|connection| {
            connection.is_unread_for(limits::ANSWER_STALL, now)
                || connection.starves_for(limits::LARGE_ANSWER_STALL, now)
        });
        let is_candidate = |connection: &Rc<Connection>| {
            let body = connection.body.get().filter(|body| body.class() == class && body.is_slow(now));
            let slow = body.map(|body| (!body.is_stalled(now), body.rate(now), body.held));
            let waiting =
                || connection.unread_bytes(class, now).or_else(|| connection.parked_bytes(class, answers_stand, now));
            let slow = slow.or_else(|| waiting().map(|bytes| (true, 0, bytes)));
            slow.filter(|_| !connection.is_cut.get())
        };
        let mut slow: Vec<_> = self
            .list()
            .into_iter()
            // On a tie, evict the newest connection first.
            .rev()
            .filter_map(|connection| {
                is_candidate(&connection).map(|(moves, rate, held)| (moves, rate, held, connection))
            })
            .collect();
        slow.sort_by_key(|(moves, rate, ..)| (*moves, *rate));
        let mut held_by_slow: usize = slow.iter().map(|(_, _, held, _)| held).sum();
        for (moves, _, held, connection) in slow {
            if moves && held_by_slow <= broker.core.accounts().limit(class) / 2 {
                break;
            }
            held_by_slow -= held;
            connection.complain("request memory is low, and this client's request is arriving slowly or is blocked behind an \
                 earlier one");
            connection.cut();
        }
    }
}

impl Connection {
    /// Returns the bytes of `class` held by a blocked request. A request is blocked if it is queued behind one that may
    /// wait for a long time, or if it needs response memory while `responses_stalled` is true.
    fn parked_bytes(&self, class: accounts::Class, answers_stand: bool, now: Instant) -> Option<usize> {
        let waits_for_disk = self.window.borrow().overlap == Overlap::Produce;
        let starving =
            self.client.starves_since.get().filter(|_| answers_stand).map(|since| (self.last_started.get(), since));
        let (bytes, since) = self.parked.get().or(starving).filter(|(bytes, _)| class_of(*bytes) == class)?;
        (!waits_for_disk && now.since(since) >= limits::MEMORY_PATIENCE).then_some(bytes)
    }

    /// Returns the bytes of `class` held by requests queued behind a response that the client is not reading.
    fn unread_bytes(&self, class: accounts::Class, now: Instant) -> Option<usize> {
        let window = self.window.borrow();
        let sizes = window.queue.iter().map(|started| started.bytes).chain(self.parked.get().map(|(bytes, _)| bytes));
        Some(sizes.filter(|bytes| class_of(*bytes) == class).sum())
            .filter(|bytes| *bytes > 0 && self.is_unread_for(limits::ANSWER_STALL, now))
    }

    /// Returns true if the current socket write has been blocked for at least `time`.
    fn is_unread_for(&self, time: Duration, now: Instant) -> bool {
        self.writing_since.get().is_some_and(|since| now.since(since) >= time)
    }

    /// Returns true if a request has waited at least `time` for large-response memory.
    fn starves_for(&self, time: Duration, now: Instant) -> bool {
        self.client.starves_since.get().is_some_and(|since| now.since(since) >= time)
    }

    /// Returns true if the client is waiting for the broker: for a response, for memory, or for a throttle to end.
    fn is_waited_on(&self, now: Instant) -> bool {
        self.window.borrow().unanswered > 0 || self.client.starves_since.get().is_some() || now < self.muted_until.get()
    }

    /// Returns when the writer last made progress, or `None` if no response is outstanding.
    fn stands_since(&self) -> Option<Instant> {
        self.writing_since.get().or(self.awaiting_since.get())
    }

    /// Returns true if the connection's responses hold memory of `class` and have stalled long enough to justify
    /// eviction under memory pressure.
    fn is_in_the_way(&self, class: accounts::Class, now: Instant) -> bool {
        let patience = match class {
            // A consumer may legitimately leave records unread between polls.
            accounts::Class::Answers if self.client.is_consumer.get() && self.writing_since.get().is_some() => {
                limits::WRITE_STALL
            }
            accounts::Class::Answers => limits::LARGE_ANSWER_STALL,
            _ => limits::ANSWER_STALL,
        };
        self.stands_since().is_some_and(|since| now.since(since) >= patience) && self.holds(class)
    }

    /// Checks whether the client disconnected during a long-waiting request. The reader may not be reading at that
    /// time, and would then miss the end of the stream.
    fn look_for_end(&self, now: Instant) {
        let waits = self.is_waited_on(now);
        let is_quiet = now.since(self.active.get()) >= limits::JANITOR_INTERVAL;
        if waits && is_quiet && self.client.presence() == Presence::Here && self.stream.peer_has_ended() {
            self.client.go(Presence::Leaving);
        }
    }

    /// Returns true if a write, a partial request or the idle connection has exceeded its timeout.
    fn is_overdue(&self, now: Instant) -> bool {
        let quiet = now.since(self.active.get());
        let waits = self.is_waited_on(now);
        let stalled = self.is_unread_for(limits::WRITE_STALL, now);
        let in_body = self.body.get().is_some_and(|body| body.reading_since.is_some());
        stalled || in_body && quiet > limits::BODY_STALL || !waits && quiet > self.broker.limits.idle
    }

    /// Closes the connection to free its memory for others.
    fn cut(&self) {
        self.broker.io().stats().refusals.slow.add(1);
        self.is_cut.set(true);
        self.client.go(Presence::Gone);
        self.stream.shutdown();
        self.changed.ring();
    }
}
