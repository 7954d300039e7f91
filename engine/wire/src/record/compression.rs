//! Streaming compression and decompression for Kafka's four codecs, with limits on the output size.
//!
//! Invariant: decompressing malicious input produces at most the caller's cap in output, and uses a fixed-size buffer
//! plus the memory that the format requires:
//! - LZ4: one block of at most 4 MiB.
//! - zstd: the frame's window of at most 128 MiB, touched only as output is produced.
//! - Snappy: one raw block, which expands at most 22-fold.
//!
//! [`decompression_bytes`] predicts the last two, so that the caller can reserve them first. Each step of a
//! decompressor consumes a limited amount of input, so even data that produces no output lets the caller yield.
//!
//! The record parser reads the buffer into which the decompressor writes. Only zstd data of more than one block is
//! copied there, from zstd's own window.
//!
//! The formats match the Java client: gzip members; one or more Snappy streams in snappy-java ("xerial") framing, or a
//! single raw block; one LZ4 frame of independent blocks; and zstd frames. Trailing garbage after a gzip member is
//! rejected: Java's reader ignores it, but other clients do not, and no client sends it.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use flate2::bufread::MultiGzDecoder;
use lz4_flex::frame::{BlockMode, BlockSize, FrameEncoder, FrameInfo};
use thiserror::Error;
use zstd::zstd_safe::{CParameter, DCtx};

use super::lz4::Lz4Reader;
use super::record::{Malformed, Source};
use super::schema_ids::Skipped;
use super::sizes::{ZSTD_OVERHEAD_BYTES, ZstdSizes};

/// How the records of a batch are compressed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Codec {
    /// No compression.
    None,
    /// gzip (RFC 1952).
    Gzip,
    /// Snappy, in the framing of the snappy-java ("xerial") library.
    Snappy,
    /// The LZ4 frame format.
    Lz4,
    /// Zstandard (RFC 8878, KIP-110).
    Zstd,
}

impl Codec {
    /// All codecs, ordered by id.
    pub const ALL: [Self; 5] = [Self::None, Self::Gzip, Self::Snappy, Self::Lz4, Self::Zstd];

    /// Returns the codec with the given id (0 to 4), or `None` if the id is undefined.
    pub fn from_id(id: u8) -> Option<Self> {
        Self::ALL.get(usize::from(id)).copied()
    }

    /// Returns the codec id used in batch attributes.
    pub fn id(self) -> u8 {
        self as u8
    }

    /// Kafka's name (`CompressionType.name`): none, gzip, snappy, lz4, zstd.
    pub fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::Gzip => "gzip",
            Self::Snappy => "snappy",
            Self::Lz4 => "lz4",
            Self::Zstd => "zstd",
        }
    }

    /// Kafka's default of `compression.<codec>.level` (KIP-390); 0 where there are no levels.
    pub fn default_level(self) -> i32 {
        match self {
            Self::None | Self::Snappy => 0,
            Self::Gzip => -1,
            Self::Lz4 => 9,
            Self::Zstd => 3,
        }
    }

    /// Returns the memory in bytes that compressing at `level` may need, or 0 if that is no more than a few MiB.
    pub fn compression_bytes(self, level: i32) -> usize {
        if self == Self::Zstd && level > ZSTD_MAX_SMALL_LEVEL { ZSTD_COMPRESSOR_BYTES } else { 0 }
    }
}

/// An error in decompressing a batch's records.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CompressionError {
    /// The codec id is undefined (5 to 7).
    #[error("unknown compression type")]
    UnknownCodec,
    /// The compressed data is invalid, truncated or followed by trailing bytes.
    #[error("failed to decompress {} data in a record batch", .0.name())]
    Corrupt(Codec),
    /// The decompressed data exceeds the caller's size limit. Holds that limit in bytes.
    #[error("the batch's records exceed {0} bytes when decompressed, which is the limit")]
    TooLarge(usize),
}

