//! The metadata log's on-disk format: a file header followed by frames, each of which is valid only as a whole.
//!
//! A file is `header block | frames`. A frame is `head | payload | zero padding to the block size`, little-endian, with
//! one CRC-32C from after the CRC field to the end of the payload. Each frame holds its file's nonce, its own sequence
//! number and the previous frame's CRC, so a stale or misplaced frame is never accepted. This module does no I/O.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use engine_runtime::io::buffer::{BLOCK, Buffer, round_up};
use engine_runtime::limits::is_plausible_count;
use engine_runtime::version::FORMAT;

/// Maximum payload size of one frame, in bytes.
pub(super) const MAX_PAYLOAD_BYTES: usize = 16 << 20;

/// Byte position of the first frame, after the file header.
pub(super) const FRAMES_START: usize = BLOCK;

/// Magic number of a metadata log file header.
const FILE_MAGIC: u32 = u32::from_le_bytes(*b"CLMF");
/// Magic number of a metadata log frame.
const FRAME_MAGIC: u32 = u32::from_le_bytes(*b"CLMR");
const FRAME_HEAD_BYTES: usize = 52;
/// Byte position at which CRC coverage starts, directly after the CRC field.
const CRC_FROM: usize = 8;

/// The header of a metadata log file. A node stores the log in two files, which have identical headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct FileHeader {
    /// A counter that increases by one each time the log is rewritten from a snapshot. It tells which of two files is
    /// newer.
    pub(super) generation: u64,
    /// A random number that identifies this log file. Every batch in the file is stored with it, so that stale data
    /// from an earlier file can be recognized and rejected.
    pub(super) nonce: u64,
    /// The byte position at which the file's snapshot ends. A metadata log file holds a snapshot followed by later
    /// records. The snapshot is flushed before the file gets its final name.
    pub(super) snapshot_end: u64,
    /// The index of the last record that the snapshot covers; −1 for none.
    pub(super) snapshot_index: i64,
}

impl FileHeader {
    /// Encodes the header as one block.
    pub(super) fn encode(&self) -> Buffer {
        let mut body = BytesMut::with_capacity(BLOCK);
        body.put_u32_le(FILE_MAGIC);
        body.put_u32_le(0);
        body.put_u16_le(FORMAT);
        body.put_u16_le(0);
        body.put_u64_le(self.generation);
        body.put_u64_le(self.nonce);
        body.put_u64_le(self.snapshot_end);
        body.put_i64_le(self.snapshot_index);
        body.resize(BLOCK, 0);
        let crc = crc32c::crc32c(&body[CRC_FROM..]);
        body[4..CRC_FROM].copy_from_slice(&crc.to_le_bytes());
        Buffer::copy_of(&body)
    }

    /// Returns the format number of the header at the start of `file`, or `None` if the header is corrupt. The magic
    /// number, the CRC and the format number have the same position in every format.
    pub(super) fn format_of(file: &[u8]) -> Option<u16> {
        let mut block = file.get(..BLOCK)?;
        let crc = crc32c::crc32c(&block[CRC_FROM..]);
        (block.get_u32_le() == FILE_MAGIC && block.get_u32_le() == crc).then(|| block.get_u16_le())
    }

    /// Decodes the header at the start of `file`. Returns `None` if it is corrupt or has another format.
    pub(super) fn decode(file: &[u8]) -> Option<FileHeader> {
        FileHeader::format_of(file).filter(|format| *format == FORMAT)?;
        let mut block = &file[CRC_FROM + 4..];
        let header = FileHeader {
            generation: block.get_u64_le(),
            nonce: block.get_u64_le(),
            snapshot_end: block.get_u64_le(),
            snapshot_index: block.get_i64_le(),
        };
        let next_index = header.snapshot_index.checked_add(1)?;
        (is_plausible_count(header.generation) && is_plausible_count(next_index)).then_some(header)
    }

    /// Returns the header fields that the first frame (stored batch) in this file must have: the file's random id
    /// (`nonce`), sequence number 0 and previous CRC 0.
    pub(super) fn first_frame(&self) -> ChainLink {
        ChainLink { nonce: self.nonce, sequence: 0, previous_crc: 0 }
    }
}

/// The header fields that tie a frame (one stored batch) to its file and to the previous frame, so that stale or
/// misplaced data is detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ChainLink {
    /// The random number that identifies the log file, copied from its header. Data left from another file has a
    /// different one.
    pub(super) nonce: u64,
    /// The frame's index within the file, starting at 0.
    pub(super) sequence: u64,
    /// The CRC of the previous frame (stored batch) in the metadata log file; 0 for the first frame.
    pub(super) previous_crc: u32,
}

impl ChainLink {
    /// Returns the `ChainLink` for the next batch in the log file, given this batch's checksum `crc`. It has the same
    /// `nonce`, the next sequence number, and `crc` as its `previous_crc`.
    pub(super) fn after(&self, crc: u32) -> ChainLink {
        ChainLink { nonce: self.nonce, sequence: self.sequence + 1, previous_crc: crc }
    }
}

