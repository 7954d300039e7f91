//! Drives a single broker through one seed under any [`Workload`]: several runs with faults that each end in a crash,
//! then a fault-free phase with the final checks.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine_runtime::io::sim::{CrashKind, Faults};
use testkit::TestRng;

use crate::cluster::Cluster;
use crate::ledger::CorruptionLedger;
use crate::use_virtual_log_time;

/// Maximum duration of one broker run, in virtual time.
const MAX_RUN_TIME: Duration = Duration::from_secs(15);
/// How often the ledger polls for new corruption.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How long to wait for a checkpoint. Only large journals take longer to fill.
const CHECKPOINT_TIMEOUT: Duration = Duration::from_millis(300);
/// Time allowed for the broker to start, or for clients to make progress, after faults have stopped.
pub(crate) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// Time without clients after which a broker must be idle.
pub(crate) const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Maximum startup time on a full disk without other faults. Four shards on a hard disk need more than 2 s.
const START_TIMEOUT: Duration = Duration::from_secs(4);
/// The same with corrupt files. Recovery reads single blocks near an unreadable one, which is slow on a hard disk.
const CORRUPT_START_TIMEOUT: Duration = Duration::from_secs(15);
/// Wait for a dead process's in-flight I/O, which keeps files locked and can be delayed by up to 10 s.
const IN_FLIGHT_IO_TIMEOUT: Duration = Duration::from_secs(11);
/// The random stream that selects the checks made during the fault phase.
const PROBE_STREAM: u64 = 106;
const BLOCK: u64 = 4096;
/// Maximum size of a segment that may be removed or truncated. Most segments hold a partition's entire data.
const SMALL_SEGMENT: u64 = 32 << 10;

/// The kinds of file that can be corrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum FileKind {
    Segment,
    Index,
    Journal,
    /// One of the two copies of a checkpoint or of the metadata log.
    Duplicated,
}

impl FileKind {
    fn of(path: &Path) -> Option<FileKind> {
        let name = path.file_name()?.to_str()?;
        match name.rsplit_once('.').map(|(_, ending)| ending) {
            Some("log") => Some(FileKind::Segment),
            Some("index" | "txnindex") => Some(FileKind::Index),
            Some("journal") => Some(FileKind::Journal),
            None if name.starts_with("checkpoint-") || name.starts_with("log-") => Some(FileKind::Duplicated),
            _ => None,
        }
    }
}

/// The condition on which the broker is crashed.
#[derive(Debug, Clone, Copy)]
enum CrashTrigger {
    /// After this many simulator steps, most likely during startup.
    Steps(u64),
    /// After this many more acknowledgements, plus a delay.
    Acknowledged(u64, Duration),
    /// After this many more acknowledgements, the next checkpoint write and a delay. Catches checkpoints that cover
    /// writes still in flight.
    Checkpoint(u64, Duration),
}

/// The clients of one seed, as seen by the code that crashes and restarts the broker.
pub(crate) trait Workload {
    /// Minimum number of acknowledgements per seed.
    const MIN_ACKNOWLEDGED: u64;

    /// Returns the number of acknowledgements so far.
    fn acknowledged(&self) -> u64;

    /// Updates the total number of crashes.
    fn crashed(&self, crashes: u64);

    /// Whether wall clocks may jump.
    fn clocks_jump(&self) -> bool {
        true
    }

    /// Asks all clients to finish their current work and stop.
    fn stop(&self);

    /// Returns whether all clients have stopped.
    fn have_stopped(&self) -> bool;

    /// Reports a violation: no progress without faults, or the broker exceeded a resource limit.
    fn report_stuck(&self, description: &str);

    /// Picks the per-shard (journal, memory) sizes in bytes for a broker run.
    fn random_sizes(rng: &mut TestRng) -> (u64, u64);

    /// Checks that every partition accepts records, except those whose directory is excused.
    fn probe(self: Rc<Self>, _cluster: &Cluster, _is_excused: &dyn Fn(&str) -> bool) {}

    /// Reads all data and reports anything missing.
    fn sweep(self: Rc<Self>, cluster: &Cluster);
}