/// The most bytes that one step of a decompressor makes available.
const WINDOW: usize = 32 * 1024;
/// The most decompressed bytes that [`Stream::fill_to`] can make available at once.
pub(super) const MAX_LOOKAHEAD: usize = 65 * 1024;
/// The most bytes of gzip or zstd input that one step of a decompressor consumes. If they are all empty blocks with
/// tables of their own, the step takes some milliseconds.
const INPUT_STEP: usize = 16 * 1024;
/// How far the input may run ahead of the output before its cost is reported: two blocks of zstd.
const MAX_INPUT_LEAD: usize = 256 * 1024;
/// The cost of a step whose input produces too little output, as a number of ordinary bytes.
const IDLE_STEP_COST_BYTES: usize = 512 * 1024;
/// How many times slower compression is than decompression.
const COMPRESSION_COST_FACTOR: usize = 4;
/// Maximum size of a decompression buffer that is kept for reuse with the next batch. Larger buffers are freed.
const MAX_RETAINED_BYTES: usize = 1024 * 1024;
/// Maximum size of a zstd context that is kept for reuse between batches. Large enough for the common compression
/// levels.
const MAX_RETAINED_CONTEXT_BYTES: usize = 16 * 1024 * 1024;
/// Maximum decompressed size of a Snappy block, in bytes. A block cannot be streamed, so it must be decompressed all at
/// once.
///
/// With snappy-java ("xerial") framing a block holds 32 KiB, but without framing one block holds an entire batch.
const MAX_SNAPPY_BLOCK: usize = 64 * 1024 * 1024;
/// The largest factor by which Snappy data can grow when decompressed. Three input bytes can produce 64 output bytes,
/// and 64 / 3 rounds up to 22.
const SNAPPY_MAX_EXPANSION: usize = 22;

/// The highest zstd compression level whose tables are smaller than its window of 2 MiB.
const ZSTD_MAX_SMALL_LEVEL: i32 = 4;
/// The memory of a zstd compressor above [`ZSTD_MAX_SMALL_LEVEL`].
const ZSTD_COMPRESSOR_BYTES: usize = 16 * 1024 * 1024;
/// The highest zstd compression level at which the compressor's memory use is not capped. Up to this level, zstd
/// chooses the sizes of its internal tables, which total tens of MB.
const ZSTD_MAX_UNCAPPED_LEVEL: i32 = 9;
/// Base-2 logarithm of the maximum window and table sizes that zstd may use at high compression levels.
///
/// Without this cap, zstd uses up to 800 MB when the input size is unknown. A batch larger than the window just
/// compresses slightly worse.
const ZSTD_MAX_TABLE_LOG: u32 = 20;

const XERIAL_MAGIC: [u8; 8] = [0x82, b'S', b'N', b'A', b'P', b'P', b'Y', 0];
const XERIAL_HEADER: usize = 16;
/// Uncompressed size in bytes of each block when compressing with Snappy. This is the default of the snappy-java
/// ("xerial") library.
const XERIAL_BLOCK: usize = 32 * 1024;

/// Buffers and decoder state that are reused to decompress one batch after another. Each core has its own instance.
#[derive(Default)]
pub struct Scratch {
    /// Receives the decompressed data. It is never cleared, so that no batch pays for initializing it.
    buffer: Vec<u8>,
    zstd: Option<DCtx<'static>>,
    decompressed_bytes: u64,
    pub(super) limits: ValidationLimits,
}

/// Limits on the memory for validating a batch, in bytes. By default there are none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ValidationLimits {
    /// The most output of the decompressor, which also limits its window.
    pub max_decompressed_bytes: usize,
    /// The largest size of the batch after recompression.
    pub max_recompressed_bytes: usize,
}

impl Default for ValidationLimits {
    fn default() -> Self {
        Self { max_decompressed_bytes: usize::MAX, max_recompressed_bytes: usize::MAX }
    }
}

