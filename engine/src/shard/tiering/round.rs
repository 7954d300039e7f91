//! The leader's work on one partition's remote tier: retention, the upload round and the sweep.
//!
//! Invariant: an object is deleted only if it was written for a commit that has been decided, and the manifest of that
//! or a later commit does not name it (TS13). No later commit can name it then, so even a deposed leader's deletions
//! are safe, and no clock is involved.

use std::collections::BTreeSet;
use std::io;
use std::rc::Rc;
use std::time::Duration;

use super::RemoteTier;
use crate::controller::remote::{PointerChange, RemoteChange};
use crate::io::YieldBudget;
use crate::io::store::StoreErrorKind;
use crate::log::PartitionId;
use crate::log::maintenance::log_state::LogState;
use crate::log::maintenance::retention::RetentionUnit;
use crate::log::partition::SharedLog;
use crate::log::partition::reader::{self, ReadOutcome};
use crate::log::partition::remote::RemoteRange;
use crate::log::segment::Segment;
use crate::metadata::remote::{ObjectSummary, RemotePointer};
use crate::remote::manifest::{Entry, FORMAT_VERSION, Manifest};
use crate::remote::memory::MemoryPool;
use crate::remote::names::{self, RoundId};
use crate::remote::writer::{RoundError, RoundOwner, RoundWriter};
use crate::shard::context::ShardContext;
use crate::shard::fetch::Fetcher;
use crate::shard::storage::LogStore;

const MAX_ROUND_OBJECTS: usize = 256;
const MAX_ROUND_BYTES: u64 = 4 << 30;
/// How long retention waits for the controller to raise the log start offset.
const RAISE_TIMEOUT: Duration = Duration::from_secs(10);

/// One partition that this broker leads in one epoch, and the services that the work on it needs.
#[derive(Clone)]
pub(super) struct Leadership {
    pub context: Rc<ShardContext>,
    pub store: Rc<LogStore>,
    pub remote: Rc<RemoteTier>,
    pub fetcher: Rc<Fetcher>,
    /// The memory for upload buffers.
    pub pool: Rc<MemoryPool>,
    pub id: PartitionId,
    pub epoch: i32,
    pub log: SharedLog,
}

/// A round that follows the commit `sequence`.
struct Round(Leadership, u64);

impl Round {
    /// Fails unless the round is current and the log still has `offset`. A read below the local start would skip to the
    /// next segment.
    fn check_log_from(&self, offset: i64) -> Result<(), RoundError> {
        let has_offset = self.0.log.borrow().log_start_offset() <= offset;
        (self.is_current() && has_offset).then_some(()).ok_or(RoundError::Obsolete)
    }
}

impl RoundOwner for Round {
    fn is_current(&self) -> bool {
        let pointer = self.0.remote.pointer(self.0.id);
        self.0.is_leader() && self.0.log.borrow().is_tiered() && pointer.sequence == self.1 && !pointer.is_frozen
    }

    fn has_lease(&self) -> bool {
        self.0.remote.has_lease(self.0.id)
    }
}

fn as_unit(object: ObjectSummary) -> RetentionUnit {
    let ObjectSummary { end, bytes, max_timestamp, received_s } = object;
    RetentionUnit { bytes, received_ms: i64::from(received_s) * 1000, max_timestamp, end_offset: end }
}

fn manifest_name(id: PartitionId, pointer: &RemotePointer) -> Option<String> {
    (pointer.manifest_bytes > 0).then(|| RoundId { sequence: pointer.sequence, nonce: pointer.nonce }.manifest(id))
}

impl Leadership {
    fn is_leader(&self) -> bool {
        self.context.leads_in(self.id) == Some(self.epoch) && !self.context.is_shutting_down()
    }

    /// Returns the offset below which the next manifest needs no object. If the log starts above the remote end, the
    /// records in between are gone, and so the older ones are unreachable.
    fn next_start(&self, pointer: &RemotePointer) -> i64 {
        let from = self.log.borrow().upload_start();
        if from > pointer.end { from } else { pointer.start }
    }

