//! A directory's identity: its node id and format number, stored in one block of its lock file.
//!
//! An unreadable block is simply rewritten. It only guards against misconfiguration, and no record depends on it.
//!
//! Invariant: a broker modifies nothing in a directory that belongs to another node or has another format. The offline
//! recovery commands check only the format.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, BytesMut};
use engine_control::quorum::METADATA_DIRECTORY;
use engine_control::quorum::storage::metadata_log::{MetadataLog, MetadataLogError};
use engine_runtime::io::buffer::{BLOCK, Buffer};
use engine_runtime::io::{File, Io, OpenMode};
use engine_runtime::version::{FORMAT, OtherFormat};
use engine_storage::log::recovery::{self, checkpoint};

use super::StartError;
use super::data_dir::journals_dir;

/// Name of the lock file in each data directory and in the journal directory.
pub const NAME: &str = "@lock";
/// Magic number of the identity block. It, the CRC and the format number have the same position in every format,
/// because any build would take a block with another magic number for corrupt, and overwrite it.
const MAGIC: u32 = u32::from_le_bytes(*b"CLDD");
/// Byte position in the data directory's lock file at which the checksummed data starts. Only the magic number and the
/// CRC itself come before it.
const CRC_FROM: usize = 8;

/// Claims `data_dir` for node `node_id`. `file` is the directory's lock file, already locked, which stores the owner's
/// node id and the format number. Checks both, and writes them if they are missing.
///
/// # Errors
/// If the directory belongs to another node or has another format, or on an I/O error.
pub(super) async fn claim_for(io: &Io, file: &File, data_dir: &Path, node_id: i32) -> Result<(), StartError> {
    let directory = data_dir.display();
    let (owner, is_unreadable) = check_format(io, file, data_dir).await?;
    match owner {
        Some(found) if found == node_id => Ok(()),
        Some(found) => Err(StartError::Failed(format!(
            "the data directory {directory} belongs to node {found}, but this is node {node_id}; start with \
             --node-id {found}, or with another --data-dir"
        ))),
        None => match write(file, node_id).await {
            Err(error) if is_unreadable => {
                tracing::warn!(
                    "cannot read or write {directory}/@lock ({error}), which records the data directory's node id and \
                     format version; starting without checking them. Check the file's permissions and the device"
                );
                Ok(())
            }
            written => written.map_err(lock_file_error(data_dir)),
        },
    }
}

/// Checks, without writing, that no build with another format number has used `dir`, whose lock file is `file`. Returns
/// the id of the node that the file names, and whether the file is unreadable.
///
/// # Errors
/// If the directory has another format, or on an I/O error.
pub(super) async fn check_format(io: &Io, file: &File, dir: &Path) -> Result<(Option<i32>, bool), StartError> {
    let (block, lost) = file.read_skipping_bad_blocks(io, 0, BLOCK).await.map_err(lock_file_error(dir))?;
    let identity = parse(&block);
    match identity {
        Some((format, _)) => check_format_number(format, dir)?,
        None => check_format_of_contents(io, dir).await?,
    }
    Ok((identity.map(|(_, node_id)| node_id), !lost.is_empty()))
}

/// Checks the format number in the lock file of `dir`, which a running broker may have locked. A lock file that is
/// missing or unreadable is no error.
///
/// # Errors
/// If the lock file names another format.
pub(crate) async fn check_recorded_format(io: &Io, dir: &Path) -> Result<(), StartError> {
    read(io, dir).await.map_or(Ok(()), |(format, _)| check_format_number(format, dir))
}

fn check_format_number(format: u16, dir: &Path) -> Result<(), StartError> {
    OtherFormat::check(format)
        .map_err(|error| StartError::Failed(format!("cannot use the directory {}: {error}", dir.display())))
}

/// Checks the format of the metadata log and the checkpoints in a directory that has no identity, such as a backup that
/// has left out the lock file. All other errors are left to recovery.
async fn check_format_of_contents(io: &Io, dir: &Path) -> Result<(), StartError> {
    if let Err(error @ MetadataLogError::OtherFormat(..)) =
        MetadataLog::inspect(io, &dir.join(METADATA_DIRECTORY)).await
    {
        return Err(StartError::Failed(error.to_string()));
    }
    let root = journals_dir(dir);
    for number in recovery::journals(io, &root).await.unwrap_or_default() {
        if let Err(error) = checkpoint::load(io, &root.join(number.to_string())).await
            && error.kind() == io::ErrorKind::Unsupported
        {
            return Err(StartError::Failed(error.to_string()));
        }
    }
    Ok(())
}

