//! Acquires records for share group members, and tells their subscriptions when further records may be available.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_coordinator::fetching::watch::{Marks, Slot, VisibleEnd};
use engine_coordinator::sharing::partition::{FetchedBatches, SharePartition, SharePartitionConfig, Span};
use engine_runtime::io::YieldBudget;
use wire::protocol::ErrorCode;
use wire::record::{BatchView, batches, control};

use super::{GroupRules, Shares, State};
use crate::shard::message::{PartitionId, ReadFrom, ReadPart, ShareAcquire, ShareAcquired, ShareObservation, Watcher};

/// Maximum number of log reads for one share partition in one request. A read is repeated when the offsets that it
/// asked for turn out to be deleted or corrupt.
const MAX_READ_ATTEMPTS: usize = 16;

/// The interval at which [`Shares::next_offsets`] checks whether the share partitions have been loaded.
const LOAD_CHECK_INTERVAL: Duration = Duration::from_millis(5);

impl Shares {
    /// Returns the offset that `group` reads next in each of the partitions `ids` in which it can acquire records.
    /// Loads the share partitions that are not in memory, and waits briefly for them.
    pub async fn next_offsets(self: &Rc<Self>, group: &str, ids: &[PartitionId]) -> Vec<(PartitionId, i64)> {
        let io = &self.context.io;
        let rules = self.share_rules(group).rules;
        let yield_budget = YieldBudget::new(io);
        let deadline = io.now() + self.fetcher.max_remote_wait();
        let start_load = |id: &PartitionId| {
            (self.with(*id, group, |_| ()).is_none() && self.share_offset(*id, group, &rules).is_ok()).then_some(*id)
        };
        for id in yield_budget.map(ids, start_load).await.into_iter().flatten() {
            while io.now() < deadline
                && self.with(id, group, |entry| matches!(entry.state, State::Loading)) == Some(true)
            {
                io.sleep(LOAD_CHECK_INTERVAL).await;
            }
        }
        let next_offset = |id: &PartitionId| {
            self.with_active(*id, group, |machine| {
                machine.can_acquire(&rules).then(|| (*id, machine.next_fetch_offset()))
            })?
        };
        yield_budget.map(ids, next_offset).await.into_iter().flatten().collect()
    }

    /// Acquires records for a member, and then watches each share partition for further ones.
    pub async fn acquire_and_watch(
        self: &Rc<Self>,
        request: ShareAcquire,
        watcher: Watcher,
    ) -> Vec<(ShareAcquired, ShareObservation)> {
        assert_eq!(request.ids.len(), watcher.slots.len(), "every partition of a share fetch must have a slot");
        let group = self.share_rules(&request.group);
        let results = self.acquire_shares(&request, &group).await;
        let watch = |((id, slot), result): ((&PartitionId, &Slot), ShareAcquired)| {
            let observation = self.watch_share(*id, &request.group, &group, &result, &watcher.marks, *slot);
            if observation.is_none() {
                watcher.marks.mark(*slot);
            }
            (result, observation.unwrap_or_default())
        };
        YieldBudget::new(&self.context.io).map(request.ids.iter().zip(&watcher.slots).zip(results), watch).await
    }

    /// Acquires the available records of the requested share partitions for a member, in request order, without waiting
    /// for more.
    async fn acquire_shares(self: &Rc<Self>, request: &ShareAcquire, group: &GroupRules) -> Vec<ShareAcquired> {
        let yield_budget = YieldBudget::new(&self.context.io);
        let can_acquire =
            yield_budget.map(&request.ids, |id| self.can_acquire(*id, &request.group, &group.rules)).await;
        let acquirable = can_acquire.into_iter().filter(|can| *can).count();
        let bytes_per_partition = request.max_bytes / acquirable.max(1);
        let mut reads: Vec<Result<Option<ShareLogRead>, ErrorCode>> = Vec::with_capacity(request.ids.len());
        let mut bytes = 0;
        for id in &request.ids {
            yield_budget.spend(1).await;
            let read = self.read_share(*id, &request.group, group, bytes_per_partition, bytes == 0).await;
            bytes += read.as_ref().ok().and_then(Option::as_ref).map_or(0, ShareLogRead::bytes);
            reads.push(read);
        }
        let is_full = |read: &Result<Option<ShareLogRead>, ErrorCode>| match read {
            Ok(found) => found.as_ref().is_some_and(|found| found.has_more),
            Err(_) => true,
        };
        let is_enough = bytes >= request.min_bytes || reads.iter().any(is_full);
        let mut left = request.max_records;
        let acquire = |(id, read): (&PartitionId, Result<Option<ShareLogRead>, ErrorCode>)| match read {
            Err(error) => ShareAcquired::Rejected(error),
            Ok(Some(found)) if is_enough => {
                let result = self.acquire_records(*id, request, &group.rules, found, left);
                if let ShareAcquired::Records { acquired, .. } = &result {
                    left -= acquired.iter().map(|range| range.span.last - range.span.first + 1).sum::<i64>();
                }
                result
            }
            Ok(Some(found)) => ShareAcquired::TooFew(found.offset, found.end_offset()),
            Ok(None) => ShareAcquired::Nothing,
        };
        yield_budget.map(request.ids.iter().zip(reads), acquire).await
    }

