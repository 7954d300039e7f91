//! A log's relation to its remote tier.
//!
//! In this module's terms, [`Log::log_start_offset`] is the *local start*: storage and replication know no other.
//! Clients see the [earliest offset](Log::earliest_offset), which is lower while the remote tier has the records in
//! between. Evicting a segment thus only advances the local start. See `engine/docs/tiered-storage.md` for the rules.

use engine_metadata::partitions::NO_EPOCH;

use super::Log;
use crate::log::producers::state::ActiveProducer;

/// The offsets of a partition's remote tier, as the applied metadata has them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct RemoteRange {
    /// The records below this offset are deleted from both tiers. It may exceed `end`.
    pub start: i64,
    /// One past the last uploaded offset.
    pub end: i64,
    /// The leader epoch of the record at `end - 1`.
    pub end_epoch: i32,
    /// True if nothing may be produced or evicted (TS25).
    pub is_frozen: bool,
    /// The local records below this offset are not served, because the store may have others (TS25).
    pub replaced_end: i64,
}

/// Why a log may not be led yet (TS16).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RemoteConflict {
    /// The log must first restart at this offset, below which every offset has been assigned.
    MustResume(i64),
    /// The log has other records than the store, although there was no unclean election.
    Diverged,
}

impl Log {
    /// Returns the log together with its remote tier.
    pub(crate) fn tiers(&self) -> Tiers<'_> {
        Tiers { log: self }
    }

    /// Returns the offsets of the remote tier. They are all 0 if the partition has never had one.
    pub(crate) fn remote(&self) -> RemoteRange {
        self.remote.as_deref().copied().unwrap_or_default()
    }

    pub(crate) fn set_remote(&mut self, range: RemoteRange) {
        let mut has_changed = range != self.remote();
        if planted!(LostMarkOfRemoteStart) {
            has_changed = false;
        }
        if has_changed {
            self.watchers.mark_all();
        }
        self.remote = (range != RemoteRange::default()).then(|| Box::new(range));
        self.producers.forget_revoked_before(range.start);
    }

    /// Returns true if the topic has `remote.storage.enable=true`.
    pub(crate) fn is_tiered(&self) -> bool {
        self.config.tiering.is_some()
    }

    /// Returns the log start offset that clients see, over both tiers.
    pub(crate) fn earliest_offset(&self) -> i64 {
        let start = self.remote().start;
        if self.tiers().has_remote_records() { start } else { start.max(self.log_start_offset()) }
    }
}

/// Decides which records of a log are read from the remote tier, uploaded or evicted.
#[derive(Clone, Copy)]
pub(crate) struct Tiers<'a> {
    log: &'a Log,
}

