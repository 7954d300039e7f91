//! The progress of the mirrored partitions that a shard leads, for the broker that runs a mirror's rounds.
//!
//! The tasks that fetch from a source are above the shard, in `engine::mirror`. They append through
//! `produce::mirrored`, and keep their knowledge of the source in a [`CopyReport`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::{Rc, Weak};

use engine_runtime::io::Instant;
use wire::protocol::ErrorCode;

use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::message::MirrorProgress;
use crate::shard::partition::Partition;

/// A partition and the epoch in which this broker must lead it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leadership {
    /// The partition.
    pub id: PartitionId,
    /// The leader epoch.
    pub epoch: i32,
}

/// The leader's knowledge of one partition of the source.
#[derive(Default)]
pub struct CopyReport {
    /// The source's high watermark in its last response.
    pub source_end: Cell<Option<i64>>,
    /// The source's leader epoch in which the logs were last found to agree (M10).
    pub checked_epoch: Cell<Option<i32>>,
    /// The last time at which the log had all records of the source. While the partition stays at the source's end, it
    /// shares the time of its connection's last response.
    pub caught_up_at: RefCell<Option<Rc<Cell<Instant>>>>,
    /// The reason why the partition makes no progress, as a clause.
    pub problem: RefCell<Option<Rc<str>>>,
    /// The source's log start offset before it gave the group offsets that are stored here (M6).
    pub released_start: Cell<i64>,
    /// See [`MirrorProgress::needs_deletion`].
    pub needs_deletion: Cell<bool>,
}

/// Holds the reports of a shard's mirrored partitions.
pub struct MirrorReports {
    context: Rc<ShardContext>,
    reports: RefCell<BTreeMap<PartitionId, Weak<CopyReport>>>,
    /// True if the cluster has topics that are not copies. A copy then pauses near `--max-disk` (M25).
    pub has_own_topics: Cell<bool>,
}

impl MirrorReports {
    pub(in crate::shard) fn new(context: &Rc<ShardContext>) -> MirrorReports {
        MirrorReports { context: context.clone(), reports: RefCell::default(), has_own_topics: Cell::new(true) }
    }

    /// Names the mirrors that run and have found no damage of their source. `--max-disk` trims only their copies (M25).
    pub fn set_undamaged_mirrors(&self, names: BTreeSet<String>) {
        self.context.undamaged_mirrors.replace(names);
    }

    /// Returns a new report for a partition. It counts until it is dropped or replaced.
    pub fn open(&self, id: PartitionId) -> Rc<CopyReport> {
        let report = Rc::default();
        self.reports.borrow_mut().insert(id, Rc::downgrade(&report));
        report
    }

    /// Removes a partition's report.
    pub fn close(&self, id: PartitionId) {
        self.reports.borrow_mut().remove(&id);
    }

    pub(in crate::shard) fn release_start(&self, id: PartitionId, start: i64) {
        if let Some(report) = self.reports.borrow().get(&id).and_then(Weak::upgrade) {
            report.released_start.update(|released| released.max(start));
        }
    }

    pub(in crate::shard) fn progress(&self, id: PartitionId) -> Option<MirrorProgress> {
        let partitions = self.context.partitions.borrow();
        let is_serving = |it: &&Partition| it.is_active_leader() && it.check_offsets_available() == ErrorCode::None;
        let partition = partitions.get(&id).filter(is_serving)?;
        let mut log = partition.log.borrow_mut();
        let report = self.reports.borrow().get(&id).and_then(Weak::upgrade).unwrap_or_default();
        let caught_up_at = report.caught_up_at.borrow().as_ref().map(|at| at.get());
        Some(MirrorProgress {
            start: log.earliest_offset(),
            stable_end: log.last_stable_offset(),
            committed_end: log.committed_end(),
            end: log.log_end_offset(),
            open_transactions: log.producers().open_since(0..i64::MAX).len() as u32,
            source_end: report.source_end.get(),
            checked_epoch: report.checked_epoch.get(),
            is_sealed: !partition.is_mirroring(),
            behind_ms: caught_up_at.map(|at| self.context.io.coarse_now().since(at).as_millis() as u64),
            problem: report.problem.borrow().as_deref().map(str::to_owned),
            needs_deletion: report.needs_deletion.get(),
        })
    }
}
