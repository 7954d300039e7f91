//! The balancer: a pure function from a description of the cluster to partition moves.
//!
//! Every eligible broker has a *share* of the bytes, of the replicas and of each topic. Shares are equal, except where
//! racks of different sizes prevent that. They do not depend on the current placement, so a move never shifts the goal.
//! [`plan`] returns the moves for a [`Goal`], and [`skew`] names the brokers that a rebalance would change.
//!
//! Invariants:
//!
//! - The result depends only on the arguments.
//! - Only eligible brokers gain replicas or become preferred leaders.
//! - The moves of a plan are independent. Any subset, in any order, fits on the disks, because space that one move
//!   frees is never promised to another.
//! - No move puts a partition into fewer racks, unless [`Plan::fewer_racks`] reports that a rack is leaving.
//! - A plan for the result of a plan is empty, unless the first plan freed disk space that a move needs.
//!
//! The module uses only the standard library, so that the command line can plan for a Kafka cluster too.

mod hot_leaders;
mod layout;
mod leaders;
mod rebalance;
mod required;
mod shards;
mod shares;
#[cfg(test)]
mod tests;

use std::fmt;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use layout::Layout;

/// The input of the balancer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cluster {
    /// The brokers, with distinct ids. A broker that has replicas and is missing here counts as down.
    pub brokers: Vec<Broker>,
    /// All partitions of the cluster, in any fixed order.
    pub partitions: Vec<Partition>,
}

/// A broker as the balancer sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Broker {
    /// The node id.
    pub id: i32,
    /// `broker.rack`. All brokers without a rack count as one rack.
    pub rack: Option<String>,
    /// Decides whether the broker may gain replicas.
    pub state: BrokerState,
    /// The number of its shards; 1 if it is unknown.
    pub shards: usize,
    /// The space of all data directories together. `None` if it is unknown, in which case everything fits.
    pub disk: Option<Disk>,
}

/// The part that a broker takes in a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BrokerState {
    /// Gains and loses replicas.
    Eligible,
    /// Keeps its replicas and gains none.
    Drained,
    /// Is being decommissioned. A rebalance leaves its partitions alone.
    Leaving,
    /// Is fenced. A rebalance leaves its partitions alone, because their moves might not complete.
    Down,
}

/// The disk space of a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Disk {
    /// Total size, in bytes.
    pub capacity: u64,
    /// Unused bytes, less those that running reassignments will still write.
    pub free: u64,
    /// The size of the largest replica that fits on one of the broker's disks, in bytes. `None` if it has one disk.
    pub max_replica: Option<u64>,
    /// True if a new replica also needs space for its [`Partition::overhead`].
    pub counts_overhead: bool,
}

/// A partition as the balancer sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Partition {
    /// Any number that identifies the topic.
    pub topic: u32,
    /// Distinct broker ids, preferred leader first; at least one. During a reassignment, the target replicas.
    pub replicas: Vec<i32>,
    /// The slot of each of `replicas`, which is on the shard `slot % shards` of its broker. Empty if they are unknown.
    pub slots: Vec<u32>,
    /// The current leader. `None` if the partition is offline, so that it cannot be copied.
    pub leader: Option<i32>,
    /// The size of one replica, in bytes.
    pub bytes: u64,
    /// The most bytes that a replica needs beyond its size, for preallocation and compaction.
    pub overhead: u64,
    /// The produce rate, in bytes per second. It decides which leaders move, and never causes a copy.
    pub traffic: u64,
    /// True if a rebalance must leave the partition alone. The other goals change it regardless.
    pub pinned: bool,
}

/// The purpose of a plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// Evens out bytes, replicas and preferred leaders over the eligible brokers. It is never refused.
    Rebalance,
    /// Moves every replica off this broker, whatever its state.
    Evacuate(i32),
    /// Changes the replication factor of a topic.
    SetReplicas {
        /// The [`Partition::topic`] of the partitions to change.
        topic: u32,
        /// The new replication factor.
        replicas: usize,
    },
}

