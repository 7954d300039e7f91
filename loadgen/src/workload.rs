//! Workloads: the file format of the OpenMessaging benchmark, extended with client settings, and the built-in files.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use clap::ValueEnum;
use credentials::files::read_text;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Map, Value};
use wire::record::Codec;

use crate::load::consumer::ConsumerSettings;
use crate::load::payload::{BatchFormat, Filler, records_per_batch};
use crate::load::producer::{Batching, Partitioner, ProducerSettings};
use crate::load::schedule::Arrival;
use crate::values::{MAX_DURATION, parse_duration, parse_rate, parse_size};

macro_rules! built_in {
    ($($name:literal),*) => { &[$(($name, include_str!(concat!("../workloads/", $name, ".yaml")))),*] };
}

/// The name and the file of each built-in workload.
pub(crate) const BUILT_IN: &[(&str, &str)] = built_in![
    "simple",
    "max-rate",
    "throughput",
    "release-gate",
    "tiny-fanout",
    "keyless",
    "keyed",
    "many-partitions",
    "catch-up",
    "fan-out",
    "transactions",
    "million-100",
    "million-288"
];
const BUILT_IN_MAX_BYTES: u64 = 2_000_000_000;
/// Maximum number of producers and consumers in one process.
pub(crate) const MAX_CLIENTS: usize = 10_000;
/// The pairs of keys that set the same value. The first is from the OpenMessaging benchmark, and is in minutes.
const MINUTE_KEYS: [(&str, &str); 2] = [("testDurationMinutes", "duration"), ("warmupDurationMinutes", "warmup")];
/// Number of distinct keys, as in the OpenMessaging benchmark.
const KEYS: u64 = 10_000;

/// A workload file. workloads/simple.yaml explains the keys.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Workload {
    pub(crate) name: String,
    pub(crate) description: String,
    pub(crate) topics: usize,
    pub(crate) partitions_per_topic: i32,
    pub(crate) replication_factor: Option<i16>,
    pub(crate) topic_config: BTreeMap<String, Scalar>,
    #[serde(deserialize_with = "size")]
    pub(crate) message_size: usize,
    key_distributor: KeyDistributor,
    payload: Payload,
    payload_file: Option<String>,
    use_randomized_payloads: bool,
    random_bytes_ratio: f64,
    pub(crate) producers_per_topic: usize,
    #[serde(deserialize_with = "rate")]
    pub(crate) producer_rate: f64,
    arrival: Arrival,
    burst: u32,
    acks: Acks,
    idempotent: Option<bool>,
    linger: Time,
    #[serde(deserialize_with = "size")]
    batch_size: usize,
    max_in_flight: usize,
    compression: Compression,
    transaction_interval: Option<Time>,
    pub(crate) subscriptions_per_topic: usize,
    pub(crate) consumer_per_subscription: usize,
    pub(crate) consumer_groups: bool,
    #[serde(rename = "consumerBacklogSizeGB")]
    pub(crate) consumer_backlog_size_gb: f64,
    pub(crate) max_consumer_lag: Lag,
    #[serde(deserialize_with = "size")]
    fetch_max_bytes: i32,
    #[serde(deserialize_with = "size")]
    max_partition_fetch_bytes: i32,
    #[serde(deserialize_with = "size")]
    fetch_min_bytes: i32,
    fetch_max_wait: Time,
    pub(crate) duration: Time,
    pub(crate) warmup: Time,
    /// Zero means no limit.
    #[serde(deserialize_with = "size")]
    pub(crate) max_bytes: u64,
    pub(crate) sweep: bool,
    pub(crate) auto_size: bool,
    pub(crate) seed: u64,
    /// The keys that the command line has set, and `maxBytes` if the file has.
    #[serde(skip)]
    overridden: BTreeSet<String>,
    /// The contents of `payload_file`.
    #[serde(skip)]
    payload_bytes: Vec<u8>,
    /// The ways in which a run departs from the file.
    #[serde(skip)]
    pub(crate) warnings: Vec<String>,
}

