//! Callbacks from a shard's components (its services) to the shard that owns them.
//!
//! A service normally calls only the services that it is built on. Request dispatch and replication are built on top of
//! the services, so a service reaches them through the two traits here.

use std::rc::{Rc, Weak};

use super::message::{DiskReply, DiskRequest, Reply, Request};
use super::partition::Partition;
use crate::io::local;
use crate::log::PartitionId;
use crate::metadata::MetadataImage;

/// Sends requests to shards of this broker and of other brokers.
pub(crate) trait RequestRouter {
    /// Sends `request` to a shard of this broker, which may be the calling shard.
    fn route_to_shard(self: Rc<Self>, shard: usize, request: Request) -> local::Receiver<Reply>;

    /// Sends `request` to the partition's leader. If no reply arrives, the request may still have been executed.
    fn route_to_leader(self: Rc<Self>, id: PartitionId, request: Request) -> local::Receiver<Reply>;

    /// Sends `request` to the shard that owns the partition on another broker. Panics on a single-node broker.
    fn route_to_broker(self: Rc<Self>, broker: i32, id: PartitionId, request: Request) -> local::Receiver<Reply>;

    /// Returns the broker id and shard number of the partition's leader.
    fn locate_leader(&self, image: &MetadataImage, id: PartitionId) -> (i32, usize);
}

/// Lets a shard component that appends records itself, such as a coordinator, report the outcome to replication. Has no
/// effect on a single-node broker.
pub(crate) trait ReplicaEvents {
    /// Schedules the newly appended records of `partition` for sending to its followers.
    fn records_appended(&self, partition: &Partition);

    /// Reports that the local disk prevented an append, so that another replica can take over as leader.
    /// The caller must not hold a borrow of the partitions.
    fn append_failed(&self, id: PartitionId);
}

/// A component's reference back to its shard, through the callback trait `T`. The reference is weak because the shard
/// owns the component.
pub(crate) struct Upcall<T: ?Sized>(Weak<T>);

impl<T: ?Sized> Upcall<T> {
    pub(super) fn new(target: Weak<T>) -> Upcall<T> {
        Upcall(target)
    }

    /// Returns a strong reference to the shard. The shard's own tasks keep it alive for as long as the core runs any
    /// task.
    ///
    /// # Panics
    /// If called while the shard is being constructed or dropped.
    pub(super) fn get(&self) -> Rc<T> {
        self.0.upgrade().expect("a component called its shard while the shard was being constructed or dropped")
    }
}

impl<T: ?Sized> Clone for Upcall<T> {
    fn clone(&self) -> Upcall<T> {
        Upcall(self.0.clone())
    }
}

impl Upcall<dyn RequestRouter> {
    /// Sends a disk quota request to a shard of this broker. Returns [`DiskReply::Done`] if no reply arrives.
    pub(super) async fn send_disk_request(&self, shard: usize, request: DiskRequest) -> DiskReply {
        match self.get().route_to_shard(shard, Request::Disk(request)).await {
            Some(Reply::Disk(reply)) => reply,
            _ => DiskReply::Done,
        }
    }
}
