//! The manifest: a JSON object that lists a partition's objects (TS3).
//!
//! Invariant: the offset ranges of the entries are contiguous. The oldest entries of a long list are moved to *pages*, so
//! that neither a commit nor a read handles more than a few hundred.

use std::collections::BTreeMap;
use std::ops::Range;

use engine_metadata::remote::{ObjectSummary, RemotePointer};
use engine_runtime::io::store::StoreError;
use engine_runtime::limits::is_plausible_count;
use engine_runtime::version::FORMAT;
use serde::{Deserialize, Serialize};

use super::names::{self, RoundId};
use super::position::Dated;
use super::retention::RetentionPolicy;
use super::validation::{Checked, MALFORMED, TOO_LARGE, parse_json, require, unwritable, validate_description};
use crate::log::PartitionId;

/// The number of entries in a page. A manifest lists at most twice as many objects itself.
pub(crate) const PAGE_ENTRIES: usize = 256;
/// The maximum size of a manifest, as JSON and in memory. It allows for five million objects.
pub(crate) const MAX_MANIFEST_BYTES: usize = 8 << 20;
/// The maximum size of a page, as JSON and in memory.
const MAX_PAGE_BYTES: usize = PAGE_ENTRIES << 10;
/// The maximum number of parts of an object. A segment of 2 GiB has about 16,000 on a node with the least memory.
const MAX_PARTS: u32 = 100_000;

/// The length and CRC-32C of an object, or of a part of one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Checksum {
    /// The length in bytes.
    pub bytes: u32,
    /// The CRC-32C of all bytes.
    pub crc: u32,
}

impl Checksum {
    /// Computes the length and CRC-32C of `bytes`.
    pub fn of(bytes: &[u8]) -> Checksum {
        Checksum {
            bytes: u32::try_from(bytes.len()).expect("an object is smaller than 4 GiB"),
            crc: crc32c::crc32c(bytes),
        }
    }
}

