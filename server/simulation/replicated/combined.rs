//! The combined workload: each seed switches on a random subset of all features, and one checker judges the run.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`features`] | The list of features, and the table of the pairs that have occurred together |
//! | [`topics`] | The topics of a seed and their configs |
//! | [`history`] | The checker: which records exist, which may be deleted, and which a consumer may receive |
//! | [`disk_limit`] | The checker's rule for `--max-disk` |
//! | [`relaxed`] | The checker's rule for relaxed topics: which acknowledged records a crash may lose |
//! | [`producers`], [`consumers`], [`share_consumer`], [`operator`], [`registries`] | The clients |
//! | [`dead_letters`] | The check that each rejected record has a dead letter |
//! | [`audit`] | The checks after the faults have stopped |
//! | [`mirrored`] | The same workload on a cluster that is mirrored, and then on its mirror |
//!
//! A seed runs one cluster, or with [`Feature::Restore`] up to three, each of which restores its predecessor from the
//! remote store. The last cluster passes through every [`Phase`].
//!
//! To add a feature:
//! 1. Add a variant to [`Feature`].
//! 2. Use it: in a topic config in [`topics`], an action in [`operator`], or a client in [`Workload::start_clients`].
//! 3. Call [`Workload::note`] when there is evidence that the feature has had an effect.
//! 4. If the feature may delete records, add its rule to [`history::DeletionRules`].

mod audit;
mod consumers;
mod dead_letters;
mod disk_limit;
pub(crate) mod features;
mod history;
mod membership;
pub(crate) mod mirrored;
mod operator;
mod producers;
mod registries;
pub(crate) mod relaxed;
mod restore;
mod share_consumer;
mod topics;
mod workload;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use checker::Summary;
use engine::node::BypassPolicy;
use engine_runtime::io::Instant;
use engine_runtime::io::sim::store::{Refusal, StoreMethod};
use engine_runtime::io::sim::{Coverage, FaultClass, Faults, World};
use testkit::TestRng;

use self::features::{Feature, Features};
use self::history::History;
use self::topics::Layout;
use self::workload::{Phase, Workload};
use super::load::Clients;
use super::nemesis::Nemesis;
use super::schemas::Ledger;
use super::tiered::Tiering;
use super::versions::Builds;
use super::{addresses, broker_options, cluster_of, ms};
use crate::cluster::Cluster;
use crate::seed::Outcome;

/// The minimum number of acknowledged records per seed.
pub(crate) const MIN_ACKNOWLEDGED: u64 = 100;
/// The number of nemesis faults per seed, in addition to random disk and connection faults.
const FAULTS: u64 = 12;
/// The memory of a shard, unless the seed gives it so little that every read goes to disk.
const MEMORY_BYTES: u64 = 64 << 20;
/// How long a step may take once the faults have stopped.
const MAX_WAIT: Duration = Duration::from_secs(300);

/// The state that outlasts the loss of a cluster.
struct Seed {
    number: u64,
    rng: TestRng,
    layout: Rc<Layout>,
    faults: Faults,
    /// The remote store, if a feature needs one.
    tiering: Option<Tiering>,
    history: Rc<RefCell<History>>,
    outcome: Outcome,
    schemas: Rc<RefCell<Ledger>>,
}

/// Runs one seed.
pub(crate) fn run_seed(number: u64) -> Outcome {
    let mut rng = TestRng::new(number, 0);
    let brokers = *rng.pick(&[1, 3, 3, 4, 4, 4, 4, 5]);
    run_with(number, rng, brokers)
}

/// Runs one seed on a single node.
pub(crate) fn run_single_node(number: u64) -> Outcome {
    run_with(number, TestRng::new(number, 2), 1)
}

fn run_with(number: u64, mut rng: TestRng, brokers: usize) -> Outcome {
    let features = Features::choose(&mut rng, brokers);
    let faults = choose_faults(number, &mut rng, &features);
    let clusters = if features.has(Feature::Restore) { *rng.pick(&[2, 2, 2, 3]) } else { 1 };
    let layout = Layout::choose(&mut rng, features, brokers);
    tracing::info!(?layout, clusters, "combined workload");
    let history = Rc::new(RefCell::new(History::new(faults.clock_jump > 0.0)));
    let mut seed = Seed::new(number, rng, Rc::new(layout), faults, history);
    for generation in 0..clusters {
        seed.run_cluster(generation, clusters);
    }
    seed.into_outcome()
}

fn choose_faults(number: u64, rng: &mut TestRng, features: &Features) -> Faults {
    let mut faults = Faults::swarm(number, false);
    if features.has(Feature::Shortages) {
        faults.no_descriptors = 0.0002 * rng.below(100) as f64;
        faults.no_memory = 0.00001 * rng.below(100) as f64;
    }
    faults
}

