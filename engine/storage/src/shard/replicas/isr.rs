//! A leader's periodic check (tick) of its partitions, and the ISR changes that result from it.

use std::collections::BTreeSet;
use std::rc::Rc;

use engine_metadata::partitions::IsrChange;
use engine_replication::ReplicationTimeouts;
use engine_runtime::io::YieldBudget;
use engine_runtime::stats::health::NEGLIGIBLE_DELAY;
use wire::protocol::ErrorCode;

use super::config::{ReplicationConfig, TICK};
use super::dependencies::Dependencies;
use super::local::LocalReplicas;
use crate::log::PartitionId;
use crate::shard::context::ShardContext;
use crate::shard::coordinator::Coordinators;
use crate::shard::partition::replica_state::lease::LeaseState;

/// Checks the partitions that this shard leads, and queues their ISR changes for the controller.
pub(super) struct IsrMonitor {
    context: Rc<ShardContext>,
    coordinators: Rc<Coordinators>,
    own_id: i32,
    timeouts: ReplicationTimeouts,
    lease: Rc<LeaseState>,
    replicas: Rc<LocalReplicas>,
}

impl IsrMonitor {
    pub(super) fn new(
        dependencies: &Dependencies<'_>,
        config: ReplicationConfig,
        lease: &Rc<LeaseState>,
        replicas: &Rc<LocalReplicas>,
    ) -> IsrMonitor {
        IsrMonitor {
            context: dependencies.context.clone(),
            coordinators: dependencies.coordinators.clone(),
            own_id: config.own.node_id,
            timeouts: config.timeouts,
            lease: lease.clone(),
            replicas: replicas.clone(),
        }
    }

    /// Task that runs a periodic check (tick) on the partitions that this shard leads, skipping those with no
    /// replication work. It checks for lagging followers, needed ISR changes and lost contact with the cluster. Never
    /// returns.
    pub(super) async fn run_leader_ticks(self: Rc<Self>) {
        let yield_budget = YieldBudget::new(&self.context.io);
        loop {
            let (ids, lateness) = self.replicas.next_tick().await;
            let mut delaying = BTreeSet::new();
            yield_budget.map(ids, |id| self.tick_leader(id, &mut delaying)).await;
            let stats = &self.context.io.stats().replication;
            // After a pause of this core, the acknowledgements may still be unread.
            if lateness > NEGLIGIBLE_DELAY {
                stats.own_wait_ns.add(lateness.as_nanos() as u64);
                continue;
            }
            for broker in delaying {
                match broker == self.own_id {
                    true => stats.own_wait_ns.add(TICK.as_nanos() as u64),
                    false => stats.peer(broker).wait_ns.add(TICK.as_nanos() as u64),
                }
            }
        }
    }

    /// Checks one partition, and adds the brokers that delay its commits to `delaying`.
    fn tick_leader(&self, id: PartitionId, delaying: &mut BTreeSet<i32>) {
        let lease_expired = self.replicas.with_replica(id, |replicated, log| {
            let now = self.context.io.now();
            let is_isolated = replicated.replica_mut().check_isolation(now, &self.lease.contacts(), self.timeouts);
            self.context.io.stats().replication.isolated_checks.add(is_isolated.into());
            delaying.extend(replicated.replica().delaying_brokers(now));
            replicated.update_links(now);
            let had_handover = replicated.replica().has_handover();
            let change = replicated.replica_mut().isr_change(now, log, self.timeouts);
            if !had_handover && replicated.replica().has_handover() {
                tracing::warn!(
                    partition = %self.context.partition_name(id),
                    "this broker's disk is slow; transferring partition leadership to another replica"
                );
            }
            if let Some(change) = change {
                // A hung disk is logged once, and not for each of its partitions.
                if let Some(successor) =
                    change.successor().filter(|_| !had_handover && !replicated.replica().is_disk_hung())
                {
                    let reason = match is_isolated {
                        true => "this broker cannot reach enough followers",
                        false => "this broker's disk is full, failing or slow",
                    };
                    tracing::warn!(
                        partition = %self.context.partition_name(id),
                        successor,
                        "{reason}; transferring partition leadership to another replica"
                    );
                }
                self.replicas.queue_isr_change(id, change);
            }
            for follower in replicated.followers() {
                follower.link.schedule_send(id);
                follower.set_lag(replicated.replica().lag_of(follower.link.broker, log));
                follower.set_awaited(replicated.replica().handover_awaits(now, follower.link.broker));
            }
            replicated.replica().is_leader() && !replicated.is_active_leader()
        });
        // The lease has expired and another leader may exist. Fail waiting requests so that clients refresh their
        // metadata.
        if let Some(partition) =
            self.context.partitions.borrow_mut().get_mut(&id).filter(|_| lease_expired == Some(true))
        {
            partition.reject_uncommitted(ErrorCode::NotLeaderOrFollower);
            self.coordinators.reject_uncommitted(id, ErrorCode::NotCoordinator);
        }
    }

    pub(super) fn on_response(&self, id: PartitionId, change: &IsrChange, result: Result<(), ErrorCode>) {
        if let Err(error) = result {
            tracing::debug!(
                partition = %self.context.partition_name(id),
                error = error.name(),
                "the controller rejected an ISR change"
            );
            self.replicas.with_replica(id, |it, _| it.replica_mut().on_isr_change_rejected(change));
        }
    }
}
