//! The tables of a file for `corelog apply`, and their meaning. Their keys are the flags of the matching commands.

use std::collections::BTreeMap;

use engine_metadata::acls::CLUSTER_NAME;
use engine_metadata::quotas::address;
use serde::Deserialize;
use toml::{Spanned, Table, Value};

use crate::admin::acls::{Acl, OPERATIONS};
use crate::admin::configs::ConfigChanges;
use crate::admin::quotas::{Quota, QuotaEntity};
use crate::admin::topics::TopicSpec;
use crate::admin::values;
use crate::cli::quota::{LIMITS, parse_name, positive};

#[derive(Deserialize, Default)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    pub topic: Option<Vec<Spanned<TopicTable>>>,
    pub acl: Option<Vec<Spanned<AclTable>>>,
    pub quota: Option<Vec<Spanned<QuotaTable>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct TopicTable {
    name: String,
    partitions: Option<i32>,
    replicas: Option<i16>,
    #[serde(default)]
    config: Table,
}

impl TopicTable {
    pub(super) fn spec(self) -> Result<TopicSpec, String> {
        let TopicTable { name, partitions, replicas, config } = self;
        if partitions.is_some_and(|count| count < 1) || replicas.is_some_and(|count| count < 1) {
            return Err(format!("the partitions and replicas of the topic {name} must be at least 1"));
        }
        let mut configs = ConfigChanges::new();
        add_configs("", config, &mut configs).map_err(|reason| format!("topic {name}: {reason}"))?;
        Ok(TopicSpec { name, partitions, replicas, configs })
    }
}

/// Adds the values of `table`. TOML reads an unquoted name with dots as nested tables, which this joins again.
fn add_configs(prefix: &str, table: Table, configs: &mut ConfigChanges) -> Result<(), String> {
    for (key, value) in table {
        let name = format!("{prefix}{key}");
        if let Value::Table(table) = value {
            add_configs(&format!("{name}."), table, configs)?;
            continue;
        }
        let text = text_of(&value).ok_or("expected a string, a number, a boolean or a list".to_owned());
        let text =
            text.and_then(|text| values::config_value(&name, &text)).map_err(|reason| format!("{name}: {reason}"))?;
        if configs.insert(name.clone(), Some(text)).is_some() {
            return Err(format!("{name} is set twice"));
        }
    }
    Ok(())
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Integer(number) => Some(number.to_string()),
        Value::Float(number) => Some(format!("{number:?}")),
        Value::Boolean(value) => Some(value.to_string()),
        Value::Array(items) => Some(items.iter().map(text_of).collect::<Option<Vec<_>>>()?.join(",")),
        Value::Datetime(_) | Value::Table(_) => None,
    }
}

/// Returns the key for a type of resource. The key `user` would be taken for the principal.
pub(in crate::cli) fn resource_key(resource_type: &str) -> &str {
    if resource_type == "user" { "token-owner" } else { resource_type }
}

/// One ACL for each principal, resource and operation.
#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct AclTable {
    principal: Option<Value>,
    topic: Option<Value>,
    group: Option<Value>,
    transactional_id: Option<Value>,
    cluster: bool,
    delegation_token: Option<Value>,
    token_owner: Option<Value>,
    prefixed: bool,
    operations: Option<Value>,
    deny: bool,
    host: Option<Value>,
    /// Takes the text as it is, even if it looks mistyped.
    verbatim: bool,
}

/// Returns the value of `key`, which is one string or several.
fn strings(key: &str, value: Option<Value>) -> Result<Vec<String>, String> {
    let items = match value.ok_or_else(|| format!("the ACL is missing the key {key}"))? {
        Value::Array(items) if items.is_empty() => return Err(format!("the list {key} is empty")),
        Value::Array(items) => items,
        one => vec![one],
    };
    let text = |item| match item {
        Value::String(text) => Ok(text),
        other => {
            Err(format!("{key} has the type {}; expected a string in quotes, or a list of them", other.type_str()))
        }
    };
    items.into_iter().map(text).collect()
}

/// Also understands Kafka's spellings, such as `DescribeConfigs` and `DESCRIBE_CONFIGS`.
fn operation(text: &str) -> Result<&'static str, String> {
    let letters = |text: &str| text.trim().replace(['-', '_'], "").to_lowercase();
    let found = OPERATIONS.iter().copied().find(|name| letters(name) == letters(text));
    found.ok_or_else(|| format!("there is no operation {text:?}; expected one of {}", OPERATIONS.join(", ")))
}

