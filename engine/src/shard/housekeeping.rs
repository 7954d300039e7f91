//! What goes on after the acknowledgements: draining logs into segments, checkpoints, giving journal files and
//! old segments back.
//!
//! Order is everything here: drain, flush, checkpoint, and only then are journal files used again. A full
//! disk is not a failure: the journal keeps what it has, produce is refused, and it is tried again.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use super::watched::Watched;
use super::{Shard, logs};
use crate::io::buffer::trim_pool;
use crate::io::fault::{DiskFault, Lack};
use crate::io::local::Bell;
use crate::io::{Class, Instant, Pace, TURN};
use crate::limits::{
    COPIES_FORWARD, DRAIN_BYTES, JOURNAL_FILES, POOL_TRIM_INTERVAL, PRODUCERS_FORGOTTEN_AT_ONCE, SEGMENTS_OF_IDLE_LOGS,
    TAIL_BUFFERS_AT_ONCE,
};
use crate::log::PartitionId;
use crate::log::journal::reserve::{Reserve, bytes_of_start};
use crate::log::maintenance::prune;
use crate::log::partition::activity::Activity;
use crate::log::partition::{SharedLog, drain};
use crate::log::recovery::checkpoint::{Checkpoint, ReplayStart};
use crate::log::recovery::log_checkpoint::LogRecord;

/// How often it is looked whether somebody has removed the journal, or the metadata log.
pub(crate) const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A log with less than this above its drained end is copied forward in the journal rather than drained:
/// one write for many of them instead of two and a flush for each.
const COPY_FORWARD_BYTES: usize = 16 << 10;
/// Silent producers are looked for so often, or eight times in the time that makes them silent.
const PRODUCER_EXPIRATION_CHECK: Duration = Duration::from_mins(10);
/// How long a full disk, a lack or a bad file is left alone before the next try.
const LACK_PAUSE: Duration = Duration::from_secs(1);
/// And one of descriptors or memory, which passes sooner: producers may wait for the room that a drain makes.
const SHORT_PAUSE: Duration = Duration::from_millis(200);
/// A lack that lasts is told so often.
const LACK_IS_TOLD_EVERY: Duration = Duration::from_mins(1);
/// Old files are removed for so long at a time: the journal takes what producers send meanwhile.
const REMOVAL_TURN: Duration = Duration::from_millis(50);
/// A full disk has room again with so many files, of which a segment takes a few.
const FILES_TO_DRAIN: u64 = 16;

/// What housekeeping remembers from one round to the next.
pub(super) struct House {
    /// Rings when there may be something to drain or to checkpoint.
    pub(super) bell: Bell,
    /// Whether drains and checkpoints are under way.
    is_busy: Cell<bool>,
    /// Taken while one is written.
    pub(super) checkpoint: RefCell<Option<Checkpoint>>,
    /// What the journal had written when the last checkpoint began.
    checkpointed: Cell<u64>,
    /// How many checkpoints have been begun, the number of the last one that is durable, and of the one that somebody waits for.
    begun: Cell<u64>,
    durable: Cell<u64>,
    wanted: Cell<u64>,
    /// The journal file that a start after the last checkpoint begins with: those before it may have been used again.
    replay_from: Cell<u64>,
    /// Bytes of the journal after which there must be a checkpoint, for a start holds them in memory.
    most_replayed: u64,
    reserve: Reserve,
    /// Logs with files that they do not need any more, as old segments, or those that compaction has written anew: with the next
    /// checkpoint these may go.
    pub(super) outdated: RefCell<Vec<SharedLog>>,
    /// Those of them whose files go now.
    leaving: RefCell<Vec<SharedLog>>,
    /// When a lack other than of space was last told.
    lack_was_told: Cell<Option<Instant>>,
    /// When logs whose files are at fault are tried again.
    broken_due: Cell<Instant>,
}

