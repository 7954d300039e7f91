//! Tests with malicious input, which must never cause a panic or unbounded cost, and is accepted only if well-formed.

use std::cell::Cell;

use futures_lite::future::block_on;
use proptest::collection::vec;
use proptest::prelude::*;

use super::super::compression::{CompressionError, compress, decompress, decompression_bytes};
use super::super::record::Records;
use super::super::validate::{RejectReason, check_yielding};
use super::*;

const COMPRESSED: [Codec; 4] = [Codec::Gzip, Codec::Snappy, Codec::Lz4, Codec::Zstd];

/// Asserts the properties that validation guarantees for an accepted batch.
fn assert_sound(validated: &Validated<'_>) {
    let view = BatchView::parse(&validated.batch).expect("accepted only if it parses");
    assert!(view.crc_ok());
    assert_eq!(view.total_size(), validated.batch.len());
    let mut buffer = Vec::new();
    let records = view.records(&mut Scratch::new(), &mut buffer, usize::MAX).expect("accepted only if it decompresses");
    let mut count = 0;
    for record in records {
        let record = record.expect("accepted only if well-formed");
        assert_eq!(record.offset_delta, count);
        record.headers().for_each(drop);
        count += 1;
    }
    assert_eq!(count, validated.record_count);
}

fn rules_of(target: u8) -> TopicRules {
    TopicRules {
        compression: Codec::from_id(target).map(|codec| (codec, codec.default_level())),
        ..TopicRules::default()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2000))]

    #[test]
    fn mutated_batches(
        codec in 0u8..5,
        target in 0u8..6,
        edits in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        truncate_at in prop::option::weighted(0.1, any::<prop::sample::Index>()),
        sealed in any::<bool>(),
    ) {
        let mut bytes = sample(Codec::from_id(codec).expect("the codec id must be valid")).finish();
        for (at, byte) in edits {
            let at = at.index(bytes.len());
            bytes[at] = byte;
        }
        if let Some(truncate_at) = truncate_at {
            bytes.truncate(truncate_at.index(bytes.len()));
        }
        if sealed && bytes.len() >= batch::HEADER_SIZE {
            batch::seal(&mut bytes);
        }
        if let Ok(validated) = produce(&bytes, &rules_of(target)) {
            prop_assert!(BatchView::parse(&bytes).expect("the batch must parse").crc_ok());
            assert_sound(&validated);
        }
    }

    /// Whether records are read from memory or from a stream must make no difference.
    #[test]
    fn streams_and_slices_agree(
        edits in vec((any::<prop::sample::Index>(), any::<u8>()), 0..3),
        tail in vec(any::<u8>(), 0..2),
        codec in 1u8..5,
    ) {
        let mut section = sample(Codec::None).finish().split_off(batch::HEADER_SIZE);
        for (at, byte) in edits {
            let at = at.index(section.len());
            section[at] = byte;
        }
        section.extend(tail);
        let codec = Codec::from_id(codec).expect("the codec id must be valid");
        let rules = TopicRules::default();
        let outcome = |codec| {
            let bytes = batch_of(&section, codec, 3);
            let validated = produce(&bytes, &rules);
            validated.map(|validated| (validated.max_timestamp, validated.max_timestamp_delta))
        };
        prop_assert_eq!(outcome(Codec::None), outcome(codec));
    }

    #[test]
    fn arbitrary_bytes(bytes in vec(any::<u8>(), 0..300), count in any::<i32>(), codec in 0u8..5) {
        let _ = produce(&bytes, &rules_of(5));
        for record in Records::new(&bytes, count).flatten() {
            record.headers().for_each(drop);
        }
        let codec = Codec::from_id(codec).expect("the codec id must be valid");
        let _ = decompress(codec, &bytes, CAP, &mut Scratch::new(), &mut Vec::new());
        let as_batch = batch_of_compressed(&bytes, codec, count.wrapping_rem(5));
        if let Ok(validated) = produce(&as_batch, &rules_of(5)) {
            assert_sound(&validated);
        }
    }

    /// Corrupt compressed data must not panic, or affect the next batch that reuses the decompression context.
    #[test]
    #[ignore = "long"]
    fn mutated_compressed_data(
        codec in 1u8..5,
        edits in vec((any::<prop::sample::Index>(), any::<u8>()), 1..4),
        data in vec(0u8..4, 0..3000),
    ) {
        let codec = Codec::from_id(codec).expect("the codec id must be valid");
        let mut compressed = Vec::new();
        compress(codec, codec.default_level(), &data, &mut compressed);
        let intact = compressed.clone();
        for (at, byte) in edits {
            let at = at.index(compressed.len());
            compressed[at] = byte;
        }
        let (mut scratch, mut out) = (Scratch::new(), Vec::new());
        let _ = decompress(codec, &compressed, CAP, &mut scratch, &mut out);
        let again = decompress(codec, &intact, CAP, &mut scratch, &mut out);
        prop_assert_eq!(again, Ok(()));
        prop_assert_eq!(out, data);
    }

    /// Small zstd frames are decoded without zstd's streaming decoder, but consumers use that decoder.
    #[test]
    #[ignore = "long"]
    fn zstd_agrees_with_the_streaming_decoder(
        data in vec(0u8..4, 0..3000),
        window in prop_oneof![0u8..24, any::<u8>()],
        edits in vec((any::<prop::sample::Index>(), any::<u8>()), 0..2),
    ) {
        let mut frame = zstd::stream::encode_all(&data[..], 3).expect("compression must succeed");
        // The byte after the magic number and the flags declares the window.
        frame[5] = window;
        for (at, byte) in edits {
            let at = at.index(frame.len());
            frame[at] = byte;
        }
        let mut out = Vec::new();
        let result = decompress(Codec::Zstd, &frame, usize::MAX, &mut Scratch::new(), &mut out);
        prop_assert_eq!(result.ok().map(|()| out), zstd::stream::decode_all(&frame[..]).ok());
    }
}