impl Default for Workload {
    fn default() -> Workload {
        Workload {
            name: String::new(),
            description: String::new(),
            topics: 1,
            partitions_per_topic: 6,
            replication_factor: None,
            topic_config: BTreeMap::new(),
            message_size: 1024,
            key_distributor: KeyDistributor::NoKey,
            payload: Payload::Random,
            payload_file: None,
            use_randomized_payloads: false,
            random_bytes_ratio: 0.0,
            producers_per_topic: 1,
            producer_rate: 0.0,
            arrival: Arrival::Uniform,
            burst: 16,
            acks: Acks(-1),
            idempotent: None,
            linger: Time(Duration::from_millis(1)),
            batch_size: 64 << 10,
            max_in_flight: 5,
            compression: Compression::None,
            transaction_interval: None,
            subscriptions_per_topic: 1,
            consumer_per_subscription: 1,
            consumer_groups: true,
            consumer_backlog_size_gb: 0.0,
            max_consumer_lag: Lag(Some(Duration::from_millis(500))),
            fetch_max_bytes: 50 << 20,
            max_partition_fetch_bytes: 1 << 20,
            fetch_min_bytes: 1,
            fetch_max_wait: Time(Duration::from_millis(500)),
            duration: Time(Duration::from_secs(10)),
            warmup: Time(Duration::from_secs(2)),
            max_bytes: 0,
            sweep: false,
            auto_size: false,
            overridden: BTreeSet::new(),
            seed: 1,
            payload_bytes: Vec::new(),
            warnings: Vec::new(),
        }
    }
}

/// Returns the file of a built-in workload.
pub(crate) fn built_in(name: &str) -> Option<&'static str> {
    BUILT_IN.iter().find(|(known, _)| *known == name).map(|(_, text)| *text)
}

impl Workload {
    /// Loads a built-in workload or a file, and replaces the keys in `overrides` with their YAML values.
    pub(crate) fn load(source: &str, overrides: &[(String, String)]) -> Result<Workload> {
        let name = Path::new(source).file_stem().unwrap_or_default().to_string_lossy().into_owned();
        let (text, max_bytes) = match built_in(source) {
            Some(text) => (text.to_owned(), BUILT_IN_MAX_BYTES),
            None => {
                let unknown = "is neither a built-in workload (see `loadgen list`) nor a readable file";
                ensure!(Path::new(source).exists(), "{source:?} {unknown}");
                (read_text(Path::new(source)).map_err(anyhow::Error::msg)?, 0)
            }
        };
        let load = || {
            let mut workload = Workload { name, max_bytes, ..Workload::default() }.merge(&text, overrides)?;
            workload.read_payload_file(Path::new(source))?;
            anyhow::Ok(workload)
        };
        load().with_context(|| format!("workload {source}"))
    }

    fn merge(self, text: &str, overrides: &[(String, String)]) -> Result<Workload> {
        let file = parse_yaml(text)?;
        let file = file.as_object().context("expected lines of the form `key: value`")?;
        for (minutes, key) in MINUTE_KEYS {
            ensure!(!file.contains_key(minutes) || !file.contains_key(key), "found {key} and {minutes}; remove one");
        }
        let mut keys = self.to_keys();
        if file.contains_key("testDurationMinutes") {
            // The default of the OpenMessaging benchmark.
            keys["warmup"] = "1m".into();
        }
        for (key, value) in file {
            set_key(&mut keys, key, value.clone())?;
        }
        for (key, value) in overrides {
            set_key(&mut keys, key, parse_yaml(value).with_context(|| format!("--set {key}"))?)?;
        }
        let mut workload: Workload = serde_json::from_value(keys.into())?;
        workload.overridden.extend(overrides.iter().map(|(key, _)| key.clone()));
        workload.overridden.extend(file.keys().filter(|key| *key == "maxBytes").cloned());
        workload.validate()?;
        Ok(workload)
    }

    /// Returns true if `autoSize` must leave `key` as it is.
    pub(crate) fn is_overridden(&self, key: &str) -> bool {
        self.overridden.contains(key)
    }

    /// Returns every key with its value.
    pub(crate) fn to_keys(&self) -> Map<String, Value> {
        let Ok(Value::Object(keys)) = serde_json::to_value(self) else { unreachable!("a workload is a JSON object") };
        keys
    }

