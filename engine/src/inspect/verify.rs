//! Verifies a broker's data directories and reports corrupt or missing data.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use engine_metadata::MetadataImage;
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{Io, OpenMode};
use engine_runtime::limits::DISK_READ_BYTES;
use engine_storage::log::PartitionId;
use engine_storage::log::partition::directory::{DirContents, PartitionMetadataFile, fallback_name};
use engine_storage::log::partition::reader::find_corrupt_parts;
use engine_storage::log::recovery::log_checkpoint::LogCheckpoint;
use engine_storage::log::recovery::{self, ReplayStep, checkpoint};
use engine_storage::log::segment::{self, SavedProducers, Segment, producer_snapshot, transaction_index};
use wire::protocol::Uuid;

use super::{LineSink, ReportLine, image, journals, name_of, records};
use crate::node::losses;

/// A progress callback that receives the bytes verified so far and the total bytes.
pub type Progress<'a> = &'a mut dyn FnMut(u64, u64);

/// Verifies all data in a broker's data directories, reports each problem, and returns the number of problems.
///
/// `is_in_use` means that the broker is running. Its journals (write-ahead logs) are then skipped, because it is
/// writing to them.
///
/// # Errors
/// If the directories hold no broker data, or on resource exhaustion.
pub async fn verify(
    io: &Io,
    data_dirs: &[PathBuf],
    is_in_use: bool,
    progress: Progress<'_>,
    emit: LineSink<'_>,
) -> io::Result<u64> {
    let mut found = 0;
    let mut report = |line: ReportLine| {
        found += 1;
        emit(line);
    };
    let (image, corrupt_copies) = image(io, data_dirs).await?;
    for path in corrupt_copies {
        report(file_finding(
            &path,
            "this copy of the metadata log is corrupt; the next startup rebuilds it from the other copy",
        ));
    }
    // A broker that is not a quorum voter stores no metadata. Its partitions are identified by their directories, and
    // the outcome of its startup cannot be predicted.
    let has_metadata = !image.cluster_id.is_empty();
    let labelled = if has_metadata { BTreeMap::new() } else { labelled_directories(io, data_dirs).await? };
    if !is_in_use && has_metadata {
        verify_startup(io, data_dirs, &image, &mut report).await?;
    }
    let mut records = records(io, data_dirs).await?;
    remove_implausible(&mut records, &image, &mut report);
    let all = records.values().flat_map(|record| &record.segments).map(|segment| segment.size).sum();
    let mut read = 0;
    for (id, record) in &records {
        let name = match labelled.get(&id.topic_id).into_iter().flatten().find(|(_, label)| label.belongs_to(*id)) {
            Some((name, _)) => name.clone(),
            None if image.has_partition(id.topic_id, id.partition) => name_of(&image, *id),
            None => continue,
        };
        let dir = directory_of(io, data_dirs, *id, &name).await;
        let label = PartitionMetadataFile::read(io, &dir).await.unwrap_or_default();
        if !record.segments.is_empty() && label.belongs_to_other(*id) {
            report(file_finding(
                &dir,
                "the directory's partition.metadata names another partition; replace the directory with the correct \
                 directory",
            ));
            continue;
        }
        if !record.segments.is_empty() && !label.belongs_to(*id) && !is_in_use {
            report(file_finding(
                &dir,
                "the directory's partition.metadata is corrupt or missing; no records are affected",
            ));
        }
        for (from, to) in record.corrupt_ranges.iter().filter(|(_, to)| *to > record.log_start_offset) {
            report(offsets_finding(&name, *from, *to, "these records were lost to journal corruption"));
        }
        for index in 0..record.segments.len() {
            let mut segment_findings = Vec::new();
            verify_segment(io, &dir, &name, record, index, &mut segment_findings).await?;
            // A running broker may have deleted the segment or moved it to another disk in the meantime.
            if !segment_findings.is_empty()
                && is_still_checkpointed(io, data_dirs, *id, &record.segments[index]).await
                && directory_of(io, data_dirs, *id, &name).await == dir
            {
                segment_findings.into_iter().for_each(&mut report);
            }
            read += record.segments[index].size;
            progress(read, all);
        }
    }
    Ok(found)
}

