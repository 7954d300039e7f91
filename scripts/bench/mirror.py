"""Implements mirror.sh.

A copy is measured from the last look that finds no record on the target until the first look that finds all. The start
of MirrorMaker's JVM and the first round of a mirror therefore do not count. The JVM is new in each run, so its
compilation does count. All MB are record values.
"""

import contextlib
import json
import os
import statistics
import subprocess
import sys
import time

import bench
import binaries
import wire
from bench import DATA, ROUNDS
from brokers import Broker, exit_on_sigterm, wait_until

COPY_MIB = int(os.environ.get("COPY_MIB", 1024))
RATE_MIB = int(os.environ.get("RATE_MIB", 32))
PARTITIONS = int(os.environ.get("PARTITIONS", 10_000))
PARTITIONS_MEMORY_MIB = int(os.environ.get("PARTITIONS_MEMORY", 512))
MIRROR_MAKER_LIBS = os.environ["MIRROR_MAKER_LIBS"]
TOPIC = "history"
TOPIC_PARTITIONS = 6
RECORD_BYTES = 1024
# Only turns a hang into a failure.
TIMEOUT_S = 1800
SUMMARY = [["measurement", "value", "baseline", "ratio", "target", "result"]]


def report(measurement, value, baseline=None, target=None, is_met=None):
    result = target and ("met" if is_met else "missed")
    SUMMARY.append([measurement, value, baseline, value / baseline if baseline else None, target, result])


def write(broker, topic, partitions, records, options=""):
    options += f" --create {partitions} --replication-factor 1 --record-bytes {RECORD_BYTES} --records {records}"
    if not bench.finish(bench.loadgen(broker, "produce", topic, options, f"mirror-write-{topic}"))["ok"]:
        sys.exit(f"loadgen could not write {topic}")


def record_count(client, topic, partitions):
    """Returns the sum of a topic's high watermarks. A missing partition counts as empty."""
    asked = [{"Name": topic, "Partitions": [{"PartitionIndex": it, "Timestamp": -1} for it in range(partitions)]}]
    response = client.request("ListOffsets", 1, {"ReplicaId": -1, "Topics": asked})
    return sum(max(0, it["Offset"]) for it in response["Topics"][0]["Partitions"])


def connect(broker):
    return contextlib.closing(wire.Client(broker.port))


def run_mirror_command(target, command, *flags):
    words = [binaries.BROKER, "mirror", command, "source", *flags, "--json", "-b", f"127.0.0.1:{target.port}"]
    return json.loads(subprocess.run(words, check=True, stdout=subprocess.PIPE).stdout)


@contextlib.contextmanager
def running_target(source, memory=bench.MEMORY):
    target = bench.Corelog("target", flags=["--mirror-dir", DATA / "target"], memory=memory)
    with bench.running([target]):
        (target.dir / "source.properties").write_text(f"bootstrap.servers=127.0.0.1:{source.port}\n")
        yield target


def mirror_maker(source, target):
    """Returns MirrorMaker with one task per CPU and large batches. It writes no ACLs or heartbeats."""
    internal_topics = ["config.storage", "offset.storage", "status.storage"]
    internal_topics += ["offset-syncs.topic", "checkpoints.topic", "heartbeats.topic"]
    settings = {
        "clusters": "source,target",
        "source.bootstrap.servers": f"127.0.0.1:{source.port}",
        "target.bootstrap.servers": f"127.0.0.1:{target.port}",
        "source->target.enabled": "true",
        "source->target.topics": TOPIC,
        "replication.policy.class": "org.apache.kafka.connect.mirror.IdentityReplicationPolicy",
        "replication.factor": 1,
        **{f"{topic}.replication.factor": 1 for topic in internal_topics},
        "emit.heartbeats.enabled": "false",
        "offset-syncs.topic.location": "target",
        "offset.lag.max": 1_000_000,
        "sync.topic.acls.enabled": "false",
        "tasks.max": min(bench.CPUS, TOPIC_PARTITIONS),
        "target.producer.batch.size": 512 << 10,
        "target.producer.linger.ms": 20,
        "source.consumer.max.poll.records": 5000,
        "source.consumer.receive.buffer.bytes": -1,
        "target.producer.send.buffer.bytes": -1,
    }
    path = target.dir / "mirror-maker.properties"
    path.write_text("".join(f"{name}={value}\n" for name, value in settings.items()))
    command = ["java", "-Xms1g", "-Xmx1g", "-XX:+UseG1GC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"]
    command += ["-cp", f"{MIRROR_MAKER_LIBS}/*", "org.apache.kafka.connect.mirror.MirrorMaker", path]
    return Broker(command, bench.OUT / "mirror-maker.log")


