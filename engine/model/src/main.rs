//! Bounded model checker for Corelog's protocols. The engine cites the models' rules by number.
//!
//! Usage: `corelog-model [all | list | NAME] [quick]`. `NAME` is a model, a run or a planted bug. `quick` skips runs
//! that take more than ten seconds.
//!
//! `corelog-model random NAME` takes random walks through a run of the `replication` model, which go deeper than an
//! exhaustive search.
//!
//! `TRACE=1` also prints the traces of planted bugs. `SECONDS_EACH` (default 300) and `STATES` limit each run.

#![allow(clippy::disallowed_methods, reason = "the checker times its runs and is no part of the engine")]

mod bootstrap;
mod brokers;
mod compaction;
mod dynamic_quorum;
mod election;
mod handover;
mod mirroring;
mod relaxed;
mod replication;
mod stopping;
mod tiering;
mod truncation;

use stateright::{Checker, HasDiscoveries, Model};
use std::time::{Duration, Instant};

/// The cost of a run, which determines when it is selected.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Size {
    /// Always included.
    Quick,
    /// Included unless `quick` is given.
    Long,
    /// Run only by name: needs minutes and gigabytes, or is too large to search exhaustively.
    Endless,
}

/// One configuration of one of the models.
pub trait Run: Model + Send + Sync + Sized + 'static {
    fn name(&self) -> &'static str;
    /// Returns true if the run must find a violation, because it has a planted bug or a flawed variant of a rule.
    fn planted(&self) -> bool;
    fn size(&self) -> Size;
    fn format_state(state: &Self::State) -> String;
    fn all() -> Vec<Self>;
}

fn var(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|v| v.parse().ok()).unwrap_or(default)
}

/// Searches breadth-first until a violation, a limit or the last state. Returns true if the outcome is the expected
/// one.
fn check<M: Run>(model: M) -> bool
where
    M::State: std::hash::Hash + std::fmt::Debug + Clone + PartialEq + Send + Sync,
    M::Action: std::fmt::Debug + Clone + PartialEq + Send + Sync,
{
    let (begun, name, planted) = (Instant::now(), model.name(), model.planted());
    let (seconds, limit) = (var("SECONDS_EACH", 300u64), var("STATES", 100_000_000u64) as usize);
    let checker = model
        .checker()
        .threads(1)
        .finish_when(HasDiscoveries::AnyFailures)
        .target_state_count(limit)
        .timeout(Duration::from_secs(seconds))
        .spawn_bfs()
        .join();
    let found: Vec<_> = checker.discoveries().into_iter().collect();
    let is_exhaustive = found.is_empty() && begun.elapsed().as_secs() < seconds && checker.state_count() < limit;
    let verdict = match found.first() {
        Some((name, path)) => format!(
            "{} {name}, {} steps",
            if planted { "found:" } else { "VIOLATED" },
            path.clone().into_actions().len()
        ),
        None if planted => "PLANTED ERROR MISSED".into(),
        None if is_exhaustive => "holds, all states".into(),
        None => "no violation up to the limit".into(),
    };
    println!(
        "{name:<32} {:>9} states {:>10} transitions depth {:>3} {:>6.1} s  {verdict}",
        checker.unique_state_count(),
        checker.state_count(),
        checker.max_depth(),
        begun.elapsed().as_secs_f64()
    );
    if let Some((_, path)) = found.into_iter().next().filter(|_| !planted || std::env::var_os("TRACE").is_some()) {
        for (s, a) in path.into_vec() {
            println!("    {}", M::format_state(&s));
            a.into_iter().for_each(|a| println!("  {a:?}"));
        }
        return planted;
    }
    checker.discoveries().is_empty() != planted
}

/// Checks the selected runs of one model. Returns the numbers of runs and of unexpected outcomes.
fn run<M: Run>(model: &str, which: &str) -> (usize, usize)
where
    M::State: std::hash::Hash + std::fmt::Debug + Clone + PartialEq + Send + Sync,
    M::Action: std::fmt::Debug + Clone + PartialEq + Send + Sync,
{
    let max_size = if std::env::args().nth(2).is_some_and(|arg| arg == "quick") { Size::Quick } else { Size::Long };
    let is_selected =
        |m: &M| [m.name(), "list"].contains(&which) || ["all", model].contains(&which) && m.size() <= max_size;
    let all = M::all().into_iter().filter(is_selected);
    let (mut count, mut wrong) = (0, 0);
    for m in all {
        if which == "list" {
            println!("{model} {} {}", if m.planted() { "planted" } else { "correct" }, m.name());
            continue;
        }
        count += 1;
        wrong += !check(m) as usize;
    }
    (count, wrong)
}

fn main() {
    let which = std::env::args().nth(1).unwrap_or("all".into());
    if which == "random" {
        let name = std::env::args().nth(2).unwrap_or_default();
        let model = replication::Model::all().into_iter().find(|model| model.name() == name);
        let seconds = var("SECONDS_EACH", 60);
        std::process::exit(replication::random(model.expect("unknown run; see `corelog-model list`"), seconds).into());
    }
    let runs = [
        run::<truncation::Cfg>("truncation", &which),
        run::<compaction::Cfg>("compaction", &which),
        run::<bootstrap::Cfg>("bootstrap", &which),
        run::<dynamic_quorum::Cfg>("dynamic-quorum", &which),
        run::<handover::Cfg>("handover", &which),
        run::<stopping::Cfg>("stopping", &which),
        run::<election::Cfg>("election", &which),
        run::<relaxed::Cfg>("relaxed", &which),
        run::<tiering::Cfg>("tiering", &which),
        run::<mirroring::Cfg>("mirroring", &which),
        run::<mirroring::pipeline::Cfg>("mirroring", &which),
        run::<mirroring::disasters::Cfg>("mirroring", &which),
        run::<mirroring::access::Cfg>("mirroring", &which),
        run::<replication::Model>("replication", &which),
    ];
    let (count, wrong) = runs.iter().fold((0, 0), |sum, run| (sum.0 + run.0, sum.1 + run.1));
    println!("{count} runs, {wrong} with an unexpected outcome");
    std::process::exit((wrong > 0 || count == 0 && which != "list") as i32);
}

/// Defines a model's planted bugs. Each entry gives a bit index, a constant, a run name and a description. A model with
/// more than 64 bugs names a wider type first.
#[macro_export]
macro_rules! bugs {
    (type $bits:ty; $($i:literal $n:ident $s:literal $t:literal;)*) => {
        $(#[doc = $t] pub const $n: $bits = 1 << $i;)*
        pub const ALL: &[($bits, &str, &str)] = &[$((1 << $i, $s, $t)),*];
    };
    ($($entries:tt)*) => { $crate::bugs! { type u64; $($entries)* } };
}
