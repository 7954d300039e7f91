//! A decoder for one LZ4 frame of independent blocks, compatible with Kafka's `Lz4BlockInputStream`.
//!
//! Time and memory depend on the actual data, not on the frame's declared maximum block size, which some clients always
//! set to 4 MiB. Blocks must also satisfy the rules of liblz4 (`LZ4_decompress_safe`), so that the broker never accepts
//! data that other clients cannot read. The decoders of libraries need the output size in advance, and check other
//! rules. This one checks the rules while it decodes, in one pass.

use std::hash::Hasher as _;
use std::io;

use twox_hash::XxHash32;

use super::compression::invalid;

const MAGIC: [u8; 4] = [0x04, 0x22, 0x4d, 0x18];
/// The bits in the flags byte of an LZ4 frame header that indicate format version 1. The constants below are the other
/// flags that a frame may set.
const VERSION: u8 = 0b0100_0000;
const INDEPENDENT_BLOCKS: u8 = 0b0010_0000;
const BLOCK_CHECKSUMS: u8 = 0b0001_0000;
const CONTENT_SIZE: u8 = 0b0000_1000;
const CONTENT_CHECKSUM: u8 = 0b0000_0100;
/// The bit in a block's size field that marks the block as uncompressed.
const IS_PLAIN: u32 = 1 << 31;

/// The LZ4 format requires a block to end with at least this many literal (uncompressed) bytes.
const LAST_LITERALS: usize = 5;
/// The LZ4 format requires the last match (back-reference) of a full block to start at least this many bytes before the
/// block's end.
const MATCH_LIMIT: usize = 12;
/// Minimum number of bytes that must follow a run of literal (uncompressed) bytes in an LZ4 block, unless the run ends
/// the block.
///
/// LZ4 data consists of *sequences*: a token byte, literals and a back-reference. The minimum is 2 bytes for this
/// sequence's back-reference, 1 for the next token, and the literals that must end every block.
const MIN_SEQUENCE: usize = 2 + 1 + LAST_LITERALS;
const SHORTEST_MATCH: usize = 4;
/// The value of a length in a token that means that more length bytes follow.
const LONG: usize = 15;
/// The longest match without further length bytes.
const MAX_SHORT_MATCH: usize = LONG - 1 + SHORTEST_MATCH;
/// Literals without further length bytes are copied as this many bytes, which takes no loop and no call. Matches are
/// copied in fixed sizes too. Later output overwrites the excess.
const LITERAL_COPY_BYTES: usize = 16;
/// A match with one further length byte is copied in pieces of this size.
const MATCH_COPY_BYTES: usize = 32;
/// The input and the output space that [`decode_common_sequences`] needs for a sequence. They cover the excess of the
/// copies, and the distances that the format requires from the end of a block.
const COMMON_INPUT_BYTES: usize = 32;
const COMMON_OUTPUT_BYTES: usize = LITERAL_COPY_BYTES + MAX_SHORT_MATCH + u8::MAX as usize + MATCH_COPY_BYTES;
/// Literals are rare if the output has this many bytes for each sequence with literals.
const RARE_LITERALS_BYTES: usize = 64;
/// How many bytes the output buffer grows beyond the need of the current sequence.
const GROWTH_BYTES: usize = 16 * 1024;

/// Decompresses an LZ4 frame one block at a time.
pub(super) struct Lz4Reader<'a> {
    input: &'a [u8],
    flags: u8,
    /// Maximum decompressed size of a block, in bytes.
    max_block_size: usize,
    content_size: Option<u64>,
    produced: u64,
    content: XxHash32,
}

