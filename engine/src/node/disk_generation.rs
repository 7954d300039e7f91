//! The disk generation: a counter that detects a broker disk restored from an older copy.
//!
//! A broker in a cluster increments the counter every minute, first on its disk and then in the cluster metadata. A
//! disk whose counter is behind the metadata is therefore an older copy, and its replicas must not be elected leader
//! (rule R14 in `engine/docs/replication.md`). An unreadable counter proves nothing either way.
//!
//! Detection is certain only if the broker kept running for two minutes after the copy was made. Copies from before the
//! broker's last startup are detected without the counter: each startup writes a new incarnation id to the disk, and
//! such a copy does not have it.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};
use engine_control::quorum::METADATA_DIRECTORY;
use engine_runtime::io::buffer::{BLOCK, Buffer};
use engine_runtime::io::{Io, OpenMode};

/// Magic number at the start of the disk generation file. The file holds a counter that reveals
/// whether the disk was restored from an older copy.
const MAGIC: u32 = u32::from_le_bytes(*b"CLA1");

/// Handle to the file that stores the disk generation: a counter that is compared with the cluster metadata to detect a
/// disk restored from an older copy.
pub(super) struct DiskGeneration {
    io: Io,
    directory: PathBuf,
}

impl DiskGeneration {
    /// Returns a handle to the disk generation file in the metadata directory of `data_dir`. The file holds a counter
    /// that reveals whether the disk was restored from an older copy.
    pub(super) fn new(io: &Io, data_dir: &Path) -> DiskGeneration {
        DiskGeneration { io: io.clone(), directory: data_dir.join(METADATA_DIRECTORY) }
    }

    /// Reads the disk generation, a counter that reveals whether the disk was restored from an older copy. Returns 0 if
    /// it was never written, and `None` if the file is unreadable or corrupt.
    pub(super) async fn read(&self) -> Option<u64> {
        let file = match self.io.open(&self.directory.join("age"), OpenMode::Read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Some(0),
            file => file.ok()?,
        };
        let block = file.read_at(0, BLOCK).await.ok()?;
        let mut bytes = &block[..];
        let (magic, generation, crc) =
            (bytes.try_get_u32_le().ok()?, bytes.try_get_u64_le().ok()?, bytes.try_get_u32_le().ok()?);
        (magic == MAGIC && crc == crc32c::crc32c(&generation.to_le_bytes())).then_some(generation)
    }

    /// Durably writes the disk generation, a counter that reveals whether the disk was restored from an older copy.
    ///
    /// # Errors
    /// Any I/O error. The file then holds the new value, holds the old value, or is unreadable.
    pub(super) async fn write(&self, generation: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        bytes.put_u32_le(MAGIC);
        bytes.put_u64_le(generation);
        bytes.put_u32_le(crc32c::crc32c(&generation.to_le_bytes()));
        let mut block = Buffer::copy_of(&bytes);
        block.pad_to_block();
        let file = self.io.open(&self.directory.join("age"), OpenMode::Create).await?;
        file.write_durable_at(0, block.freeze()).await?;
        self.io.sync_dir(&self.directory).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_file_matches_the_golden_file() {
        let world = engine_runtime::io::sim::World::new(1, engine_runtime::io::sim::Faults::none());
        let node = world.add_node();
        let path = Path::new("/data/@metadata/age");
        world.put_file(node, path, &[]);
        let written =
            world.block_on(node, |io| async move { DiskGeneration::new(&io, Path::new("/data")).write(7).await });
        written.expect("no faults");
        engine_runtime::link::golden::Samples::default()
            .bytes("the file", &world.file_content(node, path).expect("the file exists"))
            .check("disk-generation", engine_runtime::version::Version::V1);
    }
}
