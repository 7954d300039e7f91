//! Reports as text, 80 columns wide where possible. Colors appear only in a terminal.

pub(crate) mod comparison;

use console::style;
use units::{optional, short_ms, significant};

use super::chart::{percentile_label, round_values};
use super::printable;
use super::summary::{self, Facts, Table};
use crate::histogram::{Latencies, MEDIAN_NINES};
use crate::result::{Limit, RunResult, Setup, SweepResult};

const COLUMNS: usize = 80;
const LABEL_COLUMNS: usize = 12;
/// Scripts parse the other facts, which therefore stay on one line.
const WRAPPED_FACTS: [&str; 3] = ["flags", "evidence", "next"];
const PLOT_COLUMNS: usize = 64;
const PLOT_ROWS: u32 = 8;
const BAR_COLUMNS: usize = 50;

/// Describes a run before it starts.
pub(crate) fn setup(setup: &Setup) -> String {
    let title = style(printable(&format!("loadgen {} {}", setup.command, setup.name))).bold();
    let lines =
        [title.to_string(), facts(&setup.overview)].into_iter().chain(setup.warnings.iter().map(|text| warning(text)));
    lines.map(|line| line + "\n").collect()
}

pub(crate) fn run(run: &RunResult) -> String {
    let mut blocks = Vec::new();
    if let Some((name, latency)) = summary::latencies(run).first() {
        blocks.push(titled(&format!("{name} latency: share of samples"), &histogram(&latency.histogram)));
        blocks.push(titled(&format!("{name} latency by percentile, ms"), &percentile_plot(&latency.histogram)));
        blocks.push(format!(
            "{}\n{}",
            table(&summary::latency_table(run)),
            style(format!("({})", printable(&run.setup.latency_is))).dim()
        ));
    }
    // The latency of a growing backlog says little, so the rates come first.
    blocks.insert(if run.measured.is_unbounded() { 0 } else { blocks.len() }, facts(&summary::facts(run)));
    let mut last: Vec<_> = summary::warnings(run).iter().map(|text| warning(text)).collect();
    last.extend(summary::problems(run).iter().map(|problem| style(printable(problem)).red().to_string()));
    last.push(verdict(run.ok, &summary::verdict(run)));
    blocks.extend([last.join("\n"), limit(&run.limit)]);
    blocks.join("\n\n")
}

pub(crate) fn sweep(sweep: &SweepResult) -> String {
    let p99 = |run: &RunResult| run.measured.latency.p99_ms.unwrap_or(0.0);
    let floor = sweep.steps.iter().map(|step| p99(&step.run)).filter(|&ms| ms > 0.0).fold(f64::MAX, f64::min) / 2.0;
    let rows = sweep.steps.iter().map(|step| {
        let ms = p99(&step.run);
        (
            optional(step.run.measured.offered_records_per_s),
            (ms / floor).log2().max(0.0),
            format!("{} ms", significant(ms)),
        )
    });
    let durability = sweep.steps.first().and_then(|step| summary::durability(&step.run));
    let mut last = Vec::from_iter(durability.map(|fact| facts(&vec![fact])));
    last.extend(sweep.caveats.iter().map(|text| warning(text)));
    last.extend([verdict(sweep.ok, &summary::sweep_verdict(sweep)), printable(&sweep.conclusion)]);
    let blocks = [
        titled("p99 produce latency by offered records/s, log scale", &bars(rows.collect())),
        table(&summary::sweep_table(sweep)),
        last.join("\n"),
        limit(&sweep.limit),
    ];
    format!("\n{}", blocks.join("\n\n"))
}

fn limit(limit: &Limit) -> String {
    facts(&summary::limit(limit))
}

/// Breaks the text of a fact into lines that fit beside its label.
fn wrap(text: &str) -> String {
    break_lines(text, COLUMNS - LABEL_COLUMNS).join(&format!("\n{:LABEL_COLUMNS$}", ""))
}

fn break_lines(text: &str, columns: usize) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split(' ') {
        match lines.last_mut().filter(|line| line.len() + 1 + word.len() <= columns) {
            Some(line) => *line += &format!(" {word}"),
            None => lines.push(word.to_owned()),
        }
    }
    lines
}

