//! Simulates three or five metadata cores through bootstrap, registration, topic creation and failover.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use engine_control::controller::brokers::SuspectLogs;
use engine_control::controller::sessions::SessionTiming;
use engine_control::controller::{ControllerReply, ControllerRequest, MetadataLimits, NewTopic};
use engine_control::quorum::member::{Member, MemberConfig};
use engine_control::quorum::unsafe_recovery;
use engine_metadata::brokers::{Broker, CLUSTER_LISTENER, Endpoint, Voter};
use engine_metadata::{MetadataImage, Settings};
use engine_runtime::io::Class;
use engine_runtime::io::sim::{CrashKind, Faults, NodeId, World};
use engine_runtime::limits::METADATA_ENTRY_BYTES;
use engine_runtime::link::frame::Sender;
use wire::protocol::{ErrorCode, Uuid};

mod dynamic;
mod load;

use crate::cluster::{encode_frame, failing_seeds, ms};
use crate::rng::Rng;

const PORT: u16 = 9093;

struct Node {
    machine: NodeId,
    member: Rc<Member>,
    directory: String,
    seen_offset: Cell<i64>,
    /// The error with which the node's last process exited, if any.
    error: Rc<RefCell<Option<String>>>,
}

struct Cluster {
    world: World,
    /// The nodes, indexed by node id.
    nodes: Vec<Node>,
    /// Number of initial voters. The first `listed` nodes bootstrap the cluster.
    listed: usize,
    /// If set, every node has the others as bootstrap servers. These nodes list only themselves, and the rest no voter.
    standalone: Option<BTreeSet<usize>>,
    /// The first metadata image observed at each offset.
    images: RefCell<BTreeMap<i64, Arc<MetadataImage>>>,
    /// Topics whose creation a controller has acknowledged. `blocks` holds the allocated producer id blocks.
    created: Rc<RefCell<BTreeMap<String, Uuid>>>,
    blocks: Rc<RefCell<BTreeSet<i64>>>,
    request_count: u64,
    entry_bytes: usize,
}

impl Cluster {
    fn new(seed: u64, nodes: usize, faults: Faults) -> Cluster {
        if let Ok(filter) = std::env::var("CORELOG_LOG") {
            tracing_subscriber::fmt().with_env_filter(filter).without_time().with_target(false).try_init().ok();
        }
        let world = World::new(seed, faults);
        let node = |_| Node {
            machine: world.add_node(),
            member: Rc::default(),
            directory: "/a".to_owned(),
            seen_offset: Cell::new(-1),
            error: Rc::default(),
        };
        let (listed, nodes) = (nodes, (0..nodes).map(node).collect());
        Cluster {
            world,
            nodes,
            listed,
            standalone: None,
            images: RefCell::default(),
            created: Rc::default(),
            blocks: Rc::default(),
            request_count: 0,
            entry_bytes: METADATA_ENTRY_BYTES,
        }
    }

    /// Starts a healthy three-node cluster with one topic replicated on all nodes.
    fn healthy(seed: u64) -> Cluster {
        let mut cluster = Cluster::new(seed, 3, Faults::none());
        (0..3).for_each(|id| cluster.start(id));
        cluster.wait_for("a cluster", ms(3_000), Cluster::is_healthy);
        cluster.request_topic_and_ids(cluster.active().expect("a healthy cluster has an active controller"), 3);
        cluster.wait_for("a topic", ms(200), |it| it.is_healthy() && !it.created.borrow().is_empty());
        cluster
    }

    fn start(&mut self, id: usize) {
        let address = |node: &Node| SocketAddr::new(self.world.address(node.machine), PORT);
        let own = address(&self.nodes[id]);
        let mut config = MemberConfig {
            compile_pattern: engine_metadata::configs::topic_policy::patterns::NO_PATTERNS,
            directory: self.nodes[id].directory.clone().into(),
            controllers: (0..).zip(self.nodes[..self.listed].iter().map(|node| address(node).to_string())).collect(),
            bootstrap_servers: Vec::new(),
            initial_records: Vec::new(),
            directory_alias: None,
            cluster_id: None,
            listen: Some(own),
            trust: Default::default(),
            settings: Settings::new(id as i32, BTreeMap::new()).expect("the default settings are valid"),
            timing: SessionTiming::default(),
            limits: MetadataLimits { entry_bytes: self.entry_bytes, ..MetadataLimits::NONE },
            max_unauthenticated: 64,
            snapshot_after_bytes: self.world.seed().is_multiple_of(2).then_some(500),
        };
        if let Some(standalone) = &self.standalone {
            config.bootstrap_servers = config.controllers.values().cloned().collect();
            config.controllers.retain(|listed, _| *listed == id as i32 && standalone.contains(&id));
        }
        let endpoints =
            vec![Endpoint { listener: CLUSTER_LISTENER.to_owned(), host: own.ip().to_string(), port: PORT }];
        let node = &mut self.nodes[id];
        node.member = Rc::default();
        self.world.start(node.machine, 1, |io| {
            let (member, broker) =
                (node.member.clone(), Broker { shards: 1, endpoints: endpoints.clone(), ..Broker::default() });
            io.spawn(Class::Foreground, async move {
                member.register(broker, SuspectLogs::default(), Default::default(), false).await;
                member.mark_ready().await;
            });
            let (run, error) = (node.member.clone().run(io, config.clone()), node.error.clone());
            async move { drop(error.replace(run.await.err().map(|error| error.to_string()))) }
        });
    }

