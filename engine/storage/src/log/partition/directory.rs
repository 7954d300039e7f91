//! Partition directories: ownership checks, creation and removal.
//!
//! Operators also use the data directory, so it may hold a backup whose name looks like a partition's.
//!
//! Invariants: only files with names that a log itself generates are removed, and a log reads and writes only in a
//! directory that it owns. If the usual directory is occupied or cannot be created, the log permanently uses the
//! fallback directory `@<topic id>-<partition>`.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use engine_runtime::io::buffer::{BLOCK, Buffer};
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{DirEntry, Io, OpenMode};
use wire::protocol::Uuid;

use super::SharedLog;
use crate::log::PartitionId;
use crate::log::segment::SegmentName;
use crate::log::segment::trash::Trash;

/// Name of the file that records a partition directory's topic id, as in Kafka.
pub(crate) const PARTITION_METADATA: &str = "partition.metadata";
/// Prefix of the line in `partition.metadata` that holds the partition index. Kafka ignores the lines that Corelog adds
/// to this file, such as this one.
const PARTITION: &str = "partition: ";
const MOVES: &str = "moves: ";
/// The file extensions of a segment's files.
pub(in crate::log) const SEGMENT_FILES: [&str; 5] = ["log", "index", "txnindex", "producers", "log.deleted"];
/// Name of the file in a partition directory in which Kafka stores the leader epoch history.
const LEADER_EPOCHS: &str = "leader-epoch-checkpoint";

/// Whether a log has verified that it owns the directory at its path.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DirOwnership {
    /// The log has no segments, so it owns no directory yet. If a directory exists at its path, it may belong to
    /// something else.
    None,
    /// The log has segments, but has not checked since startup that the directory at its path belongs to its partition.
    Unchecked,
    /// The directory exists and belongs to the log.
    Verified,
}

/// The parsed `partition.metadata` file of a partition directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PartitionMetadataFile {
    /// The topic that owns the directory; `None` if the line is missing or invalid.
    pub topic_id: Option<Uuid>,
    /// The partition index; `None` if the line is missing or invalid. Kafka does not write it.
    pub partition: Option<i32>,
    /// How many times the log had been moved between log directories when this one was created. Of two directories of
    /// the same log, the newer has the higher count.
    pub moves: u32,
}

impl PartitionMetadataFile {
    /// Reads `partition.metadata` in `dir`. A missing file or an unreadable part yields default values.
    ///
    /// # Errors
    /// If the file exists but cannot be opened.
    pub async fn read(io: &Io, dir: &Path) -> io::Result<PartitionMetadataFile> {
        let file = match io.open(&dir.join(PARTITION_METADATA), OpenMode::Read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(PartitionMetadataFile::default()),
            file => file?,
        };
        let (text, _) = file.read_skipping_bad_blocks(io, 0, BLOCK).await?;
        // A crash may have happened before the block padding was truncated.
        Ok(PartitionMetadataFile::parse(String::from_utf8_lossy(&text).trim_end_matches('\0')))
    }

    fn parse(text: &str) -> PartitionMetadataFile {
        let field = |key| text.lines().find_map(|line| line.strip_prefix(key));
        let topic_id = field("topic_id: ").and_then(|id| id.parse().ok());
        let partition = topic_id.zip(field(PARTITION)).and_then(|(topic_id, line)| {
            let partition = line.split(' ').next()?.parse().ok()?;
            (line == partition_line(PartitionId { topic_id, partition })).then_some(partition)
        });
        PartitionMetadataFile {
            topic_id,
            partition,
            moves: field(MOVES).and_then(|moves| moves.parse().ok()).unwrap_or(0),
        }
    }

    /// Returns true if the file names a partition other than `id`.
    ///
    /// A topic id that differs in only one or two bytes is assumed to be a corrupt copy of the same id. The id is
    /// stored as Base64, where one corrupt character can change two bytes.
    pub fn belongs_to_other(&self, id: PartitionId) -> bool {
        let differs =
            |stored: Uuid| stored.0.iter().zip(id.topic_id.0).filter(|(stored, own)| **stored != *own).count() > 2;
        self.topic_id.is_some_and(differs) || self.partition.is_some_and(|stored| stored != id.partition)
    }

    /// Returns true if the file has the topic id of `id` and does not name a different partition index.
    pub fn belongs_to(&self, id: PartitionId) -> bool {
        self.topic_id == Some(id.topic_id) && !self.belongs_to_other(id)
    }
}

/// Formats the partition index for the `partition.metadata` file. A checksum is appended, so that an index with a
/// corrupt digit is not mistaken for another partition's.
fn partition_line(id: PartitionId) -> String {
    format!("{} ({:08x})", id.partition, crc32c::crc32c(id.to_id_string().as_bytes()))
}

