"""The targets of `bench.sh sustained`, and their verdicts. A ratio is the median of the ratios of the rounds."""

import collections
import statistics

import bench

# At saturation, on one node and on each of three.
MAX_WRITTEN_PER_BYTE = {"throughput": 1.15, "release-gate": 1.15, "keyed": 1.25, "many-partitions": 2.2}
# Relative to Kafka. A run that writes MIN_DISK_SHARE of the disk's rate within MAX_WRITTEN_PER_BYTE also passes.
MIN_RATE_RATIO = {"throughput": 1.15, "release-gate": 1.15, "keyed": 1.15, "many-partitions": 0.9}
MIN_DISK_SHARE = 0.85
# The saturated rates, relative to BASE.
MIN_BASE_RATE_RATIO = 0.95
# Kafka's producer tool with default settings, and its rate relative to that against Kafka.
JAVA_PRODUCER = ["java-producer+1p", "java-producer+12p"]
MIN_JAVA_RATE_RATIO = 1.0
# p50 and p99 of this case must each meet one limit: relative to the same writes without a broker, or relative to BASE.
DISK_LATENCY = "throughput@60k"
MAX_DISK_LATENCY_RATIO = 2.0
MAX_BASE_LATENCY_RATIO = 0.5
# Relative to Kafka, on a fresh and on an aged broker.
MAX_P99_RATIO = {"release-gate@20k": 1.0, "simple@10k": 1.5}
# Relative to BASE: the flushes of `many-partitions`, and the CPU time with LZ4.
MAX_OUTSIDE_FLUSH_RATIO = 0.25
MAX_LZ4_CPU_RATIO = 0.7
# The broker's CPU time at a fixed rate, relative to Kafka's.
MAX_CPU_RATIO = {"simple@10k": 0.45, "release-gate@20k": 0.45, "keyed@50k": 0.45, "many-partitions@10k": 0.25,
                 "fan-out@3k": 0.45, "transactions@10k": 0.45}
# The same records on few and on many partitions, and the most that the second case may cost relative to the first.
IDLE_PARTITIONS = ["simple@200+6p", "simple@200+3000p"]
MAX_IDLE_PARTITIONS_RATIO = 1.5
MAX_RESTART_S = 5
MAX_QUICK_START_MB = 550
# A ratio from fewer rounds gets a note.
MIN_ROUNDS = 3

KILLED = ["release-gate+kill", "many-partitions+kill"]
# The contestants that the targets need, by case.
NEEDS = {
    **{case: ["new", "kafka", "base"] for case in MIN_RATE_RATIO},
    **{case: ["new", "kafka"] for case in JAVA_PRODUCER},
    DISK_LATENCY: ["new", "base", "disk"],
    **{case: ["new", "kafka"] for case in MAX_CPU_RATIO},
    **{case: ["new", "aged", "kafka"] for case in MAX_P99_RATIO},
    **{case: ["new"] for case in IDLE_PARTITIONS},
    "throughput+lz4": ["new", "base"],
    **{f"{case}+rf3": ["new"] for case in MAX_WRITTEN_PER_BYTE},
    **{case: ["new"] for case in [*KILLED, "quick-start"]},
}

Check = collections.namedtuple("Check", "case metric value target verdict note")


def check(results, case, column, limit, name="new", under=None, at_least=False, summary=statistics.median):
    """Compares a metric of the contestant `name`, or its ratio to that of `under`, with a limit."""
    rows = [row for row in results.rows if row["workload"] == case and row["contestant"] in (name, under)]
    values = list(results.by_round(case, name, column, "produce").values())
    if under:
        values = results.ratios(case, "produce", column, name, under)
    value = summary(values) if values else None
    failed = sorted({row["contestant"] for row in rows if not row["ok"]})
    notes = [f"a run of {contestant} failed" for contestant in failed]
    if under and 0 < len(values) < MIN_ROUNDS:
        notes.append("too few rounds")
    if len({row["started"] for row in rows}) > 1:
        notes.append("not alternating")
    if name in failed:
        verdict = "MISSED"
    elif value is None:
        verdict = "not measured"
    else:
        verdict = "met" if (value >= limit if at_least else value <= limit) else "MISSED"
    return Check(case, f"{column}, {name} to {under}" if under else column, value,
                 f"at {'least' if at_least else 'most'} {limit}", verdict, "; ".join(notes))


