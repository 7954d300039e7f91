//! Repairs corruption with data from another replica. The read or background verification that found it waits
//! meanwhile.
//!
//! The unit of repair is a run of corrupt batches within a checksum range. They are repaired one at a time. Any
//! replica can be the source, leader or not, because [`crate::log::maintenance::repair`] verifies the bytes.
//!
//! If a replica that may have the data does not answer, the repair is deferred and retried in the background.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::local::Notify;
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::stats::DiskWork;
use wire::record::batch::batches;

use super::LogStore;
use super::corruption_log::{CorruptionLog, Unrepaired};
use crate::log::PartitionId;
use crate::log::maintenance::repair::{self, RangeStatus, RepairRegion};
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, ReadBounds, ReadOutcome};
use crate::shard::context::ShardContext;
use crate::shard::context::upcalls::{RequestRouter, Upcall};
use crate::shard::message::{RepairRange, Reply, Request};

/// How long to wait for another replica to send its copy of the corrupt batches.
const COPY_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before a deferred repair is retried.
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Maximum time that a log read waits for corrupt batches to be repaired from another replica.
const READER_TIMEOUT: Duration = Duration::from_secs(10);
/// The least time that a coordinator or share partition waits for corrupt records to be repaired.
const MIN_WAIT_BEFORE_SKIP: Duration = Duration::from_mins(1);
/// Maximum number of queued repairs. A disk with more corrupt ranges than this should be replaced.
const MAX_PENDING_REPAIRS: usize = 1_000;

/// Repairs corrupt ranges with data from other replicas, and serves such data to them. Idle on a single node.
pub(crate) struct Repairs {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    router: Upcall<dyn RequestRouter>,
    /// The partitions and offsets at which corruption is waiting to be repaired.
    pending: RefCell<BTreeSet<(PartitionId, i64)>>,
    /// The repairs that wait for a replica which may have the data, in the order of their retries.
    deferred: RefCell<VecDeque<(PartitionId, i64)>>,
    /// Notified when a repair is queued or finished.
    notify: Notify,
    /// The number of repairs that have made a corrupt range intact.
    successes: Cell<u64>,
    pub(in crate::shard) corruption_log: CorruptionLog,
}

