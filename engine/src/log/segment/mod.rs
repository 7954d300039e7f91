//! Segment files: Kafka's own format, `<base offset in 20 digits>.log`, and beside each its `.index` of runs.
//!
//! A segment grows at its end by whole-block writes; the last block is kept in memory and written again with
//! what follows. A block is only ever rewritten with the same bytes at its front, so that a tear between two
//! sectors cannot harm what is there. The end of an unsealed segment is what the checkpoint and the journal
//! say, never what a scan of its bytes finds; a sealed one is cut to its exact length.

pub(crate) mod chunk;
pub(crate) mod extent;
pub(crate) mod offset_index;
pub(crate) mod producer_snapshot;
pub(crate) mod transaction_index;

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};

use crate::io::buffer::{BLOCK, Buffer, round_down, round_up};
use crate::io::fault::{DiskFault, Lack};
use crate::io::{DiskSpace, File, Io, OpenMode};
use crate::limits::{DISK_READ_BYTES, RUN_BYTES, SEGMENT_STEP, SMALLEST_SEGMENT, full_below, is_reachable};
use crate::log::journal;
use crate::log::producers::aborted::AbortedTransaction;
use crate::record::batch::{BatchError, BatchView, batches};
use chunk::Chunk;
use offset_index::{ENTRY_BYTES, Run};
use transaction_index::{IndexWrite, Loaded};

/// What a file grows by ahead of its writes is no more than this part of what the disk has left.
const AHEAD_PART_OF_FREE: u64 = 16;

/// No segment is larger: `segment.bytes` and a batch's length are 31 bits each.
const IMPOSSIBLE_BYTES: u64 = 1 << 33;

/// Flags of a segment in a checkpoint.
const IS_SEALED: u8 = 1;
const HAS_OPEN_RUN: u8 = 2;
const NO_PRODUCERS: u8 = 4;
const HAS_PRODUCERS: u8 = 8;
const HAS_EXCESS: u8 = 16;

/// What is known of a segment without opening it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Segment {
    /// The offset that names it.
    pub base_offset: i64,
    /// How often compaction has written it anew: its files have this in their names.
    pub generation: u32,
    /// One past its last offset.
    pub end_offset: i64,
    /// Its bytes.
    pub size: u64,
    /// The first batch's greatest timestamp; rolling by time counts from it.
    pub first_timestamp: i64,
    /// The greatest timestamp.
    pub max_timestamp: i64,
    /// When the broker received the newest of its batches, in seconds since 1970; 0 if that was never noted.
    pub received_s: u32,
    /// When the first of its tombstones and markers may go that compaction has seen, in ms since 1970; `i64::MAX` if there is
    /// none.
    pub horizon_ms: i64,
    /// Runs that its index file holds.
    pub runs: u32,
    /// The last run, which still grows; only of an unsealed segment.
    pub open_run: Option<Run>,
    /// Aborted transactions that its transaction index holds.
    pub aborted: u32,
    /// CRC-32C over their entries.
    pub aborted_crc: u32,
    /// The producers that the log knew where it begins.
    pub producers: SavedProducers,
    /// Whether it is complete and cut to its length.
    pub sealed: bool,
    /// Whether its files go on behind what it holds, because the log was cut there.
    pub has_excess: bool,
}

/// Where the producers are to be found that a log knew at an offset.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum SavedProducers {
    /// Nobody has noted them: they follow from what is before.
    #[default]
    Unsaid,
    /// There were none.
    None,
    /// In a file beside the segment, with this CRC-32C.
    InFile(u32),
}

impl Segment {
    /// The time of its newest record, in milliseconds: that of the receipt, if no record says one.
    pub(super) fn newest_ms(&self) -> i64 {
        if self.max_timestamp >= 0 { self.max_timestamp } else { i64::from(self.received_s) * 1000 }
    }

    /// An empty one.
    pub(crate) fn new(base_offset: i64) -> Segment {
        Segment {
            base_offset,
            generation: 0,
            end_offset: base_offset,
            size: 0,
            first_timestamp: -1,
            max_timestamp: -1,
            received_s: 0,
            horizon_ms: i64::MAX,
            runs: 0,
            open_run: None,
            aborted: 0,
            aborted_crc: 0,
            producers: SavedProducers::Unsaid,
            sealed: false,
            has_excess: false,
        }
    }

    /// What tells its files from those of all others in the partition's directory.
    pub(crate) fn name(&self) -> SegmentName {
        SegmentName { base_offset: self.base_offset, generation: self.generation }
    }

