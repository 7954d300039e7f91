//! `corelog schema list`, `get`, `status` and `take-over`.

use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::api::{Reader, Schema, parse_version};
use super::unusable::{self, Unusable};
use crate::cli::args::ClientArgs;
use crate::cli::outcome::{Failure, Outcome, SUCCESS};
use crate::cli::output::{count, note, number, or_dash, print_data, print_json, size, table};
use crate::registry::client::{Method, RegistryClient, RegistryError};

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    /// List the versions of this subject
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    subject: Option<String>,
    /// List only the subjects whose names begin with this text
    #[arg(long, value_name = "TEXT", conflicts_with = "subject")]
    prefix: Option<String>,
    /// Also list soft-deleted subjects or versions
    #[arg(long)]
    deleted: bool,
}

#[derive(Debug, Args)]
pub(super) struct GetArgs {
    /// The subject, such as orders-value for the values of the topic orders
    #[arg(required_unless_present = "id", value_parser = NonEmptyStringValueParser::new())]
    subject: Option<String>,
    /// The version of the subject
    #[arg(long, value_name = "VERSION", default_value = "latest", value_parser = parse_version)]
    version: String,
    /// Also find a soft-deleted version
    #[arg(long)]
    deleted: bool,
    /// Print the schema with this id, in place of a subject's
    #[arg(long, value_name = "ID", conflicts_with_all = ["subject", "version", "deleted"])]
    id: Option<u32>,
}

/// A line of a list. A deleted subject has no latest version.
#[derive(Serialize)]
struct Row {
    subject: String,
    version: Option<i32>,
    id: Option<i32>,
    r#type: Option<String>,
    is_deleted: bool,
}

impl Row {
    fn new(subject: String, schema: Option<&Schema>, is_deleted: bool) -> Row {
        Row {
            subject,
            version: schema.and_then(|it| it.version),
            id: schema.and_then(|it| it.id),
            r#type: schema.map(|it| it.format().to_owned()),
            is_deleted,
        }
    }
}

pub(super) fn list(client: &ClientArgs, registry: &RegistryClient, args: ListArgs) -> Outcome {
    let reader = Reader::new(registry, client.timeout);
    let mut rows = Vec::new();
    if let Some(subject) = &args.subject {
        for (version, is_deleted) in reader.versions(subject)?.into_iter().filter(|(_, it)| args.deleted || !it) {
            rows.push(Row::new(subject.clone(), Some(&reader.version(subject, version, true)?), is_deleted));
        }
    } else {
        let prefix = args.prefix.as_deref().unwrap_or_default();
        let live = reader.subjects(prefix, false)?;
        let latest = reader.latest_versions(prefix, live.len())?;
        for name in if args.deleted { reader.subjects(prefix, true)? } else { live.clone() } {
            rows.push(Row::new(name.clone(), latest.get(&name), live.binary_search(&name).is_err()));
        }
    }
    client.print(&rows, |rows| render_list(rows, &args));
    SUCCESS
}

