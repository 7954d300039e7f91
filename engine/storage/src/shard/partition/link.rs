//! The state of the two ends of a connection between shards of different brokers.
//!
//! A shard opens a [`Link`] to each remote shard to which it sends appends (as a leader) or inter-broker requests. The
//! accepting end is a [`LeaderLink`], which carries the responses back. The remote shard follows from that broker's
//! slot for the partition. A slow core applies TCP backpressure to its own connections only.
//!
//! Nothing here does I/O, so a partition can refer to its links. The tasks that serve them are in `replicas`.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::brokers::Broker;
use engine_replication::BrokerIncarnation;
use engine_replication::message::AppendResponse;
use engine_runtime::io::Instant;
use engine_runtime::io::local::{self, FifoLock, Notify};
use engine_runtime::link::connection::{Outbox, Route};
use engine_runtime::link::frame::Sender;
use engine_runtime::stats::PeerStats;
use wire::protocol::Uuid;

use super::catch_up::LinkCatchUp;
use crate::log::PartitionId;
use crate::shard::message::Reply;

/// Returns the run of a broker's process that `sender` identifies.
pub(in crate::shard) fn incarnation_of(sender: Sender) -> BrokerIncarnation {
    BrokerIncarnation { broker: sender.node_id, incarnation: sender.incarnation }
}

/// FIFO queue of partitions, without duplicates.
#[derive(Default)]
pub(in crate::shard) struct PartitionQueue {
    order: RefCell<VecDeque<PartitionId>>,
    all: RefCell<BTreeSet<PartitionId>>,
    notify: Notify,
}

impl PartitionQueue {
    pub(in crate::shard) fn push(&self, id: PartitionId) {
        if self.all.borrow_mut().insert(id) {
            self.order.borrow_mut().push_back(id);
            self.notify.notify();
        }
    }

    pub(in crate::shard) fn pop(&self) -> Option<PartitionId> {
        self.all.borrow_mut().take(&self.order.borrow_mut().pop_front()?)
    }

    pub(in crate::shard) async fn wait_non_empty(&self) {
        self.notify.wait_until(|| (!self.order.borrow().is_empty()).then_some(())).await;
    }
}

/// An outgoing connection to a shard of another broker. Reconnects automatically.
pub(in crate::shard) struct Link {
    pub broker: i32,
    pub shard: usize,
    /// The remote broker to connect to. Each link leads to one shard (CPU core) of that broker. `None` once the
    /// metadata no longer lists the broker or that shard.
    target: RefCell<Option<Target>>,
    /// Notified when the current connection must end, or the wait for the next one.
    pub retargeted: Notify,
    is_up: Cell<bool>,
    /// True if records or a request have had to wait since the link was last up.
    is_awaited: Cell<bool>,
    awaited: Notify,
    pub outbox: Outbox,
    /// A lock that sending tasks hold while they wait for space in this connection's send queue, so that they get space
    /// in arrival order.
    senders: FifoLock,
    pub stats: Arc<PeerStats>,
    /// The partitions for which a send to this follower is due, because they may have new batches in memory. If the
    /// follower is so far behind that the batches must be read from disk, the partition is in `catching_up` instead.
    pub due: PartitionQueue,
    pub catching_up: PartitionQueue,
    /// Like `catching_up`, for the partitions in which a commit waits for the follower. Their reads never wait for the
    /// I/O scheduler, so they must not queue behind others.
    pub urgent: PartitionQueue,
    /// The partitions that a replication throttle applies to. They wait separately, so that they delay no others.
    pub throttled: PartitionQueue,
    pub catch_up: RefCell<LinkCatchUp>,
    /// Until when the remote broker counts as receiving a backlog, from any leader.
    pub copies_backlog_until: Cell<Instant>,
    /// When a new high watermark last caused a send.
    announced_at: Cell<Instant>,
    /// The receivers of the replies to inter-broker requests, by correlation id.
    in_flight: RefCell<BTreeMap<u64, local::Sender<Reply>>>,
    last_correlation_id: Cell<u64>,
}

/// The remote broker to connect to, as registered in the metadata: its address, shard count and incarnation id. That id
/// identifies one run of the broker's process.
#[derive(Clone, PartialEq, Eq)]
pub(in crate::shard) struct Target {
    pub incarnation: Uuid,
    pub address: String,
    pub shards: u32,
}

