//! The state that a node of the metadata quorum keeps on disk: its identity, the cluster id and initial voters, and its
//! Raft vote and log entries.
//!
//! Everything is appended as records to a [`MetadataLog`], which keeps two identical files to survive corruption.
//! Nothing is overwritten, not even the vote. To truncate the Raft log, an entry is appended with an index that already
//! exists.
//!
//! When the log has grown enough, it is rewritten to new files that begin with a snapshot. All entries after the
//! snapshot are also kept in memory.
//!
//! Invariant: every prefix of the records is a valid state for Raft to start from.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use engine_metadata::{MetadataImage, MetadataRecord};
use engine_runtime::io::Io;
use engine_runtime::io::fault::retry_on_exhaustion;
use engine_runtime::limits::is_plausible_count;
use engine_runtime::link::field::{Decoder, Encoder, Field, variants};
use engine_runtime::version::Version;
use raft::eraftpb::{ConfState, Entry, HardState, Snapshot};
use raft::{GetEntriesContext, RaftState, Storage, StorageError};
use wire::protocol::Uuid;

use super::metadata_log::{Batch, MAX_BATCH_BYTES, MetadataLog};
use crate::quorum::bootstrap::{BootstrapRecord, Identity};
use crate::quorum::message::SnapshotPart;
use crate::quorum::snapshot_batches;

/// An upper bound on the bytes that the batch of one Raft entry holds besides the entry's data.
const ENTRY_OVERHEAD_BYTES: usize = 1024;
/// Maximum data size of one Raft entry, in bytes.
pub(in crate::quorum) const MAX_ENTRY_BYTES: usize = MAX_BATCH_BYTES - ENTRY_OVERHEAD_BYTES;
/// The appends with which a single node starts: its identity, its election and the first records of its cluster.
const STARTUP_APPENDS: usize = 3;

/// The version in which `RaftLogRecord`s are encoded.
const RECORD_VERSION: Version = Version::V1;
/// Marks a metadata log batch as holding `RaftLogRecord`s. It is stored in the batch's term field, but is not a real
/// Raft term.
const RAFT_BATCH_TERM: i32 = 1;
/// Limits the old Raft entries that stay in memory after a snapshot. If snapshots are configured for every N bytes of
/// log, up to `N / RETAINED_ENTRIES_DIVISOR` bytes are retained. They let a slightly lagging node catch up without
/// fetching the snapshot.
const RETAINED_ENTRIES_DIVISOR: u64 = 4;
/// Delay before retrying a failed disk write while installing a Raft snapshot. Raft cannot continue until the write
/// succeeds.
const SNAPSHOT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Extracts the encoded metadata records that are known to be committed from the batches of a metadata log. Returns
/// them in chunks, as `((index, term), records)`.
///
/// # Errors
/// If the log cannot be decoded, as when a newer version wrote it.
pub fn committed_records(batches: Vec<Batch>) -> io::Result<Vec<((u64, u64), Bytes)>> {
    let persistent = PersistentState::replay(batches)?;
    // The stored commit index lags by one entry, but a single node has committed every entry that it has stored.
    let committed = if persistent.is_single_node() { persistent.last_index() } else { persistent.hard_state.commit };
    let PersistentState { base, snapshot, entries, .. } = persistent;
    let entries = entries.into_iter().take_while(|entry| entry.index <= committed);
    let entries = entries.map(|entry| ((entry.index, entry.term), entry.data));
    Ok(snapshot.into_iter().map(|records| (base, records)).chain(entries).collect())
}

