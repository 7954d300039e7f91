//! Checks before a run that its records fit on the brokers' disks.
//!
//! A sample batch gives the stored size of a record. The replicas are assumed to be spread evenly over the brokers.
//! Brokers on one machine whose disks have the same size and nearly the same free space are taken to share these disks.
//! The space that is free for records excludes the growth of the journals and the preallocation of the segments. A run
//! may fill [`MAX_FILL_PERCENT`] of it. Space that `--max-disk` would free is not available, because other topics would
//! lose records.
//!
//! Only Corelog gets a limit. The use of the disks by other brokers is less certain, so they get a warning.

use std::collections::BTreeMap;

use engine_client::admin::LogDirSpace;
use engine_runtime::limits::{JOURNAL_FREE_SPACE_DIVISOR, SEGMENT_STEP, disk_full_threshold};
use units::decimal_size;
use wire::record::Codec;

use crate::brokers::stats::NodeStats;
use crate::brokers::{Survey, Surveyed};
use crate::load::producer::ProducerSettings;
use crate::values::parse_size;

pub(crate) const MAX_FILL_PERCENT: u64 = 75;
/// The topic configs that affect how much a topic stores.
pub(crate) const TOPIC_CONFIGS: [&str; 6] =
    ["cleanup.policy", "compression.type", "retention.bytes", "retention.ms", "segment.bytes", "segment.ms"];
/// The default of `segment.bytes`.
const SEGMENT_BYTES: f64 = (1u64 << 30) as f64;
/// Up to this volume, unknown free space is not worth a warning.
const SMALL_VOLUME_BYTES: f64 = 2e9;

/// The load whose records must fit.
pub(crate) struct Demand<'a> {
    pub(crate) settings: &'a ProducerSettings,
    /// The producers of all topics.
    pub(crate) producers: usize,
    pub(crate) topics: usize,
    /// The partitions of each topic that get records.
    pub(crate) partitions: usize,
    pub(crate) replication_factor: usize,
    pub(crate) configs: &'a BTreeMap<String, String>,
    /// The number of loadgen processes that each have this demand.
    pub(crate) processes: usize,
    pub(crate) volume: Volume,
}

/// The number of records that one process writes.
#[derive(Clone, Copy)]
pub(crate) enum Volume {
    Exactly(u64),
    /// The speed of the brokers decides. `None` has no limit.
    AtMost(Option<u64>),
}

#[derive(Debug, PartialEq)]
pub(crate) enum Verdict {
    Fits,
    /// The run goes ahead unchanged.
    Warning(String),
    /// The run must end after this many records, which is at least one.
    Limit(u64),
    Refusal(String),
}

/// The disks that hold the fewest records of a run.
struct Bottleneck {
    /// The brokers that use these disks, in words.
    brokers: String,
    free_bytes: u64,
    /// Whether `free_bytes` is the space below `--max-disk`.
    is_max_disk: bool,
    /// The bytes that these disks store for each byte of one replica of all partitions.
    copies: f64,
}

