//! The journal of one core: group commit for all its partitions.
//!
//! Appends fill the open group; up to [`GROUPS_IN_FLIGHT`] groups are being written, each with its own flush
//! (RWF_DSYNC) into files that were written before, so that a flush moves no metadata. Invariant: a group is
//! handed out by [`Journal::next_durable`] only when its write and those of all groups before it, and of the
//! headers of their files, are complete. A write that lacks memory is done again until it succeeds, and those after it wait.
//! Any other that fails ends the journal for good: nothing more becomes durable, and [`DiskFailure`] tells the core to
//! leave. It does not know what the entries mean.
//!
//! A file counts as begun when its header is durable, and after that the header of the file before it, which says so: a start
//! can then tell that the newest file is lost.

pub mod commit_group;
mod files;
pub(crate) mod reserve;

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::path::PathBuf;
use std::rc::Rc;

use bytes::Bytes;

use files::{Files, For, Full, Large, LargeUse, LargeWaiting};

use crate::io::buffer::{BLOCK, round_up};
use crate::io::local::Bell;
use crate::io::{Class, File, Instant, Io};
use crate::limits::{GROUP_BYTES, GROUPS_IN_FLIGHT, SEAL_AFTER, largest_batch};
use commit_group::{
    ENTRY_BYTES, Entry, FILE_GROUPS_START, FileHeader, FileSpan, Group, GroupBuilder, GroupPlace, Lineage,
};

/// What batches leave of the last file that there is, in bytes: on a full disk nothing makes room but that logs begin later,
/// and an entry says so.
const KEPT_FOR_STARTS: u64 = 4 * BLOCK as u64;

/// The disk has failed under the log. Whoever sees it stops acknowledging; the process leaves and recovers
/// from what the disk really holds.
#[derive(Clone, Default)]
pub struct DiskFailure(Rc<RefCell<Option<String>>>, Bell);

impl DiskFailure {
    /// Records the first failure; later ones change nothing.
    pub(crate) fn set(&self, what: String) {
        if self.is_set() {
            return;
        }
        tracing::error!("this node acknowledges nothing more, and ends: {what}");
        *self.0.borrow_mut() = Some(what);
        self.1.ring();
    }

    /// Whether the disk has failed.
    pub fn is_set(&self) -> bool {
        self.0.borrow().is_some()
    }

    /// Completes when the disk has failed, with what happened.
    pub(crate) async fn wait(&self) -> String {
        self.1.until(|| self.0.borrow().clone()).await
    }
}

/// How a journal is laid out.
#[derive(Debug, Clone)]
pub struct JournalConfig {
    /// The journal's directory, which exists.
    pub dir: PathBuf,
    /// Bytes of one file; `JOURNAL_FILES` of them are the journal's bound.
    pub file_bytes: u64,
}

/// Where a journal goes on: after the last group that recovery accepted.
#[derive(Debug, Clone, Copy)]
pub struct JournalStart {
    /// The journal's id, drawn anew by each start: what one has written that came to no checkpoint is nobody's then.
    pub journal: [u8; 16],
    /// The sequence of the first file that will be begun.
    pub file_sequence: u64,
    /// The last accepted group, 0 if there is none.
    pub last_sequence: u64,
    /// Its CRC.
    pub last_crc: u32,
}

impl JournalStart {
    /// One that goes on with nothing.
    pub(crate) fn new(io: &Io) -> JournalStart {
        let mut journal = [0; 16];
        journal[..8].copy_from_slice(&io.random_u64().to_le_bytes());
        journal[8..].copy_from_slice(&io.random_u64().to_le_bytes());
        JournalStart { journal, file_sequence: 1, last_sequence: 0, last_crc: 0 }
    }
}

/// A group that is on stable storage, with the file that holds it.
pub struct DurableGroup {
    /// The group.
    pub group: Group,
    /// The sequence of its file, which must not be used again while the group is needed.
    pub file_sequence: u64,
}

struct Current {
    file: File,
    header: FileHeader,
    position: u64,
    /// Where its groups end at the latest.
    end: u64,
    large: Option<LargeUse>,
}

/// A file whose header is still to be written.
struct Switch {
    file: File,
    header: FileHeader,
    /// The file before it, unless it is the first of this start.
    previous: Option<(File, FileHeader)>,
    ticket: u64,
}

