//! Tests the HTTP admin API: permissions, logins, invalid input, and the endpoints that read and change data.

mod access;
mod cases;
pub(crate) mod client;
mod data;
mod generated;
mod hostile_state;
mod invalid_input;
mod login;

use std::net::SocketAddr;

use serde_json::{Value, json};

use self::client::Http;
use crate::broker::{Broker, Folder, await_some};
use crate::security::{self, write_file};

/// The password of all PLAIN users.
pub(crate) const PASSWORD: &str = "plain-password";

/// Returns the properties that enable ACLs and define the PLAIN users. Only `admin` has any permission.
fn secure_properties() -> String {
    format!(
        "sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256\n\
         sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required \
         user_admin={PASSWORD} user_ada={PASSWORD} user_eve={PASSWORD};\n\
         authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer\n\
         super.users=User:admin;User:CN=admin\n"
    )
}

/// Small internal topics, and groups that form at once.
const COORDINATOR_PROPERTIES: &str =
    "offsets.topic.num.partitions=2\ntransaction.state.log.num.partitions=2\ngroup.initial.rebalance.delay.ms=0\n";

/// Returns the address of the HTTP port that a node has logged.
pub(crate) fn http_address(log: &str) -> SocketAddr {
    let (_, url) = log.split_once("metrics on ").expect("the log has the HTTP address");
    url.split('/').nth(2).and_then(|address| address.parse().ok()).expect("the URL has an address")
}

/// Starts broker 0, with its HTTP port on loopback unless `flags` say otherwise. Returns a client without credentials.
fn start(folder: &Folder, flags: &str, properties: &str) -> (Broker, Http) {
    write_file(folder, "server.properties", &format!("{COORDINATOR_PROPERTIES}{properties}"));
    let http = if flags.contains("--http ") { "" } else { " --http 127.0.0.1:0" };
    let broker = security::start(folder, &format!("--config server.properties --node-id 0 {flags}{http}"));
    let broker = broker.unwrap_or_else(|log| panic!("the broker did not start: {log}"));
    let http = Http::new(([127, 0, 0, 1], http_address(&broker.log()).port()).into());
    (broker, http)
}

/// Starts a broker on which an anonymous client may do everything.
fn start_open(folder: &Folder) -> (Broker, Http) {
    start(folder, "--listen 127.0.0.1:0", "")
}

/// Starts a broker with one SASL listener and [`secure_properties`].
pub(crate) fn start_secure(folder: &Folder, flags: &str) -> (Broker, Http) {
    start(folder, format!("--listen SASL_PLAINTEXT://127.0.0.1:0 {flags}").trim_end(), &secure_properties())
}

/// Returns one field of each element of an array.
pub(crate) fn column(items: &Value, field: &str) -> Value {
    items.as_array().expect("an array").iter().map(|item| item[field].clone()).collect()
}

/// Shortcuts for requests that must succeed.
impl Http {
    #[track_caller]
    pub(crate) fn create_topic(&self, name: &str, partitions: usize) {
        self.post("topics", json!({ "name": name, "partitions": partitions })).expect(201);
    }

    #[track_caller]
    pub(crate) fn produce(&self, topic: &str, records: impl IntoIterator<Item = Value>) {
        self.post(&format!("topics/{topic}/records"), json!({ "records": Value::from_iter(records) })).expect(200);
    }

    /// Creates a group without members that has the offset `offset` in partition 0.
    #[track_caller]
    fn create_group(&self, group: &str, topic: &str, offset: i64) {
        let changes = json!({ "changes": [{ "topic": topic, "partition": 0, "old": null, "new": offset }] });
        self.send("PATCH", &format!("groups/{group}/offsets"), changes).expect(204);
    }

    /// Creates an ACL that applies to all hosts.
    #[track_caller]
    pub(crate) fn allow(&self, user: &str, operation: &str, resource_type: &str, name: &str) {
        let principal = format!("User:{user}");
        let acl =
            json!({ "principal": principal, "operation": operation, "resource_type": resource_type, "name": name });
        self.post("acls", json!({ "acls": [acl] })).expect(204);
    }

    /// Repeats a GET request until it has the status `status`.
    fn await_status(&self, path: &str, status: u16) {
        await_some(&format!("the status {status} of {path}"), || (self.get(path).status == status).then_some(()));
    }

    /// Returns the items of all pages. `path` must have a query.
    #[track_caller]
    pub(crate) fn all_pages(&self, path: &str) -> Value {
        let (mut items, mut cursor) = (Vec::new(), String::new());
        for _ in 0..1_000 {
            let page = self.get(&format!("{path}{cursor}")).expect(200).json();
            items.extend_from_slice(page["items"].as_array().expect("a page has items"));
            let Some(next) = page["next_cursor"].as_str() else { return items.into() };
            cursor = format!("&cursor={next}");
        }
        panic!("the pages of {path} do not end");
    }
}
