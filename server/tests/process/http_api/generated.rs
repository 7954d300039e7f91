//! Sends generated requests to every endpoint of a node that holds hostile state, and checks its memory.
//!
//! The endpoints and the shapes of their queries and bodies come from the node's OpenAPI document, so a new endpoint
//! needs no change here. `REQUESTS` sets the number of requests, and `SEED` selects them.

use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};

use serde_json::{Map, Value, json};

use super::client::Http;
use super::hostile_state::{GROUPS, long_topic, store_all};
use super::{COORDINATOR_PROPERTIES, http_address};
use crate::broker::{Broker, Folder};
use crate::security::write_file;
use crate::staging::{Stage, WITH_ACLS};

const MEMORY_BYTES: u64 = 256 << 20;
/// The part of the memory that HTTP requests may use.
const HTTP_BYTES: i64 = 32 << 20;
/// The most that a request may allocate beyond its charge.
const MAX_UNCHARGED_BYTES: i64 = 1 << 20;
const DEFAULT_REQUESTS: u64 = 300;
const MAX_REQUESTS_PER_START: u64 = 2_000;
const CLIENTS: u8 = 4;
/// The text in the head and in the body of a request stays below the node's limits.
const HEAD_BYTES: usize = 28_000;
const BODY_BYTES: usize = 3 << 20;

/// Generates one request.
struct Generator<'d> {
    document: &'d Value,
    state: u64,
    /// The bytes that the current part of the request may still take.
    bytes_left: usize,
    /// True if the request could remove hostile state.
    is_deletion: bool,
}

impl Generator<'_> {
    /// Returns a number below `bound` (SplitMix64).
    fn below(&mut self, bound: usize) -> usize {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.state ^ self.state >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        ((mixed ^ mixed >> 31) % bound as u64) as usize
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// Returns a text that the field `name` probably accepts.
    fn plausible_text(&mut self, name: &str) -> String {
        let long = long_topic();
        let choices: &[&str] = match name {
            "topic" if self.is_deletion => &["new"],
            "topic" => &[&long, &long, &long, "t", "new", "compressed", "headers", "escaped", "tiny"],
            "group" if self.is_deletion => &["new", "long-name"],
            "group" => &GROUPS,
            "partitions" => &["0", "0,0,0,1"],
            "from" | "to" | "until" => &["earliest", "latest", "0", "-15m"],
            "principal" => &["User:a"],
            "pattern" => &["literal", "prefixed"],
            "permission" => &["allow", "deny"],
            "host" => &["*"],
            "configs" => &["retention.ms", "1000000000"],
            _ => &["new", "l", "0"],
        };
        self.pick(choices).to_owned()
    }

    fn text(&mut self, name: &str) -> String {
        let text = match self.below(4) {
            0 => {
                let unit = self.pick(&["a", "0,", "\u{1}", "\u{e9}", "\"", "User:"]);
                // An escape takes up to six bytes.
                let length = self.pick(&[0, 249, 4_000, 32_000, 1 << 20]).min(self.bytes_left / 6);
                unit.repeat(length / unit.len())
            }
            _ => self.plausible_text(name),
        };
        self.bytes_left = self.bytes_left.saturating_sub(6 * text.len());
        text
    }

    /// Returns the elements of an array or a map, which are either all generated or all the same.
    fn elements(&mut self, schema: &Value, name: &str) -> Vec<Value> {
        let count = self.pick(&[0, 1, 1, 30, 3_000, 100_000]);
        let is_repeated = self.below(2) == 0;
        let mut elements = Vec::<Value>::new();
        let mut element_bytes = 0;
        while elements.len() < count && self.bytes_left > element_bytes {
            let bytes_before = self.bytes_left;
            let first = elements.first().filter(|_| is_repeated).cloned();
            let element = first.unwrap_or_else(|| self.value(schema, name));
            if elements.is_empty() || !is_repeated {
                element_bytes = element.to_string().len() + 16;
            }
            self.bytes_left = bytes_before.saturating_sub(element_bytes);
            elements.push(element);
        }
        elements
    }

    /// Returns a value of `schema` for the field `name`.
    fn value(&mut self, schema: &Value, name: &str) -> Value {
        let document = self.document;
        if let Some(target) = schema["$ref"].as_str() {
            return self.value(document.pointer(&target[1..]).expect("the reference has a target"), name);
        }
        if let Some(variants) = schema["oneOf"].as_array().or(schema["anyOf"].as_array()) {
            let variant = &variants[self.below(variants.len())];
            return self.value(variant, name);
        }
        if let Some(values) = schema["enum"].as_array() {
            return self.pick(values);
        }
        match schema["type"].as_str().or(schema["type"][0].as_str()) {
            _ if !schema["const"].is_null() => schema["const"].clone(),
            Some("null") => Value::Null,
            Some("boolean") => (self.below(2) == 0).into(),
            Some("integer" | "number") => self.pick(&[0, 0, 0, 1, 1, 100, 500, -1, i32::MAX.into(), i64::MAX]).into(),
            Some("string") => self.text(name).into(),
            Some("array") => self.elements(&schema["items"], name).into(),
            Some("object") if schema["additionalProperties"].is_object() => {
                let mut key = self.text(name);
                let values = self.elements(&schema["additionalProperties"], name);
                key.truncate(key.floor_char_boundary(BODY_BYTES / 24 / values.len().max(1)));
                let key = |at: usize| if at == 0 { key.clone() } else { format!("{key}{at}") };
                Map::from_iter(values.into_iter().enumerate().map(|(at, value)| (key(at), value))).into()
            }
            Some("object") => {
                let mut fields = Map::new();
                for (field, field_schema) in schema["properties"].as_object().into_iter().flatten() {
                    let is_required = schema["required"].as_array().is_some_and(|it| it.contains(&json!(field)));
                    if is_required || self.below(3) == 0 {
                        fields.insert(field.clone(), self.value(field_schema, field));
                    }
                }
                fields.into()
            }
            other => panic!("the generator does not know the type {other:?} of {name}: {schema}"),
        }
    }

    fn send(mut self, http: &Http, (template, method, operation): (&str, &str, &Value)) {
        let mut path = template.to_owned();
        let mut query = Vec::new();
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().expect("a parameter has a name");
            if parameter["required"] == true || self.below(4) == 0 {
                let value = self.value(&parameter["schema"], name);
                let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
                let escaped = String::from_iter(text.bytes().map(|byte| format!("%{byte:02x}")));
                match parameter["in"] == "path" {
                    true => path = path.replace(&format!("{{{name}}}"), &escaped),
                    false => query.push(format!("{name}={escaped}")),
                }
            }
        }
        let mut http = http.clone();
        if self.below(6) == 0 {
            let name = self.pick(&["Last-Event-ID", "Cookie", "X-CSRF-Token", "Authorization", "Host", "User-Agent"]);
            let unit = self.pick(&["a", "a=b;", "Bearer "]);
            http = http.with_header(name, &unit.repeat(self.bytes_left / 2 / unit.len()));
        }
        self.bytes_left = BODY_BYTES >> self.pick(&[0, 2, 4, 6]);
        let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
        let body = if schema.is_null() { Value::Null } else { self.value(schema, "") };
        let reply = http.send(&method.to_uppercase(), &format!("{path}?{}", query.join("&")), body);
        assert_ne!(reply.status, 500, "{reply}");
    }
}

