//! Keeps a blocked socket write from holding shared buffers.
//!
//! A slice of 4 KiB can keep an arena block of 2 MiB alive after the tail cache has evicted it, and no budget counts
//! that block. An io_uring send cannot give its buffers back while it waits for the peer. Shared slices are therefore
//! passed only to non-blocking sends. When the socket is full, a blocking send gets a copy of the next 4 KiB.
//! If the write takes long, the rest is copied.

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use bytes::Bytes;
use futures_lite::future;

use super::{Instant, Socket, advance, is_transient};
use crate::limits::{COPIED_SLICE_BYTES, MIN_OVERSIZED_BYTES};

/// How long a write may hold shared buffers after it first had to wait.
const MAX_SHARED_WAIT: Duration = Duration::from_millis(100);

/// The bytes of one write that the socket has not accepted yet.
pub(super) struct Unsent {
    /// None of the chunks is empty.
    pub chunks: Vec<Bytes>,
    copy_at: Option<Instant>,
    is_copied: bool,
}

impl Unsent {
    pub(super) fn new(mut chunks: Vec<Bytes>) -> Unsent {
        chunks.retain(|chunk| !chunk.is_empty());
        Unsent { chunks, copy_at: None, is_copied: false }
    }

    /// Returns true if `chunks` are large enough to include slices of a log's buffers.
    pub(super) fn may_be_shared(chunks: &[Bytes]) -> bool {
        chunks.iter().map(Bytes::len).sum::<usize>() >= COPIED_SLICE_BYTES
    }

    /// Writes all the bytes to a plaintext socket.
    pub(super) async fn write_to(mut self, socket: &Socket) -> io::Result<()> {
        while let Some(stream) = socket.linux().filter(|_| !self.is_copied && !self.chunks.is_empty()) {
            let result;
            (result, self.chunks) = stream.send(self.chunks, false).await;
            match result {
                Ok(written) => advance(&mut self.chunks, written),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock || is_transient(&error) => {}
                Err(error) => return Err(error),
            }
            let Some(first) = self.chunks.first() else { break };
            let own = Bytes::copy_from_slice(&first[..first.len().min(COPIED_SLICE_BYTES)]);
            advance(&mut self.chunks, own.len());
            self.write_first(socket, own).await?;
        }
        socket.write(self.chunks).await
    }

    /// Writes `own`, a private buffer that precedes the unsent chunks. Copies those chunks after [`MAX_SHARED_WAIT`].
    pub(super) async fn write_first(&mut self, socket: &Socket, own: Bytes) -> io::Result<()> {
        let copy_when_due = async {
            // The simulation has no resident memory to protect.
            if let Some(stream) = socket.linux().filter(|_| !self.is_copied && !self.chunks.is_empty()) {
                let io = stream.io();
                let copy_at = *self.copy_at.get_or_insert(io.coarse_now() + MAX_SHARED_WAIT);
                io.sleep(copy_at.since(io.coarse_now())).await;
                copy_out(&mut self.chunks);
                self.is_copied = true;
            }
            future::pending().await
        };
        future::or(socket.write(vec![own]), copy_when_due).await
    }
}

/// Replaces each chunk with a copy, so that it no longer keeps a larger shared buffer allocated. A chunk that appears
/// several times is copied once. Returns the number of bytes copied.
///
/// A chunk above 2 MiB is left as it is. Such a chunk has a buffer of its own, and a copy would only double it.
pub fn copy_out<'a>(chunks: impl IntoIterator<Item = &'a mut Bytes>) -> usize {
    // Keep the originals alive until the end, so that no copy reuses the address of an original.
    let mut copies: BTreeMap<(usize, usize), (Bytes, Bytes)> = BTreeMap::new();
    for chunk in chunks.into_iter().filter(|chunk| chunk.len() <= MIN_OVERSIZED_BYTES) {
        let key = (chunk.as_ptr().addr(), chunk.len());
        *chunk = copies.entry(key).or_insert_with(|| (chunk.clone(), Bytes::copy_from_slice(chunk))).1.clone();
    }
    copies.into_keys().map(|(_, len)| len).sum()
}
