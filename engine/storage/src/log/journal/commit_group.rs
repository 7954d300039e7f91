//! The journal's on-disk format. A *commit group* is one journal write; it counts only if all of it is durable.
//!
//! Layout, little-endian: `header | payload | entries | previous group's entries | zero padding to the block size`. One
//! CRC-32C covers everything between the CRC field and the padding.
//!
//! Stale bytes in a recycled file are never accepted as a commit group, because the header holds the journal id, the
//! file's sequence number, a random incarnation for this use of the file, and the previous group's CRC. The previous
//! group's entries are repeated so that recovery can tell which partitions and offsets a corrupt group held.
//!
//! This module does no I/O.

use bytes::{Buf, BufMut, Bytes};
use engine_runtime::io::buffer::arena::{Arena, BlockId, Region};
use engine_runtime::io::buffer::{BLOCK, Buffer, round_up};
use engine_runtime::limits::{COMMIT_GROUP_BYTES, MIN_OVERSIZED_BYTES, is_plausible_count};
use engine_runtime::version::FORMAT;
use wire::protocol::Uuid;
use wire::record::batch::{MIN_CRC_COMBINE_BYTES, batches};
use wire::record::crc::{self, concatenated};

use crate::log::PartitionId;

/// Magic number at the start of each journal write: the bytes "CLJG" on disk.
const MAGIC: u32 = u32::from_le_bytes(*b"CLJG");
const HEADER_BYTES: usize = 80;
const CRC_FROM: usize = 12;
/// Encoded size of an entry, without its payload.
pub(in crate::log) const ENTRY_BYTES: usize = 61;
/// Magic number of a journal file header: the bytes "CLJF" on disk.
const FILE_MAGIC: u32 = u32::from_le_bytes(*b"CLJF");
const FILE_HEADER_BYTES: usize = 73;

/// Byte position of the first commit group in a journal file. A commit group is a set of entries written together. The
/// two blocks before this position each hold a copy of the file header.
pub const FILE_GROUPS_START: u64 = 2 * BLOCK as u64;

/// Identifies one use of a journal file. Files are reused without being erased, so each write carries this value to
/// distinguish it from stale data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lineage {
    /// The journal's random id, regenerated at every startup.
    pub journal: [u8; 16],
    /// The file's sequence number, which increases with each file that the journal starts.
    pub file_sequence: u64,
    /// A random number, regenerated each time the journal file is reused. It distinguishes new writes from the file's
    /// old contents.
    pub incarnation: u64,
}

/// The operation that a journal entry applies to its partition's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub enum EntryKind {
    /// Appends the record batches in the payload, which cover `base_offset..end_offset`.
    Append = 1,
    /// Advances the log start offset to `base_offset`. Has no payload.
    LogStart = 2,
    /// Appends batches that bypassed the journal and are already durable in their segment file. The payload is only
    /// their extent: their location in that file, as a `crate::log::segment::extent::Extent`.
    Extent = 3,
    /// Truncates the partition's log. The entry has no payload, and its offsets have these meanings:
    ///
    /// - `end_offset` is the new end of the log.
    /// - `base_offset` is where the segment files are cut. It may be lower, because they can be cut only at an offset
    ///   index entry.
    ///
    /// See `crate::log::maintenance::truncation`.
    Truncate = 4,
}

/// An entry of the write-ahead journal. Describes one operation on one partition, such as an append or a truncation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry {
    /// The operation to apply to the partition's log.
    pub kind: EntryKind,
    /// The partition that the entry applies to.
    pub id: PartitionId,
    /// The partition's owner epoch when this entry was written. The epoch increases each time a new journal takes
    /// ownership of the partition, as happens at startup. Recovery uses it to ignore outdated entries in earlier
    /// journals.
    pub owner_epoch: u64,
    /// The first offset that the entry covers.
    pub base_offset: i64,
    /// One past the last offset that the entry covers.
    pub end_offset: i64,
    /// When the broker received the newest batch, in seconds since the Unix epoch; 0 if unknown.
    pub received_s: u32,
    /// How many times the partition's log had been truncated when this entry was written. If this entry is itself a
    /// truncation, the count includes it.
    pub truncations: u32,
    /// Length of the payload, in bytes.
    pub length: u32,
    /// CRC-32C of the payload.
    pub crc: u32,
}

