"""Describes the machine, the programs and the flags, which must be the same for all results of one folder."""

import contextlib
import hashlib
import json
import platform
import re
import subprocess
import time
from pathlib import Path

from brokers import Failure
from tools import kafka_jars, run

from .cases import parse, server_of
from .counters import CPUS, MACHINE_MEMORY
from .disks import Disk
from .options import Options
from .queues import VERSIONS
from .results import VOID_RULE, Results
from .rounds import Step


def describe_binary(path: Path) -> str:
    digest = hashlib.sha256(path.read_bytes()).hexdigest()[:16]
    is_static = "=>" not in subprocess.run(["ldd", path], capture_output=True, text=True).stdout
    linkage = "static" if is_static else "dynamically linked, so not the packaged build"
    return f"{run(path, '--version').split()[1]}, {linkage}, SHA-256 {digest}"


def describe(options: Options, steps: list[Step]) -> dict[str, object]:
    servers = {server_of(name) for step in steps for name in step.contestants}
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    filesystem = run("findmnt", "-n", "-o", "FSTYPE", "-T", options.data).split()[-1]
    flags = [*options.flags, *([f"--memory {options.memory_mib}MiB"] if options.memory_mib else [])]
    setup: dict[str, object] = {
        "Machine": f"{CPUS} × {model[1] if model else platform.machine()}, {MACHINE_MEMORY / 2**30:.0f} GiB, "
                   f"Linux {platform.release().split('-')[0]}, {filesystem}",
        "Corelog": describe_binary(options.binaries["new"]),
        "Archive": Path(options.build).name if options.build.endswith(".tar.gz") else "none",
        "Corelog's settings": " ".join(flags) or "the defaults, with the scrub on",
    }
    if "base" in servers:
        setup["Base"] = describe_binary(options.binaries["base"])
    if "kafka" in servers:
        kafka_jars(options.kafka_version)  # A run on a volume has no network for the download.
        jvm = run("java", "--version").splitlines()[0]
        setup["Kafka"] = f"{options.kafka_version}, {jvm}, 1 GiB of heap, and the page cache"
    if "rabbitmq" in servers:
        setup["RabbitMQ"] = f"{VERSIONS['rabbitmq']}, with PerfTest {VERSIONS['perf-test']}"
    if "activemq" in servers:
        setup["ActiveMQ"] = f"Classic {VERSIONS['activemq']}, with its performance module {VERSIONS['activemq-perf']}"
    return setup | {
        "loadgen": describe_binary(options.loadgen),
        "Rounds": options.rounds,
        "Seconds per saturated run": options.seconds,
        "Records per run of Kafka's tool": options.java_records,
        "GB of a backlog": options.backlog_gb,
        "Cache before a run at a fixed rate": "empty" if options.empty_cache else "full",
        **VOID_RULE,
        "Maximum attempts": options.max_attempts,
    }


def open_results(options: Options, steps: list[Step]) -> Results:
    """Saves the setup before the first run. Fails if the folder has results of another setup."""
    setup = describe(options, steps)
    path = options.out / "setup.json"
    if path.exists():
        saved = json.loads(path.read_text())
    else:
        with contextlib.ExitStack() as cleanup:
            disk_mb_per_s = Disk(options, parse("simple").rig, cleanup).durable_mb_per_s()
        saved = {"Date": time.strftime("%F"), "Local disk": f"{disk_mb_per_s:,.0f} MB/s of durable writes"}
    for name, value in setup.items():
        if saved.setdefault(name, value) != value:
            raise Failure(f"{name} is '{value}', but {options.out} has results for '{saved[name]}'; give another --out")
    (options.out / "raw").mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(saved, indent=1, ensure_ascii=False) + "\n")
    return Results(options.out)