struct Written {
    /// `None` for a file's header.
    group: Option<Group>,
    /// When something was first appended to the group.
    opened: Instant,
    done: bool,
}

struct State {
    start: JournalStart,
    current: Option<Current>,
    files: Files,
    /// Whether the open group is a copy for a large file.
    opens_copy: bool,
    open: GroupBuilder,
    /// When something was first appended to it.
    opened: Instant,
    /// That in seconds since 1970, by the wall clock.
    opened_s: u32,
    last_sequence: u64,
    /// Bytes of all groups since the start.
    written_bytes: u64,
    last_crc: u32,
    last_entries: Vec<Entry>,
    synced_up_to: u64,
    sealed: bool,
    in_flight: VecDeque<Written>,
    /// Position of `in_flight`'s front among all writes ever begun.
    first_in_flight: u64,
    durable: VecDeque<DurableGroup>,
}

impl State {
    /// What the open group takes with another entry of `len` bytes. An entry more than asked for: a cut stands in the same group
    /// as what it leaves of a run.
    fn size_with(&self, len: usize) -> usize {
        self.open.size_with(len, self.last_entries.len() + 1)
    }
}

/// The journal. Clones share it.
#[derive(Clone)]
pub struct Journal {
    io: Io,
    config: Rc<JournalConfig>,
    state: Rc<RefCell<State>>,
    /// Rings when a group becomes durable.
    durable_bell: Bell,
    /// Rings when there may be something to write, or room to append.
    work_bell: Bell,
    failure: DiskFailure,
}

impl Journal {
    /// A journal with nothing in it yet. `reusable` are files of its directory, written to the configured
    /// size before and no longer needed; `next_name` numbers the first file that will be made.
    pub fn new(
        io: Io,
        config: JournalConfig,
        start: JournalStart,
        reusable: Vec<File>,
        next_name: u32,
        failure: DiskFailure,
    ) -> Journal {
        let state = State {
            start,
            current: None,
            files: Files::new(reusable, next_name),
            opens_copy: false,
            open: GroupBuilder::new(BLOCK),
            opened: Instant::default(),
            opened_s: 0,
            last_sequence: start.last_sequence,
            written_bytes: 0,
            last_crc: start.last_crc,
            last_entries: Vec::new(),
            synced_up_to: start.last_sequence,
            sealed: true,
            in_flight: VecDeque::new(),
            first_in_flight: 0,
            durable: VecDeque::new(),
        };
        Journal {
            io,
            config: Rc::new(config),
            state: Rc::new(RefCell::new(state)),
            durable_bell: Bell::default(),
            work_bell: Bell::default(),
            failure,
        }
    }

    /// Starts the tasks that write groups, seal an idle journal and keep a file ready ahead of need; makes
    /// the first file ready and begins it, durably, so that what an older file holds after the last
    /// accepted group is cut off for ever.
    pub async fn begin(&self) -> io::Result<()> {
        if self.state.borrow().files.free.is_empty() {
            self.prepare_file().await?;
        }
        let Switch { file, header, ticket, .. } = self.switch_file(false);
        file.write_durable_despite_lacks(&self.io, 0, header.encode()).await?;
        self.complete(ticket);
        let journal = self.clone();
        self.io.spawn(Class::Foreground, async move { journal.write_groups().await });
        let journal = self.clone();
        self.io.spawn(Class::Foreground, async move { journal.seal_when_idle().await });
        let journal = self.clone();
        self.io.spawn(Class::Background, async move { journal.keep_files_ready().await });
        Ok(())
    }

    /// Whether an entry of `len` bytes can be appended now.
    pub(crate) fn has_room(&self, len: usize) -> bool {
        // The next group repeats the directory of this one.
        let directory = round_up(ENTRY_BYTES * (self.state.borrow().open.entries() + 1)) as u64;
        let kept_in_last = if len == 0 { 0 } else { KEPT_FOR_STARTS + directory };
        self.has_room_for(For::News, len, kept_in_last)
    }

    /// As [`Journal::has_room`], but where the open group alone has none for one more entry it is waited for the next one.
    pub(crate) async fn has_room_soon(&self, len: usize) -> bool {
        let found = || {
            let has_room = self.has_room(len);
            (has_room || !self.is_group_full(&self.state.borrow(), len)).then_some(has_room)
        };
        self.work_bell.until(found).await
    }

