//! Dumps the contents of a single data file, choosing the format by its name.

use std::io;
use std::path::Path;

use bytes::Bytes;
use engine_control::quorum::storage::metadata_log::MetadataLog;
use engine_metadata::MetadataRecord;
use engine_runtime::io::buffer::{BLOCK, round_up};
use engine_runtime::io::{File, Io, OpenMode};
use engine_storage::log::journal::commit_group::{CommitGroup, EntryKind, FILE_GROUPS_START, FileHeader};
use engine_storage::log::producers::aborted::AbortedTransaction;
use engine_storage::log::producers::changes::ProducerChanges;
use engine_storage::log::segment::offset_index::{self, ChecksumRange};
use engine_storage::log::segment::{SegmentName, transaction_index};
use wire::record::batch::{BatchError, BatchView, batches};
use wire::record::control::parse_marker;
use wire::record::{Scratch, TimestampType};

use super::{LineSink, ReportLine, Value, invalid};

/// Bytes read from a segment at a time, unless a batch is larger.
const READ_CHUNK_BYTES: usize = 4 << 20;
/// Maximum size of a record batch that the segment dump tool accepts. It applies both before and after decompression.
const MAX_BATCH_BYTES: usize = 1 << 30;

/// Dumps the contents of a data file to `emit`. The file may be a segment, offset index, transaction index, producer
/// snapshot, journal (write-ahead log) file or metadata log. For a segment, `with_records` adds each batch's records.
///
/// # Errors
/// If the file cannot be read or is none of these types.
pub async fn dump(io: &Io, path: &Path, with_records: bool, emit: LineSink<'_>) -> io::Result<()> {
    let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
    match name.rsplit('.').next() {
        Some("log") => dump_batches(io, path, with_records, emit).await,
        Some("index") => dump_ranges(&read(io, path).await?, emit),
        Some("txnindex") => dump_aborted(&read(io, path).await?, emit),
        Some("producers") => dump_producers(&read(io, path).await?, emit),
        Some("journal") => dump_groups(&read(io, path).await?, emit),
        _ if name.starts_with("log-") => dump_metadata(io, path, emit).await,
        _ => Err(invalid(
            "unrecognized file name; expected *.log, *.index, *.txnindex, *.producers, *.journal, or a metadata \
             log file (log-a, log-b)",
        )),
    }
}

/// Parses the base offset from the name of a segment's `.log` file. Returns `None` for other files.
pub fn base_offset(path: &Path) -> Option<i64> {
    let (segment, extension) = SegmentName::parse(path.file_name()?.to_str()?)?;
    (extension == "log").then_some(segment.base_offset)
}

async fn read(io: &Io, path: &Path) -> io::Result<Bytes> {
    let file = io.open(path, OpenMode::Read).await?;
    let len = usize::try_from(file.len().await?).map_err(invalid)?;
    let bytes = file.read_at(0, round_up(len)).await?.freeze();
    Ok(bytes.slice(..len.min(bytes.len())))
}

/// Reports a segment's batches with the field names of `kafka-dump-log`.
async fn dump_batches(io: &Io, path: &Path, with_records: bool, emit: LineSink<'_>) -> io::Result<()> {
    let file = io.open(path, OpenMode::Read).await?;
    let (mut position, mut wanted) = (0, READ_CHUNK_BYTES);
    let mut scratch = Scratch::new();
    loop {
        let bytes = read_chunk(&file, position, wanted).await?;
        let (mut taken, mut needed) = (0, 0);
        for batch in batches(&bytes) {
            match batch {
                Ok(batch) => {
                    emit(batch_line(&batch, position + taken));
                    if with_records {
                        dump_records(&batch, &mut scratch, emit);
                    }
                    taken += batch.total_size() as u64;
                }
                Err(BatchError::Truncated { need, .. }) => {
                    needed = need;
                    break;
                }
                // The rest is preallocated space.
                Err(_) if bytes[taken as usize..].iter().all(|byte| *byte == 0) => return Ok(()),
                Err(error) => {
                    emit(ReportLine::new().with("position", position + taken).with("error", error.to_string()));
                    return Ok(());
                }
            }
        }
        position += taken;
        let is_end = position >= file.len().await?;
        if is_end || (taken == 0 && (needed <= wanted || needed > MAX_BATCH_BYTES)) {
            if !is_end {
                emit(
                    ReportLine::new()
                        .with("position", position)
                        .with("error", "the batch at this position is incomplete"),
                );
            }
            return Ok(());
        }
        wanted = needed.max(READ_CHUNK_BYTES);
    }
}

