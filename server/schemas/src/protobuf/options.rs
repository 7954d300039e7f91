//! Prints options and constants in `.proto` syntax.

use prost_reflect::prost_types::UninterpretedOption;
use prost_reflect::{DynamicMessage, Kind, Value};

use super::field::Field;
use super::lenient::{declared_name, unresolved_options};

/// Returns `name = value` for each option, in the order of their field numbers.
/// Omits a descriptor's option that neither the schema nor an import declares, because text cannot name it.
pub(super) fn assignments(options: &DynamicMessage) -> Vec<String> {
    let declared = options.fields().map(|(field, value)| (field.name().to_owned(), field.kind(), value));
    let custom = options.extensions().map(|(field, value)| {
        // Confluent's clients recognize their options by the name without the leading dot.
        let dot = if field.package_name() == "confluent" { "" } else { "." };
        (format!("({dot}{})", field.full_name()), field.kind(), value)
    });
    let mut result = Vec::new();
    for (name, kind, value) in declared.chain(custom) {
        result.extend(constants(value, &kind).iter().map(|constant| format!("{name} = {constant}")));
    }
    result.extend(unresolved_options(options));
    result
}

/// Returns `name = value` for an option whose type is unknown.
pub(super) fn uninterpreted_assignment(option: &UninterpretedOption) -> String {
    let parts = option.name.iter().map(|part| match (part.is_extension, part.name_part.strip_prefix(".confluent.")) {
        (true, Some(name)) => format!("(confluent.{name})"),
        (true, None) => format!("({})", part.name_part),
        (false, _) => part.name_part.clone(),
    });
    let values = [
        option.identifier_value.clone(),
        option.positive_int_value.map(|it| it.to_string()),
        option.negative_int_value.map(|it| it.to_string()),
        option.double_value.map(|it| format!("{it:?}").to_lowercase()),
        option.string_value.as_deref().map(|it| str::from_utf8(it).map_or_else(|_| quote_bytes(it), quote)),
        option.aggregate_value.as_ref().map(|it| format!("{{ {it} }}")),
    ];
    format!("{} = {}", Vec::from_iter(parts).join("."), String::from_iter(values.into_iter().flatten()))
}

/// Returns the options of a field, including `default` and `json_name`, which a descriptor stores elsewhere.
pub(super) fn field_assignments(field: &Field) -> Vec<String> {
    let proto = field.proto();
    let mut result = Vec::new();
    if let Some(default) = &proto.default_value {
        match field.kind() {
            // Several names can have the same number.
            Kind::Enum(_) => result.push(format!("default = {default}")),
            kind => result.extend(constants(&field.default_value(), &kind).iter().map(|it| format!("default = {it}"))),
        }
    }
    let json_name = declared_name(proto.json_name());
    if matches!(field, Field::Declared(_)) && json_name != camel_case(field.name()) {
        result.push(format!("json_name = {}", quote(json_name)));
    }
    result.extend(assignments(&field.options()));
    result
}

/// Removes the underscores of `name`, and capitalizes the letter after each.
pub(super) fn camel_case(name: &str) -> String {
    let mut words = name.split('_');
    let mut result = words.next().unwrap_or_default().to_owned();
    for word in words {
        let mut letters = word.chars();
        result.extend(letters.next().map(|it| it.to_ascii_uppercase()));
        result.extend(letters);
    }
    result
}

/// Returns one constant for a singular value, and one for each element of a list or a map.
fn constants(value: &Value, kind: &Kind) -> Vec<String> {
    let constant = match value {
        Value::Bool(value) => value.to_string(),
        Value::I32(value) => value.to_string(),
        Value::I64(value) => value.to_string(),
        Value::U32(value) => value.to_string(),
        Value::U64(value) => value.to_string(),
        // The debug form uses an exponent where the digits would overflow an integer literal.
        Value::F32(value) => format!("{value:?}").to_lowercase(),
        Value::F64(value) => format!("{value:?}").to_lowercase(),
        Value::String(value) => quote(value),
        Value::Bytes(value) => quote_bytes(value),
        Value::EnumNumber(number) => {
            let value = kind.as_enum().and_then(|it| it.values().find(|value| value.number() == *number));
            value.map_or_else(|| number.to_string(), |it| it.name().to_owned())
        }
        Value::Message(message) => aggregate(message),
        Value::List(values) => return values.iter().flat_map(|it| constants(it, kind)).collect(),
        Value::Map(entries) => {
            let value_kind = kind.as_message().map_or(Kind::Bytes, |it| it.map_entry_value_field().kind());
            let entries = entries.iter().map(|(key, value)| {
                let key = constants(&key.clone().into(), kind).concat();
                format!("{{ key: {key}, value: {} }}", constants(value, &value_kind).concat())
            });
            let mut entries: Vec<_> = entries.collect();
            entries.sort();
            return entries;
        }
    };
    vec![constant]
}

/// Prints a message in the text format: `{ doc: "Name", tags: ["PII"] }`.
fn aggregate(message: &DynamicMessage) -> String {
    let declared = message.fields().map(|(field, value)| (Field::Declared(field), value));
    let extensions = message.extensions().map(|(field, value)| (Field::Extension(field), value));
    let entries = declared.chain(extensions).map(|(field, value)| {
        let kind = field.kind();
        let name = match (&field, &kind) {
            (Field::Declared(_), Kind::Message(group)) if field.is_group() => group.name(),
            _ => field.name(),
        };
        let values = constants(value, &kind).join(", ");
        if field.is_repeated() { format!("{name}: [{values}]") } else { format!("{name}: {values}") }
    });
    let entries: Vec<_> = entries.collect();
    if entries.is_empty() { "{}".to_owned() } else { format!("{{ {} }}", entries.join(", ")) }
}

/// Returns a string literal.
pub(super) fn quote(text: &str) -> String {
    let escaped = text.chars().map(|it| if it.is_ascii() { escape(it as u8) } else { it.to_string() });
    format!("\"{}\"", escaped.collect::<String>())
}

fn quote_bytes(bytes: &[u8]) -> String {
    format!("\"{}\"", bytes.iter().copied().map(escape).collect::<String>())
}

fn escape(byte: u8) -> String {
    match byte {
        b'"' | b'\\' => format!("\\{}", char::from(byte)),
        b'\n' => "\\n".to_owned(),
        b' '..=b'~' => char::from(byte).to_string(),
        _ => format!("\\{byte:03o}"),
    }
}
