//! Splits a connection's byte stream into request frames, without interpreting them.
//!
//! Invariant: memory for a frame is reserved as its bytes arrive, not up front from its length prefix. Only an
//! oversized frame takes all its memory at once, from the node's allowance, after its first bytes have arrived.

use std::pin::pin;
use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use engine_runtime::io::Instant;
use engine_runtime::limits::MAX_OVERSIZED_TURN;
use engine_runtime::memory::{self, Permit, Reservation};
use futures_lite::future;
use wire::protocol::frame::{PREFIX_BYTES, declared_size, next_frame};

use super::{CloseReason, Connection, OversizedRequest};
use crate::limits;
use crate::request::Concurrency;

/// Reads length-prefixed frames from a connection.
pub(super) struct FrameReader<'a> {
    connection: &'a Rc<Connection>,
    buffer: BytesMut,
    /// Whether `buffer` is part of an allocation that exceeds the smallest read size.
    is_buffer_large: bool,
    /// Size of the next socket read in bytes. Grows when reads fill the buffer, and shrinks when they use little of it.
    size: usize,
    /// Whether the last read filled the buffer, which suggests that more data is waiting.
    was_filled: bool,
    /// Whether the last read was limited to a piece of a request, and so says little about further data.
    was_piece: bool,
    /// The memory of the buffer for the latest read between requests, beyond the smallest read size.
    read_ahead: Reservation,
    /// Memory reserved for the frame being received.
    held: Option<Reservation>,
    /// The permit for the frame being received, if that is oversized. It replaces the memory in `held`.
    permit: Option<Permit>,
    /// When the first bytes of the current frame arrived.
    began: Instant,
    /// Whether the client has yet to authenticate. Requests from such a client are limited to a small fixed amount of
    /// memory. They are not charged to the shared memory budget, so they cannot starve authenticated clients.
    pub(super) is_unauthenticated: bool,
}