/// Reads at least `wanted` bytes from `position`, unless the file ends first. It may return more, because direct I/O
/// reads whole blocks.
async fn read_chunk(file: &File, position: u64, wanted: usize) -> io::Result<Bytes> {
    let start = position - position % BLOCK as u64;
    let before = (position - start) as usize;
    let bytes = file.read_at(start, round_up(before + wanted)).await?.freeze();
    Ok(bytes.slice(before.min(bytes.len())..))
}

fn batch_line(batch: &BatchView<'_>, position: u64) -> ReportLine {
    let attributes = batch.attributes();
    ReportLine::new()
        .with("baseOffset", batch.base_offset())
        .with("lastOffset", batch.last_offset())
        .with("count", batch.record_count())
        .with("baseSequence", batch.base_sequence())
        .with("lastSequence", batch.last_sequence())
        .with("producerId", batch.producer_id())
        .with("producerEpoch", batch.producer_epoch())
        .with("partitionLeaderEpoch", batch.partition_leader_epoch())
        .with("isTransactional", attributes.is_transactional())
        .with("isControl", attributes.is_control())
        .with("deleteHorizonMs", Value::Optional(batch.delete_horizon_ms()))
        .with("position", position)
        .with(time(attributes.timestamp_type()), batch.max_timestamp())
        .with("size", batch.total_size())
        .with("magic", 2)
        .with("compresscodec", attributes.codec().map_or("unknown", |codec| codec.name()))
        .with("crc", batch.crc())
        .with("isvalid", batch.crc_ok())
}

fn time(kind: TimestampType) -> &'static str {
    match kind {
        TimestampType::CreateTime => "CreateTime",
        TimestampType::LogAppendTime => "LogAppendTime",
    }
}

fn dump_records(batch: &BatchView<'_>, scratch: &mut Scratch, emit: LineSink<'_>) {
    let mut plain = Vec::new();
    let records = match batch.records(scratch, &mut plain, MAX_BATCH_BYTES) {
        Ok(records) => records,
        Err(error) => return emit(ReportLine::nested().with("error", error.to_string())),
    };
    let size = |bytes: Option<&[u8]>| bytes.map_or(-1, |bytes| bytes.len() as i64);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let is_control = batch.attributes().is_control();
    let timestamp_type = batch.attributes().timestamp_type();
    for record in records {
        let record = match record {
            Ok(record) => record,
            Err(error) => return emit(ReportLine::nested().with("error", error.to_string())),
        };
        let timestamp = match timestamp_type {
            TimestampType::LogAppendTime => batch.max_timestamp(),
            TimestampType::CreateTime => batch.base_timestamp().wrapping_add(record.timestamp_delta),
        };
        let sequence = match batch.base_sequence() {
            -1 => -1,
            base => base.wrapping_add(record.offset_delta) & i32::MAX,
        };
        let line = ReportLine::nested()
            .with("offset", batch.base_offset().wrapping_add(record.offset_delta.into()))
            .with(time(timestamp_type), timestamp)
            .with("keySize", size(record.key))
            .with("valueSize", size(record.value))
            .with("sequence", sequence)
            .with("headerKeys", Value::List(record.headers().map(|(key, _)| text(key)).collect()));
        if is_control {
            emit(match parse_marker(batch) {
                Ok(Some(marker)) => line
                    .with("endTxnMarker", if marker.committed { "COMMIT" } else { "ABORT" })
                    .with("coordinatorEpoch", marker.coordinator_epoch),
                _ => line.with("controlType", "other"),
            });
            continue;
        }
        let line = match record.key {
            Some(key) => line.with("key", text(key)),
            None => line,
        };
        emit(match record.value {
            Some(value) => line.with("payload", text(value)),
            None => line,
        });
    }
}

fn dump_ranges(bytes: &[u8], emit: LineSink<'_>) -> io::Result<()> {
    for (index, entry) in bytes.chunks(offset_index::ENTRY_BYTES).enumerate() {
        let line = ReportLine::new().with("entry", index);
        emit(match ChecksumRange::decode(entry) {
            Some(range) => line
                .with("baseOffset", range.base_offset)
                .with("endOffset", range.end_offset)
                .with("position", range.position)
                .with("size", range.length)
                .with("crc", range.crc)
                .with("maxTimestamp", range.max_timestamp),
            // Zero padding to the end of the block.
            None if entry.iter().all(|byte| *byte == 0) => break,
            None => line.with("isvalid", false),
        });
    }
    Ok(())
}