impl Target {
    /// Returns `None` if `broker` has no cluster address or no shard with that index.
    pub(in crate::shard) fn of(broker: &Broker, shard: usize) -> Option<Target> {
        let address = broker.cluster_address().filter(|_| shard < broker.shards as usize)?;
        Some(Target { incarnation: broker.incarnation, address, shards: broker.shards })
    }
}

impl Link {
    /// Creates a link that is not connected yet.
    pub(in crate::shard) fn new(broker: i32, shard: usize, target: Target, stats: Arc<PeerStats>) -> Link {
        Link {
            broker,
            shard,
            target: RefCell::new(Some(target)),
            retargeted: Notify::default(),
            is_up: Cell::new(false),
            is_awaited: Cell::new(false),
            awaited: Notify::default(),
            outbox: Outbox::default(),
            senders: FifoLock::default(),
            stats,
            due: PartitionQueue::default(),
            catching_up: PartitionQueue::default(),
            urgent: PartitionQueue::default(),
            throttled: PartitionQueue::default(),
            catch_up: RefCell::default(),
            copies_backlog_until: Cell::default(),
            announced_at: Cell::default(),
            in_flight: RefCell::default(),
            last_correlation_id: Cell::new(0),
        }
    }

    pub(in crate::shard) fn target(&self) -> Option<Target> {
        self.target.borrow().clone()
    }

    /// Sets the target, and ends the connection if the target has changed.
    ///
    /// Also ends a connection that is waiting for responses from a fenced broker, which might never answer. The pending
    /// requests then fail, and can be retried at the new partition leaders.
    pub(in crate::shard) fn retarget(&self, target: Option<Target>, is_fenced: bool) {
        let has_stuck_requests = is_fenced && !self.in_flight.borrow().is_empty();
        if self.target.replace(target.clone()) != target || has_stuck_requests {
            self.retargeted.notify();
        }
    }

    pub(in crate::shard) fn is_up(&self) -> bool {
        self.is_up.get()
    }

    pub(in crate::shard) fn mark_up(&self) {
        assert!(!self.is_up.get(), "a link must have at most one connection");
        self.is_up.set(true);
        self.is_awaited.set(false);
    }

    fn mark_awaited(&self) {
        if !self.is_up.get() && !self.is_awaited.replace(true) {
            self.awaited.notify();
        }
    }

    /// Waits until records or a request need the link while it is down.
    pub(in crate::shard) async fn wait_until_awaited(&self) {
        self.awaited.wait_until(|| self.is_awaited.get().then_some(())).await;
    }

    /// Returns true if the link was connected until now.
    pub(in crate::shard) fn mark_down(&self) -> bool {
        self.catch_up.take();
        self.is_up.replace(false)
    }

    /// Registers an inter-broker request whose reply goes to `reply_to`. Returns the request's correlation id.
    pub(in crate::shard) fn begin_request(&self, reply_to: local::Sender<Reply>) -> u64 {
        self.mark_awaited();
        self.last_correlation_id.update(|number| number + 1);
        self.in_flight.borrow_mut().insert(self.last_correlation_id.get(), reply_to);
        self.last_correlation_id.get()
    }

    /// Passes `reply` to the sender of a request. Without a reply, the request fails.
    pub(in crate::shard) fn finish_request(&self, correlation_id: u64, reply: Option<Reply>) {
        let reply_to = self.in_flight.borrow_mut().remove(&correlation_id);
        if let Some((reply_to, reply)) = reply_to.zip(reply) {
            reply_to.send(reply);
        }
    }

    /// Fails all requests that have no reply yet. They may still have been executed.
    pub(in crate::shard) fn fail_requests(&self) {
        self.in_flight.take();
    }

    /// Schedules a send for a partition's new high watermark, unless the previous one was less than `min_interval` ago.
    /// Announcements at the same instant share a frame, so they all pass.
    pub(in crate::shard) fn announce(&self, id: PartitionId, now: Instant, min_interval: Duration) {
        let since = now.since(self.announced_at.get());
        if since.is_zero() || since >= min_interval {
            self.announced_at.set(now);
            self.schedule_send(id);
        }
    }

    pub(in crate::shard) fn peer(&self) -> Option<BrokerIncarnation> {
        self.target
            .borrow()
            .as_ref()
            .map(|target| BrokerIncarnation { broker: self.broker, incarnation: target.incarnation })
    }

    /// Waits until fewer than `bytes` are queued for sending. Waiters are served in FIFO order, so that new produce
    /// traffic cannot starve followers that are catching up.
    pub(in crate::shard) async fn wait_for_capacity(&self, bytes: usize) {
        let _guard = self.senders.lock().await;
        self.outbox.wait_until_below(bytes).await;
    }

