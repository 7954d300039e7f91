"""Runs loadgen against a deployment: for a measurement, to prepare one, or to warm a broker up."""

import json
import math
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from brokers import Failure

from . import counters
from .cases import PAPER_BATCHES, PIPELINES, PROCEDURES, PRODUCERS, Case, parse
from .deployments import PREFIX, Deployment

DEFAULT_PARTITIONS = 12
MIN_FREE_BYTES = 2e9
# A JVM counts as warm once its compiler threads use less than this share of a CPU.
MAX_WARM_JIT_CORES = 0.05

# The JSON result of loadgen.
Report = dict[str, Any]
# Called after each second of load, with the number of that second. True ends the load.
OnSecond = Callable[[int], bool]


def loadgen(deployment: Deployment, words: str, on_second: OnSecond = lambda _: False) -> Report:
    """Returns the report, also of a failed run. Raises Failure if there is none, or if the run stores too much."""
    options = deployment.options
    node = deployment.first
    connection = ["-b", f"127.0.0.1:{node.port}"]
    if deployment.rig.has_tls:
        connection = ["-b", f"127.0.0.1:{node.tls_port}", "--tls-ca", f"{deployment.certificates}/ca.pem"]
    usage = shutil.disk_usage(node.folder)
    min_free = max(min(MIN_FREE_BYTES, usage.total / 20), usage.free - options.max_run_gb * 1e9)
    output = ""
    is_ending = False
    with tempfile.TemporaryDirectory(dir=options.data) as folder:
        path = Path(folder, "report.json")
        with subprocess.Popen([str(options.loadgen), *words.split(), *connection, "--json", str(path)],
                              stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True) as process:
            try:
                for line in process.stdout or []:
                    output += line
                    if is_ending or not (progress := re.match(r" *(\d+) s .* records/s .* in flight", line)):
                        continue
                    if shutil.disk_usage(node.folder).free < min_free:
                        raise Failure("the run has reached --max-run-gb or nearly filled the disk; lower --seconds")
                    if is_ending := on_second(int(progress[1])):
                        process.send_signal(signal.SIGINT)
            except BaseException:
                process.kill()
                raise
        if not path.exists() or not path.stat().st_size:
            raise Failure(f"loadgen wrote no report: {output[-1000:]}")
        # Keep local paths out of published results.
        text = path.read_text().replace(f"{options.data}/", "").replace(str(options.loadgen), "loadgen")
    report: Report = json.loads(text)
    if not report["ok"]:
        print("loadgen:", *report["failures"]["first"][:3], sep="\n  ", file=sys.stderr)
    return report


def prepare(deployment: Deployment, words: str) -> Report:
    """Runs loadgen outside a measurement, where it must pass."""
    report = loadgen(deployment, words)
    if not report["ok"]:
        raise Failure(f"`loadgen {words}` has failed")
    return report


