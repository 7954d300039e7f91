//! The offsets that a log has lost because the write-ahead journal was corrupt.

/// A log's lost offset ranges as `(start, end)`, in offset order. The end is exclusive.
#[derive(Default)]
pub(crate) struct CorruptRanges(pub(super) Vec<(i64, i64)>);

impl CorruptRanges {
    /// Returns the range that contains `offset`, if any.
    pub(crate) fn at(&self, offset: i64) -> Option<(i64, i64)> {
        self.0.iter().copied().find(|(from, to)| (*from..*to).contains(&offset))
    }

    /// Returns the start of the first range after `offset`, or `i64::MAX` if there is none.
    pub(crate) fn next_after(&self, offset: i64) -> i64 {
        self.0.iter().map(|range| range.0).filter(|from| *from > offset).min().unwrap_or(i64::MAX)
    }

    /// Forgets the lost offsets from `end` on.
    pub(super) fn truncate(&mut self, end: i64) {
        self.0.retain(|range| range.0 < end);
        if let Some(last) = self.0.last_mut() {
            last.1 = last.1.min(end);
        }
    }
}
