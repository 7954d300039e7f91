//! Prints a schema with the attribute order and the short forms of Avro's Java library. Confluent's registry serves
//! that form, and some clients compare it as text.

use std::collections::BTreeSet;

use super::graph::{Field, Graph, Kind, Named, Node, NodeId, full_name, split_name};
use crate::tree::{Json, Layout, Member, push_key, push_separator, push_string};
use crate::{Error, MAX_DEPTH};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Style {
    /// Keeps every order, and the digits of numbers.
    Original,
    /// Sorts aliases, properties, and the members of objects in properties and defaults.
    Normalized,
    /// Sorts properties and members, and gives each number one spelling.
    Identity { sorts_aliases: bool },
}

impl Style {
    /// The layout of properties and defaults.
    fn layout(self) -> Layout {
        match self {
            Style::Original => Layout::as_written(false),
            Style::Normalized => Layout::as_written(true),
            Style::Identity { .. } => CANONICAL,
        }
    }
}

const CANONICAL: Layout = Layout { sorts_keys: true, spell_number: canonical_number };

pub(super) fn print(graph: &Graph, style: Style) -> String {
    Printer::run(graph, style, matches!(style, Style::Identity { .. })).out
}

/// Prints a text that needs no references.
pub(super) fn resolved(graph: &Graph) -> Result<String, Error> {
    let printer = Printer::run(graph, Style::Original, true);
    if printer.needs_references {
        return Err(Error(format!("with its references inlined, the schema is nested deeper than {MAX_DEPTH} levels")));
    }
    Ok(printer.out)
}

/// Returns a text that is equal for equal sets of properties.
pub(super) fn canonical_members(members: &[Member]) -> String {
    let mut out = String::new();
    CANONICAL.push_members(&mut out, members);
    out
}

/// Returns a text that is equal for equal defaults. Java reprints the default `"1.5"` of a `double` as a number.
pub(super) fn canonical_default(graph: &Graph, field: &Field) -> Option<String> {
    Some(match (&graph[field.node].kind, field.default.as_ref()?) {
        (Kind::Float | Kind::Double, Json::String(text)) if text.parse::<f64>().is_ok() => canonical_number(text),
        (_, default) => CANONICAL.print(default),
    })
}

/// Other registries keep an integer exactly, and pass any other number through a `double`: `1.50` becomes `1.5`.
fn canonical_number(digits: &str) -> String {
    let is_integer = digits.bytes().all(|byte| byte.is_ascii_digit() || byte == b'-');
    match digits.parse::<f64>() {
        Ok(number) if number.fract() == 0.0 && number.abs() < 1e15 => (number as i64).to_string(),
        Ok(number) if !is_integer => format!("{number:e}"),
        _ => digits.to_owned(),
    }
}

struct Printer<'a> {
    graph: &'a Graph,
    style: Style,
    /// The named types whose definition has begun in `out`.
    defined: BTreeSet<NodeId>,
    /// True if a referenced type is defined at its first use, unless that is deeper than a text may be.
    inlines: bool,
    /// True if `out` uses a type before any definition of it.
    needs_references: bool,
    /// The number of types around the next one.
    depth: usize,
    out: String,
}

impl<'a> Printer<'a> {
    fn run(graph: &'a Graph, style: Style, inlines: bool) -> Self {
        let defined = BTreeSet::new();
        let mut printer =
            Self { graph, style, defined, inlines, needs_references: false, depth: 0, out: String::new() };
        printer.node(graph.root, "");
        printer
    }

    fn node(&mut self, id: NodeId, namespace: &str) {
        let node = &self.graph[id];
        let may_define = id >= self.graph.first_own || self.inlines && self.depth <= MAX_DEPTH;
        self.depth += 1;
        match (&node.kind, &node.named) {
            (_, Some(named)) if !may_define || !self.defined.insert(id) => {
                self.needs_references |= !self.defined.contains(&id);
                self.reference(&named.name, namespace);
            }
            (_, Some(named)) => self.definition(node, named, namespace),
            (Kind::Union(branches), None) => {
                self.out.push('[');
                for branch in branches {
                    push_separator(&mut self.out);
                    self.node(*branch, namespace);
                }
                self.out.push(']');
            }
            (Kind::Array(inner) | Kind::Map(inner), None) => {
                self.begin_object("type", node.kind.keyword());
                push_key(&mut self.out, if matches!(node.kind, Kind::Array(_)) { "items" } else { "values" });
                self.node(*inner, namespace);
                self.end_object(&node.properties);
            }
            (primitive, None) if node.properties.is_empty() => push_string(&mut self.out, primitive.keyword()),
            (primitive, None) => {
                self.begin_object("type", primitive.keyword());
                self.end_object(&node.properties);
            }
        }
        self.depth -= 1;
    }