    /// Returns true if a round would upload a segment or drop an object.
    pub(super) fn needs_round(&self) -> bool {
        let pointer = self.remote.pointer(self.id);
        let has_garbage = pointer.bytes > 0 && pointer.oldest.end <= self.next_start(&pointer);
        self.log.borrow().is_tiered() && (has_garbage || self.uploadable_bytes() > 0)
    }

    /// Returns the size of the segments that are due for upload. A wrong clock can only move an upload in time.
    pub(super) fn uploadable_bytes(&self) -> u64 {
        self.log.borrow().uploadable_segments(self.context.io.wall_clock_ms()).map(|segment| segment.size).sum()
    }

    /// Returns true if retention may delete the oldest object. `now_ms` is `None` while the clock is not trusted.
    pub(super) fn is_retention_due(&self, now_ms: Option<i64>) -> bool {
        let (pointer, log) = (self.remote.pointer(self.id), self.log.borrow());
        let bytes = pointer.bytes + log.local_only_bytes();
        log.has_remote_records() && log.total_retention().allows_deleting(&as_unit(pointer.oldest), bytes, now_ms)
    }

    /// Returns true if no timestamp in the remote tier would keep retention from deleting its record.
    pub(super) fn have_timestamps_expired(&self, now_ms: Option<i64>) -> bool {
        let RemotePointer { max_timestamp, end: end_offset, .. } = self.remote.pointer(self.id);
        let (all, log) = (RetentionUnit { bytes: 0, received_ms: 0, max_timestamp, end_offset }, self.log.borrow());
        !log.has_remote_records() || log.total_retention().allows_deleting(&all, 0, now_ms)
    }

    /// Raises the log start offset past the objects that the topic's total retention no longer keeps (TS12).
    pub(super) async fn apply_retention(&self, now_ms: Option<i64>) -> Result<(), RoundError> {
        let (pointer, yield_budget) = (self.remote.pointer(self.id), YieldBudget::new(&self.context.io));
        let (mut left, mut start) = (pointer.bytes + self.log.borrow().local_only_bytes(), 0);
        while let Some(object) = self.remote.catalog.find(self.id, &pointer, start, i64::MIN).await? {
            let retention = self.log.borrow().total_retention();
            if object.to > pointer.start && !retention.allows_deleting(&as_unit(object.summary()), left, now_ms) {
                break;
            }
            (left, start) = (left - object.bytes, object.to);
            yield_budget.spend(1).await;
        }
        if start > pointer.start && self.remote.pointer(self.id).generation == pointer.generation {
            let raised = self.remote.raise_start(self.id, self.epoch, start, self.context.io.now() + RAISE_TIMEOUT);
            raised.await.map_err(|_| RoundError::Obsolete)?;
        }
        Ok(())
    }

