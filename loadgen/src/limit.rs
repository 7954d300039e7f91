//! Decides what limited a run, and whether its result is fit for a comparison.
//!
//! A resource is named only if a measurement shows that it was saturated. If several were, the fullest CPU resource
//! comes first, then the disk, then the network. The requests in flight are named only if nothing was saturated and the
//! latency is explained by flushes and round trips. Everything else is unknown.
//!
//! [`interference`] that starves a core precedes all of these. A smaller loss of CPU time is named only if no resource
//! of the cluster was saturated.

mod interference;

use std::collections::BTreeMap;

use engine_runtime::limits::{WRITING_TWICE_REMEDY, advised_journal_iops};
use units::{count, decimal_size, optional, percent, significant, whole};

use crate::failure::Cause;
use crate::result::{ClusterLoad, CoreLoad, DiskLoad, Limit, Measurements, Resource, RunResult, Setup};
use interference::{STARVED, cpu_busy_with_run, lost_cpu, slow_replica};

/// A CPU, disk or link that is busy for this share of the time is saturated.
const SATURATED: f64 = 0.85;
/// If the busiest CPU is saturated and the CPUs average this share, all cores are the limit.
const ALL_CORES_MEAN: f64 = 0.7;
/// Cores that use this share of a CPU are also charged with the kernel's work on it, such as network interrupts.
const MAIN_USER_OF_CPU: f64 = 0.5;
/// Durable writes of this mean size are bound by the bandwidth of a disk, and not by its latency.
const LARGE_WRITE_BYTES: f64 = 256.0 * 1024.0;
/// Concurrent writes that take this many times as long as on an idle disk wait for each other.
const CONGESTED_SLOWDOWN: f64 = 3.0;
/// A request that does not queue waits for at most this many durable writes or round trips, plus [`SLACK_MS`].
const UNQUEUED_STEPS: f64 = 4.0;
const SLACK_MS: f64 = 2.0;
/// A shorter measurement, in seconds, is dominated by caches and by the start.
const MIN_MEASURED_S: f64 = 3.0;
/// loadgen's wait for a CPU is mentioned from this share of the time.
const NOTABLE_WAIT: f64 = 0.1;
/// A quota is the limit if it holds back this many connections on average.
const THROTTLED_CONNECTIONS: f64 = 0.05;
/// A shard with less than this share of the mean traffic is idle.
const IDLE_SHARE: f64 = 0.1;

fn limit(resource: Resource, evidence: String, next: &str) -> Limit {
    Limit { resource, failure: None, evidence, next: next.to_owned() }
}

const RELAXED_REMEDY: &str = "Or stop waiting for flushes with --topic-config durability=relaxed, or with the broker \
    setting default.topic.durability=relaxed for all new topics. A partition can then lose its last 200 ms of \
    acknowledged records if its replicas crash together; kill -9 counts as a crash.";

/// Returns the verdict on a run.
pub(crate) fn of_run(measured: &Measurements, setup: &Setup) -> Limit {
    let mut found = find(measured, setup.command != "consume");
    if measured.consumers_behind && found.failure.is_none() {
        return name_consumers(measured, found);
    }
    if setup.can_be_relaxed && measured.cluster.as_ref().is_some_and(|it| is_limited_by_flushes(it, found.resource)) {
        found.next = format!("{} {RELAXED_REMEDY}", found.next);
    }
    found
}

/// Adds the consumers to the verdict `found`, which names the resource that they were short of.
fn name_consumers(measured: &Measurements, found: Limit) -> Limit {
    let effect = match measured.producers_held {
        Some(share) => format!("held the producers back for {} of the time", percent(share)),
        None => format!("ended {} s behind", optional(measured.consumer_lag_s)),
    };
    let evidence = format!("The consumers were the limit: they {effect}. {}", found.evidence);
    let is_outside_of_cluster = [Resource::Loadgen, Resource::Quota].contains(&found.resource);
    Limit { resource: if is_outside_of_cluster { found.resource } else { Resource::Consumers }, evidence, ..found }
}