impl House {
    pub(super) fn new(checkpoint: Checkpoint, most_replayed: u64, reserve: Reserve) -> House {
        House {
            bell: Bell::default(),
            is_busy: Cell::new(false),
            checkpoint: RefCell::new(Some(checkpoint)),
            checkpointed: Cell::default(),
            begun: Cell::default(),
            durable: Cell::default(),
            wanted: Cell::default(),
            replay_from: Cell::default(),
            most_replayed,
            reserve,
            outdated: RefCell::default(),
            leaving: RefCell::default(),
            lack_was_told: Cell::new(None),
            broken_due: Cell::default(),
        }
    }
}

impl Shard {
    /// Drains large logs at once and all of them when the journal fills, for ever.
    pub(super) async fn keep_house(self: &Rc<Shard>) {
        let (mut next_expiration, mut next_trim, mut next_look) = (self.io.now(), self.io.now(), self.io.now());
        loop {
            let (seen, began) = (self.house.bell.rings(), self.io.now());
            // What is on its way past the journal may wait for room in it.
            if self.failure.is_set() || self.gate.stopping.get() && self.past_journal.writers.get() == 0 {
                return;
            }
            if self.io.now() >= next_look {
                next_look = self.io.now() + LOOK_INTERVAL;
                self.look_for_journal();
            }
            self.house.is_busy.set(true);
            if self.io.now() >= next_expiration {
                next_expiration = self.io.now() + self.forget_silent_producers();
            }
            // What a drain took of the next start's room would be missing there.
            let has_kept_room = !self.gate.disk_full.get() && !self.house.reserve.is_outgrown();
            let has_room = has_kept_room || self.keep_reserve().await;
            if has_room {
                self.drain_large().await;
                self.drain_for_memory().await;
            } else {
                self.io.sleep(LACK_PAUSE).await;
            }
            let old = self.forget_old_segments();
            self.house.outdated.borrow_mut().extend(old);
            let fills = self.has_many_extents()
                || self.journal.has_full_large_file()
                || self.journal.files_in_use() > JOURNAL_FILES / 4
                || self.journal.written_bytes() - self.house.checkpointed.get() > self.house.most_replayed;
            let may_go = self.house.outdated.borrow().iter().any(|log| !log.borrow().is_running(Activity::Compact));
            let is_wanted = self.house.durable.get() < self.house.wanted.get();
            if (fills && has_room || may_go || is_wanted) && self.try_checkpoint(may_go).await {
                // Removal gets as much time as the drains had, so that files go as fast as they come.
                self.remove_outdated(self.io.now().since(began).max(REMOVAL_TURN)).await;
            }
            self.house.is_busy.set(false);
            self.drained.ring();
            self.tidy_memory(&mut next_trim).await;
            futures_lite::future::or(self.house.bell.rung_since(seen), self.io.sleep(Duration::from_millis(500))).await;
        }
    }

    /// Files that somebody has removed take writes as before, and are gone with this process.
    fn look_for_journal(&self) {
        let is_there =
            self.journal.is_there() && self.house.checkpoint.borrow().as_ref().is_none_or(Checkpoint::is_there);
        if !is_there {
            self.failure.set("files of the journal were removed under this broker".to_owned());
        }
    }

    /// Whether a start would have much to read that has gone past the journal: as much as makes one of the journal's own.
    fn has_many_extents(&self) -> bool {
        let bytes: u64 = self.watched.busy().iter().map(|log| log.borrow().extent_bytes()).sum();
        self.past_journal.bytes.set(bytes);
        bytes >= self.past_journal.most_bytes / 4
    }

    /// Keeps to `producer.id.expiration.ms`; gives when to do so again.
    fn forget_silent_producers(&self) -> Duration {
        let image = self.image();
        let expiration_ms = image.broker_values(&self.settings).number("producer.id.expiration.ms");
        let expiration = Duration::from_millis(u64::try_from(expiration_ms).unwrap_or(u64::MAX));
        match self.producers.forget_silent(expiration, PRODUCERS_FORGOTTEN_AT_ONCE) {
            true => Duration::ZERO,
            false => PRODUCER_EXPIRATION_CHECK.min(expiration / 8),
        }
    }