    /// Its file of batches in the partition's directory.
    pub(crate) fn log_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("log"))
    }

    /// Its file of runs.
    pub(crate) fn index_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("index"))
    }

    /// Its file of aborted transactions; there is none if it has no such.
    pub(crate) fn transaction_index_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("txnindex"))
    }

    /// The file of the producers that the log knew where it begins, if they were noted.
    pub(crate) fn producers_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("producers"))
    }

    fn end_of_closed_runs(&self) -> u64 {
        self.open_run.map_or(self.size, |run| run.position)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i64_le(self.base_offset);
        out.put_i64_le(self.end_offset);
        out.put_u64_le(self.size);
        out.put_i64_le(self.first_timestamp);
        out.put_i64_le(self.max_timestamp);
        out.put_u32_le(self.generation);
        out.put_u32_le(self.received_s);
        out.put_i64_le(self.horizon_ms);
        out.put_u32_le(self.runs);
        out.put_u32_le(self.aborted);
        out.put_u32_le(self.aborted_crc);
        let producers = match self.producers {
            SavedProducers::Unsaid => 0,
            SavedProducers::None => NO_PRODUCERS,
            SavedProducers::InFile(_) => HAS_PRODUCERS,
        };
        let is = |holds: bool, flag: u8| if holds { flag } else { 0 };
        let own = is(self.sealed, IS_SEALED) | is(self.open_run.is_some(), HAS_OPEN_RUN);
        out.put_u8(own | is(self.has_excess, HAS_EXCESS) | producers);
        if let Some(run) = &self.open_run {
            run.encode(out);
        }
        if let SavedProducers::InFile(crc) = self.producers {
            out.put_u32_le(crc);
        }
    }

    /// `has_life` says whether the frame tells when its batches were received, and what compaction has done to it.
    pub(super) fn decode(bytes: &mut &[u8], has_life: bool) -> Option<Segment> {
        let mut segment = Segment::new(bytes.try_get_i64_le().ok()?);
        segment.end_offset = bytes.try_get_i64_le().ok()?;
        segment.size = bytes.try_get_u64_le().ok()?;
        segment.first_timestamp = bytes.try_get_i64_le().ok()?;
        segment.max_timestamp = bytes.try_get_i64_le().ok()?;
        if has_life {
            segment.generation = bytes.try_get_u32_le().ok()?;
            segment.received_s = bytes.try_get_u32_le().ok()?;
            segment.horizon_ms = bytes.try_get_i64_le().ok()?;
        }
        segment.runs = bytes.try_get_u32_le().ok()?;
        segment.aborted = bytes.try_get_u32_le().ok()?;
        segment.aborted_crc = bytes.try_get_u32_le().ok()?;
        let flags = bytes.try_get_u8().ok()?;
        (segment.sealed, segment.has_excess) = (flags & IS_SEALED != 0, flags & HAS_EXCESS != 0);
        if flags & HAS_OPEN_RUN != 0 {
            segment.open_run = Some(Run::decode(bytes)?);
            bytes.advance(ENTRY_BYTES);
        }
        segment.producers = match flags & (NO_PRODUCERS | HAS_PRODUCERS) {
            0 => SavedProducers::Unsaid,
            NO_PRODUCERS => SavedProducers::None,
            _ => SavedProducers::InFile(bytes.try_get_u32_le().ok()?),
        };
        segment.is_possible().then_some(segment)
    }

    /// Whether a broker can have written this of a segment. Who reckons with its figures relies on it.
    fn is_possible(&self) -> bool {
        let is_within = |run: Run| run.end_position() <= self.size && run.end_offset <= self.end_offset;
        is_reachable(self.base_offset)
            && is_reachable(self.end_offset)
            && self.size <= IMPOSSIBLE_BYTES
            && self.open_run.is_none_or(is_within)
    }
}

/// What a segment's files are named after.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentName {
    /// See [`Segment::base_offset`].
    pub base_offset: i64,
    /// See [`Segment::generation`].
    pub generation: u32,
}

/// Digits of the base offset in a name.
const NAME_DIGITS: usize = 20;

impl SegmentName {
    /// The name of the file with this ending: Kafka's, with the generation behind the offset if there is one, so that
    /// Kafka's tools read it.
    fn file(self, ending: &str) -> String {
        match self.generation {
            0 => format!("{:020}.{ending}", self.base_offset),
            generation => format!("{:020}.{generation}.{ending}", self.base_offset),
        }
    }