/// Returns the verdict on a sweep, from the step that has ended its rise.
pub(crate) fn of_sweep(step: &RunResult) -> Limit {
    if step.measured.throttled_s > 0.0 && step.limit.failure.is_none() {
        return name_quota(&step.measured);
    }
    if step.limit.resource != Resource::OfferedRate {
        return step.limit.clone();
    }
    let Some(missed) = step.violated() else {
        let next = "Let the sweep go on to higher rates; see --max-rate and --max-bytes.".into();
        return Limit { next, ..step.limit.clone() };
    };
    let evidence = format!(
        "At {} records/s, the condition '{}' was met with {}. {}",
        optional(step.measured.offered_records_per_s),
        missed.condition,
        missed.actual,
        overview(&step.measured)
    );
    let next = "Find the highest rate at any latency with a sweep without --fail-if.";
    with_delay(&step.measured, limit(Resource::Goal, evidence, next))
}

/// Adds a cause of latency to the verdict on a run that kept up.
fn with_delay(measured: &Measurements, verdict: Limit) -> Limit {
    let delay = |it: &ClusterLoad| disk_at_iops_limit(it).or_else(|| lost_cpu(it, 0.0)).or_else(|| slow_replica(it));
    let Some(found) = quota(measured).or_else(|| delay(measured.cluster.as_ref()?)) else { return verdict };
    let evidence = format!("{} The latency could be lower: {}", verdict.evidence, found.evidence);
    limit(verdict.resource, evidence, &found.next)
}

fn quota(measured: &Measurements) -> Option<Limit> {
    (measured.throttled_connections() >= THROTTLED_CONNECTIONS).then(|| name_quota(measured))
}

fn name_quota(measured: &Measurements) -> Limit {
    let connections = significant(measured.throttled_connections());
    let evidence = format!("On average, quotas held back {connections} connections.");
    limit(Resource::Quota, evidence, "List the quotas with `corelog quota list`, or with kafka-configs.sh.")
}

/// Returns true if the latency or the number of durable writes held the run back, and not the bandwidth of a disk.
fn is_limited_by_flushes(cluster: &ClusterLoad, resource: Resource) -> bool {
    let is_at_iops_limit = cluster.disks.iter().any(|disk| disk.iops_limit.is_some());
    let write_ms = cluster.disks.iter().map(|disk| disk.write_ms).fold(0.0, f64::max);
    match resource {
        Resource::Disk => {
            is_at_iops_limit
                || cluster.disks.iter().all(|disk| disk.write_bytes < LARGE_WRITE_BYTES && !disk.writes_twice)
        }
        Resource::InFlight => {
            cluster.produce_ms.is_some_and(|ms| (cluster.round_trip_ms..=UNQUEUED_STEPS * write_ms).contains(&ms))
        }
        _ => false,
    }
}

/// Returns the limit, whatever the topic's durability. `has_producers` is false for `loadgen consume`.
fn find(measured: &Measurements, has_producers: bool) -> Limit {
    if measured.has_failed() {
        return explain_failure(measured, has_producers);
    }
    if measured.throughput.records == 0 {
        let evidence = "The run ended before it measured any record.".to_owned();
        let unknown = || limit(Resource::Unknown, evidence, "Run it for longer, or with a shorter --warmup.");
        return quota(measured).unwrap_or_else(unknown);
    }
    let overview = overview(measured);
    if let Some(rate) = measured.offered_records_per_s.filter(|_| measured.keeps_up()) {
        let evidence = format!("The cluster kept up with {} records/s. {overview}", whole(rate));
        let next = "Find the maximum with `loadgen sweep`, or raise --rate.";
        return with_delay(measured, limit(Resource::OfferedRate, evidence, next));
    }
    if let Some(found) = quota(measured) {
        return found;
    }
    let cluster = measured.cluster.as_ref();
    let cpus = cluster.map(busy_cpus).unwrap_or_default();
    let cores = saturated_cores(&cpus).filter(|_| !measured.loadgen_saturated || cpus[0].0 >= measured.loadgen_busy);
    let lost = cluster.and_then(|cluster| lost_cpu(cluster, 0.0));
    // The programs that take the CPUs of the shards can make loadgen wait as well.
    let may_be_loadgen = lost.is_none() || measured.own_cpu.as_ref().is_some_and(|cpu| cpu.cores >= SATURATED);
    let saturated = cluster
        .and_then(|cluster| lost_cpu(cluster, STARVED))
        .or(cores)
        .or_else(|| saturated_loadgen(measured).filter(|_| may_be_loadgen))
        .or_else(|| disk_at_iops_limit(cluster?))
        .or_else(|| slow_replica(cluster?))
        .or_else(|| saturated_disk(cluster?))
        .or_else(|| saturated_link(measured))
        .or(lost);
    if let Some(found) = saturated {
        return Limit { evidence: format!("{} {overview}", found.evidence), ..found };
    }
    let Some(cluster) = cluster else {
        let evidence = format!("{overview} The brokers reported no statistics.");
        return limit(Resource::Unknown, evidence, "Look at the CPUs and disks of the brokers during a run.");
    };
    if !has_producers || measured.consumers_behind {
        let evidence = format!("No measured resource was saturated while the consumers read. {overview}");
        return limit(
            Resource::Unknown,
            evidence,
            "Try more consumers or larger fetches, and look at the disk reads of the brokers.",
        );
    }
    explain_latency(measured, cluster, &overview)
}

