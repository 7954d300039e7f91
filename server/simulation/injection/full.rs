//! Crashes while the disk is full.
//!
//! At one step of each script the disk becomes nearly full, and writing continues until the broker accepts nothing
//! more. The broker is then killed or loses power. The next start must use its reserved space, listen promptly and
//! serve all requests that need no disk space. The same holds after a second crash, and after many interrupted starts.
//! Once space is available again, produce must work without a restart.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use Step::{Append, Commit, Create, Delete, Restart, Wait};
use engine_runtime::io::Class;
use engine_runtime::io::sim::CrashKind;
use wire::protocol::ErrorCode;

use super::{
    FULL_DISK_TIMEOUT, InjectedError, NO_ROLL_MS, SCRIPTS, SETTLE_TIME, STEP_TIMEOUT, Script, ScriptRun, run_jobs,
};
use crate::scripted_client::{ScriptedClient, Step};
use crate::sole_member::SoleMember;
use crate::{env_number, init_logging};

/// Limit, in virtual time, for starting on a full disk and for serving requests that need no disk space.
const MAX_DELAY: Duration = Duration::from_secs(2);
/// Enough starts to exhaust the startup reserve if each one leaked some of it.
const MANY_STARTS: u64 = 80;
/// The smallest journal, in bytes, that fits a coordinator's largest batch.
const MIN_JOURNAL: u64 = 1 << 20;
/// Creates two extra topics: one to fill the disk and one to delete once it is full.
const SETUP_STEPS: [Step; 4] = [
    Create("filler", 1, NO_ROLL_MS),
    Create("spare", 2, NO_ROLL_MS),
    Append("spare", 1, 3, 20_000),
    Commit("filler", 1),
];

/// When the disk fills up and how the broker then crashes.
#[derive(Debug, Clone, Copy)]
struct FullDiskCase {
    /// Index of the script step before which the disk fills up.
    step: usize,
    /// Bytes left free.
    spare: u64,
    end: CrashKind,
    /// Number of extra restarts before the one that is checked.
    starts: u64,
}

impl ScriptRun {
    fn run_with_full_disk(mut self, full: FullDiskCase) -> Result<(), String> {
        self.error = Some(InjectedError::NoSpace);
        self.start_without_faults()?;
        for step in SETUP_STEPS {
            self.step(step)?;
        }
        let member = self.with_client(STEP_TIMEOUT, async |client| SoleMember::join(client, "alone").await)?;
        for (number, step) in self.script.steps.iter().enumerate() {
            if number == full.step {
                self.cluster.world.fill_disk(self.cluster.broker, full.spare);
            }
            match step {
                step if number < full.step => self.step(*step)?,
                Wait(_) => self.step(*step)?,
                Restart(..) => break,
                step => drop(self.attempt(*step, FULL_DISK_TIMEOUT)?),
            }
        }
        self.attempt(Append("filler", 0, 1_000, 20_000), FULL_DISK_TIMEOUT)?;
        self.run_until(SETTLE_TIME, || false)?;
        self.crash(full.end);
        self.restart_repeatedly(full.starts, full.end)?;
        self.check_start_on_full_disk(&member).map_err(|description| format!("after one crash: {description}"))?;
        self.crash(CrashKind::TotalPowerLoss);
        self.check_start_on_full_disk(&member).map_err(|description| format!("after two crashes: {description}"))?;
        if !self.attempt(Delete("spare"), MAX_DELAY)? {
            return Err("a topic could not be deleted to free space".to_owned());
        }
        self.cluster.world.set_disk_capacity(self.cluster.broker, 1 << 40);
        self.check(true).map_err(|description| format!("after space was freed: {description}"))
    }

    /// Starts and crashes the broker `starts` times. The first start, and every third in the second half, completes and
    /// runs briefly. The others crash in the second half of startup, measured in disk operations.
    fn restart_repeatedly(&mut self, starts: u64, kind: CrashKind) -> Result<(), String> {
        let mut startup_operations = 0;
        for number in 0..starts {
            let (world, broker) = (&self.cluster.world, self.cluster.broker);
            let began = world.disk_operations(broker);
            let completes = number % 3 == 0 && (number == 0 || number >= starts / 2);
            let max = if completes { u64::MAX } else { startup_operations * (16 + number % 16) / 32 };
            self.cluster.start(self.shards, false);
            let is_over = || self.cluster.is_ready() || !self.cluster.is_running();
            world.run_until(MAX_DELAY, || is_over() || world.disk_operations(broker) - began >= max);
            if completes {
                startup_operations = world.disk_operations(broker) - began;
                world.run_until(MAX_DELAY, || !self.cluster.is_running());
            }
            let is_running = self.cluster.is_running();
            let failures = self.cluster.take_failures();
            self.crash(kind);
            if !is_running {
                return Err(format!("the broker exited during start {number}: {failures:?}"));
            }
        }
        Ok(())
    }

