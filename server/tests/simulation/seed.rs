//! The produce/consume workload. Each seed crashes and restarts a broker under load and faults, runs it without faults,
//! and checks the client history.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use checker::{Partition, Rule, Summary, Violation};
use engine::io::Instant;
use engine::io::sim::{Coverage, Faults};

use crate::chance::Chance;
use crate::clients::{Clients, Load, Topic, list_topics, place};
use crate::cluster::{Cluster, Layout};
use crate::connection::{Connection, Lost};
use crate::consumer::{Followed, fetch};
use crate::ledger::Excuse;
use crate::lives::{Run, Workload};
use crate::producer::append_one;
use crate::setting;

/// Minimum number of acknowledged records per seed.
pub(crate) const LEAST_ACKNOWLEDGED: u64 = 1_000;
/// Random stream that picks the journal bypass threshold.
const PAST_JOURNAL: u64 = 101;
/// Random stream that picks how long producers keep their ids.
const IDS: u64 = 103;
/// Random stream that picks the file descriptor limit.
const DESCRIPTORS: u64 = 104;
/// Random stream that decides whether batches may exceed a regular journal file.
const LARGE_BATCHES: u64 = 105;
/// Random stream that decides whether topics are compacted.
const COMPACTION: u64 = 106;
/// Random stream that picks the retention settings.
const RETENTION: u64 = 107;
/// Random stream that picks the number of data directories.
const DATA_DIRS: u64 = 108;
/// Random stream for descriptor and memory exhaustion.
const STREAM_OF_LACKS: u64 = 102;
const LACKS: u64 = 1;

/// Random stream for lost, truncated and unreadable files. The next stream decides whether segments are spared.
const STREAM_OF_HARM: u64 = 103;

/// The result of one seed.
pub(crate) struct Outcome {
    pub(crate) summary: Summary,
    pub(crate) crashes: u64,
    pub(crate) starts: u64,
    pub(crate) coverage: Coverage,
    /// Number of acknowledged or fetched records whose loss is explained by injected corruption, by cause.
    pub(crate) excused: BTreeMap<Excuse, u64>,
    pub(crate) violations: Vec<Violation>,
    pub(crate) trace: u64,
    /// Virtual duration of the seed.
    pub(crate) lived: Duration,
    /// Additional counters, by name.
    pub(crate) tally: BTreeMap<&'static str, u64>,
}

