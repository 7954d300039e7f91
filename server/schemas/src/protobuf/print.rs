//! Prints a file descriptor as `.proto` text.
//!
//! A map or a group declares a nested message at the position of its field, and that message has an index like any
//! other. To keep every index, the printer writes the messages that come before it ahead of the field.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost_reflect::{
    DescriptorPool, DynamicMessage, EnumDescriptor, ExtensionDescriptor, FileDescriptor, MessageDescriptor,
    ServiceDescriptor, Syntax,
};

use super::field::{Field, map_type_name, type_name};
use super::lenient::declared_name;
use super::load::{Import, ImportKind};
use super::numbering::{marked, needs_entry_blocks};
use super::options::{assignments, camel_case, field_assignments, quote};

/// The highest field number, which a range spells `max`.
const MAX_FIELD_NUMBER: i32 = (1 << 29) - 1;

/// Prints valid `.proto` text. With `normalize`, imports, fields, enum values and reservations are sorted.
pub(super) fn text(file: &FileDescriptor, imports: &[Import], normalize: bool) -> String {
    Printer::new(file, normalize, false).print(imports)
}

/// Prints a marked text, whose `message` blocks have the indexes that the messages have in `file`.
pub(super) fn marked_text(file: &FileDescriptor, imports: &[Import], normalize: bool) -> String {
    let parents = super::declared_messages(file).filter(needs_entry_blocks);
    let with_entry_blocks = parents.map(|it| it.full_name().to_owned()).collect();
    marked(&Printer { with_entry_blocks, ..Printer::new(file, normalize, false) }.print(imports))
}

/// Prints a form that is only compared, never parsed. Maps and groups appear as plain nested messages. Each `oneof`
/// follows the other fields, because Confluent's registry moves it there.
pub(super) fn identity(file: &FileDescriptor, imports: &[Import], normalize: bool) -> String {
    Printer::new(file, normalize, true).print(imports)
}

/// Prints the normalized identity without the positions of the map entries.
pub(super) fn unnumbered_identity(file: &FileDescriptor, imports: &[Import]) -> String {
    Printer { puts_entries_last: true, ..Printer::new(file, true, true) }.print(imports)
}

/// The messages and extensions of a file or a message that are not printed yet.
struct Scope {
    /// The full name of the message, or the package.
    name: String,
    messages: VecDeque<MessageDescriptor>,
    extensions: VecDeque<ExtensionDescriptor>,
}

struct Printer<'a> {
    file: &'a FileDescriptor,
    /// The descriptor with its custom options. Only this form has the options of extension ranges.
    dynamic: Option<DynamicMessage>,
    normalize: bool,
    is_identity: bool,
    /// The full names of the messages whose maps are printed as lists of entries.
    with_entry_blocks: BTreeSet<String>,
    puts_entries_last: bool,
    depth: usize,
    output: String,
}

impl<'a> Printer<'a> {
    fn new(file: &'a FileDescriptor, normalize: bool, is_identity: bool) -> Self {
        let name = "google.protobuf.FileDescriptorProto";
        let pool = file.parent_pool();
        let has_ranges = pool.all_messages().any(|it| it.parent_file() == *file && it.extension_ranges().len() > 0);
        let descriptor = pool.get_message_by_name(name).or_else(|| DescriptorPool::global().get_message_by_name(name));
        let decode = |it| DynamicMessage::decode(it, file.encode_to_vec().as_slice()).ok();
        let dynamic = descriptor.filter(|_| has_ranges).and_then(decode);
        Self {
            file,
            dynamic,
            normalize,
            is_identity,
            with_entry_blocks: BTreeSet::new(),
            puts_entries_last: false,
            depth: 0,
            output: String::new(),
        }
    }

    fn print(mut self, imports: &[Import]) -> String {
        let file = self.file;
        self.line(if file.syntax() == Syntax::Proto3 { "syntax = \"proto3\";" } else { "syntax = \"proto2\";" });
        if !file.package_name().is_empty() {
            self.line(&format!("package {};", file.package_name()));
        }
        self.separate();
        self.imports(imports);
        self.separate();
        self.options(&file.options());
        let name = file.package_name().to_owned();
        let scope = Scope { name, messages: file.messages().collect(), extensions: file.extensions().collect() };
        self.finish_scope(scope);
        file.enums().for_each(|it| self.enumeration(&it));
        file.services().for_each(|it| self.service(&it));
        self.output.truncate(self.output.trim_end().len() + 1);
        self.output
    }

    fn line(&mut self, line: &str) {
        self.output.extend(std::iter::repeat_n("  ", self.depth));
        self.output.push_str(line);
        self.output.push('\n');
    }

    /// Adds an empty line, except at the start of a block or after another empty line.
    fn separate(&mut self) {
        if !self.output.ends_with("\n\n") && !self.output.ends_with("{\n") {
            self.output.push('\n');
        }
    }

    fn block(&mut self, head: &str, body: impl FnOnce(&mut Self)) {
        self.line(&format!("{head} {{"));
        self.depth += 1;
        body(self);
        self.depth -= 1;
        self.line("}");
    }

