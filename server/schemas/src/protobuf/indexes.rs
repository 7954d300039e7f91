//! The message indexes, which precede the data of a record and select its message type.
//!
//! They are a count and that many indexes, all as zigzag varints. `[1, 0]` is the first nested message of the second
//! message of the file. A count of zero is short for `[0]`.

use prost_reflect::prost::encoding::{decode_varint, encode_varint};
use prost_reflect::{DynamicMessage, FileDescriptor, MessageDescriptor};

use crate::{Error, MAX_DEPTH};

/// Removes the indexes from the start of `data`, and returns the message that they select.
pub(super) fn read(file: &FileDescriptor, data: &mut &[u8]) -> Result<MessageDescriptor, Error> {
    let invalid = || Error("the value does not begin with valid Protobuf message indexes".to_owned());
    // An odd number is negative in the zigzag encoding.
    let mut next = || usize::try_from(decode_varint(data).ok().filter(|it| it % 2 == 0)? / 2).ok();
    let count = next().filter(|it| *it <= MAX_DEPTH).ok_or_else(invalid)?;
    let indexes =
        if count == 0 { vec![0] } else { (0..count).map(|_| next()).collect::<Option<_>>().ok_or_else(invalid)? };
    let child = |parent: MessageDescriptor, index: &usize| {
        // A record is never a map entry. Such an index is from a client that counts only the `message` blocks.
        let counted = parent.child_messages().nth(*index).filter(|it| !it.is_map_entry());
        counted.or_else(|| parent.child_messages().filter(|it| !it.is_map_entry()).nth(*index))
    };
    let message = file.messages().nth(indexes[0]).and_then(|outermost| indexes[1..].iter().try_fold(outermost, child));
    message.ok_or_else(|| Error(format!("the schema has no message with the indexes {indexes:?}")))
}

/// Returns the first message of the file, if all of `data` consists of its fields. The registry client of KafkaJS
/// writes that message without indexes. A count of up to three indexes is never a valid tag of a field.
pub(super) fn implied_message(file: &FileDescriptor, data: &[u8]) -> Option<MessageDescriptor> {
    let first = file.messages().next()?;
    let message = DynamicMessage::decode(first.clone(), data).ok()?;
    message.unknown_fields().next().is_none().then_some(first)
}

/// Returns the encoded indexes of `message`.
pub(super) fn write(message: &MessageDescriptor) -> Vec<u8> {
    // A descriptor's path alternates field numbers with indexes.
    let indexes: Vec<_> = message.path().iter().skip(1).step_by(2).map(|it| u64::from(it.cast_unsigned())).collect();
    if indexes == [0] {
        return vec![0];
    }
    let mut data = Vec::new();
    encode_varint(indexes.len() as u64 * 2, &mut data);
    indexes.iter().for_each(|index| encode_varint(index * 2, &mut data));
    data
}
