//! Reads a configuration file in TOML.

use std::collections::BTreeMap;

/// Parses TOML into a flat map with dotted keys, so `log.retention.ms = 1` and `[log] retention.ms = 1` are equivalent.
///
/// # Errors
/// A clause that quotes no value.
pub(super) fn read_toml(text: &str) -> Result<BTreeMap<String, String>, String> {
    let table: toml::Table = text.parse().map_err(|error| {
        let rule = "a file whose name does not end in .properties must be valid TOML";
        format!("{}; {rule}", describe_toml_error(text, &error))
    })?;
    let mut values = BTreeMap::new();
    flatten("", &toml::Value::Table(table), &mut values)?;
    Ok(values)
}

/// Returns the line number and the cause of an `error` in `text`. The full error would quote the line, which may have a
/// secret.
pub(crate) fn describe_toml_error(text: &str, error: &toml::de::Error) -> String {
    let line = 1 + error.span().map_or(0, |span| text.bytes().take(span.start).filter(|byte| *byte == b'\n').count());
    format!("line {line}: {}", error.message())
}

fn flatten(name: &str, value: &toml::Value, values: &mut BTreeMap<String, String>) -> Result<(), String> {
    let toml::Value::Table(table) = value else {
        let value = format_value(name, value)?;
        // To TOML, `a.b` and `"a.b"` are different keys.
        if values.insert(name.to_owned(), value.clone()).is_some_and(|other| other != value) {
            return Err(format!("it gives {name} two different values; remove one of them"));
        }
        return Ok(());
    };
    for (key, value) in table {
        let name = if name.is_empty() { key.clone() } else { format!("{name}.{key}") };
        flatten(&name, value, values)?;
    }
    Ok(())
}

/// Formats a TOML value as a Kafka config value. Arrays become comma-separated lists.
fn format_value(name: &str, value: &toml::Value) -> Result<String, String> {
    Ok(match value {
        toml::Value::String(text) => text.clone(),
        toml::Value::Integer(number) => number.to_string(),
        toml::Value::Float(number) => number.to_string(),
        toml::Value::Boolean(flag) => flag.to_string(),
        toml::Value::Array(list) => {
            list.iter().map(|value| format_value(name, value)).collect::<Result<Vec<_>, _>>()?.join(",")
        }
        toml::Value::Table(_) | toml::Value::Datetime(_) => {
            return Err(format!("the setting {name} must be a string, a number, a boolean or an array of these"));
        }
    })
}
