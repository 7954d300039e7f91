//! Finds the names and defaults that Avro's Java parser refuses in its strict mode (schema registry G23).

use std::collections::{BTreeMap, BTreeSet};

use super::graph::{Field, Graph, Kind, NodeId, split_name};
use crate::tree::Json;

const MAX_FLAWS: usize = 1_000;

/// Describes the flaws of the schema's own types.
pub(super) fn find(graph: &Graph) -> BTreeSet<String> {
    let mut search = Search { graph, verdicts: BTreeMap::new(), flaws: BTreeSet::new() };
    for node in &graph.nodes[graph.first_own..] {
        let Some(named) = &node.named else { continue };
        let (namespace, simple) = split_name(&named.name);
        search.check_name(simple);
        named.aliases.iter().for_each(|alias| search.check_name(split_name(alias).1));
        if !namespace.is_empty() && !namespace.split('.').all(is_valid_name) {
            search.report(format!(
                "each part of the namespace \"{namespace:.200}\" must have only ASCII letters, digits and _, and no \
                 digit first; in Debezium, set schema.name.adjustment.mode=avro"
            ));
        }
        match &node.kind {
            Kind::Record(record) => record.fields.iter().for_each(|field| search.check_field(simple, field)),
            Kind::Enum(enumeration) => enumeration.symbols.iter().for_each(|symbol| search.check_name(symbol)),
            _ => {}
        }
    }
    search.flaws
}

fn is_valid_name(name: &str) -> bool {
    name.starts_with(|it: char| !it.is_ascii_digit()) && name.bytes().all(|it| it.is_ascii_alphanumeric() || it == b'_')
}

struct Search<'a> {
    graph: &'a Graph,
    /// Whether a value, by its address, fits a union. Nested unions would otherwise take exponential time.
    verdicts: BTreeMap<(NodeId, *const Json), bool>,
    flaws: BTreeSet<String>,
}

impl Search<'_> {
    fn report(&mut self, flaw: String) {
        if self.flaws.len() < MAX_FLAWS {
            self.flaws.insert(flaw);
        }
    }

    fn check_name(&mut self, name: &str) {
        if !is_valid_name(name) {
            self.report(format!("the name \"{name:.100}\" must have only ASCII letters, digits and _"));
        }
    }

    fn check_field(&mut self, record: &str, field: &Field) {
        self.check_name(&field.name);
        let Some(default) = &field.default else { return };
        let is_valid = match (&self.graph[field.node].kind, default) {
            (Kind::Float | Kind::Double, Json::String(text)) => text.parse::<f64>().is_ok(),
            _ => self.fits(field.node, default),
        };
        if !is_valid {
            let alternative = if matches!(default, Json::Null) { ", or use a union with \"null\"" } else { "" };
            self.report(format!(
                "field {record:.100}.{:.100}: the default is {}, which does not fit the type {:.200}; change the \
                 default{alternative}",
                field.name,
                default.describe(),
                self.graph[field.node].describe()
            ));
        }
    }

    fn fits(&mut self, id: NodeId, value: &Json) -> bool {
        let graph = self.graph;
        match (&graph[id].kind, value) {
            (Kind::Null, Json::Null)
            | (Kind::Boolean, Json::Boolean(_))
            | (Kind::Float | Kind::Double, Json::Number(_))
            | (Kind::String | Kind::Bytes | Kind::Fixed(_) | Kind::Enum(_), Json::String(_)) => true,
            (Kind::Int, _) => value.as_number::<i32>().is_some(),
            (Kind::Long, _) => value.as_number::<i64>().is_some(),
            (Kind::Array(inner), Json::Array(items)) => items.iter().all(|item| self.fits(*inner, item)),
            (Kind::Map(inner), Json::Object(members)) => members.iter().all(|(_, item)| self.fits(*inner, item)),
            // The default of an omitted field is checked with that field.
            (Kind::Record(record), Json::Object(_)) => (record.fields.iter())
                .all(|field| value.get(&field.name).map_or(field.default.is_some(), |it| self.fits(field.node, it))),
            (Kind::Union(branches), _) => {
                let key = (id, std::ptr::from_ref(value));
                let known = self.verdicts.get(&key).copied();
                let verdict = known.unwrap_or_else(|| branches.iter().any(|branch| self.fits(*branch, value)));
                self.verdicts.insert(key, verdict);
                verdict
            }
            _ => false,
        }
    }
}
