//! Translates the documents of any draft into a [`Graph`], and checks the keywords that constrain a value.
//!
//! A meta-schema would refuse schemas that Confluent's registry stores, such as one with a repeated name in
//! `required`. So annotations, unknown keywords and unused definitions are not checked.

use std::collections::{BTreeMap, BTreeSet};

use jsonschema::Draft;

use super::decimal::Decimal;
use super::document::decimal;
use super::graph::{ANYTHING, Counted, Graph, Keyword, Kind, NOTHING, Node, NodeId, Scalar, Side};
use super::resources::{Located, Resources};
use super::validator::Pattern;
use crate::Error;
use crate::tree::Json;

/// Bounds the graph, in which `$dynamicRef` can cause many copies of one subschema.
const MAX_NODES: usize = 500_000;

/// Returns the graph of the first resource.
pub(super) fn translate(resources: &Resources<'_>) -> Result<Graph, Error> {
    let constants = [Keyword::AllOf, Keyword::Type(Vec::new())].map(|keyword| Node { keyword, children: Vec::new() });
    let mut translator = Translator {
        resources,
        graph: Graph { nodes: constants.into(), root: ANYTHING, patterns: BTreeMap::new() },
        ids: BTreeMap::new(),
        schemas: Vec::new(),
        place: resources.root(),
        scope: Vec::new(),
    };
    translator.graph.root = translator.enqueue(resources.root())?;
    let mut done = 0;
    while let Some((id, place, scope)) = translator.schemas.get(done).cloned() {
        translator.place = place;
        translator.scope = scope;
        translator.graph.nodes[id].children = translator.keywords()?;
        if translator.graph.nodes.len() > MAX_NODES {
            return Err(Error(format!("the schema and its references have more than {MAX_NODES} keywords")));
        }
        done += 1;
    }
    translator.check_cycles()?;
    Ok(translator.graph)
}

/// Works through a queue, because a chain of `$ref` can be too long for recursion.
struct Translator<'a> {
    resources: &'a Resources<'a>,
    graph: Graph,
    /// The node of each schema object, by its address and its scope.
    ids: BTreeMap<(usize, Vec<usize>), NodeId>,
    /// The queue of schema objects, each with its node and its scope.
    schemas: Vec<(NodeId, Located<'a>, Vec<usize>)>,
    /// The current schema object.
    place: Located<'a>,
    /// The resources with dynamic anchors on the way from the root to the current schema object, outermost first.
    scope: Vec<usize>,
}

impl<'a> Translator<'a> {
    fn add(&mut self, keyword: Keyword, children: Vec<NodeId>) -> NodeId {
        self.graph.nodes.push(Node { keyword, children });
        self.graph.nodes.len() - 1
    }

    /// The error for a part of the current schema object. Finding its place takes a pass over the document.
    fn invalid(&self, json: &'a Json, expected: &str) -> Error {
        self.invalid_at(Located { json, ..self.place }, expected)
    }

    fn invalid_at(&self, place: Located<'a>, expected: &str) -> Error {
        let found = place.json.describe_within(100);
        Error(format!("the schema has {found} at {}; expected {expected}", self.resources.describe(place)))
    }

    /// Returns the node of a schema. Its keywords may be translated later.
    fn enqueue(&mut self, place: Located<'a>) -> Result<NodeId, Error> {
        match place.json {
            Json::Boolean(accepts) => return Ok(if *accepts { ANYTHING } else { NOTHING }),
            Json::Object(_) => {}
            _ => return Err(self.invalid_at(place, "a schema, which is an object or a boolean")),
        }
        let mut scope = self.scope.clone();
        if self.resources.list[place.resource].dynamic_anchors.keys().any(|name| self.dynamic_anchor(name).is_none()) {
            scope.push(place.resource);
        }
        let key = (place.json.address(), scope.clone());
        if let Some(id) = self.ids.get(&key) {
            return Ok(*id);
        }
        let id = self.add(Keyword::AllOf, Vec::new());
        self.ids.insert(key, id);
        self.schemas.push((id, place, scope));
        Ok(id)
    }

