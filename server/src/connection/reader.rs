//! From a stream to frames.
//!
//! The invariant: memory is reserved for a frame as its bytes arrive, and not by what it announces. It does not know what a frame holds.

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

/// Cuts the stream into frames.
pub(super) struct Reader<'a> {
    connection: &'a Rc<Connection>,
    buffer: BytesMut,
    /// How much to read at a time; follows the traffic.
    size: usize,
    /// Whether the last read was filled, so that there is probably more.
    was_filled: bool,
    /// Memory reserved for the frame that has begun.
    held: Option<Reservation>,
    /// When its first bytes came.
    began: Instant,
    /// Whether its seat in the lobby stands for its memory: a stranger takes none of what known clients wait for.
    pub(super) is_of_stranger: bool,
}

impl<'a> Reader<'a> {
    pub(super) fn new(connection: &'a Rc<Connection>) -> Reader<'a> {
        let (buffer, was_filled, held, began, is_of_stranger) = Default::default();
        Reader { connection, buffer, size: *limits::READ_BYTES.start(), was_filled, held, began, is_of_stranger }
    }

    /// The next frame, of up to `max` bytes, with its memory.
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
                let frame = next_frame(&mut self.buffer, max).map_err(End::Frame)?.expect("it has arrived");
                let held = self.held.take().expect("its memory was reserved");
                if self.buffer.is_empty() {
                    // What is left of it would keep the whole from being freed, and its client may be muted for minutes.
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
            // What was promised comes first: who has it does not wait for more.
            let mut reserved = self.held.as_ref().map_or(0, Reservation::bytes);
            if reserved <= arrived {
                reserved = size.min(arrived + self.piece(size));
                self.hold(size, reserved).await?;
            }
            self.fill(Some(reserved - arrived)).await?;
        }
    }

    /// How much memory to reserve ahead of what arrives.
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

    /// Reserves `bytes` in all for the frame that has begun, which is `size` bytes long. If there is no room, those who
    /// are slow make it; a client that is not slow has its turn.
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
                // Others may wait for the place of a client that has hung up within its request.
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

    /// Reads what there is, of a frame that has begun its next `piece` at most: there is no more memory for it yet.
    async fn fill(&mut self, piece: Option<usize>) -> Result<(), End> {
        let connection = self.connection;
        let io = connection.broker.io();
        let mut size = self.size;
        if self.buffer.is_empty() && !self.was_filled {
            // Nothing may come for long.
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

    /// Reads twice as much next time if this read was filled, half as much if it came nearly empty.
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

/// Requests of one class wait for memory with their like only.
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

/// A request of which only a part has arrived.
#[derive(Debug, Clone, Copy)]
pub(super) struct Body {
    size: usize,
    arrived: usize,
    /// Memory that it holds.
    pub(super) held: usize,
    /// How long its client was waited for.
    reading: Duration,
    /// Since when it is, if it is.
    pub(super) reading_since: Option<Instant>,
}

impl Body {
    pub(super) fn class(&self) -> accounts::Class {
        class_of(self.size)
    }

    fn reading(&self, now: Instant) -> Duration {
        self.reading + self.reading_since.map_or(Duration::ZERO, |since| now.since(since))
    }

    /// Bytes a second.
    pub(super) fn rate(&self, now: Instant) -> u64 {
        let us = self.reading(now).as_micros().max(1) as u64;
        self.arrived as u64 * 1_000_000 / us
    }

    /// Whether it will hold its memory for long.
    pub(super) fn is_slow(&self, now: Instant) -> bool {
        let rate = self.rate(now);
        let missing = self.size.saturating_sub(self.arrived) as u64;
        let comes_slowly = rate < limits::SLOW_RATE && missing > rate;
        self.is_stalled(now) || self.reading(now) >= limits::MEMORY_PATIENCE && comes_slowly
    }

    /// Whether nothing comes any more, however fast it came before.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.reading_since.is_some_and(|since| now.since(since) >= limits::STALLED_AFTER)
    }
}
