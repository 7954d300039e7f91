//! Converts a binary message to JSON, by the JSON mapping of proto3 with the field names of the schema.
//!
//! The serializer of `prost-reflect` is used only for single values: it orders fields by number and maps randomly,
//! has no limits, and fails on an `Any` of an unknown type.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use prost_reflect::{DynamicMessage, Kind, MapKey, MessageDescriptor, ReflectMessage, Value, prost_types};
use serde::Serialize;

use super::field::{Field, JsonForm, type_of_url};
use crate::{Error, MAX_DECODED_BYTES, MAX_DEPTH};

/// Decodes `data` as a message of the type `descriptor`. Fields that the schema does not declare are omitted.
pub(super) fn to_json(descriptor: MessageDescriptor, data: &[u8]) -> Result<String, Error> {
    let invalid = |error| Error(format!("the value is not a valid {}: {error}", descriptor.full_name()));
    let message = DynamicMessage::decode(descriptor.clone(), data).map_err(invalid)?;
    let mut writer = JsonWriter::default();
    writer.message(&message)?;
    Ok(writer.output)
}

#[derive(Default)]
struct JsonWriter {
    output: String,
    /// The number of messages around the current value.
    depth: usize,
}

impl JsonWriter {
    fn push(&mut self, text: &str) -> Result<(), Error> {
        if self.output.len() + text.len() > MAX_DECODED_BYTES {
            return Err(Error(format!("the value has more than {MAX_DECODED_BYTES} bytes as JSON")));
        }
        self.output.push_str(text);
        Ok(())
    }

    fn scalar(&mut self, value: impl Serialize) -> Result<(), Error> {
        self.push(&serde_json::to_string(&value).map_err(|error| Error(error.to_string()))?)
    }

    /// Writes a comma, unless the next element is the first of its object or array.
    fn separate(&mut self) -> Result<(), Error> {
        if self.output.ends_with(['{', '[']) { Ok(()) } else { self.push(",") }
    }

    fn key(&mut self, key: &str) -> Result<(), Error> {
        self.separate()?;
        self.scalar(key)?;
        self.push(":")
    }

    fn message(&mut self, message: &DynamicMessage) -> Result<(), Error> {
        if self.depth == MAX_DEPTH {
            return Err(Error(format!("the value is nested deeper than {MAX_DEPTH} levels")));
        }
        self.depth += 1;
        // A special type is shown as an object if its value has no special form, such as a timestamp out of range.
        match self.special_form(message) {
            Some(result) => result?,
            None => {
                self.push("{")?;
                self.fields(message)?;
                self.push("}")?;
            }
        }
        self.depth -= 1;
        Ok(())
    }

    /// Returns `None`, and writes nothing, if the message is an object of its fields.
    fn special_form(&mut self, message: &DynamicMessage) -> Option<Result<(), Error>> {
        let descriptor = message.descriptor();
        Some(match JsonForm::of(&descriptor) {
            JsonForm::Object => return None,
            JsonForm::Text => self.push(&serde_json::to_string(message).ok()?),
            JsonForm::Wrapper => {
                let field = descriptor.get_field(1)?;
                self.value(&message.get_field(&field), &field.kind())
            }
            JsonForm::Dynamic => match message.fields().next() {
                Some((field, value)) => self.value(value, &field.kind()),
                None => self.push("null"),
            },
            JsonForm::Any => self.any(&descriptor, &message.transcode_to().ok()?),
        })
    }

    /// Writes the fields that are set, and the default of each field for which unset and default are the same.
    fn fields(&mut self, message: &DynamicMessage) -> Result<(), Error> {
        let descriptor = message.descriptor();
        for field in Field::all(&descriptor) {
            let value = match &field {
                Field::Declared(it) if message.has_field(it) || !it.supports_presence() => message.get_field(it),
                Field::Extension(it) if message.has_extension(it) => message.get_extension(it),
                _ if field.is_required() => {
                    return Err(Error(format!("the required field {}.{} is missing", descriptor.name(), field.name())));
                }
                _ => continue,
            };
            self.key(field.name())?;
            self.value(&value, &field.kind())?;
        }
        Ok(())
    }

    /// Writes the content in base64 under `@bytes` if its type is unknown or it does not decode.
    fn any(&mut self, descriptor: &MessageDescriptor, any: &prost_types::Any) -> Result<(), Error> {
        self.push("{")?;
        self.key("@type")?;
        self.scalar(&any.type_url)?;
        let content_type = type_of_url(descriptor, &any.type_url);
        match content_type.and_then(|it| DynamicMessage::decode(it, any.value.as_slice()).ok()) {
            Some(content) if JsonForm::of(&content.descriptor()) == JsonForm::Object => self.fields(&content)?,
            Some(content) => {
                self.key("value")?;
                self.message(&content)?;
            }
            None => {
                self.key("@bytes")?;
                self.scalar(BASE64_STANDARD.encode(&any.value))?;
            }
        }
        self.push("}")
    }

    fn value(&mut self, value: &Value, kind: &Kind) -> Result<(), Error> {
        match value {
            Value::Bool(value) => self.scalar(value),
            Value::I32(value) => self.scalar(value),
            Value::U32(value) => self.scalar(value),
            Value::I64(value) => self.scalar(value.to_string()),
            Value::U64(value) => self.scalar(value.to_string()),
            Value::F32(value) if value.is_finite() => self.scalar(value),
            Value::F64(value) if value.is_finite() => self.scalar(value),
            Value::F32(value) => self.scalar(value.to_string().replace("inf", "Infinity")),
            Value::F64(value) => self.scalar(value.to_string().replace("inf", "Infinity")),
            Value::String(value) => self.scalar(value),
            Value::Bytes(value) => self.scalar(BASE64_STANDARD.encode(value)),
            Value::EnumNumber(number) => match kind.as_enum().and_then(|it| it.get_value(*number)) {
                Some(value) if value.parent_enum().full_name() == "google.protobuf.NullValue" => self.push("null"),
                Some(value) => self.scalar(value.name()),
                None => self.scalar(number),
            },
            Value::Message(message) => self.message(message),
            Value::List(values) => {
                self.push("[")?;
                for value in values {
                    self.separate()?;
                    self.value(value, kind)?;
                }
                self.push("]")
            }
            Value::Map(entries) => {
                let value_kind = kind.as_message().map_or(Kind::Bytes, |it| it.map_entry_value_field().kind());
                self.push("{")?;
                for (key, value) in entries.iter().collect::<BTreeMap<_, _>>() {
                    self.key(&key_text(key))?;
                    self.value(value, &value_kind)?;
                }
                self.push("}")
            }
        }
    }
}

fn key_text(key: &MapKey) -> String {
    match key {
        MapKey::Bool(key) => key.to_string(),
        MapKey::I32(key) => key.to_string(),
        MapKey::I64(key) => key.to_string(),
        MapKey::U32(key) => key.to_string(),
        MapKey::U64(key) => key.to_string(),
        MapKey::String(key) => key.clone(),
    }
}
