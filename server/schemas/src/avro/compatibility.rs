//! Schema resolution as the Avro specification defines it, with the rule names of Java's `SchemaCompatibility`.
//!
//! The check has three passes, none of them recursive. The first visits each pair of a reader's type and a writer's
//! type that can meet in a value, once, and notes its own defects and the pairs that it depends on. The second spreads
//! failures from the defects to the dependent pairs, so a cycle is compatible unless it reaches a defect. The third
//! follows the failed pairs from the root, and reports each defect under its shortest path.
//!
//! Java differs in rare cases. It keeps a verdict that assumed a recursive type to be compatible, even after that type
//! has failed. It throws an exception for a field that has its own name as an alias, and for an ambiguous alias in a
//! union's branch whose name does not match the writer's type.

use std::collections::{BTreeMap, VecDeque};

use super::graph::{Enum, Field, Graph, Kind, Named, Node, NodeId, Record, split_name};
use crate::{Incompatibility, MAX_INCOMPATIBILITIES};

/// Limits the time and the memory of a comparison. A step is a pair, a dependency, a field, an alias or a symbol.
const MAX_STEPS: usize = 1_000_000;

/// The most symbols that a message lists.
const MAX_LISTED_SYMBOLS: usize = 10;

/// An index into [`Comparison::pairs`]. The pair of the two roots is 0.
type PairId = usize;

pub(super) fn incompatibilities(reader: &Graph, writer: &Graph) -> Vec<Incompatibility> {
    let mut comparison =
        Comparison { reader, writer, pairs: Vec::new(), ids: BTreeMap::new(), branches: BTreeMap::new(), steps: 0 };
    comparison.pair(reader.root, writer.root);
    let mut next = 0;
    while next < comparison.pairs.len() {
        comparison.visit(next);
        next += 1;
        if comparison.steps > MAX_STEPS {
            return vec![Incompatibility {
                rule: "SCHEMA_TOO_COMPLEX".to_owned(),
                path: reader[reader.root].path_name().to_owned(),
                message: format!("Comparing the reader's and the writer's schema takes more than {MAX_STEPS} steps."),
            }];
        }
    }
    comparison.report(&comparison.failures())
}

struct Pair<'a> {
    reader: NodeId,
    writer: NodeId,
    defects: Vec<Defect<'a>>,
    dependencies: Vec<(Step<'a>, PairId)>,
    /// True if the reader is a union and the writer is not. One compatible dependency is then enough.
    is_choice: bool,
}

/// The way from a pair to one that it depends on.
#[derive(Clone, Copy)]
enum Step<'a> {
    Field(&'a Field),
    /// An item of an array, or a value of a map.
    Element,
    Branch,
}

