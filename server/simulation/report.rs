//! Runs many seeds in parallel and aggregates their results.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use engine_runtime::io::sim::{Coverage, FaultClass};

use crate::ledger::LossCause;
use crate::replicated::combined::features::PairCoverage;
use crate::seed::Outcome;

/// Describes a seeded workload.
#[derive(Clone, Copy)]
pub(crate) struct WorkloadSpec {
    /// Runs one seed.
    pub(crate) run_seed: fn(u64) -> Outcome,
    /// Minimum number of acknowledgements for a seed to pass.
    pub(crate) min_acknowledged: u64,
    /// Returns true for the fault classes that many seeds must trigger.
    pub(crate) injects: fn(FaultClass) -> bool,
    /// The entries of the tally that many seeds must reach.
    pub(crate) situations: &'static [&'static str],
}

/// Returns true for the faults that a seed can choose. Only the injection tests use planned faults.
pub(crate) fn any_fault(class: FaultClass) -> bool {
    class != FaultClass::Planned
}

/// Like [`any_fault`], but without the corruption of data at rest.
pub(crate) fn any_but_corruption(class: FaultClass) -> bool {
    use FaultClass::*;
    any_fault(class)
        && !matches!(
            class,
            BitFlip | LostWrite | MisdirectedWrite | Unreadable | UnreadableRead | LostFile | ShortenedFile
        )
}

/// Minimum number of seeds at which every fault class is required to have fired.
const SEEDS_FOR_COVERAGE: u64 = 100;
/// Minimum number of seeds at which every pair of features is required to have occurred together.
const SEEDS_FOR_PAIRS: u64 = 1_000;
/// Maximum number of violations printed per seed.
const MAX_PRINTED_VIOLATIONS: usize = 6;

/// Aggregated results of many seeds.
pub(crate) struct Report {
    /// Name of the test function, used in the replay command.
    test: &'static str,
    kind: WorkloadSpec,
    seeds: u64,
    sent: u64,
    acknowledged: u64,
    read: u64,
    crashes: u64,
    starts: u64,
    coverage: Coverage,
    excused: BTreeMap<LossCause, u64>,
    failed: Vec<(u64, Vec<String>)>,
    /// Total virtual time of the passing seeds.
    virtual_time: Duration,
    /// The sum of the traces of the passing seeds. It is equal in two builds if the seeds have the same histories.
    trace: u64,
    tally: BTreeMap<&'static str, u64>,
    /// Only the combined workload has features.
    pairs: Option<PairCoverage>,
}

/// The name in [`Outcome::tally`] by which a seed shows that it has made planned moves in place of crashes.
pub(crate) const PLANNED_MOVES: &str = "planned moves";

/// Runs one seed and returns its outcome or its violations. A panic counts as a violation.
pub(crate) fn check_seed(kind: WorkloadSpec, seed: u64) -> Result<Outcome, Vec<String>> {
    let outcome = catch_unwind(AssertUnwindSafe(|| (kind.run_seed)(seed)));
    let outcome = outcome.map_err(|panic| vec![format!("panic: {}", panic_message(&*panic))])?;
    let mut failures: Vec<_> = outcome.violations.iter().map(ToString::to_string).collect();
    let misses_crash = outcome.crashes == 0 && !outcome.tally.contains_key(PLANNED_MOVES);
    if failures.is_empty() && (outcome.summary.acknowledged < kind.min_acknowledged || misses_crash) {
        failures.push("too little was acknowledged, or nothing crashed".to_owned());
    }
    if failures.is_empty() { Ok(outcome) } else { Err(failures) }
}

/// Extracts the message from a panic payload.
pub(crate) fn panic_message(panic: &(dyn std::any::Any + Send)) -> &str {
    panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied()).unwrap_or_default()
}

/// Runs all `seeds` on `threads` threads.
pub(crate) fn run_seeds(test: &'static str, kind: WorkloadSpec, seeds: Range<u64>, threads: usize) -> Report {
    let next = AtomicU64::new(seeds.start);
    let report = Mutex::new(Report::new(test, kind, seeds.end - seeds.start));
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(seed) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|seed| *seed < seeds.end) {
                    let outcome = check_seed(kind, seed);
                    report.lock().expect("the lock is not poisoned").add(seed, outcome);
                }
            });
        }
    });
    let mut report = report.into_inner().expect("the lock is not poisoned");
    report.failed.sort();
    report
}