    /// OpenMessaging's paths are relative to its repository, so this also looks in the workload's parent directories.
    fn read_payload_file(&mut self, workload: &Path) -> Result<()> {
        let Some(name) = self.payload_file.as_ref().filter(|_| !self.use_randomized_payloads) else { return Ok(()) };
        let found = workload.ancestors().map(|directory| directory.join(name)).find(|path| path.exists());
        let path = found.filter(|_| !Path::new(name).exists()).unwrap_or_else(|| name.into());
        let read =
            open(&path).and_then(|file| file.take(self.message_size as u64).read_to_end(&mut self.payload_bytes));
        let remedy = "correct it, or use generated data with --set payloadFile=null";
        let bytes = read.map_err(|error| anyhow!("cannot read payloadFile {name}: {error}; {remedy}"))?;
        ensure!(bytes > 0, "payloadFile {name} is empty; {remedy}");
        Ok(())
    }

    pub(crate) fn validate(&self) -> Result<()> {
        ensure!(self.topics >= 1 && self.partitions_per_topic >= 1, "topics and partitionsPerTopic must be at least 1");
        ensure!(self.producers_per_topic >= 1, "producersPerTopic must be at least 1");
        let consumers = self.subscriptions_per_topic.saturating_mul(self.consumer_per_subscription);
        ensure!(consumers >= self.subscriptions_per_topic, "consumerPerSubscription must be at least 1");
        let clients = self.topics.saturating_mul(self.producers_per_topic.saturating_add(consumers));
        ensure!(clients <= MAX_CLIENTS, "needs {clients} producers and consumers, but loadgen supports {MAX_CLIENTS}");
        ensure!((0.0..=1.0).contains(&self.random_bytes_ratio), "randomBytesRatio must be between 0 and 1");
        ensure!(self.consumer_backlog_size_gb >= 0.0, "consumerBacklogSizeGB must not be negative");
        ensure!(self.consumer_backlog_size_gb == 0.0 || consumers > 0, "consumerBacklogSizeGB needs a subscription");
        ensure!(
            self.fetch_max_bytes > 0 && self.max_partition_fetch_bytes > 0,
            "fetchMaxBytes and maxPartitionFetchBytes must be above 0"
        );
        ensure!(self.fetch_max_wait.0.as_millis() <= i32::MAX as u128, "fetchMaxWait must be at most 24 days");
        ensure!(!self.duration.0.is_zero(), "the duration must be above 0");
        ensure!(self.max_bytes == 0 || self.max_bytes >= self.message_size as u64, "maxBytes is less than one record");
        self.producer_settings().validate()
    }

    /// Reduces the workload to the part of one of `processes`. Each process has topics of its own.
    pub(crate) fn split(&mut self, processes: u16) -> Result<()> {
        let parts = usize::from(processes);
        let divide = |key: &str, count: usize| -> Result<usize> {
            ensure!(
                count.is_multiple_of(parts),
                "--split {parts} does not divide {key}, which is {count}; change that key with --set"
            );
            Ok(count / parts)
        };
        if self.topics.is_multiple_of(parts) {
            self.topics /= parts;
        } else {
            self.partitions_per_topic = divide("partitionsPerTopic", self.partitions_per_topic as usize)? as i32;
            self.producers_per_topic = divide("producersPerTopic", self.producers_per_topic)?;
            if self.subscriptions_per_topic > 0 {
                self.consumer_per_subscription = divide("consumerPerSubscription", self.consumer_per_subscription)?;
            }
        }
        self.producer_rate /= f64::from(processes);
        self.consumer_backlog_size_gb /= f64::from(processes);
        self.max_bytes = self.max_bytes.div_ceil(processes.into());
        self.validate()
    }

    fn bytes_per_s(&self) -> f64 {
        self.producer_rate * self.message_size as f64
    }

    /// Returns the volume that the rate and the duration ask for; `None` for a closed loop.
    pub(crate) fn scheduled_bytes(&self) -> Option<u64> {
        (self.producer_rate > 0.0)
            .then(|| (self.bytes_per_s() * (self.warmup.0 + self.duration.0).as_secs_f64()) as u64)
    }

