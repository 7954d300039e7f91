//! The parsed form of a schema. A named type is one node however often it is used, so the graph can have cycles.

use std::collections::BTreeMap;
use std::ops::Index;

use super::logical::Logical;
use crate::tree::{Json, Member};

/// An index into [`Graph::nodes`].
pub(super) type NodeId = usize;

/// A named type gets its node at its first use. Following the definitions in the order of their ids therefore nests no
/// deeper than the parser did.
#[derive(Debug, Default)]
pub(super) struct Graph {
    pub(super) nodes: Vec<Node>,
    /// The named types by full name.
    pub(super) names: BTreeMap<String, NodeId>,
    pub(super) root: NodeId,
    /// The nodes with lower ids come from references.
    pub(super) first_own: NodeId,
}

impl Index<NodeId> for Graph {
    type Output = Node;

    fn index(&self, id: NodeId) -> &Node {
        &self.nodes[id]
    }
}

#[derive(Debug)]
pub(super) struct Node {
    pub(super) kind: Kind,
    /// Present for a record, an enum and a fixed.
    pub(super) named: Option<Named>,
    /// The attributes that the specification does not reserve, including those of a logical type.
    pub(super) properties: Vec<Member>,
    pub(super) logical: Option<Logical>,
}

impl Node {
    /// The full name, or else the kind. It identifies a branch within a union.
    pub(super) fn type_name(&self) -> &str {
        self.named.as_ref().map_or(self.kind.keyword(), |named| &named.name)
    }

    /// The type as a message names it: `int`, `record shop.Order`.
    pub(super) fn describe(&self) -> String {
        let keyword = self.kind.keyword();
        self.named.as_ref().map_or_else(|| keyword.to_owned(), |named| format!("{keyword} {}", named.name))
    }

    /// The start of a path in a message, if this is the root.
    pub(super) fn path_name(&self) -> &str {
        self.named.as_ref().map_or("value", |named| split_name(&named.name).1)
    }
}

#[derive(Debug)]
pub(super) struct Named {
    /// The name with its namespace.
    pub(super) name: String,
    /// Full names, without duplicates.
    pub(super) aliases: Vec<String>,
    pub(super) doc: Option<String>,
}

#[derive(Debug)]
pub(super) enum Kind {
    Null,
    Boolean,
    Int,
    Long,
    Float,
    Double,
    Bytes,
    String,
    Array(NodeId),
    Map(NodeId),
    /// No branch is a union.
    Union(Vec<NodeId>),
    Record(Record),
    Enum(Enum),
    /// The size in bytes.
    Fixed(usize),
}

impl Kind {
    pub(super) fn primitive(name: &str) -> Option<Self> {
        [Self::Null, Self::Boolean, Self::Int, Self::Long, Self::Float, Self::Double, Self::Bytes, Self::String]
            .into_iter()
            .find(|kind| kind.keyword() == name)
    }

    pub(super) fn keyword(&self) -> &'static str {
        match self {
            Self::Null => "null",
            Self::Boolean => "boolean",
            Self::Int => "int",
            Self::Long => "long",
            Self::Float => "float",
            Self::Double => "double",
            Self::Bytes => "bytes",
            Self::String => "string",
            Self::Array(_) => "array",
            Self::Map(_) => "map",
            Self::Union(_) => "union",
            Self::Record(_) => "record",
            Self::Enum(_) => "enum",
            Self::Fixed(_) => "fixed",
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Record {
    pub(super) fields: Vec<Field>,
    /// The index of each field by name.
    pub(super) positions: BTreeMap<String, usize>,
    /// True if the schema says `error`, which Avro's protocols use for a record that is an exception.
    pub(super) is_error: bool,
}

#[derive(Debug)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) node: NodeId,
    pub(super) doc: Option<String>,
    /// Not necessarily a value of the field's type.
    pub(super) default: Option<Json>,
    /// `None` stands for `ascending`.
    pub(super) order: Option<&'static str>,
    /// Without duplicates.
    pub(super) aliases: Vec<String>,
    pub(super) properties: Vec<Member>,
}

#[derive(Debug)]
pub(super) struct Enum {
    pub(super) symbols: Vec<String>,
    /// The index of each symbol.
    pub(super) positions: BTreeMap<String, usize>,
    /// One of the symbols. A reader uses it in place of a symbol that only the writer has.
    pub(super) default: Option<String>,
}

/// Splits a full name into the namespace, which may be empty, and the simple name.
pub(super) fn split_name(name: &str) -> (&str, &str) {
    name.rsplit_once('.').unwrap_or(("", name))
}

/// Returns the full name that `name` stands for within `namespace`. A leading dot selects the empty namespace.
pub(super) fn full_name(name: &str, namespace: &str) -> String {
    match name.rsplit_once('.').unwrap_or((namespace, name)) {
        ("", simple) => simple.to_owned(),
        (namespace, simple) => format!("{namespace}.{simple}"),
    }
}
