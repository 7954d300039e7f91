//! The leader's work on one partition's remote tier: retention, the upload round and the sweep.
//!
//! Invariant: an object is deleted only if it was written for a commit that has been decided, and the manifest of that
//! or a later commit does not name it (TS13). No later commit can name it then, so even a deposed leader's deletions
//! are safe, and no clock is involved.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use engine_metadata::remote::RemotePointer;
use engine_metadata::remote::{ObjectSummary, PointerChange, RemoteChange};
use engine_runtime::io::store::StoreErrorKind;
use engine_runtime::io::{Instant, YieldBudget, ceil_seconds};
use engine_runtime::stats::DiskWork;

use crate::log::PartitionId;
use crate::log::maintenance::log_state::LogState;
use crate::log::maintenance::retention;
use crate::log::maintenance::retention::RetentionUnit;
use crate::log::partition::SharedLog;
use crate::log::partition::gaps;
use crate::log::partition::lag::latest_append_s;
use crate::log::partition::reader::{self, ReadBounds, ReadOutcome};
use crate::log::partition::remote::RemoteRange;
use crate::log::segment::Segment;
use crate::remote::listing::{Listing, NameLookup};
use crate::remote::manifest::{Entry, Manifest};
use crate::remote::memory::MemoryPool;
use crate::remote::names::{self, RoundId};
use crate::remote::position::{Dated, Position};
use crate::remote::retention::{RetentionPolicy, as_unit};
use crate::remote::writer::{RoundError, RoundOwner, RoundWriter};
use crate::shard::context::ShardContext;
use crate::shard::context::remote_tier::{RemoteTier, remote_range};
use crate::shard::disk::LogStore;
use crate::shard::fetch::Fetcher;

const MAX_ROUND_OBJECTS: usize = 256;
const MAX_ROUND_BYTES: u64 = 4 << 30;
/// How long retention waits for the controller to raise the log start offset.
const RAISE_TIMEOUT: Duration = Duration::from_secs(10);

/// One partition that this broker leads in one epoch, and the services that the work on it needs.
#[derive(Clone)]
pub(in crate::shard) struct Leadership {
    pub context: Rc<ShardContext>,
    pub store: Rc<LogStore>,
    pub remote: Rc<RemoteTier>,
    pub fetcher: Rc<Fetcher>,
    /// The memory for upload buffers.
    pub pool: Rc<MemoryPool>,
    pub id: PartitionId,
    pub epoch: i32,
    pub log: SharedLog,
    /// When the shard started.
    pub started: Instant,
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

/// A round whose records are in the store. It is kept while the store fails its last steps, so that the records are
/// not uploaded again.
pub(super) struct WrittenRound {
    round: Rc<Round>,
    writer: RoundWriter,
    /// The pointer to commit.
    next: RemotePointer,
    manifest: Bytes,
    /// The objects to delete after the commit.
    pub dropped: Vec<String>,
}

impl WrittenRound {
    pub(super) fn is_current(&self) -> bool {
        self.round.is_current()
    }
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
        let from = self.log.borrow().tiers().upload_start();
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
        retention::uploadable_segments(&self.log.borrow(), self.context.io.wall_clock_ms())
            .map(|segment| segment.size)
            .sum()
    }

    /// Describes an object for retention. Its receive time is from the uploader's clock, which may be behind this
    /// broker's clock. The object therefore counts as no older than this replica can prove (TS12).
    fn unit_of(&self, object: ObjectSummary) -> RetentionUnit {
        let io = &self.context.io;
        // Without any append time, the log has received no record since the start.
        let started_s = || ceil_seconds(io.wall_clock_ms() - io.now().since(self.started).as_millis() as i64);
        let appended_s = latest_append_s(&self.log.borrow(), object.end - 1).unwrap_or_else(started_s);
        let received_s = object.received_s.max(appended_s);
        as_unit(ObjectSummary { received_s, ..object })
    }

    /// Returns true if retention may delete the oldest object. `now_ms` is `None` while the clock is not trusted.
    pub(super) fn is_retention_due(&self, now_ms: Option<i64>) -> bool {
        let (pointer, log) = (self.remote.pointer(self.id), self.log.borrow());
        let bytes = pointer.bytes + log.tiers().local_only_bytes();
        !pointer.is_retention_paused
            && log.tiers().has_remote_records()
            && log.config().retention.allows_deleting(&self.unit_of(pointer.oldest), bytes, now_ms)
    }

