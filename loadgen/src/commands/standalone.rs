//! `loadgen produce` and `loadgen consume`: one side of a run, on a named topic, with requests of an exact shape.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Error, Result, bail, ensure};
use engine_client::Cluster;
use engine_client::admin::{TopicSettings, create_topic};
use engine_client::error::code_of;
use engine_client::metadata::{self, EARLIEST, LATEST, Topic};
use serde_json::Value;
use units::{count, decimal_size};
use wire::protocol::ErrorCode;

use super::run::DEFAULT_REPLICATION_FACTOR;
use super::{Connected, Status};
use crate::brokers::durability;
use crate::cli::{Common, ConsumeArgs, From, ProduceArgs, parse_assignment};
use crate::failure::Cause;
use crate::limit;
use crate::load::consumer::{ConsumerJob, ConsumerSettings, Source};
use crate::load::payload::{BatchFormat, records_per_batch};
use crate::load::producer::{Batching, ProducerJob, ProducerSettings};
use crate::load::verify::Subscription;
use crate::load::{Plan, interruptible, with_client};
use crate::report::{self, terminal};
use crate::result::{RunResult, Setup};
use crate::space::{self, Demand, MAX_FILL_PERCENT, Verdict, Volume};
use crate::values::MAX_DURATION;
use crate::workload::MAX_CLIENTS;

const DEFAULT_BATCH_BYTES: usize = 64 << 10;

pub(crate) fn produce(args: &ProduceArgs) -> Result<Status> {
    let common = &args.common;
    let mut settings = producer_settings(args)?;
    let (target, mut plan) = connect(common)?;
    let scheduled = args.rate.zip(common.duration).map(|(rate, duration)| (rate * (common.warmup + duration)) as u64);
    let mut records = scheduled.into_iter().chain(common.records).min();
    let mut share = String::new();
    let mut warning = None;
    match check_space(args, &settings, &target, records)? {
        Verdict::Fits => {}
        Verdict::Warning(text) => warning = Some(text),
        Verdict::Limit(limit) => {
            records = Some(limit);
            settings.max_records = records;
            plan.max_warmup_records = limit / 4;
            share = format!(" ({MAX_FILL_PERCENT}% of the free disk)");
        }
        Verdict::Refusal(reason) => bail!(reason),
    }
    if let Some(partitions) = args.create {
        create(&plan.cluster, args, partitions)?;
    }
    let (topic, offsets) = locate(&plan.cluster, common, LATEST, args.create.is_some())?;
    let (name, actual) = (&topic.name, topic.leaders.len());
    if let Some(wanted) = args.create.filter(|&wanted| wanted as usize != actual) {
        bail!("topic {name:?} already exists with {actual} partitions, but --create specifies {wanted}");
    }
    for (partitions, is_shared) in assign(&by_leader(&topic, &offsets), common.connections)? {
        let (own, requested) = (partitions.len(), args.partitions_per_request);
        ensure!(
            own >= requested,
            "a connection has only {own} partitions, but --partitions-per-request is {requested}; lower that option, \
             or use fewer --connections"
        );
        let is_exclusive = !is_shared && !args.shared;
        plan.producers.push(ProducerJob {
            settings: settings.clone(),
            topic: topic.clone(),
            partitions,
            is_exclusive,
            window: None,
        });
    }
    let mut setup = describe("produce", common, serde_json::to_value(args)?, &target, &plan, &topic, offsets.len());
    setup.latency_is = super::define_latency(&settings);
    setup.overview.extend(super::describe_producers(plan.producers.len(), &settings));
    setup.warnings.extend(warning);
    let volume = match records {
        Some(records) => {
            format!("up to {} per replica{share}", decimal_size(records.saturating_mul(args.record_bytes as u64)))
        }
        None => "unlimited (see --records)".into(),
    };
    setup.overview.push(("volume".into(), volume));
    super::publish(&measure(plan, setup, common)?, &common.reports)
}

