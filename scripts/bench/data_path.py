"""The bench.sh workloads for the data path, and their budgets. All modes of bench.sh share this code."""

import json
import os
import statistics
import subprocess
import sys
import time

import bench
import binaries
import interference
from bench import DATA, PRODUCE, ROUNDS, SECONDS, WARMUP

WORKLOADS = [*PRODUCE, "large-rf3", "small-rf3", "low-rf3", "idle-cluster", "shards", *interference.MAX_P99_RATIO]
SHARDS = [int(count) for count in os.environ.get("SHARDS", "1 2 8 32").split()]
# A disk can stall several seconds after a burst of writes or a deletion.
SETTLE = float(os.environ.get("SETTLE", 10))
MAX_KAFKA_WARMUP = float(os.environ.get("KAFKA_WARMUP", 180))
# Upper limits for the median of Corelog's warm runs.
BUDGETS = {
    "large": {"written_per_byte": 1.1, "faults_per_gb": 500},
    "large-rf3": {"written_per_byte": 1.1, "faults_per_gb": 500},
    "mid": {"written_per_byte": 2.3, "faults_per_gb": 500},
    "low": {"enters_per_request": 3, "faults_per_request": 0.05},
    "low-rf3": {"enters_per_request": 14},
    "idle-cluster": {"node_wakeups_per_s": 60, "node_cpu_percent": 0.5},
}
# Upper limit for the CPU time per `small` request with 8 shards, relative to 2 shards.
MAX_SHARD_CPU_RATIO = 1.25


class Load:
    """One produce workload on one running broker or cluster."""

    def __init__(self, broker, options):
        self.broker, self.options, self.topics = broker, options, []
        # Payload bytes in the topics, per replica: now, and when the warm-up ended.
        self.stored = self.stored_when_warm = 0

    def add_topic(self):
        """Creates the topic for the following runs, outside any measurement."""
        self.topics.append(f"load-{len(self.topics)}")
        self.unmeasured(f"{self.options} {self.broker.topic_options()} --records 1")

    def delete_topics(self):
        while self.topics:
            self.broker.delete(self.topics.pop())
        self.stored = self.stored_when_warm = 0

    def count(self, report):
        self.stored += report.get("records_with_warmup", 0) * report.get("settings", {}).get("record_bytes", 0)

    def unmeasured(self, options):
        started = bench.loadgen(self.broker, "produce", self.topics[-1], options, "unmeasured")
        report = bench.finish(started)
        started.path.unlink()
        if not report["ok"]:
            sys.exit(f"{self.broker.name} failed during the warm-up")
        self.count(report)
        return report

    def measure(self, results, workload, number, what, options):
        command, tag = "consume" if what == "consume" else "produce", f"{workload}-{self.broker.name}-{number}-{what}"
        start = lambda: [bench.loadgen(self.broker, command, self.topics[-1], options, tag)]
        # A second attempt would not be cold.
        for report in bench.measured(results, workload, self.broker, number, [what], start, retry=what != "cold"):
            self.count(report)

    def fill_cache(self):
        """Writes until Corelog's tail cache is full. Single records would take minutes, so `large` replaces them."""
        options = self.options if "--batch-bytes" in self.options else bench.without(PRODUCE["large"], "--create")
        records = int((self.broker.nodes[0].cache_bytes() - self.stored) / bench.option(options, "--record-bytes"))
        if records > 0:
            self.unmeasured(f"{options} --records {records}")
        self.stored_when_warm = self.stored

    def make_space(self):
        """Starts again with a new topic once the runs have stored RUN_GB."""
        if self.stored - self.stored_when_warm >= self.broker.max_run_bytes():
            self.delete_topics()
            self.add_topic()
            self.fill_cache()

    def warm_up(self):
        """Fills Corelog's cache. Saturates Kafka until the mean rate of 15 s is at most 2% above the 15 s before."""
        self.fill_cache()
        if self.broker.nodes[0].is_corelog:
            return
        rates, step = [], min(5, MAX_KAFKA_WARMUP)
        is_rising = lambda: len(rates) < 6 or statistics.mean(rates[-3:]) > 1.02 * statistics.mean(rates[-6:-3])
        while is_rising() and len(rates) * step < MAX_KAFKA_WARMUP:
            rates.append(self.unmeasured(f"{bench.without(self.options, '--rate')} --duration {step}")["records_per_s"])
            self.make_space()
        print(
            f"{self.broker.name} is {'NOT YET ' if is_rising() else ''}warm; records/s:", *map(round, rates), flush=True
        )


def settle():
    os.sync()
    time.sleep(SETTLE)


def floor(results, workload, number, options):
    """Runs the floor with the batch size, connections and requests in flight of the loadgen options."""
    bench.wait_for_quiet()
    words = bench.without(options, "--create", "--record-bytes").replace("--batch-bytes", "--frame-bytes").split()
    output = subprocess.check_output([binaries.FLOOR, "--dir", DATA, "--duration", str(SECONDS), *words])
    results.add_row(workload, "floor", number, "produce", ok=True, **json.loads(output))


def rounds(results, workload, brokers, options):
    """Measures one cold run per broker, then the warm rounds. Returns the loads, whose topics still exist.

    Topics outlive a round, because deleting a topic empties the cache and stalls the disk.
    """
    loads = [Load(broker, options) for broker in brokers]
    pause = settle if "--rate" in options else lambda: None
    pause()
    for load in loads:
        load.add_topic()
        load.measure(results, workload, 0, "cold", f"{options} --duration {min(SECONDS, 2)}")
    for load in loads:
        load.warm_up()
    pause()
    for number in range(1, ROUNDS + 1):
        # Alternate the order, so that no broker always runs after another's writes.
        for load in loads if number % 2 else reversed(loads):
            load.make_space()
            if workload == "large":
                load.add_topic()  # so that the consumer reads only this round's records
            load.measure(results, workload, number, "produce", f"{options} --duration {SECONDS} --warmup {WARMUP}")
            if workload == "large":
                load.measure(results, workload, number, "consume", "--until-end --connections 3")
        if workload == "large":
            floor(results, workload, number, options)
    return loads