    fn can_acquire(&self, id: PartitionId, group: &str, rules: &SharePartitionConfig) -> bool {
        self.with_active(id, group, |machine| machine.can_acquire(rules)).unwrap_or(false)
    }

    /// Reads the log from the share partition's next fetch offset. Returns `None` if nothing can be acquired now.
    async fn read_share(
        self: &Rc<Self>,
        id: PartitionId,
        group: &str,
        rules: &GroupRules,
        max_bytes: usize,
        at_least_one: bool,
    ) -> Result<Option<ShareLogRead>, ErrorCode> {
        // Retry after skipping offsets that were deleted or are corrupt.
        for _ in 0..MAX_READ_ATTEMPTS {
            let Some((load, offset)) = self.share_offset(id, group, &rules.rules)? else { return Ok(None) };
            let from = ReadFrom::new(id, offset, max_bytes);
            let read = self.fetcher.read_part(&from, rules.read_committed, max_bytes, at_least_one).await;
            match read.error {
                ErrorCode::None if read.loading_offset.is_some() || read.awaits_memory => return Ok(None),
                // The extent of a lost object is not known here, and it may yet be restored.
                ErrorCode::CorruptMessage if self.fetcher.is_remote(id, offset) => return Err(read.error),
                ErrorCode::None => {
                    let visible_end = if rules.read_committed { read.last_stable_offset } else { read.high_watermark };
                    return Ok(Some(ShareLogRead::new((load, offset), read, visible_end)));
                }
                ErrorCode::OffsetOutOfRange => {
                    let start = self
                        .context
                        .partitions
                        .borrow()
                        .get(&id)
                        .map(|partition| partition.log.borrow().earliest_offset());
                    let Some(start) = start.filter(|start| *start > offset) else {
                        // The offset is beyond the log end, so there is nothing to read yet.
                        return Ok(Some(ShareLogRead { load, offset, ..ShareLogRead::default() }));
                    };
                    self.with_active(id, group, |machine| machine.log_start_moved(start, &rules.rules));
                }
                ErrorCode::CorruptMessage if self.may_be_repaired(id, group, offset) => return Ok(None),
                // Skip the corrupt range: unlike other consumers, share group members cannot seek past it.
                ErrorCode::CorruptMessage => {
                    let log = self.context.partitions.borrow().get(&id).map(|partition| partition.log.clone());
                    let log = log.ok_or(ErrorCode::NotLeaderOrFollower)?;
                    let end = self.fetcher.find_end_of_corruption(&log, offset).await;
                    let end = end.map_err(|_| ErrorCode::KafkaStorageError)?;
                    tracing::error!(
                        partition = %self.context.partition_name(id),
                        group,
                        offset,
                        end,
                        "skipping corrupt records; they will not be delivered to this share group"
                    );
                    self.with_active(id, group, |machine| machine.skip(offset, end));
                }
                error => return Err(error),
            }
        }
        Ok(None)
    }

    /// Returns true if the corrupt records at `offset` may still be repaired from another replica. The share group then
    /// waits instead of skipping them.
    fn may_be_repaired(&self, id: PartitionId, group: &str, offset: i64) -> bool {
        let now = self.context.io.now();
        let since = self.with(id, group, |entry| {
            entry.corruption.take_if(|(at, _)| *at != offset);
            entry.corruption.get_or_insert((offset, now)).1
        });
        since.is_some_and(|since| self.fetcher.repairs.may_repair(id, now.since(since)))
    }

    /// Returns the offset from which a share group should next read a partition, as `(load id, offset)`. Returns `None`
    /// if no records can be acquired now.
    ///
    /// The first call starts loading the share partition's state into memory. Each such load gets a new id, so that the
    /// caller can detect a reload.
    fn share_offset(
        self: &Rc<Self>,
        id: PartitionId,
        group: &str,
        rules: &SharePartitionConfig,
    ) -> Result<Option<(u64, i64)>, ErrorCode> {
        if self.context.partitions.borrow().get(&id).is_none_or(|it| !it.is_active_leader()) {
            return Err(ErrorCode::NotLeaderOrFollower);
        }
        let now = self.context.io.now();
        let found = self.with(id, group, |entry| {
            entry.last_used = now;
            match &entry.state {
                State::Loading => Ok(None),
                State::Active(machine) => {
                    Ok(machine.can_acquire(rules).then(|| (entry.load, machine.next_fetch_offset())))
                }
                State::Failed(error) => Err(*error),
            }
        });
        match found {
            Some(Err(error)) => {
                self.unload(id, group);
                Err(error)
            }
            Some(Ok(offset)) => Ok(offset),
            None => self.load_share(id, group).map(|()| None),
        }
    }

