//! The state of a test broker that survives a restart.

use engine_replication::{LogView, StoredWatermark};
use engine_storage::log::{CompactionBounds, LeaderEpochs};
use wire::protocol::Uuid;

#[derive(Clone)]
pub(super) struct Disk {
    pub directory_id: Uuid,
    /// The last incarnation known to be registered, followed by all later ones.
    pub incarnations: Vec<Uuid>,
    /// Logs by partition index.
    pub logs: Vec<Log>,
}

impl Disk {
    pub(super) fn empty(directory_id: Uuid, partitions: usize) -> Disk {
        let log = Log {
            records: Vec::new(),
            durable: 0,
            epochs: LeaderEpochs::default(),
            checkpointed: StoredWatermark::NONE,
        };
        Disk { directory_id, incarnations: Vec::new(), logs: vec![log; partitions] }
    }
}

#[derive(Clone)]
pub(super) struct Log {
    /// Each record's value, with a digest of the log up to and including that record.
    pub records: Vec<(u64, u64)>,
    pub durable: usize,
    epochs: LeaderEpochs,
    pub checkpointed: StoredWatermark,
}

impl Log {
    pub(super) fn view(&self) -> LogView<'_> {
        let (end, durable_end) = (self.end(), self.durable as i64);
        LogView { start: 0, end, durable_end, epochs: &self.epochs, bounds: CompactionBounds::default() }
    }

    pub(super) fn end(&self) -> i64 {
        self.records.len() as i64
    }

    /// Returns the digest of the first `count` records, or `None` if the log is shorter.
    pub(super) fn digest(&self, count: usize) -> Option<u64> {
        count.checked_sub(1).map_or(Some(0), |last| Some(self.records.get(last)?.1))
    }

    /// Appends a record and returns the log's new digest.
    pub(super) fn append(&mut self, epoch: i32, value: u64) -> u64 {
        let before = self.records.last().map_or(0, |(_, digest)| *digest);
        let digest = (before.rotate_left(23) ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.epochs.assign(epoch, self.end());
        self.records.push((value, digest));
        digest
    }

    pub(super) fn truncate(&mut self, count: usize) {
        self.records.truncate(count);
        self.durable = self.durable.min(count);
        self.epochs = self.epochs.before(count as i64);
    }
}
