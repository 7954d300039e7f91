//! The heat map of the brokers' cores and disks, as the page template needs it: one row for each, and one column for
//! each period of a run or each step of a sweep.

use serde::Serialize;
use units::{percent, short};

use super::chart::round_values;
use crate::result::{ClusterLoad, SweepResult};

/// The width of the drawing, and of the labels on its left and the means on its right.
const WIDTH: f64 = 1160.0;
const LABEL_WIDTH: f64 = 280.0;
const MEAN_WIDTH: f64 = 50.0;
const AXIS_HEIGHT: f64 = 22.0;
/// Rows shrink from the first height towards the second, so that the map stays within the third if it can.
const MAX_ROW_HEIGHT: f64 = 22.0;
const MIN_ROW_HEIGHT: f64 = 4.0;
const PREFERRED_HEIGHT: f64 = 640.0;
/// The least distance between two labels.
const LINE_HEIGHT: f64 = 13.0;
const MAX_TICKS: usize = 12;
const MAX_LABEL_CHARS: usize = 36;
/// Other programs and stolen time get a row if they took this share of a CPU.
const MIN_SHOWN_LOSS: f64 = 0.1;
/// The color of an idle, a half busy and a saturated resource. The first is translucent, so it suits both page themes.
const COLORS: [[f64; 4]; 4] =
    [[47.0, 125.0, 225.0, 0.08], [47.0, 125.0, 225.0, 0.75], [240.0, 160.0, 26.0, 1.0], [214.0, 45.0, 52.0, 1.0]];
const COLOR_STOPS: [f64; 4] = [0.0, 50.0, 80.0, 100.0];

#[derive(Serialize)]
pub(super) struct HeatMap {
    title: String,
    caption: &'static str,
    size: (f64, f64),
    /// The left edge of the first column.
    left: f64,
    cell: (f64, f64),
    rows: Vec<HeatRow>,
    /// The position and the text of each label under the map.
    ticks: Vec<(f64, String)>,
    /// Some percentages, with their colors.
    legend: Vec<(u8, String)>,
}

#[derive(Serialize)]
struct HeatRow {
    name: String,
    /// Empty if the rows are too thin for all to have a label and a mean.
    label: String,
    mean: String,
    top: f64,
    /// The left edge, the color and the percentage of each cell that has a value.
    cells: Vec<(f64, String, u8)>,
}

/// The name of a core or a disk, its mean load from 0 to 1, and its load in each column in percent.
type Series = (String, Option<f64>, Vec<Option<u8>>);

fn series(load: &ClusterLoad) -> Vec<Series> {
    let mut all: Vec<Series> = Vec::new();
    for core in &load.cores {
        all.push((core.name(), Some(core.busy), core.busy_percent.clone()));
        let cpu = core.cpu.map(|cpu| format!(" on CPU {cpu}")).unwrap_or_default();
        for (cause, lost) in [("other programs", &core.other_programs), ("stolen time", &core.stolen)] {
            let name = format!("broker {}: {cause}{cpu}", core.broker);
            if let Some(lost) = lost.as_ref().filter(|lost| core.serves_clients() && lost.share >= MIN_SHOWN_LOSS)
                && all.iter().all(|(known, ..)| *known != name)
            {
                all.push((name, Some(lost.share), lost.percent.clone()));
            }
        }
    }
    all.extend(load.disks.iter().map(|disk| (disk.name(), Some(disk.busy), disk.busy_percent.clone())));
    all
}

/// Cuts the middle out of a long name, because the end of a path tells disks apart.
fn shortened(name: &str) -> String {
    let chars = Vec::from_iter(name.chars());
    if chars.len() <= MAX_LABEL_CHARS {
        return name.to_owned();
    }
    let half = MAX_LABEL_CHARS / 2;
    chars[..half - 1].iter().chain(&['…']).chain(&chars[chars.len() - half..]).collect()
}

/// Returns round times, each with its position in columns.
fn time_ticks(columns: usize, column_s: f64) -> Vec<(f64, String)> {
    let end = columns as f64 * column_s;
    let min_step = end / (MAX_TICKS - 1) as f64;
    let step = round_values(min_step, min_step, &[1.0, 2.0, 5.0])[1];
    let times = (0..MAX_TICKS).map(|index| index as f64 * step).filter(|time| *time <= end);
    times.map(|time| (time / column_s, format!("{} s", short(time)))).collect()
}

