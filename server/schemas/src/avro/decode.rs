//! Prints a value of the reduced schema (see `binary.rs`) as JSON for people.

use apache_avro::types::Value;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::binary::too_deep;
use super::graph::{Graph, Kind, NodeId};
use crate::tree::{push_key, push_separator, push_string};
use crate::{Error, MAX_DECODED_BYTES, MAX_DEPTH};

pub(super) fn to_json(graph: &Graph, value: &Value) -> Result<String, Error> {
    let mut printer = ValuePrinter { graph, out: String::new() };
    printer.value(graph.root, value, 0).map_err(Error)?;
    Ok(printer.out)
}

struct ValuePrinter<'a> {
    graph: &'a Graph,
    out: String,
}

impl ValuePrinter<'_> {
    /// `depth` is the number of records, arrays and maps that enclose the value.
    fn value(&mut self, id: NodeId, value: &Value, depth: usize) -> Result<(), String> {
        if depth > MAX_DEPTH {
            return Err(too_deep());
        }
        let node = &self.graph[id];
        match (&node.kind, value) {
            (_, Value::Null) => self.out.push_str("null"),
            (_, Value::Boolean(value)) => self.out.push_str(if *value { "true" } else { "false" }),
            (_, Value::Int(number)) => self.integer(id, i64::from(*number)),
            (_, Value::Long(number)) => self.integer(id, *number),
            (_, Value::Float(number)) => self.float(*number),
            (_, Value::Double(number)) => self.float(*number),
            (_, Value::String(text)) => push_string(&mut self.out, text),
            (_, Value::Bytes(bytes) | Value::Fixed(_, bytes)) => match node.logical {
                Some(logical) => push_string(&mut self.out, &logical.format_bytes(bytes)?),
                None => push_string(&mut self.out, &STANDARD.encode(bytes)),
            },
            (Kind::Enum(enumeration), Value::Enum(position, _)) => {
                push_string(&mut self.out, &enumeration.symbols[*position as usize]);
            }
            (Kind::Array(item_type), Value::Array(items)) => {
                self.out.push('[');
                for item in items {
                    push_separator(&mut self.out);
                    self.value(*item_type, item, depth + 1)?;
                }
                self.out.push(']');
            }
            (Kind::Map(value_type), _) => {
                self.out.push('{');
                for (key, value) in entries(value) {
                    push_key(&mut self.out, key);
                    self.value(*value_type, value, depth + 1)?;
                }
                self.out.push('}');
            }
            (Kind::Record(record), Value::Record(values)) => {
                self.out.push('{');
                for (field, (_, value)) in record.fields.iter().zip(values) {
                    push_key(&mut self.out, &field.name);
                    self.value(field.node, value, depth + 1)?;
                }
                self.out.push('}');
            }
            (Kind::Union(branches), Value::Union(position, value)) => {
                self.branch(branches, branches[*position as usize], value, depth)?;
            }
            _ => return Err(format!("the decoded value is not of the type {}", node.describe())),
        }
        if self.out.len() > MAX_DECODED_BYTES {
            return Err(format!("the value takes more than {} MiB as JSON", MAX_DECODED_BYTES >> 20));
        }
        Ok(())
    }

    /// Omits the wrapper `{"type": value}`, unless the value itself looks like one. For example, the map
    /// `{"int": 1}` in a union with `int` would be encoded again as the number 1.
    fn branch(&mut self, branches: &[NodeId], branch: NodeId, value: &Value, depth: usize) -> Result<(), String> {
        let graph = self.graph;
        let only_key = match &graph[branch].kind {
            Kind::Record(record) if record.fields.len() == 1 => Some(record.fields[0].name.as_str()),
            Kind::Map(_) if entries(value).count() == 1 => entries(value).next().map(|(key, _)| key),
            _ => None,
        };
        if !only_key.is_some_and(|key| branches.iter().any(|branch| graph[*branch].type_name() == key)) {
            return self.value(branch, value, depth);
        }
        self.out.push('{');
        push_key(&mut self.out, graph[branch].type_name());
        self.value(branch, value, depth)?;
        self.out.push('}');
        Ok(())
    }

    fn integer(&mut self, id: NodeId, number: i64) {
        match self.graph[id].logical.and_then(|logical| logical.format_integer(number)) {
            Some(text) => push_string(&mut self.out, &text),
            None => self.out.push_str(&number.to_string()),
        }
    }

    /// A finite number always has a fraction or an exponent, which tells it from an integer in a union.
    fn float<T: Copy + Into<f64> + std::fmt::Debug>(&mut self, number: T) {
        match number.into() {
            f64::INFINITY => self.out.push_str("\"Infinity\""),
            f64::NEG_INFINITY => self.out.push_str("\"-Infinity\""),
            wide if wide.is_nan() => self.out.push_str("\"NaN\""),
            _ => self.out.push_str(&format!("{number:?}")),
        }
    }
}

/// Returns the keys and values of a map, which is wrapped in a record if it is a branch of a union.
fn entries(map: &Value) -> impl Iterator<Item = (&str, &Value)> {
    let array = if let [(_, array)] = fields(map) { array } else { map };
    let entries = if let Value::Array(entries) = array { entries.as_slice() } else { &[] };
    entries.iter().filter_map(|entry| match fields(entry) {
        [(_, Value::String(key)), (_, value)] => Some((key.as_str(), value)),
        _ => None,
    })
}

fn fields(value: &Value) -> &[(String, Value)] {
    if let Value::Record(fields) = value { fields } else { &[] }
}
