//! Finds the target of a `$ref` in a schema and its references. A URI is only a name here, and is never opened.

use std::collections::BTreeMap;

use jsonschema::Draft;

use crate::tree::Json;

/// A document, or a subschema with its own `$id`.
pub(super) struct Resource<'a> {
    root: &'a Json,
    /// The resource that is the whole document.
    document: usize,
    /// The URI against which a `$ref` is resolved. It may be relative or empty.
    base: String,
    pub(super) draft: Draft,
    anchors: BTreeMap<&'a str, &'a Json>,
    /// `$recursiveAnchor` has the empty name.
    pub(super) dynamic_anchors: BTreeMap<&'a str, &'a Json>,
}

/// A subschema, with the index of the resource that contains it.
#[derive(Clone, Copy)]
pub(super) struct Located<'a> {
    pub(super) json: &'a Json,
    pub(super) resource: usize,
}

/// The resources of a schema and its references. The first is the schema.
#[derive(Default)]
pub(super) struct Resources<'a> {
    pub(super) list: Vec<Resource<'a>>,
    by_uri: BTreeMap<String, usize>,
    by_address: BTreeMap<usize, usize>,
    /// The name of each reference, by its resource.
    names: BTreeMap<usize, &'a str>,
}

impl<'a> Resources<'a> {
    /// Indexes the documents. If a URI is ambiguous, an `$id` in the schema comes before the name of a reference,
    /// and that name comes before an `$id` in a reference.
    pub(super) fn new(schema: &'a Json, references: &'a [(&'a str, Json)]) -> Self {
        let mut resources = Self::default();
        resources.add_document(schema, "", Draft::Draft7);
        resources.index_ids();
        for (name, json) in references {
            let index = resources.list.len();
            resources.add_document(json, name, resources.list[0].draft);
            resources.names.insert(index, name);
            resources.by_uri.entry(join("", name)).or_insert(index);
        }
        for (index, name) in &resources.names {
            resources.by_uri.entry(join(&resources.list[0].base, name)).or_insert(*index);
        }
        resources.index_ids();
        resources
    }

    fn index_ids(&mut self) {
        for (index, resource) in self.list.iter().enumerate() {
            self.by_uri.entry(resource.base.clone()).or_insert(index);
        }
    }

    fn add_document(&mut self, root: &'a Json, name: &str, default_draft: Draft) {
        let draft = draft_of(root, default_draft);
        let base = join(&join("", name), root.get_str(draft.id_keyword()).unwrap_or(""));
        let index = self.add_resource(root, self.list.len(), base, draft);
        self.scan(root, index);
    }

    fn add_resource(&mut self, root: &'a Json, document: usize, base: String, draft: Draft) -> usize {
        let mut dynamic_anchors = BTreeMap::new();
        if let Some(Json::Boolean(true)) = root.get("$recursiveAnchor") {
            dynamic_anchors.insert("", root);
        }
        self.by_address.insert(root.address(), self.list.len());
        self.list.push(Resource { root, document, base, draft, anchors: BTreeMap::new(), dynamic_anchors });
        self.list.len() - 1
    }

    /// Records the identifiers and anchors of `json` and its subschemas.
    fn scan(&mut self, json: &'a Json, mut index: usize) {
        if let Json::Array(items) = json {
            return items.iter().for_each(|item| self.scan(item, index));
        }
        let parent = &self.list[index];
        let id = json.get_str(parent.draft.id_keyword()).unwrap_or("");
        let (uri, fragment) = id.split_once('#').unwrap_or((id, ""));
        let is_ignored = parent.draft <= Draft::Draft7 && json.get("$ref").is_some();
        if !uri.is_empty() && !is_ignored && json.address() != parent.root.address() {
            index = self.add_resource(json, parent.document, join(&parent.base, uri), draft_of(json, parent.draft));
        }
        let resource = &mut self.list[index];
        for anchor in [Some(fragment), json.get_str("$anchor"), json.get_str("$dynamicAnchor")].into_iter().flatten() {
            resource.anchors.entry(anchor).or_insert(json);
        }
        if let Some(anchor) = json.get_str("$dynamicAnchor") {
            resource.dynamic_anchors.entry(anchor).or_insert(json);
        }
        for (key, value) in json.sorted_members() {
            match key {
                "const" | "default" | "enum" | "examples" => {}
                "$defs" | "definitions" | "dependencies" | "dependentSchemas" | "patternProperties" | "properties" => {
                    value.sorted_members().into_iter().for_each(|(_, schema)| self.scan(schema, index));
                }
                _ => self.scan(value, index),
            }
        }
    }

    /// The schema itself.
    pub(super) fn root(&self) -> Located<'a> {
        Located { json: self.list[0].root, resource: 0 }
    }

    /// Locates `json`, which is directly inside a schema of the resource `parent`.
    pub(super) fn locate(&self, json: &'a Json, parent: usize) -> Located<'a> {
        Located { json, resource: self.by_address.get(&json.address()).copied().unwrap_or(parent) }
    }

    /// Names a place for an error message: `#/properties/id of the reference "customer.json"`.
    pub(super) fn describe(&self, place: Located<'a>) -> String {
        let document = self.list[place.resource].document;
        let pointer = self.list[document].root.pointer_to(place.json).unwrap_or_default();
        match self.names.get(&document) {
            Some(name) => format!("#{pointer} of the reference {name:?}"),
            None => format!("#{pointer}"),
        }
    }

    /// Finds the target of a `$ref` that is in the resource `from`.
    pub(super) fn resolve(&self, reference: &str, from: usize) -> Option<Located<'a>> {
        let (uri, fragment) = reference.split_once('#').unwrap_or((reference, ""));
        let fragment = percent_decode(fragment)?;
        let resource = &self.list[from];
        if uri.is_empty() || join(&resource.base, uri) == resource.base {
            // Some generators give every subschema an `$id`, and still mean the document by "#".
            return self.find(from, &fragment).or_else(|| self.find(resource.document, &fragment));
        }
        let bases = [&resource.base, "", &self.list[0].base];
        self.find(*bases.into_iter().find_map(|base| self.by_uri.get(&join(base, uri)))?, &fragment)
    }

    /// Finds an anchor or follows a JSON pointer.
    fn find(&self, resource: usize, fragment: &str) -> Option<Located<'a>> {
        if !fragment.is_empty() && !fragment.starts_with('/') {
            return Some(Located { json: self.list[resource].anchors.get(fragment)?, resource });
        }
        let follow = |pointer: &str| {
            pointer.split('/').skip(1).try_fold(Located { json: self.list[resource].root, resource }, |place, key| {
                let json = match place.json {
                    Json::Array(items) => items.get(key.parse::<usize>().ok()?),
                    other => other.get(&key.replace("~1", "/").replace("~0", "~")),
                };
                Some(self.locate(json?, place.resource))
            })
        };
        // Confluent's registry also looks for `#/$defs/Name` in `definitions`.
        follow(fragment).or_else(|| follow(&format!("/definitions/{}", fragment.strip_prefix("/$defs/")?)))
    }
}

