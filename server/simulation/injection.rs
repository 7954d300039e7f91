//! Systematic error injection: short scripts in which the n-th disk operation fails, for each n.
//!
//! Random faults rarely hit the one operation that matters a few steps later, for example a failed flush right after a
//! segment roll, followed by a power loss. So each script first runs without errors to count its disk operations, and
//! then once per operation and error.
//!
//! The script continues after the error. The broker must outlast resource exhaustion by itself; after an I/O error it
//! may exit and is restarted. At the end a power loss discards everything unflushed. The restarted broker must have all
//! acknowledged data and accept more.
//!
//! By default every 13th operation fails, starting at `FROM`. `EVERY=1 cargo test --profile sim --workspace --test
//! simulation injection -- --include-ignored` covers all of them. `SCRIPT` selects one script, `CODE` one error and
//! `NTH` one operation.

pub(crate) mod full;
pub(crate) mod stuck;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use Step::{Append, Commit, Create, Delete, DeleteRecords, Restart, Transaction, Wait};
use engine::node::BypassPolicy;
use engine_runtime::io::buffer::Buffer;
use engine_runtime::io::sim::{CrashKind, FaultClass, Faults};
use engine_runtime::io::{Class, Io, OpenMode};

use crate::cluster::{BrokerOptions, Cluster, DATA_DIR};
use crate::scripted_client::{AckedState, ScriptedClient, Step};
use crate::{env_number, init_logging, use_virtual_log_time};

/// How long a step may take before it counts as stuck, in virtual time.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a step is tried on a disk that stays full.
const FULL_DISK_TIMEOUT: Duration = Duration::from_secs(2);
/// Time after which all of the broker's pending retries have finished.
const SETTLE_TIME: Duration = Duration::from_secs(4);
const BLOCK: u64 = 4096;
/// How often a client task checks whether it was cancelled.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum startup time, in virtual time.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// A `segment.ms` so long that segments roll only by size.
const NO_ROLL_MS: &str = "604800000";

/// A broker configuration and the steps to run against it.
struct Script {
    name: &'static str,
    shards: usize,
    journal_bytes: u64,
    journal_bypass: BypassPolicy,
    steps: &'static [Step],
}

const fn script(name: &'static str, shards: usize, steps: &'static [Step]) -> Script {
    Script { name, shards, journal_bytes: 512 << 10, journal_bypass: BypassPolicy::Off, steps }
}

/// Builds a script with the smallest journal that fits a coordinator's largest batch.
const fn coordinator_script(name: &'static str, shards: usize, steps: &'static [Step]) -> Script {
    Script { journal_bytes: 1 << 20, ..script(name, shards, steps) }
}

