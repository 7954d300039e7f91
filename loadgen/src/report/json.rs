//! The file of `compare --json`.

use serde_json::{Value, json};

use super::conclusion;
use crate::comparison::gate::Outcome;
use crate::comparison::{Comparison, Metric};

/// Increases when a field is removed or changes its meaning, but not when one is added.
const COMPARISON_VERSION: u64 = 1;

/// The first result is the baseline of all ratios.
pub(crate) fn comparison(comparison: &Comparison, outcomes: &[Outcome]) -> Value {
    let describe = |metric: &Metric| {
        let results = metric.samples.iter().zip(&comparison.series).enumerate().map(|(index, (sample, series))| {
            json!({
                "result": series.label,
                "values": sample.values,
                "mean": sample.mean(),
                "ratio": sample.ratio.map(|ratio| ratio.estimate),
                "interval": sample.ratio.and_then(|ratio| ratio.interval),
                "judgement": metric.judge(index).map(|judgement| judgement.name()),
                "rounds_needed": sample.ratio.and_then(|ratio| ratio.rounds_needed),
            })
        });
        json!({"name": metric.name, "unit": metric.unit, "results": Vec::from_iter(results)})
    };
    json!({
        "comparison_version": COMPARISON_VERSION,
        "ok": outcomes.iter().all(|outcome| !outcome.violated),
        "results": Vec::from_iter(comparison.series.iter().map(|series| &series.label)),
        "conclusions": conclusion::sentences(comparison),
        "warnings": Vec::from_iter(conclusion::first_warning(comparison).into_iter().chain(conclusion::warnings(comparison))),
        "latency_at_records_per_s": comparison.common_rate,
        "metrics": Vec::from_iter(comparison.metrics.iter().map(describe)),
        "thresholds": outcomes,
    })
}