    fn acquire_records(
        self: &Rc<Self>,
        id: PartitionId,
        request: &ShareAcquire,
        rules: &SharePartitionConfig,
        found: ShareLogRead,
        max_records: i64,
    ) -> ShareAcquired {
        let fetched = FetchedBatches {
            offset: found.offset,
            batches: &found.batches,
            hidden: &found.hidden,
            max_records,
            mode: request.mode,
            batch_size: request.batch_size,
            connection: request.connection,
        };
        let now_ms = self.context.io.now().ceil_ms();
        let acquired = self.with(id, &request.group, |entry| match &mut entry.state {
            // Ignore a read made before a reload: the start offset may be very different now.
            State::Active(machine) if entry.load == found.load => {
                Some((machine.acquire(now_ms, &request.member, rules, &fetched), machine.next_deadline_ms()))
            }
            _ => None,
        });
        let Some(Some((acquired, deadline_ms))) = acquired else { return ShareAcquired::Nothing };
        self.schedule_expiry(deadline_ms);
        let (Some(first), Some(last)) = (acquired.first(), acquired.last()) else {
            if let Some(Some(write)) = self.with_active(id, &request.group, SharePartition::report_progress) {
                self.persist_in_background(id, request.group.clone(), found.load, write);
            }
            return ShareAcquired::Records { records: Vec::new(), acquired };
        };
        let records = slice(found.records, Span { first: first.span.first, last: last.span.last });
        ShareAcquired::Records { records, acquired }
    }

    /// Makes the next event that may make records available mark `slot`. Returns `None` if another acquisition may
    /// already have a different result than `result`.
    fn watch_share(
        &self,
        id: PartitionId,
        group: &str,
        rules: &GroupRules,
        result: &ShareAcquired,
        marks: &Marks,
        slot: Slot,
    ) -> Option<ShareObservation> {
        self.with(id, group, |entry| {
            let mut observation = ShareObservation::default();
            match &entry.state {
                State::Failed(_) => return None,
                State::Active(machine) if machine.can_acquire(&rules.rules) => {
                    let next = machine.next_fetch_offset();
                    // If the fetch offset is unchanged, wait for records beyond the range that was found too small.
                    let offset = match result {
                        ShareAcquired::TooFew(from, to) if *from == next => *to,
                        _ => next,
                    };
                    if self.fetcher.is_remote(id, next) {
                        observation.loading_offset = Some(next);
                    } else {
                        let partitions = self.context.partitions.borrow();
                        let partition = partitions.get(&id).filter(|it| it.epoch_if_readable().is_some())?;
                        (partition.visible_end(rules.read_committed) <= offset).then_some(())?;
                        observation.watches[1] = Some(partition.watch(marks, slot, rules.read_committed));
                        observation.is_at_end = matches!(result, ShareAcquired::Records { .. })
                            && partition.reports_all_changes(rules.read_committed);
                    }
                }
                State::Loading | State::Active(_) => {}
            }
            observation.watches[0] = Some(entry.watchers.add(marks, slot, false, VisibleEnd::default()));
            Some(observation)
        })?
    }
}

/// Batches read from a share partition's log, not yet acquired.
#[derive(Default)]
struct ShareLogRead {
    /// The share partition's load id when this read began. The id changes each time the share partition's state is
    /// loaded into memory. If it no longer matches, the read is stale and is discarded.
    load: u64,
    offset: i64,
    /// True if waiting for more records is of no use: the read stopped at its size limit, or came from the remote tier.
    has_more: bool,
    records: Vec<Bytes>,
    batches: Vec<Span>,
    hidden: Vec<Span>,
}

impl ShareLogRead {
    fn new((load, offset): (u64, i64), read: ReadPart, visible_end: i64) -> ShareLogRead {
        let views = || read.records.iter().flat_map(|chunk| batches(chunk)).map_while(Result::ok);
        let hidden = hidden(views(), &read.aborted_transactions);
        let batches: Vec<Span> = views().map(|batch| span(&batch)).collect();
        let found = ShareLogRead { load, offset, has_more: false, batches, hidden, records: read.records };
        ShareLogRead { has_more: read.is_remote || found.end_offset() < visible_end, ..found }
    }

    /// One past the last record that was read.
    fn end_offset(&self) -> i64 {
        self.batches.last().map_or(self.offset, |last| last.last + 1)
    }

    fn bytes(&self) -> usize {
        self.records.iter().map(Bytes::len).sum()
    }
}

