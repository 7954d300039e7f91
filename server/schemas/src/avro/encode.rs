//! Converts JSON to a value of the reduced schema (see `binary.rs`).

use apache_avro::types::Value;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use super::binary::{MAX_VALUE_MEMORY, record, too_deep, too_large};
use super::graph::{Field, Graph, Kind, Node, NodeId, Record};
use super::json;
use super::logical::Logical;
use crate::tree::{Json, Member};
use crate::{Error, MAX_DEPTH};

/// The memory that is counted for each value, in addition to its text.
const BYTES_PER_VALUE: usize = 56;

pub(super) fn from_json(graph: &Graph, text: &str) -> Result<Value, Error> {
    let json = json::parse(text).map_err(Error)?;
    let mut converter = Converter { graph, spent: 0, is_in_default: false };
    converter.value(graph.root, &json, 0).map_err(|mismatch| {
        let path: String = mismatch.path.into_iter().rev().collect();
        Error(format!("{}{path}: {}", graph[graph.root].path_name(), mismatch.message))
    })
}

/// Why JSON is not a value of a type.
struct Mismatch {
    /// The fields and indexes that lead to the value, innermost first.
    path: Vec<String>,
    message: String,
}

impl Mismatch {
    fn new(message: String) -> Self {
        Self { path: Vec::new(), message }
    }

    fn within(mut self, part: String) -> Self {
        self.path.push(part);
        self
    }
}

struct Converter<'a> {
    graph: &'a Graph,
    /// Counts memory, including that of branches that did not fit. It therefore also limits the time, which nested
    /// unions and nested defaults would make exponential.
    spent: usize,
    /// A default has the specification's form: a character for each byte, and no wrapper around a union's value.
    is_in_default: bool,
}

impl Converter<'_> {
    fn spend(&mut self, bytes: usize) -> Result<(), Mismatch> {
        self.spent += bytes;
        if self.spent > MAX_VALUE_MEMORY { Err(Mismatch::new(too_large())) } else { Ok(()) }
    }

    /// `depth` is the number of records, arrays and maps that enclose the value.
    fn value(&mut self, id: NodeId, json: &Json, depth: usize) -> Result<Value, Mismatch> {
        if depth > MAX_DEPTH {
            return Err(Mismatch::new(too_deep()));
        }
        let node = &self.graph[id];
        let text_bytes = if let Json::String(text) | Json::Number(text) = json { text.len() } else { 0 };
        let fixed_bytes = if let Kind::Fixed(size) = node.kind { size } else { 0 };
        self.spend(BYTES_PER_VALUE + text_bytes.max(fixed_bytes))?;
        match (&node.kind, json) {
            (Kind::Union(branches), _) => self.union(branches, json, depth),
            (Kind::Record(fields), Json::Object(members)) => self.record(fields, members, depth),
            (Kind::Array(item_type), Json::Array(items)) => {
                let convert = |(index, item)| {
                    self.value(*item_type, item, depth + 1).map_err(|mismatch| mismatch.within(format!("[{index}]")))
                };
                items.iter().enumerate().map(convert).collect::<Result<_, _>>().map(Value::Array)
            }
            (Kind::Map(value_type), Json::Object(members)) => {
                let convert = |(key, value): &Member| {
                    self.spend(2 * BYTES_PER_VALUE + key.len())?;
                    let value = self.value(*value_type, value, depth + 1);
                    let value = value.map_err(|mismatch| mismatch.within(format!("[\"{key:.60}\"]")))?;
                    Ok(record([Value::String(key.clone()), value]))
                };
                members.iter().map(convert).collect::<Result<_, _>>().map(Value::Array)
            }
            _ => self.scalar(node, json).ok_or_else(|| expected(&expectation(node), json)),
        }
    }

    fn scalar(&self, node: &Node, json: &Json) -> Option<Value> {
        let integer = || json.as_number().or_else(|| node.logical?.parse_integer(json.as_str()?));
        Some(match (&node.kind, json) {
            (Kind::Null, Json::Null) => Value::Null,
            (Kind::Boolean, Json::Boolean(value)) => Value::Boolean(*value),
            (Kind::Int, _) => Value::Int(i32::try_from(integer()?).ok()?),
            (Kind::Long, _) => Value::Long(integer()?),
            (Kind::Float, _) => Value::Float(self.float(json)?),
            (Kind::Double, _) => Value::Double(self.float(json)?),
            (Kind::String, Json::String(text)) => Value::String(text.clone()),
            (Kind::Bytes, _) => Value::Bytes(self.bytes(node, json, None)?),
            (Kind::Fixed(size), _) => {
                Value::Fixed(*size, self.bytes(node, json, Some(*size)).filter(|bytes| bytes.len() == *size)?)
            }
            (Kind::Enum(enumeration), Json::String(symbol)) => {
                Value::Enum(u32::try_from(*enumeration.positions.get(symbol)?).ok()?, String::new())
            }
            _ => return None,
        })
    }

    fn float<T: Copy + Into<f64> + std::str::FromStr>(&self, json: &Json) -> Option<T> {
        match json.as_str() {
            Some(text) if self.is_in_default || matches!(text, "NaN" | "Infinity" | "-Infinity") => text.parse().ok(),
            _ => json.as_number().filter(|number: &T| (*number).into().is_finite()),
        }
    }

    fn bytes(&self, node: &Node, json: &Json, size: Option<usize>) -> Option<Vec<u8>> {
        match (json, node.logical) {
            (Json::String(text), _) if self.is_in_default => text.chars().map(|c| u8::try_from(c).ok()).collect(),
            (Json::String(text), Some(logical)) | (Json::Number(text), Some(logical @ Logical::Decimal { .. })) => {
                logical.parse_bytes(text, size)
            }
            (Json::String(text), None) => STANDARD.decode(text).ok(),
            _ => None,
        }
    }

    fn record(&mut self, schema: &Record, members: &[Member], depth: usize) -> Result<Value, Mismatch> {
        self.spend(size_of::<usize>() * (schema.fields.len() + members.len()))?;
        let mut given = vec![None; schema.fields.len()];
        for (key, value) in members {
            match schema.positions.get(key) {
                Some(position) => given[*position] = Some(value),
                None if self.is_in_default => {}
                None => return Err(Mismatch::new(format!("the schema has no field \"{key:.60}\""))),
            }
        }
        let convert = |(field, json): (&Field, Option<&Json>)| {
            self.field(field, json, depth + 1).map_err(|mismatch| mismatch.within(format!(".{}", field.name)))
        };
        schema.fields.iter().zip(given).map(convert).collect::<Result<Vec<_>, _>>().map(record)
    }

    fn field(&mut self, field: &Field, json: Option<&Json>, depth: usize) -> Result<Value, Mismatch> {
        match (json, &field.default) {
            (Some(json), _) => self.value(field.node, json, depth),
            (None, Some(default)) => {
                let was_in_default = std::mem::replace(&mut self.is_in_default, true);
                let value = self.value(field.node, default, depth);
                self.is_in_default = was_in_default;
                value.map_err(|mismatch| match was_in_default {
                    true => mismatch,
                    false => {
                        Mismatch::new(format!("the field is missing, and its default fails: {}", mismatch.message))
                    }
                })
            }
            (None, None) => Err(Mismatch::new("the field is missing, and has no default".to_owned())),
        }
    }

    /// Tries the branch that a wrapper `{"type": value}` names, and then the branches in the order of [`rank`].
    /// If none fits, returns the error of the first attempt.
    fn union(&mut self, branches: &[NodeId], json: &Json, depth: usize) -> Result<Value, Mismatch> {
        let graph = self.graph;
        self.spend(branches.len())?;
        let mut attempts = Vec::new();
        for (position, branch) in (0_u32..).zip(branches) {
            let node = &graph[*branch];
            if self.is_in_default {
                attempts.extend(rank(node, json).map(|_| (0, position, json)));
                continue;
            }
            if let [(key, value)] = json.members()
                && key == node.type_name()
            {
                attempts.push((0, position, value));
            }
            attempts.extend(rank(node, json).map(|rank| (rank, position, json)));
        }
        attempts.sort_by_key(|(rank, ..)| *rank);
        let mut first_mismatch = None;
        for (_, position, json) in attempts {
            let branch = branches[position as usize];
            match self.value(branch, json, depth) {
                Ok(value) => {
                    let value = if matches!(graph[branch].kind, Kind::Map(_)) { record([value]) } else { value };
                    return Ok(Value::Union(position, Box::new(value)));
                }
                Err(mismatch) if self.spent > MAX_VALUE_MEMORY => return Err(mismatch),
                Err(mismatch) => first_mismatch = first_mismatch.or(Some(mismatch)),
            }
        }
        Err(first_mismatch.unwrap_or_else(|| {
            let names: Vec<_> = branches.iter().take(10).map(|branch| graph[*branch].type_name()).collect();
            let more = if branches.len() > names.len() { ", ..." } else { "" };
            expected(&format!("one of [{}{more}]", names.join(", ")), json)
        }))
    }
}

