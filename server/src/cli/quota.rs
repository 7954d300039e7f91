//! The `corelog quota` subcommands.

use clap::builder::PossibleValuesParser;
use clap::{Args, Subcommand};
use serde_json::json;

use super::args::{ConfirmArgs, Family};
use super::outcome::{Failure, Outcome, SUCCESS};
use super::output::{DRY_RUN, note, size, table};
use crate::admin::quotas::{Quota, QuotaEntity, describe_entity};
use crate::admin::values;
use crate::admin::values::names;

/// The flag and Kafka's key of each limit.
pub(super) const LIMITS: [(&str, &str); 5] = [
    ("produce", "producer_byte_rate"),
    ("consume", "consumer_byte_rate"),
    ("request-percentage", "request_percentage"),
    ("mutations", "controller_mutation_rate"),
    ("connections", "connection_creation_rate"),
];

/// The subcommands of `corelog quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// List all client quotas, or those that match the flags
    List(Entity),
    /// Set limits for a user, a client id, both, or an IP address. Each broker enforces them separately
    Set {
        #[command(flatten)]
        entity: Entity,
        #[command(flatten)]
        limits: Limits,
        /// Check the quota, but change nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Delete the limits of a user, a client id, both, or an IP address
    Delete {
        #[command(flatten)]
        entity: Entity,
        /// Delete only these limits [default: all]
        #[arg(long, value_name = "LIMIT,...", value_delimiter = ',')]
        #[arg(value_parser = PossibleValuesParser::new(LIMITS.map(|(flag, _)| flag)))]
        only: Vec<String>,
        #[command(flatten)]
        confirm: ConfirmArgs,
    },
}

/// The clients to which a quota applies.
#[derive(Debug, Args)]
pub struct Entity {
    /// A user
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Each user without a quota of its own
    #[arg(long, conflicts_with = "user")]
    default_user: bool,
    /// A client id
    #[arg(long, value_name = "ID")]
    client_id: Option<String>,
    /// Each client id without a quota of its own
    #[arg(long, conflicts_with = "client_id")]
    default_client_id: bool,
    /// A client's IP address
    #[arg(long, value_name = "IP")]
    ip: Option<String>,
    /// Each IP address without a quota of its own
    #[arg(long, conflicts_with = "ip")]
    default_ip: bool,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = true)]
pub struct Limits {
    /// Produced bytes per second, such as 10MiB/s
    #[arg(long, value_name = "RATE", value_parser = values::rate)]
    produce: Option<u64>,
    /// Fetched bytes per second
    #[arg(long, value_name = "RATE", value_parser = values::rate)]
    consume: Option<u64>,
    /// Time for processing requests, as a percentage of one thread
    #[arg(long, value_name = "PERCENT", value_parser = positive)]
    request_percentage: Option<f64>,
    /// Partitions created or deleted per second
    #[arg(long, value_name = "NUMBER", value_parser = positive)]
    mutations: Option<f64>,
    /// New connections per second, for an IP address only
    #[arg(long, value_name = "COUNT")]
    connections: Option<u32>,
}

pub(super) fn positive(text: &str) -> Result<f64, String> {
    text.parse()
        .ok()
        .filter(|number: &f64| number.is_finite() && *number > 0.0)
        .ok_or("expected a positive number".to_owned())
}

/// Parses the name of a user, a client id or an address. A client id stays as it is, because any text is a valid one.
pub(super) fn parse_name(entity_type: &str, text: &str) -> Result<String, String> {
    let name = match entity_type {
        "user" => names::user(text)?,
        "ip" => text.trim().to_owned(),
        _ => text.to_owned(),
    };
    check_not_wildcard(entity_type, &name)?;
    Ok(name)
}

fn check_not_wildcard(entity_type: &str, name: &str) -> Result<(), String> {
    if name.ends_with('*') || name == "<default>" {
        return Err(format!("the {entity_type} {name:?} is no pattern; name one, or use --default-{entity_type}"));
    }
    Ok(())
}

/// Returns the reason why a stored quota does not apply to the clients that it was evidently meant for.
fn defect(quota: &Quota) -> Option<String> {
    quota.entity.iter().find_map(|(entity_type, name)| {
        let name = name.as_deref()?;
        let of_user = if entity_type == "user" { names::user_defect(name) } else { None };
        of_user.or_else(|| check_not_wildcard(entity_type, name).err())
    })
}

/// Replaces each typed name in `entity` by the one that it selects among the `stored` quotas.
fn select(mut entity: QuotaEntity, stored: &[Quota]) -> QuotaEntity {
    for (entity_type, name) in entity.iter_mut().filter_map(|(key, name)| Some((key, name.as_mut()?))) {
        let names = || stored.iter().filter_map(|quota| quota.entity.get(entity_type)?.as_deref());
        let is_stored = |text: &str| names().any(|it| it == text);
        if let Some(selected) = names::select([name.clone()], parse_name(entity_type, name), is_stored).pop() {
            *name = selected;
        }
    }
    entity
}