impl<'a> FrameReader<'a> {
    pub(super) fn new(connection: &'a Rc<Connection>) -> FrameReader<'a> {
        let (buffer, was_filled, held, began, is_unauthenticated) = Default::default();
        FrameReader {
            connection,
            buffer,
            is_buffer_large: false,
            size: *limits::READ_BYTES.start(),
            was_filled,
            was_piece: false,
            read_ahead: connection.broker.core.memory_budget().empty_reservation(memory::Class::Connections),
            held,
            permit: None,
            began,
            is_unauthenticated,
        }
    }

    /// Returns true if the next frame, of at most `max` bytes, has arrived and its memory could be reserved at once.
    pub(super) fn has_frame(&mut self, max: usize) -> Result<bool, CloseReason> {
        let size = declared_size(&self.buffer, max).map_err(CloseReason::Frame)?;
        Ok(size.is_some_and(|size| self.buffer.len() - PREFIX_BYTES >= size && self.try_reserve(size, size)))
    }

    /// Returns the frame that [`Self::has_frame`] or [`Self::receive_frame`] has found, with its memory reservation.
    pub(super) fn take_frame(&mut self) -> (Bytes, Reservation) {
        let connection = self.connection;
        let last = connection.last_active.get();
        let first = if connection.partial_request.take().is_some() { self.began } else { last };
        connection.broker.io().stats().stages.receive.record(last.since(first));
        let frame = next_frame(&mut self.buffer, usize::MAX).ok().flatten().expect("the whole frame is in the buffer");
        if self.buffer.is_empty() && std::mem::take(&mut self.is_buffer_large) {
            // The empty remainder would pin the whole allocation, and the client may be throttled for minutes.
            self.buffer = BytesMut::new();
        }
        let held = self.held.take().expect("memory was reserved for the frame");
        connection.has_overdraft.set(held.has_overdraft());
        let Some(permit) = self.permit.take() else { return (frame, held) };
        connection.oversized_request.set(Some(OversizedRequest::Received(connection.last_active.get())));
        (permit.attach(frame), held)
    }

    /// Waits until the next frame, of at most `max` bytes, has arrived and its memory is reserved.
    pub(super) async fn receive_frame(&mut self, max: usize) -> Result<(), CloseReason> {
        let connection = self.connection;
        loop {
            let Some(size) = declared_size(&self.buffer, max).map_err(CloseReason::Frame)? else {
                self.fill(None).await?;
                continue;
            };
            let arrived = self.buffer.len() - PREFIX_BYTES;
            if self.permit.is_some() {
                if arrived >= size {
                    return Ok(());
                }
                self.fill(Some(size - arrived)).await?;
                continue;
            }
            if arrived >= size {
                return self.reserve(size, size).await;
            }
            if connection.partial_request.get().is_none() {
                self.began = connection.last_active.get();
                connection.partial_request.set(Some(PartialRequest {
                    size,
                    arrived: 0,
                    held: 0,
                    reading: Duration::ZERO,
                    reading_since: None,
                }));
            }
            if arrived >= limits::OVERSIZED_REQUEST_START
                && size > connection.broker.core.memory_budget().oversized_bytes()
            {
                Box::pin(self.acquire_permit(size)).await?;
                continue;
            }
            // Use up the existing reservation before waiting for more memory.
            let mut reserved = self.held.as_ref().map_or(0, Reservation::bytes);
            if reserved <= arrived {
                reserved = size.min(arrived + self.piece(size));
                self.reserve(size, reserved).await?;
            }
            self.fill(Some(reserved - arrived)).await?;
        }
    }

    /// Waits for the node's allowance to grant an oversized frame of `size` bytes, and moves the frame's start into a
    /// buffer of that size.
    async fn acquire_permit(&mut self, size: usize) -> Result<(), CloseReason> {
        let connection = self.connection;
        let budget = connection.broker.core.memory_budget();
        let allowance = budget.allowance();
        let check_size = || match allowance.max_bytes() {
            max if size > max => Err(CloseReason::ExceedsMemory { size, max }),
            _ => Ok(()),
        };
        check_size()?;
        // The frame must not wait while it holds the permit. An earlier request may even need the allowance itself.
        connection.admit(Concurrency::Barrier, size).await?;
        connection.unmuted().await;
        let is_turn_of_new_clients = || connection.broker.config.shared.is_turn_of_new_clients.load(Ordering::Relaxed);
        let mut claim = None;
        let mut ticket = None;
        while self.permit.is_none() {
            if claim.is_none() && !is_turn_of_new_clients() {
                // Long-lived state may have grown while the frame was not in the queue.
                check_size()?;
                ticket = Some(claim.insert(allowance.acquire_again(ticket, size)).ticket());
            }
            let granted = async {
                match &mut claim {
                    Some(claim) => claim.await,
                    None => future::pending().await,
                }
            };
            self.permit = connection.wait_briefly(granted).await;
            if is_turn_of_new_clients() {
                claim = None;
                self.permit = None;
            }
            // The client is waiting for the broker, so the connection is not idle.
            connection.last_active.set(connection.broker.io().now());
            if self.is_abandoned(size) {
                return Err(CloseReason::Closed);
            }
        }
        let mut buffer = BytesMut::with_capacity(PREFIX_BYTES + size);
        buffer.extend_from_slice(&self.buffer);
        self.buffer = buffer;
        self.is_buffer_large = true;
        self.held = Some(budget.empty_reservation(request_memory_class(size)));
        connection.partial_request.set(connection.partial_request.get().map(|body| PartialRequest { held: 0, ..body }));
        connection.oversized_request.set(Some(OversizedRequest::Arriving));
        Ok(())
    }

    /// Returns true if the current frame of `size` bytes will never be served, because its connection is closing.
    fn is_abandoned(&self, size: usize) -> bool {
        let connection = self.connection;
        let arrived = || self.buffer.len() + connection.stream.unread_bytes();
        let is_incomplete = connection.stream.is_peer_closed() && arrived() < PREFIX_BYTES + size;
        is_incomplete || connection.rejects_requests()
    }

    /// Returns the size in bytes of the next piece of a partially received request. A request is read piece by piece,
    /// and memory is reserved for each piece just before it is read. `size` is the request's total length.
    fn piece(&self, size: usize) -> usize {
        let broker = &self.connection.broker;
        if planted!(ReservedByAnnouncement) {
            return size;
        }
        if self.connection.partial_request.get().is_some_and(|body| body.is_slow(broker.io().coarse_now())) {
            return limits::RESERVE_STEP_SLOW;
        }
        let (memory_budget, class) = (broker.core.memory_budget(), request_memory_class(size));
        match memory_budget.available(class) > memory_budget.limit(class) / 2 {
            true => limits::RESERVE_STEP_LARGE,
            false => limits::RESERVE_STEP,
        }
    }

    /// Like [`Self::reserve`], but returns false instead of waiting.
    fn try_reserve(&mut self, size: usize, bytes: usize) -> bool {
        let memory_budget = self.connection.broker.core.memory_budget();
        let held = self.held.get_or_insert_with(|| memory_budget.empty_reservation(request_memory_class(size)));
        self.is_unauthenticated || held.try_grow(bytes.saturating_sub(held.bytes()))
    }

    /// Grows the memory reservation of the request being received to `bytes`. `size` is the request's full length. If
    /// memory is short, waits for it, and frees some by closing connections that send their requests too slowly.
    ///
    /// One request at a time may exceed the memory limit, unless it is arriving slowly. Otherwise partially received
    /// requests could use up all memory and deadlock.
    async fn reserve(&mut self, size: usize, bytes: usize) -> Result<(), CloseReason> {
        let connection = self.connection;
        let (broker, class) = (&connection.broker, request_memory_class(size));
        let is_reserved = self.try_reserve(size, bytes);
        let mut held = self.held.take().expect("an attempt to reserve leaves a reservation");
        if !is_reserved {
            let more = bytes.saturating_sub(held.bytes());
            let is_slow = connection.partial_request.get().is_some_and(|body| body.is_slow(broker.io().coarse_now()));
            let mut grown = pin!(async {
                match is_slow {
                    true => held.grow(more).await,
                    false => held.grow_or_overdraw(more).await,
                }
            });
            while connection.wait_briefly(grown.as_mut()).await.is_none() {
                // Stop waiting if the client disconnected mid-request, because others may be queued behind it.
                if self.is_abandoned(size) {
                    return Err(CloseReason::Closed);
                }
                if planted!(ReservedByAnnouncement) {
                    continue;
                }
                connection.connections.evict_slow_senders(broker, class);
            }
        }
        connection
            .partial_request
            .set(connection.partial_request.get().map(|body| PartialRequest { held: held.bytes(), ..body }));
        self.held = Some(held);
        Ok(())
    }

    /// Reads available data from the socket into the buffer.
    ///
    /// In the middle of a request, `piece` limits the read to the number of bytes for which memory is reserved. It is
    /// `None` between requests.
    async fn fill(&mut self, piece: Option<usize>) -> Result<(), CloseReason> {
        let connection = self.connection;
        let io = connection.broker.io();
        let mut size = self.size;
        if self.buffer.is_empty() && !self.was_filled {
            // The connection may stay idle for a long time, so keep its buffer small.
            size = size.min(limits::MAX_IDLE_READ_BYTES);
        }
        let (wanted, max) = match piece {
            Some(piece) => (piece, piece),
            None => self.plan_read_ahead(size),
        };
        self.was_piece = piece.is_some();
        // Several short reads share a small buffer.
        let min = *limits::READ_BYTES.start();
        if piece.is_none() && wanted < min && self.buffer.is_empty() {
            // The rest of a larger buffer would keep all of that allocated.
            self.buffer = BytesMut::new();
        }
        if wanted > min || self.buffer.capacity() - self.buffer.len() < wanted.min(min / 3) {
            io.reserve_for_read(&mut self.buffer, wanted);
            self.is_buffer_large |= self.buffer.capacity() > min;
        }
        let capacity = (self.buffer.capacity() - self.buffer.len()).min(max);
        let body = connection
            .partial_request
            .get()
            .map(|body| PartialRequest { reading_since: Some(io.coarse_now()), ..body });
        connection.partial_request.set(body);
        let result;
        (result, self.buffer) = connection.stream.read_up_to(std::mem::take(&mut self.buffer), max).await;
        let now = io.coarse_now();
        let read = result.map_err(|_| CloseReason::Closed)?;
        connection.partial_request.set(body.map(|body| PartialRequest {
            arrived: body.arrived + read,
            reading: body.reading(now),
            reading_since: None,
            ..body
        }));
        if read == 0 {
            return Err(CloseReason::Closed);
        }
        connection.last_active.set(now);
        self.adapt(read, capacity);
        Ok(())
    }

    /// Plans a read of up to `size` bytes between two requests, and charges its buffer. See [`plan_read`].
    fn plan_read_ahead(&mut self, size: usize) -> (usize, usize) {
        let Connection { broker, connections, stream, last_request_bytes, .. } = &**self.connection;
        let max_bytes = if self.was_filled && !self.was_piece {
            connections.read_ahead(broker)
        } else {
            connections.idle_read_ahead(broker, self.read_ahead.bytes())
        };
        let (wanted, max) = plan_read(size.min(max_bytes), last_request_bytes.get());
        // TLS has a second buffer, for the ciphertext.
        let buffers = if stream.has_tls() { 2 } else { 1 };
        self.charge_read_ahead(buffers * wanted.saturating_sub(*limits::READ_BYTES.start()));
        (wanted, max)
    }

    fn charge_read_ahead(&mut self, bytes: usize) {
        if bytes != self.read_ahead.bytes() {
            self.connection.connections.read_ahead_bytes.update(|sum| sum - self.read_ahead.bytes() + bytes);
            self.read_ahead.force_resize(bytes);
        }
    }

    /// Doubles the read size if this read filled the buffer, and halves it if less than a quarter was used.
    fn adapt(&mut self, read: usize, capacity: usize) {
        self.was_filled = read == capacity;
        let size = match read {
            _ if read == capacity => self.size * 2,
            _ if read < self.size / 4 => self.size / 2,
            _ => self.size,
        };
        self.size = size.clamp(*limits::READ_BYTES.start(), *limits::READ_BYTES.end());
    }
}

impl Drop for FrameReader<'_> {
    fn drop(&mut self) {
        self.charge_read_ahead(0);
    }
}