    /// Which segment a file of this name belongs to, and its ending; `None` if it is of none.
    pub(crate) fn of(file: &str) -> Option<(SegmentName, &str)> {
        let (digits, rest) = file.split_once('.').filter(|(digits, _)| digits.len() == NAME_DIGITS)?;
        let base_offset = digits.parse().ok()?;
        let of_generation = rest.split_once('.').and_then(|(number, ending)| Some((number.parse().ok()?, ending)));
        let (generation, ending) = of_generation.unwrap_or((0, rest));
        Some((SegmentName { base_offset, generation }, ending))
    }
}

/// The unsealed segment with its open files.
pub(crate) struct ActiveSegment {
    /// What the checkpoint will say of it.
    pub segment: Segment,
    /// Its closed runs, oldest first.
    pub runs: Vec<Run>,
    /// Transactions whose abort markers it holds, in their order.
    pub aborted: Vec<AbortedTransaction>,
    io: Io,
    dir: PathBuf,
    file: File,
    index: File,
    /// Runs that are in the index file already.
    indexed: usize,
    /// Aborted transactions that are in their file already.
    aborted_written: usize,
    /// The bytes of the last, incomplete block.
    partial: Vec<u8>,
    allocated: u64,
}

impl ActiveSegment {
    /// Makes a new segment's files. The caller syncs the directory before it relies on them.
    pub(crate) async fn create(io: &Io, dir: &Path, segment: Segment) -> io::Result<ActiveSegment> {
        let (file, index) = open_files(io, dir, &segment, OpenMode::Create).await?;
        Ok(ActiveSegment {
            segment,
            runs: Vec::new(),
            aborted: Vec::new(),
            io: io.clone(),
            dir: dir.to_owned(),
            file,
            index,
            indexed: 0,
            aborted_written: 0,
            partial: Vec::new(),
            allocated: 0,
        })
    }

    /// Opens a segment that an earlier start left unsealed: the last of `segments`, which are all of the log.
    pub(crate) async fn reopen(io: &Io, dir: &Path, segments: &[Segment]) -> io::Result<ActiveSegment> {
        let mut segment = *segments.last().expect("there is one to open");
        let (file, index) = open_files(io, dir, &segment, OpenMode::ReadWrite).await?;
        let (runs, is_index_whole) = load_or_rebuild_index(io, dir, &segment).await?;
        let Loaded { entries: aborted, in_file } = transaction_index::load_or_rebuild(io, dir, segments).await?;
        // What is rebuilt is written as a whole, and the next checkpoint knows it.
        let aborted_written = if in_file { aborted.len() } else { 0 };
        (segment.aborted, segment.aborted_crc) = (aborted.len() as u32, transaction_index::checksum(0, &aborted));
        let (partial, intact) = load_last_block(&file, &segment).await?;
        let indexed = if is_index_whole { runs.len() } else { 0 };
        let mut active = ActiveSegment {
            segment,
            runs,
            aborted,
            aborted_written,
            io: io.clone(),
            dir: dir.to_owned(),
            file,
            index,
            indexed,
            partial,
            allocated: segment.size,
        };
        if !intact {
            // Damage stays in the run that has it: what follows starts another one.
            active.close_run();
        }
        Ok(active)
    }

    /// The write that puts `chunks`, whole batches, after the last one.
    pub(crate) fn prepare_append(&self, chunks: &[Bytes]) -> SegmentWrite {
        let added: usize = chunks.iter().map(Bytes::len).sum();
        let mut buffer = Buffer::with_capacity(round_up(self.partial.len() + added));
        buffer.extend_from_slice(&self.partial);
        chunks.iter().for_each(|chunk| buffer.extend_from_slice(chunk));
        let partial = buffer[round_down(buffer.len())..].to_vec();
        buffer.pad_to_block();
        let position = self.segment.size - self.partial.len() as u64;
        let growth = self.growth(position + buffer.len() as u64);
        SegmentWrite { file: self.file.clone(), growth, position, bytes: buffer.freeze(), partial }
    }

    /// The write that puts the last block, if the segment does not end with a whole one, where it is once more.
    pub(crate) fn prepare_last_block(&self) -> Option<SegmentWrite> {
        (!self.partial.is_empty()).then(|| self.prepare_append(&[]))
    }

    fn growth(&self, end: u64) -> Option<Growth> {
        // Steps grow with the segment, so that a large one is not a heap of small extents, and thousands of partitions with
        // a few records fill no disk.
        let step = match end {
            ..SEGMENT_STEP => end.next_power_of_two().max(SMALLEST_SEGMENT),
            _ => SEGMENT_STEP.max((self.segment.size / 4).next_multiple_of(SEGMENT_STEP)).min(64 * SEGMENT_STEP),
        };
        (end > self.allocated).then(|| Growth {
            io: self.io.clone(),
            dir: self.dir.clone(),
            from: self.allocated,
            needed: end,
            wanted: end.next_multiple_of(step),
            allocated: Cell::new(self.allocated),
        })
    }

