//! The leader lease, which decides whether a partition leader may still accept produce requests. It is based on recent
//! contact with the controller and with other brokers.
//!
//! - If the controller quorum is down but the brokers can reach each other, leaders keep serving.
//! - If some brokers are cut off from the rest, they stop serving the partitions that the rest may have taken over.
//!
//! Durability does not depend on the lease. A record commits only when it is durable on the whole ISR, including the
//! replicas that the leader has proposed to add.

use std::collections::BTreeMap;
use std::time::Duration;

use engine_runtime::io::Instant;
use wire::protocol::Uuid;

use crate::BrokerIncarnation;

/// The broker session timeout divided by this number is the settling time. When contact with another broker resumes,
/// its keep-alives are ignored for that long.
///
/// A partition leader treats a follower's keep-alives as proof that no new leader has been elected. The settling time
/// lets the follower report a new leader first. That report can be late: it may be queued behind old keep-alives, and
/// on a new connection it is sent only in reply to an append.
const SETTLE_DIVISOR: u32 = 4;

/// Tracks the keep-alives received from one process of another broker.
#[derive(Debug, Clone, Copy)]
struct PeerContact {
    incarnation: Uuid,
    last: Instant,
    /// The time from which the peer's keep-alives are trusted. When they resume after a long silence, they are ignored
    /// briefly, because they may be old ones that were queued in the socket.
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
    /// controller has accepted the heartbeat sent at `sent` and reports the broker as unfenced.
    ///
    /// The lease is shortened by `unconfirmed`, the time since that controller last heard from a majority of voters. A
    /// new controller may have been elected in that time, and already be counting down this broker's session.
    pub fn on_heartbeat_response(&mut self, sent: Instant, unconfirmed: Duration) {
        self.controller_until = self.controller_until.max(sent + self.lease.saturating_sub(unconfirmed));
    }

    /// Records that a keep-alive arrived from the broker `from`.
    ///
    /// This counts as evidence that the local broker still leads the partitions that `from` follows. A follower that
    /// knows of a newer leader reports it before sending further keep-alives.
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

    /// Returns true if this broker is in contact with the controller. That means its last accepted heartbeat is recent
    /// enough that its session cannot have expired.
    pub fn has_controller(&self, now: Instant) -> bool {
        now < self.controller_until
    }

    /// Returns the time from which [`LeaderLease::has_controller`] is false, unless the lease is extended.
    pub fn controller_until(&self) -> Instant {
        self.controller_until
    }

    /// Returns true if a keep-alive from `peer` has arrived within the broker session timeout.
    ///
    /// `peer` identifies one run of a broker process, so keep-alives sent after that broker restarts do not count. A
    /// leader relies on its followers to tell it when it has been replaced, and a restarted follower may have forgotten
    /// whom to tell.
    pub fn is_in_contact(&self, now: Instant, peer: BrokerIncarnation) -> bool {
        self.contact_of(peer)
            .is_some_and(|contact| contact.last >= contact.valid_from && now.since(contact.last) < self.lease)
    }

    /// Returns true if `now` is within `margin` of the time at which contact with `peer` expires, either before or
    /// after. Contact expires one broker session timeout after the peer's last keep-alive.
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