/// Returns the most memory in bytes that streaming `input` through a decompressor needs, if the producer can make that
/// large. Returns 0 for the codecs that need at most 4 MiB.
pub fn decompression_bytes(codec: Codec, input: &[u8]) -> usize {
    match codec {
        Codec::None | Codec::Gzip | Codec::Lz4 => 0,
        Codec::Snappy => SnappyReader::new(input, MAX_SNAPPY_BLOCK).largest_block(),
        Codec::Zstd => ZstdSizes::of(input).memory_bytes(),
    }
}

impl Scratch {
    /// Creates an empty scratch space. Buffers are allocated on first use.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the limits for the following validations.
    pub fn set_limits(&mut self, limits: ValidationLimits) {
        self.limits = limits;
    }

    /// Returns the bytes that decompressors have produced since the last call.
    pub fn take_decompressed_bytes(&mut self) -> u64 {
        std::mem::take(&mut self.decompressed_bytes)
    }

    /// Frees the buffers that are too large to keep for the next batch.
    pub fn trim(&mut self) {
        if self.buffer.capacity() > MAX_LOOKAHEAD + MAX_RETAINED_BYTES {
            self.buffer = Vec::new();
        }
        // A frame with a large window leaves a large context.
        self.zstd.take_if(|context| context.sizeof() > MAX_RETAINED_CONTEXT_BYTES);
    }

    /// Returns the capacity in bytes of the decompression buffer that is kept for reuse.
    #[cfg(test)]
    pub(super) fn retained(&self) -> usize {
        self.buffer.capacity()
    }

    /// Returns a stream that decompresses `input` to at most `cap` bytes. If `copy` is given, the decompressed data is
    /// also fed to that compressor, to recompress it.
    pub(super) fn stream<'a>(
        &'a mut self,
        codec: Codec,
        input: &'a [u8],
        cap: usize,
        copy: Option<Encoder>,
    ) -> Result<Stream<'a>, CompressionError> {
        self.trim();
        grow_to(&mut self.buffer, MAX_LOOKAHEAD + WINDOW);
        let mut decoded = 0;
        let decoder = match codec {
            Codec::None => Decoder::Plain(input),
            Codec::Gzip => Decoder::Gzip(MultiGzDecoder::new(SteppedInput::new(input))),
            Codec::Snappy => Decoder::Snappy(SnappyReader::new(input, cap.min(MAX_SNAPPY_BLOCK))),
            Codec::Lz4 => Decoder::Lz4(Lz4Reader::new(input).map_err(|_| CompressionError::Corrupt(codec))?),
            // zstd accepts empty input as zero frames, but the Java reader rejects it.
            Codec::Zstd if input.is_empty() => return Err(CompressionError::Corrupt(codec)),
            Codec::Zstd => {
                let sizes = ZstdSizes::of(input);
                let context = zstd_context(&mut self.zstd, sizes);
                if let Some(size) = decode_single_zstd_block(context, input, sizes, &mut self.buffer) {
                    decoded = size;
                    self.decompressed_bytes += size as u64;
                    Decoder::Plain(&[])
                } else {
                    // The decoder first resets the session, which an earlier batch may have left unfinished.
                    Decoder::Zstd(zstd::stream::read::Decoder::with_context(SteppedInput::new(input), context))
                }
            }
        };
        Ok(Stream {
            codec,
            decoder,
            buffer: &mut self.buffer,
            decompressed_bytes: &mut self.decompressed_bytes,
            at: 0,
            filled: 0,
            decoded,
            produced: 0,
            input_credit: MAX_INPUT_LEAD,
            has_ended: false,
            cap,
            copy,
        })
    }
}

impl std::fmt::Debug for Scratch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Scratch").finish_non_exhaustive()
    }
}

/// Decompresses all of `input` into `out`, which is cleared first.
///
/// # Errors
/// Fails if `input` is not valid for `codec` or decompresses to more than `cap` bytes. The contents of `out` are then
/// unspecified.
pub fn decompress(
    codec: Codec,
    input: &[u8],
    cap: usize,
    scratch: &mut Scratch,
    out: &mut Vec<u8>,
) -> Result<(), CompressionError> {
    out.clear();
    let mut stream = scratch.stream(codec, input, cap, None)?;
    while !stream.has_ended {
        stream.step_into(out)?;
    }
    Ok(())
}