fn span(batch: &BatchView<'_>) -> Span {
    Span { first: batch.base_offset(), last: batch.last_offset() }
}

/// Returns the offset ranges that must not be delivered: control batches, empty batches, and batches of the aborted
/// `transactions`, which are given as (producer id, first offset).
///
/// Kafka does deliver control batches. But librdkafka does not acknowledge one that arrives by itself, which stalls the
/// partition until the delivery count limit is reached.
pub(super) fn hidden<'b>(views: impl Iterator<Item = BatchView<'b>>, transactions: &[(i64, i64)]) -> Vec<Span> {
    let mut upcoming: Vec<(i64, i64)> = transactions.to_vec();
    upcoming.sort_unstable_by_key(|(_, first_offset)| std::cmp::Reverse(*first_offset));
    let mut open = BTreeSet::new();
    let mut found = Vec::new();
    for batch in views {
        while upcoming.last().is_some_and(|(_, first_offset)| *first_offset <= batch.last_offset()) {
            open.extend(upcoming.pop().map(|(producer, _)| producer));
        }
        if batch.attributes().is_control() {
            if matches!(control::parse_marker(&batch), Ok(Some(marker)) if !marker.committed) {
                open.remove(&batch.producer_id());
            }
            found.push(span(&batch));
        } else if batch.record_count() == 0
            || batch.attributes().is_transactional() && open.contains(&batch.producer_id())
        {
            found.push(span(&batch));
        }
    }
    found
}

/// Trims the buffers in `chunks` to the record batches that overlap the offsets in `range`.
fn slice(chunks: Vec<Bytes>, range: Span) -> Vec<Bytes> {
    let mut kept = Vec::with_capacity(chunks.len());
    for chunk in chunks {
        let (mut at, mut from, mut to) = (0, None, 0);
        for batch in batches(&chunk).map_while(Result::ok) {
            let end = at + batch.total_size();
            if batch.last_offset() >= range.first && batch.base_offset() <= range.last {
                from.get_or_insert(at);
                to = end;
            }
            at = end;
        }
        if let Some(from) = from {
            kept.push(chunk.slice(from..to));
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use wire::record::BatchBuilder;
    use wire::record::control::{EndTransactionMarker, end_transaction_marker};

    use super::*;

    fn batch(base_offset: i64, records: usize, producer: Option<i64>) -> Vec<u8> {
        let mut builder = BatchBuilder::new();
        if let Some(id) = producer {
            builder = builder.producer(id, 0, -1).transactional(true);
        }
        (0..records).for_each(|_| builder.append(0, None, Some(b"value"), &[]));
        let mut bytes = builder.finish();
        wire::record::batch::set_base_offset(&mut bytes, base_offset);
        bytes
    }

    fn marker(base_offset: i64, producer_id: i64, committed: bool) -> Vec<u8> {
        let marker = EndTransactionMarker { committed, producer_id, producer_epoch: 0, coordinator_epoch: 0 };
        let mut bytes = end_transaction_marker(&marker, 0).to_vec();
        wire::record::batch::set_base_offset(&mut bytes, base_offset);
        bytes
    }

    #[test]
    fn markers_and_aborted_batches_are_hidden() {
        let log = [
            batch(0, 5, Some(7)),
            batch(5, 1, None),
            batch(6, 2, Some(8)),
            marker(8, 7, false),
            batch(9, 3, Some(7)),
            marker(12, 7, true),
            marker(13, 8, false),
        ]
        .concat();
        let views = || batches(&log).map_while(Result::ok);
        let firsts = |transactions| hidden(views(), transactions).iter().map(|span| span.first).collect::<Vec<_>>();
        assert_eq!(firsts(&[(7, 0), (8, 6)]), [0, 6, 8, 12, 13]);
        assert_eq!(firsts(&[]), [8, 12, 13]);
        let empty = crate::log::partition::replication::filler(3);
        assert_eq!(hidden(batches(&empty).map_while(Result::ok), &[]), [Span { first: 0, last: 2 }]);
    }

    #[test]
    fn slice_keeps_only_overlapping_batches() {
        let chunks = || vec![Bytes::from([batch(0, 5, None), batch(5, 5, None)].concat()), batch(10, 5, None).into()];
        let offsets = |range: (i64, i64)| {
            let kept = slice(chunks(), Span { first: range.0, last: range.1 });
            let views = kept.iter().flat_map(|chunk| batches(chunk)).map_while(Result::ok);
            views.map(|batch| batch.base_offset()).collect::<Vec<_>>()
        };
        assert_eq!(offsets((0, 14)), [0, 5, 10]);
        assert_eq!(offsets((6, 7)), [5]);
        assert_eq!(offsets((9, 10)), [5, 10]);
        assert!(offsets((15, 20)).is_empty());
    }
}
