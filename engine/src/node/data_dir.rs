//! Layout, locking and startup checks of the data directories.
//!
//! - `@lock`: locks the directory for one process, and records its node id and format number.
//! - `meta.properties`: identifies the cluster and the node's other data directories.
//! - `@journal/<core>`: a shard's journal, unless the node has a separate journal directory.
//! - `@trash-<random number>`: a deleted file whose space is being freed.
//! - `@quarantine`: data set aside after corruption, for manual inspection.
//! - `@metadata`: the metadata log, in exactly one data directory.
//! - `<topic>-<partition>` or `@<topic id>-<partition>`: a partition.
//! - `@moving-<topic id>-<partition>`: the copy of a partition being moved here.
//!
//! A directory with a partition-like name may also have been created by something other than the broker.

use std::io;
use std::path::{Path, PathBuf};

use engine_control::quorum::METADATA_DIRECTORY;
use engine_control::quorum::storage::metadata_log::MetadataLog;
use engine_metadata::MetadataImage;
use engine_runtime::io::{Io, OpenMode};
use engine_runtime::limits::CHECKPOINT_RESERVE_BYTES;
use engine_runtime::memory;
use engine_storage::log::journal::lock;
use engine_storage::log::journal::reserve::StartupReserve;
use engine_storage::log::partition::directory::parse_fallback_name;
use engine_storage::log::recovery;
use engine_storage::shard::disk::removal::remove_dir_with_files;

use super::strays::looks_like_partition;
use super::{NodeConfig, StartError, identity, kafka_storage};

/// Creates a directory if needed, and flushes its parent. Flushes even if it already existed, because an earlier
/// startup may have been killed before the flush, and the contents are only as durable as the directory entry.
pub(super) async fn make_dir(io: &Io, dir: &Path) -> io::Result<()> {
    let made = io.create_dir(dir).await;
    let existed = matches!(&made, Err(error) if error.kind() == io::ErrorKind::AlreadyExists);
    if !existed {
        made?;
    }
    let flushed = match dir.parent() {
        Some(here) if here.as_os_str().is_empty() => io.sync_dir(Path::new(".")).await,
        Some(parent) => io.sync_dir(parent).await,
        None => Ok(()),
    };
    match flushed {
        // The parent of a directory created by the operator may be unreadable to this process.
        Err(error) if existed && error.kind() == io::ErrorKind::PermissionDenied => {
            tracing::warn!(
                dir = %dir.display(),
                "cannot fsync the parent of this directory ({error}); if this directory was just created, it may \
                 disappear in a power failure"
            );
            Ok(())
        }
        flushed => flushed,
    }
}

/// Name suffix of a journal directory that is pending deletion. Recovery ignores such directories.
pub(super) const DELETED_SUFFIX: &str = "-gone";

/// Deletes the journal directories under `root` that are marked for deletion.
pub(super) async fn remove_deleted_journals(io: &Io, root: &Path) -> io::Result<()> {
    let entries = io.read_dir(root).await?;
    // Make the rename durable first, so that a crash cannot bring back a partial journal under its old name.
    io.sync_dir(root).await?;
    for entry in entries.iter().filter(|entry| entry.is_dir && entry.name.ends_with(DELETED_SUFFIX)) {
        if let Err(error) = remove_dir_with_files(io, &root.join(&entry.name)).await {
            tracing::warn!(
                journal = entry.name,
                "failed to delete a journal (write-ahead log) that is no longer needed ({error}); will retry at the \
                 next startup"
            );
        }
    }
    io.sync_dir(root).await
}

pub(super) fn journals_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("@journal")
}

pub(super) fn quarantine_dir(data_dir: &Path) -> PathBuf {
    data_dir.join("@quarantine")
}

pub(super) fn journal_dir(data_dir: &Path, number: usize) -> PathBuf {
    journals_dir(data_dir).join(number.to_string())
}

