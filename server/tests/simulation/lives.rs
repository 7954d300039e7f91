//! Drives a single broker through one seed under any [`Workload`]: several runs with faults that each end in a crash,
//! then a fault-free phase with the final checks.

use std::path::Path;
use std::rc::Rc;
use std::time::Duration;

use engine::io::sim::{CrashKind, Faults};

use crate::chance::Chance;
use crate::cluster::Cluster;
use crate::ledger::Ledger;
use crate::log_time_of;

/// Maximum duration of one broker run, in virtual time.
const LONGEST_LIFE: Duration = Duration::from_secs(15);
/// How often the ledger polls for new corruption.
const GLANCE: Duration = Duration::from_millis(10);
/// How long to wait for a checkpoint. Only large journals take longer to fill.
const CHECKPOINT: Duration = Duration::from_millis(300);
/// Time allowed for the broker to start, or for clients to make progress, after faults have stopped.
pub(crate) const RECOVERY: Duration = Duration::from_secs(120);

/// Time without clients after which a broker must be idle.
pub(crate) const QUIET: Duration = Duration::from_secs(5);
/// Maximum startup time on a full disk without other faults.
const START: Duration = Duration::from_secs(2);
/// Wait for a dead process's in-flight I/O, which keeps files locked and can be delayed by up to 10 s.
const IN_FLIGHT: Duration = Duration::from_secs(11);
/// The random stream that selects the checks made during the fault phase.
const QUESTIONS: u64 = 106;
const BLOCK: u64 = 4096;
/// Maximum size of a segment that may be removed or truncated. Most segments hold a partition's entire data.
const SMALL_SEGMENT: u64 = 32 << 10;

/// The kinds of file that can be corrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sort {
    Segment,
    Index,
    Journal,
    Mirror,
}

impl Sort {
    fn of(path: &Path) -> Option<Sort> {
        let name = path.file_name()?.to_str()?;
        match name.rsplit_once('.').map(|(_, ending)| ending) {
            Some("log") => Some(Sort::Segment),
            Some("index" | "txnindex") => Some(Sort::Index),
            Some("journal") => Some(Sort::Journal),
            None if name.starts_with("checkpoint-") || name.starts_with("log-") => Some(Sort::Mirror),
            _ => None,
        }
    }
}

/// The condition on which the broker is crashed.
#[derive(Debug, Clone, Copy)]
enum End {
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
    const LEAST_ACKNOWLEDGED: u64;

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
    fn stuck(&self, what: &str);

    /// Picks the per-shard (journal, memory) sizes in bytes for a broker run.
    fn draw_sizes(chance: &mut Chance) -> (u64, u64);

    /// Checks that every partition accepts records, except those whose directory is excused.
    fn probe(self: Rc<Self>, _cluster: &Cluster, _is_excused: &dyn Fn(&str) -> bool) {}

    /// Reads all data and reports anything missing.
    fn sweep(self: Rc<Self>, cluster: &Cluster);
}

/// The state of a seed in progress.
pub(crate) struct Run<W> {
    pub(crate) cluster: Cluster,
    pub(crate) clients: Rc<W>,
    pub(crate) chance: Chance,
    pub(crate) ledger: Ledger,
    pub(crate) crashes: u64,
    pub(crate) starts: u64,
    /// Random stream for file corruption; `None` disables it.
    pub(crate) harm: Option<Chance>,
    questions: Chance,
}

impl<W: Workload> Run<W> {
    /// Creates the state for a seed without starting the broker.
    pub(crate) fn new(cluster: Cluster, clients: Rc<W>, chance: Chance) -> Run<W> {
        log_time_of(&cluster.world);
        let questions = Chance::new(cluster.world.seed(), QUESTIONS);
        Run { cluster, clients, chance, ledger: Ledger::default(), crashes: 0, starts: 0, harm: None, questions }
    }

    /// Starts and crashes the broker several times, sometimes during startup.
    pub(crate) fn hard_times(&mut self) {
        let lives = self.chance.between(4, 9);
        let quota = 3 * W::LEAST_ACKNOWLEDGED / lives;
        for _ in 0..lives {
            while self.chance.one_in(3) {
                self.life(End::Steps(self.chance.clone().log_below(12)));
                self.chance.next();
            }
            let more = self.chance.below(quota) + quota / 2;
            let at_checkpoint = self.chance.one_in(4);
            let moment = Duration::from_micros(self.chance.log_below(if at_checkpoint { 9 } else { 17 }));
            self.life(if at_checkpoint { End::Checkpoint(more / 2, moment) } else { End::Acknowledged(more, moment) });
        }
    }

