//! Fuzzes the validation of produced records, including decompression and recompression.
//!
//! No input may panic or exceed the fuzzer's memory limits. An accepted batch must have a correct CRC and record count,
//! keep its records when recompressed, and pass validation again.
//!
//! The first input byte selects the topic config. The second selects how the rest becomes a batch: unchanged, with its
//! length and CRC fixed, or compressed and given a header. The last two let inputs pass the checksum.
#![no_main]

use std::cell::RefCell;

use libfuzzer_sys::fuzz_target;
use wire::record::compression::{CompressionError, compress, decompress};
use wire::record::validate::{Append, Origin};
use wire::record::{BatchView, Codec, Scratch, TimestampType, TopicRules, Validated, batches, validate};

const NOW: i64 = 1_700_000_000_000;
/// Maximum decompressed size of a batch, in bytes.
const CAP: usize = 1 << 20;
const HEADER: usize = 61;
const LENGTH_AT: usize = 8;
const MAGIC_AT: usize = 16;
const CRC_AT: usize = 17;
const ATTRIBUTES_AT: usize = 21;
const LAST_OFFSET_DELTA_AT: usize = 23;
const PRODUCER_AT: usize = 43;
const COUNT_AT: usize = 57;

fn rules(choice: u8) -> TopicRules {
    let compression = Codec::from_id(choice & 7).map(|codec| (codec, codec.default_level()));
    let appended = choice & 8 != 0;
    TopicRules {
        compression,
        timestamp_type: if appended { TimestampType::LogAppendTime } else { TimestampType::CreateTime },
        timestamp_before_max_ms: if choice & 16 != 0 { 86_400_000 } else { i64::MAX },
        compacted: choice & 32 != 0,
        ..TopicRules::default()
    }
}

fn put(batch: &mut [u8], at: usize, bytes: &[u8]) {
    batch[at..at + bytes.len()].copy_from_slice(bytes);
}

/// Sets the correct length, magic and CRC in `batch`.
fn seal(batch: &mut [u8]) {
    let length = u32::try_from(batch.len() - 12).expect("fuzz inputs are smaller than 4 GiB");
    put(batch, LENGTH_AT, &length.to_be_bytes());
    put(batch, MAGIC_AT, &[2]);
    let crc = crc32c::crc32c(&batch[ATTRIBUTES_AT..]);
    put(batch, CRC_AT, &crc.to_be_bytes());
}

fn batch_of(how: u8, bytes: &[u8]) -> Vec<u8> {
    match how & 3 {
        0 => bytes.to_vec(),
        1 => {
            let mut batch = bytes.to_vec();
            if batch.len() >= HEADER {
                put(&mut batch, 0, &[0; 8]);
                seal(&mut batch);
            }
            batch
        }
        // The first byte is the declared record count.
        _ => {
            let codec = Codec::ALL[usize::from(how >> 2) % Codec::ALL.len()];
            let (count, section) = bytes.split_first().map_or((1, bytes), |(count, rest)| (i32::from(*count), rest));
            let mut batch = vec![0; HEADER];
            put(&mut batch, ATTRIBUTES_AT, &i16::from(codec.id()).to_be_bytes());
            put(&mut batch, LAST_OFFSET_DELTA_AT, &count.wrapping_sub(1).to_be_bytes());
            put(&mut batch, PRODUCER_AT, &[0xff; 14]);
            put(&mut batch, COUNT_AT, &count.to_be_bytes());
            compress(codec, codec.default_level(), section, &mut batch);
            seal(&mut batch);
            batch
        }
    }
}

/// Returns the batch's decompressed records section.
fn plain(batch: &BatchView<'_>, scratch: &mut Scratch) -> Vec<u8> {
    let codec = batch.attributes().codec().expect("a validated batch must have a known codec");
    let mut out = Vec::new();
    decompress(codec, batch.records_section(), CAP, scratch, &mut out).expect("a validated batch must decompress");
    out
}

fn check(validated: &Validated<'_>, input: &[u8], rules: &TopicRules, append: &Append<'_>, scratch: &mut Scratch) {
    let view = BatchView::parse(&validated.batch).expect("a validated batch must parse");
    assert!(view.crc_ok());
    assert_eq!((view.total_size(), view.record_count()), (validated.batch.len(), validated.record_count));
    assert_eq!((view.max_timestamp(), view.last_offset_delta()), (validated.max_timestamp, validated.record_count - 1));

    let mut buffer = Vec::new();
    let mut newest = i64::MIN;
    let mut seen = 0;
    let records = match view.records(scratch, &mut buffer, CAP) {
        // Validation has no limit on the decompressed size, so a valid batch can exceed `CAP`.
        Err(CompressionError::TooLarge(_)) => return,
        records => records.expect("a validated batch must decompress"),
    };
    for record in records {
        let record = record.expect("a validated record must parse");
        assert_eq!(record.offset_delta, seen);
        record.headers().for_each(drop);
        newest = newest.max(view.base_timestamp().wrapping_add(record.timestamp_delta));
        seen += 1;
    }
    assert_eq!(seen, validated.record_count);
    match validated.log_append_time_ms {
        Some(stamped) => assert_eq!(view.max_timestamp(), stamped),
        None => assert_eq!(view.max_timestamp(), newest.max(-1)),
    }

    let before = BatchView::parse(input).expect("accepted input must parse as a batch");
    assert_eq!(plain(&before, scratch), plain(&view, scratch), "validation must not change the records");
    // If the client has marked its batch as LogAppendTime, validation checks the header's timestamp and not those of
    // the records, as Kafka does.
    if validated.log_append_time_ms.is_none() && before.attributes().timestamp_type() == TimestampType::CreateTime {
        let again =
            validate(&validated.batch, rules, append, scratch).expect("a validated batch must pass validation again");
        assert_eq!(again.batch, validated.batch);
    }
}

thread_local! {
    static SCRATCH: RefCell<Scratch> = RefCell::default();
}

fuzz_target!(|data: &[u8]| {
    let [choice, how, bytes @ ..] = data else { return };
    let (rules, input) = (rules(*choice), batch_of(*how, bytes));
    let append = Append { origin: Origin::Client { produce_version: 12 }, now_ms: NOW, partition: &"t-0" };
    SCRATCH.with_borrow_mut(|scratch| {
        // Also parse the input without validation, as a log reader does.
        for batch in batches(&input) {
            let Ok(batch) = batch else { break };
            let mut buffer = Vec::new();
            if let Ok(records) = batch.records(scratch, &mut buffer, CAP) {
                records.flatten().for_each(|record| record.headers().for_each(drop));
            }
        }
        if let Ok(validated) = validate(&input, &rules, &append, scratch) {
            check(&validated, &input, &rules, &append, scratch);
        }
    });
});