    /// Uploads the sealed segments, commits a new manifest, and deletes the objects that it has dropped (TS7).
    pub(super) async fn run_round(&self) -> Result<(), RoundError> {
        let (id, remote, pointer) = (self.id, &self.remote, self.remote.pointer(self.id));
        let round = Rc::new(Round(self.clone(), pointer.sequence));
        remote.claim().await?;
        let mut manifest = Manifest::clone(&*remote.catalog.manifest(id, &pointer).await?);
        let image = self.context.image();
        let is_applied = self.log.borrow().remote() == super::remote_range(&image, id);
        let topic =
            image.topics.get(&id.topic_id).filter(|_| round.is_current() && is_applied).ok_or(RoundError::Obsolete)?;
        let (start, mut end) = (self.next_start(&pointer), self.log.borrow().upload_start());
        let (mut writer, mut added, mut end_epoch) =
            (RoundWriter::new(&remote.client, &self.pool, round.clone(), id, &pointer), Vec::new(), pointer.end_epoch);
        let mut end_state = None;
        for segment in self.segments_to_upload() {
            if let Some((object, state)) = self.upload(&mut writer, &round, end, &segment).await? {
                end_state = Some(state);
                end = object.to;
                end_epoch = self.log.borrow().leader_epochs().epoch_of(end - 1).ok_or(RoundError::Obsolete)?;
                added.push(object);
            }
        }
        if let Some(state) = end_state {
            let check = || round.check_log_from(end);
            manifest.crossing = self.find_crossing(&state, end, &manifest.crossing, check).await?;
        }
        manifest.objects.append(&mut added);
        let manifest = Manifest {
            version: FORMAT_VERSION,
            topic: topic.name.clone(),
            partitions: topic.partitions.len(),
            configs: topic.configs.clone(),
            leader_epoch: self.epoch,
            generation: pointer.generation,
            start,
            end,
            end_epoch,
            ..manifest
        };
        let (next, mut dropped) = writer.finish(&remote.catalog, manifest).await?;
        dropped.extend(manifest_name(id, &pointer));
        if planted!(EvictsBeforeCommit) {
            let range = RemoteRange { end: next.end, end_epoch: next.end_epoch, ..self.log.borrow().remote() };
            self.log.borrow_mut().set_remote(range);
        }
        if planted!(DeletesBeforeCommit) {
            self.delete(dropped.clone()).await?;
        }
        // In this order, a mount that was missing during a PUT fails one of the two checks.
        remote.check_owner().await?;
        writer.read_back().await?;
        let commit = RemoteChange::Pointer(id, self.epoch, PointerChange::Commit(next));
        if planted!(DeletesAfterCommitTimeout) {
            remote.request(commit.clone());
            self.context.io.sleep(Duration::from_secs(1)).await;
            if round.is_current() {
                return self.delete(manifest_name(id, &next).into_iter().collect()).await;
            }
        }
        remote.request_until(commit, || (!round.is_current()).then_some(())).await;
        let applied = remote.pointer(id);
        if (applied.sequence, applied.nonce) != (next.sequence, next.nonce) {
            return Err(RoundError::Obsolete);
        }
        self.delete(dropped).await
    }

    /// Returns the segments that are due for upload and not wholly uploaded (TS8).
    fn segments_to_upload(&self) -> Vec<Segment> {
        let (log, mut bytes) = (self.log.borrow(), 0);
        let newest = log.uploadable_segments(self.context.io.wall_clock_ms()).find(|segment| segment.size > 0);
        let end = newest.map_or(0, |segment| segment.end_offset);
        let waiting = log.segments().iter().filter(|it| it.end_offset > log.upload_start());
        let fits = |segment: &&Segment| {
            let has_space = bytes < MAX_ROUND_BYTES;
            bytes += segment.size;
            has_space && segment.sealed && segment.end_offset <= end
        };
        waiting.take_while(fits).take(MAX_ROUND_OBJECTS).copied().collect()
    }

    /// Writes the object from `from` to the last batch of `segment`, and returns it with the log state at its end.
    /// Returns `None` if there is no such batch.
    async fn upload(
        &self,
        writer: &mut RoundWriter,
        round: &Round,
        from: i64,
        segment: &Segment,
    ) -> Result<Option<(Entry, LogState)>, RoundError> {
        let (io, opened, log) = (&self.context.io, &self.store.open_segments, &self.log);
        let check = || round.check_log_from(from);
        let mut object = writer.begin_object(from);
        while object.end() < segment.end_offset {
            let (max_bytes, offsets) = (writer.prepare_append(&mut object).await?, object.end()..segment.end_offset);
            let read = self.fetcher.read_log_at_low_priority(log, offsets.start, offsets.end, max_bytes, true).await;
            check()?;
            let corrupt = || io::Error::other(format!("the records at offset {} are corrupt", offsets.start));
            let ReadOutcome::Batches(chunks) = read? else { return Err(corrupt().into()) };
            log.borrow().covered_end_offset(offsets.clone(), &chunks).ok_or_else(corrupt)?;
            if chunks.is_empty() {
                break;
            }
            writer.append(&mut object, &chunks);
        }
        writer.end_part(&mut object).await?;
        if object.end() == from {
            return Ok(None);
        }
        let aborted = reader::aborted_transactions(io, log, opened, from, object.end()).await;
        let state = LogState::at(io, opened, log, object.end()).await;
        check()?;
        let received_s = if segment.received_s == 0 { io.wall_clock_s() } else { segment.received_s };
        let mut aborted = aborted?;
        // Another unclean election may bring back a log with the whole transaction, so only the log state hides it.
        let revoked = log.borrow_mut().producers().revoked_from(from);
        aborted.retain(|it| revoked.iter().all(|revoked| revoked.marker_offset != it.last_offset));
        if planted!(AbortedByOwnMarkers) {
            aborted.retain(|it| it.last_offset < object.end());
        }
        let state = state?;
        Ok(Some((writer.end_object(object, aborted, &state, received_s).await?, state)))
    }

