//! Generates `server/docs/openapi.json` from the list of endpoints, and fails when the committed document is stale.

use std::collections::BTreeMap;

use axum::http::StatusCode;
use schemars::SchemaGenerator;
use schemars::generate::SchemaSettings;
use serde_json::{Value, json};

use super::call::CONTENT_TYPE_JSON;
use super::endpoint::{Effect, Endpoint};
use super::endpoints;
use super::service::{CSRF_HEADER, PREFIX};
use crate::gateway::callers::Workload;
use crate::http::body::CONTENT_TYPE_EVENTS;
use crate::http::problem::{CONTENT_TYPE_PROBLEM, Problem};

const DESCRIPTION: &str = "\
Administers a Corelog cluster, and reads and produces records. Any broker responds for the whole cluster. Every request \
runs with the caller's Kafka identity, so ACLs, quotas and the audit log apply. Names and records are untrusted text.";

/// Returns the parameters in the path and in the query.
fn parameters(endpoint: &Endpoint, query: &Value) -> Vec<Value> {
    let in_path = endpoint.path.split('/').filter_map(|it| it.strip_prefix('{')?.strip_suffix('}')).map(|name| {
        let schema = match name {
            "node" => json!({ "type": "integer", "format": "int32", "examples": [1] }),
            "operation" => json!({ "type": "integer", "minimum": 0 }),
            "topic" => json!({ "type": "string", "pattern": "^[a-zA-Z0-9._-]{1,249}$", "examples": ["orders"] }),
            _ => json!({ "type": "string", "minLength": 1, "examples": ["billing"] }),
        };
        json!({ "name": name, "in": "path", "required": true, "schema": schema })
    });
    let in_query = query["properties"].as_object().into_iter().flatten().map(|(name, schema)| {
        let is_required = query["required"].as_array().is_some_and(|names| names.contains(&name.as_str().into()));
        let mut schema = schema.as_object().expect("a parameter has a schema").clone();
        // A query has no null.
        if let Some([kind, _]) = schema.get("type").and_then(Value::as_array).map(Vec::as_slice) {
            schema.insert("type".to_owned(), kind.clone());
        }
        schema.remove("default");
        let mut parameter = json!({ "name": name, "in": "query", "required": is_required });
        schema.remove("description").into_iter().for_each(|text| parameter["description"] = text);
        parameter["schema"] = schema.into();
        parameter
    });
    in_path.chain(in_query).collect()
}

fn operation(endpoint: &Endpoint, requests: &mut SchemaGenerator, responses: &mut SchemaGenerator) -> Value {
    let [query, body, response] = endpoint.schemas;
    let (query, body, response) =
        (query(requests).to_value(), body(requests).to_value(), response(responses).to_value());
    let success = match endpoint.status {
        StatusCode::NO_CONTENT => json!({ "description": "Done." }),
        _ if endpoint.workload == Workload::Stream => {
            let data = json!({ "type": "string", "contentMediaType": CONTENT_TYPE_JSON, "contentSchema": response });
            let description =
                "Server-sent events. A failure ends the stream with an event named `error`, whose data is a Problem.";
            json!({ "description": description, "content": { CONTENT_TYPE_EVENTS: { "schema": data } } })
        }
        _ => json!({ "description": "Success.", "content": { CONTENT_TYPE_JSON: { "schema": response } } }),
    };
    let (summary, _) = endpoint.description.split_once('.').expect("each endpoint has a description");
    let words = endpoint.path.split(|c: char| !c.is_ascii_alphabetic()).filter(|word| !word.is_empty());
    let mut operation = json!({
        "operationId": format!("{}_{}", endpoint.method.as_str().to_lowercase(), Vec::from_iter(words).join("_")),
        "summary": summary,
        "description": endpoint.description,
        "tags": [endpoint.path.split('/').nth(1)],
        "parameters": parameters(endpoint, &query),
        "responses": { endpoint.status.as_str(): success, "default": { "$ref": "#/components/responses/Problem" } },
    });
    if body["type"] != "null" {
        operation["requestBody"] = json!({ "required": true, "content": { CONTENT_TYPE_JSON: { "schema": body } } });
    }
    if endpoint.effect == Effect::Public {
        operation["security"] = json!([]);
    }
    operation
}

fn document() -> Value {
    let settings = SchemaSettings::draft2020_12().with(|it| it.definitions_path = "/components/schemas".into());
    let mut requests = settings.clone().for_deserialize().with(|it| it.inline_subschemas = true).into_generator();
    let (mut responses, mut paths) = (settings.for_serialize().into_generator(), BTreeMap::<_, BTreeMap<_, _>>::new());
    for endpoint in endpoints::all() {
        let operation = operation(&endpoint, &mut requests, &mut responses);
        paths
            .entry(format!("{PREFIX}{}", endpoint.path))
            .or_default()
            .insert(endpoint.method.as_str().to_lowercase(), operation);
    }
    let problem = json!({ CONTENT_TYPE_PROBLEM: { "schema": responses.subschema_for::<Problem>() } });
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Corelog admin API", "version": "1", "description": DESCRIPTION },
        "security": [{}, { "password": [] }, { "token": [] }, { "certificate": [] }, { "session": [] }],
        "paths": paths,
        "components": {
            "schemas": responses.take_definitions(true),
            "responses": { "Problem": { "description": "An error (RFC 9457).", "content": problem } },
            "securitySchemes": {
                "password": { "type": "http", "scheme": "basic", "description": "A SCRAM or PLAIN user." },
                "token": { "type": "http", "scheme": "bearer", "description": "An OAuth access token." },
                "certificate": { "type": "mutualTLS" },
                "session": { "type": "apiKey", "in": "header", "name": CSRF_HEADER, "description": "With the cookie of a login." },
            },
        },
    })
}

#[test]
#[expect(clippy::disallowed_methods, reason = "a test that reads and writes the source tree")]
fn openapi_docs_are_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/openapi.json");
    let text = serde_json::to_string_pretty(&document()).unwrap() + "\n";
    if std::env::var_os("UPDATE_DOCS").is_some() {
        std::fs::write(path, &text).unwrap();
    }
    let is_current = std::fs::read_to_string(path).is_ok_and(|committed| committed == text);
    assert!(is_current, "server/docs/openapi.json is stale; run UPDATE_DOCS=1 cargo test -p corelog --lib docs");
}