/// One record in a quorum member's on-disk log.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::quorum) enum RaftLogRecord {
    /// The node id, directory id and initial controller list. This is always the log's first record. It must be durable
    /// before the node sends any message (rule F0 in `engine/docs/replication.md`). Only a single node repeats it, when
    /// it gets a controller list.
    Identity(Identity),
    Bootstrap(BootstrapRecord),
    /// A broker process with this incarnation id has started on the data directory.
    Started(Uuid),
    /// Records that the broker has registered with the controller under this incarnation id. The log stores a new
    /// incarnation id at each startup; this record discards the earlier ones.
    Registered(Uuid),
    /// Raft's hard state: term, vote and commit index. The commit index refers to an entry written before this record.
    Vote(u64, u64, u64),
    Entry(RaftEntry),
    /// Marks the start of a metadata snapshot. Holds the index and term of the last Raft entry that the snapshot
    /// covers. The snapshot's data follows in `Records` records.
    Snapshot(u64, u64),
    Records(Bytes),
    /// The random ids of the cluster epochs, oldest first. A new cluster epoch begins each time an operator recovers
    /// from a lost quorum with the `force-standalone` command. The initial voters stored in this log belong to the
    /// latest epoch.
    ClusterEpochs(Vec<u32>),
    /// Records that a new cluster cannot form its first quorum, because too many of its initial voters are lost. An
    /// operator may then run `abort-bootstrap` (rule F6 in `engine/docs/replication.md`).
    BootstrapFailed,
    /// How much of the committed log each other voter has reported storing, as a map from Raft id to log index. If a
    /// voter's log later ends before that index, its disk was restored from an older copy.
    PeerProgress(BTreeMap<u64, u64>),
    /// One chunk of a backup of the cluster metadata: `(metadata offset, encoded records)`.
    ///
    /// The `mark-restored` command discards a node's Raft entries, and writes this backup in case no other node's
    /// metadata survives. Only disaster recovery reads it, and the next snapshot drops it.
    SavedImage(u64, Bytes),
}
variants!(RaftLogRecord {
    1 => Identity(identity),
    2 => Bootstrap(bootstrap),
    3 => Started(incarnation),
    4 => Registered(incarnation),
    5 => Vote(term, vote, commit),
    6 => Entry(entry),
    7 => Snapshot(index, term),
    8 => Records(records),
    9 => ClusterEpochs(epochs),
    10 => BootstrapFailed,
    11 => PeerProgress(stored),
    12 => SavedImage(offset, records),
});

/// An entry of the Raft log, with its encoding on disk and between nodes.
#[derive(Debug, Clone, PartialEq)]
pub(in crate::quorum) struct RaftEntry(pub Entry);

impl Field for RaftEntry {
    fn put(&self, out: &mut Encoder) {
        assert!(
            self.0.context.is_empty() && self.0.get_entry_type() == Default::default(),
            "only normal Raft entries are allowed; voter changes are metadata records"
        );
        ((self.0.term, self.0.index), self.0.data.clone()).put(out);
    }

    fn get(input: &mut Decoder) -> Option<RaftEntry> {
        let ((term, index), data) = Field::get(input)?;
        Some(RaftEntry(Entry { term, index, data, ..Entry::default() }))
    }

    #[cfg(feature = "sim")]
    fn samples(seed: u8, version: Version) -> Vec<RaftEntry> {
        let entry = |(term, index, data)| RaftEntry(Entry { term, index, data, ..Entry::default() });
        Field::samples(seed, version).into_iter().map(entry).collect()
    }
}

/// An in-memory copy of what the Raft log holds on disk, such as the node's identity, vote and entries. It is built by
/// replaying the log's records, and contains only durable data.
#[derive(Debug, Default)]
pub(in crate::quorum) struct PersistentState {
    pub identity: Option<Identity>,
    pub bootstrap: Option<BootstrapRecord>,
    pub cluster_epochs: Vec<u32>,
    pub bootstrap_failed: bool,
    /// How much of the committed log each other voter has reported storing, as a map from Raft id to log index.
    /// Persisted as [`RaftLogRecord::PeerProgress`].
    pub peer_progress: BTreeMap<u64, u64>,
    /// The broker's recent incarnation ids, one per startup on this data directory. The list begins with the last one
    /// known to have registered with the controller.
    pub incarnations: Vec<Uuid>,
    hard_state: HardState,
    /// The index and term of the Raft entry that precedes the first one in `entries`. Everything up to that index is
    /// covered by a snapshot.
    base: (u64, u64),
    entries: Vec<Entry>,
    /// The encoded chunks of the metadata snapshot read from disk at startup. Emptied when they are used to rebuild the
    /// metadata.
    snapshot: Vec<Bytes>,
    /// A backup of the metadata image for disaster recovery, as `(metadata offset, encoded chunks)`. Loaded from
    /// [`RaftLogRecord::SavedImage`] records, and emptied by `take_saved_image`.
    saved_image: (u64, Vec<Bytes>),
    /// Size of the last metadata snapshot in bytes. To decide when the next one is due, it is compared with
    /// `grown_bytes`, the log's growth since then.
    snapshot_bytes: u64,
    grown_bytes: u64,
}