/// Encodes the start of a record whose value is `zeros` zero bytes. The value and the final zero header count are
/// omitted.
fn large_record_prefix(zeros: u32) -> Vec<u8> {
    let varint = |value: u32| {
        let mut value = u64::from(value) << 1;
        let mut bytes = Vec::new();
        while value >= 0x80 {
            bytes.push(value as u8 | 0x80);
            value >>= 7;
        }
        bytes.push(value as u8);
        bytes
    };
    let length = varint(zeros);
    let record = 4 + length.len() as u32 + zeros + 1;
    // Attributes, timestamp, offset, no key.
    [&varint(record)[..], &[0, 0, 0, 1], &length].concat()
}

/// Builds a decompression bomb by repeating compressed blocks: one record whose value is `zeros` zero bytes, a multiple
/// of 64 KiB.
fn bomb(codec: Codec, zeros: u32) -> Vec<u8> {
    let block = vec![0; 64 * 1024];
    let times = zeros as usize / block.len();
    let part = |data: &[u8]| {
        let mut out = Vec::new();
        compress(codec, codec.default_level(), data, &mut out);
        out
    };
    let (head, block, tail) = (part(&large_record_prefix(zeros)), part(&block), part(&[0]));
    match codec {
        Codec::None => unreachable!("a decompression bomb needs a codec"),
        // Members, streams and frames may be repeated as a whole.
        Codec::Gzip | Codec::Zstd | Codec::Snappy => [head, block.repeat(times), tail].concat(),
        // Repeat only the blocks, without the frame header and end mark.
        Codec::Lz4 => {
            let body = |frame: &[u8]| frame[7..frame.len() - 4].to_vec();
            [&head[..head.len() - 4], &body(&block).repeat(times), &body(&tail), &[0; 4]].concat()
        }
    }
}

/// Validating a decompression bomb uses little memory and yields frequently.
#[test]
fn decompression_bombs_are_validated_incrementally() {
    const ZEROS: u32 = 80 << 20;
    let append = Append { origin: Origin::Client { produce_version: 12 }, now_ms: NOW, partition: &"t-0" };
    let mut scratch = Scratch::new();
    for codec in COMPRESSED {
        let bytes = batch_of_compressed(&bomb(codec, ZEROS), codec, 1);
        let mut rules = TopicRules { max_message_bytes: 8 << 20, ..TopicRules::default() };
        let (all, max) = (Cell::new(0), Cell::new(0));
        let on_progress = async |bytes: usize| {
            all.set(all.get() + bytes);
            max.set(max.get().max(bytes));
        };
        let checked = block_on(check_yielding(&bytes, &rules, &append, &mut scratch, &on_progress))
            .expect("the batch must be valid")
            .stamp(&bytes, NOW);
        assert_eq!((&checked.batch[..], checked.record_count), (&bytes[..], 1), "{codec:?}");
        assert!(all.get() >= ZEROS as usize && max.get() <= 128 << 10, "{codec:?}: {all:?} {max:?}");
        assert!(scratch.retained() < 1 << 20, "{codec:?}");

        // Recompression to the topic's codec is streamed too.
        let target = if codec == Codec::Zstd { Codec::Gzip } else { Codec::Zstd };
        rules.compression = Some((target, 1));
        let checked = produce_with(&bytes, &rules, &mut scratch).expect("the batch must be valid");
        let view = BatchView::parse(&checked.batch).expect("the batch must parse");
        assert_eq!((view.attributes().codec(), view.crc_ok()), (Some(target), true));
        assert!(view.total_size() < 1 << 20 && scratch.retained() < 1 << 20, "{codec:?}");

        rules.compression = Some((Codec::None, 0));
        let rejected = produce_with(&bytes, &rules, &mut scratch)
            .expect_err("the uncompressed batch must exceed max.message.bytes");
        assert_eq!(rejected.reason, RejectReason::MessageTooLarge, "{codec:?}");
        assert!(scratch.retained() < 1 << 20, "{codec:?}");

        let mut out = Vec::new();
        let section = &bytes[batch::HEADER_SIZE..];
        let result = decompress(codec, section, 4 << 20, &mut scratch, &mut out);
        assert_eq!(result, Err(CompressionError::TooLarge(4 << 20)));
        assert!(out.capacity() <= 8 << 20, "{codec:?}");
    }
}

