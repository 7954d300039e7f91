//! Runs the controller: turns controller requests into durable metadata records and new metadata images. This happens
//! on a dedicated thread, the metadata core.
//!
//! Every node runs a [`member`] of a Raft quorum. A single node is a quorum of one without an inter-node port. The
//! caller must publish each new image to all cores, and the member holds back the replies until then.
//!
//! Invariant: an image is published, and a reply sent, only when all records up to it are durable in the metadata log.

mod active;
pub mod bootstrap;
pub mod cluster_id;
mod discovery;
mod driver;
mod event_loop;
mod fields;
mod forwarder;
mod health;
mod large_replies;
mod loopback;
pub mod member;
mod message;
mod publisher;
mod resignation;
pub mod storage;
pub mod unsafe_recovery;
mod voter;

use bytes::{Bytes, BytesMut};
use engine_metadata::features::CORELOG_VERSION;
use engine_metadata::records::RecordError;
use engine_metadata::{MetadataImage, MetadataRecord, Settings};
use engine_runtime::version::{NodeTooOld, Version};
use thiserror::Error;

pub use storage::raft_log::committed_records;

/// Name of the metadata log's directory within a data directory. No topic can have this name.
pub const METADATA_DIRECTORY: &str = "@metadata";
/// Target size of one frame of a metadata snapshot, in bytes.
const SNAPSHOT_FRAME_BYTES: usize = 1 << 20;

/// The reason why committed metadata records cannot be read.
#[derive(Debug, Error)]
enum QuorumError {
    /// The log contains a record that cannot be decoded.
    #[error("the metadata log contains a record that cannot be decoded: {0}")]
    Record(#[from] RecordError),
    /// The log has a finalized version that this node does not support.
    #[error(transparent)]
    TooOld(#[from] NodeTooOld),
}

/// Decodes committed metadata records. Stops at a finalized version that this node does not support, because the
/// records after that one may be undecodable.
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

/// Encodes an image as snapshot frames of limited size.
fn snapshot_batches(image: &MetadataImage) -> Vec<Bytes> {
    let mut batches = Vec::new();
    let mut payload = BytesMut::new();
    for record in image.to_records() {
        record.encode(&mut payload);
        if payload.len() >= SNAPSHOT_FRAME_BYTES {
            batches.push(payload.split().freeze());
        }
    }
    if !payload.is_empty() {
        batches.push(payload.freeze());
    }
    batches
}

#[cfg(test)]
mod tests;
