//! Damage that a read or the scrub has met is repaired from another replica, while who has met it waits.
//!
//! One run at a time, whoever leads: [`crate::log::maintenance::repair`] knows the right bytes.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future::or;

use crate::io::fault::DiskFault;
use crate::io::local::Bell;
use crate::limits::DISK_READ_BYTES;
use crate::log::PartitionId;
use crate::log::maintenance::repair::{self, Extent, Finding};
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, Found};
use crate::record::batch::batches;
use crate::shard::context::ShardContext;
use crate::shard::message::{Reply, Request, RunOf};
use crate::shard::storage::LogStore;
use crate::shard::upcalls::{RequestRouter, Upcall};

/// How long one replica is given to send a run.
const COPY_PATIENCE: Duration = Duration::from_secs(1);
/// And how long a reader waits for a repair.
const READER_PATIENCE: Duration = Duration::from_secs(10);
/// Who cannot pass over damage by itself waits so long for others to come back: what it gives up then is given up for good.
pub(in crate::shard) const REPAIR_PATIENCE: Duration = Duration::from_mins(1);
/// More places than these do not wait: a disk that has so many is to be replaced.
const MOST_WAITING: usize = 1_000;

/// Repairs corrupt ranges with data from other replicas, and serves such data to them. Idle on a single node.
pub(crate) struct Repairs {
    context: Rc<ShardContext>,
    store: Rc<LogStore>,
    router: Upcall<dyn RequestRouter>,
    /// Offsets at which damage was met.
    wanted: RefCell<BTreeSet<(PartitionId, i64)>>,
    /// Rings when one comes or goes.
    bell: Bell,
}

impl Repairs {
    pub(crate) fn new(context: &Rc<ShardContext>, store: &Rc<LogStore>, router: &Upcall<dyn RequestRouter>) -> Repairs {
        Repairs {
            context: context.clone(),
            store: store.clone(),
            router: router.clone(),
            wanted: RefCell::default(),
            bell: Bell::default(),
        }
    }

    /// Completes when it has been tried to repair the run that holds `offset`.
    pub(in crate::shard) async fn have_repaired(&self, id: PartitionId, offset: i64) {
        let Repairs { wanted, bell, .. } = self;
        if wanted.borrow().len() < MOST_WAITING && wanted.borrow_mut().insert((id, offset)) {
            bell.ring();
        }
        let tried = bell.until(|| (!wanted.borrow().contains(&(id, offset))).then_some(()));
        or(tried, self.context.io.sleep(READER_PATIENCE)).await;
    }

    /// For ever. The places are taken in a circle: readers come back to one that cannot be repaired.
    pub(in crate::shard) async fn keep_repairing(self: Rc<Self>) {
        let (Repairs { wanted, bell, .. }, mut last) = (&*self, None);
        loop {
            let next = || {
                let wanted = wanted.borrow();
                wanted.iter().find(|place| Some(**place) > last).or(wanted.first()).copied()
            };
            let (id, offset) = bell.until(next).await;
            match self.repair(id, offset).await {
                Ok(()) => {}
                Err(error) if DiskFault::of(&error) == DiskFault::Flush => {
                    self.context.failure.set("a flush failed while a segment was repaired".to_owned());
                }
                Err(error) => tracing::error!(partition = %id, offset, "damage cannot be repaired: {error}"),
            }
            wanted.borrow_mut().remove(&(id, offset));
            last = Some((id, offset));
            bell.ring();
        }
    }

    async fn repair(&self, id: PartitionId, offset: i64) -> io::Result<()> {
        // Also one that is being mended: its cut may wait for this.
        let log = self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone());
        let Some(log) = log.filter(|_| !self.context.is_over()) else { return Ok(()) };
        let mut last = None;
        // A hole is filled from its beginning, a part at a time.
        loop {
            match repair::examine(&self.context.io, &self.store.opened, &log, offset).await? {
                Finding::Whole => return Ok(()),
                Finding::Unknown => return Err(io::Error::other("no index says what was there")),
                Finding::Damaged(extent) if last.as_ref() == Some(&extent) => {
                    return Err(io::Error::other("what was written there is damaged again"));
                }
                Finding::Damaged(extent) => self.rewrite_from_others(&log, last.insert(extent)).await?,
            }
        }
    }

    async fn rewrite_from_others(&self, log: &SharedLog, extent: &Extent) -> io::Result<()> {
        let id = log.borrow().id;
        let (image, own) = (self.context.image(), self.context.settings.node_id);
        let replicas = image.partition(id.topic_id, id.partition).map(|state| state.replicas.clone());
        let mut others: Vec<i32> = replicas.into_iter().flatten().filter(|broker| *broker != own).collect();
        others.sort_by_key(|broker| image.is_fenced(*broker));
        for broker in others {
            let Some(bytes) = self.copy_from(broker, id, extent).await else { continue };
            let offsets = &extent.offsets;
            if repair::rewrite(&self.context.io, (&self.store.opened, &self.store.places), log, offsets.start, &bytes)
                .await?
            {
                tracing::warn!(partition = %id, ?offsets, from = broker, "damaged records are repaired");
                self.context.io.stats().replication.repaired_runs.add(1);
                return Ok(());
            }
        }
        Err(io::Error::other("no replica within reach has the same bytes"))
    }

    async fn copy_from(&self, broker: i32, id: PartitionId, extent: &Extent) -> Option<Vec<u8>> {
        let bytes = if extent.crc.is_some() { extent.bytes() } else { extent.bytes().min(DISK_READ_BYTES as u64) };
        let wanted =
            RunOf { id, base_offset: extent.offsets.start, end_offset: extent.offsets.end, bytes: bytes as u32 };
        let late = async {
            self.context.io.sleep(COPY_PATIENCE).await;
            None
        };
        match or(self.router.get().ask_broker(broker, id, Request::CopyRun(wanted)), late).await? {
            Reply::CopyRun(chunks) => Some(chunks.concat()),
            _ => None,
        }
    }

    fn log_to_copy(&self, id: PartitionId) -> Option<SharedLog> {
        let partitions = self.context.partitions.borrow();
        let partition = partitions.get(&id)?;
        partition.replicated.as_ref().filter(|it| it.is_held && !it.is_being_mended).map(|_| partition.log.clone())
    }

    /// What this replica has of another's run. Its own damage there is not repaired first: the two would wait for each other.
    pub(in crate::shard) async fn copy_run(&self, RunOf { id, base_offset, end_offset, bytes }: RunOf) -> Vec<Bytes> {
        let (mut chunks, mut next, mut left) = (Vec::new(), base_offset, bytes as usize);
        while left > 0
            && let Some(log) = self.log_to_copy(id).filter(|log| end_offset <= log.borrow().durable_end_offset())
            && let Ok(Found::Batches(read)) =
                reader::read(&self.context.io, &log, &self.store.opened, next, end_offset, left, chunks.is_empty())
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