    /// Marks a partition as having data to send to the follower. While disconnected, it only hastens the reconnection,
    /// after which every partition is checked anyway.
    pub(in crate::shard) fn schedule_send(&self, id: PartitionId) {
        if self.is_up.get() { self.due.push(id) } else { self.mark_awaited() }
    }
}

/// An incoming connection from a shard of another broker, which sends appends and inter-broker requests.
pub(in crate::shard) struct LeaderLink {
    pub from: Sender,
    pub route: Route,
    pub stats: Arc<PeerStats>,
    /// Until this time, the follower immediately rejects batches from the leader for which it has no disk space or
    /// memory.
    ///
    /// Normally it waits for space, but that blocks every partition on the connection. Waiting is therefore suspended
    /// for a while after a wait times out.
    pub no_wait_until: Cell<Instant>,
    is_closed: Cell<bool>,
    pub outbox: Outbox,
    responses: RefCell<Vec<(PartitionId, AppendResponse)>>,
    notify: Notify,
}

impl LeaderLink {
    pub(in crate::shard) fn new(from: Sender, route: Route, stats: Arc<PeerStats>) -> LeaderLink {
        LeaderLink {
            from,
            route,
            stats,
            no_wait_until: Cell::default(),
            is_closed: Cell::new(false),
            outbox: Outbox::default(),
            responses: RefCell::default(),
            notify: Notify::default(),
        }
    }

    pub(in crate::shard) fn broker(&self) -> i32 {
        self.from.node_id
    }

    /// Queues this follower's response to an append from the leader. All responses queued before the current task
    /// yields are sent in one message. The response is dropped if the connection is closed.
    pub(in crate::shard) fn response(&self, id: PartitionId, response: AppendResponse) {
        if !self.is_closed.get() {
            self.responses.borrow_mut().push((id, response));
            self.notify.notify();
        }
    }

    /// Takes the queued responses, if there are any.
    pub(in crate::shard) fn take_responses(&self) -> Option<Vec<(PartitionId, AppendResponse)>> {
        Some(self.responses.take()).filter(|responses| !responses.is_empty())
    }

    /// Waits until a response is queued or the link is closed.
    pub(in crate::shard) async fn wait_for_responses(&self) {
        let has_work = || self.is_closed.get() || !self.responses.borrow().is_empty();
        self.notify.wait_until(|| has_work().then_some(())).await;
    }

    /// Returns true once the connection has ended or a newer one has replaced it.
    pub(in crate::shard) fn is_closed(&self) -> bool {
        self.is_closed.get()
    }

    pub(in crate::shard) fn close(&self) {
        self.is_closed.set(true);
        self.notify.notify();
    }
}

#[cfg(test)]
pub(in crate::shard) mod tests {
    use super::*;

    pub(in crate::shard) fn partition(partition: i32) -> PartitionId {
        PartitionId { topic_id: Uuid::ZERO, partition }
    }

    pub(in crate::shard) fn link(broker: i32, shard: usize) -> Link {
        let target = Target { incarnation: Uuid::ZERO, address: "peer:9093".to_owned(), shards: 8 };
        Link::new(broker, shard, target, Arc::default())
    }

    fn take_due(link: &Link) -> Vec<i32> {
        std::iter::from_fn(|| link.due.pop()).map(|id| id.partition).collect()
    }

    #[test]
    fn a_connected_link_queues_each_partition_once() {
        let link = link(2, 0);
        link.schedule_send(partition(9));
        link.mark_up();
        [3, 1, 3].into_iter().for_each(|index| link.schedule_send(partition(index)));
        assert_eq!(take_due(&link), [3, 1]);
    }

    #[test]
    fn announcements_keep_their_interval() {
        let link = link(2, 0);
        link.mark_up();
        for (index, ms) in [(0, 100), (1, 100), (2, 149), (3, 150)] {
            link.announce(partition(index), Instant::default() + Duration::from_millis(ms), Duration::from_millis(50));
        }
        assert_eq!(take_due(&link), [0, 1, 3]);
    }

    #[test]
    fn fencing_ends_only_a_connection_with_pending_requests() {
        let link = link(2, 0);
        link.retarget(link.target(), true);
        link.begin_request(local::oneshot().0);
        link.retarget(link.target(), false);
        assert_eq!(link.retargeted.generation(), 0);
        link.retarget(link.target(), true);
        assert_eq!(link.retargeted.generation(), 1);
    }
}
