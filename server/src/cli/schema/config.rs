//! `corelog schema config`.

use clap::Args;
use clap::builder::{NonEmptyStringValueParser, PossibleValuesParser, TypedValueParser};
use serde::Serialize;
use serde_json::{Map, Value, json};

use super::api::{Reader, RegistryResult, optional, scoped_path};
use crate::cli::args::ClientArgs;
use crate::cli::outcome::{Failure, Outcome, SUCCESS};
use crate::cli::output::{DRY_RUN, table};
use crate::registry::client::{Method, RegistryClient};

const LEVELS: [&str; 7] =
    ["BACKWARD", "BACKWARD_TRANSITIVE", "FORWARD", "FORWARD_TRANSITIVE", "FULL", "FULL_TRANSITIVE", "NONE"];
const MODES: [&str; 3] = ["READWRITE", "READONLY", "IMPORT"];

#[derive(Debug, Args)]
pub(super) struct ConfigArgs {
    /// The subject [default: the global settings, which apply to subjects without their own]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    subject: Option<String>,
    /// Set the compatibility level. With BACKWARD, a new version must read the records of the latest one; with FORWARD,
    /// the reverse; with FULL, both. TRANSITIVE extends the check to all versions
    #[arg(long, value_name = "LEVEL", ignore_case = true, value_parser = one_of(&LEVELS))]
    level: Option<String>,
    /// Set whether schemas are the same if only the order of their properties, imports or options differs
    #[arg(long, value_name = "BOOL")]
    normalize: Option<bool>,
    /// Set the mode. READONLY rejects changes, and IMPORT takes ids and versions from the requests
    #[arg(long, value_name = "MODE", ignore_case = true, value_parser = one_of(&MODES))]
    mode: Option<String>,
    /// Set the mode IMPORT even if there are schemas
    #[arg(long, requires = "mode")]
    force: bool,
    /// Make the subject follow the global config (level and normalization) or the global mode. Can be repeated
    #[arg(long, value_name = "SETTING", value_parser = ["config", "mode"], requires = "subject")]
    unset: Vec<String>,
    /// Show the effect, but change nothing
    #[arg(long)]
    dry_run: bool,
}

fn one_of(names: &'static [&'static str]) -> impl TypedValueParser<Value = String> {
    PossibleValuesParser::new(names).map(|name| name.to_uppercase())
}

/// The settings of one scope. `None` means that the scope does not set the value.
#[derive(Default)]
struct Settings {
    level: Option<String>,
    normalize: Option<bool>,
    mode: Option<String>,
}

impl Settings {
    fn read(reader: Reader<'_>, subject: Option<&str>) -> RegistryResult<Settings> {
        let config = Value::Object(reader.config(subject)?);
        let level = config["compatibilityLevel"].as_str().map(str::to_owned);
        Ok(Settings { level, normalize: config["normalize"].as_bool(), mode: reader.mode(subject)? })
    }
}

/// A value in effect, with its source: `subject` or `global`.
#[derive(Serialize)]
struct Effective<T> {
    value: T,
    source: &'static str,
}

impl<T: ToString> Effective<T> {
    fn new(own: Option<T>, global: T) -> Effective<T> {
        Effective { source: if own.is_some() { "subject" } else { "global" }, value: own.unwrap_or(global) }
    }

    fn row(&self, name: &str) -> [String; 3] {
        [name.to_owned(), self.value.to_string(), self.source.to_owned()]
    }
}

impl ConfigArgs {
    fn unsets(&self, resource: &str) -> bool {
        self.unset.iter().any(|it| it == resource)
    }

    fn change(&self, registry: &RegistryClient) -> RegistryResult<()> {
        let path = |resource| scoped_path(resource, self.subject.as_deref());
        let mut config = Map::new();
        config.extend(self.level.as_deref().map(|level| ("compatibility".to_owned(), level.into())));
        config.extend(self.normalize.map(|normalize| ("normalize".to_owned(), normalize.into())));
        let change_mode = || match &self.mode {
            Some(mode) => {
                let path = format!("{}?force={}", path("mode"), self.force);
                registry.request(Method::PUT, &path, Some(&json!({ "mode": mode }))).map(drop)
            }
            None if self.unsets("mode") => optional(registry.request(Method::DELETE, &path("mode"), None)).map(drop),
            None => Ok(()),
        };
        // The mode READONLY also rejects changes of the config.
        let is_mode_last = self.mode.as_deref() == Some("READONLY");
        if !is_mode_last {
            change_mode()?;
        }
        if self.unsets("config") {
            optional(registry.request(Method::DELETE, &path("config"), None))?;
        }
        if !config.is_empty() {
            registry.request(Method::PUT, &path("config"), Some(&config.into()))?;
        }
        if is_mode_last { change_mode() } else { Ok(()) }
    }

    /// Returns the settings that the command would leave.
    fn preview(&self, old: Settings) -> Settings {
        Settings {
            level: self.level.clone().or(old.level.filter(|_| !self.unsets("config"))),
            normalize: self.normalize.or(old.normalize.filter(|_| !self.unsets("config"))),
            mode: self.mode.clone().or(old.mode.filter(|_| !self.unsets("mode"))),
        }
    }
}

pub(super) fn run(client: &ClientArgs, registry: &RegistryClient, args: &ConfigArgs) -> Outcome {
    if args.mode.is_some() && args.unsets("mode") {
        return Err(Failure::usage("Pass either --mode or --unset mode"));
    }
    if !args.dry_run {
        args.change(registry)?;
    }
    let reader = Reader::new(registry, client.timeout);
    let stored = Settings::read(reader, args.subject.as_deref())?;
    let scope = if args.dry_run { args.preview(stored) } else { stored };
    let (own, global) = match args.subject {
        Some(_) => (scope, Settings::read(reader, None)?),
        None => (Settings::default(), scope),
    };
    let level = Effective::new(own.level, global.level.unwrap_or_else(|| LEVELS[0].to_owned()));
    let normalize = Effective::new(own.normalize, global.normalize.unwrap_or_default());
    let mode = Effective::new(own.mode, global.mode.unwrap_or_else(|| MODES[0].to_owned()));
    let result = json!({
        "subject": args.subject,
        "level": level,
        "normalize": normalize,
        "mode": mode,
        "dry_run": args.dry_run,
    });
    client.print(&result, |_| {
        let rows = [level.row("level"), normalize.row("normalize"), mode.row("mode")];
        let table = table(["SETTING", "VALUE", "SOURCE"], rows);
        if args.dry_run { format!("{table}\n{DRY_RUN}") } else { table }
    });
    SUCCESS
}
