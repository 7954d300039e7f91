//! One partition's log: offsets, producers, epochs, segments and tail.
//!
//! Three ends, each at or below the one before it: the *log end* (next offset to give out), the *durable
//! end* (on stable storage in the journal or a segment), the *drained end* (in a
//! segment; what the journal is no longer needed for once a checkpoint says so). The *committed end* is what anyone may see: the
//! durable end, or less if it is told that other replicas lack something. The *last stable offset* is
//! the committed end, or the first offset of a transaction that has no committed marker. It decides nothing about
//! leaders and does no I/O by itself: [`super::drain`] moves its bytes, [`super::reader`] reads them.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use bytes::Bytes;

use super::activity::{Activities, Activity};
use super::config::LogConfig;
use super::direct::Direct;
use super::directory::Claim;
use super::segments::Segments;
use super::tail::Tail;
use super::undrained::{Undrained, UndrainedTotal};
use crate::log::PartitionId;
use crate::log::journal::Journal;
use crate::log::journal::commit_group::{Entry, EntryKind};
use crate::log::producers::aborted::AbortedTransaction;
use crate::log::producers::cache::ProducerMemory;
use crate::log::producers::changes::ProducerChanges;
use crate::log::producers::state::{Ended, ProducerStates};
use crate::log::recovery::compaction_bounds::Bounds;
use crate::log::recovery::leader_epochs::LeaderEpochs;
use crate::log::recovery::log_checkpoint::{Committed, LogRecord};
use crate::log::segment::chunk::Chunk;
use crate::log::segment::{ActiveSegment, Segment, SegmentName, SegmentWrite};
use crate::record::batch::{BatchView, batches, set_base_offset, set_leader_epoch};

/// A log that its core's tasks share. No borrow is held over an await.
pub(crate) type SharedLog = Rc<RefCell<Log>>;

/// A partition's log on the core that owns it.
pub struct Log {
    /// Which partition.
    pub id: PartitionId,
    /// Whoever reads in it has a clone: one that the log has left goes when nobody has any more.
    pub(super) dir: Rc<Path>,
    pub(super) config: LogConfig,
    ownership: u64,
    log_start_offset: i64,
    /// The latest start that the journal has been given.
    start_to_be: i64,
    log_end_offset: i64,
    durable_end_offset: i64,
    /// All below is committed, if it is durable here; beyond all offsets without other replicas.
    high_watermark: i64,
    /// What a checkpoint is to say of that. Until the log is told anything it is what the last one has said.
    committed: Committed,
    /// Markers below were not noted in `ending`: until they are committed nobody knows what is stable.
    unnoted_end: i64,
    /// What is not durable yet, once more, while other replicas are to be sent it.
    pub(super) unflushed: Option<Tail>,
    pub(super) drained_end_offset: i64,
    pub(super) tail: Tail,
    /// Bytes of the tail's chunks above the drained end.
    undrained: Undrained,
    received_bytes: u64,
    /// How often what is above the drained end was put into the journal once more.
    copies: u32,
    pub(super) segments: Segments,
    producers: ProducerStates,
    /// Transactions whose marker is in the journal and not yet durable, in the order of the markers.
    ending: VecDeque<Ended>,
    /// Aborted transactions whose marker lies above the drained end, in the order of the markers.
    pub(super) aborted: VecDeque<AbortedTransaction>,
    epochs: LeaderEpochs,
    damaged: Vec<(i64, i64)>,
    suspended: bool,
    /// See [`Log::is_broken`].
    broken: bool,
    /// Whether the checkpoint lacks something of this log.
    pub(super) dirty: bool,
    /// The background activities that are running on this log.
    pub(super) activities: Activities,
    /// How far it is compacted.
    pub(super) bounds: Bounds,
    /// How often its end was cut off, and how often durably.
    cuts: (u32, u32),
    /// How many runs were written anew since the start.
    repairs: u32,
    /// Whether files were made or renamed since the directory was last synced.
    pub(super) directory_dirty: bool,
    /// What is known of its directory.
    pub(super) claim: Claim,
    /// Whether housekeeping looks at it in each round, and when it writes a checkpoint.
    watched: [bool; 2],
    /// What of it counts for the core, in bytes.
    counted_bytes: u64,
    /// Bytes of segments that it has forgotten, and whose files may still be there.
    unremoved_bytes: u64,
    /// Whether the topic has been deleted: nothing is written for it any more.
    pub(super) deleted: bool,
    /// What goes past the journal.
    pub(super) direct: Direct,
    /// Bytes that have gone past the journal since the last checkpoint: the next start would read them.
    pub(super) extent_bytes: u64,
    /// Those of them of which a checkpoint that is being written says that they are in a segment.
    pub(super) flushed_extent_bytes: u64,
}

/// A core's list of logs with pending work. Each log tracks its own membership, so an append needs no search.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DirtyList {
    /// The logs that each housekeeping round visits.
    Housekeeping,
    /// The logs that the next checkpoint visits.
    Checkpoint,
}

/// So many are counted for a reader whom a transaction keeps from them.
const CHUNKS_COUNTED: usize = 1000;

/// Where a batch was put.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Appended {
    /// The offset of its first record.
    pub base_offset: i64,
    /// One past the offset of its last record: durable when the log's durable end has reached it.
    pub end_offset: i64,
}

/// What a log has in segments below an offset.
pub(in crate::log) struct Below {
    /// The offset.
    pub at: i64,
    /// The first segment that is not as it was: it goes, and all after it.
    pub first_gone: SegmentName,
    /// What stays of it.
    pub last: Option<Segment>,
    /// The producers that were known there.
    pub producers: ProducerChanges,
}

