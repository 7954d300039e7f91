//! A decoder for one LZ4 frame of independent blocks, compatible with Kafka's `Lz4BlockInputStream`.
//!
//! Time and memory depend on the actual data, not on the frame's declared maximum block size, which some clients always
//! set to 4 MiB. Blocks must also satisfy the rules of liblz4 (`LZ4_decompress_safe`), so that the broker never accepts
//! data that other clients cannot read.

use std::hash::Hasher as _;
use std::io::{self, Read};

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

/// LZ4's maximum expansion ratio: one input byte can produce 255 bytes.
const MAX_EXPANSION: usize = 255;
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

/// Decompresses an LZ4 frame one block at a time.
pub(super) struct Lz4Reader<'a> {
    input: &'a [u8],
    flags: u8,
    /// Maximum decompressed size of a block, in bytes.
    max_block_size: usize,
    content_size: Option<u64>,
    produced: u64,
    content: XxHash32,
    /// The decompressed contents of the current block, if it was compressed.
    block: &'a mut Vec<u8>,
    /// The contents of the current block, if it was stored uncompressed.
    plain: &'a [u8],
    /// The read position within the current block.
    at: usize,
    ended: bool,
}

impl<'a> Lz4Reader<'a> {
    /// Parses the frame header. `block` is a reusable buffer.
    ///
    /// # Errors
    /// Fails if Kafka would reject the header.
    pub(super) fn new(input: &'a [u8], block: &'a mut Vec<u8>) -> io::Result<Lz4Reader<'a>> {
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
        block.clear();
        let content = XxHash32::with_seed(0);
        Ok(Lz4Reader {
            input: rest,
            flags,
            max_block_size,
            content_size,
            produced: 0,
            content,
            block,
            plain: &[],
            at: 0,
            ended: false,
        })
    }

    fn current(&self) -> &[u8] {
        if self.plain.is_empty() { self.block } else { self.plain }
    }

    /// Decompresses the next block of the LZ4 frame. At the end of the frame, it instead verifies the total size and
    /// checksum, and checks that no input remains.
    fn next_block(&mut self) -> io::Result<()> {
        (self.at, self.plain) = (0, &[]);
        self.block.clear();
        let size = u32::from_le_bytes(take(&mut self.input)?);
        if size == 0 {
            let checksum_ok = self.flags & CONTENT_CHECKSUM == 0
                || u32::from_le_bytes(take(&mut self.input)?) == self.content.finish_32();
            let size_ok = self.content_size.is_none_or(|size| size == self.produced) && self.input.is_empty();
            self.ended = true;
            return if checksum_ok && size_ok { Ok(()) } else { Err(invalid()) };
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
        if size & IS_PLAIN != 0 {
            self.plain = bytes;
        } else {
            let decompressed = decompressed_size(bytes, self.max_block_size).ok_or_else(invalid)?;
            self.block.resize(decompressed, 0);
            let written = lz4_flex::block::decompress_into(bytes, self.block).map_err(|_| invalid())?;
            assert_eq!(written, decompressed, "an LZ4 block must decompress to its precomputed size");
        }
        self.produced += self.current().len() as u64;
        if self.flags & CONTENT_CHECKSUM != 0 {
            let bytes = if self.plain.is_empty() { &self.block[..] } else { self.plain };
            self.content.write(bytes);
        }
        Ok(())
    }
}

impl Read for Lz4Reader<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.at == self.current().len() && !self.ended {
            self.next_block()?;
            // Let the caller yield after an empty block.
            if self.current().is_empty() && !self.ended {
                return Err(io::ErrorKind::WouldBlock.into());
            }
        }
        let n = buf.len().min(self.current().len() - self.at);
        buf[..n].copy_from_slice(&self.current()[self.at..self.at + n]);
        self.at += n;
        Ok(n)
    }
}

fn take<const N: usize>(input: &mut &[u8]) -> io::Result<[u8; N]> {
    let (bytes, rest) = input.split_first_chunk().ok_or_else(invalid)?;
    *input = rest;
    Ok(*bytes)
}

/// Computes the decompressed size of an LZ4 block without decompressing it.
///
/// Returns `None` if the reference decoder, liblz4, would reject the block given an output buffer of `max_block_size`
/// bytes. The offsets of back-references are not checked.
fn decompressed_size(block: &[u8], max_block_size: usize) -> Option<usize> {
    let (mut at, mut size) = (0, 0);
    loop {
        let token = *block.get(at)?;
        at += 1;
        let literals = length(block, &mut at, token >> 4)?;
        (at, size) = (at + literals, size + literals);
        if at == block.len() {
            return (size <= max_block_size).then_some(size);
        }
        if at + MIN_SEQUENCE > block.len() || size + MATCH_LIMIT > max_block_size {
            return None;
        }
        at += 2;
        size += length(block, &mut at, token & 15)? + SHORTEST_MATCH;
        if size + LAST_LITERALS > max_block_size {
            return None;
        }
    }
}

/// Decodes the length of a run of literal bytes or of a back-reference in an LZ4 block. Returns `None` if the length is
/// truncated or impossibly large.
///
/// LZ4 stores a length as a 4-bit value, passed as `in_token`. The value 15 means that more length bytes follow, at
/// position `at`.
fn length(block: &[u8], at: &mut usize, in_token: u8) -> Option<usize> {
    let mut length = usize::from(in_token);
    if in_token == 15 {
        loop {
            let more = *block.get(*at)?;
            *at += 1;
            length += usize::from(more);
            if more < u8::MAX {
                break;
            }
        }
    }
    // A block of this size cannot expand to more than this.
    (length <= block.len() * MAX_EXPANSION).then_some(length)
}

#[cfg(test)]
mod tests {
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
        let (mut block, mut out) = (Vec::new(), Vec::new());
        Lz4Reader::new(frame, &mut block)?.read_to_end(&mut out)?;
        assert!(
            block.capacity() <= 2 * out.len().max(64),
            "the buffer must be proportional to the output, but has {} bytes",
            block.capacity()
        );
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
            decompressed_size(&block, max_block_size)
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
}
