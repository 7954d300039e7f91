//! A partition's directory: whose it is, how it comes to be, and how its files go.
//!
//! The data directory is also the operator's: a backup may lie in it under a name that looks like a partition's. The
//! invariant: a file is removed only under a name that the log itself gives, and a log reads and writes only in a
//! directory that is its own. Where its usual one is taken or cannot be made, it has another, `@<topic id>-<partition>`,
//! for as long as it lives.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::SharedLog;
use crate::io::buffer::{BLOCK, Buffer};
use crate::io::fault::DiskFault;
use crate::io::{DirEntry, Io, OpenMode};
use crate::log::PartitionId;
use crate::log::segment::SegmentName;
use crate::protocol::Uuid;

/// Names the topic id of a partition's directory, as in Kafka.
pub(crate) const PARTITION_METADATA: &str = "partition.metadata";
/// Begin lines in it that Kafka's has not, and passes over.
const PARTITION: &str = "partition: ";
const MOVES: &str = "moves: ";
/// What the names of a segment's files end in.
const SEGMENT_FILES: [&str; 5] = ["log", "index", "txnindex", "producers", "log.deleted"];
/// Kafka's, without records.
const LEADER_EPOCHS: &str = "leader-epoch-checkpoint";

/// What a log knows of the directory of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    /// It has no segment, and needs none. One that is there may be anybody's.
    None,
    /// Its segments should be there; it has not looked since the start.
    Unchecked,
    /// It is there, and the log's own.
    Own,
}

/// What a directory's `partition.metadata` says.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Label {
    /// The topic that it belongs to.
    pub topic_id: Option<Uuid>,
    /// Which partition of it; neither Kafka nor older builds say that.
    pub partition: Option<i32>,
    /// How often its log had been moved when it came to be here: of two directories of one log the newer has more.
    pub moves: u32,
}

impl Label {
    /// Reads it; one that is not there says nothing, and a part that cannot be read neither.
    ///
    /// # Errors
    /// If it cannot be opened.
    pub(crate) async fn of(io: &Io, dir: &Path) -> io::Result<Label> {
        let file = match io.open(&dir.join(PARTITION_METADATA), OpenMode::Read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Label::default()),
            file => file?,
        };
        let (text, _) = file.read_around_faults(io, 0, BLOCK).await?;
        // A crash may have come before the file was cut to its length.
        Ok(Label::parse(String::from_utf8_lossy(&text).trim_end_matches('\0')))
    }

    fn parse(text: &str) -> Label {
        let said = |key| text.lines().find_map(|line| line.strip_prefix(key));
        let topic_id = said("topic_id: ").and_then(|id| id.parse().ok());
        let partition = topic_id.zip(said(PARTITION)).and_then(|(topic_id, line)| {
            let partition = line.split(' ').next()?.parse().ok()?;
            (line == partition_line(PartitionId { topic_id, partition })).then_some(partition)
        });
        Label { topic_id, partition, moves: said(MOVES).and_then(|moves| moves.parse().ok()).unwrap_or(0) }
    }

    /// Whether it says that it is another partition's. A damaged letter changes two bytes of the own topic id at most.
    pub(crate) fn is_of_another(&self, id: PartitionId) -> bool {
        let differs = |said: Uuid| said.0.iter().zip(id.topic_id.0).filter(|(said, own)| **said != *own).count() > 2;
        self.topic_id.is_some_and(differs) || self.partition.is_some_and(|said| said != id.partition)
    }

    /// Whether it says that it is this one's.
    pub(crate) fn is_of(&self, id: PartitionId) -> bool {
        self.topic_id == Some(id.topic_id) && !self.is_of_another(id)
    }
}

/// The index with a checksum: a damaged digit would name another partition.
fn partition_line(id: PartitionId) -> String {
    format!("{} ({:08x})", id.partition, crc32c::crc32c(id.to_string().as_bytes()))
}

/// What a directory holds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Contents {
    /// Whose it says it is.
    pub label: Label,
    /// Whether there are files of records.
    pub has_records: bool,
    /// Whether there is anything that no log has put there.
    pub has_foreign: bool,
    /// Whether there is nothing at all.
    pub is_empty: bool,
}

impl Contents {
    /// Looks what is in a directory.
    ///
    /// # Errors
    /// If it is not there or cannot be read.
    pub(crate) async fn of(io: &Io, dir: &Path) -> io::Result<Contents> {
        let entries = io.read_dir(dir).await?;
        let says = entries.iter().any(|entry| entry.name == PARTITION_METADATA && !entry.is_dir);
        Ok(Contents {
            label: if says { Label::of(io, dir).await? } else { Label::default() },
            has_records: entries.iter().any(|entry| is_own(entry) && entry.name.ends_with(".log")),
            has_foreign: !entries.iter().all(is_own),
            is_empty: entries.is_empty(),
        })
    }

    /// Whether a log without a segment may put its files there: what an earlier try has left is its own.
    fn may_be_taken_by(&self, id: PartitionId, dir: &Path) -> bool {
        let is_other = dir.file_name().is_some_and(|name| *name == *other_name(id));
        let is_own = is_other || self.label.is_of(id) || self.label.topic_id.is_none() && !self.has_records;
        is_own && !self.has_foreign
    }
}

