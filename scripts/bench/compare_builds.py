"""Implements the BASE and AGED modes of bench.sh: compares two builds, or an aged broker with a fresh one."""

import csv, os, shutil, signal, statistics, subprocess, sys, time
from math import comb
from pathlib import Path

import bench
from bench import DATA, OUT, PRODUCE, ROUNDS, SECONDS, WARMUP

# Pass limits: the maximum median ratio of CPU per GB, and an aged broker's minimum relative work per CPU second.
MAX_CPU_RATIO, MIN_AGED_EFFICIENCY = 1.03, 0.9
# A 90% confidence interval needs at least this many rounds.
MIN_ROUNDS = 5
AGE_SECONDS = float(os.environ.get("AGE_SECONDS", 120))


class Build(bench.Corelog):
    """A broker from a given binary, started only with flags that the binary supports."""

    def __init__(self, name, binary):
        super().__init__(name)
        self.binary = Path(binary).resolve()
        knows = subprocess.run([self.binary, "serve", "--help"], capture_output=True, text=True).stdout
        self.more = ["--metrics", f"127.0.0.1:{bench.free_port()}"] if "--metrics" in knows else []

    def command(self):
        return [self.binary, *super().command()[1:], *self.more]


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


def rounds(results, workload, contestants, options):
    """Runs the rounds. Each round's data is deleted before the next starts."""
    for number in range(1, ROUNDS + 1):
        # Alternate the order, so that neither broker always runs after the other's writes.
        for broker in contestants if number % 2 else reversed(contestants):
            topic, tag = f"{workload}-{number}", f"{workload}-{broker.name}-{number}"
            run = f"{options} --duration {SECONDS} --warmup {WARMUP}"
            produce = lambda: [bench.loadgen(broker, "produce", topic, run, tag)]
            bench.measured(results, workload, broker, number, ["produce"], produce)
            if workload == "large":
                reading = "--until-end --connections 2"
                consume = lambda: [bench.loadgen(broker, "consume", topic, reading, f"{tag}-consume")]
                bench.measured(results, workload, broker, number, ["consume"], consume)
            broker.delete(topic)


def interval(ratios):
    """Returns the median and its 90% confidence interval.

    The limits are the k-th smallest and k-th largest values, for the largest k that still gives 90% confidence.
    """
    ordered, n = sorted(ratios), len(ratios)
    outside = lambda k: 2 * sum(comb(n, i) for i in range(k)) / 2**n
    k = max((k for k in range(1, n // 2 + 1) if outside(k) <= 0.1), default=1)
    return statistics.median(ordered), ordered[k - 1], ordered[-k]


def ratios(results, workload, what, column, over, under):
    """Returns the ratio of a metric between two brokers, for each round."""
    of = lambda name: {row["round"]: row[column] for row in results.rows
                       if (row["workload"], row["what"], row["contestant"]) == (workload, what, name) and row["ok"]}
    upper, lower = of(over), of(under)
    return [upper[number] / lower[number] for number in sorted(upper.keys() & lower.keys()) if lower[number]]


def evaluate(results, workloads, aged):
    """Prints a verdict for each workload. Returns True if none failed."""
    lines, good = [["workload", "what", "rounds", "ratio of", "median", "low", "high", "verdict"]], True
    parts = [(workload, what) for workload in workloads
             for what in (["produce", "consume"] if workload == "large" else ["produce"])]
    for workload, what in parts:
        if aged:
            # Work per CPU second.
            found = ratios(results, workload, what, "cpu_s_per_gb", "fresh", "aged")
            name, holds = "GB per CPU-s, aged to fresh", lambda middle, low, high: middle >= MIN_AGED_EFFICIENCY
        else:
            found = ratios(results, workload, what, "cpu_s_per_gb", "new", "base")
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
        speed = ratios(results, workload, what, "mb_per_s", *(("aged", "fresh") if aged else ("new", "base")))
        lines.append([workload, what, len(speed), "MB/s", *(f"{value:.3f}" for value in interval(speed)), "info"])
    with (OUT / ("aged.csv" if aged else "pairs.csv")).open("w", newline="") as file:
        csv.writer(file).writerows(lines)
    for line in lines:
        print("  ".join(str(word).ljust(10) for word in line))
    return good


def main():
    workloads = sys.argv[1:] or list(PRODUCE)
    unknown = [name for name in workloads if name not in PRODUCE]
    if unknown:
        sys.exit(f"builds can be compared with the workloads {' '.join(PRODUCE)}, but not {unknown[0]}")
    aged, new = bool(os.environ.get("AGED")), os.environ.get("NEW") or bench.BIN / "corelog"
    if aged:
        contestants = [Build("fresh", new), Build("aged", new)]
    else:
        contestants = [Build("base", os.environ["BASE"]), Build("new", new)]
    OUT.mkdir(parents=True, exist_ok=True)
    DATA.mkdir(parents=True, exist_ok=True)
    bench.environment()
    results = bench.Results()
    print("  ".join(bench.COLUMNS))
    try:
        for broker in contestants:
            broker.start()
        if aged:
            age(contestants[1])
        for broker in contestants:
            bench.warm_up(broker, PRODUCE["large"])
            broker.delete("warm")
        for workload in workloads:
            rounds(results, workload, contestants, PRODUCE[workload])
            results.save()
    finally:
        for broker in contestants:
            broker.stop()
        shutil.rmtree(DATA, ignore_errors=True)
    return evaluate(results, workloads, aged)


if __name__ == "__main__":
    # Exit normally on a signal, so that the brokers are stopped.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    sys.exit(0 if main() else 1)
