//! A schema as a graph with one keyword in each node. A `$ref` is an edge, so the graph may have cycles.
//!
//! Invariant: every cycle passes through a keyword that descends into a property or an item. A value is finite, so
//! validation ends, and a proof may use induction on the size of the value.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use super::decimal::Decimal;
use super::validator::Pattern;
use crate::tree::quote;

/// The index of a node.
pub(super) type NodeId = usize;

/// The schema `true`, in every graph.
pub(super) const ANYTHING: NodeId = 0;

/// The schema `false`, in every graph.
pub(super) const NOTHING: NodeId = 1;

/// The type of a value. Unlike the names of the keyword `type`, kinds do not overlap.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Object,
    Array,
    String,
    Integer,
    /// A number that is not an integer.
    Fraction,
    Boolean,
    Null,
}

impl Kind {
    /// Every kind, in the order in which a comparison tries them.
    pub(super) const ALL: [Self; 7] =
        [Self::Object, Self::Array, Self::String, Self::Integer, Self::Fraction, Self::Boolean, Self::Null];

    /// The narrowest name of the keyword `type` that includes this kind.
    pub(super) fn name(self) -> &'static str {
        ["object", "array", "string", "integer", "number", "boolean", "null"][self as usize]
    }
}

/// A value that has no parts.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scalar {
    Null,
    Boolean(bool),
    Number(Decimal),
    String(String),
}

impl Scalar {
    /// The kind of the value. `1.0` is an integer in every draft.
    pub(super) fn kind(&self) -> Kind {
        match self {
            Self::Null => Kind::Null,
            Self::Boolean(_) => Kind::Boolean,
            Self::Number(number) if number.is_integer() => Kind::Integer,
            Self::Number(_) => Kind::Fraction,
            Self::String(_) => Kind::String,
        }
    }
}

/// Prints JSON.
impl fmt::Display for Scalar {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => out.write_str("null"),
            Self::Boolean(value) => value.fmt(out),
            Self::Number(number) => number.fmt(out),
            Self::String(text) => out.write_str(&quote(text)),
        }
    }
}

/// The end of a range that a keyword limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Side {
    Min,
    Max,
}

/// The quantity that a [`Keyword::Count`] limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Counted {
    Length,
    Items,
    Properties,
    /// The items that match the node's only child.
    Contains,
}

/// One condition on a value. The comments give the children of its node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Keyword {
    /// Also a schema object, whose children are its keywords and the target of its `$ref`.
    AllOf,
    AnyOf,
    OneOf,
    Not,
    /// `if`, `then` and `else`.
    If,
    Type(Vec<Kind>),
    /// The arrays and objects of an `enum` are translated to other keywords.
    Enum(BTreeSet<Scalar>),
    Bound {
        side: Side,
        is_exclusive: bool,
        limit: Decimal,
    },
    MultipleOf(Decimal),
    Count(Side, Counted, u64),
    Pattern(String),
    /// A schema for each of the first `prefix` items, and then, if present, the schema of the other items.
    Items {
        prefix: usize,
    },
    UniqueItems,
    /// A schema for each of the sorted names, one for each pattern, and then, if present, `additionalProperties`.
    Properties {
        names: Vec<String>,
        patterns: Vec<String>,
    },
    Required(String),
    PropertyNames,
    /// The [`Keyword::Required`] of this property, and the schema that applies to an object with the property.
    Dependency(String),
    /// The other keywords of the schema object, and the schema of the items or properties that they do not evaluate.
    /// A comparison adds two children: a node that this keyword implies, and a node that implies this keyword.
    Unevaluated(Kind),
}

impl Keyword {
    /// False if the keyword accepts every value of `kind` because it is about another kind.
    pub(super) fn applies_to(&self, kind: Kind) -> bool {
        match self {
            Self::AllOf | Self::AnyOf | Self::OneOf | Self::Not | Self::If => true,
            Self::Type(_) | Self::Enum(_) | Self::Unevaluated(_) => true,
            Self::Bound { .. } | Self::MultipleOf(_) => matches!(kind, Kind::Integer | Kind::Fraction),
            Self::Count(_, Counted::Length, _) | Self::Pattern(_) => kind == Kind::String,
            Self::Count(_, Counted::Items | Counted::Contains, _) => kind == Kind::Array,
            Self::Items { .. } | Self::UniqueItems => kind == Kind::Array,
            Self::Count(_, Counted::Properties, _) | Self::Properties { .. } => kind == Kind::Object,
            Self::Required(_) | Self::PropertyNames | Self::Dependency(_) => kind == Kind::Object,
        }
    }

    /// The name and the value of a keyword that limits a number or a count, as a schema spells them.
    pub(super) fn as_limit(&self) -> Option<(String, Decimal)> {
        let start = |side: &Side| if *side == Side::Min { "min" } else { "max" };
        match self {
            Self::Bound { side, is_exclusive: true, limit } => Some((format!("exclusive{side:?}imum"), limit.clone())),
            Self::Bound { side, limit, .. } => Some((format!("{}imum", start(side)), limit.clone())),
            Self::MultipleOf(divisor) => Some(("multipleOf".to_owned(), divisor.clone())),
            Self::Count(side, counted, limit) => {
                Some((format!("{}{counted:?}", start(side)), Decimal::from_integer(i128::from(*limit))))
            }
            _ => None,
        }
    }
}

/// A keyword with its subschemas.
#[derive(Clone, Debug)]
pub(super) struct Node {
    pub(super) keyword: Keyword,
    pub(super) children: Vec<NodeId>,
}

impl Node {
    /// The children that apply to the same value as this node, and not to a part of the value.
    pub(super) fn in_place_children(&self) -> &[NodeId] {
        match self.keyword {
            Keyword::AllOf | Keyword::AnyOf | Keyword::OneOf | Keyword::Not | Keyword::If => &self.children,
            Keyword::Dependency(_) => &self.children,
            Keyword::Unevaluated(_) => &self.children[..1],
            _ => &[],
        }
    }

    /// The schema of `additionalProperties`, or of the items after the prefix.
    pub(super) fn rest(&self) -> Option<NodeId> {
        match &self.keyword {
            Keyword::Items { prefix } => self.children.get(*prefix).copied(),
            Keyword::Properties { names, patterns } => self.children.get(names.len() + patterns.len()).copied(),
            _ => None,
        }
    }
}

/// The parts of a schema and of its references that the root uses.
#[derive(Debug)]
pub(super) struct Graph {
    pub(super) nodes: Vec<Node>,
    pub(super) root: NodeId,
    /// Every regular expression of the nodes, by its text.
    pub(super) patterns: BTreeMap<String, Pattern>,
}