/// All scripts. A 512 KiB journal has 64 KiB files, so a few 20 kB batches trigger a checkpoint.
const SCRIPTS: [Script; 15] = [
    script("drain", 1, &[Create("t", 1, NO_ROLL_MS), Append("t", 0, 12, 20_000), Wait(1500), Append("t", 0, 2, 100)]),
    script(
        "segment_roll",
        1,
        &[Create("t", 1, "20"), Append("t", 0, 8, 20_000), Wait(100), Append("t", 0, 8, 20_000), Wait(1500)],
    ),
    script(
        "recreate",
        1,
        &[
            Create("t", 2, NO_ROLL_MS),
            Append("t", 0, 8, 20_000),
            Delete("t"),
            Create("t", 2, NO_ROLL_MS),
            Append("t", 1, 8, 20_000),
        ],
    ),
    script("full_journal", 1, &[Create("t", 3, NO_ROLL_MS), Append("t", 0, 30, 20_000), Append("t", 1, 6, 20_000)]),
    // A 40,000-byte batch does not fit a regular journal file. Smaller batches follow after the restart.
    script(
        "large_batches",
        2,
        &[
            Create("t", 2, NO_ROLL_MS),
            Append("t", 0, 1, 100),
            Append("t", 0, 2, 40_000),
            Append("t", 1, 1, 90_000),
            Append("t", 0, 1, 100),
            Append("t", 1, 1, 60_000),
            Restart(Some(CrashKind::Kill), 1),
            Append("t", 0, 1, 70_000),
            Append("t", 0, 1, 100),
        ],
    ),
    script(
        "idle_and_hot",
        1,
        &[Create("t", 2, NO_ROLL_MS), Append("t", 1, 2, 50), Append("t", 0, 16, 20_000), Append("t", 1, 1, 50)],
    ),
    script(
        "other_cores",
        3,
        &[
            Create("t", 4, NO_ROLL_MS),
            Append("t", 0, 3, 5_000),
            Append("t", 3, 3, 5_000),
            Restart(Some(CrashKind::Kill), 1),
            Append("t", 1, 3, 5_000),
            Restart(Some(CrashKind::TotalPowerLoss), 2),
            Append("t", 2, 3, 5_000),
        ],
    ),
    script(
        "clean_stop",
        2,
        &[
            Create("t", 2, NO_ROLL_MS),
            Append("t", 0, 2, 9_000),
            Restart(None, 2),
            Append("t", 1, 2, 9_000),
            Restart(None, 1),
        ],
    ),
    coordinator_script(
        "groups",
        1,
        &[Create("t", 1, NO_ROLL_MS), Append("t", 0, 1, 10), Commit("t", 1), Commit("t", 2), Wait(200)],
    ),
    coordinator_script(
        "groups_restart",
        2,
        &[Create("t", 1, NO_ROLL_MS), Commit("t", 1), Restart(Some(CrashKind::TotalPowerLoss), 1), Commit("t", 2)],
    ),
    coordinator_script(
        "transactions",
        1,
        &[Create("t", 2, NO_ROLL_MS), Transaction("t", true), Transaction("t", false), Transaction("t", true)],
    ),
    coordinator_script(
        "transactions_drained",
        2,
        &[
            Create("t", 2, "20"),
            Transaction("t", false),
            Append("t", 0, 8, 20_000),
            Wait(600),
            Transaction("t", true),
            Append("t", 0, 8, 20_000),
        ],
    ),
    script(
        "delete_records",
        1,
        &[
            Create("t", 1, "20"),
            Append("t", 0, 8, 20_000),
            Wait(100),
            Append("t", 0, 8, 20_000),
            DeleteRecords("t", 10),
            Append("t", 0, 8, 20_000),
            Wait(1500),
        ],
    ),
    script(
        "many_topics",
        2,
        &[
            Create("a", 8, NO_ROLL_MS),
            Create("b", 8, NO_ROLL_MS),
            Delete("a"),
            Create("c", 8, NO_ROLL_MS),
            Append("b", 7, 1, 10),
            Delete("b"),
            Append("c", 2, 1, 10),
        ],
    ),
    Script {
        journal_bypass: BypassPolicy::MinBatch(6000),
        ..script(
            "journal_bypass",
            1,
            &[Create("t", 2, NO_ROLL_MS), Append("t", 0, 3, 20_000), Append("t", 0, 3, 100), Append("t", 1, 6, 20_000)],
        )
    },
];

const BAD_FILE: Script = coordinator_script(
    "bad_file",
    1,
    &[Create("t", 2, NO_ROLL_MS), Transaction("t", false), Append("t", 0, 8, 20_000), Append("t", 1, 2, 20_000)],
);

/// A fault applied to a file while the broker is stopped.
#[derive(Debug, Clone, Copy)]
enum FileFault {
    Lost,
    Truncated,
    /// The last block is unreadable until it is rewritten.
    Unreadable,
    /// The last block is permanently unreadable.
    PermanentlyUnreadable,
    FullyUnreadable,
}

/// The error that a failed disk operation returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InjectedError {
    NoSpace,
    NoDescriptor,
    NoMemory,
    Broken,
}

impl InjectedError {
    const ALL: [InjectedError; 4] =
        [InjectedError::NoSpace, InjectedError::NoDescriptor, InjectedError::NoMemory, InjectedError::Broken];

