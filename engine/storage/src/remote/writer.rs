//! Writes the objects of one upload round, up to the manifest that the round then commits (TS7).
//!
//! A failed PUT is repeated a few times with the same name and bytes, and then fails the round. The round's buffers
//! thus become free for other partitions. The caller deletes the objects that the new manifest has dropped once the
//! commit has taken effect.

use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::rc::Rc;

use bytes::Bytes;
use engine_metadata::remote::RemotePointer;
use engine_runtime::io::store::{StoreError, StoreErrorKind};
use engine_runtime::io::{Class, local};
use wire::record::batches;

use super::backoff::Backoff;
use super::catalog::Catalog;
use super::client::StoreClient;
use super::index::{ObjectIndex, RemoteChecksumRange, parse_state};
use super::manifest::{Checksum, Entry, Manifest, PAGE_ENTRIES};
use super::memory::{MemoryPool, PoolMemory};
use super::names::{self, RoundId};
use super::validation::{TOO_LARGE, require, unwritable};
use crate::log::PartitionId;
use crate::log::maintenance::log_state::LogState;
use crate::log::producers::aborted::AbortedTransaction;

const MAX_PART_BYTES: usize = 8 << 20;
const MAX_RANGE_BYTES: usize = 1 << 20;
/// The maximum number of names that a round returns for deletion. A sweep must find the others.
pub(crate) const MAX_DROPPED_NAMES: usize = 20_000;
const MAX_PUTS_IN_FLIGHT: usize = 4;
/// How often a PUT is attempted if the store denies it, or has accepted no object of the round yet.
const MIN_PUT_ATTEMPTS: usize = 2;
/// How often any other PUT is attempted. Its failure discards the objects that the round has written.
const MAX_PUT_ATTEMPTS: usize = 6;
/// How often a new object may fail its read-back. The damage may have been in the response.
const READ_BACK_ATTEMPTS: usize = 3;

/// Why a round ended without a commit.
#[derive(Debug, thiserror::Error)]
pub(crate) enum RoundError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot read the local log: {0}")]
    Log(#[from] std::io::Error),
    /// The leader, the pointer or the log start offset has changed, so the round's objects are of no use.
    #[error("the upload is no longer needed")]
    Obsolete,
}

/// The circumstances that a round depends on.
pub(crate) trait RoundOwner {
    /// Returns true while the round could still be committed.
    fn is_current(&self) -> bool;
    /// Returns true if the broker holds its controller lease. This limits how late a deposed leader's PUT can arrive.
    fn has_lease(&self) -> bool;
}

pub(crate) struct RoundWriter {
    client: Rc<StoreClient>,
    pool: Rc<MemoryPool>,
    owner: Rc<dyn RoundOwner>,
    id: PartitionId,
    round: RoundId,
    /// Each gets the outcome of a PUT, or none if the round has become obsolete.
    in_flight: VecDeque<local::Receiver<Result<(), StoreError>>>,
    /// True once a PUT of the round has succeeded.
    has_stored: Rc<Cell<bool>>,
    written: BTreeMap<String, Checksum>,
}

/// An object whose records are being written.
pub(crate) struct OpenObject {
    entry: Entry,
    ranges: Vec<RemoteChecksumRange>,
    /// The part that is being filled.
    part: Option<(Vec<u8>, PoolMemory)>,
}

impl OpenObject {
    /// Returns one past the last offset so far.
    pub(crate) fn end(&self) -> i64 {
        self.entry.to
    }
}

impl RoundWriter {
    /// Begins the round that follows `pointer`. `pool` holds the buffers.
    pub(crate) fn new(
        client: &Rc<StoreClient>,
        pool: &Rc<MemoryPool>,
        owner: Rc<dyn RoundOwner>,
        id: PartitionId,
        pointer: &RemotePointer,
    ) -> RoundWriter {
        let round = RoundId { sequence: pointer.sequence + 1, nonce: client.io().random_u64() };
        RoundWriter {
            client: client.clone(),
            pool: pool.clone(),
            owner,
            id,
            round,
            in_flight: VecDeque::new(),
            has_stored: Rc::default(),
            written: BTreeMap::new(),
        }
    }

