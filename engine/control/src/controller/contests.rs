//! Stores the replicas' reports of their logs (election N1), and limits how long a forced election waits for them (N4).

use std::time::Duration;

use engine_metadata::MetadataRecord;
use engine_metadata::elections::{Contest, LogEndReport};
use engine_metadata::partitions::NO_LEADER;
use engine_runtime::ids::PartitionId;

use super::Context;
use super::brokers::change_partitions;
use super::partition_change::PartitionChange;

/// How long a forced election waits for the reports of its candidates.
pub const CONTEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Stores the reports that are current, and holds the elections that have waited for them. Each report comes with the
/// leader epoch in which its replica found the partition without a leader.
pub(super) async fn store_reports(context: &mut Context<'_>, reports: &[(PartitionId, i32, LogEndReport)]) {
    let image = context.image;
    for &(PartitionId { topic_id, partition }, leader_epoch, report) in reports {
        context.yield_budget.spend(1).await;
        let Some((topic, state)) = image.topics.get(&topic_id).zip(image.partition(topic_id, partition)) else {
            continue;
        };
        let is_current = (state.leader, state.leader_epoch) == (NO_LEADER, leader_epoch)
            && image.incarnation(report.broker) == Some(report.incarnation);
        if is_current
            && let Some(state) =
                PartitionChange::new(image, state, image.min_insync_replicas(topic)).with_report(report).build()
        {
            context.records.push(MetadataRecord::Partition { topic_id, partition, state });
        }
    }
}

/// Holds the forced elections without the candidates that have not reported.
pub(super) async fn expire(context: &mut Context<'_>) {
    let image = context.image;
    let changes = change_partitions(context, image, image.topics.values(), |_, state, change| {
        matches!(state.contest, Some(Contest::Forced(_))).then(|| change().without_silent_candidates())
    });
    let changes = changes.await;
    context.records.extend(changes);
}
