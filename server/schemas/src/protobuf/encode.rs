//! Converts JSON to a binary message. A field may have its name in the schema or its JSON name.
//!
//! The deserializer of `prost-reflect` is used only for single values, because its errors do not name the field.

use std::collections::{BTreeMap, BTreeSet};

use base64::Engine;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use prost_reflect::prost::Message;
use prost_reflect::{DynamicMessage, Kind, MessageDescriptor, Syntax, Value, prost_types};
use serde_json::value::RawValue;

use super::field::{Field, JsonForm, type_name, type_of_url};
use super::local_name;
use crate::{Error, MAX_DEPTH};

/// A JSON object whose values are still text, so that numbers are parsed exactly, by the type of their field.
type Object<'a> = BTreeMap<String, &'a RawValue>;

/// Encodes `json` as a message of the type `descriptor`.
pub(super) fn from_json(descriptor: &MessageDescriptor, json: &str) -> Result<Vec<u8>, Error> {
    let json: &RawValue = serde_json::from_str(json).map_err(|error| Error(format!("invalid JSON: {error}")))?;
    let position = Position { path: local_name(descriptor).to_owned(), depth: 0 };
    Ok(message(descriptor, json.get(), &position)?.encode_to_vec())
}

/// The place of a value in the outermost message.
struct Position {
    /// For example `Order.lines[2].price`.
    path: String,
    /// The number of messages around the value.
    depth: usize,
}

impl Position {
    fn field(&self, name: &str) -> Self {
        Self { path: format!("{}.{name}", self.path), depth: self.depth + 1 }
    }

    fn element(&self, key: impl std::fmt::Display) -> Self {
        Self { path: format!("{}[{key:.40}]", self.path), depth: self.depth }
    }

    fn error(&self, reason: impl std::fmt::Display) -> Error {
        Error(format!("{}: {reason}", self.path))
    }

    fn mismatch(&self, json: &str, expected: &str) -> Error {
        self.error(format!("found {json:.40}, expected {expected}"))
    }

    fn object<'a>(&self, json: &'a str) -> Result<Object<'a>, Error> {
        serde_json::from_str(json).map_err(|_| self.mismatch(json, "an object"))
    }
}

fn message(descriptor: &MessageDescriptor, json: &str, position: &Position) -> Result<DynamicMessage, Error> {
    if position.depth >= MAX_DEPTH {
        return Err(position.error(format!("the value is nested deeper than {MAX_DEPTH} levels")));
    }
    let only_field = match JsonForm::of(descriptor) {
        JsonForm::Any => return any(descriptor, position.object(json)?, position),
        JsonForm::Text if !json.starts_with('{') => {
            let mut deserializer = serde_json::Deserializer::from_str(json);
            let result = DynamicMessage::deserialize(descriptor.clone(), &mut deserializer);
            return result.map_err(|_| position.mismatch(json, &format!("a string with a {}", descriptor.full_name())));
        }
        JsonForm::Object | JsonForm::Text => None,
        JsonForm::Wrapper => descriptor.get_field(1),
        JsonForm::Dynamic => descriptor.get_field_by_name(match json.bytes().next() {
            Some(b'n') => "null_value",
            Some(b'"') => "string_value",
            Some(b't' | b'f') => "bool_value",
            Some(b'{') => "struct_value",
            Some(b'[') => "list_value",
            _ => "number_value",
        }),
    };
    let Some(field) = only_field else { return fields(descriptor, position.object(json)?, position) };
    let mut result = DynamicMessage::new(descriptor.clone());
    let inner = Position { path: position.path.clone(), depth: position.depth + 1 };
    set_field(&mut result, &Field::Declared(field), json, &inner)?;
    Ok(result)
}

fn fields(descriptor: &MessageDescriptor, object: Object, position: &Position) -> Result<DynamicMessage, Error> {
    let mut result = DynamicMessage::new(descriptor.clone());
    let mut numbers = BTreeSet::new();
    let mut oneofs = BTreeSet::new();
    for (name, json) in object {
        let position = position.field(&name);
        let declared = Field::find(descriptor, &name);
        let extension = || descriptor.get_extension_by_json_name(&name).map(Field::Extension);
        let field = declared.map(Field::Declared).or_else(extension);
        let field = field.ok_or_else(|| position.error(format!("{} has no such field", descriptor.full_name())))?;
        if json.get() == "null" && (field.is_repeated() || !holds_null(&field.kind())) {
            continue;
        }
        if !numbers.insert(field.number()) {
            return Err(position.error("the field is also given under its other name"));
        }
        if let Some(oneof) = field.oneof().filter(|it| !oneofs.insert(it.name().to_owned())) {
            return Err(position.error(format!("another field of the oneof {} is set too", oneof.name())));
        }
        set_field(&mut result, &field, json.get(), &position)?;
    }
    match Field::declared(descriptor).find(|it| it.is_required() && !numbers.contains(&it.number())) {
        Some(missing) => Err(position.field(missing.name()).error("the required field is missing")),
        None => Ok(result),
    }
}

/// True if JSON's `null` is a value of this type. For other types it leaves the field unset.
fn holds_null(kind: &Kind) -> bool {
    matches!(type_name(kind).as_str(), ".google.protobuf.Value" | ".google.protobuf.NullValue")
}

