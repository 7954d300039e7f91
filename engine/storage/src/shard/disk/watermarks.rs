//! Carries what a replica knows to be committed over a restart, so that it can serve readers without another replica.
//!
//! Checkpoints store the high watermark, but not the last stable offset. That offset is recomputed from the log, in the
//! rare case that needs a read.

use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::YieldBudget;

use super::LogStore;
use crate::log::PartitionId;
use crate::log::maintenance::stable_offset::restore_stable_offset;
use crate::log::partition::SharedLog;
use crate::shard::context::ShardContext;

/// How often the replicas without a last stable offset are checked for whether they lead below the minimum ISR size.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

fn find_log(context: &ShardContext, id: PartitionId) -> Option<SharedLog> {
    context.partitions.borrow().get(&id).map(|partition| partition.log.clone())
}

/// Makes the next checkpoint include the logs whose high watermarks have changed. Returns their number.
pub(super) async fn mark_unsaved(context: &ShardContext, store: &LogStore) -> usize {
    let ids = store.dirty_logs.unsaved_watermarks.take();
    let mark = |id: &PartitionId| {
        if let Some(log) = find_log(context, *id) {
            log.borrow_mut().mark_watermark_for_checkpoint();
            store.dirty_logs.mark_dirty(&log, &mut log.borrow_mut());
        }
    };
    YieldBudget::new(&context.io).map(&ids, mark).await;
    ids.len()
}

/// Task that restores the last stable offset of each recovered log that needs it, one log at a time. That reads up to a
/// segment, so it is done only for a leader that cannot commit. The next commit has the same effect for all others.
pub(super) async fn restore_stable_offsets(context: Rc<ShardContext>, store: Rc<LogStore>) {
    let yield_budget = YieldBudget::new(&context.io);
    let mut pending = Vec::from_iter(context.partitions.borrow().keys().copied());
    while !pending.is_empty() && !context.is_shutting_down() {
        for id in std::mem::take(&mut pending) {
            yield_budget.spend(1).await;
            let Some(log) = find_log(&context, id).filter(|log| log.borrow().has_untracked_markers()) else { continue };
            let is_stuck = context.leads_in(id).is_some()
                && context.partitions.borrow().get(&id).is_some_and(|it| !it.has_enough_replicas());
            if is_stuck {
                restore_stable_offset(&context.io, &store.open_segments, &log).await;
            } else {
                pending.push(id);
            }
        }
        context.io.sleep(POLL_INTERVAL).await;
    }
}
