//! Describes the cluster to the balancer, and turns the balancer's results into moves, previews and reports.

use std::collections::{BTreeMap, BTreeSet};

use engine_metadata::configs::topic_configs::TopicConfig;
use engine_metadata::handovers::Demotion;
use engine_metadata::operations::{Goal, Work};
use engine_metadata::partitions::{NO_LEADER, PartitionState};
use engine_metadata::{MetadataImage, is_internal};
use engine_runtime::ids::PartitionId;
use engine_runtime::io::TIME_SLICE;
use engine_runtime::io::buffer::BLOCK;
use engine_runtime::limits::max_preallocated_bytes;
use wire::protocol::{ApiError, ErrorCode};

use super::api::{BalanceReport, MAX_LISTED_MOVES, NodeChange, NodeLoad, PartitionMove, Plan};
use super::steps::Move;
use super::{View, automatic, can_take_over, checks, target_of};
use crate::controller::balancer::{self, BrokerState, Options, Refusal, Skew, SkewKind};
use crate::controller::placement::min_replication_factor;

/// The balancer's number for all topics whose replica count changes. Other topics count from 1.
const SELECTED_TOPICS: u32 = 0;
/// The automatic balancer ignores a smaller difference in bytes, which a single segment can cause.
const AUTOMATIC_TOLERANCE_BYTES: u64 = 1 << 30;

/// The plan of a drain warns if topics with this many replicas can no longer be created.
const USUAL_REPLICATION_FACTOR: usize = 3;

/// The balancer's input, and the id of each of its partitions.
struct Input {
    cluster: balancer::Cluster,
    ids: Vec<PartitionId>,
    options: Options,
}

/// The moves that reach a goal.
#[derive(Default)]
pub(crate) struct Planned {
    pub moves: Vec<Move>,
    /// The leaderships that a drain moves: the partition and its likely new leader.
    handovers: Vec<(PartitionId, i32)>,
    /// See [`balancer::Plan::fewer_racks`].
    fewer_racks: usize,
}

impl Planned {
    /// Returns the size of the plan.
    pub(crate) fn work(&self) -> Work {
        Work {
            moves: (self.moves.len() + self.handovers.len()) as u64,
            bytes: self.moves.iter().map(|it| it.bytes).sum(),
        }
    }
}

/// A drained node's leaderships, by whether they can move.
#[derive(Debug, Default)]
pub(super) struct Leaderships {
    pub movable: u64,
    /// The partitions whose other replicas are down or behind, and the first of them.
    pub blocked: (u64, Option<PartitionId>),
    /// The partitions without a replica on a node that is not drained.
    pub sole: u64,
}

impl Leaderships {
    pub(super) fn add(&mut self, image: &MetadataImage, id: PartitionId, state: &PartitionState) {
        let others = || state.replicas.iter().filter(|it| **it != state.leader && !image.operations.is_drained(**it));
        if others().any(|other| image.can_relieve(state, Demotion::Drained, *other)) {
            self.movable += 1;
        } else if others().next().is_some() {
            self.blocked = (self.blocked.0 + 1, self.blocked.1.or(Some(id)));
        } else {
            self.sole += 1;
        }
    }
}

/// Returns the broker that should get the vote of `node`: one that is alive, and preferably in a rack with few voters.
/// A degraded broker comes last.
pub(super) fn vote_successor(image: &MetadataImage, node: i32) -> Option<i32> {
    let voters_in = |rack: &Option<String>| {
        let voters = image.voters.keys().filter(|voter| **voter != node).filter_map(|voter| image.brokers.get(voter));
        voters.filter(|voter| voter.rack == *rack).count()
    };
    let alive = vote_candidates(image, node).filter(|id| !image.is_fenced(*id));
    alive.min_by_key(|id| (image.is_degraded(*id), voters_in(&image.brokers[id].rack)))
}

/// Returns the brokers that could get the vote of `node` if they are alive.
pub(super) fn vote_candidates(image: &MetadataImage, node: i32) -> impl Iterator<Item = i32> {
    let ids = image.brokers.keys().copied();
    ids.filter(move |id| *id != node && !image.voters.contains_key(id) && !image.operations.is_drained(*id))
}