    /// Whether the open group takes no other entry of `len` bytes.
    fn is_group_full(&self, state: &State, len: usize) -> bool {
        !state.open.is_empty() && state.size_with(len) > self.most_group_bytes()
    }

    /// Whether there is room, also if the last file that there is keeps so many bytes.
    fn has_room_for(&self, whom: For, len: usize, kept_in_last: u64) -> bool {
        let state = self.state.borrow();
        if self.failure.is_set() {
            return false;
        }
        let size = state.size_with(len);
        if self.is_large(len) {
            return state.open.is_empty() && state.may_take_large(whom) && state.files.large_for(size).is_some();
        }
        let gives_way = [For::News, For::Copy].into_iter().any(|whom| {
            let is_made = || state.files.larges.iter().any(|large| large.bytes >= state.files.wanted[whom as usize]);
            state.files.large_waiting[whom as usize] > 0 && state.may_take_large(whom) && is_made()
        });
        if gives_way || self.is_group_full(&state, len) {
            return false;
        }
        let left = state.current.as_ref().map_or(0, |current| current.end - current.position);
        let kept = if whom == For::Copy { 0 } else { state.files.kept_for_copies };
        size as u64 + kept_in_last <= left || state.files.free.len() > kept
    }

    /// Completes when a copy of `len` bytes of what finds no segment can be appended by [`Journal::append_copy`].
    pub(crate) async fn room_for_copy(&self, len: usize) {
        self.room_for(For::Copy, len).await;
    }

    /// As [`Journal::append`], for such a copy.
    pub(crate) fn append_copy(&self, entry: Entry, payload: &[u8]) {
        self.state.borrow_mut().opens_copy = self.is_large(payload.len());
        self.append(entry, payload, |_| {});
    }

    /// Whether an entry of `len` bytes goes into a large file.
    fn is_large(&self, len: usize) -> bool {
        len > largest_batch(self.config.file_bytes)
    }

    /// A group of several entries is no larger: in the smallest files it leaves room for the next one's copy of its
    /// directory.
    fn most_group_bytes(&self) -> usize {
        GROUP_BYTES.min(largest_batch(self.config.file_bytes))
    }

    /// Completes when an entry of `len` bytes can be appended.
    pub async fn room(&self, len: usize) {
        self.room_for(For::News, len).await;
    }

    async fn room_for(&self, whom: For, len: usize) {
        let _waiting = self.is_large(len).then(|| LargeWaiting::new(self, whom));
        self.work_bell
            .until(|| {
                self.want(whom, len);
                let has_room = if whom == For::Copy { self.has_room_for(whom, len, 0) } else { self.has_room(len) };
                has_room.then_some(())
            })
            .await;
    }

    /// Adds an entry to the open group, with a copy of its payload that `patch` may change. There must be room. One that does
    /// not say when it was received has been just now.
    pub fn append(&self, mut entry: Entry, payload: &[u8], patch: impl FnOnce(&mut [u8])) {
        let mut state = self.state.borrow_mut();
        if state.open.is_empty() {
            state.opened = self.io.now();
            state.opened_s = self.io.wall_clock_s();
        }
        if entry.received_s == 0 {
            entry.received_s = state.opened_s;
        }
        self.io.stats().journal.appended_bytes.add(payload.len() as u64);
        state.open.push(entry, payload, patch);
        drop(state);
        self.work_bell.ring();
    }

    /// The next group that has become durable, in order.
    pub async fn next_durable(&self) -> DurableGroup {
        self.durable_bell.until(|| self.state.borrow_mut().durable.pop_front()).await
    }

    /// Completes when everything appended so far is durable and has been handed out, whatever others append meanwhile.
    pub(crate) async fn idle(&self) {
        let last = {
            let state = self.state.borrow();
            state.last_sequence + u64::from(!state.open.is_empty())
        };
        let are_dealt_with = || {
            let state = self.state.borrow();
            let in_flight = state.in_flight.iter().filter_map(|written| written.group.as_ref());
            let mut left = in_flight.chain(state.durable.iter().map(|durable| &durable.group));
            state.last_sequence >= last && left.all(|group| group.place.sequence > last)
        };
        self.durable_bell.until(|| are_dealt_with().then_some(())).await;
    }