impl Demand<'_> {
    /// Checks the demand against a cluster of `brokers`. `bound` returns the option that ends the run after a number of
    /// records.
    pub(crate) fn check(&self, survey: &Survey, brokers: usize, bound: impl Fn(u64) -> String) -> Verdict {
        let records = match self.volume {
            Volume::Exactly(records) | Volume::AtMost(Some(records)) => records as f64,
            Volume::AtMost(None) => f64::INFINITY,
        };
        let Some(disks) = self.bottleneck(survey, brokers) else {
            return match records * self.settings.format.value_bytes as f64 > SMALL_VOLUME_BYTES {
                true => Verdict::Warning("the brokers do not report their free disk space; the run may fill it".into()),
                false => Verdict::Fits,
            };
        };
        let copies = disks.copies * self.processes as f64;
        let record_bytes = self.stored_record_bytes();
        let usable_bytes = disks.usable_bytes();
        let max_records = (usable_bytes / (record_bytes * copies)) as u64;
        if records <= max_records as f64 {
            return Verdict::Fits;
        }
        if self.retained_bytes(record_bytes) * copies <= usable_bytes {
            let brokers = disks.brokers;
            return Verdict::Warning(format!("the records fit on {brokers} only if retention deletes them in time"));
        }
        let is_corelog = survey.brokers.iter().all(|broker| broker.is_corelog);
        let demand = match self.volume {
            Volume::AtMost(_) if is_corelog && max_records > 0 => return Verdict::Limit(max_records),
            Volume::AtMost(_) => "may fill the disk of".to_owned(),
            Volume::Exactly(_) => format!("would store {} on", decimal_size((records * record_bytes * copies) as u64)),
        };
        let Bottleneck { brokers, free_bytes, is_max_disk, .. } = disks;
        let below = if is_max_disk { " below --max-disk" } else { "" };
        let text = match round_down(max_records) {
            0 => format!("there is no space for records{below} on {brokers}. Free some"),
            records => format!(
                "the run {demand} {brokers}, with {} free for records{below}, of which a run may use \
                 {MAX_FILL_PERCENT}%. Bound the run with {}",
                decimal_size(free_bytes),
                bound(records)
            ),
        };
        match is_corelog {
            true => Verdict::Refusal(format!("{text}, or skip this check with --ignore-free-space")),
            false => Verdict::Warning(text),
        }
    }

    /// Returns `None` if no broker reports its free space.
    fn bottleneck(&self, survey: &Survey, brokers: usize) -> Option<Bottleneck> {
        let partitions = (self.topics * self.partitions).max(1);
        let replicas = partitions * self.replication_factor.clamp(1, brokers.max(1));
        let per_broker = replicas.div_ceil(brokers.max(1));
        let bottleneck = |brokers: String, sharing: usize, free_bytes: u64, is_max_disk: bool| {
            let logs = (per_broker * sharing).min(replicas);
            // A small segment preallocates as much as it holds, so many of them can use only half of the space.
            let preallocated = (logs as u64).saturating_mul(SEGMENT_STEP).min(free_bytes / 3);
            let copies = logs as f64 / partitions as f64;
            Bottleneck { brokers, free_bytes: free_bytes - preallocated, is_max_disk, copies }
        };
        let mut all = Vec::new();
        for broker in survey.brokers.iter().filter(|broker| !broker.disks.is_empty()) {
            let sharing = Vec::from_iter(survey.brokers.iter().filter(|other| shares_disks(broker, other)));
            let names = Vec::from_iter(sharing.iter().map(|it| it.name())).join(", ");
            let brokers = match sharing.len() {
                1 => format!("broker {names}"),
                _ => format!("brokers {names} together"),
            };
            // A replica is on one disk.
            let free_bytes =
                broker.disks.iter().rev().take(per_broker).map(free_for_records).fold(0, u64::saturating_add);
            let free_bytes = sharing.iter().copied().fold(free_bytes, after_journal_growth);
            let is_full = broker.stats.as_ref().is_some_and(NodeStats::has_only_full_disks);
            all.push(bottleneck(brokers, sharing.len(), if is_full { 0 } else { free_bytes }, false));
            if let Some(free_bytes) = broker.free_bytes_below_max_disk() {
                let free_bytes = after_journal_growth(free_bytes, broker);
                all.push(bottleneck(format!("broker {}", broker.name()), 1, free_bytes, true));
            }
        }
        all.into_iter().min_by(|a, b| (a.usable_bytes() / a.copies).total_cmp(&(b.usable_bytes() / b.copies)))
    }

    /// Returns the size of a record in a log, with its share of the batch's header.
    fn stored_record_bytes(&self) -> f64 {
        let codec = match self.configs.get("compression.type").map(|name| name.trim()) {
            Some("uncompressed") => Some(Codec::None),
            name => Codec::ALL.into_iter().find(|codec| name == Some(codec.name())),
        };
        let format = &self.settings.format;
        let records = self.settings.typical_batch_records(self.producers, self.partitions);
        format.sample_record_bytes(records, codec.unwrap_or(format.codec))
    }

    /// Returns the most that retention lets one replica of all partitions keep, or infinity.
    fn retained_bytes(&self, record_bytes: f64) -> f64 {
        if self.configs.get("cleanup.policy").is_some_and(|policy| !policy.contains("delete")) {
            return f64::INFINITY;
        }
        let config = |name: &str| self.configs.get(name)?.trim().parse::<f64>().ok().filter(|value| *value >= 0.0);
        let partitions = (self.topics * self.partitions) as f64;
        let smaller = |bytes: Option<f64>, ms: Option<f64>| {
            let by_time = ms.zip(self.settings.rate).map(|(ms, rate)| ms / 1e3 * rate * record_bytes);
            bytes.map(|bytes| bytes * partitions).into_iter().chain(by_time).fold(f64::INFINITY, f64::min)
        };
        // Retention deletes only whole segments.
        smaller(config("retention.bytes"), config("retention.ms"))
            + smaller(config("segment.bytes").or(Some(SEGMENT_BYTES)), config("segment.ms"))
    }
}

