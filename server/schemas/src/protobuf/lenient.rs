//! Gets files through the libraries that they refuse, but that Confluent's registry accepts (schema registry G23).
//!
//! Nothing here affects the bytes of a record, or a file that the libraries accept.
//! - A package such as `my-db.2024_orders` is escaped for the parser, and restored before the names are resolved.
//! - Fields with similar names, such as `id` and `_id`, have a suffix in the pool.
//! - An option that does not resolve is kept as text, in an unknown field of its options.
//!
//! A descriptor is edited as a dynamic message, because its generated type drops custom options.

use std::collections::BTreeMap;

use prost_reflect::prost::Message;
use prost_reflect::prost::encoding::{decode_key, decode_varint, string};
use prost_reflect::prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, UninterpretedOption};
use prost_reflect::{DynamicMessage, ReflectMessage, Value};

use super::options::{camel_case, uninterpreted_assignment};
use super::validate::blank_comments_and_strings;

/// Stands for a hyphen in an escaped name.
const HYPHEN: &str = "CorelogEscapedHyphen";
/// Precedes a leading digit in an escaped name.
const DIGIT: &str = "CorelogEscapedDigit";
/// Precedes the number of a field in its unique name.
const SUFFIX: &str = "~field";
/// The number of the field `uninterpreted_option` in every kind of options.
const UNINTERPRETED_OPTIONS: u32 = 999;
/// The field with the unresolved options. Protobuf reserves its number, so no custom option has it.
const UNRESOLVED_OPTIONS: u32 = 19_999;
/// The options that decide on the bytes of a record.
const ESSENTIAL_OPTIONS: [&str; 2] = ["packed", "map_entry"];

fn decode(encoded: &[u8]) -> Option<DynamicMessage> {
    DynamicMessage::decode(FileDescriptorProto::default().descriptor(), encoded).ok()
}

/// Calls `change` for `element` and for every message inside it.
fn visit(element: &mut DynamicMessage, change: &dyn Fn(&mut DynamicMessage)) {
    change(element);
    for (_, value) in element.fields_mut().filter(|(field, _)| field.name() != "source_code_info") {
        let values = match value {
            Value::List(values) => values.as_mut_slice(),
            value => std::slice::from_mut(value),
        };
        values.iter_mut().filter_map(Value::as_message_mut).for_each(|it| visit(it, change));
    }
}

/// Applies `change` to every element of an encoded file. An invalid file stays as it is, and the pool refuses it.
fn edit(encoded: Vec<u8>, change: &dyn Fn(&mut DynamicMessage)) -> Vec<u8> {
    let Some(mut file) = decode(&encoded) else { return encoded };
    visit(&mut file, change);
    file.encode_to_vec()
}

/// Applies `change` to the strings that an encoded file has in the descriptor's fields with these `names`.
fn edit_strings(encoded: Vec<u8>, names: &[&str], change: fn(&str) -> String) -> Vec<u8> {
    edit(encoded, &|element| {
        for (_, value) in element.fields_mut().filter(|(field, _)| names.contains(&field.name())) {
            if let Value::String(text) = value {
                *text = change(text);
            }
        }
    })
}

/// Turns each part of a package into an identifier, in the `package` statement and in qualified names.
pub(super) fn escape_packages(text: &str) -> String {
    let is_in_word = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '-' | '.');
    let escape = |part: &str| {
        let prefix = if part.starts_with(|it: char| it.is_ascii_digit()) { DIGIT } else { "" };
        format!("{prefix}{}", part.replace('-', HYPHEN))
    };
    let code = blank_comments_and_strings(text);
    let mut escaped = String::new();
    let mut start = 0;
    let mut follows_keyword = false;
    let mut copied = 0;
    for piece in code.split_inclusive(|it| !is_in_word(it)) {
        let word = piece.trim_end_matches(|it| !is_in_word(it));
        let is_number = word.trim_end_matches(['f', 'F']).parse::<f64>().is_ok();
        if !word.is_empty() && (follows_keyword || word.contains('.') && !is_number) {
            escaped.push_str(&text[copied..start]);
            escaped.push_str(&Vec::from_iter(word.split('.').map(escape)).join("."));
            copied = start + word.len();
        }
        if !piece.trim().is_empty() {
            follows_keyword = piece.trim() == "package";
        }
        start += piece.len();
    }
    escaped + &text[copied..]
}

/// Undoes [`escape_packages`] in the parsed file.
pub(super) fn restore_packages(file: FileDescriptorProto) -> FileDescriptorProto {
    let names = ["package", "type_name", "extendee", "input_type", "output_type", "name_part", "aggregate_value"];
    let restored = edit_strings(file.encode_to_vec(), &names, |name| name.replace(HYPHEN, "-").replace(DIGIT, ""));
    FileDescriptorProto::decode(restored.as_slice()).unwrap_or(file)
}

/// The name or the JSON name of a field as the schema has it.
pub(super) fn declared_name(name: &str) -> &str {
    name.rsplit_once(SUFFIX).filter(|(_, number)| number.parse::<u32>().is_ok()).map_or(name, |(name, _)| name)
}

