//! Appends a batch that a broker has built, such as one of dead letters. It takes the way of a producer's batch.

use std::time::Duration;

use bytes::Bytes;

use crate::io::local::Notify;
use crate::memory::Class;
use crate::protocol::{ApiKey, ErrorCode};
use crate::shard::Shard;
use crate::shard::exchange::ProduceBatch;
use crate::shard::message::{Origin, PartitionId, ProducePart};

/// The time within which such a batch must be committed.
pub(in crate::shard) const APPEND_TIMEOUT: Duration = Duration::from_secs(5);
/// No client connection has this id.
const CONNECTION: u64 = u64::MAX;

impl Shard {
    /// Appends `records` with `acks=all`, and returns the error code of a Produce response.
    pub(in crate::shard) async fn append_internal(&self, id: PartitionId, records: Bytes) -> ErrorCode {
        let budget = &self.context.memory_budget;
        // An oversized batch comes with its permit.
        let mut memory = budget.empty_reservation(Class::Groups);
        memory.force_resize(if records.len() > budget.oversized_bytes() { 0 } else { records.len() });
        let pending = self.exchange.begin(1, &Notify::default());
        let now = self.context.io.now();
        let origin: Origin = (self.context.number, CONNECTION);
        self.enqueue(ProduceBatch {
            part: ProducePart { id, records, guard: None },
            acks: -1,
            version: *ApiKey::Produce.versions().end(),
            origin,
            sent_at: now,
            deadline: now + APPEND_TIMEOUT,
            reply_to: pending.address(0),
            shard: self.context.number,
            prevalidation: None,
        });
        pending.results().await[0].error
    }
}