    fn code(self) -> i32 {
        match self {
            InjectedError::NoSpace => libc::ENOSPC,
            InjectedError::NoDescriptor => libc::EMFILE,
            InjectedError::NoMemory => libc::ENOMEM,
            InjectedError::Broken => libc::EIO,
        }
    }
}

/// One execution of a script.
struct ScriptRun {
    script: &'static Script,
    cluster: Cluster,
    acked: Rc<AckedState>,
    shards: usize,
    /// The error injected in this run, if any.
    error: Option<InjectedError>,
    /// Number of times the broker exited by itself.
    exits: u64,
}

/// Statistics of a successful script run.
struct RunStats {
    operations: u64,
    /// Whether the error was actually injected.
    injected: bool,
    exits: u64,
}

impl ScriptRun {
    fn new(script: &'static Script, number: u64) -> ScriptRun {
        let options = BrokerOptions {
            journal_bytes: script.journal_bytes,
            memory_bytes: 1 << 20,
            settings: [("offsets.topic.num.partitions", "2"), ("transaction.state.log.num.partitions", "2")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            journal_bypass: script.journal_bypass,
            snapshot_after_bytes: None,
            segment_descriptors: None,
            journal_grows: false,
            data_dirs: 1,
        };
        let cluster = Cluster::new(number, Faults::none(), options, Rc::default());
        use_virtual_log_time(&cluster.world);
        ScriptRun { script, cluster, acked: Rc::default(), shards: script.shards, error: None, exits: 0 }
    }

    /// Runs the script, cuts the power, restarts and checks the data. `fault` gives the index of the failing operation
    /// and its error.
    fn execute(mut self, fault: Option<(u64, InjectedError)>) -> Result<RunStats, String> {
        if let Some((nth, error)) = fault {
            self.error = Some(error);
            self.cluster.world.fail_operations(self.cluster.broker, nth..nth + 1, error.code());
        }
        self.cluster.start(self.shards, false);
        for step in self.script.steps {
            self.step(*step)?;
        }
        self.run_until(SETTLE_TIME, || false)?;
        let operations = self.cluster.world.disk_operations(self.cluster.broker);
        self.crash(CrashKind::TotalPowerLoss);
        self.cluster.world.fail_operations(self.cluster.broker, 0..0, 0);
        self.start_without_faults()?;
        self.check(true)?;
        let injected = self.cluster.world.coverage().count(FaultClass::Planned) > 0;
        Ok(RunStats { operations, injected, exits: self.exits })
    }

    fn crash(&mut self, kind: CrashKind) {
        self.cluster.world.crash(self.cluster.broker, kind);
        self.cluster.world.run_for(Duration::from_millis(1));
        self.cluster.take_failures();
    }

    /// Lists the files under a subdirectory of the data directory.
    fn files(&self, dir: &str) -> Vec<PathBuf> {
        let dir = Path::new(DATA_DIR).join(dir);
        let files = self.cluster.world.files(self.cluster.broker).into_iter();
        files.map(|(path, _)| path).filter(|path| path.starts_with(&dir)).collect()
    }

    /// Starts the broker and waits until it is ready.
    fn start_without_faults(&mut self) -> Result<(), String> {
        let (world, cluster) = (&self.cluster.world, &self.cluster);
        cluster.start(self.shards, false);
        world.run_until(START_TIMEOUT, || cluster.is_ready() || !cluster.is_running());
        let is_up = cluster.is_ready() && cluster.is_running();
        if is_up { Ok(()) } else { Err(format!("the broker failed to start: {:?}", cluster.take_failures())) }
    }

    fn step(&mut self, step: Step) -> Result<(), String> {
        match step {
            Wait(milliseconds) => self.run_until(Duration::from_millis(milliseconds), || false).map(drop),
            Restart(how, shards) => {
                self.shards = shards;
                self.restart(how)
            }
            step => match self.attempt(step, STEP_TIMEOUT)? {
                true => Ok(()),
                false => Err(format!("{step:?} is stuck")),
            },
        }
    }

    /// Runs a step on a new client. Returns whether it finished within `timeout`.
    fn attempt(&mut self, step: Step, timeout: Duration) -> Result<bool, String> {
        let done = Rc::new(Cell::new(false));
        let io = self.cluster.world.io(self.cluster.clients, 0);
        let mut client = ScriptedClient::new(&io, self.cluster.address);
        let (acked, ended, cancelled) = (self.acked.clone(), done.clone(), Rc::new(Cell::new(false)));
        let (stop, clock) = (cancelled.clone(), io.clone());
        io.spawn(Class::Foreground, async move {
            let work = async {
                client.run_step(&acked, step).await;
                ended.set(true);
            };
            let cancellation = async {
                while !stop.get() {
                    clock.sleep(POLL_INTERVAL).await;
                }
            };
            futures_lite::future::or(work, cancellation).await;
        });
        let result = self.run_until(timeout, || done.get());
        cancelled.set(true);
        result
    }

    fn restart(&mut self, how: Option<CrashKind>) -> Result<(), String> {
        match how {
            Some(kind) => self.crash(kind),
            None => self.stop()?,
        }
        self.cluster.start(self.shards, false);
        Ok(())
    }

    fn stop(&mut self) -> Result<(), String> {
        self.cluster.world.stop(self.cluster.broker);
        let cluster = &self.cluster;
        if !cluster.world.run_until(STEP_TIMEOUT, || !cluster.is_running()) {
            return Err("the broker does not stop".to_owned());
        }
        self.cluster.take_failures();
        Ok(())
    }

    /// Corrupts a file of partition 0, or one copy of a checkpoint, while the broker is stopped. Checks that everything
    /// else keeps working, also after a power loss.
    fn run_with_bad_file(mut self, file_fault: FileFault, suffix: &str, holds_records: bool) -> Result<(), String> {
        self.start_without_faults()?;
        for step in self.script.steps {
            self.step(*step)?;
        }
        self.stop()?;
        let is_match = |path: &Path| {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let is_checkpoint = suffix == "-a" && name.starts_with("checkpoint-");
            name.ends_with(suffix) && (is_checkpoint || path.parent().is_some_and(|parent| parent.ends_with("t-0")))
        };
        let mut files = self.cluster.world.files(self.cluster.broker);
        files.retain(|(path, len)| *len > 0 && is_match(path));
        let (path, len) = files.pop().ok_or_else(|| format!("no file name ends with {suffix}"))?;
        self.file_fault(file_fault, &path, len);
        if holds_records {
            let topic = self.acked.topics.borrow()[0].id.0;
            self.acked.exempt.borrow_mut().insert((topic, 0));
        }
        self.start_without_faults()?;
        self.step(Append("t", 1, 6, 20_000))?;
        // The affected partition may reject this write. The journal must wrap around either way.
        self.attempt(Append("t", 0, 2, 20_000), FULL_DISK_TIMEOUT)?;
        self.step(Append("t", 1, 80, 20_000))?;
        self.run_until(SETTLE_TIME, || false)?;
        self.check(true)?;
        self.crash(CrashKind::TotalPowerLoss);
        self.start_without_faults()?;
        self.check(true)
    }

    fn file_fault(&self, file_fault: FileFault, path: &Path, len: u64) {
        let (world, broker) = (&self.cluster.world, self.cluster.broker);
        let last_block = len.saturating_sub(1) / BLOCK * BLOCK;
        match file_fault {
            FileFault::Lost => world.lose_file(broker, path).expect("the file exists"),
            FileFault::Truncated => world.shorten_file(broker, path, len / 2 / BLOCK * BLOCK).expect("the file exists"),
            FileFault::Unreadable => assert!(world.make_unreadable(broker, path, last_block..len, false)),
            FileFault::PermanentlyUnreadable => assert!(world.make_unreadable(broker, path, last_block..len, true)),
            FileFault::FullyUnreadable => assert!(world.make_unreadable(broker, path, 0..len, true)),
        }
    }

    /// Runs until `done` holds or `limit` passes, restarting the broker after permitted exits. Returns whether `done`
    /// held.
    fn run_until(&mut self, limit: Duration, done: impl Fn() -> bool) -> Result<bool, String> {
        let end = self.cluster.world.now() + limit;
        loop {
            let left = end.since(self.cluster.world.now());
            let cluster = &self.cluster;
            cluster.world.run_until(left, || done() || !cluster.is_running());
            if self.cluster.is_running() {
                return Ok(done());
            }
            self.exits += 1;
            let failures = self.cluster.take_failures();
            let may_exit = !self.cluster.is_ready()
                || self.error == Some(InjectedError::Broken)
                || failures.iter().any(|failure| failure.contains("flush failed"));
            if !may_exit {
                return Err(format!("the broker exited unexpectedly: {failures:?}"));
            }
            if self.exits > 3 {
                return Err(format!("the broker exited repeatedly: {failures:?}"));
            }
            self.cluster.world.run_for(Duration::from_millis(1));
            self.cluster.start(self.shards, false);
        }
    }

    /// Checks that all acknowledged data is readable and, with `check_writable`, that every partition accepts writes.
    fn check(&self, check_writable: bool) -> Result<(), String> {
        let (acked, address) = (self.acked.clone(), self.cluster.address);
        let found: Rc<RefCell<Option<Result<(), String>>>> = Rc::default();
        let result = found.clone();
        let io = self.cluster.world.io(self.cluster.clients, 0);
        let mut client = ScriptedClient::new(&io, address);
        io.spawn(Class::Foreground, async move {
            let outcome = client.check(&acked, check_writable).await;
            *result.borrow_mut() = Some(outcome);
        });
        let cluster = &self.cluster;
        cluster.world.run_until(STEP_TIMEOUT, || found.borrow().is_some() || !cluster.is_running());
        let outcome = found.borrow_mut().take();
        outcome.unwrap_or_else(|| Err(format!("some data is unavailable: {:?}", cluster.take_failures())))
    }
}

/// Totals over all runs of one script.
#[derive(Default)]
struct Tally {
    runs: u64,
    injected: u64,
    exits: u64,
}

/// Runs each script with an error at every `every`th operation and returns the failures. Each worker thread calls
/// `prepare` first.
fn inject_errors(
    errors: &[InjectedError],
    every: u64,
    prepare: impl Fn() + Sync,
    execute: impl Fn(ScriptRun, u64, InjectedError) -> Result<RunStats, String> + Sync,
) -> Vec<String> {
    let tallies = Mutex::new(BTreeMap::<&str, Tally>::new());
    let failures = run_jobs(&jobs(errors, every), prepare, |(number, error, nth)| {
        let script = &SCRIPTS[*number];
        tallies.lock().expect("the lock is not poisoned").entry(script.name).or_default().runs += 1;
        let result = execute(ScriptRun::new(script, *number as u64), *nth, *error)
            .map_err(|description| format!("SCRIPT={} CODE={error:?} NTH={nth}: {description}", script.name))?;
        let mut tallies = tallies.lock().expect("the lock is not poisoned");
        let tally = tallies.entry(script.name).or_default();
        tally.injected += u64::from(result.injected);
        tally.exits += result.exits;
        Ok(())
    });
    for (name, Tally { runs, injected, exits }) in tallies.into_inner().expect("the lock is not poisoned") {
        println!("{name}: {runs} runs, {injected} errors injected, {exits} broker exits");
    }
    failures
}

/// Runs the jobs on worker threads that call `prepare` first. Returns the failures, including panics.
fn run_jobs<J: Sync + std::fmt::Debug>(
    jobs: &[J],
    prepare: impl Fn() + Sync,
    execute: impl Fn(&J) -> Result<(), String> + Sync,
) -> Vec<String> {
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..env_number("THREADS").unwrap_or(2) {
            scope.spawn(|| {
                prepare();
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let result = catch_unwind(AssertUnwindSafe(|| execute(job)));
                    if let Err(description) = result.unwrap_or_else(|_| Err(format!("{job:?}: panicked"))) {
                        failures.lock().expect("the lock is not poisoned").push(description);
                    }
                    #[cfg(feature = "planted")]
                    if failures.lock().expect("the lock is not poisoned").len()
                        >= engine_runtime::planted::max_detections()
                    {
                        break;
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner().expect("the lock is not poisoned");
    failures.sort();
    failures
}

/// Returns the (script index, error, operation index) combinations to run.
fn jobs(errors: &[InjectedError], every: u64) -> Vec<(usize, InjectedError, u64)> {
    let (only, code) = (std::env::var("SCRIPT").ok(), std::env::var("CODE").ok());
    let mut jobs = Vec::new();
    for (number, script) in SCRIPTS.iter().enumerate() {
        if only.as_ref().is_some_and(|only| only != script.name) {
            continue;
        }
        let result = ScriptRun::new(script, number as u64).execute(None);
        let operations = result.unwrap_or_else(|description| panic!("{}: {description}", script.name)).operations;
        println!("{}: {operations} operations", script.name);
        for (index, error) in errors.iter().enumerate() {
            if code.as_ref().is_some_and(|code| *code != format!("{error:?}")) {
                continue;
            }
            let from = (env_number("FROM").unwrap_or(0) + 17 * index as u64) % every;
            let indexes: Vec<u64> = match env_number("NTH") {
                Some(nth) => vec![nth],
                None => (from..operations).step_by(every as usize).collect(),
            };
            jobs.extend(indexes.into_iter().map(|nth| (number, *error, nth)));
        }
    }
    jobs
}

/// Applies each file fault to each kind of file and returns the failures.
fn run_bad_file_cases() -> Vec<String> {
    // (file name suffix, whether the file has the only copy of some records)
    let files = [(".log", true), (".index", false), (".txnindex", false), ("-a", false)];
    let mut failures = Vec::new();
    for (suffix, holds_records) in files {
        for file_fault in [
            FileFault::Lost,
            FileFault::Truncated,
            FileFault::Unreadable,
            FileFault::PermanentlyUnreadable,
            FileFault::FullyUnreadable,
        ] {
            // A disk that cannot store a checkpoint counts as failed.
            if suffix == "-a" && matches!(file_fault, FileFault::PermanentlyUnreadable | FileFault::FullyUnreadable) {
                continue;
            }
            let execute = || ScriptRun::new(&BAD_FILE, 1).run_with_bad_file(file_fault, suffix, holds_records);
            let result = catch_unwind(AssertUnwindSafe(execute)).unwrap_or_else(|_| Err("panicked".to_owned()));
            failures.extend(result.err().map(|description| format!("{suffix} {file_fault:?}: {description}")));
        }
    }
    failures
}

#[test]
#[ignore = "long"]
fn bad_file_affects_only_its_partition() {
    init_logging();
    let failures = run_bad_file_cases();
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures.join("\n"));
}

/// Runs the bad-file cases with `bug` planted and returns the failures.
#[cfg(feature = "planted")]
pub(crate) fn bad_file_failures_with_bug(bug: engine_runtime::planted::Bug) -> Vec<String> {
    engine_runtime::planted::plant(Some(bug));
    let failures = run_bad_file_cases();
    engine_runtime::planted::plant(None);
    failures
}

/// Injects errors at every `every`th operation with `bug` planted and returns the failures.
#[cfg(feature = "planted")]
pub(crate) fn found(bug: engine_runtime::planted::Bug, every: u64) -> Vec<String> {
    let plant = || engine_runtime::planted::plant(Some(bug));
    inject_errors(&InjectedError::ALL, every, plant, |run, nth, error| run.execute(Some((nth, error))))
}

fn every() -> u64 {
    env_number("EVERY").unwrap_or(13)
}

#[test]
#[ignore = "long"]
fn an_error_at_any_operation_loses_nothing() {
    init_logging();
    let failures =
        inject_errors(&InjectedError::ALL, every(), || {}, |run, nth, error| run.execute(Some((nth, error))));
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures.join("\n"));
}

/// A script that leaves a topic whose records are drained to segments but which is in no checkpoint yet.
const YOUNG: Script = Script {
    journal_bytes: 64 << 20,
    ..script(
        "young",
        2,
        &[Create("t", 2, NO_ROLL_MS), Append("t", 0, 16, 40_000), Append("t", 1, 16, 40_000), Wait(1000)],
    )
};

fn run_before_first_checkpoint() -> ScriptRun {
    let mut run = ScriptRun::new(&YOUNG, 1);
    run.start_without_faults().expect("the broker starts without faults");
    for step in YOUNG.steps {
        run.step(*step).expect("the step succeeds without faults");
    }
    run
}

#[test]
fn startup_removes_only_the_directories_of_deleted_topics() {
    let mut run = run_before_first_checkpoint();
    let young = [run.files("t-0"), run.files("t-1")];
    assert!(
        young.iter().all(|files| files.len() == 3),
        "each partition has a segment, an index and partition.metadata: {young:?}"
    );
    run.step(Create("gone", 1, NO_ROLL_MS)).expect("the topic is created");
    let deleted = run.acked.topics.borrow().iter().find(|topic| topic.name == "gone").expect("the topic exists").id;
    run.step(Delete("gone")).expect("the topic is deleted");
    run.crash(CrashKind::Kill);
    run.cluster.world.block_on(run.cluster.broker, |io| async move {
        for name in ["gone-0", "backup-0"] {
            create_stray_dir(&io, name, Some(&format!("version: 0\ntopic_id: {deleted}")), true).await;
        }
        create_stray_dir(&io, "gone-1", None, false).await;
        create_stray_dir(&io, "lost-0", Some("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAABQ"), true).await;
        create_stray_dir(&io, "unsaid-0", None, true).await;
        create_stray_dir(&io, "empty-0", None, false).await;
    });
    run.crash(CrashKind::Kill);
    let copy = Path::new(DATA_DIR).join("@metadata/log-b");
    run.cluster.world.lose_file(run.cluster.broker, &copy).expect("the copy exists");
    run.start_without_faults().expect("one copy is enough");
    run.crash(CrashKind::Kill);
    run.start_without_faults().expect("the broker starts without faults");
    assert!(run.files("gone-0").is_empty() && run.files("gone-1").is_empty(), "the topic is deleted");
    assert!(!run.files("backup-0").is_empty() && !run.files("empty-0").is_empty(), "no topic has had these names");
    assert!(!run.files("unsaid-0").is_empty(), "records without a topic id are kept");
    assert!(!run.files("lost-0").is_empty(), "an unknown topic is kept because the metadata log may have lost it");
    assert_eq!([run.files("t-0"), run.files("t-1")], young, "files of a known topic are kept");
    run.check(true).expect("no acknowledged data is lost");
    run.crash(CrashKind::Kill);
    for copy in ["@metadata/log-a", "@metadata/log-b"] {
        run.cluster.world.lose_file(run.cluster.broker, &Path::new(DATA_DIR).join(copy)).expect("both copies exist");
    }
    run.start_without_faults().expect_err("startup must fail: a new cluster would discard all records");
    assert_eq!([run.files("t-0"), run.files("t-1")], young, "the failed start leaves the files unchanged");
}

#[test]
fn stale_metadata_log_does_not_delete_topics() {
    let mut run = run_before_first_checkpoint();
    run.crash(CrashKind::Kill);
    let (world, broker) = (run.cluster.world.clone(), run.cluster.broker);
    let copies = ["@metadata/log-a", "@metadata/log-b"].map(|copy| Path::new(DATA_DIR).join(copy));
    let read = || copies.each_ref().map(|copy| world.file_content(broker, copy).expect("the copy exists"));
    let older = read();
    run.start_without_faults().expect("the broker starts without faults");
    run.step(Create("new", 1, NO_ROLL_MS)).expect("the topic is created");
    run.step(Append("new", 0, 1, 100)).expect("the append succeeds");
    run.crash(CrashKind::Kill);
    let newest = read();
    let put = |contents: &[Vec<u8>; 2]| {
        copies.iter().zip(contents).for_each(|(copy, content)| world.put_file(broker, copy, content));
    };
    put(&older);
    run.start_without_faults().expect_err("startup must fail: the new topic's records would be deleted");
    put(&newest);
    run.start_without_faults().expect("the broker starts with the current metadata log");
    run.check(true).expect("no acknowledged data is lost");
}

/// The same happens without a refusal in a cluster whose quorum was rebuilt from a voter that missed the topic.
#[test]
fn journal_records_of_an_unknown_topic_are_quarantined() {
    let mut run = run_before_first_checkpoint();
    run.crash(CrashKind::Kill);
    let world = run.cluster.world.clone();
    let broker = run.cluster.broker;
    let copies = ["@metadata/log-a", "@metadata/log-b"].map(|copy| Path::new(DATA_DIR).join(copy));
    let older = copies.each_ref().map(|copy| world.file_content(broker, copy).expect("the copy exists"));
    run.start_without_faults().expect("the broker starts without faults");
    run.step(Create("new", 1, NO_ROLL_MS)).expect("the topic is created");
    run.step(Append("new", 0, 1, 100)).expect("the append succeeds");
    run.crash(CrashKind::Kill);
    copies.iter().zip(&older).for_each(|(copy, content)| world.put_file(broker, copy, content));
    run.cluster.start(2, true);
    assert!(world.run_until(STEP_TIMEOUT, || run.cluster.is_ready()));
    run.crash(CrashKind::PowerLoss);
    let is_saved = |path: &Path| {
        path.starts_with(Path::new(DATA_DIR).join("@quarantine")) && path.extension().is_some_and(|it| it == "log")
    };
    let saved: Vec<_> = world.files(broker).into_iter().filter(|(path, _)| is_saved(path)).collect();
    assert_eq!(saved.len(), 1, "the only copy of the records was discarded");
    let bytes = world.file_content(broker, &saved[0].0).expect("the file exists");
    assert_eq!(
        wire::record::batches(&bytes).map(|batch| batch.is_ok_and(|it| it.crc_ok())).collect::<Vec<_>>(),
        [true]
    );
}

/// Regression test: startup always failed if corruption hit the only commit groups that listed a partition whose
/// records were already in a segment.
#[test]
fn partition_missing_from_corrupt_journal_does_not_block_startup() {
    let mut run = run_before_first_checkpoint();
    let (world, broker) = (run.cluster.world.clone(), run.cluster.broker);
    let before = run.files("t-0");
    assert_eq!(before.len(), 3, "the partition has a segment, an index and partition.metadata");
    run.crash(CrashKind::Kill);
    for (path, _) in world.files(broker) {
        if path.extension().is_some_and(|extension| extension == "journal") {
            world.lose_file(broker, &path).expect("the file exists");
        }
    }
    for _ in 0..2 {
        run.start_without_faults().expect("the broker starts in order to serve other partitions");
        assert!(
            !run.attempt(Append("t", 0, 1, 100), SETTLE_TIME).expect("the broker keeps running"),
            "writes are rejected until the operator accepts the loss"
        );
        run.crash(CrashKind::Kill);
    }
    run.cluster.start(2, true);
    assert!(
        run.attempt(Append("t", 0, 1, 100), STEP_TIMEOUT).expect("the broker keeps running"),
        "writes succeed once the loss is accepted"
    );
    assert_eq!(run.files("t-0"), before, "the directory that the journal no longer lists is kept");
}

/// Creates a partition directory such as an earlier process might have left behind.
async fn create_stray_dir(io: &Io, name: &str, metadata: Option<&str>, has_records: bool) {
    let dir = Path::new(DATA_DIR).join(name);
    io.create_dir(&dir).await.expect("the directory is created");
    let mut files = vec![("leader-epoch-checkpoint", "0")];
    files.extend(metadata.map(|text| ("partition.metadata", text)));
    files.extend(has_records.then_some(("00000000000000000000.log", "records")));
    for (file, text) in files {
        let file = io.open(&dir.join(file), OpenMode::Create).await.expect("the file is created");
        let mut block = Buffer::copy_of(text.as_bytes());
        block.pad_to_block();
        file.write_at(0, block.freeze()).await.expect("the write succeeds");
        file.truncate(text.len() as u64).await.expect("the truncation succeeds");
    }
}