fn render_list(rows: &[Row], args: &ListArgs) -> String {
    if rows.is_empty() {
        let text = match args {
            ListArgs { subject: Some(_), .. } => "All versions of the subject are deleted. List them with --deleted.",
            ListArgs { prefix: Some(_), .. } => "No subject has this prefix.",
            _ => "There are no subjects. Register a schema with `corelog schema register SUBJECT FILE`.",
        };
        return text.to_owned();
    }
    let columns = if args.deleted { 5 } else { 4 };
    let cells = |row: &Row| {
        let state = if row.is_deleted { "deleted" } else { "live" };
        [row.subject.clone(), or_dash(row.version), or_dash(row.id), or_dash(row.r#type.as_ref()), state.to_owned()]
    };
    let head = ["SUBJECT", "VERSION", "ID", "TYPE", "STATE"].into_iter().take(columns);
    table(head, rows.iter().map(|row| cells(row).into_iter().take(columns)))
}

pub(super) fn get(client: &ClientArgs, registry: &RegistryClient, args: GetArgs) -> Outcome {
    let reader = Reader::new(registry, client.timeout);
    let schema: Schema = match (&args.subject, args.id) {
        (Some(subject), _) => reader.version(subject, &args.version, args.deleted)?,
        (None, id) => reader.get(&format!("/schemas/ids/{}", id.unwrap_or_default()))?,
    };
    if client.json {
        print_json(&json!({
            "subject": schema.subject,
            "version": schema.version,
            "id": args.id.map_or(json!(schema.id), Value::from),
            "type": schema.format(),
            "references": schema.references(),
            "metadata": schema.metadata,
            "schema": schema.schema,
        }));
    } else {
        print_data(schema.schema.trim_end());
    }
    SUCCESS
}

/// The response of Corelog's own resources.
#[derive(Serialize, Deserialize)]
struct Status {
    state: String,
    /// Needs Describe on the cluster.
    #[serde(flatten)]
    counts: Option<Counts>,
    /// From a resource of its own. `None` if the registry cannot tell.
    unusable: Option<Vec<Unusable>>,
}

#[derive(Serialize, Deserialize)]
struct Counts {
    subjects: u64,
    schemas: u64,
    skipped_records: u64,
    next_id: i64,
    memory_bytes: u64,
    max_memory_bytes: u64,
}

/// Explains the error of another registry, which has none of Corelog's own resources.
fn needs_corelog(registry: &RegistryClient, error: RegistryError) -> Failure {
    match error {
        RegistryError { status: Some(404), code: Some(_), .. } => {
            format!("This command needs Corelog's built-in registry, and {} is another one", registry.url()).into()
        }
        error => error.into(),
    }
}

fn read_status(client: &ClientArgs, registry: &RegistryClient) -> Result<Status, Failure> {
    let reader = Reader::new(registry, client.timeout);
    let mut status: Status = reader.get("/corelog/status").map_err(|error| needs_corelog(registry, error))?;
    // An unfinished restore answers no other request.
    if status.state != "restoring" {
        status.unusable = unusable::read(reader)?;
    }
    Ok(status)
}

pub(super) fn status(client: &ClientArgs, registry: &RegistryClient) -> Outcome {
    client.print(&read_status(client, registry)?, |it| render_status(registry, it));
    SUCCESS
}

pub(super) fn take_over(client: &ClientArgs, registry: &RegistryClient, force: bool) -> Outcome {
    let before = read_status(client, registry)?;
    let unusable = before.unusable.as_deref().unwrap_or_default();
    if before.state == "foreign" && !unusable.is_empty() && !force {
        note(unusable::render(unusable).trim_start());
        let schemas = count(unusable.len(), "unusable schema");
        return Err(format!("The topic has {schemas}; nothing was changed. Pass --force to take it over anyway").into());
    }
    let path = if force { "/corelog/take-over?force=true" } else { "/corelog/take-over" };
    let response = registry.request(Method::POST, path, None).map_err(|error| needs_corelog(registry, error))?;
    let status = Status::deserialize(response).map_err(|error| format!("The response is invalid: {error}"))?;
    client.print(&Status { unusable: before.unusable, ..status }, |it| render_status(registry, it));
    SUCCESS
}

fn render_status(registry: &RegistryClient, status: &Status) -> String {
    let state = match status.state.as_str() {
        "empty" => "is empty. The first registration creates the topic _schemas",
        "owned" => "accepts changes, and is the only writer of the topic _schemas",
        "foreign" => {
            "is read-only, because another registry has written the topic _schemas.\nStop that registry, and run \
             `corelog schema take-over`"
        }
        "mirrored" => {
            "is read-only, because a mirror copies the topic _schemas.\nAfter a promotion or a failover, run \
             `corelog schema take-over`"
        }
        "restoring" => {
            "is read-only, because a restore has not written all schemas.\nIf it has stopped, run \
             `corelog remote restore` again"
        }
        _ => &format!("has the state {}", status.state),
    };
    let summary = format!("The registry at {} {state}.", registry.url());
    let unusable = unusable::render(status.unusable.as_deref().unwrap_or_default());
    let Some(counts) = &status.counts else { return summary + &unusable };
    let skipped = match counts.skipped_records {
        0 => String::new(),
        records => {
            format!("\nSkipped {} that Corelog cannot use, such as those of contexts.", count(records, "record"))
        }
    };
    format!(
        "{summary}\n{}, {}, next id {}. Memory: {} of {}.{skipped}{unusable}",
        count(counts.subjects, "subject"),
        count(counts.schemas, "schema"),
        number(counts.next_id),
        size(counts.memory_bytes),
        size(counts.max_memory_bytes),
    )
}
