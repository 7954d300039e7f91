//! The file that pairs a journal directory with a node's data directories.
//!
//! The file has two blocks with the same content, and the first valid block counts. Updates are in place, so that they
//! work on a full disk. A block has this layout, little-endian:
//!
//! ```text
//! CRC-32C of the rest | magic | id | token | next token | path, padded with zeros
//! ```

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use bytes::{Buf, BufMut, Bytes};
use engine_runtime::io::buffer::{BLOCK, Buffer};
use engine_runtime::io::{File, Io, OpenMode};
use engine_storage::log::journal::lock;

use super::is_absent;

const MAGIC: u32 = u32::from_le_bytes(*b"CLP1");

#[derive(Clone)]
pub(in crate::node) struct Pairing {
    /// A random number that is constant while the node uses the directory.
    pub id: u64,
    pub token: u64,
    /// The token that is replacing `token`. Equals `token` between changes.
    pub next_token: u64,
    /// The last path of the journal directory. Only messages and `corelog log` use it.
    pub dir: PathBuf,
}

impl Pairing {
    /// Reads the file at `path`, if it exists. Fails with `InvalidData` if both blocks are corrupt.
    pub(super) async fn read(io: &Io, path: &Path) -> io::Result<Option<Pairing>> {
        let file = match io.open(path, OpenMode::Read).await {
            Err(error) if is_absent(&error) => return Ok(None),
            file => file?,
        };
        let message = "the file is corrupt; see \"Journal directory\" in the recovery guide";
        let (_, pairing) = first_valid(io, &file).await?.ok_or(io::Error::new(io::ErrorKind::InvalidData, message))?;
        Ok(Some(pairing))
    }

    /// Writes the file at `path` durably. A crash leaves the old or the new content. If the file is new, the caller
    /// must flush its directory.
    pub(super) async fn write(&self, io: &Io, path: &Path) -> io::Result<()> {
        let new = path.with_extension("new");
        let (file, is_new) = match io.open(path, OpenMode::ReadWrite).await {
            Err(error) if is_absent(&error) => (io.open(&new, OpenMode::Create).await?, true),
            file => (file?, false),
        };
        // The lock waits for writes that a killed process left in flight.
        lock(io, &file).await?;
        // The block that counts is overwritten last. After a kill it may not be durable yet.
        file.sync().await?;
        let last = first_valid(io, &file).await?.map_or(1, |(block, _)| block);
        for block in [1 - last, last] {
            file.write_durable_at((block * BLOCK) as u64, self.encode()).await?;
        }
        if is_new { io.rename(&new, path).await } else { Ok(()) }
    }

    fn encode(&self) -> Bytes {
        let mut block = vec![0; 4];
        block.put_u32_le(MAGIC);
        [self.id, self.token, self.next_token].into_iter().for_each(|number| block.put_u64_le(number));
        block.put_slice(self.dir.as_os_str().as_bytes());
        block.resize(BLOCK, 0);
        let crc = crc32c::crc32c(&block[4..]);
        block[..4].copy_from_slice(&crc.to_le_bytes());
        Buffer::copy_of(&block).freeze()
    }

    fn decode(mut block: &[u8]) -> Option<Pairing> {
        if block.len() < BLOCK || block.get_u32_le() != crc32c::crc32c(block) || block.get_u32_le() != MAGIC {
            return None;
        }
        let (id, token, next_token) = (block.get_u64_le(), block.get_u64_le(), block.get_u64_le());
        Some(Pairing { id, token, next_token, dir: OsStr::from_bytes(block.split(|byte| *byte == 0).next()?).into() })
    }
}

/// Returns the index and the content of the first valid block.
async fn first_valid(io: &Io, file: &File) -> io::Result<Option<(usize, Pairing)>> {
    let (blocks, _) = file.read_skipping_bad_blocks(io, 0, 2 * BLOCK).await?;
    Ok(blocks.chunks(BLOCK).enumerate().find_map(|(index, block)| Some((index, Pairing::decode(block)?))))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_block_matches_the_golden_file() {
        let pairing = Pairing { id: 1, token: 2, next_token: 3, dir: "/journal".into() };
        engine_runtime::link::golden::Samples::default()
            .bytes("a block", &pairing.encode())
            .check("journal-pairing", engine_runtime::version::Version::V1);
    }
}