    /// Returns the most that a run writes, before replication; `None` if only the broker's speed limits it.
    pub(crate) fn expected_bytes(&self) -> Option<u64> {
        self.scheduled_bytes().into_iter().chain((self.max_bytes > 0).then_some(self.max_bytes)).min()
    }

    /// As in the OpenMessaging benchmark, the backlog's unit is 2^30 bytes.
    pub(crate) fn backlog_bytes(&self) -> u64 {
        (self.consumer_backlog_size_gb * f64::from(1 << 30)) as u64
    }

    /// Fits the backlog into the run: by adding the time to write it if `may_extend`, and otherwise by reducing it.
    pub(crate) fn fit_backlog(&mut self, may_extend: bool) {
        let backlog = self.backlog_bytes();
        if backlog > 0 && may_extend && self.producer_rate > 0.0 {
            self.duration.0 +=
                Duration::from_secs((backlog as f64 / self.bytes_per_s()).ceil() as u64).min(MAX_DURATION);
        }
        if let Some(volume) = self.expected_bytes().filter(|&volume| backlog > volume) {
            self.consumer_backlog_size_gb *= volume as f64 / backlog as f64 / 2.0;
            self.warnings.push("the run is too short for its backlog; using half of the run's volume instead".into());
        }
    }

    /// Returns the lag at which the producers wait for the consumers, with the delays that the workload itself asks for.
    /// Returns `None` if they never wait.
    pub(crate) fn max_lag(&self) -> Option<Duration> {
        if self.producer_rate > 0.0 || self.subscriptions_per_topic == 0 || self.backlog_bytes() > 0 {
            return None;
        }
        Some(self.max_consumer_lag.0? + self.delivery_delay())
    }

    /// Returns how long a record may wait for its commit and for the minimum of a fetch, even on an idle cluster.
    pub(crate) fn delivery_delay(&self) -> Duration {
        let fetch_wait = if self.fetch_min_bytes > 1 { self.fetch_max_wait.0 } else { Duration::ZERO };
        fetch_wait + self.transaction_interval.map_or(Duration::ZERO, |time| time.0)
    }

    pub(crate) fn consumer_settings(&self) -> ConsumerSettings {
        ConsumerSettings {
            max_bytes: self.fetch_max_bytes,
            partition_max_bytes: self.max_partition_fetch_bytes,
            min_bytes: self.fetch_min_bytes,
            max_wait_ms: self.fetch_max_wait.0.as_millis() as i32,
            read_committed: self.transaction_interval.is_some(),
            sessions: true,
            samples_records: true,
            max_records: None,
            retries: true,
        }
    }

    pub(crate) fn producer_settings(&self) -> ProducerSettings {
        let (partitioner, keys) = match self.key_distributor {
            KeyDistributor::NoKey => (Partitioner::Sticky, None),
            KeyDistributor::KeyRoundRobin => (Partitioner::RoundRobin, Some(KEYS)),
            KeyDistributor::RandomNano => (Partitioner::Random, Some(KEYS)),
        };
        let filler = match &self.payload_bytes[..] {
            _ if self.use_randomized_payloads => Filler::PartlyRandom(self.random_bytes_ratio),
            [] => self.payload.into(),
            bytes => Filler::Repeated(bytes.into()),
        };
        let max_records = records_per_batch(self.batch_size, keys.is_some(), self.message_size);
        ProducerSettings {
            format: BatchFormat {
                max_records,
                value_bytes: self.message_size,
                keys,
                schema_id: None,
                filler,
                codec: self.compression.into(),
            },
            batching: Batching::Linger { linger: self.linger.0, partitioner },
            rate: (self.producer_rate > 0.0).then_some(self.producer_rate),
            arrival: self.arrival,
            burst: self.burst,
            max_records: self.max_bytes.checked_div(self.message_size as u64).filter(|&records| records > 0),
            max_in_flight: self.max_in_flight,
            acks: self.acks.0,
            idempotent: self.idempotent.unwrap_or(self.acks == Acks(-1)),
            transaction_interval: self.transaction_interval.map(|time| time.0),
            retries: true,
            seed: self.seed,
        }
    }
}

