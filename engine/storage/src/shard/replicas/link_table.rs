//! The links between this shard and the shards of other brokers.
//!
//! Invariant: once a newer connection exists between two shards, nothing more is accepted from the older one.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use engine_metadata::MetadataImage;
use engine_replication::BrokerIncarnation;
use engine_replication::message::AppendResponse;

use super::dialer::Dialer;
use crate::log::PartitionId;
use crate::shard::partition::catch_up::CatchUps;
use crate::shard::partition::link::{LeaderLink, Link, Target};

/// The least to which [`LinkTable::send_bytes`] reduces a size.
const MIN_SEND_BYTES: usize = 32 << 10;

/// A shard's links in both directions, keyed by the peer's broker id and shard index.
#[derive(Default)]
pub(super) struct LinkTable {
    outgoing: RefCell<BTreeMap<(i32, usize), Rc<Link>>>,
    incoming: RefCell<BTreeMap<(i32, usize), Rc<LeaderLink>>>,
    pub dialer: Arc<Dialer>,
    pub catch_ups: Arc<CatchUps>,
}

impl LinkTable {
    pub(super) fn new(dialer: Arc<Dialer>, catch_ups: Arc<CatchUps>) -> LinkTable {
        LinkTable { dialer, catch_ups, ..LinkTable::default() }
    }

    pub(super) fn outgoing(&self, broker: i32, shard: usize) -> Option<Rc<Link>> {
        self.outgoing.borrow().get(&(broker, shard)).cloned()
    }

    pub(super) fn add_outgoing(&self, link: &Rc<Link>) {
        self.outgoing.borrow_mut().insert((link.broker, link.shard), link.clone());
    }

    pub(super) fn has_outgoing(&self) -> bool {
        !self.outgoing.borrow().is_empty()
    }

    /// Returns true if an outgoing link leads to a broker for which `predicate` holds.
    pub(super) fn any_peer(&self, predicate: impl FnMut(BrokerIncarnation) -> bool) -> bool {
        self.outgoing.borrow().values().filter_map(|link| link.peer()).any(predicate)
    }

    /// Updates the outgoing links to match the broker registrations in `image`, and removes those without a target.
    pub(super) fn retarget(&self, image: &MetadataImage) {
        self.outgoing.borrow_mut().retain(|(broker, shard), link| {
            let target = image.brokers.get(broker).and_then(|broker| Target::of(broker, *shard));
            let has_target = target.is_some();
            if let Some(target) = target.as_ref().filter(|new| Some(*new) != link.target().as_ref()) {
                self.dialer.on_registration(*broker, target.incarnation);
            }
            link.retarget(target, image.is_fenced(*broker));
            has_target
        });
    }

    /// Returns how much of `max_bytes` a frame on `link` may have. The shard's other links to the same broker that have
    /// unsent frames reduce that, so that a slow follower holds little memory however many shards it has.
    pub(super) fn send_bytes(&self, link: &Link, max_bytes: usize) -> usize {
        let links = self.outgoing.borrow();
        let to_broker = links.range((link.broker, 0)..=(link.broker, usize::MAX));
        let busy = to_broker.filter(|((_, shard), other)| *shard != link.shard && other.outbox.bytes() > 0).count();
        (max_bytes / busy.max(1)).max(MIN_SEND_BYTES)
    }

    /// Adds an accepted connection, and closes the previous one from the same shard.
    pub(super) fn add_incoming(&self, link: &Rc<LeaderLink>) {
        self.dialer.on_contact(link.broker());
        if let Some(older) = self.incoming.borrow_mut().insert((link.broker(), link.route.from as usize), link.clone())
        {
            older.close();
        }
    }

    /// Closes and removes `link`. A connection that has replaced it stays.
    pub(super) fn remove_incoming(&self, link: &Rc<LeaderLink>) {
        link.close();
        self.incoming.borrow_mut().retain(|_, other| !Rc::ptr_eq(other, link));
    }

    pub(super) fn has_incoming(&self) -> bool {
        !self.incoming.borrow().is_empty()
    }

    /// Notifies the `former` leader of a partition that a newer leader epoch exists. `slot` is that broker's slot for
    /// the partition. If it is not known yet, all connected shards are notified. Those without the partition ignore
    /// the response.
    pub(super) fn fence(&self, former: i32, slot: Option<u32>, id: PartitionId, response: AppendResponse) {
        for (_, leader_link) in self.incoming.borrow().range((former, 0)..=(former, usize::MAX)) {
            let route = &leader_link.route;
            if slot.is_none_or(|slot| slot.checked_rem(route.from_shards) == Some(route.from)) {
                leader_link.response(id, response.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use engine_runtime::link::connection::Route;
    use engine_runtime::link::frame::Sender;

    use super::*;
    use crate::shard::partition::link::tests::{link, partition};

    fn accept(table: &LinkTable, broker: i32, shard: u32) -> Rc<LeaderLink> {
        let route = Route { from: shard, from_shards: 2, to: 0, to_shards: 1 };
        let link = Rc::new(LeaderLink::new(Sender { node_id: broker, ..Sender::default() }, route, Arc::default()));
        table.add_incoming(&link);
        link
    }

    #[test]
    fn a_newer_connection_replaces_the_older_one() {
        let table = LinkTable::default();
        let older = accept(&table, 2, 0);
        let newer = accept(&table, 2, 0);
        older.response(partition(0), AppendResponse::Fenced(1));
        assert_eq!(older.take_responses(), None);
        table.remove_incoming(&older);
        assert!(table.has_incoming() && !newer.is_closed());
    }

    #[test]
    fn a_fence_goes_to_the_shard_of_the_slot_or_else_to_all() {
        let table = LinkTable::default();
        let links = [accept(&table, 2, 0), accept(&table, 2, 1), accept(&table, 3, 1)];
        let notified = |slot| {
            table.fence(2, slot, partition(0), AppendResponse::Fenced(1));
            links.each_ref().map(|link| link.take_responses().is_some())
        };
        assert_eq!(notified(Some(5)), [false, true, false]);
        assert_eq!(notified(None), [true, true, false]);
    }

    #[test]
    fn busy_links_to_the_same_broker_reduce_the_size_of_a_frame() {
        let table = LinkTable::default();
        let links = [(2, 0), (2, 1), (2, 2), (3, 0)].map(|(broker, shard)| Rc::new(link(broker, shard)));
        links.iter().for_each(|link| table.add_outgoing(link));
        assert_eq!(table.send_bytes(&links[0], 1 << 20), 1 << 20);
        links.iter().for_each(|link| link.outbox.push(Sender::default(), &0u64));
        assert_eq!(table.send_bytes(&links[0], 1 << 20), 1 << 19);
        assert_eq!(table.send_bytes(&links[0], MIN_SEND_BYTES), MIN_SEND_BYTES);
    }
}
