//! Changes of the replication factor through Kafka's own APIs, for clusters without Corelog's operations.
//!
//! The client plans with the same balancer as a Corelog controller, and submits all reassignments at once.

use std::collections::BTreeMap;
use std::time::Duration;

use engine_control::controller::balancer::{self, Broker, BrokerState, Cluster, Disk, Goal, Options, Partition};
use engine_control::controller::operations::api::{NodeChange, PartitionMove, Plan};
use wire::protocol::ErrorCode;
use wire::protocol::messages::alter_partition_reassignments::{
    AlterPartitionReassignmentsRequest, ReassignablePartition, ReassignableTopic,
};

use super::client::{AdminClient, Target};
use super::clock::Backoff;
use super::error::{AdminError, AdminResult, ErrorKind, check_error};
use super::log_dirs::LogDir;
use super::metadata::{Reassignment, TopicPartition};
use super::routing::MAX_BATCH;

/// The longest expected delay of a broker's metadata.
const METADATA_DELAY: Duration = Duration::from_secs(10);

impl AdminClient {
    /// Plans the reassignments that give each partition of `topic` this many replicas. The plan lists all its moves.
    pub(crate) fn plan_reassignments(&self, topic: &str, replicas: u16) -> AdminResult<Plan> {
        self.topic(topic)?;
        if self.reassignments()?.iter().any(|it| it.topic == topic) {
            return Err(AdminError::new(ErrorKind::Conflict, format!("Topic {topic} is being reassigned"))
                .and("Wait with `corelog cluster moves --wait`, or cancel with `corelog cluster moves --cancel`"));
        }
        let (names, cluster) = self.describe_for_balancer(topic)?;
        let goal = Goal::SetReplicas { topic: 0, replicas: replicas.into() };
        let plan = balancer::plan(&cluster, goal, Options::default())
            .map_err(|refusal| AdminError::invalid(refusal.message(|index| names[index].to_string())))?;
        let to_move = |it: &balancer::Move| PartitionMove {
            topic: topic.to_owned(),
            partition: names[it.partition].partition,
            from: cluster.partitions[it.partition].replicas.clone(),
            to: it.replicas.clone(),
            bytes: it.bytes,
            bytes_done: 0,
        };
        let to_change = |it: &balancer::LoadChange| NodeChange {
            node: it.broker,
            replicas: (it.before.replicas, it.after.replicas),
            leaders: (it.before.leaders, it.after.leaders),
            bytes: (it.before.bytes, it.after.bytes),
            incoming_bytes: it.after.bytes.saturating_sub(it.before.bytes),
        };
        let moves: Vec<_> = plan.moves.iter().map(to_move).collect();
        Ok(Plan {
            move_count: moves.len() as u64,
            replica_count: moves.iter().map(|it| it.to.len().saturating_sub(it.from.len()) as u64).sum(),
            bytes: plan.bytes(),
            moves,
            nodes: plan.loads.iter().map(to_change).collect(),
            ..Plan::default()
        })
    }

    /// Returns the balancer's input, in which `first_topic` has the number 0, and the name of each of its partitions.
    fn describe_for_balancer(&self, first_topic: &str) -> AdminResult<(Vec<TopicPartition>, Cluster)> {
        let (info, mut cluster, mut names) = (self.cluster()?, Cluster::default(), Vec::new());
        let (mut dirs, mut sizes) = (self.log_dirs(info.live_brokers(), None), BTreeMap::new());
        for broker in info.brokers {
            let dirs = dirs.remove(&broker.id).transpose().map_err(|it| it.about(format!("Broker {}", broker.id)))?;
            let state = if dirs.is_some() { BrokerState::Eligible } else { BrokerState::Down };
            cluster.brokers.push(Broker {
                id: broker.id,
                rack: broker.rack,
                state,
                shards: 1,
                disk: dirs.as_deref().and_then(disk),
            });
            for replica in dirs.into_iter().flatten().flat_map(|dir| dir.replicas) {
                let size = sizes.entry(TopicPartition::new(replica.topic, replica.partition)).or_insert(0);
                *size = u64::try_from(replica.size_bytes).unwrap_or(0).max(*size);
            }
        }
        for (topic, number) in self.topics()?.into_iter().zip(1..) {
            for it in topic.partitions.into_iter().filter(|it| !it.replicas.is_empty()) {
                let name = TopicPartition::new(&topic.name, it.partition);
                cluster.partitions.push(Partition {
                    topic: if topic.name == first_topic { 0 } else { number },
                    replicas: it.replicas,
                    slots: Vec::new(),
                    leader: it.leader,
                    bytes: sizes.get(&name).copied().unwrap_or(0),
                    overhead: 0,
                    traffic: 0,
                    pinned: false,
                });
                names.push(name);
            }
        }
        Ok((names, cluster))
    }

