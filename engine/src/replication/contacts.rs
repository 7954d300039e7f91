//! Whom a broker has heard within a lease: by that a leader knows whether it may take produce.
//!
//! So a quorum that is down changes nothing where brokers still hear one another, and brokers that are cut off together do not
//! serve what the others have taken over. No record's safety depends on it: what is committed, rule R7 says.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Process;
use crate::io::Instant;
use crate::protocol::Uuid;

/// See the module. Its instants must go on while the machine is suspended.
#[derive(Debug)]
pub struct Contacts {
    lease: Duration,
    controller_until: Instant,
    /// Each broker's last keep-alive.
    heard: BTreeMap<i32, (Uuid, Instant)>,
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
        self.heard.insert(from.broker, (from.incarnation, now));
    }

    /// Whether no controller can have found this broker's lease run out.
    pub fn has_controller(&self, now: Instant) -> bool {
        now < self.controller_until
    }

    /// Whether that very process was heard within the lease. Another one of its broker may not know whom it has followed.
    pub fn hears(&self, now: Instant, process: Process) -> bool {
        let heard = self.heard.get(&process.broker);
        heard.is_some_and(|(incarnation, at)| *incarnation == process.incarnation && now.since(*at) < self.lease)
    }
}
