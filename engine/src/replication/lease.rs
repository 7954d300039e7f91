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

/// Sets how long another broker's keep-alives are ignored when they resume after a gap: the broker session timeout
/// (lease) divided by this number.
///
/// A partition leader takes a follower's keep-alives as proof that it has not been replaced. The delay leaves time for
/// a notice to the contrary to arrive. After a process pause, the notice may be queued in the socket behind old
/// keep-alives. On a new connection, it comes only in reply to an append.
const SETTLE_DIVISOR: u32 = 4;

/// Tracks the keep-alives received from one process of another broker.
#[derive(Debug, Clone, Copy)]
struct PeerContact {
    incarnation: Uuid,
    last: Instant,
    /// The time from which the peer's keep-alives count as contact. After a gap they are ignored briefly, because they
    /// may be old ones that were queued in the socket.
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

    /// Extends the lease, the time during which this broker cannot be fenced for missed heartbeats. Call it when the
    /// active controller has accepted a heartbeat sent at `sent`, without reporting the broker as fenced.
    ///
    /// `unconfirmed` is the time since that controller last heard from a majority of voters. It is subtracted, because
    /// a new controller may have been waiting for this broker's heartbeats for that long.
    pub fn on_heartbeat_response(&mut self, sent: Instant, unconfirmed: Duration) {
        self.controller_until = self.controller_until.max(sent + self.lease.saturating_sub(unconfirmed));
    }

    /// Records a keep-alive from another broker.
    ///
    /// A keep-alive also confirms this broker's partition leaderships. If the sender knew of a newer leader for any of
    /// them, it would have reported that first.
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

    /// Returns true if the controller accepted a heartbeat so recently that this broker cannot have been fenced for
    /// missed heartbeats.
    pub fn has_controller(&self, now: Instant) -> bool {
        now < self.controller_until
    }

    /// Returns true if the broker process `peer` has sent a keep-alive within the broker session timeout (lease).
    ///
    /// Keep-alives from a restarted process of that broker do not count. It may have forgotten that it followed this
    /// broker, and so would not report a leader change.
    pub fn is_in_contact(&self, now: Instant, peer: BrokerIncarnation) -> bool {
        self.contact_of(peer)
            .is_some_and(|contact| contact.last >= contact.valid_from && now.since(contact.last) < self.lease)
    }

    /// Returns true if the last keep-alive from `peer` expires within `margin` from now, or expired less than `margin`
    /// ago.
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
