//! Reads flags from `CORELOG_*` environment variables, such as `CORELOG_DATA_DIR` for `--data-dir`.
//!
//! A variable has the same syntax as the flag's key in the configuration file, and replaces that key. An empty variable
//! counts as unset, because templates often produce one.

use std::collections::BTreeMap;
use std::ffi::OsString;

use engine_metadata::configs::broker_configs::is_secret;

use super::names;

const PREFIX: &str = "CORELOG_";

/// The short form of `CORELOG_LOG_LEVEL`. The long form takes precedence.
const LOG_VARIABLE: &str = "CORELOG_LOG";

/// The one flag without a variable. A variable that was left set would keep the node from starting, without an error.
const NOT_IN_ENVIRONMENT: &str = "check-config";

/// The `CORELOG_*` variables of a process.
#[derive(Debug, Clone, Default)]
pub(super) struct Environment {
    /// The values, by flag name.
    pub(super) flags: BTreeMap<String, String>,
    /// The names of the variables that match no flag.
    unknown: Vec<String>,
}

/// Returns the name of the variable for `flag`.
pub(super) fn variable_of(flag: &str) -> String {
    format!("{PREFIX}{}", flag.to_ascii_uppercase().replace('-', "_"))
}

impl Environment {
    pub(super) fn new(variables: impl IntoIterator<Item = (OsString, OsString)>) -> Result<Environment, String> {
        let mut own: BTreeMap<String, OsString> = (variables.into_iter())
            .filter_map(|(name, value)| Some((name.into_string().ok()?, value)))
            .filter(|(name, value)| name.starts_with(PREFIX) && !value.is_empty())
            .collect();
        if let Some(levels) = own.remove(LOG_VARIABLE) {
            own.entry(variable_of("log-level")).or_insert(levels);
        }
        let mut flags = BTreeMap::new();
        for flag in names::flags().into_iter().filter(|flag| flag != NOT_IN_ENVIRONMENT) {
            if let Some((name, value)) = own.remove_entry(&variable_of(&flag)) {
                let value =
                    value.into_string().map_err(|_| format!("The environment variable {name} is not UTF-8."))?;
                flags.insert(flag, value);
            }
        }
        Ok(Environment { flags, unknown: own.into_keys().collect() })
    }

    /// Returns true if the variable `name` sets a flag.
    pub(super) fn is_read(&self, name: &str) -> bool {
        name.starts_with(PREFIX) && !self.unknown.iter().any(|unknown| unknown == name)
    }

    /// Warns about unknown variables that resemble a setting. Others are normal: Kubernetes defines `CORELOG_PORT` for a
    /// service named `corelog`, and `${env:NAME}` may refer to any name.
    pub(super) fn warn_about_misspellings(&self) {
        for name in &self.unknown {
            let remedy = match names::suggest(&name[PREFIX.len()..]) {
                Some(flag) if flag == NOT_IN_ENVIRONMENT => format!("use the flag --{flag}"),
                Some(flag) if names::flags().contains(&flag) => format!("did you mean {}?", variable_of(&flag)),
                Some(config) if !is_secret(&config) => format!("use {}={config}=VALUE", variable_of("set")),
                _ => continue,
            };
            tracing::warn!("the environment variable {name} is not a setting; {remedy}");
        }
    }
}
