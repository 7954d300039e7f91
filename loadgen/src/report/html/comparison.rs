//! The pages of a comparison and of a tuning session. Both open with their conclusion.

use anyhow::Result;
use serde::Serialize;
use units::significant;

use super::{
    CORES, INTERVAL_CAPTION, PERCENTILE_CAPTION, Page, RATE, RATE_CAPTION, TIME, by_rate, command, curve, limit,
    machine, quote, render_template, series, setup,
};
use crate::comparison::gate::Outcome;
use crate::comparison::session::{BrokerPlan, CpuPlace, Session};
use crate::comparison::{Comparison, Metric};
use crate::report::chart::{Chart, PALETTE, Point, Scale};
use crate::report::conclusion::{self, Advice, Cells};
use crate::report::heat_map::HeatMap;
use crate::report::summary::latency_named;
use crate::result::{Measurements, RunResult, Saved};

/// The name and the color of each use of a CPU.
const ROLES: [(&str, &str); 4] =
    [("shard", "#2563c4"), ("network core", "#b45f06"), ("metadata", "#8e44b8"), ("loadgen", "#0e7c6a")];
/// Up to this many CPUs, the picture has space to name their roles.
const MAX_NAMED_CPUS: usize = 8;

/// The variables of lead.html.
#[derive(Default, Serialize)]
struct Lead {
    flags: Vec<(String, String)>,
    /// The main metrics, and the others.
    plots: [Vec<Plot>; 2],
    method: String,
    cpu_maps: Vec<CpuMap>,
    names_roles: bool,
    roles: Vec<(&'static str, &'static str)>,
    warnings: Vec<String>,
}

/// One metric, with a bar for each result.
#[derive(Serialize)]
struct Plot {
    title: String,
    bars: Vec<Bar>,
}

/// Lengths are percentages of the plot's highest value.
#[derive(Serialize)]
struct Bar {
    label: String,
    color: String,
    length: f64,
    /// The position and the value of each round.
    dots: Vec<(f64, String)>,
    cells: Cells,
}

#[derive(Serialize)]
struct CpuMap {
    name: String,
    flags: String,
    /// The CPUs of each physical core of each NUMA node.
    nodes: Vec<Vec<Vec<CpuCell>>>,
}

#[derive(Serialize)]
struct CpuCell {
    cpu: usize,
    roles: String,
    /// The stops of a CSS gradient, with one stripe for each role.
    stripes: String,
}

impl Lead {
    fn new(comparison: &Comparison) -> Lead {
        let plots = [true, false].map(|is_main| {
            let metrics = comparison.metrics.iter().filter(|metric| metric.is_main == is_main);
            Vec::from_iter(metrics.map(|metric| plot(comparison, metric)))
        });
        Lead { plots, method: conclusion::method(comparison), ..Lead::default() }
    }

    fn render(self) -> Result<String> {
        render_template(include_str!("lead.html"), self)
    }
}

fn plot(comparison: &Comparison, metric: &Metric) -> Plot {
    let highest = metric.samples.iter().flat_map(|sample| &sample.values).copied().fold(0.0, f64::max);
    let position = |value: f64| (value / highest * 1e3).round() / 10.0;
    let bars = metric.samples.iter().enumerate().map(|(index, sample)| Bar {
        label: comparison.series[index].label.clone(),
        color: format!("#{:06x}", PALETTE[index % PALETTE.len()]),
        length: sample.mean().map_or(0.0, position),
        dots: sample.values.iter().map(|&value| (position(value), significant(value))).collect(),
        cells: conclusion::cells(metric, index),
    });
    Plot { title: conclusion::title(comparison, metric), bars: bars.collect() }
}

fn cpu_map(session: &Session, plan: &BrokerPlan) -> CpuMap {
    let cell = |&CpuPlace { cpu, .. }: &CpuPlace| {
        let users: [&[usize]; 4] =
            [&plan.shards, &plan.network, std::slice::from_ref(&plan.metadata), &session.load_cpus];
        let threads = users.into_iter().zip(ROLES);
        let roles =
            Vec::from_iter(threads.flat_map(|(cpus, role)| vec![role; cpus.iter().filter(|it| **it == cpu).count()]));
        let edge = |index: usize| index * 100 / roles.len();
        let stripes = roles.iter().enumerate().map(|(at, role)| format!("{} {}% {}%", role.1, edge(at), edge(at + 1)));
        let stripes = Vec::from_iter(stripes).join(", ");
        CpuCell { cpu, roles: Vec::from_iter(roles.iter().map(|role| role.0)).join(" + "), stripes }
    };
    let mut places = session.cpus.clone();
    places.sort_unstable();
    let cores = |node: &[CpuPlace]| {
        Vec::from_iter(node.chunk_by(|a, b| a.core == b.core).map(|core| Vec::from_iter(core.iter().map(cell))))
    };
    let nodes = places.chunk_by(|a, b| a.node == b.node).map(cores).collect();
    CpuMap { name: plan.name.clone(), flags: plan.describe_flags().into(), nodes }
}

/// Returns the part of a page that summarizes the rounds of a single result.
pub(crate) fn rounds(comparison: &Comparison) -> Result<String> {
    let only = &comparison.series[0];
    let mut lead = Lead { warnings: Vec::from_iter(only.obstacle()), ..Lead::new(comparison) };
    lead.plots[1].clear();
    lead.method += &format!(" {}", conclusion::shown_round(only));
    lead.render()
}

