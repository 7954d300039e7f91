//! Builds the graph of a schema by the rules of Avro's Java parser.
//!
//! Defaults, aliases and namespaces are not validated here, because registries hold schemas with invalid ones.
//! [`super::flaws`] has the further rules for a new schema. An optional attribute that should be a string counts as
//! absent if it has another type.

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{Enum, Field, Graph, Kind, Named, Node, NodeId, Record, full_name, split_name};
use super::json;
use super::logical::Logical;
use super::print::{canonical_default, canonical_members};
use crate::tree::{Json, Member};
use crate::{Error, MAX_DEPTH, Source};

/// Every type holds a copy of its namespace, so a long namespace would multiply the memory of a schema.
const MAX_NAME_BYTES: usize = 1_000;

/// These attributes are never properties. A type that has no use for one drops it, as in Java.
const TYPE_ATTRIBUTES: [&str; 10] =
    ["type", "name", "namespace", "doc", "aliases", "fields", "symbols", "size", "items", "values"];
const FIELD_ATTRIBUTES: [&str; 6] = ["name", "type", "doc", "default", "order", "aliases"];

pub(super) fn parse(source: &Source) -> Result<Graph, Error> {
    let mut graph = Graph::default();
    for reference in &source.references {
        let name = &reference.name;
        Parser::document(&mut graph, &reference.text)
            .map_err(|error| Error(format!("in the reference {name}: {error}")))?;
    }
    graph.first_own = graph.nodes.len();
    graph.root = Parser::document(&mut graph, &source.text).map_err(Error)?;
    Ok(graph)
}

/// The first definition of each full name in a document.
type Definitions<'a> = BTreeMap<String, &'a Json>;

fn collect_definitions<'a>(json: &'a Json, namespace: &str, found: &mut Definitions<'a>) {
    match (json, json.get_str("type")) {
        (Json::Array(branches), _) => branches.iter().for_each(|it| collect_definitions(it, namespace, found)),
        (_, Some("array")) => json.get("items").into_iter().for_each(|it| collect_definitions(it, namespace, found)),
        (_, Some("map")) => json.get("values").into_iter().for_each(|it| collect_definitions(it, namespace, found)),
        (_, Some("record" | "error" | "enum" | "fixed")) => {
            let Ok(Named { name, .. }) = named(json, namespace) else { return };
            found.entry(name.clone()).or_insert(json);
            let types = required_array(json, "fields").unwrap_or_default().iter().filter_map(|it| it.get("type"));
            types.for_each(|it| collect_definitions(it, split_name(&name).0, found));
        }
        _ => {}
    }
}

/// Adds the types of one document to a graph. A type that is used before its definition is parsed at that use.
struct Parser<'a> {
    graph: &'a mut Graph,
    definitions: Definitions<'a>,
    /// The definitions whose parsing has begun, by their addresses.
    begun: BTreeMap<*const Json, NodeId>,
    /// The records whose fields are being parsed, outermost first.
    open_records: Vec<NodeId>,
    /// The innermost field that is being parsed, as its record and its name.
    field: Option<(NodeId, String)>,
}