    /// Sends a request to the controller through node `id`. The returned cell receives the reply.
    fn send(&self, id: usize, request: ControllerRequest) -> Rc<RefCell<Option<ControllerReply>>> {
        let (io, reply_slot) = (self.world.io(self.nodes[id].machine, 0), Rc::new(RefCell::new(None)));
        let (reply, task_slot) = (self.nodes[id].member.request(&io, request), reply_slot.clone());
        io.spawn(Class::Foreground, async move { drop(task_slot.replace(reply.await)) });
        reply_slot
    }

    fn reply(&self, id: usize, request: ControllerRequest) -> ControllerReply {
        let reply_slot = self.send(id, request);
        self.wait_for("a reply", ms(15_000), |_| reply_slot.borrow().is_some());
        reply_slot.take().expect("the reply has arrived")
    }

    /// Builds the request that adds node `id` as a voter, or removes it if it is a voter in the image of node `by`.
    fn toggle_voter_request(&self, by: usize, id: usize) -> Option<ControllerRequest> {
        let (image, id) = (self.nodes[by].member.image(), id as i32);
        if let Some(voter) = image.voters.get(&id) {
            return Some(ControllerRequest::RemoveVoter(id, voter.directory_id));
        }
        let broker = image.brokers.get(&id)?;
        Some(ControllerRequest::AddVoter(
            id,
            Voter { directory_id: broker.directories[0], address: broker.cluster_address()? },
        ))
    }

    fn toggle_voter(&self, by: usize, id: usize) -> Result<(), ErrorCode> {
        let reply = self.reply(by, self.toggle_voter_request(by, id).expect("the node is registered"));
        let ControllerReply::Done(result) = reply else { unreachable!("{reply:?}") };
        result.map_err(|api_error| api_error.error)
    }

    /// Copies the files of node `id` to the directory `/copy`.
    fn copy_disk(&self, id: usize) {
        let machine = self.nodes[id].machine;
        for (path, _) in self.world.files(machine) {
            let copy = std::path::Path::new("/copy").join(path.strip_prefix("/a").expect("all files are under /a"));
            self.world.put_file(machine, &copy, &self.world.file_content(machine, &path).expect("the file exists"));
        }
    }

    fn running(&self) -> impl Iterator<Item = (usize, &Node)> {
        self.nodes.iter().enumerate().filter(|(_, node)| self.world.is_running(node.machine))
    }

    fn active(&self) -> Option<usize> {
        self.running().find(|(_, node)| node.member.is_active()).map(|(id, _)| id)
    }

    /// Requests a new topic and a block of producer ids through node `id`.
    fn request_topic_and_ids(&mut self, id: usize, replication_factor: i16) {
        self.request_count += 1;
        let topic = NewTopic {
            name: format!("t{}", self.request_count),
            partitions: 6,
            replication_factor,
            ..NewTopic::default()
        };
        let create = ControllerRequest::CreateTopics { topics: vec![topic], validate_only: false };
        for request in [create, ControllerRequest::AllocateProducerIds { count: 1_000 }] {
            let (io, created, blocks) =
                (self.world.io(self.nodes[id].machine, 0), self.created.clone(), self.blocks.clone());
            let reply = self.nodes[id].member.request(&io, request);
            io.spawn(Class::Foreground, async move {
                match reply.await {
                    Some(ControllerReply::CreateTopics(topics)) => {
                        created
                            .borrow_mut()
                            .extend(topics.into_iter().filter_map(|it| Some((it.name, it.result.ok()?.id))));
                    }
                    Some(ControllerReply::AllocateProducerIds(Ok(block))) => {
                        assert!(
                            blocks.borrow_mut().insert(block.first),
                            "the producer id block starting at {} was allocated twice",
                            block.first
                        );
                    }
                    _ => {}
                }
            });
        }
    }