    /// Whether a checkpoint is made, which `makes_room` if it lets old segments go.
    async fn try_checkpoint(self: &Rc<Shard>, makes_room: bool) -> bool {
        let made = self.make_checkpoint(makes_room).await;
        let is_made = made.is_ok();
        match made {
            Ok(drained) => self.judge("a write to a segment", drained).await,
            Err(error) => self.judge("a checkpoint", Err(error)).await,
        }
        is_made
    }

    /// Completes when a checkpoint has the log as it is now; what it does not need any more goes afterwards.
    pub(super) async fn have_checkpointed(&self, log: &SharedLog) -> io::Result<()> {
        let wanted = self.house.begun.get() + 1;
        self.watched.touch(log, &mut log.borrow_mut());
        self.house.wanted.set(wanted);
        self.house.outdated.borrow_mut().push(log.clone());
        self.house.bell.ring();
        let written = self.drained.until(|| (self.house.durable.get() >= wanted).then_some(Ok(())));
        futures_lite::future::or(written, async { Err(io::Error::other(self.failure.wait().await)) }).await
    }

    /// Logs forget the segments before their starts; gives those that did.
    pub(super) fn forget_old_segments(&self) -> Vec<SharedLog> {
        let mut logs = self.watched.busy();
        logs.retain(|log| {
            let mut state = log.borrow_mut();
            // Compaction is to find them as they were when it is over with them.
            let bytes = if state.is_running(Activity::Compact) { None } else { state.forget_old_segments() };
            let Some(bytes) = bytes else { return false };
            // Somebody may have removed files of it when the last checkpoint looked, and then it had nothing to say.
            self.watched.touch(log, &mut state);
            self.io.stats().housekeeping.given_up_bytes.add(bytes);
            true
        });
        logs
    }

    /// Logs that have forgotten segments whose files may still be there.
    pub(super) fn leaving(&self) -> BTreeMap<PartitionId, SharedLog> {
        let (outdated, leaving) = (self.house.outdated.borrow(), self.house.leaving.borrow());
        outdated.iter().chain(leaving.iter()).map(|log| (log.borrow().id, log.clone())).collect()
    }

    /// Removes what the last checkpoint lets go, for so long; the next round goes on with the rest.
    async fn remove_outdated(&self, turn: Duration) {
        let (leaving, until) = (self.house.outdated.take(), self.io.now() + turn);
        self.house.leaving.replace(leaving.clone());
        for log in leaving {
            if self.io.now() >= until || !self.remove_unknown_files(&log, until).await {
                self.house.outdated.borrow_mut().push(log);
            }
        }
        self.house.leaving.take();
        if self.io.now() >= until {
            self.house.bell.ring();
        }
    }

    /// Removes the files that a log does not need any more, for one turn; housekeeping sees to what is left then.
    pub(super) async fn prune(&self, log: &SharedLog) {
        if !self.remove_unknown_files(log, self.io.now() + REMOVAL_TURN).await {
            self.house.outdated.borrow_mut().push(log.clone());
        }
    }

    /// Removes the files of segments that the log does not have any more; false if it is too early, or some are left at `until`.
    /// What cannot be removed only takes room: it is tried again after the next start.
    async fn remove_unknown_files(&self, log: &SharedLog, until: Instant) -> bool {
        self.opened.forget(log.borrow().id);
        let bytes = log.borrow().unremoved_bytes();
        let removed = prune::remove_unknown_files(&self.io, log, until).await;
        if !matches!(removed, Ok(false)) {
            log.borrow_mut().on_pruned(bytes);
        }
        // It may have forgotten what was behind a cut.
        if log.borrow().is_changed() {
            self.watched.touch(log, &mut log.borrow_mut());
        }
        self.drained.ring();
        removed.unwrap_or_else(|error| {
            let id = log.borrow().id;
            tracing::warn!(partition = %id, "old segments could not be removed: {error}");
            true
        })
    }

