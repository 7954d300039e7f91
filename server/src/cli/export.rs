//! `corelog export`, which writes topics, ACLs and quotas as a file for `corelog apply`.
//!
//! Invariant: `corelog apply` reads the file as exactly the exported state. The same state gives the same bytes.

use clap::Args;
use serde::Serialize;

use super::apply::files::{State, parse};
use super::apply::scope::{Scope, Selector};
use super::apply::tables::resource_key;
use super::args::ClientArgs;
use super::outcome::{Outcome, SUCCESS};
use super::output::{self, count, json, note};
use super::quota::{flag_of, render_limit};
use crate::admin::acls::Acl;
use crate::admin::quotas::Quota;
use crate::admin::topics::TopicSpec;
use crate::admin::{AdminClient, AdminResult, ErrorKind, values};

#[derive(Debug, Args)]
pub struct ExportArgs {
    /// The part of the cluster to export: all, topics[=PREFIX], acls[=PREFIX], quotas[=PREFIX] or principal=NAME. Can
    /// be repeated
    #[arg(long, value_name = "SCOPE", default_value = "all", value_parser = Selector::parse)]
    scope: Vec<Selector>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Default, Serialize)]
struct Export {
    #[serde(flatten)]
    state: State,
    /// Sentences about the things that are missing, or that may not be the user's to manage.
    warnings: Vec<String>,
}

pub(super) fn run(ExportArgs { scope, client }: ExportArgs) -> Outcome {
    let export = gather(&client.connect()?, Scope(&scope)).map_err(|error| match error.kind {
        ErrorKind::Denied => error.and("Nothing was exported. To export only a part, pass --scope"),
        _ => error.and("Nothing was exported"),
    })?;
    export.warnings.iter().for_each(|warning| note(&format!("Warning: {warning}")));
    if client.json {
        output::print_json(&export);
        return SUCCESS;
    }
    let text = render(&export);
    if parse(&text).as_ref() != Ok(&export.state) {
        return Err(
            "The cluster has a kind of ACL or quota that this release cannot write. Nothing was exported. See \
                    `corelog acl list` and `corelog quota list`, and pass --scope to leave it out"
                .into(),
        );
    }
    output::print_data(&text);
    SUCCESS
}

fn gather(admin: &AdminClient, scope: Scope<'_>) -> AdminResult<Export> {
    admin.await_current_metadata()?;
    let mut export = Export::default();
    let Export { state, warnings } = &mut export;
    if scope.has_topics() {
        let inventory = admin.topic_inventory(|name| scope.has_topic(name))?;
        state.topics = admin.topic_specs(&Vec::from_iter(inventory.managed.iter().map(String::as_str)))?;
        warnings.extend(inventory.warnings);
        if !inventory.mirrored.is_empty() {
            let topics = count(inventory.mirrored.len(), "mirrored topic");
            warnings
                .push(format!("The export leaves out {topics}. A mirror manages its copies until they are writable."));
        }
    }
    if scope.has_acls() {
        if let Some(acls) = admin.enforced_acls()? {
            state.acls = acls.into_iter().filter(|acl| scope.has_acl(acl)).collect();
            let mirror = admin.mirror_that_copies_acls()?;
            warnings.extend(mirror.map(|name| format!("The ACLs include those that the mirror {name} copies.")));
        } else {
            warnings.push("The export has no ACLs, because the cluster has no authorizer.".to_owned());
        }
    }
    if scope.has_quotas() {
        state.quotas = admin.quotas()?.into_iter().filter(|quota| scope.has_quota(&quota.entity)).collect();
    }
    Ok(export)
}