    /// Sends a validate-only CreateTopics request through node `id`.
    fn validate_topic(&self, id: usize) -> Result<(), ErrorCode> {
        let topic =
            NewTopic { name: "checked".to_owned(), partitions: 1, replication_factor: 1, ..NewTopic::default() };
        let reply = self.reply(id, ControllerRequest::CreateTopics { topics: vec![topic], validate_only: true });
        let ControllerReply::CreateTopics(topics) = reply else { unreachable!("{reply:?}") };
        topics[0].result.as_ref().map(drop).map_err(|api_error| api_error.error)
    }

    /// Checks that images with the same offset are equal across all nodes and restarts.
    fn check_images(&self) {
        for (_, node) in self.running() {
            let image = node.member.image();
            if node.seen_offset.replace(image.offset) != image.offset {
                let mut images = self.images.borrow_mut();
                let first = images.entry(image.offset).or_insert_with(|| image.clone());
                assert!(*first == image, "two different images have offset {}", image.offset);
            }
        }
    }

    fn assert_acknowledged_changes_kept(&self, image: &MetadataImage) {
        for (name, id) in self.created.borrow().iter() {
            assert_eq!(image.names.get(name), Some(id), "acknowledged topic {name} was lost");
        }
        assert!(
            self.blocks.borrow().last().is_none_or(|last| *last < image.next_producer_id),
            "an acknowledged producer id block was lost"
        );
    }

    /// Runs until `condition` holds and returns the elapsed time. Panics after `max`.
    fn wait_for(&self, description: &str, max: Duration, condition: impl Fn(&Cluster) -> bool) -> Duration {
        let began = self.world.now();
        while !condition(self) {
            let state = |node: &Node| {
                let (image, error) = (node.member.image(), node.error.borrow().clone());
                let fenced: Vec<_> = image.brokers.keys().filter(|id| image.is_fenced(**id)).collect();
                format!("at {}, voters {:?}, fenced {fenced:?}, {error:?}", image.offset, image.voters.keys())
            };
            assert!(
                self.world.now().since(began) < max,
                "timed out waiting for {description}: {:?}",
                self.nodes.iter().map(state).collect::<Vec<_>>()
            );
            self.world.run_for(ms(5));
            self.check_images();
        }
        self.world.now().since(began)
    }

    fn run_for(&self, duration: Duration) {
        let end = self.world.now() + duration;
        self.wait_for("time", duration + ms(10), |it| it.world.now() >= end);
    }

    /// Returns true if all nodes are running, unfenced and at the active controller's image.
    fn is_healthy(&self) -> bool {
        let Some(image) = self.active().map(|id| self.nodes[id].member.image()) else { return false };
        let is_there =
            |(id, node): &(usize, &Node)| node.member.image().offset == image.offset && !image.is_fenced(*id as i32);
        self.running().filter(is_there).count() == self.nodes.len()
    }

    /// Returns true if, in the next node's image, node `id` is fenced and in no ISR, and every partition has a leader.
    fn has_replaced(&self, id: usize) -> bool {
        let image = self.nodes[(id + 1) % self.nodes.len()].member.image();
        let mut states = image.topics.values().flat_map(|topic| &topic.partitions);
        image.is_fenced(id as i32) && states.all(|state| state.leader >= 0 && !state.isr.contains(&(id as i32)))
    }
}

/// Runs one seed. Returns the number of topics created and the trace hash.
fn run_and_count(seed: u64) -> (usize, u64) {
    let mut rng = Rng::new(seed);
    let count = if seed % 4 == 3 { 5 } else { 3 };
    let mut cluster = Cluster::new(seed, count, Faults::swarm(seed, false));
    cluster.entry_bytes = [METADATA_ENTRY_BYTES, 500, 2_000][seed as usize / 4 % 3];
    let changes_voters = seed % 3 == 1;
    cluster.listed = if changes_voters { 1 + rng.below(3) as usize } else { count };
    for _ in 0..120 {
        let any = rng.below(count as u64) as usize;
        let id = cluster.active().filter(|_| rng.below(2) == 0).unwrap_or(any);
        let (machine, kind) =
            (cluster.nodes[id].machine, [CrashKind::Kill, CrashKind::PowerLoss][rng.below(2) as usize]);
        let is_running = cluster.world.is_running(machine);
        if is_running {
            cluster.request_topic_and_ids(id, 1 + rng.below(2) as i16);
        }
        // Crash shortly after the request, while its log entry is in flight.
        let soon = Duration::from_micros(rng.below(3_000));
        match rng.below(24) {
            0..=2 if is_running => cluster.world.crash_after(machine, kind, soon),
            3 => cluster
                .running()
                .for_each(|(_, node)| cluster.world.crash_after(node.machine, CrashKind::TotalPowerLoss, soon)),
            4 if is_running => cluster.world.pause(machine, ms(rng.below(3_000))),
            5 if any != id => cluster.world.block_link(machine, cluster.nodes[any].machine),
            6..=8 => cluster.world.heal(),
            9..=14 if is_running && changes_voters => {
                let target = rng.below(count as u64) as usize;
                cluster.toggle_voter_request(id, target).map(|request| cluster.send(id, request));
            }
            _ => {}
        }
        cluster.run_for(ms(rng.below(500)));
        for id in (0..count).filter(|_| rng.below(3) > 0) {
            if !cluster.world.is_running(cluster.nodes[id].machine) {
                cluster.start(id);
            }
        }
    }
    cluster.world.set_faults(Faults::none());
    cluster.world.heal();
    // Earlier faults can still end a process, so restart nodes several times.
    for _ in 0..3 {
        (0..count).for_each(|id| {
            if !cluster.world.is_running(cluster.nodes[id].machine) {
                cluster.start(id)
            }
        });
        cluster.run_for(ms(3_000));
    }
    cluster.wait_for("all nodes to recover", ms(30_000), Cluster::is_healthy);
    // The last broker to be unfenced may need further entries for its partitions.
    cluster.run_for(ms(1_000));
    let image = cluster.nodes[0].member.image();
    cluster.assert_acknowledged_changes_kept(&image);
    assert!(
        image.topics.values().flat_map(|topic| &topic.partitions).all(|state| state.leader >= 0),
        "every partition must have a leader, since no disk was lost"
    );
    let created = cluster.created.borrow().len();
    (created, cluster.world.trace_hash())
}