/// Runs the workload for one seed.
pub(crate) fn live(seed: u64) -> Outcome {
    let mut chance = Chance::new(seed, 0);
    let damage = seed % 2 == 1;
    let ready = Rc::new(Cell::new(false));
    let mut faults = draw_faults(seed, damage, &mut chance, ready.clone());
    let mut layout = draw_layout(&mut chance);
    layout.past_journal_bytes = *Chance::new(seed, PAST_JOURNAL).pick(&[None, Some(1), Some(1500), Some(6000)]);
    layout.segment_descriptors = *Chance::new(seed, DESCRIPTORS).pick(&[None, None, Some(4), Some(8), Some(16)]);
    // Seeds with corruption do not move logs: the ledger expects records in the files they were written to.
    layout.data_dirs = if damage { 1 } else { *Chance::new(seed, DATA_DIRS).pick(&[1, 2, 3]) };
    let is_compacted = !damage && Chance::new(seed, COMPACTION).one_in(3);
    let mut retention = Chance::new(seed, RETENTION);
    let is_retained = retention.one_in(3);
    if is_compacted || is_retained {
        let settings = [("log.cleaner.backoff.ms", "50"), ("log.retention.check.interval.ms", "100")];
        layout.settings.extend(settings.map(|(name, value)| (name.to_owned(), value.to_owned())));
    }
    let are_moved = layout.data_dirs > 1;
    let mut load =
        Load { are_moved, rounds_of_id: *Chance::new(seed, IDS).pick(&[40, 40, 1]), ..draw_load(&mut chance) };
    if Chance::new(seed, LARGE_BATCHES).one_in(6) {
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
    let cluster = Cluster::new(seed, faults, layout, ready);
    crate::guarded::prepare(&cluster);
    let clients = Clients::new(seed, load, cluster.address, damage);
    clients.start(&cluster.world.io(cluster.clients, 0));
    let mut run = Run::new(cluster, clients, chance);
    let mut harm = Chance::new(seed, STREAM_OF_HARM);
    run.harm = (damage && harm.one_in(3)).then_some(harm);
    run.hard_times();
    run.peace();
    judge(run)
}

/// Returns the simulator's swarm faults, with the rare classes amplified in some seeds. Each such fault ends a broker
/// run, and a seed has few runs.
pub(crate) fn draw_faults(seed: u64, damage: bool, chance: &mut Chance, ready: Rc<Cell<bool>>) -> Faults {
    let mut faults = Faults::swarm(seed, damage);
    let mirror = *chance.pick(&["-a", "-b"]);
    let more_damage = *chance.pick(&[1.0, 5.0, 25.0]);
    faults.lost_write *= more_damage;
    faults.misdirected_write *= more_damage;
    draw_lacks(seed, &mut faults);
    // A corrupt segment block loses far more records than a corrupt journal block.
    let spares_segments = Chance::new(seed, STREAM_OF_HARM + 1).one_in(2);
    let spared = move |path: &Path| spares_segments && path.extension().is_some_and(|extension| extension == "log");
    let filter = move |path: &Path| may_be_damaged(path, mirror, ready.get()) && !spared(path);
    faults.damage_filter = Some(Rc::new(filter));
    let more = *chance.pick(&[1.0, 1.0, 5.0, 20.0]);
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
pub(crate) fn draw_lacks(seed: u64, faults: &mut Faults) {
    if setting("LACKS").unwrap_or(LACKS) == 1 {
        let mut lacks = Chance::new(seed, STREAM_OF_LACKS);
        faults.no_descriptors = if lacks.one_in(3) { 0.02 * lacks.below(100) as f64 / 100.0 } else { 0.0 };
        faults.no_memory = if lacks.one_in(3) { 0.001 * lacks.below(100) as f64 / 100.0 } else { 0.0 };
    }
}

/// Returns whether the simulator may corrupt `path`.
///
/// Only one copy of a mirrored file is corrupted, because losing both merely prevents startup. Journals are corrupted
/// only while the broker serves: the ledger inspects them at a crash and would miss corruption between the crash and
/// recovery.
fn may_be_damaged(path: &Path, mirror: &str, ready: bool) -> bool {
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let mirrored = name.starts_with("log-") || name.starts_with("checkpoint-");
    let is_journal = name.ends_with(".journal");
    if mirrored {
        name.trim_end_matches(".new").ends_with(mirror)
    } else {
        name.contains('.') && (ready || !is_journal)
    }
}

fn draw_sizes(chance: &mut Chance) -> (u64, u64) {
    let journal_bytes = 8 * *chance.pick(&[64 << 10, 64 << 10, 128 << 10, 256 << 10, 1 << 20]);
    (journal_bytes, *chance.pick(&[16 << 10, 128 << 10, 32 << 20]))
}

fn draw_layout(chance: &mut Chance) -> Layout {
    let (journal_bytes, memory_bytes) = draw_sizes(chance);
    let settings = BTreeMap::new();
    Layout {
        journal_bytes,
        memory_bytes,
        settings,
        past_journal_bytes: None,
        snapshot_after_bytes: None,
        segment_descriptors: None,
        data_dirs: 1,
    }
}

fn draw_load(chance: &mut Chance) -> Load {
    let mut configs = vec![("message.timestamp.after.max.ms".to_owned(), i64::MAX.to_string())];
    if chance.one_in(3) {
        configs.push(("segment.ms".to_owned(), chance.pick(&["50", "1000"]).to_string()));
    }
    if chance.one_in(4) {
        configs.push(("message.timestamp.type".to_owned(), "LogAppendTime".to_owned()));
    }
    Load {
        idempotent_producers: chance.between(1, 4) as usize,
        plain_producers: chance.below(3) as usize,
        consumers: chance.between(1, 3) as usize,
        topics: chance.between(1, 3) as usize,
        churn: chance.one_in(2),
        value_bytes: *chance.pick(&[32, 256, 1024]),
        pause_ms: *chance.pick(&[0, 2, 20]),
        rounds_of_id: 40,
        configs,
        all_have_keys: false,
        keeps: None,
        are_moved: false,
    }
}

impl Workload for Clients {
    const LEAST_ACKNOWLEDGED: u64 = LEAST_ACKNOWLEDGED;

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

    fn stuck(&self, what: &str) {
        self.history.borrow_mut().broken(Rule::Stuck, None, what.to_owned());
    }

    fn draw_sizes(chance: &mut Chance) -> (u64, u64) {
        draw_sizes(chance)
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
                let refused = append_one(&clients, &io, &mut connection, &topic, index).await?;
                stuck.extend(refused.map(|error| (place(topic.id, index), error)));
            }
            Ok::<_, Lost>(stuck)
        });
        // The broker may still exit because of an earlier fault.
        if probed.is_err() && cluster.is_running() {
            self.stuck("a connection was lost while no faults were active");
        }
        for (place, error) in probed.unwrap_or_default() {
            let what = format!("the partition rejects writes while no faults are active: {error:?}");
            self.history.borrow_mut().broken(Rule::Stuck, Some(place), what);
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
                    partitions.map(|index| Followed::new(topic.name.clone(), topic.id, index)).collect();
                while fetch(&clients, &mut connection, &mut followed, (17, 0, 1 << 20)).await.ok()? {}
            }
            Some(topics.into_iter().map(|topic| topic.id.0).collect::<BTreeSet<_>>())
        });
        match topics {
            Some(topics) => self.history.borrow_mut().end_sweep(&topics),
            None => self.stuck("the connection was lost during the final read"),
        }
    }
}