    /// Removes the files that the start before has left behind.
    pub(super) async fn remove_leftovers(self: Rc<Shard>) {
        let pace = Pace::new(&self.io);
        let all = logs(&self.partitions.borrow());
        for log in all {
            if self.is_over() {
                return;
            }
            // A directory is read by the core itself, and the disk may be slow.
            pace.spend(TURN).await;
            self.prune(&log).await;
        }
    }

    /// A lack is waited for, a full disk refusing produce meanwhile; any other error ends the log.
    pub(super) async fn judge(&self, what: &str, result: io::Result<()>) {
        let Err(error) = result else {
            if self.gate.disk_full.get() && self.keep_reserve().await && self.has_room_to_drain().await {
                self.gate.disk_full.set(false);
                tracing::info!("there is room on the disk again: taking produce");
            }
            return;
        };
        match DiskFault::of(&error) {
            DiskFault::Lack(Lack::Descriptors) if planted!(EmfileIsDiskFailure) => {
                self.failure.set(format!("{what}: {error}"))
            }
            DiskFault::Lack(lack) => self.wait_out(lack, &error).await,
            _ => self.failure.set(format!("{what} failed: {error}")),
        }
    }

    /// Keeps room for the next start; whether there is any. If not, the disk is full: what is written now would keep the
    /// broker from starting.
    pub(crate) async fn keep_reserve(&self) -> bool {
        let kept = self.house.reserve.keep().await;
        if let Err(error) = &kept {
            self.note_full_disk(&format!("there is no room for the next start: {error}"));
        }
        kept.is_ok()
    }

    /// Keeps files for the next start, at the end of this one.
    pub(crate) async fn keep_files_for_start(&self) {
        self.house.reserve.keep_files().await;
    }

    /// Whether the room that is kept would do for a start now: batches may fill no more than half of a file.
    pub(super) fn has_room_to_start(&self) -> bool {
        let undrained = self.tails.undrained.bytes();
        self.house.reserve.held() >= bytes_of_start(2 * undrained as u64, self.journal.file_bytes())
    }

    /// Whether the disk has less than the next start of all cores needs.
    pub(crate) async fn lacks_room_for_starts(&self) -> io::Result<bool> {
        self.house.reserve.is_scarce(self.shards).await
    }

    /// Whether the disk takes what is in no segment yet.
    async fn has_room_to_drain(&self) -> bool {
        let space = self.io.disk_space(self.data_dirs.path(self.journal_dir)).await;
        space.is_ok_and(|space| {
            space.bytes_available > self.tails.undrained.waiting() as u64 && space.files_available >= FILES_TO_DRAIN
        })
    }

    fn note_full_disk(&self, why: &str) {
        if !self.gate.disk_full.replace(true) {
            self.gate.bell.ring();
            let journal = self.data_dirs.path(self.journal_dir).display();
            tracing::error!(
                "the disk is full ({why}): refusing produce to this core's partitions until there is room in {journal}, where \
                 its journal is"
            );
        }
    }

    /// There is too little of something: the journal keeps what it has, and what failed is tried again after a pause.
    async fn wait_out(&self, lack: Lack, error: &io::Error) {
        if lack == Lack::Space {
            self.note_full_disk(&error.to_string());
        } else if self.house.lack_was_told.get().is_none_or(|told| self.io.now().since(told) >= LACK_IS_TOLD_EVERY) {
            self.house.lack_was_told.set(Some(self.io.now()));
            tracing::error!("there are too few {lack} ({error}): what the journal holds waits for its segments");
        }
        self.io.sleep(if lack == Lack::Space { LACK_PAUSE } else { SHORT_PAUSE }).await;
    }

