//! A data directory's identity: its node id and format version, stored in one block of its lock file.
//!
//! An unreadable block is simply rewritten. It only guards against misconfiguration, and no record depends on it.
//!
//! Invariant: a broker modifies nothing in a directory that belongs to another node or has an unknown format version.

use std::io;
use std::path::Path;

use bytes::{Buf, BufMut, BytesMut};

use super::StartError;
use crate::io::buffer::{BLOCK, Buffer};
use crate::io::{File, Io, OpenMode};

/// Name of the lock file in each data directory.
pub(super) const NAME: &str = "@lock";
/// Magic number of the block in the lock file that stores the directory's node id and format version.
const MAGIC: u32 = u32::from_le_bytes(*b"CLDD");
/// The current format version of a whole data directory. Older directories are upgraded at startup. Version 2 added log
/// truncations to journals and compaction state to checkpoints.
///
/// The version is stored in the directory's lock file with a magic number and a CRC. Those three fields have the same
/// position in every version.
const VERSION: u16 = 2;
/// The format version while the node has a separate journal directory. It keeps out the builds that would not look for
/// journals there, and otherwise equals [`VERSION`].
const JOURNAL_DIR_VERSION: u16 = 3;
/// The oldest format version that can still be read.
const OLDEST_VERSION: u16 = 1;
/// Byte position in the data directory's lock file at which the checksummed data starts. Only the magic number and the
/// CRC itself come before it.
const CRC_FROM: usize = 8;

/// Claims `data_dir` for node `node_id`. `file` is the directory's lock file, already locked, which stores the owner's
/// node id and the format version. Checks both, and writes them if they are missing or the version is older.
///
/// # Errors
/// If the directory belongs to another node or has an unsupported format, or on an I/O error.
pub(super) async fn claim_for(io: &Io, file: &File, data_dir: &Path, node_id: i32) -> Result<(), StartError> {
    let directory = data_dir.display();
    let failed = || StartError::io(format!("cannot read or write the @lock file in the data directory {directory}"));
    let (block, lost) = file.read_skipping_bad_blocks(io, 0, BLOCK).await.map_err(failed())?;
    let unreadable = !lost.is_empty();
    let is_known = |version| (OLDEST_VERSION..=JOURNAL_DIR_VERSION).contains(&version);
    match parse(&block) {
        Some((VERSION | JOURNAL_DIR_VERSION, found)) if found == node_id => Ok(()),
        Some((version, found)) if is_known(version) && found != node_id => Err(StartError(format!(
            "the data directory {directory} belongs to node {found}, but this is node {node_id}; start with \
             --node-id {found}, or with another --data-dir"
        ))),
        Some((version, _)) if !is_known(version) => Err(StartError(format!(
            "the data directory {directory} has format {version}, but this version of Corelog supports up to \
             {JOURNAL_DIR_VERSION}; run the version that wrote the directory, or use another --data-dir"
        ))),
        _ => match file.write_durable_at(0, encode(VERSION, node_id).freeze()).await {
            Err(error) if unreadable => {
                tracing::warn!(
                    "cannot read or write {directory}/@lock ({error}), which records the data directory's node id and \
                     format version; starting without checking them. Check the file's permissions and the device"
                );
                Ok(())
            }
            written => written.map_err(failed()),
        },
    }
}

/// Durably marks the directory of the lock file `file` as part of a node with a separate journal directory.
pub(super) async fn require_journal_dir(file: &File, node_id: i32) -> io::Result<()> {
    file.write_durable_at(0, encode(JOURNAL_DIR_VERSION, node_id).freeze()).await
}

/// Reverses [`require_journal_dir`]. Does nothing if the lock file is unmarked or unreadable.
pub(super) async fn allow_older_builds(file: &File) -> io::Result<()> {
    match file.read_at(0, BLOCK).await.ok().and_then(|block| parse(&block)) {
        Some((JOURNAL_DIR_VERSION, node_id)) => file.write_durable_at(0, encode(VERSION, node_id).freeze()).await,
        _ => Ok(()),
    }
}

/// Returns the id of the node that owns the directory, or `None` if the identity is missing or unreadable.
pub(super) async fn node_of(io: &Io, data_dir: &Path) -> Option<i32> {
    let file = io.open(&data_dir.join(NAME), OpenMode::Read).await.ok()?;
    parse(&file.read_at(0, BLOCK).await.ok()?).map(|(_, node_id)| node_id)
}

fn encode(version: u16, node_id: i32) -> Buffer {
    let mut block = BytesMut::with_capacity(BLOCK);
    block.put_u32_le(MAGIC);
    block.put_u32_le(0);
    block.put_u16_le(version);
    block.put_u16_le(0);
    block.put_i32_le(node_id);
    block.resize(BLOCK, 0);
    let crc = crc32c::crc32c(&block[CRC_FROM..]);
    block[4..CRC_FROM].copy_from_slice(&crc.to_le_bytes());
    Buffer::copy_of(&block)
}

/// Parses the format version and node id. The node id is only meaningful for a supported version.
fn parse(block: &[u8]) -> Option<(u16, i32)> {
    let mut block = block.get(..BLOCK)?;
    let crc = crc32c::crc32c(&block[CRC_FROM..]);
    if block.get_u32_le() != MAGIC || block.get_u32_le() != crc {
        return None;
    }
    let version = block.get_u16_le();
    block.advance(2);
    Some((version, block.get_i32_le()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::io::sim::{Faults, World};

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

        world.block_on(node, |io| put(io, encode(JOURNAL_DIR_VERSION + 1, 7)));
        let error = claim(7).expect_err("a newer format must be rejected");
        assert!(error.contains("has format 4") && error.contains("supports up to 3"), "{error}");

        world.block_on(node, |io| put(io, encode(OLDEST_VERSION, 7)));
        assert!(claim(8).expect_err("another node's directory must be rejected").contains("belongs to node 7"));
        assert_eq!(claim(7), Ok(()), "an older format must be accepted");

        // A corrupt identity block can be claimed by any node.
        let mut corrupt = BytesMut::from(&encode(VERSION, 7)[..]);
        corrupt[12] ^= 1;
        world.block_on(node, |io| put(io, Buffer::copy_of(&corrupt)));
        assert_eq!(claim(8), Ok(()));
        assert!(claim(7).is_err());
    }
}