/// Builds the seed's outcome, setting aside the violations that the ledger attributes to injected corruption.
fn judge(mut run: Run<Clients>) -> Outcome {
    run.ledger.close(&run.cluster.world, run.cluster.broker);
    let history = run.clients.history.take();
    let (summary, broken) = history.finish();
    let mut excused: BTreeMap<Excuse, BTreeSet<(Option<Partition>, i64)>> = BTreeMap::new();
    let mut violations = Vec::new();
    for violation in broken {
        let excuse = excuse(&run, &violation);
        tracing::debug!(?excuse, "{violation}");
        match excuse {
            Some(excuse) => {
                excused.entry(excuse).or_default().insert((violation.partition, violation.offset));
            }
            None => violations.push(violation),
        }
    }
    let excused = excused.into_iter().map(|(excuse, records)| (excuse, records.len() as u64)).collect();
    let world = &run.cluster.world;
    Outcome {
        summary,
        crashes: run.crashes,
        starts: run.starts,
        coverage: world.coverage(),
        excused,
        violations,
        trace: world.trace_hash(),
        lived: world.now().since(Instant::default()),
        tally: BTreeMap::new(),
    }
}

fn excuse(run: &Run<Clients>, violation: &Violation) -> Option<Excuse> {
    let partition = violation.partition?;
    let directory = run.clients.directory(partition);
    let told = violation.what.ends_with("CORRUPT_MESSAGE") || violation.what.ends_with("CORRUPT_MESSAGE was");
    let of_value = |value| {
        let since = run.clients.known_since(value);
        run.ledger.excuse(partition, &directory, violation.offset, since, told)
    };
    match (violation.rule, violation.value) {
        // A loss must be reported, unless it is indistinguishable from a write that never became durable.
        (Rule::Lost, Some(value)) => of_value(value),
        (Rule::Corrupt, Some(value)) if told => of_value(value),
        // A record of which no client knew.
        (Rule::Corrupt, None) if told => {
            let in_segment = run.ledger.is_segment_damaged(partition, &directory, violation.offset);
            let in_journal = run.ledger.is_any_journal_damaged().then_some(Excuse::Journal);
            if in_segment { Some(Excuse::Segment) } else { in_journal }
        }
        // The next batch rewrites the active segment's last block, which repairs it.
        (Rule::Changed, _) if told && run.ledger.is_segment_damaged(partition, &directory, violation.offset) => {
            Some(Excuse::Segment)
        }
        // Everything after a journal's corrupt end is treated as never written.
        (Rule::Changed | Rule::WentBack | Rule::Order, _) => run.ledger.was_ambiguous().then_some(Excuse::Tail),
        // The producer state was lost together with the record.
        (Rule::Duplicate | Rule::Hole, _) => run.ledger.is_touched(&directory).then_some(Excuse::Journal),
        (Rule::Phantom, _) => {
            let others = run.ledger.may_hold_others_records(partition, &directory, violation.offset);
            others.then_some(Excuse::Segment)
        }
        _ => None,
    }
}
