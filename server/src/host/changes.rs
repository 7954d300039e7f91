//! Changes kernel settings and restores them.
//!
//! Invariant: a setting's original value is durable in [`SAVED_FILE`] before the setting first changes, and stays there
//! until it is restored. Values from an earlier boot are never restored: the reboot has reset the settings, and an IRQ
//! number may now belong to another device.
#![expect(clippy::disallowed_methods, reason = "a subcommand has no Io")]

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};

use serde::{Deserialize, Serialize};

use super::Host;

/// Root writes to the paths that are saved here, so this must not be a directory of the broker's user.
const SAVED_DIR: &str = "/var/lib/corelog-tune";
pub(crate) const SAVED_FILE: &str = "/var/lib/corelog-tune/saved.json";
const BOOT_ID: &str = "/proc/sys/kernel/random/boot_id";

/// A new value for a file in `/sys` or `/proc`.
pub(crate) struct Change {
    pub(crate) path: String,
    pub(crate) old: String,
    pub(crate) new: String,
    pub(crate) purpose: String,
}

/// The result of writing one setting.
pub(crate) struct Written {
    pub(crate) path: String,
    pub(crate) value: String,
    pub(crate) result: io::Result<()>,
}

/// The result of [`revert`].
pub(crate) enum Reverted {
    NothingSaved,
    /// The saved values were from an earlier boot and have been discarded.
    Rebooted,
    /// The values that could not be written stay saved for another attempt.
    Restored(Vec<Written>),
}

#[derive(Serialize, Deserialize)]
struct SavedValues {
    boot_id: String,
    /// The original values by path.
    values: BTreeMap<String, String>,
}

/// Exclusive access to [`SAVED_FILE`].
struct Store<'a> {
    host: &'a Host,
    locked_dir: File,
    saved: SavedValues,
    has_rebooted: bool,
}

impl Store<'_> {
    fn open(host: &Host) -> io::Result<Store<'_>> {
        let boot_id = host.read(BOOT_ID).ok_or_else(|| io::Error::other(format!("cannot read {BOOT_ID}")))?;
        let dir = host.path(SAVED_DIR);
        DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
        File::open(dir.join(".."))?.sync_all()?;
        let locked_dir = File::open(dir)?;
        locked_dir.lock()?;
        let empty = SavedValues { boot_id, values: BTreeMap::new() };
        let found: Option<SavedValues> = match fs::read(host.path(SAVED_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => None,
            bytes => Some(serde_json::from_slice(&bytes?)?),
        };
        let has_rebooted = found.as_ref().is_some_and(|found| found.boot_id != empty.boot_id);
        Ok(Store { host, locked_dir, saved: found.filter(|_| !has_rebooted).unwrap_or(empty), has_rebooted })
    }

    fn save(&self) -> io::Result<()> {
        let path = self.host.path(SAVED_FILE);
        if !self.saved.values.is_empty() {
            let temporary = path.with_extension("tmp");
            let mut file = File::options().write(true).create(true).truncate(true).mode(0o600).open(&temporary)?;
            file.write_all(&serde_json::to_vec_pretty(&self.saved)?)?;
            file.sync_all()?;
            fs::rename(temporary, path)?;
        } else if path.exists() {
            fs::remove_file(path)?;
        }
        self.locked_dir.sync_all()
    }
}

fn write(host: &Host, path: &str, value: &str) -> Written {
    let file = File::options().write(true).truncate(true).open(host.path(path));
    let result = file.and_then(|mut file| file.write_all(format!("{value}\n").as_bytes()));
    Written { path: path.to_owned(), value: value.to_owned(), result }
}

fn store_error(error: io::Error) -> String {
    let remedy = match error.kind() {
        ErrorKind::PermissionDenied => "; run this command as root",
        ErrorKind::InvalidData | ErrorKind::UnexpectedEof => "; repair or delete the file",
        _ => "",
    };
    format!("nothing was changed, because {SAVED_FILE}, the file for the old values, is unusable: {error}{remedy}")
}

/// Saves the old values and then attempts every change. If the values cannot be saved, fails and changes nothing.
pub(crate) fn apply(host: &Host, changes: &[Change]) -> Result<Vec<Written>, String> {
    let mut store = Store::open(host).map_err(store_error)?;
    for change in changes {
        store.saved.values.entry(change.path.clone()).or_insert_with(|| change.old.clone());
    }
    store.save().map_err(store_error)?;
    Ok(changes.iter().map(|change| write(host, &change.path, &change.new)).collect())
}

/// Restores the values from before the first [`apply`] of this boot. Fails if the saved values are inaccessible.
pub(crate) fn revert(host: &Host) -> Result<Reverted, String> {
    if !host.path(SAVED_FILE).try_exists().map_err(store_error)? {
        return Ok(Reverted::NothingSaved);
    }
    let mut store = Store::open(host).map_err(store_error)?;
    let mut writes = Vec::new();
    store.saved.values.retain(|path, value| {
        // The device may be gone, or the kernel may have rejected the change.
        if !host.path(path).exists() || host.setting(path).as_ref() == Some(value) {
            return false;
        }
        let written = write(host, path, value);
        let has_failed = written.result.is_err();
        writes.push(written);
        has_failed
    });
    store.save().map_err(|error| format!("cannot update {SAVED_FILE}: {error}; run corelog tune --revert again"))?;
    Ok(if store.has_rebooted { Reverted::Rebooted } else { Reverted::Restored(writes) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_saved_file_matches_the_golden_file() {
        engine_runtime::link::golden::JsonSamples::default().with::<SavedValues>(SAVED_FILE).check("tune-file");
    }
}