/// Plans a read between two requests that may use `size` bytes of memory. Returns the buffer space to allocate and the
/// maximum number of bytes to read.
///
/// If a read ends inside a frame whose rest does not fit in the buffer, the received part is copied to a larger buffer.
/// The plan avoids large copies, assuming that the next frames resemble the previous one of `last_frame` bytes.
fn plan_read(size: usize, last_frame: usize) -> (usize, usize) {
    let min = size.min(*limits::READ_BYTES.start());
    let headroom = last_frame + last_frame / 16;
    if last_frame > size {
        // Learn the frame's length first. The frame then gets a buffer of its own.
        (min, min)
    } else if last_frame > min && 2 * headroom <= size {
        (size, size - headroom)
    } else {
        (size, usize::MAX)
    }
}

/// Returns the category of the memory budget (small, medium or large requests) that a request of `size` bytes is
/// charged to. Requests compete for memory only within their category.
pub(super) fn request_memory_class(size: usize) -> memory::Class {
    if planted!(ReservedByAnnouncement) {
        return memory::Class::Requests;
    }
    match size {
        _ if size <= limits::SMALL_REQUEST => memory::Class::RequestsSmall,
        _ if size <= limits::LARGE_REQUEST => memory::Class::Requests,
        _ => memory::Class::RequestsLarge,
    }
}

