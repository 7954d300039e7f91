//! Finds where a producer's next transaction begins after a commit marker that this replica may have missed
//! (compaction K9).
//!
//! A replica notes that offset while it appends the batch. Checkpoints and producer snapshots do not have the note, so
//! a log that restores its producer state from one of them reads the offset from its batches.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use engine_runtime::io::Io;
use engine_runtime::limits::DISK_READ_BYTES;
use engine_runtime::stats::DiskWork;
use wire::record::batch::batches;

use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, OpenSegments, ReadBounds, ReadOutcome};

/// The limit on one read. During startup, the memory for an oversized batch may never become free.
const READ_TIMEOUT: Duration = Duration::from_secs(30);

/// Notes the possible start of each open transaction that seems to span the bound `decided`. Reads nothing if the log
/// has no such transaction, which only a copy of a compacted log can have.
///
/// After a read error, the remaining transactions hold back the last stable offset from that bound until they end.
pub(crate) async fn find_possible_starts(io: &Io, opened: &OpenSegments, log: &SharedLog) {
    let decided = log.borrow().bounds().decided;
    let producers = log.borrow_mut().producers().without_possible_start(decided);
    if !producers.is_empty()
        && let Err(error) = scan_from(io, opened, log, decided, producers).await
    {
        tracing::warn!(
            partition = %log.borrow().name,
            "cannot find the first record of an open transaction: {error}; until that transaction ends, this replica \
             may report too low a last stable offset"
        );
    }
}

/// Notes the first batch from `decided` on of each of `producers`.
async fn scan_from(
    io: &Io,
    opened: &OpenSegments,
    log: &SharedLog,
    decided: i64,
    mut producers: BTreeSet<i64>,
) -> io::Result<()> {
    let mut offset = decided.max(log.borrow().log_start_offset());
    let end = log.borrow().durable_end_offset();
    while !producers.is_empty() {
        let read = reader::read(io, log, opened, ReadBounds::new(offset..end, DISK_READ_BYTES, DiskWork::Urgent));
        let ReadOutcome::Batches(chunks) = io.timeout(READ_TIMEOUT, read).await.ok_or(io::ErrorKind::TimedOut)?? else {
            return Err(io::Error::other(format!("the record at offset {offset} is corrupt")));
        };
        if chunks.is_empty() {
            break;
        }
        for batch in chunks.iter().flat_map(|chunk| batches(chunk)).flatten() {
            offset = batch.last_offset() + 1;
            if batch.base_offset() >= decided && producers.remove(&batch.producer_id()) {
                log.borrow_mut().producers().set_possible_start(batch.producer_id(), batch.base_offset());
            }
        }
    }
    Ok(())
}
