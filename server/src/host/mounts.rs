//! Finds the filesystem and the disks of each directory that a node writes to.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use engine::node::JournalLocation;

use super::Host;
use super::devices::{self, Device};
use crate::config::Settings;

/// A line of `/proc/self/mountinfo`; see proc_pid_mountinfo(5).
struct MountLine<'a> {
    id: &'a str,
    parent_id: &'a str,
    /// The device number, as `major:minor`.
    number: &'a str,
    /// The directory of the filesystem that appears at `point`.
    root: PathBuf,
    point: PathBuf,
    options: &'a str,
    /// The type, the source and the options of the superblock.
    filesystem: &'a str,
}

impl<'a> MountLine<'a> {
    fn parse(line: &'a str) -> Option<MountLine<'a>> {
        let (mount, filesystem) = line.split_once(" - ")?;
        let [id, parent_id, number, root, point, options, ..] = mount.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(MountLine { id, parent_id, number, root: unescape(root), point: unescape(point), options, filesystem })
    }

    /// Returns true if this mount shows the directory that `parent` has at the same place. The option `ReadWritePaths=`
    /// of systemd creates such a mount.
    fn is_bound_to_itself(&self, parent: &MountLine<'_>) -> bool {
        let below = self.point.strip_prefix(&parent.point);
        self.id != parent.id
            && self.parent_id == parent.id
            && self.number == parent.number
            && below.is_ok_and(|below| parent.root.join(below) == self.root)
    }
}

/// Decodes a path of `/etc/fstab` or `/proc/self/mountinfo`.
fn unescape(path: &str) -> PathBuf {
    path.replace("\\040", " ").replace("\\011", "\t").replace("\\134", "\\").into()
}

/// Returns the deepest mount point of `/etc/fstab` that contains `dir`, if it is not mounted and a node would begin to
/// use the disk below it: `dir` does not exist, or is the empty mount point itself.
pub(super) fn missing_mount(host: &Host, dir: &Path) -> Option<PathBuf> {
    let resolve = |path: &Path| {
        let path = std::path::absolute(path).ok()?;
        path.ancestors().find_map(|existing| {
            let rest = path.strip_prefix(existing).ok()?;
            Some(host.resolve(existing)?.iter().chain(rest).collect::<PathBuf>())
        })
    };
    let dir = resolve(dir)?;
    let fstab = host.read("/etc/fstab")?;
    let entries = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let points = entries.filter_map(|line| line.split_whitespace().nth(1)).filter(|point| point.starts_with('/'));
    let points = points.filter_map(|point| resolve(&unescape(point))).filter(|point| dir.starts_with(point));
    let point = points.max_by_key(|point| point.as_os_str().len())?;
    let is_new = !host.path(&dir).exists() || dir == point && host.list(&dir).is_empty();
    let table = host.read("/proc/self/mountinfo")?;
    let mounts = Vec::from_iter(table.lines().filter_map(MountLine::parse));
    let mut covering = mounts.iter().filter(|it| it.point.starts_with(&point) && dir.starts_with(&it.point));
    // After a chroot, the table can be without the root directory.
    let is_mounted =
        point.parent().is_none() || covering.any(|it| !mounts.iter().any(|parent| it.is_bound_to_itself(parent)));
    (is_new && !is_mounted).then_some(point)
}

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
        let mounts = table.lines().filter_map(MountLine::parse).filter(|it| dir.starts_with(&it.point));
        // The device number rules out hidden mounts, but on btrfs it matches no line. Among equals, the last is on top.
        let MountLine { number, options, filesystem, .. } =
            mounts.max_by_key(|it| (it.number == device, it.point.as_os_str().len()))?;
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
