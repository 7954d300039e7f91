//! Cutting off the ends of logs, on behalf of whoever knows what the partition's leader has.

use std::io;

use super::Shard;
use crate::io::fault::DiskFault;
use crate::log::PartitionId;
use crate::log::maintenance::truncation::{self, DamagedAt, Means};
use crate::protocol::ErrorCode;

impl Shard {
    /// Cuts logs one after another; gives their new ends.
    pub(super) async fn truncate(&self, parts: Vec<(PartitionId, i64)>) -> Vec<Result<i64, ErrorCode>> {
        let mut ends = Vec::with_capacity(parts.len());
        for (id, at) in parts {
            ends.push(self.truncate_one(id, at).await);
        }
        ends
    }

    pub(super) fn means_of_cut(&self, id: PartitionId) -> Means<'_> {
        let (io, journal, failure) = (&self.io, &self.journal, &self.failure);
        Means {
            io,
            journal,
            failure,
            places: &self.places,
            opened: &self.opened,
            has_others: self.has_other_replicas(id),
        }
    }

    pub(super) async fn truncate_one(&self, id: PartitionId, at: i64) -> Result<i64, ErrorCode> {
        let log = self.partitions.borrow().get(&id).map(|partition| partition.log.clone());
        let log = log.ok_or(ErrorCode::NotLeaderOrFollower)?;
        let means = self.means_of_cut(id);
        // Meanwhile checkpoints look at it, and wait for its end.
        self.watched.touch(&log, &mut log.borrow_mut());
        let mut tried = None;
        let result = loop {
            let result = truncation::truncate(&means, &log, at).await;
            match result.as_ref().err().and_then(|error| error.get_ref()?.downcast_ref()) {
                Some(&DamagedAt(offset)) if means.has_others && tried.replace(offset) != Some(offset) => {
                    self.have_repaired(id, offset).await;
                }
                _ => break result,
            }
        };
        self.watched.touch(&log, &mut log.borrow_mut());
        match result {
            Ok(end) => {
                // What it had above takes room until a checkpoint has forgotten it.
                self.house.outdated.borrow_mut().push(log);
                self.house.bell.ring();
                Ok(end)
            }
            Err(error) => {
                tracing::warn!(partition = %id, at, "the log was not cut: {error}");
                Err(match (error.kind(), DiskFault::of(&error)) {
                    (io::ErrorKind::InvalidInput, _) => ErrorCode::OffsetOutOfRange,
                    (io::ErrorKind::InvalidData, _) => ErrorCode::CorruptMessage,
                    (_, DiskFault::Flush) => {
                        self.failure.set(format!("a flush before a cut failed: {error}"));
                        ErrorCode::KafkaStorageError
                    }
                    _ => ErrorCode::KafkaStorageError,
                })
            }
        }
    }
}