impl AclTable {
    pub(super) fn acls(self) -> Result<Vec<Acl>, String> {
        let resources = [
            ("topic", self.topic),
            ("group", self.group),
            ("transactional-id", self.transactional_id),
            ("cluster", self.cluster.then(|| CLUSTER_NAME.into())),
            ("delegation-token", self.delegation_token),
            ("user", self.token_owner),
        ];
        let mut given = resources.into_iter().filter(|(_, names)| names.is_some());
        let (resource_type, names) =
            given.next().ok_or("the ACL has no resource; expected topic, group, transactional-id or cluster = true")?;
        let key = resource_key(resource_type);
        if let Some((other, _)) = given.next() {
            return Err(format!("the ACL has both {key} and {}; write a table for each", resource_key(other)));
        }
        let names = strings(key, names)?;
        let principals = strings("principal", self.principal)?;
        let hosts = strings("host", self.host.or(Some("*".into())))?;
        let operations = strings("operations", self.operations)?;
        let operations: Vec<_> =
            operations.iter().flat_map(|list| list.split(',')).map(operation).collect::<Result<_, _>>()?;
        let pattern = if self.prefixed { "prefixed" } else { "literal" };
        let permission = if self.deny { "deny" } else { "allow" };
        let mut acls = Vec::new();
        for principal in &principals {
            for name in &names {
                for (host, &operation) in hosts.iter().flat_map(|host| operations.iter().map(move |it| (host, it))) {
                    let (principal, name, host) = (principal.clone(), name.clone(), host.clone());
                    let typed = Acl { principal, resource_type, name, pattern, operation, permission, host };
                    acls.extend(if self.verbatim { vec![typed] } else { typed.understood()? });
                }
            }
        }
        Ok(acls)
    }
}

#[derive(Deserialize, Default)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct QuotaTable {
    user: Option<String>,
    default_user: bool,
    client_id: Option<String>,
    default_client_id: bool,
    ip: Option<String>,
    default_ip: bool,
    produce: Option<Value>,
    consume: Option<Value>,
    request_percentage: Option<Value>,
    mutations: Option<Value>,
    connections: Option<Value>,
    /// Takes the names and the numbers as they are, even if they look mistyped.
    verbatim: bool,
}

impl QuotaTable {
    pub(super) fn quota(self) -> Result<Quota, String> {
        let parts = [
            ("user", self.user, self.default_user),
            ("client-id", self.client_id, self.default_client_id),
            ("ip", self.ip, self.default_ip),
        ];
        let mut entity = QuotaEntity::new();
        for (key, name, is_default) in parts {
            let name = match (name, is_default) {
                (None, false) => continue,
                (None, true) => None,
                (Some(_), true) => return Err(format!("the quota has both {key} and default-{key}")),
                (Some(name), false) if self.verbatim => Some(name),
                (Some(name), false) => Some(entity_name(key, &name)?),
            };
            entity.insert(key.to_owned(), name);
        }
        let is_for_ip = entity.contains_key("ip");
        if entity.is_empty() || is_for_ip && entity.len() > 1 {
            return Err("a quota is for a user, a client-id, both, or an ip; for a default, write a key such as \
                        default-user = true"
                .to_owned());
        }
        let given = [self.produce, self.consume, self.request_percentage, self.mutations, self.connections];
        let mut limits = BTreeMap::new();
        for ((flag, key), value) in LIMITS.into_iter().zip(given) {
            let Some(value) = value else { continue };
            if is_for_ip != (flag == "connections") {
                return Err("the limit connections is only for an ip, which can have no other limit".to_owned());
            }
            let limit = limit(flag, &value, self.verbatim).map_err(|reason| format!("{flag}: {reason}"))?;
            limits.insert(key.to_owned(), limit);
        }
        if limits.is_empty() {
            return Err(format!("the quota has no limit; expected {}", LIMITS.map(|(flag, _)| flag).join(", ")));
        }
        Ok(Quota { entity, limits })
    }
}

fn entity_name(entity_type: &str, text: &str) -> Result<String, String> {
    let name = parse_name(entity_type, text).map_err(|reason| {
        reason.replace(&format!("use --default-{entity_type}"), &format!("write default-{entity_type} = true"))
    })?;
    if entity_type == "ip" && address(&name).is_none() {
        return Err(format!("the ip {name:?} must be one IP address, such as 10.0.0.1"));
    }
    Ok(name)
}

fn limit(flag: &str, value: &Value, is_verbatim: bool) -> Result<f64, String> {
    let text = text_of(value).filter(|_| !value.is_array()).ok_or("expected a number or a string")?;
    let limit = match flag {
        _ if is_verbatim && !value.is_str() => positive(&text)?,
        "produce" | "consume" => values::rate(&text)? as f64,
        "request-percentage" => positive(text.trim().trim_end_matches('%'))?,
        _ => positive(text.trim().trim_end_matches("/s"))?,
    };
    if limit == 0.0 || flag == "connections" && limit.fract() != 0.0 && !is_verbatim {
        return Err("expected a whole number above 0".to_owned());
    }
    Ok(limit)
}