    /// The write is complete: the batches are part of the segment.
    pub(crate) fn appended(&mut self, chunks: &[Chunk], write: SegmentWrite) {
        self.partial = write.partial;
        if let Some(growth) = write.growth {
            self.allocated = growth.allocated.get();
        }
        for chunk in chunks {
            self.segment.received_s = self.segment.received_s.max(chunk.received_s);
            for batch in batches(&chunk.bytes) {
                self.count(&batch.expect("a journal entry holds whole batches"), chunk.received_s);
            }
        }
    }

    fn count(&mut self, batch: &BatchView<'_>, received_s: u32) {
        let segment = &mut self.segment;
        if segment.size == 0 {
            segment.first_timestamp = time_of(batch, received_s);
        }
        let (end_offset, max_timestamp) = (batch.last_offset() + 1, batch.max_timestamp());
        // Where compaction has left a gap the run has it: an offset without a run is damage.
        let base_offset = if segment.generation > 0 { segment.end_offset } else { batch.base_offset() };
        let contiguous = segment.open_run.is_some_and(|run| run.end_offset == base_offset);
        if !contiguous || segment.open_run.is_some_and(|run| run.length as usize + batch.total_size() > RUN_BYTES) {
            self.close_run();
        }
        let segment = &mut self.segment;
        let run = segment.open_run.unwrap_or(Run {
            base_offset,
            end_offset: base_offset,
            position: segment.size,
            length: 0,
            crc: 0,
            max_timestamp,
        });
        segment.open_run = Some(run.extended(batch));
        segment.size += batch.total_size() as u64;
        segment.end_offset = end_offset;
        segment.max_timestamp = segment.max_timestamp.max(max_timestamp);
    }

    /// These are written anew from `position` on. Its last block, which each append writes again, may have been read with the damage.
    pub(super) fn on_rewritten(&mut self, position: u64, bytes: &[u8]) {
        let start = self.segment.size - self.partial.len() as u64;
        let own = self.partial.iter_mut().skip(position.saturating_sub(start) as usize);
        own.zip(bytes.iter().skip(start.saturating_sub(position) as usize)).for_each(|(own, byte)| *own = *byte);
    }

    /// Its closed runs are these, since a hole between them was filled. The index is written anew with the next sync.
    pub(super) fn on_hole_filled(&mut self, runs: Vec<Run>) {
        (self.segment.runs, self.runs, self.indexed) = (runs.len() as u32, runs, 0);
    }

    /// It stands for all offsets up to this one, whatever is left of them.
    pub(super) fn cover_to(&mut self, end_offset: i64) {
        let last = self.segment.open_run.as_mut().expect("a segment that was written has a run");
        assert!(last.end_offset <= end_offset && self.segment.end_offset <= end_offset, "it covers what it holds");
        (last.end_offset, self.segment.end_offset) = (end_offset, end_offset);
    }

    fn close_run(&mut self) {
        self.runs.extend(self.segment.open_run.take());
        self.segment.runs = self.runs.len() as u32;
    }

    /// Markers that were appended to it ended these transactions.
    pub(crate) fn add_aborted(&mut self, aborted: &[AbortedTransaction]) {
        self.aborted.extend_from_slice(aborted);
        self.segment.aborted = self.aborted.len() as u32;
        self.segment.aborted_crc = transaction_index::checksum(self.segment.aborted_crc, aborted);
    }

    /// What its runs and aborted transactions take in memory.
    pub(super) fn index_bytes(&self) -> usize {
        self.runs.capacity() * size_of::<Run>() + self.aborted.capacity() * size_of::<AbortedTransaction>()
    }

    /// Whether it has aborted transactions that are in no file yet.
    pub(crate) fn has_unwritten(&self) -> bool {
        self.aborted_written < self.aborted.len()
    }

    /// What makes the batches, their closed runs and their aborted transactions durable as they are now.
    pub(crate) fn prepare_sync(&self) -> SegmentSync {
        SegmentSync {
            file: self.file.clone(),
            index: self.index.clone(),
            entries: self.index_write(),
            runs: self.runs.len(),
            transactions: self.transactions_write(false),
            aborted: self.aborted.len(),
            cut: None,
        }
    }

    fn transactions_write(&self, complete: bool) -> Option<IndexWrite> {
        if self.aborted_written == self.aborted.len() && (!complete || self.aborted.is_empty()) {
            return None;
        }
        let path = self.segment.transaction_index_path(&self.dir);
        Some(IndexWrite::new(&self.io, path, &self.aborted, self.aborted_written, complete))
    }

