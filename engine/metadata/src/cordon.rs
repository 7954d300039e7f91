//! Cordoned log directories (KIP-1066). Such a directory keeps its replicas, and gets no new one.
//!
//! A broker registers its directories with the effect of its static `cordoned.log.dirs`. A dynamic value replaces that.
//! The controller and the broker thus derive the same state from one image, as soon as a change is committed.

use std::path::{Path, PathBuf};

use engine_runtime::link::field::fields;

use crate::{MetadataImage, Settings};

/// The broker config that lists the cordoned directories, or is `*`.
pub const CORDONED_LOG_DIRS: &str = "cordoned.log.dirs";

/// A data directory that may hold partitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogDir {
    /// The absolute path, as DescribeLogDirs reports it.
    pub path: String,
    /// True if the broker's static config cordons the directory.
    pub is_cordoned: bool,
}
fields!(LogDir { path, is_cordoned });

fn entries(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|entry| !entry.is_empty())
}

fn matches(entry: &str, path: &str) -> bool {
    entry == "*" || Path::new(entry) == Path::new(path)
}

/// Checks that the value `list` of [`CORDONED_LOG_DIRS`] names only directories among `dirs`.
///
/// # Errors
/// The message for the operator.
pub fn check(list: &str, dirs: &[LogDir]) -> Result<(), String> {
    match entries(list).find(|entry| *entry != "*" && !dirs.iter().any(|dir| matches(entry, &dir.path))) {
        None => Ok(()),
        Some(entry) => Err(format!(
            "Invalid entry in {CORDONED_LOG_DIRS}: {entry:.300}. Expected * or some of the broker's directories: {}",
            Vec::from_iter(dirs.iter().map(|dir| dir.path.as_str())).join(",")
        )),
    }
}

/// Returns the directories that a broker registers. `paths` are its data directories without the retired ones.
///
/// # Errors
/// If the static config names another directory.
pub fn log_dirs(paths: &[PathBuf], settings: &Settings) -> Result<Vec<LogDir>, String> {
    let absolute = |path: &Path| std::path::absolute(path).unwrap_or_else(|_| path.to_owned()).display().to_string();
    let list = settings.static_configs.get(CORDONED_LOG_DIRS).map_or("", String::as_str);
    let list = Vec::from_iter(entries(list).map(|it| if it == "*" { it.to_owned() } else { absolute(it.as_ref()) }));
    let dir = |path: String| LogDir { is_cordoned: list.iter().any(|entry| matches(entry, &path)), path };
    let dirs = Vec::from_iter(paths.iter().map(|path| dir(absolute(path))));
    check(&list.join(","), &dirs).map(|()| dirs)
}

impl MetadataImage {
    /// Returns true if the data directory of `broker` with the index `number` is cordoned.
    pub fn is_dir_cordoned(&self, broker: i32, number: usize) -> bool {
        let Some(dir) = self.brokers.get(&broker).and_then(|it| it.log_dirs.get(number)) else { return false };
        let dynamic = self.broker_configs.get(&broker).and_then(|configs| configs.get(CORDONED_LOG_DIRS));
        dynamic.map_or(dir.is_cordoned, |list| entries(list).any(|entry| matches(entry, &dir.path)))
    }

    /// Returns true if all data directories of `broker` are cordoned.
    pub fn is_cordoned(&self, broker: i32) -> bool {
        let dirs = self.brokers.get(&broker).map_or(0, |it| it.log_dirs.len());
        dirs > 0 && (0..dirs).all(|number| self.is_dir_cordoned(broker, number))
    }

    /// Returns true if `broker` is neither drained nor cordoned.
    pub fn accepts_replicas(&self, broker: i32) -> bool {
        !self.operations.is_drained(broker) && !self.is_cordoned(broker)
    }
}
