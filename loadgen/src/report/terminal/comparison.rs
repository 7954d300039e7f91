//! Comparisons as text. The conclusion comes last, where a terminal leaves it in view.

use console::style;

use super::{COLUMNS, break_lines, table, titled, verdict};
use crate::comparison::gate::Outcome;
use crate::comparison::session::Session;
use crate::comparison::{Comparison, Judgement, Metric};
use crate::report::conclusion::{self, Advice, Cells};
use crate::report::printable;

pub(crate) fn results(comparison: &Comparison, outcomes: &[Outcome]) -> String {
    let mut blocks = vec![warnings(conclusion::first_warning(comparison))];
    blocks.extend(conclusion::details(comparison).iter().map(table));
    blocks.extend(metrics(comparison));
    blocks.push(warnings(conclusion::warnings(comparison)));
    blocks.extend(conclusion::sentences(comparison).iter().map(|text| style(paragraph(text)).bold().to_string()));
    blocks.push(Vec::from_iter(outcomes.iter().map(|it| verdict(!it.violated, &conclusion::outcome(it)))).join("\n"));
    join(blocks)
}

/// Summarizes the rounds of a single result.
pub(crate) fn rounds(comparison: &Comparison) -> String {
    let series = &comparison.series[0];
    let mut blocks = metrics(comparison);
    blocks.extend([warnings(series.obstacle()), conclusion::shown_round(series)]);
    join(blocks)
}

pub(crate) fn plans(comparison: &Comparison, session: &Session) -> String {
    let advice = Advice::new(comparison, session);
    let mut blocks = vec![warnings(conclusion::first_warning(comparison))];
    blocks.extend(metrics(comparison));
    blocks.push(warnings(session.warnings.iter().cloned().chain(conclusion::warnings(comparison))));
    blocks.push(titled(&paragraph(&format!("{}.", advice.headline)), &paragraph(&advice.reason)));
    blocks.extend(advice.flags.iter().map(|(heading, flags)| format!("{heading}:\n  {flags}")));
    join(blocks)
}

fn metrics(comparison: &Comparison) -> Vec<String> {
    let width = comparison.series.iter().map(|series| series.label.chars().count()).max().unwrap_or(0);
    let block = |metric: &Metric| {
        let lines = comparison.series.iter().enumerate().map(|(index, series)| {
            let Cells { mean, spread, ratio, judgement } = conclusion::cells(metric, index);
            let judgement = match metric.judge(index) {
                Some(Judgement::Better) => style(judgement).green(),
                Some(Judgement::Worse) => style(judgement).red(),
                _ => style(judgement),
            };
            format!("  {:width$} {mean:>19} {spread:5} {ratio}  {judgement}", printable(&series.label))
                .trim_end()
                .to_owned()
        });
        titled(&conclusion::title(comparison, metric), &Vec::from_iter(lines).join("\n"))
    };
    vec![Vec::from_iter(comparison.metrics.iter().map(block)).join("\n"), paragraph(&conclusion::method(comparison))]
}

fn warnings(texts: impl IntoIterator<Item = String>) -> String {
    let label = style("warning:").yellow().to_string();
    let warning = |text| paragraph(&format!("warning: {text}")).replacen("warning:", &label, 1);
    Vec::from_iter(texts.into_iter().map(warning)).join("\n")
}

fn paragraph(text: &str) -> String {
    break_lines(&printable(text), COLUMNS).join("\n")
}

fn join(mut blocks: Vec<String>) -> String {
    blocks.retain(|block| !block.is_empty());
    blocks.join("\n\n")
}
