//! Producer snapshots: the producer state at a segment's base offset, stored in a file next to the segment.
//!
//! A truncation within that segment rebuilds producer state from the snapshot instead of scanning all earlier segments.
//! The file corresponds to Kafka's `.snapshot`, but keeps each producer's last five batches. A missing or corrupt
//! snapshot only makes that scan necessary.

use std::io;
use std::path::Path;

use engine_runtime::io::buffer::{Buffer, round_up};
use engine_runtime::io::fault::DiskFault;
use engine_runtime::io::{Io, OpenMode};

use super::{SavedProducers, Segment};
use crate::log::producers::changes::ProducerChanges;

/// Writes a snapshot of `known`, the producer state at the base offset of the new `segment`. The caller must sync the
/// directory.
///
/// # Errors
/// On resource exhaustion or a disk failure.
pub(in crate::log) async fn store(
    io: &Io,
    partition: &str,
    known: ProducerChanges,
    dir: &Path,
    segment: &Segment,
) -> io::Result<SavedProducers> {
    if known.is_empty() {
        return Ok(SavedProducers::None);
    }
    let mut bytes = Vec::new();
    known.encode(&mut bytes);
    let path = segment.producers_path(dir);
    let mut written = write(io, &path, &bytes).await;
    if written.as_ref().is_err_and(DiskFault::is_file_error) {
        // Retry with a new file, which may get different disk blocks.
        let _ = io.remove_file(&path).await;
        written = write(io, &path, &bytes).await;
    }
    match written {
        Err(error) if DiskFault::is_file_error(&error) => {
            tracing::warn!(
                %partition,
                "cannot write the producer snapshot for a new segment ({error}); no records are lost, but a later \
                 log truncation may be slower because it must rebuild the producer state from earlier segments"
            );
            Ok(SavedProducers::NotSaved)
        }
        written => written.map(|()| SavedProducers::InFile(crc32c::crc32c(&bytes))),
    }
}

async fn write(io: &Io, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let file = io.open(path, OpenMode::Create).await?;
    let mut buffer = Buffer::copy_of(bytes);
    buffer.pad_to_block();
    file.write_at(0, buffer.freeze()).await?;
    file.truncate(bytes.len() as u64).await?;
    file.sync().await
}

/// Loads the producer state at the segment's base offset. Returns `None` if no snapshot was written or it is missing or
/// corrupt.
///
/// # Errors
/// On an I/O error that is not confined to the snapshot file.
pub async fn load(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Option<ProducerChanges>> {
    let crc = match segment.producers {
        SavedProducers::NotSaved => return Ok(None),
        SavedProducers::None => return Ok(Some(ProducerChanges::default())),
        SavedProducers::InFile(crc) => crc,
    };
    let read = async {
        let file = io.open(&segment.producers_path(dir), OpenMode::Read).await?;
        let len = file.len().await? as usize;
        let bytes = file.read_at(0, round_up(len)).await?;
        Ok(bytes[..len.min(bytes.len())].to_vec())
    };
    let bytes: Vec<u8> = match read.await {
        Err(error) if DiskFault::is_file_error(&error) => return Ok(None),
        read => read?,
    };
    Ok((crc32c::crc32c(&bytes) == crc).then(|| ProducerChanges::decode(&mut &bytes[..])).flatten())
}
