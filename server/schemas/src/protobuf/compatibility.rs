//! Decides whether one file can read the data of another (schema registry G3).
//!
//! Messages are paired by their name without the package, and fields by their number. Each pair of messages is
//! compared once, from a queue, so recursive types need neither recursion nor exponential time.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost_reflect::{FileDescriptor, Kind, MessageDescriptor, Syntax};

use super::field::{Field, map_type_name, type_name};
use super::{declared_messages, local_name};
use crate::{Incompatibility, MAX_INCOMPATIBILITIES};

/// The fields of a message by their numbers.
type Fields = BTreeMap<i32, Field>;

/// Returns the reasons why `reader` cannot read the data of `writer`.
pub(super) fn compare(reader: &FileDescriptor, writer: &FileDescriptor) -> Vec<Incompatibility> {
    let mut comparison = Comparison::default();
    if reader.package_name() != writer.package_name() {
        let message = format!(
            "The package is \"{}\" in the reader's schema, but \"{}\" in the writer's schema; keep the package.",
            reader.package_name(),
            writer.package_name()
        );
        comparison.report("PACKAGE_CHANGED", "package", message);
    }
    let readers: BTreeMap<_, _> = declared_messages(reader).map(|it| (local_name(&it).to_owned(), it)).collect();
    for written in declared_messages(writer) {
        let name = local_name(&written);
        if let Some(read) = readers.get(name) {
            comparison.enqueue(read, &written);
        } else {
            let message = format!("The reader's schema does not declare the message {name}; keep it, even if unused.");
            comparison.report("MESSAGE_REMOVED", name, message);
        }
    }
    while let Some((read, written)) = comparison.pending.pop_front() {
        comparison.compare_messages(&read, &written);
    }
    comparison.found
}

#[derive(Default)]
struct Comparison {
    /// The pairs to compare, with the reader's message first.
    pending: VecDeque<(MessageDescriptor, MessageDescriptor)>,
    /// The full names of every pair that was ever queued.
    seen: BTreeSet<(String, String)>,
    found: Vec<Incompatibility>,
}

impl Comparison {
    fn report(&mut self, rule: &str, path: &str, message: String) {
        if self.found.len() < MAX_INCOMPATIBILITIES {
            self.found.push(Incompatibility { rule: rule.to_owned(), path: path.to_owned(), message });
        }
    }

    fn enqueue(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor) {
        if self.seen.insert((reader.full_name().to_owned(), writer.full_name().to_owned())) {
            self.pending.push_back((reader.clone(), writer.clone()));
        }
    }

    fn compare_messages(&mut self, reader: &MessageDescriptor, writer: &MessageDescriptor) {
        let name = local_name(reader);
        let readers: Fields = Field::all(reader).map(|it| (it.number(), it)).collect();
        let writers: Fields = Field::all(writer).map(|it| (it.number(), it)).collect();
        for (number, read) in &readers {
            let path = format!("{name}.{}", read.name());
            let written = writers.get(number);
            if read.is_required() && !written.is_some_and(Field::is_required) {
                let message = format!(
                    "The reader's schema requires the field {path}, but the writer's schema does not; make it optional."
                );
                self.report("REQUIRED_FIELD_ADDED", &path, message);
            }
            if let Some(written) = written {
                self.compare_fields(&path, read, written);
            }
        }
        self.check_removed_fields(name, &readers, &writers);
        self.check_merged_fields(name, &readers, &writers);
    }

    fn check_removed_fields(&mut self, name: &str, readers: &Fields, writers: &Fields) {
        // A oneof may be removed as a whole: with its name and all of its fields.
        let kept = writers.values().filter(|it| readers.contains_key(&it.number()));
        let remaining: BTreeSet<_> = readers.values().chain(kept).filter_map(oneof_name).collect();
        for removed in writers.values().filter(|it| !readers.contains_key(&it.number())) {
            let path = format!("{name}.{}", removed.name());
            if removed.is_required() {
                let message = format!(
                    "The writer's schema requires the field {path}, but the reader's schema does not have it; keep it."
                );
                self.report("REQUIRED_FIELD_REMOVED", &path, message);
            } else if let Some(oneof) = oneof_name(removed).filter(|it| remaining.contains(it)) {
                let message = format!(
                    "The field {path} is in the oneof {oneof} of the writer's schema, but the reader's schema does not \
                     have it; keep it."
                );
                self.report("ONEOF_FIELD_REMOVED", &path, message);
            }
        }
    }