fn draft_of(schema: &Json, default: Draft) -> Draft {
    match schema.get_str("$schema") {
        None => default,
        Some(uri) if uri.contains("json-schema.org/draft") => match Draft::from_schema_uri(uri) {
            Draft::Unknown => Draft::Draft7,
            known => known,
        },
        Some(_) => Draft::Draft7,
    }
}

fn percent_decode(text: &str) -> Option<String> {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let escaped = piece.get(..2).and_then(|digits| u8::from_str_radix(digits, 16).ok());
        bytes.push(escaped.unwrap_or(b'%'));
        bytes.extend(&piece.as_bytes()[if escaped.is_some() { 2 } else { 0 }..]);
    }
    String::from_utf8(bytes).ok()
}

/// Splits a URI into its scheme with the host, and its path.
fn split_origin(uri: &str) -> (&str, &str) {
    let scheme = uri.find([':', '/']).filter(|at| uri[*at..].starts_with(':')).map_or(0, |at| at + 1);
    let host = uri[scheme..].strip_prefix("//").map_or(0, |rest| 2 + rest.find('/').unwrap_or(rest.len()));
    uri.split_at(scheme + host)
}

/// Resolves `reference` against `base`, and drops the fragment. A URI parser would refuse many names of references,
/// which can be any text.
fn join(base: &str, reference: &str) -> String {
    let reference = reference.split('#').next().unwrap_or("");
    let (base_origin, base_path) = split_origin(base);
    let (origin, path) = match split_origin(reference) {
        ("", "") => return base.to_owned(),
        ("", path) if path.starts_with('/') => (base_origin, path.to_owned()),
        ("", path) => match base_path.rsplit_once('/') {
            Some((directory, _)) => (base_origin, format!("{directory}/{path}")),
            None if base_origin.contains("//") => (base_origin, format!("/{path}")),
            None => (base_origin, path.to_owned()),
        },
        (origin, path) => (origin, path.to_owned()),
    };
    let mut segments = Vec::new();
    for segment in path.split('/') {
        match (segment, segments.last()) {
            (".", _) | ("..", Some(&"")) => {}
            ("..", Some(&last)) if last != ".." => segments.truncate(segments.len() - 1),
            _ => segments.push(segment),
        }
    }
    format!("{origin}{}", segments.join("/"))
}
