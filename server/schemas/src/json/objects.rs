//! Finds conflicts between the facts about an object.

use std::collections::BTreeSet;

use super::graph::{ANYTHING, Counted, Keyword, Kind, NodeId};
use super::search::{Fact, Search, count_range};

/// A [`Keyword::Properties`] with its children.
#[derive(Clone, Copy)]
pub(super) struct Properties<'a> {
    pub(super) names: &'a [String],
    pub(super) patterns: &'a [String],
    children: &'a [NodeId],
    /// The schema of `additionalProperties`.
    pub(super) rest: NodeId,
}

impl Properties<'_> {
    /// The schema that `properties` has for `name`.
    pub(super) fn schema_of(&self, name: &str) -> Option<NodeId> {
        self.names.binary_search_by(|it| it.as_str().cmp(name)).ok().map(|index| self.children[index])
    }

    /// Each pattern with its schema.
    pub(super) fn pattern_schemas(&self) -> impl Iterator<Item = (&String, NodeId)> {
        self.patterns.iter().zip(self.children[self.names.len()..].iter().copied())
    }
}

/// The facts about an object, sorted by their meaning.
#[derive(Default)]
pub(super) struct Object<'a> {
    /// The keywords that hold.
    pub(super) declarations: Vec<Properties<'a>>,
    /// The facts that apply to the name of every property.
    name_facts: Vec<Fact<'a>>,
    required: Vec<&'a str>,
    absent: Vec<&'a str>,
    /// The properties that are present and fail a schema.
    failing: Vec<(&'a str, NodeId)>,
    /// The atoms that state that some property is present, without its name.
    unnamed: Vec<Fact<'a>>,
}

impl<'a> Object<'a> {
    fn present(&self) -> impl Iterator<Item = &'a str> {
        self.failing.iter().map(|(name, _)| *name).chain(self.required.iter().copied())
    }

    /// The names that any of the declarations lists.
    pub(super) fn declared(&self) -> BTreeSet<&'a str> {
        self.declarations.iter().flat_map(|it| it.names).map(String::as_str).collect()
    }
}

