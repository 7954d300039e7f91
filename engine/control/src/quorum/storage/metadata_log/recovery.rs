//! Reconstructs the metadata log from its two redundant files. This module does no I/O.
//!
//! Each batch is taken from any file in which it is intact. The log ends at the first batch that is intact in neither:
//!
//! - If no later batch exists, this one was never acknowledged, because an acknowledged batch is complete in both
//!   files.
//! - If a later batch exists, acknowledged records are lost and recovery fails.

use engine_runtime::io::buffer::BLOCK;

use super::MetadataLogError;
use super::frame::{self, Batch, ChainLink, FRAMES_START, FileHeader};

/// The smallest unit in which an interrupted write can reach a disk.
const SECTOR_BYTES: usize = 512;

/// The contents of one of the metadata log's two redundant files, as read from disk.
pub(super) struct CopyContents {
    /// The file's bytes, with zeros for unreadable blocks.
    pub(super) bytes: Vec<u8>,
    /// One past the last byte that could not be read; 0 if all could.
    pub(super) unreadable_to: usize,
}

impl CopyContents {
    /// Returns the file header, or `None` if it is corrupt.
    pub(super) fn header(&self) -> Option<FileHeader> {
        FileHeader::decode(&self.bytes)
    }

    /// Returns true if an interrupted append explains every difference from `merged`. Such an append can leave extra
    /// bytes at the end, or can be complete only in the other copy. Its sectors are then written or still zero.
    pub(super) fn is_intact(&self, merged: &MergedLog) -> bool {
        let (earlier, last) = merged.content.split_at(merged.last_append);
        let Some(rest) = self.bytes.strip_prefix(earlier).filter(|_| self.unreadable_to == 0) else { return false };
        let mut sectors = rest.chunks(SECTOR_BYTES).zip(last.chunks(SECTOR_BYTES));
        sectors.all(|(found, expected)| found == expected || found == [0; SECTOR_BYTES])
    }

    /// Returns true if the file is fully readable and holds `content` followed only by zeros.
    pub(super) fn is_exactly(&self, content: &[u8]) -> bool {
        self.unreadable_to == 0
            && self.bytes.starts_with(content)
            && self.bytes[content.len()..].chunks(BLOCK).all(|chunk| *chunk == [0; BLOCK][..chunk.len()])
    }
}

/// The metadata log as reconstructed from the intact portions of its copies.
pub(super) struct MergedLog {
    /// The reconstructed contents of the metadata log file. The log is stored in two redundant files, and an intact one
    /// holds exactly these bytes.
    pub(super) content: Vec<u8>,
    /// The metadata log's batches in order: first those of the snapshot with which the log starts, then those appended
    /// after it.
    pub(super) batches: Vec<Batch>,
    /// The header fields that the next batch must have in order to continue this log: the file's nonce, the next
    /// sequence number and the previous batch's CRC.
    pub(super) next: ChainLink,
    /// The Raft log index that the next record of the metadata log must have.
    pub(super) next_index: i64,
    /// The byte position of the last batch after the snapshot, or the end of the snapshot if there is none.
    last_append: usize,
}

/// Reconstructs the metadata log from its redundant files, `copies`, taking each batch from any file in which it is
/// intact. All files must have the file header `header`.
///
/// Fails if acknowledged records may have been lost.
pub(super) fn recover(header: &FileHeader, copies: &[&CopyContents]) -> Result<MergedLog, MetadataLogError> {
    let mut merged = MergedLog {
        content: header.encode().to_vec(),
        batches: Vec::new(),
        next: header.first_frame(),
        next_index: header.snapshot_index + 1,
        last_append: header.snapshot_end as usize,
    };
    assert_eq!(merged.content.len(), FRAMES_START, "the file header occupies exactly one block");
    while copies.iter().any(|copy| merged.take_frame(header, copy)) {}
    let end = merged.content.len();
    let is_lost = (end as u64) < header.snapshot_end || copies.iter().any(|copy| merged.has_later_frame(copy));
    if is_lost {
        return Err(MetadataLogError::Corrupt { position: end as u64 });
    }
    // Unreadable blocks might hold acknowledged records, unless some copy is readable there and shows otherwise.
    if copies.iter().all(|copy| copy.unreadable_to > end) {
        return Err(MetadataLogError::Unreadable { position: end as u64 });
    }
    Ok(merged)
}

impl MergedLog {
    /// Appends the next frame, the on-disk form of one batch, to the metadata log being reconstructed. The frame is
    /// read from `copy`, one of the log's redundant files. Returns false if it is missing or corrupt there.
    fn take_frame(&mut self, header: &FileHeader, copy: &CopyContents) -> bool {
        let position = self.content.len();
        let Some(found) = copy.bytes.get(position..).and_then(frame::decode) else { return false };
        let in_snapshot = (position as u64) < header.snapshot_end;
        let index = if in_snapshot { header.snapshot_index } else { self.next_index };
        if found.link != self.next || found.batch.index != index {
            return false;
        }
        let end = (position + found.size).min(copy.bytes.len());
        self.content.extend_from_slice(&copy.bytes[position..end]);
        self.content.resize(position + found.size, 0);
        self.next = found.link.after(found.crc);
        if !in_snapshot {
            self.last_append = position;
            self.next_index += i64::from(found.batch.count);
        }
        self.batches.push(found.batch);
        true
    }

    /// Returns true if `copy`, one of the metadata log's redundant files, has a valid frame at or beyond the point
    /// where recovery stopped. A frame is the on-disk form of one batch.
    ///
    /// Such a frame shows that recovery stopped at corruption and not at the true end of the log.
    fn has_later_frame(&self, copy: &CopyContents) -> bool {
        (self.content.len()..copy.bytes.len()).step_by(BLOCK).any(|position| {
            let found = frame::decode(&copy.bytes[position..]);
            found.is_some_and(|found| found.link.nonce == self.next.nonce && found.link.sequence >= self.next.sequence)
        })
    }
}