/// Encodes `contents` as JSON with the format number and a checksum of both, for an object that must be readable
/// without a pointer. The format number of a manifest also covers its pages and indexes.
pub fn seal(contents: &impl Serialize) -> Vec<u8> {
    let covered = serde_json::to_string(contents).expect("the contents can be serialized") + &format_field();
    format!(r#"{{"crc32c":"{:08x}","contents":{covered}}}"#, crc32c::crc32c(covered.as_bytes())).into_bytes()
}

/// Returns the JSON of the contents in the result of [`seal`], or `None` if it is corrupt or has another format.
pub fn unseal(bytes: &[u8]) -> Option<&[u8]> {
    checked_part(bytes)?.strip_suffix(format_field().as_bytes())
}

/// Returns true if a sealed object is intact, but a build with another format number has written it.
pub fn has_other_format(bytes: &[u8]) -> bool {
    checked_part(bytes).is_some_and(|covered| !covered.ends_with(format_field().as_bytes()))
}

fn format_field() -> String {
    format!(r#","format":{FORMAT}"#)
}

/// Returns the bytes that the checksum of a sealed object covers, if they match it. Every format has this envelope.
fn checked_part(bytes: &[u8]) -> Option<&[u8]> {
    let (crc, rest) = bytes.strip_prefix(br#"{"crc32c":""#)?.split_at_checked(8)?;
    let covered = rest.strip_prefix(br#"","contents":"#)?.strip_suffix(b"}")?;
    (crc == format!("{:08x}", crc32c::crc32c(covered)).as_bytes()).then_some(covered)
}

/// Checks that `entries` are contiguous and that their size is plausible. Returns the offsets that they cover.
fn covered_offsets<'a>(mut entries: impl Iterator<Item = &'a Entry>) -> Checked<Option<Range<i64>>> {
    let Some(first) = entries.next() else { return Ok(None) };
    let mut end = first.to;
    let mut bytes = first.bytes;
    for entry in entries {
        require(entry.from == end, "its objects have a gap or an overlap")?;
        end = entry.to;
        bytes = bytes.saturating_add(entry.bytes);
    }
    require(is_plausible_count(bytes), "the size of its objects is out of range")?;
    Ok(Some(first.from..end))
}

/// Describes one object, or all objects of a page.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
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
    pub fn of_page(stem: String, entries: &[Entry], index: Checksum) -> Entry {
        Entry {
            stem,
            from: entries[0].from,
            to: entries[entries.len() - 1].to,
            bytes: entries.iter().map(|entry| entry.bytes).fold(0, u64::saturating_add),
            max_timestamp: entries.iter().map(|entry| entry.max_timestamp).fold(-1, i64::max),
            received_s: entries.iter().map(|entry| entry.received_s).fold(0, u32::max),
            index,
            ..Entry::default()
        }
    }

    /// Checks an entry of a manifest or a page that was written for the commit `max_sequence`.
    pub fn validate(&self, is_page: bool, max_sequence: u64) -> Checked {
        require(
            0 <= self.from && self.from < self.to && is_plausible_count(self.to),
            "the offsets of an object are out of range",
        )?;
        require(
            RoundId::of_stem(&self.stem, self.from).is_some_and(|round| round.sequence <= max_sequence),
            "the name of an object does not match its offset or its commit",
        )?;
        if is_page {
            require(self.parts == 0, "a page has parts")?;
            return require(self.index.bytes as usize <= MAX_PAGE_BYTES, "a page is too large");
        }
        // Each part has a batch.
        let max_parts = self.bytes.min(self.to.abs_diff(self.from)).min(MAX_PARTS.into());
        require((1..=max_parts).contains(&self.parts.into()), "the number of parts of an object is out of range")
    }

    /// Returns the entry and the bytes of a page with `objects` that `round` writes, unless a reader would reject them.
    pub fn encode_page(id: PartitionId, round: RoundId, objects: &[Entry]) -> Result<(Entry, Vec<u8>), StoreError> {
        let bytes = serde_json::to_vec(objects).expect("a page can be serialized");
        let page = Entry::of_page(round.stem(objects[0].from), objects, Checksum::of(&bytes));
        page.parse_page(&bytes).map_err(|reason| unwritable(&names::page(id, &page.stem), reason))?;
        Ok((page, bytes))
    }

    /// Parses and validates the page that this entry describes. A page lists no other pages.
    pub fn parse_page(&self, json: &[u8]) -> Checked<Vec<Entry>> {
        let objects: Vec<Entry> = parse_json(json, MAX_PAGE_BYTES)?;
        let round = RoundId::of_stem(&self.stem, self.from).ok_or(MALFORMED)?;
        require((1..=PAGE_ENTRIES).contains(&objects.len()), "the number of its objects is out of range")?;
        objects.iter().try_for_each(|object| object.validate(false, round.sequence))?;
        covered_offsets(objects.iter())?;
        require(*self == Entry::of_page(self.stem.clone(), &objects, self.index), "it does not match the manifest")?;
        Ok(objects)
    }

    /// Returns the values of this entry that retention needs.
    pub fn summary(&self) -> ObjectSummary {
        ObjectSummary {
            end: self.to,
            bytes: self.bytes,
            max_timestamp: self.max_timestamp,
            received_s: self.received_s,
        }
    }

    /// Returns the names that the entry stands for in the store. For a page, that is only the page itself.
    pub fn names(&self, id: PartitionId) -> impl Iterator<Item = String> {
        (0..self.parts).map(move |part| names::part(id, &self.stem, part)).chain([self.own_name(id)])
    }

    /// Returns true if `name` is one of [`Entry::names`].
    pub fn has_name(&self, id: PartitionId, name: &str) -> bool {
        match name.rsplit_once('.').and_then(|(_, part)| part.parse().ok()) {
            Some(part) => part < self.parts && name == names::part(id, &self.stem, part),
            None => name == self.own_name(id),
        }
    }

    /// Returns the name of the page, or of the object's index.
    fn own_name(&self, id: PartitionId) -> String {
        if self.parts == 0 { names::page(id, &self.stem) } else { names::index(id, &self.stem) }
    }
}

/// The offset of a batch, and the leader epoch in which it was written. Together they identify the batch in any log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchId {
    /// The batch's offset.
    pub offset: i64,
    /// The leader epoch in which the batch was written.
    pub epoch: i32,
}

impl BatchId {
    fn is_plausible(self) -> bool {
        is_plausible_count(self.offset) && self.epoch >= -1
    }
}

/// How a transaction has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Its coordinator has committed it. Its last record is in this batch.
    Committed(BatchId),
    /// Its coordinator has aborted it. The indexes list it.
    Aborted,
    /// A leader has aborted it, because some of its records were lost. The indexes do not list it.
    Revoked,
}

