//! Splits a connection's byte stream into request frames, without interpreting them.
//!
//! Invariant: memory for a frame is reserved as its bytes arrive, not up front from its length prefix.

use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine::accounts::{self, Reservation};
use engine::io::Instant;
use engine::protocol::frame::{PREFIX_BYTES, announced_size, next_frame};
use futures_lite::future;

use super::{Connection, End};
use crate::limits;

/// Reads length-prefixed frames from a connection.
pub(super) struct Reader<'a> {
    connection: &'a Rc<Connection>,
    buffer: BytesMut,
    /// Size of the next read in bytes; adapts to the traffic.
    size: usize,
    /// Whether the last read filled the buffer, which suggests that more data is waiting.
    was_filled: bool,
    /// Memory reserved for the frame being received.
    held: Option<Reservation>,
    /// When the first bytes of the current frame arrived.
    began: Instant,
    /// Whether the client has yet to authenticate. Its handshake slot then covers its frames, so it cannot take request
    /// memory from authenticated clients.
    pub(super) is_of_stranger: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(connection: &'a Rc<Connection>) -> Reader<'a> {
        let (buffer, was_filled, held, began, is_of_stranger) = Default::default();
        Reader { connection, buffer, size: *limits::READ_BYTES.start(), was_filled, held, began, is_of_stranger }
    }

    /// Reads the next frame, of at most `max` bytes, and returns it with its memory reservation.
    pub(super) async fn next(&mut self, max: usize) -> Result<(Bytes, Reservation), End> {
        let connection = self.connection;
        loop {
            let Some(size) = announced_size(&self.buffer, max).map_err(End::Frame)? else {
                self.fill(None).await?;
                continue;
            };
            let arrived = self.buffer.len() - PREFIX_BYTES;
            if arrived >= size {
                self.hold(size, size).await?;
                let last = connection.active.get();
                let first = if connection.body.get().is_some() { self.began } else { last };
                connection.broker.io().stats().stages.receive.record(last.since(first));
                connection.body.set(None);
                let frame = next_frame(&mut self.buffer, max).map_err(End::Frame)?.expect("the whole frame is in the buffer");
                let held = self.held.take().expect("memory was reserved for the frame");
                if self.buffer.is_empty() {
                    // The empty remainder would pin the whole allocation, and the client may be throttled for minutes.
                    self.buffer = BytesMut::new();
                }
                return Ok((frame, held));
            }
            if connection.body.get().is_none() {
                self.began = connection.active.get();
                connection.body.set(Some(Body {
                    size,
                    arrived: 0,
                    held: 0,
                    reading: Duration::ZERO,
                    reading_since: None,
                }));
            }
            // Use up the existing reservation before waiting for more memory.
            let mut reserved = self.held.as_ref().map_or(0, Reservation::bytes);
            if reserved <= arrived {
                reserved = size.min(arrived + self.piece(size));
                self.hold(size, reserved).await?;
            }
            self.fill(Some(reserved - arrived)).await?;
        }
    }

    /// Returns how many bytes to reserve beyond those received, for a frame of `size` bytes.
    fn piece(&self, size: usize) -> usize {
        let broker = &self.connection.broker;
        if planted!(ReservedByAnnouncement) {
            return size;
        }
        if self.connection.body.get().is_some_and(|body| body.is_slow(broker.io().now())) {
            return limits::PIECE_OF_SLOW;
        }
        let (accounts, class) = (broker.core.accounts(), class_of(size));
        match accounts.left(class) > accounts.limit(class) / 2 {
            true => limits::PIECE_WITH_ROOM,
            false => limits::PIECE,
        }
    }

    /// Grows the reservation for the current frame, of length `size`, to `bytes`. While memory is short, slow
    /// connections are evicted. Clients that are not slow take turns at being guaranteed memory, so partial frames
    /// cannot deadlock.
    async fn hold(&mut self, size: usize, bytes: usize) -> Result<(), End> {
        let connection = self.connection;
        let (broker, class) = (&connection.broker, class_of(size));
        let mut held = self.held.take().unwrap_or_else(|| broker.core.accounts().nothing(class));
        if self.is_of_stranger {
            self.held = Some(held);
            return Ok(());
        }
        let more = bytes.saturating_sub(held.bytes());
        let is_slow = connection.body.get().is_some_and(|body| body.is_slow(broker.io().now()));
        {
            let mut grown = pin!(async {
                match is_slow {
                    true => held.grow(more).await,
                    false => held.grow_in_turn(more).await,
                }
                true
            });
            while !future::or(grown.as_mut(), connection.waited()).await {
                // Stop waiting if the client disconnected mid-request, because others may be queued behind it.
                let arrived = || self.buffer.len() + connection.stream.unread_bytes();
                let is_left = connection.stream.peer_has_ended() && arrived() < PREFIX_BYTES + size;
                if is_left || connection.is_cut.get() || connection.window.borrow().writer_gone {
                    return Err(End::Closed);
                }
                if !planted!(ReservedByAnnouncement) {
                    connection.all.cut_slow_bodies(broker, class);
                }
            }
        }
        connection.body.set(connection.body.get().map(|body| Body { held: held.bytes(), ..body }));
        self.held = Some(held);
        Ok(())
    }

    /// Reads available data into the buffer. Within a frame, reads at most `piece` bytes, the amount for which memory
    /// is reserved.
    async fn fill(&mut self, piece: Option<usize>) -> Result<(), End> {
        let connection = self.connection;
        let io = connection.broker.io();
        let mut size = self.size;
        if self.buffer.is_empty() && !self.was_filled {
            // The connection may stay idle for a long time, so keep its buffer small.
            size = size.min(limits::READ_BYTES_WHEN_QUIET);
        }
        let wanted = piece.unwrap_or_else(|| size.min(connection.all.read_ahead(&connection.broker)));
        self.buffer.reserve(wanted);
        let most = piece.unwrap_or(usize::MAX);
        let room = (self.buffer.capacity() - self.buffer.len()).min(most);
        let body = connection.body.get();
        let since = io.now();
        connection.body.set(body.map(|body| Body { reading_since: Some(since), ..body }));
        let result;
        (result, self.buffer) = connection.stream.read_up_to(std::mem::take(&mut self.buffer), most).await;
        let now = io.now();
        let reading = now.since(since);
        let read = result.map_err(|_| End::Closed)?;
        connection.body.set(body.map(|body| Body {
            arrived: body.arrived + read,
            reading: body.reading + reading,
            ..body
        }));
        if read == 0 {
            return Err(End::Closed);
        }
        connection.active.set(now);
        self.adapt(read, room);
        Ok(())
    }

    /// Doubles the read size if this read filled the buffer, and halves it if less than a quarter was used.
    fn adapt(&mut self, read: usize, room: usize) {
        self.was_filled = read == room;
        let size = match read {
            _ if read == room => self.size * 2,
            _ if read < self.size / 4 => self.size / 2,
            _ => self.size,
        };
        self.size = size.clamp(*limits::READ_BYTES.start(), *limits::READ_BYTES.end());
    }
}

