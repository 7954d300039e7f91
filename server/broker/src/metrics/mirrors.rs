//! The metrics of mirrors (mirroring M24: an unreachable source never shows a lag of 0 seconds).
//!
//! Invariant: an unknown value has no sample, and a family without samples is left out.

use engine::mirror::MirrorMetrics;
use engine::mirror::api::{MirrorStatus, PartitionCounts};

use super::{Renderer, label, labels};

type ValueOf = fn(&MirrorStatus) -> Option<f64>;

const GAUGES: [(&str, &str, ValueOf); 9] = [
    (
        "corelog_mirror_lag_offsets",
        "Offsets that the source has and the mirror has not committed. Absent while that is unknown for a partition.",
        |status| status.lag_offsets.filter(|_| !status.is_finished).map(|offsets| offsets as f64),
    ),
    (
        "corelog_mirror_lag_seconds",
        "Longest time since a partition of the mirror last had all records of the source.",
        |status| seconds_unless_finished(status, status.lag_ms?),
    ),
    ("corelog_mirror_source_silent_seconds", "Seconds since the mirror's source last listed its topics.", |status| {
        seconds_unless_finished(status, status.source_silent_ms)
    }),
    (
        "corelog_mirror_group_offsets_age_seconds",
        "Seconds since the source had the group offsets that the mirror stored last. Absent without --groups.",
        |status| status.settings.groups.as_ref().and(seconds_unless_finished(status, status.offsets_age_ms)),
    ),
    (
        "corelog_mirror_skipped_offsets",
        "Offsets of the mirror's current topics that the source deleted before they were copied.",
        |status| Some(status.skipped_offsets as f64),
    ),
    (
        "corelog_mirror_stranded_offsets",
        "Offsets that the source is known to have beyond the point at which their partitions became writable here.",
        |status| Some(status.stranded_offsets as f64).filter(|offsets| *offsets > 0.0 || status.uncounted == 0),
    ),
    ("corelog_mirror_ignored_topics", "Topics of the source that match the mirror, but are not copied.", |status| {
        Some(status.ignored_topics as f64)
    }),
    (
        "corelog_mirror_problems",
        "Problems that keep the mirror from working, without stopped partitions. corelog mirror status lists them.",
        |status| Some(status.problems.len() as f64),
    ),
    ("corelog_mirror_paused", "1 if the mirror is paused, otherwise 0.", |status| {
        Some(status.settings.is_paused.into())
    }),
];

/// A finished mirror no longer needs its source, so its times would grow without a meaning.
fn seconds_unless_finished(status: &MirrorStatus, ms: u64) -> Option<f64> {
    (!status.is_finished).then_some(ms as f64 / 1e3)
}

pub(super) fn render(text: &mut Renderer<'_>, mirrors: &[MirrorMetrics]) {
    let help = "Record batch bytes that this broker has copied from the mirror's source.";
    let copied = mirrors.iter().map(|it| (label("mirror", &it.name), it.copied_bytes as f64));
    family(text, "corelog_mirror_copied_bytes_total", "counter", help, copied);
    let statuses = || mirrors.iter().filter_map(|it| Some((it.name.as_str(), it.status.as_ref()?)));
    let counts = statuses().flat_map(|(mirror, status)| {
        let PartitionCounts { mirroring, promoting, sealing, writable, stopped } = status.partitions;
        let states = [
            ("mirroring", mirroring),
            ("promoting", promoting),
            ("sealing", sealing),
            ("writable", writable),
            ("stopped", stopped),
        ];
        states.map(|(state, count)| (labels(&[("mirror", mirror), ("state", state)]), count as f64))
    });
    family(text, "corelog_mirror_partitions", "gauge", "Partitions of the mirror, by state.", counts);
    for (name, help, select) in GAUGES {
        let samples = statuses().filter_map(|(mirror, status)| Some((label("mirror", mirror), select(status)?)));
        family(text, name, "gauge", help, samples);
    }
}

/// Writes a family, unless it has no sample. A sample is its labels and its value.
fn family(text: &mut Renderer<'_>, name: &str, kind: &str, help: &str, samples: impl Iterator<Item = (String, f64)>) {
    for (index, (labels, value)) in samples.enumerate() {
        if index == 0 {
            text.family(name, kind, help);
        }
        text.sample(name, &labels, value);
    }
}

/// Returns a mirror that has a sample of every metric.
#[cfg(any(test, feature = "docs"))]
pub(super) fn example() -> MirrorMetrics {
    let mut status = MirrorStatus { lag_offsets: Some(0), lag_ms: Some(0), ..MirrorStatus::default() };
    status.settings.groups = Some(".*".to_owned());
    MirrorMetrics { name: "m".to_owned(), copied_bytes: 0, status: Some(status) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rendered(mirrors: &[MirrorMetrics]) -> String {
        let mut text = Renderer { out: String::new(), cores: &[] };
        render(&mut text, mirrors);
        text.out
    }

    fn rendered_with(change: impl FnOnce(&mut MirrorStatus)) -> String {
        let mut mirror = example();
        mirror.status.iter_mut().zip([change]).for_each(|(status, change)| change(status));
        rendered(&[mirror])
    }

    #[test]
    fn a_broker_without_a_status_exports_only_its_bytes() {
        assert_eq!(rendered(&[]), "");
        let text = rendered(&[MirrorMetrics { copied_bytes: 7, status: None, ..example() }]);
        assert_eq!(Vec::from_iter(text.lines().skip(2)), ["corelog_mirror_copied_bytes_total{mirror=\"m\"} 7"]);
    }

    #[test]
    fn an_unknown_lag_is_not_zero() {
        let text = rendered_with(|status| {
            status.lag_offsets = None;
            status.lag_ms = Some(1_500);
        });
        assert!(!text.contains("corelog_mirror_lag_offsets"), "{text}");
        assert!(text.contains("corelog_mirror_lag_seconds{mirror=\"m\"} 1.5\n"), "{text}");
    }

    #[test]
    fn a_finished_mirror_has_no_lag_silence_or_age() {
        let text = rendered_with(|status| status.is_finished = true);
        assert!(!text.contains("_seconds") && !text.contains("_lag_"), "{text}");
        assert!(text.contains("corelog_mirror_stranded_offsets{mirror=\"m\"} 0\n"), "{text}");
    }

    #[test]
    fn a_mirror_without_groups_has_no_age() {
        assert!(!rendered_with(|status| status.settings.groups = None).contains("_age_seconds"));
    }
}
