//! Upcalls: callbacks from a component, such as a coordinator, to the shard that owns it. A shard is a CPU core that
//! serves partitions.
//!
//! A shard's code is layered, and calls normally go only downwards. Request routing, the produce path and replication
//! are in the top layers, so lower components reach them through the traits here.

use std::rc::{Rc, Weak};

use engine_metadata::MetadataImage;
use engine_runtime::io::{Instant, LocalFuture, local};
use wire::protocol::ErrorCode;

use crate::log::PartitionId;
use crate::shard::message::{DiskReply, DiskRequest, Reply, Request};
use crate::shard::partition::Partition;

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

/// Callbacks that tell the replication code that an append succeeded or failed. Used by the produce path, and by
/// components that append records themselves, such as coordinators. They have no effect on a single-node broker.
pub(crate) trait ReplicaEvents {
    /// Schedules the newly appended records of `partition` for sending to its followers.
    fn records_appended(&self, partition: &Partition);

    /// Tells the replication code that an append to partition `id` failed because of the local disk, so that another
    /// replica can take over as leader.
    ///
    /// The caller must not hold a `RefCell` borrow of the shard's partition map.
    fn append_failed(&self, id: PartitionId);
}

/// Lets a follower wait under the backpressure of the produce path, which also fails the queued batches that time out
/// during the wait.
pub(crate) trait AppendCapacity {
    /// Waits until there is enough disk space, journal space and memory to append `size` bytes to partition `id`. Fails
    /// with `REQUEST_TIMED_OUT` or `KAFKA_STORAGE_ERROR`. Allocates, so call it only after finding a shortage.
    fn wait_for_append_capacity(
        self: Rc<Self>,
        id: PartitionId,
        size: usize,
        deadline: Instant,
    ) -> LocalFuture<'static, Result<(), ErrorCode>>;
}

/// A reference through which a component of a shard, such as a coordinator, calls back into the shard. `T` is the trait
/// that defines the callbacks. The reference is weak because the shard owns the component.
pub(crate) struct Upcall<T: ?Sized>(Weak<T>);

impl<T: ?Sized> Upcall<T> {
    pub(in crate::shard) fn new(target: Weak<T>) -> Upcall<T> {
        Upcall(target)
    }

    /// Returns a strong reference to the shard that owns the calling component. This always succeeds in a running task,
    /// because the shard lives until its thread stops running tasks.
    ///
    /// # Panics
    /// If called while the shard is being constructed or dropped.
    pub(in crate::shard) fn get(&self) -> Rc<T> {
        self.0.upgrade().expect("a component called its shard while the shard was being constructed or dropped")
    }
}

impl<T: ?Sized> Clone for Upcall<T> {
    fn clone(&self) -> Upcall<T> {
        Upcall(self.0.clone())
    }
}

impl Upcall<dyn RequestRouter> {
    /// Sends a request about disk space to a shard of this broker, and waits for the reply. If the shard drops the
    /// request, for example during shutdown, returns the empty reply [`DiskReply::Done`].
    pub(in crate::shard) async fn send_disk_request(&self, shard: usize, request: DiskRequest) -> DiskReply {
        match self.get().route_to_shard(shard, Request::Disk(request)).await {
            Some(Reply::Disk(reply)) => reply,
            _ => DiskReply::Done,
        }
    }
}
