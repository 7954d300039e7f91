//! Derives the default number of shards, memory and journal sizes from the machine's resources.
//!
//! A default that is chosen per shard is also limited for the node as a whole, because a machine with many CPUs can
//! still have a small disk, a small memory limit or few file descriptors.

use std::path::{Path, PathBuf};

use engine::node::{MaxDisk, NodeConfig};
use engine_runtime::io::{DiskSpace, linux};
use engine_runtime::limits::{
    JOURNAL_FILES, JOURNAL_FREE_SPACE_DIVISOR, MIN_JOURNAL_BYTES, MIN_MEMORY_PER_CORE, MIN_MEMORY_PER_NODE,
    disk_full_threshold,
};

/// Default memory in bytes for each shard. Half of it caches recently written records. That suits a machine with
/// other work; the configuration file of the packages takes most of a dedicated one.
const MEMORY_PER_SHARD: u64 = 1 << 30;
/// File descriptors that each shard needs to work well: half for its journal and segments, and half for its runtime
/// and connections.
const DESCRIPTORS_PER_SHARD: usize = 128;
/// File descriptors that a cluster node needs for the square of its shard count. In a cluster of three, its replication
/// links then take at most a quarter of the limit.
const DESCRIPTORS_PER_SHARD_PAIR: usize = 16;
/// The largest size in bytes to which a shard's journal may grow by default. A larger journal makes each drain larger.
const MAX_JOURNAL_PER_SHARD: u64 = 512 << 20;
/// The default journals of a node may together grow to this many bytes, or each to half of [`MAX_JOURNAL_PER_SHARD`].
const MAX_JOURNALS: u64 = 4 << 30;
/// The default journals may grow to the size of their disk divided by this number.
const JOURNAL_DISK_DIVISOR: u64 = 16;
/// Combined size in bytes with which the default journals of a node start.
const INITIAL_JOURNALS: u64 = 256 << 20;
/// The smallest size in bytes with which a shard's journal starts.
const MIN_INITIAL_JOURNAL: u64 = JOURNAL_FILES as u64 * (256 << 10);
/// The small journal writes per second that a shard needs for a short wait.
const IOPS_PER_SHARD: u32 = 500;
/// Default memory in bytes for each shard with `--dev`. It is a limit, of which an idle node uses little.
const DEV_MEMORY_PER_SHARD: u64 = 256 << 20;

/// Returns the default `--memory` of a `--dev` node; see [`default_memory`].
pub fn dev_memory(available: u64, shards: u64) -> u64 {
    default_memory(available, shards).min(DEV_MEMORY_PER_SHARD * shards)
}

/// Returns the default `--memory` in bytes for `shards` shards, if the process may use `available` bytes.
pub fn default_memory(available: u64, shards: u64) -> u64 {
    (available / 2).min(MEMORY_PER_SHARD * shards).max(MIN_MEMORY_PER_CORE * shards).max(MIN_MEMORY_PER_NODE)
}

/// Returns the largest number of shards to run by default, at least 1, and the name of the setting that limits it.
/// `memory_bytes` is the node's memory budget, `descriptors` is its limit on open files, and `cpu_quota` is in CPUs.
/// The quota is rounded down, because the kernel pauses all shards when they exceed it.
pub fn max_default_shards(
    memory_bytes: u64,
    descriptors: Option<usize>,
    cpu_quota: Option<f64>,
    is_clustered: bool,
) -> (usize, &'static str) {
    let by_memory = ((memory_bytes / MIN_MEMORY_PER_CORE) as usize, "--memory");
    let by_descriptors = descriptors.map_or(usize::MAX, |limit| {
        let by_links = if is_clustered { (limit / DESCRIPTORS_PER_SHARD_PAIR).isqrt() } else { usize::MAX };
        by_links.min(limit / DESCRIPTORS_PER_SHARD)
    });
    let by_quota = (cpu_quota.map_or(usize::MAX, |cpus| cpus as usize), "the cgroup CPU quota");
    let (shards, setting) =
        by_memory.min(by_quota).min((by_descriptors, "the open file limit (ulimit -n, LimitNOFILE=)"));
    (shards.max(1), setting)
}

/// Returns the number of shards that suits `journal_iops` in each of `dirs` journal directories.
pub fn shards_for_iops(journal_iops: u32, dirs: usize) -> usize {
    (journal_iops / IOPS_PER_SHARD).max(2) as usize * dirs
}

/// A filesystem that holds journals.
#[derive(Debug, Clone)]
pub struct JournalDisk {
    /// A data directory or the journal directory on the filesystem.
    dir: PathBuf,
    space: DiskSpace,
    /// The number of journals on the filesystem, at least 1.
    journals: u64,
}