/// Names the cause of the first failure. A full disk also shows as a timeout, or as a follower that leaves the ISR.
fn explain_failure(measured: &Measurements, has_producers: bool) -> Limit {
    let first_message = || (Cause::Other, measured.failures.first.first().cloned().unwrap_or_default());
    let (cause, message) = measured.failures.cause.clone().unwrap_or_else(first_message);
    let may_be_full = [Cause::StorageError, Cause::NoResponse, Cause::TooFewReplicas, Cause::Interrupted];
    if [Cause::NoResponse, Cause::NothingMeasured].contains(&cause)
        && let Some(quota) = quota(measured)
    {
        let evidence = format!("{}. {}", capitalized(&message), quota.evidence);
        return of_failure(Cause::Quota, evidence);
    }
    let (cause, evidence) = match has_producers && may_be_full.contains(&cause) && !measured.full_disks.is_empty() {
        true => (Cause::FullDisk, measured.full_disks.join(" ")),
        false => (cause, format!("{}.", capitalized(&message))),
    };
    of_failure(cause, evidence)
}

/// Returns the verdict on a run or a sweep that has failed.
pub(crate) fn of_failure(cause: Cause, evidence: String) -> Limit {
    Limit { failure: Some(cause), ..limit(Resource::Unknown, evidence, cause.remedy()) }
}

/// States the load of the busiest resource of each kind.
fn overview(measured: &Measurements) -> String {
    let mut parts = Vec::new();
    if let Some(cluster) = &measured.cluster {
        parts.extend(busy_cpus(cluster).first().map(|(busy, _)| format!("the busiest broker CPU {}", percent(*busy))));
        let disk = cluster.disks.iter().map(|disk| disk.busy).reduce(f64::max);
        parts.extend(disk.map(|busy| format!("the busiest disk {}", percent(busy))));
    }
    let waiting = measured.loadgen_waiting;
    parts.push(format!("loadgen {}", percent(measured.loadgen_busy - waiting)));
    let wait =
        (waiting >= NOTABLE_WAIT).then(|| format!(" loadgen waited for a CPU {} of the time.", percent(waiting)));
    format!("Busy: {}.{}", parts.join(", "), wait.unwrap_or_default())
}

/// Returns the load of each CPU that runs a shard or a network core, with its busiest core. The busiest CPU is first.
fn busy_cpus(cluster: &ClusterLoad) -> Vec<(f64, &CoreLoad)> {
    let mut by_cpu = BTreeMap::<_, Vec<_>>::new();
    for (index, core) in cluster.cores.iter().enumerate() {
        by_cpu.entry((core.boot_id.as_ref().ok_or(core.host), core.cpu.ok_or(index))).or_default().push(core);
    }
    let load = |cores: Vec<_>| {
        let own: f64 = cores.iter().map(|core: &&CoreLoad| core.busy).sum();
        let shards = cores.into_iter().filter(|core| core.serves_clients());
        let busiest = shards.max_by(|a, b| a.busy.total_cmp(&b.busy))?;
        let whole = cpu_busy_with_run(busiest)
            .filter(|_| busiest.cpu.is_some() && own >= MAIN_USER_OF_CPU && !cluster.shares_cpus);
        Some((own.max(whole.unwrap_or(0.0)).min(1.0), busiest))
    };
    let mut cpus = Vec::from_iter(by_cpu.into_values().filter_map(load));
    cpus.sort_by(|a, b| b.0.total_cmp(&a.0));
    cpus
}

