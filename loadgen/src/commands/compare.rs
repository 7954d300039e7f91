//! `loadgen compare` and `loadgen rank`: say how saved results differ.

use std::path::PathBuf;

use anyhow::{Context, Error, Result, ensure};
use credentials::files::read_text;

use super::Status;
use crate::cli::{CompareArgs, RankArgs};
use crate::comparison::series::{self, Series};
use crate::comparison::session::Session;
use crate::comparison::{Comparison, gate};
use crate::report::{self, html, json, terminal};
use crate::result::Saved;

pub(crate) fn run(args: &CompareArgs) -> Result<Status> {
    protect_results(args)?;
    let read = |path: &PathBuf| {
        let is_unique = args.results.iter().filter(|other| other.file_stem() == path.file_stem()).count() == 1;
        let label = path.file_stem().filter(|_| is_unique).unwrap_or(path.as_os_str());
        Series::read(label.to_string_lossy().into_owned(), path)
    };
    let comparison = Comparison::new(args.results.iter().map(read).collect::<Result<_>>()?)?;
    let outcomes = gate::evaluate(&comparison, &args.fail_if);
    report::print(&terminal::comparison::results(&comparison, &outcomes));
    let json = || Ok(serde_json::to_string_pretty(&json::comparison(&comparison, &outcomes))? + "\n");
    report::save(&args.json, json)
        .and(report::save(&args.html, || html::comparison::results(&comparison, &outcomes)))?;
    Ok(if outcomes.iter().any(|outcome| outcome.violated) { Status::ThresholdViolated } else { Status::Passed })
}

/// Refuses a report that would replace a measurement, or that the next comparison would take for one.
fn protect_results(args: &CompareArgs) -> Result<()> {
    for path in args.json.iter().chain(&args.html) {
        let name = path.display();
        let is_result = path.is_file() && Saved::read_rounds(path).is_ok();
        ensure!(!is_result, "{name} is a saved result; choose another file for the comparison");
        let folder = std::path::absolute(path)?.parent().and_then(|parent| parent.canonicalize().ok());
        let is_among_results = folder.is_some() && args.results.iter().any(|it| it.canonicalize().ok() == folder);
        ensure!(
            !is_among_results || !series::is_result_name(path),
            "{name} would count as a round of its directory; save the comparison elsewhere"
        );
    }
    Ok(())
}

/// Fails, after the reports, if a round of any plan has failed.
pub(crate) fn rank(args: &RankArgs) -> Result<Status> {
    let session: Session = serde_json::from_str(&read_text(&args.session).map_err(Error::msg)?)
        .context("cannot read the session; corelog and loadgen must be of the same release")?;
    ensure!(session.plans.len() >= 2, "expected at least two plans");
    let series = session.plans.iter().map(|plan| Series::from_files(plan.name.clone(), &plan.results));
    let comparison = Comparison::ranked(series.collect::<Result<_>>()?)?;
    report::print(&format!("\n{}\n", terminal::comparison::plans(&comparison, &session)));
    report::write(&args.html, &html::comparison::plans(&comparison, &session)?)?;
    report::print(&format!("The page {} has the charts.", args.html.display()));
    Ok(if comparison.series.iter().all(|series| series.obstacle().is_none()) { Status::Passed } else { Status::Failed })
}