    /// Returns true if no timestamp in the remote tier would keep retention from deleting its record.
    pub(super) fn have_timestamps_expired(&self, now_ms: Option<i64>) -> bool {
        let RemotePointer { max_timestamp, end: end_offset, .. } = self.remote.pointer(self.id);
        let (all, log) = (RetentionUnit { bytes: 0, received_ms: 0, max_timestamp, end_offset }, self.log.borrow());
        !log.tiers().has_remote_records() || log.config().retention.allows_deleting(&all, 0, now_ms)
    }

    /// Raises the log start offset past the objects that the topic's total retention no longer keeps (TS12).
    pub(in crate::shard) async fn apply_retention(&self, now_ms: Option<i64>) -> Result<(), RoundError> {
        let (pointer, yield_budget) = (self.remote.pointer(self.id), YieldBudget::new(&self.context.io));
        let (mut left, mut start) = (pointer.bytes + self.log.borrow().tiers().local_only_bytes(), 0);
        while let Some(object) = self.remote.catalog.find(self.id, &pointer, start, i64::MIN).await? {
            let retention = self.log.borrow().config().retention;
            if object.to > pointer.start && !retention.allows_deleting(&self.unit_of(object.summary()), left, now_ms) {
                break;
            }
            (left, start) = (left.saturating_sub(object.bytes), object.to);
            yield_budget.spend(1).await;
        }
        let current = self.remote.pointer(self.id);
        if start > pointer.start && current.generation == pointer.generation && !current.is_retention_paused {
            let raised = self.remote.raise_start(self.id, self.epoch, start, self.context.io.now() + RAISE_TIMEOUT);
            raised.await.map_err(|_| RoundError::Obsolete)?;
        }
        Ok(())
    }

    /// Uploads the sealed segments, and prepares the manifest that lists them (TS7).
    pub(in crate::shard) async fn write_round(&self) -> Result<WrittenRound, RoundError> {
        let pointer = self.remote.pointer(self.id);
        let round = Rc::new(Round(self.clone(), pointer.sequence));
        self.remote.claim().await?;
        let mut writer = RoundWriter::new(&self.remote.client, &self.pool, round.clone(), self.id, &pointer);
        match self.write_objects(&mut writer, &round, &pointer).await {
            Ok((next, manifest, mut dropped)) => {
                dropped.extend(manifest_name(self.id, &pointer));
                Ok(WrittenRound { round, writer, next, manifest, dropped })
            }
            Err(error) => {
                writer.discard().await;
                Err(error)
            }
        }
    }

    /// Writes all objects of the round after `pointer` but its manifest. Returns the result of [`RoundWriter::finish`].
    async fn write_objects(
        &self,
        writer: &mut RoundWriter,
        round: &Round,
        pointer: &RemotePointer,
    ) -> Result<(RemotePointer, Bytes, Vec<String>), RoundError> {
        let id = self.id;
        let remote = &self.remote;
        let mut manifest = remote.catalog.manifest(id, pointer).await?.value.clone();
        let image = self.context.image();
        let is_applied = self.log.borrow().remote() == remote_range(&image, id);
        let topic =
            image.topics.get(&id.topic_id).filter(|_| round.is_current() && is_applied).ok_or(RoundError::Obsolete)?;
        let start = self.next_start(pointer);
        let mut end = self.log.borrow().tiers().upload_start();
        let mut end_epoch = pointer.end_epoch;
        let mut end_state = None;
        for segment in self.segments_to_upload() {
            let (object, state) = self.upload(writer, round, end, &segment).await?;
            end_state = Some(state);
            end = object.to;
            manifest.objects.push(object);
            end_epoch = self.log.borrow().leader_epochs().epoch_of(end - 1).ok_or(RoundError::Obsolete)?;
        }
        if let Some(state) = end_state {
            let check = || round.check_log_from(end);
            manifest.crossing = self.find_crossing(&state, end, &manifest.crossing, check).await?;
        }
        let manifest = Manifest {
            topic: topic.name.clone(),
            partitions: topic.partitions.len(),
            configs: topic.configs.clone(),
            inherited: Some(Dated {
                position: Position::of(&image),
                contents: RetentionPolicy::inherited(&image.broker_values(&self.context.settings)),
            }),
            restored_by: None,
            leader_epoch: self.epoch,
            generation: pointer.generation,
            start,
            end,
            end_epoch,
            ..manifest
        };
        writer.finish(&remote.catalog, manifest).await
    }

