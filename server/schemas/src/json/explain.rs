//! Gives the verdict of a comparison, and describes an incompatibility by its field and its rule.
//!
//! The verdict comes from one search. The description then descends into the keywords of the reader that are not
//! proven, and cannot change the verdict.

use std::collections::BTreeSet;

use super::graph::{Counted, Keyword, Kind, Node, NodeId, Side};
use super::merge::Pair;
use super::objects::{Object, Properties};
use super::search::{Case, Fact, Search};
use crate::{Incompatibility, MAX_DEPTH, MAX_INCOMPATIBILITIES};

/// The most nested keywords that a description follows. It bounds the stack.
const MAX_NESTING: usize = 4 * MAX_DEPTH;

/// The rule and the message of an incompatibility.
type Finding = (String, String);

/// Returns the reasons why the reader of `pair` may refuse a value of the writer.
pub(super) fn incompatibilities(pair: &Pair<'_>) -> Vec<Incompatibility> {
    let writer = [Fact::Holds(pair.writer)];
    let mut search = Search::new(pair);
    if search.is_impossible(&writer, &[Fact::Fails(pair.reader)]) {
        return Vec::new();
    }
    let is_too_complex = search.is_exhausted();
    let mut report = Report { search, found: Vec::new(), visited: BTreeSet::new(), nesting: 0 };
    report.explain(&writer, pair.reader, "");
    if report.found.is_empty() {
        let too_complex = "the reader's schema and the writer's schema are too complex to compare; simplify their \
                           unions and references, or use the compatibility level NONE";
        let unproven = "the reader's schema may refuse a value that the writer's schema accepts";
        let (rule, message) =
            if is_too_complex { ("SCHEMA_TOO_COMPLEX", too_complex) } else { ("COMPATIBILITY_NOT_PROVEN", unproven) };
        report.found.push(Incompatibility { rule: rule.to_owned(), path: shown(""), message: message.to_owned() });
    }
    report.found
}

/// A path as the user sees it: `lines[].price`, or `(root)` for the whole value.
fn shown(path: &str) -> String {
    if path.is_empty() { "(root)" } else { path }.to_owned()
}

fn field(path: &str, name: &str) -> String {
    format!("{path}{}{name:.200}", if path.is_empty() { "" } else { "." })
}

fn finding(rule: &str, message: impl Into<String>) -> Finding {
    (rule.to_owned(), message.into())
}

struct Report<'a> {
    search: Search<'a>,
    found: Vec<Incompatibility>,
    /// A definition that several fields use is described only for the first field.
    visited: BTreeSet<(Vec<Fact<'a>>, NodeId, Option<String>)>,
    nesting: usize,
}

impl<'a> Report<'a> {
    fn is_finished(&self) -> bool {
        self.found.len() == MAX_INCOMPATIBILITIES || self.search.is_exhausted()
    }

    fn add(&mut self, path: &str, (rule, message): Finding) {
        let incompatibility = Incompatibility { rule, path: shown(path), message };
        if !self.is_finished() && !self.found.contains(&incompatibility) {
            self.found.push(incompatibility);
        }
    }

    /// A case in which a value of the writer may satisfy `fact`.
    fn case(&mut self, writer: &[Fact<'a>], fact: Fact<'a>) -> Option<Case<'a>> {
        if self.is_finished() { None } else { self.search.open_case(&[writer, &[fact]].concat()) }
    }