impl PersistentState {
    fn replay(batches: Vec<Batch>) -> io::Result<PersistentState> {
        let mut persistent = PersistentState::default();
        for batch in batches {
            if batch.term != RAFT_BATCH_TERM {
                let reason = "the metadata log has the single-node format of an earlier build, which this version of \
                              Corelog cannot read; run the build that wrote it, or use another --data-dir";
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
            let mut input = Decoder::new(batch.payload, RECORD_VERSION);
            let read = (0..batch.count).try_for_each(|_| persistent.add(RaftLogRecord::get(&mut input)?));
            if read.is_none() || !input.is_empty() {
                let reason = "the metadata log contains a record that this version of Corelog cannot read";
                return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
            }
        }
        Ok(persistent)
    }

    /// Returns true if this is the log of a single node.
    pub(in crate::quorum) fn is_single_node(&self) -> bool {
        self.identity.as_ref().is_some_and(Identity::is_single_node)
    }

    pub(in crate::quorum) fn cluster_epoch(&self) -> u32 {
        self.cluster_epochs.last().copied().unwrap_or(0)
    }

    /// Returns the records to put at the start of the Raft log whenever its files are rewritten. They preserve:
    ///
    /// - The node's identity.
    /// - The cluster id and initial voters.
    /// - The ids of past disaster recoveries with the `force-standalone` command.
    /// - The broker's incarnation ids.
    fn header_records(&self) -> Vec<RaftLogRecord> {
        let mut log_records: Vec<RaftLogRecord> = self.identity.iter().cloned().map(RaftLogRecord::Identity).collect();
        log_records.extend(self.bootstrap.iter().cloned().map(RaftLogRecord::Bootstrap));
        log_records.push(RaftLogRecord::ClusterEpochs(self.cluster_epochs.clone()));
        log_records.extend(self.incarnations.iter().copied().map(RaftLogRecord::Started));
        log_records
    }

    pub(in crate::quorum) fn last_index(&self) -> u64 {
        self.base.0 + self.entries.len() as u64
    }

    /// Updates this state with the next record of the on-disk log. Returns `None` if the record contradicts the state,
    /// such as a vote with a lower term.
    fn add(&mut self, log_record: RaftLogRecord) -> Option<()> {
        match log_record {
            RaftLogRecord::Identity(identity) => {
                self.identity.replace(identity).is_none_or(|before| before.is_single_node()).then_some(())?
            }
            RaftLogRecord::Bootstrap(bootstrap) => self.bootstrap.replace(bootstrap).is_none().then_some(())?,
            RaftLogRecord::ClusterEpochs(epochs) => self.cluster_epochs = epochs,
            RaftLogRecord::BootstrapFailed => self.bootstrap_failed = true,
            RaftLogRecord::PeerProgress(stored) => self.peer_progress = stored,
            RaftLogRecord::SavedImage(offset, records) => {
                self.saved_image.0 = offset;
                self.saved_image.1.push(records);
            }
            RaftLogRecord::Started(incarnation) => self.incarnations.push(incarnation),
            RaftLogRecord::Registered(incarnation) => self.incarnations = vec![incarnation],
            RaftLogRecord::Vote(term, vote, commit) => {
                (term >= self.hard_state.term && commit <= self.last_index()).then_some(())?;
                let commit = commit.max(self.hard_state.commit);
                self.hard_state = HardState { term, vote, commit, ..HardState::default() };
            }
            RaftLogRecord::Entry(RaftEntry(entry)) => {
                let valid_indexes = self.hard_state.commit + 1..=self.last_index() + 1;
                (valid_indexes.contains(&entry.index) && entry.term <= self.hard_state.term).then_some(())?;
                self.entries.truncate((entry.index - self.base.0 - 1) as usize);
                self.grown_bytes += bytes_of(&entry);
                self.entries.push(entry);
            }
            RaftLogRecord::Snapshot(index, term) => {
                (self.last_index() == 0 && is_plausible_count(index)).then_some(())?;
                (self.base, self.hard_state.commit) = ((index, term), index);
            }
            RaftLogRecord::Records(records) => {
                self.snapshot_bytes += records.len() as u64;
                self.snapshot.push(records);
            }
        }
        Some(())
    }
}

fn apply(image: &mut MetadataImage, records: Bytes) -> io::Result<()> {
    let records = MetadataRecord::decode_all(records).map_err(io::Error::other)?;
    records.iter().try_for_each(|record| image.apply(record)).map_err(io::Error::other)
}

fn image_of(offset: u64, mut records: impl Iterator<Item = Bytes>) -> io::Result<Option<MetadataImage>> {
    let mut image = MetadataImage::default();
    image.offset = offset as i64;
    records.try_for_each(|records| apply(&mut image, records))?;
    Ok((offset > 0).then_some(image))
}

fn bytes_of(entry: &Entry) -> u64 {
    (size_of::<Entry>() + entry.data.len()) as u64
}

/// Encodes records into as few batches as possible, each with its record count.
fn batches_of(log_records: &[RaftLogRecord]) -> Vec<(u32, Bytes)> {
    let mut batches: Vec<(u32, Vec<u8>)> = Vec::new();
    for log_record in log_records {
        let mut bytes = Encoder::new(RECORD_VERSION);
        log_record.put(&mut bytes);
        let bytes = bytes.finish().expect("the log's version has every kind of record").concat();
        match batches.last_mut().filter(|(_, payload)| payload.len() + bytes.len() <= MAX_BATCH_BYTES) {
            Some((count, payload)) => {
                payload.extend(bytes);
                *count += 1;
            }
            None => batches.push((1, bytes)),
        }
    }
    batches.into_iter().map(|(count, payload)| (count, payload.into())).collect()
}

/// Derives a Raft id from a directory id, so that a replaced disk is a new Raft peer even with the same node id.
pub(in crate::quorum) fn raft_id(directory_id: Uuid) -> u64 {
    u64::from_be_bytes(*directory_id.0.first_chunk().expect("a UUID is at least 8 bytes long")).max(1)
}

/// This node's durable Raft log of cluster metadata. It implements the `raft` crate's `Storage` trait.
pub(in crate::quorum) struct RaftLog {
    io: Io,
    files: MetadataLog,
    persistent: PersistentState,
}

impl RaftLog {
    /// Opens or creates the Raft log in `directory`.
    ///
    /// # Errors
    /// If the log cannot be opened or decoded. The message is meant for the operator.
    pub(in crate::quorum) async fn open(io: &Io, directory: &Path) -> io::Result<RaftLog> {
        let (files, recovered) = MetadataLog::open(io, directory).await.map_err(io::Error::other)?;
        recovered.repairs.iter().for_each(|repair| tracing::warn!("{repair}"));
        Ok(RaftLog { io: io.clone(), files, persistent: PersistentState::replay(recovered.batches)? })
    }

