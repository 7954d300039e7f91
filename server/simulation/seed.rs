//! The produce/consume workload. Each seed crashes and restarts a broker under load and faults, runs it without faults,
//! and checks the client history.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use checker::{Partition, Rule, Summary, Violation};
use engine::node::BypassPolicy;
use engine_runtime::io::Instant;
use engine_runtime::io::sim::{Coverage, DiskProfile, Faults};
use engine_runtime::limits::DELETION_STEP_BYTES;
use testkit::TestRng;

use crate::clients::{Clients, Topic, WorkloadConfig, list_topics, partition_key};
use crate::cluster::{BrokerOptions, Cluster};
use crate::connection::{Connection, ConnectionLost};
use crate::consumer::{FetchPosition, fetch};
use crate::env_number;
use crate::ledger::LossCause;
use crate::producer::append_one;
use crate::runs::{SeedRun, Workload};

/// Minimum number of acknowledged records per seed.
pub(crate) const MIN_ACKNOWLEDGED: u64 = 1_000;
/// Random stream that picks the journal bypass threshold.
const JOURNAL_BYPASS_STREAM: u64 = 101;
/// Random stream that picks how long producers keep their ids.
const PRODUCER_ID_STREAM: u64 = 103;
/// Random stream that picks the file descriptor limit.
const DESCRIPTOR_STREAM: u64 = 104;
/// Random stream that decides whether batches may exceed a regular journal file.
const LARGE_BATCH_STREAM: u64 = 105;
/// Random stream that decides whether topics are compacted.
const COMPACTION_STREAM: u64 = 106;
/// Random stream that picks the retention settings.
const RETENTION_STREAM: u64 = 107;
/// Random stream that picks the number of data directories.
const DATA_DIR_STREAM: u64 = 108;
/// Random stream that picks the deletion step, the disk profile and the use of a separate journal directory.
const DISK_OPTION_STREAM: u64 = 109;
/// Random stream for descriptor and memory exhaustion.
const EXHAUSTION_STREAM: u64 = 102;
const EXHAUSTION_DEFAULT: u64 = 1;

/// Random stream for lost, truncated and unreadable files. The next stream decides whether segments are spared.
const FILE_FAULT_STREAM: u64 = 103;

/// The result of one seed.
pub(crate) struct Outcome {
    pub(crate) summary: Summary,
    pub(crate) crashes: u64,
    pub(crate) starts: u64,
    pub(crate) coverage: Coverage,
    /// Number of acknowledged or fetched records whose loss is explained by injected corruption, by cause.
    pub(crate) excused: BTreeMap<LossCause, u64>,
    pub(crate) violations: Vec<Violation>,
    pub(crate) trace: u64,
    /// Virtual duration of the seed.
    pub(crate) virtual_time: Duration,
    /// Additional counters, by name.
    pub(crate) tally: BTreeMap<&'static str, u64>,
}

