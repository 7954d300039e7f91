//! A segment's index of aborted transactions, in Kafka's `.txnindex` format.
//!
//! A transaction is listed in the segment that holds its abort marker, in marker order. An entry is 34 bytes,
//! big-endian: version (i16, always 0), then producer id, first offset, marker offset and the last stable offset after
//! the marker (i64 each).
//!
//! Kafka's format has no checksum, so a flipped bit could turn an aborted record into a committed one. The checkpoint
//! therefore stores a checksum of each segment's entries. A missing or mismatching file is rebuilt from the batches
//! (`rebuild`). Entries for markers that are not in a segment file yet are rebuilt from the journal. This module does
//! not track producer state.

pub(crate) mod appender;
pub(crate) mod pages;
pub(crate) mod rebuild;

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use engine_runtime::io::buffer::{Buffer, round_down};
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{Io, OpenMode};

use super::{Segment, open_exclusive};
use crate::log::producers::aborted::AbortedTransaction;

/// Size of a transaction index entry on disk, in bytes.
pub const ENTRY_BYTES: usize = 34;

const VERSION: i16 = 0;

impl AbortedTransaction {
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_i16(VERSION);
        out.put_i64(self.producer_id);
        out.put_i64(self.first_offset);
        out.put_i64(self.last_offset);
        out.put_i64(self.last_stable_offset);
    }

    /// Decodes the entry at the start of `bytes` and advances past it. Returns `None` if it is malformed.
    pub fn decode(bytes: &mut &[u8]) -> Option<AbortedTransaction> {
        if bytes.try_get_i16().ok()? != VERSION {
            return None;
        }
        Some(AbortedTransaction {
            producer_id: bytes.try_get_i64().ok()?,
            first_offset: bytes.try_get_i64().ok()?,
            last_offset: bytes.try_get_i64().ok()?,
            last_stable_offset: bytes.try_get_i64().ok()?,
        })
    }
}

/// Returns the CRC-32C of a transaction index after `entries` are appended to it. `before` is its CRC-32C without them.
pub(crate) fn checksum(before: u32, entries: &[AbortedTransaction]) -> u32 {
    let mut bytes = Vec::with_capacity(entries.len() * ENTRY_BYTES);
    entries.iter().for_each(|entry| entry.encode(&mut bytes));
    crc32c::crc32c_append(before, &bytes)
}

/// A prepared write to a transaction index. The file is open only while the write runs.
pub(crate) struct IndexWrite {
    io: Io,
    path: PathBuf,
    position: u64,
    bytes: Bytes,
    /// The length to truncate the index file to after its final write, or `None` if more writes may follow. Writes are
    /// padded to whole disk blocks, and truncating removes that padding.
    truncate_to: Option<u64>,
}

impl IndexWrite {
    /// Prepares a write that appends `entries[written..]` to the transaction index file. The first `written` entries
    /// are already in it.
    ///
    /// Writes are padded to whole disk blocks. Set `complete` for the file's final write, which then truncates the
    /// padding away.
    pub(crate) fn new(
        io: &Io,
        path: PathBuf,
        entries: &[AbortedTransaction],
        written: usize,
        complete: bool,
    ) -> IndexWrite {
        let (position, bytes) = write(entries, written);
        let truncate_to = complete.then(|| (entries.len() * ENTRY_BYTES) as u64);
        IndexWrite { io: io.clone(), path, position, bytes, truncate_to }
    }

    /// Writes the entries to the transaction index file and flushes it. This may create the file, so the caller must
    /// sync the directory.
    ///
    /// # Errors
    /// If the file cannot be opened, written or flushed.
    pub(crate) async fn run(&self) -> io::Result<()> {
        let file = open_exclusive(&self.io, &self.path, OpenMode::Create).await?;
        if !self.bytes.is_empty() {
            file.write_at(self.position, self.bytes.clone()).await?;
        }
        if let Some(length) = self.truncate_to {
            file.truncate(length).await?;
        }
        file.sync().await
    }
}