impl Bottleneck {
    fn usable_bytes(&self) -> f64 {
        self.free_bytes as f64 * MAX_FILL_PERCENT as f64 / 100.0
    }
}

fn free_for_records(disk: &LogDirSpace) -> u64 {
    disk.free_bytes.saturating_sub(disk_full_threshold(disk.total_bytes))
}

/// Returns the part of `free_bytes` that remains if the journals of `broker` grow under the load. The space that it
/// reserves for recovery grows by as much. For a broker that reports no `--journal`, [`MAX_FILL_PERCENT`] must do.
fn after_journal_growth(free_bytes: u64, broker: &Surveyed) -> u64 {
    let max_bytes = broker.stats.as_ref().and_then(|stats| parse_size::<u64>(stats.flags.get("--journal")?).ok());
    free_bytes - max_bytes.map_or(0, |bytes| 2 * bytes.min(free_bytes / JOURNAL_FREE_SPACE_DIVISOR))
}

/// The brokers measure at slightly different times, so the free space may differ by a thousandth of the disk.
fn shares_disks(a: &Surveyed, b: &Surveyed) -> bool {
    let is_same = |(a, b): (&LogDirSpace, &LogDirSpace)| {
        a.total_bytes == b.total_bytes && a.free_bytes.abs_diff(b.free_bytes) <= a.total_bytes / 1000
    };
    a.is_on_machine_of(b) && a.disks.len() == b.disks.len() && a.disks.iter().zip(&b.disks).all(is_same)
}