/// A transaction that began below the remote end, and whose marker is not uploaded yet (TS17).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CrossingTransaction {
    /// The producer whose transaction it is.
    pub producer_id: i64,
    /// The offset of its first record.
    pub first_offset: i64,
    /// Its marker, or a later batch if compaction has removed the marker.
    pub marker: BatchId,
    /// How the transaction ended.
    pub outcome: Outcome,
}

/// The objects of one partition, with enough about its topic to recreate that from the store alone.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The topic's name.
    pub topic: String,
    /// The number of the topic's partitions.
    pub partitions: usize,
    /// The topic's own configs, by name.
    pub configs: BTreeMap<String, String>,
    /// The retention that topics inherited on the writer, with the position of the metadata that `configs` is from.
    pub inherited: Option<Dated<RetentionPolicy>>,
    /// The instance id of the cluster whose restore has written this copy, or `None` if a leader wrote the manifest.
    pub restored_by: Option<String>,
    /// The leader epoch in which the manifest was written.
    pub leader_epoch: i32,
    /// The generation of the remote pointer for which the manifest was written.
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
    /// The objects that no page lists, oldest first.
    pub objects: Vec<Entry>,
}

impl Manifest {
    /// Returns the pages and then the other objects.
    pub fn entries(&self) -> impl Iterator<Item = &Entry> + Clone {
        self.pages.iter().chain(&self.objects)
    }

    /// Returns the sealed manifest that `round` writes, unless a reader with the limit `max_bytes` would reject it.
    pub fn encode(&self, id: PartitionId, round: RoundId, max_bytes: usize) -> Result<Vec<u8>, StoreError> {
        let sealed = seal(self);
        let json = unseal(&sealed).filter(|_| sealed.len() <= max_bytes.min(MAX_MANIFEST_BYTES)).ok_or(TOO_LARGE);
        let parsed = json.and_then(|json| Manifest::parse(json, id.partition, round.sequence));
        parsed.map(|_| sealed).map_err(|reason| unwritable(&round.manifest(id), reason))
    }

    /// Parses and validates the unsealed manifest of `partition` that has the number `sequence` in its name.
    pub fn parse(json: &[u8], partition: i32, sequence: u64) -> Checked<Manifest> {
        let manifest: Manifest = parse_json(json, MAX_MANIFEST_BYTES)?;
        manifest.validate(partition, sequence).map(|()| manifest)
    }

    fn validate(&self, partition: i32, sequence: u64) -> Checked {
        validate_description(&self.topic, self.partitions, &self.configs)?;
        require((partition as usize) < self.partitions, "its topic does not have its partition")?;
        self.inherited.iter().try_for_each(|inherited| inherited.contents.validate())?;
        require(self.leader_epoch >= -1 && self.end_epoch >= -1, "its leader epochs are negative")?;
        require(
            0 <= self.start && self.start <= self.end && is_plausible_count(self.end),
            "its offsets are out of range",
        )?;
        require(self.objects.len() <= 2 * PAGE_ENTRIES, "it lists too many objects")?;
        self.pages.iter().try_for_each(|page| page.validate(true, sequence))?;
        self.objects.iter().try_for_each(|object| object.validate(false, sequence))?;
        let covered = covered_offsets(self.entries())?.unwrap_or(self.end..self.end);
        require(covered.start <= self.start && covered.end == self.end, "its objects do not cover its offsets")?;
        let is_plausible = |it: &CrossingTransaction| {
            it.producer_id >= 0
                && (0..self.end).contains(&it.first_offset)
                && it.marker.is_plausible()
                && !matches!(it.outcome, Outcome::Committed(last) if !last.is_plausible())
        };
        require(
            self.crossing.iter().all(is_plausible)
                && self.crossing.is_sorted_by(|one, next| one.producer_id < next.producer_id),
            "its open transactions are out of order or out of range",
        )
    }

    /// Returns the pointer to this manifest, once `round` has written it with `checksum`.
    pub fn pointer(&self, round: RoundId, checksum: Checksum, oldest: ObjectSummary) -> RemotePointer {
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
            replaced_end: 0,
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
        assert_eq!(unseal(&sealed).and_then(|json| serde_json::from_slice(json).ok()), Some(manifest));
        assert_eq!(serde_json::from_slice::<serde_json::Value>(&sealed).expect("valid JSON")["contents"]["end"], 1234);
        for bit in 0..8 * sealed.len() {
            let mut damaged = sealed.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(unseal(&damaged), None, "bit {bit}");
            assert!(!has_other_format(&damaged), "bit {bit}");
        }
    }
}
