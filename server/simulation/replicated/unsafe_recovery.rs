//! Disaster recovery: an operator runs `force-standalone` on one of three voters. The other two may return at any time,
//! even first, when they form a majority of the old quorum.

use engine::node::claim_metadata;
use engine_control::quorum::unsafe_recovery::Survivor;
use engine_runtime::io::sim::CrashKind;
use testkit::TestRng;

use super::known::Topic;
use super::nemesis::Nemesis;
use super::{ms, scenarios};
use crate::cluster::{Broker, Cluster, DATA_DIR};
use crate::seed::Outcome;

/// Does what `corelog metadata force-standalone` does, on a stopped broker.
pub(super) fn force_standalone(broker: &Broker) {
    broker.world.start(broker.broker, 1, |_| std::future::pending::<()>());
    broker.world.block_on(broker.broker, |io| async move {
        let (_locks, directory) = claim_metadata(&io, &[DATA_DIR.into()]).await.expect("the broker is stopped");
        let survivor = Survivor::open(&io, &directory).await.expect("the broker is a voter");
        survivor.force_standalone(&io).await.expect("the disk is healthy");
    });
    broker.world.crash(broker.broker, CrashKind::PowerLoss);
}

/// Runs one seed. All replicas are in sync when the brokers crash, so no acknowledged record may be lost.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    scenarios::with_three_seeded(seed, 3, &[Topic::Kept], |cluster, _, nemesis| recover(cluster, nemesis))
}

/// Kills all brokers, runs `force-standalone` on one, and starts them in a random order.
pub(super) fn recover(cluster: &Cluster, nemesis: &mut Nemesis<'_>) {
    let (brokers, world, mut rng) = (cluster.brokers(), &cluster.world, TestRng::new(cluster.world.seed(), 1));
    nemesis.quiesce();
    brokers.iter().for_each(|broker| world.crash(broker.broker, CrashKind::Kill));
    let survivor = rng.pick(brokers);
    force_standalone(survivor);
    let start = |broker: &Broker, shards| {
        let failures = broker.take_failures();
        let yields_to_survivor =
            |reason: &String| reason.contains("force-standalone was run") && broker.node_id != survivor.node_id;
        assert!(failures.iter().all(yields_to_survivor), "broker {}: {failures:?}", broker.node_id);
        broker.start(shards, false);
    };
    for _ in 0..rng.below(12) {
        match rng.pick(brokers) {
            broker if !broker.is_running() => start(broker, rng.between(1, 3) as usize),
            broker if rng.one_in(3) => world.crash(broker.broker, *rng.pick(&[CrashKind::Kill, CrashKind::PowerLoss])),
            _ => {}
        }
        let max = *rng.pick(&[5, 100, 4_000]);
        world.run_for(ms(rng.below(max)));
    }
    // Restart the brokers that exited in favour of the survivor.
    for _ in 0..3 {
        brokers.iter().filter(|broker| !broker.is_running()).for_each(|broker| start(broker, 1));
        world.run_for(ms(5_000));
    }
    assert!(brokers.iter().all(|broker| broker.is_running() && broker.is_ready()), "{}", nemesis.describe_state());
}
