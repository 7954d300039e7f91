//! Finds out how much memory a decompressor will need, from the headers of the compressed data alone.
//!
//! The scans stop at the first malformed header. The decompressor fails there too, so it needs no memory for the rest.

const ZSTD_MAGIC: u32 = 0xFD2F_B528;
/// The magic number of a skippable frame, without its low four bits.
const ZSTD_SKIPPABLE_MAGIC: u32 = 0x184D_2A50;
/// The most bytes to which one zstd block decompresses.
const ZSTD_BLOCK_BYTES: usize = 128 << 10;
/// The largest window that zstd accepts by default, and so also Kafka.
const ZSTD_MAX_WINDOW_BYTES: usize = 128 << 20;
/// The memory of a zstd decompressor besides its window: tables, and blocks of input and output.
pub(super) const ZSTD_OVERHEAD_BYTES: usize = 5 * ZSTD_BLOCK_BYTES;

/// The largest sizes among the frames of zstd data, in bytes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ZstdSizes {
    pub(super) window: usize,
    /// An upper limit on the output of one frame.
    pub(super) output: usize,
    /// The number of frames, including skippable ones and one that is malformed.
    frames: usize,
}

impl ZstdSizes {
    pub(super) fn of(mut input: &[u8]) -> ZstdSizes {
        let mut sizes = ZstdSizes::default();
        while sizes.add_frame(&mut input).is_some() {}
        sizes
    }

    /// Returns the most memory that the decompressor touches. The window and the output can be those of different
    /// frames, because zstd keeps its buffer between frames and wraps around only at the buffer's end.
    pub(super) fn memory_bytes(self) -> usize {
        self.window.min(self.output) + ZSTD_OVERHEAD_BYTES
    }

    /// If the data is one frame with at most one compressed block, returns the most bytes that a block of this frame
    /// may have, before or after decompression.
    pub(super) fn single_block_bytes(self) -> Option<usize> {
        let is_single = self.frames == 1 && self.output <= ZSTD_BLOCK_BYTES && self.window < ZSTD_MAX_WINDOW_BYTES;
        is_single.then_some(self.window.min(ZSTD_BLOCK_BYTES))
    }

    fn add_frame(&mut self, input: &mut &[u8]) -> Option<()> {
        let magic = little_endian(input, 4)? as u32;
        self.frames += 1;
        if magic & !0xF == ZSTD_SKIPPABLE_MAGIC {
            let length = little_endian(input, 4)?;
            return input.split_off(..length).map(drop);
        }
        let descriptor = little_endian(input, 1).filter(|_| magic == ZSTD_MAGIC)?;
        self.window = self.window.max(zstd_window(input, descriptor)?.min(ZSTD_MAX_WINDOW_BYTES));
        let mut output = 0;
        loop {
            let header = little_endian(input, 3)?;
            let size = header >> 3;
            let (stored, produced) = match (header >> 1) & 3 {
                0 => (size, size),
                1 => (1, size),
                _ => (size, ZSTD_BLOCK_BYTES),
            };
            output += produced;
            self.output = self.output.max(output);
            input.split_off(..stored)?;
            if header & 1 == 1 {
                let checksum_bytes = descriptor & 4;
                return input.split_off(..checksum_bytes).map(drop);
            }
        }
    }
}

/// Reads the rest of a frame header (RFC 8878, section 3.1.1.1), and returns the frame's window size.
fn zstd_window(input: &mut &[u8], descriptor: usize) -> Option<usize> {
    let is_single_segment = descriptor & 0x20 != 0;
    let window = if is_single_segment { None } else { Some(little_endian(input, 1)?) };
    let dictionary_id_bytes = [0, 1, 2, 4][descriptor & 3];
    input.split_off(..dictionary_id_bytes)?;
    let content_size_bytes = [usize::from(is_single_segment), 2, 4, 8][descriptor >> 6];
    let content_size = little_endian(input, content_size_bytes)?;
    Some(match window {
        Some(window) => (8 + (window & 7)) << (7 + (window >> 3)),
        None if content_size_bytes == 2 => content_size + 256,
        None => content_size,
    })
}

fn little_endian(input: &mut &[u8], bytes: usize) -> Option<usize> {
    Some(input.split_off(..bytes)?.iter().rev().fold(0, |value, byte| (value << 8) | usize::from(*byte)))
}