/// Returns the reserve from which startup takes the space to repair the metadata log in `data_dir`. This is the reserve
/// of `journal`, a journal in that directory. A node with a separate journal directory keeps one in `@journal` itself.
pub(super) async fn metadata_reserve(io: &Io, data_dir: &Path, journal: Option<usize>) -> StartupReserve {
    let dir = journal.map_or_else(|| journals_dir(data_dir), |number| journal_dir(data_dir, number));
    let copy_bytes = MetadataLog::max_copy_bytes(io, &data_dir.join(METADATA_DIRECTORY)).await;
    StartupReserve::new(io, &dir, CHECKPOINT_RESERVE_BYTES + copy_bytes)
}

/// Ensures that startup has enough free disk space to repair the metadata log. If the disk is too full, releases the
/// space that the broker sets aside in advance for its next startup.
///
/// A repair needs space because the metadata log is stored as two copies, and one must be rewritten if they differ.
pub(super) async fn free_space_for_metadata(io: &Io, data_dir: &Path) -> io::Result<()> {
    let journals = match recovery::journals(io, &journals_dir(data_dir)).await {
        // There are no journals at the first startup.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        journals => journals?,
    };
    match metadata_reserve(io, data_dir, journals.into_iter().min()).await.release_if_needed(1).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Ok(true) => {
            tracing::warn!(
                "the disk is nearly full; the broker released its emergency reserve of disk space so that it can open \
                 the metadata log. Free some disk space"
            );
            Ok(())
        }
        result => result.map(drop),
    }
}

/// Warns if there are more partitions than the memory budget allows, as happens after `--memory` is reduced. The broker
/// still serves them and exceeds the budget.
pub(super) fn warn_if_too_many_partitions(image: &MetadataImage, max_partitions: usize) {
    let partitions = image.topics.values().map(|topic| topic.partitions.len()).sum();
    if partitions > max_partitions {
        tracing::warn!(
            partitions,
            max_partitions,
            "there are more partitions than --memory allows, so this broker will exceed its memory limit; \
             set --memory to at least {}MiB",
            memory::memory_for_partitions(partitions).div_ceil(1 << 20)
        );
    }
}

/// Returns the data directory that holds the metadata log, or the first directory for a new node. If the log is
/// lost and the node can get the metadata from its cluster, `replacement` names the directory for the new log.
///
/// # Errors
/// If two directories hold a metadata log. Also if none does, there is no `replacement` and records exist, since
/// bootstrapping a new cluster would discard them.
pub(super) async fn find_metadata<'a>(
    io: &Io,
    data_dirs: &'a [PathBuf],
    replacement: Option<&'a Path>,
) -> Result<&'a Path, StartError> {
    let (mut with_records, mut with_metadata) = (None, None);
    for data_dir in data_dirs {
        let entries =
            io.read_dir(data_dir).await.map_err(StartError::io_at("cannot list the data directory", data_dir))?;
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);
        let holds_records =
            has("@journal") || entries.iter().any(|entry| entry.is_dir && looks_like_partition(&entry.name));
        let holds_records = holds_records
            || has(kafka_storage::METADATA_PARTITION)
                && kafka_storage::has_metadata_records(io, data_dir)
                    .await
                    .map_err(StartError::io_at("cannot list Kafka's metadata log in", data_dir))?;
        with_records = with_records.or(holds_records.then_some(data_dir));
        let metadata = data_dir.join(METADATA_DIRECTORY);
        let has_metadata = has(METADATA_DIRECTORY)
            && MetadataLog::exists_in(io, &metadata)
                .await
                .map_err(StartError::io_at("cannot look for a metadata log in", &metadata))?;
        match with_metadata {
            Some(other) if has_metadata => {
                let (one, other): (&PathBuf, &PathBuf) = (data_dir, other);
                return Err(StartError::Failed(format!(
                    "the data directories {} and {} both hold a metadata log, so they belong to different brokers; \
                     remove one of them from --data-dir",
                    other.display(),
                    one.display()
                )));
            }
            None if has_metadata => with_metadata = Some(data_dir),
            _ => {}
        }
    }
    match (with_metadata.map(PathBuf::as_path).or(replacement), with_records) {
        (Some(data_dir), _) => Ok(data_dir),
        (None, Some(data_dir)) => Err(StartError::Failed(format!(
            "the data directory {} holds records but no metadata log (subdirectory @metadata). If @metadata is in \
             another data directory, add that one with --data-dir. Otherwise, restore an up-to-date copy of \
             @metadata, or move the data directory away to start without its records. Corelog cannot use the \
             records of an Apache Kafka node",
            data_dir.display()
        ))),
        (None, None) => Ok(&data_dirs[0]),
    }
}