impl Entry {
    fn encode(&self, out: &mut impl BufMut) {
        out.put_u8(self.kind as u8);
        out.put_slice(&self.id.topic_id.0);
        out.put_i32_le(self.id.partition);
        out.put_u64_le(self.owner_epoch);
        out.put_i64_le(self.base_offset);
        out.put_i64_le(self.end_offset);
        out.put_u32_le(self.received_s);
        out.put_u32_le(self.truncations);
        out.put_u32_le(self.length);
        out.put_u32_le(self.crc);
    }

    fn decode(bytes: &mut &[u8]) -> Option<Entry> {
        if bytes.len() < ENTRY_BYTES {
            return None;
        }
        let kind = match bytes.get_u8() {
            1 => EntryKind::Append,
            2 => EntryKind::LogStart,
            3 => EntryKind::Extent,
            4 => EntryKind::Truncate,
            _ => return None,
        };
        let mut topic_id = [0; 16];
        bytes.copy_to_slice(&mut topic_id);
        let id = PartitionId { topic_id: Uuid(topic_id), partition: bytes.get_i32_le() };
        Some(Entry {
            kind,
            id,
            owner_epoch: bytes.get_u64_le(),
            base_offset: bytes.get_i64_le(),
            end_offset: bytes.get_i64_le(),
            received_s: bytes.get_u32_le(),
            truncations: bytes.get_u32_le(),
            length: bytes.get_u32_le(),
            crc: bytes.get_u32_le(),
        })
    }

    /// Returns true if all values are within the ranges that a broker writes. Recovery must not apply any other entry.
    /// Such an entry says nothing about the other entries of its commit group, which belong to other partitions.
    pub(crate) fn is_plausible(&self) -> bool {
        (0..=self.end_offset).contains(&self.base_offset)
            && is_plausible_count(self.end_offset)
            && is_plausible_count(self.owner_epoch)
    }
}

/// The header fields that give a journal write its place in the sequence of all writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CommitGroupPosition {
    /// Identifies the current use of the journal file that holds this write. Files are reused without being erased, so
    /// recovery needs this value to tell current writes from old data.
    pub lineage: Lineage,
    /// This write's sequence number. The writes of a journal are numbered consecutively.
    pub sequence: u64,
    /// The sequence number up to which all journal writes were durable when this write was built.
    pub synced_up_to: u64,
    /// The CRC of the preceding journal write.
    pub previous_crc: u32,
}

/// Collects journal entries that will be committed together in one disk write. Payloads are copied directly into the
/// buffer that is written to disk.
pub(crate) struct CommitGroupBuilder {
    arena: Arena,
    /// The header and the payloads; `None` until the first entry, so that an idle journal holds no memory.
    region: Option<Region>,
    expected_bytes: usize,
    entries: Vec<Entry>,
}

impl CommitGroupBuilder {
    /// Starts an empty journal write, which takes its memory from `arena`.
    pub(crate) fn new(arena: Arena) -> CommitGroupBuilder {
        CommitGroupBuilder { arena, region: None, expected_bytes: 0, entries: Vec::new() }
    }

    /// Starts the write that follows this one, and expects a similar size.
    pub(crate) fn successor(&self) -> CommitGroupBuilder {
        CommitGroupBuilder {
            expected_bytes: (2 * self.len()).min(self.arena.block_bytes() / 2),
            entries: Vec::with_capacity(self.entries.len()),
            ..CommitGroupBuilder::new(self.arena.clone())
        }
    }

    /// Returns the size of the header and the payloads, in bytes.
    fn len(&self) -> usize {
        self.region.as_ref().map_or(HEADER_BYTES, |region| region.len())
    }

    /// Returns true if no entry has been added.
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the number of entries added to this journal write.
    pub(crate) fn entries(&self) -> usize {
        self.entries.len()
    }

    /// Returns the total size of the payloads added, in bytes.
    pub(crate) fn payload_bytes(&self) -> usize {
        self.len() - HEADER_BYTES
    }

