//! Line charts as inline SVG. The page's style sheet replaces the colors of the text and the grid.

use std::ops::Range;

use anyhow::Result;
use plotters::coord::ranged1d::{KeyPointHint, NoDefaultFormatting, ValueFormatter};
use plotters::prelude::*;
use serde::Serialize;
use units::{short, short_ms, significant};

use crate::histogram::MEDIAN_NINES;

const SIZE: (u32, u32) = (560, 280);
const GRID: RGBColor = RGBColor(0xe0, 0xe0, 0xe0);
/// Colors that are visible on both light and dark backgrounds.
pub(super) const PALETTE: [u32; 8] = [0x2f7de1, 0xf08c1a, 0x14a38b, 0xb05fd6, 0xe0527a, 0x8a9a1b, 0x38b6d8, 0x9c7455];
/// A line with more points is thinned out.
const MAX_POINTS: usize = 500;
/// A line with at most this many points shows them as dots.
const MAX_DOTS: usize = 16;

/// What a line is about. Each subject has one color in all charts of a page.
#[derive(Clone, Copy)]
pub(super) enum Subject {
    Producers,
    Consumers,
    Loadgen,
    Brokers,
    Goal,
    Offered,
    Median,
    OtherLatency,
}

/// The meaning of an axis.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Scale {
    /// Starts at zero. Holds the unit.
    Linear(&'static str),
    /// Milliseconds, logarithmic.
    Latency,
    /// A percentile in nines: 1 is p90, and 2 is p99.
    Percentile,
}

impl Scale {
    fn describe(self, value: f64) -> String {
        match self {
            Scale::Linear(unit) => format!("{} {unit}", significant(value)),
            Scale::Latency => format!("{} ms", significant(value)),
            Scale::Percentile => percentile_label(value),
        }
    }
}

pub(super) fn percentile_label(nines: f64) -> String {
    let precision = 10f64.powi(nines as i32);
    format!("p{}", ((100.0 - 100.0 * 0.1f64.powf(nines)) * precision).round() / precision)
}

/// Returns the `steps` of each power of ten, from the last one below `min` to the first that reaches `max`.
pub(super) fn round_values(min: f64, max: f64, steps: &[f64]) -> Vec<f64> {
    let all: Vec<_> = (-4..=12).flat_map(|power| steps.iter().map(move |step| step * 10f64.powi(power))).collect();
    let position = |limit| all.partition_point(|&value| value < limit).clamp(1, all.len() - 1);
    all[position(min) - 1..=position(max)].to_vec()
}

/// An axis with round ticks.
#[derive(Clone)]
struct Axis {
    scale: Scale,
    range: Range<f64>,
    ticks: Vec<f64>,
}

impl Axis {
    /// `values` must not be empty. With `ends_at_tick`, a linear axis extends to the next tick.
    fn new(scale: Scale, values: &[f64], ends_at_tick: bool) -> Axis {
        let (min, max) = values.iter().fold((f64::MAX, 1e-3f64), |(min, max), &value| (min.min(value), max.max(value)));
        let (range, mut ticks) = match scale {
            Scale::Linear(_) => {
                let step = round_values(max / 6.5, max / 6.5, &[1.0, 2.0, 5.0])[1];
                let end = if ends_at_tick { (max / step).ceil() * step } else { max };
                (0.0..end, (0..=7).map(|index| f64::from(index) * step).collect())
            }
            Scale::Latency => {
                let ticks = round_values(min, max, &[1.0, 2.0, 5.0]);
                (ticks[0]..ticks[ticks.len() - 1], if ticks.len() > 9 { round_values(min, max, &[1.0]) } else { ticks })
            }
            Scale::Percentile => (MEDIAN_NINES..max, vec![MEDIAN_NINES, 1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0]),
        };
        ticks.retain(|tick| (range.start..=range.end).contains(tick));
        Axis { scale, range, ticks }
    }
}

impl Ranged for Axis {
    type FormatOption = NoDefaultFormatting;
    type ValueType = f64;

    fn map(&self, value: &f64, (from, to): (i32, i32)) -> i32 {
        let project = |value: f64| if self.scale == Scale::Latency { value.ln() } else { value };
        let [value, start, end] = [*value, self.range.start, self.range.end].map(project);
        from + (((value - start) / (end - start)).clamp(0.0, 1.0) * f64::from(to - from)).round() as i32
    }

    fn key_points<Hint: KeyPointHint>(&self, hint: Hint) -> Vec<f64> {
        if hint.weight().allow_light_points() { Vec::new() } else { self.ticks.clone() }
    }

    fn range(&self) -> Range<f64> {
        self.range.clone()
    }
}

impl ValueFormatter<f64> for Axis {
    fn format_ext(&self, value: &f64) -> String {
        match self.scale {
            Scale::Linear("s") => format!("{} s", (value * 1e3).round() / 1e3),
            Scale::Linear("%") => format!("{}%", short(*value)),
            Scale::Linear(_) => short(*value),
            Scale::Latency => short_ms(*value),
            Scale::Percentile => percentile_label(*value),
        }
    }
}

/// A point without a value interrupts its line.
pub(super) type Point = (f64, Option<f64>);

/// A shaded range of the horizontal axis.
#[derive(Clone)]
pub(super) struct Band {
    pub(crate) name: &'static str,
    pub(crate) color: u32,
    pub(crate) range: Range<f64>,
}