/// Checks that `records` fit on the brokers' disks. This precedes the creation of the topic.
fn check_space(
    args: &ProduceArgs,
    settings: &ProducerSettings,
    target: &Connected,
    records: Option<u64>,
) -> Result<Verdict> {
    if args.ignore_free_space {
        return Ok(Verdict::Fits);
    }
    let name = args.common.topic.clone();
    let existing = with_client(&target.cluster, async move |client| {
        let find = async {
            let topic = metadata::fetch(client, std::slice::from_ref(&name)).await.ok()?.topics.pop()?;
            let leader = topic.leaders.values().flatten().next();
            let configs = async {
                durability::configs(&mut client.connect(leader?).await.ok()?, &name, &space::TOPIC_CONFIGS).await.ok()
            };
            Some((topic.leaders.len(), topic.replication_factor, configs.await.unwrap_or_default()))
        };
        interruptible(client, async { Ok(find.await) }).await
    })?;
    let (partitions, replication_factor, configs) = match (existing, args.create) {
        (Some(existing), _) => existing,
        (None, Some(partitions)) => {
            let factor = usize::try_from(args.replication_factor).unwrap_or(DEFAULT_REPLICATION_FACTOR);
            (partitions.max(1) as usize, factor, topic_configs(args)?)
        }
        // The topic cannot be used, which the next step reports.
        (None, None) => return Ok(Verdict::Fits),
    };
    let demand = Demand {
        settings,
        producers: args.common.connections,
        topics: 1,
        partitions: args.common.partitions.as_ref().map_or(partitions, |only| only.0.len()),
        replication_factor,
        configs: &configs,
        processes: 1,
        volume: match records {
            Some(records) if args.rate.is_some() || args.common.duration.is_none() => Volume::Exactly(records),
            _ => Volume::AtMost(records),
        },
    };
    Ok(demand.check(&target.survey, target.brokers, |records| format!("--records {records}")))
}

fn topic_configs(args: &ProduceArgs) -> Result<BTreeMap<String, String>> {
    args.topic_config.iter().map(|text| parse_assignment(text)).collect::<Result<_, _>>().map_err(Error::msg)
}

pub(crate) fn consume(args: &ConsumeArgs) -> Result<Status> {
    let (common, settings) = (&args.common, consumer_settings(args)?);
    let (target, mut plan) = connect(common)?;
    let (topic, latest) = locate(&plan.cluster, common, LATEST, false)?;
    let starts = match args.from {
        From::Latest => latest.clone(),
        From::Earliest => locate(&plan.cluster, common, EARLIEST, true)?.1,
    };
    let subscription = Subscription::new(topic.clone(), &starts, if args.until_end { latest } else { BTreeMap::new() });
    // Keep one consumer per partition, since several would read the same records.
    let assignments = assign(&by_leader(&topic, &starts), common.connections)?;
    for partitions in assignments.into_iter().map(|(partitions, _)| partitions).collect::<BTreeSet<_>>() {
        let source = Source::Partitions(partitions);
        plan.consumers.push(ConsumerJob { settings: settings.clone(), subscription: subscription.clone(), source });
    }
    let mut setup = describe("consume", common, serde_json::to_value(args)?, &target, &plan, &topic, starts.len());
    setup.latency_is = "one sample per batch: from its scheduled send time until it was consumed; only batches \
        produced on this machine during this run"
        .into();
    setup.overview.push(("consumers".into(), plan.consumers.len().to_string()));
    let mut run = measure(plan, setup, common)?;
    let consumed = run.measured.throughput.records_with_warmup;
    if let Some(wanted) = common.records.filter(|&wanted| consumed < wanted) {
        let cause = if run.measured.interrupted { Cause::Interrupted } else { Cause::TooFewRecords };
        run.measured.failures.add(cause.with(format!("consumed {consumed} records instead of {wanted}")));
        run.limit = limit::of_run(&run.measured, &run.setup);
        run.ok = false;
    }
    super::publish(&run, &common.reports)
}

