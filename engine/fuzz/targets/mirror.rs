//! Fuzzes a mirror's checks of the batches that a source sends (mirroring M3).
//!
//! No input may panic. The accepted batches must be complete, have correct CRCs, ascend from the log end, and have
//! markers that parse.
//!
//! The first input byte is the local log end offset, and the second the source's log start offset. If the third is odd,
//! the CRCs of the batches in the rest are corrected, which lets inputs pass the checksum.
#![no_main]

use engine::mirror::partition::{Fetched, Local, Next, PartitionCopy, Plan};
use engine_metadata::mirrors::Position;
use engine_storage::shard::MirroredLog;
use libfuzzer_sys::fuzz_target;
use wire::record::control::parse_marker;
use wire::record::{BatchView, batches};

const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;

fn correct_crcs(mut records: &mut [u8]) {
    while let Ok(size) = BatchView::parse(records).map(|batch| batch.total_size()) {
        let (batch, rest) = records.split_at_mut(size);
        let crc = crc32c::crc32c(&batch[ATTRIBUTES_AT..]);
        batch[CRC_AT..ATTRIBUTES_AT].copy_from_slice(&crc.to_be_bytes());
        records = rest;
    }
}

fuzz_target!(|input: &[u8]| {
    let [end, start, how, records @ ..] = input else { return };
    let mut records = records.to_vec();
    if how % 2 == 1 {
        correct_crcs(&mut records);
    }
    let end = i64::from(*end);
    let log = MirroredLog {
        start: 0,
        committed_end: end,
        end,
        last_leader_epoch: None,
        first_open_offset: None,
        delete_retention_ms: (how & 2 != 0).then_some(0),
        is_short_of_space: false,
        has_too_many_segments: false,
    };
    let mut copy = PartitionCopy::default();
    let mut position = Position::INITIAL;
    if copy.next(&log, &position) == Ok(Next::LastBatch) {
        copy.on_last_batch(None);
    }
    let fetched = Fetched { start: i64::from(*start), stable_end: 1_000, end: 1_000, records: &records };
    for _ in 0..2 {
        match copy.plan(&Local { log, position: &position, leader_epoch: 0, caught_up_ms: 0, now_ms: 1 }, &fetched) {
            Err(_) => return,
            Ok(Plan::Record(next)) => position = next,
            Ok(Plan::Append { resets, fill_to, batches: range, .. }) => {
                assert!(fill_to >= end + i64::from(resets));
                let mut next = fill_to;
                for batch in batches(&records[range]).map(|batch| batch.expect("an accepted batch is complete")) {
                    let has_records = batch.record_count() > 0;
                    assert!(batch.crc_ok() && batch.last_offset() >= next);
                    assert!(!has_records || batch.base_offset() >= next);
                    assert!(!has_records || !batch.attributes().is_control() || parse_marker(&batch).is_ok());
                    next = batch.last_offset() + 1;
                }
                return;
            }
        }
    }
    panic!("one position must be enough for one response");
});
