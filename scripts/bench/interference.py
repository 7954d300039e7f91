"""The bench.sh workloads that compare produce latency during other work with the latency of a quiet broker."""

import contextlib
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import bench
import wire
from bench import PRODUCE, ROUNDS, SECONDS, WARMUP
from brokers import wait_until

# Upper limit for the produce p99 during the other work, relative to the quiet p99 of the same round.
MAX_P99_RATIO = {"backlog": 1.5, "catch-up": 1.5, "deletion": 3}
MEMORY_MIB = max(256, 64 * bench.CPUS)
QUIET_SECONDS, MAX_BUSY_SECONDS = min(SECONDS, 2), 120
TOPIC = "backlog"


def request(broker, name, version, body):
    with contextlib.closing(wire.Client(broker.port)) as client:
        return client.request(name, version, body)


def run_loadgen(broker, command, options):
    started = bench.loadgen(broker, command, TOPIC, options, TOPIC)
    if not bench.finish(started)["ok"]:
        sys.exit(f"{broker.name} failed to {command} the backlog")
    started.path.unlink()


class Backlog:
    """A topic of `size` bytes with one replica per partition, and the kinds of work on it."""

    def __init__(self, broker, size):
        self.broker, self.size = broker, size

    def write(self):
        records = self.size / bench.option(PRODUCE["large"], "--record-bytes")
        run_loadgen(self.broker, "produce", f"{PRODUCE['large']} --replication-factor 1 --records {records:.0f}")

    def consume(self):
        run_loadgen(self.broker, "consume", "--until-end --connections 3")

    def partitions(self):
        return request(self.broker, "Metadata", 1, {"Topics": [{"Name": TOPIC}]})["Topics"][0]["Partitions"]

    def replicate(self, count):
        """Gives each partition `count` replicas without changing its leader, and waits until they are in sync."""
        replicas = lambda leader: [(leader - 1 + step) % len(self.broker.nodes) + 1 for step in range(count)]
        parts = [
            {"PartitionIndex": part["PartitionIndex"], "Replicas": replicas(part["LeaderId"])}
            for part in self.partitions()
        ]
        request(
            self.broker,
            "AlterPartitionReassignments",
            0,
            {"TimeoutMs": 60_000, "Topics": [{"Name": TOPIC, "Partitions": parts}]},
        )
        wait_until("the reassignment", lambda: all(len(part["IsrNodes"]) == count for part in self.partitions()))

    def delete(self):
        request(self.broker, "DeleteTopics", 1, {"TopicNames": [TOPIC], "TimeoutMs": 60_000})

    def disk_bytes(self):
        """Counts all files except those of the producer, because a broker renames files before it frees them."""
        words = [
            "du",
            "-scB1",
            "--exclude=load-*",
            "--exclude=@journal",
            *(node.dir / "data" for node in self.broker.nodes),
        ]
        return int(subprocess.run(words, capture_output=True, text=True).stdout.split()[-2])

    def free(self, action):
        """Runs `action`, which removes one copy of the topic, and waits until the disk has freed that copy."""
        before = self.disk_bytes()
        action()
        wait_until("freeing the backlog", lambda: self.disk_bytes() < before - 0.9 * self.size)
        # The filesystem discards freed blocks after the files are gone.
        time.sleep(1)


def measure(results, workload, load, number, what, options, work):
    """Measures the producer for exactly as long as `work` runs."""
    tag = f"{workload}-{load.broker.name}-{number}-{what}"
    started = bench.loadgen(
        load.broker, "produce", load.topics[-1], f"{options} --warmup {WARMUP or 1} --duration {MAX_BUSY_SECONDS}", tag
    )
    with ThreadPoolExecutor() as pool:
        tasks = []

        def start_work():
            tasks.append(pool.submit(work))
            tasks[0].add_done_callback(lambda _: started.process.terminate())

        report = bench.finish(started, start_work)
        for task in tasks:
            task.result()
    load.count(report)
    results.add(workload, load.broker.name, number, what, report, None)


def run(results, workload, loads):
    """Starts the brokers of `loads`, which are `large` loads, and measures a quiet and a busy run in each round."""
    corelogs = [node for load in loads for node in load.broker.nodes if node.is_corelog]
    for node in corelogs:
        node.memory = node.memory or f"{MEMORY_MIB}MiB"
    memory, contestants = 2 * corelogs[0].cache_bytes(), []
    with bench.running([load.broker for load in loads]):
        for load in loads:
            backlog, options = Backlog(load.broker, 2 * memory), PRODUCE["low"]
            load.add_topic()
            if workload != "deletion":
                backlog.write()
            load.warm_up()  # also evicts the backlog from the cache
            if workload != "deletion":
                rate = load.unmeasured(f"{load.options} --duration {QUIET_SECONDS}")["records_per_s"]
                options = f"{load.options} --rate {rate / 2:.0f} --arrival poisson"
            contestants.append((load, backlog, options))
        for number in range(1, ROUNDS + 1):
            for load, backlog, options in contestants if number % 2 else reversed(contestants):
                load.make_space()
                if workload == "deletion":
                    backlog.write()
                if workload == "catch-up" and number > 1:
                    backlog.free(lambda: backlog.replicate(1))
                work = {"backlog": backlog.consume, "catch-up": lambda: backlog.replicate(2),
                        "deletion": lambda: backlog.free(backlog.delete)}[workload]
                bench.wait_for_quiet()
                measure(results, workload, load, number, "quiet", options, lambda: time.sleep(QUIET_SECONDS))
                measure(results, workload, load, number, "busy", options, work)


def p99_ratios(results, workload, contestant):
    """Includes failed busy runs, because loadgen fails a run in which the broker falls behind the rate."""
    quiet = results.by_round(workload, contestant, "p99_ms", "quiet")
    busy = {row["round"]: row["p99_ms"] or float("inf") for row in results.rows
            if (row["workload"], row["contestant"], row["what"]) == (workload, contestant, "busy")}
    return [busy[number] / quiet[number] for number in busy if quiet.get(number)]