    fn dynamic_anchor(&self, name: &str) -> Option<Located<'a>> {
        self.scope.iter().find_map(|&resource| {
            Some(Located { json: self.resources.list[resource].dynamic_anchors.get(name)?, resource })
        })
    }

    fn schema(&mut self, json: &'a Json) -> Result<NodeId, Error> {
        self.enqueue(self.resources.locate(json, self.place.resource))
    }

    fn optional_schema(&mut self, keyword: &str) -> Result<Option<NodeId>, Error> {
        self.get(keyword).map(|json| self.schema(json)).transpose()
    }

    fn schema_list(&mut self, json: &'a Json) -> Result<Vec<NodeId>, Error> {
        self.array(json)?.iter().map(|item| self.schema(item)).collect()
    }

    fn draft(&self) -> Draft {
        self.resources.list[self.place.resource].draft
    }

    /// The value of a keyword of the current schema object, unless the draft does not have the keyword.
    fn get(&self, keyword: &str) -> Option<&'a Json> {
        self.place.json.get(keyword).filter(|_| self.draft().is_known_keyword(keyword))
    }

    fn array(&self, json: &'a Json) -> Result<&'a [Json], Error> {
        if let Json::Array(items) = json { Ok(items) } else { Err(self.invalid(json, "an array")) }
    }

    fn string(&self, json: &'a Json) -> Result<&'a str, Error> {
        if let Json::String(text) = json { Ok(text) } else { Err(self.invalid(json, "a string")) }
    }

    fn number(&self, json: &'a Json) -> Result<Decimal, Error> {
        if let Json::Number(digits) = json { Ok(decimal(digits)) } else { Err(self.invalid(json, "a number")) }
    }

    fn members(&self, keyword: &str) -> Result<Vec<(&'a str, &'a Json)>, Error> {
        match self.get(keyword) {
            None => Ok(Vec::new()),
            Some(json @ Json::Object(_)) => Ok(json.sorted_members()),
            Some(json) => Err(self.invalid(json, "an object")),
        }
    }

    fn count(&self, keyword: &str) -> Result<Option<u64>, Error> {
        let Some(json) = self.get(keyword) else { return Ok(None) };
        let integer = Some(self.number(json)?).filter(Decimal::is_integer).and_then(|number| number.floor());
        let count = integer.and_then(|integer| u64::try_from(integer).ok());
        count.map(Some).ok_or_else(|| self.invalid(json, "an integer that is not negative"))
    }

    fn pattern(&mut self, text: &str) -> Result<String, Error> {
        if !self.graph.patterns.contains_key(text) {
            let Some(pattern) = Pattern::new(text) else {
                let place = self.resources.describe(self.place);
                return Err(Error(format!("the pattern {text:?} at {place} is not a supported regular expression")));
            };
            self.graph.patterns.insert(text.to_owned(), pattern);
        }
        Ok(text.to_owned())
    }

    /// Returns the nodes of the keywords of the current schema object.
    fn keywords(&mut self) -> Result<Vec<NodeId>, Error> {
        let mut out = Vec::new();
        self.references(&mut out)?;
        if self.draft() <= Draft::Draft7 && !out.is_empty() {
            // These drafts ignore the keywords beside a `$ref`.
            return Ok(out);
        }
        self.types_and_values(&mut out)?;
        self.limits(&mut out)?;
        self.arrays(&mut out)?;
        self.objects(&mut out)?;
        self.combinations(&mut out)?;
        for (keyword, kind) in [("unevaluatedItems", Kind::Array), ("unevaluatedProperties", Kind::Object)] {
            if let Some(schema) = self.optional_schema(keyword)? {
                let siblings = self.add(Keyword::AllOf, out);
                out = vec![self.add(Keyword::Unevaluated(kind), vec![siblings, schema])];
            }
        }
        Ok(out)
    }

    fn references(&mut self, out: &mut Vec<NodeId>) -> Result<(), Error> {
        for keyword in ["$ref", "$recursiveRef", "$dynamicRef"] {
            let Some(json) = self.get(keyword) else { continue };
            let reference = self.string(json)?;
            let Some(mut target) = self.resources.resolve(reference, self.place.resource) else {
                return Err(Error(format!(
                    "the {keyword} {reference:?} at {} was not found in the schema or its references; \
                     the registry does not load URLs or files",
                    self.resources.describe(self.place)
                )));
            };
            let anchor = reference.split_once('#').map_or("", |(_, fragment)| fragment);
            if keyword != "$ref" && self.resources.list[target.resource].dynamic_anchors.contains_key(anchor) {
                target = self.dynamic_anchor(anchor).unwrap_or(target);
            }
            out.push(self.enqueue(target)?);
        }
        Ok(())
    }

    fn types_and_values(&mut self, out: &mut Vec<NodeId>) -> Result<(), Error> {
        if let Some(json) = self.get("type") {
            let mut names = Vec::new();
            let items = if let Json::Array(items) = json { items } else { std::slice::from_ref(json) };
            for item in items {
                let name = self.string(item)?;
                if Kind::ALL.iter().all(|kind| kind.name() != name) {
                    return Err(self.invalid(item, "object, array, string, integer, number, boolean or null"));
                }
                names.push(name);
            }
            let is_named = |kind: &Kind| names.contains(&kind.name());
            let is_included = |kind: &Kind| is_named(kind) || *kind == Kind::Integer && is_named(&Kind::Fraction);
            out.push(self.add(Keyword::Type(Kind::ALL.into_iter().filter(is_included).collect()), Vec::new()));
        }
        if let Some(json) = self.get("enum") {
            out.push(self.values(self.array(json)?));
        }
        if let Some(json) = self.get("const") {
            out.push(self.values(std::slice::from_ref(json)));
        }
        Ok(())
    }

    /// Returns a node that accepts exactly `values`.
    fn values(&mut self, values: &[Json]) -> NodeId {
        let mut scalars = BTreeSet::new();
        let mut branches = Vec::new();
        for value in values {
            match value {
                Json::Null => scalars.extend([Scalar::Null]),
                Json::Boolean(value) => scalars.extend([Scalar::Boolean(*value)]),
                Json::Number(digits) => scalars.extend([Scalar::Number(decimal(digits))]),
                Json::String(text) => scalars.extend([Scalar::String(text.clone())]),
                Json::Array(items) => {
                    let keyword = Keyword::Items { prefix: items.len() };
                    branches.push(self.compound(Kind::Array, Counted::Items, keyword, items.iter().collect()));
                }
                Json::Object(_) => {
                    let members = value.sorted_members();
                    let names = members.iter().map(|(key, _)| (*key).to_owned()).collect();
                    let keyword = Keyword::Properties { names, patterns: Vec::new() };
                    let parts = members.into_iter().map(|(_, value)| value).collect();
                    branches.push(self.compound(Kind::Object, Counted::Properties, keyword, parts));
                }
            }
        }
        let scalars = self.add(Keyword::Enum(scalars), Vec::new());
        if branches.is_empty() {
            return scalars;
        }
        branches.push(scalars);
        // Two negations hide these properties and items from `unevaluatedProperties` and `unevaluatedItems`.
        let union = self.add(Keyword::AnyOf, branches);
        let negated = self.add(Keyword::Not, vec![union]);
        self.add(Keyword::Not, vec![negated])
    }

    /// Returns a node that accepts only the array or object that has `parts` at the places that `keyword` lists.
    fn compound(&mut self, kind: Kind, counted: Counted, keyword: Keyword, parts: Vec<&Json>) -> NodeId {
        let mut all = vec![self.add(Keyword::Type(vec![kind]), Vec::new())];
        if let Keyword::Properties { names, .. } = &keyword {
            all.extend(names.iter().map(|name| self.add(Keyword::Required(name.clone()), Vec::new())));
        }
        all.push(self.add(Keyword::Count(Side::Min, counted, parts.len() as u64), Vec::new()));
        let children = parts.into_iter().map(|part| self.values(std::slice::from_ref(part))).chain([NOTHING]).collect();
        all.push(self.add(keyword, children));
        self.add(Keyword::AllOf, all)
    }

    fn limits(&mut self, out: &mut Vec<NodeId>) -> Result<(), Error> {
        let mut keywords = Vec::new();
        let bounds = [(Side::Min, "minimum", "exclusiveMinimum"), (Side::Max, "maximum", "exclusiveMaximum")];
        for (side, inclusive, exclusive) in bounds {
            // In draft 4, the exclusive keyword is a boolean that modifies the other keyword.
            if let Some(json) = self.get(inclusive) {
                let is_exclusive = matches!(self.get(exclusive), Some(Json::Boolean(true)));
                keywords.push(Keyword::Bound { side, is_exclusive, limit: self.number(json)? });
            }
            if let Some(json) = self.get(exclusive).filter(|json| !matches!(json, Json::Boolean(_))) {
                keywords.push(Keyword::Bound { side, is_exclusive: true, limit: self.number(json)? });
            }
        }
        if let Some(json) = self.get("multipleOf") {
            let divisor = Some(self.number(json)?).filter(|divisor| *divisor > Decimal::default());
            keywords.push(Keyword::MultipleOf(divisor.ok_or_else(|| self.invalid(json, "a positive number"))?));
        }
        for (counted, min, max) in [
            (Counted::Length, "minLength", "maxLength"),
            (Counted::Items, "minItems", "maxItems"),
            (Counted::Properties, "minProperties", "maxProperties"),
        ] {
            keywords.extend(self.count(min)?.map(|limit| Keyword::Count(Side::Min, counted, limit)));
            keywords.extend(self.count(max)?.map(|limit| Keyword::Count(Side::Max, counted, limit)));
        }
        if let Some(json) = self.get("pattern") {
            keywords.push(Keyword::Pattern(self.pattern(self.string(json)?)?));
        }
        out.extend(keywords.into_iter().map(|keyword| self.add(keyword, Vec::new())));
        Ok(())
    }

    fn arrays(&mut self, out: &mut Vec<NodeId>) -> Result<(), Error> {
        let (mut children, rest) = match (self.get("prefixItems"), self.get("items")) {
            (Some(prefix), _) => (self.schema_list(prefix)?, "items"),
            (None, Some(prefix @ Json::Array(_))) => (self.schema_list(prefix)?, "additionalItems"),
            (None, _) => (Vec::new(), "items"),
        };
        let prefix = children.len();
        children.extend(self.optional_schema(rest)?);
        if !children.is_empty() {
            out.push(self.add(Keyword::Items { prefix }, children));
        }
        match self.get("uniqueItems") {
            Some(Json::Boolean(true)) => out.push(self.add(Keyword::UniqueItems, Vec::new())),
            Some(Json::Boolean(false)) | None => {}
            Some(json) => return Err(self.invalid(json, "a boolean")),
        }
        if let Some(schema) = self.optional_schema("contains")? {
            let min = self.count("minContains")?.unwrap_or(1);
            out.push(self.add(Keyword::Count(Side::Min, Counted::Contains, min), vec![schema]));
            if let Some(max) = self.count("maxContains")? {
                out.push(self.add(Keyword::Count(Side::Max, Counted::Contains, max), vec![schema]));
            }
        }
        Ok(())
    }

    fn required(&mut self, json: &'a Json) -> Result<Vec<NodeId>, Error> {
        let mut ids = Vec::new();
        for name in self.array(json)? {
            ids.push(self.add(Keyword::Required(self.string(name)?.to_owned()), Vec::new()));
        }
        Ok(ids)
    }

    fn objects(&mut self, out: &mut Vec<NodeId>) -> Result<(), Error> {
        let mut names = Vec::new();
        let mut patterns = Vec::new();
        let mut children = Vec::new();
        for (name, json) in self.members("properties")? {
            names.push(name.to_owned());
            children.push(self.schema(json)?);
        }
        for (pattern, json) in self.members("patternProperties")? {
            patterns.push(self.pattern(pattern)?);
            children.push(self.schema(json)?);
        }
        children.extend(self.optional_schema("additionalProperties")?);
        if !children.is_empty() {
            out.push(self.add(Keyword::Properties { names, patterns }, children));
        }
        if let Some(json) = self.get("required") {
            out.extend(self.required(json)?);
        }
        if let Some(schema) = self.optional_schema("propertyNames")? {
            out.push(self.add(Keyword::PropertyNames, vec![schema]));
        }
        for keyword in ["dependencies", "dependentRequired", "dependentSchemas"] {
            for (name, json) in self.members(keyword)? {
                let schemas = if let Json::Array(_) = json { self.required(json)? } else { vec![self.schema(json)?] };
                let is_present = self.add(Keyword::Required(name.to_owned()), Vec::new());
                for schema in schemas {
                    out.push(self.add(Keyword::Dependency(name.to_owned()), vec![is_present, schema]));
                }
            }
        }
        Ok(())
    }

    fn combinations(&mut self, out: &mut Vec<NodeId>) -> Result<(), Error> {
        for (name, keyword) in [("allOf", Keyword::AllOf), ("anyOf", Keyword::AnyOf), ("oneOf", Keyword::OneOf)] {
            if let Some(json) = self.get(name) {
                let children = self.schema_list(json)?;
                out.push(self.add(keyword, children));
            }
        }
        if let Some(schema) = self.optional_schema("not")? {
            out.push(self.add(Keyword::Not, vec![schema]));
        }
        if let Some(condition) = self.optional_schema("if")? {
            let then = self.optional_schema("then")?.unwrap_or(ANYTHING);
            let otherwise = self.optional_schema("else")?.unwrap_or(ANYTHING);
            out.push(self.add(Keyword::If, vec![condition, then, otherwise]));
        }
        Ok(())
    }

    /// Establishes the invariant of the graph with a depth-first search.
    fn check_cycles(&self) -> Result<(), Error> {
        let nodes = &self.graph.nodes;
        let mut next_child = vec![0; nodes.len()];
        let mut is_on_path = vec![false; nodes.len()];
        for (start, ..) in &self.schemas {
            let mut path = vec![*start];
            while let Some(&id) = path.last() {
                let child = nodes[id].in_place_children().get(next_child[id]);
                next_child[id] += 1;
                is_on_path[id] = child.is_some();
                match child {
                    None => path.truncate(path.len() - 1),
                    Some(child) if !is_on_path[*child] => path.push(*child),
                    Some(child) => {
                        let place = self.schemas.iter().find(|(id, ..)| id == child).map_or(self.place, |it| it.1);
                        return Err(Error(format!(
                            "the schema at {} refers to itself for the same value, so validation would not end; \
                             a cycle of $ref must pass through a property or an item",
                            self.resources.describe(place)
                        )));
                    }
                }
            }
        }
        Ok(())
    }
}