fn producer_settings(args: &ProduceArgs) -> Result<ProducerSettings> {
    let (common, partitions) = (&args.common, args.partitions_per_request);
    ensure!(common.duration.is_some() || common.records.is_some(), "specify when to stop: --duration or --records");
    ensure!(partitions >= 1, "--partitions-per-request must be at least 1");
    ensure!(
        args.records_per_request.is_none_or(|records| records.is_multiple_of(partitions)),
        "--records-per-request must be a multiple of --partitions-per-request"
    );
    let fitting =
        records_per_batch(args.batch_bytes.unwrap_or(DEFAULT_BATCH_BYTES), args.keys.is_some(), args.record_bytes);
    let settings = ProducerSettings {
        format: BatchFormat {
            max_records: args
                .batch_records
                .or(args.records_per_request.map(|records| records / partitions))
                .unwrap_or(fitting),
            value_bytes: args.record_bytes,
            keys: args.keys,
            schema_id: args.schema_id,
            filler: args.payload.into(),
            codec: args.compression.into(),
        },
        batching: Batching::Fixed { partitions },
        rate: args.rate,
        arrival: args.arrival,
        burst: args.burst,
        max_records: common.records,
        max_in_flight: args.in_flight,
        acks: args.acks.0,
        idempotent: args.idempotent,
        transaction_interval: None,
        retries: common.retry,
        seed: common.seed,
    };
    settings.validate()?;
    Ok(settings)
}

fn consumer_settings(args: &ConsumeArgs) -> Result<ConsumerSettings> {
    let ConsumeArgs { max_bytes, partition_max_bytes, min_bytes, max_wait_ms, ref common, .. } = *args;
    let has_end = common.duration.is_some() || common.records.is_some() || args.until_end;
    ensure!(has_end, "specify when to stop: --duration, --records or --until-end");
    ensure!(max_bytes > 0 && partition_max_bytes > 0, "--max-bytes and --partition-max-bytes must be above 0");
    ensure!(max_wait_ms >= 0, "--max-wait-ms must not be negative");
    Ok(ConsumerSettings {
        max_bytes,
        partition_max_bytes,
        min_bytes,
        max_wait_ms,
        read_committed: false,
        sessions: false,
        samples_records: false,
        max_records: common.records,
        retries: common.retry,
    })
}

/// Checks the common options, finds the cluster, and returns a plan without clients.
fn connect(common: &Common) -> Result<(Connected, Plan)> {
    ensure!((1..=MAX_CLIENTS).contains(&common.connections), "--connections must be between 1 and {MAX_CLIENTS}");
    ensure!(common.records != Some(0), "--records must be at least 1");
    super::check_paths(&common.reports, &[])?;
    let (warmup, duration) =
        (Duration::from_secs_f64(common.warmup), common.duration.map_or(MAX_DURATION, Duration::from_secs_f64));
    super::check_start_time(common.start_at)?;
    let target = super::connect(&common.connection)?;
    let plan = super::empty_plan(&target, &common.cpus, &common.reports, warmup, duration);
    let keeps_intervals = plan.keeps_intervals || common.start_at.is_some();
    Ok((target, Plan { start_at_ms: common.start_at, keeps_intervals, ..plan }))
}

fn create(cluster: &Cluster, args: &ProduceArgs, partitions: i32) -> Result<()> {
    ensure!(partitions > 0, "--create needs a partition count of at least 1");
    let configs = topic_configs(args)?;
    let (name, settings) =
        (args.common.topic.clone(), TopicSettings { partitions, replication_factor: args.replication_factor, configs });
    with_client(cluster, async move |client| {
        let is_new = interruptible(client, create_topic(client, &name, &settings)).await?.is_some();
        ensure!(
            is_new || settings.configs.is_empty() && settings.replication_factor == -1,
            "topic {name:?} already exists, so --topic-config and --replication-factor cannot be applied; \
             omit them or use a new topic"
        );
        Ok(())
    })
}

/// Returns the topic and an offset for each chosen partition. Waits for an unknown topic only if it `must_exist`.
fn locate(
    cluster: &Cluster,
    common: &Common,
    timestamp: i64,
    must_exist: bool,
) -> Result<(Arc<Topic>, BTreeMap<i32, i64>)> {
    let name = common.topic.clone();
    let only = common.partitions.as_ref().map(|list| list.0.iter().map(|&index| i32::try_from(index)).collect());
    let only: Option<Vec<i32>> = Option::<Result<_, _>>::transpose(only)?;
    with_client(cluster, async move |client| {
        if !must_exist
            && let Err(error) = metadata::fetch(client, std::slice::from_ref(&name)).await
            && code_of(&error) == Some(ErrorCode::UnknownTopicOrPartition)
        {
            bail!("there is no topic {name:?}; create it with N partitions using loadgen produce --create N");
        }
        let (topic, offsets) =
            interruptible(client, metadata::locate(client, &name, only.as_deref(), timestamp)).await?;
        Ok((Arc::new(topic), offsets))
    })
}

