"""Measures one run of a case on Corelog or Kafka."""

import contextlib
import os
import re
import statistics
import subprocess
import time
from concurrent.futures import Future

import tools
from brokers import Failure, size_mib
from kafka_server import java
from slow_nodes import pausing

from . import counters, events
from .cases import PAPER_BYTES, PAPER_PREFETCH, PRODUCERS
from .counters import Totals
from .deployments import MAX_WAIT_SECONDS, PREFIX, Deployment
from .load import Report, Run, prepare
from .results import Values

# The fault of +sick, which is the fault `pauses` of the gray-fault checks.
PAUSE_S = 1
PAUSE_PERIOD_S = 2
JAVA_RECORD_BYTES = 1024
PAPER_BACKLOG_RECORDS = 500_000
PARTITIONS_PER_TOPIC = 1000
REJOINS = 3


def read_totals(deployment: Deployment) -> Totals:
    pids = deployment.pids()
    totals = counters.machine() | counters.device(deployment.first.folder)
    totals["cpu"] = sum(map(counters.cpu_seconds, pids))
    totals["faults"] = sum(map(counters.page_faults, pids))
    totals |= {f"written-{pid}": counters.written_bytes(pid) for pid in pids}
    if deployment.is_corelog:
        pairs = [node.metrics("journal_appended_bytes_total", "journal_bypassed_bytes_total")
                 for node in deployment.nodes]
        return totals | {"batch_bytes": sum(map(sum, pairs)), "bypassed": sum(bypassed for _, bypassed in pairs)}
    return totals | {"jit": sum(map(counters.compiler_seconds, pids))}


def cache_share(deployment: Deployment) -> float | None:
    """Returns the used share of the emptiest node's tail cache."""
    if not deployment.is_corelog:
        return None
    used = [node.metrics('memory_used_bytes{class="(?:tail_cache|undrained)"}')[0] for node in deployment.nodes]
    return min(used) / deployment.cache_bytes()


def stored_mb(deployment: Deployment) -> float:
    return size_mib(deployment.first.data) * 2**20 / 1e6


def cpu_costs(counts: Totals, mb_per_s: float, records_per_s: float) -> Values:
    """Returns the rates, with the CPU time that `counts` has for them."""
    cores = counts["cpu"] / counts["seconds"]
    return {
        "ok": True,
        "mb_per_s": mb_per_s,
        "records_per_s": records_per_s,
        "cores": cores,
        "cpu_s_per_gb": cores / mb_per_s * 1e3,
        "cpu_us_per_record": cores / records_per_s * 1e6,
        "stolen_share": counters.machine_share("stolen", counts),
        "jit_cores": max(0.0, counts["jit"]) / counts["seconds"] if "jit" in counts else None,
        "bypassed_share": counts["bypassed"] / counts["batch_bytes"] if counts.get("batch_bytes") else None,
    }


def load_values(deployment: Deployment, report: Report, counts: Totals, seconds: range) -> Values:
    """Combines loadgen's report with the counts of these seconds. Its summary also has the last requests."""
    rows = [row for row in report["series"] if round(row["second"]) in seconds]
    rates = [row["delivered_per_s" if report["delivered"] else "records_per_s"] for row in rows]
    if not any(rates):
        raise Failure("no record arrived during the measurement")
    records_per_s = statistics.mean(rates)
    mb_per_s = records_per_s * report["bytes"] / report["records"] / 1e6
    mb = mb_per_s * counts["seconds"]
    written_mb = [counts[f"written-{pid}"] / 1e6 for pid in deployment.pids()]
    loadgen_cores = report["own_cpu"]["cores"]
    other_cores = (counts["busy"] - counts["cpu"]) / counts["seconds"] - loadgen_cores
    values = cpu_costs(counts, mb_per_s, records_per_s) | {
        "ok": report["ok"],
        "overloaded": int(report["overloaded"] and report["failures"]["count"] == 1),
        "max_ms": report["latency"]["max_ms"],
        "request_kib": report["bytes"] / report["requests"] / 1024,
        "written_per_byte": statistics.mean(written_mb) / mb,
        "max_written_per_byte": max(written_mb) / mb,
        "faults_per_gb": counts["faults"] / len(deployment.nodes) / mb * 1e3,
        "loadgen_cores": loadgen_cores,
        "others_busy": round(max(0.0, other_cores) / counters.CPUS, 2),
    }
    for name in ("p50_ms", "p99_ms"):
        values[name] = report["latency"][name]
        values[f"end_to_end_{name}"] = (report["end_to_end"] or {}).get(name)
    if "device_io" in counts:
        mb_on_device = mb * (1 if deployment.rig.is_emulated else len(deployment.nodes))
        values["device_written_per_byte"] = counts["device_written"] / 1e6 / mb_on_device
        values["device_flushes_per_mb"] = counts["device_flushes"] / mb_on_device
        values["device_iops"] = counts["device_io"] / counts["seconds"]
    return values