    /// Preallocates the disk space for an entry of `data_bytes`, so that its append does not wait for free space.
    pub(in crate::quorum) async fn reserve_entry(&mut self, data_bytes: usize) -> io::Result<()> {
        self.files.reserve(data_bytes + ENTRY_OVERHEAD_BYTES).await
    }

    /// Preallocates the disk space that a single node needs in order to become the active controller. It takes no
    /// spare space, because the journals may need the rest of a full disk for their recovery.
    pub(in crate::quorum) async fn reserve_startup(&mut self) -> io::Result<()> {
        self.files.reserve_blocks(STARTUP_APPENDS).await
    }

    /// Fails if the log's files were deleted, or a write has failed.
    pub(in crate::quorum) fn check_writable(&mut self) -> io::Result<()> {
        self.files.check_writable()
    }

    /// Atomically replaces the whole log with the given records.
    pub(in crate::quorum) async fn reset(&mut self, log_records: Vec<RaftLogRecord>) -> io::Result<()> {
        self.persistent = self.replace_files(log_records).await?;
        Ok(())
    }

    /// Moves this node to a new cluster epoch, discarding its Raft vote and all entries.
    ///
    /// A cluster epoch begins when an operator recovers from a lost quorum by making one node the only voter, with
    /// `force-standalone`. The other nodes call this to rejoin it.
    pub(in crate::quorum) async fn join_cluster_epoch(
        &mut self,
        bootstrap: BootstrapRecord,
        cluster_epochs: Vec<u32>,
    ) -> io::Result<()> {
        (self.persistent.bootstrap, self.persistent.cluster_epochs) = (Some(bootstrap), cluster_epochs);
        self.reset(self.persistent.header_records()).await
    }

