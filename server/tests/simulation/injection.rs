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
//! By default every 13th operation fails, starting at `FROM`. `EVERY=1 cargo test -p corelog --test simulation
//! injection` covers all of them. `LIFE` selects one script, `CODE` one error and `NTH` one operation.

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

use engine::io::buffer::Buffer;
use engine::io::sim::{CrashKind, FaultClass, Faults};
use engine::io::{Class, Io, OpenMode};

use crate::caller::{Caller, Known, Step};
use crate::cluster::{Cluster, DATA_DIR, Layout};
use crate::{log_time_of, setting, show_log};

use Step::{Append, Commit, Create, Delete, DeleteRecords, Restart, Transaction, Wait};

/// How long a step may take before it counts as stuck, in virtual time.
const PATIENCE: Duration = Duration::from_secs(60);
/// How long a step is tried on a disk that stays full.
const FULL_PATIENCE: Duration = Duration::from_secs(2);
/// Time after which all of the broker's pending retries have finished.
const QUIET: Duration = Duration::from_secs(4);
const BLOCK: u64 = 4096;
/// How often a client task checks whether it was cancelled.
const GLANCE: Duration = Duration::from_millis(20);
/// Maximum startup time, in virtual time.
const START: Duration = Duration::from_secs(10);
/// A `segment.ms` so long that segments roll only by size.
const STILL: &str = "604800000";

/// A broker configuration and the steps to run against it.
struct Script {
    name: &'static str,
    shards: usize,
    journal_bytes: u64,
    past_journal_bytes: Option<usize>,
    steps: &'static [Step],
}

const fn script(name: &'static str, shards: usize, steps: &'static [Step]) -> Script {
    Script { name, shards, journal_bytes: 512 << 10, past_journal_bytes: None, steps }
}

/// Builds a script with the smallest journal that fits a coordinator's largest batch.
const fn coordinators(name: &'static str, shards: usize, steps: &'static [Step]) -> Script {
    Script { journal_bytes: 1 << 20, ..script(name, shards, steps) }
}

/// All scripts. A 512 KiB journal has 64 KiB files, so a few 20 kB batches trigger a checkpoint.
const SCRIPTS: [Script; 15] = [
    script("drain", 1, &[Create("t", 1, STILL), Append("t", 0, 12, 20_000), Wait(1500), Append("t", 0, 2, 100)]),
    script(
        "segment_roll",
        1,
        &[Create("t", 1, "20"), Append("t", 0, 8, 20_000), Wait(100), Append("t", 0, 8, 20_000), Wait(1500)],
    ),
    script(
        "recreate",
        1,
        &[
            Create("t", 2, STILL),
            Append("t", 0, 8, 20_000),
            Delete("t"),
            Create("t", 2, STILL),
            Append("t", 1, 8, 20_000),
        ],
    ),
    script("full_journal", 1, &[Create("t", 3, STILL), Append("t", 0, 30, 20_000), Append("t", 1, 6, 20_000)]),
    // A 40,000-byte batch does not fit a regular journal file. Smaller batches follow after the restart.
    script(
        "large_batches",
        2,
        &[
            Create("t", 2, STILL),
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
        "idle_beside_hot",
        1,
        &[Create("t", 2, STILL), Append("t", 1, 2, 50), Append("t", 0, 16, 20_000), Append("t", 1, 1, 50)],
    ),
    script(
        "other_cores",
        3,
        &[
            Create("t", 4, STILL),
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
            Create("t", 2, STILL),
            Append("t", 0, 2, 9_000),
            Restart(None, 2),
            Append("t", 1, 2, 9_000),
            Restart(None, 1),
        ],
    ),
    coordinators(
        "groups",
        1,
        &[Create("t", 1, STILL), Append("t", 0, 1, 10), Commit("t", 1), Commit("t", 2), Wait(200)],
    ),
    coordinators(
        "groups_restart",
        2,
        &[Create("t", 1, STILL), Commit("t", 1), Restart(Some(CrashKind::TotalPowerLoss), 1), Commit("t", 2)],
    ),
    coordinators(
        "transactions",
        1,
        &[Create("t", 2, STILL), Transaction("t", true), Transaction("t", false), Transaction("t", true)],
    ),
    coordinators(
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
            Create("a", 8, STILL),
            Create("b", 8, STILL),
            Delete("a"),
            Create("c", 8, STILL),
            Append("b", 7, 1, 10),
            Delete("b"),
            Append("c", 2, 1, 10),
        ],
    ),
    Script {
        past_journal_bytes: Some(6000),
        ..script(
            "past_journal",
            1,
            &[Create("t", 2, STILL), Append("t", 0, 3, 20_000), Append("t", 0, 3, 100), Append("t", 1, 6, 20_000)],
        )
    },
];

