//! Tests that the HTTP API, the metrics, the flags and the settings of a release have changed only by additions.
//!
//! These tests read the generated pages in `server/docs`. Other tests ensure that those match the code.

use std::collections::BTreeSet;
use std::fs;

use serde_json::{Value, json};

use super::fixtures;

fn page(name: &str) -> String {
    fs::read_to_string(format!("{}/docs/{name}", env!("CARGO_MANIFEST_DIR"))).expect("the page exists")
}

/// Returns the parts of `text` that are in backticks.
fn quoted(text: &str) -> impl Iterator<Item = &str> {
    text.split('`').skip(1).step_by(2)
}

/// Returns a line for each metric with its type, each label or listed label value, and each command, flag and setting.
fn names() -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for row in page("metrics.md").lines().filter(|line| line.starts_with("| `")) {
        let cells = Vec::from_iter(row.split('|').map(str::trim));
        let metric = format!("{} {}", cells[2], cells[1].trim_matches('`'));
        names.extend(quoted(cells[3]).map(|label| format!("{metric} {label}")));
        names.insert(metric);
    }
    let mut section = "";
    let pages = ["commands.md", "broker-settings.md", "topic-settings.md", "configuration.md"].map(page).concat();
    for line in pages.lines().take_while(|line| *line != "## Ignored settings") {
        if line.starts_with('#') {
            section = line.trim_matches(['#', ' ', '`']);
            names.extend(quoted(line).map(str::to_owned));
        } else if line.starts_with("| `") {
            let words = quoted(line).take(1).flat_map(|cell| cell.split([' ', ',']));
            let own = words.filter(|word| word.starts_with('-') || section.ends_with("settings"));
            names.extend(own.map(|name| format!("{section} {name}")));
        }
    }
    names
}

#[test]
fn no_metric_command_flag_or_setting_is_removed() {
    let current = names();
    for (release, text) in
        fixtures("names.txt", || String::from_iter(current.iter().map(|it| format!("{it}\n"))).into())
    {
        let text = String::from_utf8(text).expect("valid UTF-8");
        let missing = Vec::from_iter(text.lines().filter(|name| !current.contains(*name)));
        assert!(missing.is_empty(), "release {release} has these names, so they must stay: {missing:#?}");
    }
}

/// Compares two OpenAPI documents. Any difference that it does not know to be harmless counts as breaking.
#[derive(Clone, Copy)]
struct Comparison<'a> {
    old_document: &'a Value,
    new_document: &'a Value,
    /// True while comparing what a client sends.
    is_request: bool,
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn keys(object: &Value) -> impl Iterator<Item = &String> {
    object.as_object().into_iter().flat_map(|fields| fields.keys())
}

fn resolve<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    value["$ref"].as_str().map_or(value, |target| document.pointer(&target[1..]).expect("a valid reference"))
}

/// Returns the first change that can break a client of `old_document` as an error.
fn check_additive(old_document: &Value, new_document: &Value) -> Result<(), String> {
    Comparison { old_document, new_document, is_request: false }.compare(old_document, new_document)
}

