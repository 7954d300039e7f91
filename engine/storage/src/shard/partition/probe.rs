//! The offsets of a replica, for the checkers of the simulation.

use super::Partition;
use crate::log::PartitionId;

/// The state of one replica at one moment.
#[derive(Debug, Clone, Copy)]
pub struct ReplicaProbe {
    /// The replica's partition.
    pub id: PartitionId,
    /// The end of the records that the replica has in memory or on disk.
    pub log_end: i64,
    /// The end of the records whose writes have completed.
    pub durable_end: i64,
    /// The replica's high watermark.
    pub committed_end: i64,
    /// The leader epoch of the last record, or −1.
    pub last_epoch: i32,
    /// The leader epoch and the log end offset with which this process last began to lead, even if it has resigned.
    pub election: Option<(i32, i64)>,
    /// True for a leader whose ISR is too small to commit.
    pub is_below_min_isr: bool,
}

impl Partition {
    pub(crate) fn probe(&self) -> ReplicaProbe {
        let log = self.log.borrow();
        ReplicaProbe {
            id: log.id,
            log_end: log.log_end_offset(),
            durable_end: log.durable_end_offset(),
            committed_end: log.committed_end(),
            last_epoch: log.leader_epochs().epoch_of(log.log_end_offset() - 1).unwrap_or(-1),
            election: (self.role.first_epoch >= 0).then_some((self.role.first_epoch, self.role.first_offset)),
            is_below_min_isr: self.role.is_leader && !self.has_enough_replicas(),
        }
    }
}