    /// As [`Journal::idle`], but also completes when the disk has failed.
    pub(crate) async fn idle_or(&self, failure: &DiskFailure) {
        let failed = async {
            failure.wait().await;
        };
        futures_lite::future::or(self.idle(), failed).await;
    }

    /// Completes when `condition` holds, looking again each time that a durable group has been dealt with.
    pub(crate) async fn when_dealt_with(&self, mut condition: impl FnMut() -> bool) {
        self.durable_bell.until(|| condition().then_some(())).await;
    }

    /// Whether all of its files still have their names. What is written to others is lost with this process.
    pub(crate) fn is_there(&self) -> bool {
        let state = self.state.borrow();
        let in_use = state.current.iter().map(|current| &current.file);
        let full = state.files.full.iter().filter_map(|full| full.file.as_ref());
        let mut files =
            in_use.chain(full).chain(&state.files.free).chain(state.files.larges.iter().map(|large| &large.file));
        files.all(File::has_name)
    }

    /// The newest group's sequence.
    pub(crate) fn last_sequence(&self) -> u64 {
        self.state.borrow().last_sequence
    }

    /// Called by the consumer of [`Journal::next_durable`] after it has dealt with a group.
    pub fn dealt_with(&self) {
        self.durable_bell.ring();
    }

    /// The sequence of the file that groups go into now: a replay that begins with it misses nothing of this or a later
    /// file.
    pub(crate) fn current_file_sequence(&self) -> u64 {
        let state = self.state.borrow();
        state.current.as_ref().map_or(state.start.file_sequence, |current| current.header.lineage.file_sequence)
    }

    /// The id of this start's journal.
    pub(crate) fn id(&self) -> [u8; 16] {
        self.state.borrow().start.journal
    }

    /// Bytes of an ordinary file.
    pub(crate) fn file_bytes(&self) -> u64 {
        self.config.file_bytes
    }

    /// Bytes written since the start.
    pub(crate) fn written_bytes(&self) -> u64 {
        self.state.borrow().written_bytes
    }

    /// The oldest file with a group that has not been handed out yet: its partitions cannot know of it.
    pub(crate) fn oldest_unsettled_file(&self) -> Option<u64> {
        let state = self.state.borrow();
        let in_flight = state.in_flight.iter().filter_map(|written| written.group.as_ref());
        let durable = state.durable.iter().map(|durable| &durable.group);
        in_flight.chain(durable).map(|group| group.place.lineage.file_sequence).min()
    }

    async fn write_groups(&self) {
        loop {
            self.work_bell.until(|| self.can_write().then_some(())).await;
            // Whoever is ready to append joins this group rather than the next.
            self.io.yield_now().await;
            if self.can_write() {
                self.write_group();
            }
        }
    }

    fn can_write(&self) -> bool {
        let state = self.state.borrow();
        !state.open.is_empty() && state.in_flight.len() < GROUPS_IN_FLIGHT && !self.failure.is_set()
    }

    /// Closes the open group and begins its write, and that of a new file's header if it needs one.
    pub(super) fn write_group(&self) {
        let size = {
            let state = self.state.borrow();
            state.open.size(state.last_entries.len()) as u64
        };
        let is_large = self.is_large(self.state.borrow().open.payload_bytes());
        let left = self.state.borrow().current.as_ref().map_or(0, |current| current.end - current.position);
        if is_large || size > left {
            let (journal, switch) = (self.clone(), self.switch_file(is_large));
            self.spawn_write(switch.ticket, async move { journal.write_headers(switch).await });
        }
        let (file, position, bytes, ticket) = self.close_group();
        if planted!(AcknowledgeBeforeFlush) {
            self.complete(ticket);
        }
        let journal = self.clone();
        self.spawn_write(ticket, async move { journal.write(&file, position, bytes).await });
        self.work_bell.ring();
    }