impl Seed {
    fn new(number: u64, rng: TestRng, layout: Rc<Layout>, faults: Faults, history: Rc<RefCell<History>>) -> Seed {
        let has_store = layout.features.has(Feature::Tiering) || layout.features.has(Feature::Restore);
        let outcome = Outcome {
            summary: Summary { acknowledged: 0, read: 0, sent: 0 },
            crashes: 0,
            starts: 0,
            coverage: Coverage::default(),
            excused: BTreeMap::new(),
            violations: Vec::new(),
            trace: 0,
            virtual_time: Duration::ZERO,
            tally: BTreeMap::new(),
        };
        Seed {
            number,
            rng,
            history,
            layout,
            faults,
            tiering: has_store.then(|| Tiering::new(number)),
            outcome,
            schemas: Rc::default(),
        }
    }

    fn into_outcome(mut self) -> Outcome {
        let history = self.history.borrow();
        self.outcome.summary = history.summary();
        self.outcome.tally.extend(history.occurred.iter().map(|feature| (feature.name(), 1)));
        self.outcome.tally.extend(&history.tally);
        self.outcome
    }

    fn has(&self, feature: Feature) -> bool {
        self.layout.features.has(feature)
    }

    /// Runs cluster number `generation` of `clusters`, until it is lost or has passed all checks.
    fn run_cluster(&mut self, generation: u64, clusters: u64) {
        let world = World::new(self.number + (generation << 32), self.faults.clone());
        let cluster = Rc::new(self.build_cluster(Rc::new(world), generation));
        let workload = self.build_workload(&cluster, generation);
        let mut run = ClusterRun::begin(self, &cluster, &workload);
        run.wait_for_startup();
        if generation > 0 {
            run.restore();
        }
        run.set_up();
        run.inject_faults(FAULTS / clusters + 2);
        match generation + 1 < clusters {
            true => run.lose_cluster(),
            false => run.finish(),
        }
        run.record_outcome();
    }

    fn build_workload(&mut self, cluster: &Rc<Cluster>, generation: u64) -> Rc<Workload> {
        let seed = self.number + (generation << 32);
        let mut clients = Clients::new(seed, addresses(cluster), &[], (1, 1), &mut self.rng);
        let unshared = Rc::get_mut(&mut clients).expect("no client runs yet");
        unshared.loses_disks = self.has(Feature::DiskReplacement);
        unshared.runs_admin.set(false);
        self.tiering.iter().for_each(|tiering| tiering.attach(cluster, &clients));
        Workload::new(cluster, &clients, &self.layout, &self.history, &self.schemas, generation)
    }

    fn build_cluster(&mut self, world: Rc<World>, generation: u64) -> Cluster {
        let mut options: Vec<_> = (0..self.layout.brokers).map(|_| broker_options(&mut self.rng)).collect();
        let has_bypass = self.has(Feature::JournalBypass);
        for options in &mut options {
            if generation > 0 || options.memory_bytes > 1 << 20 {
                options.memory_bytes = MEMORY_BYTES;
            }
            options.journal_grows = self.rng.one_in(3);
            options.journal_bypass = match options.journal_bypass {
                _ if !has_bypass => BypassPolicy::Off,
                BypassPolicy::Off => BypassPolicy::MinBatch(1),
                policy => policy,
            };
        }
        let cluster = cluster_of(world, options);
        crate::seed::vary_disk_options(&cluster);
        if self.layout.brokers > 1 {
            cluster.form_cluster(3);
        }
        for broker in cluster.brokers() {
            broker.set_setting("controller.auto.replace.disk", Some("true"));
            broker.set_setting("remote.backup.interval.ms", Some("1000"));
            broker.set_setting("log.retention.ms", Some(&self.layout.static_retention_ms(generation).to_string()));
            self.layout
                .fixed_shards
                .iter()
                .for_each(|shards| disk_limit::configure(broker, *shards, self.rng.one_in(3)));
        }
        // The wall clocks continue after those of the lost cluster.
        let elapsed_ms = self.outcome.virtual_time.as_millis() as i64;
        for node in cluster.brokers().iter().map(|broker| broker.broker).chain([cluster.clients]) {
            cluster.world.jump_wall_clock(node, elapsed_ms);
        }
        cluster
    }