    /// Starts the broker with a random shard count and crashes it when `end` triggers.
    fn life(&mut self, end: End) {
        let shards = self.chance.between(1, 4) as usize;
        let accept_loss = self.chance.one_in(4);
        let (journal, memory) = self.sizes();
        tracing::info!(now = ?self.cluster.world.now(), shards, journal, memory, accept_loss, ?end, "--- broker start");
        self.cluster.start(shards, accept_loss);
        self.starts += 1;
        match end {
            End::Steps(steps) => {
                let until = self.cluster.world.steps() + steps;
                self.run_until(LONGEST_LIFE, |run| run.cluster.world.steps() >= until || !run.cluster.is_running());
            }
            End::Acknowledged(more, moment) => {
                self.trouble();
                let goal = self.clients.acknowledged() + more;
                self.run_until(LONGEST_LIFE, |run| !run.cluster.is_running() || run.clients.acknowledged() >= goal);
                self.run_until(moment, |run| !run.cluster.is_running());
            }
            End::Checkpoint(more, moment) => {
                self.trouble();
                let goal = self.clients.acknowledged() + more;
                self.run_until(LONGEST_LIFE, |run| !run.cluster.is_running() || run.clients.acknowledged() >= goal);
                let before = self.cluster.checkpoint_bytes();
                let grown = |run: &Run<W>| run.cluster.checkpoint_bytes() != before;
                self.run_until(CHECKPOINT, |run| !run.cluster.is_running() || grown(run));
                self.run_until(moment, |run| !run.cluster.is_running());
            }
        }
        if matches!(end, End::Acknowledged(..)) && self.questions.one_in(4) {
            self.ask_for_all_partitions();
        }
        let served = self.cluster.is_ready();
        self.crash();
        if served && self.questions.one_in(6) && self.cluster.has_reserves() {
            self.start_on_full_disk();
        }
    }

    /// Pauses faults and checks that every partition unaffected by corruption accepts a record.
    fn ask_for_all_partitions(&mut self) {
        if !self.cluster.is_ready() || !self.cluster.is_running() {
            return;
        }
        let faults = self.pause_faults();
        self.cluster.world.set_disk_capacity(self.cluster.broker, 1 << 40);
        self.ledger.look(&self.cluster.world, self.cluster.broker);
        let ledger = &self.ledger;
        self.clients.clone().probe(&self.cluster, &|directory| ledger.is_touched(directory));
        self.cluster.world.set_faults(faults);
    }