fn run_seed(seed: u64) {
    run_and_count(seed);
}

#[test]
#[ignore = "long"]
fn acknowledged_changes_survive_faults() {
    assert_eq!(failing_seeds(testkit::selected_seeds(24), run_seed).collect::<Vec<_>>(), [0u64; 0]);
}

#[test]
#[ignore = "long"]
fn runs_are_deterministic_and_make_progress() {
    let runs: Vec<_> = (0..4).map(run_and_count).collect();
    assert_eq!(runs, (0..4).map(run_and_count).collect::<Vec<_>>());
    assert!(runs.iter().map(|(created, _)| created).sum::<usize>() > 4 * 10, "{runs:?}");
}

#[test]
fn killed_node_fails_over_before_lease_expiry_and_rejoins() {
    for seed in 0..6 {
        let mut cluster = Cluster::healthy(seed);
        let (is_controller, active) =
            (seed % 2 == 0, cluster.active().expect("a healthy cluster has an active controller"));
        let id = if is_controller { active } else { (active + 1) % 3 };
        cluster.run_for(ms(500));
        cluster.world.crash(cluster.nodes[id].machine, CrashKind::Kill);
        cluster.wait_for("leader failover", ms(if is_controller { 300 } else { 60 }), |it| it.has_replaced(id));
        cluster.start(id);
        cluster.wait_for("the node to rejoin", ms(1_000), Cluster::is_healthy);
    }
}

#[test]
#[ignore = "long"]
fn acknowledged_change_survives_power_loss_and_failover() {
    for seed in 0..24 {
        let mut cluster = Cluster::healthy(seed);
        let old = cluster.active().expect("a healthy cluster has an active controller");
        cluster.world.set_faults(Faults { slow_disk: 0.5, ..Faults::none() });
        cluster.request_topic_and_ids(old, 1);
        // The CreateTopics reply waits until all brokers publish the topic; the producer id reply is sent immediately.
        assert!(cluster.world.run_until(ms(5_000), || cluster.blocks.borrow().len() == 2));
        cluster.nodes.iter().for_each(|node| cluster.world.crash(node.machine, CrashKind::TotalPowerLoss));
        cluster.world.set_faults(Faults::none());
        (0..3).filter(|id| *id != old).for_each(|id| cluster.start(id));
        assert!(cluster.world.run_until(ms(10_000), || cluster.active().is_some()));
        cluster.assert_acknowledged_changes_kept(
            &cluster.nodes[cluster.active().expect("a controller is active")].member.image(),
        );
    }
}

#[test]
fn a_paused_controller_is_replaced_within_its_lease_and_one_second() {
    let cluster = Cluster::healthy(1);
    let id = cluster.active().expect("a healthy cluster has an active controller");
    cluster.world.pause(cluster.nodes[id].machine, ms(5_000));
    cluster.wait_for("leader failover", ms(3_000), |it| it.has_replaced(id));
    cluster.run_for(ms(3_000));
    cluster.wait_for("the node to rejoin", ms(2_000), Cluster::is_healthy);
}