impl<'a> Search<'a> {
    /// Returns the node `id` if it is a [`Keyword::Properties`].
    pub(super) fn properties(&self, id: NodeId) -> Option<Properties<'a>> {
        let node = self.node(id);
        let Keyword::Properties { names, patterns } = &node.keyword else { return None };
        Some(Properties { names, patterns, children: &node.children, rest: node.rest().unwrap_or(ANYTHING) })
    }

    /// Sorts the atoms of an object.
    pub(super) fn object(&self, atoms: &[Fact<'a>]) -> Object<'a> {
        let mut object = Object::default();
        for &fact in atoms {
            let (Fact::Holds(id) | Fact::Fails(id) | Fact::PartFails(id, _)) = fact else { continue };
            let node = self.node(id);
            match (fact, &node.keyword) {
                (Fact::Holds(_), Keyword::Required(name)) => object.required.push(name),
                (Fact::Fails(_), Keyword::Required(name)) => object.absent.push(name),
                (Fact::Holds(_), Keyword::PropertyNames) => object.name_facts.push(Fact::Holds(node.children[0])),
                (Fact::Holds(_), _) => object.declarations.extend(self.properties(id)),
                (Fact::PartFails(_, index), Keyword::Properties { names, .. }) if index < names.len() => {
                    object.failing.push((&names[index], node.children[index]));
                }
                (Fact::PartFails(..), _) | (_, Keyword::PropertyNames) => object.unnamed.push(fact),
                _ => {}
            }
        }
        object
    }

    /// True if it is proven that no object satisfies `atoms`. The first `checked` atoms have no conflict.
    pub(super) fn object_conflicts(&mut self, atoms: &[Fact<'a>], checked: usize) -> bool {
        let object = self.object(atoms);
        let added = self.object(&atoms[checked..]);
        // A new declaration can conflict with any property. Otherwise only the properties of the new atoms matter.
        let affected = if added.declarations.is_empty() && added.name_facts.is_empty() { &added } else { &object };
        self.spend(added.absent.len() * object.required.len());
        added.absent.iter().any(|name| object.present().any(|present| present == *name))
            || affected.present().any(|name| self.property_is_impossible(&object, name, &[]))
            || object.unnamed.iter().any(|fact| self.unnamed_is_impossible(&object, *fact))
            || self.size_conflicts(&object, atoms)
    }

    fn size_conflicts(&mut self, object: &Object<'a>, atoms: &[Fact<'a>]) -> bool {
        let (min, max) = count_range(&self.keywords(atoms), Counted::Properties);
        if min.max(i128::from(!object.unnamed.is_empty())) > max {
            return true;
        }
        if max < i128::MAX && object.present().collect::<BTreeSet<_>>().len() as i128 > max {
            return true;
        }
        min > 0
            && self.possible_names(object).is_some_and(|names| {
                (names.iter().filter(|name| !self.property_is_impossible(object, name, &[])).count() as i128) < min
            })
    }

    /// The only names that a closed object can have. `None` if the object may be open.
    fn possible_names(&mut self, object: &Object<'a>) -> Option<&'a [String]> {
        let is_closed =
            |it: &&Properties<'a>| it.patterns.is_empty() && self.is_impossible(&[Fact::Holds(it.rest)], &[]);
        object.declarations.iter().find(is_closed).map(|it| it.names)
    }

    /// The facts about the value of the property `name`, if the object has that property.
    pub(super) fn property_facts(&mut self, object: &Object<'a>, name: &str) -> Vec<Fact<'a>> {
        let mut facts: Vec<_> = object.failing.iter().filter(|it| it.0 == name).map(|it| Fact::Fails(it.1)).collect();
        for declaration in &object.declarations {
            let named = declaration.schema_of(name);
            let mut is_additional = named.is_none();
            facts.extend(named.map(Fact::Holds));
            for (pattern, schema) in declaration.pattern_schemas() {
                let matches = self.matches(pattern, name);
                is_additional &= matches == Some(false);
                facts.extend((matches == Some(true)).then_some(Fact::Holds(schema)));
            }
            facts.extend(is_additional.then_some(Fact::Holds(declaration.rest)));
        }
        facts
    }

    /// True if the object cannot have the property `name` with a value that satisfies `more`.
    pub(super) fn property_is_impossible(&mut self, object: &Object<'a>, name: &'a str, more: &[Fact<'a>]) -> bool {
        self.spend(object.absent.len() + object.failing.len());
        if self.is_exhausted() {
            return false;
        }
        let facts = self.property_facts(object, name);
        object.absent.contains(&name)
            || self.is_impossible(&facts, more)
            || !object.name_facts.is_empty() && self.is_impossible(&object.name_facts, &[Fact::Equals(name)])
    }

    /// Whether the child `index` of `properties`, which is a pattern's schema or the rest, may apply to `name`.
    pub(super) fn may_apply(&mut self, properties: Properties<'a>, index: usize, name: &str) -> bool {
        match properties.patterns.get(index - properties.names.len()) {
            Some(pattern) => self.matches(pattern, name) != Some(false),
            None => {
                properties.schema_of(name).is_none()
                    && properties.patterns.iter().all(|pattern| self.matches(pattern, name) != Some(true))
            }
        }
    }

    /// True if no property can be the one that `fact` is about.
    fn unnamed_is_impossible(&mut self, object: &Object<'a>, fact: Fact<'a>) -> bool {
        match fact {
            Fact::PartFails(id, index) => self.properties(id).is_some_and(|properties| {
                let fails = [Fact::Fails(properties.children[index])];
                let declared = object.declared();
                self.spend(declared.len());
                self.undeclared_is_impossible(object, properties, index)
                    && declared.into_iter().all(|name| {
                        !self.may_apply(properties, index, name) || self.property_is_impossible(object, name, &fails)
                    })
            }),
            Fact::Fails(id) => {
                let fails = Fact::Fails(self.node(id).children[0]);
                self.is_impossible(&object.name_facts, &[fails, Fact::HasKind(Kind::String)])
                    || self.possible_names(object).is_some_and(|names| {
                        names.iter().all(|name| {
                            self.is_impossible(&[fails, Fact::Equals(name)], &[])
                                || self.property_is_impossible(object, name, &[])
                        })
                    })
            }
            _ => false,
        }
    }

    /// True if no property whose name the object does not declare can fail the child `index` of `properties`.
    pub(super) fn undeclared_is_impossible(
        &mut self,
        object: &Object<'a>,
        properties: Properties<'a>,
        index: usize,
    ) -> bool {
        let matched = properties.patterns.get(index - properties.names.len());
        let may_match = |pattern: &String| match matched {
            Some(matched) => may_overlap(matched, pattern),
            None => !properties.patterns.contains(pattern),
        };
        let mut certain = vec![Fact::Fails(properties.children[index])];
        // For each other declaration, the schemas of which at least one applies to the property.
        let mut uncertain = Vec::new();
        for declaration in &object.declarations {
            self.spend(declaration.patterns.len() * properties.patterns.len());
            if let Some((_, schema)) = declaration.pattern_schemas().find(|(pattern, _)| Some(*pattern) == matched) {
                certain.push(Fact::Holds(schema));
                continue;
            }
            let schemas = declaration.pattern_schemas().filter(|(pattern, _)| may_match(pattern)).map(|it| it.1);
            match schemas.chain([declaration.rest]).map(Fact::Holds).collect::<Vec<_>>() {
                only if only.len() == 1 => certain.extend(only),
                several => uncertain.push(several),
            }
        }
        self.is_impossible(&certain, &[])
            || uncertain.iter().any(|facts| facts.iter().all(|fact| self.is_impossible(&certain, &[*fact])))
    }
}

/// False if no name matches both patterns, because they are anchored and begin with different text: `^a_` and `^b_`.
fn may_overlap(first: &str, second: &str) -> bool {
    literal_prefix(first).bytes().zip(literal_prefix(second).bytes()).all(|(a, b)| a == b)
}

/// Text with which every match of `pattern` begins.
fn literal_prefix(pattern: &str) -> &str {
    let Some(rest) = pattern.strip_prefix('^').filter(|rest| !rest.contains('|') && !rest.contains("(?")) else {
        return "";
    };
    let length = rest.bytes().take_while(|byte| byte.is_ascii_alphanumeric() || b"_-:/@".contains(byte)).count();
    let is_last_optional = rest[length..].starts_with(['?', '*', '{', '+']);
    &rest[..length.saturating_sub(usize::from(is_last_optional))]
}