def measure(source, target, begin, processes):
    """Calls `begin` and waits for the copy. Returns its bytes, its seconds and the CPU seconds of each process."""
    with connect(source) as client:
        total = record_count(client, TOPIC, TOPIC_PARTITIONS)
    sample = lambda: [time.monotonic(), *(it.cpu() if it.process else 0 for it in processes)]
    first = sample()
    begin()
    with connect(target) as client:

        def is_complete():
            nonlocal first
            for process in processes:
                process.check_running()
            before = sample()
            count = record_count(client, TOPIC, TOPIC_PARTITIONS)
            if count == 0:
                first = before
            if count > total:
                sys.exit(f"the target has {count} records, expected {total}")
            return count == total

        wait_until("the end of the copy", is_complete, TIMEOUT_S, interval_s=0.02)
    return [total * RECORD_BYTES, *(end - start for start, end in zip(first, sample(), strict=True))]


def copy_with_mirror(source, *flags):
    with running_target(source) as target:
        begin = lambda: run_mirror_command(target, "create", "--topics", TOPIC, *flags)
        size, seconds, source_cpu, target_cpu = measure(source, target, begin, [source.broker, target.broker])
        run_mirror_command(target, "verify")
    return [size / 1e6 / seconds, target_cpu, 0.0, source_cpu]


def copy_with_mirror_maker(source):
    with running_target(source) as target, contextlib.ExitStack() as stack:
        copier = mirror_maker(source, target)
        processes = [source.broker, target.broker, copier]
        begin = lambda: stack.enter_context(copier)
        size, seconds, source_cpu, target_cpu, cpu = measure(source, target, begin, processes)
    return [size / 1e6 / seconds, target_cpu + cpu, cpu, source_cpu]


def copy(source):
    contestants = {"mirror": copy_with_mirror, "mirror-maker": copy_with_mirror_maker}
    # Warms the source's JVM and page cache.
    copy_with_mirror(source)
    rows = []
    for number in range(ROUNDS):
        for name in list(contestants)[:: -1 if number % 2 else 1]:
            rows.append([name, number + 1, *contestants[name](source)])
    head = ["contestant", "round", "mb_per_s", "cpu_s", "mirror_maker_cpu_s", "source_cpu_s"]
    bench.save_table("mirror-copy", [head, *rows])
    median = lambda name, column: statistics.median(row[head.index(column)] for row in rows if row[0] == name)
    rates = [median(name, "mb_per_s") for name in contestants]
    report("copy: MB/s, against MirrorMaker", *rates, "> 1", rates[0] > rates[1])
    cpu = median("mirror", "cpu_s")
    report("copy: CPU s, against MirrorMaker and its target", cpu, median("mirror-maker", "cpu_s"))
    report("copy: CPU s, against MirrorMaker alone", cpu, median("mirror-maker", "mirror_maker_cpu_s"))


def rate(source):
    measured = copy_with_mirror(source, "--rate", f"{RATE_MIB}MiB/s")[0] * 1e6 / 2**20
    report("rate: MiB/s, against --rate", measured, RATE_MIB, "0.9 to 1.1", abs(measured / RATE_MIB - 1) <= 0.1)


def partitions():
    sizes = {f"wide-{first}": min(1000, PARTITIONS - first) for first in range(0, PARTITIONS, 1000)}
    source = bench.Corelog("source", memory="2GiB")
    with bench.running([source]):
        for topic, size in sizes.items():
            write(source, topic, size, size * 100, "--batch-records 10")
        with running_target(source, f"{PARTITIONS_MEMORY_MIB}MiB") as target:
            began = time.monotonic()
            run_mirror_command(target, "create", "--topics", ".*")
            run_mirror_command(target, "sync", "--timeout", f"{TIMEOUT_S}s")
            seconds = time.monotonic() - began
            with connect(source) as original, connect(target) as copied:
                for topic, size in sizes.items():
                    if record_count(copied, topic, size) != record_count(original, topic, size):
                        sys.exit(f"after `mirror sync`, the copy of {topic} is incomplete")
            target.broker.check_running()
            peak = target.broker.peak_memory()
            report(f"{PARTITIONS} partitions: s to sync", seconds)
            report(f"{PARTITIONS} partitions: CPU s", target.broker.cpu())
            limit = PARTITIONS_MEMORY_MIB
            report(f"{PARTITIONS} partitions: peak RSS MiB, against --memory", peak, limit, "<= 1", peak <= limit)


def main(wanted):
    known = ["copy", "rate", "partitions"]
    wanted = wanted or known
    if unknown := set(wanted) - set(known):
        sys.exit(f"unknown measurement {min(unknown)}; expected one of: {' '.join(known)}")
    exit_on_sigterm()
    bench.prepare(f"a copy of {COPY_MIB} MiB")
    if from_kafka := [it for it in (copy, rate) if it.__name__ in wanted]:
        source = bench.Kafka("kafka")
        with bench.running([source]):
            write(source, TOPIC, TOPIC_PARTITIONS, (COPY_MIB << 20) // RECORD_BYTES)
            os.sync()
            for measurement in from_kafka:
                measurement(source)
    if "partitions" in wanted:
        partitions()
    bench.save_table("mirror", SUMMARY)
    sys.exit(os.environ.get("BUDGETS") == "1" and any(row[-1] == "missed" for row in SUMMARY))


if __name__ == "__main__":
    main(sys.argv[1:])