/// The state of a seed in progress.
pub(crate) struct SeedRun<W> {
    pub(crate) cluster: Cluster,
    pub(crate) clients: Rc<W>,
    pub(crate) rng: TestRng,
    pub(crate) ledger: CorruptionLedger,
    pub(crate) crashes: u64,
    pub(crate) starts: u64,
    /// Random stream for file corruption; `None` disables it.
    pub(crate) file_fault_rng: Option<TestRng>,
    probe_rng: TestRng,
}

impl<W: Workload> SeedRun<W> {
    /// Creates the state for a seed without starting the broker.
    pub(crate) fn new(cluster: Cluster, clients: Rc<W>, rng: TestRng) -> SeedRun<W> {
        use_virtual_log_time(&cluster.world);
        let probe_rng = TestRng::new(cluster.world.seed(), PROBE_STREAM);
        SeedRun {
            cluster,
            clients,
            rng,
            ledger: CorruptionLedger::default(),
            crashes: 0,
            starts: 0,
            file_fault_rng: None,
            probe_rng,
        }
    }

    /// Starts and crashes the broker several times, sometimes during startup.
    pub(crate) fn run_with_faults(&mut self) {
        let runs = self.rng.between(4, 9);
        let quota = 3 * W::MIN_ACKNOWLEDGED / runs;
        for _ in 0..runs {
            while self.rng.one_in(3) {
                self.run_until_crash(CrashTrigger::Steps(self.rng.clone().log_below(12)));
                self.rng.next();
            }
            let more = self.rng.below(quota) + quota / 2;
            let at_checkpoint = self.rng.one_in(4);
            let delay = Duration::from_micros(self.rng.log_below(if at_checkpoint { 9 } else { 17 }));
            self.run_until_crash(if at_checkpoint {
                CrashTrigger::Checkpoint(more / 2, delay)
            } else {
                CrashTrigger::Acknowledged(more, delay)
            });
        }
    }

    /// Starts the broker with a random shard count and crashes it when `end` triggers.
    fn run_until_crash(&mut self, end: CrashTrigger) {
        let shards = self.rng.between(1, 4) as usize;
        let accept_loss = self.rng.one_in(4);
        let (journal, memory) = self.sizes();
        tracing::info!(now = ?self.cluster.world.now(), shards, journal, memory, accept_loss, ?end, "--- broker start");
        self.cluster.start(shards, accept_loss);
        self.starts += 1;
        match end {
            CrashTrigger::Steps(steps) => {
                let until = self.cluster.world.steps() + steps;
                self.run_until(MAX_RUN_TIME, |run| run.cluster.world.steps() >= until || !run.cluster.is_running());
            }
            CrashTrigger::Acknowledged(more, delay) => {
                self.inject_extra_faults();
                let goal = self.clients.acknowledged() + more;
                self.run_until(MAX_RUN_TIME, |run| !run.cluster.is_running() || run.clients.acknowledged() >= goal);
                self.run_until(delay, |run| !run.cluster.is_running());
            }
            CrashTrigger::Checkpoint(more, delay) => {
                self.inject_extra_faults();
                let goal = self.clients.acknowledged() + more;
                self.run_until(MAX_RUN_TIME, |run| !run.cluster.is_running() || run.clients.acknowledged() >= goal);
                let before = self.cluster.checkpoint_bytes();
                let grown = |run: &SeedRun<W>| run.cluster.checkpoint_bytes() != before;
                self.run_until(CHECKPOINT_TIMEOUT, |run| !run.cluster.is_running() || grown(run));
                self.run_until(delay, |run| !run.cluster.is_running());
            }
        }
        if matches!(end, CrashTrigger::Acknowledged(..)) && self.probe_rng.one_in(4) {
            self.probe_partitions();
        }
        let served = self.cluster.is_ready();
        self.crash();
        if served && self.probe_rng.one_in(6) && self.cluster.has_reserves() {
            self.start_on_full_disk();
        }
    }

    /// Pauses faults and checks that every partition unaffected by corruption accepts a record.
    fn probe_partitions(&mut self) {
        if !self.cluster.is_ready() || !self.cluster.is_running() {
            return;
        }
        let faults = self.pause_faults();
        self.cluster.world.set_disk_capacity(self.cluster.broker, 1 << 40);
        self.ledger.poll(&self.cluster.world, self.cluster.broker);
        let ledger = &self.ledger;
        self.clients.clone().probe(&self.cluster, &|directory| ledger.is_affected(directory));
        self.cluster.world.set_faults(faults);
    }