/// Progress of a partially received request.
#[derive(Debug, Clone, Copy)]
pub(super) struct PartialRequest {
    size: usize,
    arrived: usize,
    /// Bytes of memory reserved for the request so far.
    pub(super) held: usize,
    /// Total time that socket reads have waited for this request's data, excluding the read in progress.
    reading: Duration,
    /// When the current read began; `None` if no read is in progress.
    pub(super) reading_since: Option<Instant>,
}

impl PartialRequest {
    pub(super) fn class(&self) -> memory::Class {
        request_memory_class(self.size)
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
        self.is_stalled(now) || self.reading(now) >= limits::EVICTION_DELAY && comes_slowly
    }

    /// Returns true if an oversized request arrives too slowly to keep others waiting for its memory.
    pub(super) fn has_used_its_turn(&self, now: Instant) -> bool {
        let is_paused = self.reading_since.is_some_and(|since| now.since(since) >= limits::OVERSIZED_STALL);
        let is_slow = self.reading(now) >= limits::OVERSIZED_STALL && self.rate(now) < limits::SLOW_RATE;
        is_paused || is_slow || self.reading(now) >= MAX_OVERSIZED_TURN
    }

    /// Returns true if the client has stopped sending in the middle of this request, however fast it was sending
    /// before.
    pub(super) fn is_stalled(&self, now: Instant) -> bool {
        self.reading_since.is_some_and(|since| now.since(since) >= limits::STALLED_AFTER)
    }
}
