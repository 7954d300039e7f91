//! A valid request for every operation of the API. The names are those that [`super::access`] creates.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::client::{Http, Reply};

/// The response to a user without ACLs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// The operation needs no login.
    Public,
    /// A success that leaves out the resources.
    Filtered,
    /// The status 403.
    Denied,
}

#[derive(Clone)]
pub(super) struct Case {
    pub(super) method: &'static str,
    pub(super) path: String,
    pub(super) body: Value,
    pub(super) access: Access,
    /// Text in the response to a super user, which a user without ACLs must not get.
    pub(super) reveals: &'static str,
}

impl Case {
    pub(super) fn send(&self, http: &Http) -> Reply {
        http.send(self.method, &self.path, self.body.clone())
    }

    pub(super) fn is_change(&self) -> bool {
        self.method != "GET" && self.access != Access::Public
    }

    /// Returns true if the request is one of the operation with this method and path template.
    fn belongs_to(&self, method: &str, template: &str) -> bool {
        let path = format!("/api/v1/{}", self.path.split('?').next().expect("a path"));
        self.method.eq_ignore_ascii_case(method)
            && path.split('/').count() == template.split('/').count()
            && path.split('/').zip(template.split('/')).all(|(own, other)| own == other || other.starts_with('{'))
    }
}

/// Returns the cases, in an order in which a super user can run them. `operation` is the id of a running operation.
///
/// # Panics
/// If the OpenAPI document that `http` gets has an operation without a case, or disagrees on which ones are public.
pub(super) fn all(http: &Http, operation: u64) -> Vec<Case> {
    let (cases, document) = (list(operation), http.get("openapi.json").expect(200).json());
    let mut covered = BTreeSet::new();
    for (template, methods) in document["paths"].as_object().expect("the document has paths") {
        for (method, operation) in methods.as_object().expect("a path has operations") {
            let own = Vec::from_iter(cases.iter().enumerate().filter(|(_, case)| case.belongs_to(method, template)));
            assert!(!own.is_empty(), "{method} {template} needs a case in {}", file!());
            for (index, case) in own {
                assert_eq!(case.access == Access::Public, operation["security"] == json!([]), "{method} {template}");
                assert!(covered.insert(index), "{} belongs to two operations", case.path);
            }
        }
    }
    assert_eq!(covered.len(), cases.len(), "every case must belong to an operation of the document");
    cases
}