    /// Restarts with the same configuration on a full disk. The broker must listen promptly and run until it is killed.
    fn start_on_full_disk(&mut self) {
        let faults = self.pause_faults();
        self.cluster.world.run_for(IN_FLIGHT_IO_TIMEOUT);
        self.cluster.world.fill_disk(self.cluster.broker, 0);
        self.starts += 1;
        tracing::info!(now = ?self.cluster.world.now(), "--- broker start on a full disk");
        self.cluster.start_again(self.cluster.shards(), true);
        let is_intact = self.cluster.world.corruption(self.cluster.broker).is_empty();
        let timeout = if is_intact { START_TIMEOUT } else { CORRUPT_START_TIMEOUT };
        let listens = self.run_until(timeout, |run| run.cluster.is_ready() || !run.cluster.is_running());
        let ended = self.run_until(START_TIMEOUT, |run| !run.cluster.is_running());
        if !listens || ended {
            let failures = self.cluster.take_failures();
            self.clients.report_stuck(&format!("the broker failed to start on a full disk: {failures:?}"));
        }
        self.crash();
        self.cluster.world.set_disk_capacity(self.cluster.broker, 1 << 40);
        self.cluster.world.set_faults(faults);
    }

    /// Disables all faults and returns the previous fault settings.
    fn pause_faults(&self) -> Faults {
        let world = &self.cluster.world;
        let faults = world.faults();
        world.set_faults(Faults::none());
        world.heal();
        faults
    }

    /// Returns the (journal, memory) sizes for the next run, changing them half of the time.
    fn sizes(&mut self) -> (u64, u64) {
        if self.rng.one_in(2) {
            let (journal, memory) = W::random_sizes(&mut self.rng);
            self.cluster.resize(journal, memory);
        }
        self.cluster.sizes()
    }