impl View<'_> {
    async fn input(&self, goal: &Goal, is_automatic: bool) -> Input {
        let View { image, loads, .. } = *self;
        let selected: BTreeSet<&str> = match goal {
            Goal::SetReplicas { topics, .. } => topics.iter().map(String::as_str).collect(),
            _ => BTreeSet::new(),
        };
        let (mut partitions, mut ids, mut incoming) = (Vec::new(), Vec::new(), BTreeMap::<i32, u64>::new());
        let counts_overhead = loads.0.values().any(|report| report.counts_overhead);
        for (number, topic) in (SELECTED_TOPICS + 1..).zip(image.topics.values()) {
            let number = if selected.contains(topic.name.as_str()) { SELECTED_TOPICS } else { number };
            let config =
                counts_overhead.then(|| TopicConfig::resolve(&topic.configs, &image.broker_values(self.settings)));
            for (partition, state) in (0..).zip(&topic.partitions) {
                self.yield_budget.spend(1).await;
                let id = PartitionId { topic_id: topic.id, partition };
                let bytes = loads.partition_bytes(id, state);
                for broker in &state.adding {
                    *incoming.entry(*broker).or_default() += bytes.saturating_sub(loads.replica_bytes(*broker, id));
                }
                ids.push(id);
                let replicas = target_of(state);
                partitions.push(balancer::Partition {
                    topic: number,
                    slots: replicas.iter().map_while(|broker| state.slot(*broker)).collect(),
                    replicas,
                    leader: Some(state.leader).filter(|leader| *leader != NO_LEADER),
                    bytes,
                    overhead: config.as_ref().map_or(0, |config| {
                        let is_compacted = config.compact && !is_internal(&topic.name);
                        max_overhead_bytes(bytes, config.segment_bytes.max(1) as u64, is_compacted)
                    }),
                    traffic: loads.produce_rate(id, state),
                    pinned: state.is_being_reassigned()
                        || is_automatic && image.operations.is_pinned(topic.id, partition),
                });
            }
        }
        let leaving = image.operations.moving_data().and_then(|it| it.definition.goal.node()).or(goal.node());
        let brokers = image.brokers.values().map(|broker| {
            let state = match broker.id {
                id if Some(id) == leaving => BrokerState::Leaving,
                id if image.is_fenced(id) => BrokerState::Down,
                id if !image.accepts_replicas(id) => BrokerState::Drained,
                _ => BrokerState::Eligible,
            };
            let promised = incoming.get(&broker.id).copied().unwrap_or(0);
            let max_replica = loads.0.get(&broker.id).and_then(|report| report.max_replica_bytes);
            let disk = |(capacity, free): (u64, u64)| balancer::Disk {
                capacity,
                free: free.saturating_sub(promised),
                max_replica,
                counts_overhead: loads.0.get(&broker.id).is_some_and(|report| report.counts_overhead),
            };
            balancer::Broker {
                id: broker.id,
                rack: broker.rack.clone(),
                state,
                shards: broker.counted_shards(),
                disk: loads.disk(broker.id).map(disk),
            }
        });
        let options = match is_automatic {
            true => Options { tolerance_bytes: AUTOMATIC_TOLERANCE_BYTES, ..Options::default() },
            false => Options::default(),
        };
        Input { cluster: balancer::Cluster { brokers: brokers.collect(), partitions }, ids, options }
    }

    async fn pause(&self) {
        self.yield_budget.spend(TIME_SLICE / 4).await;
    }

    /// Returns the moves that reach `goal` from the current state, counting the reassignments in progress as complete.
    ///
    /// # Errors
    /// If the goal cannot be reached now. The message gives the remedy.
    pub(super) async fn plan(&self, goal: &Goal, is_automatic: bool) -> Result<Planned, ApiError> {
        let balancer_goal = match goal {
            Goal::Drain { node } => return Ok(self.plan_drain(*node).await),
            Goal::Decommission { node } => balancer::Goal::Evacuate(*node),
            Goal::Rebalance => balancer::Goal::Rebalance,
            Goal::SetReplicas { replicas, .. } => {
                balancer::Goal::SetReplicas { topic: SELECTED_TOPICS, replicas: usize::from(*replicas) }
            }
        };
        if let Some(node) = self.loads.missing(self.image) {
            let reason = format!("Node {node} has not reported the sizes of its replicas yet.");
            return Err(ApiError::new(ErrorCode::LeaderNotAvailable, reason));
        }
        let Input { cluster, ids, options } = self.input(goal, is_automatic).await;
        let plan = balancer::plan_yielding(&cluster, balancer_goal, options, async || self.pause().await).await;
        let plan = plan.map_err(|refusal| self.refused(&refusal, &ids, goal))?;
        let mut changes = plan.moves.into_iter().peekable();
        let mut moves = Vec::new();
        for (index, (id, partition)) in ids.into_iter().zip(cluster.partitions).enumerate() {
            self.yield_budget.spend(1).await;
            let from = partition.replicas;
            if let Some(change) = changes.next_if(|change| change.partition == index) {
                moves.push(Move { id, from, to: change.replicas, bytes: change.bytes });
            } else if *goal == Goal::Rebalance && !partition.pinned && partition.leader != Some(from[0]) {
                // The balancer evens out preferred leaders, so those must actually lead.
                let state = &self.image.topics[&id.topic_id].partitions[id.partition as usize];
                moves.extend(can_take_over(self.image, state, from[0]).then(|| Move {
                    id,
                    to: from.clone(),
                    from,
                    bytes: 0,
                }));
            }
        }
        Ok(Planned { moves, handovers: Vec::new(), fewer_racks: plan.fewer_racks })
    }

    async fn plan_drain(&self, node: i32) -> Planned {
        let (mut handovers, mut leaders) = (Vec::new(), BTreeMap::<i32, usize>::new());
        self.for_each_partition(|_, _, state| *leaders.entry(state.leader).or_default() += 1).await;
        self.for_each_partition(|_, id, state| {
            let others = state.replicas.iter().copied().filter(|it| *it != node && state.leader == node);
            let others = others.filter(|it| !self.image.operations.is_drained(*it));
            let rank = |it: &i32| {
                (
                    !self.image.can_relieve(state, Demotion::Drained, *it),
                    !can_take_over(self.image, state, *it),
                    *it != state.replicas[0],
                    leaders.get(it).copied().unwrap_or(0),
                )
            };
            if let Some(successor) = others.min_by_key(rank) {
                *leaders.entry(successor).or_default() += 1;
                handovers.push((id, successor));
            }
        })
        .await;
        Planned { handovers, ..Planned::default() }
    }

    fn refused(&self, refusal: &Refusal, ids: &[PartitionId], goal: &Goal) -> ApiError {
        let message = refusal.message(|index| self.name(ids[index]));
        let is_internal_topic = |index: usize| is_internal(&self.image.topics[&ids[index].topic_id].name);
        match (refusal, goal) {
            (Refusal::TooFewBrokers { partition, .. }, Goal::Decommission { node })
                if is_internal_topic(*partition) =>
            {
                let note = format!("An internal topic accepts fewer replicas only after `corelog node drain {node}`.");
                ApiError::new(ErrorCode::InvalidReplicationFactor, format!("{message} {note}"))
            }
            (Refusal::NoReplicas | Refusal::TooFewBrokers { .. }, _) => {
                ApiError::new(ErrorCode::InvalidReplicationFactor, message)
            }
            (Refusal::Offline { partition }, Goal::Decommission { node })
                if self
                    .image
                    .partition(ids[*partition].topic_id, ids[*partition].partition)
                    .is_some_and(|it| it.electable().eq([*node])) =>
            {
                let name = self.name(ids[*partition]);
                let reason = format!(
                    "Node {node} is down and has the only complete copy of partition {name}. Start the node. If its \
                     data is lost, run an unclean leader election or delete the topic."
                );
                ApiError::new(ErrorCode::PolicyViolation, reason)
            }
            (Refusal::Offline { partition }, _)
                if self
                    .image
                    .partition(ids[*partition].topic_id, ids[*partition].partition)
                    .is_some_and(|it| !it.marks.is_empty()) =>
            {
                let name = self.name(ids[*partition]);
                let reason = format!(
                    "Partition {name} waits for a replica that may have more records. Start its nodes. If one is lost, \
                     end the wait with an unclean leader election; see `corelog explain {name}`."
                );
                ApiError::new(ErrorCode::PolicyViolation, reason)
            }
            _ => ApiError::new(ErrorCode::PolicyViolation, message),
        }
    }

    /// Checks that an operator may start an operation with `goal`, and returns its moves.
    ///
    /// # Errors
    /// If the request is invalid, conflicts with a running operation, or cannot be carried out.
    pub(crate) async fn plan_new(&self, goal: &Goal) -> Result<Planned, ApiError> {
        checks::check_start(self.image, goal, false)?;
        if let Goal::SetReplicas { topics, replicas } = goal {
            // The controller would add the replicas again.
            for topic in topics.iter().filter_map(|name| self.image.topic(name)) {
                let min = min_replication_factor(self.image, self.settings, topic);
                if usize::from(*replicas) < min {
                    let reason = format!(
                        "The internal topic {} keeps {min} replicas: its configured replication factor, or one on \
                         each node that is not drained. Lower that setting, or drain a node first.",
                        topic.name
                    );
                    return Err(ApiError::new(ErrorCode::InvalidReplicationFactor, reason));
                }
            }
        }
        self.plan(goal, false).await
    }

    /// Describes the effect of an operation without starting it.
    ///
    /// # Errors
    /// As for [`View::plan_new`].
    pub(crate) async fn preview(&self, goal: &Goal, throttle: Option<u64>) -> Result<Plan, ApiError> {
        let (image, planned) = (self.image, self.plan_new(goal).await?);
        let running = image.operations.running_with(goal).filter(|it| it.definition.cause.is_none());
        let throttle = self.throttle(throttle.or(running.map(|it| it.progress.throttle)));
        let mut plan = Plan { throttle, running: running.map(|it| it.id), ..Plan::default() };
        let unchanged = |it: NodeLoad| NodeChange {
            node: it.node,
            replicas: (it.replicas, it.replicas),
            leaders: (it.leaders, it.leaders),
            bytes: (it.bytes, it.bytes),
            incoming_bytes: 0,
        };
        let mut nodes: BTreeMap<i32, NodeChange> =
            self.node_loads().await.into_iter().map(|it| (it.node, unchanged(it))).collect();
        let (mut outgoing, mut leaders) = (BTreeMap::<i32, u64>::new(), planned.handovers.clone());
        let state_of = |id: PartitionId| &image.topics[&id.topic_id].partitions[id.partition as usize];
        plan.leader_changes = leaders.len() as u64;
        for it in &planned.moves {
            self.yield_budget.spend(2).await;
            let (state, added) = (state_of(it.id), it.added().count() as u64);
            let bytes = self.loads.partition_bytes(it.id, state);
            leaders.push((it.id, it.to[0]));
            if added == 0 && it.to.len() == it.from.len() {
                plan.leader_changes += 1;
                continue;
            }
            for broker in it.added() {
                nodes.entry(broker).and_modify(|node| {
                    node.replicas.1 += 1;
                    node.bytes.1 += bytes;
                    node.incoming_bytes += bytes;
                });
            }
            for broker in it.from.iter().filter(|broker| !it.to.contains(broker)) {
                nodes.entry(*broker).and_modify(|node| {
                    node.replicas.1 -= 1;
                    node.bytes.1 -= bytes;
                });
            }
            *outgoing.entry(state.leader).or_default() += it.bytes;
            plan.move_count += 1;
            plan.replica_count += added;
            plan.bytes += it.bytes;
            if plan.moves.len() < MAX_LISTED_MOVES {
                plan.moves.push(PartitionMove {
                    topic: image.topics[&it.id.topic_id].name.clone(),
                    partition: it.id.partition,
                    from: it.from.clone(),
                    to: it.to.clone(),
                    bytes: it.bytes,
                    bytes_done: 0,
                });
            }
        }
        for (id, leader) in leaders {
            self.yield_budget.spend(1).await;
            nodes.entry(leader).and_modify(|node| node.leaders.1 += 1);
            nodes.entry(state_of(id).leader).and_modify(|node| node.leaders.1 -= 1);
        }
        let busiest = nodes.values().map(|node| node.incoming_bytes).chain(outgoing.into_values()).max().unwrap_or(0);
        plan.estimated_seconds = (throttle > 0).then(|| busiest.div_ceil(throttle));
        plan.nodes = nodes.into_values().collect();
        if let Goal::Decommission { node } = goal {
            plan.removes_vote = image.voters.contains_key(node);
            plan.vote_goes_to = vote_successor(image, *node).filter(|_| plan.removes_vote);
        }
        plan.warnings = self.warnings(goal, &planned, &plan).await;
        Ok(plan)
    }

    async fn warnings(&self, goal: &Goal, planned: &Planned, plan: &Plan) -> Vec<String> {
        let (image, mut warnings) = (self.image, Vec::new());
        let mut warn = |count: u64, text: &str| warnings.extend((count > 0).then(|| format!("{count} {text}")));
        let mut pinned = 0;
        for it in &planned.moves {
            self.yield_budget.spend(1).await;
            pinned += u64::from(it.from != it.to && image.operations.is_pinned(it.id.topic_id, it.id.partition));
        }
        warn(pinned, "partition(s) that were assigned explicitly will change.");
        warn(planned.fewer_racks as u64, "partition(s) will be spread over fewer racks, because a rack is leaving.");
        if let Goal::Drain { node } = goal {
            let mut led = Leaderships::default();
            self.for_each_partition(|_, id, state| {
                if state.leader == *node {
                    led.add(image, id, state);
                }
            })
            .await;
            warn(led.sole, "partition(s) have no replica on another node that is not drained, and keep their leader.");
            warn(led.blocked.0, "partition(s) have no other in-sync replica now. The drain waits for one.");
            let states =
                image.operations.moves.keys().filter_map(|&(topic_id, index)| image.partition(topic_id, index));
            warn(
                states.filter(|state| state.adding.contains(node)).count() as u64,
                "move(s) to this node will be reverted, and their operation may have to wait until it is undrained.",
            );
            let usable = image.brokers.keys().filter(|id| *id != node && image.accepts_replicas(**id)).count();
            if usable < USUAL_REPLICATION_FACTOR {
                warnings.push(format!("Until the node is undrained, new topics can have at most {usable} replica(s)."));
            }
        }
        if plan.removes_vote && plan.vote_goes_to.is_none() {
            let left = image.voters.len() - 1;
            warnings.push(format!(
                "No other node can take over the vote. The controller quorum will have {left} voter(s), and will \
                 tolerate the failure of {}.",
                left.saturating_sub(1) / 2
            ));
        }
        let down = self.down_nodes().into_iter().filter(|id| goal.moves_data() && Some(*id) != goal.node());
        warnings.extend(down.map(|id| format!("Node {id} is down and gets no replicas.")));
        let effect = match goal.moves_data() {
            true => "Copies to it can be slow, and it gets its leaderships only when that state ends.",
            false => "It rejoins the ISRs that need it during the drain, which can delay their producers.",
        };
        let degraded = self.degraded_nodes().into_iter().filter(|id| Some(*id) != goal.node());
        warnings.extend(degraded.map(|id| format!("Node {id} is degraded. {effect}")));
        warnings
    }

    async fn node_loads(&self) -> Vec<NodeLoad> {
        let View { image, loads, .. } = *self;
        let mut nodes = BTreeMap::new();
        for (&node, broker) in &image.brokers {
            let (disk_bytes, free_bytes) = loads.disk(node).unzip();
            let load = NodeLoad {
                node,
                rack: broker.rack.clone(),
                is_alive: !image.is_fenced(node),
                is_drained: image.operations.is_drained(node),
                is_voter: image.voters.contains_key(&node),
                disk_bytes,
                free_bytes,
                ..NodeLoad::default()
            };
            nodes.insert(node, load);
        }
        self.for_each_partition(|_, id, state| {
            let bytes = loads.partition_bytes(id, state);
            for broker in &state.replicas {
                nodes.entry(*broker).and_modify(|node| {
                    node.replicas += 1;
                    node.leaders += u64::from(state.leader == *broker);
                    node.bytes += bytes;
                });
            }
        })
        .await;
        nodes.into_values().collect()
    }

    /// Returns the nodes that a rebalance would bring closer to their share.
    pub(super) async fn skew(&self, is_automatic: bool) -> Vec<DescribedSkew> {
        let Input { cluster, ids, options } = self.input(&Goal::Rebalance, is_automatic).await;
        let found = balancer::skew_yielding(&cluster, options, async || self.pause().await).await;
        let describe =
            |it: &Skew| DescribedSkew { kind: it.kind, sentence: describe_skew(it, |at| self.name(ids[at])) };
        found.iter().map(describe).collect()
    }

    /// Describes the load of each node, and whether a rebalance would help.
    pub(crate) async fn balance(&self) -> BalanceReport {
        let (operations, skew) = (&self.image.operations, self.skew(false).await);
        let is_automatic = automatic::is_enabled(self.image, self.settings);
        BalanceReport {
            nodes: self.node_loads().await,
            decommissioned: operations.modes.keys().copied().filter(|id| operations.is_decommissioned(*id)).collect(),
            is_skewed: !skew.is_empty(),
            findings: skew.iter().map(|it| it.sentence.clone()).collect(),
            is_automatic,
            paused: if is_automatic { automatic::reason_not_to_start(self, &skew).await } else { None },
            running: operations.running().map(|operation| operation.id).collect(),
        }
    }
}