    fn close_group(&self) -> (File, u64, Bytes, u64) {
        let state = &mut *self.state.borrow_mut();
        let current = state.current.as_mut().expect("a file is begun before groups are written");
        let place = GroupPlace {
            lineage: current.header.lineage,
            sequence: state.last_sequence + 1,
            synced_up_to: state.synced_up_to,
            previous_crc: state.last_crc,
        };
        let next = GroupBuilder::new(state.open.size(0).min(GROUP_BYTES));
        let group = std::mem::replace(&mut state.open, next).finish(place, &state.last_entries);
        let position = current.position;
        current.position += group.bytes.len() as u64;
        assert!(current.position <= current.end, "a group ends within its file");
        if current.large.is_some() {
            current.end = current.position;
        }
        state.last_sequence = place.sequence;
        state.written_bytes += group.bytes.len() as u64;
        state.last_crc = group.crc;
        state.last_entries.clone_from(&group.entries);
        state.sealed = group.entries.is_empty();
        let (file, bytes) = (current.file.clone(), group.bytes.clone());
        let ticket = state.first_in_flight + state.in_flight.len() as u64;
        state.in_flight.push_back(Written { group: Some(group), opened: state.opened, done: false });
        (file, position, bytes, ticket)
    }

    /// Makes a free file, or the large one, the current one; its header has to be written.
    fn switch_file(&self, to_large: bool) -> Switch {
        let incarnation = self.io.random_u64();
        let state = &mut *self.state.borrow_mut();
        let holds_copy = std::mem::take(&mut state.opens_copy);
        let (file, end) = if to_large {
            let at = state.files.large_for(state.open.size(state.last_entries.len()));
            let Large { file, bytes } = state.files.larges.swap_remove(at.expect("a large batch waits for its file"));
            (file, bytes)
        } else {
            let file = state.files.free.pop().expect("appends wait for a free file before the current one is full");
            (file, self.config.file_bytes)
        };
        let large = to_large.then_some(LargeUse { bytes: end, holds_copy });
        let file_sequence = state
            .current
            .as_ref()
            .map_or(state.start.file_sequence, |current| current.header.lineage.file_sequence + 1);
        let lineage = Lineage { journal: state.start.journal, file_sequence, incarnation };
        let header = FileHeader {
            lineage,
            last_sequence: state.last_sequence,
            last_crc: state.last_crc,
            synced_up_to: state.synced_up_to,
            span: FileSpan { bytes: end, is_followed: false },
        };
        let previous = state.current.as_ref().map(|current| (current.file.clone(), current.header));
        let next = Current { file: file.clone(), header, position: FILE_GROUPS_START, end, large };
        if let Some(Current { file, header, large, .. }) = state.current.replace(next) {
            let is_kept = match large {
                // Of those that a start has needed one stays.
                Some(_) => !state.files.unbounded || !state.files.full.iter().any(|full| full.large.is_some()),
                None => !state.files.unbounded || state.files.count <= state.files.most(),
            };
            state.files.count -= usize::from(!is_kept && large.is_none());
            let file = is_kept.then_some(file);
            state.files.full.push_back(Full { sequence: header.lineage.file_sequence, file, large });
        }
        let ticket = state.first_in_flight + state.in_flight.len() as u64;
        state.in_flight.push_back(Written { group: None, opened: state.opened, done: false });
        Switch { file, header, previous, ticket }
    }

    /// Writes a new file's header, and then says so in the file before it.
    async fn write_headers(&self, switch: Switch) -> io::Result<()> {
        self.write(&switch.file, 0, switch.header.encode()).await?;
        if planted!(NextFileUnannounced) {
            return Ok(());
        }
        let Some((file, header)) = switch.previous else { return Ok(()) };
        // That file's own header may still be on its way to the same block.
        self.durable_bell.until(|| (self.state.borrow().first_in_flight >= switch.ticket).then_some(())).await;
        let (position, bytes) = header.encode_followed();
        self.write(&file, position, bytes).await
    }

    /// Has `write` done beside others; its end completes the ticket, or ends the journal.
    fn spawn_write(&self, ticket: u64, write: impl Future<Output = io::Result<()>> + 'static) {
        let journal = self.clone();
        self.io.spawn(Class::Foreground, async move {
            match write.await {
                Ok(()) => journal.complete(ticket),
                Err(error) => journal.failure.set(format!("a write of the journal failed: {error}")),
            }
        });
    }

