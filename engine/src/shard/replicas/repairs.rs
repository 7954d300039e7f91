//! Repairs corruption with data from another replica. The read or background verification that found it waits
//! meanwhile.
//!
//! The unit of repair is a checksum range: consecutive batches under one CRC. Ranges are repaired one at a time. Any
//! replica can be the source, leader or not, because [`crate::log::maintenance::repair`] verifies the bytes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;

use crate::io::fault::DiskFault;
use crate::io::local::Notify;
use crate::limits::DISK_READ_BYTES;
use crate::log::PartitionId;
use crate::log::maintenance::repair::{self, RangeStatus, RepairRegion};
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, ReadOutcome};
use crate::record::batch::batches;
use crate::shard::context::ShardContext;
use crate::shard::message::{RepairRange, Reply, Request};
use crate::shard::storage::LogStore;
use crate::shard::upcalls::{RequestRouter, Upcall};

/// How long to wait for another replica to send its copy of the corrupt batches.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum time that a log read waits for corrupt batches to be repaired from another replica.
const READER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a coordinator or share partition that reads corrupt records waits for them to be repaired. A repair needs
/// another replica, which may have to come back online first. After this time, the records are skipped permanently.
pub(in crate::shard) const REPAIR_TIMEOUT: Duration = Duration::from_mins(1);
/// Maximum number of queued repairs. A disk with more corrupt ranges than this should be replaced.
const MAX_PENDING_REPAIRS: usize = 1_000;

/// Repairs corrupt ranges with data from other replicas, and serves such data to them. Idle on a single node.
pub(crate) struct Repairs {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    router: Upcall<dyn RequestRouter>,
    /// The partitions and offsets at which corruption is waiting to be repaired.
    pending: RefCell<BTreeSet<(PartitionId, i64)>>,
    /// Notified when a repair is queued or finished.
    notify: Notify,
}