    fn index_write(&self) -> Option<(u64, Bytes)> {
        if self.indexed == self.runs.len() {
            return None;
        }
        let position = round_down(self.indexed * ENTRY_BYTES);
        let first = position / ENTRY_BYTES;
        let mut entries = Vec::with_capacity((self.runs.len() - first) * ENTRY_BYTES);
        self.runs[first..].iter().for_each(|run| run.encode(&mut entries));
        let mut buffer = Buffer::copy_of(&entries[position - first * ENTRY_BYTES..]);
        buffer.pad_to_block();
        Some((position as u64, buffer.freeze()))
    }

    /// Whether the next sync makes a file, whose name is to be durable too.
    pub(crate) fn makes_transaction_index(&self) -> bool {
        self.aborted_written == 0 && !self.aborted.is_empty()
    }

    /// The sync is complete.
    pub(crate) fn synced(&mut self, sync: &SegmentSync) {
        self.indexed = sync.runs;
        self.aborted_written = sync.aborted;
    }

    /// What seals the segment: no batch follows any more, both files are cut to their exact length. It
    /// counts as sealed when the checkpoint says so.
    pub(crate) fn prepare_seal(&mut self) -> SegmentSync {
        self.close_run();
        let cut = Some((self.segment.size, (self.runs.len() * ENTRY_BYTES) as u64));
        SegmentSync { cut, transactions: self.transactions_write(true), ..self.prepare_sync() }
    }

    /// What gives back the room that the file has for more batches: then it ends where they do, and Kafka's tools read it.
    pub(super) fn prepare_trim(&mut self) -> Option<(File, u64)> {
        let has_room = std::mem::replace(&mut self.allocated, self.segment.size) > self.segment.size;
        has_room.then(|| (self.file.clone(), self.segment.size))
    }

    /// The file of batches, for reading.
    pub(crate) fn file(&self) -> &File {
        &self.file
    }
}

/// The time by which a batch makes a segment old, in milliseconds: that of its receipt, if its records say none.
pub(super) fn time_of(batch: &BatchView<'_>, received_s: u32) -> i64 {
    if batch.max_timestamp() >= 0 { batch.max_timestamp() } else { i64::from(received_s) * 1000 }
}

/// By what a segment's file grows before a write.
struct Growth {
    io: Io,
    dir: PathBuf,
    from: u64,
    /// Where the write ends.
    needed: u64,
    /// Beyond that, for writes to come.
    wanted: u64,
    /// How far it was.
    allocated: Cell<u64>,
}

impl Growth {
    /// Takes what the write needs. What writes to come need it takes only from a disk that has much more.
    async fn take(&self, file: &File) -> io::Result<()> {
        let ahead = self.wanted - self.needed;
        let has_plenty = |space: DiskSpace| {
            let free = space.bytes_available.saturating_sub(full_below(space.bytes));
            ahead <= free / AHEAD_PART_OF_FREE
        };
        let has_plenty = self.io.disk_space(&self.dir).await.is_ok_and(has_plenty);
        let end = if has_plenty { self.wanted } else { self.needed };
        let end = match file.allocate(self.from, end - self.from).await {
            // Others may have taken it meanwhile.
            Err(error) if end > self.needed && DiskFault::lack(&error) == Some(Lack::Space) => {
                file.allocate(self.from, self.needed - self.from).await?;
                self.needed
            }
            taken => taken.map(|()| end)?,
        };
        self.allocated.set(end);
        Ok(())
    }
}

/// A write to a segment, to be run while the segment may be read.
pub(crate) struct SegmentWrite {
    file: File,
    growth: Option<Growth>,
    position: u64,
    bytes: Bytes,
    partial: Vec<u8>,
}

impl SegmentWrite {
    /// Writes. Nothing is durable by it.
    pub(crate) async fn run(&self) -> io::Result<()> {
        self.make_room().await?;
        self.file.write_at(self.position, self.bytes.clone()).await
    }

    /// Writes, and flushes what was written. Where it fails, a write alone tells whether the blocks take none, which is the
    /// file's fault, or the flush has failed; its success is not believed.
    pub(crate) async fn run_durable(&self) -> io::Result<()> {
        self.make_room().await?;
        let Err(error) = self.file.write_durable_at(self.position, self.bytes.clone()).await else { return Ok(()) };
        if DiskFault::of(&error) != DiskFault::Flush {
            return Err(error);
        }
        match self.file.write_at(self.position, self.bytes.clone()).await {
            Err(of_write) if DiskFault::is_of_file(&of_write) => Err(of_write),
            _ => Err(error),
        }
    }