const BAD_FILE: Script = coordinators(
    "bad_file",
    1,
    &[Create("t", 2, STILL), Transaction("t", false), Append("t", 0, 8, 20_000), Append("t", 1, 2, 20_000)],
);

/// A fault applied to a file while the broker is stopped.
#[derive(Debug, Clone, Copy)]
enum Harm {
    Lost,
    Shortened,
    /// The last block is unreadable until it is rewritten.
    Unreadable,
    /// The last block is permanently unreadable.
    Dead,
    AllDead,
}

/// The error that a failed disk operation returns.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Error {
    NoSpace,
    NoDescriptor,
    NoMemory,
    Broken,
}

impl Error {
    const ALL: [Error; 4] = [Error::NoSpace, Error::NoDescriptor, Error::NoMemory, Error::Broken];

    fn code(self) -> i32 {
        match self {
            Error::NoSpace => libc::ENOSPC,
            Error::NoDescriptor => libc::EMFILE,
            Error::NoMemory => libc::ENOMEM,
            Error::Broken => libc::EIO,
        }
    }
}

/// One execution of a script.
struct Life {
    script: &'static Script,
    cluster: Cluster,
    known: Rc<Known>,
    shards: usize,
    /// The error injected in this run, if any.
    error: Option<Error>,
    /// Number of times the broker exited by itself.
    ends: u64,
}

/// Statistics of a successful script run.
struct Lived {
    operations: u64,
    /// Whether the error was actually injected.
    struck: bool,
    ends: u64,
}

impl Life {
    fn begin(script: &'static Script, number: u64) -> Life {
        let layout = Layout {
            journal_bytes: script.journal_bytes,
            memory_bytes: 1 << 20,
            settings: [("offsets.topic.num.partitions", "2"), ("transaction.state.log.num.partitions", "2")]
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into(),
            past_journal_bytes: script.past_journal_bytes,
            snapshot_after_bytes: None,
            segment_descriptors: None,
            data_dirs: 1,
        };
        let cluster = Cluster::new(number, Faults::none(), layout, Rc::default());
        log_time_of(&cluster.world);
        Life { script, cluster, known: Rc::default(), shards: script.shards, error: None, ends: 0 }
    }

