//! Chooses a container's data directory among its volumes, and recognizes the data of other brokers.
//!
//! Invariants:
//! - This module changes no file.
//! - Only `--data-dir` or its variable moves a container away from a directory that has Corelog's data.
//! - If two directories are equally likely to be the user's choice, the node does not start.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use credentials::files::read_text;
use engine::node::kafka_storage::METADATA_PARTITION;
use engine::node::recorded_instance_id;
use engine_control::quorum::METADATA_DIRECTORY;

use super::format_dirs;

/// The data directories of common images, each after the highest directory at which users mount a volume for it. The
/// Containerfile creates them, so that a new volume gets the right owner.
const DATA_DIRS: [(&str, &str); 10] = [
    // Apache Kafka.
    ("tmp/kafka-logs", "tmp/kafka-logs"),
    ("tmp/kraft-combined-logs", "tmp/kraft-combined-logs"),
    ("tmp/kraft-broker-logs", "tmp/kraft-broker-logs"),
    ("tmp/kraft-controller-logs", "tmp/kraft-controller-logs"),
    ("opt/kafka/data", "opt/kafka/data"),
    // Confluent and Strimzi.
    ("var/lib/kafka", "var/lib/kafka/data"),
    ("var/lib/kafka/data-0", "var/lib/kafka/data-0"),
    ("bitnami", "bitnami/kafka/data"),
    // wurstmeister and Debezium.
    ("kafka", "kafka/data"),
    ("var/lib/redpanda", "var/lib/redpanda/data"),
];

/// The levels below a mount point at which a data directory is recognized, as in `/bitnami/kafka/data`.
const MAX_DEPTH: usize = 2;

/// Files that only a running Kafka broker writes.
const KAFKA_FILES: [&str; 5] = [
    ".kafka_cleanshutdown",
    "cleaner-offset-checkpoint",
    "log-start-offset-checkpoint",
    "recovery-point-offset-checkpoint",
    "replication-offset-checkpoint",
];

/// A writable mount.
#[derive(Debug, Clone)]
pub(super) struct Mount {
    point: PathBuf,
    /// True if the container engine has created the volume by itself. The next container then gets a new one.
    is_anonymous: bool,
}

impl Mount {
    /// Returns the mounts of this process.
    ///
    /// # Errors
    /// If `/proc` is not mounted.
    #[expect(clippy::disallowed_methods, reason = "runs before any core has an Io")]
    pub(super) fn all() -> Result<Vec<Mount>, String> {
        let table = std::fs::read("/proc/self/mountinfo").map_err(|error| {
            format!("Cannot find the container's volumes in /proc/self/mountinfo ({error}); set CORELOG_DATA_DIR.")
        })?;
        Ok(String::from_utf8_lossy(&table).lines().filter_map(Mount::parse).collect())
    }

    /// Parses a line of proc_pid_mountinfo(5).
    fn parse(line: &str) -> Option<Mount> {
        let [_, _, _, source, point, options, ..] = line.split(' ').collect::<Vec<_>>()[..] else { return None };
        // Docker, Podman and containerd put a random id into the path.
        let is_id = |name: &str| name.len() == 64 && name.bytes().all(|byte| byte.is_ascii_hexdigit());
        let is_anonymous = source.split('/').any(is_id) || line.contains(" - tmpfs ");
        options.starts_with("rw").then(|| Mount { point: point.replace("\\040", " ").into(), is_anonymous })
    }
}

/// The broker whose data a directory has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Owner {
    Corelog,
    Kafka,
    Redpanda,
}

