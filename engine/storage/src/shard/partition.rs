//! A partition on its owning core: the log, the leader state and the waiting requests.
//!
//! The log knows nothing about clients; this layer decides what they may append and see.
//!
//! Invariants:
//! - No record at or above the high watermark is visible.
//! - The high watermark never exceeds the durable end offset.
//! - A `read_committed` consumer sees no record at or above the last stable offset.

mod appends;
mod batch_rules;
pub(super) mod catch_up;
pub mod data_dirs;
mod deletion;
pub(super) mod early_acks;
mod leader_state;
mod leadership;
pub(super) mod link;
pub(super) mod map;
pub(super) mod metrics;
mod mirroring;
pub mod probe;
mod reads;
mod rejected_batches;
pub(super) mod replica_state;
mod traffic;
mod transactions;
mod verification;
pub(super) mod waiters;
mod watchers;

use std::cell::RefCell;
use std::rc::Rc;

pub(crate) use appends::{AppendOutcome, CommitTarget};
pub(crate) use batch_rules::{BatchRules, PartitionName};
pub(super) use batch_rules::{is_compressed, topic_rules};
use data_dirs::DirAssignment;
use engine_metadata::configs::topic_configs::TopicConfig;
use engine_metadata::image::Topic;
use engine_metadata::is_internal;
use engine_metadata::mirrors::Seal;
use engine_runtime::io::Instant;
use leader_state::LeaderState;
use metrics::SampleState;
use mirroring::MirrorRole;
use replica_state::Replicated;
use traffic::TrafficMeter;
use wire::protocol::ErrorCode;
use wire::record::TopicRules;

use crate::log::Log;
use crate::log::partition::SharedLog;
use crate::log::partition::config::{LogConfig, Retention};

/// The local replica of a partition, owned by one core.
pub(crate) struct Partition {
    /// The partition's log.
    pub log: SharedLog,
    /// `<topic>-<partition>`, for log and error messages.
    pub name: Rc<str>,
    /// Replication state. `None` in single-node mode and during startup.
    pub(super) replicated: Option<Box<Replicated>>,
    pub(super) sample_state: SampleState,
    pub(super) traffic: TrafficMeter,
    data_dir: DirAssignment,
    role: LeaderState,
    rules: TopicRules,
    /// True if `cleanup.policy` includes `delete`.
    allows_delete: bool,
    /// The leader's last reply to `Request::ReclaimSpace`, and its time. Boxed to keep other partitions small.
    reclaimable_end: Option<Box<(i64, Instant)>>,
    /// True for an internal topic, in which a coordinator stores its state.
    is_internal: bool,
    /// True while this leader has yet to restore the markers of transactions that began in the remote tier. It accepts
    /// no appends until then (TS17).
    has_lost_markers: bool,
    /// The value of `read.only`.
    is_read_only: bool,
    /// True for the topic of the schema registry, which accepts only conditional appends.
    is_registry: bool,
    /// `None` if the partition has never been mirrored.
    pub(super) mirror: Option<Box<MirrorRole>>,
}

impl Partition {
    /// Creates the local replica of a partition, initially not the leader.
    ///
    /// The caller must first call `Log::count_producers_in` on `log`, so that its producer state counts against the
    /// memory limit, and afterwards [`Partition::apply`].
    pub(crate) fn new(log: Log, data_dir: DirAssignment, topic: &Topic) -> Partition {
        let memory = log.producer_memory();
        Partition {
            name: log.name.clone(),
            log: Rc::new(RefCell::new(log)),
            replicated: None,
            sample_state: SampleState::default(),
            traffic: TrafficMeter::default(),
            data_dir,
            role: LeaderState::new(memory),
            rules: TopicRules::default(),
            allows_delete: true,
            reclaimable_end: None,
            is_internal: is_internal(&topic.name),
            has_lost_markers: false,
            is_read_only: false,
            is_registry: false,
            mirror: None,
        }
    }

    /// Returns the partition's data directory assignment.
    pub(crate) fn data_dir(&self) -> &DirAssignment {
        &self.data_dir
    }

    /// Updates the data directory assignment after the log has been moved.
    pub(crate) fn set_data_dir(&mut self, data_dir: DirAssignment) {
        self.data_dir = data_dir;
    }

    /// Returns the topic's `max.message.bytes`.
    pub(crate) fn max_message_bytes(&self) -> usize {
        self.rules.max_message_bytes
    }

    /// Applies the topic's effective configs, and the result of [`engine_metadata::mirrors::Mirrors::seal`].
    pub(crate) fn apply(&mut self, config: &TopicConfig, seal: Option<Option<Seal>>) {
        self.rules = topic_rules(config);
        self.is_registry = config.is_registry;
        self.allows_delete = config.delete;
        self.is_read_only = config.is_read_only;
        self.mirror = seal.map(|seal| Box::new(MirrorRole::new(seal, &self.log.borrow())));
        let mut log_config = LogConfig::new(config, self.is_internal);
        if self.has_no_cut() {
            // The log start offset follows the source's instead (mirroring M6).
            log_config.retention = Retention::UNLIMITED;
        }
        self.log.borrow_mut().configure(log_config);
    }

    /// Returns true while the partition follows the source of a mirror.
    pub(super) fn is_mirroring(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.seal.is_none())
    }

    /// Returns true while the partition is mirrored or being sealed, so that its log may still grow by copied batches.
    fn has_no_cut(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| mirror.seal.is_none_or(|seal| seal.cut.is_none()))
    }

    /// Returns true while only a mirror may append to the partition (mirroring M5).
    pub(super) fn is_copy(&self) -> bool {
        self.mirror.as_ref().is_some_and(|mirror| !mirror.is_writable)
    }

    /// Returns true for an internal topic, in which a coordinator stores its state.
    pub(super) fn is_internal(&self) -> bool {
        self.is_internal
    }

    /// Fails all waiting producers with `error` and marks all watchers.
    pub(crate) fn close(&mut self, error: ErrorCode) {
        self.reject_uncommitted(error);
        self.role.waiters.flushed.fail_all(error);
        self.role.early_acks = None;
        if planted!(LostMarkOfLeaderChange) {
            return;
        }
        self.log.borrow().watchers.mark_all();
    }
}