/// Runs the workload for one seed.
pub(crate) fn run_seed(seed: u64) -> Outcome {
    let mut rng = TestRng::new(seed, 0);
    let corruption = seed % 2 == 1;
    let ready = Rc::new(Cell::new(false));
    let mut faults = random_faults(seed, corruption, &mut rng, ready.clone());
    let mut options = random_options(&mut rng);
    options.journal_bypass = *TestRng::new(seed, JOURNAL_BYPASS_STREAM).pick(&[
        BypassPolicy::Off,
        BypassPolicy::MinBatch(1),
        BypassPolicy::MinBatch(1500),
        BypassPolicy::UnderLoad { min_backlog_bytes: 1000, min_load_percent: 10 },
    ]);
    options.journal_grows = seed % 3 == 2;
    options.segment_descriptors =
        *TestRng::new(seed, DESCRIPTOR_STREAM).pick(&[None, None, Some(4), Some(8), Some(16)]);
    // Seeds with corruption do not move logs: the ledger expects records in the files they were written to.
    options.data_dirs = if corruption { 1 } else { *TestRng::new(seed, DATA_DIR_STREAM).pick(&[1, 2, 3]) };
    let is_compacted = !corruption && TestRng::new(seed, COMPACTION_STREAM).one_in(3);
    let mut retention = TestRng::new(seed, RETENTION_STREAM);
    let is_retained = retention.one_in(3);
    if is_compacted || is_retained {
        let settings = [("log.cleaner.backoff.ms", "50"), ("log.retention.check.interval.ms", "100")];
        options.settings.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    let moves_log_dirs = options.data_dirs > 1;
    let mut load = WorkloadConfig {
        moves_log_dirs,
        rounds_per_producer_id: *TestRng::new(seed, PRODUCER_ID_STREAM).pick(&[40, 40, 1]),
        ..random_load(&mut rng)
    };
    if TestRng::new(seed, LARGE_BATCH_STREAM).one_in(6) {
        load.value_bytes = 64 << 10;
    }
    if is_compacted {
        load.compact();
    }
    if is_retained {
        load.retain(&mut retention);
    }
    if !load.clocks_may_jump() {
        faults.clock_jump = 0.0;
    }
    let cluster = Cluster::new(seed, faults, options, ready);
    vary_disk_options(&cluster);
    crate::guarded::prepare(&cluster);
    let clients = Clients::new(seed, load, cluster.address, corruption);
    clients.start(&cluster.world.io(cluster.clients, 0));
    let mut run = SeedRun::new(cluster, clients, rng);
    let mut file_fault_rng = TestRng::new(seed, FILE_FAULT_STREAM);
    run.file_fault_rng = (corruption && file_fault_rng.one_in(3)).then_some(file_fault_rng);
    run.run_with_faults();
    run.run_without_faults();
    check_run(run)
}

/// Picks each broker's deletion step, the speed of its disks, and whether it uses a separate journal directory never,
/// always or in some runs. Half of the brokers also get network cores, in a number that changes with each start.
pub(crate) fn vary_disk_options(cluster: &Cluster) {
    let mut rng = TestRng::new(cluster.world.seed(), DISK_OPTION_STREAM);
    for broker in cluster.brokers() {
        let runs = [0, 0, u64::MAX, rng.next()];
        broker.set_disk_options(*rng.pick(&[512, 8192, DELETION_STEP_BYTES]), *rng.pick(&runs));
    }
    let profiles = [DiskProfile::NVME, DiskProfile::FAST_CLOUD, DiskProfile::CLOUD, DiskProfile::HARD_DISK];
    // The timeouts of a simulated cluster are too short for a hard disk.
    let profiles = if cluster.brokers().len() > 1 { &profiles[..3] } else { &profiles };
    if rng.one_in(2) {
        cluster.brokers().iter().for_each(|broker| cluster.world.set_disk_profile(broker.broker, *rng.pick(profiles)));
    }
    for broker in cluster.brokers() {
        let mut runs = TestRng::new(rng.next(), DISK_OPTION_STREAM);
        if rng.one_in(2) {
            *broker.network_cores.borrow_mut() = Box::new(move || *runs.pick(&[0, 1, 2, 4]));
        }
    }
}

/// Returns the simulator's swarm faults, with the rare classes amplified in some seeds. Each such fault ends a broker
/// run, and a seed has few runs.
pub(crate) fn random_faults(seed: u64, corruption: bool, rng: &mut TestRng, ready: Rc<Cell<bool>>) -> Faults {
    let mut faults = Faults::swarm(seed, corruption);
    let copy_suffix = *rng.pick(&["-a", "-b"]);
    let corruption_factor = *rng.pick(&[1.0, 5.0, 25.0]);
    faults.lost_write *= corruption_factor;
    faults.misdirected_write *= corruption_factor;
    add_exhaustion_faults(seed, &mut faults);
    // A corrupt segment block loses far more records than a corrupt journal block.
    let spares_segments = TestRng::new(seed, FILE_FAULT_STREAM + 1).one_in(2);
    let spared = move |path: &Path| spares_segments && path.extension().is_some_and(|extension| extension == "log");
    let filter = move |path: &Path| may_corrupt(path, copy_suffix, ready.get()) && !spared(path);
    faults.corruption_filter = Some(Rc::new(filter));
    let more = *rng.pick(&[1.0, 1.0, 5.0, 20.0]);
    for rate in [
        &mut faults.read_error,
        &mut faults.write_error,
        &mut faults.sync_error,
        &mut faults.canceled,
        &mut faults.no_space,
        &mut faults.stall,
        &mut faults.reset,
    ] {
        *rate *= more;
    }
    faults
}

/// Enables descriptor and memory exhaustion faults in some seeds.
pub(crate) fn add_exhaustion_faults(seed: u64, faults: &mut Faults) {
    if env_number("EXHAUSTION").unwrap_or(EXHAUSTION_DEFAULT) == 1 {
        let mut rng = TestRng::new(seed, EXHAUSTION_STREAM);
        faults.no_descriptors = if rng.one_in(3) { 0.02 * rng.below(100) as f64 / 100.0 } else { 0.0 };
        faults.no_memory = if rng.one_in(3) { 0.001 * rng.below(100) as f64 / 100.0 } else { 0.0 };
    }
}

/// Returns whether the simulator may corrupt `path`.
///
/// Only one copy of a checkpoint or of the metadata log is corrupted, because losing both merely prevents startup.
/// Journals are corrupted only while the broker serves: the ledger inspects them at a crash and would miss corruption
/// between the crash and recovery.
fn may_corrupt(path: &Path, copy_suffix: &str, ready: bool) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let has_two_copies = name.starts_with("log-") || name.starts_with("checkpoint-");
    let is_journal = name.ends_with(".journal");
    if has_two_copies {
        name.trim_end_matches(".new").ends_with(copy_suffix)
    } else {
        name.contains('.') && (ready || !is_journal)
    }
}