    fn part_bytes(&self) -> usize {
        (self.pool.limit() / MAX_PUTS_IN_FLIGHT).min(MAX_PART_BYTES)
    }

    pub(crate) fn begin_object(&self, from: i64) -> OpenObject {
        let entry = Entry { stem: self.round.stem(from), from, to: from, max_timestamp: -1, ..Entry::default() };
        OpenObject { entry, ranges: Vec::new(), part: None }
    }

    /// Waits for memory, and returns how many bytes of batches the caller should pass to [`RoundWriter::append`] next.
    pub(crate) async fn prepare_append(&mut self, object: &mut OpenObject) -> Result<usize, RoundError> {
        let (part_bytes, range_bytes) = (self.part_bytes(), self.part_bytes().min(MAX_RANGE_BYTES));
        if object.part.as_ref().is_some_and(|(part, _)| part.len() + range_bytes / 2 > part_bytes) {
            self.end_part(object).await?;
        }
        if object.part.is_none() {
            object.part = Some((Vec::new(), self.pool.reserve(part_bytes).await));
        }
        Ok(range_bytes.min(part_bytes - object.part.as_ref().map_or(0, |(part, _)| part.len())))
    }

    /// Adds one or more whole batches to `object`, as one checksum range. An oversized batch waits for a permit for its
    /// copy, and ends the part.
    pub(crate) async fn append(&mut self, object: &mut OpenObject, chunks: Vec<Bytes>) -> Result<(), RoundError> {
        let budget = self.pool.budget();
        let Some(oversized) = chunks.iter().find(|chunk| chunk.len() > budget.oversized_bytes()) else {
            return self.copy_range(object, &chunks);
        };
        let permit = budget.allowance().acquire_for(oversized, oversized.len()).await;
        self.copy_range(object, &chunks)?;
        drop(chunks);
        object.part.as_mut().expect("an append must be prepared").1.permit = Some(permit);
        self.end_part(object).await
    }

    fn copy_range(&self, object: &mut OpenObject, chunks: &[Bytes]) -> Result<(), RoundError> {
        let (part, memory) = object.part.as_mut().expect("an append must be prepared");
        let (entry, position) = (&mut object.entry, part.len());
        part.reserve_exact(self.part_bytes().max(position + chunks.iter().map(Bytes::len).sum::<usize>()) - position);
        memory.resize(part.capacity());
        chunks.iter().for_each(|chunk| part.extend_from_slice(chunk));
        let all = || batches(&part[position..]).map(|batch| batch.expect("a log returns whole batches"));
        let to = all().last().expect("a checksum range has a batch").last_offset() + 1;
        let max_timestamp = all().map(|batch| batch.max_timestamp()).fold(-1, i64::max);
        let Checksum { bytes: length, crc } = Checksum::of(&part[position..]);
        assert!(to > entry.to, "the batches of an object must be in offset order");
        let range = RemoteChecksumRange {
            from: entry.to,
            to,
            part: entry.parts,
            position: position as u32,
            length,
            crc,
            max_timestamp,
        };
        require(part.len() <= self.client.max_read_bytes(), TOO_LARGE)
            .and_then(|()| range.validate_batches(&part[position..]))
            .map_err(|reason| unwritable(&names::part(self.id, &entry.stem, entry.parts), reason))?;
        object.ranges.push(range);
        (entry.to, entry.bytes) = (to, entry.bytes + u64::from(length));
        entry.max_timestamp = entry.max_timestamp.max(max_timestamp);
        Ok(())
    }