#[test]
fn isolated_controller_does_not_confirm_no_op_requests() {
    let cluster = Cluster::healthy(1);
    let (active, machine) =
        cluster.active().map(|id| (id, cluster.nodes[id].machine)).expect("a healthy cluster has an active controller");
    (0..3).filter(|id| *id != active).for_each(|id| cluster.world.block_link(cluster.nodes[id].machine, machine));
    assert_eq!(cluster.validate_topic(active), Err(ErrorCode::RequestTimedOut));
}

/// A removed voter gets no more Raft messages. It learns its successor's entries the way non-voters do.
#[test]
fn removed_controller_does_not_acknowledge_overwritten_entry() {
    for seed in 0..4 {
        let mut cluster = Cluster::healthy(seed);
        let (old, machine) = cluster
            .active()
            .map(|id| (id, cluster.nodes[id].machine))
            .expect("a healthy cluster has an active controller");
        let others = [(old + 1) % 3, (old + 2) % 3];
        for other in others.map(|id| cluster.nodes[id].machine) {
            cluster.world.block_link(machine, other);
            cluster.world.block_link(other, machine);
        }
        cluster.request_topic_and_ids(old, 1);
        cluster.run_for(ms(20));
        cluster.world.pause(machine, ms(20_000));
        cluster.run_for(ms(5_000));
        assert_eq!(cluster.toggle_voter(others[0], old), Ok(()));
        cluster.run_for(ms(10_000));
        cluster.world.heal();
        cluster.world.set_faults(Faults { network_delay: 0.3, network_delay_max: ms(100), ..Faults::none() });
        cluster.run_for(ms(10_000));
        cluster.assert_acknowledged_changes_kept(&cluster.nodes[others[0]].member.image());
    }
}

#[test]
fn idle_quorum_does_not_poll() {
    let cluster = Cluster::healthy(1);
    cluster.world.run_for(crate::cluster::ms(5_000));
    let before = cluster.world.steps();
    cluster.world.run_for(crate::cluster::ms(10_000));
    let steps = (cluster.world.steps() - before) / 10;
    // Ticks, heartbeats and keep-alives take about 1,200 steps. Polling every 10 ms would add over 200 timers alone.
    assert!(steps < 1_350, "the idle cluster took {steps} simulation steps per second");
}

#[test]
fn requests_time_out_before_bootstrap() {
    let mut cluster = Cluster::new(1, 3, Faults::none());
    cluster.start(0);
    assert_eq!(cluster.validate_topic(0), Err(ErrorCode::RequestTimedOut));
}

#[test]
#[ignore = "long"]
fn a_node_that_cannot_write_metadata_is_fenced_until_it_can() {
    let mut cluster = Cluster::healthy(1);
    let active = cluster.active().expect("a healthy cluster has an active controller");
    let id = (active + 1) % 3;
    cluster.world.fill_disk(cluster.nodes[id].machine, 0);
    // Use up the space that the node's files have preallocated.
    for _ in 0..700 {
        cluster.request_topic_and_ids(active, 4);
        cluster.run_for(ms(10));
    }
    cluster.wait_for("leader failover", ms(5_000), |it| it.has_replaced(id));
    cluster.world.set_disk_capacity(cluster.nodes[id].machine, 1 << 30);
    cluster.wait_for("the node to rejoin", ms(5_000), Cluster::is_healthy);
}

#[test]
fn unauthenticated_connections_do_not_block_peers() {
    let mut cluster = Cluster::healthy(1);
    let id = (cluster.active().expect("a healthy cluster has an active controller") + 1) % 3;
    cluster.world.crash(cluster.nodes[id].machine, CrashKind::Kill);
    let addresses: Vec<_> =
        cluster.running().map(|(_, it)| SocketAddr::new(cluster.world.address(it.machine), PORT)).collect();
    let _streams = cluster.world.block_on(cluster.world.add_node(), |io| async move {
        let mut streams = Vec::new();
        for address in addresses.repeat(100) {
            streams.push(io.connect(address).await.expect("the node is listening"));
        }
        streams
    });
    cluster.wait_for("leader failover", ms(100), |it| it.has_replaced(id));
    cluster.start(id);
    cluster.wait_for("the node to rejoin", ms(1_000), Cluster::is_healthy);
}

#[test]
fn empty_disk_has_no_vote() {
    let mut cluster = Cluster::healthy(1);
    (0..3).for_each(|id| cluster.world.crash(cluster.nodes[id].machine, CrashKind::Kill));
    for id in [0, 1] {
        cluster.nodes[id].directory = "/blank".to_owned();
    }
    (0..3).for_each(|id| cluster.start(id));
    cluster.run_for(ms(10_000));
    assert_eq!((cluster.active(), cluster.nodes[0].member.image().offset), (None, -1));
    // Node 1 gets its original disk back, as if it had only been unmounted.
    cluster.world.crash(cluster.nodes[1].machine, CrashKind::Kill);
    cluster.nodes[1].directory = "/a".to_owned();
    cluster.start(1);
    cluster.wait_for("a controller", ms(3_000), |it| it.active().is_some());
}

