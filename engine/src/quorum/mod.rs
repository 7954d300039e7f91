//! The metadata core's task: requests to the controller in, durable records, images out.
//!
//! The invariant: an image is shown, and a reply given, only when all records up to it are durable in the
//! metadata log. One voter so far: durable here is committed. Knows no cores: whoever asked publishes the image
//! to all of them before the replies go out.
//!
//! That is [`Quorum`], which a broker runs that is alone. [`member`] does the same among several nodes, by Raft.

mod active;
mod desk;
mod fields;
mod forwarder;
pub mod founding;
pub mod member;
mod message;
pub mod rescue;
mod round;
pub(crate) mod storage;
mod voter;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use thiserror::Error;

use crate::controller::{Bounds, Controller, ControllerReply, ControllerRequest, Decision};
use crate::io::{Io, Pace};
use crate::metadata::image::ApplyError;
use crate::metadata::records::{self, RecordError};
use crate::metadata::{MetadataDelta, MetadataImage, MetadataRecord, NewImage, Settings, random_id};
use crate::protocol::{ErrorCode, Refusal};
use storage::metadata_log::{Batch, MAX_BATCH_BYTES, MetadataLog, MetadataLogError};

pub(crate) use storage::raft_log::committed_records;

/// The directory of the metadata log in the data directory. No topic can have such a name.
pub(crate) const METADATA_DIRECTORY: &str = "@metadata";
/// Most requests that share one append.
pub(crate) const MAX_REQUESTS_PER_COMMIT: usize = 1024;

/// The term of the one voter.
const TERM: i32 = 0;
/// Bytes of records after which a frame of a snapshot is full.
const SNAPSHOT_FRAME_BYTES: usize = 1 << 20;