/// The length declared by a raw Snappy block must be validated before memory is allocated for it.
#[test]
fn snappy_declared_length_is_not_trusted() {
    let claims_4_gib = [0xff, 0xff, 0xff, 0xff, 0x0f, 0, b'a'];
    let mut scratch = Scratch::new();
    let mut decode = |cap| decompress(Codec::Snappy, &claims_4_gib, cap, &mut scratch, &mut Vec::new());
    assert_eq!(decode(usize::MAX), Err(CompressionError::Corrupt(Codec::Snappy)));
    assert_eq!(decode(CAP), Err(CompressionError::Corrupt(Codec::Snappy)));
    assert!(scratch.retained() < CAP);
}

/// Validates a batch of one record whose compressed data `pad` has extended. Returns the cost that was reported.
fn padded_costs(codec: Codec, pad: impl Fn(&[u8]) -> Vec<u8>) -> usize {
    let mut builder = BatchBuilder::new().codec(codec);
    builder.append(1, None, Some(b"value"), &[]);
    let original = builder.finish();
    let (header, section) = original.split_at(batch::HEADER_SIZE);
    let mut bytes = [header, &pad(section)].concat();
    batch::seal(&mut bytes);
    let cost = Cell::new(0);
    let on_progress = async |bytes: usize| cost.update(|cost| cost + bytes);
    let origin = Origin::Client { produce_version: 12 };
    let append = Append { origin, now_ms: 1, partition: &"t-0" };
    let rules = TopicRules::default();
    let mut scratch = Scratch::new();
    let validation = check_yielding(&bytes, &rules, &append, &mut scratch, &on_progress);
    assert_eq!(block_on(validation).map(|checked| checked.stamp(&bytes, 1).record_count), Ok(1), "{codec:?}");
    cost.get()
}

#[test]
fn input_without_output_is_reported_as_work() {
    const PADDING_BYTES: usize = 600_000;
    for codec in [Codec::Gzip, Codec::Snappy, Codec::Zstd] {
        let mut empty = Vec::new();
        compress(codec, codec.default_level(), &[], &mut empty);
        let padding = empty.repeat(PADDING_BYTES / empty.len());
        assert!(padded_costs(codec, |section| [&padding, section].concat()) > PADDING_BYTES, "{codec:?}");
        assert!(padded_costs(codec, |section| [section, &padding].concat()) > PADDING_BYTES, "{codec:?}");
    }
    let empty_blocks = [1, 0, 0, 0, 0].repeat(PADDING_BYTES / 5);
    assert!(padded_costs(Codec::Lz4, |frame| [&frame[..7], &empty_blocks, &frame[7..]].concat()) > PADDING_BYTES);
}

#[test]
fn decompression_memory_follows_the_window_and_the_output() {
    let frame = |window_log: u8, blocks: usize| {
        [&[0x28, 0xB5, 0x2F, 0xFD, 0, (window_log - 10) << 3][..], &[2, 0, 16, 0].repeat(blocks), &[1, 0, 0]].concat()
    };
    let mib = |codec, input: &[u8]| decompression_bytes(codec, input) >> 20;
    assert_eq!(mib(Codec::Zstd, &frame(27, 1)), 0);
    assert_eq!(mib(Codec::Zstd, &frame(27, 2_000)), 128);
    assert_eq!(mib(Codec::Zstd, &frame(21, 2_000)), 2);
    assert_eq!(mib(Codec::Zstd, &[frame(27, 1), frame(21, 2_000)].concat()), 128, "the first frame's buffer is reused");
    let raw = snap::raw::Encoder::new().compress_vec(&vec![0; 5 << 20]).expect("the input is small enough");
    assert_eq!([mib(Codec::Snappy, &raw), mib(Codec::Snappy, &raw[..100])], [5, 0]);
}