/// The thresholds of a rebalance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Options {
    /// A broker is skewed if it differs from its share by more than this. A rebalance then aims for half of it, so
    /// that small changes in size do not cause another rebalance.
    pub tolerance_percent: u32,
    /// A broker that differs from its share of the bytes by at most this many bytes is not skewed.
    pub tolerance_bytes: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options { tolerance_percent: 10, tolerance_bytes: 1 << 20 }
    }
}

/// The moves that reach a goal.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// At most one move for each partition, in the order of [`Cluster::partitions`].
    pub moves: Vec<Move>,
    /// The load of each broker before and after the moves, in the order of [`Cluster::brokers`].
    pub loads: Vec<LoadChange>,
    /// The number of partitions that become less spread over racks, because no broker that stays is in a suitable rack.
    pub fewer_racks: usize,
}

impl Plan {
    /// Returns the number of bytes that the plan copies.
    pub fn bytes(&self) -> u64 {
        self.moves.iter().map(|it| it.bytes).sum()
    }
}

/// A new replica list for one partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Move {
    /// The partition's index in [`Cluster::partitions`].
    pub partition: usize,
    /// The new replicas, preferred leader first.
    pub replicas: Vec<i32>,
    /// The bytes to copy: the partition's size times the number of added replicas.
    pub bytes: u64,
    /// The cause of the move.
    pub reason: Reason,
}

/// The cause of a move. `Display` gives a phrase for a log line.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// The brokers held unequal numbers of bytes.
    Bytes,
    /// The brokers held unequal parts of the topic.
    TopicSpread,
    /// The brokers held unequal numbers of replicas.
    Replicas,
    /// Some brokers or shards had more leaders or busier ones than others. The move only reorders the replicas.
    Leaders,
    /// A replica was on the broker to evacuate.
    Evacuation,
    /// The replication factor changes.
    ReplicationFactor,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Reason::Bytes => "to even out bytes",
            Reason::TopicSpread => "to spread the topic",
            Reason::Replicas => "to even out replicas",
            Reason::Leaders => "to even out leaders",
            Reason::Evacuation => "to empty a node",
            Reason::ReplicationFactor => "to change the replication factor",
        })
    }
}

/// The load of a broker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Load {
    /// The total size of its replicas.
    pub bytes: u64,
    /// The number of its replicas.
    pub replicas: u64,
    /// The number of partitions that prefer it as leader.
    pub leaders: u64,
}

/// The effect of a plan on a broker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LoadChange {
    /// The node id.
    pub broker: i32,
    /// The load without the plan.
    pub before: Load,
    /// The load after all moves.
    pub after: Load,
}

/// The reason why a goal cannot be reached. `partition` is an index in [`Cluster::partitions`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The requested replication factor is 0.
    NoReplicas,
    /// The partition has no leader to copy from.
    Offline {
        /// The first such partition.
        partition: usize,
    },
    /// Every eligible broker has a replica of the partition already.
    TooFewBrokers {
        /// The first such partition.
        partition: usize,
        /// The partition's replication factor after the plan.
        needed: usize,
        /// The number of brokers that can keep or gain a replica.
        available: usize,
    },
    /// The only brokers that would keep the partition's spread over racks are drained or down.
    RackUnavailable {
        /// The first such partition.
        partition: usize,
        /// One of those brokers.
        broker: i32,
    },
    /// No suitable broker has enough disk space.
    NoSpace {
        /// The first partition that does not fit.
        partition: usize,
        /// The partition's size.
        bytes: u64,
        /// The suitable broker with the most space.
        broker: i32,
        /// The bytes that this broker can still take, after the other moves of the plan and a reserve.
        available: u64,
    },
}