/// A restored disk and a lagging voter would form a majority without the latest entries. The copy is taken from a
/// running process, and all nodes then lose power, so detection must rely on persistent state.
#[test]
fn an_older_copy_of_a_disk_has_no_vote() {
    for seed in 0..4 {
        let mut cluster = Cluster::healthy(seed);
        let active = cluster.active().expect("a healthy cluster has an active controller");
        let (copied, behind) = if seed < 2 { (active, (active + 1) % 3) } else { ((active + 1) % 3, (active + 2) % 3) };
        cluster.copy_disk(copied);
        cluster.request_topic_and_ids(active, 1);
        cluster.run_for(ms(6_000));
        cluster.world.crash(cluster.nodes[behind].machine, CrashKind::PowerLoss);
        cluster.request_topic_and_ids(active, 1);
        cluster.wait_for("a topic", ms(3_000), |it| it.created.borrow().len() == 3);
        let running: Vec<_> = cluster.running().map(|(_, node)| node.machine).collect();
        running.into_iter().for_each(|machine| cluster.world.crash(machine, CrashKind::PowerLoss));
        cluster.nodes[copied].directory = "/copy".to_owned();
        [copied, behind].into_iter().for_each(|id| cluster.start(id));
        cluster.run_for(ms(5_000));
        assert_eq!(cluster.active(), None);
        assert!(cluster.nodes[copied].error.take().is_some_and(|error| error.contains("older copy")));
        cluster.start(3 - copied - behind);
        cluster.wait_for("a controller", ms(5_000), |it| it.active().is_some());
        cluster.assert_acknowledged_changes_kept(
            &cluster.nodes[cluster.active().expect("a controller is active")].member.image(),
        );
    }
}

/// Starts three nodes, of which only node 0 votes, and copies its disk.
fn with_copy_of_sole_voter(seed: u64) -> Cluster {
    let mut cluster = Cluster { listed: 1, ..Cluster::new(seed, 3, Faults::none()) };
    (0..3).for_each(|id| cluster.start(id));
    cluster.wait_for("a cluster", ms(3_000), Cluster::is_healthy);
    cluster.run_for(ms(1_000));
    cluster.copy_disk(0);
    cluster.nodes[0].directory = "/copy".to_owned();
    cluster
}

/// If the copy knows no other voter, it elects itself, and its log outgrows theirs before they reach it.
#[test]
fn a_copy_from_the_time_as_sole_voter_has_no_vote() {
    for (seed, listed) in [(1, 1), (2, 1), (3, 3), (4, 3)] {
        let mut cluster = with_copy_of_sole_voter(seed);
        assert_eq!([1, 2].map(|id| cluster.toggle_voter(0, id)), [Ok(()); 2]);
        let machine = cluster.nodes[0].machine;
        cluster.world.crash(machine, CrashKind::Kill);
        cluster.run_for(ms(5_000));
        cluster.listed = listed;
        cluster.start(0);
        if listed == 1 {
            (1..3).for_each(|id| cluster.world.block_link(cluster.nodes[id].machine, machine));
            for _ in 0..40 {
                cluster.world.run_for(ms(50));
                cluster.send(0, ControllerRequest::AllocateProducerIds { count: 1 });
            }
            assert!(cluster.nodes[0].member.image().offset > cluster.nodes[1].member.image().offset);
            cluster.world.heal();
        }
        cluster.world.run_until(ms(15_000), || {
            assert!(listed == 1 || !cluster.nodes[0].member.is_active(), "the copy leads a second quorum");
            cluster.nodes[0].error.borrow().is_some()
        });
        let errors = Vec::from_iter(cluster.nodes.iter().map(|node| node.error.take()));
        assert!(matches!(&errors[..], [Some(error), None, None] if error.contains("older copy")), "{errors:?}");
        if cluster.world.is_running(machine) {
            cluster.world.crash(machine, CrashKind::Kill);
        }
        cluster.listed = 3;
        cluster.start(0);
        cluster.run_for(ms(3_000));
        cluster.wait_for("the node to rejoin as a broker", ms(5_000), Cluster::is_healthy);
        assert_eq!([cluster.toggle_voter(1, 0), cluster.toggle_voter(1, 0)], [Ok(()); 2]);
    }
}

#[test]
fn a_copy_of_the_sole_voter_keeps_its_vote_although_brokers_are_ahead() {
    let mut cluster = with_copy_of_sole_voter(1);
    (0..20).for_each(|_| drop(cluster.reply(0, ControllerRequest::AllocateProducerIds { count: 1 })));
    cluster.world.crash(cluster.nodes[0].machine, CrashKind::Kill);
    cluster.start(0);
    cluster.world.run_for(ms(3_000));
    assert_eq!((cluster.active(), cluster.nodes[0].error.take()), (Some(0), None));
}