def open_loop(results, workload, brokers, rate, tail):
    """Measures the latency of `large` at a fixed rate. With `tail`, a consumer reads at the log end."""
    loads = [Load(broker, PRODUCE["large"]) for broker in brokers]
    with bench.running(brokers):
        for load in loads:
            load.add_topic()
            load.warm_up()
        settle()
        for number in range(1, ROUNDS + 1):
            for load in loads:
                load.make_space()
                broker, topic, tag = load.broker, load.topics[-1], f"{workload}-{load.broker.name}-{number}"
                writing = (f"{load.options} --rate {rate:.0f} --arrival poisson --duration {2 * SECONDS} "
                           f"--warmup {WARMUP} --hgrm {bench.OUT / 'raw' / tag}.hgrm")
                reading = f"--from latest --duration {2 * SECONDS} --warmup {WARMUP} --connections 3"
                runs = {"produce": writing, "consume": reading} if tail else {"produce": writing}
                start = lambda: [bench.loadgen(broker, what, topic, runs[what], f"{tag}-{what}") for what in runs]
                for report in bench.measured(results, workload, broker, number, runs, start):
                    load.count(report)


def idle_cluster(results, clusters):
    """Measures clusters that have one replicated topic and no clients."""
    for cluster in clusters:
        Load(cluster, PRODUCE["large"]).add_topic()
    settle()
    for number in range(1, ROUNDS + 1):
        for cluster in clusters:
            counters = cluster.counters()
            time.sleep(SECONDS)
            report = {"ok": all(node.process.poll() is None for node in cluster.nodes), "nodes": len(cluster.nodes)}
            results.add("idle-cluster", cluster.name, number, "idle", {**report, "counts": counters.finish()}, None)


def shards(results):
    """Measures the build under test with each shard count, on the same CPUs and with the same total memory."""
    cpus = sorted(os.sched_getaffinity(0))
    # Without --metadata-cores, the metadata thread would take a CPU from the shards on a larger machine.
    flags = lambda count: ["--cores", ",".join(str(cpus[index % len(cpus)]) for index in range(count)),
                           "--metadata-cores", str(cpus[-1])]
    for shape in ["small", "wide"]:
        brokers = [
            bench.Corelog(f"{count}-shards", flags=flags(count), memory=bench.MEMORY or "2GiB") for count in SHARDS
        ]
        with bench.running(brokers):
            rounds(results, f"shards-{shape}", brokers, PRODUCE[shape])


def run(results, workload, contestants):
    """Runs a workload on fresh brokers. Each call of `contestants` returns one new broker per contestant."""
    brokers = contestants()
    if workload.endswith(("-rf3", "-cluster")) or workload == "catch-up":
        brokers = [bench.Replicated(nodes) for nodes in zip(brokers, contestants(), contestants(), strict=True)]
    if workload == "shards":
        shards(results)
    elif workload in interference.MAX_P99_RATIO:
        interference.run(results, workload, [Load(broker, PRODUCE["large"]) for broker in brokers])
    else:
        with bench.running(brokers):
            if workload == "idle-cluster":
                idle_cluster(results, brokers)
            else:
                rounds(results, workload, brokers, PRODUCE[workload.removesuffix("-rf3")])
    results.save()


def summarize(results, name):
    """Prints the medians, and compares the contestant `name` with the floor and the budgets.

    Returns False if BUDGETS is set and a budget is exceeded.
    """
    columns = ["mb_per_s", "requests_per_s", "cpu_s_per_gb", "cpu_us_per_request", "p50_ms", "p99_ms", *bench.COUNTS]
    groups = dict.fromkeys((row["workload"], row["contestant"], row["what"]) for row in results.rows)
    bench.save_table("medians", [["workload", "contestant", "what", *columns]] + [
        [workload, contestant, what, *(results.median(workload, contestant, column, what) for column in columns)]
        for workload, contestant, what in groups])
    checks = [(workload, column, results.median(workload, name, column, what), limit)
              for workload, contestant, what in groups if contestant == name and what in ("produce", "idle")
              for column, limit in BUDGETS.get(workload, {}).items()]
    for workload, column, over, under, limit in [
            ("large", "mb_per_s", name, "floor", None), ("large", "cpu_s_per_gb", name, "floor", None),
            ("shards-small", "cpu_us_per_request", "8-shards", "2-shards", MAX_SHARD_CPU_RATIO)]:
        if found := results.ratios(workload, "produce", column, over, under):
            checks.append((workload, f"{column}, {over} to {under}", statistics.median(found), limit))
    for workload, contestant, what in groups:
        if workload in interference.MAX_P99_RATIO and what == "busy":
            found = interference.p99_ratios(results, workload, contestant)
            checks.append(
                (
                    workload,
                    f"p99_ms of {contestant}, busy to quiet",
                    statistics.median(found) if found else None,
                    interference.MAX_P99_RATIO[workload] if contestant == name else None,
                )
            )
    verdict = lambda value, limit: ("not measured" if value is None else "info" if limit is None
                                    else "within" if value <= limit else "OVER")
    rows = [[*check, verdict(*check[2:])] for check in checks]
    bench.save_table("budgets", [["workload", "metric", "median", "budget", "verdict"], *rows])
    return not (os.environ.get("BUDGETS") and any(row[-1] == "OVER" for row in rows))
