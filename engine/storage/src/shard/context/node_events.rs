//! Merges the events that every shard observes, so that the node logs each event once and not once per core.
//!
//! Invariant: apart from `held_connections`, this state decides only which shard writes a log line. The locks are taken
//! only for rare events.

pub(in crate::shard) mod held_connections;

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use engine_runtime::io::{Instant, WarningThrottle};
use held_connections::HeldConnections;

/// Minimum interval between two log lines for the same [`NodeWarning`].
const REPEAT_INTERVAL: Duration = Duration::from_mins(1);

/// A problem that usually affects all shards at the same time.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::shard) enum NodeWarning {
    ResourceExhausted,
    JournalFileNotCreated,
    SpaceNotReserved,
    InodesNotReserved,
    UncleanShutdown,
    RemoteStore,
    RemoteObjectLost,
    BrokerUnreachable(i32),
}

/// The result of one scrub pass, of one shard or of the whole node.
#[derive(Clone, Copy)]
pub(in crate::shard) struct ScrubTotals {
    pub bytes: u64,
    pub corrupt_ranges: usize,
    pub took: Duration,
}

/// The recent events of all shards of a node.
#[derive(Default)]
pub struct NodeEvents {
    state: Mutex<State>,
    pub(in crate::shard) held_connections: HeldConnections,
}

#[derive(Default)]
struct State {
    warnings: BTreeMap<NodeWarning, WarningThrottle>,
    /// For each data directory, the number of shards whose journal is out of space there. `None` stands for a
    /// separate journal disk.
    full_journals: BTreeMap<Option<usize>, usize>,
    /// The bytes by which each shard has reduced its startup reserve, by the key of `full_journals` and the shard.
    released_reserves: BTreeMap<(Option<usize>, usize), u64>,
    /// The latest pass of each shard that has finished one since the last summary.
    scrubs: BTreeMap<usize, ScrubTotals>,
}

impl NodeEvents {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns true if no shard has logged `warning` recently. The caller must then log it.
    pub(in crate::shard) fn claim_warning(&self, warning: NodeWarning, now: Instant) -> bool {
        let warnings = &mut self.state().warnings;
        warnings.entry(warning).or_insert_with(|| WarningThrottle::new(REPEAT_INTERVAL)).admit(now).is_some()
    }

    /// Records that a shard has run out of space in `data_dir`. Returns true for the first such shard.
    pub(in crate::shard) fn on_disk_full(&self, data_dir: Option<usize>) -> bool {
        *self.state().full_journals.entry(data_dir).and_modify(|shards| *shards += 1).or_insert(1) == 1
    }

    /// Reverses one call of [`NodeEvents::on_disk_full`]. Returns true for the last shard that was out of space.
    pub(in crate::shard) fn on_disk_usable(&self, data_dir: Option<usize>) -> bool {
        *self.state().full_journals.entry(data_dir).and_modify(|shards| *shards -= 1).or_default() == 0
    }

    /// Records that `shard` has reduced its startup reserve in `data_dir` by `bytes`. Returns the sum for all shards there.
    pub(in crate::shard) fn set_released_reserve(&self, data_dir: Option<usize>, shard: usize, bytes: u64) -> u64 {
        let released = &mut self.state().released_reserves;
        released.insert((data_dir, shard), bytes);
        released.range((data_dir, 0)..=(data_dir, usize::MAX)).map(|(_, bytes)| bytes).sum()
    }

    /// Records a finished scrub pass of `shard`. Returns the node's totals once all `shards` have finished a pass.
    pub(in crate::shard) fn on_scrubbed(&self, shard: usize, shards: usize, pass: ScrubTotals) -> Option<ScrubTotals> {
        let scrubs = &mut self.state().scrubs;
        scrubs.insert(shard, pass);
        if scrubs.len() < shards {
            return None;
        }
        std::mem::take(scrubs).into_values().reduce(|sum, pass| ScrubTotals {
            bytes: sum.bytes + pass.bytes,
            corrupt_ranges: sum.corrupt_ranges + pass.corrupt_ranges,
            took: sum.took.max(pass.took),
        })
    }
}