/// A summary of the files in a partition directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DirContents {
    /// The directory's `partition.metadata`, which names its owner.
    pub metadata: PartitionMetadataFile,
    /// True if the directory holds a segment's `.log` file.
    pub has_records: bool,
    /// True if the directory holds an entry that a log would not have created.
    pub has_foreign: bool,
    /// True if the directory has no entries.
    pub is_empty: bool,
}

impl DirContents {
    /// Lists `dir` and summarizes its entries.
    ///
    /// # Errors
    /// If the directory does not exist or cannot be read.
    pub async fn read(io: &Io, dir: &Path) -> io::Result<DirContents> {
        let entries = io.read_dir(dir).await?;
        let has_metadata = entries.iter().any(|entry| entry.name == PARTITION_METADATA && !entry.is_dir);
        Ok(DirContents {
            metadata: if has_metadata {
                PartitionMetadataFile::read(io, dir).await?
            } else {
                PartitionMetadataFile::default()
            },
            has_records: entries.iter().any(|entry| is_log_file(entry) && entry.name.ends_with(".log")),
            has_foreign: !entries.iter().all(is_log_file),
            is_empty: entries.is_empty(),
        })
    }

    /// Returns true if partition `id`, which has no segments yet, may use the existing directory `dir`. The directory
    /// may hold only files from an earlier attempt to create that partition.
    fn is_usable_by(&self, id: PartitionId, dir: &Path) -> bool {
        let is_fallback = dir.file_name().is_some_and(|name| *name == *fallback_name(id));
        let is_own =
            is_fallback || self.metadata.belongs_to(id) || self.metadata.topic_id.is_none() && !self.has_records;
        is_own && !self.has_foreign
    }
}

/// Returns true if the directory at the log's path belongs to the log's partition, according to its
/// `partition.metadata`. If that file is missing or unreadable, a log that already has segments is assumed to be the
/// owner.
///
/// # Errors
/// If the system is out of resources, such as file descriptors.
pub(crate) async fn is_owned_by_log(io: &Io, log: &SharedLog) -> io::Result<bool> {
    let (dir_ownership, dir, id) = (log.borrow().dir_ownership, log.borrow().dir.clone(), log.borrow().id);
    if planted!(DirectoryTakenByName) && dir_ownership == DirOwnership::Unchecked {
        return Ok(true);
    }
    if dir_ownership == DirOwnership::Verified {
        return Ok(true);
    }
    let metadata = match PartitionMetadataFile::read(io, &dir).await {
        Err(error) if DiskFault::is_file_error(&error) => PartitionMetadataFile::default(),
        metadata => metadata?,
    };
    if metadata.belongs_to(id) && log.borrow().dir == dir {
        log.borrow_mut().dir_ownership = DirOwnership::Verified;
    }
    Ok(metadata.belongs_to(id) || dir_ownership == DirOwnership::Unchecked && !metadata.belongs_to_other(id))
}

/// Verifies that the directory at the log's path belongs to the log's partition. Reads `partition.metadata` on each
/// call until this is confirmed.
///
/// Call this before opening segments. Their file names do not identify the partition, so a wrongly named directory
/// would otherwise go unnoticed.
///
/// # Errors
/// If the directory belongs to another partition, or the system is out of resources such as file descriptors.
pub(crate) async fn check_ownership(io: &Io, log: &SharedLog) -> io::Result<()> {
    if log.borrow().dir_ownership != DirOwnership::Unchecked || is_owned_by_log(io, log).await? {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the directory {} belongs to another partition according to the directory's partition.metadata file and \
         will not be used; replace this directory with the correct directory",
        log.borrow().dir.display()
    )))
}

/// Returns true if `entry` is one of a partition log's own files, judging by its name: a segment's file,
/// `partition.metadata` or `leader-epoch-checkpoint`.
fn is_log_file(entry: &DirEntry) -> bool {
    !entry.is_dir
        && (entry.name == PARTITION_METADATA || entry.name == LEADER_EPOCHS || segment_of(&entry.name).is_some())
}

/// Returns the segment that the file `name` belongs to, or `None` for other files, including copies such as
/// `<segment>.log.bak`.
pub(in crate::log) fn segment_of(name: &str) -> Option<SegmentName> {
    SegmentName::parse(name).filter(|(_, ending)| SEGMENT_FILES.contains(ending)).map(|(segment, _)| segment)
}

/// Returns `path` with the suffix `.deleted`, which marks an obsolete segment file, as in Kafka.
pub(super) fn deleted_path(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".deleted");
    name.into()
}