/// Why the metadata cannot be opened.
#[derive(Debug, Error)]
pub(crate) enum QuorumError {
    /// The log.
    #[error(transparent)]
    Log(#[from] MetadataLogError),
    /// What the log holds is no record.
    #[error("the metadata log holds {0}")]
    Record(#[from] RecordError),
    /// What the log holds does not fit together.
    #[error("the metadata log holds {0}")]
    Apply(#[from] ApplyError),
    /// A batch holds another number of records than it says.
    #[error("the metadata log holds a batch at index {index} that says {count} records and has {found}")]
    Count {
        /// The batch's first index.
        index: i64,
        /// What it says.
        count: u32,
        /// What it has.
        found: usize,
    },
    /// It is not alone.
    #[error("{0} is that of a node of a cluster; start it with --controllers")]
    OfCluster(PathBuf),
    /// The cluster could not be founded.
    #[error("{path}: {source}")]
    Found {
        /// The log's directory.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

/// The owner of controller and metadata log. One task of one core has it.
pub(crate) struct Quorum {
    io: Io,
    controller: Controller,
    log: MetadataLog,
    /// What has changed since the last image that was given out.
    delta: MetadataDelta,
}

impl Quorum {
    /// Opens the metadata of `data_dir`, or founds a new cluster if there is none.
    ///
    /// # Errors
    /// A sentence for the operator.
    pub(crate) async fn open(io: Io, data_dir: &Path, settings: Arc<Settings>) -> Result<Quorum, QuorumError> {
        let path = data_dir.join(METADATA_DIRECTORY);
        let (log, recovered) = MetadataLog::open(&io, &path).await?;
        for repair in &recovered.repairs {
            tracing::warn!("{repair}");
        }
        if storage::raft_log::are_notes(&recovered.batches) {
            return Err(QuorumError::OfCluster(path));
        }
        let mut controller = Controller::new(settings);
        for batch in recovered.batches {
            replay(&mut controller, batch, recovered.last_index)?;
        }
        let mut quorum = Quorum { io, controller, log, delta: MetadataDelta::default() };
        quorum.found().await.map_err(|source| QuorumError::Found { path, source })?;
        quorum.delta = MetadataDelta::default();
        Ok(quorum)
    }

    /// See [`Controller::bound`].
    pub(crate) fn bound(&mut self, most: Bounds) {
        self.controller.bound(most);
    }

    async fn found(&mut self) -> io::Result<()> {
        let io = self.io.clone();
        let records = self.controller.found(|| random_id(&mut || io.random_u64()));
        let mut draft = Draft::new(&self.controller);
        let (encoded, after) = (records::encode_all(&records), self.controller.with(&records));
        draft.add(records, &encoded, after);
        self.commit(draft).await
    }

    /// The newest image; all of it is durable.
    pub(crate) fn image(&self) -> Arc<MetadataImage> {
        self.controller.image().clone()
    }

    /// Whether the log takes no more: only a restart can tell what is on disk. The node should stop.
    pub(crate) fn has_failed(&self) -> bool {
        self.log.has_failed()
    }

    /// Whether the log's files still have their names.
    pub(crate) fn is_there(&self) -> bool {
        self.log.is_there()
    }

    /// Decides one request. The image, if a new one was made, is to be in force on every core before the reply
    /// goes out.
    #[cfg(test)]
    pub(crate) async fn handle(&mut self, request: ControllerRequest) -> (ControllerReply, Option<NewImage>) {
        let (mut replies, image) = self.handle_all(vec![request]).await;
        (replies.pop().expect("one reply for one request"), image)
    }

    /// Decides requests in their order, each on what those before it leave, with as few appends as they fit in.
    /// One reply for each.
    pub(crate) async fn handle_all(
        &mut self,
        requests: Vec<ControllerRequest>,
    ) -> (Vec<ControllerReply>, Option<NewImage>) {
        let (before, asked) = (self.image(), requests.len());
        let mut replies = Vec::with_capacity(asked);
        let mut requests = requests.into_iter().peekable();
        while requests.peek().is_some() {
            replies.extend(self.commit_some(&mut requests).await);
        }
        assert_eq!(replies.len(), asked, "each request has its reply");
        self.compact_if_grown().await;
        let after = self.image();
        let is_new = !Arc::ptr_eq(&before, &after);
        (replies, is_new.then(|| (after, Arc::new(std::mem::take(&mut self.delta)))))
    }

    /// Takes the requests that fit into one append, and commits them.
    async fn commit_some(
        &mut self,
        requests: &mut std::iter::Peekable<std::vec::IntoIter<ControllerRequest>>,
    ) -> Vec<ControllerReply> {
        let io = self.io.clone();
        let pace = Pace::new(&io);
        let mut draft = Draft::new(&self.controller);
        let mut decided = Vec::new();
        while let Some(request) = requests.peek() {
            let Decision { records, reply, after } =
                draft.controller.handle(request, &mut || io.random_u64(), &pace).await;
            let bytes = records::encode_all(&records);
            if bytes.len() > MAX_BATCH_BYTES {
                decided.push((request.refused(&too_many_changes()), requests.next(), false));
                continue;
            }
            if draft.payload.len() + bytes.len() > MAX_BATCH_BYTES || decided.len() == MAX_REQUESTS_PER_COMMIT {
                break;
            }
            draft.add(records, &bytes, after);
            // What was decided on others' changes is as good as these.
            let depends = !draft.records.is_empty();
            decided.push((reply, requests.next(), depends));
        }
        match self.commit(draft).await {
            Ok(()) => decided.into_iter().map(|(reply, ..)| reply).collect(),
            Err(error) => {
                let why = refusal_of(&error);
                tracing::error!("the metadata log: {error}");
                let refused = decided.into_iter().map(|(reply, request, depends)| match request {
                    Some(request) if depends => request.refused(&why),
                    _ => reply,
                });
                refused.collect()
            }
        }
    }

    /// Makes the draft durable, then it is the controller.
    async fn commit(&mut self, draft: Draft) -> io::Result<()> {
        let Draft { mut controller, payload, records } = draft;
        if records.is_empty() {
            return Ok(());
        }
        let is_ids_alone = records.iter().all(|record| matches!(record, MetadataRecord::ProducerIds { .. }));
        if planted!(ProducerIdReused) && is_ids_alone {
            self.controller = controller;
            return Ok(());
        }
        let count = u32::try_from(records.len()).expect("a batch's bytes are bounded");
        let last_index = self.log.append(TERM, count, payload.freeze()).await?;
        assert!(last_index > self.controller.image().offset, "an image's offset grows with its records");
        controller.apply(&[], last_index).expect("no record is refused");
        records.iter().for_each(|record| self.delta.note(record));
        self.controller = controller;
        Ok(())
    }

    async fn compact_if_grown(&mut self) {
        if self.log.has_failed() || !self.log.wants_compaction() {
            return;
        }
        let snapshot = snapshot_batches(self.controller.image());
        if let Err(error) = self.log.compact(TERM, snapshot).await {
            tracing::warn!("the metadata log could not be compacted: {error}");
        }
    }
}

/// Of a request whose records do not fit into one append.
fn too_many_changes() -> Refusal {
    Refusal::new(ErrorCode::PolicyViolation, "The request makes too many changes at once.")
}

/// A disk that is full may have room later; anything else ends this broker's part.
fn refusal_of(error: &io::Error) -> Refusal {
    Refusal::new(ErrorCode::KafkaStorageError, format!("The metadata log cannot be written: {error}"))
}

fn replay(controller: &mut Controller, batch: Batch, last_index: i64) -> Result<(), QuorumError> {
    let Batch { index, count, payload, .. } = batch;
    let records = MetadataRecord::decode_all(payload)?;
    if records.len() != count as usize {
        return Err(QuorumError::Count { index, count, found: records.len() });
    }
    Ok(controller.apply(&records, last_index)?)
}

/// An image's records, in frames of a bearable size.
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

/// What the controller will be when its records are durable.
struct Draft {
    controller: Controller,
    payload: BytesMut,
    records: Vec<MetadataRecord>,
}

impl Draft {
    fn new(controller: &Controller) -> Draft {
        Draft { controller: controller.clone(), payload: BytesMut::new(), records: Vec::new() }
    }

    /// Nobody sees the draft before its records are durable.
    fn add(&mut self, records: Vec<MetadataRecord>, encoded: &[u8], after: Controller) {
        self.controller = after;
        self.payload.extend_from_slice(encoded);
        self.records.extend(records);
    }
}

#[cfg(test)]
mod tests;