#[test]
fn a_lost_disk_of_a_voter_is_replaced() {
    for seed in 0..4 {
        let mut cluster = Cluster::healthy(seed);
        for _ in 0..10 {
            cluster.request_topic_and_ids(0, 3);
            cluster.run_for(ms(50));
        }
        cluster.world.crash(cluster.nodes[2].machine, CrashKind::Kill);
        cluster.nodes[2].directory = "/blank".to_owned();
        cluster.start(2);
        cluster.run_for(ms(3_000));
        cluster.wait_for("the node to rejoin as a broker", ms(5_000), Cluster::is_healthy);
        assert_eq!([cluster.toggle_voter(2, 2), cluster.toggle_voter(2, 2)], [Ok(()), Ok(())]);
        cluster.world.crash(cluster.nodes[0].machine, CrashKind::Kill);
        assert_eq!(cluster.validate_topic(1), Ok(()), "the new voter must count towards the majority");
    }
}

#[test]
fn one_voter_becomes_three_and_leaves() {
    for seed in 0..4 {
        let mut cluster = Cluster { listed: 1, ..Cluster::new(seed, 3, Faults::none()) };
        (0..3).for_each(|id| cluster.start(id));
        cluster.wait_for("a cluster", ms(3_000), Cluster::is_healthy);
        assert_eq!(cluster.toggle_voter(0, 0), Err(ErrorCode::VoterNotFound), "the last voter must not be removed");
        cluster.world.pause(cluster.nodes[1].machine, ms(7_000));
        cluster.run_for(ms(6_000));
        assert_eq!(
            cluster.toggle_voter(0, 1),
            Err(ErrorCode::RequestTimedOut),
            "an unresponsive node must not become a voter"
        );
        cluster.run_for(ms(3_000));
        assert_eq!([1, 2, 0].map(|id| cluster.toggle_voter(0, id)), [Ok(()); 3]);
        cluster.world.crash(cluster.nodes[0].machine, CrashKind::Kill);
        assert_eq!(cluster.validate_topic(1), Ok(()));
    }
}

#[test]
#[ignore = "long"]
fn snapshot_limits_log_size_and_catches_up_lagging_voter() {
    let mut cluster = Cluster::healthy(0);
    let (active, away) =
        cluster.active().map(|id| (id, (id + 1) % 3)).expect("a healthy cluster has an active controller");
    cluster.world.crash(cluster.nodes[away].machine, CrashKind::Kill);
    for _ in 0..1_500 {
        cluster.reply(active, ControllerRequest::AllocateProducerIds { count: 1 });
    }
    let max = cluster.world.files(cluster.nodes[active].machine).into_iter().map(|(_, bytes)| bytes).max();
    assert!(max < Some(1_500 * 4096 / 2), "snapshots must limit the log size; largest file: {max:?}");
    cluster.start(away);
    cluster.wait_for("the node to rejoin", ms(2_000), Cluster::is_healthy);
    cluster.world.crash(cluster.nodes[active].machine, CrashKind::Kill);
    assert_eq!(cluster.validate_topic(away), Ok(()), "the restarted node must vote again");
}

#[test]
fn retried_request_is_applied_once() {
    let mut cluster = Cluster::healthy(1);
    let (active, requester) =
        cluster.active().map(|id| (id, (id + 1) % 3)).expect("a healthy cluster has an active controller");
    cluster.request_topic_and_ids(requester, 1);
    // Block the reply until the request has been retried.
    cluster.world.block_link(cluster.nodes[active].machine, cluster.nodes[requester].machine);
    cluster.run_for(ms(1_200));
    let given_out = cluster.nodes[active].member.image().next_producer_id;
    cluster.world.heal();
    cluster.wait_for("the reply", ms(5_000), |it| it.created.borrow().len() == 2);
    assert_eq!((given_out, cluster.nodes[active].member.image().next_producer_id), (2_000, 2_000));
}

#[test]
fn disk_of_another_node_is_rejected() {
    let mut cluster = Cluster::healthy(1);
    let (from, to) = (cluster.nodes[0].machine, cluster.nodes[1].machine);
    cluster.world.crash(to, CrashKind::Kill);
    for (path, _) in cluster.world.files(from) {
        cluster.world.put_file(to, &path, &cluster.world.file_content(from, &path).expect("the file exists"));
    }
    cluster.start(1);
    cluster.wait_for("the node to exit", ms(1_000), |it| it.nodes[1].error.borrow().is_some());
    let error = cluster.nodes[1].error.take().expect("the node must not start");
    assert!(error.starts_with("metadata log directory /a belongs to node 0, but this is node 1;"), "{error}");
}

