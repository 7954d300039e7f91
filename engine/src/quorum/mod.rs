//! Runs the controller: turns controller requests into durable metadata records and new metadata images. This happens
//! on a dedicated thread, the metadata core.
//!
//! In single-node mode this is `SingleNodeController`, where a record is committed as soon as it is durable. In a
//! cluster, [`member`] does the same with Raft. The caller must publish a new image to all cores before sending the
//! replies.
//!
//! Invariant: an image is published, and a reply sent, only when all records up to it are durable in the metadata log.

mod active;
pub mod bootstrap;
pub mod cluster_id;
mod driver;
mod event_loop;
mod fields;
mod forwarder;
pub mod member;
mod message;
mod publisher;
pub(crate) mod storage;
pub mod unsafe_recovery;
mod voter;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use crate::controller::{Controller, ControllerReply, ControllerRequest, Decision, MetadataLimits};
use crate::io::{Io, YieldBudget};
use crate::metadata::features::CORELOG_VERSION;
use crate::metadata::image::ApplyError;
use crate::metadata::records::{self, RecordError};
use crate::metadata::{MetadataDelta, MetadataImage, MetadataRecord, NewImage, Settings, random_id};
use crate::protocol::{ApiError, ErrorCode};
use crate::version::{NodeTooOld, Version};
use cluster_id::ChosenClusterId;
use storage::metadata_log::{Batch, MAX_BATCH_BYTES, MetadataLog, MetadataLogError};

pub(crate) use storage::raft_log::committed_records;

/// Name of the metadata log's directory within a data directory. No topic can have this name.
pub(crate) const METADATA_DIRECTORY: &str = "@metadata";
/// Maximum number of controller requests that share one metadata log append.
pub(crate) const MAX_REQUESTS_PER_COMMIT: usize = 1024;

/// The placeholder Raft term written to the metadata log in single-node mode, which has no elections.
const TERM: i32 = 0;
/// Target size of one frame of a metadata snapshot, in bytes.
const SNAPSHOT_FRAME_BYTES: usize = 1 << 20;