fn by_leader(topic: &Topic, offsets: &BTreeMap<i32, i64>) -> Vec<Vec<i32>> {
    topic.by_leader(&offsets.keys().copied().collect::<Vec<_>>()).into_values().collect()
}

/// Divides the connections evenly among the brokers, and each broker's partitions among its connections. Returns each
/// connection's partitions, and whether another connection may have them too.
fn assign(brokers: &[Vec<i32>], connections: usize) -> Result<Vec<(Vec<i32>, bool)>> {
    ensure!(!brokers.is_empty(), "there are no partitions to use");
    ensure!(
        connections >= brokers.len(),
        "the partitions are led by {} brokers; use at least that many --connections",
        brokers.len()
    );
    let mut assignments = Vec::new();
    for (position, led) in brokers.iter().enumerate() {
        let count = connections / brokers.len() + usize::from(position < connections % brokers.len());
        for index in 0..count {
            let shared = count > led.len();
            let partitions = match shared {
                true => vec![led[index % led.len()]],
                false => led.iter().copied().skip(index).step_by(count).collect(),
            };
            assignments.push((partitions, shared));
        }
    }
    Ok(assignments)
}

fn describe(
    command: &str,
    common: &Common,
    options: Value,
    target: &Connected,
    plan: &Plan,
    topic: &Topic,
    partitions: usize,
) -> Setup {
    let layout = format!("{}, replication factor {}", count(partitions, "partition"), topic.replication_factor);
    let mut setup = super::describe(command, &topic.name, target, plan, topic.replication_factor);
    setup.overview.push(("topic".into(), layout));
    Setup { settings: options.as_object().cloned().unwrap_or_default(), seed: common.seed, partitions, ..setup }
}

fn measure(plan: Plan, setup: Setup, common: &Common) -> Result<RunResult> {
    report::print(&terminal::setup(&setup));
    let mut run = super::measure(plan, setup, &common.reports)?;
    // Benchmark scripts save these results by the hundred.
    if common.reports.html.is_none() {
        run.measured.timeline.clear();
    }
    Ok(run)
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn batch_records(options: &str) -> Result<usize> {
        let words = "loadgen produce --topic t".split(' ').chain(options.split_whitespace());
        let Command::Produce(args) = Cli::try_parse_from(words)?.command else { unreachable!("this is produce") };
        Ok(producer_settings(&args)?.format.max_records)
    }

    #[test]
    fn batch_size_follows_the_options() {
        assert_eq!(batch_records("--duration 1 --batch-records 3").unwrap(), 3);
        assert_eq!(batch_records("--duration 1 --records-per-request 6 --partitions-per-request 2").unwrap(), 3);
        assert_eq!(batch_records("-d 1s --record-bytes 1KiB --batch-bytes 64KiB").unwrap(), 63);
    }

    #[test]
    fn invalid_options_are_rejected() {
        for wrong in [
            "",
            "--duration 0",
            "--duration 1 --batch-records 2 --batch-bytes 100",
            "--duration 1 --records-per-request 3 --partitions-per-request 2",
            "--duration 1 --idempotent --in-flight 6",
            "--duration 1 --idempotent --acks 1",
            "--duration 1 --record-bytes 31",
            "--duration 1 --keys 0",
            "--duration 1 --arrival poisson",
            "--duration 1 --acks 2",
        ] {
            assert!(batch_records(wrong).is_err(), "{wrong:?}");
        }
    }

    #[test]
    fn each_partition_goes_to_a_connection_of_its_leader() {
        assert_eq!(assign(&[vec![0, 1, 2, 3, 4]], 2).unwrap(), [(vec![0, 2, 4], false), (vec![1, 3], false)]);
        assert_eq!(assign(&[vec![0, 2], vec![1]], 3).unwrap(), [(vec![0], false), (vec![2], false), (vec![1], false)]);
        assert_eq!(assign(&[vec![0]], 2).unwrap(), [(vec![0], true), (vec![0], true)]);
        assert!(assign(&[vec![0], vec![1]], 1).is_err());
    }
}