#[expect(clippy::disallowed_methods, reason = "read before the run")]
fn open(path: &Path) -> std::io::Result<std::fs::File> {
    std::fs::File::open(path)
}

/// Rejects repeated keys and deep nesting.
fn parse_yaml(text: &str) -> Result<Value> {
    let options =
        serde_saphyr::options! { strict_booleans: true, leading_zero_numbers_as_strings: true, with_snippet: false };
    let parsed = serde_saphyr::from_str_with_options(text, options);
    parsed.map_err(|error| anyhow!("{}", error.render_with_formatter(&serde_saphyr::UserMessageFormatter)))
}

/// Replaces the value of a known key. Checks the value by itself, so that an error can name the key.
fn set_key(keys: &mut Map<String, Value>, key: &str, value: Value) -> Result<()> {
    let minutes =
        || value.as_f64().map(|minutes| Value::from(minutes * 60.0)).with_context(|| format!("{key} must be a number"));
    let (target, value) = match key {
        // Every record of a batch has its own payload, the consumers always read the whole backlog, and the reports
        // have a row for every second.
        "randomizedPayloadPoolSize" | "backlogDrainRatio" | "sampleRateMillis" => return Ok(()),
        "existingTopicList" | "existingProduceTopicList" | "existingConsumeTopicList" | "consumerOnly" => {
            let is_unused = value.is_null() || value == false || value.as_array().is_some_and(Vec::is_empty);
            ensure!(is_unused, "{key} is not supported; use `loadgen produce` and `loadgen consume` for one side");
            return Ok(());
        }
        _ => match MINUTE_KEYS.iter().find(|(known, _)| *known == key) {
            Some((_, target)) => (*target, minutes()?),
            None => (key, value),
        },
    };
    if !keys.contains_key(target) {
        let common_prefix =
            |known: &&String| known.bytes().zip(key.bytes()).take_while(|(a, b)| a.eq_ignore_ascii_case(b)).count();
        let similar = keys.keys().max_by_key(common_prefix).filter(|known| common_prefix(known) >= 4);
        let hint = similar.map(|known| format!(" (did you mean {known}?)")).unwrap_or_default();
        return Err(anyhow!("unknown key {key:?}{hint}; `loadgen list simple` shows all keys"));
    }
    keys[target] = value;
    serde_json::from_value::<Workload>(keys.clone().into()).with_context(|| format!("invalid {key}"))?;
    Ok(())
}

/// A string, number or boolean, as text.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(from = "Value")]
pub(crate) struct Scalar(pub String);

impl From<Value> for Scalar {
    fn from(value: Value) -> Scalar {
        Scalar(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
    }
}

fn size<'de, D: Deserializer<'de>, T: TryFrom<u64>>(deserializer: D) -> Result<T, D::Error> {
    parse_size(&Scalar::deserialize(deserializer)?.0).map_err(Error::custom)
}

fn rate<'de, D: Deserializer<'de>>(deserializer: D) -> Result<f64, D::Error> {
    parse_rate(&Scalar::deserialize(deserializer)?.0).map_err(Error::custom)
}

/// A duration that is written with its unit.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Time(pub Duration);

impl Serialize for Time {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(&humantime::format_duration(self.0))
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Time, D::Error> {
        parse_duration(&Scalar::deserialize(deserializer)?.0).map(Time).map_err(Error::custom)
    }
}

/// A duration above zero, or `unbounded`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Lag(pub(crate) Option<Duration>);

impl Serialize for Lag {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Some(duration) => Time(duration).serialize(serializer),
            None => serializer.serialize_str("unbounded"),
        }
    }
}

impl<'de> Deserialize<'de> for Lag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Lag, D::Error> {
        let text = Scalar::deserialize(deserializer)?.0;
        match parse_duration(&text) {
            Ok(duration) if !duration.is_zero() => Ok(Lag(Some(duration))),
            _ if text == "unbounded" => Ok(Lag(None)),
            _ => Err(Error::custom("expected a duration above 0, such as 500ms, or unbounded")),
        }
    }
}

/// `acks` of a Produce request: -1, 0 or 1.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub(crate) struct Acks(pub(crate) i16);

