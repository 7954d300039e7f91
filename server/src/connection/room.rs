//! Who has to go: connections that are idle or stand still, and those that are slow with memory that others wait for.
//!
//! The invariant: before its own deadline nobody is cut unless memory is scarce ([`is_scarce`]), or somebody waits for it.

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

/// Classes that never hold more than they may, whatever clients do.
const KEPT_STRICTLY: [accounts::Class; 7] = [
    accounts::Class::ReceivedSmall,
    accounts::Class::Received,
    accounts::Class::ReceivedLarge,
    accounts::Class::AnswersSmall,
    accounts::Class::FetchSessions,
    accounts::Class::ShareSessions,
    accounts::Class::Waiters,
];

/// Cuts connections that are idle or stalled, and takes shared memory from those that stall.
pub async fn janitor(broker: Rc<Broker>, all: Rc<Connections>) {
    let pace = Pace::new(broker.io());
    while !broker.is_stopping() {
        broker.io().sleep(limits::JANITOR_INTERVAL).await;
        allocator::give_back();
        broker.audit.tick(broker.io().wall_clock_ms());
        if broker.io().core() == 0 {
            broker.config.security.audit.tick(broker.io().wall_clock_ms());
        }
        // Those who wait for the memory of records do not ring.
        broker.wants_room.ring();
        let now = broker.io().now();
        let exceeded = broker.core.accounts().exceeded();
        debug_assert!(
            !exceeded.iter().any(|class| KEPT_STRICTLY.contains(class)),
            "{exceeded:?} hold more than they may"
        );
        for connection in all.list() {
            pace.spend(1).await;
            connection.look_for_end(now);
            if connection.is_overdue(now) {
                tracing::debug!(peer = %connection.client.peer, "connection idle or stalled, closed");
                connection.stream.shutdown();
            } else if connection.is_unread_for(limits::SHARED_ANSWER_STALL, now) {
                pace.spend(connection.copy_out().div_ceil(BYTES_COPIED_PER_COST)).await;
            }
        }
    }
}

const OF_ANSWERS: [accounts::Class; 3] =
    [accounts::Class::AnswersSmall, accounts::Class::Answers, accounts::Class::AnswersWaiting];

/// While others need memory of answers, ends connections whose answers stand still in it: a quarter of them at a time, those that do so
/// longest first.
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
            connection.complain("its answers are not read, or lie behind one that waits, and others need the memory");
            connection.cut();
        }
        broker.io().sleep(limits::MEMORY_PATIENCE).await;
    }
}

impl Connections {
    /// Ends connections whose requests stand still, for others wait for their memory; and those whose requests arrive slowly, or
    /// wait behind another one of theirs or its answer, the slowest first, as long as these hold more than half of the class. Where all are slow
    /// because there are so many, the rest moves on with the other half.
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
            // Of those that are alike the youngest go first.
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
            connection.complain("its request comes or starts slowly, and others wait for the memory");
            connection.cut();
        }
    }
}

impl Connection {
    /// Memory that a request of this class keeps while it waits for another one of its client, which may wait for news; or for the memory
    /// of answers, if that does not move: `answers_stand`.
    fn parked_bytes(&self, class: accounts::Class, answers_stand: bool, now: Instant) -> Option<usize> {
        let waits_for_disk = self.window.borrow().overlap == Overlap::Produce;
        let starving =
            self.client.starves_since.get().filter(|_| answers_stand).map(|since| (self.last_started.get(), since));
        let (bytes, since) = self.parked.get().or(starving).filter(|(bytes, _)| class_of(*bytes) == class)?;
        (!waits_for_disk && now.since(since) >= limits::MEMORY_PATIENCE).then_some(bytes)
    }

    /// Memory that requests of this class keep behind an answer that is left unread.
    fn unread_bytes(&self, class: accounts::Class, now: Instant) -> Option<usize> {
        let window = self.window.borrow();
        let sizes = window.queue.iter().map(|started| started.bytes).chain(self.parked.get().map(|(bytes, _)| bytes));
        Some(sizes.filter(|bytes| class_of(*bytes) == class).sum())
            .filter(|bytes| *bytes > 0 && self.is_unread_for(limits::ANSWER_STALL, now))
    }

    /// Whether its client has taken nothing of an answer for so long.
    fn is_unread_for(&self, time: Duration, now: Instant) -> bool {
        self.writing_since.get().is_some_and(|since| now.since(since) >= time)
    }

    /// Whether a request of it has waited so long for the memory of large answers.
    fn starves_for(&self, time: Duration, now: Instant) -> bool {
        self.client.starves_since.get().is_some_and(|since| now.since(since) >= time)
    }

    /// Whether its client waits for the broker.
    fn is_waited_on(&self, now: Instant) -> bool {
        self.window.borrow().unanswered > 0 || self.client.starves_since.get().is_some() || now < self.muted_until.get()
    }

    /// Since when none of its answers has moved, if one is due.
    fn stands_since(&self) -> Option<Instant> {
        self.writing_since.get().or(self.awaiting_since.get())
    }

    /// Whether its answers have stood still in memory of that class for too long, if others need it.
    fn is_in_the_way(&self, class: accounts::Class, now: Instant) -> bool {
        let patience = match class {
            // It may leave records unread between two polls.
            accounts::Class::Answers if self.client.is_consumer.get() && self.writing_since.get().is_some() => {
                limits::WRITE_STALL
            }
            accounts::Class::Answers => limits::LARGE_ANSWER_STALL,
            _ => limits::ANSWER_STALL,
        };
        self.stands_since().is_some_and(|since| now.since(since) >= patience) && self.holds(class)
    }

    /// Looks whether the client is gone while a request waits for long: what it sent after that is not read meanwhile,
    /// and so neither is its end.
    fn look_for_end(&self, now: Instant) {
        let waits = self.is_waited_on(now);
        let is_quiet = now.since(self.active.get()) >= limits::JANITOR_INTERVAL;
        if waits && is_quiet && self.client.presence() == Presence::Here && self.stream.peer_has_ended() {
            self.client.go(Presence::Leaving);
        }
    }

    /// Whether the connection has outstayed its welcome.
    fn is_overdue(&self, now: Instant) -> bool {
        let quiet = now.since(self.active.get());
        let waits = self.is_waited_on(now);
        let stalled = self.is_unread_for(limits::WRITE_STALL, now);
        let in_body = self.body.get().is_some_and(|body| body.reading_since.is_some());
        stalled || in_body && quiet > limits::BODY_STALL || !waits && quiet > self.broker.limits.idle
    }

    /// Ends the connection, for others need its memory.
    fn cut(&self) {
        self.broker.io().stats().refusals.slow.add(1);
        self.is_cut.set(true);
        self.client.go(Presence::Gone);
        self.stream.shutdown();
        self.changed.ring();
    }
}