/// Returns the position, the unique name and the unique JSON name of each field that resembles another.
fn unique_names(fields: &[FieldDescriptorProto], is_proto3: bool) -> Vec<(usize, String, String)> {
    let json_name = |it: &FieldDescriptorProto| it.json_name.clone().unwrap_or_else(|| camel_case(it.name()));
    let are_repeated = |key: &dyn Fn(&FieldDescriptorProto) -> String| {
        let mut counts = BTreeMap::<String, usize>::new();
        fields.iter().for_each(|it| *counts.entry(key(it)).or_default() += 1);
        Vec::from_iter(fields.iter().map(|it| counts[&key(it)] > 1))
    };
    // Equal names stay an error.
    let equal = are_repeated(&|it| it.name().to_owned());
    let similar = are_repeated(&|it| it.name().replace('_', "").to_ascii_lowercase());
    let equal_in_json = are_repeated(&json_name);
    let rename = |(position, field): (usize, &FieldDescriptorProto)| {
        let is_similar = is_proto3 && similar[position];
        let suffix = |is_needed| if is_needed { format!("{SUFFIX}{}", field.number()) } else { String::new() };
        let name = field.name().to_owned() + &suffix(is_similar);
        (!equal[position] && (is_similar || equal_in_json[position]))
            .then(|| (position, name, json_name(field) + &suffix(equal_in_json[position])))
    };
    fields.iter().enumerate().filter_map(rename).collect()
}

fn any_message(messages: &[DescriptorProto], test: &dyn Fn(&DescriptorProto) -> bool) -> bool {
    messages.iter().any(|it| test(it) || any_message(&it.nested_type, test))
}

fn has_similar_fields(file: &FileDescriptorProto) -> bool {
    any_message(&file.message_type, &|it| !unique_names(&it.field, file.syntax() == "proto3").is_empty())
}

/// Gives fields with similar names a suffix. `encoded` is `file` with its custom options.
pub(super) fn separate_fields(file: &FileDescriptorProto, encoded: Vec<u8>) -> Vec<u8> {
    let is_proto3 = file.syntax() == "proto3";
    if !has_similar_fields(file) {
        return encoded;
    }
    edit(encoded, &|element| {
        let Some(Value::List(fields)) = element.get_field_by_name_mut("field") else { return };
        let mut fields = Vec::from_iter(fields.iter_mut().filter_map(Value::as_message_mut));
        let protos = Vec::from_iter(fields.iter().map(|it| it.transcode_to().unwrap_or_default()));
        for (position, name, json_name) in unique_names(&protos, is_proto3) {
            fields[position].set_field_by_name("name", Value::String(name));
            fields[position].set_field_by_name("json_name", Value::String(json_name));
        }
    })
}

/// Undoes [`separate_fields`]. The JSON names stay unique, because Python's library refuses the file otherwise.
pub(super) fn restore_fields(file: &FileDescriptorProto, encoded: Vec<u8>) -> Vec<u8> {
    match any_message(&file.message_type, &|it| it.field.iter().any(|field| field.name().contains(SUFFIX))) {
        true => edit_strings(encoded, &["name"], |name| declared_name(name).to_owned()),
        false => encoded,
    }
}

/// The option that `path` leads to, which consists of field numbers and of indexes into lists.
fn option_at(mut element: &DynamicMessage, path: &[i32]) -> Option<UninterpretedOption> {
    let mut steps = path.iter().map(|it| it.cast_unsigned());
    loop {
        let number = steps.next()?;
        element = match element.fields().find(|(field, _)| field.number() == number)?.1 {
            Value::List(values) => values.get(steps.next()? as usize)?.as_message()?,
            value => value.as_message()?,
        };
        if number == UNINTERPRETED_OPTIONS {
            return element.transcode_to().ok();
        }
    }
}

/// Turns every use of the option at `path` into text. Returns `None` for an essential option, or another path.
pub(super) fn set_option_aside(encoded: &[u8], path: &[i32]) -> Option<Vec<u8>> {
    let mut file = decode(encoded)?;
    let name = option_at(&file, path)?.name.into_iter().next()?;
    if ESSENTIAL_OPTIONS.contains(&name.name_part.as_str()) {
        return None;
    }
    visit(&mut file, &|element| {
        let Some(Value::List(options)) = element.get_field_by_number_mut(UNINTERPRETED_OPTIONS) else { return };
        let mut texts = Vec::new();
        options.retain(|option| {
            let option = option.as_message().and_then(|it| it.transcode_to::<UninterpretedOption>().ok());
            let Some(option) = option.filter(|it| it.name.first() == Some(&name)) else { return true };
            string::encode(UNRESOLVED_OPTIONS, &uninterpreted_assignment(&option), &mut texts);
            false
        });
        element.merge(texts.as_slice()).expect("the fields were just encoded");
    });
    Some(file.encode_to_vec())
}

/// Returns `name = value` for each option that was set aside, in the order of the names.
pub(super) fn unresolved_options(options: &DynamicMessage) -> Vec<String> {
    let fields = options.unknown_fields().filter(|it| it.number() == UNRESOLVED_OPTIONS);
    let mut texts = Vec::from_iter(fields.filter_map(|field| {
        let mut encoded = Vec::new();
        field.encode(&mut encoded);
        let mut text = encoded.as_slice();
        decode_key(&mut text).and_then(|_| decode_varint(&mut text)).ok()?;
        String::from_utf8(text.to_vec()).ok()
    }));
    texts.sort_by(|a, b| a.split('=').next().cmp(&b.split('=').next()));
    texts
}
