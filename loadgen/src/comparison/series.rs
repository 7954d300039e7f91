//! The rounds of one result, and the files that hold them.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::result::{Limit, RunResult, Saved, SweepResult};

/// The settings that do not change the load, or whose effective value is among the [`WORKLOAD_FACTS`].
const OTHER_SETTINGS: [&str; 8] =
    ["name", "description", "topic", "seed", "broker_pid", "cores", "replicationFactor", "replication_factor"];
/// The facts of a run's environment that belong to its workload.
const WORKLOAD_FACTS: [&str; 3] = ["loadgen", "processes", "replication factor"];

impl Saved {
    pub(crate) fn sweep(&self) -> Option<&SweepResult> {
        match self {
            Saved::Run(_) => None,
            Saved::Sweep(sweep) => Some(sweep),
        }
    }

    /// Returns the run, or the best step of a sweep.
    pub(crate) fn run(&self) -> &RunResult {
        match self {
            Saved::Run(run) => run,
            Saved::Sweep(sweep) => sweep.best().unwrap_or(&sweep.steps[0].run),
        }
    }

    fn runs(&self) -> Vec<&RunResult> {
        self.sweep().map_or_else(|| vec![self.run()], |sweep| sweep.steps.iter().map(|step| &step.run).collect())
    }

    /// Returns the run or the step that kept up with the offered `rate`.
    pub(crate) fn at(&self, rate: f64) -> Option<&RunResult> {
        self.runs().into_iter().find(|run| run.measured.offered_records_per_s == Some(rate) && run.measured.keeps_up())
    }

    pub(super) fn offered_rates(&self) -> Vec<f64> {
        self.runs().iter().filter_map(|run| run.measured.offered_records_per_s).collect()
    }

    /// Returns the records per second that a run delivered, or that a sweep sustained.
    pub(crate) fn rate(&self) -> Option<f64> {
        match self {
            Saved::Run(run) => run.measured.headline().records_per_s,
            Saved::Sweep(sweep) => sweep.best()?.measured.offered_records_per_s,
        }
    }

    /// Returns the lowest rate that a sweep did not sustain.
    pub(super) fn saturated_rate(&self) -> Option<f64> {
        self.sweep()?.steps.iter().find(|step| step.is_saturated())?.run.measured.offered_records_per_s
    }

    pub(crate) fn is_ok(&self) -> bool {
        self.sweep().map_or(self.run().ok, |sweep| sweep.ok)
    }

    pub(crate) fn limit(&self) -> &Limit {
        self.sweep().map_or(&self.run().limit, |sweep| &sweep.limit)
    }

    pub(crate) fn caveats(&self) -> &[String] {
        self.sweep().map_or(&self.run().caveats, |sweep| &sweep.caveats)
    }

    /// Returns the reason why the round has no valid result. A rate that was too high is no such reason.
    pub(crate) fn failure(&self) -> Option<String> {
        let mut runs = self.runs().into_iter().map(|run| &run.measured);
        match runs.find(|measured| measured.has_failed()) {
            Some(failed) => Some(failed.failures.first.first().cloned().unwrap_or_default()),
            None => self.sweep().filter(|sweep| !sweep.ok).map(|sweep| match sweep.best() {
                Some(_) => sweep.conclusion.clone(),
                None => format!("no rate was sustained. {}", sweep.conclusion),
            }),
        }
    }

    pub(super) fn started_ms(&self) -> u64 {
        self.run().measured.started_unix_ms
    }

    /// Returns the names of the settings in which the loads of two rounds differ.
    pub(super) fn workload_differences(&self, other: &Saved) -> BTreeSet<String> {
        let [own, others] = [self, other].map(|round| {
            let setup = &round.run().setup;
            let is_ignored =
                |key: &str| OTHER_SETTINGS.contains(&key) || key == "producerRate" && round.sweep().is_some();
            let settings = setup.settings.iter().filter(|(key, value)| !is_ignored(key) && !value.is_null());
            let facts = setup.environment.iter().filter(|(label, _)| WORKLOAD_FACTS.contains(&label.as_str()));
            BTreeSet::from_iter(settings.map(|(key, value)| (key.clone(), value.to_string())).chain(facts.cloned()))
        });
        let name = |key: &str| if key == "loadgen" { "loadgen's CPUs".to_owned() } else { key.to_owned() };
        own.symmetric_difference(&others).map(|(key, _)| name(key)).collect()
    }
}