impl<'a> Lz4Reader<'a> {
    /// Parses the frame header.
    ///
    /// # Errors
    /// Fails if Kafka would reject the header.
    pub(super) fn new(input: &'a [u8]) -> io::Result<Lz4Reader<'a>> {
        let mut rest = input.strip_prefix(&MAGIC).ok_or_else(invalid)?;
        let described = rest;
        let [flags, descriptor] = take(&mut rest)?;
        let known = VERSION | INDEPENDENT_BLOCKS | BLOCK_CHECKSUMS | CONTENT_SIZE | CONTENT_CHECKSUM;
        let needed = VERSION | INDEPENDENT_BLOCKS;
        if flags & !known != 0 || flags & needed != needed || !matches!(descriptor, 0x40 | 0x50 | 0x60 | 0x70) {
            return Err(invalid());
        }
        let content_size = match flags & CONTENT_SIZE {
            0 => None,
            _ => Some(u64::from_le_bytes(take(&mut rest)?)),
        };
        let described = &described[..described.len() - rest.len()];
        let [checksum] = take(&mut rest)?;
        if checksum != (XxHash32::oneshot(0, described) >> 8) as u8 {
            return Err(invalid());
        }
        let max_block_size = 1 << (8 + 2 * (descriptor >> 4));
        let content = XxHash32::with_seed(0);
        Ok(Lz4Reader { input: rest, flags, max_block_size, content_size, produced: 0, content })
    }

    /// Decompresses the next block into `out` from position `start`, and returns its size. `out` grows if necessary.
    ///
    /// At the end of the frame, it verifies the total size and checksum, checks that no input remains, and returns
    /// `None`.
    pub(super) fn next_block(&mut self, out: &mut Vec<u8>, start: usize) -> io::Result<Option<usize>> {
        let size = u32::from_le_bytes(take(&mut self.input)?);
        if size == 0 {
            let checksum_ok = self.flags & CONTENT_CHECKSUM == 0
                || u32::from_le_bytes(take(&mut self.input)?) == self.content.finish_32();
            let size_ok = self.content_size.is_none_or(|size| size == self.produced) && self.input.is_empty();
            return if checksum_ok && size_ok { Ok(None) } else { Err(invalid()) };
        }
        let len = (size & !IS_PLAIN) as usize;
        // Java treats an empty block as the end mark.
        if len == 0 || len > self.max_block_size {
            return Err(invalid());
        }
        let (bytes, rest) = self.input.split_at_checked(len).ok_or_else(invalid)?;
        self.input = rest;
        if self.flags & BLOCK_CHECKSUMS != 0
            && u32::from_le_bytes(take(&mut self.input)?) != XxHash32::oneshot(0, bytes)
        {
            return Err(invalid());
        }
        let mut output = Output { buffer: out, start, max_size: self.max_block_size };
        let size = if size & IS_PLAIN != 0 {
            output.with_space(len)[..len].copy_from_slice(bytes);
            len
        } else {
            decode_block(bytes, &mut output).ok_or_else(invalid)?
        };
        self.produced += size as u64;
        if self.flags & CONTENT_CHECKSUM != 0 {
            self.content.write(&out[start..start + size]);
        }
        Ok(Some(size))
    }
}

fn take<const N: usize>(input: &mut &[u8]) -> io::Result<[u8; N]> {
    let (bytes, rest) = input.split_first_chunk().ok_or_else(invalid)?;
    *input = rest;
    Ok(*bytes)
}

/// The part of a buffer that receives one block. The buffer keeps its length between blocks, so that each of its bytes
/// is initialized only once.
struct Output<'a> {
    buffer: &'a mut Vec<u8>,
    start: usize,
    /// Maximum decompressed size of the block, in bytes.
    max_size: usize,
}

impl Output<'_> {
    /// Returns the space for the block, which has at least `size` bytes and at most the maximum size.
    #[inline]
    fn with_space(&mut self, size: usize) -> &mut [u8] {
        if self.buffer.len() < self.start + size {
            self.grow(size);
        }
        let end = self.buffer.len().min(self.start + self.max_size);
        &mut self.buffer[self.start..end]
    }

    #[cold]
    fn grow(&mut self, size: usize) {
        let max_len = self.start + self.max_size;
        let len = (self.start + size + GROWTH_BYTES).min(max_len);
        self.buffer.reserve_exact(len.next_power_of_two().min(max_len) - self.buffer.len());
        self.buffer.resize(len, 0);
    }
}

/// Decompresses one block, and returns its decompressed size.
///
/// Returns `None` if the reference decoder, liblz4, would reject the block given an output buffer of the maximum size.
fn decode_block(mut input: &[u8], output: &mut Output<'_>) -> Option<usize> {
    let max_size = output.max_size;
    let mut size = 0;
    let mut literal_runs = 0;
    loop {
        (input, size) = decode_common_sequences(input, output.with_space(size), size, &mut literal_runs);
        let token = usize::from(*input.split_off_first()?);
        let literal_bytes = length(&mut input, token >> 4)?;
        let literals = input.split_off(..literal_bytes)?;
        let match_at = size + literal_bytes;
        if input.is_empty() && match_at <= max_size {
            output.with_space(match_at)[size..match_at].copy_from_slice(literals);
            return Some(match_at);
        }
        if input.len() < MIN_SEQUENCE || match_at + MATCH_LIMIT > max_size {
            return None;
        }
        let offset = usize::from(u16::from_le_bytes(take(&mut input).ok()?));
        let end = match_at + length(&mut input, token & LONG)? + SHORTEST_MATCH;
        // The length of a long match can use up the bytes that were counted for the last literals.
        if offset == 0 || offset > match_at || end + LAST_LITERALS > max_size || input.len() <= LAST_LITERALS {
            return None;
        }
        let out = output.with_space(end);
        out[size..match_at].copy_from_slice(literals);
        copy_match(out, match_at - offset, match_at, end);
        size = end;
    }
}