    async fn make_room(&self) -> io::Result<()> {
        match &self.growth {
            Some(growth) => growth.take(&self.file).await,
            None => Ok(()),
        }
    }
}

/// What has become of a segment's indexes by a flush. They can be made again from the batches.
pub(crate) enum Indexes {
    /// They say what the segment holds.
    Written,
    /// There was no room for them: they wait for the next flush.
    Later,
    /// They cannot be written.
    Lost(io::Error),
}

/// A flush of a segment, to be run while the segment may be read.
pub(crate) struct SegmentSync {
    file: File,
    index: File,
    entries: Option<(u64, Bytes)>,
    runs: usize,
    transactions: Option<IndexWrite>,
    aborted: usize,
    cut: Option<(u64, u64)>,
}

impl SegmentSync {
    /// Flushes. An error of a flush voids what was not durable before; it is not tried again.
    ///
    /// # Errors
    /// Also if there is no room for the indexes of a segment that is being sealed.
    pub(crate) async fn run(&self) -> io::Result<Indexes> {
        let indexes = match self.write_indexes().await {
            Err(error) if DiskFault::is_of_file(&error) => Indexes::Lost(error),
            Err(error) if self.cut.is_none() && DiskFault::lack(&error) == Some(Lack::Space) => Indexes::Later,
            result => result.map(|()| Indexes::Written)?,
        };
        self.file.sync().await?;
        if matches!(indexes, Indexes::Written) && (self.entries.is_some() || self.cut.is_some()) {
            self.index.sync().await?;
        }
        Ok(indexes)
    }

    async fn write_indexes(&self) -> io::Result<()> {
        if let Some((position, entries)) = &self.entries {
            self.index.write_at(*position, entries.clone()).await?;
        }
        if let Some((log_bytes, index_bytes)) = self.cut {
            self.file.truncate(log_bytes).await?;
            self.index.truncate(index_bytes).await?;
        }
        match &self.transactions {
            Some(transactions) => transactions.run().await,
            None => Ok(()),
        }
    }
}

/// Cuts the files of a sealed segment to what it holds.
pub(super) async fn cut_files(io: &Io, dir: &Path, segment: &Segment) -> io::Result<()> {
    let (file, index) = open_files(io, dir, segment, OpenMode::ReadWrite).await?;
    file.truncate(segment.size).await?;
    index.truncate(u64::from(segment.runs) * ENTRY_BYTES as u64).await?;
    file.sync().await?;
    index.sync().await
}

async fn open_files(io: &Io, dir: &Path, segment: &Segment, mode: OpenMode) -> io::Result<(File, File)> {
    let file = open_alone(io, &segment.log_path(dir), mode).await?;
    Ok((file, open_alone(io, &segment.index_path(dir), OpenMode::Create).await?))
}

/// Opens a file to be written, when nobody else writes it any more: a write of a process that was killed may still be in
/// the kernel's hands, and would put the zeros after its end over what is written now.
pub(super) async fn open_alone(io: &Io, path: &Path, mode: OpenMode) -> io::Result<File> {
    let file = io.open(path, mode).await?;
    journal::lock(io, &file).await?;
    Ok(file)
}

/// The bytes of the last, incomplete block, and whether the open run matches its checksum.
async fn load_last_block(file: &File, segment: &Segment) -> io::Result<(Vec<u8>, bool)> {
    let block_start = segment.size - segment.size % BLOCK as u64;
    let from = segment.open_run.map_or(block_start, |run| run.position.min(block_start));
    let aligned = from - from % BLOCK as u64;
    let bytes = file.read_at(aligned, round_up((segment.size - aligned) as usize)).await?;
    if (bytes.len() as u64) < segment.size - aligned {
        return Err(lacking(segment));
    }
    let used = &bytes[..(segment.size - aligned) as usize];
    let intact =
        segment.open_run.is_none_or(|run| crc32c::crc32c(&used[(run.position - aligned) as usize..]) == run.crc);
    Ok((used[(block_start - aligned) as usize..].to_vec(), intact))
}

fn lacking(segment: &Segment) -> io::Error {
    io::Error::new(
        io::ErrorKind::InvalidData,
        format!(
            "segment {:020} is shorter than the {} bytes that the checkpoint names",
            segment.base_offset, segment.size
        ),
    )
}

/// Whether the segment's index file holds all of its closed runs.
///
/// # Errors
/// If there is a lack of something.
pub(crate) async fn is_index_whole(io: &Io, dir: &Path, segment: &Segment) -> io::Result<bool> {
    Ok(is_whole(segment, &read_index(io, dir, segment).await?))
}