impl Log {
    /// The log as a checkpoint's record has it; its directory is `dir`. Entries of the journal follow by
    /// [`Log::replay`].
    pub(crate) fn restore(record: LogRecord, dir: PathBuf, config: LogConfig) -> Log {
        let end = record.drained_end_offset.max(record.damaged.last().map_or(0, |range| range.1));
        let claim = if record.segments.is_empty() { Claim::None } else { Claim::Unchecked };
        let mut producers = ProducerStates::restore(record.producers);
        if planted!(ForgetProducerState) {
            producers = ProducerStates::default();
        }
        Log {
            id: record.id,
            dir: dir.into(),
            config,
            ownership: record.ownership,
            log_start_offset: record.log_start_offset,
            start_to_be: record.log_start_offset,
            log_end_offset: end,
            durable_end_offset: end,
            high_watermark: i64::MAX,
            committed: record.committed,
            unnoted_end: end,
            unflushed: None,
            drained_end_offset: record.drained_end_offset,
            tail: Tail::default(),
            undrained: Undrained::default(),
            received_bytes: 0,
            copies: 0,
            segments: Segments::restore(record.segments),
            producers,
            ending: VecDeque::new(),
            aborted: VecDeque::new(),
            epochs: record.epochs,
            damaged: record.damaged,
            suspended: record.suspended,
            broken: false,
            dirty: false,
            activities: Activities::default(),
            bounds: record.bounds.at_start(),
            cuts: (record.cut, record.cut),
            repairs: 0,
            directory_dirty: false,
            claim,
            watched: [false; 2],
            counted_bytes: 0,
            unremoved_bytes: 0,
            deleted: false,
            direct: Direct::default(),
            extent_bytes: 0,
            flushed_extent_bytes: 0,
        }
    }

    /// What holds whenever an end has moved.
    fn check_ends(&self) {
        let (drained, durable, end) = (self.drained_end_offset, self.durable_end_offset, self.log_end_offset);
        assert!(
            drained <= durable && durable <= end,
            "{}: in segments {drained}, durable {durable}, end {end}",
            self.id
        );
    }

    /// The first offset.
    pub(crate) fn log_start_offset(&self) -> i64 {
        self.log_start_offset
    }

    /// The first offset, or what it will be when the journal has said so durably.
    pub(crate) fn start_to_be(&self) -> i64 {
        self.start_to_be.max(self.log_start_offset)
    }

    /// The next offset to give out.
    pub(crate) fn log_end_offset(&self) -> i64 {
        self.log_end_offset
    }

    /// One past the last offset on stable storage.
    pub(crate) fn durable_end_offset(&self) -> i64 {
        self.durable_end_offset
    }

    /// One past the last offset that is on stable storage of all replicas that count.
    pub(crate) fn committed_end(&self) -> i64 {
        self.durable_end_offset.min(self.high_watermark.max(self.log_start_offset))
    }

    /// What the replicas have agreed on.
    pub(crate) fn set_committed(&mut self, committed: Committed) {
        self.committed = committed;
        if std::mem::replace(&mut self.high_watermark, committed.high_watermark) == i64::MAX {
            // The start has taken all that it found for committed.
            self.unnoted_end = self.log_end_offset;
        }
        self.forget_ended();
    }

    /// What they had agreed on before the start. A log that has lost something is going to be cut, wherever that was.
    pub(crate) fn committed_before(&self) -> Committed {
        if self.suspended || !self.damaged.is_empty() { Committed::NOTHING } else { self.committed }
    }

    fn forget_ended(&mut self) {
        while self.ending.front().is_some_and(|ended| ended.marker_offset < self.committed_end()) {
            self.ending.pop_front();
        }
    }

    /// One past the last offset that no open transaction holds back, of those that are committed. A transaction
    /// is open until its marker is committed.
    pub(crate) fn last_stable_offset(&self) -> i64 {
        let committed_end = self.committed_end();
        let Bounds { mut holes, mut decided, .. } = self.bounds;
        if planted!(CleansBelowHoles) {
            holes = 0;
        }
        if planted!(TransactionsStayOpen) {
            decided = 0;
        }
        if committed_end < self.unnoted_end.max(holes) {
            return self.log_start_offset;
        }
        let ending = self.ending.iter().map(|ended| ended.first_offset);
        // K9: a replica may have missed a commit marker that compaction has removed on the leader.
        let open = self.producers.first_open_offset_beyond(decided).into_iter().chain(ending).min();
        if planted!(StableOffsetAheadOfOpenTransaction) {
            return committed_end;
        }
        match open {
            Some(offset) => committed_end.min(offset.max(self.log_start_offset)),
            None => committed_end,
        }
    }

    /// The producers as of the log end.
    pub(crate) fn producers(&mut self) -> &mut ProducerStates {
        &mut self.producers
    }

    /// Remembers what a batch says of its producer.
    fn note_producer(&mut self, batch: &BatchView<'_>, base_offset: i64) {
        if let Some(ended) = self.producers.note(batch, base_offset) {
            self.ending.push_back(ended);
            self.aborted.extend(ended.aborted);
        }
    }

    /// The batches before `end_offset` are lost. A transaction that was open before them may have ended there, and the next
    /// marker of its producer would be taken for its own.
    fn note_lost(&mut self, end_offset: i64) {
        if planted!(LostMarkerForgotten) {
            return;
        }
        let open = self.producers.first_open_offset();
        self.aborted.extend(open.map(|first_offset| AbortedTransaction::unknown(first_offset, end_offset)));
    }