fn any(descriptor: &MessageDescriptor, mut object: Object, position: &Position) -> Result<DynamicMessage, Error> {
    let type_url = object.remove("@type").and_then(|it| serde_json::from_str::<String>(it.get()).ok());
    let type_url = type_url.ok_or_else(|| position.error("expected a type URL under @type"))?;
    let only = |key: &str| object.get(key).filter(|_| object.len() == 1).map(|it| it.get());
    let value = match (only("@bytes"), type_of_url(descriptor, &type_url)) {
        (Some(json), _) => bytes(json).ok_or_else(|| position.field("@bytes").mismatch(json, "base64"))?,
        (None, Some(content)) if JsonForm::of(&content) == JsonForm::Object => {
            fields(&content, object, position)?.encode_to_vec()
        }
        (None, Some(content)) => {
            let json = only("value").ok_or_else(|| position.error("expected only the keys @type and value"))?;
            message(&content, json, &position.field("value"))?.encode_to_vec()
        }
        (None, None) => {
            return Err(position.error(format!("the schema has no type {type_url}; give it in base64 under @bytes")));
        }
    };
    let mut result = DynamicMessage::new(descriptor.clone());
    result.transcode_from(&prost_types::Any { type_url, value }).map_err(|error| position.error(error))?;
    Ok(result)
}

fn set_field(target: &mut DynamicMessage, field: &Field, json: &str, position: &Position) -> Result<(), Error> {
    let kind = field.kind();
    let value = if let Some(entry) = field.map_entry() {
        map(&entry, json, position)?
    } else if field.is_repeated() {
        let elements: Vec<&RawValue> = serde_json::from_str(json).map_err(|_| position.mismatch(json, "an array"))?;
        let values = elements.iter().enumerate().map(|(index, it)| single(&kind, it.get(), &position.element(index)));
        Value::List(values.collect::<Result<_, _>>()?)
    } else {
        single(&kind, json, position)?
    };
    match field {
        Field::Declared(field) => target.set_field(field, value),
        Field::Extension(field) => target.set_extension(field, value),
    }
    Ok(())
}

fn map(entry: &MessageDescriptor, json: &str, position: &Position) -> Result<Value, Error> {
    let key_kind = entry.map_entry_key_field().kind();
    let value_kind = entry.map_entry_value_field().kind();
    let entries = position.object(json)?.into_iter().map(|(text, json)| {
        let position = position.element(&text);
        let key = if key_kind == Kind::String { Some(Value::String(text.clone())) } else { scalar(&key_kind, &text) };
        let invalid = || position.mismatch(&text, &format!("a key of type {}", type_name(&key_kind)));
        let key = key.and_then(Value::into_map_key).ok_or_else(invalid)?;
        Ok((key, single(&value_kind, json.get(), &position)?))
    });
    Ok(Value::Map(entries.collect::<Result<_, Error>>()?))
}

/// Converts a value that is neither a list nor a map.
fn single(kind: &Kind, json: &str, position: &Position) -> Result<Value, Error> {
    let expected = || match kind {
        Kind::Bytes => "bytes in base64".to_owned(),
        _ => format!("a value of type {}", type_name(kind).trim_start_matches('.')),
    };
    match kind {
        Kind::Message(descriptor) => message(descriptor, json, position).map(Value::Message),
        _ => scalar(kind, json).ok_or_else(|| position.mismatch(json, &expected())),
    }
}

fn scalar(kind: &Kind, json: &str) -> Option<Value> {
    let string = serde_json::from_str::<String>(json).ok();
    // A number may be in quotes.
    let text = string.as_deref().unwrap_or(json);
    let is_infinity = text.ends_with("Infinity");
    Some(match kind {
        Kind::Int32 | Kind::Sint32 | Kind::Sfixed32 => Value::I32(integer(text)?),
        Kind::Int64 | Kind::Sint64 | Kind::Sfixed64 => Value::I64(integer(text)?),
        Kind::Uint32 | Kind::Fixed32 => Value::U32(integer(text)?),
        Kind::Uint64 | Kind::Fixed64 => Value::U64(integer(text)?),
        Kind::Float => Value::F32(text.parse().ok().filter(|it: &f32| it.is_infinite() == is_infinity)?),
        Kind::Double => Value::F64(text.parse().ok().filter(|it: &f64| it.is_infinite() == is_infinity)?),
        Kind::Bool => Value::Bool(json.parse().ok()?),
        Kind::String => Value::String(string?),
        Kind::Bytes => Value::Bytes(bytes(json)?.into()),
        Kind::Enum(_) if json == "null" => holds_null(kind).then_some(Value::EnumNumber(0))?,
        Kind::Enum(enumeration) => {
            let is_open = enumeration.parent_file().syntax() == Syntax::Proto3;
            let number = || integer(text).filter(|it| is_open || enumeration.get_value(*it).is_some());
            Value::EnumNumber(enumeration.get_value_by_name(text).map(|it| it.number()).or_else(number)?)
        }
        Kind::Message(_) => return None,
    })
}

/// Also accepts forms such as `1e3` and `5.0`, in the range where a double holds every integer.
fn integer<T: TryFrom<i128>>(text: &str) -> Option<T> {
    let is_exact = |it: &f64| it.fract() == 0.0 && it.abs() < 2_f64.powi(53);
    let number = text.parse().ok().or_else(|| text.parse().ok().filter(is_exact).map(|it| it as i128))?;
    T::try_from(number).ok()
}

/// Decodes a JSON string in base64, with either alphabet and with or without padding.
fn bytes(json: &str) -> Option<Vec<u8>> {
    let text: String = serde_json::from_str(json).ok()?;
    BASE64_STANDARD_NO_PAD.decode(text.trim_end_matches('=').replace('-', "+").replace('_', "/")).ok()
}