/// Decompresses `input` like [`decompress`], but lets other tasks run in between. After each chunk of output, it awaits
/// `on_progress` with the chunk's size in bytes.
pub(super) async fn decompress_yielding(
    codec: Codec,
    input: &[u8],
    cap: usize,
    scratch: &mut Scratch,
    out: &mut Vec<u8>,
    on_progress: &impl AsyncFn(usize),
) -> Result<(), CompressionError> {
    out.clear();
    if out.capacity() > MAX_RETAINED_BYTES {
        *out = Vec::new();
    }
    let mut stream = scratch.stream(codec, input, cap, None)?;
    while !stream.has_ended {
        let cost = stream.step_into(out)?;
        on_progress(cost).await;
    }
    Ok(())
}

/// Compresses `input` and appends it to `out`. `level` is codec-specific (see [`Codec::default_level`]), and an
/// out-of-range value is replaced with a valid one. Snappy and LZ4 ignore it.
pub fn compress(codec: Codec, level: i32, input: &[u8], out: &mut Vec<u8>) {
    let mut encoder = Encoder::new(codec, level, std::mem::take(out), usize::MAX, Some(input.len()));
    encoder.write(input);
    *out = encoder.finish().expect("the compressed output exceeded a size limit although none was set");
}

/// Compresses `input` like [`compress`], but lets other tasks run in between. After each chunk of input, it awaits
/// `on_progress` with the amount of work done, in bytes.
pub(super) async fn compress_yielding(
    codec: Codec,
    level: i32,
    input: &[u8],
    out: &mut Vec<u8>,
    on_progress: &impl AsyncFn(usize),
) {
    let mut encoder = Encoder::new(codec, level, std::mem::take(out), usize::MAX, Some(input.len()));
    for part in input.chunks(WINDOW) {
        encoder.write(part);
        on_progress(part.len() * COMPRESSION_COST_FACTOR).await;
    }
    *out = encoder.finish().expect("the compressed output exceeded a size limit although none was set");
}

/// A streaming compressor with a limit on the output size.
pub(super) struct Encoder(Writer);

enum Writer {
    Plain(LimitedBuffer),
    Gzip(flate2::write::GzEncoder<LimitedBuffer>),
    Snappy { block: Vec<u8>, out: LimitedBuffer },
    Lz4(FrameEncoder<LimitedBuffer>),
    Zstd(zstd::stream::write::Encoder<'static, LimitedBuffer>),
}

const INFALLIBLE: &str = "compressing into an in-memory buffer failed unexpectedly";

impl Encoder {
    /// Creates an encoder that appends to `out`, up to a total length of `max` bytes. `size` is the total input size,
    /// if known.
    pub(super) fn new(codec: Codec, level: i32, out: Vec<u8>, max: usize, size: Option<usize>) -> Self {
        let mut out = LimitedBuffer { bytes: out, max, overflowed: false };
        Self(match codec {
            Codec::None => Writer::Plain(out),
            Codec::Gzip => {
                let level = match level {
                    0..=9 => flate2::Compression::new(level as u32),
                    _ => flate2::Compression::default(),
                };
                Writer::Gzip(flate2::write::GzEncoder::new(out, level))
            }
            Codec::Snappy => {
                out.put(&XERIAL_MAGIC);
                // Version, and the oldest version that can read it.
                out.put(&1u32.to_be_bytes());
                out.put(&1u32.to_be_bytes());
                Writer::Snappy { block: Vec::with_capacity(XERIAL_BLOCK), out }
            }
            Codec::Lz4 => {
                // Independent 64 KiB blocks, as Kafka writes them. Larger blocks would need a larger buffer in its
                // reader.
                let info = FrameInfo::new().block_size(BlockSize::Max64KB).block_mode(BlockMode::Independent);
                Writer::Lz4(FrameEncoder::with_frame_info(info, out))
            }
            Codec::Zstd => {
                let encoder = zstd::stream::write::Encoder::new(out, level);
                let mut encoder = encoder.expect("creating a zstd encoder fails only when out of memory");
                // If zstd knows that the input is small, it initialises small tables instead of hundreds of KB.
                encoder
                    .set_pledged_src_size(size.map(|size| size as u64))
                    .expect("zstd rejected the input size although no data had been written yet");
                if level > ZSTD_MAX_UNCAPPED_LEVEL {
                    let tables = [CParameter::WindowLog, CParameter::HashLog, CParameter::ChainLog];
                    let set = tables.into_iter().try_for_each(|table| encoder.set_parameter(table(ZSTD_MAX_TABLE_LOG)));
                    set.expect("zstd must accept the configured table sizes");
                }
                Writer::Zstd(encoder)
            }
        })
    }

