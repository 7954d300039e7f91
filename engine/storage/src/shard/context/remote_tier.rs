//! A shard's access to the remote tier, which fetches, DeleteRecords, uploads and replication share.
//! `engine/docs/tiered-storage.md` has the rules.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeSet, VecDeque};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_metadata::MetadataImage;
use engine_metadata::remote::RemotePointer;
use engine_metadata::remote::{PointerChange, RemoteChange};
use engine_runtime::io::Instant;
use engine_runtime::io::local::Notify;
use engine_runtime::io::store::{ObjectStore, StoreError, StoreErrorKind};
use futures_lite::future::or;
use wire::protocol::ErrorCode;

use super::ShardContext;
use super::node_events::NodeWarning;
use crate::log::PartitionId;
use crate::log::maintenance::log_state::LogState;
use crate::log::partition::remote::RemoteRange;
use crate::remote::catalog::{Catalog, Loaded};
use crate::remote::client::StoreClient;
use crate::remote::reader::{RemoteReader, StoreCheck};
use crate::shard::message::AdoptionEffect;

/// The interval at which a change is sent to the controller again, until the metadata shows its outcome.
const RESEND_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of changes in one request. Their records fit into one metadata log entry.
const MAX_CHANGES_PER_REQUEST: usize = 4_096;
/// The time without a finished check after which the unchecked partitions accept records.
const MAX_CHECK_WAIT: Duration = Duration::from_secs(10);

/// Returns the offsets of a partition's remote tier in `image`.
pub(in crate::shard) fn remote_range(image: &MetadataImage, id: PartitionId) -> RemoteRange {
    let RemotePointer { start, end, end_epoch, is_frozen, replaced_end, .. } =
        image.remote.pointer(id.topic_id, id.partition);
    RemoteRange { start, end, end_epoch, is_frozen, replaced_end }
}

async fn check_owner(client: Rc<StoreClient>, image: Arc<MetadataImage>) -> Result<(), StoreError> {
    client.check_owner(&image.instance_id, image.remote.owner.as_deref()).await
}

/// A shard's access to the store, and to the pointers in the metadata.
pub struct RemoteTier {
    pub(in crate::shard) context: Rc<ShardContext>,
    pub(in crate::shard) client: Rc<StoreClient>,
    pub(in crate::shard) catalog: Rc<Catalog>,
    pub(in crate::shard) reader: Rc<RemoteReader>,
    /// The changes that wait to be sent to the controller.
    changes: RefCell<VecDeque<RemoteChange>>,
    changes_notify: Notify,
    /// Notified when the shard has applied a metadata image.
    pub(in crate::shard) applied: Notify,
    /// The partitions whose batches wait until their metadata has been compared with the store (TS25).
    unchecked: RefCell<BTreeSet<PartitionId>>,
    check_deadline: Cell<Instant>,
    /// Notified when a partition leaves `unchecked`.
    pub(in crate::shard) checked: Notify,
}

impl RemoteTier {
    pub(in crate::shard) fn new(context: &Rc<ShardContext>, store: Option<Arc<dyn ObjectStore>>) -> RemoteTier {
        let (io, events) = (context.io.clone(), context.node_events.clone());
        let limiters = context.rate_limiters.remote.clone();
        let client = StoreClient::new(&context.io, store, limiters, context.node_memory_bytes, move |error| {
            if events.claim_warning(NodeWarning::RemoteStore, io.now()) {
                tracing::error!(
                    "the remote store is not usable for a request ({error}); the work that needs it will be \
                     retried. Run `corelog remote status`, and check --remote-store, the credentials, the policies \
                     and the network"
                );
            }
        });
        let catalog = Catalog::new(&client, &context.memory_budget);
        let (own_context, own_client) = (context.clone(), client.clone());
        let check_store: StoreCheck = Box::new(move || Box::pin(check_owner(own_client.clone(), own_context.image())));
        RemoteTier {
            context: context.clone(),
            reader: RemoteReader::new(&client, &catalog, &context.memory_budget, check_store),
            client,
            catalog,
            changes: RefCell::default(),
            changes_notify: Notify::default(),
            applied: Notify::default(),
            unchecked: RefCell::default(),
            check_deadline: Cell::default(),
            checked: Notify::default(),
        }
    }

