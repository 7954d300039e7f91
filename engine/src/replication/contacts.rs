//! The leader lease: tracks recent contact with the controller and with peers, which determines whether a leader may
//! accept produce requests.
//!
//! While brokers can reach each other, an outage of the controller quorum does not affect them. Brokers that are
//! isolated together stop serving partitions that the others may have taken over. Durability does not depend on the
//! lease; that follows from replication R7 (a record commits only when durable on the maximal ISR).

use std::collections::BTreeMap;
use std::time::Duration;

use super::Process;
use crate::io::Instant;
use crate::protocol::Uuid;

/// After a gap, a peer counts as in contact only once its keep-alives have been arriving for the lease divided by this.
/// The first ones may have been buffered in a socket while this process was paused, with fencing responses queued after
/// them. On a new connection, fencing responses come only in reply to appends.
const PART_TO_SETTLE: u32 = 4;

/// The keep-alive history of one peer incarnation.
#[derive(Debug, Clone, Copy)]
struct Heard {
    incarnation: Uuid,
    last: Instant,
    /// Only keep-alives received at or after this time count.
    settles: Instant,
}

/// A broker's controller lease and its last contact with each peer. The clock used must keep running while the host is
/// suspended.
#[derive(Debug)]
pub struct Contacts {
    lease: Duration,
    controller_until: Instant,
    /// The last contact with each peer, by broker id.
    heard: BTreeMap<i32, Heard>,
}

impl Contacts {
    /// Creates a tracker with no valid lease and no peer contact. `lease` is the lease duration.
    pub fn new(lease: Duration) -> Contacts {
        Contacts { lease, controller_until: Instant::default(), heard: BTreeMap::new() }
    }

    /// Extends the lease after the active controller accepted a heartbeat sent at `sent` without reporting this broker
    /// as fenced. `unconfirmed`, the time since the controller last heard from a quorum majority, is subtracted,
    /// because a successor may have started counting the lease then.
    pub fn on_heartbeat_answered(&mut self, sent: Instant, unconfirmed: Duration) {
        self.controller_until = self.controller_until.max(sent + self.lease.saturating_sub(unconfirmed));
    }

    /// Records a keep-alive, which implies that the peer has already sent all its pending fencing responses.
    pub fn on_keep_alive(&mut self, now: Instant, from: Process) {
        let mut settles = match self.of(from) {
            Some(heard) if now.since(heard.last) < self.lease => heard.settles,
            Some(_) => now + self.lease / PART_TO_SETTLE,
            None => now,
        };
        if planted!(WaitingKeepAliveCounts) && self.of(from).is_some_and(|heard| now.since(heard.last) >= self.lease) {
            settles = now;
        }
        self.heard.insert(from.broker, Heard { incarnation: from.incarnation, last: now, settles });
    }

    /// Returns true while this broker's lease is valid, so no controller can have fenced it for missed heartbeats.
    pub fn has_controller(&self, now: Instant) -> bool {
        now < self.controller_until
    }

    /// Returns true if exactly this incarnation sent a keep-alive within the lease duration. Another incarnation of the
    /// broker does not count, as it may not know its former leaders.
    pub fn hears(&self, now: Instant, process: Process) -> bool {
        self.of(process).is_some_and(|heard| heard.last >= heard.settles && now.since(heard.last) < self.lease)
    }

    /// Returns true if the peer's lease, counted from its last keep-alive, expires within `margin` before or after
    /// `now`.
    pub fn is_losing(&self, now: Instant, process: Process, margin: Duration) -> bool {
        self.of(process).is_some_and(|heard| now.since(heard.last).abs_diff(self.lease) < margin)
    }

    fn of(&self, process: Process) -> Option<Heard> {
        self.heard.get(&process.broker).copied().filter(|heard| heard.incarnation == process.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alives_that_may_have_waited_do_not_count() {
        let (mut contacts, from) =
            (Contacts::new(Duration::from_secs(2)), Process { broker: 1, incarnation: Uuid::default() });
        let mut hears_after = |ms| {
            let now = Instant::default() + Duration::from_millis(ms);
            contacts.on_keep_alive(now, from);
            contacts.hears(now, from)
        };
        assert_eq!(
            [0, 1_999, 8_000, 8_001, 8_499, 8_500].map(&mut hears_after),
            [true, true, false, false, false, true]
        );
    }
}
