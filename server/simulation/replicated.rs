//! Cluster workloads: three or five brokers run under load and faults, then the faults stop and every replica is
//! checked.
//!
//! The clients ([`load`], [`atomic`], [`sharing`], [`voters`] and the group members of the single-node workload) find
//! leaders and coordinators as Kafka clients do ([`router`]). [`known`] records their responses. At the end each
//! replica of each partition becomes leader in turn and must serve all recorded data.

mod atomic;
mod catch_up;
pub(crate) mod combined;
pub(crate) mod compacted;
mod corruption;
pub(crate) mod disk_limit;
pub(crate) mod gray;
mod known;
mod lag;
mod load;
mod migration;
pub(crate) mod mirrored;
mod nemesis;
pub(crate) mod operations;
mod outage_check;
mod outages;
mod rolling;
mod router;
mod scale;
mod scenarios;
pub(crate) mod schemas;
mod scripted;
pub(crate) mod sharing;
pub(crate) mod slots;
mod stalls;
pub(crate) mod subscriptions;
pub(crate) mod tiered;
pub(crate) mod unsafe_recovery;
mod versions;
mod voters;
mod wide;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use checker::Summary;
pub(crate) use corruption::run_corruption;
use engine::node::BypassPolicy;
use engine_runtime::io::Instant;
use engine_runtime::io::sim::{Faults, World};
use known::Topic;
use load::Clients;
use nemesis::Nemesis;
pub(crate) use nemesis::{OUTAGE_COMMITS, OUTAGE_READS};
pub(crate) use router::Router;
#[cfg(feature = "planted")]
pub(crate) use scenarios::{commit_empty_txn_at_isolated_coordinator, resume_deposed_coordinator};
use testkit::TestRng;

use crate::cluster::{BrokerOptions, Cluster};
use crate::seed::Outcome;

/// Minimum number of acknowledged records per seed.
pub(crate) const MIN_ACKNOWLEDGED: u64 = 1_000;
pub(crate) const MIN_IN_TRANSACTIONS: u64 = 150;
/// Minimum number of nemesis faults per seed, in addition to random disk and connection faults.
const MIN_FAULTS: u64 = 12;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Runs one seed on three brokers with producers and consumers.
pub(crate) fn run_three_brokers(seed: u64) -> Outcome {
    run_seed(seed, 3, false, None)
}

/// Runs one seed on five brokers, of which three or all are controllers.
pub(crate) fn run_five_brokers(seed: u64) -> Outcome {
    run_seed(seed, 5, false, None)
}

/// Runs one seed on three brokers with transactions, both group protocols and a share group.
pub(crate) fn run_coordinators(seed: u64) -> Outcome {
    run_seed(seed, 3, true, None)
}

fn run_seed(seed: u64, count: usize, has_coordinators: bool, mut tiering: Option<tiered::Tiering>) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let mut faults = Faults::swarm(seed, false);
    crate::seed::add_exhaustion_faults(seed, &mut faults);
    let options = (0..count).map(|_| BrokerOptions { journal_grows: seed % 3 == 2, ..broker_options(&mut rng) });
    let cluster = cluster_of(World::new(seed, faults), options.collect());
    crate::seed::vary_disk_options(&cluster);
    crate::guarded::prepare(&cluster);
    let controllers = *rng.pick(&[3, 3, count]);
    if count > 1 {
        cluster.form_cluster(controllers);
    }
    let topics: &[Topic] = match has_coordinators {
        true => &[Topic::Atomic, Topic::Kept],
        false => &[Topic::Kept, Topic::Keyed, Topic::Short, Topic::Risky],
    };
    let factors = *rng.pick(&[(3, 3), (3, 3), (2, 3), (2, 2), (1, 3)]);
    let factors = if count == 1 { (1, 1) } else { factors };
    let clients = Clients::new(seed, addresses(&cluster), topics, factors, &mut rng);
    clients.is_risky_relaxed.set(seed % 7 < 3);
    if count > 1 {
        // The checker of share groups counts on the default session time.
        let timing = if has_coordinators { &gray::KAFKA_TIMING[..1] } else { gray::KAFKA_TIMING };
        for (name, value) in *rng.pick(&[&[], &[], &timing[..1], timing]) {
            cluster.brokers().iter().for_each(|broker| broker.set_setting(name, Some(value)));
        }
        clients.min_insync.set(*rng.pick(&[1, 2, 2, factors.1]));
    }
    let mut nemesis = Nemesis::new(&cluster, &clients, rng);
    nemesis.builds = versions::Builds::new(seed, seed % 4 == 1 && tiering.is_none());
    tiering.iter().for_each(|tiering| tiering.attach(&cluster, &clients));
    for broker in cluster.brokers().iter().filter(|_| seed % 5 < 3) {
        broker.set_setting("controller.auto.replace.disk", Some("true"));
    }
    nemesis.begin();
    let has_enough = || match has_coordinators {
        true => clients.known.borrow().in_transactions >= MIN_IN_TRANSACTIONS,
        false => clients.known.borrow().acknowledged >= MIN_ACKNOWLEDGED,
    };
    // Some seeds' faults leave hardly any time in which something can be acknowledged.
    while nemesis.faults < MIN_FAULTS || !has_enough() {
        tiering.iter_mut().for_each(|tiering| tiering.inject_fault(&cluster));
        if clients.is_risky_relaxed.get() && topics.contains(&Topic::Risky) && nemesis.faults % 5 == 4 {
            nemesis.crash_before_flush();
        }
        nemesis.inject_fault();
        if nemesis.faults > 10 * MIN_FAULTS {
            nemesis.stop_random_faults();
        }
        assert!(nemesis.faults < 20 * MIN_FAULTS, "nothing is acknowledged any more: {}", nemesis.describe_state());
    }
    tiering.iter().for_each(tiered::Tiering::heal);
    if count > 1 {
        nemesis.keep_replica_away(has_coordinators);
    }
    nemesis.quiesce();
    tiering.iter().for_each(|tiering| tiering.wait_for_uploads(&cluster));
    sweep(&cluster, &clients);
    tiering.iter().for_each(|tiering| tiering.check_objects(&cluster, &clients, &mut nemesis));
    nemesis.tally.extend(tiering.map(|_| ("bytes read from the remote tier", tiered::bytes_read(&cluster))));
    outcome(&cluster, &clients, nemesis)
}

