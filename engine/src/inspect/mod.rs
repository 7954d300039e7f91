//! Read-only inspection of data directories, for the `corelog log` commands. Results are reported as [`ReportLine`]s of
//! ordered names and values, which the caller formats.
//!
//! If the broker is running, the results show the state that it last saved in its checkpoint files.
//!
//! Invariant: nothing here writes, locks or flushes.

mod files;
mod verify;

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::PathBuf;

use engine_control::quorum::METADATA_DIRECTORY;
use engine_control::quorum::storage::metadata_log::MetadataLog;
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::io::Io;
use engine_storage::log::PartitionId;
use engine_storage::log::recovery;
use engine_storage::log::recovery::checkpoint::{self, CheckpointContents};
use engine_storage::log::recovery::log_checkpoint::LogCheckpoint;

use crate::node::{check_recorded_format, journal_dir};

pub use files::{base_offset, dump};
pub use verify::{Progress, verify};

/// The value of one field in a [`ReportLine`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// An integer.
    Number(i64),
    /// An optional integer, displayed like Java's `OptionalLong`.
    Optional(Option<i64>),
    /// A boolean.
    Flag(bool),
    /// A string.
    Text(String),
    /// A list of strings, displayed comma-separated in brackets.
    List(Vec<String>),
}

impl fmt::Display for Value {
    /// Formats the value as Kafka's tools do.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Value::Number(number) => write!(f, "{number}"),
            Value::Optional(None) => f.write_str("OptionalLong.empty"),
            Value::Optional(Some(number)) => write!(f, "OptionalLong[{number}]"),
            Value::Flag(flag) => write!(f, "{flag}"),
            Value::Text(text) => f.write_str(text),
            Value::List(texts) => write!(f, "[{}]", texts.join(",")),
        }
    }
}

macro_rules! numbers {
    ($($kind:ty),*) => {
        $(impl From<$kind> for Value {
            fn from(number: $kind) -> Value {
                Value::Number(i64::try_from(number).unwrap_or(i64::MAX))
            }
        })*
    };
}
numbers!(i16, i32, i64, u32, u64, usize);

impl From<bool> for Value {
    fn from(flag: bool) -> Value {
        Value::Flag(flag)
    }
}

impl From<&str> for Value {
    fn from(text: &str) -> Value {
        Value::Text(text.to_owned())
    }
}

impl From<String> for Value {
    fn from(text: String) -> Value {
        Value::Text(text)
    }
}

/// One line of inspection output, such as a batch, a record or a finding.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReportLine {
    /// True if the line is nested under a preceding line, as a record is under its batch.
    pub is_nested: bool,
    /// The field names and values, in output order.
    pub fields: Vec<(&'static str, Value)>,
}

impl ReportLine {
    fn new() -> ReportLine {
        ReportLine::default()
    }

    fn nested() -> ReportLine {
        ReportLine { is_nested: true, fields: Vec::new() }
    }

    fn with(mut self, name: &'static str, value: impl Into<Value>) -> ReportLine {
        self.fields.push((name, value.into()));
        self
    }
}

impl fmt::Display for ReportLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_nested { "| " } else { "" })?;
        for (index, (name, value)) in self.fields.iter().enumerate() {
            write!(f, "{}{name}: {value}", if index > 0 { " " } else { "" })?;
        }
        Ok(())
    }
}

/// A callback that receives each line of inspection output.
pub type LineSink<'a> = &'a mut dyn FnMut(ReportLine);

fn invalid(reason: impl fmt::Display) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason.to_string())
}

/// Fails if a build with another format number has used one of `data_dirs`.
async fn check_formats(io: &Io, data_dirs: &[PathBuf]) -> io::Result<()> {
    for data_dir in data_dirs {
        check_recorded_format(io, data_dir).await.map_err(invalid)?;
    }
    Ok(())
}

/// Builds the cluster metadata by replaying the metadata log. The broker keeps two copies of that log on disk; the
/// second result lists the paths of any that need repair.
async fn image(io: &Io, data_dirs: &[PathBuf]) -> io::Result<(MetadataImage, Vec<PathBuf>)> {
    check_formats(io, data_dirs).await?;
    let mut directory = None;
    for data_dir in data_dirs {
        let metadata = data_dir.join(METADATA_DIRECTORY);
        if directory.is_none() && MetadataLog::exists_in(io, &metadata).await.unwrap_or(false) {
            directory = Some(metadata);
        }
    }
    let Some(directory) = directory else {
        return Err(invalid("no metadata log found; specify all of the broker's data directories"));
    };
    let (batches, corrupt_copies) = MetadataLog::inspect(io, &directory).await.map_err(invalid)?;
    let mut image = MetadataImage::default();
    for (_, records) in engine_control::quorum::committed_records(batches)? {
        for record in MetadataRecord::decode_all(records).map_err(invalid)? {
            image.apply(&record).map_err(invalid)?;
        }
    }
    Ok((image, corrupt_copies.into_iter().map(|name| directory.join(name)).collect()))
}