def check_rate(results, case):
    """Compares the rate with Kafka's, and accepts a lower one if the disk is the limit."""
    rate = check(results, case, "mb_per_s", MIN_RATE_RATIO[case], under="kafka", at_least=True)
    share = check(results, case, "disk_share", MIN_DISK_SHARE, at_least=True)
    written = check(results, case, "written_per_byte", MAX_WRITTEN_PER_BYTE[case])
    if share.value is None:
        return rate
    if rate.verdict == "MISSED" and share.verdict == written.verdict == "met":
        rate = rate._replace(verdict="met: the disk is the limit")
    return rate._replace(note="; ".join(filter(None, [f"disk_share {share.value:.2f}", rate.note])))


def check_disk_latency(results, column):
    """Compares a latency with the disk's own, and accepts a higher one that is well below that of BASE."""
    to_disk = check(results, DISK_LATENCY, column, MAX_DISK_LATENCY_RATIO, under="disk")
    to_base = check(results, DISK_LATENCY, column, MAX_BASE_LATENCY_RATIO, under="base")
    chosen, other = (to_base, to_disk) if to_base.verdict == "met" != to_disk.verdict else (to_disk, to_base)
    if chosen.value is None:
        chosen, other = other, chosen
    if other.value is None:
        return chosen
    alternative = f"or {other.metric}: {other.value:.2f}, {other.target}"
    return chosen._replace(note="; ".join(filter(None, [alternative, chosen.note])))


def check_idle_partitions(results):
    """Compares the CPU time of the same records on many partitions and on few."""
    few, many = (check(results, case, "cores", float("inf")) for case in IDLE_PARTITIONS)
    ratio = many.value / few.value if many.value and few.value else None
    is_met = ratio is not None and ratio <= MAX_IDLE_PARTITIONS_RATIO and few.verdict == many.verdict == "met"
    verdict = "not measured" if ratio is None else "met" if is_met else "MISSED"
    return Check(many.case, f"cores, to {few.case}", ratio, f"at most {MAX_IDLE_PARTITIONS_RATIO}", verdict, many.note)


def report(results):
    """Prints and saves the verdicts. Returns False if a target is missed or a run of this build has failed."""
    killed = dict.fromkeys([*KILLED, *(row["workload"] for row in results.rows if "+kill" in row["workload"])])
    checks = [
        *(check(results, case, "written_per_byte", limit) for case, limit in MAX_WRITTEN_PER_BYTE.items()),
        *(check(results, f"{case}+rf3", "max_written_per_byte", limit) for case, limit in MAX_WRITTEN_PER_BYTE.items()),
        *(check_rate(results, case) for case in MIN_RATE_RATIO),
        *(check(results, case, "mb_per_s", MIN_BASE_RATE_RATIO, under="base", at_least=True)
          for case in MIN_RATE_RATIO),
        *(check(results, case, "mb_per_s", MIN_JAVA_RATE_RATIO, under="kafka", at_least=True)
          for case in JAVA_PRODUCER),
        *(check_disk_latency(results, column) for column in ("p50_ms", "p99_ms")),
        check(results, "many-partitions", "p99_ms", 1.0, under="kafka"),
        check(results, "many-partitions", "outside_flushes_per_mb", MAX_OUTSIDE_FLUSH_RATIO, under="base"),
        *(check(results, case, "p99_ms", limit, name, "kafka")
          for case, limit in MAX_P99_RATIO.items() for name in ("new", "aged")),
        *(check(results, case, "cores", limit, under="kafka") for case, limit in MAX_CPU_RATIO.items()),
        check_idle_partitions(results),
        check(results, "throughput+lz4", "cpu_s_per_gb", MAX_LZ4_CPU_RATIO, under="base"),
        *(check(results, case, "restart_s", MAX_RESTART_S, summary=max) for case in killed),
        check(results, "quick-start", "data_mb", MAX_QUICK_START_MB),
    ]
    bench.save_table("targets", [Check._fields, *checks])
    has_failure = any(not row["ok"] for row in results.rows if row["contestant"] in ("new", "aged"))
    return not has_failure and all(one.verdict != "MISSED" for one in checks)