    /// Changes the faults of the remote store.
    fn inject_store_fault(&mut self, cluster: &Cluster) {
        let Some(tiering) = &mut self.tiering else { return };
        tiering.inject_fault(cluster);
        for name in tiering.inject_quirks(cluster) {
            *self.outcome.tally.entry(name).or_default() += 1;
        }
        if !self.layout.features.has(Feature::StoreRefusals) || !self.rng.one_in(2) {
            return;
        }
        let names: Vec<String> = tiering.store.with_objects(cluster.world.now(), |all| all.keys().cloned().collect());
        let method = *self.rng.pick(&[StoreMethod::Put, StoreMethod::Get, StoreMethod::List, StoreMethod::Delete]);
        let refusal = match self.rng.below(4) {
            _ if names.is_empty() => None,
            0 => None,
            1 => Some(Refusal { method: None, name: self.rng.pick(&names).clone() }),
            _ => {
                Some(Refusal { method: Some(method), name: self.rng.pick(&["", "", "topics/", ".index"]).to_string() })
            }
        };
        tracing::info!(?refusal, "injecting fault: the store refuses requests");
        self.history.borrow_mut().occurred.extend(refusal.as_ref().map(|_| Feature::StoreRefusals));
        tiering.store.set_refusal(refusal);
    }

    fn heal_store(&self) {
        for tiering in self.tiering.iter() {
            tiering.heal();
            tiering.store.set_refusal(None);
        }
    }
}

/// One cluster of a seed, with its clients and its nemesis.
struct ClusterRun<'a> {
    seed: &'a mut Seed,
    cluster: &'a Rc<Cluster>,
    workload: &'a Rc<Workload>,
    nemesis: Nemesis<'a>,
}

