//! Chooses `--journal-iops` for a node that has no flag for its layout.
//!
//! The first start of a broker with many CPUs measures the disks of its journals. A limit that is too low for the
//! shards is saved in the directory that has it, as `@iops`. The node then acts as if `--journal-iops` were half of the
//! lowest limit in its journal directories.
//!
//! Invariants:
//! - A node that any release has started is never measured, so an upgrade does not change its shards.
//! - With a flag for the layout, the flags alone decide. Without that flag, the node returns to the saved shards.
//! - A limit is durable before the node first uses it.
#![expect(clippy::disallowed_methods, reason = "runs before any core has an Io")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use corelog_broker::iops_monitor::iops_remedy;
use engine::node::JournalLocation;
use engine_runtime::limits::advised_journal_iops;
use serde::{Deserialize, Serialize};

use super::checks::{Finding, Outcome, Verdict, pass, warn};
use super::disk_iops::DiskIops;
use super::layout::Layout;
use super::{Host, mounts};
use crate::config::Settings;
use crate::sizing;

/// The name of the saved limit.
const FILE: &str = "@iops";
/// The name of [`FILE`] until it is complete.
const NEW_FILE: &str = "@iops.new";
/// The least number of shards for a measurement. Eight CPUs run this many, beside the metadata thread.
const MIN_SHARDS: usize = 7;
/// A saved limit is outdated if a measurement differs from it by more than this factor.
const MAX_CHANGE: f64 = 1.5;

/// The contents of [`FILE`], as JSON.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct SavedLimit {
    /// The measured writes per second.
    iops: u64,
    /// The shards of the whole node at its first start. `meta.properties` has those of the last start, which a flag may
    /// have chosen.
    shards: usize,
}

/// The IOPS limits that decide a node's `--journal-iops`.
#[derive(Debug, Default)]
pub struct IopsLimit {
    /// The journal directories that have a limit. Empty if a flag decides the layout.
    limits: BTreeMap<PathBuf, SavedLimit>,
    /// True if this process has measured `limits`.
    is_unsaved: bool,
}

impl IopsLimit {
    /// Reads the saved limits, and applies the lowest to `settings`. Writes nothing.
    pub fn read(host: &Host, settings: &mut Settings) -> IopsLimit {
        let dirs = mounts::journal_dirs(settings).iter().filter(|_| settings.is_broker);
        let limits = BTreeMap::from_iter(dirs.filter_map(|dir| Some((dir.clone(), read_file(host, dir)?))));
        let saved = IopsLimit { limits, is_unsaved: false };
        let Some((dir, SavedLimit { iops, shards })) = saved.lowest() else { return saved };
        let file = dir.join(FILE);
        if let Some(flag) = layout_flag(settings) {
            tracing::info!("{flag} overrides the limit of {iops} IOPS that is saved in {}", file.display());
            return IopsLimit::default();
        }
        settings.journal_iops = Some(journal_iops(iops));
        settings.saved_shards = Some(shards);
        tracing::info!(
            "using --journal-iops {} for the limit of {iops} IOPS that is saved in {}; after a change of the disk, run \
             corelog doctor --disk",
            journal_iops(iops),
            file.display()
        );
        saved
    }

    /// Like [`IopsLimit::read`], but a new node measures its disks, for up to three seconds. No directory changes
    /// until [`IopsLimit::save`].
    pub fn find(host: &Host, settings: &mut Settings) -> IopsLimit {
        IopsLimit::find_with(host, settings, measure)
    }

    fn find_with(
        host: &Host,
        settings: &mut Settings,
        measure: impl FnOnce(&Host, &Settings) -> Vec<io::Result<DiskIops>>,
    ) -> IopsLimit {
        let saved = IopsLimit::read(host, settings);
        if !is_measured_at_start(host, settings) {
            return saved;
        }
        let shards = shards_per_dir(host, settings);
        let mut limits = BTreeMap::new();
        for (dir, result) in mounts::journal_dirs(settings).iter().zip(measure(host, settings)) {
            match result {
                Ok(DiskIops::Limit(iops)) if is_too_low(iops, shards) => {
                    limits.insert(dir.clone(), iops);
                }
                Ok(result) => tracing::info!("measured the disk of {}: {result}", dir.display()),
                Err(error) => tracing::warn!(
                    "cannot measure the disk of {} ({error}); if it has an IOPS limit, set --journal-iops to half of \
                     that limit",
                    dir.display()
                ),
            }
        }
        if let Some((dir, &iops)) = limits.iter().min_by_key(|(_, iops)| **iops) {
            settings.journal_iops = Some(journal_iops(iops));
            tracing::info!(
                "measured the disk of {}: a limit of {iops} IOPS, too low for {shards} shards; using --journal-iops {} \
                 from now on. For a shard on every CPU and no limit, set --network-cores none",
                dir.display(),
                journal_iops(iops)
            );
        }
        let shards = self::shards(host, settings);
        let limits = limits.into_iter().map(|(dir, iops)| (dir, SavedLimit { iops, shards })).collect();
        IopsLimit { limits, is_unsaved: true }
    }