/// Reports and removes the checkpoints that recovery would discard. Their segments cannot be verified.
fn remove_implausible(records: &mut BTreeMap<PartitionId, LogCheckpoint>, image: &MetadataImage, report: LineSink<'_>) {
    for (id, _) in records.iter().filter(|(_, record)| !record.is_plausible()) {
        let finding = "the checkpoint has impossible values for this partition; see server/docs/troubleshooting.md";
        report(ReportLine::new().with("partition", name_of(image, *id)).with("finding", finding));
    }
    records.retain(|_, record| record.is_plausible());
}

/// Lists the partition directories, grouped by topic id. Each entry holds the directory's name and the contents of its
/// `partition.metadata` file.
async fn labelled_directories(
    io: &Io,
    data_dirs: &[PathBuf],
) -> io::Result<BTreeMap<Uuid, Vec<(String, PartitionMetadataFile)>>> {
    let mut all = BTreeMap::<_, Vec<_>>::new();
    for data_dir in data_dirs {
        for entry in io.read_dir(data_dir).await?.into_iter().filter(|entry| entry.is_dir) {
            let label = PartitionMetadataFile::read(io, &data_dir.join(&entry.name)).await.unwrap_or_default();
            if let Some(topic_id) = label.topic_id {
                all.entry(topic_id).or_default().push((entry.name, label));
            }
        }
    }
    Ok(all)
}

/// Reports the problems that the broker's next startup would find. It reads the journals (write-ahead logs) and their
/// checkpoint files as crash recovery would, but changes nothing.
async fn verify_startup(io: &Io, data_dirs: &[PathBuf], image: &MetadataImage, report: LineSink<'_>) -> io::Result<()> {
    let mut scans = Vec::new();
    for (root, number) in journals(io, data_dirs).await? {
        let dir = root.join(number.to_string());
        for path in checkpoint::corrupt_copies(io, &dir).await? {
            report(file_finding(
                &path,
                "this copy of the checkpoint is corrupt; the next startup rebuilds it from the other copy",
            ));
        }
        let scan = recovery::read_journal(io, &root, number, None, None).await?;
        let corrupt = scan.corrupt_groups();
        if corrupt > 0 {
            report(
                file_finding(&dir, "journal data that had been flushed to disk is corrupt or missing")
                    .with("commitGroups", corrupt),
            );
        }
        scans.push(scan);
    }
    let recovered = recovery::combine(scans);
    for message in losses::dry_run_startup_checks(io, data_dirs, &recovered, image).await? {
        report(ReportLine::new().with("finding", message));
    }
    for (id, log) in recovered.logs.iter().filter(|(id, _)| image.has_partition(id.topic_id, id.partition)) {
        if log.steps.iter().any(|step| matches!(step, ReplayStep::Extent(..))) {
            let name = name_of(image, *id);
            verify_extents(io, &directory_of(io, data_dirs, *id, &name).await, &name, &log.steps, report).await?;
        }
    }
    Ok(())
}

/// Verifies the batches that bypassed the journal since the last checkpoint. Reports consecutive bad ones together.
async fn verify_extents(io: &Io, dir: &Path, name: &str, steps: &[ReplayStep], report: LineSink<'_>) -> io::Result<()> {
    let mut lost: Vec<Range<i64>> = Vec::new();
    for step in steps {
        let ReplayStep::Extent(entry, extent) = step else { continue };
        match extent.read(io, dir, name).await {
            Ok(Some(_)) => continue,
            Err(error) if error.kind() != io::ErrorKind::PermissionDenied => return Err(error),
            _ => {}
        }
        match lost.last_mut().filter(|last| last.end == entry.base_offset) {
            Some(last) => last.end = entry.end_offset,
            None => lost.push(entry.base_offset..entry.end_offset),
        }
    }
    for offsets in lost {
        let finding = "these records bypassed the journal, and their segment file is corrupt, missing or unreadable";
        report(offsets_finding(name, offsets.start, offsets.end, finding));
    }
    Ok(())
}

fn file_finding(path: &Path, finding: &str) -> ReportLine {
    ReportLine::new().with("file", path.display().to_string()).with("finding", finding)
}

fn offsets_finding(partition: &str, from: i64, to: i64, finding: &str) -> ReportLine {
    ReportLine::new()
        .with("partition", partition)
        .with("fromOffset", from)
        .with("toOffset", to)
        .with("finding", finding)
}

