"""The results of a run, and the rules that judge them."""

import math
import statistics
from typing import NamedTuple

from chaos.soak.cluster import MEMORY_MIB
from chaos.soak.load import FEATURES
from chaos.soak.network import MIRROR, NODES
from slow_nodes import DETECTION_S

# The time between two samples.
INTERVAL_S = 5
GRAY_FAULT_S = 45
# Longer than a fault together with the request and session timeouts of the clients.
MAX_STALL_S = 180
MAX_DISK_GB = 10
MAX_RSS_MIB = 1.1 * MEMORY_MIB + 32
# In a shorter run, the caches and the logs still grow after the first quarter.
MIN_TREND_S = 3600
MIN_TREND_SAMPLES = 20
FAULT_KINDS = ("kill", "pause", "network partition", "gray", "rolling restart", "rebalance", "moves", "other kill")
AUDITS = ("descriptors released", "mirror verify", "remote verify", "log verify", "no panic")


class Verdict(NamedTuple):
    name: str
    # None if the run was too short for this check.
    passed: bool | None
    details: str

    @property
    def result(self):
        return {True: "pass", False: "FAIL", None: "not judged"}[self.passed]


class Progress:
    """The counts of one feature. Each must grow by itself, so that busy partitions cannot hide a stuck one."""

    def __init__(self, first_due_s=0):
        self.counts = []
        self.grown_s = [first_due_s]
        self.longest_stall_s = 0

    def update(self, now_s, counts):
        if not self.counts:
            self.counts = [0] * len(counts)
            self.grown_s = self.grown_s * len(counts)
        for index, count in enumerate(counts):
            if count > self.counts[index]:
                self.longest_stall_s = max(self.longest_stall_s, now_s - self.grown_s[index])
                self.counts[index] = count
                self.grown_s[index] = now_s

    def stall_s(self, now_s):
        """Returns the longest time for which a count has not grown."""
        return max(self.longest_stall_s, now_s - min(self.grown_s))


class Results:
    def __init__(self, options):
        self.options = options
        self.build = "unknown"
        self.seconds = 0
        self.cpus = 0
        self.samples = []
        self.faults = []
        self.failures = []
        self.lost_relaxed_records = 0
        self.progress = {name: Progress(options.retention_s if "retention" in name else 0) for name in FEATURES}
        # The problem that each of the AUDITS has found, or an empty string.
        self.audits = dict.fromkeys(AUDITS, "not run")

    def of_nodes(self, metric):
        return [row.get(f"{metric}_{node}", 0) for row in self.samples for node in (*NODES, MIRROR)] or [0]