fn saturated_cores(cpus: &[(f64, &CoreLoad)]) -> Option<Limit> {
    let (max, busiest) = cpus.first().filter(|(busy, _)| *busy >= SATURATED)?;
    let sum: f64 = cpus.iter().map(|(busy, _)| busy).sum();
    let mean = sum / cpus.len() as f64;
    if mean >= ALL_CORES_MEAN {
        let mut evidence = format!("The load kept {} {} busy.", count(cpus.len(), "broker CPU"), percent(mean));
        if busiest.busy < ALL_CORES_MEAN {
            evidence += &format!(
                " {} used {} of its CPU, which also ran other threads and the kernel's I/O.",
                capitalized(&busiest.name()),
                percent(busiest.busy)
            );
        }
        let next = "Give the broker more CPUs with --cores or --shards, add brokers, or send larger batches.";
        return Some(limit(Resource::AllCores, evidence, next));
    }
    let others = percent((sum - max) / (cpus.len() - 1) as f64);
    let evidence =
        format!("{} was {} busy, and the others {others} on average.", capitalized(&busiest.name()), percent(*max));
    let next = "Spread the load over more partitions and connections: one core serves each of them.";
    Some(limit(Resource::OneCore, evidence, next))
}

fn capitalized(text: &str) -> String {
    let mut letters = text.chars();
    letters.next().into_iter().flat_map(char::to_uppercase).chain(letters).collect()
}

fn saturated_loadgen(measured: &Measurements) -> Option<Limit> {
    let shared = measured.cluster.as_ref().filter(|cluster| cluster.shares_cpus).and_then(|cluster| {
        let busy: Vec<f64> =
            busy_cpus(cluster).iter().map(|(_, core)| cpu_busy_with_run(core)).collect::<Option<_>>()?;
        Some(busy.iter().sum::<f64>() / busy.len() as f64)
    });
    if let Some(busy) = shared.filter(|busy| *busy >= SATURATED) {
        let evidence = format!("loadgen competed with the shards for their CPUs, which were {} busy.", percent(busy));
        let next = "Run loadgen on another machine, or give it and the broker different --cores.";
        return Some(limit(Resource::Loadgen, evidence, next));
    }
    let evidence = format!("Its threads ran or waited for a CPU {} of the time.", percent(measured.loadgen_busy));
    let next = "Give loadgen more idle CPUs with --cores, or run it on several machines with --start-at.";
    measured.loadgen_saturated.then(|| limit(Resource::Loadgen, evidence, next))
}

fn disk_at_iops_limit(cluster: &ClusterLoad) -> Option<Limit> {
    let (disk, iops) = cluster.disks.iter().find_map(|disk| Some((disk, disk.iops_limit?)))?;
    let evidence = format!(
        "The disk of {} on broker {} was at its IOPS limit of {} writes/s, so a durable write took {} ms.",
        disk.path,
        disk.broker,
        whole(iops),
        significant(disk.write_ms)
    );
    let journal_iops = advised_journal_iops(iops as u64);
    let next = format!("Restart the broker with the flags that `corelog tune --journal-iops {journal_iops}` prints.");
    Some(limit(Resource::Disk, evidence, &next))
}

fn saturated_disk(cluster: &ClusterLoad) -> Option<Limit> {
    let is_saturated = |disk: &&DiskLoad| {
        let is_congested = disk.slowdown >= CONGESTED_SLOWDOWN && disk.writes_in_flight >= 2.0;
        disk.writes_twice || disk.busy >= SATURATED && (is_congested || disk.write_bytes >= LARGE_WRITE_BYTES)
    };
    let disk = cluster.disks.iter().filter(is_saturated).max_by(|a, b| a.write_ms.total_cmp(&b.write_ms))?;
    let evidence = format!(
        "The disk of {} on broker {} wrote {} MB/s. Its durable writes had {} and took {} ms on average, with {} in flight.",
        disk.path,
        disk.broker,
        significant(disk.mb_per_s),
        decimal_size(disk.write_bytes as u64),
        significant(disk.write_ms),
        significant(disk.writes_in_flight),
    );
    if disk.writes_twice {
        let evidence = format!("{evidence} It wrote most records twice: to a journal, and then to a segment.");
        return Some(limit(Resource::Disk, evidence, &format!("{}.", capitalized(WRITING_TWICE_REMEDY))));
    }
    Some(limit(
        Resource::Disk,
        evidence,
        "Use a faster disk, add one with another --data-dir, or compress the records.",
    ))
}