impl Tiers<'_> {
    /// Returns true if the remote tier has records, and no offset is missing between them and the local ones.
    pub(crate) fn has_remote_records(self) -> bool {
        let RemoteRange { start, end, .. } = self.log.remote();
        start < end && self.log.log_start_offset() <= end
    }

    /// Returns the offset from which clients get the local records. It exceeds the local start only until the records
    /// that an adoption has replaced are evicted.
    pub(crate) fn local_read_start(self) -> i64 {
        self.log.log_start_offset().max(self.log.remote().replaced_end)
    }

    /// Returns true if `offset` can be read only from the remote tier.
    pub(crate) fn is_remote(self, offset: i64) -> bool {
        (self.log.earliest_offset()..self.local_read_start()).contains(&offset)
    }

    /// Returns the offset up to which the local start may advance without losing a record (TS10).
    ///
    /// Equal leader epochs prove that the store has the same records as this log, however stale the metadata is.
    pub(crate) fn evictable_end(self) -> i64 {
        let RemoteRange { start, end, end_epoch, mut is_frozen, .. } = self.log.remote();
        if planted!(EvictsWhileFrozen) {
            is_frozen = false;
        }
        let is_same = end <= self.log.committed_end() && self.log.leader_epochs().epoch_of(end - 1) == Some(end_epoch);
        if start < end && is_same && !is_frozen { end } else { 0 }
    }

    /// Returns the first offset that the next upload must cover.
    pub(crate) fn upload_start(self) -> i64 {
        self.log.pending_start_offset().max(self.log.remote().start).max(self.log.remote().end)
    }

    /// Returns the offset up to which records may be uploaded: all transactions below it are decided (TS8).
    pub(crate) fn uploadable_end(self) -> i64 {
        if planted!(UploadsOpenTransactions) {
            return self.log.committed_end();
        }
        self.log.last_stable_offset()
    }

    /// Returns the size of the records that only the local tier has. A segment that is partly uploaded does not count,
    /// so that retention counts no byte twice.
    pub(crate) fn local_only_bytes(self) -> u64 {
        let mut end = self.log.remote().end;
        if planted!(TiersCountedTwice) {
            end = 0;
        }
        let segments =
            self.log.segments.iter().filter(|segment| segment.base_offset >= end).map(|segment| segment.size);
        segments.sum::<u64>() + if self.log.drained_end_offset >= end { self.log.undrained_bytes() as u64 } else { 0 }
    }

    /// Returns true if writing the batches that are only in the journal would seal a segment of a tiered log (TS9).
    fn would_drain_seal(self) -> bool {
        let active = || self.log.segments.last().filter(|segment| !segment.sealed).map_or(0, |segment| segment.size);
        let undrained = self.log.undrained_bytes() as u64;
        self.log.is_tiered() && undrained > 0 && active() + undrained > self.log.config.segment_bytes
    }

    /// Returns why this log may not be led, if it does not continue the remote tier. `unclean_epoch` is the leader
    /// epoch of the last unclean election.
    pub(crate) fn remote_conflict(self, unclean_epoch: i32) -> Option<RemoteConflict> {
        self.conflict_with(self.log.remote(), unclean_epoch)
    }

    /// Returns true if an adoption may discard a record that is appended now (TS25). A shard gives a log the adopted
    /// pointer before it ends the leadership, so a conflict counts too.
    #[inline]
    pub(crate) fn may_lose_appends(self) -> bool {
        self.log.remote.as_ref().is_some_and(|remote| remote.is_frozen || self.remote_conflict(NO_EPOCH).is_some())
    }

    /// Like [`Self::remote_conflict`], for a remote tier with the offsets `range`.
    pub(crate) fn conflict_with(self, range: RemoteRange, unclean_epoch: i32) -> Option<RemoteConflict> {
        let RemoteRange { start, end, end_epoch, .. } = range;
        if planted!(NoFloorWithoutObjects) && start >= end {
            return None;
        }
        if self.log.log_end_offset() < start.max(end) {
            return Some(RemoteConflict::MustResume(start.max(end)));
        }
        if planted!(RemoteMatchByOffset) {
            return None;
        }
        let differs = start < end
            && self.log.log_start_offset() < end
            && self.log.leader_epochs().epoch_of(end - 1) != Some(end_epoch);
        differs.then_some(if unclean_epoch > end_epoch {
            RemoteConflict::MustResume(end)
        } else {
            RemoteConflict::Diverged
        })
    }

    /// Returns the producers with an open transaction that began below the remote end, each with the offset of its last
    /// record. This log may have lost their markers; only the manifest can tell (TS17).
    pub(crate) fn open_below_remote_end(self) -> Vec<(ActiveProducer, i64)> {
        let end = if self.has_remote_records() { self.log.remote().end } else { 0 };
        self.log.producers.open_since(self.log.bounds.decided..end)
    }

    /// Returns true if this log has the batch that was written at `offset` in the leader epoch `epoch`, or had it
    /// before an eviction. It then also has all earlier batches of that leader's log.
    pub(crate) fn has_batch_of(self, offset: i64, epoch: i32) -> bool {
        offset < self.log.log_end_offset() && self.log.leader_epochs().epoch_of(offset) == Some(epoch)
    }

    /// Returns true if the log is tiered, and its uploads are neither disabled nor frozen.
    pub(crate) fn may_upload(self) -> bool {
        self.log.config().tiering.is_some_and(|tiering| !tiering.is_copy_disabled) && !self.log.remote().is_frozen
    }

    /// Returns the end of the records that a replica is waiting to evict, if they are not uploaded yet.
    pub(crate) fn expedited_end(self) -> Option<i64> {
        Some(self.log.expedited_end.min(self.log.log_end_offset()))
            .filter(|end| *end > self.upload_start() && self.may_upload())
    }

    /// Returns true if the next drain would seal a segment that can then be uploaded.
    pub(crate) fn is_drain_due_for_upload(self) -> bool {
        self.log.is_roll_requested || self.would_drain_seal()
    }
}
