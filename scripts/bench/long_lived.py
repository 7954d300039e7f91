"""The bench.sh workloads for long-lived logs: restart, idle partitions, retention and compaction."""

import collections
import contextlib
import os
import random
import statistics
import time
from pathlib import Path

import bench
import compare_builds
import counters
import data_path
import kernel_trace
import wire
from bench import OUT, PRODUCE, ROUNDS, SECONDS, WARMUP, save_table

GB = float(os.environ.get("GB", 10))
KEYS = int(os.environ.get("KEYS", 10_000_000))
PARTITIONS = {"corelog": int(os.environ.get("PARTITIONS", 100_000)),
              "kafka": int(os.environ.get("KAFKA_PARTITIONS", 5_000))}
# Partitions per topic.
PARTITIONS_PER_TOPIC = 1_000
ASKED = 100
# Both brokers check retention and compaction every second.
MAINTENANCE = {
    "log.retention.check.interval.ms": 1000,
    "log.cleaner.backoff.ms": 1000,
    "log.segment.delete.delay.ms": 200,
}
COMPACT = {"cleanup.policy": "compact", "min.cleanable.dirty.ratio": "0.01"}
TIMEOUT = 1800
# Compaction counts as finished when the broker uses at most SETTLED_CPU seconds of CPU in SETTLED seconds.
SETTLED_CPU, SETTLED = 0.5, 10
# Maximum share of CPU steal time in a "calm" run. Above this, p99 mostly measures the hypervisor.
CALM = 0.01
TRACE = bool(os.environ.get("TRACE"))


def with_maintenance():
    return [bench.Corelog("corelog", settings=MAINTENANCE), bench.Kafka("kafka", settings=MAINTENANCE)]


def fill(broker, topic, gb, options, record_bytes=1024):
    """Writes the given amount of data to a topic."""
    records = int(gb * 1e9 / record_bytes)
    run = (
        f"--record-bytes {record_bytes} --batch-bytes 65536 --connections 4 "
        f"--in-flight 20 --records {records} {options}"
    )
    report = bench.finish(bench.loadgen(broker, "produce", topic, run, "fill"))
    (OUT / "raw" / "fill.json").unlink()
    assert report["ok"], f"{topic} could not be filled"


class Meter:
    """Measures a process's resource use since this object was created."""

    def __init__(self, broker):
        self.pid = broker.process.pid
        self.then = self.read()

    def field(self, file, name):
        return counters.fields(f"/proc/{self.pid}/{file}")[name]

    def read(self):
        return (
            counters.cpu_seconds(self.pid),
            self.field("io", "read_bytes") / 1e9,
            self.field("io", "write_bytes") / 1e9,
        )

    def since(self):
        """Returns CPU seconds, GB read from disk and GB written to disk."""
        return [round(now - then, 2) for now, then in zip(self.read(), self.then, strict=True)]

    def resident(self, maximum=False):
        """Returns the current or peak resident memory in MiB."""
        return self.field("status", "VmHWM" if maximum else "VmRSS") >> 10


def responded(port, asked):
    """Waits until each partition has accepted a record and served its first record."""
    client, left = wire.Client(port), list(asked)
    while left:
        topic, partition = left[0]
        codes = client.produce(topic, [(partition, wire.batch([wire.record(b"again")]))])
        if codes == [wire.NONE] and client.fetch(topic, [(partition, 0)])[0]["ErrorCode"] == wire.NONE:
            left.pop(0)
        else:
            time.sleep(0.01)
    client.close()