/// Returns a slightly lower number with two significant digits, which still fits if the free space shrinks a little.
pub(crate) fn round_down(number: u64) -> u64 {
    let number = number - number / 50;
    let unit = 10u64.pow(number.max(10).ilog10() - 1);
    number / unit * unit
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use engine_client::Broker;

    use super::*;
    use crate::workload::Workload;

    const GB: u64 = 1_000_000_000;

    /// Returns a broker at each of `hosts`. Each has disks of 1 TB, with these gigabytes free for records.
    fn cluster(hosts: &[u8], free_gb: &[u64]) -> Survey {
        let disk = |gb: &u64| LogDirSpace { free_bytes: gb * GB + (256 << 20), total_bytes: 1000 * GB };
        let broker = |(host, node_id): (&u8, i32)| Surveyed {
            broker: Broker::new("broker", 9092),
            address: ([10, 0, 0, *host], 9092).into(),
            is_local: false,
            is_corelog: true,
            round_trip: Duration::ZERO,
            disks: free_gb.iter().map(disk).collect(),
            stats: Some(NodeStats { node_id, ..NodeStats::default() }),
        };
        Survey { brokers: hosts.iter().zip(1..).map(broker).collect(), ..Survey::default() }
    }

    /// Checks `simple` with the `keys`, of which those with a dot are topic configs.
    fn check(survey: &Survey, keys: &str, volume: Volume) -> Verdict {
        let pairs = keys.split_whitespace().map(|pair| crate::cli::parse_assignment(pair).unwrap());
        let (configs, keys): (Vec<_>, Vec<_>) = pairs.partition(|(key, _)| key.contains('.'));
        let workload = Workload::load("simple", &keys).unwrap();
        let demand = Demand {
            settings: &workload.producer_settings(),
            producers: 1,
            topics: 1,
            partitions: workload.partitions_per_topic as usize,
            replication_factor: workload.replication_factor.unwrap_or(1) as usize,
            configs: &configs.into_iter().collect(),
            processes: 1,
            volume,
        };
        demand.check(survey, survey.brokers.len(), |records| records.to_string())
    }

    /// Returns the limit of a run in millions of records, which have 1 KiB unless `keys` differ.
    fn limit(survey: &Survey, keys: &str) -> u64 {
        match check(survey, keys, Volume::AtMost(None)) {
            Verdict::Limit(records) => records / 1_000_000,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn replicas_count_on_the_disks_that_hold_them() {
        assert_eq!(limit(&cluster(&[1], &[100]), ""), 72);
        assert_eq!(limit(&cluster(&[1, 2, 3], &[100]), "replicationFactor=3"), 72);
        assert_eq!(limit(&cluster(&[1, 2, 3], &[100]), "replicationFactor=1"), 216);
        assert_eq!(limit(&cluster(&[1, 2, 3], &[100]), "partitionsPerTopic=1"), 72);
        assert_eq!(limit(&cluster(&[1, 1, 1], &[100]), "replicationFactor=3"), 24, "the brokers share a disk");
        assert_eq!(limit(&cluster(&[1], &[100, 100]), ""), 144);
        assert_eq!(limit(&cluster(&[1], &[100, 100]), "partitionsPerTopic=1"), 72);
        assert_eq!(limit(&cluster(&[1], &[100]), "partitionsPerTopic=100000"), 48, "each segment preallocates");
    }

    #[test]
    fn the_journals_of_all_brokers_on_a_disk_grow() {
        let with_journals = |hosts: &[u8], size: &str| {
            let mut survey = cluster(hosts, &[100]);
            for broker in &mut survey.brokers {
                broker.stats.as_mut().unwrap().flags.insert("--journal".into(), size.into());
            }
            limit(&survey, "replicationFactor=3")
        };
        assert_eq!(with_journals(&[1, 2, 3], "4GiB"), 65);
        assert_eq!(with_journals(&[1, 1, 1], "4GiB"), 17);
        assert_eq!(with_journals(&[1, 2, 3], "1024GiB"), 54, "the free space limits the growth");
    }

    #[test]
    fn a_broker_that_rejects_records_has_no_space() {
        let mut survey = cluster(&[1], &[1]);
        survey.brokers[0].stats.as_mut().unwrap().faults.full_dirs.push("/data/a".into());
        assert_eq!(check(&survey, "", Volume::Exactly(1)), Verdict::Fits, "another directory takes the records");
        survey.brokers[0].stats.as_mut().unwrap().faults.rejects_writes = true;
        let Verdict::Refusal(text) = check(&survey, "", Volume::AtMost(None)) else { panic!("it is refused") };
        assert!(text.starts_with("there is no space for records on broker 1. Free some"), "{text}");
    }

    #[test]
    fn compression_and_batch_headers_count() {
        let survey = cluster(&[1], &[100]);
        assert!(limit(&survey, "compression=lz4") <= 73);
        assert!(limit(&survey, "compression=zstd payload=text") > 150);
        assert!(limit(&survey, "compression.type=zstd payload=text") > 150);
        assert_eq!(limit(&survey, "compression=zstd payload=text compression.type=uncompressed"), 72);
        assert!(limit(&survey, "messageSize=100 linger=0") < 450 && limit(&survey, "messageSize=100 linger=1s") > 650);
    }

    #[test]
    fn a_refusal_gives_a_bound_that_fits() {
        let survey = cluster(&[1], &[1]);
        let Verdict::Refusal(text) = check(&survey, "", Volume::Exactly(45_000_000)) else { panic!("it is refused") };
        assert!(text.contains("GB on broker 1, with 994 MB free") && text.contains("with 700000, or"), "{text}");
        assert_eq!(check(&survey, "", Volume::Exactly(700_000)), Verdict::Fits);
        assert!(matches!(check(&cluster(&[1], &[0]), "", Volume::AtMost(None)), Verdict::Refusal(_)));
    }

    #[test]
    fn max_disk_is_not_exceeded() {
        let mut survey = cluster(&[1, 2], &[100]);
        survey.brokers[1].stats.as_mut().unwrap().free_bytes_below_max_disk = Some(GB);
        let Verdict::Refusal(text) = check(&survey, "", Volume::Exactly(2_000_000)) else { panic!("it is refused") };
        assert!(text.contains("broker 2, with 997 MB free for records below --max-disk"), "{text}");
    }

    #[test]
    fn retention_counts_only_with_small_segments() {
        let is_refused = |keys| matches!(check(&cluster(&[1], &[1]), keys, Volume::Exactly(GB)), Verdict::Refusal(_));
        assert!(!is_refused("retention.bytes=50000000 segment.bytes=20000000"));
        assert!(!is_refused("retention.ms=10000 segment.ms=5000"));
        assert!(is_refused("retention.bytes=50000000"));
        assert!(is_refused("retention.bytes=50000000 segment.bytes=20000000 cleanup.policy=compact"));
        assert!(is_refused("retention.bytes=-1 retention.ms=3600000 segment.bytes=20000000"));
    }
}
