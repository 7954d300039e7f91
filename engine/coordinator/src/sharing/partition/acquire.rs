//! Locks records for members, and passes over the offsets that cannot be delivered.

use engine_runtime::limits::SHARE_REDELIVERY_BATCH;

use super::{
    AcquireMode, Acquired, FetchedBatches, InFlightEntry, RecordState, SharePartition, SharePartitionConfig, Span,
    Status,
};

impl SharePartition {
    /// Locks the available records in `fetched` for `member` and returns their ranges.
    pub fn acquire(
        &mut self,
        now_ms: u64,
        member: &str,
        config: &SharePartitionConfig,
        fetched: &FetchedBatches<'_>,
    ) -> Vec<Acquired> {
        let (Some(first), Some(last)) = (fetched.batches.first(), fetched.batches.last()) else { return Vec::new() };
        if fetched.max_records <= 0 {
            return Vec::new();
        }
        self.archive_missing(fetched.offset, first.first);
        let range = Span { first: first.first.max(self.start), last: last.last };
        let lock = Status {
            state: RecordState::Acquired,
            deliveries: 1,
            owner: Some(member.into()),
            connection: fetched.connection,
            deadline_ms: Some(now_ms.saturating_add(config.lock_ms)),
            cause: None,
        };
        let mut acquired = Vec::new();
        let mut taken = 0;
        for target in self.targets(range) {
            if taken >= fetched.max_records {
                break;
            }
            taken += match target {
                Target::Entry(first) => {
                    self.acquire_entry(first, range, fetched.mode, fetched.max_records - taken, &lock, &mut acquired)
                }
                Target::Gap(span) => {
                    let end = self.acquire_new(span, fetched, fetched.max_records - taken, &lock, &mut acquired);
                    self.shrink_gap(span.first, end);
                    end - span.first + 1
                }
                Target::New(span) => {
                    let in_flight = if self.entries.is_empty() { 0 } else { self.next - self.start };
                    let budget = (fetched.max_records - taken).min(config.max_in_flight - in_flight);
                    if budget <= 0 {
                        break;
                    }
                    let end = self.acquire_new(span, fetched, budget, &lock, &mut acquired);
                    if self.entries.first_key_value().is_some_and(|(first, _)| *first == span.first) {
                        self.start = span.first;
                    }
                    self.next = end + 1;
                    end - span.first + 1
                }
            };
        }
        if !acquired.is_empty() {
            self.track_deadline(lock.deadline_ms);
        }
        for hidden in fetched.hidden {
            self.archive_acquired(*hidden);
        }
        self.advance();
        let acquired = without(acquired, fetched.hidden);
        assert!(
            fetched.mode == AcquireMode::BatchOptimized
                || acquired.iter().map(|run| run.span.len()).sum::<i64>() <= fetched.max_records,
            "an exact record limit is never exceeded"
        );
        acquired
    }

    /// Returns the offset ranges within `range` whose records a share group member can acquire, in offset order.
    fn targets(&self, range: Span) -> Vec<Target> {
        let entries = self.overlapping(range).into_iter().filter(|first| self.entries[first].is_available());
        let gaps = self.gaps.iter().map(|(first, last)| Span { first: *first, last: *last });
        let clipped = gaps.filter_map(|gap| {
            let span = Span { first: gap.first.max(range.first), last: gap.last.min(range.last) };
            (span.first <= span.last).then_some(Target::Gap(span))
        });
        let mut targets: Vec<Target> = entries.map(Target::Entry).chain(clipped).collect();
        targets.sort_by_key(Target::first);
        if range.last >= self.next {
            targets.push(Target::New(Span { first: range.first.max(self.next), last: range.last }));
        }
        targets
    }

    fn acquire_entry(
        &mut self,
        first: i64,
        range: Span,
        mode: AcquireMode,
        budget: i64,
        lock: &Status,
        acquired: &mut Vec<Acquired>,
    ) -> i64 {
        let InFlightEntry { last, per_offset, .. } = self.entries[&first];
        let mut span = Span { first: first.max(range.first), last: last.min(range.last) };
        let max_records = match mode {
            AcquireMode::RecordLimit => budget,
            AcquireMode::BatchOptimized if per_offset => budget.max(SHARE_REDELIVERY_BATCH),
            AcquireMode::BatchOptimized => span.len(),
        };
        span.last = span.last.min(span.first + max_records - 1);
        let entry = self.split_at_span(span);
        let deliveries = entry.status.deliveries.saturating_add(1);
        entry.status = Status { deliveries, ..lock.clone() };
        match entry.per_offset {
            true => acquired
                .extend((span.first..=span.last).map(|at| Acquired { span: Span { first: at, last: at }, deliveries })),
            false => acquired.push(Acquired { span, deliveries }),
        }
        span.len()
    }

