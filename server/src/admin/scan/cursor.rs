//! The position of a scan or a stream, as text that fits into a URL.

use std::fmt;
use std::ops::Range;
use std::str::FromStr;

use crate::admin::client::AdminClient;
use crate::admin::error::{AdminError, AdminResult, ErrorKind};
use crate::admin::reader::{ReadOptions, RecordReader};

/// The partitions that one cursor covers. With offsets below 2^40, its text then fits into the head of a request.
pub(super) const MAX_PARTITIONS: usize = 1_024;

/// The position of a scan between two pages.
///
/// Its text is `TOPIC_ID.NEXT_PARTITION`, followed by `.PARTITION-START-LENGTH` for each range. The numbers are
/// hexadecimal. An absent next partition and the length of an endless range are empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ScanCursor {
    topic_id: String,
    /// The offsets that remain in each partition.
    pub(super) ranges: Vec<(i32, Range<i64>)>,
    /// The first partition that the scan has not begun.
    pub(super) next_partition: Option<i32>,
}

impl ScanCursor {
    /// Returns the position of `reader`.
    pub(crate) fn of(reader: &RecordReader<'_>) -> ScanCursor {
        let ranges = reader.remaining().map(|(key, range)| (key.partition, range)).collect();
        ScanCursor { topic_id: reader.topic().id.to_string(), ranges, next_partition: None }
    }

    /// Returns false if the cursor has too many partitions to be accepted again.
    pub(crate) fn fits(&self) -> bool {
        self.ranges.len() <= MAX_PARTITIONS
    }

    /// Returns a reader that continues at this position.
    pub(crate) fn resume<'a>(
        &self,
        admin: &'a AdminClient,
        topic: &str,
        options: ReadOptions,
    ) -> AdminResult<RecordReader<'a>> {
        let topic = admin.topic(topic)?;
        if topic.id.to_string() != self.topic_id {
            let message = format!("The cursor belongs to another topic, or to an earlier one named {}", topic.name);
            return Err(AdminError::new(ErrorKind::Conflict, message));
        }
        RecordReader::resume(admin, topic, options, self.ranges.iter().cloned())
    }

    fn parse(text: &str) -> Option<ScanCursor> {
        let mut parts = text.split('.');
        let topic_id = parts.next()?.to_owned();
        let next_partition = match parts.next()? {
            "" => None,
            index => Some(parse_number(index)?),
        };
        let ranges = parts.take(MAX_PARTITIONS + 1).map(parse_range).collect::<Option<_>>()?;
        Some(ScanCursor { topic_id, ranges, next_partition }).filter(ScanCursor::fits)
    }
}

fn parse_number<T: TryFrom<u64>>(text: &str) -> Option<T> {
    u64::from_str_radix(text, 16).ok()?.try_into().ok()
}

fn parse_range(text: &str) -> Option<(i32, Range<i64>)> {
    let (partition, offsets) = text.split_once('-')?;
    let (start, length) = offsets.split_once('-')?;
    let start: i64 = parse_number(start)?;
    let end = if length.is_empty() { i64::MAX } else { start.checked_add(parse_number(length)?)? };
    Some((parse_number(partition)?, start..end))
}

impl FromStr for ScanCursor {
    type Err = AdminError;

    fn from_str(text: &str) -> AdminResult<ScanCursor> {
        ScanCursor::parse(text)
            .ok_or_else(|| AdminError::invalid("The cursor is invalid; pass the next_cursor of the previous page"))
    }
}

impl fmt::Display for ScanCursor {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}.", self.topic_id)?;
        if let Some(partition) = self.next_partition {
            write!(out, "{partition:x}")?;
        }
        for (partition, range) in &self.ranges {
            write!(out, ".{partition:x}-{:x}-", range.start)?;
            if range.end < i64::MAX {
                write!(out, "{:x}", range.end - range.start)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_cursor_fits_into_a_request_and_is_read_back() {
        let limit = (1 << 40) - 1;
        let mut ranges = Vec::from_iter((0..MAX_PARTITIONS as i32).map(|index| (index, limit / 2..limit)));
        ranges[7].1.end = i64::MAX;
        let cursor = ScanCursor { topic_id: "a-b_c".to_owned(), ranges, next_partition: Some(1_024) };
        assert!(cursor.to_string().len() < 27 << 10);
        assert_eq!(cursor.to_string().parse(), Ok(cursor));
    }
}
