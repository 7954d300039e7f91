//! Validates values and matches regular expressions with the `jsonschema` library.

use jsonschema::error::ValidationErrorKind;
use jsonschema::{Draft, ValidationError, Validator};
use serde_json::{Map, Value, json};

use super::dialect::from_java;
use super::graph::{ANYTHING, Graph, Keyword, Kind, NOTHING, NodeId};
use crate::Error;

fn compile(schema: &Value) -> Result<Validator, ValidationError<'static>> {
    jsonschema::options().with_draft(Draft::Draft202012).offline().build(schema)
}

/// Escapes each hyphen next to a class such as `\w` inside brackets. Java and JavaScript take it for the character
/// itself (ECMA-262, B.1.2), but the library refuses it as a range.
fn escape_hyphens(pattern: &str) -> String {
    let starts_with_class = |text: &str| matches!(text.as_bytes(), [b'\\', letter, ..] if b"wWdDsS".contains(letter));
    let mut escaped = String::new();
    let mut is_in_brackets = false;
    let mut follows_class = false;
    let mut characters = pattern.char_indices();
    while let Some((at, character)) = characters.next() {
        if character == '-' && is_in_brackets && (follows_class || starts_with_class(&pattern[at + 1..])) {
            escaped.push('\\');
        }
        escaped.push(character);
        follows_class = starts_with_class(&pattern[at..]);
        match character {
            '\\' => escaped.extend(characters.next().map(|(_, next)| next)),
            '[' | ']' => is_in_brackets = character == '[',
            _ => {}
        }
    }
    escaped
}

/// Compiles a pattern, and returns it with the spelling that the library has accepted.
fn compile_pattern(text: &str) -> Option<(Validator, String)> {
    let attempt = |spelling: String| Some((compile(&json!({ "pattern": spelling })).ok()?, spelling));
    attempt(escape_hyphens(text)).or_else(|| attempt(from_java(&escape_hyphens(text))))
}

fn library_spelling(pattern: &str) -> String {
    compile_pattern(pattern).map_or_else(|| pattern.to_owned(), |(_, spelling)| spelling)
}

/// A regular expression in the dialect of JSON Schema, or else in that of Java.
#[derive(Debug)]
pub(super) struct Pattern {
    validator: Validator,
}

impl Pattern {
    /// Returns `None` if `text` is not a supported regular expression.
    pub(super) fn new(text: &str) -> Option<Self> {
        let (validator, _) = compile_pattern(text)?;
        Some(Self { validator })
    }

    /// Whether a part of `text` matches. `None` if the match was given up after too much backtracking.
    pub(super) fn matches(&self, text: &str) -> Option<bool> {
        match self.validator.validate(&Value::from(text)) {
            Ok(()) => Some(true),
            Err(error) => matches!(error.kind(), ValidationErrorKind::Pattern { .. }).then_some(false),
        }
    }
}

/// Builds a validator from one document of draft 2020-12 that has every schema object of `graph` in its `$defs`.
pub(super) fn build(graph: &Graph) -> Result<Validator, Error> {
    let unusable = |error: &dyn std::fmt::Display| Error(format!("the schema cannot validate values: {error}"));
    let mut definitions = Map::new();
    for (id, node) in graph.nodes.iter().enumerate() {
        if node.keyword == Keyword::AllOf {
            definitions.insert(id.to_string(), definition(graph, id).map_err(|error| unusable(&error))?);
        }
    }
    let mut schema = json!({ "allOf": [subschema(graph, graph.root).map_err(|error| unusable(&error))?] });
    schema["$defs"] = Value::Object(definitions);
    compile(&schema).map_err(|error| unusable(&error.masked()))
}

fn subschema(graph: &Graph, id: NodeId) -> serde_json::Result<Value> {
    match id {
        ANYTHING | NOTHING => Ok(Value::Bool(id == ANYTHING)),
        _ if graph.nodes[id].keyword == Keyword::AllOf => Ok(json!({ "$ref": format!("#/$defs/{id}") })),
        _ => definition(graph, id),
    }
}