    /// Returns the bytes that this journal write would take on disk, including padding. Each write also repeats the
    /// preceding write's entry list, whose length is `previous_entries`.
    pub(crate) fn size(&self, previous_entries: usize) -> usize {
        round_up(self.len() + ENTRY_BYTES * (self.entries.len() + previous_entries))
    }

    /// Returns the bytes that this journal write would take on disk after adding an entry with `more` payload bytes.
    /// Each write also repeats the preceding write's entry list, whose length is `previous_entries`.
    pub(crate) fn size_with(&self, more: usize, previous_entries: usize) -> usize {
        round_up(self.len() + more + ENTRY_BYTES * (self.entries.len() + 1 + previous_entries))
    }

    /// Adds an entry with a copy of its payload, which `patch` may change in place before it is checksummed;
    /// `entry.length` and `entry.crc` are set here.
    pub(crate) fn push(&mut self, mut entry: Entry, payload: &[u8], patch: impl FnOnce(&mut [u8])) {
        assert!(
            entry.base_offset <= entry.end_offset,
            "{:?}: a journal entry's base offset must not exceed its end offset",
            entry.id
        );
        let copy = self.reserve(payload.len()).append(payload);
        patch(copy);
        entry.length = u32::try_from(payload.len()).expect("an entry is far smaller than 4 GiB");
        entry.crc = crc_of_batches(copy);
        self.entries.push(entry);
    }

    /// Returns the payload of `len` bytes that was just pushed, without copying it.
    pub(crate) fn share_last(&mut self, len: usize) -> Bytes {
        let end = self.len();
        self.reserve(0).share(end - len..end)
    }

    /// Returns the region with space for `more` bytes. The group moves only if it outgrows the rest of its block.
    fn reserve(&mut self, more: usize) -> &mut Region {
        if self.region.as_ref().is_none_or(|region| region.remaining() < more) {
            // Leave space for further entries and the entry lists, so that the group does not move again at once.
            let spare = BLOCK + self.len().min(self.arena.block_bytes() / 4);
            // A move would hold a huge batch twice, so allow for the longest entry list. Unused pages cost no memory.
            let spare = if more > MIN_OVERSIZED_BYTES { spare + COMMIT_GROUP_BYTES } else { spare };
            let mut region = self.arena.take((self.len() + more + spare).max(self.expected_bytes));
            region.append(self.region.as_deref().unwrap_or(&[0; HEADER_BYTES]));
            self.region = Some(region);
        }
        self.region.as_mut().expect("the region was just ensured")
    }

    /// Finishes encoding the journal write: adds its entry list, a copy of the `previous` write's entries, padding,
    /// header and CRC.
    pub(crate) fn finish(mut self, position: CommitGroupPosition, previous: &[Entry]) -> CommitGroup {
        assert!(position.synced_up_to < position.sequence, "a commit group cannot be durable before it is written");
        let (payload_len, directory_len) = (self.payload_bytes(), ENTRY_BYTES * (self.entries.len() + previous.len()));
        self.reserve(directory_len);
        let (mut region, entries) = (self.region.expect("the region was just reserved"), self.entries);
        let mut directory = region.grow(directory_len);
        entries.iter().chain(previous).for_each(|entry| entry.encode(&mut directory));
        let total = region.len();
        write_header(region.unshared_mut(0..HEADER_BYTES), position, total, payload_len, entries.len(), previous.len());
        // Combine the entries' CRCs, unless the entries are so small that another pass is faster.
        let crc = if payload_len < entries.len() * MIN_CRC_COMBINE_BYTES {
            crc::of(&region[CRC_FROM..])
        } else {
            let crc = crc::of(&region[CRC_FROM..HEADER_BYTES]);
            let crc = entries.iter().fold(crc, |crc, entry| concatenated(crc, entry.crc, entry.length as usize));
            crc::extended(crc, &region[HEADER_BYTES + payload_len..])
        };
        region.unshared_mut(8..CRC_FROM).copy_from_slice(&crc.to_le_bytes());
        let block = Some(region.block_id());
        CommitGroup { bytes: region.freeze(), block, crc, position, entries, previous: previous.to_vec() }
    }
}