pub(crate) fn results(comparison: &Comparison, outcomes: &[Outcome]) -> Result<String> {
    let gates = |violated| outcomes.iter().filter(move |it| it.violated == violated).map(conclusion::outcome);
    let mut page = Page {
        problems: gates(true).collect(),
        title: Vec::from_iter(comparison.series.iter().map(|it| it.label.as_str())).join(" vs "),
        verdict: conclusion::sentences(comparison).join(" "),
        lead: Lead { warnings: conclusion::warnings(comparison), ..Lead::new(comparison) }.render()?,
        commands: comparison.series.iter().map(|it| command(it.shown().run())).collect(),
        ..details(comparison)
    };
    let passed = Vec::from_iter(gates(false).map(|text| ("passed".to_owned(), text)));
    if !passed.is_empty() {
        page.sections.insert(0, ("Conditions".into(), passed));
    }
    page.render(charts(comparison))
}

pub(crate) fn plans(comparison: &Comparison, session: &Session) -> Result<String> {
    let advice = Advice::new(comparison, session);
    let lead = Lead {
        flags: advice.flags,
        cpu_maps: comparison.series.iter().map(|it| cpu_map(session, session.plan(&it.label))).collect(),
        names_roles: session.cpus.len() <= MAX_NAMED_CPUS,
        roles: ROLES.into(),
        warnings: [session.warnings.clone(), conclusion::warnings(comparison)].concat(),
        ..Lead::new(comparison)
    };
    let run = comparison.series[0].shown().run();
    let mut workload = run.setup.overview.clone();
    // The temporary broker is gone, and its pinning and flags are those of only one plan.
    workload.retain(|(label, _)| !["cluster", "pinning", "flags"].contains(&label.as_str()));
    let page = Page {
        program: Some("corelog tune --measure"),
        title: advice.headline,
        verdict: advice.reason,
        lead: lead.render()?,
        sections: vec![(format!("Workload: {}", run.setup.name), workload), ("Machine".into(), machine(run))],
        commands: vec![quote("corelog", &session.command_line)],
        ..details(comparison)
    };
    page.render(charts(comparison))
}

/// Returns a page with the tables, the heat map and the verdict of one round of each result.
fn details(comparison: &Comparison) -> Page {
    let mut page = Page {
        command: "compare".into(),
        first_warning: conclusion::first_warning(comparison),
        tables: conclusion::details(comparison),
        ..Page::default()
    };
    for result in &comparison.series {
        let round = result.shown();
        let title = format!("{}: cores and disks", result.label);
        page.heat_maps.extend(match round {
            Saved::Run(run) => run.measured.cluster.as_ref().map(|load| HeatMap::of_run(title, load)),
            Saved::Sweep(sweep) => HeatMap::of_sweep(title, sweep),
        });
        page.limits.push(limit(Some(&result.label), round.limit()));
        page.sections.push((result.label.clone(), [setup(round.run()), machine(round.run())].concat()));
    }
    page
}

fn charts(comparison: &Comparison) -> Vec<Chart> {
    let runs = conclusion::shown_runs(comparison);
    let of_runs = |chart, points: fn(&RunResult) -> Vec<Point>| {
        runs.iter().fold(chart, |chart: Chart, (label, run)| chart.line(label, points(run)))
    };
    let of_sweeps = |title, value: fn(&Measurements) -> Option<f64>| {
        comparison.series.iter().fold(Chart::new(title, RATE_CAPTION, RATE, Scale::Latency), |chart, it| {
            chart.line(&it.label, it.shown().sweep().map(|sweep| by_rate(sweep, value)).unwrap_or_default())
        })
    };
    let mut charts = vec![
        of_sweeps("Produce p50 against throughput", |step| step.latency.p50_ms),
        of_sweeps("Produce p99 against throughput", |step| step.latency.p99_ms),
    ];
    if let Some(rate) = comparison.common_rate {
        let title = |name: &str| format!("{name} at {} records/s", significant(rate));
        let percentiles = |name: &str| Chart::new(title(name), PERCENTILE_CAPTION, Scale::Percentile, Scale::Latency);
        charts.extend([
            of_runs(percentiles("Produce latency"), |run| curve(latency_named(run, "produce"))),
            of_runs(percentiles("End-to-end latency"), |run| curve(latency_named(run, "end-to-end"))),
            of_runs(Chart::new(title("p99 latency over time"), INTERVAL_CAPTION, TIME, Scale::Latency), |run| {
                series(run.measured.rows(), |row| row.p99_ms)
            }),
        ]);
    }
    charts.extend([
        of_runs(Chart::new("Throughput", "Records per second.", TIME, RATE), |run| {
            series(run.measured.rows(), |row| row.delivered_per_s.or(Some(row.records_per_s)))
        }),
        of_runs(Chart::new("Broker CPU", "Busy cores.", TIME, CORES), |run| {
            series(&run.measured.series, |row| row.broker_cores)
        }),
        of_runs(Chart::new("loadgen CPU", "Busy cores.", TIME, CORES), |run| {
            series(&run.measured.series, |row| row.own_cores)
        }),
    ]);
    charts
}