/// Strings are written as in JSON. That is valid TOML, and keeps line breaks and control characters out of the file.
fn render(Export { state, warnings }: &Export) -> String {
    let comments = warnings.iter().map(|warning| format!("# {}", output::escape(warning)));
    let mut tables = Vec::from_iter(state.topics.iter().map(topic_table));
    tables.extend(Acl::grouped(&state.acls).into_iter().map(|(acl, operations)| acl_table(&acl, &operations)));
    tables.extend(state.quotas.iter().map(quota_table));
    if tables.is_empty() {
        // `corelog apply` refuses a file without any key.
        tables.push("topic = []".to_owned());
    }
    Vec::from_iter(comments.chain(tables)).join("\n\n")
}

fn topic_table(TopicSpec { name, partitions, replicas, configs }: &TopicSpec) -> String {
    let mut lines = vec!["[[topic]]".to_owned(), format!("name = {}", json(name))];
    lines.extend(partitions.map(|count| format!("partitions = {count}")));
    lines.extend(replicas.map(|count| format!("replicas = {count}")));
    let set = configs.iter().filter_map(|(key, value)| Some((key, value.as_ref()?)));
    lines.extend(set.map(|(key, value)| format!("config.{} = {}", json(key), config_value(key, value))));
    lines.join("\n")
}

/// Writes a duration or a size with its unit, if that is exact.
fn config_value(key: &str, value: &str) -> String {
    let with_unit = values::config_meaning(key, value).map(|meaning| meaning.replace(' ', ""));
    if let Some(text) = with_unit.filter(|text| values::config_value(key, text).as_deref() == Ok(value)) {
        return json(&text);
    }
    let is_bare = value.parse::<bool>().is_ok() || value.parse::<i64>().is_ok_and(|it| it.to_string() == value);
    if is_bare { value.to_owned() } else { json(&value) }
}

fn acl_table(acl: &Acl, operations: &[&'static str]) -> String {
    let mut lines = vec!["[[acl]]".to_owned(), format!("principal = {}", json(&acl.principal))];
    lines.push(match acl.resource_type {
        "cluster" => "cluster = true".to_owned(),
        kind => format!("{} = {}", resource_key(kind), json(&acl.name)),
    });
    lines.extend((acl.pattern == "prefixed").then(|| "prefixed = true".to_owned()));
    lines.push(format!("operations = [{}]", Vec::from_iter(operations.iter().map(json)).join(", ")));
    lines.extend((acl.permission == "deny").then(|| "deny = true".to_owned()));
    lines.extend((acl.host != "*").then(|| format!("host = {}", json(&acl.host))));
    let mut each = operations.iter().map(|&operation| Acl { operation, ..acl.clone() });
    if each.any(|acl| acl.clone().understood() != Ok(vec![acl])) {
        lines.push("verbatim = true".to_owned());
    }
    lines.join("\n")
}

fn quota_table(quota: &Quota) -> String {
    let table = |value: fn(&str, f64) -> String| {
        let mut lines = vec!["[[quota]]".to_owned()];
        lines.extend(quota.entity.iter().rev().map(|(entity_type, name)| match name {
            Some(name) => format!("{entity_type} = {}", json(name)),
            None => format!("default-{entity_type} = true"),
        }));
        lines.extend(quota.limits.iter().map(|(key, limit)| format!("{} = {}", flag_of(key), value(key, *limit))));
        lines.join("\n")
    };
    let readable = table(readable_limit);
    if parse(&readable).is_ok_and(|it| it.quotas == std::slice::from_ref(quota)) {
        return readable;
    }
    table(|_, limit| number(limit)) + "\nverbatim = true"
}

fn readable_limit(key: &str, limit: f64) -> String {
    if !matches!(flag_of(key), "produce" | "consume") {
        return number(limit);
    }
    let rounded = render_limit(key, limit).replace(' ', "");
    json(&if values::rate(&rounded) == Ok(limit as u64) { rounded } else { format!("{limit}B/s") })
}

/// The debug format is exact, and has an exponent where TOML's integers end.
fn number(value: f64) -> String {
    format!("{value:?}").trim_end_matches(".0").to_owned()
}