    /// Saves the limits that [`IopsLimit::find`] has measured, and creates their data directories if needed. Call it
    /// when nothing else can refuse the settings.
    ///
    /// # Errors
    /// If a file cannot be written, or if another process has begun to use a directory.
    pub fn save(&self, host: &Host, settings: &Settings) -> Result<(), String> {
        for (dir, limit) in self.limits.iter().filter(|_| self.is_unsaved) {
            if !is_new(host, settings) {
                return Err("another broker has used the directories of this node while it measured the disk; give \
                            each broker its own --data-dir, or start this node again"
                    .to_owned());
            }
            write_file(host, dir, limit).map_err(|error| {
                let file = dir.join(FILE);
                format!("cannot write {}: {error}; check the permissions and the free space", file.display())
            })?;
        }
        Ok(())
    }

    /// Tells `doctor` how a measurement affects the layout. Returns `None` if it does not.
    pub(crate) fn describe(&self, host: &Host, settings: &Settings) -> Option<Finding> {
        let outcome = match self.lowest() {
            Some((dir, SavedLimit { iops, .. })) => pass(format!(
                "--journal-iops {}, for the limit of {iops} IOPS that is saved in {}",
                journal_iops(iops),
                dir.join(FILE).display()
            )),
            None if is_measured_at_start(host, settings) => {
                Some((Verdict::Skip, "the first start runs fewer shards if it finds one (--disk tests it)".to_owned()))
            }
            None => return None,
        };
        Some(Finding::new("IOPS limit", outcome))
    }

    /// Returns a note for `tune` if the flags that it prints would prevent a measurement.
    pub(crate) fn advise(host: &Host, settings: &Settings) -> Option<String> {
        is_measured_at_start(host, settings).then(|| {
            "with --cores or --shards, the first start finds no IOPS limit; check with corelog doctor --disk".to_owned()
        })
    }

    /// Measures the journal directories for `doctor --disk`, and compares the results with the shards and the saved
    /// limits.
    pub(crate) fn examine(&self, host: &Host, settings: &Settings) -> Vec<Finding> {
        if !settings.is_broker {
            return Vec::new();
        }
        let results = mounts::journal_dirs(settings).iter().zip(measure(host, settings));
        results.map(|(dir, result)| Finding::new("disk IOPS", self.assess(host, settings, dir, result))).collect()
    }

    fn assess(&self, host: &Host, settings: &Settings, dir: &Path, result: io::Result<DiskIops>) -> Outcome {
        let result = match result {
            Ok(result) => result,
            Err(error) => return Some((Verdict::Skip, format!("cannot be measured for {}: {error}", dir.display()))),
        };
        let found = format!("{}: {result}", dir.display());
        let saved = self.limits.get(dir).map(|limit| limit.iops);
        if let Some(saved) = saved.filter(|saved| is_outdated(*saved, result)) {
            let remedy = match result {
                DiskIops::Limit(iops) => format!(
                    "restart the node with the flags that `corelog tune --journal-iops {}` prints",
                    journal_iops(iops)
                ),
                _ => "restart the node with --network-cores none".to_owned(),
            };
            return warn(format!(
                "{found}. The limit of {saved} in {} is outdated; {remedy}",
                dir.join(FILE).display()
            ));
        }
        let shards = shards_per_dir(host, settings);
        match result {
            // The saved limit comes first, because a slightly lower measurement could round to one shard less.
            DiskIops::Limit(iops) if !is_too_low(saved.unwrap_or(iops), shards) => pass(found),
            DiskIops::Limit(iops) if is_measured_at_start(host, settings) => {
                pass(format!("{found}, so the first start will use --journal-iops {}", journal_iops(iops)))
            }
            DiskIops::Limit(iops) => {
                warn(format!("{found}, which the journals of {shards} shards can reach; {}", iops_remedy(iops)))
            }
            DiskIops::Fast(_) | DiskIops::Unsteady { .. } => pass(found),
            DiskIops::CpuBound(_) => Some((Verdict::Skip, found)),
        }
    }

    fn lowest(&self) -> Option<(&Path, SavedLimit)> {
        self.limits.iter().map(|(dir, limit)| (dir.as_path(), *limit)).min_by_key(|(_, limit)| limit.iops)
    }
}

/// Returns the name of a flag that decides the number of shards, if one is set.
fn layout_flag(settings: &Settings) -> Option<&'static str> {
    let flags = [
        ("--journal-iops", settings.journal_iops.is_some()),
        ("--network-cores", settings.network_cores.is_some()),
        ("--shards", settings.shards.is_some()),
        ("--cores", settings.cores.is_some()),
        ("--dev", settings.is_dev),
    ];
    flags.into_iter().find_map(|(name, is_set)| is_set.then_some(name))
}