    /// Starts the reassignments of a plan from [`AdminClient::plan_reassignments`].
    pub(crate) fn start_reassignments(&self, moves: &[PartitionMove]) -> AdminResult<()> {
        self.alter_reassignments(&Vec::from_iter(moves.iter().map(|it| (&*it.topic, it.partition, Some(&it.to[..])))))
    }

    /// Returns whether every partition of `topic` has this many replicas. Waits briefly for that, because a broker
    /// learns of the end of a reassignment after the controller does.
    pub(crate) fn await_replication_factor(&self, topic: &str, replicas: usize) -> AdminResult<bool> {
        let mut backoff = Backoff::new(self.timeout().min(METADATA_DELAY));
        loop {
            let is_reached = self.topic(topic)?.partitions.iter().all(|it| it.replicas.len() == replicas);
            if is_reached || !backoff.wait() {
                return Ok(is_reached);
            }
        }
    }

    /// Reverts reassignments. Those that have finished meanwhile stay as they are.
    pub(crate) fn cancel_reassignments(&self, reassignments: &[Reassignment]) -> AdminResult<()> {
        self.alter_reassignments(&Vec::from_iter(reassignments.iter().map(|it| (&*it.topic, it.partition, None))))
    }

    fn alter_reassignments(&self, changes: &[(&str, i32, Option<&[i32]>)]) -> AdminResult<()> {
        for changes in changes.chunks(MAX_BATCH) {
            let topics = changes.chunk_by(|a, b| a.0 == b.0).map(|changes| {
                let partitions = changes.iter().map(|(_, index, replicas)| ReassignablePartition {
                    partition_index: *index,
                    replicas: replicas.map(<[i32]>::to_vec),
                });
                ReassignableTopic { name: changes[0].0.into(), partitions: partitions.collect() }
            });
            let request = AlterPartitionReassignmentsRequest {
                timeout_ms: self.timeout_ms(),
                topics: topics.collect(),
                ..Default::default()
            };
            self.change_idempotent(Target::Any, &request, 0..=1, |response| {
                check_error(response.error_code, response.error_message.as_deref())?;
                for (topic, it) in response.responses.iter().flat_map(|t| t.partitions.iter().map(move |it| (t, it))) {
                    if it.error_code != ErrorCode::NoReassignmentInProgress.code() {
                        check_error(it.error_code, it.error_message.as_deref())
                            .map_err(|error| error.about(TopicPartition::new(&*topic.name, it.partition_index)))?;
                    }
                }
                Ok(())
            })?;
        }
        Ok(())
    }
}

/// Returns the space of a broker's directories together, if the broker reports it.
fn disk(dirs: &[LogDir]) -> Option<Disk> {
    let sum = |bytes: fn(&LogDir) -> Option<i64>| {
        let online = dirs.iter().filter(|dir| dir.error.is_none());
        online.map(|dir| u64::try_from(bytes(dir)?).ok()).try_fold(0_u64, |sum, it| Some(sum.saturating_add(it?)))
    };
    Some(Disk {
        capacity: sum(|dir| dir.total_bytes)?,
        free: sum(|dir| dir.usable_bytes)?,
        max_replica: None,
        counts_overhead: false,
    })
}
