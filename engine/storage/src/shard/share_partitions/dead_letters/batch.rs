//! Builds one batch of dead letters, with the headers and texts of Kafka 4.4.

use std::collections::VecDeque;

use bytes::Bytes;
use engine_coordinator::sharing::partition::{DeadLetterCause, DeadLetters, Span};
use engine_runtime::memory::{Class, Permit, Reservation};
use wire::record::validate::DEFAULT_MAX_DECOMPRESSED_BYTES;
use wire::record::{BatchBuilder, BatchView, Record, Scratch};

use crate::shard::context::ShardContext;

/// A batch ends at this part of the memory for groups, within the limits that follow. Only its first letter may be
/// larger.
const MEMORY_DIVISOR: usize = 64;
const MIN_TARGET_BYTES: usize = 4 << 10;
const MAX_TARGET_BYTES: usize = 256 << 10;
/// The most bytes that a record's framing takes, with that of its six headers.
const RECORD_OVERHEAD_BYTES: usize = 48;
/// The prefix of the headers that the broker writes. A record's own headers with this prefix are left out, so that a
/// producer cannot forge them.
const RESERVED_PREFIX: &[u8] = b"__dlq.errors.";

type Header<'r> = (&'r [u8], Option<&'r [u8]>);

/// Returns the headers of `record` that its dead letter keeps.
fn own_headers<'r>(record: Option<&Record<'r>>) -> impl Iterator<Item = Header<'r>> {
    record.map(Record::headers).into_iter().flatten().filter(|(name, _)| !name.starts_with(RESERVED_PREFIX))
}

/// Returns the encoded size of a header's name or value, with its length as a signed varint.
fn field_bytes(field: &[u8]) -> usize {
    field.len() + (2 * field.len() + 1).ilog2() as usize / 7 + 1
}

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
    /// The offsets that have a letter in this batch, or need none.
    settled: Vec<Span>,
    pub letter_count: u64,
    pub copies_records: bool,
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
        copies_records: bool,
    ) -> LetterBatch<'a> {
        LetterBatch {
            context,
            source,
            builder: BatchBuilder::new(),
            pending: letters.into(),
            settled: Vec::new(),
            letter_count: 0,
            copies_records,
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

    /// Returns the offset of the record whose letter comes next, or `None` if the batch is complete.
    pub(super) fn next_offset(&self) -> Option<i64> {
        self.pending.front().map(|it| it.span.first)
    }

    /// Adds letters without a key and a value for the offsets below `end`.
    pub(super) fn add_without_records(&mut self, end: i64) {
        while self.next_offset().is_some_and(|offset| offset < end) {
            self.add(None, false);
        }
    }

    /// Settles the offsets below `end` without further letters.
    pub(super) fn skip_to(&mut self, end: i64) {
        while let Some(DeadLetters { span, .. }) = self.pending.front_mut().filter(|it| it.span.first < end) {
            let last = span.last.min(end - 1);
            match self.settled.last_mut().filter(|settled| settled.last + 1 == span.first) {
                Some(settled) => settled.last = last,
                None => self.settled.push(Span { first: span.first, last }),
            }
            span.first = last + 1;
            self.pending.pop_front_if(|it| it.span.first > it.span.last);
        }
    }

    /// Adds the letters for the records in `stored`, a batch of the source partition. If the records cannot be decoded,
    /// each offset gets a letter.
    pub(super) async fn add_records_of(&mut self, stored: &BatchView<'_>) {
        if self.next_offset().is_none_or(|offset| offset > stored.last_offset()) {
            return;
        }
        let has_gaps = i64::from(stored.record_count()) <= stored.last_offset() - stored.base_offset();
        if !self.copies_records && !has_gaps {
            return self.add_without_records(stored.last_offset() + 1);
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
        for record in records {
            let Ok(record) = record else { return true };
            let offset = stored.base_offset() + i64::from(record.offset_delta);
            self.skip_to(offset);
            match self.next_offset() {
                Some(next) if next == offset => self.add(self.copies_records.then_some(&record), true),
                Some(_) => {}
                None => break,
            }
        }
        self.skip_to(stored.last_offset() + 1);
        true
    }

    /// Adds the next letter, or completes the batch without it. A letter that no batch can hold loses the headers of
    /// `record`, and then also its key and value.
    fn add(&mut self, record: Option<&Record<'_>>, with_headers: bool) {
        let key = record.and_then(|record| record.key);
        let value = record.and_then(|record| record.value);
        let own = || own_headers(record.filter(|_| with_headers));
        let (own_count, own_bytes) = own().fold((0, 0), |(count, bytes), (name, value)| {
            (count + 1, bytes + field_bytes(name) + field_bytes(value.unwrap_or_default()))
        });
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
        let content_bytes = key.map_or(0, <[u8]>::len) + value.map_or(0, <[u8]>::len) + own_bytes;
        let header_bytes: usize = headers.iter().map(|(name, text)| name.len() + text.len()).sum();
        let size = self.builder.size() + header_bytes + content_bytes + RECORD_OVERHEAD_BYTES;
        let budget = &self.context.memory_budget;
        // Finishing the batch copies it. Appending takes a list of the headers, and encodes them in a growing buffer.
        let memory_bytes = 2 * (size + own_bytes) + own_count * size_of::<Header<'_>>();
        if !self.builder.is_empty() && memory_bytes > 2 * self.target_bytes() {
            return self.pending.clear();
        } else if content_bytes > 0 && (size > self.max_bytes || memory_bytes > budget.allowance().max_bytes() / 2) {
            return self.add(record.filter(|_| own_count > 0), false);
        } else if memory_bytes <= 2 * budget.oversized_bytes() {
            self.reservation.force_resize(memory_bytes);
        } else {
            self.permit = budget.allowance().try_acquire_passive(memory_bytes);
            if self.permit.is_none() {
                return self.pending.clear();
            }
        }
        let mut all: Vec<Header<'_>> = Vec::with_capacity(headers.len() + own_count);
        all.extend(headers.map(|(name, text)| (name.as_bytes(), Some(text.as_bytes()))));
        own().for_each(|header| all.push(header));
        self.builder.append(self.now_ms, key, value, &all);
        self.letter_count += 1;
        self.skip_to(span.first + 1);
        if self.permit.is_some() {
            self.pending.clear();
        }
    }

    /// Returns the encoded batch unless it is empty, and the offsets that may be archived once it is committed. The
    /// memory stays reserved until `self` is dropped.
    pub(super) fn finish(&mut self) -> (Option<Bytes>, Vec<Span>) {
        let records = (!self.builder.is_empty()).then(|| Bytes::from(self.builder.finish()));
        self.builder = BatchBuilder::new();
        let records = match self.permit.take() {
            Some(permit) => records.map(|records| permit.attach(records)),
            None => records,
        };
        (records, std::mem::take(&mut self.settled))
    }
}