impl FromStr for Acks {
    type Err = String;

    fn from_str(text: &str) -> Result<Acks, String> {
        match text {
            "all" | "-1" => Ok(Acks(-1)),
            "1" => Ok(Acks(1)),
            "0" => Ok(Acks(0)),
            _ => Err("expected all, 1 or 0 as the acks value".into()),
        }
    }
}

impl<'de> Deserialize<'de> for Acks {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Acks, D::Error> {
        Scalar::deserialize(deserializer)?.0.parse().map_err(Error::custom)
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum KeyDistributor {
    NoKey,
    KeyRoundRobin,
    RandomNano,
}

#[derive(Debug, Clone, Copy, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Payload {
    /// Incompressible bytes
    Random,
    /// Words that compress about 3:1
    Text,
    /// Zero bytes
    Zeros,
}

impl From<Payload> for Filler {
    fn from(payload: Payload) -> Filler {
        match payload {
            Payload::Random => Filler::Random,
            Payload::Text => Filler::Text,
            Payload::Zeros => Filler::Zeros,
        }
    }
}

#[derive(Debug, Clone, Copy, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Compression {
    None,
    Gzip,
    Snappy,
    Lz4,
    Zstd,
}

impl From<Compression> for Codec {
    fn from(compression: Compression) -> Codec {
        match compression {
            Compression::None => Codec::None,
            Compression::Gzip => Codec::Gzip,
            Compression::Snappy => Codec::Snappy,
            Compression::Lz4 => Codec::Lz4,
            Compression::Zstd => Codec::Zstd,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_workloads_fit_into_their_volume_limit() {
        for (name, _) in BUILT_IN {
            let mut workload = Workload::load(name, &[]).unwrap();
            workload.fit_backlog(true);
            assert_eq!(workload.max_bytes, 2_000_000_000, "{name}");
            // The benchmarks for servers write their volume only if the user allows it, as their files say.
            let allowed = if name.starts_with("million") { 400_000_000_000 } else { workload.max_bytes };
            assert!(workload.scheduled_bytes() <= Some(allowed) && workload.warnings.is_empty(), "{name}");
        }
    }

    #[test]
    fn the_parts_of_a_split_workload_add_up_to_the_whole() {
        let part = |name: &str, processes| {
            let mut it = Workload::load(name, &[]).unwrap();
            it.split(processes).map(|()| (it.topics, it.partitions_per_topic, it.producers_per_topic, it.producer_rate))
        };
        assert_eq!(part("million-288", 4).unwrap(), (1, 72, 4, 250_000.0));
        assert_eq!(part("many-partitions", 2).unwrap(), (2, 500, 1, 5_000.0));
        assert!(part("million-100", 3).unwrap_err().to_string().contains("partitionsPerTopic, which is 100"));
    }

    #[test]
    fn the_simple_workload_mentions_every_key() {
        for key in Workload::default().to_keys().keys() {
            assert!(built_in("simple").unwrap().contains(&format!("{key}:")), "{key}");
        }
    }

    #[test]
    fn openmessaging_keys_are_read() {
        let text = "name: 2 topics\ntopics: 2\nkeyDistributor: \"RANDOM_NANO\"\nmessageSize: 1024\n\
            useRandomizedPayloads: true\nrandomBytesRatio: 0.5\nrandomizedPayloadPoolSize: 1000\n\
            producerRate: 1024\nconsumerBacklogSizeGB: 1\ntestDurationMinutes: 5\n";
        let mut workload = Workload::default().merge(text, &[("topics".into(), "3".into())]).unwrap();
        assert_eq!((workload.topics, workload.warmup.0.as_secs(), workload.duration.0.as_secs()), (3, 60, 300));
        assert!(matches!(workload.producer_settings().format.filler, Filler::PartlyRandom(0.5)));
        let mut fixed = workload.clone();
        fixed.fit_backlog(false);
        assert_eq!((fixed.duration.0.as_secs(), fixed.backlog_bytes()), (300, 180 << 20));
        workload.fit_backlog(true);
        assert_eq!((workload.duration.0.as_secs(), workload.backlog_bytes()), (300 + 1024, 1 << 30));
    }
}
