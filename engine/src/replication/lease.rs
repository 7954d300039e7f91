//! The leader lease: tracks recent contact with the controller and with peers, which determines whether a leader may
//! accept produce requests.
//!
//! While brokers can reach each other, an outage of the controller quorum does not affect them. Brokers that are
//! isolated together stop serving partitions that the others may have taken over. Durability does not depend on the
//! lease; that follows from replication R7 (a record commits only when durable on the maximal ISR).

use std::collections::BTreeMap;
use std::time::Duration;

use super::BrokerIncarnation;
use crate::io::Instant;
use crate::protocol::Uuid;

/// When a peer's keep-alives resume after a gap, they are ignored for the lease duration divided by this number. That
/// leaves time to learn from the peer that this broker was replaced as a leader. After a process pause, such a notice
/// may be queued in the socket behind old keep-alives; on a new connection, it comes only in reply to an append.
const SETTLE_DIVISOR: u32 = 4;

/// Tracks the keep-alives received from one process of another broker.
#[derive(Debug, Clone, Copy)]
struct PeerContact {
    incarnation: Uuid,
    last: Instant,
    /// Only keep-alives received at or after this time count.
    valid_from: Instant,
}

/// Tracks a broker's recent contact with the controller and with other brokers, which determines whether it may still
/// act as a partition leader. The clock used must keep running while the host is suspended.
#[derive(Debug)]
pub struct LeaderLease {
    lease: Duration,
    controller_until: Instant,
    /// The last contact with each peer, by broker id.
    peers: BTreeMap<i32, PeerContact>,
}

impl LeaderLease {
    /// Creates a tracker with no valid lease and no peer contact. `lease` is the lease duration.
    pub fn new(lease: Duration) -> LeaderLease {
        LeaderLease { lease, controller_until: Instant::default(), peers: BTreeMap::new() }
    }

    /// Extends the lease after the active controller accepted a heartbeat sent at `sent` without reporting this broker
    /// as fenced. The lease is shortened by `unconfirmed`, the time since the controller last heard from a quorum
    /// majority: a new controller may have been timing this broker out for that long.
    pub fn on_heartbeat_response(&mut self, sent: Instant, unconfirmed: Duration) {
        self.controller_until = self.controller_until.max(sent + self.lease.saturating_sub(unconfirmed));
    }

    /// Records a keep-alive from another broker. A broker sends one only after it has reported every partition in which
    /// it knows this broker to be replaced as leader.
    pub fn on_keep_alive(&mut self, now: Instant, from: BrokerIncarnation) {
        let mut valid_from = match self.contact_of(from) {
            Some(contact) if now.since(contact.last) < self.lease => contact.valid_from,
            Some(_) => now + self.lease / SETTLE_DIVISOR,
            None => now,
        };
        if planted!(WaitingKeepAliveCounts)
            && self.contact_of(from).is_some_and(|contact| now.since(contact.last) >= self.lease)
        {
            valid_from = now;
        }
        self.peers.insert(from.broker, PeerContact { incarnation: from.incarnation, last: now, valid_from });
    }

    /// Returns true while this broker's lease is valid, so no controller can have fenced it for missed heartbeats.
    pub fn has_controller(&self, now: Instant) -> bool {
        now < self.controller_until
    }

    /// Returns true if exactly this broker process sent a keep-alive within the lease duration. A restarted process
    /// does not count: it may have forgotten that it followed this broker, and so would not report a leader change.
    pub fn is_in_contact(&self, now: Instant, peer: BrokerIncarnation) -> bool {
        self.contact_of(peer)
            .is_some_and(|contact| contact.last >= contact.valid_from && now.since(contact.last) < self.lease)
    }

    /// Returns true if contact with `peer` is about to time out or has just done so: the age of its last keep-alive is
    /// within `margin` of the lease duration.
    pub fn is_near_expiry(&self, now: Instant, peer: BrokerIncarnation, margin: Duration) -> bool {
        self.contact_of(peer).is_some_and(|contact| now.since(contact.last).abs_diff(self.lease) < margin)
    }

    fn contact_of(&self, peer: BrokerIncarnation) -> Option<PeerContact> {
        self.peers.get(&peer.broker).copied().filter(|contact| contact.incarnation == peer.incarnation)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keep_alives_right_after_a_gap_do_not_count() {
        let (mut lease, from) =
            (LeaderLease::new(Duration::from_secs(2)), BrokerIncarnation { broker: 1, incarnation: Uuid::default() });
        let mut in_contact_at = |ms| {
            let now = Instant::default() + Duration::from_millis(ms);
            lease.on_keep_alive(now, from);
            lease.is_in_contact(now, from)
        };
        assert_eq!(
            [0, 1_999, 8_000, 8_001, 8_499, 8_500].map(&mut in_contact_at),
            [true, true, false, false, false, true]
        );
    }
}