    /// Starts writing the part that is being filled, which releases its memory in time.
    pub(crate) async fn end_part(&mut self, object: &mut OpenObject) -> Result<(), RoundError> {
        let Some((part, memory)) = object.part.take().filter(|(part, _)| !part.is_empty()) else { return Ok(()) };
        object.entry.parts += 1;
        self.put(names::part(self.id, &object.entry.stem, object.entry.parts - 1), part.into(), memory).await
    }

    /// Starts writing the index of `object`, and returns its entry. `state` is the log state at its end, and
    /// `end_epoch` the leader epoch of its last record.
    pub(crate) async fn end_object(
        &mut self,
        mut object: OpenObject,
        aborted: Vec<AbortedTransaction>,
        state: &LogState,
        end_epoch: i32,
        received_s: u32,
    ) -> Result<Entry, RoundError> {
        self.end_part(&mut object).await?;
        let (index, state) = (ObjectIndex { ranges: object.ranges, aborted }.encode(), state.encode());
        let entry = Entry { received_s, index: Checksum::of(&index), state: Checksum::of(&state), ..object.entry };
        let name = names::index(self.id, &entry.stem);
        let max_bytes = self.client.max_parsed_bytes();
        require(index.len() <= max_bytes, TOO_LARGE)
            .and_then(|()| ObjectIndex::parse(&index, &entry))
            .and_then(|_| parse_state(&state, &entry, end_epoch, max_bytes))
            .map_err(|reason| unwritable(&name, reason))?;
        self.put_small(name, [index, state].concat()).await?;
        Ok(entry)
    }

    /// Drops the objects below its start from `manifest`, moves old entries to pages, and waits until all objects are
    /// durable. Returns the pointer to commit, the manifest to write, and the names that the manifest no longer has.
    pub(crate) async fn finish(
        &mut self,
        catalog: &Catalog,
        mut manifest: Manifest,
    ) -> Result<(RemotePointer, Bytes, Vec<String>), RoundError> {
        let (id, start, mut dropped) = (self.id, manifest.start, Vec::new());
        let mut keep_live = |objects: &[Entry]| {
            let (old, live) = objects.split_at(objects.partition_point(|object| object.to <= start));
            let space = MAX_DROPPED_NAMES - dropped.len();
            dropped.extend(old.iter().flat_map(|object| object.names(id)).take(space));
            live.to_vec()
        };
        manifest.objects = keep_live(&manifest.objects);
        let (mut oldest, mut old_pages) = (None, Vec::new());
        while let Some(page) = manifest.pages.first().filter(|_| oldest.is_none()).cloned() {
            let objects = catalog.page(id, &page).await?;
            let live = keep_live(&objects);
            oldest = live.first().map(Entry::summary);
            if live.len() < objects.len() {
                old_pages.push(manifest.pages.remove(0));
                if !live.is_empty() {
                    manifest.pages.insert(0, self.put_page(&live).await?);
                }
            }
        }
        dropped.extend(old_pages.iter().flat_map(|page| page.names(id)));
        let oldest = oldest.or(manifest.objects.first().map(Entry::summary)).unwrap_or_default();
        while manifest.objects.len() > 2 * PAGE_ENTRIES {
            let objects: Vec<Entry> = manifest.objects.drain(..PAGE_ENTRIES).collect();
            manifest.pages.push(self.put_page(&objects).await?);
        }
        let bytes = manifest.encode(id, self.round, self.client.max_parsed_bytes())?;
        self.wait_for_puts(0).await?;
        Ok((manifest.pointer(self.round, Checksum::of(&bytes), oldest), bytes.into(), dropped))
    }

    /// Writes the manifest that [`RoundWriter::finish`] has returned. The call may be repeated.
    pub(crate) async fn put_manifest(&mut self, bytes: &Bytes) -> Result<(), RoundError> {
        let memory = self.pool.reserve(bytes.len()).await;
        self.put(self.round.manifest(self.id), bytes.clone(), memory).await?;
        self.wait_for_puts(0).await
    }