    /// What a log's drain came to. Where its own files are at fault, that log alone takes no more batches, and its drain
    /// is tried again later.
    pub(super) fn judge_log(&self, log: &SharedLog, result: io::Result<()>) -> io::Result<()> {
        // A full disk that the journal is not on is a fault of those that are.
        let is_elsewhere = !log.borrow().dir().starts_with(self.data_dirs.path(self.journal_dir));
        let is_own =
            |error| DiskFault::is_of_file(error) || is_elsewhere && DiskFault::lack(error) == Some(Lack::Space);
        let broken = result.as_ref().is_err_and(is_own) && !planted!(BadFileIsDiskFailure);
        if log.borrow_mut().set_broken(broken) {
            let id = log.borrow().id;
            match &result {
                Err(error) => {
                    tracing::error!(partition = %id, "its segment cannot be written ({error}): refusing produce to it")
                }
                Ok(()) => tracing::info!(partition = %id, "its segment can be written again: taking produce"),
            }
        }
        if broken { Ok(()) } else { self.fail_at_once("a write to a segment", result) }
    }

    /// Of work that others go on with: what ends the log ends it now, and not when a stalled disk has answered them too.
    fn fail_at_once<T>(&self, what: &str, result: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &result
            && !matches!(DiskFault::of(error), DiskFault::Lack(_))
        {
            self.failure.set(format!("{what} failed: {error}"));
        }
        result
    }

    /// Drains the logs that have much to drain, a few at a time, and those that let nobody else open a transaction.
    async fn drain_large(self: &Rc<Shard>) {
        let (is_due, is_full) = (self.broken_are_due(), self.producers.is_full_of_pinned());
        let wants = |log: &SharedLog| {
            let log = log.borrow();
            let wants = log.undrained_bytes() >= DRAIN_BYTES || (is_full && log.holds_producers());
            if log.is_broken() { is_due } else { wants }
        };
        let large: Vec<_> = self.watched.busy().into_iter().filter(wants).collect();
        let result = self.drain_all(large).await;
        self.judge("a write to a segment", result).await;
    }

    /// What a log has had in none for longer than a segment may last goes into one, for compaction and retention.
    pub(super) async fn drain_late(self: &Rc<Shard>) {
        let now_s = self.io.wall_clock_s();
        let is_late = |log: &SharedLog| log.borrow().is_late_for_segment(now_s);
        let late: Vec<SharedLog> = self.watched.busy().into_iter().filter(is_late).collect();
        if !late.is_empty() && !self.gate.disk_full.get() {
            let result = self.drain_all(late).await;
            // A stop may wait for it, when housekeeping has ended.
            self.drained.ring();
            self.judge("a write to a segment", result).await;
        }
    }

    /// Drains the largest logs when too much memory is taken by what is in no segment yet.
    async fn drain_for_memory(self: &Rc<Shard>) {
        if self.tails.undrained.waiting() <= self.tails.most_undrained / 2 {
            return;
        }
        let mut all = self.watched.busy();
        all.retain(|log| !log.borrow().is_broken() && log.borrow().undrained_bytes() > 0);
        all.sort_by_cached_key(|log| std::cmp::Reverse(log.borrow().undrained_bytes()));
        let mut left = self.tails.undrained.waiting();
        let few = all.iter().take_while(|log| {
            let is_needed = left > self.tails.most_undrained / 4;
            left = left.saturating_sub(log.borrow().undrained_bytes());
            is_needed
        });
        let few = few.count();
        all.truncate(few);
        let result = self.drain_all(all).await;
        self.judge("a write to a segment", result).await;
    }

    /// Lets go of memory that nobody has a use for.
    async fn tidy_memory(&self, next_trim: &mut Instant) {
        if self.removal.has_gone.take() && !planted!(RemovedTopicKeepsTail) {
            self.watched.forget_gone();
            self.forget_gone_tails().await;
        }
        self.evict_all().await;
        if self.io.now() >= *next_trim {
            *next_trim = self.io.now() + POOL_TRIM_INTERVAL;
            trim_pool();
        }
    }

    /// Whether it is time to try again what a file's fault kept from its segment.
    fn broken_are_due(&self) -> bool {
        let is_due = self.io.now() >= self.house.broken_due.get();
        if is_due {
            self.house.broken_due.set(self.io.now() + LACK_PAUSE);
        }
        is_due
    }