/// Encodes a write that appends `entries[written..]` to a transaction index file, which already holds the first
/// `written` entries. Returns the file position and the bytes to write. Both are aligned to disk blocks, so the bytes
/// may repeat existing entries.
fn write(entries: &[AbortedTransaction], written: usize) -> (u64, Bytes) {
    let position = round_down(written * ENTRY_BYTES);
    let first = position / ENTRY_BYTES;
    let mut bytes = Vec::with_capacity((entries.len() - first) * ENTRY_BYTES);
    entries[first..].iter().for_each(|entry| entry.encode(&mut bytes));
    let mut buffer = Buffer::copy_of(&bytes[position - first * ENTRY_BYTES..]);
    buffer.pad_to_block();
    (position as u64, buffer.freeze())
}

/// A segment's transaction index, loaded or rebuilt.
#[derive(Debug)]
pub(crate) struct LoadedTransactions {
    /// The aborted transactions, in marker order.
    pub entries: Vec<AbortedTransaction>,
    /// True if the segment's transaction index file holds the loaded entries. False if the file is missing or corrupt
    /// and they were rebuilt only in memory.
    pub in_file: bool,
}

/// Loads the transaction index of the last of `segments`, or rebuilds it if the file is missing or corrupt. A rebuild
/// may scan earlier segments, so `segments` must start at the log's first segment.
///
/// A rebuilt index is saved if the segment is no longer active and the entries match the count and checksum in the
/// checkpoint.
///
/// # Errors
/// If neither the index file nor the segments can be read.
pub(crate) async fn load_or_rebuild(io: &Io, dir: &Path, segments: &[Segment]) -> io::Result<LoadedTransactions> {
    let Some(segment) = segments.last() else { return Ok(LoadedTransactions { entries: Vec::new(), in_file: true }) };
    match load(io, dir, segment).await {
        Ok(entries) => return Ok(LoadedTransactions { entries, in_file: true }),
        Err(error) if is_loss(&error) => {}
        Err(error) => return Err(error),
    }
    let entries = rebuild::rebuild(io, dir, segments).await?;
    let mut in_file = false;
    if segment.sealed && rebuild::matches_checkpoint(segment, &entries) {
        match rebuild::store(io, dir, segment, &entries).await {
            Ok(()) => in_file = true,
            Err(error) => tracing::warn!(
                segment = segment.base_offset,
                dir = %dir.display(),
                "cannot write the rebuilt transaction index ({error}); the index will be rebuilt again when needed"
            ),
        }
    }
    Ok(LoadedTransactions { entries, in_file })
}

/// Returns true if `error` means that a file is missing, corrupt or unreadable.
pub(crate) fn is_loss(error: &io::Error) -> bool {
    DiskFault::is_file_error(error)
}