    /// Deletes the partition's objects that no commit can name any more (TS13). Returns true if the store needs
    /// another commit, because objects remain that only the next commit decides on or the manifest's start is outdated.
    ///
    /// Freezes the partition instead if the store has a commit that the metadata has forgotten (TS25).
    pub(super) async fn sweep(&self) -> Result<bool, RoundError> {
        let (id, remote, pointer) = (self.id, &self.remote, self.remote.pointer(self.id));
        remote.check_owner().await?;
        let mut listed = remote.client.list_all(&names::partition_directory(id)).await?;
        let parsed = || listed.iter().filter_map(|name| names::parse(name));
        let newest_manifest = parsed().filter(|(_, is_manifest)| *is_manifest).map(|(sequence, _)| sequence).max();
        let has_undecided = parsed().any(|(sequence, _)| sequence > pointer.sequence);
        let is_next_committed = match remote.catalog.manifest(id, &pointer).await {
            // Only a later commit deletes a manifest, or lets this log be evicted beyond the remote end.
            Err(error) if error.kind == StoreErrorKind::NotFound => remote.check_owner().await.map(|()| true)?,
            Err(error) => return Err(error.into()),
            Ok(_) => self.log.borrow().log_start_offset() > pointer.end && pointer.has_records(),
        };
        // Otherwise, a manifest with the next number is that of an abandoned round.
        if newest_manifest > Some(pointer.sequence + u64::from(!is_next_committed)) {
            return self.freeze(&pointer).await;
        }
        let manifest = remote.catalog.manifest(id, &pointer).await?;
        let mut named: BTreeSet<String> = manifest.entries().flat_map(|entry| entry.names(id)).collect();
        named.extend(manifest_name(id, &pointer));
        for page in &manifest.pages {
            named.extend(remote.catalog.page(id, page).await?.iter().flat_map(|object| object.names(id)));
        }
        let decided = pointer.sequence + u64::from(planted!(SweepsNextCommit));
        let is_decided = |name: &str| names::parse(name).is_some_and(|(sequence, _)| sequence <= decided);
        listed.retain(|name| is_decided(name) && !named.contains(name));
        let is_outdated = pointer.has_records() && manifest.start < pointer.start;
        self.delete(listed).await.map(|()| has_undecided || is_outdated)
    }

    async fn freeze(&self, pointer: &RemotePointer) -> Result<bool, RoundError> {
        // With old metadata, a later commit is no surprise. The controller then rejects the request, because the leader
        // epoch has changed, unless tiering was switched off and on meanwhile.
        let round = Round(self.clone(), pointer.sequence);
        let freeze = RemoteChange::Pointer(self.id, self.epoch, PointerChange::Freeze);
        self.remote.request_until(freeze, || (!round.is_current()).then_some(())).await;
        Err(RoundError::Obsolete)
    }

    async fn delete(&self, names: Vec<String>) -> Result<(), RoundError> {
        for name in names {
            let pointer = self.remote.pointer(self.id);
            // A deleted topic has no pointer, and its purge deletes the objects.
            if pointer.is_frozen || !self.context.image.borrow().topics.contains_key(&self.id.topic_id) {
                return Err(RoundError::Obsolete);
            }
            let is_decided = names::parse(&name).is_some_and(|(sequence, _)| sequence <= pointer.sequence);
            assert!(
                is_decided && manifest_name(self.id, &pointer).is_none_or(|current| current != name),
                "tiered storage TS13: {name} must not be deleted while the pointer is {pointer:?}"
            );
            self.remote.client.delete(name).await?;
        }
        Ok(())
    }
}