fn random_sizes(rng: &mut TestRng) -> (u64, u64) {
    let journal_bytes = 8 * *rng.pick(&[64 << 10, 64 << 10, 128 << 10, 256 << 10, 1 << 20]);
    (journal_bytes, *rng.pick(&[16 << 10, 128 << 10, 32 << 20]))
}

fn random_options(rng: &mut TestRng) -> BrokerOptions {
    let (journal_bytes, memory_bytes) = random_sizes(rng);
    let settings = BTreeMap::new();
    BrokerOptions {
        journal_bytes,
        memory_bytes,
        settings,
        journal_bypass: BypassPolicy::Off,
        snapshot_after_bytes: None,
        segment_descriptors: None,
        journal_grows: false,
        data_dirs: 1,
    }
}

fn random_load(rng: &mut TestRng) -> WorkloadConfig {
    let mut configs = vec![("message.timestamp.after.max.ms".to_owned(), i64::MAX.to_string())];
    if rng.one_in(3) {
        configs.push(("segment.ms".to_owned(), rng.pick(&["50", "1000"]).to_string()));
    }
    if rng.one_in(4) {
        configs.push(("message.timestamp.type".to_owned(), "LogAppendTime".to_owned()));
    }
    WorkloadConfig {
        idempotent_producers: rng.between(1, 4) as usize,
        plain_producers: rng.below(3) as usize,
        consumers: rng.between(1, 3) as usize,
        topics: rng.between(1, 3) as usize,
        churn: rng.one_in(2),
        value_bytes: *rng.pick(&[32, 256, 1024]),
        pause_ms: *rng.pick(&[0, 2, 20]),
        rounds_per_producer_id: 40,
        configs,
        all_have_keys: false,
        min_retention: None,
        moves_log_dirs: false,
    }
}

impl Workload for Clients {
    const MIN_ACKNOWLEDGED: u64 = MIN_ACKNOWLEDGED;

    fn acknowledged(&self) -> u64 {
        self.history.borrow().summary().acknowledged
    }

    fn crashed(&self, crashes: u64) {
        self.crashes.set(crashes);
    }

    fn clocks_jump(&self) -> bool {
        self.load.clocks_may_jump()
    }

    fn stop(&self) {
        self.stopping.set(true);
    }

    fn have_stopped(&self) -> bool {
        self.running.get() == 0
    }

    fn report_stuck(&self, description: &str) {
        self.history.borrow_mut().report_violation(Rule::Stuck, None, description.to_owned());
    }

    fn random_sizes(rng: &mut TestRng) -> (u64, u64) {
        random_sizes(rng)
    }