/// Reads a segment's transaction index and verifies it against the checkpointed entry count and checksum.
///
/// # Errors
/// `InvalidData` if the file is short or corrupt; `NotFound` if it is missing.
async fn load(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Vec<AbortedTransaction>> {
    if segment.aborted == 0 {
        return Ok(Vec::new());
    }
    let path = segment.transaction_index_path(dir);
    let file = io.open(&path, OpenMode::Read).await?;
    let bytes = pages::read_entries(&file, &path, 0..segment.aborted as usize).await?;
    decode_verified(&bytes, segment.aborted_crc).ok_or_else(|| corrupt(&path))
}

/// Decodes whole entries. Returns `None` if their CRC-32C is not `crc`, or if one is malformed.
fn decode_verified(mut bytes: &[u8], crc: u32) -> Option<Vec<AbortedTransaction>> {
    if crc32c::crc32c(bytes) != crc {
        return None;
    }
    let mut entries = Vec::with_capacity(bytes.len() / ENTRY_BYTES);
    while !bytes.is_empty() {
        entries.push(AbortedTransaction::decode(&mut bytes)?);
    }
    Some(entries)
}

fn corrupt(path: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the transaction index {} is corrupt", path.display()))
}

/// Returns true if the segment's transaction index file has the entry count and checksum that the checkpoint recorded
/// for it.
///
/// # Errors
/// On resource exhaustion, such as running out of file descriptors or memory.
pub async fn is_intact(io: &Io, dir: &Path, segment: &Segment) -> io::Result<bool> {
    match pages::Summary::read(io, dir, segment).await {
        Err(error) if is_loss(&error) => Ok(false),
        loaded => loaded.map(|_| true),
    }
}

/// Adds to `found` the aborted transactions in `entries` that may have records in the offset range `from..to`. Returns
/// true if the search can stop, because no later entry can overlap that range.
///
/// `entries` must be sorted by abort marker offset. Those with a marker below `known_to` are skipped, because the
/// caller has collected them from earlier segments.
///
/// The exception is an "outcome unknown" entry, which stands in for markers lost to corruption. It is listed only in
/// the corrupt segment, so the caller cannot have seen it earlier.
pub(crate) fn collect<'a>(
    entries: impl IntoIterator<Item = &'a AbortedTransaction>,
    (from, known_to): (i64, i64),
    to: i64,
    found: &mut Vec<AbortedTransaction>,
) -> bool {
    for entry in entries {
        let is_new = entry.is_unknown() || entry.last_offset >= known_to;
        if is_new && entry.last_offset >= from && entry.first_offset < to {
            found.push(*entry);
        }
        if entry.last_stable_offset >= to {
            return true;
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(producer_id: i64, first_offset: i64, last_offset: i64, last_stable_offset: i64) -> AbortedTransaction {
        AbortedTransaction { producer_id, first_offset, last_offset, last_stable_offset }
    }

    #[test]
    fn entries_round_trip_in_kafka_format() {
        let one = entry(1, 2, 3, 4);
        let mut bytes = Vec::new();
        one.encode(&mut bytes);
        let mut expected = vec![0, 0];
        [1i64, 2, 3, 4].iter().for_each(|field| expected.extend(field.to_be_bytes()));
        assert_eq!((bytes.len(), &bytes), (ENTRY_BYTES, &expected));
        assert_eq!(AbortedTransaction::decode(&mut &bytes[..]), Some(one));
    }

    #[test]
    fn block_aligned_appends_preserve_existing_entries() {
        let all: Vec<_> = (0..500).map(|at| entry(at, at * 2, at * 2 + 1, at * 2 + 2)).collect();
        let mut file = vec![0; 32 << 10];
        for (written, upto) in [(0, 3), (3, 3), (3, 130), (130, 241), (241, 500)] {
            let (position, bytes) = write(&all[..upto], written);
            file[position as usize..position as usize + bytes.len()].copy_from_slice(&bytes);
            let mut stored = &file[..];
            let read: Vec<_> = (0..upto)
                .map(|_| AbortedTransaction::decode(&mut stored).expect("the written entry is valid"))
                .collect();
            assert_eq!(read, all[..upto]);
        }
        assert_eq!(checksum(checksum(0, &all[..7]), &all[7..]), crc32c::crc32c(&file[..500 * ENTRY_BYTES]));
    }

    #[test]
    fn collect_returns_overlapping_entries_and_stops_early() {
        // Producer 2 began before producer 1 and ended later.
        let entries = [entry(1, 10, 20, 5), entry(2, 5, 30, 31), entry(3, 40, 50, 51)];
        let of = |from, to| {
            let mut found = Vec::new();
            let done = collect(&entries, (from, from), to, &mut found);
            (found.iter().map(|entry| entry.producer_id).collect::<Vec<_>>(), done)
        };
        assert_eq!(of(0, 8), (vec![2], true));
        assert_eq!(of(0, 15), (vec![1, 2], true));
        assert_eq!(of(21, 31), (vec![2], true));
        assert_eq!(of(31, 45), (vec![3], true));
        assert_eq!(of(31, 60), (vec![3], false));
    }
}