const NETWORK_REMEDY: &str =
    "Use a faster link, compress the records, or run loadgen on several machines with --start-at.";

fn saturated_link(measured: &Measurements) -> Option<Limit> {
    // A virtual interface can exceed the speed that it reports, which then means nothing.
    let link = measured.link.as_ref().filter(|link| (SATURATED..1.02).contains(&link.share()))?;
    let evidence = format!(
        "The interface {} carried {} MB/s, {} of its speed.",
        link.interface,
        significant(link.mb_per_s),
        percent(link.share())
    );
    Some(limit(Resource::Network, evidence, NETWORK_REMEDY))
}

/// Finds out where the requests waited, in a run that saturated no measured resource.
fn explain_latency(measured: &Measurements, cluster: &ClusterLoad, overview: &str) -> Limit {
    let Some(inside_ms) = cluster.produce_ms else {
        return limit(Resource::Unknown, format!("The brokers measured no requests. {overview}"), "Run it for longer.");
    };
    let rows = Vec::from_iter(measured.rows().iter().filter(|row| !row.warmup));
    let in_flight = rows.iter().map(|row| row.in_flight as f64).sum::<f64>() / rows.len().max(1) as f64;
    // In an open loop, the latency includes the backlog. Little's law gives the time since the send.
    let total_ms = match measured.offered_records_per_s {
        None => measured.latency.mean_ms.unwrap_or(0.0),
        Some(_) => in_flight * measured.throughput.seconds * 1e3 / measured.throughput.requests.max(1) as f64,
    };
    let outside_ms = total_ms - inside_ms;
    let write_ms = cluster.disks.iter().map(|disk| disk.write_ms).fold(0.0, f64::max);
    let times = format!(
        "A request took {} ms, {} ms of them in the broker.",
        significant(total_ms),
        significant(inside_ms.min(total_ms))
    );
    if outside_ms > inside_ms && outside_ms > UNQUEUED_STEPS * cluster.round_trip_ms + SLACK_MS {
        let evidence =
            format!("{times} An idle round trip takes {} ms. {overview}", significant(cluster.round_trip_ms));
        return match cluster.cores.iter().all(|core| core.host.is_loopback()) {
            true => limit(Resource::Unknown, evidence, "Look for other processes that use this machine's CPUs."),
            false => limit(Resource::Network, evidence, NETWORK_REMEDY),
        };
    }
    if inside_ms > UNQUEUED_STEPS * write_ms + SLACK_MS {
        let evidence = format!("{times} A durable write took only {} ms. {overview}", significant(write_ms));
        let next = match cluster.commit_waits.is_empty() {
            true => "Look at the time of each request stage in the console.",
            false => "Look at the replication lag and the network between the brokers.",
        };
        return limit(Resource::Unknown, evidence, next);
    }
    let evidence = format!(
        "Nothing was saturated, with {} requests in flight on average. {times} {overview}",
        significant(in_flight)
    );
    limit(Resource::InFlight, evidence, "Raise producersPerTopic, maxInFlight or batchSize with --set.")
}

/// Returns a caveat if the records went to fewer replicas than the replication factor.
pub(crate) fn missing_replicas(measured: &Measurements) -> Option<String> {
    let partitions = measured.under_replicated_partitions?;
    (partitions > 0).then(|| {
        format!(
            "{} ended with a replica out of sync; check that all brokers are running",
            count(partitions, "partition")
        )
    })
}

/// Returns a caveat if the measurement was too short for a comparison.
pub(crate) fn too_short(measured: &Measurements) -> Option<String> {
    let seconds = measured.throughput.seconds;
    // The last record of a run is due a little before its end.
    (seconds < MIN_MEASURED_S * 0.95).then(|| {
        format!(
            "the run measured only {} s, and {MIN_MEASURED_S} s are needed; raise --duration or --max-bytes",
            significant(seconds)
        )
    })
}

/// Returns a caveat if a closed loop on new topics has avoided a slow broker, as records with keys cannot.
pub(crate) fn uneven_partitions(measured: &Measurements) -> Option<String> {
    let share = percent(measured.least_partition_share.filter(|share| *share < 0.5)?);
    Some(format!(
        "a partition took only {share} of the mean load, so evenly spread records would reach about {share} of this \
         rate; look for a slow broker, and confirm the rate with `loadgen sweep`"
    ))
}