/// An index that was written with a hole is not: its batches may have been repaired since.
fn is_whole(segment: &Segment, entries: &[Option<Run>]) -> bool {
    let follow =
        |position, entry: &Option<Run>| entry.filter(|run| run.position == position).map(|run| run.end_position());
    entries.iter().try_fold(0, follow) == Some(segment.end_of_closed_runs())
}

/// The closed runs of a segment, from its index file; where that is damaged, gone or cannot be read, rebuilt from batches
/// that pass their own CRC and follow each other.
pub(crate) async fn load_index(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Vec<Run>> {
    load_or_rebuild_index(io, dir, segment).await.map(|(runs, _)| runs)
}

/// As [`load_index`], and whether the file has them all.
async fn load_or_rebuild_index(io: &Io, dir: &Path, segment: &Segment) -> io::Result<(Vec<Run>, bool)> {
    let runs = read_index(io, dir, segment).await?;
    if is_whole(segment, &runs) {
        return Ok((runs.into_iter().flatten().collect(), true));
    }
    tracing::warn!(segment = segment.base_offset, dir = %dir.display(), "the offset index is damaged; rebuilding it from the batches");
    let mut runs = rebuild_index(io, dir, segment, &runs).await?;
    let end = segment.end_of_closed_runs();
    if let Some(last) = runs.last_mut().filter(|last| segment.generation > 0 && last.end_position() == end) {
        last.end_offset = segment.end_offset;
    }
    Ok((runs, false))
}

/// The entries of a segment's index file; none for those that are damaged.
pub(super) async fn read_index(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Vec<Option<Run>>> {
    if segment.runs == 0 {
        return Ok(Vec::new());
    }
    let wanted = segment.runs as usize * ENTRY_BYTES;
    let read = match io.open(&segment.index_path(dir), OpenMode::Read).await {
        Ok(file) => file.read_around_faults(io, 0, round_up(wanted)).await?.0.to_vec(),
        Err(error) if DiskFault::is_of_file(&error) => Vec::new(),
        Err(error) => return Err(error),
    };
    // One stands for all that lie beyond the file's end.
    let entries = (segment.runs as usize).min(read.len() / ENTRY_BYTES + 1);
    let mut runs = Vec::with_capacity(entries);
    let (mut position, mut offset) = (0, segment.base_offset);
    for index in 0..entries {
        let entry = read.get(index * ENTRY_BYTES..).and_then(Run::decode);
        // The entries of a misplaced page may pass their checksums.
        let entry = entry.filter(|run| run.position >= position && run.end_position() <= segment.size);
        let entry = entry.filter(|run| run.base_offset >= offset && run.end_offset <= segment.end_offset);
        (position, offset) = entry.map_or((position, offset), |run| (run.end_position(), run.end_offset));
        runs.push(entry);
    }
    Ok(runs)
}

/// Fills the holes of an index by walking the batches between the entries that are whole.
pub(super) async fn rebuild_index(
    io: &Io,
    dir: &Path,
    segment: &Segment,
    known: &[Option<Run>],
) -> io::Result<Vec<Run>> {
    let file = io.open(&segment.log_path(dir), OpenMode::Read).await?;
    let end = segment.end_of_closed_runs();
    let mut runs: Vec<Run> = Vec::new();
    let (mut position, mut offset) = (0, segment.base_offset);
    let mut known = known.iter().flatten().copied().peekable();
    while position < end {
        while known.peek().is_some_and(|run| run.position < position) {
            known.next();
        }
        if let Some(run) = known.next_if(|run| run.position == position) {
            (position, offset) = (run.end_position(), run.end_offset);
            runs.push(run);
            continue;
        }
        let hole_end = known.peek().map_or(end, |run| run.position);
        walk_hole(io, &file, position..hole_end, offset, segment.generation > 0, &mut runs).await?;
        (position, offset) = (hole_end, known.peek().map_or(segment.end_offset, |run| run.base_offset));
    }
    Ok(runs)
}

/// Adds runs of the batches in this range of the file that are whole and follow each other from `offset` on. Reads a part of
/// it at a time, or a batch that is longer. If the segment `has_gaps` of compaction, runs have them.
async fn walk_hole(
    io: &Io,
    file: &File,
    hole: Range<u64>,
    mut offset: i64,
    has_gaps: bool,
    runs: &mut Vec<Run>,
) -> io::Result<()> {
    let (mut position, mut part, known) = (hole.start, DISK_READ_BYTES as u64, runs.len());
    while position < hole.end {
        let aligned = position - position % BLOCK as u64;
        let end = hole.end.min(position + part);
        let (bytes, _) = file.read_around_faults(io, aligned, round_up((end - aligned) as usize)).await?;
        let bytes =
            &bytes[((position - aligned) as usize).min(bytes.len())..((end - aligned) as usize).min(bytes.len())];
        let (mut taken, mut wanted) = (0, 0);
        for batch in batches(bytes) {
            let batch = match batch {
                Ok(batch) if batch.crc_ok() && batch.base_offset() >= offset => batch,
                Err(BatchError::Truncated { need, .. }) => {
                    wanted = need as u64;
                    break;
                }
                _ => return Ok(()),
            };
            let base_offset = if has_gaps { offset } else { batch.base_offset() };
            offset = batch.last_offset() + 1;
            add_to_runs(runs, known, position + taken, base_offset, &batch);
            taken += batch.total_size() as u64;
        }
        // What the file or the hole does not hold as a whole ends the walk.
        let is_whole = (bytes.len() as u64) == end - position;
        if !is_whole || (taken == 0 && (wanted <= part || wanted > hole.end - position)) {
            return Ok(());
        }
        position += taken;
        part = wanted.max(DISK_READ_BYTES as u64);
    }
    Ok(())
}

/// Puts the batch at this position into the last of `runs`, if that is not one of the first `known`, or into one more.
fn add_to_runs(runs: &mut Vec<Run>, known: usize, position: u64, base_offset: i64, batch: &BatchView<'_>) {
    let last = runs[known..].last_mut();
    let grows = |run: &&mut Run| run.length as usize + batch.total_size() <= RUN_BYTES && run.end_offset == base_offset;
    match last.filter(grows) {
        Some(run) => *run = run.extended(batch),
        None => {
            let empty = Run { base_offset, end_offset: base_offset, position, length: 0, crc: 0, max_timestamp: -1 };
            runs.push(empty.extended(batch));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::io::sim::{CrashKind, FaultClass, Faults, World};
    use crate::record::BatchBuilder;

    const DIR: &str = "/t-0";

    #[test]
    fn a_files_name_says_which_segment_it_belongs_to() {
        let name = |base_offset, generation| SegmentName { base_offset, generation };
        for (name, file) in [(name(42, 0), "00000000000000000042.log"), (name(42, 7), "00000000000000000042.7.log")] {
            assert_eq!((name.file("log").as_str(), SegmentName::of(file)), (file, Some((name, "log"))));
        }
        assert_eq!(SegmentName::of("00000000000000000042.log.deleted"), Some((name(42, 0), "log.deleted")));
        for other in ["partition.metadata", "42.log", "0000000000000000004x.log", ""] {
            assert_eq!(SegmentName::of(other), None);
        }
    }

    fn chunk(number: usize) -> Chunk {
        let mut batch = BatchBuilder::new();
        batch.append(1, None, Some(&[number as u8; 700]), &[]);
        let mut bytes = batch.finish();
        let base_offset = number as i64;
        crate::record::batch::set_base_offset(&mut bytes, base_offset);
        Chunk { base_offset, end_offset: base_offset + 1, bytes: bytes.into(), file_sequence: 1, received_s: 1 }
    }

    /// Makes the segment and appends so many batches one by one.
    async fn write(io: Io, batches: usize) {
        let _ = io.create_dir(Path::new(DIR)).await;
        let mut active = ActiveSegment::create(&io, Path::new(DIR), Segment::new(0)).await.expect("a disk that works");
        for number in 0..batches {
            let write = active.prepare_append(&[chunk(number).bytes]);
            write.run().await.expect("a disk that works");
            active.appended(&[chunk(number)], write);
        }
    }

    #[test]
    fn what_a_killed_process_still_writes_is_waited_for() {
        let mut in_flight = 0;
        for seed in 0..60 {
            let world = World::new(seed, Faults { stall: 0.3, ..Faults::none() });
            let node = world.add_node();
            world.start(node, 1, |io| write(io, 8));
            world.run_for(Duration::from_millis(2));
            world.crash(node, CrashKind::Kill);
            in_flight += world.coverage().count(FaultClass::KillInFlight);
            world.set_faults(Faults::none());
            world.block_on(node, |io| write(io, 16));
            world.run_for(Duration::from_secs(20));
            let path = Segment::new(0).log_path(Path::new(DIR));
            let content = world.file_content(node, &path).expect("the segment");
            let whole: usize = (0..16).map(|number| chunk(number).bytes.len()).sum();
            let found = batches(&content[..whole]).filter(|batch| batch.as_ref().is_ok_and(BatchView::crc_ok)).count();
            assert_eq!(found, 16, "seed {seed}");
        }
        assert!(in_flight >= 5, "writes were under way at the kill: {in_flight}");
    }
}