    /// Gives this node's data directory a new id and discards all Raft entries. The cluster then treats the disk as a
    /// new one: the node stops being a voter, in-sync replica or eligible leader replica.
    ///
    /// If `image` is given, it is kept in the log as a metadata backup for disaster recovery.
    pub(in crate::quorum) async fn replace_directory_id(
        &mut self,
        directory_id: Uuid,
        image: Option<&MetadataImage>,
    ) -> io::Result<()> {
        self.persistent.identity.as_mut().expect("an initialized log must have an identity").directory_id =
            directory_id;
        let mut log_records = self.persistent.header_records();
        if let Some(image) = image {
            let saved_image = |records| RaftLogRecord::SavedImage(image.offset as u64, records);
            log_records.extend(snapshot_batches(image).into_iter().map(saved_image));
        }
        self.reset(log_records).await
    }

    /// Makes this node the only voter, to recover from a lost quorum. Replaces the Raft log with a snapshot of `image`,
    /// and adds `terms` to the current Raft term.
    pub(in crate::quorum) async fn force_standalone(
        &mut self,
        bootstrap: BootstrapRecord,
        cluster_epochs: Vec<u32>,
        image: &MetadataImage,
        terms: u64,
    ) -> io::Result<()> {
        assert_eq!(bootstrap.voters.len(), 1, "force-standalone must leave exactly one voter");
        assert!(
            cluster_epochs.len() > self.persistent.cluster_epochs.len(),
            "force-standalone must add a cluster epoch"
        );
        (self.persistent.bootstrap, self.persistent.cluster_epochs) = (Some(bootstrap), cluster_epochs);
        // The other voters discard their entries when they learn of the new cluster epoch.
        self.persistent.peer_progress.clear();
        let term = self.persistent.hard_state.term + terms;
        self.persistent = self.rewrite(&HardState { term, ..HardState::default() }, image, term, &[]).await?;
        Ok(())
    }

    /// Returns the metadata image as of the log's last entry, even if that entry is uncommitted. Returns `None` if the
    /// log is empty.
    ///
    /// Building the image consumes the snapshot that was loaded at startup.
    pub(in crate::quorum) fn take_last_image(&mut self) -> io::Result<Option<MetadataImage>> {
        let snapshot = std::mem::take(&mut self.persistent.snapshot);
        let entries = self.persistent.entries.iter().map(|entry| entry.data.clone());
        image_of(self.persistent.last_index(), snapshot.into_iter().chain(entries))
    }

    /// Takes the metadata backup that the `mark-restored` command saved in this log for disaster recovery. Returns
    /// `None` if there is none.
    pub(in crate::quorum) fn take_saved_image(&mut self) -> io::Result<Option<MetadataImage>> {
        let (offset, records) = std::mem::take(&mut self.persistent.saved_image);
        image_of(offset, records.into_iter())
    }

    /// Takes the metadata snapshot read at startup, as a sequence of chunks.
    pub(in crate::quorum) fn take_snapshot(&mut self) -> impl Iterator<Item = SnapshotPart> + use<> {
        self.persistent.saved_image = Default::default();
        let ((index, term), count) = (self.persistent.base, self.persistent.snapshot.len() as u32);
        let part = move |(number, records)| SnapshotPart { index, term, number, count, records };
        (0..).zip(std::mem::take(&mut self.persistent.snapshot)).map(part)
    }

    /// Returns the index of the last Raft entry that was discarded in favor of a snapshot. The available entries start
    /// at the next index.
    pub(in crate::quorum) fn base_index(&self) -> u64 {
        self.persistent.base.0
    }

    /// Returns the entries in `indexes`, up to a total of `max_bytes` but always at least the first.
    pub(in crate::quorum) fn entries_within(&self, indexes: Range<u64>, max_bytes: u64) -> Vec<Entry> {
        let (position, mut bytes) = (|index| (index - self.base_index() - 1) as usize, 0);
        let fits = |entry: &&Entry| {
            bytes += bytes_of(entry);
            entry.index == indexes.start || bytes <= max_bytes
        };
        self.persistent.entries[position(indexes.start)..position(indexes.end)]
            .iter()
            .take_while(fits)
            .cloned()
            .collect()
    }

    /// Returns true if the log has grown enough to justify a new snapshot. Its growth since the last snapshot must
    /// exceed `bytes` plus twice that snapshot's size, so that larger snapshots are written less often.
    ///
    /// The growth of the files counts too, because each small entry takes a whole block there.
    pub(in crate::quorum) fn has_grown_by(&self, bytes: u64) -> bool {
        self.persistent.grown_bytes > bytes + 2 * self.persistent.snapshot_bytes || self.files.needs_compaction()
    }

