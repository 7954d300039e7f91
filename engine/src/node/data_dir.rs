//! The data directories: whose they are, where in them what is, and what a start refuses.
//!
//! `@lock` claims one for a process and says whose it is (`identity.rs`; `meta.properties`, which others belong to it),
//! `@journal/<core>` are journals, `@quarantine` is what may be of use to a person after damage. Partitions are in
//! `<topic>-<partition>` or `@<topic id>-<partition>`, copies of those that move in `@moving-<topic id>-<partition>`; others may
//! have put directories with such names there too. One of them has `@metadata`, the metadata log.

use std::io;
use std::path::{Path, PathBuf};

use crate::shard::storage::removal::remove_dir_with_files;

use super::strays::looks_like_partition;
use super::{NodeConfig, StartError, identity};
use crate::accounts;
use crate::io::{Io, OpenMode};
use crate::limits::CHECKPOINT_RESERVE_BYTES;
use crate::log::journal::lock;
use crate::log::journal::reserve::Reserve;
use crate::log::partition::directory::partition_of_other;
use crate::log::recovery;
use crate::metadata::MetadataImage;
use crate::quorum::METADATA_DIRECTORY;
use crate::quorum::storage::metadata_log::MetadataLog;

/// Makes a directory if it is not there. Its name is flushed also if it is: an earlier start may have been
/// killed before it came to that, and what is then put into the directory is no safer than its name.
pub(super) async fn make_dir(io: &Io, dir: &Path) -> io::Result<()> {
    let made = io.create_dir(dir).await;
    let was_there = matches!(&made, Err(error) if error.kind() == io::ErrorKind::AlreadyExists);
    if !was_there {
        made?;
    }
    let flushed = match dir.parent() {
        Some(here) if here.as_os_str().is_empty() => io.sync_dir(Path::new(".")).await,
        Some(parent) => io.sync_dir(parent).await,
        None => Ok(()),
    };
    match flushed {
        // One that others have made may lie where this process may not look.
        Err(error) if was_there && error.kind() == io::ErrorKind::PermissionDenied => {
            tracing::warn!(dir = %dir.display(), "nobody can tell whether its name is on stable storage: {error}");
            Ok(())
        }
        flushed => flushed,
    }
}

/// Behind a journal's number: it is being removed, and nobody reads it.
pub(super) const GONE: &str = "-gone";

