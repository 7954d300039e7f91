//! The state shared by all services of a shard. A shard serves the partitions of one CPU core, and its services are
//! components such as retention and compaction.
//!
//! `ShardContext` is below all services: it starts no task and calls no service. State that only one service changes
//! belongs in that service.

pub(super) mod clock;
pub mod node_events;
pub mod rate_limits;
pub mod remote_tier;
pub mod topic_patterns;
pub mod transaction_ends;
pub(super) mod upcalls;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use clock::SteadyClock;
use engine_coordinator::fetching::watch::Marks;
use engine_metadata::configs::topic_policy::patterns::TopicPatterns;
use engine_metadata::partitions::PartitionState;
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::io::local::Notify;
use engine_runtime::io::{Instant, Io, YieldBudget};
use engine_runtime::memory::{CachePool, MemoryBudget};
use node_events::NodeEvents;
use rate_limits::NodeRateLimiters;
use transaction_ends::TransactionEnds;

use super::partition::Partition;
use super::partition::data_dirs::DirAssignment;
use super::partition::map::PartitionMap;
use crate::log::PartitionId;
use crate::log::journal::{DiskFailure, Journal};
use crate::log::partition::SharedLog;

/// How often a task that sleeps for a configured interval checks whether the config has changed.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_mins(1);
/// The longest time for which a request waits for the flush of records that were acknowledged before it arrived.
const MAX_FLUSH_WAIT: Duration = Duration::from_secs(2);

/// The state shared by all components of a shard, which serves the partitions of one CPU core. It includes those
/// partitions, the cluster metadata and the write-ahead journal.
pub(crate) struct ShardContext {
    pub(super) io: Io,
    pub(super) settings: Arc<Settings>,
    /// This shard's index, in `0..shards`.
    pub(super) number: usize,
    pub(super) shards: usize,
    /// False on a single-node broker.
    pub(super) is_clustered: bool,
    /// The latest metadata image that this shard has applied.
    pub(super) image: RefCell<Arc<MetadataImage>>,
    /// The partitions that this shard owns. Must not stay borrowed across an await, because the shard's other tasks
    /// borrow the map too.
    pub(super) partitions: RefCell<PartitionMap>,
    pub(super) journal: Journal,
    /// Size in bytes of the largest batch that fits in a normal-sized file of the write-ahead journal. A larger batch
    /// needs a journal file of its own.
    pub(super) max_batch_bytes: usize,
    pub(super) failure: DiskFailure,
    /// Set when a clean shutdown begins; never cleared.
    pub(super) stopping: Cell<bool>,
    pub(super) memory_budget: MemoryBudget,
    pub(super) node_memory_bytes: u64,
    pub(super) steady_clock: SteadyClock,
    pub(super) node_events: Arc<NodeEvents>,
    pub(super) rate_limiters: Arc<NodeRateLimiters>,
    pub(super) cache_pool: Arc<CachePool>,
    pub(super) transaction_ends: Arc<TransactionEnds>,
    /// Notified when a handover no longer pauses the producers of a partition, whether or not the leader has changed.
    pub(super) pause_ended: Notify,
    pub(super) shutdown_step: Cell<ShutdownStep>,
    /// The names of the mirrors that run and have found no damage of their source (mirroring M26).
    pub(super) undamaged_mirrors: RefCell<BTreeSet<String>>,
    pub(super) topic_patterns: TopicPatterns,
}

/// The effect that the controlled shutdown of a broker in a cluster has on producers so far.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum ShutdownStep {
    #[default]
    None,
    /// Partitions below their minimum ISR size reject all batches, because a replica without them may lead next.
    Announced,
    /// All partitions reject all batches.
    ProducersStopped,
}

impl ShardContext {
    /// Returns the latest metadata image that this shard has applied.
    pub(super) fn image(&self) -> Arc<MetadataImage> {
        self.image.borrow().clone()
    }

    /// Returns true if a topic rule lets only retention delete the records of the partition. A topic that is missing
    /// from the shard's metadata image counts as protected, because the rule cannot be checked without its name.
    pub(super) fn is_protected(&self, id: PartitionId) -> bool {
        let image = self.image.borrow();
        image.topics.get(&id.topic_id).is_none_or(|topic| self.topic_patterns.is_protected(&image, &topic.name))
    }

    /// Returns true if this broker's slot for a partition leads to this shard.
    pub(super) fn is_shard_of(&self, state: &PartitionState) -> bool {
        state.shard_on(self.settings.node_id, self.shards) == self.number
    }