pub(crate) fn table(table: &Table) -> String {
    let cells = |row: &Vec<String>| Vec::from_iter(row.iter().map(|cell| printable(cell)));
    let table = Table { header: cells(&table.header), rows: table.rows.iter().map(cells).collect() };
    let width = |column: usize| {
        table.rows.iter().chain([&table.header]).map(|row| row[column].chars().count()).max().unwrap_or(0)
    };
    let line = |row: &Vec<String>| {
        let first = format!("{:<1$}", row[0], width(0));
        (1..row.len()).fold(first, |line, column| format!("{line}  {:>1$}", row[column], width(column)))
    };
    titled(&line(&table.header), &table.rows.iter().map(line).collect::<Vec<_>>().join("\n"))
}

fn titled(title: &str, body: &str) -> String {
    format!("{}\n{body}", style(title).bold())
}

fn facts(facts: &Facts) -> String {
    let line = |(label, text): &(String, String)| {
        let text = printable(text);
        let text = if WRAPPED_FACTS.contains(&label.as_str()) { wrap(&text) } else { text };
        format!("{:<11} {text}", style(printable(label)).dim())
    };
    Vec::from_iter(facts.iter().map(line)).join("\n")
}

fn warning(text: &str) -> String {
    format!("{} {}", style("warning:").yellow(), printable(text))
}

fn verdict(ok: bool, text: &str) -> String {
    let status = style(summary::status(ok)).bold();
    format!("{}: {}", if ok { status.green() } else { status.red() }, printable(text))
}

fn histogram(latencies: &Latencies) -> String {
    let [min, max] = [0.0, 100.0].map(|percentile| latencies.percentile_ms(percentile).unwrap_or(1.0));
    let steps: &[f64] = if max / min < 200.0 { &[1.0, 1.5, 2.0, 3.0, 5.0, 7.0] } else { &[1.0, 2.0, 5.0] };
    let bounds = &round_values(min, max, steps)[1..];
    let rows = bounds.iter().zip(latencies.shares(bounds));
    bars(
        rows.map(|(&bound, share)| {
            (format!("≤ {}", short_ms(bound)), share, format!("{}%", significant(share * 100.0)))
        })
        .collect(),
    )
}

/// Draws a label, a bar and a text for each row. Every length above zero is visible.
fn bars(rows: Vec<(String, f64, String)>) -> String {
    let longest = rows.iter().map(|row| row.1).fold(0.0, f64::max);
    let lines = rows.iter().map(|(label, length, text)| {
        let eighths = (length / longest * (BAR_COLUMNS * 8) as f64).ceil() as usize;
        let bar = "█".repeat(eighths / 8) + ["", "▏", "▎", "▍", "▌", "▋", "▊", "▉"][eighths % 8];
        format!("{label:>10} ┤{} {}", style(bar).cyan(), style(text).dim())
    });
    lines.collect::<Vec<_>>().join("\n")
}

fn percentile_plot(latencies: &Latencies) -> String {
    let (nines, mut values): (Vec<_>, Vec<_>) = latencies.curve(PLOT_COLUMNS).into_iter().unzip();
    // The plot draws the steps between values, so the maximum needs a successor.
    values.extend(values.last().copied());
    let mut text = String::new();
    for line in rasciigraph::plot(values, rasciigraph::Config::default().with_height(PLOT_ROWS)).lines() {
        if let Some((label, curve)) = line.split_once(['┤', '┼']) {
            text += &format!("{:>10} ┤{}\n", label.trim(), style(curve.trim_end()).cyan());
        }
    }
    let (mut axis, mut labels) = (vec!['─'; PLOT_COLUMNS], String::new());
    for tick in [MEDIAN_NINES, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0] {
        if let Some(column) =
            nines.iter().position(|&at| at >= tick).filter(|&column| column == 0 || column > labels.len())
        {
            axis[column] = '┬';
            labels = format!("{labels:column$}{}", percentile_label(tick));
        }
    }
    format!("{text}{0:10} └{1}\n{0:11}{labels}", "", String::from_iter(axis))
}
