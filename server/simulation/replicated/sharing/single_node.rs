//! The share group workload on a single node, which crashes and restarts as in the produce/consume workload.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use checker::Summary;
use engine_runtime::io::Instant;
use testkit::TestRng;

use super::{prepare, start_members};
use crate::cluster::{BrokerOptions, Cluster};
use crate::replicated::broker_options;
use crate::replicated::known::Topic;
use crate::replicated::load::{self, Clients};
use crate::runs::{SeedRun, Workload};
use crate::seed::{Outcome, random_faults};

/// Minimum number of accepted records per seed.
pub(crate) const MIN_ACCEPTED: u64 = 1_000;
/// Random stream id, distinct from those of the other workloads so that equal seeds behave differently.
const STREAM: u64 = 0x73_6861_7265;

/// Runs the workload for one seed.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, STREAM);
    let (world, ready) = (rng.next(), Rc::new(Cell::new(false)));
    let mut faults = random_faults(world, false, &mut rng, ready.clone());
    faults.clock_jump = 0.0;
    let options = BrokerOptions { journal_grows: seed % 3 == 2, ..broker_options(&mut rng) };
    let cluster = Cluster::new(world, faults, options, ready);
    let clients = Clients::new(world, vec![cluster.address], &[Topic::Kept], (1, 1), &mut rng);
    clients.runs_admin.set(false);
    clients.min_insync.set(1);
    clients.run(&cluster.world.io(cluster.clients, 0), |clients, mut router| async move {
        clients.clone().start(router.io.clone()).await;
        while prepare(&mut router).await.is_err() {
            router.back_off().await;
        }
        start_members(&clients, &router.io);
    });
    let mut run = SeedRun::new(cluster, clients, rng);
    run.run_with_faults();
    run.run_without_faults();

    let (known, deliveries, world) = (run.clients.known.take(), run.clients.deliveries.take(), &run.cluster.world);
    Outcome {
        summary: Summary { sent: known.acknowledged, acknowledged: deliveries.accepted, read: known.read },
        crashes: run.crashes,
        starts: run.starts,
        coverage: world.coverage(),
        excused: BTreeMap::new(),
        violations: Vec::new(),
        trace: world.trace_hash(),
        virtual_time: world.now().since(Instant::default()),
        tally: deliveries.tally().into(),
    }
}

impl Workload for Clients {
    const MIN_ACKNOWLEDGED: u64 = MIN_ACCEPTED;

    fn acknowledged(&self) -> u64 {
        self.deliveries.borrow().accepted
    }

    fn crashed(&self, _crashes: u64) {}

    /// A jump could expire a producer, whose retry would then be a duplicate.
    fn clocks_jump(&self) -> bool {
        false
    }

    fn stop(&self) {
        Clients::stop(self);
    }

    fn have_stopped(&self) -> bool {
        Clients::have_stopped(self)
    }

    fn report_stuck(&self, description: &str) {
        panic!("{description}");
    }

    fn random_sizes(rng: &mut TestRng) -> (u64, u64) {
        let options = broker_options(rng);
        (options.journal_bytes, options.memory_bytes)
    }

    fn sweep(self: Rc<Self>, cluster: &Cluster) {
        cluster.world.block_on(cluster.clients, move |io| load::sweep(self, io, 0));
    }
}
