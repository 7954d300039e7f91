//! A node's part in cluster operations: it passes clients' requests to the active controller, and measures its load.

use std::time::Duration;

use engine_control::controller::elections::Reassignment;
use engine_control::controller::operations::api::{OperationsRequest, to_json};
use engine_control::controller::operations::load::LoadReport;
use engine_control::controller::{ControllerReply, ControllerRequest};
use engine_metadata::operations::can_revert;
use engine_runtime::io::{Class, YieldBudget};
use engine_storage::shard::message::{DiskReply, DiskRequest, ReplicaSpace, Reply, Request};
use wire::protocol::{ApiError, ErrorCode};

use super::{Core, MaxDisk};

const REVERT_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum number of reassignments that one request cancels.
const MAX_REVERTS: usize = 1_000;

fn stopping() -> ApiError {
    ApiError::new(ErrorCode::RequestTimedOut, "This node is shutting down; try another one.")
}

impl Core {
    /// Answers a request about operations. The result is the JSON of the type that the request names.
    ///
    /// # Errors
    /// If the request is refused, or no controller responds. The message gives the remedy.
    pub async fn operations(&self, request: OperationsRequest) -> Result<String, ApiError> {
        match self.controller(ControllerRequest::Operations(to_json(&request))).await.ok_or_else(stopping)? {
            ControllerReply::Operations(result) => result,
            other => unreachable!("unexpected reply to a request about operations: {other:?}"),
        }
    }

    /// Measures this broker's replicas and disks. Returns `None` if the node is shutting down.
    pub(super) async fn load_report(&self) -> Option<LoadReport> {
        let measure = |shard| self.call_shard(shard, Class::Foreground, async |shard| shard.moves.log_sizes().await);
        let replies: Vec<_> = (0..self.shards()).map(measure).collect();
        let mut sizes = Vec::new();
        let mut rates = Vec::new();
        for reply in replies {
            let logs = reply.await?;
            rates.extend(logs.iter().filter(|log| log.produce_rate > 0).map(|log| (log.id, log.produce_rate)));
            sizes.extend(logs.into_iter().map(|log| (log.id, log.bytes)));
        }
        let ReplicaSpace { disk, max_replica_bytes, .. } = self.replica_space(true).await?;
        let counts_overhead = matches!(self.config().max_disk, Some(MaxDisk::Bytes(_)));
        if planted!(PlanIgnoresDiskOverhead)
            && let Some((capacity, _)) = disk.filter(|_| counts_overhead)
        {
            let used = sizes.iter().map(|(_, bytes)| bytes).sum::<u64>() + self.config().journal_bytes;
            return Some(LoadReport::new(Some((capacity, capacity.saturating_sub(used))), sizes));
        }
        Some(LoadReport { max_replica_bytes, counts_overhead, ..LoadReport::new(disk, sizes) }.with_rates(rates))
    }

    /// Returns the bytes that this broker can still store before `--max-disk` deletes records, as last measured.
    /// Returns `None` without that limit, if a disk has not been measured, and during shutdown.
    pub async fn free_bytes_below_max_disk(&self) -> Option<u64> {
        self.config().max_disk?;
        self.replica_space(false).await?.disk.map(|(_, free)| free)
    }

    /// Returns the space for new replicas as the enforcer of `--max-disk` sees it, or `None` during shutdown.
    async fn replica_space(&self, is_fresh: bool) -> Option<ReplicaSpace> {
        match self.request(0, Request::Disk(DiskRequest::ReplicaSpace { is_fresh })).await? {
            Reply::Disk(DiskReply::ReplicaSpace(space)) => Some(space),
            _ => None,
        }
    }

    /// Task that cancels the reassignments to this broker when producers need the space of their replicas. No record is
    /// deleted on account of such a replica, so it would otherwise keep the broker at `--max-disk`.
    pub(super) async fn revert_blocking_copies(self) {
        let yield_budget = YieldBudget::new(self.io());
        let own = self.config().node_id;
        while let Some(space) = self.replica_space(false).await {
            let mut reassignments = Vec::new();
            if space.must_revert_copies {
                let image = self.image();
                for topic in image.topics.values() {
                    yield_budget.spend(topic.partitions.len()).await;
                    let states = (0..).zip(&topic.partitions);
                    let copies = states.filter(|(_, state)| state.adding.contains(&own) && can_revert(&image, state));
                    let cancel = |(partition, _)| Reassignment { topic: topic.name.clone(), partition, replicas: None };
                    reassignments.extend(copies.map(cancel).take(MAX_REVERTS - reassignments.len()));
                }
            }
            if let Some(first) = reassignments.first() {
                tracing::warn!(
                    count = reassignments.len(),
                    first = format!("{}-{}", first.topic, first.partition),
                    "cancelling reassignments to this broker, because producers need their space below --max-disk; \
                     free space or raise --max-disk before you start them again"
                );
                self.controller(ControllerRequest::Reassign { reassignments, may_change_factor: true }).await;
            }
            self.io().sleep(REVERT_CHECK_INTERVAL).await;
        }
    }
}