/// Returns the CRC-32C of `bytes`, reusing the CRCs stored in the batch headers. Trailing bytes that are not a batch
/// are checksummed directly.
pub(in crate::log) fn crc_of_batches(bytes: &[u8]) -> u32 {
    if bytes.len() < MIN_CRC_COMBINE_BYTES {
        return crc::of(bytes);
    }
    let (mut crc, mut at) = (0, 0);
    for batch in batches(bytes).map_while(Result::ok) {
        crc = if at == 0 { batch.full_crc() } else { concatenated(crc, batch.full_crc(), batch.total_size()) };
        at += batch.total_size();
    }
    crc::extended(crc, &bytes[at..])
}

fn write_header(
    mut header: &mut [u8],
    position: CommitGroupPosition,
    total: usize,
    payload: usize,
    entries: usize,
    previous: usize,
) {
    header.put_u32_le(MAGIC);
    header.put_u16_le(FORMAT);
    header.put_u16_le(0);
    header.put_u32_le(0);
    header.put_u32_le(total as u32);
    header.put_slice(&position.lineage.journal);
    header.put_u64_le(position.lineage.file_sequence);
    header.put_u64_le(position.lineage.incarnation);
    header.put_u64_le(position.sequence);
    header.put_u64_le(position.synced_up_to);
    header.put_u32_le(position.previous_crc);
    header.put_u32_le(payload as u32);
    header.put_u32_le(entries as u32);
    header.put_u32_le(previous as u32);
}

/// One complete journal write, either just built or read back with a valid checksum.
#[derive(Debug, Clone)]
pub struct CommitGroup {
    /// The bytes of this journal write as stored on disk, padded to the block size.
    pub bytes: Bytes,
    /// The arena block that holds `bytes`; `None` if the write was read from disk.
    pub(crate) block: Option<BlockId>,
    /// The CRC of this journal write. The next write's header repeats it, which chains the writes together.
    pub crc: u32,
    /// This write's place in the sequence of journal writes.
    pub position: CommitGroupPosition,
    /// The entries in this journal write, in append order.
    pub entries: Vec<Entry>,
    /// A copy of the preceding journal write's entries. If that write is corrupt, recovery learns from this copy what
    /// it held.
    pub previous: Vec<Entry>,
}

/// The reason that bytes read from a journal file are not a valid journal write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommitGroupError {
    /// No current write starts here. The bytes are zeros, or old data from before the journal file was reused.
    Stale,
    /// The journal write has a header, but is inconsistent or fails its checksum.
    Corrupt,
}

impl CommitGroup {
    /// Reads this group back as recovery would. The simulator calls this before each write.
    ///
    /// # Panics
    /// If recovery would reject the group or one of its entries, or would read something else.
    pub(super) fn assert_readable(&self) {
        let read =
            CommitGroup::parse_any(&self.bytes).expect("recovery must accept every commit group that is written");
        assert_eq!((read.position, &read.entries, &read.previous), (self.position, &self.entries, &self.previous));
        let implausible = read.entries.iter().find(|entry| !entry.is_plausible());
        assert_eq!(implausible, None, "recovery must accept every journal entry that is written");
    }

    /// Iterates over the entries of this journal write with their payloads, without copying the payloads.
    pub(crate) fn payloads(&self) -> impl Iterator<Item = (&Entry, Bytes)> {
        let mut at = HEADER_BYTES;
        self.entries.iter().map(move |entry| {
            let from = at;
            at += entry.length as usize;
            (entry, self.bytes.slice(from..at))
        })
    }

    /// Parses the journal write at the start of `bytes`, rejecting stale data. Journal files are reused, so the write
    /// must carry `lineage`, the id of the file's current use.
    #[cfg(test)]
    pub(crate) fn parse(bytes: &Bytes, lineage: Lineage) -> Result<CommitGroup, CommitGroupError> {
        let group = CommitGroup::parse_any(bytes)?;
        if group.position.lineage == lineage { Ok(group) } else { Err(CommitGroupError::Stale) }
    }