fn color(percent: u8) -> String {
    let value = f64::from(percent.min(100));
    let upper = COLOR_STOPS.iter().position(|&stop| stop >= value).unwrap_or(0).max(1);
    let share = (value - COLOR_STOPS[upper - 1]) / (COLOR_STOPS[upper] - COLOR_STOPS[upper - 1]);
    let [red, green, blue, alpha] =
        [0, 1, 2, 3].map(|at| COLORS[upper - 1][at] * (1.0 - share) + COLORS[upper][at] * share);
    format!("#{:02x}{:02x}{:02x}{:02x}", red as u8, green as u8, blue as u8, (alpha * 255.0) as u8)
}

impl HeatMap {
    pub(super) fn of_run(title: String, load: &ClusterLoad) -> HeatMap {
        let all = series(load);
        let columns = all.iter().map(|(_, _, cells)| cells.len()).max().unwrap_or(0);
        let caption = "The share of the time in which a core ran, or a disk had a durable write in flight. A disk at 100% \
            may still have bandwidth left. The means on the right omit the warm-up.";
        HeatMap::new(title, caption, all, columns, time_ticks(columns, load.column_s))
    }

    /// Returns `None` if no step has the load of the brokers.
    pub(super) fn of_sweep(title: String, sweep: &SweepResult) -> Option<HeatMap> {
        let runs = || sweep.steps.iter().map(|step| &step.run.measured);
        let steps = Vec::from_iter(runs().map(|measured| measured.cluster.as_ref().map(series).unwrap_or_default()));
        let row = |(name, ..): &Series| {
            let busy = |step: &Vec<Series>| step.iter().find(|(other, ..)| other == name)?.1;
            (name.clone(), None, steps.iter().map(|step| Some((busy(step)? * 100.0).round() as u8)).collect())
        };
        let all = steps.iter().max_by_key(|step| step.len()).filter(|step| !step.is_empty())?.iter().map(row).collect();
        let rates = runs().map(|measured| short(measured.offered_records_per_s.unwrap_or(0.0)));
        let ticks = rates.enumerate().map(|(column, rate)| (column as f64 + 0.5, rate)).collect();
        let caption = "The share of the time in which a core ran, or a disk had a durable write in flight, by offered \
            records per second.";
        Some(HeatMap::new(title, caption, all, steps.len(), ticks))
    }

    /// `ticks` has a position in columns and a text for each label.
    fn new(
        title: String,
        caption: &'static str,
        all: Vec<Series>,
        columns: usize,
        ticks: Vec<(f64, String)>,
    ) -> HeatMap {
        let width = (WIDTH - LABEL_WIDTH - MEAN_WIDTH) / columns.max(1) as f64;
        let height = (PREFERRED_HEIGHT / all.len() as f64).clamp(MIN_ROW_HEIGHT, MAX_ROW_HEIGHT).floor();
        let left = |column: f64| ((LABEL_WIDTH + column * width) * 10.0).round() / 10.0;
        let rows_per_label = (LINE_HEIGHT / height).ceil() as usize;
        let last = all.len().saturating_sub(1);
        let size = (WIDTH, height * all.len() as f64 + AXIS_HEIGHT);
        let row = |(index, (name, mean, cells)): (usize, Series)| {
            // The last row, which is a disk, always has a label.
            let is_labelled = (last - index).is_multiple_of(rows_per_label);
            let cell = |(column, busy): (usize, Option<u8>)| Some((left(column as f64), color(busy?), busy?));
            HeatRow {
                label: if is_labelled { shortened(&name) } else { String::new() },
                mean: mean.filter(|_| is_labelled).map(percent).unwrap_or_default(),
                name,
                top: index as f64 * height,
                cells: cells.into_iter().enumerate().filter_map(cell).collect(),
            }
        };
        let step = ticks.len().div_ceil(MAX_TICKS).max(1);
        HeatMap {
            title,
            caption,
            size,
            left: LABEL_WIDTH,
            cell: ((width * 10.0).round() / 10.0, height),
            rows: all.into_iter().enumerate().map(row).collect(),
            ticks: ticks.into_iter().skip(step - 1).step_by(step).map(|(column, text)| (left(column), text)).collect(),
            legend: [0, 25, 50, 75, 100].map(|percent| (percent, color(percent))).into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round_and_labels_keep_both_ends() {
        let ticks = Vec::from_iter(time_ticks(13, 0.923).into_iter().map(|(_, text)| text));
        assert_eq!(ticks, ["0 s", "2 s", "4 s", "6 s", "8 s", "10 s"]);
        assert_eq!(
            shortened("broker 1 disk /var/lib/containers/volumes/corelog/nvme1"),
            "broker 1 disk /va…umes/corelog/nvme1"
        );
    }
}
