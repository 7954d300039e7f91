//! The file of saved clusters, `$XDG_CONFIG_HOME/corelog/contexts.json`.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::files::read_text;
use crate::spelling::did_you_mean;

/// The address and credentials of a cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Context {
    /// The addresses of some brokers, as `HOST:PORT`.
    pub bootstrap: Vec<String>,
    /// The absolute path of a Kafka client properties file.
    pub command_config: Option<PathBuf>,
}

/// The content of the file.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Contexts {
    /// The context that commands use by default.
    pub current: Option<String>,
    /// The contexts by name.
    pub contexts: BTreeMap<String, Context>,
}

fn path() -> Option<PathBuf> {
    let absolute = |name| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_CONFIG_HOME").or_else(|| Some(absolute("HOME")?.join(".config")))?;
    Some(base.join("corelog/contexts.json"))
}

impl Contexts {
    /// Reads the file. A missing file has no contexts.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid.
    pub fn read() -> Result<Contexts, String> {
        let Some(path) = path().filter(|path| path.exists()) else { return Ok(Contexts::default()) };
        serde_json::from_str(&read_text(&path)?)
            .map_err(|error| format!("The file {} is invalid: {error}. Correct or delete it", path.display()))
    }

    /// Changes the file and returns its new content. A lock on the directory excludes other writers, and the file is
    /// replaced atomically. Only its owner can read it.
    ///
    /// # Errors
    /// If `change` fails, or the file cannot be read or written.
    #[expect(clippy::disallowed_methods, reason = "a command-line tool blocks")]
    pub fn update(change: impl FnOnce(&mut Contexts) -> Result<(), String>) -> Result<Contexts, String> {
        let path = path().ok_or("Set HOME or XDG_CONFIG_HOME to an absolute path to save contexts")?;
        let failed = |error: io::Error| format!("Cannot write {}: {error}", path.display());
        let (dir, temporary) = (path.parent().expect("the file is in a directory"), path.with_extension("new"));
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed)?;
        let dir = File::open(dir).and_then(|dir| dir.lock().map(|()| dir)).map_err(failed)?;
        let mut contexts = Contexts::read()?;
        change(&mut contexts)?;
        let write = || {
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            writeln!(file, "{}", serde_json::to_string_pretty(&contexts)?)?;
            file.sync_all()?;
            fs::rename(&temporary, &path)?;
            dir.sync_all()
        };
        write().map_err(failed)?;
        Ok(contexts)
    }

    /// Returns the context `name`, or else the current one, if there is any.
    ///
    /// # Errors
    /// If that context does not exist.
    pub fn select(&self, name: Option<&str>) -> Result<Option<Context>, String> {
        let Some(name) = name.or(self.current.as_deref()) else { return Ok(None) };
        self.contexts.get(name).cloned().map(Some).ok_or_else(|| {
            let suggestion = did_you_mean(name, self.contexts.keys().map(String::as_str));
            format!("Context {name} does not exist.{suggestion} Run `corelog context list` to see the contexts")
        })
    }
}