    /// Parses the journal write at the start of `bytes`, without checking whether it is stale.
    ///
    /// Journal files are reused, and the file header is needed to tell current writes from old ones. This function
    /// works even if that header is lost.
    pub fn parse_any(bytes: &Bytes) -> Result<CommitGroup, CommitGroupError> {
        let header = Header::parse(bytes).ok_or(CommitGroupError::Stale)?;
        let total = header.total as usize;
        let directory = HEADER_BYTES + header.payload as usize;
        if total > bytes.len() || header.directory_end() != total {
            return Err(CommitGroupError::Corrupt);
        }
        let mut is_corrupt = crc::of(&bytes[CRC_FROM..total]) != header.crc;
        if planted!(NoCrcAtRecovery) {
            is_corrupt = false;
        }
        if is_corrupt {
            return Err(CommitGroupError::Corrupt);
        }
        let mut rest = &bytes[directory..total];
        let mut take = |count: u32| (0..count).map(|_| Entry::decode(&mut rest)).collect::<Option<Vec<_>>>();
        let entries = take(header.entries).ok_or(CommitGroupError::Corrupt)?;
        let previous = take(header.previous).ok_or(CommitGroupError::Corrupt)?;
        if entries.iter().map(|entry| entry.length as u64).sum::<u64>() != u64::from(header.payload) {
            return Err(CommitGroupError::Corrupt);
        }
        let bytes = bytes.slice(..round_up(total).min(bytes.len()));
        Ok(CommitGroup { bytes, block: None, crc: header.crc, position: header.position, entries, previous })
    }

    /// Returns the size of the journal write at the start of `bytes`, according to its header. Returns `None` if the
    /// header is missing or inconsistent.
    ///
    /// Journal files are reused, and `lineage` identifies one use. If it is given, a write from any other use also
    /// yields `None`.
    pub(crate) fn declared_size(bytes: &[u8], lineage: Option<Lineage>) -> Option<usize> {
        let header = Header::parse(bytes).filter(|header| lineage.is_none_or(|own| own == header.position.lineage))?;
        (header.directory_end() == header.total as usize).then_some(header.total as usize)
    }

    /// Returns the byte position of the directory within a journal write that holds `entries`. The directory is the
    /// encoded list of entries. It follows the header and all payloads.
    pub(crate) fn bytes_before_directory(entries: &[Entry]) -> usize {
        HEADER_BYTES + entries.iter().map(|entry| entry.length as usize).sum::<usize>()
    }

    /// Recovers the payloads that are still intact in the corrupt journal write at the start of `bytes`. Returns one
    /// item per entry: its payload, or `None` if that fails its CRC check.
    ///
    /// `directory` is the write's list of entries. It is known despite the corruption, because each write also stores
    /// the list of the write before it.
    pub(crate) fn salvage(bytes: &Bytes, directory: &[Entry]) -> Vec<Option<Bytes>> {
        let mut at = HEADER_BYTES;
        let payload = |entry: &Entry| {
            let from = at;
            at += entry.length as usize;
            let payload = bytes.get(from..at).map(|_| bytes.slice(from..at))?;
            (crc::of(&payload) == entry.crc).then_some(payload)
        };
        directory.iter().map(payload).collect()
    }

    /// Returns the size of the journal write at the start of `bytes` according to its header, even if the write is
    /// incomplete or inconsistent.
    ///
    /// Journal files are reused, and `lineage` identifies one use. Returns `None` if the header is missing or from any
    /// other use.
    pub(crate) fn declared_size_unchecked(bytes: &[u8], lineage: Lineage) -> Option<usize> {
        Header::parse(bytes).filter(|header| header.position.lineage == lineage).map(|header| header.total as usize)
    }
}

struct Header {
    crc: u32,
    total: u32,
    payload: u32,
    entries: u32,
    previous: u32,
    position: CommitGroupPosition,
}

impl Header {
    fn directory_end(&self) -> usize {
        let entries = self.entries as usize + self.previous as usize;
        HEADER_BYTES + self.payload as usize + ENTRY_BYTES * entries
    }