    /// Restarts with the same configuration on a full disk. The broker must listen promptly and run until it is killed.
    fn start_on_full_disk(&mut self) {
        let faults = self.pause_faults();
        self.cluster.world.run_for(IN_FLIGHT);
        self.cluster.world.fill_disk(self.cluster.broker, 0);
        self.starts += 1;
        tracing::info!(now = ?self.cluster.world.now(), "--- broker start on a full disk");
        self.cluster.start_again(self.cluster.shards(), true);
        let listens = self.run_until(START, |run| run.cluster.is_ready() || !run.cluster.is_running());
        let ended = self.run_until(START, |run| !run.cluster.is_running());
        if !listens || ended {
            let why = self.cluster.take_failures();
            self.clients.stuck(&format!("the broker failed to start on a full disk: {why:?}"));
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
        if self.chance.one_in(2) {
            let (journal, memory) = W::draw_sizes(&mut self.chance);
            self.cluster.resize(journal, memory);
        }
        self.cluster.sizes()
    }

    /// Runs until `done` holds or `limit` passes, polling for new corruption. Returns whether `done` held.
    fn run_until(&mut self, limit: Duration, mut done: impl FnMut(&Run<W>) -> bool) -> bool {
        let end = self.cluster.world.now() + limit;
        loop {
            let left = end.since(self.cluster.world.now());
            let held = self.cluster.world.run_until(left.min(GLANCE), || done(self));
            self.ledger.look(&self.cluster.world, self.cluster.broker);
            if held || left <= GLANCE {
                return held;
            }
        }
    }

    /// Injects faults beyond the simulator's own classes: full disks, pauses, clock jumps and bad files.
    fn trouble(&mut self) {
        let (world, broker) = (&self.cluster.world, self.cluster.broker);
        world.set_disk_capacity(broker, 1 << 40);
        if self.chance.one_in(6) {
            let only = self.questions.one_in(2).then(|| self.questions.below(3) as usize);
            self.cluster.fill_disks(only, self.chance.below(2 << 20));
        }
        if self.chance.one_in(6) {
            world.run_for(Duration::from_millis(self.chance.below(200)));
            world.pause(broker, Duration::from_millis(self.chance.below(5_000)));
        }
        if self.chance.one_in(8) && self.clients.clocks_jump() {
            world.jump_wall_clock(broker, self.chance.below(20_000) as i64 - 10_000);
        }
        self.harm_a_file(false);
    }

    /// Simulates a worn disk (unreadable sectors) or, while the broker is stopped, a file system repair (a truncated or
    /// lost file). Journal and mirror blocks are never permanently unreadable, because that counts as a failed disk.
    fn harm_a_file(&mut self, is_between_lives: bool) {
        let Some(chance) = self.harm.as_mut() else { return };
        let (world, broker) = (&self.cluster.world, self.cluster.broker);
        let Some(may_be_damaged) = world.faults().damage_filter.filter(|_| chance.one_in(2)) else { return };
        let mut files = world.files(broker);
        files.retain(|(path, len)| *len > 0 && may_be_damaged(path));
        // Pick the kind first, because some kinds have far more files than others.
        let sort = *chance.pick(&[Sort::Segment, Sort::Index, Sort::Journal, Sort::Mirror]);
        files.retain(|(path, _)| Sort::of(path) == Some(sort));
        if files.is_empty() {
            return;
        }
        let (path, len) = chance.pick(&files).clone();
        let block = chance.below(len.div_ceil(BLOCK)) * BLOCK;
        let may_go = is_between_lives && sort != Sort::Journal && (sort != Sort::Segment || len <= SMALL_SEGMENT);
        self.ledger.spoilt(world, broker, &path);
        match chance.below(4) {
            0 if may_go => world.lose_file(broker, &path).expect("the file exists"),
            1 if may_go => world.shorten_file(broker, &path, block).expect("the file exists"),
            kind => {
                let for_good = kind == 3 && matches!(sort, Sort::Segment | Sort::Index);
                assert!(world.make_unreadable(broker, &path, block..block + BLOCK, for_good), "the file exists");
            }
        }
        tracing::info!(?path, len, block, is_between_lives, "--- file corrupted");
    }

    /// Crashes the broker, unless it has already exited, and leaves it down for a random time.
    fn crash(&mut self) {
        self.crashes += 1;
        self.count_files();
        let kind = if self.chance.one_in(2) { CrashKind::PowerLoss } else { CrashKind::Kill };
        let failures = self.cluster.take_failures();
        tracing::info!(now = ?self.cluster.world.now(), ?kind, ready = self.cluster.is_ready(), ?failures, "--- crash");
        self.cluster.world.crash(self.cluster.broker, kind);
        let pause = Duration::from_micros(self.chance.log_below(22));
        self.cluster.world.run_for(pause);
        self.harm_a_file(true);
        self.ledger.crash(&self.cluster.world, self.cluster.broker, self.crashes - 1);
        self.clients.crashed(self.crashes);
    }

    /// Runs the fault-free phase: starts the broker, lets the clients reach the minimum number of acknowledgements,
    /// reads all data, restarts cleanly and reads it again.
    pub(crate) fn peace(&mut self) {
        self.pause_faults();
        self.cluster.world.set_disk_capacity(self.cluster.broker, 1 << 40);
        self.cluster.world.run_for(IN_FLIGHT);
        self.cluster.take_failures();
        if !self.start_in_peace() {
            return;
        }
        if !self.run_until(RECOVERY, |run| run.clients.acknowledged() >= W::LEAST_ACKNOWLEDGED) {
            self.clients.stuck("producers receive too few acknowledgements");
        }
        self.clients.stop();
        if !self.run_until(RECOVERY, |run| run.clients.have_stopped()) {
            self.clients.stuck("clients are still waiting for responses");
        }
        self.clients.clone().probe(&self.cluster, &|_| false);
        self.clients.clone().sweep(&self.cluster);
        self.cluster.world.run_for(QUIET);
        if let Some(what) = self.cluster.restless() {
            self.clients.stuck(&what);
        }
        if !self.run_until(RECOVERY, |run| run.cluster.misplaced().is_none()) {
            self.clients.stuck(&self.cluster.misplaced().unwrap_or_default());
        }
        self.cluster.world.stop(self.cluster.broker);
        if !self.run_until(RECOVERY, |run| !run.cluster.is_running()) {
            self.clients.stuck("the broker does not stop");
            self.cluster.world.crash(self.cluster.broker, CrashKind::Kill);
        }
        if self.start_in_peace() {
            self.clients.clone().probe(&self.cluster, &|_| false);
            self.clients.clone().sweep(&self.cluster);
            self.count_files();
        }
    }

    fn count_files(&self) {
        if let Some(too_many) = self.cluster.too_many_files() {
            self.clients.stuck(&too_many);
        }
    }

    fn start_in_peace(&mut self) -> bool {
        self.starts += 1;
        self.sizes();
        self.cluster.start(self.chance.between(1, 4) as usize, true);
        self.run_until(RECOVERY, |run| run.cluster.is_ready() || !run.cluster.is_running());
        let cluster = &self.cluster;
        if !cluster.is_ready() || !cluster.is_running() {
            let why = cluster.take_failures();
            self.clients.stuck(&format!("the broker failed to start: {why:?}"));
            return false;
        }
        true
    }
}