/// Orders the branches of a union for a value, from 1. A branch that would decode to the same JSON comes first.
/// Returns `None` if the branch cannot hold this kind of JSON.
fn rank(node: &Node, json: &Json) -> Option<u8> {
    match (&node.kind, json) {
        (Kind::Null, Json::Null) | (Kind::Boolean, Json::Boolean(_)) | (Kind::Array(_), Json::Array(_)) => Some(1),
        (Kind::Int | Kind::Long, Json::Number(_)) => {
            let text = node.logical.and_then(|logical| logical.format_integer(json.as_number()?));
            Some(if text.is_none() { 1 } else { 2 })
        }
        (Kind::Float, Json::Number(_)) => {
            let printed = json.as_number::<f32>().and_then(|number| format!("{number:?}").parse::<f64>().ok());
            Some(if printed == json.as_number() { 3 } else { 5 })
        }
        (Kind::Double, Json::Number(_)) => Some(4),
        (Kind::Bytes | Kind::Fixed(_), Json::Number(_)) => node.logical.map(|_| 6),
        (Kind::Enum(_), Json::String(_)) => Some(1),
        (Kind::String, Json::String(_)) => Some(2),
        (Kind::Bytes | Kind::Fixed(_), Json::String(_)) if node.logical.is_none() => Some(4),
        (Kind::Float | Kind::Double, Json::String(_)) => Some(5),
        (_, Json::String(_)) => node.logical.map(|_| 3),
        (Kind::Record(record), Json::Object(members)) => Some(if record.fields.len() == members.len() { 1 } else { 3 }),
        (Kind::Map(_), Json::Object(_)) => Some(2),
        _ => None,
    }
}

fn expectation(node: &Node) -> String {
    match (&node.kind, node.logical) {
        (_, Some(logical)) => logical.describe(),
        (Kind::Bytes, None) => "bytes in base64".to_owned(),
        (Kind::Fixed(size), None) => format!("{size} bytes in base64"),
        (Kind::Enum(_), None) => format!("a symbol of {}", node.describe()),
        _ => node.describe(),
    }
}

fn expected(expectation: &str, found: &Json) -> Mismatch {
    Mismatch::new(format!("expected {expectation}, found {}", found.describe()))
}