impl<'a> ClusterRun<'a> {
    /// Starts the brokers.
    fn begin(seed: &'a mut Seed, cluster: &'a Rc<Cluster>, workload: &'a Rc<Workload>) -> ClusterRun<'a> {
        let number = seed.number + (workload.generation << 32);
        let mut nemesis = Nemesis::new(cluster, &workload.clients, TestRng::new(number, 1));
        nemesis.builds = Builds::new(number, seed.has(Feature::Upgrade));
        nemesis.shards = seed.layout.fixed_shards;
        nemesis.begin();
        ClusterRun { seed, cluster, workload, nemesis }
    }

    /// Restarts failed brokers until `pending` returns `None`. Otherwise it describes the work that has not ended.
    fn wait(&mut self, mut pending: impl FnMut(&mut Self) -> Option<String>) {
        let began = self.cluster.world.now();
        while let Some(description) = pending(self) {
            let waited = self.cluster.world.now().since(began);
            if waited > MAX_WAIT / 10 {
                self.nemesis.stop_random_faults();
                self.nemesis.shorten_degradation();
            }
            assert!(waited < MAX_WAIT, "no progress without faults: {description}. {}", self.nemesis.describe_state());
            self.nemesis.heal();
            self.nemesis.start_all();
            self.cluster.world.run_for(ms(250));
        }
    }

    /// Waits for the clients that end in `phase`, or earlier.
    fn enter(&mut self, phase: Phase) {
        tracing::info!(?phase, "combined workload");
        self.workload.phase.set(phase);
        self.wait(|run| run.workload.unfinished_clients());
    }

    fn wait_for_startup(&mut self) {
        self.wait(|run| (!run.cluster.brokers().iter().all(|it| it.is_ready())).then(|| "startup".to_owned()));
    }

    /// Restores the previous cluster.
    fn restore(&mut self) {
        self.workload.spawn("restore", Phase::Setup, restore::restore);
        // Faults interrupt the restore, which is then repeated.
        self.nemesis.is_restoring = true;
        for _ in 0..self.seed.rng.below(3) {
            self.cluster.world.run_for(ms(self.seed.rng.below(300)));
            self.nemesis.inject_fault();
        }
        self.enter(Phase::Setup);
        self.nemesis.is_restoring = false;
    }

    /// Creates the topics and starts the clients.
    fn set_up(&mut self) {
        self.workload.spawn("setup", Phase::Setup, topics::set_up);
        if self.seed.has(Feature::Schemas) {
            self.workload.spawn("registry setup", Phase::Setup, registries::set_up);
        }
        self.enter(Phase::Setup);
        self.cluster.world.set_faults(self.seed.faults.clone());
        self.workload.phase.set(Phase::Faults);
        self.workload.start_clients();
        self.cluster.world.run_for(ms(self.seed.rng.between(500, 4_000)));
    }

    fn inject_faults(&mut self, count: u64) {
        let end = self.nemesis.faults + count;
        while self.nemesis.faults < end {
            self.seed.inject_store_fault(self.cluster);
            self.note_broker_evidence();
            if self.seed.has(Feature::GrayFaults) && self.seed.rng.one_in(8) {
                self.nemesis.inject_gray_fault();
            }
            if self.seed.has(Feature::Relaxed) && self.seed.rng.one_in(3) {
                self.nemesis.crash_before_flush();
            }
            self.nemesis.inject_fault();
        }
    }

    /// Notes the features whose effects only the brokers' counters show. A restart resets these counters.
    fn note_broker_evidence(&self) {
        for core in self.cluster.brokers().iter().flat_map(|broker| broker.stats()) {
            if core.journal.bypassed_bytes.get() > 0 {
                self.workload.note(Feature::JournalBypass);
            }
        }
    }

    /// Ends the cluster at an arbitrary moment after its first backup. Only the remote store remains.
    fn lose_cluster(&mut self) {
        let store = self.seed.tiering.as_ref().expect("a seed with a restore has a store").store.clone();
        let backups = |run: &Self| {
            let image = run.cluster.brokers().iter().find_map(|broker| broker.image())?;
            Some(format!("backup/{}/metadata/", image.instance_id))
        };
        let has_backup = |run: &Self| {
            let Some(directory) = backups(run) else { return false };
            store.with_objects(run.cluster.world.now(), |all| all.keys().any(|name| name.starts_with(&directory)))
        };
        self.seed.heal_store();
        self.wait(|run| (!has_backup(run)).then(|| "the first backup".to_owned()));
        self.workload.relaxed.observe();
        for image in self.cluster.brokers().iter().filter_map(|broker| broker.image()) {
            self.seed.history.borrow_mut().observe_uploads(&image);
        }
        self.seed.schemas.borrow_mut().lose_cluster();
        // The writes that are in flight take effect during the downtime.
        store.with_objects(self.cluster.world.now() + MAX_WAIT, |_| ());
        if let Some((directory, tiering)) = backups(self).zip(self.seed.tiering.as_mut()) {
            for name in tiering.inject_restore_quirks(self.cluster, &directory) {
                *self.seed.outcome.tally.entry(name).or_default() += 1;
            }
        }
        self.seed.outcome.virtual_time += ms(self.seed.rng.between(1_000, 8_000));
    }

    /// Stops the faults, and checks that all work ends and that the cluster's state matches the history.
    fn finish(&mut self) {
        self.nemesis.stop_random_faults();
        self.seed.heal_store();
        self.enter(Phase::Calm);
        self.workload.spawn("operator", Phase::Stopping, operator::keep_settled);
        self.nemesis.quiesce();
        // The producers still run, so a consumer that is behind competes with new records.
        let behind = self.seed.history.borrow().backlog(consumers::SLOW_CONSUMER);
        let began = self.cluster.world.now();
        self.wait(|run| {
            let stuck = run.seed.history.borrow().first_without_progress(consumers::SLOW_CONSUMER, &behind)?;
            assert!(run.cluster.world.now().since(began) < MAX_WAIT / 3, "the slow consumer is stuck in {stuck}");
            Some(stuck)
        });
        self.enter(Phase::Stopping);
        self.workload.spawn("end offsets", Phase::Stopping, audit::read_end_offsets);
        self.enter(Phase::Stopping);
        self.enter(Phase::Draining);
        // A request of the operator that had timed out may have taken effect late.
        self.workload.spawn("operator", Phase::Draining, operator::settle);
        self.enter(Phase::Draining);
        self.nemesis.quiesce();
        self.workload.spawn("audit", Phase::Draining, audit::audit);
        if self.seed.has(Feature::Schemas) {
            self.workload.spawn("registry audit", Phase::Draining, registries::audit);
        }
        self.enter(Phase::Draining);
        self.seed.tiering.iter().for_each(|tiering| tiering.wait_for_uploads(self.cluster));
        self.note_broker_evidence();
    }

    fn record_outcome(self) {
        let world = &self.cluster.world;
        let coverage = world.coverage();
        let has_done = |name: &str| self.nemesis.tally.contains_key(name);
        let evidence = [
            (Feature::DiskReplacement, has_done("lost disks") || has_done("restored disks")),
            (Feature::GrayFaults, has_done("gray faults")),
            (Feature::Upgrade, has_done("upgrades")),
            (Feature::Shortages, coverage.count(FaultClass::NoDescriptors) + coverage.count(FaultClass::NoMemory) > 0),
        ];
        evidence.into_iter().filter(|(_, occurred)| *occurred).for_each(|(feature, _)| self.workload.note(feature));
        let outcome = &mut self.seed.outcome;
        outcome.crashes += self.nemesis.crashes;
        outcome.starts += self.nemesis.starts;
        outcome.coverage.merge(&coverage);
        outcome.trace ^= world.trace_hash();
        outcome.virtual_time += world.now().since(Instant::default());
        for (name, count) in self.nemesis.tally {
            *outcome.tally.entry(name).or_default() += count;
        }
    }
}