/// Returns the directory name that a partition uses when its usual name is unavailable. No topic name starts with `@`.
pub fn fallback_name(id: PartitionId) -> String {
    format!("@{}", id.to_id_string())
}

/// Parses a directory name of the form `@<topic id>-<partition>`, which a partition uses when its usual name is
/// unavailable. Returns `None` for any other name.
pub fn parse_fallback_name(name: &str) -> Option<PartitionId> {
    let (topic_id, partition) = name.strip_prefix('@')?.rsplit_once('-')?;
    let id = PartitionId { topic_id: topic_id.parse().ok()?, partition: partition.parse().ok()? };
    (fallback_name(id) == name).then_some(id)
}

/// Returns the partitions that have a directory named `@<topic id>-<partition>` among the data directory's `entries`. A
/// partition falls back to that name when its usual name is unavailable.
pub fn fallback_partitions(entries: &[DirEntry]) -> BTreeSet<PartitionId> {
    entries.iter().filter_map(|entry| parse_fallback_name(&entry.name)).collect()
}

/// Durably creates the directory for a partition that has no segments yet.
///
/// If the path `dir` is taken or cannot be created, uses the fallback name `@<topic id>-<partition>` and updates `dir`.
/// The update stays even on error: the fallback directory may exist by then, and the next startup would look for
/// segments only there.
///
/// # Errors
/// If neither directory can be created.
pub(crate) async fn create(io: &Io, dir: &mut PathBuf, id: PartitionId) -> io::Result<()> {
    match create_at(io, dir, id).await {
        Err(error) if DiskFault::is_file_error(&error) => {
            tracing::warn!(
                "cannot use {} as the partition directory ({error}); storing the partition next to it in @<topic \
                 id>-<partition> instead",
                dir.display()
            );
            dir.set_file_name(fallback_name(id));
            create_at(io, dir, id).await
        }
        made => made,
    }
}

/// Durably creates the partition directory at exactly `dir`, including its `partition.metadata`.
///
/// # Errors
/// If the directory cannot be created or belongs to something else.
pub async fn create_at(io: &Io, dir: &Path, id: PartitionId) -> io::Result<()> {
    let moves = match io.create_dir(dir).await {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let contents = DirContents::read(io, dir).await?;
            if !contents.is_usable_by(id, dir) {
                return Err(io::Error::new(
                    io::ErrorKind::AlreadyExists,
                    "the directory holds files that do not belong to this partition",
                ));
            }
            contents.metadata.moves
        }
        made => made.map(|()| 0)?,
    };
    write_metadata(io, dir, id, moves).await?;
    io.sync_dir(dir.parent().expect("a partition's directory is in the data directory")).await
}

/// Durably writes the `partition.metadata` file, which records that `dir` belongs to partition `id`. It also stores
/// `moves`, the number of times that the partition has moved between data directories.
///
/// # Errors
/// If the file cannot be written or flushed.
pub(in crate::log) async fn write_metadata(io: &Io, dir: &Path, id: PartitionId, moves: u32) -> io::Result<()> {
    let mut text = format!("version: 0\ntopic_id: {}\n{PARTITION}{}", id.topic_id, partition_line(id));
    if moves > 0 {
        text.push_str(&format!("\n{MOVES}{moves}"));
    }
    let file = io.open(&dir.join(PARTITION_METADATA), OpenMode::Create).await?;
    let mut block = Buffer::copy_of(text.as_bytes());
    block.pad_to_block();
    file.write_at(0, block.freeze()).await?;
    file.truncate(text.len() as u64).await?;
    file.sync().await?;
    // Records must never survive a crash without the file that identifies their partition.
    io.sync_dir(dir).await
}

/// Deletes the partition directory `dir` with its log files. If one file cannot be deleted, the others still are.
/// `partition.metadata` is deleted last, so that after a crash, startup can identify the directory and finish the job.
///
/// # Errors
/// If a deletion fails; the first error is returned. Also if the directory holds anything other than log files. Such
/// entries are kept.
pub(crate) async fn remove(io: &Io, trash: &Trash, dir: &Path) -> io::Result<()> {
    let mut result = Ok(());
    let mut entries = io.read_dir(dir).await?;
    entries.sort_by_key(|entry| entry.name == PARTITION_METADATA);
    for entry in entries.iter().filter(|entry| is_log_file(entry)) {
        let removed = trash.remove_file(io, &dir.join(&entry.name)).await;
        result = result.and(removed);
    }
    result?;
    io.remove_dir(dir).await
}

#[cfg(test)]
mod tests;