    fn parse(mut bytes: &[u8]) -> Option<Header> {
        if bytes.len() < HEADER_BYTES || bytes.get_u32_le() != MAGIC || bytes.get_u16_le() != FORMAT {
            return None;
        }
        let _flags = bytes.get_u16_le();
        let crc = bytes.get_u32_le();
        let total = bytes.get_u32_le();
        let mut journal = [0; 16];
        bytes.copy_to_slice(&mut journal);
        let lineage = Lineage { journal, file_sequence: bytes.get_u64_le(), incarnation: bytes.get_u64_le() };
        let (sequence, synced_up_to) = (bytes.get_u64_le(), bytes.get_u64_le());
        let position = CommitGroupPosition { lineage, sequence, synced_up_to, previous_crc: bytes.get_u32_le() };
        let (payload, entries, previous) = (bytes.get_u32_le(), bytes.get_u32_le(), bytes.get_u32_le());
        let fits = (HEADER_BYTES as u64 + u64::from(payload)) <= u64::from(total) && total as usize >= HEADER_BYTES;
        let is_possible = fits && is_plausible_count(sequence) && is_plausible_count(lineage.file_sequence);
        is_possible.then_some(Header { crc, total, payload, entries, previous, position })
    }
}

/// The header of a journal file. It links the file to the last write in the previous file. Because files are reused, it
/// also holds an id that distinguishes current data from the file's old contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileHeader {
    /// Identifies the current use of this journal file. Files are reused without being erased, so a write that carries
    /// a different value is stale.
    pub lineage: Lineage,
    /// Sequence number of the last valid journal write before this file. After a crash, an older file may still hold
    /// writes with higher numbers. Those were never acknowledged and do not count.
    pub last_sequence: u64,
    /// The CRC of the last journal write before this file, which is numbered `last_sequence`.
    pub last_crc: u32,
    /// The sequence number up to which all journal writes were durable when this file came into use.
    pub synced_up_to: u64,
    /// This journal file's expected length, and whether another file follows it.
    pub span: FileSpan,
}

/// A journal file's length, and whether another file follows it. With these, recovery detects that the last file was
/// shortened or is missing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FileSpan {
    /// The file's length, in bytes.
    pub bytes: u64,
    /// True if another journal file follows this one. It is set once that file's header is durable.
    ///
    /// Each file stores two copies of its header. Only the second is rewritten to set this flag, so a torn write leaves
    /// the first intact.
    pub has_next_file: bool,
}

impl FileHeader {
    /// Encodes the journal file's header twice for redundancy, in one disk block per copy.
    pub(crate) fn encode(&self) -> Bytes {
        let block = self.encode_copy();
        let mut both = Buffer::with_capacity(2 * BLOCK);
        both.extend_from_slice(&block);
        both.extend_from_slice(&block);
        both.freeze()
    }

    /// Returns the file position and bytes to write in order to record that another journal file follows this one
    /// (`has_next_file`).
    ///
    /// The header is stored twice. Only the second copy is replaced, so a torn write leaves the first intact.
    pub(super) fn encode_has_next_file(&self) -> (u64, Bytes) {
        let followed = FileHeader { span: FileSpan { has_next_file: true, ..self.span }, ..*self };
        (BLOCK as u64, Buffer::copy_of(&followed.encode_copy()).freeze())
    }

    fn encode_copy(&self) -> Vec<u8> {
        let mut block = Vec::with_capacity(BLOCK);
        block.put_u32_le(FILE_MAGIC);
        block.put_u16_le(FORMAT);
        block.put_u16_le(0);
        block.put_slice(&self.lineage.journal);
        block.put_u64_le(self.lineage.file_sequence);
        block.put_u64_le(self.lineage.incarnation);
        block.put_u64_le(self.last_sequence);
        block.put_u32_le(self.last_crc);
        block.put_u64_le(self.synced_up_to);
        block.put_u64_le(self.span.bytes);
        block.put_u8(u8::from(self.span.has_next_file));
        block.put_u32_le(crc::of(&block));
        block.resize(BLOCK, 0);
        block
    }

    /// Parses the header from either of the file's first two blocks. Returns `None` if both copies are invalid.
    pub fn parse(bytes: &[u8]) -> Option<FileHeader> {
        let mut copies = bytes.chunks(BLOCK).take(2).filter_map(FileHeader::parse_copy);
        let first = copies.next()?;
        Some(copies.next().filter(|second| second.lineage == first.lineage).unwrap_or(first))
    }