    fn probe(self: Rc<Self>, cluster: &Cluster, is_excused: &dyn Fn(&str) -> bool) {
        let clients = self.clone();
        let topics = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut connection = Connection::open(&io, clients.address, clients.crashes.get()).await?;
            list_topics(&mut connection).await
        });
        let topics = topics.unwrap_or_default();
        let mut all: Vec<(Topic, i32)> =
            topics.iter().flat_map(|topic| (0..topic.partitions).map(|index| (topic.clone(), index))).collect();
        all.retain(|(topic, index)| !is_excused(&format!("{}-{index}", topic.name)));
        let clients = self.clone();
        let probed = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut connection = Connection::open(&io, clients.address, clients.crashes.get()).await?;
            let mut stuck = Vec::new();
            for (topic, index) in all {
                let rejected = append_one(&clients, &io, &mut connection, &topic, index).await?;
                stuck.extend(rejected.map(|error| (partition_key(topic.id, index), error)));
            }
            Ok::<_, ConnectionLost>(stuck)
        });
        // The broker may still exit because of an earlier fault.
        if probed.is_err() && cluster.is_running() {
            self.report_stuck("a connection was lost while no faults were active");
        }
        for (partition_id, error) in probed.unwrap_or_default() {
            let description = format!("the partition rejects writes while no faults are active: {error:?}");
            self.history.borrow_mut().report_violation(Rule::Stuck, Some(partition_id), description);
        }
    }

    /// Reads every partition in full and reports missing records.
    fn sweep(self: Rc<Self>, cluster: &Cluster) {
        let clients = self.clone();
        clients.history.borrow_mut().begin_sweep();
        let topics = cluster.world.block_on(cluster.clients, move |io| async move {
            let mut connection = Connection::open(&io, clients.address, clients.crashes.get()).await.ok()?;
            let topics = list_topics(&mut connection).await.ok()?;
            for topic in &topics {
                let partitions = 0..topic.partitions;
                let mut followed: Vec<_> =
                    partitions.map(|index| FetchPosition::new(topic.name.clone(), topic.id, index)).collect();
                while fetch(&clients, &mut connection, &mut followed, (17, 0, 1 << 20)).await.ok()? {}
            }
            Some(topics.into_iter().map(|topic| topic.id.0).collect::<BTreeSet<_>>())
        });
        match topics {
            Some(topics) => self.history.borrow_mut().end_sweep(&topics),
            None => self.report_stuck("the connection was lost during the final read"),
        }
    }
}

/// Builds the seed's outcome, setting aside the violations that the ledger attributes to injected corruption.
fn check_run(mut run: SeedRun<Clients>) -> Outcome {
    run.ledger.close(&run.cluster.world, run.cluster.broker);
    let history = run.clients.history.take();
    let (summary, broken) = history.finish();
    let mut excused: BTreeMap<LossCause, BTreeSet<(Option<Partition>, i64)>> = BTreeMap::new();
    let mut violations = Vec::new();
    for violation in broken {
        let loss_cause = loss_cause(&run, &violation);
        tracing::debug!(?loss_cause, "{violation}");
        match loss_cause {
            Some(loss_cause) => {
                excused.entry(loss_cause).or_default().insert((violation.partition, violation.offset));
            }
            None => violations.push(violation),
        }
    }
    let excused = excused.into_iter().map(|(loss_cause, records)| (loss_cause, records.len() as u64)).collect();
    let world = &run.cluster.world;
    Outcome {
        summary,
        crashes: run.crashes,
        starts: run.starts,
        coverage: world.coverage(),
        excused,
        violations,
        trace: world.trace_hash(),
        virtual_time: world.now().since(Instant::default()),
        tally: BTreeMap::new(),
    }
}

fn loss_cause(run: &SeedRun<Clients>, violation: &Violation) -> Option<LossCause> {
    let partition = violation.partition?;
    let directory = run.clients.directory(partition);
    let was_reported = violation.description.ends_with("CORRUPT_MESSAGE");
    let of_value = |value| {
        let since = run.clients.crashes_when_observed(value);
        run.ledger.loss_cause(partition, &directory, violation.offset, since, was_reported)
    };
    match (violation.rule, violation.value) {
        // A loss must be reported, unless it is indistinguishable from a write that never became durable.
        (Rule::Lost, Some(value)) => of_value(value),
        (Rule::Corrupt, Some(value)) if was_reported => of_value(value),
        // A record of which no client knew.
        (Rule::Corrupt, None) if was_reported => {
            let in_segment = run.ledger.is_segment_corrupt(partition, &directory, violation.offset);
            let in_journal = run.ledger.is_any_journal_corrupt().then_some(LossCause::Journal);
            if in_segment { Some(LossCause::Segment) } else { in_journal }
        }
        // The next batch rewrites the active segment's last block, which repairs it.
        (Rule::Changed, _)
            if was_reported && run.ledger.is_segment_corrupt(partition, &directory, violation.offset) =>
        {
            Some(LossCause::Segment)
        }
        // Everything after a journal's corrupt end is treated as never written.
        (Rule::Changed | Rule::WentBack | Rule::Order, _) => run.ledger.was_ambiguous().then_some(LossCause::Tail),
        // The producer state was lost together with the record.
        (Rule::Duplicate | Rule::Hole, _) => run.ledger.is_affected(&directory).then_some(LossCause::Journal),
        (Rule::Phantom, _) => {
            let others = run.ledger.may_hold_foreign_records(partition, &directory, violation.offset);
            others.then_some(LossCause::Segment)
        }
        _ => None,
    }
}