impl Comparison<'_> {
    fn compare(self, old: &Value, new: &Value) -> Result<(), String> {
        let old = resolve(self.old_document, old);
        let new = resolve(self.new_document, new);
        if !old.is_object() || !new.is_object() {
            return if old == new { Ok(()) } else { Err(format!("was {old}, but is {new}")) };
        }
        let compare = |key: &String| self.compare_field(key, &old[key], &new[key]).map_err(|it| format!("{key}: {it}"));
        BTreeSet::from_iter(keys(old).chain(keys(new))).into_iter().try_for_each(compare)
    }

    fn compare_field(self, key: &str, old: &Value, new: &Value) -> Result<(), String> {
        let request = Comparison { is_request: true, ..self };
        let require = |holds: bool| if holds { Ok(()) } else { Err(format!("was {old}, but is {new}")) };
        let is_subset = |some, all| elements(some).all(|one| elements(all).any(|other| one == other));
        match key {
            // Named schemas are compared where they are used.
            "description" | "summary" | "title" | "examples" | "tags" | "schemas" => Ok(()),
            "get" | "post" | "put" | "patch" | "delete" if old.is_null() => Ok(()),
            "paths" | "properties" | "responses" | "content" | "securitySchemes" => keys(old)
                .try_for_each(|name| self.compare(&old[name], &new[name]).map_err(|it| format!("{name}: {it}"))),
            "requestBody" => request.compare(old, new),
            "parameters" => {
                let is_known = |parameter: &Value| elements(old).any(|it| it["name"] == parameter["name"]);
                require(elements(new).all(|it| it["required"] != true || is_known(it)))?;
                request.compare_lists(old, new)
            }
            "required" if !old.is_boolean() && !new.is_boolean() => {
                require(if self.is_request { is_subset(new, old) } else { is_subset(old, new) })
            }
            "type" if self.is_request && old.is_array() => require(is_subset(old, new)),
            "enum" | "oneOf" | "anyOf" if old.is_array() => self.compare_lists(old, new),
            _ => self.compare(old, new),
        }
    }

    fn compare_lists(self, old: &Value, new: &Value) -> Result<(), String> {
        let lost = elements(old).find(|old| !elements(new).any(|new| self.compare(old, new).is_ok()));
        lost.map_or(Ok(()), |lost| Err(format!("{lost} is missing or has changed")))
    }
}

#[test]
fn the_http_api_has_only_additions() {
    let current: Value = serde_json::from_str(&page("openapi.json")).expect("valid JSON");
    for (release, json) in fixtures("openapi.json", || format!("{current}\n").into()) {
        let released = serde_json::from_slice(&json).expect("valid JSON");
        assert_eq!(check_additive(&released, &current), Ok(()), "a client of release {release} can break");
    }
}

#[test]
fn breaking_changes_of_the_http_api_are_told_from_additions() {
    let object = json!({ "properties": { "title": { "type": "string", "enum": ["a"] } }, "required": ["title"] });
    let parameter = |name, required| json!({ "name": name, "required": required });
    let post = json!({
        "parameters": [parameter("p", false)],
        "requestBody": object,
        "responses": { "200": { "$ref": "#/schemas/R" } },
    });
    let old = json!({ "paths": { "x": { "post": post } }, "schemas": { "R": object } });
    for (parent, key, value, is_additive) in [
        ("/paths", "y", json!({}), true),
        ("/paths/x", "get", json!({}), true),
        ("/paths/x", "post", Value::Null, false),
        ("/paths/x/post", "description", json!("Other words."), true),
        ("/paths/x/post", "parameters", json!([parameter("q", false), parameter("p", false)]), true),
        ("/paths/x/post", "parameters", json!([parameter("q", true), parameter("p", false)]), false),
        ("/paths/x/post", "parameters", json!([parameter("p", true)]), false),
        ("/paths/x/post", "parameters", json!([]), false),
        ("/paths/x/post/requestBody", "required", json!([]), true),
        ("/paths/x/post/requestBody", "required", json!(["title", "new"]), false),
        ("/paths/x/post/requestBody/properties/title", "maxLength", json!(1), false),
        ("/schemas/R", "required", json!(["title", "new"]), true),
        ("/schemas/R", "required", json!([]), false),
        ("/schemas/R/properties", "new", json!({}), true),
        ("/schemas/R/properties", "title", Value::Null, false),
        ("/schemas/R/properties/title", "type", json!(["string", "null"]), false),
        ("/schemas/R/properties/title", "enum", json!(["a", "b"]), true),
        ("/schemas/R/properties/title", "enum", json!(["b"]), false),
    ] {
        let mut new = old.clone();
        new.pointer_mut(parent).expect("a valid pointer")[key] = value.clone();
        assert_eq!(check_additive(&old, &new).is_ok(), is_additive, "{parent}/{key} = {value}");
    }
}
