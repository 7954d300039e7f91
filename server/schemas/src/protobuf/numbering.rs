//! The positions of nested messages, by which a record names its type (schema registry G22).
//!
//! A `map<>` field declares a nested *entry* message. A compiler puts the entry at the position of the field, but
//! Confluent's Java client counts only the `message` blocks of the text that the registry serves. In
//! `message A { map<int32, int32> m = 1; message B {} }`, the index of `B` is therefore 1 or 0.
//!
//! A text with the line [`MARK`] is numbered by its blocks: the loader moves the entries of its `map<>` fields behind
//! them. The indexes, the identity and the serialized form then all follow from the order of the descriptor.

use prost_reflect::prost_types::DescriptorProto;
use prost_reflect::{FileDescriptor, MessageDescriptor};

use super::field::Field;
use super::validate::is_map_entry;

/// A stored format, which must never change.
const MARK: &str = "// corelog: message indexes count only the message blocks of this text";

/// The map entries that the loader moves behind the other nested messages.
#[derive(Clone, Copy)]
pub(super) enum MovedEntries {
    None,
    /// Those that a `map<>` field declares.
    Implicit,
    /// Also those that are blocks with `option map_entry = true`.
    All,
}

impl MovedEntries {
    /// Reorders the children of `messages`, which must come straight from a text. A message stays as it is unless the
    /// move changes the index of a type that a record can have.
    pub(super) fn apply(self, messages: &mut [DescriptorProto]) {
        let moves = |message: &DescriptorProto| match self {
            Self::None => false,
            // The option of a block is still uninterpreted.
            Self::Implicit => message.options.as_ref().is_some_and(|it| it.map_entry()),
            Self::All => is_map_entry(message),
        };
        for message in messages {
            if message.nested_type.iter().skip_while(|it| !moves(it)).any(|it| !is_map_entry(it)) {
                message.nested_type.sort_by_key(moves);
            }
            self.apply(&mut message.nested_type);
        }
    }
}

pub(super) fn is_marked(text: &str) -> bool {
    text.lines().any(|line| line == MARK)
}

pub(super) fn marked(text: &str) -> String {
    format!("{}\n\n{MARK}\n", text.trim_end())
}

fn has_entry_before_message(parent: &MessageDescriptor) -> bool {
    parent.child_messages().skip_while(|it| !it.is_map_entry()).any(|it| !it.is_map_entry())
}

/// True if the index of some message of `file` depends on whether map entries count.
pub(super) fn depends_on_entries(file: &FileDescriptor) -> bool {
    super::declared_messages(file).any(|it| has_entry_before_message(&it))
}

/// True if a marked text keeps the order of the children of `parent` only with its entries as blocks. A group is
/// declared by its field, so it cannot be printed ahead of an earlier map.
pub(super) fn needs_entry_blocks(parent: &MessageDescriptor) -> bool {
    let mut fields = Field::declared(parent).chain(parent.child_extensions().map(Field::Extension));
    has_entry_before_message(parent) || fields.any(|it| it.is_group())
}