def timed_load(run: Run, work: events.Work | None) -> Values:
    """Measures the second half of a load. With `work`, the measurement lasts as long as that work."""
    deployment = run.deployment
    values: Values = {}
    readings: list[tuple[int, Totals]] = []
    work_s: Future[float] | None = None
    to_pause = [deployment.spare_node()] if run.case.event == "sick" else []

    def on_second(second: int) -> bool:
        nonlocal work_s
        if to_pause:
            during_load.enter_context(pausing(deployment.process(to_pause.pop()), PAUSE_S, PAUSE_PERIOD_S))
        if not readings and second >= run.half_s:
            readings.append((second, read_totals(deployment)))
            values["cache_share"] = cache_share(deployment)
            if work:
                work_s = events.in_background(lambda: events.timed(work))
        elif len(readings) == 1 and (work_s.done() if work_s else second >= 2 * run.half_s):
            # The counts end with the load, because the work after it is for earlier bytes.
            readings.append((second, read_totals(deployment)))
            return work is not None
        return False

    with contextlib.ExitStack() as during_load:
        if run.case.event == "neighbor":
            during_load.enter_context(events.neighbor(run, values))
        report = run.load(run.half_s, MAX_WAIT_SECONDS if work else run.half_s, on_second)
    if len(readings) < 2:
        raise Failure("the load ended before its measurement")
    (first, before), (last, after) = readings
    values |= load_values(deployment, report, counters.difference(after, before), range(first + 1, last + 1))
    if work_s:
        values["work_s"] = work_s.result()
        values["work_mb_per_s"] = deployment.options.backlog_gb * 1e3 / work_s.result()
    if run.case.has_retention:
        values["data_mb"] = stored_mb(deployment)
    if run.case.event == "sick":
        delayed = [round(row["second"]) for row in report["series"] if (row["p99_ms"] or 0) >= PAUSE_S * 500]
        values["delayed_until_s"] = max(delayed, default=0)
    return values


def crash(run: Run) -> Values:
    """Kills all nodes under load and restarts them. With +failover, kills one node, which stays down."""
    deployment = run.deployment
    values: Values = {}

    def on_second(second: int) -> bool:
        if not values and second >= run.half_s:
            values["ok"] = True
            if run.case.event == "failover":
                deployment.cluster.kill(deployment.spare_node().id)
            else:
                values["restart_s"] = deployment.restart()
        return False

    report = run.load(0, run.half_s + 2, on_second)
    gaps = [gap["to_s"] - gap["from_s"] for gap in report["gaps"]]
    return values | {"ok": report["ok"] and "ok" in values, "gap_s": max(gaps, default=None)}