/// Returns the directory that holds a partition's log. If there are several, picks the newest: a crash while the
/// partition was moving between data directories can leave the old copy behind.
async fn directory_of(io: &Io, data_dirs: &[PathBuf], id: PartitionId, name: &str) -> PathBuf {
    let mut newest = None;
    for (is_fallback, name) in [(true, fallback_name(id)), (false, name.to_owned())] {
        for dir in data_dirs.iter().map(|data_dir| data_dir.join(&name)) {
            let Ok(DirContents { metadata: label, .. }) = DirContents::read(io, &dir).await else { continue };
            let key = (!label.belongs_to_other(id), is_fallback, label.moves);
            if newest.as_ref().is_none_or(|(known, _)| *known < key) {
                newest = Some((key, dir));
            }
        }
    }
    newest.map_or_else(|| data_dirs[0].join(name), |(_, dir)| dir)
}

async fn is_still_checkpointed(io: &Io, data_dirs: &[PathBuf], id: PartitionId, segment: &Segment) -> bool {
    let newest = records(io, data_dirs).await.unwrap_or_default();
    let record = newest.get(&id).filter(|record| segment.end_offset > record.log_start_offset);
    record.is_some_and(|record| record.segments.iter().any(|known| known.name() == segment.name()))
}

async fn verify_segment(
    io: &Io,
    dir: &Path,
    name: &str,
    record: &LogCheckpoint,
    index: usize,
    found: &mut Vec<ReportLine>,
) -> io::Result<()> {
    let segment = &record.segments[index];
    let path = segment.log_path(dir);
    let file = match io.open(&path, OpenMode::Read).await {
        Err(error) if DiskFault::is_file_error(&error) => {
            let finding = format!("segment file {} cannot be read: {error}", path.display());
            found.push(offsets_finding(name, segment.base_offset, segment.end_offset, &finding));
            return Ok(());
        }
        file => file?,
    };
    if !segment::is_index_intact(io, dir, segment).await? {
        found.push(file_finding(
            &segment.index_path(dir),
            "the offset index is corrupt; reads rebuild it from the segment's batches",
        ));
    }
    let mut ranges = segment::load_index(io, dir, segment).await?;
    ranges.extend(segment.open_range);
    let (mut at, mut next) = (0, segment.base_offset);
    while at < ranges.len() {
        let fits = |range: &&engine_storage::log::segment::offset_index::ChecksumRange| {
            range.end_position() - ranges[at].position <= DISK_READ_BYTES as u64
        };
        let count = ranges[at..].iter().take_while(fits).count().max(1);
        let mut corrupt = find_corrupt_parts(io, &file, &ranges[at..at + count]).await?;
        corrupt.retain(|part| part.end_offset > record.log_start_offset);
        for range in &ranges[at..at + count] {
            if range.base_offset > next {
                found.push(offsets_finding(
                    name,
                    next,
                    range.base_offset,
                    "the segment has no readable records at these offsets",
                ));
            }
            for part in corrupt.extract_if(.., |part| part.position < range.end_position()) {
                found.push(offsets_finding(
                    name,
                    part.base_offset,
                    part.end_offset,
                    "these records are corrupt (checksum mismatch)",
                ));
            }
            next = range.end_offset;
        }
        at += count;
    }
    if next < segment.end_offset {
        found.push(offsets_finding(
            name,
            next,
            segment.end_offset,
            "the segment has no readable records at these offsets",
        ));
    }
    if matches!(segment.producers, SavedProducers::InFile(_))
        && producer_snapshot::load(io, dir, segment).await?.is_none()
    {
        let finding = "the producer snapshot is corrupt; truncating the log in this segment will require scanning earlier \
             segments";
        found.push(file_finding(&segment.producers_path(dir), finding));
    }
    if !transaction_index::is_intact(io, dir, segment).await? {
        let path = segment.transaction_index_path(dir);
        found.push(file_finding(&path, "the transaction index is corrupt; reads rebuild it from the log's batches"));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_with_impossible_values_is_reported_and_not_used() {
        let id = |partition| PartitionId { topic_id: Uuid([1; 16]), partition };
        let mut records = BTreeMap::from([(0, 100), (1, u64::MAX)].map(|(partition, size)| {
            let segments = vec![Segment { size, ..Segment::new(0) }];
            (id(partition), LogCheckpoint { segments, ..LogCheckpoint::new(id(partition)) })
        }));
        let mut lines = Vec::new();
        remove_implausible(&mut records, &MetadataImage::default(), &mut |line| lines.push(line.to_string()));
        assert_eq!(Vec::from_iter(records.into_keys()), [id(0)]);
        assert!(lines.len() == 1 && lines[0].contains(&id(1).to_id_string()), "{lines:?}");
    }
}
