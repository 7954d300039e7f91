//! The verdicts on a cluster that could not use its hardware: its CPUs were taken away, or one replica held it back.

use std::collections::BTreeMap;

use units::percent;

use super::{SLACK_MS, capitalized, limit};
use crate::result::{ClusterLoad, CoreLoad, Limit, LostTime, Resource};

/// A loss of this share of the time is worth a verdict. The kernel's own threads take less.
const MIN_LOSS: f64 = 0.2;
/// A core that runs or waits for its CPU for this share of the time is starved by such a loss.
pub(super) const STARVED: f64 = 0.7;
/// A slow replica causes this many times the waits of any other replica, or needs this many times as long to write.
const SLOW_FACTOR: f64 = 4.0;
/// The share of waits that suffices if the controller has named the broker. The waits end when it is degraded.
const MIN_CONFIRMED_WAIT: f64 = 0.05;

fn significant(lost: &Option<LostTime>) -> Option<f64> {
    lost.as_ref().map(|lost| lost.share).filter(|share| *share >= MIN_LOSS)
}

/// Returns the load that the brokers, loadgen and the kernel put on a core's CPU.
pub(super) fn cpu_busy_with_run(core: &CoreLoad) -> Option<f64> {
    Some(core.cpu_busy? - [&core.other_programs, &core.stolen].into_iter().filter_map(significant).sum::<f64>())
}

/// Names the largest loss of CPU time among the cores that wanted their CPU for `min_demand` of the time.
pub(super) fn lost_cpu(cluster: &ClusterLoad, min_demand: f64) -> Option<Limit> {
    let demand = |core: &CoreLoad| core.busy + core.waiting.unwrap_or(0.0) + significant(&core.stolen).unwrap_or(0.0);
    let cores = cluster.cores.iter().filter(|core| core.serves_clients() && demand(core) >= min_demand);
    let losses = cores.flat_map(|core| [other_programs(core), stolen_time(core)]).flatten();
    // A throttled thread can count as waiting for its CPU, which other programs are then free to use.
    cpu_quota(cluster).or_else(|| Some(losses.max_by(|a, b| a.0.total_cmp(&b.0))?.1))
}

/// Programs that use only the time that a core leaves idle do not make it wait, and are not named.
fn other_programs(core: &CoreLoad) -> Option<(f64, Limit)> {
    let used = significant(&core.other_programs)?;
    let waiting = core.waiting.filter(|waiting| *waiting >= MIN_LOSS)?.min(1.0);
    let evidence = format!(
        "{} waited for its CPU {} of the time. Programs other than the brokers and this loadgen used {} of that CPU.",
        capitalized(&core.name()),
        percent(waiting),
        percent(used)
    );
    let next = "Find them with `top` on the broker's machine. Stop them, move them to other CPUs, or change the \
        broker's --cores.";
    Some((used.min(waiting), limit(Resource::OtherPrograms, evidence, next)))
}

fn stolen_time(core: &CoreLoad) -> Option<(f64, Limit)> {
    let stolen = significant(&core.stolen)?;
    let evidence = format!("The hypervisor withheld the CPU of {} for {} of the time.", core.name(), percent(stolen));
    let next = "Use a machine with dedicated CPUs. A burstable instance may have used up its CPU credits.";
    Some((stolen, limit(Resource::StolenTime, evidence, next)))
}

fn cpu_quota(cluster: &ClusterLoad) -> Option<Limit> {
    let reached = cluster.cpu_quotas.iter().filter(|quota| quota.throttled >= MIN_LOSS);
    let quota = reached.max_by(|a, b| a.throttled.total_cmp(&b.throttled))?;
    let evidence = format!(
        "Broker {} may use {} CPUs. The kernel stopped it at that limit in {} of the scheduling periods.",
        quota.broker,
        quota.cpus,
        percent(quota.throttled)
    );
    let next = "Raise or remove the limit: --cpus in Docker, limits.cpu in Kubernetes, or CPUQuota in systemd.";
    Some(limit(Resource::CpuQuota, evidence, next))
}

pub(super) fn slow_replica(cluster: &ClusterLoad) -> Option<Limit> {
    let (broker, evidence) = awaited_follower(cluster).or_else(|| slow_writer(cluster))?;
    let next = format!("Run `corelog explain`, and check the disk, the network and the CPUs of broker {broker}.");
    Some(limit(Resource::SlowReplica, evidence, &next))
}

/// Returns the broker whose value is far above all others, its value, and the next highest value.
fn outlier(mut values: Vec<(i32, f64)>) -> Option<(i32, f64, f64)> {
    values.sort_by(|a, b| a.1.total_cmp(&b.1));
    let (broker, highest) = values.pop()?;
    let (_, next) = values.pop()?;
    (highest >= next * SLOW_FACTOR).then_some((broker, highest, next))
}

fn awaited_follower(cluster: &ClusterLoad) -> Option<(i32, String)> {
    let (broker, waited, others) = outlier(cluster.commit_waits.clone())?;
    let is_named = cluster.slow_brokers.iter().any(|(id, _)| *id == broker);
    let evidence = format!(
        "Commits were overdue at broker {broker} for {} of the time, and at any other follower for at most {}.",
        percent(waited),
        percent(others)
    );
    (waited >= if is_named { MIN_CONFIRMED_WAIT } else { MIN_LOSS }).then_some((broker, evidence))
}

/// Finds a follower whose disk sets the latency, although no single commit is overdue.
fn slow_writer(cluster: &ClusterLoad) -> Option<(i32, String)> {
    let most_mb_per_s = cluster.disks.iter().map(|disk| disk.mb_per_s).fold(0.0, f64::max);
    let mut write_ms = BTreeMap::<i32, f64>::new();
    // Only disks with a similar load are comparable.
    for disk in cluster.disks.iter().filter(|disk| disk.write_ms > 0.0 && disk.mb_per_s >= most_mb_per_s / 2.0) {
        write_ms.entry(disk.broker).and_modify(|ms| *ms = ms.max(disk.write_ms)).or_insert(disk.write_ms);
    }
    let (broker, slowest, others) = outlier(write_ms.into_iter().collect())?;
    let is_follower = cluster.commit_waits.iter().any(|(id, _)| *id == broker);
    let sets_latency = slowest > others + SLACK_MS && (0.5..SLOW_FACTOR).contains(&(cluster.produce_ms? / slowest));
    let evidence = format!(
        "A durable write took {} ms on broker {broker}, and at most {} ms on the other brokers.",
        units::significant(slowest),
        units::significant(others)
    );
    (is_follower && sets_latency).then_some((broker, evidence))
}
