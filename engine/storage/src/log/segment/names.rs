//! The names of a segment's files.

use std::path::{Path, PathBuf};

use super::Segment;

impl Segment {
    /// Returns the values that the segment's files are named after: its base offset, and the number of times that
    /// compaction has rewritten it.
    pub fn name(&self) -> SegmentName {
        SegmentName { base_offset: self.base_offset, generation: self.generation }
    }

    /// Returns the path of the segment's `.log` file in the partition directory `dir`.
    pub fn log_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("log"))
    }

    /// Returns the path of the segment's `.index` file, which holds the offsets, position and CRC of each group of
    /// batches.
    pub fn index_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("index"))
    }

    /// Returns the path of the segment's `.txnindex` file, which exists only if the segment has aborted transactions.
    pub fn transaction_index_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("txnindex"))
    }

    /// Returns the path of the segment's `.producers` file, which exists only if a producer snapshot was saved.
    pub fn producers_path(&self, dir: &Path) -> PathBuf {
        dir.join(self.name().file("producers"))
    }
}

/// The parts of a segment's file names that identify it within its partition directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SegmentName {
    /// The segment's first offset. See [`Segment::base_offset`].
    pub base_offset: i64,
    /// The number of times that compaction has rewritten the segment. See [`Segment::generation`].
    pub generation: u32,
}

/// The number of digits of the zero-padded base offset in a file name.
const NAME_DIGITS: usize = 20;

impl SegmentName {
    /// Returns the segment's file name, `<base offset>.<extension>` as in Kafka. If compaction has rewritten the
    /// segment `n` times, the name is `<base offset>.<n>.<extension>`, which Kafka's tools still accept.
    pub(in crate::log) fn file(self, extension: &str) -> String {
        match self.generation {
            0 => format!("{:020}.{extension}", self.base_offset),
            generation => format!("{:020}.{generation}.{extension}", self.base_offset),
        }
    }

    /// Parses a file name into its segment and extension. Returns `None` if it is not a segment file name.
    pub fn parse(file: &str) -> Option<(SegmentName, &str)> {
        let (digits, rest) = file.split_once('.').filter(|(digits, _)| digits.len() == NAME_DIGITS)?;
        let base_offset = digits.parse().ok()?;
        let of_generation =
            rest.split_once('.').and_then(|(number, extension)| Some((number.parse().ok()?, extension)));
        let (generation, extension) = of_generation.unwrap_or((0, rest));
        Some((SegmentName { base_offset, generation }, extension))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segment_file_names_round_trip() {
        let name = |base_offset, generation| SegmentName { base_offset, generation };
        for (name, file) in [(name(42, 0), "00000000000000000042.log"), (name(42, 7), "00000000000000000042.7.log")] {
            assert_eq!((name.file("log").as_str(), SegmentName::parse(file)), (file, Some((name, "log"))));
        }
        assert_eq!(SegmentName::parse("00000000000000000042.log.deleted"), Some((name(42, 0), "log.deleted")));
        for other in ["partition.metadata", "42.log", "0000000000000000004x.log", ""] {
            assert_eq!(SegmentName::parse(other), None);
        }
    }
}
