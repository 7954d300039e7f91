//! `loadgen compare`: shows saved results side by side.

use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::Status;
use crate::cli::CompareArgs;
use crate::report::{self, html, summary, terminal};
use crate::result::Saved;

pub(crate) fn run(args: &CompareArgs) -> Result<Status> {
    let read = |path: &Path| Saved::read(path).with_context(|| format!("cannot read the result {}", path.display()));
    let results = args.results.iter().map(|path| read(path)).collect::<Result<Vec<_>>>()?;
    let (mut runs, mut sweeps) = (Vec::new(), Vec::new());
    for (path, result) in args.results.iter().zip(&results) {
        let is_unique = args.results.iter().filter(|other| other.file_stem() == path.file_stem()).count() == 1;
        let label = path.file_stem().filter(|_| is_unique).unwrap_or(path.as_os_str()).to_string_lossy().into_owned();
        match result {
            Saved::Run(run) => runs.push((label, &**run)),
            Saved::Sweep(sweep) => {
                runs.push((label.clone(), sweep.best().unwrap_or(&sweep.steps[0].run)));
                sweeps.push((label, sweep));
            }
        }
    }
    ensure!(sweeps.is_empty() || sweeps.len() == runs.len(), "cannot compare a sweep with a single run");
    for (label, sweep) in &sweeps {
        report::print(&format!("{label}: {}", summary::sweep_verdict(sweep)));
    }
    let caveats = summary::caveats(&runs, &sweeps);
    report::print(&terminal::table(&summary::comparison(&runs, &sweeps)));
    let differences = summary::differences(&runs);
    if !differences.rows.is_empty() {
        report::print(&format!("\n{}", terminal::table(&differences)));
    }
    if !caveats.is_empty() {
        report::print(&caveats.iter().map(|text| format!("\n{}", terminal::warning(text))).collect::<String>());
    }
    report::save(&args.html, || html::comparison(&runs, &sweeps))?;
    Ok(Status::Passed)
}
