//! The names of objects.
//!
//! ```text
//! owner/<cluster id>.<random>
//! topics/<topic id>/<partition>/<20-digit offset>.<sequence>-<nonce>.log.<part> | .index | .page
//! topics/<topic id>/<partition>/manifest.<20-digit sequence>-<nonce>
//! ```
//!
//! Invariant: a name is never used for other bytes, because each upload round draws a random nonce (TS1).

use wire::protocol::Uuid;

use crate::log::PartitionId;

/// The directory of the owner markers.
pub const OWNERS: &str = "owner";
/// The directory of all partitions.
pub const TOPICS: &str = "topics";
const MANIFEST: &str = "manifest";

/// Identifies an upload round.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RoundId {
    /// The sequence number of the commit that the round writes its objects for.
    pub sequence: u64,
    /// A random number that keeps rounds with the same sequence number apart.
    pub nonce: u64,
}

impl RoundId {
    /// Returns the part that the names of an object that begins at `offset` have in common.
    pub fn stem(self, offset: i64) -> String {
        format!("{offset:020}.{}-{:016x}", self.sequence, self.nonce)
    }

    /// Returns the round whose stem for `offset` is exactly `stem`.
    pub(crate) fn of_stem(stem: &str, offset: i64) -> Option<RoundId> {
        let (sequence, nonce) = stem.split_once('.')?.1.split_once('-')?;
        let round = RoundId { sequence: sequence.parse().ok()?, nonce: u64::from_str_radix(nonce, 16).ok()? };
        (round.stem(offset) == stem).then_some(round)
    }

    /// Returns the name of the manifest that this round writes for partition `id`.
    pub fn manifest(self, id: PartitionId) -> String {
        format!("{}/{MANIFEST}.{:020}-{:016x}", partition_directory(id), self.sequence, self.nonce)
    }
}

pub(crate) fn topic_directory(topic_id: Uuid) -> String {
    format!("{TOPICS}/{topic_id}")
}

/// Returns the directory of all objects of a partition.
pub fn partition_directory(id: PartitionId) -> String {
    format!("{}/{}", topic_directory(id.topic_id), id.partition)
}

/// Returns the partition in whose directory the object `name` is.
pub fn partition_of(name: &str) -> Option<PartitionId> {
    let [TOPICS, topic_id, partition, _] = name.split('/').collect::<Vec<_>>()[..] else { return None };
    Some(PartitionId {
        topic_id: topic_id.parse().ok()?,
        partition: partition.parse().ok().filter(|index| *index >= 0)?,
    })
}

/// Returns the name of one part of the records of the object `stem`.
pub fn part(id: PartitionId, stem: &str, part: u32) -> String {
    format!("{}/{stem}.log.{part:05}", partition_directory(id))
}

/// Returns the name of the index of the object `stem`.
pub fn index(id: PartitionId, stem: &str) -> String {
    format!("{}/{stem}.index", partition_directory(id))
}

/// Returns the name of the page `stem`.
pub fn page(id: PartitionId, stem: &str) -> String {
    format!("{}/{stem}.page", partition_directory(id))
}

/// Returns the offset with which the name of a partition's object begins.
pub fn offset_of(name: &str) -> Option<i64> {
    name.rsplit('/').next()?.split_once('.')?.0.parse().ok()
}

/// Returns true if the instance id `id` cannot change the meaning of a name that has it.
pub fn is_plain(id: &str) -> bool {
    (1..=255).contains(&id.len()) && id.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
}

/// Returns the sequence number in the name of a partition's object, and whether that is a manifest. Returns `None` for
/// a name that Corelog does not write.
pub fn parse(name: &str) -> Option<(u64, bool)> {
    let (first, rest) = name.rsplit('/').next()?.split_once('.')?;
    let is_known = first == MANIFEST || first.len() == 20 && first.parse::<u64>().is_ok();
    // An interrupted write to a directory leaves a file whose name has a suffix with `#`.
    Some((rest.split_once('-')?.0.parse().ok().filter(|_| is_known)?, first == MANIFEST && !rest.contains('#')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_gives_its_sequence_number() {
        let (id, round) = (PartitionId { topic_id: Uuid([7; 16]), partition: 3 }, RoundId { sequence: 12, nonce: 255 });
        assert_eq!(
            round.manifest(id),
            "topics/BwcHBwcHBwcHBwcHBwcHBw/3/manifest.00000000000000000012-00000000000000ff"
        );
        assert_eq!(parse(&round.manifest(id)), Some((12, true)));
        for name in [part(id, &round.stem(5), 1), index(id, &round.stem(5)), page(id, &round.stem(5))] {
            assert_eq!(parse(&name), Some((12, false)));
        }
        assert_eq!(parse("topics/a/3/notes.1-2.txt"), None);
    }
}
