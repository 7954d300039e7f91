//! Keeps the share coordinator's log short by periodically deleting (pruning) obsolete records from its start.
//!
//! A share partition is loaded from its latest snapshot record and the updates after it. Records that precede the
//! latest snapshots of all share partitions are therefore obsolete. A single old snapshot would hold up the deletion,
//! so its share partition, called cold, gets a new one. This module only computes offsets; the caller deletes the
//! records.
//!
//! Invariants:
//! - No record needed for loading is deleted.
//! - Old snapshots are rewritten only if that can free at least as many records as it adds.

use std::collections::BTreeMap;

use engine_runtime::limits::INCREMENTAL_STEP_BYTES;
use wire::protocol::data::ShareSnapshotKey;
use wire::protocol::value::{decode_key, record_type};
use wire::protocol::{DecodeError, RecordData};

use super::state::{Batch, ShareState};
use super::{ShareConfig, ShareCoordinator, SharePartitionKey};
use crate::{Context, Step};

/// Tracks which records at the start of the share coordinator's log are obsolete, and when to delete them.
#[derive(Debug, Default)]
pub(super) struct LogPruner {
    /// The log offset of each share partition's latest snapshot record.
    snapshots: BTreeMap<SharePartitionKey, i64>,
    /// The end offset of the share coordinator's log.
    end: i64,
    /// The offset below which the log's records have been deleted.
    start: i64,
    /// When to next write new snapshot records for share partitions whose latest one is old, in monotonic milliseconds.
    /// This allows the older log records to be deleted. `None` until the coordinator has loaded its log.
    snapshot_at: Option<u64>,
    /// When to next delete obsolete records from the start of the share coordinator's log, in monotonic milliseconds.
    /// `None` until the log has been loaded.
    prune_at: Option<u64>,
}

impl LogPruner {
    /// Returns the first log offset needed to reload the state of all share partitions.
    fn first_needed(&self) -> i64 {
        self.snapshots.values().copied().min().unwrap_or(self.end)
    }

    pub(super) fn start_timers(&mut self, config: &ShareConfig, now_ms: u64) {
        self.snapshot_at = Some(now_ms.saturating_add(config.cold_snapshot_ms));
        self.prune_at = Some(now_ms.saturating_add(config.prune_ms));
    }

    pub(super) fn next_deadline(&self) -> Option<u64> {
        self.snapshot_at.into_iter().chain(self.prune_at).min()
    }

    /// Updates the tracked log end offset for a record that was appended or replayed at `offset`. If the record is a
    /// share partition's snapshot, also remembers its offset, because the log must be kept from there on. A tombstone
    /// clears that offset.
    pub(super) fn track_record(&mut self, offset: i64, key: &[u8], has_value: bool) {
        self.end = offset + 1;
        let Ok(Some(key)) = snapshot_key(key) else { return };
        match has_value {
            true => drop(self.snapshots.insert(key, offset)),
            false => drop(self.snapshots.remove(&key)),
        }
    }
}

/// Decodes the share partition from a snapshot record's key. Returns `None` for other record types.
fn snapshot_key(key: &[u8]) -> Result<Option<SharePartitionKey>, DecodeError> {
    match record_type(key)? {
        ShareSnapshotKey::RECORD_TYPE => Ok(Some(SharePartitionKey::from(decode_key::<ShareSnapshotKey<'_>>(key)?))),
        _ => Ok(None),
    }
}

impl ShareCoordinator {
    /// Runs the periodic cleanup of the coordinator's log, if it is due. Share partitions whose snapshot record is old
    /// get a new one, and the caller is asked to delete obsolete records.
    pub(crate) fn tick(&mut self, context: &mut Context<'_>) -> Step {
        let mut step = Step::default();
        if !context.has_space {
            return step;
        }
        let is_due = |at: Option<u64>| at.is_some_and(|at| at <= context.now_ms);
        if is_due(self.pruner.snapshot_at) {
            let is_done = self.snapshot_cold(context, &mut step);
            // The remaining cold states follow in later steps.
            let delay_ms = if is_done { self.config.cold_snapshot_ms } else { 1 };
            self.pruner.snapshot_at = Some(context.now_ms.saturating_add(delay_ms));
        }
        if is_due(self.pruner.prune_at) {
            self.pruner.prune_at = Some(context.now_ms.saturating_add(self.config.prune_ms));
            let first = self.pruner.first_needed();
            if first > self.pruner.start {
                self.pruner.start = first;
                step.first_needed_offset = Some(first);
            }
        }
        step
    }

    /// Writes new snapshot records for share partitions whose latest one is old, so that the start of the log can be
    /// deleted. One call handles only a limited number of them. Returns true if no further call is needed.
    fn snapshot_cold(&mut self, context: &Context<'_>, step: &mut Step) -> bool {
        let records = self.pruner.end - self.pruner.first_needed();
        if records < 2 * self.states.len() as i64 {
            return true;
        }
        let oldest_ms = context.wall_clock_ms.saturating_sub_unsigned(self.config.cold_snapshot_ms);
        let is_cold = |(_, state): &(&SharePartitionKey, &ShareState)| state.written_ms <= oldest_ms;
        let mut cold = self.states.iter().filter(is_cold);
        let mut taken = Vec::new();
        let mut bytes = 0;
        for (key, state) in &mut cold {
            taken.push((key.clone(), state.clone()));
            bytes += size_of::<ShareState>() + key.group.len() + state.batches.len() * size_of::<Batch>();
            if bytes > INCREMENTAL_STEP_BYTES {
                break;
            }
        }
        let is_done = cold.next().is_none();
        drop(cold);
        for (key, mut state) in taken {
            state.snapshot_epoch += 1;
            state.written_ms = context.wall_clock_ms;
            self.snapshot(step, &key, state);
        }
        is_done
    }
}