    /// Feeds `input` to the compressor.
    pub(super) fn write(&mut self, mut input: &[u8]) {
        match &mut self.0 {
            Writer::Plain(out) => out.put(input),
            Writer::Gzip(encoder) => encoder.write_all(input).expect(INFALLIBLE),
            Writer::Lz4(encoder) => encoder.write_all(input).expect(INFALLIBLE),
            Writer::Zstd(encoder) => encoder.write_all(input).expect(INFALLIBLE),
            Writer::Snappy { block, out } => {
                while !input.is_empty() {
                    let (taken, rest) = input.split_at(input.len().min(XERIAL_BLOCK - block.len()));
                    block.extend_from_slice(taken);
                    input = rest;
                    if block.len() == XERIAL_BLOCK {
                        compress_block(block, out);
                    }
                }
            }
        }
    }

    /// Returns the compressed output, or `None` if it exceeded the size limit.
    pub(super) fn finish(self) -> Option<Vec<u8>> {
        let out = match self.0 {
            Writer::Plain(out) => out,
            Writer::Gzip(encoder) => encoder.finish().expect(INFALLIBLE),
            Writer::Lz4(mut encoder) => {
                // Without the flush, a frame of one block would also state its size, which Kafka's frames do not.
                encoder.flush().expect(INFALLIBLE);
                encoder.finish().expect(INFALLIBLE)
            }
            Writer::Zstd(encoder) => encoder.finish().expect(INFALLIBLE),
            Writer::Snappy { mut block, mut out } => {
                if !block.is_empty() {
                    compress_block(&mut block, &mut out);
                }
                out
            }
        };
        (!out.overflowed).then_some(out.bytes)
    }
}

fn compress_block(block: &mut Vec<u8>, out: &mut LimitedBuffer) {
    let compressed =
        snap::raw::Encoder::new().compress_vec(block).expect("a 32 KiB block is within Snappy's input size limit");
    out.put(&(compressed.len() as u32).to_be_bytes());
    out.put(&compressed);
    block.clear();
}

/// An output buffer with a size limit. Once the limit is exceeded, it sets a flag and discards further writes.
struct LimitedBuffer {
    bytes: Vec<u8>,
    max: usize,
    overflowed: bool,
}

impl LimitedBuffer {
    fn put(&mut self, bytes: &[u8]) {
        self.overflowed |= bytes.len() > self.max.saturating_sub(self.bytes.len());
        if !self.overflowed {
            self.bytes.extend_from_slice(bytes);
        }
    }
}

impl Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.put(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A streaming decompressor, whose buffer holds one block and the unread bytes before it. Only [`Stream::fill_to`]
/// advances the decompressor, and it can yield. The record parser reads what that method has made available.
pub(super) struct Stream<'a> {
    codec: Codec,
    decoder: Decoder<'a>,
    buffer: &'a mut Vec<u8>,
    decompressed_bytes: &'a mut u64,
    /// The read position in `buffer`.
    at: usize,
    /// The end of the bytes in `buffer` that are available to the parser.
    filled: usize,
    /// The end of the decompressed bytes in `buffer`. A large block becomes available in several steps.
    decoded: usize,
    produced: usize,
    /// How many more bytes of input may be consumed without output before steps count as idle.
    input_credit: usize,
    /// True once all output is produced, and the trailer of the compressed data is verified.
    has_ended: bool,
    cap: usize,
    /// A compressor that receives all decompressed data, to convert the batch to another codec. `None` if the batch is
    /// not being recompressed.
    copy: Option<Encoder>,
}

impl Stream<'_> {
    /// Runs the decompressor once, after moving the unread bytes to the start of the buffer. Returns the size of the
    /// output, which is 0 at the end of the data. `WouldBlock` means that the consumed input has produced no output.
    fn decode(&mut self) -> io::Result<usize> {
        if self.at > 0 {
            self.buffer.copy_within(self.at..self.filled, 0);
            self.filled -= std::mem::take(&mut self.at);
            self.decoded = self.filled;
        }
        let start = self.filled;
        let of_block = |size: Option<usize>| match size {
            Some(0) => Err(ErrorKind::WouldBlock.into()),
            size => Ok(size.unwrap_or(0)),
        };
        let size = match &mut self.decoder {
            Decoder::Plain(reader) => reader.read(&mut self.buffer[start..start + WINDOW]),
            Decoder::Gzip(reader) => reader.read(&mut self.buffer[start..start + WINDOW]),
            Decoder::Zstd(reader) => reader.read(&mut self.buffer[start..start + WINDOW]),
            Decoder::Snappy(reader) => reader.next_block(self.buffer, start).and_then(of_block),
            Decoder::Lz4(reader) => reader.next_block(self.buffer, start).and_then(of_block),
        }?;
        self.decoded += size;
        if self.codec != Codec::None {
            *self.decompressed_bytes += size as u64;
        }
        Ok(size)
    }

