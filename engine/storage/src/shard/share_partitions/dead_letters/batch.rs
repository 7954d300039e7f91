//! Builds one batch of dead letters, with the headers and texts of Kafka 4.4.

use std::collections::VecDeque;

use bytes::Bytes;
use engine_coordinator::sharing::partition::{DeadLetterCause, DeadLetters, Span};
use engine_runtime::memory::{Class, Permit, Reservation};
use wire::record::validate::DEFAULT_MAX_DECOMPRESSED_BYTES;
use wire::record::{BatchBuilder, BatchView, Scratch};

use crate::shard::context::ShardContext;

/// A batch ends at this part of the memory for groups, within the limits that follow. Only its first letter may be
/// larger.
const MEMORY_DIVISOR: usize = 64;
const MIN_TARGET_BYTES: usize = 4 << 10;
const MAX_TARGET_BYTES: usize = 256 << 10;
/// The most bytes that a record's framing takes, with that of its six headers.
const RECORD_OVERHEAD_BYTES: usize = 48;

/// The share partition whose records have failed.
pub(super) struct Source<'g> {
    pub topic: String,
    pub partition: i32,
    pub group: &'g str,
}

pub(super) struct LetterBatch<'a> {
    context: &'a ShardContext,
    source: Source<'a>,
    builder: BatchBuilder,
    /// The records without a letter in this batch. It is emptied when the batch is full.
    pending: VecDeque<DeadLetters>,
    added: Vec<Span>,
    /// The largest batch that the queue accepts.
    max_bytes: usize,
    now_ms: i64,
    reservation: Reservation,
    /// The memory for an oversized letter.
    permit: Option<Permit>,
}

impl<'a> LetterBatch<'a> {
    pub(super) fn new(
        context: &'a ShardContext,
        source: Source<'a>,
        letters: Vec<DeadLetters>,
        max_bytes: usize,
    ) -> LetterBatch<'a> {
        LetterBatch {
            context,
            source,
            builder: BatchBuilder::new(),
            pending: letters.into(),
            added: Vec::new(),
            max_bytes,
            now_ms: context.io.wall_clock_ms(),
            reservation: context.memory_budget.empty_reservation(Class::Groups),
            permit: None,
        }
    }

    /// Returns the size in bytes at which the batch is full.
    pub(super) fn target_bytes(&self) -> usize {
        let by_memory = self.context.memory_budget.limit(Class::Groups) / MEMORY_DIVISOR;
        by_memory.clamp(MIN_TARGET_BYTES, MAX_TARGET_BYTES).min(self.max_bytes)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.added.is_empty()
    }

    /// Returns the offset of the record whose letter comes next, or `None` if the batch is complete.
    pub(super) fn next_offset(&self) -> Option<i64> {
        self.pending.front().map(|it| it.span.first)
    }

    /// Adds letters without a key and a value for the offsets below `end`.
    pub(super) fn add_without_records(&mut self, end: i64) {
        while self.next_offset().is_some_and(|offset| offset < end) {
            self.add(None, None);
        }
    }

    /// Adds the letters up to the end of `stored`, a batch of the source partition.
    pub(super) async fn add_records_of(&mut self, stored: &BatchView<'_>) {
        self.add_without_records(stored.base_offset());
        if self.next_offset().is_none_or(|offset| offset > stored.last_offset()) {
            return;
        }
        let budget = &self.context.memory_budget;
        let window = stored.decompression_bytes();
        if window > budget.oversized_codec_bytes() || !self.copy(stored, budget.oversized_bytes()) {
            let allowance = budget.allowance();
            let max_bytes =
                allowance.max_for(stored.bytes()).saturating_sub(window).min(DEFAULT_MAX_DECOMPRESSED_BYTES);
            let _permit = allowance.acquire_for(stored.bytes(), window + max_bytes).await;
            self.copy(stored, max_bytes);
        }
        self.add_without_records(stored.last_offset() + 1);
        self.context.io.yield_now().await;
    }

    /// Returns false if `stored` cannot be decompressed into `max_bytes`.
    fn copy(&mut self, stored: &BatchView<'_>, max_bytes: usize) -> bool {
        let mut scratch = Scratch::new();
        let mut plain = Vec::new();
        let Ok(records) = stored.records(&mut scratch, &mut plain, max_bytes) else { return false };
        for record in records.map_while(Result::ok) {
            let offset = stored.base_offset() + i64::from(record.offset_delta);
            self.add_without_records(offset);
            match self.next_offset() {
                Some(next) if next == offset => self.add(record.key, record.value),
                Some(_) => {}
                None => break,
            }
        }
        true
    }

    /// Adds the next letter, or completes the batch without it. A letter that no batch can hold loses its key and
    /// value.
    fn add(&mut self, key: Option<&[u8]>, value: Option<&[u8]>) {
        let DeadLetters { span, deliveries, cause } = self.pending[0];
        let message = match cause {
            DeadLetterCause::Rejected => "Offset rejected by client.",
            DeadLetterCause::DeliveryLimit => "Offset delivery count exceeded the threshold.",
        };
        let numbers = [self.source.partition.into(), span.first, deliveries.into()].map(|number| number.to_string());
        let headers = [
            ("__dlq.errors.topic", self.source.topic.as_str()),
            ("__dlq.errors.partition", &numbers[0]),
            ("__dlq.errors.offset", &numbers[1]),
            ("__dlq.errors.group", self.source.group),
            ("__dlq.errors.delivery.count", &numbers[2]),
            ("__dlq.errors.message", message),
        ];
        let content_bytes = key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len);
        let header_bytes: usize = headers.iter().map(|(name, text)| name.len() + text.len()).sum();
        let size = self.builder.size() + header_bytes + content_bytes + RECORD_OVERHEAD_BYTES;
        let budget = &self.context.memory_budget;
        // Finishing the batch copies it.
        let memory_bytes = 2 * size;
        if !self.is_empty() && size > self.target_bytes() {
            return self.pending.clear();
        } else if content_bytes > 0 && (size > self.max_bytes || memory_bytes > budget.allowance().max_bytes() / 2) {
            return self.add(None, None);
        } else if size <= budget.oversized_bytes() {
            self.reservation.force_resize(memory_bytes);
        } else {
            self.permit = budget.allowance().try_acquire_passive(memory_bytes);
            if self.permit.is_none() {
                return self.pending.clear();
            }
        }
        self.builder.append(
            self.now_ms,
            key,
            value,
            &headers.map(|(name, text)| (name.as_bytes(), Some(text.as_bytes()))),
        );
        match self.added.last_mut().filter(|last| last.last + 1 == span.first) {
            Some(last) => last.last = span.first,
            None => self.added.push(Span { first: span.first, last: span.first }),
        }
        self.pending[0].span.first += 1;
        self.pending.pop_front_if(|it| it.span.first > it.span.last);
        if self.permit.is_some() {
            self.pending.clear();
        }
    }

    /// Returns the encoded batch and the offsets of its records, or `None` if it is empty. The memory stays reserved
    /// until `self` is dropped.
    pub(super) fn finish(&mut self) -> Option<(Bytes, Vec<Span>)> {
        let records = Bytes::from((!self.is_empty()).then(|| self.builder.finish())?);
        self.builder = BatchBuilder::new();
        let records = match self.permit.take() {
            Some(permit) => permit.attach(records),
            None => records,
        };
        Some((records, std::mem::take(&mut self.added)))
    }
}