/// Removes what is left of journals that are being removed.
pub(super) async fn remove_gone_journals(io: &Io, root: &Path) -> io::Result<()> {
    let entries = io.read_dir(root).await?;
    // A part of its files is not to come back under the old name.
    io.sync_dir(root).await?;
    for entry in entries.iter().filter(|entry| entry.is_dir && entry.name.ends_with(GONE)) {
        if let Err(error) = remove_dir_with_files(io, &root.join(&entry.name)).await {
            tracing::warn!(journal = entry.name, "could not be removed ({error}): the next start tries it again");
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

/// A mirror of the metadata that differs is written anew, also on a full disk: with the room that a journal keeps there.
pub(super) async fn make_room_for_metadata(io: &Io, data_dir: &Path) -> io::Result<()> {
    let journals = match recovery::journals(io, &journals_dir(data_dir)).await {
        // The first start has none.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        journals => journals?,
    };
    let Some(number) = journals.into_iter().min() else { return Ok(()) };
    let metadata = data_dir.join(METADATA_DIRECTORY);
    let needed = CHECKPOINT_RESERVE_BYTES + MetadataLog::longest_mirror(io, &metadata).await;
    match Reserve::new(io, &journal_dir(data_dir, number), needed).give_up_if_needed(1).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// A broker that was given less memory than before serves what it has, and takes more than that.
pub(super) fn warn_of_partitions(image: &MetadataImage, most: usize) {
    let partitions = image.topics.values().map(|topic| topic.partitions.len()).sum();
    if partitions > most {
        tracing::warn!(
            partitions,
            most,
            "there are more partitions than --memory has room for: this broker will take more than it allows; give at \
             least {}MiB",
            accounts::memory_for_partitions(partitions).div_ceil(1 << 20)
        );
    }
}

/// The data directory with the metadata log; the first one if a cluster is to be founded.
///
/// # Errors
/// If there is none but records: to found a new cluster over them would throw every one away. If there are two.
pub(super) async fn find_metadata<'a>(io: &Io, data_dirs: &'a [PathBuf]) -> Result<&'a Path, StartError> {
    let (mut with_records, mut with_metadata) = (None, None);
    for data_dir in data_dirs {
        let entries = io.read_dir(data_dir).await.map_err(StartError::io(data_dir.display()))?;
        let has = |name: &str| entries.iter().any(|entry| entry.name == name);
        let holds_records =
            has("@journal") || entries.iter().any(|entry| entry.is_dir && looks_like_partition(&entry.name));
        with_records = with_records.or(holds_records.then_some(data_dir));
        let metadata = data_dir.join(METADATA_DIRECTORY);
        let is_there = has(METADATA_DIRECTORY)
            && MetadataLog::is_in(io, &metadata).await.map_err(StartError::io(metadata.display()))?;
        match with_metadata {
            Some(other) if is_there => {
                let what = "both hold a metadata log, and so are those of two brokers; leave one of them out";
                let (one, other): (&PathBuf, &PathBuf) = (data_dir, other);
                return Err(StartError(format!(
                    "the data directories {} and {} {what}",
                    other.display(),
                    one.display()
                )));
            }
            None if is_there => with_metadata = Some(data_dir),
            _ => {}
        }
    }
    match (with_metadata, with_records) {
        (Some(data_dir), _) => Ok(data_dir),
        (None, Some(data_dir)) => {
            let what = "holds records but no metadata log; give all data directories of the broker, restore the newest \
                        @metadata, or move the directory away to begin anew";
            Err(StartError(format!("the data directory {} {what}", data_dir.display())))
        }
        (None, None) => Ok(&data_dirs[0]),
    }
}

/// Partitions and journals move to other data directories, the metadata log does not.
pub(super) fn refuse_to_empty_metadata(data_dir: &Path, config: &NodeConfig) -> Result<(), StartError> {
    let lasting = &config.data_dirs[..config.lasting_dirs()];
    if lasting.iter().any(|lasting| lasting == data_dir) {
        return Ok(());
    }
    let metadata = data_dir.join(METADATA_DIRECTORY);
    Err(StartError(format!(
        "the data directory {} cannot be emptied, for it has the metadata log; move {} to {} first, while the broker is stopped",
        data_dir.display(),
        metadata.display(),
        lasting[0].display()
    )))
}

/// A data directory that was not there when the broker started last, or is put back from an older copy: what it has of partitions
/// has gone on elsewhere, or in the journals. One that holds nothing can be used again.
pub(super) async fn refuse_older_directories(io: &Io, older: &[PathBuf]) -> Result<(), StartError> {
    for data_dir in older {
        let entries = io.read_dir(data_dir).await.map_err(StartError::io(data_dir.display()))?;
        let is_partition = |name: &str| looks_like_partition(name) || partition_of_other(name).is_some();
        let has_journals = match recovery::journals(io, &journals_dir(data_dir)).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => false,
            journals => !journals.map_err(StartError::io(data_dir.display()))?.is_empty(),
        };
        if has_journals || entries.iter().any(|entry| entry.is_dir && is_partition(&entry.name)) {
            return Err(StartError(format!(
                "the data directory {} is older than the others: the broker has started without it since, or it was put back from \
                 a copy; leave it out, put all of them back as they were at one moment, or move away what it holds to use it anew",
                data_dir.display()
            )));
        }
    }
    Ok(())
}

/// Makes the data directory if it is not there, and claims it for this process.
pub(super) async fn claim(io: &Io, data_dir: &Path) -> Result<crate::io::File, StartError> {
    make_dir(io, data_dir)
        .await
        .map_err(StartError::io(format!("the data directory {} cannot be made", data_dir.display())))?;
    let path = data_dir.join(identity::NAME);
    let file = io.open(&path, OpenMode::Create).await.map_err(|error| {
        let why = match error.kind() {
            io::ErrorKind::NotADirectory => "--data-dir must name a directory",
            _ => "the data directory must be writable and on a filesystem with direct I/O (ext4, XFS)",
        };
        StartError::io(format!("{} cannot be opened; {why}", path.display()))(error)
    })?;
    match lock(io, &file).await {
        Ok(()) => Ok(file),
        Err(error) => Err(StartError(format!(
            "the data directory {} is in use: {error}; stop the other broker, or give this one a --data-dir of its own",
            data_dir.display()
        ))),
    }
}