    /// Makes up to [`WINDOW`] more bytes available. Returns the cost of the step in bytes, apart from the cost of that
    /// output.
    fn step(&mut self) -> Result<usize, CompressionError> {
        if self.filled == self.decoded {
            match self.decode().map_err(|error| error.kind()) {
                Ok(size) => self.has_ended = size == 0,
                Err(ErrorKind::WouldBlock) => {
                    let is_idle = self.input_credit < INPUT_STEP;
                    self.input_credit = self.input_credit.saturating_sub(INPUT_STEP);
                    return Ok(if is_idle { IDLE_STEP_COST_BYTES } else { 0 });
                }
                Err(ErrorKind::FileTooLarge) => return Err(CompressionError::TooLarge(self.cap)),
                Err(_) => return Err(CompressionError::Corrupt(self.codec)),
            }
        }
        let added = WINDOW.min(self.decoded - self.filled);
        self.input_credit = (self.input_credit + added).min(MAX_INPUT_LEAD);
        self.filled += added;
        self.produced += added;
        if self.produced > self.cap {
            return Err(CompressionError::TooLarge(self.cap));
        }
        let Some(copy) = &mut self.copy else { return Ok(0) };
        copy.write(&self.buffer[self.filled - added..self.filled]);
        Ok(added * COMPRESSION_COST_FACTOR)
    }

    /// Takes one step, and moves its output to `out`. Returns the whole cost of the step in bytes.
    fn step_into(&mut self, out: &mut Vec<u8>) -> Result<usize, CompressionError> {
        let cost = self.step()? + self.filled - self.at;
        out.extend_from_slice(&self.buffer[self.at..self.filled]);
        self.at = self.filled;
        Ok(cost)
    }

    /// Returns true if [`Stream::fill_to`] would have nothing to do.
    #[inline]
    pub(super) fn has_buffered(&self, bytes: usize) -> bool {
        self.filled - self.at >= bytes || self.has_ended
    }

    /// Decompresses until `bytes` unread bytes are in the buffer, at most [`MAX_LOOKAHEAD`], or until the data ends.
    /// `on_progress` gets the cost of all work except the output, which the caller reports as it reads.
    pub(super) async fn fill_to(
        &mut self,
        bytes: usize,
        on_progress: &impl AsyncFn(usize),
    ) -> Result<(), CompressionError> {
        while !self.has_buffered(bytes) {
            let cost = self.step()?;
            if cost > 0 {
                on_progress(cost).await;
            }
        }
        Ok(())
    }