    /// Runs until `done` holds or `limit` passes, polling for new corruption. Returns whether `done` held.
    fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&SeedRun<W>) -> bool) -> bool {
        let end = self.cluster.world.now() + limit;
        loop {
            let left = end.since(self.cluster.world.now());
            let held = self.cluster.world.run_until(left.min(POLL_INTERVAL), || done(self));
            self.ledger.poll(&self.cluster.world, self.cluster.broker);
            if held || left <= POLL_INTERVAL {
                return held;
            }
        }
    }

    /// Injects faults beyond the simulator's own classes: full disks, pauses, clock jumps and bad files.
    fn inject_extra_faults(&mut self) {
        let (world, broker) = (&self.cluster.world, self.cluster.broker);
        world.set_disk_capacity(broker, 1 << 40);
        if self.rng.one_in(6) {
            let only = self.probe_rng.one_in(2).then(|| self.probe_rng.below(3) as usize);
            self.cluster.fill_disks(only, self.rng.below(2 << 20));
        }
        if self.rng.one_in(6) {
            world.run_for(Duration::from_millis(self.rng.below(200)));
            world.pause(broker, Duration::from_millis(self.rng.below(5_000)));
        }
        if self.rng.one_in(8) && self.clients.clocks_jump() {
            world.jump_wall_clock(broker, self.rng.below(20_000) as i64 - 10_000);
        }
        self.corrupt_random_file(false);
    }

    /// Simulates a worn disk (unreadable sectors) or, while the broker is stopped, a file system repair (a truncated or
    /// lost file). Blocks of journals, checkpoints and the metadata log are never permanently unreadable, because that
    /// counts as a failed disk.
    fn corrupt_random_file(&mut self, is_stopped: bool) {
        let Some(rng) = self.file_fault_rng.as_mut() else { return };
        let (world, broker) = (&self.cluster.world, self.cluster.broker);
        let Some(may_corrupt) = world.faults().corruption_filter.filter(|_| rng.one_in(2)) else { return };
        let mut files = world.files(broker);
        files.retain(|(path, len)| *len > 0 && may_corrupt(path));
        // Pick the kind first, because some kinds have far more files than others.
        let file_kind = *rng.pick(&[FileKind::Segment, FileKind::Index, FileKind::Journal, FileKind::Duplicated]);
        files.retain(|(path, _)| FileKind::of(path) == Some(file_kind));
        if files.is_empty() {
            return;
        }
        let (path, len) = rng.pick(&files).clone();
        let block = rng.below(len.div_ceil(BLOCK)) * BLOCK;
        let may_lose_data =
            is_stopped && file_kind != FileKind::Journal && (file_kind != FileKind::Segment || len <= SMALL_SEGMENT);
        self.ledger.record_bad_file(world, broker, &path);
        match rng.below(4) {
            0 if may_lose_data => world.lose_file(broker, &path).expect("the file exists"),
            1 if may_lose_data => world.shorten_file(broker, &path, block).expect("the file exists"),
            kind => {
                let is_permanent = kind == 3 && matches!(file_kind, FileKind::Segment | FileKind::Index);
                assert!(world.make_unreadable(broker, &path, block..block + BLOCK, is_permanent), "the file exists");
            }
        }
        tracing::info!(?path, len, block, is_stopped, "--- file corrupted");
    }

    /// Crashes the broker, unless it has already exited, and leaves it down for a random time.
    fn crash(&mut self) {
        self.crashes += 1;
        self.check_open_files();
        let kind = if self.rng.one_in(2) { CrashKind::PowerLoss } else { CrashKind::Kill };
        let failures = self.cluster.take_failures();
        tracing::info!(now = ?self.cluster.world.now(), ?kind, ready = self.cluster.is_ready(), ?failures, "--- crash");
        self.cluster.world.crash(self.cluster.broker, kind);
        let pause = Duration::from_micros(self.rng.log_below(22));
        self.cluster.world.run_for(pause);
        self.corrupt_random_file(true);
        self.ledger.crash(&self.cluster.world, self.cluster.broker, self.crashes - 1);
        self.clients.crashed(self.crashes);
    }

    /// Runs the fault-free phase: starts the broker, lets the clients reach the minimum number of acknowledgements,
    /// reads all data, restarts cleanly and reads it again.
    pub(crate) fn run_without_faults(&mut self) {
        self.pause_faults();
        self.cluster.world.set_disk_capacity(self.cluster.broker, 1 << 40);
        self.cluster.world.run_for(IN_FLIGHT_IO_TIMEOUT);
        self.cluster.take_failures();
        if !self.start_without_faults() {
            return;
        }
        if !self.run_until(RECOVERY_TIMEOUT, |run| run.clients.acknowledged() >= W::MIN_ACKNOWLEDGED) {
            self.clients.report_stuck("producers receive too few acknowledgements");
        }
        self.clients.stop();
        if !self.run_until(RECOVERY_TIMEOUT, |run| run.clients.have_stopped()) {
            self.clients.report_stuck("clients are still waiting for responses");
        }
        self.clients.clone().probe(&self.cluster, &|_| false);
        self.clients.clone().sweep(&self.cluster);
        self.cluster.world.run_for(SETTLE_TIME);
        if self.cluster.find_idle_leak().is_some() {
            // The clients that change ACLs never stop, so the gauges may have caught one of their requests.
            self.cluster.world.run_for(SETTLE_TIME);
        }
        if let Some(description) = self.cluster.find_idle_leak() {
            self.clients.report_stuck(&description);
        }
        if !self.run_until(RECOVERY_TIMEOUT, |run| run.cluster.find_misplaced_log().is_none()) {
            self.clients.report_stuck(&self.cluster.find_misplaced_log().unwrap_or_default());
        }
        self.cluster.world.stop(self.cluster.broker);
        if !self.run_until(RECOVERY_TIMEOUT, |run| !run.cluster.is_running()) {
            self.clients.report_stuck("the broker does not stop");
            self.cluster.world.crash(self.cluster.broker, CrashKind::Kill);
        }
        if self.start_without_faults() {
            self.clients.clone().probe(&self.cluster, &|_| false);
            self.clients.clone().sweep(&self.cluster);
            self.check_open_files();
        }
    }

    fn check_open_files(&self) {
        if let Some(too_many) = self.cluster.too_many_files() {
            self.clients.report_stuck(&too_many);
        }
    }

    fn start_without_faults(&mut self) -> bool {
        self.starts += 1;
        self.sizes();
        self.cluster.start(self.rng.between(1, 4) as usize, true);
        self.run_until(RECOVERY_TIMEOUT, |run| run.cluster.is_ready() || !run.cluster.is_running());
        let cluster = &self.cluster;
        if !cluster.is_ready() || !cluster.is_running() {
            let failures = cluster.take_failures();
            self.clients.report_stuck(&format!("the broker failed to start: {failures:?}"));
            return false;
        }
        true
    }
}
