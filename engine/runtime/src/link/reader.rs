//! Reads frames from an inter-node connection.
//!
//! One socket read can deliver many small frames. Their bodies are copied out of the read buffer, so that a message
//! keeps only its own bytes alive. A large body is received into memory of its own.
//!
//! Invariant: memory for a body is allocated only after its header and sender are validated. Until the first frame is
//! validated, the read buffer holds only one header.

use std::io;

use bytes::{Buf, Bytes, BytesMut};
use futures_lite::future::or;

use super::connection::{LINK_TIMEOUT, MAX_FRAME_BYTES};
use super::field::Field;
use super::frame::{HEADER_BYTES, Header, Sender, check_magic};
use crate::io::{Io, LocalFuture, Stream};

/// Size of the read buffer, and thus the maximum number of bytes of one frame that are copied out of it.
const BUFFER_BYTES: usize = 4 << 10;
/// Maximum number of bytes allocated for a frame body before any of it has arrived.
const MAX_PREALLOCATED_BYTES: usize = 2 << 20;

/// The receiving side of a connection. It is unusable after a read has failed or was dropped.
pub struct FrameReader<'a> {
    io: &'a Io,
    stream: &'a Stream,
    /// Received bytes that are not parsed yet.
    buffer: BytesMut,
    may_read_ahead: bool,
    /// True after a small frame. After a large frame only a header is read, to avoid copying part of the next body.
    expects_small_frame: bool,
    /// Expires no later than the timeout of the current socket read. It is restarted only when it expires.
    silence_timer: LocalFuture<'a, ()>,
}

impl<'a> FrameReader<'a> {
    /// Creates a reader for all remaining frames of `stream`.
    pub fn new(io: &'a Io, stream: &'a Stream) -> FrameReader<'a> {
        let silence_timer = Box::pin(io.sleep_until(io.now() + LINK_TIMEOUT));
        FrameReader {
            io,
            stream,
            buffer: BytesMut::new(),
            may_read_ahead: true,
            expects_small_frame: false,
            silence_timer,
        }
    }

    /// Creates a reader that never reads past the message it returns, so that another reader can continue.
    pub fn unbuffered(io: &'a Io, stream: &'a Stream) -> FrameReader<'a> {
        FrameReader { may_read_ahead: false, ..FrameReader::new(io, stream) }
    }

    /// Reads the next message, skipping keep-alives, and returns it with its sender and frame size. `max_bytes` returns
    /// the body size limit for a sender, or `None` to reject the sender.
    ///
    /// # Errors
    /// Fails on an I/O error, a timeout, an invalid frame or a rejected sender.
    pub async fn read<M: Field>(
        &mut self,
        max_bytes: impl Fn(Sender) -> Option<usize>,
    ) -> io::Result<(Sender, M, usize)> {
        loop {
            let header = self.read_accepted_header(&max_bytes).await?;
            if header.body_bytes > 0 {
                return Ok((header.sender, self.read_message(&header).await?, HEADER_BYTES + header.body_bytes));
            }
        }
    }

    /// Reads the header of the next frame, and checks it with `max_bytes` as [`FrameReader::read`] does. Unless the frame
    /// is a keep-alive, the caller must read its body next.
    pub async fn read_accepted_header(&mut self, max_bytes: impl Fn(Sender) -> Option<usize>) -> io::Result<Header> {
        let header = self.read_header().await?;
        let Sender { node_id, cluster_id, .. } = header.sender;
        if max_bytes(header.sender).is_none_or(|max| header.body_bytes > max) {
            return Err(io::Error::other(format!(
                "rejected a frame from node {node_id} of cluster {cluster_id}: either that node is not the sender \
                 expected on this inter-node connection, or the frame exceeds the connection's size limit"
            )));
        }
        self.expects_small_frame = HEADER_BYTES + header.body_bytes <= BUFFER_BYTES;
        Ok(header)
    }

    /// Reads and decodes the body that follows `header`.
    pub async fn read_message<M: Field>(&mut self, header: &Header) -> io::Result<M> {
        let body = self.read_body(header.body_bytes).await?;
        header.message(body).map_err(io::Error::other)
    }

    async fn read_header(&mut self) -> io::Result<Header> {
        let limit = if self.may_read_ahead && self.expects_small_frame { BUFFER_BYTES } else { HEADER_BYTES };
        loop {
            if let Some(bytes) = self.buffer.first_chunk() {
                let header = Header::parse(bytes, MAX_FRAME_BYTES);
                self.buffer.advance(HEADER_BYTES);
                return header.map_err(io::Error::other);
            }
            // A Kafka request can be shorter than a header, and its client sends nothing more.
            check_magic(&self.buffer).map_err(io::Error::other)?;
            let mut buffer = std::mem::take(&mut self.buffer);
            buffer.reserve(limit - buffer.len());
            self.buffer = self.receive(buffer, limit).await?;
        }
    }

    async fn read_body(&mut self, bytes: usize) -> io::Result<Bytes> {
        if let Some(body) = self.buffer.get(..bytes).map(Bytes::copy_from_slice) {
            self.buffer.advance(bytes);
            return Ok(body);
        }
        // The read that completes a large body can also deliver the next header.
        let limit = bytes + if self.may_read_ahead && !self.expects_small_frame { HEADER_BYTES } else { 0 };
        let mut body = BytesMut::new();
        self.io.reserve_for_read(&mut body, limit.min(MAX_PREALLOCATED_BYTES));
        body.extend_from_slice(&self.buffer);
        self.buffer.clear();
        while body.len() < bytes {
            if body.len() == body.capacity() {
                body.reserve((limit - body.len()).min(body.len()));
            }
            body = self.receive(body, limit).await?;
        }
        self.buffer.extend_from_slice(&body[bytes..]);
        body.truncate(bytes);
        Ok(body.freeze())
    }

    /// Appends at least one byte to `buffer`, up to a total length of `limit`. Time that the caller spends between
    /// reads does not count towards the timeout.
    async fn receive(&mut self, buffer: BytesMut, limit: usize) -> io::Result<BytesMut> {
        let (io, stream, timer) = (self.io, self.stream, &mut self.silence_timer);
        let (deadline, max) = (io.now() + LINK_TIMEOUT, limit - buffer.len());
        let receive = async {
            let (read, buffer) = stream.read_up_to(buffer, max).await;
            if read? == 0 { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(buffer) }
        };
        let time_out = async {
            loop {
                timer.as_mut().await;
                *timer = Box::pin(io.sleep_until(deadline));
                if io.now() >= deadline {
                    return Err(io::ErrorKind::TimedOut.into());
                }
            }
        };
        or(receive, time_out).await
    }
}