    /// Returns `<topic>-<partition>` for a message. The topic id replaces the name if the topic has been deleted.
    pub(super) fn partition_name(&self, id: PartitionId) -> Rc<str> {
        let in_image = self.image().topics.get(&id.topic_id).map(|topic| format!("{}-{}", topic.name, id.partition));
        // The partitions and the image differ while an image is being applied. The caller may have borrowed the map.
        let in_shard = || Some(self.partitions.try_borrow().ok()?.get(&id)?.name.clone());
        in_image.map(Rc::from).or_else(in_shard).unwrap_or_else(|| id.to_id_string().into())
    }

    /// Returns true if the shard has failed or is stopping, in which case background tasks must exit.
    pub(super) fn is_shutting_down(&self) -> bool {
        self.failure.is_set() || self.stopping.get()
    }

    /// Sleeps until the interval in the broker config `name` (milliseconds) has elapsed after `since`. Picks up changes
    /// to the config while waiting.
    pub(super) async fn sleep_config_interval(&self, since: Instant, name: &str) {
        while !self.is_shutting_down() {
            let ms = self.image().broker_values(&self.settings).number(name);
            let until = since + Duration::from_millis(u64::try_from(ms).unwrap_or(0).max(1));
            let now = self.io.now();
            if now >= until {
                return;
            }
            self.io.sleep_until(until.min(now + CONFIG_POLL_INTERVAL)).await;
        }
    }

    /// The partition's leader epoch, or `None` if this broker is not its leader.
    pub(super) fn leads_in(&self, id: PartitionId) -> Option<i32> {
        self.partitions.borrow().get(&id)?.epoch_if_leader()
    }

    /// Waits until the records that the relaxed partitions among `ids` have acknowledged so far are visible, so that a
    /// request which follows a write sees that write. Returns the partitions whose flush takes longer than
    /// [`MAX_FLUSH_WAIT`]. Does not wait for a partition below its minimum ISR size, which commits nothing.
    pub(super) async fn wait_for_early_acks(&self, ids: impl Iterator<Item = PartitionId>) -> BTreeSet<PartitionId> {
        let yield_budget = YieldBudget::new(&self.io);
        let mut ends = BTreeMap::new();
        for id in ids {
            yield_budget.spend(1).await;
            ends.extend(self.partitions.borrow().get(&id).and_then(Partition::promised_end).map(|end| (id, end)));
        }
        let deadline = self.io.coarse_now() + MAX_FLUSH_WAIT;
        let mut failed = BTreeSet::new();
        for (id, end) in ends {
            yield_budget.spend(1).await;
            if !self.wait_for_high_watermark(id, end, deadline).await {
                failed.insert(id);
            }
        }
        failed
    }

    /// Returns true once a partition's high watermark has reached `end`, or this broker cannot advance it.
    async fn wait_for_high_watermark(&self, id: PartitionId, end: i64, deadline: Instant) -> bool {
        loop {
            let marks = Marks::default();
            let _watch = match self.partitions.borrow().get(&id).filter(|it| it.epoch_if_leader().is_some()) {
                Some(it) if it.committed_end() < end && it.has_enough_replicas() => it.watch(&marks, 0, false),
                _ => return true,
            };
            if self.io.timeout_at(deadline, marks.wait(1)).await.is_none() {
                return false;
            }
        }
    }

    /// True if the metadata assigns the partition more than one replica.
    pub(super) fn has_other_replicas(&self, id: PartitionId) -> bool {
        self.image().partition(id.topic_id, id.partition).is_some_and(|state| state.replicas.len() > 1)
    }

    /// Calls `action` with the partition's data directory assignment, if the partition exists.
    pub(super) fn with_data_dir<T>(&self, id: PartitionId, action: impl FnOnce(&DirAssignment) -> T) -> Option<T> {
        self.partitions.borrow().get(&id).map(|partition| action(partition.data_dir()))
    }

    /// Returns true if the write-ahead journal can now accept an entry that advances a partition's log start offset.
    ///
    /// Such entries are accepted even on a full disk, because they free space. They are refused during shutdown, which
    /// must leave the journal empty.
    pub(super) fn accepts_log_starts(&self) -> bool {
        !self.stopping.get() && self.journal.has_capacity(0)
    }
}

/// Returns handles to the logs of all `partitions`.
pub(super) fn logs(partitions: &PartitionMap) -> Vec<SharedLog> {
    partitions.values().map(|partition| partition.log.clone()).collect()
}