    /// Reports why a value at `path` that satisfies the facts `writer` may fail the node `reader`.
    fn explain(&mut self, writer: &[Fact<'a>], reader: NodeId, path: &str) {
        if self.nesting == MAX_NESTING
            || self.is_finished()
            || self.search.is_impossible(writer, &[Fact::Fails(reader)])
        {
            return;
        }
        let node = self.search.node(reader);
        // Identical subschemas are one node, and so two unrelated fields can share a node. Only properties and
        // items can lead back to a node, so every other keyword is described for each of its fields.
        let descends = matches!(node.keyword, Keyword::Properties { .. } | Keyword::Items { .. });
        if !self.visited.insert((writer.to_vec(), reader, (!descends).then(|| path.to_owned()))) {
            return;
        }
        self.search.spend(path.len());
        self.nesting += 1;
        match &node.keyword {
            Keyword::AllOf => node.children.iter().for_each(|child| self.explain(writer, *child, path)),
            Keyword::AnyOf | Keyword::OneOf => self.explain_union(writer, reader, path),
            Keyword::Properties { .. } | Keyword::Items { .. } => {
                (0..node.children.len()).for_each(|index| self.explain_part(writer, reader, index, path));
            }
            Keyword::Unevaluated(_) if !self.search.is_impossible(writer, &[Fact::Fails(node.children[0])]) => {
                self.explain(writer, node.children[0], path);
            }
            keyword => {
                if let Some(case) = self.case(writer, Fact::Fails(reader)) {
                    let finding = self.describe(writer, node, &case);
                    let path = if let Keyword::Required(name) = keyword { &field(path, name) } else { path };
                    self.add(path, finding);
                }
            }
        }
        self.nesting -= 1;
    }

    fn explain_union(&mut self, writer: &[Fact<'a>], reader: NodeId, path: &str) {
        let Some(case) = self.case(writer, Fact::ChildrenFail(reader, None)) else {
            let message = "a value of the writer's schema may match several branches of \"oneOf\" in the reader's \
                           schema; give the branches different types or a required \"const\" property, or use \
                           \"anyOf\"";
            return self.add(path, finding("COMBINED_TYPE_SUBSCHEMAS_CHANGED", message));
        };
        // The writer's branch is compared with the reader's branch that it resembles, if there is exactly one.
        let of_kind = [Fact::HasKind(case.kind)];
        let holding = case.atoms.iter().copied().filter(|fact| matches!(fact, Fact::Holds(_)));
        let branch: Vec<_> = holding.chain(of_kind).collect();
        let earlier = self.found.len();
        for facts in [&of_kind[..], &branch] {
            let mut similar = self.search.node(reader).children.clone();
            similar.retain(|child| !self.search.is_impossible(facts, &[Fact::Holds(*child)]));
            if let [only] = similar[..] {
                self.explain(&branch, only, path);
                break;
            }
        }
        if self.found.len() == earlier {
            let message = format!(
                "the writer's schema accepts a value of type {} that may match no branch of the union in the reader's \
                 schema; keep a branch for each branch of the writer's schema",
                case.kind.name()
            );
            self.add(path, finding("SUM_TYPE_NARROWED", message));
        }
    }

    /// Describes the child `index` of a [`Keyword::Properties`] or a [`Keyword::Items`].
    fn explain_part(&mut self, writer: &[Fact<'a>], reader: NodeId, index: usize, path: &str) {
        let Some(mut case) = self.case(writer, Fact::PartFails(reader, index)) else { return };
        case.atoms.retain(|fact| matches!(fact, Fact::Holds(_)));
        let schema = self.search.node(reader).children[index];
        let Some(properties) = self.search.properties(reader) else {
            return self.explain_item(&case.atoms, reader, index, path);
        };
        let object = self.search.object(&case.atoms);
        if let Some(name) = properties.names.get(index) {
            return self.explain_property(&object, name, schema, path);
        }
        let is_closed = self.search.is_impossible(&[Fact::Holds(schema)], &[]);
        for name in object.declared() {
            if self.search.may_apply(properties, index, name)
                && !self.search.property_is_impossible(&object, name, &[Fact::Fails(schema)])
            {
                let (rule, effect) = match is_closed {
                    true => ("PROPERTY_REMOVED_FROM_CLOSED_CONTENT_MODEL", "does not allow it"),
                    false => ("PROPERTY_REMOVED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL", "may refuse its value"),
                };
                let message = format!(
                    "the writer's schema has the property \"{name:.200}\", and the reader's schema {effect}; keep the \
                     property as an optional one"
                );
                self.add(&field(path, name), finding(rule, message));
            }
        }
        if self.search.undeclared_is_impossible(&object, properties, index) {
            return;
        }
        let pattern = properties.patterns.get(index - properties.names.len());
        let same_part = |it: &Properties<'a>| match pattern {
            Some(pattern) => it.pattern_schemas().find(|it| it.0 == pattern).map(|it| it.1),
            None => Some(it.rest),
        };
        let facts: Vec<_> = object.declarations.iter().filter_map(same_part).map(Fact::Holds).collect();
        let earlier = self.found.len();
        if !is_closed && !self.accepts_anything(&facts) {
            self.explain(&facts, schema, &field(path, "*"));
        }
        if self.found.len() == earlier {
            let (rule, effect) = match pattern {
                Some(pattern) => ("ADDITIONAL_PROPERTIES_NARROWED", format!("restricts those that match {pattern:?}")),
                None if is_closed => ("ADDITIONAL_PROPERTIES_REMOVED", "does not".to_owned()),
                None => ("ADDITIONAL_PROPERTIES_NARROWED", "restricts their values".to_owned()),
            };
            let message = format!("the writer's schema allows additional properties, and the reader's schema {effect}");
            self.add(path, finding(rule, message));
        }
    }

    fn accepts_anything(&mut self, facts: &[Fact<'a>]) -> bool {
        facts.iter().all(|fact| matches!(fact, Fact::Holds(id) if self.search.is_impossible(&[Fact::Fails(*id)], &[])))
    }

    fn explain_property(&mut self, object: &Object<'a>, name: &str, schema: NodeId, path: &str) {
        let path = field(path, name);
        let facts = self.search.property_facts(object, name);
        if object.declarations.iter().any(|it| it.schema_of(name).is_some()) {
            self.explain(&facts, schema, &path);
        } else if self.accepts_anything(&facts) {
            let message = format!(
                "the reader's schema adds the property \"{name:.200}\", for which the writer's schema allows any value \
                 because its object is open; set \"additionalProperties\": false in the writer's schema before adding \
                 properties, or use another compatibility level"
            );
            self.add(&path, finding("PROPERTY_ADDED_TO_OPEN_CONTENT_MODEL", message));
        } else {
            let message = format!(
                "the reader's schema adds the property \"{name:.200}\", and may refuse a value that \
                 \"additionalProperties\" or \"patternProperties\" allows for it in the writer's schema"
            );
            self.add(&path, finding("PROPERTY_ADDED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL", message));
        }
    }

    fn explain_item(&mut self, atoms: &[Fact<'a>], reader: NodeId, index: usize, path: &str) {
        let prefix_of = |node: &Node| if let Keyword::Items { prefix } = node.keyword { prefix } else { 0 };
        let node = self.search.node(reader);
        let schema = node.children[index];
        let is_rest = index == prefix_of(node);
        let writer_prefix = self.search.keywords(atoms).iter().map(|it| prefix_of(it.1)).max().unwrap_or(0);
        let is_closed = self.search.is_impossible(&[Fact::Holds(schema)], &[]);
        for position in index..=if is_rest { writer_prefix.max(index) } else { index } {
            let facts = self.search.item_facts(atoms, position);
            if self.is_finished() || self.search.is_impossible(&facts, &[Fact::Fails(schema)]) {
                continue;
            }
            let is_listed = position < writer_prefix;
            let path = if is_rest && !is_listed { format!("{path}[]") } else { format!("{path}[{position}]") };
            let (rule, effect) = match (is_rest, is_listed) {
                (true, true) if is_closed => ("ITEM_REMOVED_FROM_CLOSED_CONTENT_MODEL", "does not allow it"),
                (true, true) => ("ITEM_REMOVED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL", "may refuse its value"),
                (true, false) if is_closed => ("ADDITIONAL_ITEMS_REMOVED", "does not allow it"),
                (true, false) if index > 0 => ("ADDITIONAL_ITEMS_NARROWED", "may refuse its value"),
                (false, false) if self.accepts_anything(&facts) => {
                    ("ITEM_ADDED_TO_OPEN_CONTENT_MODEL", "newly restricts its value")
                }
                (false, false) => ("ITEM_ADDED_NOT_COVERED_BY_PARTIALLY_OPEN_CONTENT_MODEL", "may refuse its value"),
                _ => {
                    self.explain(&facts, schema, &path);
                    continue;
                }
            };
            let message = format!("the writer's schema allows this item, and the reader's schema {effect}");
            self.add(&path, finding(rule, message));
        }
    }

    /// Describes a keyword of the reader that the values of `case` may fail.
    fn describe(&mut self, writer: &[Fact<'a>], node: &'a Node, case: &Case<'a>) -> Finding {
        let holding = self.search.keywords(&case.atoms).into_iter().filter(|(holds, _)| *holds);
        let written: Vec<_> = holding.map(|(_, node)| &node.keyword).collect();
        let unproven = |rule: &str, name: &str| {
            finding(rule, format!("a value of the writer's schema may fail {name} in the reader's schema"))
        };
        match &node.keyword {
            Keyword::Type(kinds) => {
                let overlaps = kinds.iter().any(|kind| !self.search.is_impossible(writer, &[Fact::HasKind(*kind)]));
                let names: Vec<_> = kinds.iter().map(|kind| kind.name()).collect();
                let accepted =
                    if names.is_empty() { "no value".to_owned() } else { format!("only {}", names.join(", ")) };
                let found = case.kind.name();
                let message =
                    format!("the writer's schema accepts the type {found}, and the reader's schema {accepted}");
                finding(if overlaps { "TYPE_NARROWED" } else { "TYPE_CHANGED" }, message)
            }
            Keyword::Enum(_) => {
                let value = match self.search.listed_value(case.kind, &case.atoms).flatten() {
                    Some(value) => format!("the value {:.200}", value.to_string()),
                    None => format!("values of type {}", case.kind.name()),
                };
                let message = format!("the writer's schema accepts {value}, which the reader's schema does not list");
                finding("ENUM_ARRAY_NARROWED", message)
            }
            Keyword::Required(name) => finding(
                "REQUIRED_ATTRIBUTE_ADDED",
                format!(
                    "the reader's schema requires the property \"{name:.200}\", and the writer's schema does not; \
                     make the property optional, because validation does not apply a default"
                ),
            ),
            Keyword::Pattern(pattern) => {
                let is_changed = written.iter().any(|it| matches!(it, Keyword::Pattern(_)));
                let rule = if is_changed { "PATTERN_CHANGED" } else { "PATTERN_ADDED" };
                unproven(rule, &format!("the pattern {pattern:?}"))
            }
            Keyword::Dependency(name) => match &self.search.node(node.children[1]).keyword {
                Keyword::Required(other) => {
                    unproven("DEPENDENCY_ARRAY_ADDED", &format!("the dependency of {name:?} on {other:?}"))
                }
                _ => unproven("DEPENDENCY_SCHEMA_ADDED", &format!("the dependent schema of {name:?}")),
            },
            Keyword::UniqueItems => unproven("UNIQUE_ITEMS_ADDED", "\"uniqueItems\""),
            Keyword::PropertyNames => unproven("PROPERTY_NAMES_NARROWED", "\"propertyNames\""),
            Keyword::Not if self.search.node(node.children[0]).keyword == Keyword::Not => {
                unproven("ENUM_ARRAY_NARROWED", "\"enum\" or \"const\"")
            }
            Keyword::Not => unproven("NOT_TYPE_EXTENDED", "\"not\""),
            Keyword::If => unproven("CONDITION_CHANGED", "\"then\" or \"else\""),
            Keyword::Unevaluated(Kind::Array) => unproven("UNEVALUATED_ITEMS_NARROWED", "\"unevaluatedItems\""),
            Keyword::Unevaluated(_) => unproven("UNEVALUATED_PROPERTIES_NARROWED", "\"unevaluatedProperties\""),
            keyword => {
                describe_limit(keyword, &written).unwrap_or_else(|| unproven("CONTAINS_CHANGED", "\"contains\""))
            }
        }
    }
}

/// Describes a limit of the reader, given the keywords of the writer. `None` if the schema of `contains` differs.
fn describe_limit(keyword: &Keyword, written: &[&Keyword]) -> Option<Finding> {
    let (name, limit) = keyword.as_limit()?;
    let previous = written.iter().filter_map(|it| it.as_limit()).find(|it| it.0 == name).map(|it| it.1);
    let change = match (keyword, &previous) {
        (_, None) => "ADDED",
        (Keyword::MultipleOf(_), Some(previous)) if limit.is_multiple_of(previous) == Some(true) => "EXPANDED",
        (Keyword::MultipleOf(_), _) => "CHANGED",
        (Keyword::Count(Side::Min, Counted::Contains, _), Some(previous)) if limit <= *previous => return None,
        (Keyword::Count(Side::Max, Counted::Contains, _), Some(previous)) if limit >= *previous => return None,
        (Keyword::Count(Side::Min, ..) | Keyword::Bound { side: Side::Min, .. }, _) => "INCREASED",
        _ => "DECREASED",
    };
    let words = name.chars().flat_map(|c| c.is_uppercase().then_some('_').into_iter().chain(c.to_uppercase()));
    let previous = previous.map_or("no such limit".to_owned(), |previous| previous.to_string());
    let message = format!("the reader's schema has \"{name}\": {limit}, and the writer's schema has {previous}");
    Some((format!("{}_{change}", String::from_iter(words)), message))
}