impl Refusal {
    /// Returns the cause and the remedy as sentences. `name` turns a partition's index into a name such as `orders-3`.
    pub fn message(&self, name: impl Fn(usize) -> String) -> String {
        match *self {
            Refusal::NoReplicas => "The replication factor must be at least 1.".to_owned(),
            Refusal::Offline { partition } => format!(
                "Partition {} has no leader, so it cannot be copied. Start a node that has a replica of it, or delete \
                 the topic.",
                name(partition)
            ),
            Refusal::TooFewBrokers { partition, needed, available } => format!(
                "Partition {} needs {needed} node(s) for its replicas, but only {available} can hold one. Add, start \
                 or undrain a node, or choose fewer replicas with `corelog topic alter --replicas`.",
                name(partition)
            ),
            Refusal::RackUnavailable { partition, broker } => format!(
                "Partition {} needs a replica in the rack of node {broker}, which is down or drained. Start or \
                 undrain that node, or add a node to its rack.",
                name(partition)
            ),
            Refusal::NoSpace { partition, bytes, broker, available } => format!(
                "Partition {} ({} MiB) does not fit: of the nodes that could hold it, node {broker} has the most \
                 space, and can take only {} MiB more. Add a node or a disk, or delete data.",
                name(partition),
                bytes.div_ceil(1 << 20),
                available >> 20
            ),
        }
    }
}

/// An eligible broker that is far from its share, and that a rebalance can bring closer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Skew {
    /// The node id.
    pub broker: i32,
    /// The first measure, in the order of the variants, by which the broker is skewed.
    pub kind: SkewKind,
    /// The broker's bytes, replicas or preferred leaders, according to `kind`. Bytes omit very small partitions.
    pub actual: u64,
    /// The broker's share, in the same unit.
    pub share: u64,
}

/// The measure by which a broker is skewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkewKind {
    /// It has no replica. The share is a number of replicas.
    Empty,
    /// It has too many or too few bytes.
    Bytes,
    /// It has too many or too few replicas.
    Replicas,
    /// It is the preferred leader of too many or too few partitions.
    Leaders,
    /// It has two busy leaders on one shard. `actual` is the traffic of the first, and `share` that of the second.
    HotLeaders {
        /// The partition that should get another preferred leader, and the one that stays, as indices.
        partitions: [usize; 2],
        /// The node id of that preferred leader.
        successor: i32,
    },
}

/// Returns the moves that reach `goal`.
pub fn plan(cluster: &Cluster, goal: Goal, options: Options) -> Result<Plan, Refusal> {
    run_to_end(plan_yielding(cluster, goal, options, async || {}))
}

/// Like [`plan`], but awaits `pause` after every few thousand steps, so that other tasks of the core can run.
pub async fn plan_yielding(
    cluster: &Cluster,
    goal: Goal,
    options: Options,
    pause: impl AsyncFnMut(),
) -> Result<Plan, Refusal> {
    let work = &mut Work { pause, steps: 0 };
    let mut layout = Layout::new(cluster, goal, options, work).await;
    let mut fewer_racks = 0;
    match goal {
        Goal::Rebalance => rebalance::run(&mut layout, work).await,
        Goal::Evacuate(broker) => fewer_racks = required::evacuate(&mut layout, broker, work).await?,
        Goal::SetReplicas { topic, replicas } => required::set_replicas(&mut layout, topic, replicas, work).await?,
    }
    Ok(Plan { fewer_racks, ..layout.into_plan(work).await })
}

/// Returns the skewed brokers, in the order of [`Cluster::brokers`]. If there is one, a rebalance has moves.
pub fn skew(cluster: &Cluster, options: Options) -> Vec<Skew> {
    run_to_end(skew_yielding(cluster, options, async || {}))
}

/// Like [`skew`], but awaits `pause` after every few thousand steps.
pub async fn skew_yielding(cluster: &Cluster, options: Options, pause: impl AsyncFnMut()) -> Vec<Skew> {
    let work = &mut Work { pause, steps: 0 };
    let mut layout = Layout::new(cluster, Goal::Rebalance, options, work).await;
    rebalance::skew(&mut layout, work).await
}

fn run_to_end<T>(future: impl Future<Output = T>) -> T {
    match pin!(future).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("the balancer waits only in its pause"),
    }
}

/// Counts steps, each about one look at a partition or broker, and pauses regularly.
struct Work<P> {
    pause: P,
    steps: usize,
}

impl<P: AsyncFnMut()> Work<P> {
    const STEPS_PER_PAUSE: usize = 2048;

    async fn add(&mut self, steps: usize) {
        self.steps += steps;
        if self.steps >= Self::STEPS_PER_PAUSE {
            self.steps = 0;
            (self.pause)().await;
        }
    }
}