    /// Finds fields that the writer can set together, but of which the reader keeps only one.
    fn check_merged_fields(&mut self, name: &str, readers: &Fields, writers: &Fields) {
        let mut oneofs: BTreeMap<String, Vec<&Field>> = BTreeMap::new();
        for (number, read) in readers {
            if let Some((oneof, written)) = oneof_name(read).zip(writers.get(number)) {
                oneofs.entry(oneof).or_default().push(written);
            }
        }
        for (oneof, written) in oneofs {
            let first = written[0];
            let is_independent = |it: &&&Field| it.oneof().is_none() || it.oneof() != first.oneof();
            let Some(second) = written[1..].iter().find(is_independent) else { continue };
            let moved = written.iter().filter(|it| it.oneof().is_none()).count();
            let rule = if moved > 1 { "MULTIPLE_FIELDS_MOVED_TO_ONEOF" } else { "FIELD_MOVED_TO_EXISTING_ONEOF" };
            let message = format!(
                "The writer's schema can set both {name}.{} and {name}.{}, but the reader's schema has them in the \
                 oneof {oneof}; keep them apart.",
                first.name(),
                second.name()
            );
            self.report(rule, &format!("{name}.{oneof}"), message);
        }
    }

    fn compare_fields(&mut self, path: &str, reader: &Field, writer: &Field) {
        let Some(rule) = self.broken_rule(reader, writer) else { return };
        let reason = match (reader.kind(), writer.kind()) {
            (Kind::String, Kind::Bytes) => ", and bytes need not be valid UTF-8",
            _ if rule == "ENUM_CONST_REMOVED" => ", and a required field cannot hold a value that its enum omits",
            _ => "",
        };
        let message = format!(
            "The field {path} (number {}) is {} in the reader's schema, but {} in the writer's schema{reason}; keep \
             the type, or use a new field number.",
            reader.number(),
            describe(reader),
            describe(writer)
        );
        self.report(rule, path, message);
    }

    /// Compares the types of two fields, and queues the message types that the answer depends on.
    fn broken_rule(&mut self, reader: &Field, writer: &Field) -> Option<&'static str> {
        if reader.is_group() != writer.is_group() || reader.map_entry().is_some() != writer.map_entry().is_some() {
            return Some("FIELD_KIND_CHANGED");
        }
        match (reader.kind(), writer.kind()) {
            (Kind::Message(read), Kind::Message(written)) => {
                // The name of a map's entry type follows the name of the field, which may change.
                if reader.map_entry().is_none() && local_name(&read) != local_name(&written) {
                    return Some("FIELD_NAMED_TYPE_CHANGED");
                }
                self.enqueue(&read, &written);
                None
            }
            (Kind::Message(_), _) | (_, Kind::Message(_)) => Some("FIELD_KIND_CHANGED"),
            (Kind::String, Kind::String) | (Kind::Bytes, Kind::String | Kind::Bytes) => None,
            (read, written) if encoding(&read) != encoding(&written) => Some("FIELD_SCALAR_KIND_CHANGED"),
            _ if reader.is_repeated() != writer.is_repeated() => Some("FIELD_NUMERIC_LABEL_CHANGED"),
            (read, written) if reader.is_required() && drops_values(&read, &written) => Some("ENUM_CONST_REMOVED"),
            _ => None,
        }
    }
}

fn oneof_name(field: &Field) -> Option<String> {
    field.oneof().map(|it| it.name().to_owned())
}

/// Returns the same kind for all numeric types that can read each other's values.
fn encoding(kind: &Kind) -> Kind {
    match kind {
        Kind::Int32 | Kind::Uint32 | Kind::Uint64 | Kind::Bool | Kind::Enum(_) => Kind::Int64,
        Kind::Sint32 => Kind::Sint64,
        Kind::Sfixed32 => Kind::Fixed32,
        Kind::Sfixed64 => Kind::Fixed64,
        other => other.clone(),
    }
}

/// True if `reader` is an enum of proto2 that omits a value of `writer`. A reader leaves the field unset then.
fn drops_values(reader: &Kind, writer: &Kind) -> bool {
    let closed = |kind: &Kind| kind.as_enum().filter(|it| it.parent_file().syntax() == Syntax::Proto2).cloned();
    let Some(read) = closed(reader) else { return false };
    closed(writer).is_none_or(|written| written.values().any(|it| read.get_value(it.number()).is_none()))
}

fn describe(field: &Field) -> String {
    if let Some(entry) = field.map_entry() {
        return map_type_name(&entry);
    }
    let label = if field.is_repeated() { "repeated " } else { "" };
    let group = if field.is_group() { "group " } else { "" };
    format!("{label}{group}{}", type_name(&field.kind()).trim_start_matches('.'))
}