    /// Makes the batches of the partitions `ids` wait for [`RemoteTier::on_checked`], unless the store hangs.
    pub(in crate::shard) fn await_checks(&self, ids: BTreeSet<PartitionId>) {
        self.unchecked.replace(ids);
        self.check_deadline.set(self.context.io.now() + MAX_CHECK_WAIT);
    }

    /// Notes that a sweep has compared the partition with the store, or has failed.
    pub(in crate::shard) fn on_checked(&self, id: PartitionId) {
        if self.is_unchecked(id) {
            self.unchecked.borrow_mut().remove(&id);
            self.check_deadline.set(self.context.io.now() + MAX_CHECK_WAIT);
            self.checked.notify();
        }
    }

    /// Returns true while the partition's batches must wait, because the store may turn out to have their offsets.
    #[inline]
    pub(in crate::shard) fn is_unchecked(&self, id: PartitionId) -> bool {
        self.unchecked.borrow().contains(&id) && self.context.io.coarse_now() < self.check_deadline.get()
    }

    /// Returns a partition's pointer in the applied metadata. While an image is being applied, the log may already have
    /// the offsets of a newer one.
    pub(in crate::shard) fn pointer(&self, id: PartitionId) -> RemotePointer {
        self.context.image.borrow().remote.pointer(id.topic_id, id.partition)
    }

    /// Returns the effect of changing a partition's pointer to `next`, or `None` if this broker is not the leader.
    pub fn adoption_effect(&self, id: PartitionId, next: &RemotePointer) -> Option<AdoptionEffect> {
        let partitions = self.context.partitions.borrow();
        let log = partitions.get(&id).filter(|it| it.epoch_if_leader().is_some())?.log.borrow();
        let range = RemoteRange { start: next.start, end: next.end, end_epoch: next.end_epoch, ..Default::default() };
        Some(match log.tiers().conflict_with(range, i32::MAX) {
            Some(_) => AdoptionEffect::DiscardsLog(log.log_start_offset()..log.log_end_offset()),
            None if next.has_records() && next.end < log.log_start_offset() => {
                AdoptionEffect::LeavesGap(next.end..log.log_start_offset())
            }
            None if next.has_records() && next.end > log.remote().end.max(log.log_start_offset()) => {
                AdoptionEffect::Overlaps(log.remote().end.max(log.log_start_offset())..next.end)
            }
            None => AdoptionEffect::None,
        })
    }

    /// Returns true if this broker's metadata is current, as far as it can tell.
    pub(in crate::shard) fn has_lease(&self, id: PartitionId) -> bool {
        let partitions = self.context.partitions.borrow();
        partitions.get(&id).is_some_and(|it| it.replicated.as_ref().is_none_or(|it| it.has_controller()))
    }

    /// Queues a change for the controller. It may be lost, so the caller repeats it until the metadata shows it.
    pub(in crate::shard) fn request(&self, change: RemoteChange) {
        let mut changes = self.changes.borrow_mut();
        // Without a controller the repetitions would pile up.
        if changes.len() < 4 * MAX_CHANGES_PER_REQUEST {
            changes.push_back(change);
            self.changes_notify.notify();
        }
    }

    /// Waits until changes are queued, and takes as many as fit into one request.
    pub async fn next_changes(&self) -> Vec<RemoteChange> {
        let take = || {
            let mut changes = self.changes.borrow_mut();
            let count = changes.len().min(MAX_CHANGES_PER_REQUEST);
            (count > 0).then(|| changes.drain(..count).collect())
        };
        self.changes_notify.wait_until(take).await
    }

