//! A cluster with default settings under steady load, of which one broker is chosen to become sick.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use checker::Summary;
use engine::node::BypassPolicy;
use engine_metadata::MetadataImage;
use engine_metadata::degraded::AUTO_DEGRADE;
use engine_metadata::partitions::PartitionState;
use engine_runtime::io::Instant;
use engine_runtime::io::sim::{DiskProfile, Faults, World};
use engine_runtime::stats::health::{SlowBroker, SlowCause};
use testkit::TestRng;
use wire::protocol::ErrorCode;
use wire::protocol::messages::create_topics::{
    CreatableReplicaAssignment, CreatableTopic, CreatableTopicConfig, CreateTopicsRequest, CreateTopicsResponse,
};

use super::producer::{Producer, Traffic};
use super::{GrayFault, seconds};
use crate::clients::error;
use crate::cluster::{Broker, BrokerOptions, Cluster};
use crate::connection::ConnectionLost;
use crate::replicated::outage_check::newest_image;
use crate::replicated::scripted::BROKER_RESOURCE;
use crate::replicated::{Router, addresses, cluster_of, load, ms};
use crate::seed::Outcome;

/// The topic whose partitions the sick broker follows.
pub(super) const FOLLOWED: &str = "followed";
pub(super) const HEALTHY_DISK: DiskProfile = DiskProfile::FAST_CLOUD;
pub(super) const ROLES: [Role; 3] = [Role::Follower, Role::Leader, Role::Controller];
/// Kafka's defaults for the settings that decide how soon a replica counts as gone. The lag time comes first.
pub(crate) const KAFKA_TIMING: &[(&str, &str)] = &[
    ("replica.lag.time.max.ms", "30000"),
    ("broker.session.timeout.ms", "9000"),
    ("broker.heartbeat.interval.ms", "2000"),
];
const OBSERVATION_INTERVAL: Duration = Duration::from_millis(100);

/// The role of the sick broker before its fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    /// A voter that leads no partition.
    Follower,
    /// The leader of its share of the partitions. Among more than three nodes, it is no voter.
    Leader,
    /// The active controller, which also leads its share.
    Controller,
}

/// The configuration that decides whether the sick broker may leave the ISRs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Policy {
    Usual,
    TwoReplicas,
    MinimumOfThree,
    SettingOff,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Setup {
    pub seed: u64,
    /// With one node, the rig has a single node and not a cluster.
    pub nodes: i32,
    /// The first nodes are the voters.
    pub voters: i32,
    /// Further settings of every node.
    pub settings: &'static [(&'static str, &'static str)],
    /// The topics' `min.insync.replicas`, if it is not the default.
    pub min_isr: Option<&'static str>,
    pub role: Role,
    pub policy: Policy,
    pub shards: usize,
    /// True if the brokers are spread over three racks.
    pub has_racks: bool,
    pub journal_bytes: u64,
    /// The value of `replica.lag.time.max.ms`, if it is not the default.
    pub max_lag_ms: Option<&'static str>,
    pub partitions: i32,
    /// The traffic of all partitions together.
    pub traffic: Traffic,
}

impl Setup {
    /// Gives each node one partition with ten records of 2 kB per second. The seed is `SEED`, or 1.
    pub(super) fn new(nodes: i32, role: Role) -> Setup {
        Setup {
            seed: crate::env_number("SEED").unwrap_or(1),
            nodes,
            voters: 3,
            settings: &[],
            min_isr: None,
            role,
            policy: Policy::Usual,
            shards: 1,
            has_racks: false,
            journal_bytes: 8 << 20,
            max_lag_ms: None,
            partitions: nodes,
            traffic: Traffic { records_per_second: 10 * nodes as u32, record_bytes: 2_000 },
        }
    }

