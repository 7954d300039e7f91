//! Derives a cluster node's health from the metadata, for its metrics and its readiness probe.
//!
//! A node is *in sync* when stopping any one other node would not cost the cluster more than that node's own share:
//!
//! - The node is in contact with the active controller, so its metadata is current.
//! - Its broker is unfenced and is in the ISR of each of its partitions, except those that a reassignment is adding to
//!   it.
//! - Its broker is neither degraded nor about to stop. Such a broker can leave an ISR at any moment.
//! - If the node should vote in the controller quorum, it has its vote ([`super::vote`]).
//!
//! Invariant: a process reports that it is in sync only on the basis of metadata that includes its own registration.

use std::time::Duration;

use engine_control::controller::sessions::SessionTiming;
use engine_control::quorum::member::Member;
use engine_metadata::MetadataImage;
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::slow_nodes::SlowNode;
use engine_runtime::io::YieldBudget;
use engine_runtime::stats::ReplicationStats;

use super::core::Core;
use super::events::{EventLog, PARTITIONS_PER_COST};
use super::vote::Vote;

/// Interval between updates. An update scans all partitions if the metadata has changed.
const UPDATE_INTERVAL: Duration = Duration::from_millis(500);

/// Counts of unhealthy partitions.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ClusterTotals {
    /// Partitions with a replica outside the ISR, other than one that a reassignment is adding.
    pub under_replicated: usize,
    /// Partitions whose ISR is too small to commit records.
    pub under_min_isr: usize,
    pub leaderless: usize,
}

impl ClusterTotals {
    fn add(&mut self, state: &PartitionState, min_isr: Option<usize>) {
        self.under_replicated += usize::from(state.is_under_replicated());
        self.under_min_isr += usize::from(state.isr.len() < state.effective_min_isr(min_isr));
        self.leaderless += usize::from(state.leader == NO_LEADER);
    }
}

/// The result of a scan of all partitions.
#[derive(Default)]
struct PartitionHealth {
    /// The offset of the scanned image, or `None` before the first scan.
    offset: Option<i64>,
    cluster: ClusterTotals,
    /// The same counts for the partitions that this node leads.
    led: ClusterTotals,
    /// The number of this node's replicas that have yet to join their ISR.
    out_of_sync: usize,
}

impl PartitionHealth {
    async fn scan(image: &MetadataImage, own: i32, yield_budget: &YieldBudget) -> PartitionHealth {
        let mut health = PartitionHealth { offset: Some(image.offset), ..PartitionHealth::default() };
        for topic in image.topics.values() {
            yield_budget.spend(1 + topic.partitions.len() / PARTITIONS_PER_COST).await;
            let min_isr = image.min_insync_replicas(topic);
            for state in &topic.partitions {
                health.cluster.add(state, min_isr);
                health.out_of_sync += usize::from(state.is_catching_up(own));
                if state.leader == own {
                    health.led.add(state, min_isr);
                }
            }
        }
        health
    }

    fn publish(&self, image: &MetadataImage, stats: &ReplicationStats) {
        stats.under_replicated.set(self.led.under_replicated as i64);
        stats.under_min_isr.set(self.led.under_min_isr as i64);
        stats.offline.set(self.cluster.leaderless as i64);
        stats.out_of_sync_replicas.set(self.out_of_sync as i64);
        stats.fenced_brokers.set(image.brokers.keys().filter(|id| image.is_fenced(**id)).count() as i64);
        let survivors = image.brokers.values().filter(|broker| broker.status.survived_connection_refused);
        stats.connection_refused_brokers.set(survivors.count() as i64);
        stats.metadata_offset.set(image.offset);
    }
}

/// Task that updates the node's health metrics, and logs the partition changes that `events` has counted.
pub(super) async fn monitor(core: &Core, member: &Member, vote: &Vote<'_>, events: &EventLog) {
    let (io, config) = (core.io(), core.config());
    let (stats, yield_budget) = (&io.stats().replication, YieldBudget::new(io));
    let lease = SessionTiming::from_settings(&config.settings).lease;
    let mut partitions = PartitionHealth::default();
    let mut has_current_metadata = false;
    loop {
        let has_caught_up = member.lag() == 0;
        let image = core.image();
        if partitions.offset != Some(image.offset) {
            partitions = PartitionHealth::scan(&image, config.node_id, &yield_budget).await;
            partitions.publish(&image, stats);
        }
        let has_controller = member.last_controller_contact().is_some_and(|at| io.now().since(at) < lease);
        has_current_metadata = has_controller && (has_current_metadata || has_caught_up);
        // Without a controller, the verdict expires although no broker has recovered.
        if has_controller {
            events.log_slow_nodes(&image, SlowNode::all(&image, &config.settings, &stats.slow_brokers.get()));
        }
        events.log_partition_changes(partitions.cluster);
        let is_in_isrs = partitions.out_of_sync == 0 && !image.conditions.contains_key(&config.node_id);
        let is_active = has_controller && !(config.is_broker() && image.is_fenced(config.node_id));
        let is_vote_missing = vote.is_missing();
        // Only a controller-only node becomes unready without an active controller. A broker keeps serving.
        io.stats().is_unready.set((!has_controller && !config.is_broker()).into());
        stats.is_controller.set(member.is_active().into());
        stats.metadata_lag.set(member.lag());
        stats.has_current_metadata.set(has_current_metadata.into());
        stats.is_vote_missing.set(is_vote_missing.into());
        stats.is_in_sync.set((is_active && !is_vote_missing && is_in_isrs).into());
        io.sleep(UPDATE_INTERVAL).await;
    }
}