impl Repairs {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, router: &Upcall<dyn RequestRouter>) -> Repairs {
        Repairs {
            context: context.clone(),
            store: store.clone(),
            router: router.clone(),
            pending: RefCell::default(),
            deferred: RefCell::default(),
            notify: Notify::default(),
            successes: Cell::default(),
            corruption_log: CorruptionLog::default(),
        }
    }

    /// Returns the number of repairs that have made a corrupt range intact.
    pub(in crate::shard) fn successes(&self) -> u64 {
        self.successes.get()
    }

    /// Returns true if corrupt records of partition `id` may still be repaired, after a reader has `waited` for that.
    ///
    /// A reader that cannot seek skips the records otherwise, which is irreversible. It therefore waits until every
    /// other replica has answered or has been removed from the partition.
    pub(in crate::shard) fn may_repair(&self, id: PartitionId, waited: Duration) -> bool {
        let is_open = || self.pending.borrow().iter().chain(&*self.deferred.borrow()).any(|(of, _)| *of == id);
        self.context.has_other_replicas(id) && (waited < MIN_WAIT_BEFORE_SKIP || is_open())
    }

    /// Queues a repair of the corrupt batches around `offset` from another replica, and waits until it has been
    /// attempted or the wait times out.
    pub(in crate::shard) async fn wait_for_repair(&self, id: PartitionId, offset: i64) {
        let Repairs { pending, notify, .. } = self;
        if pending.borrow().len() < MAX_PENDING_REPAIRS && pending.borrow_mut().insert((id, offset)) {
            notify.notify();
        }
        let tried = notify.wait_until(|| (!pending.borrow().contains(&(id, offset))).then_some(()));
        self.context.io.timeout(READER_TIMEOUT, tried).await;
    }

    /// Task that performs queued repairs of corrupt records. It takes them round-robin, so that an unrepairable range,
    /// which readers keep requeuing, cannot starve the others. Deferred repairs run only while the queue is empty.
    /// Never returns.
    pub(in crate::shard) async fn run_repairs(self: Rc<Self>) {
        let (Repairs { pending, deferred, notify, .. }, mut last) = (&*self, None);
        let io = &self.context.io;
        let mut retry_at = io.now();
        loop {
            let next = || {
                let pending = pending.borrow();
                pending.iter().find(|key| Some(**key) > last).or(pending.first()).copied()
            };
            let next_summary = self.corruption_log.flush_due(io.now());
            let wake_at = next_summary.into_iter().chain(deferred.borrow().front().map(|_| retry_at)).min();
            let queued = match wake_at {
                Some(at) => io.timeout_at(at, notify.wait_until(next)).await,
                None => Some(notify.wait_until(next).await),
            };
            let retry = deferred.borrow().front().copied().filter(|_| io.now() >= retry_at);
            let Some((id, offset)) = queued.or(retry) else { continue };
            let is_deferred = self.attempt_repair(id, offset).await;
            let mut deferred = deferred.borrow_mut();
            deferred.retain(|key| *key != (id, offset));
            // Each partition gets an entry, on which `may_repair` relies.
            if is_deferred && (deferred.len() < MAX_PENDING_REPAIRS || deferred.iter().all(|(of, _)| *of != id)) {
                // A reader's attempts must not postpone the retries of other ranges.
                if queued.is_none() || deferred.is_empty() {
                    retry_at = io.now() + RETRY_DELAY;
                }
                deferred.push_back((id, offset));
            }
            pending.borrow_mut().remove(&(id, offset));
            last = queued.or(last);
            notify.notify();
        }
    }

    /// Attempts one repair and reports a failure. Returns true if a later attempt may succeed.
    async fn attempt_repair(&self, id: PartitionId, offset: i64) -> bool {
        // Repair a log even while it is being reset: its truncation may be waiting for this repair.
        let log = self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone());
        let Some(log) = log.filter(|_| !self.context.is_shutting_down()) else { return false };
        let Err(reason) = self.repair(&log, offset).await else { return false };
        if matches!(&reason, Unrepaired::Failed(error) if DiskFault::classify(error) == DiskFault::Flush) {
            self.context.failure.set("a flush failed while a segment was being repaired".to_owned());
            return false;
        }
        // The records may have been deleted or truncated since the corruption was found.
        let log = log.borrow();
        let start = log.segments().first().map_or(i64::MAX, |first| first.base_offset).min(log.log_start_offset());
        if log.is_deleted() || !(start..log.log_end_offset()).contains(&offset) {
            return false;
        }
        self.corruption_log.on_unrepaired(&log, offset, &reason, self.context.io.now());
        match reason {
            Unrepaired::Waiting(_) => true,
            Unrepaired::Failed(error) => !DiskFault::is_file_error(&error),
            Unrepaired::NoOtherReplica | Unrepaired::NoIntactCopy => false,
        }
    }

    async fn repair(&self, log: &SharedLog, offset: i64) -> Result<(), Unrepaired> {
        let mut last = None;
        // A missing range is filled from its start, one piece per iteration.
        loop {
            match repair::examine(&self.context.io, &self.store.open_segments, log, offset).await? {
                RangeStatus::Intact => {
                    self.successes.update(|count| count + u64::from(last.is_some()));
                    return Ok(());
                }
                RangeStatus::Unknown => {
                    return Err(io::Error::other("no index entry describes the corrupt range").into());
                }
                RangeStatus::Corrupt(extent) if last.as_ref() == Some(&extent) => {
                    return Err(io::Error::other(
                        "the repaired range of records is still corrupt after being rewritten",
                    )
                    .into());
                }
                RangeStatus::Corrupt(extent) => self.rewrite_from_replicas(log, last.insert(extent)).await?,
            }
        }
    }

    async fn rewrite_from_replicas(&self, log: &SharedLog, extent: &RepairRegion) -> Result<(), Unrepaired> {
        let id = log.borrow().id;
        let (image, own) = (self.context.image(), self.context.settings.node_id);
        let replicas = image.partition(id.topic_id, id.partition).map(|state| state.replicas.clone());
        let mut others: Vec<i32> = replicas.into_iter().flatten().filter(|broker| *broker != own).collect();
        if others.is_empty() {
            return Err(Unrepaired::NoOtherReplica);
        }
        others.sort_by_key(|broker| image.is_fenced(*broker));
        let mut unavailable = Vec::new();
        for broker in others {
            let Some(bytes) = self.copy_from(broker, id, extent).await else {
                unavailable.push(broker);
                continue;
            };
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
                let now = self.context.io.now();
                self.corruption_log.on_repaired(&log.borrow(), offsets.clone(), bytes.len(), broker, now);
                self.context.io.stats().replication.repaired_ranges.add(1);
                return Ok(());
            }
        }
        Err(if unavailable.is_empty() { Unrepaired::NoIntactCopy } else { Unrepaired::Waiting(unavailable) })
    }

    /// Requests the bytes of `extent` from `broker`. Returns `None` if that replica is unreachable or not ready.
    async fn copy_from(&self, broker: i32, id: PartitionId, extent: &RepairRegion) -> Option<Vec<u8>> {
        let bytes = if extent.crc.is_some() { extent.bytes() } else { extent.bytes().min(DISK_READ_BYTES as u64) };
        let range =
            RepairRange { id, base_offset: extent.offsets.start, end_offset: extent.offsets.end, bytes: bytes as u32 };
        let reply = self.router.get().route_to_broker(broker, id, Request::CopyRange(range));
        match self.context.io.timeout(COPY_TIMEOUT, reply).await.flatten()? {
            Reply::CopyRange(chunks) => Some(chunks?.concat()),
            _ => None,
        }
    }

    fn log_to_copy(&self, id: PartitionId) -> Option<SharedLog> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id)?;
        partition.replicated.as_ref().filter(|it| it.has_usable_log()).map(|_| partition.log.clone())
    }

    /// Reads the batches that another replica has requested to replace its corrupt copy. If the local copy is corrupt
    /// too, this replica does not request a repair itself. The two replicas would otherwise wait for each other.
    ///
    /// Returns `None` if this replica is not ready, and no batches if it has no intact copy.
    pub(in crate::shard) async fn copy_range(
        &self,
        RepairRange { id, base_offset, end_offset, bytes }: RepairRange,
    ) -> Option<Vec<Bytes>> {
        self.log_to_copy(id)?;
        let (mut chunks, mut next, mut left) = (Vec::new(), base_offset, bytes as usize);
        while left > 0
            && let Some(log) = self.log_to_copy(id).filter(|log| end_offset <= log.borrow().durable_end_offset())
            && let bounds = (ReadBounds {
                at_least_one: chunks.is_empty(),
                ..ReadBounds::new(next..end_offset, left, DiskWork::Urgent)
            })
            && let Ok(ReadOutcome::Batches(read)) =
                reader::read(&self.context.io, &log, &self.store.open_segments, bounds).await
            && let Some(last) = read.last().and_then(|chunk| batches(chunk).flatten().last())
        {
            next = last.last_offset() + 1;
            left = left.saturating_sub(read.iter().map(Bytes::len).sum());
            chunks.extend(read);
        }
        Some(chunks)
    }
}