    /// Returns true if all decompressed data has been read. Reaching the end also verifies the trailer of the
    /// compressed data.
    pub(super) async fn at_end(&mut self, on_progress: &impl AsyncFn(usize)) -> Result<bool, CompressionError> {
        self.fill_to(1, on_progress).await?;
        Ok(self.at == self.filled)
    }

    /// Ends decompression and returns the compressor that was recompressing the stream's output. Returns `None` if the
    /// stream was created without one.
    pub(super) fn into_copy(self) -> Option<Encoder> {
        self.copy
    }

    /// Returns the bytes that are available and unread.
    #[inline]
    pub(super) fn buffered(&self) -> &[u8] {
        &self.buffer[self.at..self.filled]
    }

    /// Skips the buffered bytes, but at most `n`. Returns how many of the `n` bytes are still to be skipped.
    pub(super) fn skip_buffered(&mut self, n: u64) -> u64 {
        let skipped = n.min((self.filled - self.at) as u64);
        self.at += skipped as usize;
        n - skipped
    }
}

/// An error in reading records from a compressed stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub(super) enum StreamError {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error(transparent)]
    Compression(#[from] CompressionError),
    #[error("a record exceeds the size limit")]
    RecordTooLarge,
}

/// Lets the record parser read from a decompressing stream. Keys, values and headers are skipped rather than returned,
/// so parsing needs no memory beyond the fixed-size decompression buffer.
impl Source for Stream<'_> {
    type Bytes = Skipped;
    type Error = StreamError;

    #[inline]
    fn byte(&mut self) -> Result<u8, StreamError> {
        if self.at == self.filled {
            return Err(Malformed::Truncated.into());
        }
        let byte = self.buffer[self.at];
        self.at += 1;
        Ok(byte)
    }

    #[inline]
    fn take(&mut self, n: u64) -> Result<Skipped, StreamError> {
        let skipped = Skipped::new(self.buffered(), n);
        if self.skip_buffered(n) == 0 { Ok(skipped) } else { Err(Malformed::Truncated.into()) }
    }

    #[inline]
    fn position(&self) -> u64 {
        (self.produced - self.filled + self.at) as u64
    }

    #[inline]
    fn since(&self, _position: u64) -> Skipped {
        Skipped::default()
    }
}

enum Decoder<'a> {
    Plain(&'a [u8]),
    Gzip(MultiGzDecoder<SteppedInput<'a>>),
    Snappy(SnappyReader<'a>),
    Lz4(Lz4Reader<'a>),
    Zstd(zstd::stream::read::Decoder<'a, SteppedInput<'a>>),
}

/// Compressed input that returns `WouldBlock` once after every [`INPUT_STEP`] bytes.
struct SteppedInput<'a> {
    rest: &'a [u8],
    left_in_step: usize,
}

impl<'a> SteppedInput<'a> {
    fn new(input: &'a [u8]) -> Self {
        Self { rest: input, left_in_step: INPUT_STEP }
    }
}

impl BufRead for SteppedInput<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.left_in_step == 0 {
            self.left_in_step = INPUT_STEP;
            return Err(ErrorKind::WouldBlock.into());
        }
        Ok(&self.rest[..self.rest.len().min(self.left_in_step)])
    }

    fn consume(&mut self, bytes: usize) {
        self.rest = &self.rest[bytes..];
        self.left_in_step -= bytes;
    }
}

impl Read for SteppedInput<'_> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let read = self.fill_buf()?.read(buf)?;
        self.consume(read);
        Ok(read)
    }
}

/// Returns the context for data with these `sizes`, which is the `retained` one if possible.
fn zstd_context<'a>(retained: &'a mut Option<DCtx<'static>>, sizes: ZstdSizes) -> &'a mut DCtx<'static> {
    // zstd would fill all of an earlier batch's larger window, which `decompression_bytes` does not count.
    retained.take_if(|context| sizes.output.min(context.sizeof()) > sizes.window + ZSTD_OVERHEAD_BYTES);
    retained.get_or_insert_with(DCtx::create)
}