    /// Deletes the objects of a round that has failed before its manifest, so that repeated failures do not fill the
    /// store. No manifest can name them (TS13). A sweep after the next commit deletes those that remain.
    pub(crate) async fn discard(self) {
        assert!(!self.written.contains_key(&self.round.manifest(self.id)), "a restore may use any written manifest");
        for put in self.in_flight {
            put.await;
        }
        if self.has_stored.get() {
            self.client.delete_all(self.written.into_keys().collect(), |_| true).await.ok();
        }
    }

    /// Verifies the objects that the round's manifest will name, if the store needs that (TS27).
    pub(crate) async fn read_back_objects(&self) -> Result<(), RoundError> {
        let manifest = self.round.manifest(self.id);
        self.read_back(|name| name != manifest).await
    }

    /// Verifies the round's manifest, if the store needs that.
    pub(crate) async fn read_back_manifest(&self) -> Result<(), RoundError> {
        let manifest = self.round.manifest(self.id);
        self.read_back(|name| name == manifest).await
    }

    async fn read_back(&self, is_selected: impl Fn(&str) -> bool) -> Result<(), RoundError> {
        if planted!(CommitsBeforePuts) {
            return Ok(());
        }
        for (name, checksum) in
            self.written.iter().filter(|(name, _)| self.client.needs_read_back() && is_selected(name))
        {
            let _memory = self.pool.reserve(checksum.bytes as usize).await;
            // The numbers of other failures and of losses.
            let mut failures = [0, 0];
            while let Err(error) = self.client.get_one(name, 0, *checksum).await {
                failures[usize::from(error.kind.is_object_lost())] += 1;
                if failures.contains(&READ_BACK_ATTEMPTS) || !self.owner.is_current() {
                    return Err(error.into());
                }
            }
        }
        Ok(())
    }

    async fn put_page(&mut self, objects: &[Entry]) -> Result<Entry, RoundError> {
        let (page, bytes) = Entry::encode_page(self.id, self.round, objects)?;
        self.put_small(names::page(self.id, &page.stem), bytes).await?;
        Ok(page)
    }

    async fn put_small(&mut self, name: String, bytes: Vec<u8>) -> Result<(), RoundError> {
        let memory = self.pool.reserve(bytes.len()).await;
        self.put(name, bytes.into(), memory).await
    }

    async fn put(&mut self, name: String, bytes: Bytes, memory: PoolMemory) -> Result<(), RoundError> {
        self.written.insert(name.clone(), Checksum::of(&bytes));
        let has_stored = self.has_stored.clone();
        let ((sender, receiver), client, owner) = (local::oneshot(), self.client.clone(), self.owner.clone());
        self.client.io().spawn(Class::Maintenance, async move {
            let _memory = memory;
            let mut backoff = Backoff::default();
            for attempt in (1..).take_while(|_| owner.is_current()) {
                let Err(error) = client.put(&name, &bytes, || owner.has_lease() && owner.is_current()).await else {
                    has_stored.set(true);
                    return sender.send(Ok(()));
                };
                let may_pass = has_stored.get() && error.kind != StoreErrorKind::Denied;
                let max_attempts = if may_pass { MAX_PUT_ATTEMPTS } else { MIN_PUT_ATTEMPTS };
                if attempt >= max_attempts && owner.is_current() {
                    return sender.send(Err(error));
                }
                if attempt >= MIN_PUT_ATTEMPTS {
                    backoff.extend(client.io(), Backoff::MAX_FOR_CLIENTS);
                    client.io().sleep_until(backoff.until).await;
                }
            }
        });
        self.in_flight.push_back(receiver);
        self.wait_for_puts(MAX_PUTS_IN_FLIGHT - 1).await
    }

    async fn wait_for_puts(&mut self, max_in_flight: usize) -> Result<(), RoundError> {
        if planted!(CommitsBeforePuts) {
            return Ok(());
        }
        while self.in_flight.len() > max_in_flight {
            self.in_flight.pop_front().expect("a PUT is in flight").await.ok_or(RoundError::Obsolete)??;
        }
        Ok(())
    }
}