    /// From now on its producers are remembered in `memory`, as long as there is room.
    pub(crate) fn count_producers_in(&mut self, memory: &ProducerMemory) {
        self.producers.count_in(memory);
    }

    /// Where producers are remembered.
    pub(crate) fn producer_memory(&self) -> ProducerMemory {
        self.producers.memory().clone()
    }

    /// The leader epochs.
    pub(crate) fn epochs(&mut self) -> &mut LeaderEpochs {
        &mut self.epochs
    }

    /// The same, to look at.
    pub(crate) fn leader_epochs(&self) -> &LeaderEpochs {
        &self.epochs
    }

    /// Its segments, oldest first.
    pub(crate) fn segments(&self) -> &[Segment] {
        &self.segments
    }

    #[cfg(test)]
    pub(in crate::log) fn segments_mut(&mut self) -> &mut [Segment] {
        self.segments.list_mut()
    }

    /// The active segment, if it is open and has this name.
    pub(in crate::log) fn active_segment_named(&mut self, name: SegmentName) -> Option<&mut ActiveSegment> {
        self.segments.active.as_deref_mut().filter(|active| active.segment.name() == name)
    }

    /// One past the last tombstone or abort marker that compaction has removed: what tells of aborted records before it may be
    /// gone, and they with it.
    pub(crate) fn gone_to(&self) -> i64 {
        self.bounds.gone
    }

    /// Whether no start would look for files of segments that it does not have.
    pub(crate) fn is_as_checkpointed(&self) -> bool {
        self.segments.are_as_checkpointed() || self.deleted
    }

    /// Whether the segment is still one of its own.
    pub(in crate::log) fn has_segment(&self, name: SegmentName) -> bool {
        self.segments.has(name)
    }

    /// Whether it is a loss that the segment's files are gone.
    pub(in crate::log) fn misses(&self, name: SegmentName) -> bool {
        self.has_segment(name) && !self.deleted
    }

    /// Its directory.
    pub(crate) fn dir(&self) -> &Rc<Path> {
        &self.dir
    }

    /// Whether the log's directory may exist. The directory is created with the first segment.
    pub(in crate::log) fn may_have_dir(&self) -> bool {
        // One that had a segment once, and has none now, may have a directory.
        self.claim != Claim::None || self.drained_end_offset > 0
    }

    /// All of its files are in that directory, and have their names there durably.
    pub(in crate::log) fn moved_to(&mut self, dir: Rc<Path>) {
        assert!(
            self.is_running(Activity::Move) && !self.has_open_segment(),
            "{}: a log is moved when it is still",
            self.id
        );
        (self.dir, self.claim, self.directory_dirty) = (dir, Claim::Own, false);
    }

    /// Whether its batches cannot be put into a segment: the journal keeps what there is, and no more is taken.
    pub(crate) fn is_broken(&self) -> bool {
        self.broken
    }

    /// Whether a drain has failed by the fault of the log's own files; gives whether that is news.
    pub(crate) fn set_broken(&mut self, broken: bool) -> bool {
        self.undrained.set_broken(broken);
        if planted!(UnwritablePartitionHoldsMemory) {
            self.undrained.set_broken(false);
        }
        std::mem::replace(&mut self.broken, broken) != broken
    }

    /// Whether no produce is taken until an operator accepts a loss.
    pub(crate) fn is_suspended(&self) -> bool {
        self.suspended
    }

    /// How often it was cut, and how often repaired: what was copied of its segments before may differ from them.
    pub(in crate::log) fn rewrites(&self) -> (u32, u32) {
        (self.cut_number(), self.repairs)
    }

    /// Records that a repair has rewritten part of a segment, so that a move in progress copies the segments again.
    pub(in crate::log) fn on_repaired(&mut self) {
        self.repairs += 1;
    }

    /// The damaged range that holds `offset`, if one does.
    pub(crate) fn damage_at(&self, offset: i64) -> Option<(i64, i64)> {
        self.damaged.iter().copied().find(|(from, to)| (*from..*to).contains(&offset))
    }

    /// Where the first damaged range after `offset` begins; beyond all offsets if there is none.
    pub(crate) fn damage_above(&self, offset: i64) -> i64 {
        self.damaged.iter().map(|range| range.0).filter(|from| *from > offset).min().unwrap_or(i64::MAX)
    }

    /// The effective topic configuration.
    pub(in crate::log) fn config(&self) -> &LogConfig {
        &self.config
    }

    /// New values of the topic's configs.
    pub(crate) fn configure(&mut self, config: LogConfig) {
        self.config = config;
    }

    /// One past the last offset that is in a segment.
    pub(crate) fn drained_end_offset(&self) -> i64 {
        self.drained_end_offset
    }

    /// Whether the checkpoint lacks something of the log that no start could do without.
    pub(crate) fn is_changed(&self) -> bool {
        self.dirty
    }

    /// Whether the checkpoint lacks something of the log. That a producer has been forgotten is written down with the next
    /// change: the next start would only have to forget it again.
    pub(crate) fn is_dirty(&self) -> bool {
        self.dirty || self.producers.has_forgotten()
    }

    /// Whether a segment is open for more batches.
    pub(crate) fn has_open_segment(&self) -> bool {
        self.segments.active.is_some()
    }

    /// Whether a drain or a flush is under way.
    pub(crate) fn is_draining(&self) -> bool {
        !self.may_begin(Activity::Write)
    }

    /// The topic is gone: nothing more is written for the log.
    pub(crate) fn mark_deleted(&mut self) {
        self.deleted = true;
    }