    /// Starts the broker on a full disk and checks that it serves heartbeats and reads promptly.
    fn check_start_on_full_disk(&mut self, member: &SoleMember) -> Result<(), String> {
        let cluster = &self.cluster;
        cluster.start(self.shards, false);
        cluster.world.run_until(MAX_DELAY, || cluster.is_ready() || !cluster.is_running());
        if !cluster.is_ready() || !cluster.is_running() {
            return Err(format!("the broker is not listening: {:?}", cluster.take_failures()));
        }
        let member = member.clone();
        self.with_client(MAX_DELAY, async move |client| heartbeat_until_accepted(client, &member).await)
            .map_err(|description| format!("Heartbeat: {description}"))?;
        let began = self.cluster.world.now();
        self.check(false)?;
        let took = self.cluster.world.now().since(began);
        if took <= MAX_DELAY { Ok(()) } else { Err(format!("reading takes {took:?}")) }
    }

    /// Runs `action` on a new client. Fails if it does not finish within `limit`.
    fn with_client<T: 'static>(
        &self,
        limit: Duration,
        action: impl AsyncFnOnce(&mut ScriptedClient) -> T + 'static,
    ) -> Result<T, String> {
        let output = Rc::new(RefCell::new(None));
        let io = self.cluster.world.io(self.cluster.clients, 0);
        let (mut client, result) = (ScriptedClient::new(&io, self.cluster.address), output.clone());
        io.spawn(Class::Foreground, async move {
            let value = action(&mut client).await;
            *result.borrow_mut() = Some(value);
        });
        let cluster = &self.cluster;
        cluster.world.run_until(limit, || output.borrow().is_some() || !cluster.is_running());
        let value = output.borrow_mut().take();
        value.ok_or_else(|| format!("no response: {:?}", cluster.take_failures()))
    }
}

/// Sends heartbeats until the coordinator accepts one.
async fn heartbeat_until_accepted(client: &mut ScriptedClient, member: &SoleMember) {
    loop {
        match member.heartbeat(client).await {
            Some(ErrorCode::None) => return,
            Some(other) => assert!(other.retriable(), "Heartbeat returned the non-retriable error {other:?}"),
            None => {}
        }
        client.pause().await;
    }
}

/// Returns the combinations of step, free space and crash kind to test for a script.
fn cases(script: &Script) -> Vec<FullDiskCase> {
    let mut cases = Vec::new();
    for step in 0..script.steps.len() {
        for spare in [0, 40 << 10, 1 << 20] {
            for end in [CrashKind::Kill, CrashKind::PowerLoss, CrashKind::TotalPowerLoss] {
                cases.push(FullDiskCase { step, spare, end, starts: 0 });
            }
        }
    }
    let step = script.steps.len() - 1;
    for end in [CrashKind::Kill, CrashKind::TotalPowerLoss] {
        cases.push(FullDiskCase { step, spare: 0, end, starts: MANY_STARTS });
    }
    cases
}

/// Runs all cases on threads that call `prepare` first, and returns the failures. `SCRIPT` selects one script, `NTH` one
/// step.
fn fill_disks(prepare: impl Fn() + Sync) -> Vec<String> {
    let only = std::env::var("SCRIPT").ok();
    let scripts = SCRIPTS.iter().enumerate();
    let jobs: Vec<_> = scripts
        .filter(|(_, script)| only.as_ref().is_none_or(|only| only == script.name))
        .flat_map(|(number, script)| cases(script).into_iter().map(move |full| (number, full)))
        .filter(|(_, full)| env_number("NTH").is_none_or(|step| step == full.step as u64))
        .collect();
    println!("{} runs", jobs.len());
    run_jobs(&jobs, prepare, |(number, full)| {
        let run = ScriptRun::new(&SCRIPTS[*number], *number as u64);
        let (journal, memory) = run.cluster.sizes();
        match full.starts {
            0 => run.cluster.resize(journal.max(MIN_JOURNAL), memory),
            _ => run.cluster.resize(16 << 20, 32 << 20),
        }
        let name = SCRIPTS[*number].name;
        run.run_with_full_disk(*full)
            .map_err(|description| format!("SCRIPT={name} NTH={} {full:?}: {description}", full.step))
    })
}

/// Runs the full-disk cases with `bug` planted and returns the failures.
#[cfg(feature = "planted")]
pub(crate) fn failures_with_bug(bug: engine_runtime::planted::Bug) -> Vec<String> {
    fill_disks(|| engine_runtime::planted::plant(Some(bug)))
}

#[test]
#[ignore = "long"]
fn start_on_full_disk_serves_requests_that_need_no_space() {
    init_logging();
    let failures = fill_disks(|| {});
    assert!(failures.is_empty(), "{} runs failed:\n{}", failures.len(), failures.join("\n"));
}