impl Report {
    fn new(test: &'static str, kind: WorkloadSpec, seeds: u64) -> Report {
        Report {
            test,
            kind,
            seeds,
            sent: 0,
            acknowledged: 0,
            read: 0,
            crashes: 0,
            starts: 0,
            coverage: Coverage::default(),
            excused: BTreeMap::new(),
            failed: Vec::new(),
            virtual_time: Duration::ZERO,
            trace: 0,
            tally: BTreeMap::new(),
            pairs: (test == "features_work_in_combination").then(PairCoverage::default),
        }
    }

    fn add(&mut self, seed: u64, outcome: Result<Outcome, Vec<String>>) {
        match outcome {
            Ok(outcome) => {
                self.sent += outcome.summary.sent;
                self.acknowledged += outcome.summary.acknowledged;
                self.read += outcome.summary.read;
                self.crashes += outcome.crashes;
                self.starts += outcome.starts;
                self.virtual_time += outcome.virtual_time;
                self.trace = self.trace.wrapping_add(outcome.trace);
                self.coverage.merge(&outcome.coverage);
                self.pairs.iter_mut().for_each(|pairs| pairs.add(&outcome.tally));
                for (description, times) in outcome.tally {
                    *self.tally.entry(description).or_default() += times;
                }
                for (excuse, records) in outcome.excused {
                    *self.excused.entry(excuse).or_default() += records;
                }
            }
            Err(failures) => {
                let printed: Vec<_> = failures.iter().take(MAX_PRINTED_VIOLATIONS).map(String::as_str).collect();
                println!("seed {seed} ({} violations): {}", failures.len(), printed.join("; "));
                self.failed.push((seed, failures));
            }
        }
    }

    /// Returns the reasons to fail the test: failed seeds, fault classes that never fired, situations of relaxed
    /// topics that no seed has reached, and too many losses attributed to corruption.
    pub(crate) fn failures(&self) -> Vec<String> {
        let failed = self.failed.iter().map(|(seed, failures)| {
            let test = self.test;
            format!("seed {seed}: {} (SEED={seed} cargo test --workspace --test simulation {test})", failures[0])
        });
        let all_classes = self.seeds >= SEEDS_FOR_COVERAGE;
        let missing =
            self.coverage.iter().filter(|(class, times)| *times == 0 && all_classes && (self.kind.injects)(*class));
        let missing = missing.map(|(class, _)| format!("{class:?} never happened"));
        let excused: u64 = self.excused.values().sum();
        // Allow 2%: one lost segment can hold 1% of the records written by 200 seeds.
        let too_many = (excused * 50 > self.acknowledged && all_classes)
            .then(|| format!("too many lost records are attributed to injected corruption: {excused}"));
        let pairs = self.pairs.iter().filter(|_| self.seeds >= SEEDS_FOR_PAIRS).flat_map(PairCoverage::missing);
        let situations = self.kind.situations.iter().filter(|_| all_classes);
        let unreached = situations.filter(|name| !self.tally.contains_key(*name)).map(|name| format!("no {name}"));
        failed.chain(missing).chain(unreached).chain(pairs).chain(too_many).collect()
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(
            f,
            "{} seeds, {} failed: {} values sent, {} acknowledged, {} read, {} starts, {} crashes",
            self.seeds,
            self.failed.len(),
            self.sent,
            self.acknowledged,
            self.read,
            self.starts,
            self.crashes
        )?;
        let tally: Vec<_> = self.tally.iter().map(|(description, times)| format!("{times} {description}")).collect();
        writeln!(
            f,
            "{:.1} hours of virtual time{}{}",
            self.virtual_time.as_secs_f64() / 3600.0,
            if tally.is_empty() { "" } else { ": " },
            tally.join(", ")
        )?;
        let excused: u64 = self.excused.values().sum();
        let share = excused as f64 * 100.0 / self.acknowledged.max(1) as f64;
        writeln!(f, "lost to injected corruption: {excused} records, {share:.3} %: {:?}", self.excused)?;
        writeln!(f, "trace: {:016x}", self.trace)?;
        let classes: Vec<_> = self.coverage.iter().map(|(class, times)| format!("{class:?} {times}")).collect();
        write!(f, "faults: {}", classes.join(", "))?;
        self.pairs.iter().try_for_each(|pairs| write!(f, "\nseeds in which two features occurred together:\n{pairs}"))
    }
}