/// Decodes the common kinds of sequences with copies of fixed sizes. `size` bytes of `out` are filled already. Returns
/// the remaining input and the new size. `literal_runs` counts the sequences of the block that have literals.
///
/// It stops before a sequence that has long literals or a very long match, copies from too short a distance, is
/// invalid, or is near the end of the input or of `out`.
#[inline]
fn decode_common_sequences<'a>(
    mut input: &'a [u8],
    out: &mut [u8],
    mut size: usize,
    literal_runs: &mut usize,
) -> (&'a [u8], usize) {
    let Some(max_start) = out.len().checked_sub(COMMON_OUTPUT_BYTES) else { return (input, size) };
    // A token below this limit takes a branch for sequences without literals. There the CPU finds the next sequence
    // without waiting for this token, which doubles the speed. The limit is 0 while that branch is hard to predict.
    let mut token_limit = 0;
    while size <= max_start
        && let Some(sequence) = input.first_chunk::<COMMON_INPUT_BYTES>()
    {
        let token = usize::from(sequence[0]);
        let offset_at = |at: usize| usize::from(u16::from_le_bytes([sequence[at], sequence[at + 1]]));
        if token < token_limit && token + SHORTEST_MATCH <= offset_at(1) && offset_at(1) <= size {
            copy_fixed::<MAX_SHORT_MATCH>(out, size, offset_at(1));
            size += token + SHORTEST_MATCH;
            input = &input[3..];
            continue;
        }
        let literal_bytes = token >> 4;
        let match_at = size + literal_bytes;
        let offset = offset_at(1 + literal_bytes);
        if literal_bytes == LONG || offset > match_at {
            break;
        }
        write_fixed::<LITERAL_COPY_BYTES>(out, size, *sequence[1..].first_chunk().expect("a sequence is longer"));
        let match_bytes = (token & LONG) + SHORTEST_MATCH;
        if match_bytes <= MAX_SHORT_MATCH {
            if offset < match_bytes {
                break;
            }
            copy_fixed::<MAX_SHORT_MATCH>(out, match_at, offset);
            size = match_at + match_bytes;
            input = &input[literal_bytes + 3..];
        } else {
            let more = sequence[literal_bytes + 3];
            if more == u8::MAX || offset < MATCH_COPY_BYTES {
                break;
            }
            size = match_at + match_bytes + usize::from(more);
            let mut at = match_at;
            while at < size {
                copy_fixed::<MATCH_COPY_BYTES>(out, at, offset);
                at += MATCH_COPY_BYTES;
            }
            input = &input[literal_bytes + 4..];
        }
        *literal_runs += usize::from(literal_bytes > 0);
        token_limit = if *literal_runs * RARE_LITERALS_BYTES <= size { LONG } else { 0 };
    }
    (input, size)
}

/// Copies `BYTES` bytes to position `at` from `offset` bytes before it.
#[inline(always)]
fn copy_fixed<const BYTES: usize>(out: &mut [u8], at: usize, offset: usize) {
    write_fixed::<BYTES>(out, at, *out[at - offset..].first_chunk().expect("the output has space for the excess"));
}

/// Writes `bytes` to position `at`. The copies of slices become calls unless the compiler inlines their checks.
#[inline(always)]
fn write_fixed<const BYTES: usize>(out: &mut [u8], at: usize, bytes: [u8; BYTES]) {
    *out[at..].first_chunk_mut().expect("the output has space for the excess") = bytes;
}

/// Fills `out[at..end]` with the bytes from position `from` on. If the two ranges overlap, `out[from..at]` repeats.
#[inline]
fn copy_match(out: &mut [u8], from: usize, mut at: usize, end: usize) {
    while at < end {
        let bytes = (at - from).min(end - at);
        out.copy_within(from..from + bytes, at);
        at += bytes;
    }
}

