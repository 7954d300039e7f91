//! The file of saved clusters, `$XDG_CONFIG_HOME/corelog/contexts.json`.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::admin::did_you_mean;
use crate::security::stores::read_file;

/// The address and credentials of a cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Context {
    pub bootstrap: Vec<String>,
    /// The absolute path of a Kafka client properties file.
    pub command_config: Option<PathBuf>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Contexts {
    /// The context that commands use by default.
    pub current: Option<String>,
    pub contexts: BTreeMap<String, Context>,
}

fn path() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?;
    Some(base.join("corelog/contexts.json"))
}

impl Contexts {
    /// Reads the file. A missing file has no contexts.
    pub(super) fn read() -> Result<Contexts, String> {
        let Some(path) = path().filter(|path| path.exists()) else { return Ok(Contexts::default()) };
        serde_json::from_slice(&read_file(&path)?)
            .map_err(|error| format!("The file {} is invalid: {error}. Correct or delete it", path.display()))
    }

    /// Returns the context `name`, or else the current one, if there is any.
    pub(super) fn select(&self, name: Option<&str>) -> Result<Option<Context>, String> {
        let Some(name) = name.or(self.current.as_deref()) else { return Ok(None) };
        self.contexts.get(name).cloned().map(Some).ok_or_else(|| {
            let suggestion = did_you_mean(name, self.contexts.keys().map(String::as_str));
            format!("Context {name} does not exist.{suggestion} Run `corelog context list` to see the contexts")
        })
    }
}