    /// Changes the sizes so that the load suffers from `fault`.
    pub(super) fn sized_for(mut self, fault: GrayFault) -> Setup {
        match fault {
            // A leader sends, and receives, 20 records per second. They need 1.6 times the bandwidth.
            GrayFault::Uplink(bandwidth) | GrayFault::Downlink(bandwidth) => {
                self.traffic.record_bytes = 80 * bandwidth as usize;
            }
            // The journal's space is allocated in advance.
            GrayFault::FullDisk => {
                self.journal_bytes = 1 << 20;
                self.traffic.record_bytes = 6_000;
            }
            _ => {}
        }
        self
    }
}

/// The states that the cluster has passed through since the load began.
#[derive(Default)]
pub(super) struct Observations {
    /// The time and the cause of the first verdict on each broker.
    pub named: BTreeMap<i32, (Instant, SlowCause)>,
    /// The time of each broker's first fencing.
    pub fenced: BTreeMap<i32, Instant>,
    /// When each broker was first degraded.
    pub degraded: BTreeMap<i32, Instant>,
    /// The sizes that the ISRs have had.
    pub isr_sizes: BTreeSet<usize>,
    /// How often the sick broker has joined an ISR after it was in none.
    pub returns: usize,
    is_outside: bool,
    /// The offset of the last observed metadata.
    offset: i64,
}

pub(super) struct Rig {
    pub cluster: Cluster,
    pub setup: Setup,
    /// The id of the broker that gets the fault.
    pub sick: i32,
    pub producers: Vec<Rc<Producer>>,
    pub seen: Observations,
}

/// Returns the slow brokers that `broker` reports.
pub(crate) fn verdicts(broker: &Broker) -> Vec<SlowBroker> {
    if !broker.is_running() {
        return Vec::new();
    }
    broker.stats().iter().flat_map(|core| core.replication.slow_brokers.get()).collect()
}

impl Rig {
    /// Starts the cluster and its load, and runs them for a second.
    pub(super) fn start(setup: Setup) -> Rig {
        crate::init_logging();
        let options = BrokerOptions {
            journal_bytes: setup.journal_bytes,
            journal_grows: false,
            memory_bytes: 256 << 20,
            settings: BTreeMap::new(),
            journal_bypass: BypassPolicy::AUTO,
            snapshot_after_bytes: None,
            segment_descriptors: None,
            data_dirs: 1,
        };
        let cluster = cluster_of(World::new(setup.seed, Faults::none()), vec![options; setup.nodes as usize]);
        if setup.nodes > 1 {
            cluster.form_cluster(setup.voters as usize);
        }
        for broker in cluster.brokers() {
            let rack = ["a", "b", "c"][broker.node_id as usize % 3];
            broker.set_setting("broker.rack", setup.has_racks.then_some(rack));
            broker.set_setting("replica.lag.time.max.ms", setup.max_lag_ms);
            setup.settings.iter().for_each(|(name, value)| broker.set_setting(name, Some(value)));
            cluster.world.set_disk_profile(broker.broker, HEALTHY_DISK);
            broker.start(setup.shards, false);
        }
        assert!(cluster.world.run_until(seconds(20), || cluster.brokers().iter().all(Broker::is_ready)));
        let mut rig = Rig { cluster, setup, sick: 0, producers: Vec::new(), seen: Observations::default() };
        rig.wait_for("the first election", seconds(10), |rig| {
            rig.controller().is_some() && (1..=setup.nodes).all(|id| !rig.image().is_fenced(id))
        });
        let controller = rig.controller();
        let sick = match setup.role {
            Role::Follower => (1..=setup.nodes).find(|id| Some(*id) != controller),
            Role::Leader => (1..=setup.nodes).rfind(|id| Some(*id) != controller),
            Role::Controller => controller,
        };
        rig.sick = sick.expect("a broker has the role");
        if setup.policy == Policy::SettingOff {
            rig.turn_setting_off();
        }
        rig.start_load();
        rig.run_for(seconds(1));
        rig.seen = Observations::default();
        rig
    }