    /// Prints the shortest name that finds the type from within `enclosing_namespace`.
    fn reference(&mut self, name: &str, enclosing_namespace: &str) {
        let (namespace, simple) = split_name(name);
        let is_keyword =
            Kind::primitive(simple).is_some() || ["record", "enum", "array", "map", "union", "fixed"].contains(&simple);
        if namespace == enclosing_namespace && !is_keyword {
            push_string(&mut self.out, simple);
            return;
        }
        let nearer = full_name(name, enclosing_namespace);
        let is_hidden = nearer != name && self.graph.names.contains_key(&nearer);
        push_string(&mut self.out, &if is_hidden { format!(".{name}") } else { name.to_owned() });
    }

    fn definition(&mut self, node: &Node, named: &Named, enclosing_namespace: &str) {
        let (namespace, simple) = split_name(&named.name);
        let is_error = matches!(&node.kind, Kind::Record(record) if record.is_error);
        self.begin_object("type", if is_error { "error" } else { node.kind.keyword() });
        self.attribute("name", Some(simple));
        self.attribute("namespace", (namespace != enclosing_namespace).then_some(namespace));
        self.attribute("doc", named.doc.as_deref());
        match &node.kind {
            Kind::Record(record) => {
                self.out.push_str(",\"fields\":[");
                for field in &record.fields {
                    push_separator(&mut self.out);
                    self.field(field, namespace);
                }
                self.out.push(']');
            }
            Kind::Enum(enumeration) => {
                self.strings("symbols", &enumeration.symbols);
                self.attribute("default", enumeration.default.as_deref());
            }
            Kind::Fixed(size) => self.out.push_str(&format!(",\"size\":{size}")),
            _ => {}
        }
        self.style.layout().push_members(&mut self.out, &node.properties);
        let relative = |alias: &String| match split_name(alias) {
            (alias_namespace, simple) if alias_namespace == namespace => simple.to_owned(),
            (alias_namespace, simple) => format!("{alias_namespace}.{simple}"),
        };
        self.aliases(named.aliases.iter().map(relative).collect());
        self.out.push('}');
    }

    fn field(&mut self, field: &Field, namespace: &str) {
        self.begin_object("name", &field.name);
        push_key(&mut self.out, "type");
        self.node(field.node, namespace);
        self.attribute("doc", field.doc.as_deref());
        if let Some(default) = &field.default {
            push_key(&mut self.out, "default");
            match self.style {
                Style::Identity { .. } => self.out.extend(canonical_default(self.graph, field)),
                style => style.layout().push(&mut self.out, default),
            }
        }
        self.attribute("order", field.order);
        self.aliases(field.aliases.clone());
        self.end_object(&field.properties);
    }

    fn begin_object(&mut self, key: &str, value: &str) {
        self.out.push('{');
        self.attribute(key, Some(value));
    }

    fn end_object(&mut self, properties: &[Member]) {
        self.style.layout().push_members(&mut self.out, properties);
        self.out.push('}');
    }

    fn attribute(&mut self, key: &str, value: Option<&str>) {
        if let Some(value) = value {
            push_key(&mut self.out, key);
            push_string(&mut self.out, value);
        }
    }

    fn aliases(&mut self, mut aliases: Vec<String>) {
        if matches!(self.style, Style::Normalized | Style::Identity { sorts_aliases: true }) {
            aliases.sort();
        }
        if !aliases.is_empty() {
            self.strings("aliases", &aliases);
        }
    }

    fn strings(&mut self, key: &str, values: &[String]) {
        push_key(&mut self.out, key);
        self.out.push('[');
        for value in values {
            push_separator(&mut self.out);
            push_string(&mut self.out, value);
        }
        self.out.push(']');
    }
}