    fn imports(&mut self, imports: &[Import]) {
        let mut imports = imports.to_vec();
        if self.normalize {
            imports.sort();
        }
        imports.sort_by_key(|it| it.kind);
        for import in imports {
            let modifier = match import.kind {
                ImportKind::Plain => "",
                ImportKind::Public => "public ",
                ImportKind::Weak => "weak ",
            };
            self.line(&format!("import {modifier}{};", quote(&import.path)));
        }
    }

    fn options(&mut self, options: &DynamicMessage) {
        assignments(options).iter().for_each(|it| self.line(&format!("option {it};")));
    }

    /// Prints the messages of `scope` that have an index below `end`.
    fn messages_before(&mut self, scope: &mut Scope, end: i32) {
        while let Some(message) = scope.messages.front().filter(|it| index_of(it) < end).cloned() {
            let declares = |it: &ExtensionDescriptor| it.is_group() && it.kind().as_message() == Some(&message);
            if let Some(position) = scope.extensions.iter().position(declares).filter(|_| !self.is_identity) {
                self.extensions(scope, position + 1);
            } else {
                scope.messages.pop_front();
                self.separate();
                self.block(&format!("message {}", message.name()), |printer| printer.message_body(&message));
            }
        }
    }

    /// Prints the next `count` extensions of `scope`.
    fn extensions(&mut self, scope: &mut Scope, count: usize) {
        for extension in scope.extensions.drain(..count).collect::<Vec<_>>() {
            let head = format!("extend .{}", extension.containing_message().full_name());
            self.separate();
            self.block(&head, |printer| printer.field(&Field::Extension(extension), scope));
        }
    }

    fn finish_scope(&mut self, mut scope: Scope) {
        self.messages_before(&mut scope, i32::MAX);
        let count = scope.extensions.len();
        self.extensions(&mut scope, count);
    }

    fn message_body(&mut self, message: &MessageDescriptor) {
        let proto = message.descriptor_proto();
        self.options(&message.options());
        let ranges = proto.reserved_range.iter().map(|it| (it.start(), it.end().saturating_sub(1)));
        self.reserved(ranges.collect(), MAX_FIELD_NUMBER, &proto.reserved_name);
        let mut scope = Scope {
            name: message.full_name().to_owned(),
            messages: message.child_messages().collect(),
            extensions: message.child_extensions().collect(),
        };
        if self.puts_entries_last {
            scope.messages.make_contiguous().sort_by_key(MessageDescriptor::is_map_entry);
        }
        for fields in self.arrange_fields(message) {
            if let Some(inline) = fields.iter().find_map(|it| self.inline_type(it, &scope.name)) {
                self.messages_before(&mut scope, index_of(&inline));
            }
            match fields[0].oneof() {
                Some(oneof) => self.block(&format!("oneof {}", oneof.name()), |printer| {
                    printer.options(&oneof.options());
                    fields.iter().for_each(|it| printer.field(it, &mut scope));
                }),
                None => self.field(&fields[0], &mut scope),
            }
        }
        for (index, range) in (0..).zip(&proto.extension_range) {
            let end = range.end().saturating_sub(1);
            let options = self.range_options(message, index).map(assignments).unwrap_or_default();
            let mut numbers = range_text(range.start(), end, MAX_FIELD_NUMBER);
            // `protox` accepts options only after a range, not after a single number.
            if range.start() == end && !options.is_empty() {
                numbers = format!("{end} to {end}");
            }
            self.line(&format!("extensions {numbers}{};", bracketed(&options)));
        }
        self.finish_scope(scope);
        message.child_enums().for_each(|it| self.enumeration(&it));
    }

    /// The options of the extension range of `message` with this index.
    fn range_options(&self, message: &MessageDescriptor, index: i32) -> Option<&DynamicMessage> {
        let mut element = self.dynamic.as_ref()?;
        // A path alternates the number of a repeated field with an index. Field 5 has the ranges, and 3 their options.
        for step in message.path().chunks(2).chain([[5, index].as_slice()]) {
            let (_, list) = element.fields().find(|(field, _)| field.number() == step[0].cast_unsigned())?;
            element = list.as_list()?.get(usize::try_from(step[1]).ok()?)?.as_message()?;
        }
        element.fields().find(|(field, _)| field.number() == 3)?.1.as_message()
    }

    /// Returns the fields in the order to print. Each element is one field, or all fields of a `oneof`.
    fn arrange_fields(&self, message: &MessageDescriptor) -> Vec<Vec<Field>> {
        let mut declared: Vec<Vec<Field>> = Vec::new();
        let mut positions = BTreeMap::new();
        for field in Field::declared(message) {
            let end = declared.len();
            let position = field.oneof().map_or(end, |it| *positions.entry(it.name().to_owned()).or_insert(end));
            match declared.get_mut(position) {
                Some(oneof) => oneof.push(field),
                None => declared.push(vec![field]),
            }
        }
        let mut arranged = declared.clone();
        if self.normalize {
            arranged.iter_mut().for_each(|it| it.sort_by_key(Field::number));
            arranged.sort_by_key(|it| it[0].number());
        }
        if self.is_identity {
            arranged.sort_by_key(|it| it[0].oneof().is_some());
        }
        // Sorting must not change the index of a map entry or a group.
        let inline_types = |fields: &[Vec<Field>]| -> Vec<_> {
            fields.iter().flatten().filter_map(|it| self.inline_type(it, message.full_name())).collect()
        };
        if inline_types(&arranged) == inline_types(&declared) { arranged } else { declared }
    }

