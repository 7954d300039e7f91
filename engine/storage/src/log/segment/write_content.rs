//! The bytes of one segment write, in buffers that are aligned for direct I/O.

use bytes::Bytes;
use engine_runtime::io::buffer::{Buffer, round_down, round_up};
use engine_runtime::limits::{MIN_OVERSIZED_BYTES, SEGMENT_WRITE_BYTES};

/// Whole blocks of a segment file.
pub(super) enum WriteContent {
    Aligned(Bytes),
    /// Consecutive slices that are too large to hold twice. They are copied piece by piece while they are written.
    Slices(Vec<Bytes>),
}

impl WriteContent {
    /// Returns the content that consists of `partial`, `chunks` and padding. `len` is its length without the padding.
    pub(super) fn new(partial: &[u8], chunks: &[Bytes], len: usize) -> WriteContent {
        if len > MIN_OVERSIZED_BYTES {
            return WriteContent::Slices([&[Bytes::copy_from_slice(partial)], chunks].concat());
        }
        let mut buffer = Buffer::with_capacity(round_up(len));
        buffer.extend_from_slice(partial);
        chunks.iter().for_each(|chunk| buffer.extend_from_slice(chunk));
        buffer.pad_to_block();
        WriteContent::Aligned(buffer.freeze())
    }

    /// Returns the length in bytes, including the padding.
    pub(super) fn disk_bytes(&self) -> usize {
        match self {
            WriteContent::Aligned(bytes) => bytes.len(),
            WriteContent::Slices(slices) => round_up(slices.iter().map(Bytes::len).sum()),
        }
    }

    /// Returns the data in the last, partial block. `len` is the content's length without the padding.
    pub(super) fn partial_block(&self, len: usize) -> Vec<u8> {
        match self {
            WriteContent::Aligned(bytes) => bytes[round_down(len)..len].to_vec(),
            WriteContent::Slices(slices) => copy_piece(slices, round_down(len)).to_vec(),
        }
    }

    /// Iterates over the buffers to write, each with its position in the content.
    pub(super) fn pieces(&self) -> impl Iterator<Item = (u64, Bytes)> {
        let step = if matches!(self, WriteContent::Aligned(_)) { usize::MAX } else { SEGMENT_WRITE_BYTES };
        (0..self.disk_bytes()).step_by(step).map(move |start| match self {
            WriteContent::Aligned(bytes) => (0, bytes.clone()),
            WriteContent::Slices(slices) => {
                let mut piece = copy_piece(slices, start);
                piece.pad_to_block();
                (start as u64, piece.freeze())
            }
        })
    }
}

/// Copies up to [`SEGMENT_WRITE_BYTES`] of the concatenated `slices`, from the position `start`.
fn copy_piece(slices: &[Bytes], mut start: usize) -> Buffer {
    let mut piece = Buffer::with_capacity(SEGMENT_WRITE_BYTES);
    for slice in slices {
        let rest = slice.get(start..).unwrap_or_default();
        piece.extend_from_slice(&rest[..rest.len().min(SEGMENT_WRITE_BYTES - piece.len())]);
        start = start.saturating_sub(slice.len());
    }
    piece
}
