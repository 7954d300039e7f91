//! How many minutes a broker of a cluster has lived on its disk: a number that the disk has first, and then the metadata.
//!
//! Incarnations tell a copy from before the last start (rule R14 of the model `replication`). This tells one that was taken while the
//! broker ran, once that has gone on for two minutes more. A block that cannot be read says nothing.

use std::io;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut};

use crate::io::buffer::{BLOCK, Buffer};
use crate::io::{Io, OpenMode};
use crate::quorum::METADATA_DIRECTORY;

/// "CLA1": an age, in its first version.
const MAGIC: u32 = u32::from_le_bytes(*b"CLA1");

/// The file that has it.
pub(super) struct Age {
    io: Io,
    directory: PathBuf,
}

impl Age {
    /// Beside the metadata log of that data directory.
    pub(super) fn of(io: &Io, data_dir: &Path) -> Age {
        Age { io: io.clone(), directory: data_dir.join(METADATA_DIRECTORY) }
    }

    /// 0 if it was never written; `None` if it cannot be told.
    pub(super) async fn read(&self) -> Option<u64> {
        let file = match self.io.open(&self.directory.join("age"), OpenMode::Read).await {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Some(0),
            file => file.ok()?,
        };
        let block = file.read_at(0, BLOCK).await.ok()?;
        let mut bytes = &block[..];
        let (magic, age, crc) =
            (bytes.try_get_u32_le().ok()?, bytes.try_get_u64_le().ok()?, bytes.try_get_u32_le().ok()?);
        (magic == MAGIC && crc == crc32c::crc32c(&age.to_le_bytes())).then_some(age)
    }

    /// Makes it durable.
    ///
    /// # Errors
    /// The disk's. It then says this, what it said before, or nothing.
    pub(super) async fn write(&self, age: u64) -> io::Result<()> {
        let mut bytes = Vec::new();
        bytes.put_u32_le(MAGIC);
        bytes.put_u64_le(age);
        bytes.put_u32_le(crc32c::crc32c(&age.to_le_bytes()));
        let mut block = Buffer::copy_of(&bytes);
        block.pad_to_block();
        let file = self.io.open(&self.directory.join("age"), OpenMode::Create).await?;
        file.write_durable_at(0, block.freeze()).await?;
        self.io.sync_dir(&self.directory).await
    }
}