/// Decompresses zstd data that is no larger than one block straight into `out`, and returns its size. Returns `None`
/// for all other data, including invalid data, which the streaming decoder must then judge.
///
/// Unlike the streaming decoder that consumers use, this call does not check each block and back-reference against the
/// frame's window. Data that fits into one block before and after decompression cannot break those limits.
fn decode_single_zstd_block(
    context: &mut DCtx<'_>,
    input: &[u8],
    sizes: ZstdSizes,
    out: &mut Vec<u8>,
) -> Option<usize> {
    let max_bytes = sizes.single_block_bytes().filter(|max_bytes| input.len() <= *max_bytes)?;
    grow_to(out, max_bytes);
    context.decompress(&mut out[..max_bytes], input).ok()
}

/// Gives `buffer` a length of at least `len`, without spare capacity.
fn grow_to(buffer: &mut Vec<u8>, len: usize) {
    if buffer.len() < len {
        buffer.reserve_exact(len - buffer.len());
        buffer.resize(len, 0);
    }
}

pub(super) fn invalid() -> io::Error {
    ErrorKind::InvalidData.into()
}

/// Decompresses Snappy data. The input is either a single raw block or in snappy-java ("xerial") framing, where each
/// block has a big-endian length prefix.
struct SnappyReader<'a> {
    input: &'a [u8],
    framed: bool,
    cap: usize,
}

impl<'a> SnappyReader<'a> {
    fn new(input: &'a [u8], cap: usize) -> Self {
        let framed = input.len() >= XERIAL_HEADER && input.starts_with(&XERIAL_MAGIC);
        Self { input: if framed { &input[XERIAL_HEADER..] } else { input }, framed, cap }
    }

    /// Returns the decompressed size of the largest block before the first invalid one.
    fn largest_block(mut self) -> usize {
        let mut largest = 0;
        while !self.input.is_empty()
            && let Ok(block) = self.next_compressed()
        {
            largest = largest.max(block.map_or(0, |(_, length)| length));
        }
        largest
    }

    /// Consumes the next block, and returns it with its decompressed size. Returns `None` for a stream header.
    fn next_compressed(&mut self) -> io::Result<Option<(&'a [u8], usize)>> {
        let chunk = if self.framed {
            // snappy-java accepts concatenated streams. The magic number cannot be mistaken for a valid chunk length.
            if self.input.len() >= XERIAL_HEADER && self.input.starts_with(&XERIAL_MAGIC) {
                self.input = &self.input[XERIAL_HEADER..];
                return Ok(None);
            }
            let (length, rest) = self.input.split_first_chunk().ok_or_else(invalid)?;
            let length = u32::from_be_bytes(*length) as usize;
            let (chunk, rest) = rest.split_at_checked(length).ok_or_else(invalid)?;
            self.input = rest;
            chunk
        } else {
            std::mem::take(&mut self.input)
        };
        let length = snap::raw::decompress_len(chunk).map_err(|_| invalid())?;
        if length / SNAPPY_MAX_EXPANSION > chunk.len() {
            return Err(invalid());
        }
        if length > self.cap {
            return Err(ErrorKind::FileTooLarge.into());
        }
        Ok(Some((chunk, length)))
    }

    /// Decompresses the next block into `out` from position `start`, and returns its size. `out` grows if necessary.
    /// Returns `None` at the end of the input.
    fn next_block(&mut self, out: &mut Vec<u8>, start: usize) -> io::Result<Option<usize>> {
        if self.input.is_empty() {
            return Ok(None);
        }
        let Some((chunk, length)) = self.next_compressed()? else { return Ok(Some(0)) };
        grow_to(out, start + length);
        snap::raw::Decoder::new().decompress(chunk, &mut out[start..start + length]).map(Some).map_err(|_| invalid())
    }
}
