//! The HTML pages of a run, a sweep and a comparison. A page is one file, with no scripts and no external resources.

pub(crate) mod comparison;

use std::time::{Duration, UNIX_EPOCH};

use anyhow::Result;
use minijinja::value::Serde;
use minijinja::{Environment, HtmlEscape, Value};
use serde::Serialize;
use units::{decimal_size, optional, short, short_ms, significant};

use super::chart::{Band, Chart, Point, Rendered, Scale, Subject};
use super::heat_map::HeatMap;
use super::summary::{self, Facts, Table};
use crate::histogram::Summary;
use crate::result::{Limit, Measurements, Row, RunResult, Step, SweepResult, Throughput};

const CURVE_POINTS: usize = 70;
const HISTOGRAM_BUCKETS_PER_DECADE: f64 = 12.0;
const TIME: Scale = Scale::Linear("s");
const RATE: Scale = Scale::Linear("records/s");
const CORES: Scale = Scale::Linear("cores");
const PERCENTILE_CAPTION: &str = "Both axes are logarithmic. Each line ends at its maximum.";
const INTERVAL_CAPTION: &str = "A record counts in the interval in which it completes.";
const RATE_CAPTION: &str = "By offered records per second.";
const HEAT_MAP_TITLE: &str = "Cores and disks of the brokers";

/// The variables of page.html.
#[derive(Default, Serialize)]
struct Page {
    /// Replaces `loadgen` and the command above the title.
    program: Option<&'static str>,
    first_warning: Option<String>,
    /// HTML from [`comparison`], which precedes the charts.
    lead: String,
    command: String,
    title: String,
    ok: Option<bool>,
    verdict: String,
    problems: Vec<String>,
    warnings: Vec<String>,
    tiles: Vec<Tile>,
    tables: Vec<Table>,
    footnote: String,
    charts: Vec<Rendered>,
    heat_maps: Vec<HeatMap>,
    /// The verdicts on the limit, each with a heading.
    limits: Vec<(String, Facts)>,
    sections: Vec<(String, Facts)>,
    /// Lists of names and values, each with a heading.
    settings: Vec<(&'static str, Facts)>,
    commands: Vec<String>,
}

/// A headline number.
#[derive(Serialize)]
struct Tile {
    label: String,
    value: String,
    unit: &'static str,
    detail: String,
}

impl Page {
    /// Returns a page with the setup, machine and command of `run`.
    fn about(run: &RunResult) -> Page {
        let settings = run.setup.settings.iter().filter(|(key, _)| !["name", "description"].contains(&key.as_str()));
        Page {
            command: run.setup.command.clone(),
            title: run.setup.name.clone(),
            warnings: run.setup.warnings.clone(),
            sections: vec![("Setup".into(), setup(run)), ("Machine of loadgen".into(), machine(run))],
            settings: vec![
                ("Flags of the brokers", run.setup.broker_flags.clone().into_iter().collect()),
                (
                    "Settings",
                    settings.filter_map(|(key, value)| Some((key.clone(), summary::setting(value)?))).collect(),
                ),
            ],
            commands: vec![command(run)],
            ..Page::default()
        }
    }