def trend(results, name, column, factor, slack):
    """Compares the medians of the calm samples in the second and the last quarter. The first quarter is the warm-up."""
    # An aborted run has shorter quarters.
    seconds = min(results.options.seconds, results.seconds)
    calm = [row for row in results.samples if row["calm"] and column in row]
    early, late = ([row[column] for row in calm if row["seconds"] * 4 // seconds == quarter] for quarter in (1, 3))
    is_judged = seconds >= MIN_TREND_S
    if min(len(early), len(late)) < (MIN_TREND_SAMPLES if is_judged else 1):
        return Verdict(f"trend: {name}", False if is_judged else None, "too few calm samples")
    before, after = map(statistics.median, (early, late))
    limit = before * factor + slack
    details = f"{before:.1f}, then {after:.1f}; limit {limit:.1f}"
    return Verdict(f"trend: {name}", after <= limit if is_judged else None, details)


def trends(results):
    long_lived = results.options.long_lived
    # The resident size and the open segments of any other node depend on the time since its last start.
    yield trend(results, f"resident MiB of node {long_lived}", f"rss_mib_{long_lived}", 1.05, 4)
    yield trend(results, f"descriptors of node {long_lived}", f"descriptors_{long_lived}", 1.05, 16)
    yield trend(results, f"open deleted files of node {long_lived}", f"deleted_files_{long_lived}", 1, 1)
    # State follows the leaderships, which a rebalance moves permanently. The slow reader alone holds about 4 MiB.
    yield trend(results, "MiB of state of the three nodes", "cluster_state_mib", 1.1, 4)
    yield trend(results, "MiB of state of the mirror", f"state_mib_{MIRROR}", 1.1, 4)
    yield trend(results, "p50 produce latency in ms", "p50_ms", 1.5, 0)
    yield trend(results, "p99 produce latency in ms", "p99_ms", 1.5, 0)
    yield trend(results, "CPU time, relative to the calibration", "relative_cpu", 1.25, 0)


def limits(results):
    peak = max(results.of_nodes("peak_mib"))
    yield Verdict("peak memory", peak <= MAX_RSS_MIB, f"{peak:.0f} MiB; limit {MAX_RSS_MIB:.0f}")
    disk = max((row["disk_gb"] for row in results.samples), default=0)
    max_disk = MAX_DISK_GB * max(1, results.options.load)
    yield Verdict("disk use", disk <= max_disk, f"{disk:.1f} GB; limit {max_disk:.0f}")
    damaged = max(results.of_nodes("damaged"))
    yield Verdict("storage", damaged == 0, f"{damaged:.0f} corrupt ranges or uncleanable partitions")


def coverage(results):
    for name, progress in results.progress.items():
        stall_s = progress.stall_s(results.seconds)
        details = f"{sum(progress.counts):,} {FEATURES[name]}; longest stall {stall_s:.0f} s"
        yield Verdict(f"progress: {name}", min(progress.counts, default=0) > 0 and stall_s <= MAX_STALL_S, details)
    downloaded = sum(results.of_nodes("downloaded_mib"))
    # A record has 2 KiB on average. Compression, and the counts that are lost with a killed node, take less than half.
    expected = sum(results.progress["tiering"].counts) / 1024
    yield Verdict("reads from the store", downloaded > expected, f"{downloaded:.0f} MiB; minimum {expected:.0f}")
    is_long = results.options.seconds >= MIN_TREND_S
    # A flush is short, so few samples see a record that waits for one.
    early = max(results.of_nodes("not_durable"))
    details = (f"up to {early:.0f} records were acknowledged before their flush; "
               f"the kill of all nodes lost {results.lost_relaxed_records}")
    yield Verdict("relaxed durability", early > 0 or (False if is_long else None), details)
    counts = {kind: sum(it.kind == kind for it in results.faults) for kind in FAULT_KINDS}
    passed = all(counts.values()) if is_long else None
    yield Verdict("faults", passed, ", ".join(f"{kind}: {count}" for kind, count in counts.items()))


def gray_faults(results):
    """Compares the samples of each gray fault, after the time for its detection, with the calm ones."""
    faults = [it for it in results.faults if it.kind == "gray" and it.start_s + GRAY_FAULT_S <= results.seconds]
    calm = [row for row in results.samples if row["calm"]]
    if not faults or not calm:
        yield Verdict("gray faults", None, "no gray fault, or no calm sample")
        return

    def during(fault):
        is_judged = lambda row: DETECTION_S + INTERVAL_S <= row["seconds"] - fault.start_s <= GRAY_FAULT_S
        return list(filter(is_judged, results.samples)) or [{}]

    p90_ms = lambda rows: statistics.median(row.get("p90_ms", math.inf) for row in rows)
    rate = lambda rows: statistics.mean(row.get("acknowledged_per_s", 0) for row in rows)
    # The clients compete with the nodes for the CPUs, so the allowance exceeds the 10 ms of test_gray.py.
    limit = 2 * p90_ms(calm) + 50
    worst, description = max((p90_ms(during(it)), it.description) for it in faults)
    yield Verdict("gray faults: latency", worst <= limit, f"p90 {worst:.0f} ms ({description}); limit {limit:.0f}")
    # One stuck partition of the four takes a quarter of the rate.
    minimum = 0.8 * rate(calm)
    worst, description = min((rate(during(it)), it.description) for it in faults)
    details = f"{worst:.0f} records per second ({description}); minimum {minimum:.0f}"
    yield Verdict("gray faults: progress", worst >= minimum, details)
    wrong = "; ".join(f"{it.description} at {it.start_s:.0f} s" for it in faults if it.is_misdiagnosed)
    yield Verdict("gray faults: diagnosis", not wrong, wrong or "explain has named the slow nodes, and no other")


def verdicts(results):
    success = "no record lost, repeated or reordered; no unexpected exit; healthy after every fault"
    run = Verdict("clients and nodes", not results.failures, "; ".join(results.failures) or success)
    audits = [Verdict(name, not problem, problem or "no problem") for name, problem in results.audits.items()]
    return [run, *audits, *coverage(results), *limits(results), *gray_faults(results), *trends(results)]


def tally(found):
    return f"{sum(it.passed is True for it in found)} passed, {sum(it.passed is False for it in found)} failed"