    /// Drops so many of a deleted log's chunks; whether there are more. With the last one all goes that the log has of its core,
    /// however long somebody still has hold of it.
    pub(crate) fn drop_chunks(&mut self, chunks: usize) -> bool {
        assert!(self.deleted && !self.is_draining(), "{}: its records are wanted", self.id);
        let has_more = self.tail.drop_first(chunks);
        if !has_more {
            self.undrained.sub(self.undrained.bytes());
            self.undrained.set_direct(0);
            self.segments.close();
        }
        has_more
    }

    /// Whether the topic is gone.
    pub(crate) fn is_deleted(&self) -> bool {
        self.deleted
    }

    /// The durable chunks that are not yet completely in a segment, oldest first.
    pub(in crate::log) fn undrained_chunks(&self) -> impl Iterator<Item = &Chunk> {
        self.tail.from(self.drained_end_offset)
    }

    /// Whether something is durable in the journal alone.
    pub(super) fn has_undrained(&self) -> bool {
        self.undrained_chunks().next().is_some()
    }

    /// Whether producers are remembered only because the ends of their transactions are in no segment yet.
    pub(crate) fn holds_producers(&self) -> bool {
        self.producers.holds_ended()
    }

    /// Bytes that are durable in the journal alone.
    pub(crate) fn undrained_bytes(&self) -> usize {
        self.undrained.bytes()
    }

