//! Whom a broker has heard within a lease: by that a leader knows whether it may take produce.
//!
//! So a quorum that is down changes nothing where brokers still hear one another, and brokers that are cut off together do not
//! serve what the others have taken over. No record's safety depends on it: what is committed, rule R7 says.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Process;
use crate::io::Instant;
use crate::protocol::Uuid;

/// After a silence a broker counts as heard when its keep-alives have come for this part of a lease. The first ones may have waited in a
/// socket while this process stood still, with fences behind them; on a new connection fences come only as answers.
const PART_TO_SETTLE: u32 = 4;

/// What has come of one process.
#[derive(Debug, Clone, Copy)]
struct Heard {
    incarnation: Uuid,
    last: Instant,
    /// A keep-alive counts from then on.
    settles: Instant,
}

/// See the module. Its instants must go on while the machine is suspended.
#[derive(Debug)]
pub struct Contacts {
    lease: Duration,
    controller_until: Instant,
    /// By broker.
    heard: BTreeMap<i32, Heard>,
}

impl Contacts {
    /// Nobody has been heard.
    pub fn new(lease: Duration) -> Contacts {
        Contacts { lease, controller_until: Instant::default(), heard: BTreeMap::new() }
    }

    /// The active controller has answered a heartbeat that left at `sent`, and did not take this broker for fenced. It had not heard
    /// from a majority of the quorum for `unconfirmed` then: a successor may have counted the lease from there.
    pub fn on_heartbeat_answered(&mut self, sent: Instant, unconfirmed: Duration) {
        self.controller_until = self.controller_until.max(sent + self.lease.saturating_sub(unconfirmed));
    }

    /// A keep-alive has come: its sender has told all fences that it knew of.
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

    /// Whether no controller can have found this broker's lease run out.
    pub fn has_controller(&self, now: Instant) -> bool {
        now < self.controller_until
    }

    /// Whether that very process was heard within the lease. Another one of its broker may not know whom it has followed.
    pub fn hears(&self, now: Instant, process: Process) -> bool {
        self.of(process).is_some_and(|heard| heard.last >= heard.settles && now.since(heard.last) < self.lease)
    }

    /// Whether a lease since that process was last heard ends within `margin` of now, before or after.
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