    /// Drains these logs, a few at a time; the first error that is not a log's own is the result.
    pub(super) async fn drain_all(self: &Rc<Shard>, list: Vec<SharedLog>) -> io::Result<()> {
        let drain = |shard: Rc<Shard>, log: SharedLog| async move {
            let result = drain::drain(&shard.io, &log, &shard.places).await;
            shard.evict(TAIL_BUFFERS_AT_ONCE);
            shard.give_up_old(&log, None);
            shard.judge_log(&log, result)
        };
        self.on_each(list, self.descriptors.drains, drain).await.map(drop)
    }

    /// Does `work` with each log, at most `at_once` at a time, and gives the results in the list's order. With an
    /// error, the first of them, but not before all have ended.
    async fn on_each<T, F>(
        self: &Rc<Shard>,
        list: Vec<SharedLog>,
        at_once: usize,
        work: impl Fn(Rc<Shard>, SharedLog) -> F,
    ) -> io::Result<Vec<T>>
    where
        T: 'static,
        F: Future<Output = io::Result<T>> + 'static,
    {
        let (ended, running) = (Bell::default(), Rc::new(Cell::new(0)));
        let results = Rc::new(RefCell::new(BTreeMap::new()));
        for (index, log) in list.into_iter().enumerate() {
            ended.until(|| (running.get() < at_once).then_some(())).await;
            running.set(running.get() + 1);
            let task = work(self.clone(), log);
            let (ended, running, results) = (ended.clone(), running.clone(), results.clone());
            self.io.spawn(Class::Background, async move {
                let result = task.await;
                results.borrow_mut().insert(index, result);
                running.set(running.get() - 1);
                ended.ring();
            });
        }
        ended.until(|| (running.get() == 0).then_some(())).await;
        results.take().into_values().collect()
    }

    /// Brings every log past the files before the current one, says so durably, and gives them back. A full disk may keep logs
    /// in their files; the checkpoint is written all the same, for it lets old segments go, which makes room.
    ///
    /// Gives what has kept logs in their files.
    async fn make_checkpoint(self: &Rc<Shard>, makes_room: bool) -> io::Result<io::Result<()>> {
        let target = self.journal.current_file_sequence();
        let behind = |log: &SharedLog| log.borrow().oldest_journal_file().is_some_and(|oldest| oldest < target);
        let late: Vec<_> = self.watched.busy().into_iter().filter(behind).collect();
        self.journal.keep_for_copies(self.tails.undrained.broken());
        let mut tired = 0;
        let mut is_copied = |log: &SharedLog| {
            let log = log.borrow();
            let is_small = log.undrained_bytes() < COPY_FORWARD_BYTES;
            let is_tired = is_small && log.copies() >= COPIES_FORWARD && tired < SEGMENTS_OF_IDLE_LOGS;
            tired += usize::from(is_tired);
            log.is_broken() || is_small && !is_tired
        };
        let (small, large): (Vec<_>, Vec<_>) = late.into_iter().partition(|log| is_copied(log));
        let mut drained = self.drain_all(large).await;
        let rest = self.copy_forward(small, target).await;
        if drained.is_ok() {
            drained = self.drain_all(rest).await;
        }
        let drained = match drained {
            Err(error) if DiskFault::lack(&error) != Some(Lack::Space) => return Err(error),
            drained => drained,
        };
        if planted!(RecycleBeforeSegmentFlush) {
            self.journal.release_before(target);
        }
        let replay_from = self.oldest_needed_file().map_or(target, |oldest| oldest.min(target));
        let written = self.write_checkpoint(replay_from).await;
        let lacks_space = written.as_ref().is_err_and(|error| DiskFault::lack(error) == Some(Lack::Space));
        match lacks_space && makes_room && self.house.reserve.lend().await? {
            true => self.write_checkpoint(replay_from).await?,
            false => written?,
        }
        self.journal.release_before(replay_from);
        Ok(drained)
    }