/// Returns the memory class for a request of `size` bytes. Requests compete for memory only within their class.
pub(super) fn class_of(size: usize) -> accounts::Class {
    if planted!(ReservedByAnnouncement) {
        return accounts::Class::Received;
    }
    match size {
        _ if size <= limits::SMALL_REQUEST => accounts::Class::ReceivedSmall,
        _ if size <= limits::LARGE_REQUEST => accounts::Class::Received,
        _ => accounts::Class::ReceivedLarge,
    }
}

/// Progress of a partially received request.
#[derive(Debug, Clone, Copy)]
pub(super) struct Body {
    size: usize,
    arrived: usize,
    /// Bytes of memory reserved for the request so far.
    pub(super) held: usize,
    /// Total time spent waiting for the client's data in completed reads.
    reading: Duration,
    /// When the current read began; `None` if no read is in progress.
    pub(super) reading_since: Option<Instant>,
}

impl Body {
    pub(super) fn class(&self) -> accounts::Class {
        class_of(self.size)
    }

    fn reading(&self, now: Instant) -> Duration {
        self.reading + self.reading_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Returns the average receive rate in bytes per second.
    pub(super) fn rate(&self, now: Instant) -> u64 {
        let us = self.reading(now).as_micros().max(1) as u64;
        self.arrived as u64 * 1_000_000 / us
    }

    /// Returns true if the request has stalled, or arrives so slowly that it will hold its memory for a long time.
    pub(super) fn is_slow(&self, now: Instant) -> bool {
        let rate = self.rate(now);
        let missing = self.size.saturating_sub(self.arrived) as u64;
        let comes_slowly = rate < limits::SLOW_RATE && missing > rate;
        self.is_stalled(now) || self.reading(now) >= limits::MEMORY_PATIENCE && comes_slowly
    }

    /// Returns true if data has stopped arriving, regardless of the earlier rate.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.reading_since.is_some_and(|since| now.since(since) >= limits::STALLED_AFTER)
    }
}