/// Returns true if the next start with `settings` measures the disks. A saved limit must already be in `settings`.
fn is_measured_at_start(host: &Host, settings: &Settings) -> bool {
    // With many directories, even the lowest limit would leave every shard.
    layout_flag(settings).is_none()
        && shards(host, settings) >= MIN_SHARDS
        && is_too_low(1, shards_per_dir(host, settings))
        && is_new(host, settings)
}

/// Returns the number of shards, which is 0 for a dedicated controller and for settings that a start refuses.
fn shards(host: &Host, settings: &Settings) -> usize {
    Layout::new(host, settings).map_or(0, |layout| layout.cores.shards().len())
}

fn shards_per_dir(host: &Host, settings: &Settings) -> usize {
    shards(host, settings).div_ceil(mounts::journal_dirs(settings).len())
}

/// Returns true if no node has used any of the directories, and a node can start in them. A running node has `@lock` in
/// each, and a backup that omits that file still has `@metadata` or `@journal`.
fn is_new(host: &Host, settings: &Settings) -> bool {
    let is_of_node = |name: &str| name.starts_with('@') && !name.starts_with(FILE);
    let is_unused = |dir: &Path, may_be_created: bool| {
        let Ok(dir) = locate(host, dir) else { return false };
        match fs::read_dir(&dir) {
            Ok(mut entries) => entries.all(|it| it.is_ok_and(|it| !is_of_node(&it.file_name().to_string_lossy()))),
            Err(error) => {
                may_be_created && error.kind() == ErrorKind::NotFound && dir.parent().is_some_and(Path::is_dir)
            }
        }
    };
    settings.data_dirs.iter().all(|dir| is_unused(dir, true))
        && match &settings.journal_location {
            JournalLocation::DataDirs => true,
            JournalLocation::Separate(dir) | JournalLocation::Retiring(dir) => is_unused(dir, false),
        }
}

/// Measures each journal directory, or the filesystem that will hold it.
fn measure(host: &Host, settings: &Settings) -> Vec<io::Result<DiskIops>> {
    let existing = |dir: &PathBuf| host.path(host.nearest_existing(dir).as_ref().unwrap_or(dir));
    let dirs = Vec::from_iter(mounts::journal_dirs(settings).iter().map(existing));
    DiskIops::measure_all(host, &dirs, settings.direct_io)
}

fn journal_iops(limit: u64) -> NonZeroU32 {
    u32::try_from(advised_journal_iops(limit)).ok().and_then(NonZeroU32::new).unwrap_or(NonZeroU32::MAX)
}

/// Returns true if a directory with a limit of `iops` should have fewer journals than `shards`.
fn is_too_low(iops: u64, shards: usize) -> bool {
    shards > sizing::shards_for_iops(journal_iops(iops).get(), 1)
}

/// Any rate can show that the limit has risen, but only another limit shows that it has fallen.
fn is_outdated(saved: u64, result: DiskIops) -> bool {
    let ratio = result.sustained() as f64 / saved as f64;
    ratio > MAX_CHANGE || matches!(result, DiskIops::Limit(_)) && ratio < 1.0 / MAX_CHANGE
}

fn locate(host: &Host, dir: &Path) -> io::Result<PathBuf> {
    std::path::absolute(dir).map(|dir| host.path(dir))
}

/// Returns the limit that is saved in `dir`. Warns of a file that it cannot use, because the node then changes its
/// number of shards.
fn read_file(host: &Host, dir: &Path) -> Option<SavedLimit> {
    let path = locate(host, dir).ok()?.join(FILE);
    let read = || match serde_json::from_slice::<SavedLimit>(&fs::read(&path)?)? {
        SavedLimit { iops: 0, .. } | SavedLimit { shards: 0, .. } => Err(io::Error::other("a value is 0")),
        limit => Ok(limit),
    };
    let report = |error: &io::Error| {
        tracing::warn!(
            "ignoring the saved IOPS limit in {} ({error}); delete that file, and set --journal-iops to half of the \
             disk's limit",
            dir.join(FILE).display()
        );
    };
    path.is_file().then(read)?.inspect_err(report).ok()
}

/// Replaces [`FILE`] atomically. The engine flushes the entry of a new `dir` before it writes anything else.
fn write_file(host: &Host, dir: &Path, limit: &SavedLimit) -> io::Result<()> {
    let dir = locate(host, dir)?;
    if !dir.is_dir() {
        fs::create_dir(&dir)?;
    }
    let mut file = File::create(dir.join(NEW_FILE))?;
    file.write_all((serde_json::to_string(limit)? + "\n").as_bytes())?;
    file.sync_all()?;
    fs::rename(dir.join(NEW_FILE), dir.join(FILE))?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests;