    /// The oldest journal file that holds something which is in no segment: also of groups that were in flight when
    /// the logs were looked at, and of logs that have grown since.
    fn oldest_needed_file(&self) -> Option<u64> {
        let logs = self.watched.busy();
        let needed = logs.iter().filter_map(|log| log.borrow().oldest_journal_file());
        needed.chain(self.journal.oldest_unsettled_file()).min()
    }

    /// Puts what small logs have in old files into the journal once more; gives back those for which there
    /// was no room.
    async fn copy_forward(&self, small: Vec<SharedLog>, target: u64) -> Vec<SharedLog> {
        let mut without_room = Vec::new();
        // More than that would be copied again and again where many logs get a little all the time.
        let mut left = self.journal.file_bytes() as usize;
        for log in small {
            let (chunks, cut) = (log.borrow().chunks_before_file(target), log.borrow().cut_number());
            let mut copied = true;
            for chunk in chunks {
                let is_too_much = chunk.bytes.len() > left && !log.borrow().is_broken();
                copied = copied && !is_too_much && self.has_room_to_copy(&log, chunk.bytes.len()).await;
                // What was cut off meanwhile does not come back.
                if copied && log.borrow().cut_number() == cut {
                    log.borrow_mut().copy_forward(&self.journal, &chunk);
                    left = left.saturating_sub(chunk.bytes.len());
                }
            }
            if !copied {
                without_room.push(log);
            }
        }
        // With nothing in flight the bug would have nothing to be ahead of.
        if !planted!(SnapshotHoldsCutOffBatch) {
            self.journal.idle_or(&self.failure).await;
        }
        without_room
    }

    /// Whether a log's bytes can be put into the journal once more. What finds no segment is worth a wait and files of its
    /// own: without its copy no later file could ever be used again.
    async fn has_room_to_copy(&self, log: &SharedLog, len: usize) -> bool {
        if !log.borrow().is_broken() || planted!(UnwritablePartitionPinsJournal) {
            let failed = async {
                self.failure.wait().await;
                false
            };
            return futures_lite::future::or(failed, self.journal.has_room_soon(len)).await;
        }
        let room = async {
            self.journal.room_for_copy(len).await;
            true
        };
        let late = async {
            self.io.sleep(LACK_PAUSE).await;
            false
        };
        futures_lite::future::or(room, late).await
    }

    /// Flushes what was drained and writes a frame that says so. `replay_from` is the first journal file that
    /// a replay then needs.
    pub(crate) async fn write_checkpoint(self: &Rc<Shard>, replay_from: u64) -> io::Result<()> {
        let mut checkpoint = self.house.checkpoint.borrow_mut().take().expect("one checkpoint is written at a time");
        let began = self.io.now();
        let result = self.write_checkpoint_to(&mut checkpoint, replay_from).await;
        if result.is_ok() {
            self.io.stats().housekeeping.checkpoints.record(self.io.now().since(began));
            self.house.reserve.expect_checkpoint(checkpoint.snapshot_bytes());
        } else {
            // What the logs think is written down may not be: the next one holds them all, in files of its own.
            checkpoint.begin_anew();
        }
        *self.house.checkpoint.borrow_mut() = Some(checkpoint);
        result
    }