fn cluster_of(world: impl Into<Rc<World>>, options: Vec<BrokerOptions>) -> Cluster {
    let cluster = Cluster::with_brokers(
        world,
        options.into_iter().map(|broker_options| (broker_options, Rc::new(Cell::new(false)))).collect(),
    );
    crate::use_virtual_log_time(&cluster.world);
    cluster
}

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.brokers().iter().map(|broker| broker.address).collect()
}

fn sweep(cluster: &Cluster, clients: &Rc<Clients>) {
    for turn in 0..3 {
        let clients = clients.clone();
        cluster.world.block_on(cluster.clients, move |io| load::sweep(clients, io, turn));
    }
}

fn outcome(cluster: &Cluster, clients: &Clients, nemesis: Nemesis<'_>) -> Outcome {
    let (known, groups, mut tally) = (clients.known.take(), clients.members.groups.take(), nemesis.tally);
    let (commits, _, assignments) = groups.counts();
    let counts = [
        ("changes of voters", clients.voter_changes.get()),
        ("records in transactions", known.in_transactions),
        ("commits of members", commits),
        ("assignments", assignments),
        ("records lost to unclean elections", known.overwritten),
    ];
    tally.extend(counts.into_iter().chain(clients.deliveries.borrow().tally()).filter(|(_, count)| *count > 0));
    Outcome {
        summary: Summary { acknowledged: known.acknowledged, read: known.read, sent: known.acknowledged },
        crashes: nemesis.crashes,
        starts: nemesis.starts,
        coverage: cluster.world.coverage(),
        excused: BTreeMap::new(),
        violations: groups.finish(),
        trace: cluster.world.trace_hash(),
        virtual_time: cluster.world.now().since(Instant::default()),
        tally,
    }
}

/// Picks small sizes, so that journal files are reused, followers catch up from segments and the quorum takes
/// snapshots.
fn broker_options(rng: &mut TestRng) -> BrokerOptions {
    let session_ms = crate::reconciling::SESSION_MS.to_string();
    let lock_ms = sharing::LOCK_MS.to_string();
    let settings = [
        ("log.cleaner.backoff.ms", "100"),
        ("log.retention.check.interval.ms", "200"),
        ("leader.imbalance.check.interval.seconds", "7"),
        ("replica.lag.time.max.ms", "2500"),
        ("offsets.topic.num.partitions", "2"),
        ("transaction.state.log.num.partitions", "2"),
        ("share.coordinator.state.topic.num.partitions", "2"),
        ("group.initial.rebalance.delay.ms", "0"),
        ("group.min.session.timeout.ms", "100"),
        ("group.consumer.assignment.interval.ms", "150"),
        ("group.consumer.heartbeat.interval.ms", "100"),
        ("group.consumer.min.heartbeat.interval.ms", "100"),
        ("group.consumer.min.session.timeout.ms", "200"),
        ("group.consumer.session.timeout.ms", &session_ms),
        ("group.share.assignment.interval.ms", "0"),
        ("group.share.min.record.lock.duration.ms", "1000"),
        ("group.share.record.lock.duration.ms", &lock_ms),
        ("group.share.delivery.count.limit", "10"),
        ("group.streams.assignment.interval.ms", "150"),
        ("group.streams.heartbeat.interval.ms", "100"),
        ("group.streams.initial.rebalance.delay.ms", "100"),
        ("group.streams.min.heartbeat.interval.ms", "100"),
        ("group.streams.min.session.timeout.ms", "200"),
        ("group.streams.session.timeout.ms", &session_ms),
        // Clocks may jump by a year.
        ("offsets.retention.minutes", "2147483647"),
    ];
    BrokerOptions {
        journal_bytes: 8 * *rng.pick(&[128 << 10, 256 << 10]),
        memory_bytes: *rng.pick(&[128 << 10, 32 << 20]),
        settings: settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        journal_bypass: *rng.pick(&[
            BypassPolicy::Off,
            BypassPolicy::MinBatch(1),
            BypassPolicy::UnderLoad { min_backlog_bytes: 500, min_load_percent: 5 },
            BypassPolicy::MinBatch(600),
        ]),
        snapshot_after_bytes: Some(2_000),
        segment_descriptors: None,
        journal_grows: false,
        data_dirs: 1,
    }
}