/// Returns the entries of `dir`, or none if it does not exist.
fn entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match dir.read_dir() {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(Vec::new()),
        listed => listed?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// Returns `None` if no broker has run in `dir`. `kafka-storage.sh format` and a refused start do not count.
fn owner(dir: &Path) -> io::Result<Option<Owner>> {
    let all = entries(dir)?;
    let has = |name: &str| all.contains(&dir.join(name));
    let has_segment =
        |dir: &PathBuf| entries(dir).is_ok_and(|all| all.iter().any(|it| it.extension() == Some("log".as_ref())));
    let properties = read_text(&dir.join("meta.properties")).unwrap_or_default();
    // Java begins a properties file with a comment.
    let is_formatted = properties.starts_with('#');
    Ok(if has(METADATA_DIRECTORY) || has("@journal") || recorded_instance_id(&properties).is_some() {
        Some(Owner::Corelog)
    } else if KAFKA_FILES.into_iter().any(has)
        || has_segment(&dir.join(METADATA_PARTITION))
        || is_formatted && all.iter().any(has_segment)
    {
        Some(Owner::Kafka)
    } else {
        (dir.join("redpanda/controller").exists() || dir.join("redpanda/kvstore").exists()).then_some(Owner::Redpanda)
    })
}

fn has_own_data(dir: &Path) -> bool {
    owner(dir).is_ok_and(|it| it == Some(Owner::Corelog))
}

fn unreadable(dir: &Path, error: &io::Error) -> String {
    format!(
        "Cannot look for data in {} ({error}). Give this container's user access to it, or choose the data directory \
         with CORELOG_DATA_DIR.",
        dir.display()
    )
}

/// Adds the data directories at most `depth` levels below `dir` to `found`. Goes on after an error, and returns the
/// first.
fn search(dir: &Path, depth: usize, found: &mut Vec<(PathBuf, Owner)>) -> Result<(), String> {
    if let Some(owner) = owner(dir).map_err(|error| unreadable(dir, &error))? {
        found.push((dir.to_owned(), owner));
        return Ok(());
    }
    let mut result = Ok(());
    for child in entries(dir).map_err(|error| unreadable(dir, &error))? {
        if depth > 0 && child.is_dir() && !child.is_symlink() && !child.ends_with("lost+found") {
            result = result.and(search(&child, depth - 1, found));
        }
    }
    result
}

fn refuse_foreign(dir: &Path, owner: Owner) -> Result<(), String> {
    let broker = match owner {
        Owner::Corelog => return Ok(()),
        Owner::Kafka => "an Apache Kafka",
        Owner::Redpanda => "a Redpanda",
    };
    Err(format!(
        "The directory {} has the data of another broker, and was left unchanged. Corelog cannot use the records of \
         {broker} node. Start with an empty directory or volume, and copy the records with `corelog mirror`.",
        dir.display()
    ))
}

/// Checks that no other broker has run in the data directory `dir`. An I/O error is left to the start of the node.
pub(super) fn check_not_foreign(dir: &Path) -> Result<(), String> {
    owner(dir).ok().flatten().map_or(Ok(()), |owner| refuse_foreign(dir, owner))
}

/// The file system of a container.
pub(super) struct Volumes {
    root: PathBuf,
    /// The mounts below `root`.
    mounts: Vec<Mount>,
    /// The data directories without a volume or a setting of Kafka's: normally `/var/lib/corelog`.
    default_dirs: Vec<PathBuf>,
}

impl Volumes {
    pub(super) fn new(root: &Path, mut mounts: Vec<Mount>, default_dirs: Vec<PathBuf>) -> Volumes {
        let root = root.canonicalize().unwrap_or(root.to_owned());
        mounts.retain(|mount| mount.point.starts_with(&root) && mount.point != root);
        Volumes { root, mounts, default_dirs }
    }

    /// Returns the innermost mount that has `dir`.
    fn mount_of(&self, dir: &Path) -> Option<&Mount> {
        let dir = resolved(dir);
        self.mounts.iter().filter(|it| dir.starts_with(&it.point)).max_by_key(|it| it.point.components().count())
    }

    /// Returns the mount point and the data directory of each volume that is meant for another image's data.
    fn for_data(&self) -> Vec<(&Path, PathBuf)> {
        let volume = |(highest, dir): (&str, &str)| {
            let dir = self.root.join(dir);
            let point = self.mount_of(&dir)?.point.as_path();
            point.starts_with(self.root.join(highest)).then_some((point, dir))
        };
        DATA_DIRS.into_iter().filter_map(volume).collect()
    }

    /// Returns the [`DATA_DIRS`] that have Corelog's data. They count without a volume of their own too, because
    /// the data of a node of release 0.2.0 can be in a `/tmp/kafka-logs` that is no volume.
    fn used_image_dirs(&self) -> impl Iterator<Item = PathBuf> {
        DATA_DIRS.into_iter().map(|(_, dir)| self.root.join(dir)).filter(|dir| has_own_data(dir))
    }

    /// Returns the data directories of a node whose settings name none, or `None` for the default.
    ///
    /// # Errors
    /// If the choice is ambiguous, or if a new node's volume has another broker's data or cannot be examined.
    pub(super) fn choose(&self) -> Result<Option<PathBuf>, String> {
        let volumes = self.for_data();
        let mut found = Vec::from_iter(self.used_image_dirs().map(|dir| (dir, Owner::Corelog)));
        if volumes.is_empty() && found.is_empty() {
            return Ok(None);
        }
        let mut searched = Ok(());
        for (point, _) in &volumes {
            searched = searched.and(search(point, MAX_DEPTH, &mut found));
        }
        let default_dirs = Vec::from_iter(self.default_dirs.iter().map(|dir| resolved(dir)));
        let mut used = Vec::from_iter(found.iter().filter(|(_, it)| *it == Owner::Corelog).map(|(dir, _)| dir.clone()));
        used.retain(|dir| !default_dirs.contains(dir));
        used.sort();
        used.dedup();
        let mut used_default = None;
        for dir in &self.default_dirs {
            if owner(dir).map_err(|error| unreadable(dir, &error))? == Some(Owner::Corelog) {
                used_default.get_or_insert(dir);
            }
        }
        match (used_default, &used[..]) {
            (None, []) => {}
            (None, [dir]) => return Ok(Some(dir.clone())),
            (Some(dir), []) => {
                self.warn_about_unused_volume(std::slice::from_ref(dir));
                return Ok(None);
            }
            _ => {
                let all = Vec::from_iter(used_default.cloned().into_iter().chain(used));
                return Err(format!(
                    "Several directories have Corelog's data: {}. Choose one with CORELOG_DATA_DIR.",
                    format_dirs(&all)
                ));
            }
        }
        // The configuration file has already put the data on such a volume.
        if default_dirs.iter().any(|dir| volumes.iter().any(|(point, _)| dir.starts_with(point))) {
            return Ok(None);
        }
        found.iter().try_for_each(|(dir, owner)| refuse_foreign(dir, *owner))?;
        searched?;
        let mut candidates = Vec::from_iter(volumes.into_iter().map(|(_, dir)| dir));
        candidates.extend(default_dirs.into_iter().find(|dir| self.mount_of(dir).is_some_and(|it| !it.is_anonymous)));
        match &candidates[..] {
            [dir] => Ok(Some(dir.clone())),
            _ => Err(format!(
                "Several volumes could be meant for the data: {}. Choose one with KAFKA_LOG_DIRS, or remove the rest.",
                format_dirs(&candidates)
            )),
        }
    }

    /// Checks the directories `dirs` that Kafka's settings name, together with those that are being retired.
    ///
    /// # Errors
    /// If they are new, and either the node has data elsewhere or they miss the volume for the data.
    pub(super) fn check(&self, dirs: &[PathBuf]) -> Result<(), String> {
        if dirs.iter().any(|dir| has_own_data(dir)) {
            self.warn_about_unused_volume(dirs);
            return Ok(());
        }
        let used_default = self.default_dirs.iter().find(|dir| has_own_data(dir)).cloned();
        if let Some(used) = used_default.or_else(|| self.used_image_dirs().next()) {
            return Err(format!(
                "The setting log.dirs is {0}, but this node's data is in {1}. To keep using that data, set \
                 CORELOG_DATA_DIR={1}, or move its files to {0}. To start without it, set CORELOG_DATA_DIR={0}.",
                format_dirs(dirs),
                used.display()
            ));
        }
        match self.unused_volume(dirs) {
            Some(volume) => Err(format!(
                "The setting log.dirs is {}, which would be lost with this container, although there is a volume for \
                 {1}. Set log.dirs (KAFKA_LOG_DIRS) to {1}, or mount the volume at the other path.",
                format_dirs(dirs),
                volume.display()
            )),
            None => Ok(()),
        }
    }

    /// Returns the data directory on a volume of the user's, if none of `dirs` outlasts the container.
    fn unused_volume(&self, dirs: &[PathBuf]) -> Option<PathBuf> {
        let is_lasting = |dir: &PathBuf| self.mount_of(dir).is_some_and(|mount| !mount.is_anonymous);
        let mut volumes = self.for_data().into_iter().map(|(_, dir)| dir).chain(self.default_dirs.iter().cloned());
        volumes.find(is_lasting).filter(|_| !dirs.iter().any(is_lasting))
    }

    fn warn_about_unused_volume(&self, dirs: &[PathBuf]) {
        if let Some(volume) = self.unused_volume(dirs) {
            tracing::warn!(
                "the data stays in {}, and will be lost with this container, as in `docker compose down`; to keep it, \
                 stop the node and move the files to the volume at {}",
                format_dirs(dirs),
                volume.display()
            );
        }
    }
}

/// Returns `dir` as an absolute path, with the symbolic links in its existing part resolved.
fn resolved(dir: &Path) -> PathBuf {
    let dir = std::path::absolute(dir).unwrap_or(dir.to_owned());
    let resolve =
        |above: &Path| Some(above.canonicalize().ok()?.join(dir.strip_prefix(above).ok()?).components().collect());
    dir.ancestors().find_map(resolve).unwrap_or(dir.clone())
}

#[cfg(test)]
pub(super) mod tests;
