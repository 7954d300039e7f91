//! Crashes while the disk is full.
//!
//! At one step of each script the disk becomes nearly full, and writing continues until the broker accepts nothing
//! more. The broker is then killed or loses power. The next start must use its reserved space, listen promptly and
//! serve all requests that need no disk space. The same holds after a second crash, and after many interrupted starts.
//! Once space is available again, produce must work without a restart.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

use engine::io::Class;
use engine::io::sim::CrashKind;
use engine::protocol::ErrorCode;

use super::{Error, FULL_PATIENCE, Life, PATIENCE, QUIET, SCRIPTS, STILL, Script, each};
use crate::alone::Alone;
use crate::caller::{Caller, Step};
use crate::{setting, show_log};

use Step::{Append, Commit, Create, Delete, Restart, Wait};

/// Limit, in virtual time, for starting on a full disk and for serving requests that need no disk space.
const SOON: Duration = Duration::from_secs(2);
/// Enough starts to exhaust the startup reserve if each one leaked some of it.
const MANY_STARTS: u64 = 80;
/// The smallest journal, in bytes, that fits a coordinator's largest batch.
const LEAST_JOURNAL: u64 = 1 << 20;
/// Creates two extra topics: one to fill the disk and one to delete once it is full.
const OTHERS: [Step; 4] =
    [Create("filler", 1, STILL), Create("spare", 2, STILL), Append("spare", 1, 3, 20_000), Commit("filler", 1)];

/// When the disk fills up and how the broker then crashes.
#[derive(Debug, Clone, Copy)]
struct Full {
    /// Index of the script step before which the disk fills up.
    step: usize,
    /// Bytes left free.
    spare: u64,
    end: CrashKind,
    /// Number of extra restarts before the one that is checked.
    starts: u64,
}

impl Life {
    fn live_full(mut self, full: Full) -> Result<(), String> {
        self.error = Some(Error::NoSpace);
        self.start_in_peace()?;
        for step in OTHERS {
            self.step(step)?;
        }
        let member = self.ask_caller(PATIENCE, async |caller| Alone::join(caller, "alone").await)?;
        for (number, step) in self.script.steps.iter().enumerate() {
            if number == full.step {
                self.cluster.world.fill_disk(self.cluster.broker, full.spare);
            }
            match step {
                step if number < full.step => self.step(*step)?,
                Wait(_) => self.step(*step)?,
                Restart(..) => break,
                step => drop(self.attempt(*step, FULL_PATIENCE)?),
            }
        }
        self.attempt(Append("filler", 0, 1_000, 20_000), FULL_PATIENCE)?;
        self.watch(QUIET, || false)?;
        self.crash(full.end);
        self.start_often(full.starts, full.end)?;
        self.serves_without_room(&member).map_err(|what| format!("after one crash: {what}"))?;
        self.crash(CrashKind::TotalPowerLoss);
        self.serves_without_room(&member).map_err(|what| format!("after two crashes: {what}"))?;
        if !self.attempt(Delete("spare"), SOON)? {
            return Err("a topic could not be deleted to free space".to_owned());
        }
        self.cluster.world.set_disk_capacity(self.cluster.broker, 1 << 40);
        self.check(true).map_err(|what| format!("after space was freed: {what}"))
    }