#[test]
fn unknown_peer_gets_no_response() {
    let cluster = Cluster::healthy(1);
    let of_another_cluster = Sender { cluster_id: Uuid([7; 16]), node_id: 1, ..Sender::default() };
    let (address, before) =
        (SocketAddr::new(cluster.world.address(cluster.nodes[0].machine), PORT), cluster.nodes[0].member.image());
    let outsider = cluster.world.add_node();
    for payload in [vec![vec![0; 100].into()], encode_frame(&of_another_cluster, &(5u8, 1u64)), Vec::new()] {
        let bytes_read = cluster.world.block_on(outsider, |io| async move {
            let stream = io.connect(address).await.expect("the node is listening");
            stream.write(payload).await.expect("the socket buffer has capacity");
            stream.read(bytes::BytesMut::with_capacity(1)).await.0
        });
        assert_eq!(bytes_read.unwrap_or(0), 0, "the connection must be closed without a response");
    }
    assert!(cluster.is_healthy() && cluster.nodes[0].member.image() == before);
}

#[cfg(feature = "planted")]
#[test]
fn planted_bugs_are_found() {
    let scenario = acknowledged_change_survives_power_loss_and_failover;
    crate::cluster::assert_found(
        &engine_runtime::planted::Bug::QUORUM_BUGS,
        testkit::selected_seeds(20),
        run_seed,
        &[
            ("power loss", scenario),
            ("sent again", retried_request_is_applied_once),
            ("woken", removed_controller_does_not_acknowledge_overwritten_entry),
            ("older copy", an_older_copy_of_a_disk_has_no_vote),
            ("abandoned", bootstrap_that_lost_its_majority_can_be_aborted),
            ("initiator's disk", bootstrap_record_is_stored_before_it_is_offered),
        ],
    );
}

/// Runs `abort-bootstrap` on node 0, which must be stopped.
fn abort_bootstrap(cluster: &Cluster) -> Result<(), String> {
    let machine = cluster.nodes[0].machine;
    cluster.world.start(machine, 1, |_| std::future::pending::<()>());
    let result =
        cluster.world.block_on(machine, |io| async move { unsafe_recovery::abort_bootstrap(&io, "/a".as_ref()).await });
    cluster.world.crash(machine, CrashKind::PowerLoss);
    result.map_err(|error| error.to_string())
}

/// Runs until node `id` has stored a bootstrap record. Returns its directory id.
fn wait_for_join(cluster: &Cluster, id: usize) -> Uuid {
    let member = cluster.nodes[id].member.clone();
    cluster.world.block_on(cluster.nodes[id].machine, |_| async move { member.joined().await.directory_id })
}

#[test]
fn bootstrap_that_lost_its_majority_can_be_aborted() {
    let mut cluster = Cluster::new(1, 3, Faults::none());
    (0..3).for_each(|id| cluster.start(id));
    let (machine, directory_id) = (cluster.nodes[0].machine, wait_for_join(&cluster, 0));
    (0..3).for_each(|id| cluster.world.crash(cluster.nodes[id].machine, CrashKind::Kill));
    assert!(abort_bootstrap(&cluster).expect_err("the other voters may still return").contains("may still succeed"));
    (1..3).for_each(|id| cluster.nodes[id].directory = "/b".to_owned());
    (0..3).for_each(|id| cluster.start(id));
    cluster.world.run_for(ms(5_000));
    assert_eq!(cluster.active(), None);
    cluster.world.crash(machine, CrashKind::PowerLoss);
    assert_eq!(abort_bootstrap(&cluster), Ok(()));
    cluster.start(0);
    cluster.wait_for("a cluster", ms(5_000), Cluster::is_healthy);
    assert_ne!(
        wait_for_join(&cluster, 0),
        directory_id,
        "the directory id must change, or a delayed offer of the first bootstrap would match it"
    );
    cluster.world.crash(machine, CrashKind::PowerLoss);
    assert!(abort_bootstrap(&cluster).expect_err("the metadata log has entries").contains("has already been running"));
}

#[test]
fn bootstrap_record_is_stored_before_it_is_offered() {
    let mut cluster = Cluster::new(1, 3, Faults::none());
    let machine = cluster.nodes[0].machine;
    cluster.start(0);
    cluster.run_for(ms(1_000));
    cluster.world.fail_operations(machine, 0..u64::MAX, libc::ENOMEM);
    (1..3).for_each(|id| cluster.start(id));
    cluster.run_for(ms(5_000));
    assert_eq!(cluster.active(), None);
    cluster.world.fail_operations(machine, 0..0, libc::ENOMEM);
    cluster.wait_for("a cluster", ms(10_000), Cluster::is_healthy);
}
