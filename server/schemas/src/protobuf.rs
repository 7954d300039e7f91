//! Protobuf schemas, in the syntaxes proto2 and proto3.
//!
//! A schema is one file. A client sends it as `.proto` text or as a `FileDescriptorProto` in base64. A record names
//! its message by position in that file (the *message indexes*), so every form of a schema keeps those positions.

mod builtin;
mod compatibility;
mod decode;
mod encode;
mod field;
mod indexes;
mod lenient;
mod load;
mod numbering;
mod options;
mod print;
#[cfg(test)]
mod tests;
mod validate;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost_reflect::{FileDescriptor, MessageDescriptor};

use self::load::{Import, Loader};
use self::numbering::MovedEntries;
use crate::{Error, Incompatibility, Numbering, Schema, Source};

/// One Protobuf file, with every file that it imports.
///
/// Comments are not part of its identity, because the descriptors that clients generate have none.
#[derive(Clone, Debug)]
pub struct ProtobufSchema {
    file: FileDescriptor,
    /// The imports as declared. The list in `file` differs: it also has the files that these import publicly.
    imports: Vec<Import>,
    /// The text that the client sent, with its comments, or the printed form of the descriptor that it sent.
    text: String,
}

impl ProtobufSchema {
    /// The schema as a `FileDescriptorProto` in base64, for `format=serialized`.
    /// Type names are fully qualified, every field has its JSON name, and the file is named `default`.
    pub fn serialized(&self) -> String {
        BASE64_STANDARD.encode(load::serialize(&self.file, &self.imports))
    }

    /// The normalized identity, without the positions of the map entries. `None` if the numbering is unaffected.
    pub(crate) fn unnumbered_identity(&self) -> Option<Vec<u8>> {
        let is_affected = numbering::is_marked(&self.text) || numbering::depends_on_entries(&self.file);
        is_affected.then(|| print::unnumbered_identity(&self.file, &self.imports).into_bytes())
    }

    /// Returns the numbering of this schema, which was parsed from `source`, and [`crate::Analysis::marked_texts`].
    ///
    /// The sender of a descriptor counts all map entries. The sender of a text counts its blocks, but with
    /// `normalize.schemas`, Java's serializer skips the blocks of entries.
    pub(crate) fn into_numbering(self, source: &Source) -> Result<(Numbering, Option<[String; 2]>), Error> {
        if numbering::is_marked(&self.text) {
            return Ok((Numbering::Marked, None));
        }
        if !numbering::depends_on_entries(&self.file) {
            return Ok((Numbering::Unaffected, None));
        }
        if load::is_descriptor(&source.text) {
            let text = print::marked_text(&self.file, &self.imports, false);
            return Ok((Numbering::Ambiguous, Some([text.clone(), text])));
        }
        let identity = self.identity(false);
        // The worker's memory may hold only one compiled form of a stored schema.
        drop(self.file);
        let mut loader = Loader::new(&source.references);
        let (by_blocks, _) = loader.load_schema(&self.text, MovedEntries::Implicit)?;
        let is_explicit = print::identity(&by_blocks, &self.imports, false).as_bytes() == identity;
        drop(by_blocks);
        let (without_entries, _) = loader.load_schema(&self.text, MovedEntries::All)?;
        let texts = [numbering::marked(&self.text), print::marked_text(&without_entries, &self.imports, false)];
        Ok((if is_explicit { Numbering::Explicit } else { Numbering::Ambiguous }, Some(texts)))
    }
}

impl Schema for ProtobufSchema {
    fn parse(source: &Source) -> Result<Self, Error> {
        if source.text.trim().is_empty() {
            return Err(Error("the schema is empty; expected .proto text or a file descriptor in base64".to_owned()));
        }
        let mut loader = Loader::new(&source.references);
        let moved = if numbering::is_marked(&source.text) { MovedEntries::Implicit } else { MovedEntries::None };
        let (file, imports) = loader.load_schema(&source.text, moved)?;
        if !load::is_descriptor(&source.text) {
            return Ok(Self { file, imports, text: source.text.clone() });
        }
        // A descriptor can express more than text can, and a registry stores the text.
        let invalid = |reason: &str| Error(format!("the file descriptor has no equivalent .proto text: {reason}"));
        let text = print::text(&file, &imports, false);
        let identity = print::identity(&file, &imports, false);
        let (file, imports) = loader.load_schema(&text, moved).map_err(|error| invalid(&error.0))?;
        if print::identity(&file, &imports, false) != identity {
            return Err(invalid("expected a descriptor that a Protobuf compiler generated"));
        }
        Ok(Self { file, imports, text })
    }

    fn text(&self, normalize: bool) -> String {
        match normalize {
            true if numbering::is_marked(&self.text) => print::marked_text(&self.file, &self.imports, true),
            true => print::text(&self.file, &self.imports, true),
            false => self.text.clone(),
        }
    }

    fn identity(&self, normalize: bool) -> Vec<u8> {
        print::identity(&self.file, &self.imports, normalize).into_bytes()
    }

    fn incompatibilities(&self, writer: &Self) -> Vec<Incompatibility> {
        compatibility::compare(&self.file, &writer.file)
    }

    fn decode(&self, data: &[u8]) -> Result<String, Error> {
        let mut content = data;
        match indexes::read(&self.file, &mut content) {
            Ok(message) => decode::to_json(message, content),
            Err(error) => decode::to_json(indexes::implied_message(&self.file, data).ok_or(error)?, data),
        }
    }

    fn encode(&self, json: &str, message: Option<&str>) -> Result<Vec<u8>, Error> {
        let message = match message {
            Some(name) => find_message(&self.file, name)?,
            None => self.file.messages().next().ok_or_else(|| Error("the schema declares no message".to_owned()))?,
        };
        let mut data = indexes::write(&message);
        data.extend(encode::from_json(&message, json)?);
        Ok(data)
    }
}

/// The name of a message without its package: `Order.Line`.
fn local_name(message: &MessageDescriptor) -> &str {
    let name = message.full_name();
    name.strip_prefix(message.package_name()).unwrap_or(name).trim_start_matches('.')
}

/// The messages of `file` at every depth, without the entry types of maps.
fn declared_messages(file: &FileDescriptor) -> impl Iterator<Item = MessageDescriptor> {
    file.parent_pool().all_messages().filter(|it| it.parent_file() == *file && !it.is_map_entry())
}

/// Finds a message of `file` by its name, with or without the package.
fn find_message(file: &FileDescriptor, name: &str) -> Result<MessageDescriptor, Error> {
    let name = name.trim_start_matches('.');
    let exact = declared_messages(file).find(|it| it.full_name() == name);
    exact.or_else(|| declared_messages(file).find(|it| local_name(it) == name)).ok_or_else(|| {
        let names: Vec<_> = declared_messages(file).take(20).map(|it| it.full_name().to_owned()).collect();
        Error(format!("the schema has no message {name}; its messages include: {}", names.join(", ")))
    })
}