    async fn write_checkpoint_to(self: &Rc<Shard>, checkpoint: &mut Checkpoint, replay_from: u64) -> io::Result<()> {
        assert!(replay_from >= self.house.replay_from.get(), "a checkpoint needs no file that was given back");
        // Of now: what begins a file meanwhile is replayed all the same, but a start that looked for it in vain would take it
        // for lost.
        let is_end = replay_from > self.journal.current_file_sequence();
        let all = checkpoint.wants_snapshot();
        self.house.begun.update(|begun| begun + 1);
        let written = self.journal.written_bytes();
        let removed = self.removal.removed.borrow().clone();
        let changed = if all { logs(&self.partitions.borrow()) } else { self.watched.changed() };
        let (mut records, mut open) = (Vec::with_capacity(changed.len()), Vec::new());
        let pace = Pace::new(&self.io);
        for log in &changed {
            pace.spend(1).await;
            assert!(!Watched::misses(&log.borrow()), "{}: the next checkpoint would not have it", log.borrow().id);
            match drain::flushed(log, all) {
                Some(record) => records.push(record),
                None => open.push(log.clone()),
            }
        }
        let flush = |shard: Rc<Shard>, log| async move { shard.flush(&log, all).await };
        records.extend(self.on_each(open, self.descriptors.flushes, flush).await?);
        // Another task's flush of one of these segments may have failed meanwhile. Then ours was a retry, and proves nothing.
        if self.failure.is_set() {
            return Err(io::Error::other("the disk has failed"));
        }
        let start = ReplayStart {
            journal: self.journal.id(),
            file_sequence: replay_from,
            last_sequence: self.journal.last_sequence(),
            is_end,
            clock_s: self.steady_clock.right_s(),
        };
        if all {
            checkpoint.write_snapshot(start, records.iter()).await?;
        } else {
            checkpoint.write_changes(start, records.iter(), &removed).await?;
        }
        self.removal.removed.borrow_mut().drain(..removed.len());
        changed.iter().for_each(|log| log.borrow_mut().on_checkpoint());
        self.watched.on_checkpoint();
        self.house.checkpointed.set(written);
        self.house.durable.set(self.house.begun.get());
        self.house.replay_from.set(replay_from);
        Ok(())
    }

    async fn flush(&self, log: &SharedLog, whole: bool) -> io::Result<LogRecord> {
        loop {
            let seen = self.drained.rings();
            let flushed = drain::flush(&self.io, log, whole).await;
            if let Some(record) = self.fail_at_once("a checkpoint", flushed)? {
                self.drained.ring();
                return Ok(record);
            }
            self.drained.rung_since(seen).await;
        }
    }

    /// Ends the shard cleanly: everything in segments, and a checkpoint after which there is nothing to replay.
    /// Whether it was clean.
    pub(super) async fn stop(self: &Rc<Shard>) -> bool {
        self.gate.stopping.set(true);
        self.gate.bell.ring();
        self.house.bell.ring();
        let written = self.drained.until(|| (self.past_journal.writers.get() == 0).then_some(()));
        futures_lite::future::or(written, async { drop(self.failure.wait().await) }).await;
        let is_idle = || !self.house.is_busy.get() && self.moves.finishing.get().is_none();
        self.drained.until(|| is_idle().then_some(())).await;
        self.journal.idle_or(&self.failure).await;
        let result = self.stop_cleanly().await;
        if let Err(error) = &result {
            tracing::warn!("the clean stop did not complete ({error}); the next start replays the journal");
        }
        result.is_ok()
    }

    async fn stop_cleanly(self: &Rc<Shard>) -> io::Result<()> {
        self.look_for_journal();
        if self.failure.is_set() {
            return Err(io::Error::other("the disk has failed"));
        }
        let busy = self.watched.busy();
        for log in &busy {
            // Somebody may be removing its old files, or cutting it, which puts a part of it into the journal again.
            let is_free =
                self.drained.until(|| (!log.borrow().is_draining() && !log.borrow().is_being_cut()).then_some(()));
            futures_lite::future::or(is_free, async { drop(self.failure.wait().await) }).await;
        }
        self.drain_all(busy).await?;
        self.journal.idle_or(&self.failure).await;
        if self.oldest_needed_file().is_some() {
            return Err(io::Error::other("some records are in the journal alone"));
        }
        let trim = |shard: Rc<Shard>, log: SharedLog| async move { drain::trim(&log, &shard.places).await };
        let open = logs(&self.partitions.borrow()).into_iter().filter(|log| log.borrow().has_open_segment());
        self.on_each(open.collect(), self.descriptors.flushes, trim).await?;
        self.write_checkpoint(self.journal.current_file_sequence() + 1).await
    }
}
