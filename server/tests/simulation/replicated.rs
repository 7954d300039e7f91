//! One seed of a cluster: three or five brokers under load and faults, then peace, and judgement of every replica.
//!
//! The clients ([`load`], [`atomic`]) find leaders and coordinators as Kafka's do ([`router`]). What they are told goes into
//! [`known`]. In peace each replica of each partition is made its leader in turn, and has to show all of that.

mod atomic;
mod damage;
mod known;
mod load;
mod nemesis;
mod router;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;

use checker::Summary;
use engine::io::Instant;
use engine::io::sim::{Faults, World};

use crate::chance::Chance;
use crate::cluster::{Cluster, Layout};
use crate::seed::Outcome;
pub(crate) use damage::live_of_damage;
use known::Topic;
use load::Clients;
use nemesis::Nemesis;

/// Each seed acknowledges at least so many records; with transactions, of these.
pub(crate) const LEAST_ACKNOWLEDGED: u64 = 1_000;
pub(crate) const LEAST_IN_TRANSACTIONS: u64 = 150;
/// And has at least so many faults, besides those of disks and connections.
const LEAST_FAULTS: u64 = 12;

fn ms(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}

/// Three brokers, with producers and consumers.
pub(crate) fn live_of_three(seed: u64) -> Outcome {
    live(seed, 3, false)
}

/// Five, of which three or all are controllers.
pub(crate) fn live_of_five(seed: u64) -> Outcome {
    live(seed, 5, false)
}

/// Three, with transactions and committed offsets.
pub(crate) fn live_of_coordinators(seed: u64) -> Outcome {
    live(seed, 3, true)
}

fn live(seed: u64, count: usize, has_coordinators: bool) -> Outcome {
    let mut chance = Chance::new(seed, 0);
    let mut faults = Faults::swarm(seed, false);
    crate::seed::draw_lacks(seed, &mut faults);
    let cluster = cluster_of(World::new(seed, faults), (0..count).map(|_| layout(&mut chance)).collect());
    cluster.tie_together(*chance.pick(&[3, 3, count]));
    let topics: &[Topic] = if has_coordinators { &[Topic::Atomic] } else { &[Topic::Kept, Topic::Keyed, Topic::Short] };
    let factors = *chance.pick(&[(3, 3), (3, 3), (2, 3), (2, 2), (1, 3)]);
    let clients = Clients::new(seed, addresses(&cluster), topics, factors, &mut chance);
    let mut nemesis = Nemesis::new(&cluster, &clients, chance);
    nemesis.begin();
    let least = if has_coordinators { LEAST_IN_TRANSACTIONS } else { LEAST_ACKNOWLEDGED };
    // Some seeds' faults leave hardly any time in which something can be acknowledged.
    while nemesis.faults < LEAST_FAULTS || clients.known.borrow().acknowledged < least {
        nemesis.strike();
        if nemesis.faults > 10 * LEAST_FAULTS {
            nemesis.calm_down();
        }
        assert!(nemesis.faults < 20 * LEAST_FAULTS, "nothing is acknowledged any more: {}", nemesis.state());
    }
    nemesis.peace();
    sweep(&cluster, &clients);
    outcome(&cluster, &clients, nemesis)
}

fn cluster_of(world: World, layouts: Vec<Layout>) -> Cluster {
    let cluster = Cluster::of(world, layouts.into_iter().map(|layout| (layout, Rc::new(Cell::new(false)))).collect());
    crate::log_time_of(&cluster.world);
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
    let known = clients.known.take();
    Outcome {
        summary: Summary { acknowledged: known.acknowledged, read: known.read, sent: known.acknowledged },
        crashes: nemesis.crashes,
        starts: nemesis.starts,
        coverage: cluster.world.coverage(),
        excused: BTreeMap::new(),
        violations: Vec::new(),
        trace: cluster.world.trace_hash(),
        lived: cluster.world.now().since(Instant::default()),
        tally: nemesis.tally,
    }
}

/// Everything is small, so that journals are used again, followers catch up from segments, and the quorum makes snapshots.
fn layout(chance: &mut Chance) -> Layout {
    let settings = [
        ("log.cleaner.backoff.ms", "100"),
        ("log.retention.check.interval.ms", "200"),
        ("leader.imbalance.check.interval.seconds", "7"),
        ("replica.lag.time.max.ms", "2500"),
        ("offsets.topic.num.partitions", "2"),
        ("transaction.state.log.num.partitions", "2"),
    ];
    Layout {
        journal_bytes: 8 * *chance.pick(&[128 << 10, 256 << 10]),
        memory_bytes: *chance.pick(&[128 << 10, 32 << 20]),
        settings: settings.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
        past_journal_bytes: *chance.pick(&[None, None, None, Some(600)]),
        snapshot_after_bytes: Some(2_000),
        segment_descriptors: None,
        data_dirs: 1,
    }
}