/// An error opening the single-node metadata log.
#[derive(Debug, Error)]
pub(crate) enum QuorumError {
    /// The metadata log files could not be opened or read.
    #[error(transparent)]
    Log(#[from] MetadataLogError),
    /// The log contains a record that cannot be decoded.
    #[error("the metadata log contains a record that cannot be decoded: {0}")]
    Record(#[from] RecordError),
    /// The log has a finalized version that this node does not support.
    #[error(transparent)]
    TooOld(#[from] NodeTooOld),
    /// The log contains a record that is inconsistent with earlier ones.
    #[error("the metadata log contains a record that cannot be applied: {0}")]
    Apply(#[from] ApplyError),
    /// A batch's record count does not match its header.
    #[error("the metadata log batch at index {index} declares {count} records but contains {found}")]
    Count {
        /// The metadata log index of the invalid batch's first record.
        index: i64,
        /// The record count in the batch header.
        count: u32,
        /// The number of records decoded.
        found: usize,
    },
    /// The log in this directory was written in cluster mode.
    #[error(
        "metadata log directory {0} belongs to a node of a cluster, but this broker was started as a single \
         node; start the broker with --controllers"
    )]
    ClusterMode(PathBuf),
    /// The cluster has another id than the operator has chosen.
    #[error("{0}")]
    ClusterId(String),
    /// The initial records of a new cluster could not be written.
    #[error("{path}: {source}")]
    Bootstrap {
        /// The metadata log directory.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// The controller and metadata log of a single-node broker. Owned by one task on the core that handles cluster
/// metadata.
pub(crate) struct SingleNodeController {
    io: Io,
    controller: Controller,
    log: MetadataLog,
    /// The metadata changes made since the controller last returned a new metadata image.
    delta: MetadataDelta,
}

impl SingleNodeController {
    /// Opens and replays the metadata log in `data_dir`, or bootstraps a new cluster if there is none.
    ///
    /// # Errors
    /// If the log is unreadable, unwritable, invalid or from cluster mode, or if the cluster's id is not `cluster_id`.
    /// The message is meant for the operator.
    pub(crate) async fn open(
        io: Io,
        data_dir: &Path,
        settings: Arc<Settings>,
        cluster_id: Option<&ChosenClusterId>,
    ) -> Result<SingleNodeController, QuorumError> {
        let path = data_dir.join(METADATA_DIRECTORY);
        let (log, recovered) = MetadataLog::open(&io, &path).await?;
        for repair in &recovered.repairs {
            tracing::warn!("{repair}");
        }
        if storage::raft_log::is_raft_log(&recovered.batches) {
            return Err(QuorumError::ClusterMode(path));
        }
        let mut controller = Controller::new(settings);
        for batch in recovered.batches {
            replay(&mut controller, batch, recovered.last_index)?;
        }
        let mut single_node = SingleNodeController { io, controller, log, delta: MetadataDelta::default() };
        single_node.bootstrap(cluster_id).await.map_err(|source| QuorumError::Bootstrap { path, source })?;
        if let Some(chosen) = cluster_id {
            chosen.check(&single_node.image().cluster_id).map_err(QuorumError::ClusterId)?;
        }
        single_node.delta = MetadataDelta::default();
        Ok(single_node)
    }

    /// Sets the limits on partition count and config size; see [`Controller::set_limits`].
    pub(crate) fn set_limits(&mut self, limits: MetadataLimits) {
        self.controller.set_limits(limits);
    }

    async fn bootstrap(&mut self, cluster_id: Option<&ChosenClusterId>) -> io::Result<()> {
        let io = self.io.clone();
        let records = self
            .controller
            .bootstrap_records(|| random_id(&mut || io.random_u64()), cluster_id.map(ChosenClusterId::id));
        let mut draft = Draft::new(&self.controller);
        let (encoded, after) = (records::encode_all(&records), self.controller.with_records(&records));
        draft.add(records, &encoded, after);
        self.commit(draft).await
    }

    /// Returns the latest metadata image, all of which is durable.
    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.controller.image().clone()
    }

    /// Returns true if the metadata log has failed and accepts no more writes. The node should stop, since only a
    /// restart can determine what is on disk.
    pub(crate) fn has_failed(&self) -> bool {
        self.log.has_failed()
    }

    /// Returns false if the metadata log's files were deleted externally.
    pub(crate) fn files_exist(&self) -> bool {
        self.log.files_exist()
    }

    /// Handles one request. A new image, if any, must be applied on every core before the reply is sent.
    #[cfg(test)]
    pub(crate) async fn handle(&mut self, request: ControllerRequest) -> (ControllerReply, Option<NewImage>) {
        let (mut replies, image) = self.handle_all(vec![request]).await;
        (replies.pop().expect("one request must yield one reply"), image)
    }

    /// Handles requests in order, each seeing the effects of the earlier ones, with as few log appends as possible.
    /// Returns one reply per request, and the new image if anything changed.
    pub(crate) async fn handle_all(
        &mut self,
        requests: Vec<ControllerRequest>,
    ) -> (Vec<ControllerReply>, Option<NewImage>) {
        let (before, request_count) = (self.image(), requests.len());
        let mut replies = Vec::with_capacity(request_count);
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            replies.extend(self.commit_batch(&mut requests).await);
        }
        assert_eq!(replies.len(), request_count, "there must be one reply per controller request");
        self.compact_if_grown().await;
        let after = self.image();
        let is_new = !Arc::ptr_eq(&before, &after);
        (replies, is_new.then(|| (after, Arc::new(std::mem::take(&mut self.delta)))))
    }

    /// Handles as many controller requests as fit into one append to the metadata log, commits their records, and
    /// returns their replies.
    async fn commit_batch(
        &mut self,
        requests: &mut std::iter::Peekable<std::vec::IntoIter<ControllerRequest>>,
    ) -> Vec<ControllerReply> {
        let io = self.io.clone();
        let yield_budget = YieldBudget::new(&io);
        let mut draft = Draft::new(&self.controller);
        let mut decided = Vec::new();
        while let Some(request) = requests.peek() {
            let Decision { records, reply, after, reached_limit } =
                draft.controller.handle(request, &mut || io.random_u64(), &yield_budget).await;
            if let Some(limit) = reached_limit {
                io.stats().limits[limit].count_reached(1);
            }
            let reply = reply.expect("a single node has no failover and no ELR, so no change takes several entries");
            let bytes = records::encode_all(&records);
            if bytes.len() > MAX_BATCH_BYTES {
                decided.push((request.rejected(&too_many_changes()), requests.next(), false));
                continue;
            }
            if draft.payload.len() + bytes.len() > MAX_BATCH_BYTES || decided.len() == MAX_REQUESTS_PER_COMMIT {
                break;
            }
            draft.add(records, &bytes, after);
            // A reply based on uncommitted records, even another request's, must fail if the commit does.
            let depends = !draft.records.is_empty();
            decided.push((reply, requests.next(), depends));
        }
        match self.commit(draft).await {
            Ok(()) => decided.into_iter().map(|(reply, ..)| reply).collect(),
            Err(error) => {
                let api_error = storage_error(&error);
                tracing::error!(
                    "failed to write to the metadata log ({error}); rejecting the pending metadata changes"
                );
                let replies = decided.into_iter().map(|(reply, request, depends)| match request {
                    Some(request) if depends => request.rejected(&api_error),
                    _ => reply,
                });
                replies.collect()
            }
        }
    }

    /// Makes the uncommitted records in `draft` durable, then switches to the controller state that includes them.
    async fn commit(&mut self, draft: Draft) -> io::Result<()> {
        let Draft { mut controller, payload, records } = draft;
        if records.is_empty() {
            return Ok(());
        }
        let is_only_producer_ids = records.iter().all(|record| matches!(record, MetadataRecord::ProducerIds { .. }));
        if planted!(ProducerIdReused) && is_only_producer_ids {
            self.controller = controller;
            return Ok(());
        }
        let count = u32::try_from(records.len()).expect("a batch's record count must fit in a u32");
        let last_index = self.log.append(TERM, count, payload.freeze()).await?;
        assert!(last_index > self.controller.image().offset, "appending records must advance the metadata offset");
        controller.apply(&[], last_index).expect("applying an empty list of records cannot fail");
        records.iter().for_each(|record| self.delta.add_record(record));
        self.controller = controller;
        Ok(())
    }

    async fn compact_if_grown(&mut self) {
        if self.log.has_failed() || !self.log.needs_compaction() {
            return;
        }
        let snapshot = snapshot_batches(self.controller.image());
        if let Err(error) = self.log.compact(TERM, snapshot).await {
            tracing::warn!(
                "failed to compact the metadata log ({error}); the log keeps growing until a later compaction \
                 succeeds"
            );
        }
    }
}

/// Returns the error for a request whose records do not fit into one append.
fn too_many_changes() -> ApiError {
    ApiError::new(ErrorCode::PolicyViolation, "The request makes too many changes at once.")
}

/// Converts a metadata log write error to a retriable `KAFKA_STORAGE_ERROR`. A full disk may recover; any other failure
/// stops this broker.
fn storage_error(error: &io::Error) -> ApiError {
    ApiError::new(ErrorCode::KafkaStorageError, format!("The metadata log cannot be written: {error}"))
}

/// Decodes committed metadata records. Stops at a finalized version that this node does not support, because the records
/// after that one may be undecodable.
fn decode_records(mut bytes: Bytes, settings: &Settings) -> Result<Vec<MetadataRecord>, QuorumError> {
    let mut records = Vec::new();
    while !bytes.is_empty() {
        let record = MetadataRecord::decode(&mut bytes)?;
        if let MetadataRecord::Feature { name, level } = &record
            && name == CORELOG_VERSION
        {
            NodeTooOld::check(Version::from_level(*level), settings.max_version())?;
        }
        records.push(record);
    }
    Ok(records)
}

fn replay(controller: &mut Controller, batch: Batch, last_index: i64) -> Result<(), QuorumError> {
    let Batch { index, count, payload, .. } = batch;
    let records = decode_records(payload, controller.settings())?;
    if records.len() != count as usize {
        return Err(QuorumError::Count { index, count, found: records.len() });
    }
    Ok(controller.apply(&records, last_index)?)
}

/// Encodes an image as snapshot frames of limited size, each with its record count.
fn snapshot_batches(image: &MetadataImage) -> Vec<(u32, Bytes)> {
    let mut batches = Vec::new();
    let mut payload = BytesMut::new();
    let mut count = 0;
    for record in image.to_records() {
        record.encode(&mut payload);
        count += 1;
        if payload.len() >= SNAPSHOT_FRAME_BYTES {
            batches.push((count, payload.split().freeze()));
            count = 0;
        }
    }
    if count > 0 {
        batches.push((count, payload.freeze()));
    }
    batches
}

/// The metadata records collected for the next append to the metadata log, and the controller state after applying
/// them.
struct Draft {
    controller: Controller,
    payload: BytesMut,
    records: Vec<MetadataRecord>,
}

impl Draft {
    fn new(controller: &Controller) -> Draft {
        Draft { controller: controller.clone(), payload: BytesMut::new(), records: Vec::new() }
    }

    /// Adds one request's metadata records to this pending log append. `after` is the controller's state with those
    /// records applied. Neither takes effect until the append is committed.
    fn add(&mut self, records: Vec<MetadataRecord>, encoded: &[u8], after: Controller) {
        self.controller = after;
        self.payload.extend_from_slice(encoded);
        self.records.extend(records);
    }
}

#[cfg(test)]
mod tests;