def java_producer(run: Run) -> Values:
    """Runs Kafka's producer tool without a rate limit, and with the producer's default settings."""
    deployment = run.deployment
    records = deployment.options.java_records
    run.create_used_topic(f"{PREFIX}-java", run.partitions())
    # Without a payload file, the tool spends most of its time generating random bytes.
    payload = deployment.first.folder / "payload"
    payload.write_text(os.urandom(JAVA_RECORD_BYTES // 2).hex())
    words = (f"--bootstrap-server 127.0.0.1:{deployment.first.port} --topic {PREFIX}-java --num-records {records} "
             f"--throughput -1 --payload-file {payload.name}")
    jvm = java(f"{tools.kafka_jars(deployment.options.kafka_version)}/*", ["-Duser.language=en"])
    before = counters.machine()
    tool = subprocess.run([*jvm, "org.apache.kafka.tools.ProducerPerformance", *words.split()], cwd=payload.parent,
                          stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=MAX_WAIT_SECONDS)
    stolen_share = counters.machine_share("stolen", counters.difference(counters.machine(), before))
    run.save(".txt", tool.stdout.replace(f"{payload.parent}/", ""))
    summary = re.search(rf"^{records} records sent, ([\d.]+) records/sec.* (\d+) ms 50th.* (\d+) ms 99th",
                        tool.stdout, re.M)
    if tool.returncode or not summary:
        raise Failure(f"Kafka's producer tool has failed: {tool.stdout[-1000:]}")
    return {"ok": True, "mb_per_s": float(summary[1]) * JAVA_RECORD_BYTES / 1e6, "p50_ms": float(summary[2]),
            "p99_ms": float(summary[3]), "stolen_share": stolen_share}


def paper_consumer(run: Run) -> Values:
    """Reads new messages again and again."""
    deployment = run.deployment
    topic = f"--topic {PREFIX}-paper"
    prepare(deployment, f"produce {topic} --create {run.partitions()} {run.topic_flags()} --retry "
                        f"{PRODUCERS['paper-consumer']} --records {PAPER_BACKLOG_RECORDS}")
    size = PAPER_PREFETCH * PAPER_BYTES
    words = f"consume {topic} --until-end --connections 1 --max-bytes {size} --partition-max-bytes {size}"
    before = read_totals(deployment)
    passes = [prepare(deployment, words)]
    while time.monotonic() < before["seconds"] + run.half_s:
        passes.append(prepare(deployment, words))
    return paper_values(counters.difference(read_totals(deployment), before), sum(it["records"] for it in passes),
                        statistics.harmonic_mean(it["records_per_s"] for it in passes))


def paper_values(counts: Totals, records: int, records_per_s: float) -> Values:
    """`counts` include the time in which a client starts, but its own rate does not."""
    values = cpu_costs(counts | {"seconds": records / records_per_s}, records_per_s * PAPER_BYTES / 1e6, records_per_s)
    return values | {"stolen_share": counters.machine_share("stolen", counts)}


def create_many(run: Run) -> list[str]:
    """Creates the case's partitions. Returns the topics with the first tenth, which each hold a record."""
    total = run.partitions()
    used = []
    for first in range(0, total, PARTITIONS_PER_TOPIC):
        topic = f"{PREFIX}-{first}"
        count = min(total - first, PARTITIONS_PER_TOPIC)
        if first < total / 10:
            run.create_used_topic(topic, count)
            used.append(topic)
        else:
            run.deployment.create_topic(topic, count, run.topic_configs)
    topics = run.deployment.partitions()
    run.deployment.wait_until("the new partitions", lambda: run.deployment.all_answer(topics))
    return used


def restart(run: Run) -> Values:
    deployment = run.deployment
    used = create_many(run)
    records = round(deployment.options.backlog_gb * 1e9 / 1024 / len(used))
    for topic in used:
        prepare(deployment, f"produce --topic {topic} {PRODUCERS['produce-large']} --records {records}")
    restart_s = deployment.restart()
    return {"ok": True, "restart_s": restart_s, "resident_mib": deployment.cluster.nodes[1].memory()}


def rejoin(run: Run) -> Values:
    """Kills a node of an idle cluster, and starts it again once it has left all ISRs."""
    deployment = run.deployment
    cluster = deployment.cluster
    create_many(run)

    def under_replicated() -> float:
        running = [node for node in deployment.nodes if node.id in cluster.running()]
        return sum(node.metrics("under_replicated_partitions")[0] for node in running)

    def wait_until_in_sync() -> None:
        is_ready = lambda: all(node.http_get("ready?in-sync=1") for node in deployment.nodes)
        deployment.wait_until("full ISRs", lambda: is_ready() and under_replicated() == 0, interval_s=0.1)

    unfenced_s = []
    in_sync_s = []
    wait_until_in_sync()
    for _ in range(REJOINS):
        node = deployment.spare_node()
        cluster.kill(node.id)
        deployment.wait_until("the removal from all ISRs", lambda: under_replicated() == run.partitions(), 0.1)
        begun = time.monotonic()
        cluster.start(node.id)
        deployment.wait_until("the unfencing", lambda: deployment.first.known_brokers() == len(deployment.nodes))
        unfenced_s.append(time.monotonic() - begun)
        wait_until_in_sync()
        in_sync_s.append(time.monotonic() - begun)
    return {"ok": True, "unfenced_s": statistics.median(unfenced_s), "in_sync_s": statistics.median(in_sync_s)}


def quick_start(run: Run) -> Values:
    """Follows the quick start of README.md, and returns the size of the data directory."""
    deployment = run.deployment
    for command in ["create", "produce", "consume"]:
        subprocess.run([deployment.binary, "topic", command, "greetings", "-b", f"127.0.0.1:{deployment.first.port}"],
                       input=b"hello\n", stdout=subprocess.DEVNULL, check=True)
    prepare(deployment, "run")
    deployment.wait_until_freed("loadgen-")
    return {"ok": True, "data_mb": stored_mb(deployment)}


PROCEDURES = {"java-producer": java_producer, "paper-consumer": paper_consumer, "restart": restart, "rejoin": rejoin,
              "quick-start": quick_start}


def measure(run: Run) -> Values:
    case = run.case
    options = run.deployment.options
    work = None
    if case.event in events.WORK_ON_BACKLOG:
        work = events.WORK_ON_BACKLOG[case.event](run)
    elif case.rate and not options.empty_cache:
        run.fill_cache()
    counters.wait_for_quiet(options.quiet_seconds)
    if case.workload in PROCEDURES:
        return PROCEDURES[case.workload](run)
    return crash(run) if case.event in ("kill", "failover") else timed_load(run, work)