impl Repairs {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, router: &Upcall<dyn RequestRouter>) -> Repairs {
        Repairs {
            context: context.clone(),
            store: store.clone(),
            router: router.clone(),
            pending: RefCell::default(),
            notify: Notify::default(),
        }
    }

    /// Queues a repair of the corrupt batches around `offset` from another replica, and waits until it has been
    /// attempted or the wait times out.
    pub(in crate::shard) async fn wait_for_repair(&self, id: PartitionId, offset: i64) {
        let Repairs { pending, notify, .. } = self;
        if pending.borrow().len() < MAX_PENDING_REPAIRS && pending.borrow_mut().insert((id, offset)) {
            notify.notify();
        }
        let tried = notify.wait_until(|| (!pending.borrow().contains(&(id, offset))).then_some(()));
        or(tried, self.context.io.sleep(READER_TIMEOUT)).await;
    }

    /// Task that performs queued repairs of corrupt records. It takes them round-robin, so that an unrepairable range,
    /// which readers keep requeuing, cannot starve the others. Never returns.
    pub(in crate::shard) async fn run_repairs(self: Rc<Self>) {
        let (Repairs { pending, notify, .. }, mut last) = (&*self, None);
        loop {
            let next = || {
                let pending = pending.borrow();
                pending.iter().find(|key| Some(**key) > last).or(pending.first()).copied()
            };
            let (id, offset) = notify.wait_until(next).await;
            match self.repair(id, offset).await {
                Ok(()) => {}
                Err(error) if DiskFault::classify(&error) == DiskFault::Flush => {
                    self.context.failure.set("a flush failed while a segment was being repaired".to_owned());
                }
                Err(error) => tracing::error!(
                    partition = %id,
                    offset,
                    "failed to repair corrupt records from another replica ({error}); these records remain \
                     unreadable on this broker"
                ),
            }
            pending.borrow_mut().remove(&(id, offset));
            last = Some((id, offset));
            notify.notify();
        }
    }

    async fn repair(&self, id: PartitionId, offset: i64) -> io::Result<()> {
        // Repair a log even while it is being reset: its truncation may be waiting for this repair.
        let log = self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone());
        let Some(log) = log.filter(|_| !self.context.is_shutting_down()) else { return Ok(()) };
        let mut last = None;
        // A missing range is filled from its start, one piece per iteration.
        loop {
            match repair::examine(&self.context.io, &self.store.open_segments, &log, offset).await? {
                RangeStatus::Intact => return Ok(()),
                RangeStatus::Unknown => return Err(io::Error::other("no index entry describes the corrupt range")),
                RangeStatus::Corrupt(extent) if last.as_ref() == Some(&extent) => {
                    return Err(io::Error::other(
                        "the repaired range of records is still corrupt after being rewritten",
                    ));
                }
                RangeStatus::Corrupt(extent) => self.rewrite_from_replicas(&log, last.insert(extent)).await?,
            }
        }
    }

    async fn rewrite_from_replicas(&self, log: &SharedLog, extent: &RepairRegion) -> io::Result<()> {
        let id = log.borrow().id;
        let (image, own) = (self.context.image(), self.context.settings.node_id);
        let replicas = image.partition(id.topic_id, id.partition).map(|state| state.replicas.clone());
        let mut others: Vec<i32> = replicas.into_iter().flatten().filter(|broker| *broker != own).collect();
        others.sort_by_key(|broker| image.is_fenced(*broker));
        for broker in others {
            let Some(bytes) = self.copy_from(broker, id, extent).await else { continue };
            let offsets = &extent.offsets;
            if repair::rewrite(
                &self.context.io,
                (&self.store.open_segments, &self.store.open_files),
                log,
                offsets.start,
                &bytes,
            )
            .await?
            {
                tracing::warn!(partition = %id, ?offsets, from = broker, "repaired corrupt records from another replica");
                self.context.io.stats().replication.repaired_ranges.add(1);
                return Ok(());
            }
        }
        Err(io::Error::other("no reachable replica has an identical copy of the records needed for the repair"))
    }

    async fn copy_from(&self, broker: i32, id: PartitionId, extent: &RepairRegion) -> Option<Vec<u8>> {
        let bytes = if extent.crc.is_some() { extent.bytes() } else { extent.bytes().min(DISK_READ_BYTES as u64) };
        let range =
            RepairRange { id, base_offset: extent.offsets.start, end_offset: extent.offsets.end, bytes: bytes as u32 };
        let timeout = async {
            self.context.io.sleep(COPY_TIMEOUT).await;
            None
        };
        match or(self.router.get().route_to_broker(broker, id, Request::CopyRange(range)), timeout).await? {
            Reply::CopyRange(chunks) => Some(chunks.concat()),
            _ => None,
        }
    }

    fn log_to_copy(&self, id: PartitionId) -> Option<SharedLog> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id)?;
        partition.replicated.as_ref().filter(|it| it.is_assigned && !it.is_resetting).map(|_| partition.log.clone())
    }

    /// Reads the batches that another replica has requested to replace its corrupt copy. If the local copy is corrupt
    /// too, this replica does not request a repair itself. The two replicas would otherwise wait for each other.
    pub(in crate::shard) async fn copy_range(
        &self,
        RepairRange { id, base_offset, end_offset, bytes }: RepairRange,
    ) -> Vec<Bytes> {
        let (mut chunks, mut next, mut left) = (Vec::new(), base_offset, bytes as usize);
        while left > 0
            && let Some(log) = self.log_to_copy(id).filter(|log| end_offset <= log.borrow().durable_end_offset())
            && let Ok(ReadOutcome::Batches(read)) = reader::read(
                &self.context.io,
                &log,
                &self.store.open_segments,
                next,
                end_offset,
                left,
                chunks.is_empty(),
            )
            .await
            && let Some(last) = read.last().and_then(|chunk| batches(chunk).flatten().last())
        {
            next = last.last_offset() + 1;
            left = left.saturating_sub(read.iter().map(Bytes::len).sum());
            chunks.extend(read);
        }
        chunks
    }
}
