//! The manifest: a JSON object that lists a partition's objects (TS3).
//!
//! Invariant: the offset ranges of the entries are contiguous. The oldest entries of a long list are moved to *pages*, so
//! that neither a commit nor a read handles more than a few hundred.

use std::collections::BTreeMap;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::backup::Dated;
use super::names::{self, RoundId};
use super::retention::RetentionPolicy;
use crate::log::PartitionId;
use crate::metadata::remote::{ObjectSummary, RemotePointer};

/// The version of the manifest, page and index formats.
pub(crate) const FORMAT_VERSION: u32 = 2;
/// The number of entries in a page. A manifest lists at most twice as many objects itself.
pub(crate) const PAGE_ENTRIES: usize = 256;

/// The length and CRC-32C of an object, or of a part of one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Checksum {
    pub bytes: u32,
    pub crc: u32,
}

impl Checksum {
    pub(crate) fn of(bytes: &[u8]) -> Checksum {
        Checksum {
            bytes: u32::try_from(bytes.len()).expect("an object is smaller than 4 GiB"),
            crc: crc32c::crc32c(bytes),
        }
    }
}

/// Encodes `contents` as JSON with its own checksum, for an object that must be readable without a pointer.
pub(crate) fn seal(contents: &impl Serialize) -> Vec<u8> {
    let json = serde_json::to_string(contents).expect("the contents can be serialized");
    format!(r#"{{"crc32c":"{:08x}","contents":{json}}}"#, crc32c::crc32c(json.as_bytes())).into_bytes()
}

/// Decodes the result of [`seal`]. Returns `None` if it is corrupt.
pub(crate) fn unseal<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (crc, rest) = bytes.strip_prefix(br#"{"crc32c":""#)?.split_at_checked(8)?;
    let json = rest.strip_prefix(br#"","contents":"#)?.strip_suffix(b"}")?;
    serde_json::from_slice(json).ok().filter(|_| crc == format!("{:08x}", crc32c::crc32c(json)).as_bytes())
}

/// Describes one object, or all objects of a page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// The common part of the object's names; see [`names::RoundId::stem`].
    pub stem: String,
    /// The first offset.
    pub from: i64,
    /// One past the last offset.
    pub to: i64,
    /// The size of the records.
    pub bytes: u64,
    /// The number of `.log` parts; 0 for a page.
    pub parts: u32,
    /// The greatest record timestamp, in milliseconds since the Unix epoch.
    pub max_timestamp: i64,
    /// When the broker received the last batch, in seconds since the Unix epoch.
    pub received_s: u32,
    /// The first section of the `.index` object, or the whole page.
    pub index: Checksum,
    /// The second section of the `.index` object, with the log state at `to`.
    pub state: Checksum,
}

impl Entry {
    /// Describes the page `stem`, which holds `entries` and has the checksum `index`.
    pub(crate) fn of_page(stem: String, entries: &[Entry], index: Checksum) -> Entry {
        Entry {
            stem,
            from: entries[0].from,
            to: entries[entries.len() - 1].to,
            bytes: entries.iter().map(|entry| entry.bytes).sum(),
            max_timestamp: entries.iter().map(|entry| entry.max_timestamp).fold(-1, i64::max),
            received_s: entries.iter().map(|entry| entry.received_s).fold(0, u32::max),
            index,
            ..Entry::default()
        }
    }

    pub(crate) fn summary(&self) -> ObjectSummary {
        ObjectSummary {
            end: self.to,
            bytes: self.bytes,
            max_timestamp: self.max_timestamp,
            received_s: self.received_s,
        }
    }

    /// Returns the names that the entry stands for in the store. For a page, that is only the page itself.
    pub(crate) fn names(&self, id: PartitionId) -> impl Iterator<Item = String> {
        let own = if self.parts == 0 { names::page(id, &self.stem) } else { names::index(id, &self.stem) };
        (0..self.parts).map(move |part| names::part(id, &self.stem, part)).chain([own])
    }
}

/// The offset of a batch, and the leader epoch in which it was written. Together they identify the batch in any log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BatchId {
    pub offset: i64,
    pub epoch: i32,
}

/// How a transaction has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Outcome {
    /// Its coordinator has committed it. Its last record is in this batch.
    Committed(BatchId),
    /// Its coordinator has aborted it. The indexes list it.
    Aborted,
    /// A leader has aborted it, because some of its records were lost. The indexes do not list it.
    Revoked,
}

/// A transaction that began below the remote end, and whose marker is not uploaded yet (TS17).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CrossingTransaction {
    pub producer_id: i64,
    /// The offset of its first record.
    pub first_offset: i64,
    /// Its marker, or a later batch if compaction has removed the marker.
    pub marker: BatchId,
    pub outcome: Outcome,
}

/// The objects of one partition, with enough about its topic to recreate that from the store alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The [`FORMAT_VERSION`].
    pub version: u32,
    pub topic: String,
    pub partitions: usize,
    pub configs: BTreeMap<String, String>,
    /// The retention that topics inherited on the writer, with the position of the metadata that `configs` is from.
    pub inherited: Option<Dated<RetentionPolicy>>,
    /// The instance id of the cluster whose restore has written this copy, or `None` if a leader wrote the manifest.
    pub restored_by: Option<String>,
    /// The leader epoch in which the manifest was written.
    pub leader_epoch: i32,
    pub generation: u32,
    /// The log start offset, which may lie inside the first object.
    pub start: i64,
    /// One past the last uploaded offset.
    pub end: i64,
    /// The leader epoch of the record at `end - 1`.
    pub end_epoch: i32,
    /// The transactions that are open at `end`, ordered by producer id.
    pub crossing: Vec<CrossingTransaction>,
    /// The pages, oldest first. Their objects precede `objects`.
    pub pages: Vec<Entry>,
    pub objects: Vec<Entry>,
}

impl Manifest {
    /// Returns the pages and then the other objects.
    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.pages.iter().chain(&self.objects)
    }

    /// Returns true if the format is known, and the entries cover exactly the offsets from at most `start` to `end`.
    pub(crate) fn is_valid(&self) -> bool {
        let first = self.entries().next().map_or(self.end, |first| first.from);
        let end =
            self.entries().try_fold(first, |end, entry| (entry.from == end && entry.to > end).then_some(entry.to));
        self.version == FORMAT_VERSION && first <= self.start && end == Some(self.end)
    }

    /// Returns the pointer to this manifest, once `round` has written it with `checksum`.
    pub(crate) fn pointer(&self, round: RoundId, checksum: Checksum, oldest: ObjectSummary) -> RemotePointer {
        RemotePointer {
            sequence: round.sequence,
            generation: self.generation,
            is_frozen: false,
            nonce: round.nonce,
            manifest_bytes: checksum.bytes,
            manifest_crc: checksum.crc,
            start: self.start,
            end: self.end,
            end_epoch: self.end_epoch,
            bytes: self.entries().map(|entry| entry.bytes).sum(),
            max_timestamp: self.entries().map(|entry| entry.max_timestamp).fold(-1, i64::max),
            oldest,
            restored_end: 0,
            is_retention_paused: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sealed_contents_are_json_and_reveal_any_changed_bit() {
        let manifest = Manifest { topic: "t".to_owned(), end: 1234, ..Manifest::default() };
        let sealed = seal(&manifest);
        assert_eq!(unseal(&sealed), Some(manifest));
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&sealed).expect("valid JSON")["contents"]["end"], 1234);
        for bit in 0..8 * sealed.len() {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(unseal::<Manifest>(&damaged), None, "bit {bit}");
        }
    }
}