    /// Puts each partition on consecutive brokers. The sick broker's part in a partition decides the topic, and each
    /// topic has its own producer, so that unaffected partitions do not hide the others in a percentile.
    fn start_load(&mut self) {
        let Setup { nodes, role, policy, partitions, traffic, .. } = self.setup;
        let copies = if policy == Policy::TwoReplicas { 2 } else { 3 };
        let mut topics = BTreeMap::<&'static str, Vec<Vec<i32>>>::new();
        for first in 0..partitions {
            let mut replicas = Vec::from_iter((first..first + copies).map(|step| (self.sick - 1 + step) % nodes + 1));
            if role == Role::Follower && replicas[0] == self.sick {
                replicas.rotate_left(1);
            }
            let topic = match replicas.iter().position(|id| *id == self.sick) {
                Some(0) => "led",
                Some(_) => FOLLOWED,
                None => "unrelated",
            };
            topics.entry(topic).or_default().push(replicas);
        }
        for (topic, assignment) in topics {
            self.create_topic(topic, &assignment);
            let records_per_second = (traffic.records_per_second * assignment.len() as u32).div_ceil(partitions as u32);
            self.produce(topic, assignment.len(), Traffic { records_per_second, ..traffic });
        }
    }

    pub(super) fn create_topic(&self, name: &'static str, assignment: &[Vec<i32>]) {
        let mut topic =
            CreatableTopic { name: name.into(), num_partitions: -1, replication_factor: -1, ..Default::default() };
        for (partition_index, replicas) in (0..).zip(assignment) {
            topic.assignments.push(CreatableReplicaAssignment { partition_index, broker_ids: replicas.clone() });
        }
        let min_isr = if self.setup.policy == Policy::MinimumOfThree { Some("3") } else { self.setup.min_isr };
        if let Some(min) = min_isr {
            topic.configs.push(CreatableTopicConfig { name: "min.insync.replicas".into(), value: Some(min.into()) });
        }
        let request = CreateTopicsRequest { topics: vec![topic], timeout_ms: 2_500, validate_only: false };
        self.retry("create a topic", async move |router| {
            let reply = router.request_any(request.clone(), 7).await?;
            let code = error(reply.message::<CreateTopicsResponse<'_>>().topics[0].error_code);
            matches!(code, ErrorCode::None | ErrorCode::TopicAlreadyExists).then_some(()).ok_or(ConnectionLost)
        });
    }

    pub(super) fn produce(&mut self, topic: &'static str, partitions: usize, traffic: Traffic) -> Rc<Producer> {
        let producer = Producer::start(&self.cluster, topic, partitions, traffic, -1);
        self.producers.push(producer.clone());
        producer
    }

    pub(super) fn turn_setting_off(&self) {
        self.retry("turn the setting off", async |router| {
            load::set_config(router, BROKER_RESOURCE, "", AUTO_DEGRADE, "false").await
        });
    }

    /// Repeats `act` until it succeeds, for at most 30 s. Nothing is observed meanwhile.
    pub(super) fn retry(
        &self,
        goal: &'static str,
        act: impl AsyncFn(&mut Router) -> Result<(), ConnectionLost> + 'static,
    ) {
        let addresses = addresses(&self.cluster);
        self.cluster.world.block_on(self.cluster.clients, move |io| async move {
            let mut router = Router::new(io.clone(), addresses, TestRng::new(io.random_u64(), 0));
            let deadline = io.now() + seconds(30);
            while act(&mut router).await.is_err() {
                assert!(io.now() < deadline, "failed to {goal}");
                io.sleep(ms(500)).await;
            }
        });
    }

    pub(super) fn now(&self) -> Instant {
        self.cluster.world.now()
    }

    pub(super) fn broker(&self, id: i32) -> &Broker {
        &self.cluster.brokers()[id as usize - 1]
    }

    /// Returns the ids of the other brokers, beginning with the one after `id`.
    pub(super) fn peers_of(&self, id: i32) -> Vec<i32> {
        (id + 1..=self.setup.nodes).chain(1..id).collect()
    }

    pub(super) fn controller(&self) -> Option<i32> {
        let is_active = |broker: &&Broker| {
            let is_controller = broker.stats().iter().any(|core| core.replication.is_controller.get() == 1);
            broker.is_running() && (is_controller || self.setup.nodes == 1)
        };
        self.cluster.brokers().iter().find(is_active).map(|broker| broker.node_id)
    }

    /// Returns the newest metadata that a running broker has.
    pub(super) fn image(&self) -> Arc<MetadataImage> {
        newest_image(&self.cluster)
    }

    /// Returns the verdicts that the healthy brokers report.
    pub(super) fn verdicts(&self) -> Vec<SlowBroker> {
        self.cluster.brokers().iter().filter(|broker| broker.node_id != self.sick).flat_map(verdicts).collect()
    }

    pub(super) fn all_partitions(&self, test: impl Fn(&PartitionState) -> bool) -> bool {
        self.image().topics.values().all(|topic| topic.partitions.iter().all(&test))
    }

    pub(super) fn is_in_all_isrs(&self, id: i32) -> bool {
        self.all_partitions(|state| state.isr.contains(&id) || !state.replicas.contains(&id))
    }

    pub(super) fn is_in_no_isr(&self, id: i32) -> bool {
        self.all_partitions(|state| !state.isr.contains(&id))
    }

    /// Returns a percentile of the latencies in `period`, for the producer with the highest one.
    pub(super) fn worst_latency(&self, percent: usize, period: &Range<Instant>) -> Duration {
        self.producers.iter().map(|it| it.latency(percent, period)).max().expect("the rig has producers")
    }

    /// Starts `fault` on the broker `id`, towards `peers`.
    pub(super) fn inject(&self, fault: GrayFault, id: i32, peers: &[i32]) {
        fault.begin(self.broker(id), &Vec::from_iter(peers.iter().map(|peer| self.broker(*peer).broker)));
    }

    /// Starts `fault` on the sick broker. Returns the broker at the other end, if the fault affects only one link.
    pub(super) fn begin_fault(&self, fault: GrayFault) -> Option<i32> {
        let peers = self.peers_of(self.sick);
        let controller = self.controller().filter(|id| *id != self.sick);
        // The two adjacent brokers share partitions with the sick one.
        let adjacent = if controller == Some(peers[0]) { peers[peers.len() - 1] } else { peers[0] };
        let other_end = match fault {
            GrayFault::NoLinkTo => Some(adjacent),
            GrayFault::NoLinkFrom => Some(controller.unwrap_or(adjacent)),
            _ => None,
        };
        self.inject(fault, self.sick, &other_end.map_or(peers, |id| vec![id]));
        other_end
    }

    pub(super) fn end_faults(&self) {
        GrayFault::end(self.cluster.brokers());
    }

    /// Shuts a broker down in the controlled way. Returns the time until its exit.
    pub(super) fn stop(&mut self, id: i32) -> Duration {
        self.cluster.world.stop(self.broker(id).broker);
        self.wait_for("a shutdown", seconds(90), |rig| !rig.broker(id).is_running())
    }

    /// Starts a stopped broker, and waits until it accepts clients.
    pub(super) fn start_broker(&mut self, id: i32) {
        self.broker(id).start(self.setup.shards, false);
        self.wait_for("a start", seconds(90), |rig| rig.broker(id).is_ready());
    }

    /// Waits until a broker is in all its ISRs, and returns the time that this took.
    pub(super) fn wait_for_return(&mut self, id: i32, limit: Duration) -> Duration {
        self.wait_for("the return to all ISRs", limit, |rig| rig.is_in_all_isrs(id))
    }

    /// Waits until all records that are due by now have been acknowledged, and returns the time that this took.
    pub(super) fn wait_for_delivery(&mut self, limit: Duration) -> Duration {
        let now = self.now();
        self.wait_for("the delivery", limit, |rig| rig.producers.iter().all(|it| it.has_delivered_until(now)))
    }

    /// Runs until `is_done`, and returns the time that this took. Panics after `limit`.
    pub(super) fn wait_for(&mut self, event: &str, limit: Duration, is_done: impl Fn(&Rig) -> bool) -> Duration {
        let began = self.now();
        while !is_done(self) {
            assert!(self.now().since(began) < limit, "{event} took more than {limit:?}: {}", self.describe(began));
            self.run_for(OBSERVATION_INTERVAL);
        }
        self.now().since(began)
    }

    /// Runs for `duration`, and returns that period.
    pub(super) fn run_for(&mut self, duration: Duration) -> Range<Instant> {
        let period = self.now()..self.now() + duration;
        while self.now() < period.end {
            self.cluster.world.run_for(period.end.since(self.now()).min(OBSERVATION_INTERVAL));
            self.observe();
        }
        period
    }

    fn observe(&mut self) {
        let now = self.now();
        for verdict in self.verdicts() {
            self.seen.named.entry(verdict.id).or_insert((now, verdict.cause));
        }
        let image = self.image();
        if image.offset <= self.seen.offset {
            return;
        }
        self.seen.offset = image.offset;
        for id in 1..=self.setup.nodes {
            if image.is_fenced(id) {
                self.seen.fenced.entry(id).or_insert(now);
            }
            if image.is_degraded(id) {
                self.seen.degraded.entry(id).or_insert(now);
            }
        }
        for topic in image.topics.values() {
            self.seen.isr_sizes.extend(topic.partitions.iter().map(|state| state.isr.len()));
        }
        let is_outside = self.is_in_no_isr(self.sick);
        self.seen.returns += usize::from(self.seen.is_outside && !is_outside);
        self.seen.is_outside = is_outside;
    }

    /// Describes the observations, with their times since `origin`, and the first partition of each topic.
    pub(super) fn describe(&self, origin: Instant) -> String {
        let time = |at: &Instant| format!("{:.1}s", (at.0 as f64 - origin.0 as f64) / 1e9);
        let mut parts = vec![format!("sick {}", self.sick)];
        for (id, (at, cause)) in &self.seen.named {
            parts.push(format!("{id} named at {} for {}", time(at), cause.name()));
        }
        parts.extend(self.seen.degraded.iter().map(|(id, at)| format!("{id} degraded at {}", time(at))));
        parts.extend(self.seen.fenced.iter().map(|(id, at)| format!("{id} fenced at {}", time(at))));
        parts.extend(self.controller().map(|id| format!("controller {id}")));
        let image = self.image();
        for topic in image.topics.values() {
            parts.extend(topic.partitions.first().map(|it| format!("{} on {} {:?}", topic.name, it.leader, it.isr)));
        }
        parts.join(", ")
    }

    /// Returns the outcome of a seed in which no broker has restarted.
    pub(super) fn outcome(&self) -> Outcome {
        let records = self.producers.iter().map(|producer| producer.records() as u64).sum::<u64>();
        Outcome {
            summary: Summary { acknowledged: records, read: records, sent: records },
            crashes: 0,
            starts: self.setup.nodes as u64,
            coverage: self.cluster.world.coverage(),
            excused: BTreeMap::new(),
            violations: Vec::new(),
            trace: self.cluster.world.trace_hash(),
            virtual_time: self.now().since(Instant::default()),
            tally: BTreeMap::from([("degraded brokers", self.seen.degraded.len() as u64)]),
        }
    }

    /// Ends the faults and the load. Checks that every record is acknowledged in the end, and that none is lost.
    pub(super) fn finish(&mut self) {
        self.end_faults();
        for broker in self.cluster.brokers() {
            let failures = broker.take_failures();
            assert!(failures.is_empty(), "broker {} has failed: {failures:?}", broker.node_id);
            self.cluster.world.set_disk_profile(broker.broker, HEALTHY_DISK);
        }
        self.producers.iter().for_each(|producer| producer.stop());
        self.wait_for_delivery(seconds(60));
        let sick = self.sick;
        for producer in &self.producers {
            let producer = Rc::clone(producer);
            self.retry("read all acknowledged records", async move |router| producer.read_back(router, sick).await);
        }
    }
}
