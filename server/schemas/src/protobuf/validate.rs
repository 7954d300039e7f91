//! Refuses input that the libraries accept but later panic on, or that would overflow their stack.

use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::prost_types::{DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorProto};

use crate::MAX_DEPTH;

/// Returns `.proto` text with a space for each byte of its comments and string literals.
pub(super) fn blank_comments_and_strings(text: &str) -> String {
    let mut code = String::new();
    let mut characters = text.chars();
    while let Some(character) = characters.next() {
        let rest = characters.as_str();
        let after = |end| rest.get(1..).and_then(|it| it.split_once(end)).map_or("", |(_, after)| after);
        match character {
            '/' if rest.starts_with('/') => characters = after("\n").chars(),
            '/' if rest.starts_with('*') => characters = after("*/").chars(),
            '#' => characters = rest.split_once('\n').map_or("", |(_, after)| after).chars(),
            '"' | '\'' => {
                while characters.find(|it| *it == character || *it == '\\') == Some('\\') {
                    characters.next();
                }
            }
            _ => code.push(character),
        }
        code.extend(std::iter::repeat_n(' ', text.len() - characters.as_str().len() - code.len()));
    }
    code
}

/// Limits the nesting of brackets, and the parts of a name: `option (a).b.c = 1` nests a value too.
pub(super) fn check_nesting(code: &str) -> Result<(), String> {
    let mut depth = 0_usize;
    let mut dots = 0;
    for byte in code.bytes() {
        match byte {
            b'{' | b'<' => depth += 1,
            b'}' | b'>' => depth = depth.saturating_sub(1),
            b'.' => dots += 1,
            b';' | b'=' | b',' | b':' => dots = 0,
            _ => {}
        }
        if depth.max(dots) > MAX_DEPTH {
            return Err(format!("the schema is nested deeper than {MAX_DEPTH} levels"));
        }
    }
    Ok(())
}

/// Checks the names, the map entries and the enums of a file. The printer relies on names being identifiers.
pub(super) fn check_file(file: &FileDescriptorProto) -> Result<(), String> {
    if file.package().split('.').count() > MAX_DEPTH {
        return Err(format!("the package is nested deeper than {MAX_DEPTH} levels"));
    }
    // Kafka Connect derives a package from the names of a topic and a table.
    let is_valid =
        |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_alphanumeric() || b"_-".contains(&it));
    if !file.package().is_empty() && !file.package().split('.').all(is_valid) {
        return Err(format!(
            "found the package {:?}; expected letters, digits, _ and - between its dots",
            file.package()
        ));
    }
    for service in &file.service {
        check_name(service.name())?;
        service.method.iter().try_for_each(|it| check_name(it.name()))?;
    }
    file.extension.iter().try_for_each(|it| check_name(it.name()))?;
    file.enum_type.iter().try_for_each(check_enum)?;
    file.message_type.iter().try_for_each(check_message)
}

fn check_message(message: &DescriptorProto) -> Result<(), String> {
    check_name(message.name())?;
    message.field.iter().chain(&message.extension).try_for_each(|it| check_name(it.name()))?;
    message.oneof_decl.iter().try_for_each(|it| check_name(it.name()))?;
    if is_map_entry(message) && !has_key_and_value(message) {
        let name = message.name();
        return Err(format!("the map entry {name} must have exactly the fields key = 1 and value = 2"));
    }
    message.enum_type.iter().try_for_each(check_enum)?;
    message.nested_type.iter().try_for_each(check_message)
}

/// Text that Confluent's registry printed from a descriptor sets `option map_entry = true` explicitly.
pub(super) fn is_map_entry(message: &DescriptorProto) -> bool {
    message.options.as_ref().is_some_and(|options| {
        let mut enabled = options.uninterpreted_option.iter().filter(|it| it.identifier_value() == "true");
        options.map_entry() || enabled.any(|it| it.name.first().is_some_and(|name| name.name_part == "map_entry"))
    })
}

fn has_key_and_value(entry: &DescriptorProto) -> bool {
    let find = |name: &str, number| {
        let is_match = |it: &&FieldDescriptorProto| it.name() == name && it.number() == number;
        entry.field.iter().find(is_match).filter(|it| it.label() == Label::Optional && it.r#type() != Type::Group)
    };
    let is_key = |key: &FieldDescriptorProto| {
        key.type_name().is_empty() && !matches!(key.r#type(), Type::Double | Type::Float | Type::Bytes)
    };
    entry.field.len() == 2 && find("key", 1).is_some_and(is_key) && find("value", 2).is_some()
}

fn check_enum(enumeration: &EnumDescriptorProto) -> Result<(), String> {
    check_name(enumeration.name())?;
    if enumeration.value.is_empty() {
        return Err(format!("the enum {} has no values; expected at least one", enumeration.name()));
    }
    enumeration.value.iter().try_for_each(|it| check_name(it.name()))
}

fn check_name(name: &str) -> Result<(), String> {
    let starts_well = name.starts_with(|it: char| !it.is_ascii_digit());
    if starts_well && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_') {
        return Ok(());
    }
    Err(format!("found the name {name:?}; expected a letter or underscore, then letters, digits and underscores"))
}