#[rustfmt::skip]
fn list(operation: u64) -> Vec<Case> {
    use Access::{Denied, Filtered, Public};
    let case =
        |method, path: &str, body, access, reveals| Case { method, path: path.to_owned(), body, access, reveals };
    let read = |path: &str, access, reveals| case("GET", path, Value::Null, access, reveals);
    let change = |method, path: &str, body| case(method, path, body, Denied, "");
    let acl = json!({ "principal": "User:eve", "resource_type": "topic", "name": "other", "operation": "all" });
    let offset = json!({ "topic": "secret-topic", "partition": 0, "old": 1, "new": 2 });
    vec![
        read("openapi.json", Public, ""),
        read("session", Public, ""),
        case("POST", "session", json!({ "password": { "user": "eve", "password": super::PASSWORD } }), Public, ""),
        case("DELETE", "session", Value::Null, Public, ""),
        case("POST", "session/oidc", json!({}), Public, ""),
        case("POST", "session/oidc/callback", json!({ "state": "a", "code": "b" }), Public, ""),

        read("cluster", Filtered, "\"rates\""),
        read("cluster/traffic", Denied, "\"bytes_in_per_s\""),
        read("explain", Filtered, "secret-moving"),
        read("explain?node=1", Filtered, "\"unknown\":[]"),
        read("explain?topic=secret-topic", Denied, "\"findings\""),
        read("explain?partition=secret-topic-0", Denied, "\"findings\""),
        read("explain?group=secret-group-idle", Denied, "secret-topic"),
        read("events", Denied, "secret-topic"),
        read("events/stream?after_ms=0", Denied, "secret-topic"),
        read("nodes", Filtered, "\"rates\""),
        read("nodes/1", Filtered, "\"rates\""),
        read("nodes/1/cores", Denied, "\"busy_share\""),
        read("nodes/1/dirs", Denied, "\"free_bytes\""),
        read("nodes/1/configs?limit=500", Denied, "num.partitions"),
        read("operations", Denied, "secret-moving"),
        read(&format!("operations/{operation}"), Denied, "secret-moving"),
        read("topics?internal=true", Filtered, "secret-topic"),
        read("topics/secret-topic", Denied, "\"leaderless\""),
        read("topics/secret-topic/partitions", Denied, "\"isr\""),
        read("topics/secret-topic/configs", Denied, "retention.ms"),
        read("topics/secret-topic/groups", Denied, "\"items\""),
        read("topics/secret-topic/schemas", Denied, "\"value\""),
        read("topics/secret-topic/records", Denied, "secret-record"),
        read("topics/secret-topic/records?newest=true", Denied, "secret-record"),
        read("topics/secret-topic/records/stream?from=earliest", Denied, "secret-record"),
        read("topics/__consumer_offsets/records?uncommitted=true", Denied, "\"offset\""),
        read("groups", Filtered, "secret-group-idle"),
        read("lag", Filtered, "secret-group-idle"),
        read("groups/secret-group-idle", Denied, "secret-topic"),
        read("groups/secret-group-active/members", Denied, "secret-client"),
        read("groups/secret-group-idle/history", Denied, "\"lag\":2"),
        read("groups/secret-group-idle/offsets", Denied, "secret-topic"),
        read("groups/secret-group-idle/offsets/preview?to=latest", Denied, "secret-topic"),
        read("mirrors", Denied, "secret-mirror"),
        read("mirrors?topic=secret-topic", Denied, "\"items\":[]"),
        read("mirrors/secret-mirror", Denied, "secret-pattern"),
        read("mirrors/secret-mirror/topics", Denied, "\"items\""),
        read("clients", Denied, "secret-client"),
        read("transactions", Filtered, "secret-transaction"),
        read("acls", Denied, "secret-user"),
        read("users", Denied, "secret-user"),
        read("quotas", Denied, "secret-user"),

        change("DELETE", &format!("operations/{operation}"), Value::Null),
        change("POST", "topics", json!({ "name": "new", "replicas": 1 })),
        change("PATCH", "topics/secret-topic", json!({ "partitions": 3 })),
        change("PATCH", "topics/secret-topic", json!({ "configs": { "retention.ms": "3d" } })),
        change("POST", "topics/secret-topic/records", json!({ "records": [{ "partition": 0, "value": "new" }] })),
        change("PATCH", "groups/secret-group-idle/offsets", json!({ "changes": [offset] })),
        change("DELETE", "groups/secret-group-idle", Value::Null),
        change("POST", "topics/secret-topic/replicas", json!({ "replicas": 1, "dry_run": true })),
        change("POST", "topics/secret-topic/replicas", json!({ "replicas": 1 })),
        change("DELETE", "topics/secret-topic", Value::Null),
        change("POST", "acls", json!({ "acls": [acl] })),
        change("DELETE", "acls?principal=User:secret-user&resource_type=topic&name=other&operation=read", Value::Null),
        change("PUT", "users/secret-user", json!({ "password": "another" })),
        change("PUT", "users/new", json!({ "password": "another" })),
        change("DELETE", "users/secret-user", Value::Null),
        change("DELETE", "nodes/0/drain", Value::Null),
        change("POST", "cluster/rebalance", json!({ "dry_run": true })),
        change("POST", "cluster/rebalance", json!({})),
        change("POST", "nodes/2/drain", json!({})),
        change("POST", "nodes/2/decommission", json!({ "dry_run": true })),
        change("POST", "nodes/2/decommission", json!({})),
    ]
}