    /// Requests `change` until `outcome`, which is checked after each metadata update, returns a value.
    pub(in crate::shard) async fn request_until<T>(&self, change: RemoteChange, outcome: impl Fn() -> Option<T>) -> T {
        let resend = async {
            loop {
                self.request(change.clone());
                self.context.io.sleep(RESEND_INTERVAL).await;
            }
        };
        or(self.applied.wait_until(outcome), resend).await
    }

    /// Deletes the records below `start` from both tiers, as the leader in `epoch`. Returns the log start offset.
    ///
    /// # Errors
    /// A retriable error if the leader changes, tiering is switched off, or `deadline` passes.
    pub(in crate::shard) async fn raise_start(
        &self,
        id: PartitionId,
        epoch: i32,
        start: i64,
        deadline: Instant,
    ) -> Result<i64, ErrorCode> {
        let outcome = || {
            let partitions = self.context.partitions.borrow();
            let Some(partition) = partitions.get(&id) else { return Some(Err(ErrorCode::UnknownTopicOrPartition)) };
            let log = partition.log.borrow();
            match () {
                () if log.remote().start >= start => Some(Ok(log.earliest_offset())),
                () if partition.epoch_if_leader() != Some(epoch) || !log.is_tiered() => {
                    Some(Err(ErrorCode::NotLeaderOrFollower))
                }
                () => log.remote().is_frozen.then_some(Err(ErrorCode::KafkaStorageError)),
            }
        };
        let raised = self.request_until(RemoteChange::Pointer(id, epoch, PointerChange::RaiseStart(start)), outcome);
        self.context.io.timeout_at(deadline, raised).await.unwrap_or(Err(ErrorCode::RequestTimedOut))
    }

    /// Checks that the store is this cluster's (TS6).
    pub(in crate::shard) async fn check_owner(&self) -> Result<(), StoreError> {
        check_owner(self.client.clone(), self.context.image()).await
    }

    /// Like [`RemoteTier::check_owner`], but first claims the store if the cluster has not used one yet.
    pub(in crate::shard) async fn claim(&self) -> Result<(), StoreError> {
        let has_owner = || self.context.image.borrow().remote.owner.is_some().then_some(());
        if has_owner().is_none() {
            self.check_owner().await?;
            let marker = self.client.put_new_marker(&self.context.image().instance_id).await?;
            self.request_until(RemoteChange::Claim(marker), has_owner).await;
        }
        self.check_owner().await
    }

    /// Loads the log state at the end of the partition's remote tier, from which a log can resume (TS16).
    pub(in crate::shard) async fn state_at_end(
        &self,
        id: PartitionId,
        pointer: &RemotePointer,
    ) -> Result<Loaded<LogState>, StoreError> {
        if !pointer.has_records() {
            return Ok(Loaded::default());
        }
        let object = self.catalog.object_at(id, pointer, pointer.end - 1).await?;
        self.catalog.state(id, &object, pointer.end_epoch).await
    }

    /// Returns the error for the readers of an offset that could not be loaded for a long time (TS22).
    ///
    /// An object counts as lost only in the right store and with current metadata. Old metadata names deleted objects.
    pub(in crate::shard) fn on_read_failed(&self, id: PartitionId, offset: i64, error: &StoreError) -> ErrorCode {
        if planted!(OutageIsOutOfRange) {
            return ErrorCode::OffsetOutOfRange;
        }
        // A frozen pointer can name objects that newer ones have replaced.
        let is_outdated = error.kind == StoreErrorKind::NotFound && self.pointer(id).is_frozen;
        let is_lost = error.kind.is_object_lost() && self.has_lease(id) && !is_outdated;
        if is_lost && self.context.node_events.claim_warning(NodeWarning::RemoteObjectLost, self.context.io.now()) {
            tracing::error!(
                partition = %self.context.partition_name(id),
                offset,
                "an object in the remote store is missing or corrupt ({error}); consumers get CORRUPT_MESSAGE for the \
                 offsets that `corelog remote verify` lists. Restore the object from a backup of the store, or move the \
                 consumers past those offsets"
            );
        }
        if is_lost { ErrorCode::CorruptMessage } else { ErrorCode::KafkaStorageError }
    }
}