impl Parser<'_> {
    fn document(graph: &mut Graph, text: &str) -> Result<NodeId, String> {
        let json = json::parse(text)?;
        let mut definitions = Definitions::new();
        collect_definitions(&json, "", &mut definitions);
        let mut parser = Parser { graph, definitions, begun: BTreeMap::new(), open_records: Vec::new(), field: None };
        parser.node(&json, "", 0).map_err(|error| match &parser.field {
            Some((record, field)) => format!("field {}.{field:.100}: {error}", parser.graph[*record].path_name()),
            None => error,
        })
    }

    /// `depth` is the number of types that enclose this one.
    fn node(&mut self, json: &Json, namespace: &str, depth: usize) -> Result<NodeId, String> {
        if depth > MAX_DEPTH {
            return Err(format!("the schema is nested deeper than {MAX_DEPTH} levels"));
        }
        let keyword = match json {
            Json::Array(branches) => return self.union(branches, namespace, depth),
            Json::String(name) => name,
            Json::Object(_) => required_string(json, "type")?,
            _ => return Err(format!("expected a type's name, an object or an array, found {}", json.describe())),
        };
        let kind = match (keyword, json) {
            ("record" | "error" | "enum" | "fixed", Json::Object(_)) => {
                return self.definition(json, keyword, namespace, depth);
            }
            ("array", Json::Object(_)) => Kind::Array(self.node(required(json, "items")?, namespace, depth + 1)?),
            ("map", Json::Object(_)) => Kind::Map(self.node(required(json, "values")?, namespace, depth + 1)?),
            _ => match Kind::primitive(keyword) {
                Some(kind) => kind,
                None => return self.find(keyword, namespace, depth),
            },
        };
        Ok(self.add(kind, None, json))
    }

    fn add(&mut self, kind: Kind, named: Option<Named>, json: &Json) -> NodeId {
        let mut properties = properties(json, &TYPE_ATTRIBUTES);
        if matches!(kind, Kind::Enum(_)) {
            properties.retain(|(key, _)| key != "default");
        }
        let logical = Logical::of(&kind, json);
        self.graph.nodes.push(Node { kind, named, properties, logical });
        self.graph.nodes.len() - 1
    }

    /// A simple name is looked up in the enclosing namespace, and then in the empty namespace.
    fn find(&mut self, name: &str, namespace: &str, depth: usize) -> Result<NodeId, String> {
        let full = full_name(name, namespace);
        let names = [full.as_str(), name];
        if let Some(id) = names.iter().find_map(|name| self.graph.names.get(*name)) {
            return Ok(*id);
        }
        match names.iter().find_map(|name| Some((name, *self.definitions.get(*name)?))) {
            Some((name, json)) => self.node(json, split_name(name).0, depth),
            None => Err(format!("the type {full:.200} is unknown; define it, or add a reference to it")),
        }
    }

    fn union(&mut self, branches: &[Json], namespace: &str, depth: usize) -> Result<NodeId, String> {
        let mut ids = Vec::new();
        let mut names = BTreeSet::new();
        for branch in branches {
            if matches!(branch, Json::Array(_)) {
                return Err("a union must not contain another union directly".to_owned());
            }
            let id = self.node(branch, namespace, depth + 1)?;
            let name = self.graph[id].type_name();
            if !names.insert(name.to_owned()) {
                return Err(format!("a union contains {name} twice"));
            }
            ids.push(id);
        }
        Ok(self.add(Kind::Union(ids), None, &Json::Null))
    }

    /// A name may be defined again with the same content. That happens when two references contain the same type.
    fn definition(&mut self, json: &Json, keyword: &str, namespace: &str, depth: usize) -> Result<NodeId, String> {
        if let Some(id) = self.begun.get(&std::ptr::from_ref(json)) {
            return Ok(*id);
        }
        let named = named(json, namespace)?;
        let name = named.name.clone();
        let kind = match keyword {
            "enum" => Kind::Enum(symbols(json).map_err(|error| format!("enum {name}: {error}"))?),
            "fixed" => Kind::Fixed(size(json).map_err(|error| format!("fixed {name}: {error}"))?),
            _ => Kind::Record(Record::default()),
        };
        let id = self.add(kind, Some(named), json);
        let first = *self.graph.names.entry(name.clone()).or_insert(id);
        self.begun.insert(json, first);
        if self.open_records.contains(&first) {
            return Err(format!("the type {name} is defined again inside itself; refer to it by its name"));
        }
        if matches!(keyword, "record" | "error") {
            let mut record = Record { is_error: keyword == "error", ..Record::default() };
            self.open_records.push(first);
            for field in required_array(json, "fields").map_err(|error| format!("record {name}: {error}"))? {
                let field = self.field(field, id, split_name(&name).0, depth)?;
                if record.positions.insert(field.name.clone(), record.fields.len()).is_some() {
                    return Err(format!("record {name} has two fields named {}", field.name));
                }
                record.fields.push(field);
            }
            self.open_records.pop();
            self.graph.nodes[id].kind = Kind::Record(record);
        }
        if first != id && !self.has_same_content(first, id) {
            return Err(format!("the type {name} has two different definitions"));
        }
        Ok(first)
    }

    fn field(&mut self, json: &Json, record: NodeId, namespace: &str, depth: usize) -> Result<Field, String> {
        let name = required_string(json, "name")
            .map_err(|error| format!("a field of {}: {error}", self.graph[record].describe()))?;
        let outer_field = self.field.replace((record, name.to_owned()));
        check_name(name)?;
        let node = self.node(required(json, "type")?, namespace, depth + 1)?;
        let field = Field {
            name: name.to_owned(),
            node,
            doc: json.get_str("doc").map(str::to_owned),
            default: json.get("default").cloned(),
            order: order(json)?,
            aliases: aliases(json, str::to_owned)?,
            properties: properties(json, &FIELD_ATTRIBUTES),
        };
        self.field = outer_field;
        Ok(field)
    }

    /// Compares two definitions. As in Java, documentation, aliases and an enum's default do not count.
    fn has_same_content(&self, first: NodeId, second: NodeId) -> bool {
        let graph = &*self.graph;
        let is_same_type = |a: NodeId, b: NodeId| {
            a == b || graph[a].named.is_none() && graph[b].named.is_none() && self.has_same_content(a, b)
        };
        let is_same_field = |(a, b): (&Field, &Field)| {
            a.name == b.name
                && a.order == b.order
                && is_same_type(a.node, b.node)
                && canonical_default(graph, a) == canonical_default(graph, b)
                && canonical_members(&a.properties) == canonical_members(&b.properties)
        };
        let is_same_kind = match (&graph[first].kind, &graph[second].kind) {
            (Kind::Array(a), Kind::Array(b)) | (Kind::Map(a), Kind::Map(b)) => is_same_type(*a, *b),
            (Kind::Union(a), Kind::Union(b)) => {
                a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_same_type(*a, *b))
            }
            (Kind::Record(a), Kind::Record(b)) => {
                a.fields.len() == b.fields.len() && a.fields.iter().zip(&b.fields).all(is_same_field)
            }
            (Kind::Enum(a), Kind::Enum(b)) => a.symbols == b.symbols,
            (Kind::Fixed(a), Kind::Fixed(b)) => a == b,
            (a, b) => a.keyword() == b.keyword(),
        };
        is_same_kind && canonical_members(&graph[first].properties) == canonical_members(&graph[second].properties)
    }
}