def make_many(broker, partitions):
    """Creates many partitions. Returns their topics and the memory per partition in KiB."""
    client, before = wire.Client(broker.port, timeout=300), Meter(broker).resident()
    topics = [f"many-{number}" for number in range(partitions // PARTITIONS_PER_TOPIC)]
    for topic in topics:
        client.create(topic, PARTITIONS_PER_TOPIC)
        # Kafka responds before the partitions exist.
        while any(
            part["ErrorCode"] for part in client.fetch(topic, [(p, 0) for p in range(PARTITIONS_PER_TOPIC)], wait_ms=0)
        ):
            time.sleep(0.2)
    return topics, (Meter(broker).resident() - before) * 1024 / partitions


def median_ms(change):
    """Returns the median time of 50 metadata changes. Each completes once it is durable and applied on every core."""
    times = []
    for number in range(50):
        begun = time.monotonic()
        change(f"one-more-{number}")
        times.append((time.monotonic() - begun) * 1e3)
    return round(statistics.median(times), 2)


def allow(client, topic):
    """Creates an ACL."""
    acl = {
        "ResourceType": 2,
        "ResourceName": topic,
        "ResourcePatternType": 3,
        "Principal": "User:somebody",
        "Host": "*",
        "Operation": 3,
        "PermissionType": 3,
    }
    assert client.request("CreateAcls", 1, {"Creations": [acl]})["Results"][0]["ErrorCode"] == wire.NONE


def idle(results):
    """Measures `large` and metadata changes with many idle partitions and with ten."""
    few, many = brokers = [bench.Corelog(name) for name in ["idle-few", "idle-many"]]
    try:
        for broker in brokers:
            broker.settings = {"authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
                               "super.users": "User:ANONYMOUS"}
            broker.start()
        wire.Client(few.port).create("few", 10)
        _, each = make_many(many, PARTITIONS["corelog"])
        rows = [["metric", "median", "low", "high"], ["KiB per idle partition", round(each, 2)]]
        for broker in brokers:
            client = wire.Client(broker.port)
            rows.append([f"ms to create a topic, {broker.name}", median_ms(lambda name: client.create(name, 1))])
            rows.append([f"ms to create an ACL, {broker.name}", median_ms(lambda name: allow(client, name))])
        data_path.rounds(results, "idle", brokers, PRODUCE["large"])
    finally:
        for broker in brokers:
            broker.stop()
    results.save()
    for column in ["mb_per_s", "cpu_s_per_gb"]:
        rows.append([f"{column}, many to few", *ratio(results, "idle", column, many.name, few.name)])
    save_table("idle", rows)


def ratio(results, workload, column, over, under):
    """Returns the median of the per-round ratios and its 90% confidence interval."""
    found = results.ratios(workload, "produce", column, over, under)
    return (
        [round(value, 2) for value in compare_builds.interval(found)]
        if len(found) == ROUNDS
        else ["a run has failed", "", ""]
    )


def restart():
    """Measures the time from kill -9 until 100 of many partitions respond. A tenth of all partitions hold data."""
    rows = [["broker", "partitions", "with_data", "gb", "kib_each", "listens_s", "responds_s", "resident_mib"]]
    for broker in [bench.Corelog("corelog"), bench.Kafka("kafka")]:
        partitions = PARTITIONS[broker.name]
        broker.start()
        try:
            topics, each = make_many(broker, partitions)
            written = topics[:max(1, len(topics) // 10)]
            of_each = partitions // 10 // len(written)
            for topic in written:
                fill(broker, topic, GB / len(written), f"--partitions 0-{of_each - 1}")
            for _ in range(ROUNDS):
                broker.kill()
                begun = time.monotonic()
                broker.launch()
                listens = time.monotonic() - begun
                # Half of the sampled partitions hold data.
                responded(
                    broker.port,
                    [(random.choice(written), random.randrange(of_each)) for _ in range(ASKED // 2)]
                    + [(random.choice(topics), random.randrange(PARTITIONS_PER_TOPIC)) for _ in range(ASKED // 2)],
                )
                rows.append([broker.name, partitions, partitions // 10, GB, round(each, 2), round(listens, 2),
                             round(time.monotonic() - begun, 2), Meter(broker).resident()])
        finally:
            broker.stop()
    save_table("restart", rows)


def maintenance(results):
    """Measures latency at half of the slower broker's peak rate, with and without retention and compaction."""
    brokers, runs, traces = with_maintenance(), [], []
    try:
        for broker in brokers:
            broker.start()
        rate = min(max_records_per_s(broker) for broker in brokers) / 2
        for number in range(1, ROUNDS + 1):
            for broker in brokers:
                runs += maintenance_round(results, broker, number, rate, traces)
    finally:
        for broker in brokers:
            broker.stop()
    results.save()
    save_table("maintenance-runs", [Run._fields, *runs])
    if traces:
        save_table("maintenance-waits", [["run", "round", "what", "count", "p50_ms", "p99_ms", "sum_ms"], *traces])
    rows = [
        [
            "broker",
            "records_per_s",
            "quiet_p99_ms",
            "busy_p99_ms",
            "busy_to_quiet",
            "low",
            "high",
            "least_backlog_left",
            "calm_quiet_runs",
            "their_p99_ms",
            "calm_busy_runs",
            "their_p99_ms",
        ]
    ]
    for broker in brokers:
        ways, calm = [f"{broker.name}-quiet", f"{broker.name}-busy"], []
        for way in ways:
            found = [run.p99_ms for run in runs if run.name == way and run.stolen <= CALM]
            calm += [len(found), round(statistics.median(found), 2) if found else ""]
        rows.append(
            [
                broker.name,
                round(rate),
                *(round(results.median("maintenance", way, "p99_ms"), 2) for way in ways),
                *ratio(results, "maintenance", "p99_ms", *reversed(ways)),
                min(run.backlog_left for run in runs if run.name in ways),
                *calm,
            ]
        )
    save_table("maintenance", rows)


Run = collections.namedtuple("Run", "name round p99_ms stolen backlog_left")


def stolen_seconds():
    """Returns the mean steal time per CPU since boot."""
    return int(Path("/proc/stat").read_text().split()[8]) / bench.TICKS / bench.CPUS


def max_records_per_s(broker):
    """Returns the broker's peak `large` rate. This also warms the broker up."""
    run = f"{PRODUCE['large']} --duration {SECONDS} --warmup 5"
    report = bench.finish(bench.loadgen(broker, "produce", "most", run, f"maintenance-{broker.name}-most"))
    broker.delete("most")
    return report["records_per_s"]


def maintenance_round(results, broker, number, rate, traces):
    """Runs without and then with maintenance. If over half of the backlog remains, the cleaner was always busy."""
    run = f"{PRODUCE['large']} --rate {rate:.0f} --arrival poisson --duration {2 * SECONDS} --warmup {WARMUP}"
    short = "--topic-config retention.bytes=33554432 --topic-config segment.bytes=16777216"
    client, backlog, topics = wire.Client(broker.port), f"backlog-{number}", []
    # Use small logs, so that a run covers complete compaction passes and not just the first key scan.
    fill(
        broker,
        backlog,
        GB / 10,
        f"--create 48 --keys {KEYS // 100} --topic-config segment.bytes=8388608",
        record_bytes=100,
    )
    size, runs, trace = stored(broker, backlog), [], bench.DATA / "trace"
    for way, more in [("quiet", ""), ("busy", short)]:
        name = f"{broker.name}-{way}"
        topics.append(f"maintenance-{way}-{number}")
        os.sync()

        def start():
            # Start maintenance only now, because each attempt first waits for an idle machine.
            if way == "busy":
                client.alter_topic(backlog, COMPACT)
            began.update(at=time.monotonic(), stolen=stolen_seconds())
            if TRACE and isinstance(broker, bench.Corelog):
                began.update(trace=kernel_trace.begin(trace, WARMUP, SECONDS))
            return [bench.loadgen(broker, "produce", topics[-1], f"{run} {more}", f"maintenance-{name}-{number}")]

        began = {}
        reports, others = bench.attempt(start)
        stolen = (stolen_seconds() - began["stolen"]) / (time.monotonic() - began["at"])
        runs.append(
            Run(
                name,
                number,
                reports[0]["latency"]["p99_ms"],
                round(stolen, 3),
                round(stored(broker, backlog) / size, 2),
            )
        )
        if "trace" in began and began["trace"].wait() == 0:
            traces += [[name, number, *row] for row in kernel_trace.waits(trace)]
        results.add("maintenance", name, number, "produce", reports[0], round(others, 2))
    for topic in [backlog, *topics]:
        broker.delete(topic)
    return runs


def stored(broker, topic):
    """Returns the total size of a topic's segments in bytes."""
    while True:
        with contextlib.suppress(FileNotFoundError):
            return sum(path.stat().st_size for path in (broker.dir / "data").glob(f"{topic}-*/*.log"))


def compaction():
    """Compacts one log with many keys. Measures time and resources until the log stops shrinking."""
    rows = [["broker", "gb", "keys", "left_gb", "seconds", "cpu_s", "read_gb", "written_gb", "most_resident_mib"]]
    for broker in with_maintenance():
        broker.start()
        try:
            fill(broker, "keyed", GB, f"--create 1 --keys {KEYS}", record_bytes=500)
            os.sync()
            client, meter, begun = wire.Client(broker.port), Meter(broker), time.monotonic()
            client.alter_topic("keyed", COMPACT)
            first = size = stored(broker, "keyed")
            busy, lately = begun, Meter(broker)
            while size >= first or time.monotonic() - busy < SETTLED:
                assert time.monotonic() - begun < TIMEOUT, f"{broker.name} did not finish within {TIMEOUT} s"
                time.sleep(0.5)
                now = stored(broker, "keyed")
                if now != size or lately.since()[0] > SETTLED_CPU:
                    busy, lately = time.monotonic(), Meter(broker)
                if now != size:
                    size, used, changed = now, meter.since(), time.monotonic()
            rows.append(
                [
                    broker.name,
                    GB,
                    KEYS,
                    round(size / 1e9, 2),
                    round(changed - begun, 1),
                    *used,
                    meter.resident(maximum=True),
                ]
            )
        finally:
            broker.stop()
    save_table("compaction", rows)
