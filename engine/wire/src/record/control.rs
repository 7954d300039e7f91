//! Transaction markers: the control batches that end a transaction in each of its partitions.
//!
//! A marker is a batch of one record with the transactional and control bits and no sequence
//! number. Key: version i16 = 0, type i16 (0 abort, 1 commit). Value: version i16 = 0, coordinator
//! epoch i32. 78 bytes in all (Kafka's `MemoryRecords.withEndTransactionMarker`).
//!
//! A *revoking* marker is an abort marker whose record also has a header. Clients ignore that header.
//!
//! A *reset marker* is an abort marker of a producer id that is never issued. Clients skip it, and a partition forgets
//! all its producers there.

use thiserror::Error;

use super::batch::{BatchView, NO_SEQUENCE};
use super::builder::BatchBuilder;
use super::compression::Codec;
use super::record::{Malformed, Record, Records};

/// Size in bytes of a transaction marker batch, as built by [`end_transaction_marker`].
pub const MARKER_SIZE: usize = 78;

const VERSION: i16 = 0;

/// The producer id of a reset marker.
const RESET_PRODUCER_ID: i64 = i64::MAX;

/// The key of the header that makes an abort marker a revoking one.
const REVOKING_HEADER: &[u8] = b"corelog.revoked";

/// The type of a control record (Kafka's `ControlRecordType`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ControlRecordType {
    /// The producer's transaction was aborted.
    Abort,
    /// The producer's transaction was committed.
    Commit,
    /// Any other type, such as a leader change, snapshot header or KRaft voter record. These do not affect
    /// transactions.
    Other(i16),
}

impl ControlRecordType {
    fn from_id(id: i16) -> Self {
        match id {
            0 => Self::Abort,
            1 => Self::Commit,
            other => Self::Other(other),
        }
    }

    fn id(self) -> i16 {
        match self {
            Self::Abort => 0,
            Self::Commit => 1,
            Self::Other(id) => id,
        }
    }
}

/// The contents of a transaction's commit or abort marker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndTransactionMarker {
    /// Whether the transaction was committed; if not, aborted.
    pub committed: bool,
    /// The transaction's producer.
    pub producer_id: i64,
    /// The producer epoch. With transaction version 2 (KIP-890), it is one higher than the epoch in the transaction's
    /// data batches.
    pub producer_epoch: i16,
    /// Epoch of the coordinator that ended the transaction, used to fence older coordinators.
    pub coordinator_epoch: i32,
}

/// Why a control batch could not be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum ControlError {
    /// The control bit is not set.
    #[error("not a control batch: the control bit is not set in the batch attributes")]
    NotControl,
    /// The batch is compressed or does not contain exactly one record.
    #[error("a control batch must contain exactly one uncompressed record")]
    NotOneRecord,
    /// The record does not parse.
    #[error(transparent)]
    Record(#[from] Malformed),
    /// The control record's key or value is missing, is too short, or has a negative version number.
    #[error("malformed control record")]
    Schema,
}

/// Builds the control batch for a transaction marker. `timestamp` is the Unix time in milliseconds. The base offset and
/// leader epoch are set on append.
pub fn end_transaction_marker(marker: &EndTransactionMarker, timestamp: i64) -> Vec<u8> {
    let batch = marker_with_headers(marker, timestamp, &[]);
    assert_eq!(batch.len(), MARKER_SIZE, "a transaction marker must have a fixed size");
    batch
}

/// Builds a marker that aborts a transaction although its coordinator may have committed it, because some of its
/// records are lost. `marker.committed` is ignored.
pub fn revoking_marker(marker: &EndTransactionMarker, timestamp: i64) -> Vec<u8> {
    marker_with_headers(&EndTransactionMarker { committed: false, ..*marker }, timestamp, &[(REVOKING_HEADER, None)])
}

/// Returns true if `batch` was built by [`revoking_marker`].
pub fn is_revoking_marker(batch: &BatchView<'_>) -> bool {
    let has_header = |record: Record<'_>| record.headers().any(|(key, _)| key == REVOKING_HEADER);
    matches!(control_record(batch), Ok((ControlRecordType::Abort, _)))
        && Records::new(batch.records_section(), 1).next().is_some_and(|record| record.is_ok_and(has_header))
}