/// Checks that `data_dir`, which holds the metadata log, is active. A data directory is active unless the operator has
/// asked the broker to move all data out of it. The broker can move partitions and journals, but not the metadata log.
pub(super) fn check_metadata_dir_active(data_dir: &Path, config: &NodeConfig) -> Result<(), StartError> {
    let active = &config.data_dirs[..config.active_dirs()];
    let wanted = config.metadata_dir.as_deref();
    if let Some(wanted) = wanted.filter(|wanted| *wanted != data_dir) {
        tracing::warn!(
            "the metadata log is not in metadata.log.dir; to correct that, stop the node and move {} to {}",
            data_dir.join(METADATA_DIRECTORY).display(),
            wanted.display()
        );
    }
    if wanted == Some(data_dir) || active.iter().any(|active| active == data_dir) {
        return Ok(());
    }
    let metadata = data_dir.join(METADATA_DIRECTORY);
    Err(StartError::Failed(format!(
        "the data directory {} cannot be emptied by --retire-dir: it holds the metadata log, which must be moved by \
         hand. While the broker is stopped, move {} to {}",
        data_dir.display(),
        metadata.display(),
        active[0].display()
    )))
}

/// Checks that the `stale` data directories contain no partitions or journals, so that they can be reused.
///
/// A directory is stale if the broker has run without it, or if it was restored from an older copy. Its data must not
/// be used, because newer versions exist elsewhere.
pub(super) async fn check_stale_directories(io: &Io, stale: &[PathBuf]) -> Result<(), StartError> {
    for data_dir in stale {
        let entries =
            io.read_dir(data_dir).await.map_err(StartError::io_at("cannot list the data directory", data_dir))?;
        let is_partition = |name: &str| looks_like_partition(name) || parse_fallback_name(name).is_some();
        let has_journals = match recovery::journals(io, &journals_dir(data_dir)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            journals => !journals.map_err(StartError::io_at("cannot list the journals in", data_dir))?.is_empty(),
        };
        if has_journals || entries.iter().any(|entry| entry.is_dir && is_partition(&entry.name)) {
            return Err(StartError::Failed(format!(
                "the data directory {} is out of date compared with the broker's other data directories. It was left \
                 out of an earlier run, or restored from an old backup. Remove it from --data-dir, move its contents \
                 away to reuse it empty, or restore all data directories to the same point in time",
                data_dir.display()
            )));
        }
    }
    Ok(())
}

/// Creates the data directory if needed and locks it for this process. The lock lasts as long as the returned file.
pub(super) async fn claim(io: &Io, data_dir: &Path) -> Result<engine_runtime::io::File, StartError> {
    // A missing parent usually is a disk that is not mounted, on which a new cluster must not start.
    make_dir(io, data_dir)
        .await
        .map_err(StartError::io(format!("cannot create the data directory {}", data_dir.display())))?;
    let path = data_dir.join(identity::NAME);
    let file = io.open(&path, OpenMode::Create).await.map_err(|error| {
        let hint = match error.kind() {
            io::ErrorKind::NotADirectory => "--data-dir must name a directory",
            _ => "the data directory must be writable and on a supported filesystem",
        };
        StartError::io(format!("lock file {} cannot be opened", path.display()))(error).with_remedy(hint)
    })?;
    match lock(io, &file).await {
        Ok(()) => Ok(file),
        Err(error) => Err(StartError::Failed(format!(
            "the data directory {} is in use: {error}; stop the other broker, or use a different --data-dir",
            data_dir.display()
        ))),
    }
}
