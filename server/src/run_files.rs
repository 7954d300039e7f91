//! The files that exist only while a node runs: its `--ready-file`, and the temporary data directory of `--dev`.
//!
//! Invariants:
//! - The only directory that is ever deleted is one that [`RunFiles::create`] has created in this process.
//! - A file at the path of `--ready-file` is removed or replaced only if it is empty or a ready file. A node holds a
//!   lock on its ready file, so that a second start by mistake does not take it for stale.
#![expect(clippy::disallowed_methods, reason = "these files are handled before and after the node serves")]

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::io::{self, Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, OnceLock};

use corelog_broker::broker::BrokerConfig;
use engine_metadata::brokers::{CLUSTER_LISTENER, Endpoint, EndpointType};
use engine_runtime::io::linux;
use serde::Serialize;

use crate::config::Settings;

/// An existing file that is larger than this is not a ready file.
const MAX_READY_BYTES: u64 = 1 << 20;

/// The contents of the ready file.
#[derive(Serialize)]
struct Ready<'a> {
    pid: u32,
    node_id: i32,
    cluster_id: &'a str,
    /// The advertised address of the first client listener. `None` on a dedicated controller.
    bootstrap_servers: Option<String>,
    listeners: BTreeMap<&'a str, ReadyListener>,
    http: Option<SocketAddr>,
    data_dirs: Vec<String>,
}

#[derive(Serialize)]
struct ReadyListener {
    bound: SocketAddr,
    advertised: String,
}

/// Owns the files, and removes them when dropped.
#[derive(Debug, Default)]
pub struct RunFiles {
    ready_file: Option<PathBuf>,
    /// The locked ready file, once this process has written it.
    announced: OnceLock<fs::File>,
    /// `None` once the directory has been deleted.
    temporary_dir: Mutex<Option<PathBuf>>,
}

impl RunFiles {
    /// Removes the ready file of an earlier run, and creates the temporary data directory if `settings` name one.
    ///
    /// # Errors
    /// A message, if the ready file could not be written later or the directory cannot be created.
    pub fn create(settings: &Settings) -> Result<RunFiles, String> {
        if let Some(path) = &settings.ready_file {
            // The node creates a missing data directory before it writes the file.
            let is_in_new_dir = settings.data_dirs.iter().any(|dir| path.parent() == Some(dir) && !dir.exists());
            if !is_in_new_dir {
                remove_stale(path).map_err(|error| cannot_write(path, &error))?;
            }
        }
        let temporary_dir = settings.data_dirs.first().filter(|_| settings.has_temporary_dir);
        if let Some(dir) = temporary_dir {
            // The creation fails if the name exists.
            linux::defer_termination().and_then(|()| fs::create_dir(dir)).map_err(|error| {
                format!("Cannot create the temporary directory {}: {error}; set TMPDIR or --data-dir.", dir.display())
            })?;
        }
        Ok(RunFiles {
            ready_file: settings.ready_file.clone(),
            announced: OnceLock::new(),
            temporary_dir: Mutex::new(temporary_dir.cloned()),
        })
    }

    /// Writes the ready file, if there is one. `addresses` are the bound addresses of the listeners of `config`. A reader
    /// sees either no file or the whole file.
    ///
    /// # Errors
    /// A message, if the file cannot be written.
    pub fn announce(
        &self,
        config: &BrokerConfig,
        cluster_id: &str,
        addresses: &[SocketAddr],
        http: Option<SocketAddr>,
    ) -> Result<(), String> {
        let Some(path) = &self.ready_file else { return Ok(()) };
        let listener = |endpoint: &Endpoint, bound: SocketAddr| {
            let port = if endpoint.port == 0 { bound.port() } else { endpoint.port };
            ReadyListener { bound, advertised: Endpoint { port, ..endpoint.clone() }.address() }
        };
        let mut ready = Ready {
            pid: std::process::id(),
            node_id: config.node.node_id,
            cluster_id,
            bootstrap_servers: None,
            listeners: BTreeMap::new(),
            http,
            data_dirs: config.node.data_dirs.iter().map(|dir| dir.display().to_string()).collect(),
        };
        for (own, bound) in config.security.listeners.iter().map(|it| &it.config).zip(addresses) {
            let listener = listener(&own.advertised, *bound);
            if own.endpoint_type == EndpointType::Broker {
                ready.bootstrap_servers.get_or_insert_with(|| listener.advertised.clone());
            }
            ready.listeners.insert(own.name(), listener);
        }
        if let Some(cluster) = &config.node.cluster
            && let Some(endpoint) = cluster.endpoints.iter().find(|it| it.listener == CLUSTER_LISTENER)
        {
            ready.listeners.insert(CLUSTER_LISTENER, listener(endpoint, cluster.listen));
        }
        let text = serde_json::to_string_pretty(&ready).expect("the ready file has only string keys") + "\n";
        // Check again, because startup may have created a file of this name in a new data directory.
        let file =
            remove_stale(path).and_then(|()| replace(path, &text)).map_err(|error| cannot_write(path, &error))?;
        self.announced.get_or_init(|| file);
        Ok(())
    }