    fn parse_copy(block: &[u8]) -> Option<FileHeader> {
        let checked = block.get(..FILE_HEADER_BYTES)?;
        let (mut body, mut crc) = checked.split_at(FILE_HEADER_BYTES - 4);
        if crc::of(body) != crc.get_u32_le() || body.get_u32_le() != FILE_MAGIC || body.get_u16_le() != FORMAT {
            return None;
        }
        let _flags = body.get_u16_le();
        let mut journal = [0; 16];
        body.copy_to_slice(&mut journal);
        let lineage = Lineage { journal, file_sequence: body.get_u64_le(), incarnation: body.get_u64_le() };
        let header = FileHeader {
            lineage,
            last_sequence: body.get_u64_le(),
            last_crc: body.get_u32_le(),
            synced_up_to: body.get_u64_le(),
            span: FileSpan { bytes: body.get_u64_le(), has_next_file: body.get_u8() != 0 },
        };
        (is_plausible_count(header.last_sequence) && is_plausible_count(lineage.file_sequence)).then_some(header)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lineage() -> Lineage {
        Lineage { journal: [7; 16], file_sequence: 3, incarnation: 99 }
    }

    fn group(payload: &[u8]) -> CommitGroup {
        let id = PartitionId { topic_id: Uuid([1; 16]), partition: 4 };
        let entry = |base_offset| Entry {
            kind: EntryKind::Append,
            id,
            owner_epoch: 2,
            base_offset,
            end_offset: base_offset + 10,
            received_s: 5,
            truncations: 3,
            length: 0,
            crc: 0,
        };
        let mut builder = CommitGroupBuilder::new(Arena::new(0));
        builder.push(entry(10), payload, |_| {});
        builder.push(entry(20), b"second", |_| {});
        let position = CommitGroupPosition { lineage: lineage(), sequence: 8, synced_up_to: 7, previous_crc: 1234 };
        builder.finish(position, &[entry(0)])
    }

    #[test]
    fn commit_group_round_trips() {
        for size in [0, 1, 4000, 4096, 100_000] {
            let written = group(&vec![3; size]);
            assert_eq!(written.bytes.len() % BLOCK, 0);
            let read = CommitGroup::parse(&written.bytes, lineage()).expect("the commit group is valid");
            assert_eq!((read.position, read.crc), (written.position, written.crc));
            assert_eq!((&read.entries, &read.previous), (&written.entries, &written.previous));
            let payloads: Vec<_> = read.payloads().map(|(_, bytes)| bytes).collect();
            assert_eq!(payloads, [Bytes::from(vec![3; size]), Bytes::from_static(b"second")]);
        }
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let whole = group(b"first payload");
        let used = HEADER_BYTES + 19 + 3 * ENTRY_BYTES;
        for bit in 0..used * 8 {
            let mut bytes = whole.bytes.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            // The flags are not interpreted, and lie outside of the checksum like the magic and format numbers.
            if (6..8).contains(&(bit / 8)) {
                continue;
            }
            assert!(CommitGroup::parse(&bytes.into(), lineage()).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn another_use_of_the_file_is_stale() {
        let whole = group(b"x");
        let other = Lineage { incarnation: 100, ..lineage() };
        assert_eq!(CommitGroup::parse(&whole.bytes, other).expect_err("stale"), CommitGroupError::Stale);
        assert_eq!(
            CommitGroup::parse(&Bytes::from(vec![0; BLOCK]), other).expect_err("zeros"),
            CommitGroupError::Stale
        );
    }

    #[test]
    fn either_file_header_copy_is_sufficient() {
        let span = FileSpan { bytes: 1 << 20, has_next_file: false };
        let header = FileHeader { lineage: lineage(), last_sequence: 41, last_crc: 5, synced_up_to: 40, span };
        let mut bytes = header.encode().to_vec();
        let (position, followed) = header.encode_has_next_file();
        let later = [&bytes[..position as usize], &followed].concat();
        assert_eq!(FileHeader::parse(&later).map(|parsed| parsed.span), Some(FileSpan { has_next_file: true, ..span }));
        bytes[20] ^= 1;
        assert_eq!(FileHeader::parse(&bytes), Some(header));
        bytes[BLOCK + 20] ^= 1;
        assert_eq!(FileHeader::parse(&bytes), None);
    }
}
