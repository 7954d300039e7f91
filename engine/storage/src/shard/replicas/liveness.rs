//! The state of the contact between a shard, the controller and the other brokers.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::session_timing::SessionTiming;
use engine_replication::BrokerIncarnation;
use engine_runtime::io::{Instant, YieldBudget};
use wire::protocol::Uuid;

use super::dependencies::Dependencies;
use super::link_table::LinkTable;
use crate::shard::context::{ShardContext, logs};
use crate::shard::partition::replica_state::lease::LeaseState;

/// Judges from the lease and the links whether this shard is isolated, has stale metadata, or faces a failover.
pub(super) struct Liveness {
    context: Rc<ShardContext>,
    timing: SessionTiming,
    lease: Rc<LeaseState>,
    links: Rc<LinkTable>,
    /// The most recent loss of a connection to each broker, by broker id. Holds the broker's incarnation id, which
    /// identifies one run of its process, and the time of the loss.
    lost: RefCell<BTreeMap<i32, (Uuid, Instant)>>,
    /// The metadata log offset that this shard had applied when it last learned that another node has newer metadata.
    /// The shard's metadata image is stale for as long as it stays at this offset. `None` if that has never happened.
    stale_image: Cell<Option<i64>>,
}

impl Liveness {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        timing: SessionTiming,
        lease: &Rc<LeaseState>,
        links: &Rc<LinkTable>,
    ) -> Liveness {
        Liveness {
            context: dependencies.context.clone(),
            timing,
            lease: lease.clone(),
            links: links.clone(),
            lost: RefCell::default(),
            stale_image: Cell::default(),
        }
    }

    pub(super) fn on_connection_lost(&self, peer: BrokerIncarnation) {
        self.lost.borrow_mut().insert(peer.broker, (peer.incarnation, self.context.io.now()));
    }

    pub(super) fn mark_image_stale(&self) {
        self.stale_image.set(Some(self.context.image().offset));
    }

    pub(super) fn has_stale_metadata(&self) -> bool {
        self.stale_image.get() == Some(self.context.image().offset) && !self.lease.has_controller()
    }

    pub(super) fn is_isolated(&self) -> bool {
        let now = self.context.io.now();
        let contacts = self.lease.contacts();
        !contacts.has_controller(now)
            && self.links.has_outgoing()
            && !self.links.any_peer(|peer| contacts.is_in_contact(now, peer))
            && !self.links.has_incoming()
    }

    pub(super) fn expects_failover(&self, image: &MetadataImage, within: Duration) -> bool {
        let now = self.context.io.now();
        let mut lost = self.lost.borrow_mut();
        lost.retain(|broker, (incarnation, at)| {
            now.since(*at) < within && image.incarnation(*broker) == Some(*incarnation) && !image.is_fenced(*broker)
        });
        // The controller measures the lease from the broker's last heartbeat, which may be up to one interval before or
        // after its last keep-alive.
        let margin = (within + self.timing.heartbeat).min(self.timing.lease / 3);
        let is_losing = |peer: BrokerIncarnation| {
            !image.is_fenced(peer.broker) && self.lease.contacts().is_near_expiry(now, peer, margin)
        };
        // A broker that resumes after a pause may have newer metadata waiting unread in its sockets.
        let may_be_behind = !self.lease.contacts().has_controller(now);
        may_be_behind || !lost.is_empty() || self.links.any_peer(is_losing)
    }

    /// Task that marks the watchers of all partitions when the controller's lease expires. Never returns.
    pub(super) async fn watch_lease(self: Rc<Self>) {
        loop {
            self.lease.next_expiry().await;
            if planted!(LostMarkOfLeaseExpiry) {
                continue;
            }
            let logs = logs(&self.context.partitions.borrow());
            YieldBudget::new(&self.context.io).map(logs, |log| log.borrow().watchers.mark_all()).await;
        }
    }
}