    /// Acquires records in `span` for a share group member, and returns the last offset acquired. The records must have
    /// no delivery state yet. Stops after `budget` records, or at the end of that batch, depending on the mode.
    fn acquire_new(
        &mut self,
        span: Span,
        fetched: &FetchedBatches<'_>,
        budget: i64,
        lock: &Status,
        acquired: &mut Vec<Acquired>,
    ) -> i64 {
        let end = fetched.last_to_acquire(span, budget);
        let mut first = span.first;
        if fetched.mode == AcquireMode::BatchOptimized && end - span.first + 1 > fetched.batch_size {
            for batch in fetched.batches.iter().take_while(|batch| batch.first <= end) {
                if batch.first - first >= fetched.batch_size.max(1) {
                    self.put_acquired(Span { first, last: batch.first - 1 }, lock, acquired);
                    first = batch.first;
                }
            }
        }
        self.put_acquired(Span { first, last: end }, lock, acquired);
        end
    }

    fn put_acquired(&mut self, span: Span, lock: &Status, acquired: &mut Vec<Acquired>) {
        let entry = InFlightEntry { last: span.last, status: lock.clone(), per_offset: false, change: None };
        assert!(
            self.entries.insert(span.first, entry).is_none(),
            "newly acquired offsets must not already be in flight"
        );
        acquired.push(Acquired { span, deliveries: lock.deliveries });
    }

    /// Archives the available records in `[from, to)`, which no longer exist in the log.
    fn archive_missing(&mut self, from: i64, to: i64) {
        if from >= to {
            return;
        }
        let range = Span { first: from, last: to - 1 };
        for first in self.overlapping(range) {
            let entry = &self.entries[&first];
            if entry.is_available() {
                let span = Span { first: first.max(from), last: entry.last.min(range.last) };
                let entry = self.split_at_span(span);
                entry.status.state = RecordState::Archived;
            }
        }
        for (first, last) in self.gaps.clone() {
            if first < to && last >= from {
                self.gaps.remove(&first);
                if first < from {
                    self.gaps.insert(first, from - 1);
                }
                if last >= to {
                    self.gaps.insert(to, last);
                }
            }
        }
        self.advance();
    }

    /// Makes the share group skip the offsets `[from, to)`, which could not be read. They are treated as if they had
    /// been removed from the log.
    pub fn skip(&mut self, from: i64, to: i64) {
        self.archive_missing(from, to);
        if (from..to).contains(&self.next) {
            let status = Status::unlocked(RecordState::Archived, 0);
            let entry = InFlightEntry { last: to - 1, status, per_offset: false, change: None };
            self.entries.insert(self.next, entry);
            self.next = to;
            self.advance();
        }
    }

    fn shrink_gap(&mut self, from: i64, end: i64) {
        let Some((first, last)) = self.gaps.range(..=from).next_back().map(|(first, last)| (*first, *last)) else {
            return;
        };
        self.gaps.remove(&first);
        if first < from {
            self.gaps.insert(first, from - 1);
        }
        if last > end {
            self.gaps.insert(end + 1, last);
        }
    }

    /// Marks the just-acquired records in `range` as archived, so that they are never delivered. Used for records that
    /// consumers must not see, such as transaction markers and aborted records.
    fn archive_acquired(&mut self, range: Span) {
        for first in self.overlapping(range) {
            let entry = &self.entries[&first];
            if entry.status.state != RecordState::Acquired || entry.change.is_some() {
                continue;
            }
            let span = Span { first: first.max(range.first), last: entry.last.min(range.last) };
            let status = &mut self.split_at_span(span).status;
            *status = Status { state: RecordState::Archived, owner: None, deadline_ms: None, ..status.clone() };
        }
    }
}

enum Target {
    Entry(i64),
    Gap(Span),
    New(Span),
}

impl Target {
    fn first(&self) -> i64 {
        match self {
            Target::Entry(first) => *first,
            Target::Gap(span) | Target::New(span) => span.first,
        }
    }
}

/// Returns the offset ranges in `acquired` with the offsets in `left_out` removed. `left_out` must be sorted.
fn without(acquired: Vec<Acquired>, left_out: &[Span]) -> Vec<Acquired> {
    if left_out.is_empty() {
        return acquired;
    }
    let mut kept = Vec::with_capacity(acquired.len());
    for run in acquired {
        let mut first = run.span.first;
        let from = left_out.partition_point(|out| out.last < run.span.first);
        for out in left_out[from..].iter().take_while(|out| out.first <= run.span.last) {
            if out.first > first {
                kept.push(Acquired { span: Span { first, last: out.first - 1 }, ..run });
            }
            first = first.max(out.last + 1);
        }
        if first <= run.span.last {
            kept.push(Acquired { span: Span { first, last: run.span.last }, ..run });
        }
    }
    kept
}