    /// Starts and crashes the broker `starts` times. The first start, and every third in the second half, completes and
    /// runs briefly. The others crash in the second half of startup, measured in disk operations.
    fn start_often(&mut self, starts: u64, kind: CrashKind) -> Result<(), String> {
        let mut whole = 0;
        for number in 0..starts {
            let (world, broker) = (&self.cluster.world, self.cluster.broker);
            let began = world.disk_operations(broker);
            let is_whole = number % 3 == 0 && (number == 0 || number >= starts / 2);
            let most = if is_whole { u64::MAX } else { whole * (16 + number % 16) / 32 };
            self.cluster.start(self.shards, false);
            let is_over = || self.cluster.is_ready() || !self.cluster.is_running();
            world.run_until(SOON, || is_over() || world.disk_operations(broker) - began >= most);
            if is_whole {
                whole = world.disk_operations(broker) - began;
                world.run_until(SOON, || !self.cluster.is_running());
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
    fn serves_without_room(&mut self, member: &Alone) -> Result<(), String> {
        let cluster = &self.cluster;
        cluster.start(self.shards, false);
        cluster.world.run_until(SOON, || cluster.is_ready() || !cluster.is_running());
        if !cluster.is_ready() || !cluster.is_running() {
            return Err(format!("the broker is not listening: {:?}", cluster.take_failures()));
        }
        let member = member.clone();
        self.ask_caller(SOON, async move |caller| beat(caller, &member).await)
            .map_err(|what| format!("Heartbeat: {what}"))?;
        let began = self.cluster.world.now();
        self.check(false)?;
        let took = self.cluster.world.now().since(began);
        if took <= SOON { Ok(()) } else { Err(format!("reading takes {took:?}")) }
    }

    /// Runs `action` on a new client. Fails if it does not finish within `limit`.
    fn ask_caller<T: 'static>(
        &self,
        limit: Duration,
        ask: impl AsyncFnOnce(&mut Caller) -> T + 'static,
    ) -> Result<T, String> {
        let found = Rc::new(RefCell::new(None));
        let io = self.cluster.world.io(self.cluster.clients, 0);
        let (mut caller, result) = (Caller::new(&io, self.cluster.address), found.clone());
        io.spawn(Class::Foreground, async move {
            let value = ask(&mut caller).await;
            *result.borrow_mut() = Some(value);
        });
        let cluster = &self.cluster;
        cluster.world.run_until(limit, || found.borrow().is_some() || !cluster.is_running());
        let value = found.borrow_mut().take();
        value.ok_or_else(|| format!("no response: {:?}", cluster.take_failures()))
    }
}

/// Sends heartbeats until the coordinator accepts one.
async fn beat(caller: &mut Caller, member: &Alone) {
    loop {
        match member.beat(caller).await {
            Some(ErrorCode::None) => return,
            Some(other) => assert!(other.retriable(), "Heartbeat returned the non-retriable error {other:?}"),
            None => {}
        }
        caller.pause().await;
    }
}

/// Returns the combinations of step, free space and crash kind to test for a script.
fn cases(script: &Script) -> Vec<Full> {
    let mut cases = Vec::new();
    for step in 0..script.steps.len() {
        for spare in [0, 40 << 10, 1 << 20] {
            for end in [CrashKind::Kill, CrashKind::PowerLoss, CrashKind::TotalPowerLoss] {
                cases.push(Full { step, spare, end, starts: 0 });
            }
        }
    }
    let step = script.steps.len() - 1;
    for end in [CrashKind::Kill, CrashKind::TotalPowerLoss] {
        cases.push(Full { step, spare: 0, end, starts: MANY_STARTS });
    }
    cases
}

/// Runs all cases on threads that call `prepare` first, and returns the failures. `LIFE` selects one script, `NTH` one
/// step.
fn fill_disks(prepare: impl Fn() + Sync) -> Vec<String> {
    let only = std::env::var("LIFE").ok();
    let scripts = SCRIPTS.iter().enumerate();
    let jobs: Vec<_> = scripts
        .filter(|(_, script)| only.as_ref().is_none_or(|only| only == script.name))
        .flat_map(|(number, script)| cases(script).into_iter().map(move |full| (number, full)))
        .filter(|(_, full)| setting("NTH").is_none_or(|step| step == full.step as u64))
        .collect();
    println!("{} runs", jobs.len());
    each(&jobs, prepare, |(number, full)| {
        let life = Life::begin(&SCRIPTS[*number], *number as u64);
        let (journal, memory) = life.cluster.sizes();
        match full.starts {
            0 => life.cluster.resize(journal.max(LEAST_JOURNAL), memory),
            _ => life.cluster.resize(16 << 20, 32 << 20),
        }
        let name = SCRIPTS[*number].name;
        life.live_full(*full).map_err(|what| format!("LIFE={name} NTH={} {full:?}: {what}", full.step))
    })
}

/// Runs the full-disk cases with `bug` planted and returns the failures.
#[cfg(feature = "planted")]
pub(crate) fn found(bug: engine::planted::Bug) -> Vec<String> {
    fill_disks(|| engine::planted::plant(Some(bug)))
}

#[test]
fn a_start_on_a_full_disk_serves_what_needs_no_room() {
    show_log();
    let wrong = fill_disks(|| {});
    assert!(wrong.is_empty(), "{} runs failed:\n{}", wrong.len(), wrong.join("\n"));
}