/// Returns a caveat if some shards got almost no records or no requests, so that the result is not the maximum.
pub(crate) fn idle_shards(measured: &Measurements) -> Option<String> {
    let shards = Vec::from_iter(measured.cluster.as_ref()?.shards());
    let idle = |traffic: fn(&CoreLoad) -> f64| {
        let mean = shards.iter().map(|core| traffic(core)).sum::<f64>() / shards.len() as f64;
        shards.iter().filter(|core| traffic(core) < mean * IDLE_SHARE).count()
    };
    // Network cores take the connections in place of the shards.
    let has_network_cores = measured.cluster.as_ref()?.cores.iter().any(|core| core.network_core.is_some());
    let without_requests = if has_network_cores { 0 } else { idle(|core| core.received_mb_per_s) };
    let causes = [
        (idle(|core| core.appended_mb_per_s), "stored almost no records; use more partitions"),
        (without_requests, "received almost no requests; use more producers"),
    ];
    let (idle, cause) = causes.into_iter().find(|(idle, _)| *idle > 0)?;
    Some(format!("{idle} of {} shards {cause}", shards.len()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::result::{CpuQuotaLoad, LinkLoad, LostTime, Throughput};

    /// Returns a closed loop on a remote broker, with a shard on each CPU, in which nothing is saturated.
    fn run(busy: &[f64]) -> Measurements {
        let core = |(index, &busy)| CoreLoad {
            broker: 1,
            host: [10, 0, 0, 1].into(),
            shard: Some(index),
            network_core: None,
            cpu: Some(index),
            busy,
            cpu_busy: None,
            boot_id: None,
            waiting: None,
            other_programs: None,
            stolen: None,
            received_mb_per_s: busy,
            appended_mb_per_s: 1.0,
            busy_percent: Vec::new(),
        };
        let cluster = ClusterLoad {
            cores: busy.iter().enumerate().map(core).collect(),
            disks: vec![DiskLoad {
                busy: 0.95,
                writes_in_flight: 1.0,
                write_ms: 1.0,
                slowdown: 4.0,
                ..Default::default()
            }],
            produce_ms: Some(1.5),
            round_trip_ms: 0.2,
            ..ClusterLoad::default()
        };
        let throughput =
            Throughput { seconds: 10.0, records: 1000, records_per_s: Some(100.0), ..Throughput::default() };
        let mut measured = Measurements { cluster: Some(cluster), throughput, ..Measurements::default() };
        measured.latency.mean_ms = Some(2.0);
        measured
    }

    fn verdict(busy: &[f64], change: impl FnOnce(&mut Measurements)) -> Resource {
        let mut measured = run(busy);
        change(&mut measured);
        find(&measured, true).resource
    }

    fn cluster(measured: &mut Measurements) -> &mut ClusterLoad {
        measured.cluster.as_mut().unwrap()
    }

    const CALM: [f64; 4] = [0.2; 4];

    #[test]
    fn a_saturated_resource_is_named() {
        assert_eq!(verdict(&[0.95, 0.9, 0.8, 0.7], |_| ()), Resource::AllCores);
        assert_eq!(verdict(&[0.1, 0.95, 0.1, 0.2], |_| ()), Resource::OneCore);
        let share_a_cpu = |it: &mut Measurements| cluster(it).cores.iter_mut().for_each(|core| core.cpu = Some(0));
        assert_eq!(verdict(&[0.24; 4], share_a_cpu), Resource::AllCores);
        assert_eq!(verdict(&CALM, |it| cluster(it).disks[0].writes_in_flight = 8.0), Resource::Disk);
        assert_eq!(verdict(&CALM, |it| cluster(it).disks[0].write_bytes = 1e6), Resource::Disk);
        assert_eq!(verdict(&CALM, |it| cluster(it).throttled_connections = 2.0), Resource::Quota);
        let starve = |it: &mut Measurements| (it.loadgen_saturated, it.loadgen_busy) = (true, 0.99);
        assert_eq!(verdict(&[0.9; 4], starve), Resource::Loadgen);
        let link = |mb_per_s| Some(LinkLoad { interface: "eth0".into(), mb_per_s, max_mb_per_s: 125.0 });
        assert_eq!(verdict(&CALM, |it| it.link = link(118.0)), Resource::Network);
        assert_eq!(verdict(&CALM, |it| it.link = link(500.0)), Resource::InFlight);
    }

    #[test]
    fn a_saturated_cpu_is_told_apart_from_its_shard() {
        let mut measured = run(&[0.51]);
        cluster(&mut measured).cores[0].cpu_busy = Some(0.98);
        let evidence = find(&measured, true).evidence;
        assert!(evidence.contains("98% busy") && evidence.contains("used 51% of its CPU"), "{evidence}");
    }

    fn lost(share: f64) -> Option<LostTime> {
        Some(LostTime { share, percent: Vec::new() })
    }

    /// Lets other programs fill the CPU of the first shard.
    fn crowd(measured: &mut Measurements, waiting: f64) {
        let core = &mut cluster(measured).cores[0];
        core.cpu_busy = Some(1.0);
        core.other_programs = lost(1.0 - core.busy);
        core.waiting = Some(waiting);
    }

    #[test]
    fn other_programs_are_named_only_if_they_hold_a_shard_back() {
        assert_eq!(verdict(&[0.5], |it| crowd(it, 0.5)), Resource::OtherPrograms);
        assert_eq!(verdict(&[0.55], |it| crowd(it, 0.01)), Resource::InFlight, "they use only idle time");
        let mut measured = run(&[0.1]);
        crowd(&mut measured, 0.4);
        cluster(&mut measured).shares_cpus = true;
        measured.loadgen_saturated = true;
        assert_eq!(find(&measured, true).resource, Resource::OtherPrograms, "loadgen waits for them too");
        cluster(&mut measured).disks[0].write_bytes = 1e6;
        assert_eq!(find(&measured, true).resource, Resource::Disk);
        measured.offered_records_per_s = Some(100.0);
        let found = find(&measured, true);
        assert!(found.resource == Resource::OfferedRate && found.evidence.contains("used 90% of that CPU"));
    }

    #[test]
    fn stolen_time_and_a_cpu_quota_are_named_if_they_are_large() {
        assert_eq!(verdict(&[0.6], |it| cluster(it).cores[0].stolen = lost(0.4)), Resource::StolenTime);
        assert_eq!(verdict(&[0.95], |it| cluster(it).cores[0].stolen = lost(0.05)), Resource::AllCores);
        let quota = |throttled| vec![CpuQuotaLoad { broker: 1, cpus: 0.8, throttled }];
        assert_eq!(verdict(&CALM, |it| cluster(it).cpu_quotas = quota(0.9)), Resource::CpuQuota);
        assert_eq!(verdict(&CALM, |it| cluster(it).cpu_quotas = quota(0.02)), Resource::InFlight);
    }

    #[test]
    fn a_replica_is_slow_only_in_comparison_with_the_others() {
        let replicated = |waits: [f64; 3], write_ms: [f64; 3]| {
            let mut measured = run(&CALM);
            let disk = |(broker, write_ms)| DiskLoad { broker, write_ms, ..DiskLoad::default() };
            cluster(&mut measured).commit_waits = (1..).zip(waits).collect();
            cluster(&mut measured).disks = (1..).zip(write_ms).map(disk).collect();
            cluster(&mut measured).produce_ms = Some(20.0);
            let found = find(&measured, true);
            (found.resource, found.evidence.contains("broker 2"))
        };
        assert_eq!(replicated([0.0, 0.8, 0.1], [1.0; 3]), (Resource::SlowReplica, true));
        assert_eq!(replicated([0.0; 3], [1.0, 15.0, 1.0]), (Resource::SlowReplica, true));
        assert_eq!(replicated([0.7, 0.8, 0.6], [1.0; 3]), (Resource::Unknown, false));
        assert_eq!(replicated([0.0, 0.02, 0.0], [15.0; 3]), (Resource::InFlight, false));
    }

    #[test]
    fn without_saturation_the_latency_decides() {
        assert_eq!(verdict(&CALM, |_| ()), Resource::InFlight);
        assert_eq!(verdict(&CALM, |it| it.latency.mean_ms = Some(50.0)), Resource::Network);
        let far = |it: &mut Measurements| (it.latency.mean_ms, cluster(it).round_trip_ms) = (Some(50.0), 45.0);
        assert_eq!(verdict(&CALM, far), Resource::InFlight);
        let slow_follower =
            |it: &mut Measurements| (it.latency.mean_ms, cluster(it).produce_ms) = (Some(51.0), Some(50.0));
        assert_eq!(verdict(&CALM, slow_follower), Resource::Unknown);
        assert_eq!(verdict(&CALM, |it| it.cluster = None), Resource::Unknown);
        assert_eq!(verdict(&[0.95; 4], |it| it.failures.add(Cause::WrongRecords.with("lost"))), Resource::Unknown);
        assert_eq!(verdict(&[0.95; 4], |it| it.offered_records_per_s = Some(100.0)), Resource::OfferedRate);
    }

    #[test]
    fn writing_twice_is_named_with_more_bandwidth_as_the_first_remedy() {
        let mut measured = run(&CALM);
        cluster(&mut measured).disks[0].writes_twice = true;
        let found = of_run(&measured, &Setup { can_be_relaxed: true, ..Setup::default() });
        assert!(found.resource == Resource::Disk && found.evidence.contains("twice"), "{}", found.evidence);
        assert!(found.next.starts_with("Give the disk more bandwidth") && found.next.ends_with("volume."));
    }

    #[test]
    fn relaxed_durability_is_named_only_if_flushes_are_the_limit() {
        let names_it = |busy: &[f64], can_be_relaxed, change: fn(&mut ClusterLoad)| {
            let mut measured = run(busy);
            change(cluster(&mut measured));
            let next = of_run(&measured, &Setup { can_be_relaxed, ..Setup::default() }).next;
            next.contains("default.topic.durability=relaxed") && next.contains("can then lose")
        };
        assert!(names_it(&CALM, true, |_| ()), "the requests wait for the flushes");
        assert!(names_it(&CALM, true, |it| it.disks[0].writes_in_flight = 8.0));
        assert!(names_it(&CALM, true, |it| it.disks[0].iops_limit = Some(3000.0)));
        assert!(!names_it(&CALM, false, |_| ()));
        assert!(!names_it(&CALM, true, |it| it.disks[0].write_bytes = 1e6), "the bandwidth is the limit");
        assert!(!names_it(&CALM, true, |it| it.disks[0].write_ms = 0.05), "the flushes take almost no time");
        assert!(!names_it(&CALM, true, |it| it.round_trip_ms = 45.0), "the requests wait for the network");
        assert!(!names_it(&[0.95; 4], true, |_| ()));
    }

    #[test]
    fn a_wait_for_a_cpu_is_not_called_busy() {
        let measured = Measurements { loadgen_busy: 0.72, loadgen_waiting: 0.66, ..run(&CALM) };
        let evidence = find(&measured, true).evidence;
        assert!(evidence.ends_with("loadgen 6%. loadgen waited for a CPU 66% of the time."), "{evidence}");
    }

    #[test]
    fn a_full_disk_explains_only_the_failures_that_it_can_cause() {
        let failure = |cause: Cause, has_producers| {
            let mut measured = Measurements { full_disks: vec!["Broker 1 is full.".into()], ..run(&CALM) };
            measured.failures.add(cause.with("it failed"));
            let found = find(&measured, has_producers);
            (found.failure.unwrap(), found.evidence)
        };
        assert_eq!(failure(Cause::NoResponse, true), (Cause::FullDisk, "Broker 1 is full.".into()));
        assert_eq!(failure(Cause::WrongRecords, true), (Cause::WrongRecords, "It failed.".into()));
        assert_eq!(failure(Cause::Interrupted, false).0, Cause::Interrupted);
    }

    #[test]
    fn a_closed_loop_that_avoids_a_partition_says_so() {
        let caveat = |share| uneven_partitions(&Measurements { least_partition_share: share, ..run(&CALM) });
        assert_eq!([None, Some(0.7)].map(caveat), [None, None]);
        assert!(caveat(Some(0.17)).unwrap().contains("about 17% of this rate"));
    }

    #[test]
    fn idle_shards_are_counted() {
        assert_eq!(idle_shards(&run(&CALM)), None);
        let caveat = idle_shards(&run(&[0.9, 0.0, 0.0, 0.001])).unwrap();
        assert_eq!(caveat, "3 of 4 shards received almost no requests; use more producers");
    }
}
