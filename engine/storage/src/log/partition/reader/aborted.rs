//! Finds the aborted transactions of a range of offsets.

use std::io;
use std::rc::Rc;

use engine_runtime::io::Io;

use super::OpenSegments;
use crate::log::partition::SharedLog;
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::segment::transaction_index;

/// Returns the aborted transactions that may have records in `offset..end_offset`, in marker order. The range must lie
/// below the last stable offset.
///
/// # Errors
/// `InvalidData` if the aborted transactions are unknown, because both a transaction index and the data needed to
/// rebuild it are corrupt.
pub(crate) async fn aborted_transactions(
    io: &Io,
    log: &SharedLog,
    opened: &OpenSegments,
    offset: i64,
    end_offset: i64,
) -> io::Result<Vec<AbortedTransaction>> {
    let mut found = Vec::new();
    // Transactions that end before `from` are already collected, even if the segments change in the meantime.
    let mut from = offset;
    loop {
        let (dir, id, segments) = {
            let log = log.borrow();
            let at = log.segments.partition_point(|segment| segment.end_offset <= from);
            let with_aborted = (at..log.segments.len()).find(|at| log.segments[*at].aborted > 0);
            let active = log.segments.active.as_ref().filter(|active| {
                with_aborted.is_none_or(|at| log.segments[at].base_offset == active.segment.base_offset)
            });
            if with_aborted.is_none() || active.is_some() {
                let in_segment = active.filter(|active| active.segment.end_offset > from).map(|active| &active.aborted);
                let rest = in_segment.into_iter().flatten().chain(&log.aborted);
                transaction_index::collect(rest, (offset, from), end_offset, &mut found);
                return reject_unknown(found);
            }
            (
                log.dir.clone(),
                log.id,
                log.segments[..=with_aborted.expect("a segment with aborted transactions was found")].to_vec(),
            )
        };
        let segment = segments.last().expect("the selected segments are not empty");
        let cached = opened.get(id, segment);
        let loaded = cached.as_ref().and_then(|opened| opened.aborted.get().cloned());
        let entries = match loaded {
            Some(entries) => entries,
            None => {
                let _permit = opened.permit_for(io, log).await?;
                let loaded = transaction_index::load_or_rebuild(io, &dir, &segments).await;
                let is_intact = loaded.as_ref().is_ok_and(|loaded| loaded.in_file);
                // Compaction may have replaced the segments during the load. Retry, because a result from deleted files
                // is unreliable.
                if !is_intact && !log.borrow().is_deleted() && log.borrow().segments.index_of(&segments).is_none() {
                    continue;
                }
                Rc::new(loaded?.entries)
            }
        };
        if let Some(opened) = cached {
            opened.aborted.get_or_init(|| entries.clone());
        }
        if transaction_index::collect(&*entries, (offset, from), end_offset, &mut found) {
            return reject_unknown(found);
        }
        from = segment.end_offset;
    }
}

/// The payload of an `InvalidData` error of [`aborted_transactions`].
#[derive(Debug, thiserror::Error)]
#[error("cannot determine the aborted transactions between offsets {from} and {to} because of data corruption")]
pub(crate) struct UnknownOutcomes {
    pub from: i64,
    to: i64,
}

/// Returns the aborted transactions in `found` unchanged, or fails if any entry is marked as unknown. Such an entry
/// covers offsets where corruption makes it impossible to tell which transactions were aborted.
fn reject_unknown(found: Vec<AbortedTransaction>) -> io::Result<Vec<AbortedTransaction>> {
    match found.iter().filter(|entry| entry.is_unknown()).min_by_key(|entry| entry.first_offset) {
        Some(lost) => {
            let unknown = UnknownOutcomes { from: lost.first_offset, to: lost.last_offset };
            Err(io::Error::new(io::ErrorKind::InvalidData, unknown))
        }
        None => Ok(found),
    }
}