impl Entity {
    fn parts(self) -> QuotaEntity {
        let parts = [
            ("user", self.user, self.default_user),
            ("client-id", self.client_id, self.default_client_id),
            ("ip", self.ip, self.default_ip),
        ];
        let given = parts.into_iter().filter(|(_, name, is_default)| name.is_some() || *is_default);
        given.map(|(entity_type, name, _)| (entity_type.to_owned(), name)).collect()
    }

    fn required(self) -> Result<QuotaEntity, Failure> {
        let missing = || Failure::usage("Pass --user, --client-id or --ip, or a default such as --default-user");
        Some(self.parts()).filter(|parts| !parts.is_empty()).ok_or_else(missing)
    }
}

pub(super) fn run(Family { command, client }: Family<QuotaCommand>) -> Outcome {
    let admin = client.connect()?;
    match command {
        QuotaCommand::List(entity) => {
            let mut quotas = admin.quotas()?;
            let parts = select(entity.parts(), &quotas);
            quotas.retain(|quota| parts.iter().all(|(entity_type, name)| quota.entity.get(entity_type) == Some(name)));
            client.print(
                &quotas,
                |quotas| if quotas.is_empty() { "No quota matches.".to_owned() } else { render(quotas) },
            );
            for defect in quotas.iter().filter_map(defect) {
                note(&format!("Warning: a quota looks mistyped, because {defect}."));
            }
        }
        QuotaCommand::Set { entity, limits, dry_run } => {
            let [produce, consume] = [limits.produce, limits.consume].map(|rate| rate.map(|rate| rate as f64));
            let values =
                [produce, consume, limits.request_percentage, limits.mutations, limits.connections.map(f64::from)];
            let limits = LIMITS.iter().zip(values).filter_map(|((_, key), value)| Some(((*key).to_owned(), value?)));
            let mut entity = entity.required()?;
            for (entity_type, name) in entity.iter_mut().filter_map(|(key, name)| Some((key, name.as_mut()?))) {
                let refused = |reason| Failure::usage(format!("The quota was not set: {reason}"));
                *name = parse_name(entity_type, name).map_err(refused)?;
            }
            let quota = Quota { entity, limits: limits.collect() };
            admin.set_quota(&quota, dry_run)?;
            let summary = if dry_run { DRY_RUN } else { "Set the quota." };
            client.print(&json!({ "quota": quota, "dry_run": dry_run }), |_| {
                format!("{}\n{summary}", render(std::slice::from_ref(&quota)))
            });
        }
        QuotaCommand::Delete { entity, only, confirm } => {
            let entity = entity.required()?;
            let stored = admin.quotas()?;
            let entity = select(entity, &stored);
            let is_selected = |key: &String| {
                only.is_empty() || only.iter().any(|flag| LIMITS.contains(&(flag.as_str(), key.as_str())))
            };
            let limits = stored.into_iter().filter(|quota| quota.entity == entity).flat_map(|quota| quota.limits);
            let quota = Quota { limits: limits.filter(|(key, _)| is_selected(key)).collect(), entity };
            if quota.limits.is_empty() {
                return Err("This quota does not exist. Run `corelog quota list` to see the quotas".into());
            }
            client.say(&render(std::slice::from_ref(&quota)));
            if confirm.confirm("Delete this quota?")? {
                admin.delete_quota(&quota)?;
            }
            let summary = if confirm.dry_run { DRY_RUN } else { "Deleted the quota." };
            client.print(&json!({ "quota": quota, "dry_run": confirm.dry_run }), |_| summary.to_owned());
        }
    }
    SUCCESS
}

fn render(quotas: &[Quota]) -> String {
    let rows = quotas.iter().flat_map(|quota| {
        let mark = if defect(quota).is_some() { " (mistyped?)" } else { "" };
        let entity = describe_entity(&quota.entity) + mark;
        quota
            .limits
            .iter()
            .map(move |(key, value)| [entity.clone(), flag_of(key).to_owned(), render_limit(key, *value)])
    });
    table(["CLIENTS", "LIMIT", "VALUE"], rows)
}

/// Returns the flag for the limit with Kafka's `key`, or an unknown key as it is.
pub(super) fn flag_of(key: &str) -> &str {
    LIMITS.iter().find(|(_, known)| *known == key).map_or(key, |(flag, _)| flag)
}

/// Returns the value of the limit with Kafka's `key`, with its unit.
pub(super) fn render_limit(key: &str, value: f64) -> String {
    match flag_of(key) {
        "produce" | "consume" => format!("{}/s", size(value as u64)),
        "request-percentage" => format!("{value}%"),
        _ => format!("{value}/s"),
    }
}
