//! Corelog's protocols, each in all of its states within some bounds; the code cites their rules by number.
//!
//! `corelog-model [all | list | NAME] [quick]`, where a name is a model's, or that of one run or planted error; `quick` leaves
//! out what takes more than ten seconds. `corelog-model random NAME` walks through a run of the model `replication` by chance,
//! deeper than all states can be had. `TRACE=1` shows the trace of a planted error too, `SECONDS_EACH` (300) and `STATES`
//! bound each run.

mod compaction;
mod founding;
mod replication;
mod truncation;

use stateright::{Checker, HasDiscoveries, Model};
use std::time::{Duration, Instant};

/// When a run is made.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub enum Size {
    /// Always.
    Quick,
    /// Unless only the quick ones are asked for.
    Long,
    /// By its name alone: it takes minutes and gigabytes, or has more states than anybody can go through.
    Endless,
}

/// One configuration of one of the models.
pub trait Run: Model + Send + Sync + Sized + 'static {
    fn name(&self) -> &'static str;
    /// The run must fail: an error is planted, or it shows a rule as it was proposed.
    fn planted(&self) -> bool;
    fn size(&self) -> Size;
    fn line(state: &Self::State) -> String;
    fn all() -> Vec<Self>;
}

fn var(name: &str, default: u64) -> u64 {
    std::env::var(name).ok().and_then(|v| v.parse().ok()).unwrap_or(default)
}

/// Breadth first until the first failure or the end; true if the outcome is the one that is wanted.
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
    let whole = found.is_empty() && begun.elapsed().as_secs() < seconds && checker.state_count() < limit;
    let verdict = match found.first() {
        Some((name, path)) => format!(
            "{} {name}, {} steps",
            if planted { "found:" } else { "VIOLATED" },
            path.clone().into_actions().len()
        ),
        None if planted => "PLANTED ERROR MISSED".into(),
        None if whole => "holds, all states".into(),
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
            println!("    {}", M::line(&s));
            a.into_iter().for_each(|a| println!("  {a:?}"));
        }
        return planted;
    }
    !checker.discoveries().is_empty() == planted
}

/// Runs those of one model that are asked for; gives how many there were and how many came out wrong.
fn run<M: Run>(model: &str, which: &str) -> (usize, usize)
where
    M::State: std::hash::Hash + std::fmt::Debug + Clone + PartialEq + Send + Sync,
    M::Action: std::fmt::Debug + Clone + PartialEq + Send + Sync,
{
    let most = if std::env::args().nth(2).is_some_and(|arg| arg == "quick") { Size::Quick } else { Size::Long };
    let is_asked_for =
        |m: &M| [m.name(), "list"].contains(&which) || ["all", model].contains(&which) && m.size() <= most;
    let all = M::all().into_iter().filter(is_asked_for);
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
        std::process::exit(replication::random(model.expect("`list` names the runs"), seconds).into());
    }
    let runs = [
        run::<truncation::Cfg>("truncation", &which),
        run::<compaction::Cfg>("compaction", &which),
        run::<founding::Cfg>("founding", &which),
        run::<replication::Model>("replication", &which),
    ];
    let (count, wrong) = runs.iter().fold((0, 0), |sum, run| (sum.0 + run.0, sum.1 + run.1));
    println!("{count} runs, {wrong} with another outcome than wanted");
    std::process::exit((wrong > 0 || count == 0 && which != "list") as i32);
}

/// Planted errors: a constant, its bit and its name for each.
#[macro_export]
macro_rules! bugs { ($($i:literal $n:ident $s:literal $t:literal;)*) => {
    $(#[doc = $t] pub const $n: u64 = 1 << $i;)*
    pub const ALL: &[(u64, &str, &str)] = &[$((1 << $i, $s, $t)),*];
} }