    /// Runs the script, cuts the power, restarts and checks the data. `fault` gives the index of the failing operation
    /// and its error.
    fn live(mut self, fault: Option<(u64, Error)>) -> Result<Lived, String> {
        if let Some((nth, error)) = fault {
            self.error = Some(error);
            self.cluster.world.fail_operations(self.cluster.broker, nth..nth + 1, error.code());
        }
        self.cluster.start(self.shards, false);
        for step in self.script.steps {
            self.step(*step)?;
        }
        self.watch(QUIET, || false)?;
        let operations = self.cluster.world.disk_operations(self.cluster.broker);
        self.crash(CrashKind::TotalPowerLoss);
        self.cluster.world.fail_operations(self.cluster.broker, 0..0, 0);
        self.start_in_peace()?;
        self.check(true)?;
        let struck = self.cluster.world.coverage().count(FaultClass::Planned) > 0;
        Ok(Lived { operations, struck, ends: self.ends })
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
    fn start_in_peace(&mut self) -> Result<(), String> {
        let (world, cluster) = (&self.cluster.world, &self.cluster);
        cluster.start(self.shards, false);
        world.run_until(START, || cluster.is_ready() || !cluster.is_running());
        let is_up = cluster.is_ready() && cluster.is_running();
        if is_up { Ok(()) } else { Err(format!("the broker failed to start: {:?}", cluster.take_failures())) }
    }

    fn step(&mut self, step: Step) -> Result<(), String> {
        match step {
            Wait(milliseconds) => self.watch(Duration::from_millis(milliseconds), || false).map(drop),
            Restart(how, shards) => {
                self.shards = shards;
                self.restart(how)
            }
            step => match self.attempt(step, PATIENCE)? {
                true => Ok(()),
                false => Err(format!("{step:?} is stuck")),
            },
        }
    }

    /// Runs a step on a new client. Returns whether it finished within `timeout`.
    fn attempt(&mut self, step: Step, patience: Duration) -> Result<bool, String> {
        let done = Rc::new(Cell::new(false));
        let io = self.cluster.world.io(self.cluster.clients, 0);
        let mut caller = Caller::new(&io, self.cluster.address);
        let (known, ended, given_up) = (self.known.clone(), done.clone(), Rc::new(Cell::new(false)));
        let (stop, clock) = (given_up.clone(), io.clone());
        io.spawn(Class::Foreground, async move {
            let work = async {
                caller.act(&known, step).await;
                ended.set(true);
            };
            let give_up = async {
                while !stop.get() {
                    clock.sleep(GLANCE).await;
                }
            };
            futures_lite::future::or(work, give_up).await;
        });
        let result = self.watch(patience, || done.get());
        given_up.set(true);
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
        if !cluster.world.run_until(PATIENCE, || !cluster.is_running()) {
            return Err("the broker does not stop".to_owned());
        }
        self.cluster.take_failures();
        Ok(())
    }

    /// Corrupts a file of partition 0, or a checkpoint mirror, while the broker is stopped. Checks that everything else
    /// keeps working, also after a power loss.
    fn live_with_bad_file(mut self, harm: Harm, ending: &str, holds_records: bool) -> Result<(), String> {
        self.start_in_peace()?;
        for step in self.script.steps {
            self.step(*step)?;
        }
        self.stop()?;
        let is_it = |path: &Path| {
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            let is_mirror = ending == "-a" && name.starts_with("checkpoint-");
            name.ends_with(ending) && (is_mirror || path.parent().is_some_and(|parent| parent.ends_with("t-0")))
        };
        let mut files = self.cluster.world.files(self.cluster.broker);
        files.retain(|(path, len)| *len > 0 && is_it(path));
        let (path, len) = files.pop().ok_or_else(|| format!("no file name ends with {ending}"))?;
        self.harm(harm, &path, len);
        if holds_records {
            let topic = self.known.topics.borrow()[0].id.0;
            self.known.excused.borrow_mut().insert((topic, 0));
        }
        self.start_in_peace()?;
        self.step(Append("t", 1, 6, 20_000))?;
        // The affected partition may reject this write. The journal must wrap around either way.
        self.attempt(Append("t", 0, 2, 20_000), FULL_PATIENCE)?;
        self.step(Append("t", 1, 80, 20_000))?;
        self.watch(QUIET, || false)?;
        self.check(true)?;
        self.crash(CrashKind::TotalPowerLoss);
        self.start_in_peace()?;
        self.check(true)
    }

    fn harm(&self, harm: Harm, path: &Path, len: u64) {
        let (world, broker) = (&self.cluster.world, self.cluster.broker);
        let last_block = len.saturating_sub(1) / BLOCK * BLOCK;
        match harm {
            Harm::Lost => world.lose_file(broker, path).expect("the file exists"),
            Harm::Shortened => world.shorten_file(broker, path, len / 2 / BLOCK * BLOCK).expect("the file exists"),
            Harm::Unreadable => assert!(world.make_unreadable(broker, path, last_block..len, false)),
            Harm::Dead => assert!(world.make_unreadable(broker, path, last_block..len, true)),
            Harm::AllDead => assert!(world.make_unreadable(broker, path, 0..len, true)),
        }
    }

    /// Runs until `done` holds or `limit` passes, restarting the broker after permitted exits. Returns whether `done`
    /// held.
    fn watch(&mut self, limit: Duration, done: impl Fn() -> bool) -> Result<bool, String> {
        let end = self.cluster.world.now() + limit;
        loop {
            let left = end.since(self.cluster.world.now());
            let cluster = &self.cluster;
            cluster.world.run_until(left, || done() || !cluster.is_running());
            if self.cluster.is_running() {
                return Ok(done());
            }
            self.ends += 1;
            let failures = self.cluster.take_failures();
            let may_end = !self.cluster.is_ready()
                || self.error == Some(Error::Broken)
                || failures.iter().any(|failure| failure.contains("flush failed"));
            if !may_end {
                return Err(format!("the broker exited unexpectedly: {failures:?}"));
            }
            if self.ends > 3 {
                return Err(format!("the broker exited repeatedly: {failures:?}"));
            }
            self.cluster.world.run_for(Duration::from_millis(1));
            self.cluster.start(self.shards, false);
        }
    }

    /// Checks that all acknowledged data is readable and, with `check_writable`, that every partition accepts writes.
    fn check(&self, takes_more: bool) -> Result<(), String> {
        let (known, address) = (self.known.clone(), self.cluster.address);
        let found: Rc<RefCell<Option<Result<(), String>>>> = Rc::default();
        let result = found.clone();
        let io = self.cluster.world.io(self.cluster.clients, 0);
        let mut caller = Caller::new(&io, address);
        io.spawn(Class::Foreground, async move {
            let outcome = caller.check(&known, takes_more).await;
            *result.borrow_mut() = Some(outcome);
        });
        let cluster = &self.cluster;
        cluster.world.run_until(PATIENCE, || found.borrow().is_some() || !cluster.is_running());
        let outcome = found.borrow_mut().take();
        outcome.unwrap_or_else(|| Err(format!("some data is unavailable: {:?}", cluster.take_failures())))
    }
}

/// Totals over all runs of one script.
#[derive(Default)]
struct Tally {
    lives: u64,
    struck: u64,
    ends: u64,
}

/// Runs each script with an error at every `every`th operation and returns the failures. Each worker thread calls
/// `prepare` first.
fn strike(
    errors: &[Error],
    every: u64,
    prepare: impl Fn() + Sync,
    live: impl Fn(Life, u64, Error) -> Result<Lived, String> + Sync,
) -> Vec<String> {
    let tallies = Mutex::new(BTreeMap::<&str, Tally>::new());
    let wrong = each(&jobs(errors, every), prepare, |(number, error, nth)| {
        let script = &SCRIPTS[*number];
        tallies.lock().expect("the lock is not poisoned").entry(script.name).or_default().lives += 1;
        let lived = live(Life::begin(script, *number as u64), *nth, *error)
            .map_err(|what| format!("LIFE={} CODE={error:?} NTH={nth}: {what}", script.name))?;
        let mut tallies = tallies.lock().expect("the lock is not poisoned");
        let tally = tallies.entry(script.name).or_default();
        tally.struck += u64::from(lived.struck);
        tally.ends += lived.ends;
        Ok(())
    });
    for (name, Tally { lives, struck, ends }) in tallies.into_inner().expect("the lock is not poisoned") {
        println!("{name}: {lives} runs, {struck} errors injected, {ends} broker exits");
    }
    wrong
}

/// Runs the jobs on worker threads that call `prepare` first. Returns the failures, including panics.
fn each<J: Sync + std::fmt::Debug>(
    jobs: &[J],
    prepare: impl Fn() + Sync,
    live: impl Fn(&J) -> Result<(), String> + Sync,
) -> Vec<String> {
    let next = AtomicUsize::new(0);
    let wrong = Mutex::new(Vec::new());
    std::thread::scope(|scope| {
        for _ in 0..setting("THREADS").unwrap_or(2) {
            scope.spawn(|| {
                prepare();
                while let Some(job) = jobs.get(next.fetch_add(1, Ordering::Relaxed)) {
                    let lived = catch_unwind(AssertUnwindSafe(|| live(job)));
                    if let Err(what) = lived.unwrap_or_else(|_| Err(format!("{job:?}: panicked"))) {
                        wrong.lock().expect("the lock is not poisoned").push(what);
                    }
                }
            });
        }
    });
    let mut wrong = wrong.into_inner().expect("the lock is not poisoned");
    wrong.sort();
    wrong
}

/// Returns the (script index, error, operation index) combinations to run.
fn jobs(errors: &[Error], every: u64) -> Vec<(usize, Error, u64)> {
    let (only, code) = (std::env::var("LIFE").ok(), std::env::var("CODE").ok());
    let mut jobs = Vec::new();
    for (number, script) in SCRIPTS.iter().enumerate() {
        if only.as_ref().is_some_and(|only| only != script.name) {
            continue;
        }
        let lived = Life::begin(script, number as u64).live(None);
        let operations = lived.unwrap_or_else(|what| panic!("{}: {what}", script.name)).operations;
        println!("{}: {operations} operations", script.name);
        for (index, error) in errors.iter().enumerate() {
            if code.as_ref().is_some_and(|code| *code != format!("{error:?}")) {
                continue;
            }
            let from = (setting("FROM").unwrap_or(0) + 17 * index as u64) % every;
            let places: Vec<u64> = match setting("NTH") {
                Some(nth) => vec![nth],
                None => (from..operations).step_by(every as usize).collect(),
            };
            jobs.extend(places.into_iter().map(|nth| (number, *error, nth)));
        }
    }
    jobs
}

/// Applies each file fault to each kind of file and returns the failures.
fn harm_files() -> Vec<String> {
    // (file name suffix, whether the file has the only copy of some records)
    let files = [(".log", true), (".index", false), (".txnindex", false), ("-a", false)];
    let mut wrong = Vec::new();
    for (ending, holds_records) in files {
        for harm in [Harm::Lost, Harm::Shortened, Harm::Unreadable, Harm::Dead, Harm::AllDead] {
            // A disk that cannot store a checkpoint counts as failed.
            if ending == "-a" && matches!(harm, Harm::Dead | Harm::AllDead) {
                continue;
            }
            let live = || Life::begin(&BAD_FILE, 1).live_with_bad_file(harm, ending, holds_records);
            let lived = catch_unwind(AssertUnwindSafe(live)).unwrap_or_else(|_| Err("panicked".to_owned()));
            wrong.extend(lived.err().map(|what| format!("{ending} {harm:?}: {what}")));
        }
    }
    wrong
}

#[test]
fn one_bad_file_costs_its_partition_alone() {
    show_log();
    let wrong = harm_files();
    assert!(wrong.is_empty(), "{} runs failed:\n{}", wrong.len(), wrong.join("\n"));
}

/// Runs the bad-file cases with `bug` planted and returns the failures.
#[cfg(feature = "planted")]
pub(crate) fn found_by_bad_files(bug: engine::planted::Bug) -> Vec<String> {
    engine::planted::plant(Some(bug));
    let wrong = harm_files();
    engine::planted::plant(None);
    wrong
}

/// Injects errors at every `every`th operation with `bug` planted and returns the failures.
#[cfg(feature = "planted")]
pub(crate) fn found(bug: engine::planted::Bug, every: u64) -> Vec<String> {
    let plant = || engine::planted::plant(Some(bug));
    strike(&Error::ALL, every, plant, |life, nth, error| life.live(Some((nth, error))))
}

fn every() -> u64 {
    setting("EVERY").unwrap_or(13)
}

#[test]
fn an_error_at_any_operation_loses_nothing() {
    show_log();
    let wrong = strike(&Error::ALL, every(), || {}, |life, nth, error| life.live(Some((nth, error))));
    assert!(wrong.is_empty(), "{} runs failed:\n{}", wrong.len(), wrong.join("\n"));
}

/// A script that leaves a topic whose records are drained to segments but which is in no checkpoint yet.
const YOUNG: Script = Script {
    journal_bytes: 64 << 20,
    ..script("young", 2, &[Create("t", 2, STILL), Append("t", 0, 16, 40_000), Append("t", 1, 16, 40_000), Wait(1000)])
};

fn young_life() -> Life {
    let mut life = Life::begin(&YOUNG, 1);
    life.start_in_peace().expect("the broker starts without faults");
    for step in YOUNG.steps {
        life.step(*step).expect("the step succeeds without faults");
    }
    life
}

#[test]
fn a_start_removes_what_the_metadata_log_says_is_deleted_and_nothing_else() {
    let mut life = young_life();
    let young = [life.files("t-0"), life.files("t-1")];
    assert!(young.iter().all(|files| files.len() == 3), "each partition has a segment, an index and partition.metadata: {young:?}");
    life.step(Create("gone", 1, STILL)).expect("the topic is created");
    let gone = life.known.topics.borrow().iter().find(|topic| topic.name == "gone").expect("the topic exists").id;
    life.step(Delete("gone")).expect("the topic is deleted");
    life.crash(CrashKind::Kill);
    life.cluster.world.block_on(life.cluster.broker, |io| async move {
        leave(&io, "gone-0", Some(&format!("version: 0\ntopic_id: {gone}")), true).await;
        leave(&io, "lost-0", Some("version: 0\ntopic_id: AAAAAAAAAAAAAAAAAAAABQ"), true).await;
        leave(&io, "unsaid-0", None, true).await;
        leave(&io, "empty-0", None, false).await;
    });
    life.crash(CrashKind::Kill);
    let mirror = Path::new(DATA_DIR).join("@metadata/log-b");
    life.cluster.world.lose_file(life.cluster.broker, &mirror).expect("the mirror exists");
    life.start_in_peace().expect("one mirror is enough");
    life.crash(CrashKind::Kill);
    life.start_in_peace().expect("the broker starts without faults");
    assert!(life.files("gone-0").is_empty() && life.files("empty-0").is_empty(), "nobody's");
    assert!(!life.files("unsaid-0").is_empty(), "records without a topic id are kept");
    assert!(!life.files("lost-0").is_empty(), "an unknown topic is kept because the metadata log may have lost it");
    assert_eq!([life.files("t-0"), life.files("t-1")], young, "files of a known topic are kept");
    life.check(true).expect("no acknowledged data is lost");
    life.crash(CrashKind::Kill);
    for mirror in ["@metadata/log-a", "@metadata/log-b"] {
        life.cluster.world.lose_file(life.cluster.broker, &Path::new(DATA_DIR).join(mirror)).expect("both mirrors exist");
    }
    life.start_in_peace().expect_err("startup must fail: a new cluster would discard all records");
    assert_eq!([life.files("t-0"), life.files("t-1")], young, "the failed start leaves the files unchanged");
}

#[test]
fn an_older_copy_of_the_metadata_log_gives_no_topic_up() {
    let mut life = young_life();
    life.crash(CrashKind::Kill);
    let (world, broker) = (life.cluster.world.clone(), life.cluster.broker);
    let mirrors = ["@metadata/log-a", "@metadata/log-b"].map(|mirror| Path::new(DATA_DIR).join(mirror));
    let read = || mirrors.each_ref().map(|mirror| world.file_content(broker, mirror).expect("the mirror exists"));
    let older = read();
    life.start_in_peace().expect("the broker starts without faults");
    life.step(Create("new", 1, STILL)).expect("the topic is created");
    life.step(Append("new", 0, 1, 100)).expect("the append succeeds");
    life.crash(CrashKind::Kill);
    let newest = read();
    let put = |contents: &[Vec<u8>; 2]| {
        mirrors.iter().zip(contents).for_each(|(mirror, content)| world.put_file(broker, mirror, content));
    };
    put(&older);
    life.start_in_peace().expect_err("startup must fail: the new topic's records would be deleted");
    put(&newest);
    life.start_in_peace().expect("the broker starts with the current metadata log");
    life.check(true).expect("no acknowledged data is lost");
}

/// Regression test: startup always failed if corruption hit the only commit groups that listed a partition whose
/// records were already in a segment.
#[test]
fn records_that_a_damaged_journal_does_not_name_keep_nobody_from_starting() {
    let mut life = young_life();
    let (world, broker) = (life.cluster.world.clone(), life.cluster.broker);
    let before = life.files("t-0");
    assert_eq!(before.len(), 3, "the partition has a segment, an index and partition.metadata");
    life.crash(CrashKind::Kill);
    for (path, _) in world.files(broker) {
        if path.extension().is_some_and(|extension| extension == "journal") {
            world.lose_file(broker, &path).expect("the file exists");
        }
    }
    for _ in 0..2 {
        life.start_in_peace().expect("the broker starts in order to serve other partitions");
        assert!(!life.attempt(Append("t", 0, 1, 100), QUIET).expect("the broker keeps running"), "writes are rejected until the operator accepts the loss");
        life.crash(CrashKind::Kill);
    }
    life.cluster.start(2, true);
    assert!(life.attempt(Append("t", 0, 1, 100), PATIENCE).expect("the broker keeps running"), "writes succeed once the loss is accepted");
    assert_eq!(life.files("t-0"), before, "the directory that the journal no longer lists is kept");
}

/// Creates a partition directory such as an earlier process might have left behind.
async fn leave(io: &Io, name: &str, metadata: Option<&str>, has_records: bool) {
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
