//! The follower side of replication. Batches from the leader go into the same journal, under the same limits, as
//! produced batches.
//!
//! Invariant: there is no await between the replica's decision to accept an append and the write to the log.

use std::rc::Rc;

use bytes::Bytes;

use super::links::Upstream;
use super::log_reset::Mending;
use super::view;
use crate::io::{BYTES_PER_COST, Pace};
use crate::log::partition::replication;
use crate::log::{Log, PartitionId};
use crate::protocol::ErrorCode;
use crate::record::batch::{BatchView, batches};
use crate::replication::Step;
use crate::replication::message::{Answer, Append, Hindrance};
use crate::shard::Shard;
use crate::shard::partition::Partition;

/// The next step in handling an append from the leader.
enum Next {
    Done,
    /// Evaluate the append again, since the log has changed.
    Again,
    /// Wait until there is space for this many bytes, then evaluate the append again.
    Wait(usize),
    Answer(Answer),
}

impl Shard {
    /// Applies an append from the leader, or responds with the reason for rejecting it. Accepted batches are
    /// acknowledged once they are durable.
    pub(super) async fn take_append(
        self: &Rc<Shard>,
        upstream: &Rc<Upstream>,
        id: PartitionId,
        append: &Append,
        chunks: &[Bytes],
        pace: &Pace,
    ) {
        let bytes: usize = chunks.iter().map(Bytes::len).sum();
        upstream.stats.received_bytes.add(bytes as u64);
        pace.spend(1 + bytes / BYTES_PER_COST).await;
        let patience = self.cluster().patience.retry;
        let deadline = self.context.io.now() + patience;
        loop {
            match self.judge_append(upstream, id, append, chunks) {
                Next::Done => return,
                Next::Again => {}
                Next::Answer(answer) => return upstream.answer(id, answer),
                Next::Wait(_) if self.context.io.now() < upstream.hurries_until.get() => {
                    return upstream.answer(id, append.refused(Hindrance::NotReady));
                }
                Next::Wait(size) => match self.wait_for_all(id, size, deadline).await {
                    Ok(()) => {}
                    // The disk is only slow. The leader decides whether this follower lags too much.
                    Err(ErrorCode::RequestTimedOut) => upstream.hurries_until.set(self.context.io.now() + patience),
                    Err(_) => return upstream.answer(id, append.refused(Hindrance::Storage)),
                },
            }
        }
    }

    fn judge_append(
        self: &Rc<Shard>,
        upstream: &Rc<Upstream>,
        id: PartitionId,
        append: &Append,
        chunks: &[Bytes],
    ) -> Next {
        let not_ready = Next::Answer(append.refused(Hindrance::NotReady));
        let mut partitions = self.context.partitions.borrow_mut();
        let Some(partition) = partitions.get_mut(&id) else { return not_ready };
        let Some(it) = partition.replicated.as_mut().filter(|it| it.is_held && !it.is_being_mended) else {
            return not_ready;
        };
        let log = partition.log.borrow();
        // A log that has lost records must not report its position to a leader until the lost part has been truncated,
        // where that is allowed.
        let mut has_lost_some = log.is_suspended() || log.first_damage().is_some();
        if planted!(AckPastHole) {
            has_lost_some = log.is_suspended();
        }
        if it.replica.is_unknown_to_leaders() && has_lost_some {
            if it.replica.may_give_up_log() {
                let at = log.first_damage().unwrap_or(log.log_end_offset());
                self.begin_to_mend(id, it, Mending::Cut { at, or_anew: append.log_start });
            }
            return not_ready;
        }
        let step = it.replica.on_append(upstream.broker(), append, view(&log));
        drop(log);
        if it.replica.leader() == Some(upstream.broker()) {
            (it.upstream, it.leaders_high_watermark) = (Some(upstream.clone()), append.high_watermark);
        }
        let mut mend = |mending| {
            self.begin_to_mend(id, it, mending);
            Next::Answer(append.refused(Hindrance::NotReady))
        };
        let (next, from) = match step {
            Step::Done => (Next::Done, None),
            Step::Answer(answer) => (Next::Answer(answer), None),
            Step::Cut(at) => (mend(Mending::Cut { at, or_anew: append.log_start }), None),
            Step::Empty(start) => (mend(Mending::Empty(start)), None),
            Step::Inherit(bounds) => (mend(Mending::Inherit(bounds)), None),
            Step::Contradicts(at) => {
                // This can happen if the leader's disk was restored from a copy; this log is then the one to keep. No
                // simulated fault may cause it.
                let (name, leader) = (&partition.name, upstream.broker());
                let what = format!("broker {leader} leads {name} but is missing committed records from offset {at} onward \
                     (replication invariant S2: committed records are never truncated)");
                debug_assert!(false, "{what}");
                tracing::error!(
                    "{what}; this replica keeps those records and stops following. If that broker's disk was \
                     restored from a copy, see `corelog cluster mark-restored`"
                );
                (Next::Answer(append.refused(Hindrance::Storage)), None)
            }
            Step::Take(from) => (Next::Again, Some(from)),
        };
        self.follow_up(partition);
        match (from, next) {
            (Some(from), _) => self.append_copies(partition, from, append, chunks),
            (None, Next::Done) => self.follow_start(partition, append),
            (None, next) => next,
        }
    }