    /// Removes the files. A process that exits without unwinding must call this first.
    pub fn remove(&self) {
        // Another node may have replaced the file, which leaves this node's without a name.
        let is_own = self.announced.get().is_some_and(|file| file.metadata().is_ok_and(|it| it.nlink() > 0));
        if let Some(path) = self.ready_file.as_ref().filter(|_| is_own) {
            let _ = fs::remove_file(path);
        }
        // The lock is held to the end, so that another thread cannot exit the process halfway.
        let mut temporary_dir = self.temporary_dir.lock().expect("the temporary directory's lock is not poisoned");
        let Some(dir) = temporary_dir.take() else { return };
        // After a fatal error, another core may create a file while the first attempt runs.
        match fs::remove_dir_all(&dir).or_else(|_| fs::remove_dir_all(&dir)) {
            Ok(()) => tracing::info!("deleted the temporary data directory {}", dir.display()),
            Err(error) => tracing::warn!("cannot delete the temporary data directory {}: {error}", dir.display()),
        }
    }
}

impl Drop for RunFiles {
    fn drop(&mut self) {
        self.remove();
    }
}

fn cannot_write(path: &Path, error: &io::Error) -> String {
    format!("Cannot write --ready-file {}: {error}; name a new file in a writable directory.", path.display())
}

/// Creates an empty file next to `path`, and returns it with its name.
fn create_sibling(path: &Path) -> io::Result<(fs::File, PathBuf)> {
    let sibling = path.with_added_extension(format!("{}.tmp", std::process::id()));
    let _ = fs::remove_file(&sibling);
    Ok((fs::File::create_new(&sibling)?, sibling))
}

/// Removes the ready file of a node that has exited, and checks that a new one can be created.
fn remove_stale(path: &Path) -> io::Result<()> {
    match path.symlink_metadata() {
        // A rename would replace a link or a device such as /dev/stdout, instead of writing to it.
        Ok(metadata) if !metadata.is_file() => return Err(io::Error::other("it is not a regular file")),
        Ok(metadata) => {
            let file = fs::File::open(path)?;
            let json = serde_json::from_reader::<_, serde_json::Value>((&file).take(MAX_READY_BYTES));
            if metadata.len() > 0
                && !json.is_ok_and(|json| json.get("bootstrap_servers").and(json.get("pid")).is_some())
            {
                return Err(io::Error::other("it exists and is not a ready file"));
            }
            if !matches!(file.try_lock(), Err(fs::TryLockError::WouldBlock)) {
                fs::remove_file(path)?;
            }
        }
        Err(_) => {}
    }
    fs::remove_file(create_sibling(path)?.1)
}

/// Returns the new file, which is locked if its filesystem has locks.
fn replace(path: &Path, text: &str) -> io::Result<fs::File> {
    let (mut file, sibling) = create_sibling(path)?;
    // The file holds no secret, and its reader is often another user outside the container.
    file.set_permissions(Permissions::from_mode(0o644))?;
    file.write_all(text.as_bytes())?;
    let _ = file.try_lock();
    fs::rename(sibling, path).map(|()| file)
}