    /// The message that `field` declares in `scope` if it is printed as a map or a group.
    fn inline_type(&self, field: &Field, scope: &str) -> Option<MessageDescriptor> {
        let message = field.kind().as_message().filter(|_| !self.is_identity)?.clone();
        let is_in_scope = message.full_name().rsplit_once('.').map_or("", |(parent, _)| parent) == scope;
        let is_map = matches!(field, Field::Declared(_))
            && field.map_entry().is_some()
            && !self.with_entry_blocks.contains(scope)
            && message.name() == camel_case(&format!("_{}_entry", field.name()));
        (is_in_scope && (is_map || field.is_group())).then_some(message)
    }

    fn label(&self, field: &Field) -> &'static str {
        let is_in_map_entry = matches!(field, Field::Declared(it) if it.parent_message().is_map_entry());
        let is_optional = match self.file.syntax() {
            Syntax::Proto2 => field.oneof().is_none(),
            Syntax::Proto3 => field.proto().proto3_optional() && !is_in_map_entry,
        };
        if field.is_repeated() {
            "repeated "
        } else if field.is_required() {
            "required "
        } else if is_optional {
            "optional "
        } else {
            ""
        }
    }

    fn field(&mut self, field: &Field, scope: &mut Scope) {
        let label = self.label(field);
        let name = declared_name(field.proto().name());
        let tail = format!("= {}{}", field.number(), bracketed(&field_assignments(field)));
        let Some(inline) = self.inline_type(field, &scope.name).filter(|it| scope.messages.front() == Some(it)) else {
            let group = if field.is_group() { "group " } else { "" };
            return self.line(&format!("{label}{group}{} {name} {tail};", type_name(&field.kind())));
        };
        scope.messages.pop_front();
        if field.is_group() {
            self.block(&format!("{label}group {} {tail}", inline.name()), |printer| printer.message_body(&inline));
        } else {
            self.line(&format!("{} {name} {tail};", map_type_name(&inline)));
        }
    }

    /// Prints the reserved names and numbers. Each range includes its end.
    fn reserved(&mut self, mut ranges: Vec<(i32, i32)>, max: i32, names: &[String]) {
        let mut names = names.to_vec();
        if self.normalize {
            ranges.sort_unstable();
            names.sort();
        }
        ranges.into_iter().for_each(|(start, end)| self.line(&format!("reserved {};", range_text(start, end, max))));
        names.iter().for_each(|name| self.line(&format!("reserved {};", quote(name))));
    }

    fn enumeration(&mut self, enumeration: &EnumDescriptor) {
        let proto = enumeration.enum_descriptor_proto();
        let mut values: Vec<_> = proto.value.iter().filter_map(|it| enumeration.get_value_by_name(it.name())).collect();
        // The first value is the default, so it stays first.
        if let Some(others) = values.get_mut(1..).filter(|_| self.normalize) {
            others.sort_by_key(|it| it.number());
        }
        self.separate();
        self.block(&format!("enum {}", enumeration.name()), |printer| {
            printer.options(&enumeration.options());
            let ranges = proto.reserved_range.iter().map(|it| (it.start(), it.end()));
            printer.reserved(ranges.collect(), i32::MAX, &proto.reserved_name);
            for value in values {
                let options = bracketed(&assignments(&value.options()));
                printer.line(&format!("{} = {}{options};", value.name(), value.number()));
            }
        });
    }

    fn service(&mut self, service: &ServiceDescriptor) {
        let stream = |is_stream| if is_stream { "stream " } else { "" };
        self.separate();
        self.block(&format!("service {}", service.name()), |printer| {
            printer.options(&service.options());
            for method in service.methods() {
                let input = format!("{}.{}", stream(method.is_client_streaming()), method.input().full_name());
                let output = format!("{}.{}", stream(method.is_server_streaming()), method.output().full_name());
                let head = format!("rpc {} ({input}) returns ({output})", method.name());
                let options = method.options();
                if assignments(&options).is_empty() {
                    printer.line(&format!("{head};"));
                } else {
                    printer.block(&head, |printer| printer.options(&options));
                }
            }
        });
    }
}

/// The position of a message among the messages of its parent.
fn index_of(message: &MessageDescriptor) -> i32 {
    message.path().last().copied().unwrap_or_default()
}

fn range_text(start: i32, end: i32, max: i32) -> String {
    if start == end {
        start.to_string()
    } else if end >= max {
        format!("{start} to max")
    } else {
        format!("{start} to {end}")
    }
}

fn bracketed(options: &[String]) -> String {
    if options.is_empty() { String::new() } else { format!(" [{}]", options.join(", ")) }
}