/// The skew of one node.
pub(super) struct DescribedSkew {
    pub kind: SkewKind,
    pub sentence: String,
}

/// Returns a sentence on a skewed node. `name` turns a partition's index into a name such as `orders-3`.
fn describe_skew(&Skew { broker, kind, actual, share }: &Skew, name: impl Fn(usize) -> String) -> String {
    match kind {
        SkewKind::HotLeaders { partitions, successor } => {
            let [moved, kept] = partitions.map(name);
            format!(
                "Node {broker} leads the busy partitions {kept} ({}/s) and {moved} ({}/s) on one shard; node \
                 {successor} has an idle shard for {moved}, and should be its preferred leader.",
                size(share),
                size(actual)
            )
        }
        SkewKind::Empty => format!("Node {broker} is empty; its share is {share} replica(s)."),
        SkewKind::Bytes => format!("Node {broker} holds {}; its share is {}.", size(actual), size(share)),
        SkewKind::Replicas => format!("Node {broker} holds {actual} replica(s); its share is {share}."),
        SkewKind::Leaders => {
            format!("Node {broker} is the preferred leader of {actual} partition(s); its share is {share}.")
        }
    }
}

fn size(bytes: u64) -> String {
    let (unit, shift) =
        [("TiB", 40), ("GiB", 30)].into_iter().find(|(_, shift)| bytes >> shift > 0).unwrap_or(("MiB", 20));
    format!("{:.1} {unit}", bytes as f64 / (1u64 << shift) as f64)
}

/// Returns an upper limit on the space that `--max-disk` counts for a log of `bytes` beyond its records: the
/// preallocation of its active segment, and the output of its compaction.
fn max_overhead_bytes(bytes: u64, segment_bytes: u64, is_compacted: bool) -> u64 {
    let segment = bytes.min(segment_bytes);
    let compaction = if is_compacted { segment } else { 0 };
    if bytes == 0 { 0 } else { BLOCK as u64 + max_preallocated_bytes(segment) + compaction }
}