fn start(folder: &Folder) -> (Broker, Http) {
    write_file(folder, "server.properties", &format!("{COORDINATOR_PROPERTIES}super.users=User:ANONYMOUS\n"));
    let mut command = Command::new(env!("CARGO_BIN_EXE_corelog"));
    command.current_dir(folder.path("")).stdin(Stdio::null()).args(WITH_ACLS);
    command.args(["--cores", &engine_runtime::io::linux::inherited_cpus()[0].to_string(), "--journal", "32MiB"]);
    command.args(["--memory", &format!("{}MiB", MEMORY_BYTES >> 20), "--data-dir", "data", "--node-id", "0"]);
    command.args(["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0", "--config", "server.properties"]);
    command.args(["--log-level", "info,corelog::http=debug"]);
    let broker = Broker::spawn(folder, &mut command).expect("the broker starts");
    let http = Http::new(http_address(&broker.log()));
    (broker, http)
}

/// Checks the memory of each request in `log`, and returns their number.
fn check_logged_requests(log: &str) -> usize {
    let lines = Vec::from_iter(log.lines().filter(|line| line.contains("an HTTP request has ended")));
    for line in &lines {
        let field = |name: &str| {
            let text = line.split(' ').find_map(|field| field.strip_prefix(name)).expect("the line has the field");
            text.parse::<i64>().expect("a number")
        };
        assert!(field("allocated_bytes=") <= HTTP_BYTES, "{line}");
        assert!(field("uncharged_bytes=") <= MAX_UNCHARGED_BYTES, "{line}");
    }
    lines.len()
}

#[test]
#[ignore = "long"]
fn generated_http_requests_stay_within_the_memory() {
    let variable = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().expect("a number"));
    let requests = variable("REQUESTS").unwrap_or(DEFAULT_REQUESTS);
    let seed = variable("SEED").unwrap_or(1);
    let folder = Folder::new("http-generated");
    let per_start = requests.div_ceil(2).min(MAX_REQUESTS_PER_START);
    for first in (0..requests).step_by(per_start as usize) {
        let (broker, http) = start(&folder);
        if first == 0 {
            store_all(Stage(broker.address));
        }
        let document = http.get("openapi.json").expect(200).json();
        let paths = document["paths"].as_object().expect("the document has paths");
        let operations = Vec::from_iter(paths.iter().flat_map(|(path, methods)| {
            let methods = methods.as_object().expect("a path has operations");
            methods.iter().map(|(method, operation)| (path.as_str(), method.as_str(), operation))
        }));
        let next = AtomicU64::new(first);
        let run_client = |client: u8| {
            let http = http.with_source([127, 0, 0, 2 + client]);
            let numbers = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            for number in numbers.take_while(|number| *number < requests.min(first + per_start)) {
                let operation = operations[number as usize % operations.len()];
                let state = seed.rotate_left(32) ^ number;
                let is_deletion = operation.1 == "delete";
                Generator { document: &document, state, bytes_left: HEAD_BYTES, is_deletion }.send(&http, operation);
                let peak = broker.peak_heap_bytes();
                assert!(peak <= MEMORY_BYTES, "SEED={seed}: {peak} bytes after request {number} to {}", operation.0);
            }
        };
        std::thread::scope(|scope| (0..CLIENTS).for_each(|client| drop(scope.spawn(move || run_client(client)))));
        assert_eq!(["/metrics", "/live"].map(|path| http.get(path).status), [200; 2]);
        println!("SEED={seed}, from request {first}: at most {} MiB were resident", broker.peak_heap_bytes() >> 20);
        let exited = broker.stop();
        assert!(exited.status.success(), "SEED={seed}: {}", exited.log);
        assert!(check_logged_requests(&exited.log) > 0, "the node logs the memory of its requests");
    }
}
