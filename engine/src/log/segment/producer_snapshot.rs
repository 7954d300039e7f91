//! The producers that a log knew where one of its segments begins, in a file beside it.
//!
//! Who cuts the log there, or in that segment, finds them without a walk through all that is before. As Kafka's
//! `.snapshot`, but with the last five batches of each. A file that is lost or damaged only costs that walk.

use std::io;
use std::path::Path;

use super::{SavedProducers, Segment};
use crate::io::buffer::{Buffer, round_up};
use crate::io::fault::DiskFault;
use crate::io::{Io, OpenMode};
use crate::log::PartitionId;
use crate::log::producers::changes::ProducerChanges;

/// Notes the producers as of the log's drained end, where `segment` begins. The caller makes the file's name durable.
///
/// # Errors
/// If there is a lack of something, or the disk fails.
pub(in crate::log) async fn store(
    io: &Io,
    id: PartitionId,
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
    if written.as_ref().is_err_and(DiskFault::is_of_file) {
        // Another file may have better blocks.
        let _ = io.remove_file(&path).await;
        written = write(io, &path, &bytes).await;
    }
    match written {
        Err(error) if DiskFault::is_of_file(&error) => {
            tracing::warn!(partition = %id, "its producers could not be noted: {error}");
            Ok(SavedProducers::Unsaid)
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

/// The producers that the log knew where the segment begins; `None` if that is not noted, or lost.
///
/// # Errors
/// If the disk fails.
pub(crate) async fn load(io: &Io, dir: &Path, segment: &Segment) -> io::Result<Option<ProducerChanges>> {
    let crc = match segment.producers {
        SavedProducers::Unsaid => return Ok(None),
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
        Err(error) if DiskFault::is_of_file(&error) => return Ok(None),
        read => read?,
    };
    Ok((crc32c::crc32c(&bytes) == crc).then(|| ProducerChanges::decode(&mut &bytes[..])).flatten())
}