/// Returns true if a directory's file with this name counts as a result.
pub(crate) fn is_result_name(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == "json")
}

/// Repetitions of one run, or of one sweep.
pub(crate) struct Series {
    pub(crate) label: String,
    /// In the order of their start. Never empty.
    pub(crate) rounds: Vec<Saved>,
}

impl Series {
    /// Reads a result file, or all those of a directory.
    pub(crate) fn read(label: String, path: &Path) -> Result<Series> {
        if !path.is_dir() {
            return Series::from_files(label, &[path.to_owned()]);
        }
        let entries = path.read_dir().with_context(|| format!("cannot read {}", path.display()))?;
        let mut files = entries.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
        files.retain(|file| is_result_name(file));
        Series::from_files(label, &files)
    }

    pub(crate) fn from_files(label: String, files: &[PathBuf]) -> Result<Series> {
        let mut rounds = Vec::new();
        for file in files {
            rounds.extend(
                Saved::read_rounds(file).with_context(|| format!("cannot read the result {}", file.display()))?,
            );
        }
        rounds.sort_by_key(Saved::started_ms);
        ensure!(!rounds.is_empty(), "{label} has no results; expected files from --json, named *.json");
        for (earlier, later) in rounds.iter().zip(&rounds[1..]) {
            ensure!(earlier.started_ms() != later.started_ms(), "{label} has the same round twice; remove the copy");
            let differences = Vec::from_iter(earlier.workload_differences(later)).join(", ");
            ensure!(differences.is_empty(), "the rounds of {label} differ in {differences}; expected one workload");
        }
        Ok(Series { label, rounds })
    }

    /// Returns the round that stands for all: the first that did not pass, or else the median. The median is that of
    /// the p99 for runs at a fixed rate, and otherwise that of the rate.
    pub(crate) fn shown(&self) -> &Saved {
        let key = |round: &Saved| match round {
            Saved::Run(run) if run.measured.offered_records_per_s.is_some() => run.measured.latency.p99_ms,
            _ => round.rate(),
        };
        let mut sorted = Vec::from_iter(&self.rounds);
        sorted.sort_by(|a, b| key(a).unwrap_or(0.0).total_cmp(&key(b).unwrap_or(0.0)));
        let failed = self.rounds.iter().find(|round| round.failure().is_some());
        failed.or_else(|| self.rounds.iter().find(|round| !round.run().ok)).unwrap_or(sorted[(sorted.len() - 1) / 2])
    }

    /// Says which round [`Series::shown`] returns.
    pub(crate) fn shown_round(&self) -> String {
        let shown = self.shown();
        let number = self.rounds.iter().take_while(|round| !std::ptr::eq(*round, shown)).count() + 1;
        let reason = if shown.failure().is_none() && shown.run().ok { "the median" } else { "which did not pass" };
        format!("round {number} of {}, {reason}", self.rounds.len())
    }

    /// Returns the reason why this series gets no ratio. To leave out only its failed rounds would flatter it.
    pub(crate) fn obstacle(&self) -> Option<String> {
        if let [only] = &self.rounds[..] {
            return only.failure().or_else(|| only.caveats().first().cloned());
        }
        let failures = Vec::from_iter(self.rounds.iter().filter_map(Saved::failure));
        Some(format!("{} of {} rounds failed: {}", failures.len(), self.rounds.len(), failures.first()?))
    }

    /// Returns the reason why some round did not measure its whole load.
    pub(super) fn incompleteness(&self) -> Option<String> {
        self.rounds.iter().find_map(|round| match round {
            Saved::Run(run) => run.incompleteness(),
            Saved::Sweep(sweep) => sweep.interrupted.then(|| "the sweep was interrupted".to_owned()),
        })
    }

    /// Returns true if one round is in both series.
    pub(super) fn shares_round_with(&self, other: &Series) -> bool {
        let own = BTreeSet::from_iter(self.rounds.iter().map(|round| (round.started_ms(), &round.run().ids)));
        other.rounds.iter().any(|round| own.contains(&(round.started_ms(), &round.run().ids)))
    }

    /// Returns true if both series began each round before either began its next one.
    pub(super) fn alternates_with(&self, other: &Series) -> bool {
        let starts =
            Vec::from_iter(self.rounds.iter().zip(&other.rounds).map(|(a, b)| [a.started_ms(), b.started_ms()]));
        self.rounds.len() == other.rounds.len() && starts.is_sorted_by(|[a, b], [c, d]| a.max(b) < c.min(d))
    }
}