    /// Writes, with a flush.
    async fn write(&self, file: &File, position: u64, bytes: Bytes) -> io::Result<()> {
        let mut must_flush = true;
        if planted!(WriteWithoutFlush) {
            must_flush = false;
        }
        // Until a start has taken over what it found, it serves nobody.
        if planted!(ServeBeforeRecoveryFlush) && self.state.borrow().files.unbounded {
            must_flush = false;
        }
        let (began, written) = (self.io.now(), bytes.len());
        let mut result = match must_flush {
            true => file.write_durable_despite_lacks(&self.io, position, bytes.clone()).await,
            false => file.write_at(position, bytes.clone()).await,
        };
        if planted!(LackEndsJournal) {
            result = file.write_durable_at(position, bytes.clone()).await;
        }
        if planted!(RetryFailedFlush) && result.is_err() {
            result = file.sync().await;
        }
        result?;
        let stats = &self.io.stats().journal;
        stats.flush.record(self.io.now().since(began));
        stats.written_bytes.add(written as u64);
        Ok(())
    }

    /// Notes a completed write and hands out the groups that are durable by it.
    fn complete(&self, ticket: u64) {
        if self.failure.is_set() {
            return;
        }
        let state = &mut *self.state.borrow_mut();
        if let Some(index) = ticket.checked_sub(state.first_in_flight) {
            state.in_flight[index as usize].done = true;
            if planted!(AcknowledgePastGap) {
                state.in_flight.iter_mut().take(index as usize).for_each(|written| written.done = true);
            }
        }
        while state.in_flight.front().is_some_and(|written| written.done) {
            let written = state.in_flight.pop_front().expect("there is a front");
            state.first_in_flight += 1;
            if let Some(group) = written.group {
                self.count_durable(&group, written.opened);
                assert_eq!(group.place.sequence, state.synced_up_to + 1, "groups become durable in their order");
                state.synced_up_to = group.place.sequence;
                let file_sequence = group.place.lineage.file_sequence;
                state.durable.push_back(DurableGroup { group, file_sequence });
            }
        }
        self.durable_bell.ring();
        self.work_bell.ring();
    }

    /// Seals are no flush that anyone waits for.
    fn count_durable(&self, group: &Group, opened: Instant) {
        if !group.entries.is_empty() {
            self.io.stats().stages.flush.record(self.io.now().since(opened));
            self.io.stats().journal.groups.add(1);
        }
    }

    /// Writes one empty group when the journal has been idle for a while: the last synced group with nothing
    /// after it could not be told from a torn one.
    async fn seal_when_idle(&self) {
        loop {
            self.work_bell.until(|| (!self.state.borrow().sealed).then_some(())).await;
            let seen = self.state.borrow().last_sequence;
            self.io.sleep(SEAL_AFTER).await;
            let idle = {
                let state = self.state.borrow();
                state.last_sequence == seen && state.open.is_empty() && state.in_flight.is_empty() && !state.sealed
            };
            if idle && self.has_room(0) && !self.failure.is_set() {
                self.write_group();
            }
        }
    }

    /// Completes when an entry of `len` bytes can be appended.
    ///
    /// # Errors
    /// If there is no room and no file can be made: nobody gives files back before a start has taken over what it found.
    pub(crate) async fn room_at_start(&self, len: usize) -> io::Result<()> {
        let _waiting = self.is_large(len).then(|| LargeWaiting::new(self, For::News));
        let room_or_none = || {
            self.want(For::News, len);
            let has_room = self.has_room_for(For::News, len, 0);
            let state = self.state.borrow();
            match &state.files.unmade {
                _ if has_room => Some(Ok(())),
                // The open group is being written, and there may be room for the next one.
                Some((kind, why)) if state.open.is_empty() => Some(Err(io::Error::new(*kind, why.clone()))),
                _ => None,
            }
        };
        self.work_bell.until(room_or_none).await
    }
}

/// The name of a journal file.
pub fn file_name(number: u32) -> String {
    format!("{number:08}.journal")
}

/// The number of a journal file's name.
pub(crate) fn file_number(name: &str) -> Option<u32> {
    name.strip_suffix(".journal")?.parse().ok()
}

/// Locks a file for as long as it is open. Waits for up to 30 seconds: a request of a dead process that the
/// kernel still carries out keeps the file locked until it can no longer write.
pub(crate) async fn lock(io: &Io, file: &File) -> io::Result<()> {
    for tries in 0..300 {
        if file.try_lock()? {
            return Ok(());
        }
        if tries == 10 {
            tracing::info!("another process uses the data: waiting up to 30 seconds for its end");
        }
        io.sleep(std::time::Duration::from_millis(100)).await;
    }
    Err(io::Error::new(io::ErrorKind::ResourceBusy, "another process holds the file's lock"))
}