fn required<'a>(json: &'a Json, key: &str) -> Result<&'a Json, String> {
    json.get(key).ok_or_else(|| format!("the attribute \"{key}\" is missing"))
}

fn required_string<'a>(json: &'a Json, key: &str) -> Result<&'a str, String> {
    let value = required(json, key)?;
    value.as_str().ok_or_else(|| format!("\"{key}\" must be a string, found {}", value.describe()))
}

fn required_array<'a>(json: &'a Json, key: &str) -> Result<&'a [Json], String> {
    match required(json, key)? {
        Json::Array(items) => Ok(items),
        other => Err(format!("\"{key}\" must be an array, found {}", other.describe())),
    }
}

fn required_strings<'a>(json: &'a Json, key: &str) -> Result<Vec<&'a str>, String> {
    let error = |item: &Json| format!("\"{key}\" must contain strings, found {}", item.describe());
    required_array(json, key)?.iter().map(|item| item.as_str().ok_or_else(|| error(item))).collect()
}

fn properties(json: &Json, attributes: &[&str]) -> Vec<Member> {
    json.members().iter().filter(|(key, _)| !attributes.contains(&key.as_str())).cloned().collect()
}

/// Like Java, accepts the letters and digits of every script. The specification allows only ASCII.
fn check_name(name: &str) -> Result<(), String> {
    let has_valid_start = name.starts_with(|c: char| c.is_alphabetic() || c == '_');
    if !has_valid_start || !name.chars().all(|c| c.is_alphanumeric() || c == '_') {
        return Err(format!("the name \"{name:.100}\" must have only letters, digits and _, and no digit first"));
    }
    check_length(name)
}

fn check_length(name: &str) -> Result<(), String> {
    if name.len() > MAX_NAME_BYTES {
        return Err(format!("the name \"{name:.100}\" has {} bytes; the limit is {MAX_NAME_BYTES}", name.len()));
    }
    Ok(())
}

fn named(json: &Json, enclosing_namespace: &str) -> Result<Named, String> {
    let namespace = json.get_str("namespace").unwrap_or(enclosing_namespace);
    let name = full_name(required_string(json, "name")?, namespace);
    let (namespace, simple) = split_name(&name);
    check_name(simple)?;
    check_length(&name)?;
    if Kind::primitive(&name).is_some() {
        return Err(format!("a type must not be named {name}, which is a primitive type"));
    }
    let aliases = aliases(json, |alias| full_name(alias, namespace))?;
    Ok(Named { name, aliases, doc: json.get_str("doc").map(str::to_owned) })
}

fn aliases(json: &Json, qualify: impl Fn(&str) -> String) -> Result<Vec<String>, String> {
    if json.get("aliases").is_none() {
        return Ok(Vec::new());
    }
    let mut seen = BTreeSet::new();
    Ok(required_strings(json, "aliases")?.into_iter().map(qualify).filter(|alias| seen.insert(alias.clone())).collect())
}

fn order(field: &Json) -> Result<Option<&'static str>, String> {
    let Some(order) = field.get("order") else { return Ok(None) };
    match order.as_str().map(str::to_ascii_lowercase).as_deref() {
        Some("ascending") => Ok(None),
        Some("descending") => Ok(Some("descending")),
        Some("ignore") => Ok(Some("ignore")),
        _ => Err(format!("\"order\" must be ascending, descending or ignore, found {}", order.describe())),
    }
}

fn size(json: &Json) -> Result<usize, String> {
    let size = required(json, "size")?;
    let valid = size.as_number::<i32>().and_then(|size| usize::try_from(size).ok());
    valid.ok_or_else(|| format!("\"size\" must be an integer from 0 to {}, found {}", i32::MAX, size.describe()))
}

fn symbols(json: &Json) -> Result<Enum, String> {
    let symbols: Vec<_> = required_strings(json, "symbols")?.into_iter().map(str::to_owned).collect();
    let mut positions = BTreeMap::new();
    for (position, symbol) in symbols.iter().enumerate() {
        check_name(symbol)?;
        if positions.insert(symbol.clone(), position).is_some() {
            return Err(format!("the symbol {symbol} occurs twice"));
        }
    }
    match json.get_str("default") {
        Some(default) if !positions.contains_key(default) => {
            Err(format!("the default \"{default:.100}\" is not one of the symbols"))
        }
        default => Ok(Enum { symbols, positions, default: default.map(str::to_owned) }),
    }
}
