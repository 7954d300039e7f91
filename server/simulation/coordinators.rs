//! The group and transaction workload. The broker crashes and restarts as in the produce/consume workload. The clients
//! are transactional producers, readers, members of both group protocols, offset observers and an operator whose
//! requests arrive late.
//!
//! Data at rest is not corrupted. To decide which losses that would excuse, the fault ledger would have to know which
//! coordinator records each lost commit group held.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use checker::Summary;
use engine::node::BypassPolicy;
use engine_runtime::io::Instant;
use testkit::TestRng;

use crate::cluster::{BrokerOptions, Cluster};
use crate::readers::{FetchOptions, fetch, list_offsets};
use crate::runs::{RECOVERY_TIMEOUT, SeedRun, Workload};
use crate::seed::{Outcome, random_faults};
use crate::shared::{CoordinatorLoad, ReconnectingClient, Shared, partition_key_of, run_admin};
use crate::{classic, offsets, operator, readers, reconciling, transactions};

/// Minimum number of acknowledged transaction ends and offset commits per seed.
pub(crate) const MIN_ACKNOWLEDGED: u64 = 150;
/// Random stream id, distinct from that of the produce/consume workload so that equal seeds behave differently.
const STREAM: u64 = 0x636f_6f72_6400;

/// Runs the workload for one seed.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, STREAM);
    let ready = Rc::new(Cell::new(false));
    let world = rng.next();
    let mut faults = random_faults(world, false, &mut rng, ready.clone());
    let load = random_load(&mut rng);
    if !load.clocks_jump {
        faults.clock_jump = 0.0;
    }
    let options = BrokerOptions { journal_grows: seed % 3 == 2, ..random_options(&mut rng) };
    let cluster = Cluster::new(world, faults, options, ready);
    crate::guarded::prepare(&cluster);
    let shared = Shared::new(world, load, vec![cluster.address]);
    start(&shared, &cluster);
    let mut run = SeedRun::new(cluster, shared, rng);
    run.run_with_faults();
    run.run_without_faults();
    check_run(run)
}

fn random_load(rng: &mut TestRng) -> CoordinatorLoad {
    CoordinatorLoad {
        writers: rng.between(2, 4),
        readers: rng.between(2, 3),
        classic_members: rng.below(4),
        consumer_members: rng.below(4),
        partitions: rng.between(2, 5) as i32,
        clocks_jump: rng.one_in(3),
        pause_ms: *rng.pick(&[0, 5, 40]),
    }
}

fn random_sizes(rng: &mut TestRng) -> (u64, u64) {
    // 128 KiB is the smallest journal file that fits a coordinator's largest batch.
    let journal_bytes = 8 * *rng.pick(&[128 << 10, 128 << 10, 256 << 10, 1 << 20]);
    (journal_bytes, *rng.pick(&[16 << 10, 128 << 10, 32 << 20]))
}

fn random_options(rng: &mut TestRng) -> BrokerOptions {
    let sessions = crate::reconciling::SESSION_MS.to_string();
    let settings = [
        ("offsets.topic.num.partitions", "3"),
        ("transaction.state.log.num.partitions", "3"),
        ("group.initial.rebalance.delay.ms", *rng.pick(&["0", "50"])),
        ("group.min.session.timeout.ms", "100"),
        ("group.consumer.assignment.interval.ms", "150"),
        ("group.consumer.heartbeat.interval.ms", "100"),
        ("group.consumer.min.heartbeat.interval.ms", "100"),
        ("group.consumer.min.session.timeout.ms", "200"),
        ("group.consumer.session.timeout.ms", &sessions),
        // Clocks may jump by a year.
        ("offsets.retention.minutes", "2147483647"),
    ];
    let (journal_bytes, memory_bytes) = random_sizes(rng);
    BrokerOptions {
        journal_bytes,
        memory_bytes,
        journal_bypass: *rng.pick(&[
            BypassPolicy::Off,
            BypassPolicy::MinBatch(1),
            BypassPolicy::MinBatch(1500),
            BypassPolicy::UnderLoad { min_backlog_bytes: 1000, min_load_percent: 10 },
        ]),
        snapshot_after_bytes: *rng.pick(&[Some(400), Some(2_000), Some(10_000), None]),
        segment_descriptors: None,
        journal_grows: false,
        settings: settings.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        data_dirs: 1,
    }
}

/// Starts all clients.
fn start(shared: &Rc<Shared>, cluster: &Cluster) {
    let io = cluster.world.io(cluster.clients, 0);
    shared.run(&io, run_admin(shared.clone(), io.clone()));
    for writer in 0..shared.load.writers {
        shared.run(&io, transactions::write(shared.clone(), io.clone(), writer));
    }
    for number in 0..shared.load.readers {
        shared.run(&io, readers::read(shared.clone(), io.clone(), number));
    }
    for number in 0..shared.load.classic_members {
        shared.run(&io, classic::run_member(shared.clone(), io.clone(), number));
    }
    for number in 0..shared.load.consumer_members {
        shared.run(&io, reconciling::run_member(shared.clone(), io.clone(), number));
    }
    shared.run(&io, offsets::observe(shared.clone(), io.clone()));
    shared.run(&io, operator::send_stale_markers(shared.clone(), io.clone()));
}