/// Decodes the length of a run of literal bytes or of a back-reference. Returns `None` if the length is truncated.
///
/// LZ4 stores a length as a 4-bit value, passed as `in_token`. After the value [`LONG`], `input` has more length bytes.
#[inline]
fn length(input: &mut &[u8], in_token: usize) -> Option<usize> {
    let mut length = in_token;
    let mut has_more = in_token == LONG;
    while has_more {
        let more = *input.split_off_first()?;
        length += usize::from(more);
        has_more = more == u8::MAX;
    }
    Some(length)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Builds a frame from `blocks`, with a content checksum if `content` is given.
    fn frame(blocks: &[&[u8]], flags: u8, content: Option<&[u8]>) -> Vec<u8> {
        let flags = VERSION | INDEPENDENT_BLOCKS | flags | if content.is_some() { CONTENT_CHECKSUM } else { 0 };
        let mut frame = MAGIC.to_vec();
        frame.extend([flags, 0x70]);
        frame.push((XxHash32::oneshot(0, &[flags, 0x70]) >> 8) as u8);
        for block in blocks {
            frame.extend((block.len() as u32).to_le_bytes());
            frame.extend(*block);
        }
        frame.extend([0; 4]);
        content.into_iter().for_each(|content| frame.extend(XxHash32::oneshot(0, content).to_le_bytes()));
        frame
    }

    fn read(frame: &[u8]) -> io::Result<Vec<u8>> {
        let mut reader = Lz4Reader::new(frame)?;
        let mut out = Vec::new();
        let mut len = 0;
        while let Some(size) = reader.next_block(&mut out, len)? {
            len += size;
        }
        assert!(
            out.capacity() <= 2 * (len + GROWTH_BYTES),
            "the buffer must be proportional to the output, but has {} bytes",
            out.capacity()
        );
        out.truncate(len);
        Ok(out)
    }

    /// Builds a block of one literal, a match of `length` bytes, and the final literals `last`.
    fn block(length: u8, last: &[u8]) -> Vec<u8> {
        let mut block = vec![0x10 | (length - 4), b'a', 1, 0, (last.len() as u8) << 4];
        block.extend(last);
        block
    }

    #[test]
    fn decodes_valid_frame_and_rejects_corrupt_ones() {
        let content = b"aaaaaaaaabcdefaaaaaghijk";
        let good = frame(&[&block(8, b"bcdef"), &block(4, b"ghijk")], 0, Some(content));
        assert_eq!(read(&good).expect("the frame must be valid"), content);
        for len in 0..good.len() {
            assert!(read(&good[..len]).is_err(), "a frame truncated to {len} bytes must be rejected");
        }
        assert!(read(&[&good[..], &[0]].concat()).is_err(), "trailing bytes must be rejected");
        for at in 0..good.len() {
            let mut bad = good.clone();
            bad[at] ^= 1;
            // The last token of a block has unused bits.
            assert!(read(&bad).map_or(true, |read| read == content), "byte {at}");
        }
    }

    #[test]
    fn enforces_liblz4_block_rules() {
        for last in 0..5 {
            assert!(read(&frame(&[&block(8, &b"bcdef"[..last])], 0, None)).is_err(), "{last} literals at the end");
        }
        assert!(read(&frame(&[&[0x50, 1, 2, 3, 4, 5]], 0, None)).is_ok(), "a block of only literals is valid");
        assert!(read(&frame(&[&[]], 0, None)).is_err());
        let mut plain = frame(&[b"plain"], 0, None);
        plain[10] |= 0x80;
        assert_eq!(read(&plain).expect("an uncompressed block is valid"), b"plain");
        let mut empty = frame(&[&[]], 0, None);
        empty[10] |= 0x80;
        assert!(read(&empty).is_err(), "an empty block must be rejected, because Java treats it as the end mark");
    }

    #[test]
    fn full_block_must_end_with_literals() {
        let max_block_size = 1 << 16;
        let sized = |literals: usize, length: usize, last: usize| {
            let long = |token: usize, bytes: &mut Vec<u8>| {
                if token >= 15 {
                    bytes.extend(std::iter::repeat_n(255, (token - 15) / 255));
                    bytes.push(((token - 15) % 255) as u8);
                }
            };
            let mut block = vec![(literals.min(15) << 4 | (length - 4).min(15)) as u8];
            long(literals, &mut block);
            block.extend(std::iter::repeat_n(7, literals));
            block.extend([1, 0]);
            long(length - 4, &mut block);
            block.push((last << 4) as u8);
            block.extend(std::iter::repeat_n(7, last));
            decode_block(&block, &mut Output { buffer: &mut Vec::new(), start: 0, max_size: max_block_size })
        };
        assert_eq!(sized(100, max_block_size - 105, 5), Some(max_block_size));
        assert_eq!(sized(100, max_block_size - 104, 5), None, "a block above the maximum size must be rejected");
        assert_eq!(sized(max_block_size - 16, 4, 12), Some(max_block_size));
        assert_eq!(
            sized(max_block_size - 11, 4, 7),
            None,
            "a match too close to the end of the block must be rejected"
        );
    }

    /// Decodes a block one byte at a time, with each rule of the format as one check.
    fn decode_plainly(mut input: &[u8], max_size: usize) -> Option<Vec<u8>> {
        let mut out = Vec::new();
        loop {
            let token = usize::from(*input.split_off_first()?);
            let literals = length(&mut input, token >> 4)?;
            out.extend(input.split_off(..literals)?);
            if input.is_empty() {
                return (out.len() <= max_size).then_some(out);
            }
            (input.len() >= MIN_SEQUENCE && out.len() + MATCH_LIMIT <= max_size).then_some(())?;
            let offset = usize::from(u16::from_le_bytes(take(&mut input).ok()?));
            for _ in 0..length(&mut input, token & 15)? + SHORTEST_MATCH {
                out.push(*out.get(out.len().checked_sub(offset)?)?);
            }
            (out.len() + LAST_LITERALS <= max_size && input.len() > LAST_LITERALS).then_some(())?;
        }
    }

    #[test]
    fn block_must_end_with_five_literals_after_a_long_match() {
        for literals in 0..=LAST_LITERALS {
            let block =
                [&[0x1F, b'a', 1, 0][..], &[255; 11], &[9, (literals << 4) as u8], &vec![b'z'; literals]].concat();
            let decoded = decode_block(&block, &mut Output { buffer: &mut Vec::new(), start: 0, max_size: 1 << 16 });
            assert_eq!(decoded.is_some(), literals == LAST_LITERALS, "{literals} literals");
        }
    }

    #[test]
    fn checks_the_offset_of_a_sequence_without_literals() {
        let before = [[0x1F, b'a', 1, 0, 255, 0].as_slice(), &[0x04, 100, 0].repeat(40)].concat();
        let size = 1 + 19 + 255 + 40 * 8;
        for offset in [0, 1, 7, 8, size, size + 1] {
            let block = [&before[..], &[0x04], &u16::to_le_bytes(offset), &[0xF0, 25], &[b'z'; 40]].concat();
            let mut buffer = vec![0xEE; 2000];
            let decoded = decode_block(&block, &mut Output { buffer: &mut buffer, start: 10, max_size: 1 << 16 });
            assert_eq!(decoded.is_some(), (1..=size).contains(&offset), "offset {offset}");
            assert_eq!(decoded.map(|size| buffer[10..10 + size].to_vec()), decode_plainly(&block, 1 << 16));
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(2000))]

        /// The buffer has earlier contents, which must stay before the block and must never appear in it.
        #[test]
        #[ignore = "long"]
        fn agrees_with_a_plain_decoder(
            runs in vec((0u8..12, prop_oneof![20 => 1usize..12, 1 => 1usize..256]), 0..200),
            repeats in 0usize..6,
            edits in vec((any::<prop::sample::Index>(), any::<u8>()), 0..3),
            spare_bytes in -3isize..80,
            start in 0usize..100,
            stale_bytes in 0usize..3000,
        ) {
            let word = |&(word, len): &(u8, usize)| (0..len as u8).map(move |at| word * 16 + at % (word + 1));
            // The same words in other orders are matches without literals between them.
            let reordered = (1..=repeats).flat_map(|step| runs.iter().rev().step_by(step));
            let data: Vec<u8> = runs.iter().chain(reordered).flat_map(word).collect();
            let mut block = lz4_flex::block::compress(&data);
            let max_size = data.len().saturating_add_signed(spare_bytes);
            if max_size >= data.len() {
                prop_assert_eq!(decode_plainly(&block, max_size), Some(data));
            }
            for (at, byte) in edits {
                let at = at.index(block.len());
                block[at] = byte;
            }
            let mut buffer = vec![0xEE; start + stale_bytes];
            let size = decode_block(&block, &mut Output { buffer: &mut buffer, start, max_size });
            prop_assert_eq!(size.map(|size| buffer[start..start + size].to_vec()), decode_plainly(&block, max_size));
            prop_assert!(buffer[..start].iter().all(|byte| *byte == 0xEE));
        }
    }
}
