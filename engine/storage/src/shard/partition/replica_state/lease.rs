//! This broker's lease, which all replicas of a shard share.

use std::cell::{Ref, RefCell};
use std::time::Duration;

use engine_replication::lease::LeaderLease;
use engine_replication::{BrokerIncarnation, Replica};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Instant, Io};

/// Tracks this broker's lease: the period after contact with other nodes in which it can be sure that it still leads
/// its partitions. Once the lease expires, other leaders may have been elected.
pub(in crate::shard) struct LeaseState {
    io: Io,
    contacts: RefCell<LeaderLease>,
    /// Notified when the controller extends the lease.
    extended: Notify,
}

impl LeaseState {
    /// Creates a lease that has expired. Each contact will extend it by `duration`.
    pub(in crate::shard) fn new(io: &Io, duration: Duration) -> LeaseState {
        LeaseState { io: io.clone(), contacts: RefCell::new(LeaderLease::new(duration)), extended: Notify::default() }
    }

    /// Returns the recent contacts with other nodes. The borrow must end before the next await.
    pub(in crate::shard) fn contacts(&self) -> Ref<'_, LeaderLease> {
        self.contacts.borrow()
    }

    /// Returns true if the controller has recently acknowledged a heartbeat of this broker.
    pub(in crate::shard) fn has_controller(&self) -> bool {
        self.contacts.borrow().has_controller(self.io.now())
    }

    /// Returns true if `replica` is the leader, and no other leader can have been elected.
    pub(super) fn covers(&self, replica: &Replica) -> bool {
        replica.accepts_produce(self.io.now(), &self.contacts.borrow())
    }

    /// Extends the controller's lease, as [`LeaderLease::on_heartbeat_response`] describes.
    pub(in crate::shard) fn extend(&self, sent: Instant, unconfirmed: Duration) {
        self.contacts.borrow_mut().on_heartbeat_response(sent, unconfirmed);
        self.extended.notify();
    }

    pub(in crate::shard) fn on_keep_alive(&self, from: BrokerIncarnation) {
        self.contacts.borrow_mut().on_keep_alive(self.io.now(), from);
    }

    /// Waits until the controller's lease is valid, and then until it expires.
    pub(in crate::shard) async fn next_expiry(&self) {
        let expiry = || Some(self.contacts.borrow().controller_until()).filter(|until| self.io.now() < *until);
        self.extended.wait_until(expiry).await;
        while let Some(until) = expiry() {
            self.io.sleep_until(until).await;
        }
    }
}