/// Spells one node. Fails if a number is outside the range of `f64`.
fn definition(graph: &Graph, id: NodeId) -> serde_json::Result<Value> {
    let node = &graph.nodes[id];
    let children = node.children.iter().map(|child| subschema(graph, *child)).collect::<Result<Vec<_>, _>>()?;
    let object = |keys: &[String], values: &[Value]| keys.iter().cloned().zip(values.iter().cloned()).collect();
    let mut out = Map::new();
    let mut set = |key: &str, value: Value| {
        out.insert(key.to_owned(), value);
    };
    let mut set_children = |keys: &[&str], children: &[Value]| {
        keys.iter().zip(children).for_each(|(key, child)| set(key, child.clone()));
    };
    match &node.keyword {
        Keyword::AllOf | Keyword::AnyOf | Keyword::OneOf if children.is_empty() => {
            return Ok(Value::Bool(node.keyword == Keyword::AllOf));
        }
        Keyword::AllOf => set("allOf", children.into()),
        Keyword::AnyOf => set("anyOf", children.into()),
        Keyword::OneOf => set("oneOf", children.into()),
        Keyword::Not => set_children(&["not"], &children),
        Keyword::If => set_children(&["if", "then", "else"], &children),
        Keyword::Type(kinds) if kinds.is_empty() => return Ok(Value::Bool(false)),
        Keyword::Type(kinds) => {
            let is_needed = |kind: &&Kind| **kind != Kind::Integer || !kinds.contains(&Kind::Fraction);
            set("type", kinds.iter().filter(is_needed).map(|kind| kind.name()).collect());
        }
        Keyword::Enum(values) => {
            set("enum", values.iter().map(|value| value.to_string().parse::<Value>()).collect::<Result<_, _>>()?);
        }
        Keyword::Bound { .. } | Keyword::MultipleOf(_) | Keyword::Count(..) => {
            if let Some(schema) = children.first() {
                set("contains", schema.clone());
                set("minContains", 0.into());
            }
            if let Some((name, limit)) = node.keyword.as_limit() {
                set(&name, limit.to_string().parse()?);
            }
        }
        Keyword::Pattern(text) => set("pattern", library_spelling(text).into()),
        Keyword::Items { prefix } => {
            set_children(&["items"], &children[*prefix..]);
            if *prefix > 0 {
                set("prefixItems", children[..*prefix].into());
            }
        }
        Keyword::UniqueItems => set("uniqueItems", true.into()),
        Keyword::Properties { names, patterns } => {
            set_children(&["additionalProperties"], &children[names.len() + patterns.len()..]);
            set("properties", Value::Object(object(names, &children)));
            if !patterns.is_empty() {
                let patterns = Vec::from_iter(patterns.iter().map(|pattern| library_spelling(pattern)));
                set("patternProperties", Value::Object(object(&patterns, &children[names.len()..])));
            }
        }
        Keyword::Required(name) => set("required", json!([name])),
        Keyword::PropertyNames => set_children(&["propertyNames"], &children),
        Keyword::Dependency(name) => set("dependentSchemas", json!({ name: children[1] })),
        Keyword::Unevaluated(kind) => {
            let name = if *kind == Kind::Array { "unevaluatedItems" } else { "unevaluatedProperties" };
            set_children(&[name], &children[1..]);
            set("allOf", children[..1].into());
        }
    }
    Ok(Value::Object(out))
}

/// Checks the JSON `text`. The error names the field by its JSON pointer.
pub(super) fn validate(validator: &Validator, text: &str) -> Result<(), Error> {
    let value: Value = text.parse().map_err(|error| Error(format!("the value is not valid JSON: {error}")))?;
    let Err(error) = validator.validate(&value) else { return Ok(()) };
    let cause = cause(&error);
    let subject = match cause.instance_path().as_str() {
        "" => "the value".to_owned(),
        pointer => format!("the field {pointer}"),
    };
    let reason = match cause.kind() {
        // The library would print the translated subschema, which the user has never seen.
        ValidationErrorKind::Not { .. } => "value is excluded by \"not\", \"enum\" or \"const\"".to_owned(),
        _ => cause.masked().to_string(),
    };
    Err(Error(format!("{subject} does not match the schema: {reason}")))
}

/// If only one branch of a union has the type of the value, returns the error of that branch, which names the field.
fn cause<'a>(error: &'a ValidationError<'a>) -> &'a ValidationError<'a> {
    let (ValidationErrorKind::AnyOf { context } | ValidationErrorKind::OneOfNotValid { context }) = error.kind() else {
        return error;
    };
    let is_other_type = |it: &ValidationError<'_>| {
        matches!(it.kind(), ValidationErrorKind::Type { .. }) && it.instance_path() == error.instance_path()
    };
    let mut branches = context.iter().filter(|errors| !errors.iter().any(is_other_type));
    match (branches.next().and_then(|errors| errors.first()), branches.next()) {
        (Some(only), None) => cause(only),
        _ => error,
    }
}