impl Workload for Shared {
    const MIN_ACKNOWLEDGED: u64 = MIN_ACKNOWLEDGED;

    fn acknowledged(&self) -> u64 {
        self.acknowledged.get()
    }

    fn random_sizes(rng: &mut TestRng) -> (u64, u64) {
        random_sizes(rng)
    }

    fn crashed(&self, crashes: u64) {
        self.crashes.set(crashes);
    }

    fn clocks_jump(&self) -> bool {
        self.load.clocks_jump
    }

    fn stop(&self) {
        self.stopping.set(true);
    }

    fn have_stopped(&self) -> bool {
        self.running.get() == 0
    }

    fn report_stuck(&self, description: &str) {
        self.transactions.borrow_mut().report_violation(checker::Rule::Stuck, None, description.to_owned());
    }

    /// Waits until no transaction is open, reads every partition in full, and fetches the committed offsets.
    fn sweep(self: Rc<Self>, cluster: &Cluster) {
        let shared = self.clone();
        let is_swept = cluster.world.block_on(cluster.clients, move |io| async move {
            let deadline = io.now() + RECOVERY_TIMEOUT;
            let timeout = {
                let io = io.clone();
                async move {
                    io.sleep_until(deadline).await;
                    false
                }
            };
            futures_lite::future::or(sweep(shared, io), timeout).await
        });
        if !is_swept {
            self.report_stuck("a transaction never ended, or committed offsets could not be fetched");
        }
    }
}

async fn sweep(shared: Rc<Shared>, io: engine_runtime::io::Io) -> bool {
    let topic = shared.topic(&io).await;
    let mut rng = shared.rng(0x900);
    let mut connection = ReconnectingClient::new(shared.clone(), io);
    shared.transactions.borrow_mut().begin_sweep();
    for partition in 0..topic.partitions {
        let mut offset = 0;
        let end = loop {
            let all = FetchOptions { committed: false, version: 17, wait_ms: 0, max_bytes: 1 << 20 };
            let committed = FetchOptions { committed: true, ..all };
            let Ok(fetched) = fetch(&mut connection, &topic, partition, offset, committed).await else { continue };
            let moved = fetched.next > offset;
            offset = fetched.next;
            if moved {
                continue;
            }
            let Ok(fetched) = fetch(&mut connection, &topic, partition, offset, all).await else { continue };
            if fetched.end == offset {
                break offset;
            }
            connection.pause(20).await;
        };
        shared.groups.borrow_mut().check_end_offset(partition_key_of(&topic, partition), end);
    }
    while list_offsets(&mut connection, &mut rng, &topic).await.is_err() {}
    let mut committed = BTreeMap::new();
    for writer in 0..shared.load.writers {
        let offset = loop {
            match offsets::committed_by(&mut connection, &mut rng, &topic, writer).await {
                Ok(Some(offset)) => break offset,
                _ => connection.pause(20).await,
            }
        };
        committed.insert(writer, offset);
    }
    let partitions: Vec<i32> = (0..topic.partitions).collect();
    for group in [crate::members::CLASSIC, crate::members::CONSUMER] {
        while !matches!(offsets::committed(&mut connection, &mut rng, &topic, group, &partitions).await, Ok(Some(_))) {
            connection.pause(20).await;
        }
    }
    shared.transactions.borrow_mut().end_sweep(&committed);
    true
}

fn check_run(run: SeedRun<Shared>) -> Outcome {
    let shared = run.clients;
    let (transactions, groups) = (shared.transactions.take(), shared.groups.take());
    let (committed, aborted, read) = transactions.counts();
    let (commits, observed, assignments) = groups.counts();
    let mut tally = shared.tally.take();
    tally.extend([
        ("transactions committed", committed),
        ("transactions aborted", aborted),
        ("offsets committed", commits),
        ("offsets shown", observed),
        ("assignments", assignments),
    ]);
    let mut violations = transactions.finish();
    violations.extend(groups.finish());
    violations.iter().for_each(|violation| tracing::debug!("{violation}"));
    let world = &run.cluster.world;
    Outcome {
        summary: Summary { sent: committed + aborted, acknowledged: shared.acknowledged.get(), read },
        crashes: run.crashes,
        starts: run.starts,
        coverage: world.coverage(),
        excused: BTreeMap::new(),
        violations,
        trace: world.trace_hash(),
        virtual_time: world.now().since(Instant::default()),
        tally,
    }
}