fn lock_file_error(dir: &Path) -> impl FnOnce(io::Error) -> StartError {
    StartError::io(format!("cannot read or write the @lock file in the data directory {}", dir.display()))
}

/// Durably writes the identity to the lock file `file`.
pub(super) async fn write(file: &File, node_id: i32) -> io::Result<()> {
    file.write_durable_at(0, encode(FORMAT, node_id).freeze()).await
}

/// Returns the id of the node that owns the directory, or `None` if the identity is missing or unreadable.
pub(super) async fn node_of(io: &Io, data_dir: &Path) -> Option<i32> {
    read(io, data_dir).await.map(|(_, node_id)| node_id)
}

/// Returns the format number and the node id in the lock file of `dir`.
async fn read(io: &Io, dir: &Path) -> Option<(u16, i32)> {
    let file = io.open(&dir.join(NAME), OpenMode::Read).await.ok()?;
    parse(&file.read_at(0, BLOCK).await.ok()?)
}

fn encode(format: u16, node_id: i32) -> Buffer {
    let mut block = BytesMut::with_capacity(BLOCK);
    block.put_u32_le(MAGIC);
    block.put_u32_le(0);
    block.put_u16_le(format);
    block.put_u16_le(0);
    block.put_i32_le(node_id);
    block.resize(BLOCK, 0);
    let crc = crc32c::crc32c(&block[CRC_FROM..]);
    block[4..CRC_FROM].copy_from_slice(&crc.to_le_bytes());
    Buffer::copy_of(&block)
}

/// Parses the format number and the node id. The node id is only meaningful in the format of this build.
fn parse(block: &[u8]) -> Option<(u16, i32)> {
    let mut block = block.get(..BLOCK)?;
    let crc = crc32c::crc32c(&block[CRC_FROM..]);
    if block.get_u32_le() != MAGIC || block.get_u32_le() != crc {
        return None;
    }
    let format = block.get_u16_le();
    block.advance(2);
    Some((format, block.get_i32_le()))
}

#[cfg(test)]
mod tests {
    use engine_runtime::io::sim::{Faults, World};

    use super::*;

    async fn claim(io: Io, node_id: i32) -> Result<(), String> {
        let file = io.open(Path::new("/lock"), OpenMode::Create).await.expect("no disk faults are injected");
        claim_for(&io, &file, Path::new("/data"), node_id).await.map_err(|error| error.to_string())
    }

    async fn put(io: Io, block: Buffer) {
        let file = io.open(Path::new("/lock"), OpenMode::Create).await.expect("no disk faults are injected");
        file.write_durable_at(0, block.freeze()).await.expect("no disk faults are injected");
    }

    #[test]
    fn rejects_wrong_node_id_and_unknown_format() {
        let world = World::new(1, Faults::none());
        let node = world.add_node();
        let claim = |node_id| world.block_on(node, |io| claim(io, node_id));
        assert_eq!([claim(7), claim(7)], [Ok(()), Ok(())]);
        let error = claim(8).expect_err("another node's directory must be rejected");
        assert!(error.contains("belongs to node 7") && error.contains("--node-id 7"), "{error}");

        for format in [FORMAT - 1, FORMAT + 1] {
            world.block_on(node, |io| put(io, encode(format, 7)));
            let error = claim(7).expect_err("another format must be rejected");
            assert!(error.contains(&format!("has format {format}")), "{error}");
        }

        // A corrupt identity block can be claimed by any node.
        let mut corrupt = BytesMut::from(&encode(FORMAT, 7)[..]);
        corrupt[12] ^= 1;
        world.block_on(node, |io| put(io, Buffer::copy_of(&corrupt)));
        assert_eq!(claim(8), Ok(()));
        assert!(claim(7).is_err());
    }

    #[test]
    fn the_block_matches_the_golden_file() {
        engine_runtime::link::golden::Samples::default()
            .text("the name", NAME)
            .bytes("the block", &encode(FORMAT, 7))
            .check("lock-file", engine_runtime::version::Version::V1);
    }
}