/// Lists the journals (per-core write-ahead logs) of the broker with `data_dirs`. Each journal is a numbered directory,
/// and is returned as its parent directory and its number.
async fn journals(io: &Io, data_dirs: &[PathBuf]) -> io::Result<Vec<(PathBuf, usize)>> {
    let mut found = Vec::new();
    let separate = journal_dir::locate(io, data_dirs).await?.filter(|dir| !data_dirs.contains(dir));
    for data_dir in data_dirs.iter().chain(&separate) {
        let root = data_dir.join("@journal");
        let numbers = match recovery::journals(io, &root).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            numbers => numbers?,
        };
        found.extend(numbers.into_iter().map(|number| (root.clone(), number)));
    }
    Ok(found)
}

/// Returns `<topic name>-<partition>`, with the topic id instead of the name if the topic is unknown.
fn name_of(image: &MetadataImage, id: PartitionId) -> String {
    match image.topics.get(&id.topic_id) {
        Some(topic) => format!("{}-{}", topic.name, id.partition),
        None => id.to_id_string(),
    }
}

/// Returns the most recently saved state of each partition's log, such as its segments and offsets.
///
/// That state is read from checkpoint files. Each core's write-ahead log has its own, and a partition may appear in
/// several.
async fn records(io: &Io, data_dirs: &[PathBuf]) -> io::Result<BTreeMap<PartitionId, LogCheckpoint>> {
    let mut found: BTreeMap<PartitionId, LogCheckpoint> = BTreeMap::new();
    for (root, number) in journals(io, data_dirs).await? {
        let (contents, _) = checkpoint::load(io, &root.join(number.to_string())).await?;
        for record in contents.iter().flat_map(|contents| contents.logs.values()) {
            if found.get(&record.id).is_none_or(|known| known.owner_epoch < record.owner_epoch) {
                found.insert(record.id, record.clone());
            }
        }
    }
    Ok(found)
}

/// Reports the state of each partition in a broker's data directories, such as its offsets and size. The values are
/// those that the broker last saved in its checkpoint files.
///
/// # Errors
/// If the directories hold no broker data or cannot be read.
pub async fn partitions(io: &Io, data_dirs: &[PathBuf], emit: LineSink<'_>) -> io::Result<()> {
    let (image, _) = image(io, data_dirs).await?;
    for (id, record) in records(io, data_dirs).await? {
        let bytes = record.segments.iter().map(|segment| segment.size).fold(0, u64::saturating_add);
        let corrupt = record.corrupt_ranges.iter().map(|(from, to)| format!("{from}..{to}")).collect();
        emit(
            ReportLine::new()
                .with("partition", name_of(&image, id))
                .with("topicId", id.topic_id.to_string())
                .with("startOffset", record.log_start_offset)
                .with("endOffset", record.drained_end_offset)
                .with("segments", record.segments.len())
                .with("size", bytes)
                .with("cleanOffset", record.bounds.clean)
                .with("holesBelow", record.bounds.holes)
                .with("tombstonesRemovedBelow", record.bounds.tombstones_removed)
                .with("truncations", record.truncations)
                .with("isSuspended", record.suspended)
                .with("corruptOffsets", Value::List(corrupt)),
        );
    }
    Ok(())
}

/// Reports the checkpoints in a broker's data directories. A checkpoint records what the segments hold, and where
/// recovery starts replaying a journal (write-ahead log).
///
/// # Errors
/// If a journal directory or its checkpoint cannot be read.
pub async fn checkpoints(io: &Io, data_dirs: &[PathBuf], emit: LineSink<'_>) -> io::Result<()> {
    check_formats(io, data_dirs).await?;
    for (root, number) in journals(io, data_dirs).await? {
        let (contents, _) = checkpoint::load(io, &root.join(number.to_string())).await?;
        for CheckpointContents { generation, start, logs } in contents {
            emit(
                ReportLine::new()
                    .with("journal", number)
                    .with("generation", generation)
                    .with("partitions", logs.len())
                    .with("replayFromFile", start.file_sequence)
                    .with("lastCommitGroup", start.last_sequence)
                    .with("isCleanStop", start.is_end),
            );
        }
    }
    Ok(())
}
