//! Filters fetched batches the way a `read_committed` consumer does.

use std::collections::{BTreeMap, BTreeSet};

use engine_storage::shard::message::ReadPart;
use wire::record::control::parse_marker;
use wire::record::{BatchView, batches};

/// Calls `visit` for each fetched batch that Kafka's consumer processes with `isolation.level=read_committed`, skipping
/// markers and aborted batches. Includes empty batches that compaction kept for producer state. Returns the next fetch
/// offset.
pub(crate) fn each_committed(part: &ReadPart, mut offset: i64, mut visit: impl FnMut(&BatchView<'_>)) -> i64 {
    let mut upcoming_aborts = part.aborted_transactions.clone();
    upcoming_aborts.sort_by_key(|(_, first_offset)| std::cmp::Reverse(*first_offset));
    let mut aborted = BTreeSet::new();
    for batch in part.records.iter().flat_map(|bytes| batches(bytes)) {
        let batch = batch.expect("whole batches");
        while upcoming_aborts.last().is_some_and(|(_, first)| *first <= batch.last_offset()) {
            aborted.extend(upcoming_aborts.pop().map(|(id, _)| id));
        }
        offset = batch.last_offset() + 1;
        let is_empty = batch.record_count() == 0;
        if !is_empty && batch.attributes().is_control() {
            if parse_marker(&batch).is_ok_and(|marker| marker.is_some_and(|marker| !marker.committed)) {
                aborted.remove(&batch.producer_id());
            }
        } else if is_empty || !batch.attributes().is_transactional() || !aborted.contains(&batch.producer_id()) {
            visit(&batch);
        }
    }
    offset
}

/// Like [`each_committed`], but collects the values by offset. Batches must be uncompressed and hold at most one
/// record.
pub(crate) fn consume_committed(part: &ReadPart, offset: i64, values: &mut BTreeMap<i64, String>) -> i64 {
    each_committed(part, offset, |batch| {
        if batch.record_count() > 0 {
            let mut records = wire::record::Records::new(batch.records_section(), 1);
            let record = records.next().expect("one record").expect("a whole record");
            let value = String::from_utf8(record.value.expect("a value").to_vec()).expect("text");
            values.insert(batch.base_offset(), value);
        }
    })
}
