//! Finds the filesystem and the disks of each directory that a node writes to.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use engine::node::JournalLocation;

use super::Host;
use super::devices::{self, Device};
use crate::config::Settings;

/// A mounted filesystem.
pub(super) struct Mount {
    /// The filesystem type, such as `ext4`.
    pub(super) kind: String,
    /// The options of the mount and of its superblock.
    pub(super) options: Vec<String>,
    /// The disks below all partitions, RAID arrays and device mapper targets.
    pub(super) disks: Vec<Device>,
}

impl Mount {
    /// Returns the filesystem that holds `dir`, or that will hold it once it is created.
    pub(super) fn of(host: &Host, dir: &Path) -> Option<Mount> {
        let dir = host.nearest_existing(dir)?;
        let device = host.path(&dir).metadata().ok()?.dev();
        let device = format!("{}:{}", libc::major(device), libc::minor(device));
        let table = host.read("/proc/self/mountinfo")?;
        // See proc_pid_mountinfo(5).
        let mounts = table.lines().filter_map(|line| {
            let (mount, filesystem) = line.split_once(" - ")?;
            let [_, _, number, _, point, options, ..] = mount.split(' ').collect::<Vec<_>>()[..] else { return None };
            let point = point.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\");
            dir.starts_with(&point).then_some((number, point.len(), options, filesystem))
        });
        // The device number rules out hidden mounts, but on btrfs it matches no line. Among equals, the last is on top.
        let (number, _, options, filesystem) = mounts.max_by_key(|(number, depth, ..)| (*number == device, *depth))?;
        let [kind, source, more_options, ..] = filesystem.split(' ').collect::<Vec<_>>()[..] else { return None };
        let by_source = || host.resolve(Path::new("/sys/class/block").join(host.resolve(source)?.file_name()?));
        let block_device = host.resolve(format!("/sys/dev/block/{number}")).or_else(by_source);
        Some(Mount {
            kind: kind.to_owned(),
            options: options.split(',').chain(more_options.split(',')).map(str::to_owned).collect(),
            disks: block_device.map(|dir| devices::disks(host, dir)).unwrap_or_default(),
        })
    }

    /// Returns the name of the filesystem type or the disk that keeps the files only in memory, if there is one.
    pub(super) fn volatile_layer(&self) -> Option<&str> {
        let mut disks = self.disks.iter().map(|disk| disk.name.as_str());
        match self.kind.as_str() {
            "tmpfs" | "ramfs" | "devtmpfs" | "rootfs" => Some(&self.kind),
            _ => disks.find(|name| name.starts_with("ram") || name.starts_with("zram")),
        }
    }
}

/// Returns the data directories that are not being retired, the metadata directory and the journal directory.
pub(super) fn storage_dirs(settings: &Settings) -> Vec<PathBuf> {
    let mut dirs = settings.data_dirs[..settings.data_dirs.len() - settings.retired_dirs].to_vec();
    if let Some(dir) = settings.metadata_dir.as_ref().filter(|dir| !dirs.contains(dir)) {
        dirs.push(dir.clone());
    }
    if let JournalLocation::Separate(dir) = &settings.journal_location {
        dirs.push(dir.clone());
    }
    dirs
}

/// Returns the directories that hold the journals of the shards.
pub(super) fn journal_dirs(settings: &Settings) -> &[PathBuf] {
    match &settings.journal_location {
        JournalLocation::Separate(dir) => std::slice::from_ref(dir),
        JournalLocation::DataDirs | JournalLocation::Retiring(_) => {
            &settings.data_dirs[..settings.data_dirs.len() - settings.retired_dirs]
        }
    }
}

/// Returns each disk of [`storage_dirs`] once.
pub(super) fn storage_disks(host: &Host, settings: &Settings) -> Vec<Device> {
    let mounts = storage_dirs(settings).into_iter().filter_map(|dir| Mount::of(host, &dir));
    devices::distinct(mounts.flat_map(|mount| mount.disks).collect())
}