/// Builds a reset marker of [`MARKER_SIZE`] bytes.
pub fn reset_marker(timestamp: i64) -> Vec<u8> {
    let producer_id = RESET_PRODUCER_ID;
    let marker = EndTransactionMarker { committed: false, producer_id, producer_epoch: 0, coordinator_epoch: 0 };
    end_transaction_marker(&marker, timestamp)
}

/// Returns true if `batch` is a reset marker.
#[inline]
pub fn is_reset_marker(batch: &BatchView<'_>) -> bool {
    batch.producer_id() == RESET_PRODUCER_ID && batch.attributes().is_control()
}

fn marker_with_headers(marker: &EndTransactionMarker, timestamp: i64, headers: &[(&[u8], Option<&[u8]>)]) -> Vec<u8> {
    let kind = if marker.committed { ControlRecordType::Commit } else { ControlRecordType::Abort };
    let mut key = [0; 4];
    key[..2].copy_from_slice(&VERSION.to_be_bytes());
    key[2..].copy_from_slice(&kind.id().to_be_bytes());
    let mut value = [0; 6];
    value[..2].copy_from_slice(&VERSION.to_be_bytes());
    value[2..].copy_from_slice(&marker.coordinator_epoch.to_be_bytes());
    let mut builder = BatchBuilder::new()
        .producer(marker.producer_id, marker.producer_epoch, NO_SEQUENCE)
        .transactional(true)
        .control(true);
    builder.append(timestamp, Some(&key), Some(&value), headers);
    builder.finish()
}

/// Returns the type of the record in a control batch.
///
/// # Errors
/// Fails if `batch` is not a control batch or its record is malformed.
#[cfg(test)]
pub(crate) fn control_record_type(batch: &BatchView<'_>) -> Result<ControlRecordType, ControlError> {
    control_record(batch).map(|(kind, _)| kind)
}

/// Parses the transaction commit or abort marker in a control batch. Returns `None` if the batch holds another type of
/// control record.
///
/// # Errors
/// Fails if the batch has no valid control record, or if the marker's value is malformed.
pub fn parse_marker(batch: &BatchView<'_>) -> Result<Option<EndTransactionMarker>, ControlError> {
    let (kind, value) = control_record(batch)?;
    let committed = match kind {
        ControlRecordType::Abort => false,
        ControlRecordType::Commit => true,
        ControlRecordType::Other(_) => return Ok(None),
    };
    let value = value.ok_or(ControlError::Schema)?;
    let (version, rest) = read_i16(value)?;
    let epoch = rest.first_chunk().ok_or(ControlError::Schema)?;
    if version < 0 {
        return Err(ControlError::Schema);
    }
    Ok(Some(EndTransactionMarker {
        committed,
        producer_id: batch.producer_id(),
        producer_epoch: batch.producer_epoch(),
        coordinator_epoch: i32::from_be_bytes(*epoch),
    }))
}

type ControlRecord<'a> = (ControlRecordType, Option<&'a [u8]>);

fn control_record<'a>(batch: &BatchView<'a>) -> Result<ControlRecord<'a>, ControlError> {
    if !batch.attributes().is_control() {
        return Err(ControlError::NotControl);
    }
    if batch.attributes().codec() != Some(Codec::None) || batch.record_count() != 1 {
        return Err(ControlError::NotOneRecord);
    }
    let mut records = Records::new(batch.records_section(), 1);
    let record = records.next().ok_or(ControlError::NotOneRecord)??;
    if let Some(Err(error)) = records.next() {
        return Err(error.into());
    }
    let (version, rest) = read_i16(record.key.ok_or(ControlError::Schema)?)?;
    let (kind, _) = read_i16(rest)?;
    if version < 0 {
        return Err(ControlError::Schema);
    }
    Ok((ControlRecordType::from_id(kind), record.value))
}

/// Reads an int16 from the start of a control record's key or value, and returns it with the remaining bytes. Trailing
/// bytes are allowed, because later format versions may append fields.
fn read_i16(bytes: &[u8]) -> Result<(i16, &[u8]), ControlError> {
    let (first, rest) = bytes.split_first_chunk().ok_or(ControlError::Schema)?;
    Ok((i16::from_be_bytes(*first), rest))
}
