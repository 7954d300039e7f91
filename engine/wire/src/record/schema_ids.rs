//! Schema ids in the keys and values of records, as Confluent's serializers write them: a zero byte, and the id as a
//! big-endian `i32`.

/// The most different ids that the keys and values of one batch may have.
pub(super) const MAX_SCHEMA_IDS: usize = 256;

/// The part of a record that a schema describes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum RecordPart {
    /// The key.
    Key,
    /// The value.
    Value,
}

impl RecordPart {
    /// Returns `key` or `value`, which is also the end of the subject's name.
    pub fn name(self) -> &'static str {
        match self {
            RecordPart::Key => "key",
            RecordPart::Value => "value",
        }
    }
}

/// A schema id that occurs in a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UsedSchemaId {
    /// The part of the records that has the id.
    pub part: RecordPart,
    /// The id.
    pub id: i32,
    /// The index of the first record that has the id.
    pub batch_index: i32,
}

/// A key or a value, as the record parser returns it.
pub(super) trait Field {
    /// Returns the schema id with which the field begins, if it begins with one.
    fn schema_id(&self) -> Option<i32>;
}

impl Field for &[u8] {
    #[inline]
    fn schema_id(&self) -> Option<i32> {
        match **self {
            [0, a, b, c, d, ..] => Some(i32::from_be_bytes([a, b, c, d])),
            _ => None,
        }
    }
}

/// A field that a decompressing stream has skipped. Only its schema id is kept.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Skipped(Option<i32>);

impl Skipped {
    /// Describes a field of `length` bytes. `buffered` must have the first five of them, unless the stream ends sooner.
    #[inline]
    pub(super) fn new(buffered: &[u8], length: u64) -> Skipped {
        let start = &buffered[..length.min(buffered.len() as u64) as usize];
        Skipped(start.schema_id())
    }
}

impl Field for Skipped {
    fn schema_id(&self) -> Option<i32> {
        self.0
    }
}
