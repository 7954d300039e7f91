//! How a key or a value names its schema: by a prefix, or in a header.

use std::borrow::Cow;

use records::{Record, bytes_of};

use crate::registry::SchemaKey;

/// The first byte before an id of four bytes.
const ID_MAGIC: u8 = 0;
/// The first byte before a GUID of 16 bytes.
const GUID_MAGIC: u8 = 1;

/// The two parts of a record that can have a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    Key,
    Value,
}

impl Part {
    pub(crate) fn name(self) -> &'static str {
        if self == Part::Key { "key" } else { "value" }
    }

    /// Returns the subject that serializers use by default.
    pub(crate) fn subject(self, topic: &str) -> String {
        format!("{topic}-{}", self.name())
    }

    /// Returns true if this part of `record` has bytes that name no schema.
    pub(crate) fn is_plain_in(self, record: &Record) -> bool {
        let data = if self == Part::Key { &record.key } else { &record.value };
        data.is_some() && Framed::of(record, self).is_none()
    }
}

/// A key or a value that names a schema.
pub(super) struct Framed<'r> {
    pub key: SchemaKey,
    /// True if the bytes have the size of a 64-bit number or a UUID, which often begin with a zero byte too.
    pub is_doubtful: bool,
    /// The bytes after the id in a header: the message indexes of Protobuf.
    indexes: &'r [u8],
    body: &'r [u8],
}

impl<'r> Framed<'r> {
    pub(super) fn of(record: &'r Record, part: Part) -> Option<Framed<'r>> {
        let bytes = bytes_of(if part == Part::Key { &record.key } else { &record.value });
        Framed::new(part, bytes, record.headers.iter().map(|header| (&header.key.0[..], bytes_of(&header.value))))
    }

    /// As in Confluent's deserializers, the last header with a schema takes precedence over a prefix.
    pub(super) fn new(
        part: Part,
        bytes: Option<&'r [u8]>,
        headers: impl Iterator<Item = (&'r [u8], Option<&'r [u8]>)>,
    ) -> Option<Framed<'r>> {
        let bytes = bytes?;
        let wanted: &[u8] = if part == Part::Key { b"__key_schema_id" } else { b"__value_schema_id" };
        let header = headers.filter(|(name, _)| *name == wanted).last().and_then(|(_, value)| value);
        if let Some((key, indexes)) = header.and_then(|header| split_guid(header).or_else(|| split_id(header))) {
            return Some(Framed { key, is_doubtful: false, indexes, body: bytes });
        }
        let (key, body) = split_id(bytes)?;
        Some(Framed { key, is_doubtful: [8, 16].contains(&bytes.len()), indexes: &[], body })
    }

    /// Returns what follows the schema id in a record with a prefix.
    pub(super) fn data(&self) -> Cow<'r, [u8]> {
        if self.indexes.is_empty() { self.body.into() } else { [self.indexes, self.body].concat().into() }
    }

    pub(super) fn data_bytes(&self) -> usize {
        self.indexes.len() + self.body.len()
    }
}

/// Registries count their ids from 1, so a small 64-bit number names no schema.
fn split_id(bytes: &[u8]) -> Option<(SchemaKey, &[u8])> {
    let (id, rest) = bytes.strip_prefix(&[ID_MAGIC])?.split_first_chunk()?;
    Some(i32::from_be_bytes(*id)).filter(|id| *id > 0).map(|id| (SchemaKey::Id(id), rest))
}

fn split_guid(bytes: &[u8]) -> Option<(SchemaKey, &[u8])> {
    let (guid, rest) = bytes.strip_prefix(&[GUID_MAGIC])?.split_first_chunk()?;
    Some((SchemaKey::Guid(*guid), rest))
}

/// Returns a key or a value with the prefix for schema `id`.
pub(crate) fn frame(id: i32, data: &[u8]) -> Vec<u8> {
    [&[ID_MAGIC][..], &id.to_be_bytes(), data].concat()
}

/// Prints a GUID as a UUID.
pub(super) fn guid_text(guid: &[u8; 16]) -> String {
    let hex = format!("{:032x}", u128::from_be_bytes(*guid));
    [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(value: &[u8], header: Option<&[u8]>) -> Option<(SchemaKey, Vec<u8>)> {
        let headers = [(&b"__value_schema_id"[..], header), (b"__key_schema_id", Some(&[0, 0, 0, 0, 9]))];
        Framed::new(Part::Value, Some(value), headers.into_iter()).map(|it| (it.key, it.data().into_owned()))
    }

    #[test]
    fn a_header_takes_precedence_over_a_prefix() {
        let value = frame(7, b"x");
        assert_eq!(split(&value, None), Some((SchemaKey::Id(7), b"x".to_vec())));
        assert_eq!(split(&value, Some(&[1; 16])), Some((SchemaKey::Id(7), b"x".to_vec())));
        assert_eq!(split(b"x", Some(&[1; 18])), Some((SchemaKey::Guid([1; 16]), b"\x01x".to_vec())));
        for unframed in [&b""[..], b"text of a record", &[0, 0, 0, 1], &42_u64.to_be_bytes(), &frame(-1, b"")] {
            assert_eq!(split(unframed, None), None);
        }
    }
}