    fn render(mut self, charts: Vec<Chart>) -> Result<String> {
        for chart in charts {
            self.charts.extend(chart.render()?);
        }
        render_template(include_str!("page.html"), self)
    }
}

fn render_template(source: &str, variables: impl Serialize) -> Result<String> {
    let mut environment = Environment::new();
    environment.add_filter("prose", |text: String| Value::from_safe_string(prose(&text)));
    // The name's extension turns on HTML escaping.
    Ok(environment.render_named_str("page.html", source, Serde(variables))?)
}

/// Returns `text` as HTML, in which each part between two backticks is code.
fn prose(mut text: &str) -> String {
    let mut html = String::new();
    while let Some((before, rest)) = text.split_once('`')
        && let Some((code, after)) = rest.split_once('`')
    {
        html += &format!("{}<code>{}</code>", HtmlEscape(before), HtmlEscape(code));
        text = after;
    }
    format!("{html}{}", HtmlEscape(text))
}

/// Returns the subject of a latency from [`summary::latencies`].
fn subject(latency: &str) -> Subject {
    match latency {
        "end-to-end" => Subject::Consumers,
        "own delay" => Subject::Loadgen,
        _ => Subject::Producers,
    }
}

/// Returns a verdict with its heading. `label` names the result, if the page has several.
fn limit(label: Option<&str>, limit: &Limit) -> (String, Facts) {
    let start = match (label, limit.failure) {
        (None, None) => "Limited by".to_owned(),
        (None, Some(_)) => "Cause of the failure".to_owned(),
        (Some(label), None) => format!("{label} is limited by"),
        (Some(label), Some(_)) => format!("{label} failed"),
    };
    (format!("{start}: {}", limit.name()), summary::limit(limit).split_off(1))
}

pub(crate) fn run(run: &RunResult, lead: String) -> Result<String> {
    let (measured, latencies) = (&run.measured, summary::latencies(run));
    let mut percentiles = Chart::new("Latency by percentile", PERCENTILE_CAPTION, Scale::Percentile, Scale::Latency);
    let mut shares =
        Chart::new("Latency histogram", "Share of the samples in each bucket.", Scale::Latency, Scale::Linear("%"));
    for &(name, latency) in &latencies {
        percentiles = percentiles.line_of(subject(name), name, curve(Some(latency)));
        if name != "own delay" {
            shares = shares.line_of(subject(name), name, histogram(latency));
        }
    }
    let (bands, rows, main) = (bands(measured), measured.rows(), latencies.first().map_or("", |latency| latency.0));
    let over_time = |title, caption, scale| Chart::new(title, caption, TIME, scale).bands(&bands);
    let charts = vec![
        percentiles,
        shares,
        over_time("Latency over time", INTERVAL_CAPTION, Scale::Latency)
            .line_of(subject(main), &format!("{main} p99"), series(rows, |row| row.p99_ms))
            .line_of(Subject::Consumers, "end-to-end p99", series(rows, |row| row.end_to_end_p99_ms))
            .line_of(Subject::Median, &format!("{main} p50"), series(rows, |row| row.p50_ms)),
        over_time("Throughput", "Records per second.", RATE)
            .line_of(
                subject(main),
                if run.setup.command == "consume" { "consumed" } else { "produced" },
                series(rows, |row| Some(row.records_per_s)),
            )
            .line_of(Subject::Consumers, "delivered", series(rows, |row| row.delivered_per_s)),
        over_time("CPU", "Busy cores. Of brokers on other machines, only Corelog reports them.", CORES)
            .line_of(Subject::Brokers, "brokers", series(&measured.series, |row| row.broker_cores))
            .line_of(Subject::Loadgen, "loadgen", series(&measured.series, |row| row.own_cores)),
    ];
    let mut page = Page {
        lead,
        ok: Some(run.ok),
        verdict: summary::verdict(run),
        problems: summary::problems(run),
        tiles: tiles(run),
        tables: vec![summary::latency_table(run)],
        heat_maps: measured.cluster.iter().map(|load| HeatMap::of_run(HEAT_MAP_TITLE.into(), load)).collect(),
        limits: vec![limit(None, &run.limit)],
        ..Page::about(run)
    };
    page.footnote = format!(
        "The first row has {}. Own delay is how late loadgen itself was; the other rows include it. p99.99 needs a \
         million samples.",
        run.setup.latency_is
    );
    page.warnings.extend(summary::warnings(run));
    page.sections.insert(0, ("Results".into(), summary::facts(run)));
    page.render(charts)
}

pub(crate) fn sweep(sweep: &SweepResult, lead: String) -> Result<String> {
    let mut percentiles = Chart::new(
        "Produce latency by percentile",
        "One line for each offered rate.",
        Scale::Percentile,
        Scale::Latency,
    );
    for step in sweep.steps.iter().rev().step_by(sweep.steps.len().div_ceil(8)).rev() {
        percentiles = percentiles.line(
            &short(step.run.measured.offered_records_per_s.unwrap_or(0.0)),
            curve(Some(&step.run.measured.latency)),
        );
    }
    let sustained = sweep
        .steps
        .iter()
        .any(Step::is_saturated)
        .then(|| sweep.best().and_then(|run| run.measured.offered_records_per_s));
    let bands = sustained.map(|rate| Band {
        name: "above the sustained rate",
        color: 0xe5484d,
        range: rate.unwrap_or(0.0)..f64::MAX,
    });
    let latencies = Chart::new("Latency against throughput", RATE_CAPTION, RATE, Scale::Latency)
        .bands(bands.as_slice())
        .line_of(Subject::Producers, "produce p99", by_rate(sweep, |step| step.latency.p99_ms))
        .line_of(Subject::Consumers, "end-to-end p99", by_rate(sweep, |step| step.end_to_end.as_ref()?.p99_ms))
        .line_of(Subject::Median, "produce p50", by_rate(sweep, |step| step.latency.p50_ms));
    let charts = vec![
        with_goals(latencies, sweep),
        Chart::new("Throughput against offered load", "Records per second. The lines part at saturation.", RATE, RATE)
            .bands(bands.as_slice())
            .line_of(Subject::Producers, "reached", by_rate(sweep, |step| step.headline().records_per_s))
            .line_of(Subject::Offered, "offered", by_rate(sweep, |step| step.offered_records_per_s)),
        percentiles,
        Chart::new("CPU against offered load", "Busy cores.", RATE, CORES)
            .bands(bands.as_slice())
            .line_of(Subject::Brokers, "brokers", by_rate(sweep, |step| Some(step.broker_cpu.as_ref()?.cores)))
            .line_of(Subject::Loadgen, "loadgen", by_rate(sweep, |step| Some(step.own_cpu.as_ref()?.cores))),
    ];
    let mut page = Page {
        heat_maps: HeatMap::of_sweep(HEAT_MAP_TITLE.into(), sweep).into_iter().collect(),
        limits: vec![limit(None, &sweep.limit)],
        command: "sweep".into(),
        lead,
        ok: Some(sweep.ok),
        verdict: format!("{}\n{}", summary::sweep_verdict(sweep), sweep.conclusion),
        tiles: sweep.best().map(tiles).unwrap_or_default(),
        tables: vec![summary::sweep_table(sweep)],
        footnote: "The numbers at the top of the page are those of the highest sustained rate.".into(),
        ..Page::about(&sweep.steps[0].run)
    };
    page.warnings.extend(sweep.caveats.iter().cloned());
    page.sections.extend(summary::durability(&sweep.steps[0].run).map(|fact| ("Topics".into(), vec![fact])));
    page.render(charts)
}

/// Adds a line for the limit of each `--fail-if` condition on a latency, and one for that latency if it has none.
fn with_goals(mut chart: Chart, sweep: &SweepResult) -> Chart {
    let last = &sweep.steps[sweep.steps.len() - 1];
    for (index, goal) in last.run.thresholds.iter().enumerate() {
        let Some(limit_ms) = goal.limit_ms else { continue };
        let name = goal.condition.split(['<', '>']).next().unwrap_or_default().trim();
        if !["p50", "p99", "e2e.p99"].contains(&name) {
            let point = |step: &Step| (step.offered(), step.run.thresholds.get(index).and_then(|it| it.actual_ms));
            chart = chart.line_of(Subject::OtherLatency, name, sweep.steps.iter().map(point).collect());
        }
        let line = vec![(0.0, Some(limit_ms)), (last.offered(), Some(limit_ms))];
        chart = chart.line_of(Subject::Goal, &format!("goal: {name} at {}", short_ms(limit_ms)), line);
    }
    chart
}

fn series(rows: &[Row], value: fn(&Row) -> Option<f64>) -> Vec<Point> {
    rows.iter().map(|row| (row.second, value(row))).collect()
}

fn by_rate(sweep: &SweepResult, value: fn(&Measurements) -> Option<f64>) -> Vec<Point> {
    let steps = sweep.steps.iter().map(|step| &step.run.measured);
    steps.filter_map(|step| Some((step.offered_records_per_s?, value(step)))).collect()
}

fn curve(latency: Option<&Summary>) -> Vec<Point> {
    latency
        .iter()
        .flat_map(|latency| latency.histogram.curve(CURVE_POINTS))
        .map(|(nines, ms)| (nines, Some(ms)))
        .collect()
}

/// Returns the outline of a histogram with logarithmic buckets.
fn histogram(latency: &Summary) -> Vec<Point> {
    let bucket = |percentile| {
        (latency.histogram.percentile_ms(percentile).unwrap_or(1.0).log10() * HISTOGRAM_BUCKETS_PER_DECADE).ceil()
            as i32
    };
    let bounds: Vec<_> = (bucket(0.0) - 1..=bucket(100.0))
        .map(|index| 10f64.powf(f64::from(index) / HISTOGRAM_BUCKETS_PER_DECADE))
        .collect();
    let buckets = bounds.windows(2).zip(latency.histogram.shares(&bounds[1..]));
    buckets.flat_map(|(edges, share)| edges.iter().map(move |&edge| (edge, Some(share * 100.0)))).collect()
}

fn bands(measured: &Measurements) -> Vec<Band> {
    let warmup =
        (measured.warmup_s > 0.0).then_some(Band { name: "warm-up", color: 0x8892a0, range: 0.0..measured.warmup_s });
    let gaps = measured.gaps.iter().map(|gap| Band { name: "gap", color: 0xe5484d, range: gap.from_s..gap.to_s });
    let catch_up =
        measured.catch_up.iter().map(|span| Band { name: "catch-up", color: 0xb05fd6, range: span.from_s..span.to_s });
    warmup.into_iter().chain(gaps).chain(catch_up).collect()
}

fn tiles(run: &RunResult) -> Vec<Tile> {
    let (measured, tile) = (&run.measured, |label: &str, value, unit, detail| Tile {
        label: label.into(),
        value: optional(value),
        unit,
        detail,
    });
    let rate =
        |label, of: &Throughput| tile(label, of.records_per_s, "records/s", format!("{} MB/s", optional(of.mb_per_s)));
    let mut tiles =
        vec![rate(if measured.delivered.is_some() { "delivered" } else { "throughput" }, measured.headline())];
    if measured.is_unbounded() || measured.catch_up.is_some() {
        tiles.push(rate("produced", &measured.throughput));
        tiles.push(tile("consumer lag", measured.consumer_lag_s, "s", "at the end".into()));
    }
    // With a backlog, the lag takes the place of the end-to-end latency.
    for (name, latency) in summary::latencies(run).into_iter().take(if tiles.len() > 1 { 1 } else { 2 }) {
        let detail = format!("p50 {} ms, max {} ms", optional(latency.p50_ms), optional(latency.max_ms));
        tiles.push(tile(&format!("{name} p99"), latency.p99_ms, "ms", detail));
    }
    if let Some(cpu) = &measured.broker_cpu {
        tiles.push(tile("broker CPU", cpu.per_gb, "s per GB", format!("{} cores", significant(cpu.cores))));
    }
    if !measured.gaps.is_empty() {
        tiles.push(tile("longest gap", Some(measured.longest_gap_s()), "s", format!("{} in all", measured.gaps.len())));
    }
    tiles
}

fn setup(run: &RunResult) -> Facts {
    let processes = run.setup.broker_processes.iter().take(1).map(|process| ("first broker".into(), process.clone()));
    run.setup.overview.iter().cloned().chain(processes).collect()
}

fn machine(run: &RunResult) -> Facts {
    let (machine, started) =
        (&run.machine, UNIX_EPOCH + Duration::from_secs(u64::from((run.measured.started_unix_ms / 1000) as u32)));
    let loads = machine.load_average_before.as_ref().zip(run.load_average_after.as_ref());
    let facts = [
        ("started", Some(format!("{}, loadgen {}", humantime::format_rfc3339_seconds(started), run.version))),
        ("CPUs", machine.cpus.map(|cpus| format!("{cpus} × {}", machine.cpu.as_deref().unwrap_or("unknown model")))),
        ("governor", machine.cpu_governor.clone()),
        ("memory", machine.memory_bytes.map(decimal_size)),
        ("disks", (!machine.disks.is_empty()).then(|| machine.disks.join(", "))),
        ("kernel", machine.kernel.clone()),
        ("load average", loads.map(|(before, after)| format!("{before} before, {after} after"))),
    ];
    facts.into_iter().filter_map(|(label, text)| Some((label.into(), text?))).collect()
}

fn command(run: &RunResult) -> String {
    quote("loadgen", &run.command_line)
}

/// Returns a command line for a shell, with `program` in place of its first word.
fn quote(program: &str, words: &[String]) -> String {
    words.iter().skip(1).fold(program.into(), |line, word| format!("{line} {}", credentials::shell::quote(word)))
}

#[cfg(test)]
mod tests {
    #[test]
    fn backticks_become_code_and_nothing_else_becomes_markup() {
        assert_eq!(super::prose("<i> `a <b>` or `c"), "&lt;i&gt; <code>a &lt;b&gt;</code> or `c");
    }
}