/// Whether the directory of the log's name is its own. One in which it has segments is, unless it says otherwise.
///
/// # Errors
/// If there is a lack of something.
pub(crate) async fn is_logs_own(io: &Io, log: &SharedLog) -> io::Result<bool> {
    let (claim, dir, id) = (log.borrow().claim, log.borrow().dir.clone(), log.borrow().id);
    if planted!(DirectoryTakenByName) && claim == Claim::Unchecked {
        return Ok(true);
    }
    if claim == Claim::Own {
        return Ok(true);
    }
    let label = match Label::of(io, &dir).await {
        Err(error) if DiskFault::is_of_file(&error) => Label::default(),
        label => label?,
    };
    if label.is_of(id) && log.borrow().dir == dir {
        log.borrow_mut().claim = Claim::Own;
    }
    Ok(label.is_of(id) || claim == Claim::Unchecked && !label.is_of_another(id))
}

/// To be asked before a log's segments are opened: their names are the same in all partitions, and a start goes by the name of
/// their directory. It reads a file once in a log's life, or until the right directory is there.
///
/// # Errors
/// If the directory is another partition's, or there is a lack of something.
pub(crate) async fn check(io: &Io, log: &SharedLog) -> io::Result<()> {
    if log.borrow().claim != Claim::Unchecked || is_logs_own(io, log).await? {
        return Ok(());
    }
    let what =
        "is another partition's by its partition.metadata, and is left alone; put the right directory in its place";
    Err(io::Error::other(format!("{} {what}", log.borrow().dir.display())))
}

/// Whether it has a name that only a log gives.
fn is_own(entry: &DirEntry) -> bool {
    !entry.is_dir
        && (entry.name == PARTITION_METADATA || entry.name == LEADER_EPOCHS || segment_of(&entry.name).is_some())
}

/// The segment that has a file of this name; none for a copy that somebody has made of one, as `<segment>.log.bak`.
pub(in crate::log) fn segment_of(name: &str) -> Option<SegmentName> {
    SegmentName::of(name).filter(|(_, ending)| SEGMENT_FILES.contains(ending)).map(|(segment, _)| segment)
}

/// The name of a segment's file that is of no use any more, as in Kafka.
pub(super) fn set_aside_name(path: &Path) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(".deleted");
    name.into()
}

/// The name of the directory that a partition has where its usual one is not to be had. No topic's begins so.
pub fn other_name(id: PartitionId) -> String {
    format!("@{id}")
}

/// The partition whose other directory has this name.
pub(crate) fn partition_of_other(name: &str) -> Option<PartitionId> {
    let (topic_id, partition) = name.strip_prefix('@')?.rsplit_once('-')?;
    let id = PartitionId { topic_id: topic_id.parse().ok()?, partition: partition.parse().ok()? };
    (other_name(id) == name).then_some(id)
}

/// The partitions that have another directory than their usual one, by what the data directory holds.
pub(crate) fn others(entries: &[DirEntry]) -> BTreeSet<PartitionId> {
    entries.iter().filter_map(|entry| partition_of_other(&entry.name)).collect()
}

/// Makes the directory of a log that has no segment, with its name on stable storage; leaves in `dir` where it is: there, or
/// beside it if that is somebody else's or cannot be made. Once the other one has been begun it stays the log's, also with
/// an error: a start that finds it takes it for the log's, and looks for segments nowhere else.
///
/// # Errors
/// If neither can be made.
pub(crate) async fn make(io: &Io, dir: &mut PathBuf, id: PartitionId) -> io::Result<()> {
    match make_at(io, dir, id).await {
        Err(error) if DiskFault::is_of_file(&error) => {
            tracing::warn!(partition = %id, "{} cannot be its directory ({error}): it has another one", dir.display());
            dir.set_file_name(other_name(id));
            make_at(io, dir, id).await
        }
        made => made,
    }
}

/// Makes it with Kafka's `partition.metadata` in it, at that place.
///
/// # Errors
/// If it cannot be made, or is somebody else's.
pub(crate) async fn make_at(io: &Io, dir: &Path, id: PartitionId) -> io::Result<()> {
    let moves = match io.create_dir(dir).await {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {
            let contents = Contents::of(io, dir).await?;
            if !contents.may_be_taken_by(id, dir) {
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, "it holds what is not this partition's"));
            }
            contents.label.moves
        }
        made => made.map(|()| 0)?,
    };
    identify(io, dir, id, moves).await?;
    io.sync_dir(dir.parent().expect("a partition's directory is in the data directory")).await
}

/// Writes into a directory whose it is, and how often its log has been moved.
///
/// # Errors
/// If that cannot be written, or not be flushed.
pub(in crate::log) async fn identify(io: &Io, dir: &Path, id: PartitionId, moves: u32) -> io::Result<()> {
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
    // Records never outlive what says whose they are.
    io.sync_dir(dir).await
}

/// Removes a directory with the files that logs have put there, last the one that says whose they are: a start goes on with
/// what a crash leaves. One file that cannot be removed keeps no other.
///
/// # Errors
/// The first one; or if something else is in it, which stays.
pub(crate) async fn remove(io: &Io, dir: &Path) -> io::Result<()> {
    let mut result = Ok(());
    let mut entries = io.read_dir(dir).await?;
    entries.sort_by_key(|entry| entry.name == PARTITION_METADATA);
    for entry in entries.iter().filter(|entry| is_own(entry)) {
        let removed = io.remove_file(&dir.join(&entry.name)).await;
        result = result.and(removed);
    }
    result?;
    io.remove_dir(dir).await
}

#[cfg(test)]
mod tests;