    /// Compacts the Raft log: replaces the entries up to index `image.offset` with a snapshot of `image`. The entry at
    /// that index must be in the log, and `term` is its term.
    ///
    /// `bytes` is the configured log growth between snapshots. A non-fatal write error is only logged, and the next
    /// attempt waits until the log has grown that much again.
    pub(in crate::quorum) async fn compact(&mut self, image: &MetadataImage, term: u64, bytes: u64) -> io::Result<()> {
        let indexes = self.base_index()..=self.persistent.last_index();
        assert!(indexes.contains(&(image.offset as u64)), "snapshot {} is outside the log {indexes:?}", image.offset);
        let covered = (image.offset as u64 - self.base_index()) as usize;
        let (state, later) = (self.persistent.hard_state.clone(), self.persistent.entries[covered..].to_vec());
        self.persistent.grown_bytes = 0;
        match self.rewrite(&state, image, term, &later).await {
            Ok(persistent) => self.persistent.snapshot_bytes = persistent.snapshot_bytes,
            Err(error) if self.files.has_failed() => return Err(error),
            Err(error) => {
                tracing::warn!("failed to compact the metadata log ({error}); will retry later");
                return Ok(());
            }
        }
        let mut sum = 0;
        let is_too_much = |entry: &Entry| {
            sum += bytes_of(entry);
            sum > bytes / RETAINED_ENTRIES_DIVISOR
        };
        if let Some(last_dropped) = self.persistent.entries[..covered].iter().rposition(is_too_much) {
            self.forget_entries(self.persistent.entries[last_dropped].index);
        }
        Ok(())
    }

    /// Frees the memory of the entries up to `index`, which must have been applied. They stay on disk.
    pub(in crate::quorum) fn forget_entries(&mut self, index: u64) {
        let count = (index - self.base_index()) as usize;
        if let Some(last) = self.persistent.entries.drain(..count).next_back() {
            self.persistent.base = (last.index, last.term);
        }
    }

    /// Replaces all entries with a snapshot of `image`, whose last entry has `term`. Retries until it succeeds or the
    /// disk fails.
    pub(in crate::quorum) async fn restore(
        &mut self,
        state: &HardState,
        image: &MetadataImage,
        term: u64,
    ) -> io::Result<()> {
        self.assert_valid_transition(state);
        loop {
            match self.rewrite(state, image, term, &[]).await {
                Ok(persistent) => {
                    self.persistent = PersistentState { snapshot: Vec::new(), ..persistent };
                    return Ok(());
                }
                Err(error) if self.files.has_failed() => return Err(error),
                Err(error) => tracing::warn!("failed to write a snapshot to the metadata log ({error}); retrying"),
            }
            self.io.sleep(SNAPSHOT_RETRY_DELAY).await;
        }
    }

    /// Atomically replaces the Raft log's files with a snapshot of `image`, followed by the entries in `later`. Returns
    /// the in-memory state that corresponds to the new files.
    async fn rewrite(
        &mut self,
        state: &HardState,
        image: &MetadataImage,
        term: u64,
        later: &[Entry],
    ) -> io::Result<PersistentState> {
        let (mut log_records, index) = (self.persistent.header_records(), image.offset as u64);
        log_records.push(RaftLogRecord::PeerProgress(self.persistent.peer_progress.clone()));
        log_records.push(RaftLogRecord::Snapshot(index, term));
        log_records.extend(snapshot_batches(image).into_iter().map(RaftLogRecord::Records));
        log_records.push(RaftLogRecord::Vote(state.term, state.vote, index));
        log_records.extend(later.iter().cloned().map(RaftEntry).map(RaftLogRecord::Entry));
        self.replace_files(log_records).await
    }

    async fn replace_files(&mut self, log_records: Vec<RaftLogRecord>) -> io::Result<PersistentState> {
        self.files.compact(RAFT_BATCH_TERM, batches_of(&log_records)).await.map_err(io::Error::other)?;
        let mut persistent = PersistentState::default();
        log_records.into_iter().for_each(|log_record| {
            persistent.add(log_record).expect("records written to the Raft log must be valid for replay")
        });
        Ok(persistent)
    }

    /// Returns the in-memory copy of what this log has persisted, such as the node's identity, Raft vote and entries.
    pub(in crate::quorum) fn persistent(&self) -> &PersistentState {
        &self.persistent
    }