    /// Appends the leader's batches starting at offset `from`, until all are written or space runs out.
    fn append_copies(&self, partition: &Partition, from: i64, append: &Append, chunks: &[Bytes]) -> Next {
        let (mut log, home) = (partition.log.borrow_mut(), partition.home());
        assert_eq!(from, log.log_end_offset(), "{}: a follower must append at its log end offset", partition.name);
        let all =
            chunks.iter().flat_map(|chunk| batches(chunk)).map(|batch| batch.expect("a leader must send complete batches"));
        let mut all = all.filter(|batch| batch.base_offset() >= from).peekable();
        while log.log_end_offset() < append.to {
            let (end, filler) = (log.log_end_offset(), &mut Vec::new());
            let batch = all.next_if(|batch| batch.base_offset() == end).unwrap_or_else(|| {
                let gap_end = all.peek().map_or(append.to, BatchView::base_offset);
                assert!(gap_end <= append.bounds.holes, "{}: offset gaps may occur only in the compacted part of a log", partition.name);
                *filler = replication::filler(gap_end - end);
                BatchView::parse(filler).expect("a filler batch must parse")
            });
            let size = batch.total_size();
            // Like the leader, accept coordinator records and markers on a full disk. Otherwise no group could commit
            // offsets and no transaction could complete.
            let is_own = partition.is_internal() || batch.attributes().is_control();
            let is_full = !self.health.takes_appends() || home.is_full();
            if log.is_broken() || is_full && !(is_own && self.health.takes_own_appends()) {
                // Still follow the leader's log start offset, which may be the only way to free space.
                self.give_up_before(&mut log, append.log_start);
                return Next::Answer(append.refused(Hindrance::Storage));
            }
            let has_room = is_full || home.has_room(size) && self.store.tails.has_memory();
            if !(has_room && self.context.journal.has_room(size) && log.has_direct_room()) {
                return if is_full { Next::Answer(append.refused(Hindrance::NotReady)) } else { Next::Wait(size) };
            }
            log.append_copy(&self.context.journal, &batch, append.epoch);
            home.fill(if is_full { 0 } else { size });
        }
        assert_eq!(log.log_end_offset(), append.to, "{}: after an append, the log must end at the append's end offset", partition.name);
        Next::Again
    }

    fn give_up_before(&self, log: &mut Log, start: i64) {
        let start = start.min(log.committed_end());
        if start > log.start_to_be() && self.context.takes_log_starts() && !self.context.failure.is_set() {
            log.advance_start(&self.context.journal, start);
        }
    }

    /// Advances the log start offset to the leader's, but not past the local committed end (replication R19: log start
    /// <= high watermark). Until it gets there, empty appends are rejected so that the leader repeats them.
    fn follow_start(&self, partition: &Partition, append: &Append) -> Next {
        let mut log = partition.log.borrow_mut();
        self.give_up_before(&mut log, append.log_start);
        if log.start_to_be() < append.log_start && append.is_empty() {
            Next::Answer(append.refused(Hindrance::NotReady))
        } else {
            Next::Done
        }
    }
}
