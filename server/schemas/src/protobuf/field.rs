//! One view of ordinary fields and extensions, which `prost-reflect` describes with separate types.

use prost_reflect::prost_types::FieldDescriptorProto;
use prost_reflect::prost_types::field_descriptor_proto::{Label, Type};
use prost_reflect::{
    DynamicMessage, ExtensionDescriptor, FieldDescriptor, Kind, MessageDescriptor, OneofDescriptor, Value,
};

use super::lenient::declared_name;

/// A field that a message declares, or that an `extend` block adds to it.
#[derive(Clone, Debug)]
pub(super) enum Field {
    Declared(FieldDescriptor),
    Extension(ExtensionDescriptor),
}

impl Field {
    /// The fields that `message` declares, in the order of the schema and not of their numbers.
    pub(super) fn declared(message: &MessageDescriptor) -> impl Iterator<Item = Self> {
        let protos = message.descriptor_proto().field.iter();
        protos.filter_map(|it| message.get_field(it.number().cast_unsigned())).map(Self::Declared)
    }

    /// The declared fields of `message`, and then its extensions.
    pub(super) fn all(message: &MessageDescriptor) -> impl Iterator<Item = Self> {
        Self::declared(message).chain(message.extensions().map(Self::Extension))
    }

    /// The declared field of `message` that has this name, or else this JSON name.
    pub(super) fn find(message: &MessageDescriptor, name: &str) -> Option<FieldDescriptor> {
        let with_suffix = || message.fields().find(|it| declared_name(it.name()) == name);
        message.get_field_by_name(name).or_else(with_suffix).or_else(|| message.get_field_by_json_name(name))
    }

    pub(super) fn proto(&self) -> &FieldDescriptorProto {
        match self {
            Self::Declared(field) => field.field_descriptor_proto(),
            Self::Extension(field) => field.field_descriptor_proto(),
        }
    }

    /// The name in JSON values and in errors. An extension has its full name in square brackets.
    pub(super) fn name(&self) -> &str {
        match self {
            Self::Declared(field) => declared_name(field.name()),
            Self::Extension(field) => field.json_name(),
        }
    }

    pub(super) fn number(&self) -> i32 {
        self.proto().number()
    }

    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Declared(field) => field.kind(),
            Self::Extension(field) => field.kind(),
        }
    }

    pub(super) fn options(&self) -> DynamicMessage {
        match self {
            Self::Declared(field) => field.options(),
            Self::Extension(field) => field.options(),
        }
    }

    pub(super) fn default_value(&self) -> Value {
        match self {
            Self::Declared(field) => Value::default_value_for_field(field),
            Self::Extension(field) => Value::default_value_for_extension(field),
        }
    }

    pub(super) fn is_required(&self) -> bool {
        self.proto().label() == Label::Required
    }

    /// True for lists and for maps.
    pub(super) fn is_repeated(&self) -> bool {
        self.proto().label() == Label::Repeated
    }

    pub(super) fn is_group(&self) -> bool {
        self.proto().r#type() == Type::Group
    }

    /// The entry type, if the field is a map.
    pub(super) fn map_entry(&self) -> Option<MessageDescriptor> {
        self.kind().as_message().filter(|it| self.is_repeated() && it.is_map_entry()).cloned()
    }

    /// The `oneof` that the schema declares around the field. A descriptor also has one for each `optional` field
    /// of proto3, which does not count.
    pub(super) fn oneof(&self) -> Option<OneofDescriptor> {
        match self {
            Self::Declared(field) if !self.proto().proto3_optional() => field.containing_oneof(),
            _ => None,
        }
    }
}

/// The keyword of a scalar type, or the full name of a message or an enum with a leading dot.
pub(super) fn type_name(kind: &Kind) -> String {
    let keyword = match kind {
        Kind::Message(message) => return format!(".{}", message.full_name()),
        Kind::Enum(enumeration) => return format!(".{}", enumeration.full_name()),
        Kind::Double => "double",
        Kind::Float => "float",
        Kind::Int32 => "int32",
        Kind::Int64 => "int64",
        Kind::Uint32 => "uint32",
        Kind::Uint64 => "uint64",
        Kind::Sint32 => "sint32",
        Kind::Sint64 => "sint64",
        Kind::Fixed32 => "fixed32",
        Kind::Fixed64 => "fixed64",
        Kind::Sfixed32 => "sfixed32",
        Kind::Sfixed64 => "sfixed64",
        Kind::Bool => "bool",
        Kind::String => "string",
        Kind::Bytes => "bytes",
    };
    keyword.to_owned()
}

/// The type of a map as a schema spells it: `map<string, int32>`.
pub(super) fn map_type_name(entry: &MessageDescriptor) -> String {
    let key = type_name(&entry.map_entry_key_field().kind());
    let value = type_name(&entry.map_entry_value_field().kind());
    format!("map<{key}, {value}>")
}

/// How the JSON mapping shows a message. Some types of `google.protobuf` are not objects of their fields.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum JsonForm {
    Object,
    /// A string with its own syntax, such as a timestamp.
    Text,
    /// The value of the only field.
    Wrapper,
    /// Any JSON value: `google.protobuf.Value`.
    Dynamic,
    /// The contained message, with its type under `@type`.
    Any,
}

impl JsonForm {
    pub(super) fn of(message: &MessageDescriptor) -> Self {
        match message.full_name().strip_prefix("google.protobuf.").unwrap_or_default() {
            "Timestamp" | "Duration" | "FieldMask" => Self::Text,
            "Struct" | "ListValue" | "DoubleValue" | "FloatValue" | "Int64Value" | "UInt64Value" | "Int32Value"
            | "UInt32Value" | "BoolValue" | "StringValue" | "BytesValue" => Self::Wrapper,
            "Value" => Self::Dynamic,
            "Any" => Self::Any,
            _ => Self::Object,
        }
    }
}

/// The message type that the URL of an `Any` names, if the schema or one of its imports declares it.
pub(super) fn type_of_url(any: &MessageDescriptor, url: &str) -> Option<MessageDescriptor> {
    any.parent_pool().get_message_by_name(url.rsplit('/').next()?)
}