#[derive(Clone, Copy)]
enum Defect<'a> {
    Name,
    Size(usize, usize),
    Symbols(&'a Enum, &'a Enum),
    NoDefault(&'a Field),
    /// The name and the aliases of the reader's field match several of the writer's fields.
    AmbiguousField(&'a Field),
    Type,
    NoBranch,
}

/// The key under which a branch of a reader's union is found.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum BranchKey<'a> {
    Unnamed,
    SimpleName(&'a str),
    Alias(&'a str),
}

struct Comparison<'a> {
    reader: &'a Graph,
    writer: &'a Graph,
    pairs: Vec<Pair<'a>>,
    ids: BTreeMap<(NodeId, NodeId), PairId>,
    /// An index for each of the reader's unions, so that comparing two large unions does not take quadratic time.
    branches: BTreeMap<NodeId, BTreeMap<BranchKey<'a>, Vec<NodeId>>>,
    steps: usize,
}

impl<'a> Comparison<'a> {
    fn pair(&mut self, reader: NodeId, writer: NodeId) -> PairId {
        *self.ids.entry((reader, writer)).or_insert_with(|| {
            self.steps += 1;
            self.pairs.push(Pair { reader, writer, defects: Vec::new(), dependencies: Vec::new(), is_choice: false });
            self.pairs.len() - 1
        })
    }

    fn depend(&mut self, id: PairId, step: Step<'a>, reader: NodeId, writer: NodeId) {
        let dependency = self.pair(reader, writer);
        self.steps += 1;
        self.pairs[id].dependencies.push((step, dependency));
    }

    fn visit(&mut self, id: PairId) {
        let reader_id = self.pairs[id].reader;
        let writer_id = self.pairs[id].writer;
        let reader = &self.reader[reader_id];
        let writer = &self.writer[writer_id];
        if let (Some(reader_name), Some(writer_name)) = (&reader.named, &writer.named) {
            self.steps += reader_name.aliases.len();
            if is_readable_kind(reader, writer) && !names_match(reader_name, writer_name) {
                self.pairs[id].defects.push(Defect::Name);
            }
        }
        match (&reader.kind, &writer.kind) {
            (_, Kind::Union(branches)) => {
                branches.iter().for_each(|branch| self.depend(id, Step::Branch, reader_id, *branch));
            }
            (Kind::Union(branches), _) => {
                self.pairs[id].is_choice = true;
                for branch in self.candidates(reader_id, branches, writer) {
                    self.depend(id, Step::Branch, branch, writer_id);
                }
            }
            (Kind::Array(reader), Kind::Array(writer)) | (Kind::Map(reader), Kind::Map(writer)) => {
                self.depend(id, Step::Element, *reader, *writer);
            }
            (Kind::Record(reader), Kind::Record(writer)) => self.visit_fields(id, reader, writer),
            (Kind::Enum(reader), Kind::Enum(writer)) => {
                self.steps += writer.symbols.len();
                if reader.default.is_none() && missing_symbols(reader, writer).next().is_some() {
                    self.pairs[id].defects.push(Defect::Symbols(reader, writer));
                }
            }
            (Kind::Fixed(reader), Kind::Fixed(writer)) if reader != writer => {
                self.pairs[id].defects.push(Defect::Size(*reader, *writer));
            }
            _ if is_readable_kind(reader, writer) => {}
            _ => self.pairs[id].defects.push(Defect::Type),
        }
    }

    fn visit_fields(&mut self, id: PairId, reader: &'a Record, writer: &Record) {
        for field in &reader.fields {
            self.steps += 1 + field.aliases.len();
            let names = field.aliases.iter().filter(|alias| **alias != field.name).chain([&field.name]);
            let mut matches = names.filter_map(|name| writer.positions.get(name));
            match (matches.next(), matches.next()) {
                (None, _) if field.default.is_some() => {}
                (None, _) => self.pairs[id].defects.push(Defect::NoDefault(field)),
                (Some(position), None) => {
                    self.depend(id, Step::Field(field), field.node, writer.fields[*position].node)
                }
                (Some(_), Some(_)) => self.pairs[id].defects.push(Defect::AmbiguousField(field)),
            }
        }
    }

    /// Returns the branches of the reader's union whose kind and name match the writer's type.
    fn candidates(&mut self, union: NodeId, branches: &[NodeId], writer: &'a Node) -> Vec<NodeId> {
        let graph = self.reader;
        let index = self.branches.entry(union).or_insert_with(|| {
            let mut index = BTreeMap::<_, Vec<_>>::new();
            for branch in branches {
                let aliases = graph[*branch].named.iter().flat_map(|named| &named.aliases);
                for key in aliases.map(|alias| BranchKey::Alias(alias)).chain([name_key(&graph[*branch])]) {
                    self.steps += 1;
                    index.entry(key).or_default().push(*branch);
                }
            }
            index
        });
        let alias = writer.named.as_ref().map(|named| BranchKey::Alias(&named.name));
        let found = alias.into_iter().chain([name_key(writer)]).filter_map(|key| index.get(&key)).flatten();
        let mut found: Vec<_> = found.copied().collect();
        self.steps += found.len();
        found.retain(|branch| is_readable_kind(&graph[*branch], writer));
        found
    }

    /// Returns for each pair whether it is incompatible.
    fn failures(&self) -> Vec<bool> {
        let mut dependents = vec![Vec::new(); self.pairs.len()];
        // How many more of a pair's dependencies must fail for the pair to fail.
        let mut margins = Vec::with_capacity(self.pairs.len());
        for (id, pair) in self.pairs.iter().enumerate() {
            pair.dependencies.iter().for_each(|(_, dependency)| dependents[*dependency].push(id));
            margins.push(if pair.is_choice { pair.dependencies.len() } else { usize::from(pair.defects.is_empty()) });
        }
        let mut pending: Vec<_> = (0..margins.len()).filter(|id| margins[*id] == 0).collect();
        while let Some(failed) = pending.pop() {
            for dependent in &dependents[failed] {
                if margins[*dependent] == 1 {
                    pending.push(*dependent);
                }
                margins[*dependent] = margins[*dependent].saturating_sub(1);
            }
        }
        margins.into_iter().map(|margin| margin == 0).collect()
    }

    /// If a branch of a union matches by name but fails, both the union and the defect in the branch are reported.
    fn report(&self, failures: &[bool]) -> Vec<Incompatibility> {
        let mut found = Vec::new();
        let mut parents = BTreeMap::new();
        let mut pending = VecDeque::from_iter(failures[0].then_some(0));
        while let Some(id) = pending.pop_front() {
            let pair = &self.pairs[id];
            for defect in pair.defects.iter().copied().chain(pair.is_choice.then_some(Defect::NoBranch)) {
                found.push(self.explain(pair, defect, self.path(id, &parents)));
                if found.len() == MAX_INCOMPATIBILITIES {
                    return found;
                }
            }
            for (step, dependency) in &pair.dependencies {
                if failures[*dependency] && *dependency != 0 && !parents.contains_key(dependency) {
                    parents.insert(*dependency, (*step, id));
                    pending.push_back(*dependency);
                }
            }
        }
        found
    }

    fn path(&self, mut id: PairId, parents: &BTreeMap<PairId, (Step<'a>, PairId)>) -> String {
        const MAX_PARTS: usize = 100;
        let mut parts = Vec::new();
        while let Some((step, parent)) = parents.get(&id).filter(|_| parts.len() < MAX_PARTS) {
            match step {
                Step::Field(field) => parts.push(format!(".{}", field.name)),
                Step::Element => parts.push("[]".to_owned()),
                Step::Branch => {}
            }
            id = *parent;
        }
        // The path of a chain of types that is too long to print has a gap after the root.
        let gap = if id == 0 { "" } else { ".." };
        parts.push(format!("{}{gap}", self.reader[self.reader.root].path_name()));
        parts.into_iter().rev().collect()
    }

    fn explain(&self, pair: &Pair, defect: Defect, mut path: String) -> Incompatibility {
        if let Defect::NoDefault(field) | Defect::AmbiguousField(field) = defect {
            path = format!("{path}.{}", field.name);
        }
        let reader = self.reader[pair.reader].describe();
        let writer = self.writer[pair.writer].describe();
        let (rule, message) = match defect {
            Defect::Name => (
                "NAME_MISMATCH",
                format!(
                    "The reader's schema has {reader} at {path}, but the writer's schema has {writer}; keep the \
                     name, or add the alias {} to the reader's type.",
                    self.writer[pair.writer].type_name()
                ),
            ),
            Defect::Size(reader_size, writer_size) => (
                "FIXED_SIZE_MISMATCH",
                format!(
                    "The {reader} at {path} has {reader_size} bytes in the reader's schema, but {writer_size} in the \
                     writer's schema; keep the size."
                ),
            ),
            Defect::Symbols(reader_enum, writer_enum) => {
                let mut missing = missing_symbols(reader_enum, writer_enum);
                let listed = missing.by_ref().take(MAX_LISTED_SYMBOLS).collect::<Vec<_>>().join(", ");
                let more = if missing.next().is_some() { " and more" } else { "" };
                let message = format!(
                    "The {reader} at {path} of the reader's schema is missing {listed}{more}, which the writer's \
                     schema has; keep the symbols, or give the reader's enum a default."
                );
                ("MISSING_ENUM_SYMBOLS", message)
            }
            Defect::NoDefault(_) => (
                "READER_FIELD_MISSING_DEFAULT_VALUE",
                format!(
                    "The field {path} is missing in the writer's schema, and has no default in the reader's schema; \
                     give the field a default."
                ),
            ),
            Defect::AmbiguousField(_) => (
                "AMBIGUOUS_FIELD_ALIAS",
                format!(
                    "The name and the aliases of the field {path} in the reader's schema match several fields of the \
                     writer's schema; remove an alias."
                ),
            ),
            Defect::Type => (
                "TYPE_MISMATCH",
                format!(
                    "The reader's schema has {reader} at {path}, which cannot read {writer} of the \
                     writer's schema."
                ),
            ),
            Defect::NoBranch => (
                "MISSING_UNION_BRANCH",
                format!(
                    "No branch of the union at {path} in the reader's schema can read {writer} of the \
                     writer's schema."
                ),
            ),
        };
        Incompatibility { rule: rule.to_owned(), path, message }
    }
}

fn name_key(node: &Node) -> BranchKey<'_> {
    node.named.as_ref().map_or(BranchKey::Unnamed, |named| BranchKey::SimpleName(split_name(&named.name).1))
}

/// Namespaces count only for an alias.
fn names_match(reader: &Named, writer: &Named) -> bool {
    split_name(&reader.name).1 == split_name(&writer.name).1 || reader.aliases.contains(&writer.name)
}

/// True if the kinds are equal, or if the writer's kind can be promoted. Logical types do not count.
fn is_readable_kind(reader: &Node, writer: &Node) -> bool {
    reader.kind.keyword() == writer.kind.keyword()
        || matches!(
            (&writer.kind, &reader.kind),
            (Kind::Int, Kind::Long | Kind::Float | Kind::Double)
                | (Kind::Long, Kind::Float | Kind::Double)
                | (Kind::Float, Kind::Double)
                | (Kind::String, Kind::Bytes)
                | (Kind::Bytes, Kind::String)
        )
}

fn missing_symbols<'a>(reader: &'a Enum, writer: &'a Enum) -> impl Iterator<Item = &'a str> {
    writer.symbols.iter().filter(|symbol| !reader.positions.contains_key(*symbol)).map(String::as_str)
}