    /// Bytes of the log, in segments and in the journal alone.
    pub(crate) fn size_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.size).sum::<u64>() + self.undrained_bytes() as u64
    }

    /// Bytes that it has in segments, but for those that are given up; none once its topic is gone.
    pub(crate) fn stored_bytes(&self) -> u64 {
        let start = self.start_to_be();
        let stays = |segment: &&Segment| !self.deleted && segment.end_offset > start;
        self.segments.iter().filter(stays).map(|segment| segment.size).sum()
    }

    /// Returns the core's `total` of stored bytes, with this log's previous share replaced by its current share.
    pub(crate) fn recount_stored_bytes(&mut self, total: u64) -> u64 {
        let bytes = self.stored_bytes();
        total - std::mem::replace(&mut self.counted_bytes, bytes) + bytes
    }

    /// Bytes of segments that are given up and that it has not forgotten yet.
    pub(crate) fn given_up_bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.size).sum::<u64>() - self.stored_bytes()
    }

    /// What had become durable when the log ended at `offset`, in bytes of records since it was opened; `None` if that is not in
    /// memory any more, or if very much has come since.
    pub(crate) fn received_before(&self, offset: i64) -> Option<u64> {
        let above = self.tail.bytes_from(offset, CHUNKS_COUNTED)? as u64;
        Some(self.received_bytes.saturating_sub(above))
    }

    /// The oldest journal file that the log still needs.
    pub(crate) fn oldest_journal_file(&self) -> Option<u64> {
        let files = self.undrained_chunks().map(|chunk| chunk.file_sequence);
        if planted!(RecycledByEnd) {
            return files.max();
        }
        files.min()
    }

    /// From now on appends go past the journal; true if the caller must see to [`super::direct::write_waiting`]. Not
    /// before something of the log is durable: a directory of which neither journal nor checkpoint knows would look, to
    /// the next start, as if they had been lost.
    pub(crate) fn open_direct(&mut self) -> bool {
        self.durable_end_offset > 0 && self.direct.open()
    }

    /// Whether another append may wait for its segment; always, if none does.
    pub(crate) fn has_direct_room(&self) -> bool {
        self.direct.has_room()
    }

    /// Bytes that have gone past the journal since the last checkpoint.
    pub(crate) fn extent_bytes(&self) -> u64 {
        self.extent_bytes
    }

    /// The checkpoint that holds what the last flush gave is durable.
    pub(crate) fn on_checkpoint(&mut self) {
        self.segments.on_checkpoint();
        let flushed = std::mem::take(&mut self.flushed_extent_bytes);
        assert!(flushed <= self.extent_bytes, "what is flushed went past the journal");
        self.extent_bytes -= flushed;
    }

    /// Gives a checked batch the next offsets and puts it into the journal, which must have room, or to what waits to
    /// go past it.
    pub(crate) fn append(&mut self, journal: &Journal, batch: &BatchView<'_>, leader_epoch: i32) -> Appended {
        let base_offset = self.log_end_offset;
        let end_offset = base_offset + i64::from(batch.last_offset_delta()) + 1;
        assert!(end_offset > base_offset, "a batch takes offsets");
        self.epochs.assign(leader_epoch, base_offset);
        self.note_producer(batch, base_offset);
        let complete = |bytes: &mut [u8]| {
            set_base_offset(bytes, base_offset);
            set_leader_epoch(bytes, leader_epoch);
        };
        if let Some(unflushed) = &mut self.unflushed {
            let mut bytes = batch.bytes().to_vec();
            complete(&mut bytes);
            unflushed.push(Chunk { base_offset, end_offset, bytes: bytes.into(), file_sequence: 0, received_s: 0 });
        }
        if self.direct.is_open() {
            self.direct.push(base_offset, end_offset, batch.bytes(), complete);
            self.count_direct();
        } else {
            let entry = self.entry(EntryKind::Append, base_offset, end_offset, 0);
            journal.append(entry, batch.bytes(), complete);
        }
        self.log_end_offset = end_offset;
        self.check_ends();
        Appended { base_offset, end_offset }
    }

    /// Puts into the journal, which must have room, that the log begins at `log_start_offset` from now on. It
    /// does when the entry is durable: a start that was seen never goes back.
    ///
    /// # Panics
    /// If records that are not durable would be given up.
    pub(crate) fn advance_start(&mut self, journal: &Journal, log_start_offset: i64) {
        assert!(log_start_offset <= self.committed_end(), "only what is committed is given up");
        self.start_to_be = self.start_to_be.max(log_start_offset);
        journal.append(self.entry(EntryKind::LogStart, log_start_offset, log_start_offset, 0), &[], |_| {});
        if planted!(StartAheadOfJournal) {
            self.start_at(log_start_offset);
        }
    }

    /// The log begins there, if it has not begun later already.
    pub(in crate::log) fn start_at(&mut self, log_start_offset: i64) {
        self.log_start_offset = self.log_start_offset.max(log_start_offset);
        assert!(self.log_start_offset <= self.durable_end_offset, "a log begins within what is durable");
        self.epochs.begin_at(self.log_start_offset);
        // What lies at the end says which offsets are taken.
        let (start, drained) = (self.log_start_offset, self.drained_end_offset);
        self.damaged.retain(|range| range.1 > start || range.1 > drained);
        self.dirty = true;
    }

    /// Forgets the segments all of whose offsets lie before the log's start; gives their bytes, `None` if there were none.
    pub(crate) fn forget_old_segments(&mut self) -> Option<u64> {
        if !self.is_draining() {
            self.pass_to_start();
        }
        let given_up = self.segments.give_up(self.old_segments());
        self.dirty |= given_up.is_some();
        self.unremoved_bytes += given_up.unwrap_or(0);
        given_up
    }

    /// Bytes of segments that the log no longer lists but whose files may still use disk space.
    pub(crate) fn unremoved_bytes(&self) -> u64 {
        self.unremoved_bytes
    }

    /// Records that a prune has finished. `bytes` is the value of [`Log::unremoved_bytes`] when the prune began.
    pub(crate) fn on_pruned(&mut self, bytes: u64) {
        // Somebody else may have tried at the same time.
        self.unremoved_bytes = self.unremoved_bytes.saturating_sub(bytes);
    }

    /// Applies `change` to the receive time, in seconds, of every segment and every chunk of the tail.
    pub(in crate::log) fn change_ages(&mut self, change: impl Fn(u32) -> u32) {
        self.dirty |= self.segments.change_ages(&change);
        self.tail.change_ages(change);
    }

    /// Sets the receive time of a segment whose checkpoint did not record one.
    pub(in crate::log) fn note_age(&mut self, base_offset: i64, received_s: u32) {
        self.segments.note_age(base_offset, received_s);
        self.dirty = true;
    }

    /// Whether its topic's `cleanup.policy` has `compact`.
    pub(crate) fn is_compacted(&self) -> bool {
        self.config.compaction.is_some()
    }

    /// Below this its segments may hold less than it had. A follower has its leader's K also for what is in no segment yet.
    pub(super) fn compacted_end(&self) -> i64 {
        self.bounds.decided.min(self.drained_end_offset)
    }

    /// A pass begins over all below `end` (rule K2). The log is not cut there any more: a key that the pass has noted would go with
    /// the cut, and its earlier values with the pass.
    pub(in crate::log) fn expect_holes(&mut self, end: i64) {
        assert!(end <= self.last_stable_offset(), "{}: only what is decided is compacted", self.id);
        let mut holes = self.committed_end();
        if planted!(HolesAtTheBound) {
            holes = end;
        }
        self.bounds.holes = self.bounds.holes.max(holes);
        self.bounds.decided = self.bounds.decided.max(end);
    }

    /// Records the end of a compaction pass, with the new values of [`Bounds::settled`] and [`Bounds::clean`].
    pub(in crate::log) fn on_compacted(&mut self, settled: i64, clean: i64) {
        self.bounds = Bounds { settled, clean, ..self.bounds };
        self.dirty = true;
    }

    /// Records that compaction has removed tombstones or abort markers, the last one just before `end_offset`.
    pub(in crate::log) fn on_tombstones_removed(&mut self, end_offset: i64) {
        self.bounds.gone = self.bounds.gone.max(end_offset);
        self.dirty = true;
    }

    /// Whether these segments are still the log's.
    pub(in crate::log) fn has_segments(&self, segments: &[Segment]) -> bool {
        !self.deleted && self.segments.place_of(segments).is_some()
    }

    /// Compaction has written these anew, as that one, or as nothing; false if they are not the log's any more.
    pub(in crate::log) fn replace_segments(&mut self, old: &[Segment], new: Option<Segment>) -> bool {
        let Some(at) = self.segments.place_of(old).filter(|_| !self.deleted) else { return false };
        self.segments.replace(at, old, new);
        self.dirty = true;
        true
    }

    /// How many segments lie before the log's start.
    fn old_segments(&self) -> usize {
        self.segments.old(self.log_start_offset, self.drained_end_offset, self.is_draining())
    }

    /// A log that was given up to its end needs no segment for what is in none yet. No drain is under way, or the caller's own.
    /// (Where something is left all of it is drained: as in Kafka a deleted record may still be the one with the greatest time.)
    pub(super) fn pass_to_start(&mut self) {
        if self.log_start_offset < self.durable_end_offset {
            return;
        }
        let (from, mut end, mut bytes) = (self.drained_end_offset, self.drained_end_offset, 0);
        for chunk in self.tail.from(from).take_while(|chunk| chunk.end_offset <= self.log_start_offset) {
            for batch in batches(&chunk.bytes) {
                let batch = batch.expect("a journal entry holds whole batches");
                if batch.base_offset() >= from {
                    self.producers.note_drained(&batch, batch.base_offset());
                    bytes += batch.total_size();
                }
            }
            end = chunk.end_offset;
        }
        if end == from {
            return;
        }
        self.undrained.sub(bytes);
        self.copies = 0;
        self.aborted.retain(|aborted| aborted.last_offset >= end);
        self.drained_end_offset = end;
        self.dirty = true;
        self.check_ends();
    }

    /// Whether something of it is in no segment, or in one that is to go: otherwise it is as its checkpoint says, or will.
    pub(crate) fn needs_housekeeping(&self) -> bool {
        let has_undrained = self.undrained.bytes() > 0 || self.extent_bytes > 0;
        let is_changing = self.is_running(Activity::Compact) || self.is_being_cut() || self.direct.is_open();
        !self.deleted && (has_undrained || self.broken || is_changing || self.old_segments() > 0)
    }

    /// Whether the log is marked as a member of `list`.
    pub(crate) fn is_listed(&self, list: DirtyList) -> bool {
        self.watched[list as usize]
    }

    /// Marks the log as a member of `list`. Returns true if it was not a member, so the caller must add it.
    pub(crate) fn join_list(&mut self, list: DirtyList) -> bool {
        !std::mem::replace(&mut self.watched[list as usize], true)
    }

    /// Ends the log's membership of `list` unless work is left. Returns true if the caller must keep the log listed.
    pub(crate) fn retain_in_list(&mut self, list: DirtyList) -> bool {
        let has_work = match list {
            DirtyList::Housekeeping => self.needs_housekeeping(),
            DirtyList::Checkpoint => !self.deleted && (self.is_dirty() || self.needs_housekeeping()),
        };
        self.watched[list as usize] = has_work;
        has_work
    }

    pub(super) fn entry(&self, kind: EntryKind, base_offset: i64, end_offset: i64, received_s: u32) -> Entry {
        let (id, ownership, cut) = (self.id, self.ownership, self.cuts.0);
        Entry { kind, id, ownership, base_offset, end_offset, received_s, cut, length: 0, crc: 0 }
    }

    /// Puts the oldest chunks into the journal once more, so that older files are not kept for them.
    pub(crate) fn copy_forward(&mut self, journal: &Journal, chunk: &Chunk) {
        self.copies += 1;
        let entry = self.entry(EntryKind::Append, chunk.base_offset, chunk.end_offset, chunk.received_s);
        match self.broken {
            true => journal.append_copy(entry, &chunk.bytes),
            false => journal.append(entry, &chunk.bytes, |_| {}),
        }
    }

    /// How often what is in no segment yet was put into the journal once more, since the last news of the log.
    pub(crate) fn copies(&self) -> u32 {
        self.copies
    }

    /// From now on what is in no segment yet is counted in `total` as well, as long as the log is in memory.
    pub(crate) fn count_undrained_in(&mut self, total: &UndrainedTotal) {
        self.undrained.count_in(total, self.broken);
    }

    /// Chunks that only journal files before `file_sequence` hold.
    pub(crate) fn chunks_before_file(&self, file_sequence: u64) -> Vec<Chunk> {
        let undrained = self.undrained_chunks();
        undrained.filter(|chunk| chunk.file_sequence < file_sequence).cloned().collect()
    }

    /// An entry of this log has become durable in a journal file; gives the records that it stands for.
    pub(crate) fn on_durable(&mut self, entry: &Entry, bytes: Bytes, file_sequence: u64) -> Bytes {
        match entry.kind {
            // The log was emptied since.
            EntryKind::LogStart if entry.ownership < self.ownership => return Bytes::new(),
            EntryKind::LogStart => {
                self.start_at(entry.base_offset);
                return Bytes::new();
            }
            EntryKind::Cut => {
                assert!(entry.cut > self.cuts.1, "{}: a cut's number grows", self.id);
                self.cuts.1 = entry.cut;
                return Bytes::new();
            }
            // A copy that was under way when the log was cut: what is left of it is known.
            EntryKind::Append | EntryKind::Extent if entry.cut < self.cuts.0 => return Bytes::new(),
            EntryKind::Append | EntryKind::Extent => {}
        }
        let chunk = match entry.kind {
            EntryKind::Extent => self.direct.durable(entry, file_sequence),
            _ => {
                let Entry { base_offset, end_offset, received_s, .. } = *entry;
                Chunk { base_offset, end_offset, bytes, file_sequence, received_s }
            }
        };
        if entry.kind == EntryKind::Extent {
            self.count_direct();
        }
        let bytes = chunk.bytes.clone();
        if entry.base_offset < self.durable_end_offset {
            self.tail.moved(chunk);
        } else {
            assert_eq!(entry.base_offset, self.durable_end_offset, "{}: what is durable has no gap", self.id);
            self.undrained.add(bytes.len());
            self.received_bytes += bytes.len() as u64;
            self.copies = 0;
            self.tail.push(chunk);
            self.durable_end_offset = entry.end_offset;
            self.check_ends();
            self.forget_ended();
            self.unflushed.iter_mut().for_each(|unflushed| unflushed.evict_before(entry.end_offset));
        }
        bytes
    }

    /// As if it had been appended, and were durable in the journal's first file.
    #[cfg(test)]
    pub(crate) fn append_durable(&mut self, entry: &Entry, bytes: Bytes) {
        self.log_end_offset = entry.end_offset;
        self.on_durable(entry, bytes, 1);
    }

    /// Whether all that was appended is on stable storage, and nothing is on its way past the journal.
    pub(in crate::log) fn is_settled(&self) -> bool {
        self.deleted || (self.durable_end_offset == self.log_end_offset && !self.direct.is_open())
    }

    /// How often its end was cut off.
    pub(crate) fn cut_number(&self) -> u32 {
        self.cuts.0
    }

    /// Whether it takes no batches because its end is being cut off.
    pub(crate) fn is_being_cut(&self) -> bool {
        self.is_running(Activity::Truncate)
    }

    /// Whether no cut is on its way to stable storage.
    pub(in crate::log) fn is_cut_durable(&self) -> bool {
        self.deleted || self.cuts.0 == self.cuts.1
    }

    /// Whether the log can end at `at`.
    pub(in crate::log) fn check_cut(&self, at: i64) -> io::Result<()> {
        if at < self.start_to_be().max(self.bounds.holes) {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "the log cannot be cut there, only made anew"));
        }
        Ok(())
    }

    /// Rounds `offset` down to the start of its batch, if that batch is in the tail.
    pub(in crate::log) fn batch_boundary(&self, offset: i64) -> i64 {
        self.tail.boundary(offset)
    }

    /// Records that the files of a truncated segment have been shortened to the segment's size.
    pub(in crate::log) fn on_excess_removed(&mut self, name: SegmentName) {
        self.segments.lost_excess(name);
        self.dirty = true;
    }

    /// Hides the log's changes from the next checkpoint. Only a planted bug may call this.
    pub(in crate::log) fn skip_next_checkpoint(&mut self) {
        self.dirty = false;
    }

    /// Cuts off what is at and above `at`, and puts that into the journal, which must have room; gives the log's end. Where a
    /// part of what is drained goes, what is left of it is `below`, and what that leaves out of a run.
    pub(in crate::log) fn cut_off(&mut self, journal: &Journal, at: i64, below: Option<(Below, Option<Chunk>)>) -> i64 {
        assert!(
            self.is_being_cut() && self.is_settled() && self.is_draining(),
            "{}: a log is cut when it is still",
            self.id
        );
        self.cuts.0 += 1;
        match below {
            None => {
                self.tail.cut(at);
                journal.append(self.entry(EntryKind::Cut, at, at, 0), &[], |_| {});
                let producers = self.producers.at_drained_end();
                self.producers.go_back(producers);
                self.end_at_offset(at);
            }
            Some((below, rest)) => {
                let from = below.at;
                let end = rest.as_ref().map_or(from, |rest| rest.end_offset);
                assert!(from <= end && end <= at, "a cut takes what it is to");
                journal.append(self.entry(EntryKind::Cut, from, end, 0), &[], |_| {});
                self.end_at(below);
                if let Some(rest) = rest {
                    if planted!(RestApart) {
                        journal.write_group();
                    }
                    if !planted!(CutForgetsRestOfRun) {
                        let entry = self.entry(EntryKind::Append, rest.base_offset, end, rest.received_s);
                        journal.append(entry, &rest.bytes, |_| {});
                    }
                    self.tail.push(Chunk { file_sequence: journal.current_file_sequence(), ..rest });
                    self.end_at_offset(end);
                }
            }
        }
        self.log_end_offset
    }

    /// The segments end there from now on, and the log with them.
    pub(in crate::log) fn end_at(&mut self, below: Below) {
        let Below { at, first_gone, last, producers } = below;
        self.segments.end_before(first_gone, last);
        self.drained_end_offset = at;
        self.tail = Tail::default();
        self.producers.go_back(producers);
        self.end_at_offset(at);
    }

    /// What is known of the log above its drained end is what the tail has up to `end`.
    fn end_at_offset(&mut self, end: i64) {
        (self.log_end_offset, self.durable_end_offset) = (end, end);
        self.epochs = self.epochs.before(end.max(self.log_start_offset + 1));
        self.damaged.retain(|range| range.0 < end);
        self.damaged.last_mut().into_iter().for_each(|last| last.1 = last.1.min(end));
        self.aborted.clear();
        let (drained_end, mut undrained) = (self.drained_end_offset, 0);
        let chunks: Vec<Chunk> = self.tail.from(drained_end).cloned().collect();
        for batch in chunks.iter().flat_map(|chunk| batches(&chunk.bytes)) {
            let batch = batch.expect("a journal entry holds whole batches");
            if batch.base_offset() >= drained_end {
                if self.damage_at(batch.base_offset() - 1).is_some() && batch.base_offset() > drained_end {
                    self.note_lost(batch.base_offset());
                }
                self.epochs.assign(batch.partition_leader_epoch(), batch.base_offset());
                self.note_producer(&batch, batch.base_offset());
                undrained += batch.total_size();
            }
        }
        if self.damage_at(end - 1).is_some() && end > drained_end {
            self.note_lost(end);
        }
        self.ending.clear();
        self.unnoted_end = end;
        self.undrained.sub(self.undrained.bytes());
        self.undrained.add(undrained);
        (self.dirty, self.copies) = (true, 0);
        self.check_ends();
    }

    /// It holds nothing any more, and goes on at `start`. What the journal has of it is of an earlier ownership, once a checkpoint says so.
    pub(in crate::log) fn begin_anew(&mut self, start: i64) {
        assert!(
            self.is_being_cut() && self.is_settled() && self.is_draining(),
            "{}: a log is emptied when it is still",
            self.id
        );
        self.ownership += 1;
        // By that number copies are told that were under way.
        self.cuts = (self.cuts.0 + 1, self.cuts.0 + 1);
        self.segments.give_up(self.segments.len());
        (self.log_start_offset, self.start_to_be, self.drained_end_offset) = (start, start, start);
        (self.tail, self.epochs, self.damaged, self.bounds) = Default::default();
        self.producers.go_back(ProducerChanges::default());
        self.suspended = false;
        self.end_at_offset(start);
    }

    /// Takes over what recovery found above the drained end: it goes into this start's journal, under an
    /// ownership of its own, and counts as durable when that has it.
    pub(crate) fn adopt(&mut self, journal: &Journal, entry: &Entry, bytes: &Bytes) {
        for batch in batches(bytes) {
            let batch = batch.expect("recovery hands on whole batches");
            self.forget_empty_epochs(batch.base_offset());
            self.epochs.assign(batch.partition_leader_epoch(), batch.base_offset());
            if planted!(ForgetProducerState) {
                continue;
            }
            self.note_producer(&batch, batch.base_offset());
        }
        let entry = self.entry(EntryKind::Append, entry.base_offset, entry.end_offset, entry.received_s);
        assert_eq!(entry.base_offset, self.log_end_offset, "{}: what a start takes over has no gap", self.id);
        self.log_end_offset = entry.end_offset;
        journal.append(entry, bytes, |_| {});
    }

    /// The ownership number of this start.
    pub(crate) fn set_ownership(&mut self, ownership: u64) {
        assert!(ownership > self.ownership, "an ownership number grows");
        self.ownership = ownership;
        self.dirty = true;
    }

    /// Marks offsets up to `end` as damaged: they lie at the log's end and belong to no record any more.
    pub(crate) fn mark_damaged(&mut self, end: i64) {
        if end > self.log_end_offset {
            self.damaged.push((self.log_end_offset, end));
            self.note_lost(end);
            self.log_end_offset = end;
            self.durable_end_offset = end;
            self.dirty = true;
            self.check_ends();
        }
    }

    /// The end could not be proved: no produce from now on.
    pub(crate) fn suspend(&mut self) {
        self.suspended = true;
        self.dirty = true;
    }

    /// An operator has accepted the loss: produce goes on from the end that is known.
    pub(crate) fn accept_loss(&mut self) {
        self.suspended = false;
        self.dirty = true;
    }

    /// A write of these batches to the active segment is complete.
    pub(super) fn on_drained(&mut self, chunks: &[Chunk], write: SegmentWrite) {
        let end_offset = chunks.last().expect("a write has batches").end_offset;
        for chunk in chunks {
            for batch in batches(&chunk.bytes) {
                let batch = batch.expect("a journal entry holds whole batches");
                self.producers.note_drained(&batch, batch.base_offset());
            }
        }
        let count = self.aborted.iter().take_while(|entry| entry.last_offset < end_offset).count();
        let aborted: Vec<AbortedTransaction> = self.aborted.drain(..count).collect();
        self.undrained.sub(chunks.iter().map(|chunk| chunk.bytes.len()).sum());
        self.copies = 0;
        let active = self.segments.active.as_mut().expect("a write has its segment");
        active.appended(chunks, write);
        if !aborted.is_empty() {
            active.add_aborted(&aborted);
            self.directory_dirty = true;
        }
        let (segment, index_bytes) = (active.segment, active.index_bytes());
        self.segments.place.iter_mut().for_each(|place| place.hold(index_bytes));
        assert!(end_offset > self.drained_end_offset, "a drain goes on where the last one ended");
        self.drained_end_offset = end_offset;
        self.check_ends();
        self.segments.set_last(segment);
        self.dirty = true;
    }

    /// The last segment takes no more batches, for its file has failed.
    pub(super) fn leave_segment(&mut self, why: &io::Error) {
        self.segments.leave_last(self.id, why);
        self.dirty = true;
    }

    /// What the checkpoint says of the log now: if not `whole`, of producers only what has changed since the last time.
    pub(super) fn record(&mut self, whole: bool) -> LogRecord {
        let mut record = LogRecord {
            id: self.id,
            ownership: self.ownership,
            log_start_offset: self.log_start_offset,
            drained_end_offset: self.drained_end_offset,
            segments: self.segments.record(),
            producers: self.producers.changes(whole),
            // The one in force where the log begins is known, though all of its records may be gone.
            epochs: self.epochs.before(self.drained_end_offset.max(self.log_start_offset + 1)),
            damaged: self.damaged.clone(),
            suspended: self.suspended,
            committed: Committed {
                high_watermark: self.committed.high_watermark.min(self.durable_end_offset),
                ..self.committed
            },
            bounds: self.bounds,
            cut: self.cuts.0,
        };
        if planted!(GoneNotDurable) {
            record.bounds.gone = 0;
        }
        if planted!(NoCutInCheckpoint) {
            record.cut = 0;
        }
        if planted!(CheckpointBeforeCut) {
            record.cut += 1;
        }
        record
    }

    /// The bytes of the chunk that ends at `end_offset`, if it is in no segment yet and lies in that memory.
    pub(super) fn pinned_in(&self, memory: &Range<usize>, end_offset: i64) -> Option<usize> {
        self.tail.len_in(memory, end_offset).filter(|_| end_offset > self.drained_end_offset)
    }

    /// Gives that chunk memory of its own; gives the address.
    pub(super) fn copy_out(&mut self, end_offset: i64) -> usize {
        self.tail.copy_out(end_offset)
    }

    /// More or less of it is on its way past the journal.
    pub(super) fn count_direct(&mut self) {
        self.undrained.set_direct(self.direct.bytes());
    }

    /// Lets go of cached chunks that end at or before `offset`, as far as they are drained.
    pub(crate) fn evict_before(&mut self, offset: i64) {
        self.tail.evict_before(offset.min(self.drained_end_offset));
    }
}