pub(super) struct Chart {
    title: String,
    caption: &'static str,
    x: Scale,
    y: Scale,
    /// The name, the color and the points of each line.
    lines: Vec<(String, u32, Vec<Point>)>,
    bands: Vec<Band>,
}

/// A chart as the page template needs it.
#[derive(Serialize)]
pub(super) struct Rendered {
    title: String,
    caption: &'static str,
    size: (u32, u32),
    svg: String,
    legend: Vec<LegendEntry>,
}

#[derive(Serialize)]
struct LegendEntry {
    name: String,
    color: String,
    has_dots: bool,
    /// The position and the tooltip of each point. Empty for a band.
    points: Vec<(i32, i32, String)>,
}

fn rgb(color: u32) -> RGBColor {
    let [_, red, green, blue] = color.to_be_bytes();
    RGBColor(red, green, blue)
}

impl Chart {
    pub(crate) fn new(title: impl Into<String>, caption: &'static str, x: Scale, y: Scale) -> Chart {
        Chart { title: title.into(), caption, x, y, lines: Vec::new(), bands: Vec::new() }
    }

    /// Adds a line in the next color. An empty line still takes one, so that a result has the same color in every chart.
    pub(crate) fn line(mut self, name: &str, points: Vec<Point>) -> Chart {
        self.lines.push((name.to_owned(), PALETTE[self.lines.len() % PALETTE.len()], thin_out(points)));
        self
    }

    /// Adds a line in the color of its subject.
    pub(crate) fn line_of(mut self, subject: Subject, name: &str, points: Vec<Point>) -> Chart {
        self.lines.push((name.to_owned(), PALETTE[subject as usize], thin_out(points)));
        self
    }

    pub(crate) fn bands(self, bands: &[Band]) -> Chart {
        Chart { bands: bands.to_vec(), ..self }
    }

    /// Returns `None` if the chart has no data.
    pub(crate) fn render(self) -> Result<Option<Rendered>> {
        let points = || self.lines.iter().flat_map(|(_, _, points)| points);
        let (xs, ys): (Vec<_>, Vec<_>) =
            (points().map(|point| point.0).collect(), points().filter_map(|point| point.1).collect());
        if ys.is_empty() {
            return Ok(None);
        }
        let mut svg = String::new();
        let legend = self.draw(&mut svg, Axis::new(self.x, &xs, false), Axis::new(self.y, &ys, true))?;
        Ok(Some(Rendered { title: self.title, caption: self.caption, size: SIZE, svg, legend }))
    }

    fn draw(&self, svg: &mut String, x: Axis, y: Axis) -> Result<Vec<LegendEntry>> {
        let (area, height) = (SVGBackend::with_string(svg, SIZE).into_drawing_area(), y.range());
        let mut chart = ChartBuilder::on(&area)
            .margin_top(10)
            .margin_right(24)
            .x_label_area_size(26)
            .y_label_area_size(56)
            .build_cartesian_2d(x, y)?;
        chart.configure_mesh().bold_line_style(GRID).axis_style(GRID).draw()?;
        let mut legend = Vec::new();
        for &(ref name, color, ref points) in &self.lines {
            let mut tooltips = Vec::new();
            for segment in points.split(|point| point.1.is_none()) {
                let segment: Vec<_> = segment.iter().filter_map(|&(x, y)| Some((x, y?))).collect();
                for point in &segment {
                    let (left, top) = chart.backend_coord(point);
                    tooltips.push((left, top, format!("{} at {}", self.y.describe(point.1), self.x.describe(point.0))));
                }
                // A single point has no line.
                let radius = if segment.len() == 1 { 2 } else { 0 };
                chart.draw_series(LineSeries::new(segment, rgb(color).stroke_width(2)).point_size(radius))?;
            }
            if !tooltips.is_empty() {
                legend.push(LegendEntry {
                    name: name.clone(),
                    color: format!("#{color:06x}"),
                    has_dots: points.len() <= MAX_DOTS,
                    points: tooltips,
                });
            }
        }
        for Band { name, color, range } in &self.bands {
            chart.plotting_area().draw(&Rectangle::new(
                [(range.start, height.end), (range.end, height.start)],
                rgb(*color).mix(0.14).filled(),
            ))?;
            if legend.iter().all(|entry| entry.name != *name) {
                legend.push(LegendEntry {
                    name: (*name).into(),
                    color: format!("#{color:06x}44"),
                    has_dots: false,
                    points: Vec::new(),
                });
            }
        }
        area.present()?;
        Ok(legend)
    }
}

/// Keeps the lowest and the highest point of each stretch, so that no spike or gap disappears.
fn thin_out(points: Vec<Point>) -> Vec<Point> {
    if points.len() <= MAX_POINTS {
        return points;
    }
    let extremes = points.chunks(points.len().div_ceil(MAX_POINTS / 2)).flat_map(|stretch| {
        let low = stretch.iter().fold(stretch[0], |low, &point| if point.1 < low.1 { point } else { low });
        let high = stretch.iter().fold(stretch[0], |high, &point| if point.1 > high.1 { point } else { high });
        if low.0 < high.0 { [low, high] } else { [high, low] }
    });
    extremes.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thinning_keeps_spikes_and_gaps() {
        let mut points: Vec<Point> = (0..86_400).map(|second| (f64::from(second), Some(1.0))).collect();
        (points[777].1, points[50_001].1) = (Some(900.0), None);
        let thin = thin_out(points);
        assert!(thin.len() <= MAX_POINTS && thin.contains(&(777.0, Some(900.0))) && thin.contains(&(50_001.0, None)));
    }
}