@dataclass
class Run:
    """One run of a case on Corelog or Kafka."""

    deployment: Deployment
    case: Case
    topic_configs: list[str]
    # The length of the warm-up, and also of the measurement.
    half_s: int
    # The file for the client's own report, without its suffix.
    raw: Path | None = None

    def topic_flags(self) -> str:
        configs = "".join(f" --topic-config {config}" for config in self.topic_configs)
        return f"--replication-factor {len(self.deployment.nodes)}{configs}"

    def partitions(self) -> int:
        """Returns the partition count of a workload that has none of its own."""
        return self.case.partitions or (1 if self.case.workload in PAPER_BATCHES else DEFAULT_PARTITIONS)

    def create_used_topic(self, topic: str, partitions: int) -> None:
        """Also writes a record to each partition. Kafka opens its logs only after it has responded."""
        prepare(self.deployment, f"produce --topic {topic} --create {partitions} {self.topic_flags()} --retry "
                                 f"--records {partitions} --batch-records 1 --timeout 2m "
                                 f"--connections {len(self.deployment.nodes)}")

    def fill_cache(self) -> None:
        """Writes more than Corelog's tail cache holds. The topic remains, so later records have to evict it."""
        if self.deployment.is_corelog:
            records = math.ceil(1.2 * self.deployment.cache_bytes() / 1024)
            prepare(self.deployment, f"produce --topic {PREFIX}-filler --create {4 * counters.CPUS} "
                                     f"{self.topic_flags()} {PRODUCERS['produce-large']} --records {records}")

    def save(self, suffix: str, text: str) -> None:
        if self.raw:
            self.raw.with_name(self.raw.name + suffix).write_text(text)

    def load(self, warm_up_s: int, duration_s: int, on_second: OnSecond = lambda _: False) -> Report:
        """Runs the case's workload. Its topics remain."""
        case = self.case
        if case.workload in PIPELINES:
            # A limit on the volume would shorten the warm-up, so `loadgen` above limits the disk usage instead.
            words = (f"run {case.workload} --rate {case.rate or 0} --set maxBytes=0 --set autoSize=false "
                     f"--prefix {PREFIX} --keep-topics {self.topic_flags()}")
            words += f" --set partitionsPerTopic={case.partitions}" if case.partitions else ""
            words += f" --set payload=text --set compression={case.codec}" if case.codec else ""
        else:
            topic = f"{PREFIX}-{time.time_ns()}"
            self.create_used_topic(topic, self.partitions())
            words = f"produce {PRODUCERS[case.workload]} --topic {topic} --retry"
            words += f" --rate {case.rate}" if case.rate else ""
            words += f" --payload text --compression {case.codec}" if case.codec else ""
        words += f" --warmup {warm_up_s}s --duration {duration_s}s --ignore-free-space"
        report = loadgen(self.deployment, words, on_second)
        self.save(".json", json.dumps(report, indent=1) + "\n")
        return report


def warm_up_cases(cases: list[Case]) -> list[Case]:
    """Returns loads that make a JVM compile the code that `cases` need."""
    names = []
    for case in cases:
        workload = "throughput" if case.workload in PROCEDURES else case.workload
        # The cloud volume is too small for a saturated Kafka.
        if not case.rig.is_emulated:
            names.append(f"{workload}+{case.codec}" if case.codec else workload)
        # Saturation gives few and large requests, which leave the code for each request cold.
        if case.rate:
            names.append(f"{workload}@{case.rate}")
        # Single records reach the compiler's thresholds soonest, and need little space.
        if workload in PRODUCERS:
            names.append("produce-single")
    # Creating and deleting 2,000 partitions takes longer than a step. Each run also has a warm-up of its own.
    names = [name for name in names if not name.startswith("many-partitions")] or names or ["throughput@20k"]
    return [parse(name) for name in dict.fromkeys(names)]


def warm_up_kafka(kafka: Deployment, cases: list[Case]) -> None:
    """Runs loads in turn, until a pass gains at most 2 % and the compiler is nearly idle."""
    loads = warm_up_cases(cases)
    max_seconds = kafka.options.warm_up_seconds
    step_s = max(1, round(min(15, max_seconds) / len(loads)))
    # JVMs that share a CPU compile more slowly.
    end = time.monotonic() + max_seconds * math.ceil(len(kafka.nodes) / counters.CPUS)
    rates: list[float] = []
    is_warm = False

    def mb_per_s(case: Case) -> float:
        report = Run(kafka, case, [], step_s).load(0, step_s)
        if not report["ok"] and not report["overloaded"]:
            raise Failure("kafka has failed during its warm-up")
        kafka.delete_topics()
        return float(report["mb_per_s"] or 1e-3)

    while not is_warm and (begun := time.monotonic()) < end:
        compiled = sum(map(counters.compiler_seconds, kafka.pids()))
        rates.append(statistics.geometric_mean(map(mb_per_s, loads)))
        jit_cores = (sum(map(counters.compiler_seconds, kafka.pids())) - compiled) / (time.monotonic() - begun)
        is_warm = len(rates) > 1 and rates[-1] <= 1.02 * rates[-2] and jit_cores < MAX_WARM_JIT_CORES
    print(f"kafka is {'' if is_warm else 'NOT YET '}warm; MB/s:", *map(round, rates), flush=True)