    /// Appends records durably and in order, retrying on resource exhaustion. A single node has reserved their space.
    ///
    /// # Errors
    /// If the disk has failed. Only a restart can then determine what was written.
    pub(in crate::quorum) async fn append(&mut self, log_records: Vec<RaftLogRecord>) -> io::Result<()> {
        let is_reserved = self.persistent.is_single_node();
        for (count, payload) in batches_of(&log_records) {
            let append = async || match is_reserved {
                true => self.files.append_reserved(RAFT_BATCH_TERM, count, payload.clone()).await,
                false => self.files.append(RAFT_BATCH_TERM, count, payload.clone()).await,
            };
            retry_on_exhaustion(&self.io, "writing to the metadata log", append).await?;
        }
        log_records.into_iter().for_each(|log_record| {
            self.persistent.add(log_record).expect("records written to the Raft log must be valid for replay")
        });
        Ok(())
    }

    /// Persists Raft's hard state and new entries. The vote is written first, so that no stored entry has a later term
    /// than the stored vote.
    pub(in crate::quorum) async fn persist_raft_state(
        &mut self,
        state: &HardState,
        entries: &[Entry],
    ) -> io::Result<()> {
        self.assert_valid_transition(state);
        let unchanged = entries.first().map_or(self.persistent.last_index(), |first| first.index - 1);
        let mut log_records = vec![RaftLogRecord::Vote(state.term, state.vote, state.commit.min(unchanged))];
        log_records.extend(entries.iter().cloned().map(RaftEntry).map(RaftLogRecord::Entry));
        // Persist the commit index too: a node that has a voter change must know, even after a restart, that the
        // previous change is committed.
        log_records.extend((state.commit > unchanged).then_some(RaftLogRecord::Vote(
            state.term,
            state.vote,
            state.commit,
        )));
        self.append(log_records).await
    }

    /// Checks Raft's rules for persistent state before `new` is written, so that a violation never reaches the disk.
    fn assert_valid_transition(&self, new: &HardState) {
        let old = &self.persistent.hard_state;
        assert!(new.term >= old.term, "the Raft term decreased from {} to {}", old.term, new.term);
        assert!(new.commit >= old.commit, "the commit index decreased from {} to {}", old.commit, new.commit);
        if new.term == old.term && old.vote != raft::INVALID_ID {
            assert_eq!(new.vote, old.vote, "the vote changed within term {}", new.term);
        }
    }

    /// True if the term and the vote of `state` are on disk.
    pub(in crate::quorum) fn is_vote_durable(&self, state: &HardState) -> bool {
        (self.persistent.hard_state.term, self.persistent.hard_state.vote) == (state.term, state.vote)
    }
}

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        let bootstrap = self
            .persistent
            .bootstrap
            .as_ref()
            .expect("Raft was started before the cluster's initial voters were known (model rule: bootstrap F4)");
        let voters = bootstrap.voters.values().copied().map(raft_id).collect();
        Ok(RaftState::new(self.persistent.hard_state.clone(), ConfState { voters, ..ConfState::default() }))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        match low > self.base_index() {
            true => Ok(self.entries_within(low..high, max_size.into().unwrap_or(u64::MAX))),
            false => Err(raft::Error::Store(StorageError::Compacted)),
        }
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        let term = match index.checked_sub(self.base_index()).ok_or(raft::Error::Store(StorageError::Compacted))? {
            0 => Some(self.persistent.base.1),
            after => self.persistent.entries.get(after as usize - 1).map(|entry| entry.term),
        };
        term.ok_or(raft::Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.base_index() + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.persistent.last_index())
    }

    /// Returns a placeholder snapshot for Raft to send to a lagging follower. It has an index and a term, but no data.
    ///
    /// The cluster metadata is transferred separately, outside of Raft. The follower accepts the placeholder once it
    /// has the metadata up to that index.
    fn snapshot(&self, _: u64, _: u64) -> raft::Result<Snapshot> {
        let mut snapshot = Snapshot::default();
        (snapshot.mut_metadata().index, snapshot.mut_metadata().term) = self.persistent.base;
        Ok(snapshot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_at_an_impossible_index_is_rejected() {
        let add = |index| PersistentState::default().add(RaftLogRecord::Snapshot(index, 1));
        assert_eq!([1 << 40, u64::MAX].map(add), [Some(()), None]);
    }
}