    /// Verifies the objects of `written`, writes their manifest, and commits it (TS7).
    pub(super) async fn commit(&self, written: &mut WrittenRound) -> Result<(), RoundError> {
        let id = self.id;
        let remote = &self.remote;
        let WrittenRound { round, writer, next, manifest, dropped } = written;
        let next = *next;
        // A restore uses a manifest whether or not it was committed, so its objects must be in the right store first. In
        // this order, a mount that was missing during a PUT fails one of the two checks.
        if remote.client.needs_read_back() {
            remote.check_owner().await?;
            writer.read_back_objects().await?;
        }
        writer.put_manifest(manifest).await?;
        if planted!(EvictsBeforeCommit) {
            let range = RemoteRange { end: next.end, end_epoch: next.end_epoch, ..self.log.borrow().remote() };
            self.log.borrow_mut().set_remote(range);
        }
        if planted!(DeletesBeforeCommit) {
            self.delete(dropped.clone()).await?;
        }
        remote.check_owner().await?;
        writer.read_back_manifest().await?;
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
        Ok(())
    }

    /// Returns the segments that are due for upload and not wholly uploaded (TS8). A segment that compaction has
    /// emptied is left to the object of the next one. The last segment is cut at the last stable offset.
    fn segments_to_upload(&self) -> Vec<Segment> {
        let (log, mut bytes) = (self.log.borrow(), 0);
        let newest =
            retention::uploadable_segments(&log, self.context.io.wall_clock_ms()).find(|segment| segment.size > 0);
        let end = newest.map_or(0, |segment| segment.end_offset);
        let waiting = log.segments().iter().filter(|it| it.size > 0 && it.end_offset > log.tiers().upload_start());
        let fits = |segment: &&Segment| {
            let has_space = bytes < MAX_ROUND_BYTES;
            bytes += segment.size;
            has_space && segment.sealed && segment.end_offset <= end
        };
        let cut = |it: &Segment| Segment { end_offset: it.end_offset.min(log.tiers().uploadable_end()), ..it.clone() };
        waiting.take_while(fits).take(MAX_ROUND_OBJECTS).map(cut).collect()
    }

    /// Writes the object from `from` to the end of `segment`, and returns it with the log state at its end. If
    /// compaction has removed the last records, the object ends with an empty batch, which moves consumers to that end.
    async fn upload(
        &self,
        writer: &mut RoundWriter,
        round: &Round,
        from: i64,
        segment: &Segment,
    ) -> Result<(Entry, LogState), RoundError> {
        let (io, opened, log) = (&self.context.io, &self.store.open_segments, &self.log);
        let check = || round.check_log_from(from);
        let mut object = writer.begin_object(from);
        while object.end() < segment.end_offset {
            let (max_bytes, offsets) = (writer.prepare_append(&mut object).await?, object.end()..segment.end_offset);
            let read = self.fetcher.read_log(log, ReadBounds::new(offsets.clone(), max_bytes, DiskWork::Upload)).await;
            check()?;
            let corrupt = || io::Error::other(format!("the records at offset {} are corrupt", offsets.start));
            let ReadOutcome::Batches(chunks) = read? else { return Err(corrupt().into()) };
            gaps::covered_end_offset(&log.borrow(), offsets.clone(), &chunks).ok_or_else(corrupt)?;
            let chunks = if chunks.is_empty() { vec![gaps::gap_batch(&log.borrow(), offsets.end)] } else { chunks };
            writer.append(&mut object, chunks).await?;
        }
        writer.end_part(&mut object).await?;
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
        let end_epoch = log.borrow().leader_epochs().epoch_of(object.end() - 1).ok_or(RoundError::Obsolete)?;
        Ok((writer.end_object(object, aborted, &state, end_epoch, received_s).await?, state))
    }

