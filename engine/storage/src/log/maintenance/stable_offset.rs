//! Recomputes the last stable offset of a restarted replica whose segments hold uncommitted transaction markers.
//!
//! The checkpointed producer state has applied those markers, so it no longer tells where their transactions began.

use engine_runtime::io::Io;

use super::truncation::producers_at;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::OpenSegments;

/// Finds the oldest transaction that is open at the high watermark, by replaying the segment that contains that offset.
/// After a read error, the last stable offset stays low until the markers are committed.
pub(crate) async fn restore_stable_offset(io: &Io, opened: &OpenSegments, log: &SharedLog) {
    let (dir, segments, at, truncations) = {
        let log = log.borrow();
        let at = log.committed_end();
        let count = log.segments().partition_point(|segment| segment.base_offset <= at);
        (log.dir().clone(), log.segments()[..count].to_vec(), at, log.truncation_count())
    };
    let error = match producers_at(io, opened, &dir, &segments, at).await {
        Ok((mut producers, None)) => {
            let mut log = log.borrow_mut();
            producers.end_transactions_below(log.bounds().decided);
            let first_open = producers.open_transactions().map(|(_, first_offset, _)| first_offset).min();
            if log.truncation_count() == truncations && log.committed_end() >= at {
                log.set_known_stable_offset(first_open.unwrap_or(at));
            }
            return;
        }
        Ok((_, Some(corruption))) => format!("the records at offset {} are corrupt", corruption.0),
        Err(error) => error.to_string(),
    };
    tracing::warn!(
        partition = %log.borrow().name,
        "cannot find the open transactions: {error}; read_committed consumers wait until the partition has \
         min.insync.replicas again"
    );
}
