"""Implements the modes of bench.sh without Kafka: two builds (BASE), aged against fresh (AGED), or one build (SOLO)."""

import os
import shutil
import signal
import statistics
import sys
import time
from math import comb

import bench
import data_path
from bench import DATA, OUT, PRODUCE, ROUNDS, Corelog

# Pass limits: the maximum median ratio of CPU per GB, and an aged broker's minimum relative work per CPU second.
MAX_CPU_RATIO, MIN_AGED_EFFICIENCY = 1.03, 0.9
# A 90% confidence interval needs at least this many rounds.
MIN_ROUNDS = 5
AGE_SECONDS = float(os.environ.get("AGE_SECONDS", 120))
NEW_FLAGS = os.environ.get("NEW_FLAGS", "").split()


def age(broker):
    """Ages a broker with idle partitions, bursts of large batches, and topic creation and deletion."""
    run = lambda topic, options, tag: bench.finish(bench.loadgen(broker, "produce", topic, options, tag))
    run("idle", "--create 400 --record-bytes 100 --batch-records 1 --connections 64 --records 800", "aging")
    end, turn = time.monotonic() + AGE_SECONDS, 0
    while time.monotonic() < end:
        topic = f"aging-{turn}"
        run(topic, "--create 24 --record-bytes 4000 --batch-bytes 500000 --connections 8 --duration 2", "aging")
        run(topic, "--create 24 --record-bytes 100 --batch-records 1 --connections 64 --shared --duration 2", "aging")
        broker.delete(topic)
        turn += 1
    (OUT / "raw" / "aging.json").unlink()


def interval(ratios):
    """Returns the median and its 90% confidence interval.

    The limits are the k-th smallest and k-th largest values, for the largest k that still gives 90% confidence.
    """
    ordered, n = sorted(ratios), len(ratios)
    outside = lambda k: 2 * sum(comb(n, i) for i in range(k)) / 2**n
    k = max((k for k in range(1, n // 2 + 1) if outside(k) <= 0.1), default=1)
    return statistics.median(ordered), ordered[k - 1], ordered[-k]


def evaluate(results, workloads, aged):
    """Prints a verdict for each workload. Returns True if none failed."""
    lines, good = [["workload", "what", "rounds", "ratio of", "median", "low", "high", "verdict"]], True
    parts = [(workload, what) for workload in workloads if workload.removesuffix("-rf3") in PRODUCE
             for what in (["produce", "consume"] if workload == "large" else ["produce"])]
    for workload, what in parts:
        if aged:
            # Work per CPU second.
            found = results.ratios(workload, what, "cpu_s_per_gb", "fresh", "aged")
            name, holds = "GB per CPU-s, aged to fresh", lambda middle, low, high: middle >= MIN_AGED_EFFICIENCY
        else:
            found = results.ratios(workload, what, "cpu_s_per_gb", "new", "base")
            name = "CPU-s per GB, new to base"
            holds = lambda middle, low, high: middle <= MAX_CPU_RATIO or low <= 1 <= high
        if len(found) < ROUNDS:
            good = False
            lines.append([workload, what, len(found), name, "", "", "", "FAIL: rounds without a result"])
            continue
        middle, low, high = interval(found)
        if len(found) < MIN_ROUNDS:
            verdict = "info: too few rounds"
        else:
            verdict = "pass" if holds(middle, low, high) else "FAIL"
        good &= verdict != "FAIL"
        lines.append([workload, what, len(found), name, *(f"{value:.3f}" for value in (middle, low, high)), verdict])
        for column in ["p50_ms", "p99_ms"] if workload.startswith("low") else ["mb_per_s"]:
            if found := results.ratios(workload, what, column, *(("aged", "fresh") if aged else ("new", "base"))):
                lines.append(
                    [workload, what, len(found), column, *(f"{value:.3f}" for value in interval(found)), "info"]
                )
    bench.save_table("aged" if aged else "pairs", lines)
    return good


def main():
    aged, workloads = bool(os.environ.get("AGED")), sys.argv[1:] or ["large", "mid", "small"]
    base = os.environ.get("BASE")
    results = bench.begin(workloads, PRODUCE if aged else data_path.WORKLOADS)
    if aged:
        brokers = [Corelog("fresh"), Corelog("aged")]
        with bench.running(brokers):
            age(brokers[1])
            for workload in workloads:
                for load in data_path.rounds(results, workload, brokers, PRODUCE[workload]):
                    load.delete_topics()
                results.save()
    else:
        for workload in workloads:
            new = lambda: Corelog("new", flags=NEW_FLAGS)
            data_path.run(results, workload, lambda: [Corelog("base", base), new()] if base else [new()])
    shutil.rmtree(DATA, ignore_errors=True)
    within_budgets = data_path.summarize(results, "aged" if aged else "new")
    return (not (aged or base) or evaluate(results, workloads, aged)) and within_budgets


if __name__ == "__main__":
    # Exit normally on a signal, so that the brokers are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    sys.exit(0 if main() else 1)