    /// Deletes the partition's objects that no commit can name any more (TS13). Freezes the partition instead if the
    /// store has a commit that the metadata has forgotten (TS25).
    ///
    /// Calls `on_current` as soon as the metadata is known to be current. The argument is true if the store needs
    /// another commit, because objects remain that only the next commit decides on or the manifest's start is outdated.
    pub(super) async fn sweep(&self, on_current: impl FnOnce(bool)) -> Result<(), RoundError> {
        let (id, remote, pointer) = (self.id, &self.remote, self.remote.pointer(self.id));
        remote.check_owner().await?;
        let listing = Listing::load(&remote.client, id, Some(pointer.sequence + 1)).await?;
        let is_next_committed = match remote.catalog.manifest(id, &pointer).await {
            // Only a later commit deletes a manifest, or lets this log be evicted beyond the remote end.
            Err(error) if error.kind == StoreErrorKind::NotFound => remote.check_owner().await.map(|()| true)?,
            Err(error) => return Err(error.into()),
            Ok(_) => {
                // Retention may have passed the remote end during the requests above.
                let log = self.log.borrow();
                pointer.has_records() && log.log_start_offset() > pointer.end.max(log.remote().start)
            }
        };
        // Otherwise, a manifest with the next number is that of an abandoned round.
        if listing.newest_manifest() > Some(pointer.sequence + u64::from(!is_next_committed)) {
            return self.freeze(&pointer).await;
        }
        let manifest = remote.catalog.manifest(id, &pointer).await?;
        on_current(listing.has_sequence || pointer.has_records() && manifest.start < pointer.start);
        let own_name = manifest_name(id, &pointer);
        let mut lookup = NameLookup::new(&remote.catalog, id, &manifest);
        let mut decided = pointer.sequence;
        if planted!(SweepsNextCommit) {
            decided += 1;
        }
        let is_decided = |name: &str| names::parse(name).is_some_and(|(sequence, _)| sequence <= decided);
        let mut result = Ok(());
        let mut listed = listing.names_after(&remote.client, None).await?;
        loop {
            let last = listed.last().cloned();
            let mut unnamed = Vec::new();
            for name in listed {
                if is_decided(&name) && own_name.as_ref() != Some(&name) && !lookup.contains(&name).await? {
                    unnamed.push(name);
                }
            }
            match self.delete(unnamed).await {
                Err(RoundError::Obsolete) => return Err(RoundError::Obsolete),
                deleted => result = result.and(deleted),
            }
            let Some(last) = last else { return result };
            listed = listing.names_after(&remote.client, Some(&last)).await?;
        }
    }

    async fn freeze(&self, pointer: &RemotePointer) -> Result<(), RoundError> {
        // With old metadata, a later commit is no surprise. The controller then rejects the request, because the leader
        // epoch has changed, unless tiering was switched off and on meanwhile.
        let round = Round(self.clone(), pointer.sequence);
        let freeze = RemoteChange::Pointer(self.id, self.epoch, PointerChange::Freeze);
        self.remote.request_until(freeze, || (!round.is_current()).then_some(())).await;
        Err(RoundError::Obsolete)
    }

    /// Deletes objects that no commit can name any more. After an error, the next sweep finds those that remain.
    pub(in crate::shard) async fn delete(&self, names: Vec<String>) -> Result<(), RoundError> {
        // A deleted topic has no pointer, and its purge deletes the objects.
        let is_allowed = || {
            !self.remote.pointer(self.id).is_frozen
                && self.context.image.borrow().topics.contains_key(&self.id.topic_id)
        };
        let may_delete = |name: &str| {
            let pointer = self.remote.pointer(self.id);
            let is_decided = names::parse(name).is_some_and(|(sequence, _)| sequence <= pointer.sequence);
            assert!(
                !is_allowed() || is_decided && manifest_name(self.id, &pointer).is_none_or(|current| current != name),
                "tiered storage TS13: {name} must not be deleted while the pointer is {pointer:?}"
            );
            is_allowed()
        };
        self.remote.client.delete_all(names, may_delete).await?;
        is_allowed().then_some(()).ok_or(RoundError::Obsolete)
    }
}