impl JournalDisk {
    /// Measures the filesystems that hold the journals of `config`. A data directory does not have to exist yet.
    pub fn measure(config: &NodeConfig) -> Vec<JournalDisk> {
        let mut disks: Vec<JournalDisk> = Vec::new();
        for shard in 0..config.shards {
            let dir = config.journal_base(shard);
            let space = dir.ancestors().chain([Path::new(".")]).find_map(|path| linux::disk_space(path).ok());
            let Some(space) = space else { continue };
            match disks.iter_mut().find(|disk| disk.space.id == space.id) {
                Some(disk) => disk.journals += 1,
                None => disks.push(JournalDisk { dir: dir.to_owned(), space, journals: 1 }),
            }
        }
        disks
    }

    /// Checks that the disk has space for records after each journal has taken `bytes_per_journal`.
    ///
    /// # Errors
    /// A message with the free and the required space.
    pub fn check_space(&self, bytes_per_journal: u64) -> Result<(), String> {
        let needed = self.journals * bytes_per_journal + 2 * disk_full_threshold(self.space.bytes);
        if self.space.bytes_available >= needed {
            return Ok(());
        }
        Err(format!(
            "the disk of the directory {} has {}MiB free, but the broker needs {}MiB for its journals (one \
             write-ahead log per core) and a safety margin; free some space, choose another --data-dir or \
             --journal-dir, reduce or omit --journal, or use fewer --cores",
            self.dir.display(),
            self.space.bytes_available >> 20,
            needed.div_ceil(1 << 20)
        ))
    }
}

/// The default size of one shard's journal, in bytes. Both sizes are powers of two.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DefaultJournal {
    /// The size of a new journal.
    pub initial: u64,
    /// The size to which the journal may grow under load. It does not depend on the free space, so it stays the same
    /// across restarts.
    pub max: u64,
}

impl DefaultJournal {
    /// The sizes with `--dev`, which are the smallest possible.
    pub const DEV: DefaultJournal = DefaultJournal { initial: MIN_INITIAL_JOURNAL, max: MIN_JOURNAL_BYTES };

    /// Chooses the sizes for a node with `shards` shards (at least 1), whose journals are on `disks`.
    pub fn new(shards: u64, disks: &[JournalDisk], max_disk: Option<MaxDisk>) -> DefaultJournal {
        let mut initial = INITIAL_JOURNALS / shards;
        let mut max = (MAX_JOURNALS / shards).clamp(MAX_JOURNAL_PER_SHARD / 2, MAX_JOURNAL_PER_SHARD);
        for JournalDisk { space, journals, .. } in disks {
            let usable = match max_disk {
                None => space.bytes / journals,
                Some(limit @ MaxDisk::Percent(_)) => limit.bytes_on(space.bytes) / journals,
                Some(MaxDisk::Bytes(limit)) => (space.bytes / journals).min(limit / shards),
            };
            max = max.min(usable / JOURNAL_DISK_DIVISOR);
            initial = initial.min(space.bytes_available / JOURNAL_FREE_SPACE_DIVISOR / journals);
        }
        let round_down = |bytes: u64| 1 << bytes.ilog2();
        DefaultJournal {
            initial: round_down(initial.min(max).max(MIN_INITIAL_JOURNAL)),
            max: round_down(max.max(MIN_JOURNAL_BYTES)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn disk(bytes: u64, bytes_available: u64, journals: u64) -> JournalDisk {
        let space = DiskSpace { id: 1, bytes, bytes_available, files_available: u64::MAX };
        JournalDisk { dir: "data".into(), space, journals }
    }

    #[test]
    fn default_journals_follow_the_disk() {
        let mib = |shards, bytes, available, max_disk| {
            let journal = DefaultJournal::new(shards, &[disk(bytes, available, shards)], max_disk);
            (journal.initial >> 20, journal.max >> 20)
        };
        assert_eq!(mib(2, 1 << 40, 1 << 40, None), (128, 512));
        assert_eq!(mib(63, 1 << 40, 1 << 40, None), (4, 256));
        assert_eq!(mib(15, 6 << 30, 6 << 30, None), (16, 32));
        assert_eq!(mib(15, 1 << 40, 1 << 30, None), (8, 256));
        assert_eq!(mib(15, 1 << 40, 0, None), (2, 256));
        assert_eq!(mib(2, 1 << 40, 1 << 40, Some(MaxDisk::Bytes(2 << 30))), (64, 64));
        assert_eq!(mib(2, 100 << 30, 100 << 30, Some(MaxDisk::Percent(3))), (64, 64));
    }

    #[test]
    fn default_shards_fit_into_memory_and_descriptors() {
        assert_eq!(max_default_shards(512 << 20, None, None, false), (16, "--memory"));
        assert_eq!(max_default_shards(64 << 30, Some(4096), None, false).0, 32);
        assert_eq!(max_default_shards(64 << 30, Some(4096), None, true).0, 16);
        assert_eq!(max_default_shards(1, Some(1), None, true).0, 1);
        assert_eq!(default_memory(1 << 30, 16), 512 << 20);
    }
}