/// A batch of encoded metadata records, opaque to the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Batch {
    /// Identifies the encoding of the payload. It is not a Raft term.
    pub term: i32,
    /// The log index of the batch's first record.
    pub index: i64,
    /// The number of records in the batch.
    pub count: u32,
    /// The encoded records.
    pub payload: Bytes,
}

/// One batch read from a metadata log file, with its header fields. Its checksum has been verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) link: ChainLink,
    pub(super) crc: u32,
    /// The frame's size in the file, including padding.
    pub(super) size: usize,
    pub(super) batch: Batch,
}

/// Returns the size in the file of a frame with `payload_bytes`, including padding.
pub(super) fn size(payload_bytes: usize) -> usize {
    round_up(FRAME_HEAD_BYTES + payload_bytes)
}

/// Encodes `batch` as a frame padded to the block size. Returns the frame and its CRC.
pub(super) fn encode(link: &ChainLink, batch: &Batch) -> (Buffer, u32) {
    assert!(batch.payload.len() <= MAX_PAYLOAD_BYTES, "a metadata batch must not exceed MAX_PAYLOAD_BYTES");
    let mut head = BytesMut::with_capacity(FRAME_HEAD_BYTES);
    head.put_u32_le(FRAME_MAGIC);
    head.put_u32_le(0);
    head.put_u16_le(FORMAT);
    head.put_u16_le(0);
    head.put_u32_le(u32::try_from(batch.payload.len()).expect("the payload length fits in u32"));
    head.put_u64_le(link.nonce);
    head.put_u64_le(link.sequence);
    head.put_u32_le(link.previous_crc);
    head.put_i32_le(batch.term);
    head.put_i64_le(batch.index);
    head.put_u32_le(batch.count);
    assert_eq!(head.len(), FRAME_HEAD_BYTES, "the encoded frame head must be FRAME_HEAD_BYTES long");
    let crc = crc32c::crc32c_append(crc32c::crc32c(&head[CRC_FROM..]), &batch.payload);
    head[4..CRC_FROM].copy_from_slice(&crc.to_le_bytes());
    let mut buffer = Buffer::with_capacity(size(batch.payload.len()));
    buffer.extend_from_slice(&head);
    buffer.extend_from_slice(&batch.payload);
    buffer.pad_to_block();
    (buffer, crc)
}

/// Decodes the frame at the start of `bytes`, without checking that it belongs at this position of this file. Returns
/// `None` if it is incomplete or corrupt.
pub(super) fn decode(bytes: &[u8]) -> Option<Frame> {
    let mut head = bytes.get(..FRAME_HEAD_BYTES)?;
    let magic = head.get_u32_le();
    let crc = head.get_u32_le();
    let format = head.get_u16_le();
    head.advance(2);
    let length = head.get_u32_le() as usize;
    if magic != FRAME_MAGIC || format != FORMAT || length > MAX_PAYLOAD_BYTES {
        return None;
    }
    let covered = bytes.get(CRC_FROM..FRAME_HEAD_BYTES + length)?;
    if crc32c::crc32c(covered) != crc {
        return None;
    }
    let link = ChainLink { nonce: head.get_u64_le(), sequence: head.get_u64_le(), previous_crc: head.get_u32_le() };
    let batch = Batch {
        term: head.get_i32_le(),
        index: head.get_i64_le(),
        count: head.get_u32_le(),
        payload: Bytes::copy_from_slice(&bytes[FRAME_HEAD_BYTES..FRAME_HEAD_BYTES + length]),
    };
    Some(Frame { link, crc, size: size(length), batch })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_matches_the_golden_file() {
        let header = FileHeader { generation: 1, nonce: 2, snapshot_end: 3, snapshot_index: 4 };
        let link = ChainLink { nonce: 2, sequence: 5, previous_crc: 6 };
        let batch = Batch { term: 7, index: 8, count: 9, payload: Bytes::from_static(b"records") };
        engine_runtime::link::golden::Samples::default()
            .bytes("a file header", &header.encode())
            .bytes("a frame", &encode(&link, &batch).0)
            .check("metadata-log", engine_runtime::version::Version::V1);
    }

    #[test]
    fn a_header_with_impossible_counts_does_not_decode() {
        let valid = FileHeader { generation: 1, nonce: 2, snapshot_end: FRAMES_START as u64, snapshot_index: -1 };
        assert_eq!(FileHeader::decode(&valid.encode()), Some(valid));
        for (generation, snapshot_index) in [(u64::MAX, 0), (1, -2), (1, i64::MAX - 1), (1, i64::MAX)] {
            assert_eq!(FileHeader::decode(&FileHeader { generation, snapshot_index, ..valid }.encode()), None);
        }
    }
}