fn dump_aborted(mut bytes: &[u8], emit: LineSink<'_>) -> io::Result<()> {
    while bytes.len() >= transaction_index::ENTRY_BYTES {
        let Some(entry) = AbortedTransaction::decode(&mut bytes) else { break };
        if entry.last_offset == 0 {
            break;
        }
        emit(
            ReportLine::new()
                .with("version", 0)
                .with("producerId", entry.producer_id)
                .with("firstOffset", entry.first_offset)
                .with("lastOffset", entry.last_offset)
                .with("lastStableOffset", entry.last_stable_offset),
        );
    }
    Ok(())
}

fn dump_producers(mut bytes: &[u8], emit: LineSink<'_>) -> io::Result<()> {
    let known = ProducerChanges::decode(&mut bytes).ok_or_else(|| invalid("the producer snapshot is corrupt"))?;
    for producer in known.describe() {
        emit(
            ReportLine::new()
                .with("producerId", producer.producer_id)
                .with("producerEpoch", producer.epoch)
                .with("coordinatorEpoch", producer.coordinator_epoch)
                .with("currentTxnFirstOffset", Value::Optional(Some(producer.open_since).filter(|offset| *offset >= 0)))
                .with("lastTimestamp", producer.last_timestamp)
                .with("lastSequence", producer.last_sequence),
        );
    }
    Ok(())
}

fn dump_groups(bytes: &Bytes, emit: LineSink<'_>) -> io::Result<()> {
    match FileHeader::parse(bytes) {
        Some(header) => emit(
            ReportLine::new()
                .with("fileSequence", header.lineage.file_sequence)
                .with("afterCommitGroup", header.last_sequence)
                .with("syncedUpTo", header.synced_up_to)
                .with("hasNextFile", header.span.has_next_file),
        ),
        None => emit(ReportLine::new().with(
            "error",
            "the journal file's header is corrupt or has another format, or the file has never been used",
        )),
    }
    let lineage = FileHeader::parse(bytes).map(|header| header.lineage);
    let mut position = FILE_GROUPS_START as usize;
    while position < bytes.len() {
        // Commit groups of another lineage are left over from an earlier use of the file.
        let found = CommitGroup::parse_any(&bytes.slice(position..)).ok();
        let Some(group) = found.filter(|group| lineage.is_none_or(|own| own == group.position.lineage)) else {
            position += BLOCK;
            continue;
        };
        emit(
            ReportLine::new()
                .with("commitGroup", group.position.sequence)
                .with("position", position)
                .with("size", group.bytes.len())
                .with("syncedUpTo", group.position.synced_up_to)
                .with("entries", group.entries.len()),
        );
        for entry in &group.entries {
            let kind = match entry.kind {
                EntryKind::Append => "append",
                EntryKind::LogStart => "logStart",
                EntryKind::Extent => "extent",
                EntryKind::Truncate => "truncation",
            };
            emit(
                ReportLine::nested()
                    .with("kind", kind)
                    .with("partition", entry.id.to_id_string())
                    .with("ownerEpoch", entry.owner_epoch)
                    .with("truncations", entry.truncations)
                    .with("baseOffset", entry.base_offset)
                    .with("endOffset", entry.end_offset)
                    .with("size", entry.length),
            );
        }
        position += group.bytes.len();
    }
    Ok(())
}

async fn dump_metadata(io: &Io, path: &Path, emit: LineSink<'_>) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("."));
    for ((index, term), records) in
        engine_control::quorum::committed_records(MetadataLog::inspect(io, directory).await.map_err(invalid)?.0)?
    {
        let records = MetadataRecord::decode_all(records).map_err(invalid)?;
        emit(ReportLine::new().with("index", index).with("term", term).with("count", records.len() as u32));
        for record in records {
            emit(ReportLine::nested().with("record", record.to_redacted_string()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use wire::record::BatchBuilder;
    use wire::record::batch::set_base_offset;

    use super::*;

    #[test]
    fn the_records_of_a_batch_with_a_corrupt_base_offset_are_dumped() {
        let mut batch = BatchBuilder::new();
        batch.append(1, None, Some(b"first"), &[]);
        batch.append(1, None, Some(b"second"), &[]);
        let mut bytes = batch.finish();
        set_base_offset(&mut bytes, i64::MAX);
        let view = BatchView::parse(&bytes).expect("the batch is complete");
        let mut lines = Vec::new();
        dump_records(&view, &mut Scratch::new(), &mut |line| lines.push(line.to_string()));
        assert!(lines[1].ends_with("payload: second"), "{lines:?}");
    }
}
