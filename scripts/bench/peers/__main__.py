"""Compares Corelog with Kafka, RabbitMQ, ActiveMQ and NATS JetStream, and writes raw data, charts and a report."""

import argparse
import hashlib
import os
import platform
import re
import shutil
import signal
import sys
import tempfile
import time
from pathlib import Path

import bench
import binaries

from . import install, report
from .logs import Logs
from .processes import run_client
from .results import Section
from .runner import FAILURES, Runner, describe
from .sections import PLANS

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# Disk space for the queues, journals and record headers, in addition to --max-gb for both Corelog and Kafka.
EXTRA_GB = 8


def parse_options():
    parser = argparse.ArgumentParser(prog="bench-peers.sh", description=__doc__)
    add = parser.add_argument
    name = f"{time.strftime('%Y-%m-%d')}-{platform.machine()}-{bench.CPUS}cpus"
    add(
        "sections",
        nargs="*",
        metavar="SECTION",
        help=f"{', '.join(PLANS)} (all); replaces only these sections in --out",
    )
    add(
        "--out",
        type=Path,
        default=bench.ROOT / "bench-results" / name,
        help="results directory (bench-results/DATE-MACHINE)",
    )
    add("--data", type=Path, default=tempfile.gettempdir(), help="existing directory on the disk under test ($TMPDIR)")
    add("--rounds", type=int, default=3, help="runs per contestant and case (%(default)s)")
    add("--seconds", type=float, default=2, help="measured seconds per run, at most 30 (%(default)s)")
    add(
        "--warmup",
        type=float,
        default=60,
        help="seconds of warm-up for a new Kafka node; scales all warm-ups (%(default)s)",
    )
    add("--settle", type=float, default=1, help="maximum seconds to wait for idle CPUs before a run (%(default)s)")
    add(
        "--max-gb",
        type=float,
        default=16,
        help="maximum GB of records that Corelog and Kafka each store; "
        "a run ends early at a quarter of this (%(default)s)",
    )
    add("--memory", default="2GiB", help="--memory of each Corelog node (%(default)s)")
    add("--use", action="append", default=[], metavar="NAME=VERSION",
        help="use another version (" + ", ".join(map("=".join, install.VERSIONS.items())) + ")")
    add("--install", action="store_true", help="only install the peers and print the expected duration")
    add("--redraw", action="store_true", help="only redraw the report from the raw data in --out")
    options = parser.parse_args()
    if unknown := set(options.sections) - set(PLANS):
        parser.error(f"unknown section {unknown.pop()}; expected one of: {', '.join(PLANS)}")
    if options.rounds < 1 or not 0 < options.seconds <= 30:
        parser.error("--rounds must be at least 1, and --seconds must be above 0 and at most 30")
    for package, _, version in (use.partition("=") for use in options.use):
        if package not in install.VERSIONS or not version:
            parser.error(f"--use expects NAME=VERSION with one of: {', '.join(install.VERSIONS)}")
        install.VERSIONS[package] = version
    options.sections = [name for name in PLANS if name in (options.sections or PLANS)]
    return options


def filesystem(path):
    return run_client("findmnt", "-n", "-o", "FSTYPE", "-T", path).split()[-1]


def check_machine(options):
    binaries.require(binaries.BROKER, binaries.LOADGEN)
    if not options.data.is_dir() or filesystem(options.data) == "tmpfs":
        sys.exit(f"{options.data} is not a directory on a disk; choose another with --data")
    free, needed = shutil.disk_usage(options.data).free / 1e9, 2 * options.max_gb + EXTRA_GB
    if free < needed:
        sys.exit(
            f"{options.data} has {free:.0f} GB free, but the run needs {needed:.0f} GB; lower --max-gb or change --data"
        )
    replicas = 3 if "cluster" in options.sections else 1
    min_gb = 2 * replicas * bench.Corelog("corelog", memory=options.memory).cache_bytes() / 1e9
    if options.max_gb < min_gb:
        sys.exit(f"filling Corelog's cache needs a --max-gb of {min_gb:.1f}; raise it or lower --memory")


def environment(options):
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    commit = run_client("git", "-C", bench.ROOT, "describe", "--always", "--dirty", check=False).strip()
    digest = hashlib.sha256(Path(binaries.BROKER).read_bytes()).hexdigest()[:12]
    flags = " ".join(f"--{key.replace('_', '-')} {getattr(options, key):g}"
                     for key in ("rounds", "seconds", "warmup", "settle", "max_gb"))
    return {
        "Date": time.strftime("%Y-%m-%d"),
        "Machine": f"{bench.CPUS} × {model[1] if model else platform.machine()}, "
        f"{bench.MACHINE_MEMORY / 2**30:.0f} GiB, "
        f"Linux {platform.release().split('-')[0]}, {filesystem(options.data)}",
        "Corelog": f"checkout {commit}, binary SHA-256 {digest}, --memory {options.memory}",
        "Java": run_client("java", "--version").splitlines()[0] + ", 1 GiB heap per process, plus the page cache",
        "Command": f"scripts/bench-peers.sh {flags} --memory {options.memory}"
        + "".join(f" --use {use}" for use in options.use),
    }


def run_section(name, logs, options):
    """Runs and saves a section. Returns whether the section reached its end."""
    print(f"\n{PLANS[name].title}", flush=True)
    section = Section({"environment": environment(options), "cpus": bench.CPUS, "load_before": os.getloadavg()[0],
                       "incomplete": "interrupted", "contestants": {}, "cases": {}})
    path = options.out / "raw" / f"{name}.jsonl"
    try:
        PLANS[name].run(Runner(section, options), logs)
        section.header["incomplete"] = None
    except FAILURES as error:
        section.header["incomplete"] = describe(error)
        print(f"section {name} FAILED: {error}", file=sys.stderr)
        logs.close()
    finally:
        # An attempt that measured nothing does not replace earlier results.
        if not path.exists() or any(run["round"] for run in section.runs):
            section.save(path)
    return not section.header["incomplete"]


def handle_stop_signals(handler):
    for stop_signal in STOP_SIGNALS:
        signal.signal(stop_signal, handler)


def interrupt(*_):
    # A second Ctrl-C must not interrupt the cleanup.
    handle_stop_signals(signal.SIG_IGN)
    raise KeyboardInterrupt


def measure(options):
    """Runs the sections, stops all processes and deletes their data. Returns the exit status."""
    bench.LIBS = install.path("kafka")
    bench.DATA = Path(tempfile.mkdtemp(prefix="corelog-peers-", dir=options.data)).resolve()
    logs = Logs(options)
    handle_stop_signals(interrupt)
    try:
        completed = [run_section(name, logs, options) for name in options.sections]
        return 0 if all(completed) else 1
    except KeyboardInterrupt:
        return 130
    finally:
        handle_stop_signals(signal.SIG_IGN)
        logs.close()
        shutil.rmtree(bench.DATA, ignore_errors=True)
        handle_stop_signals(signal.SIG_DFL)


def main():
    options, status = parse_options(), 0
    if not options.redraw:
        for package in install.VERSIONS if "paper" in options.sections else ["kafka"]:
            install.path(package)
        first = next((name for name in options.sections if name != "pipelines"), None)
        minutes = {name: PLANS[name].expected_seconds(options, name == first) / 60 for name in options.sections}
        parts = ", ".join(f"{name} {value:.1f}" for name, value in minutes.items())
        print(f"expected duration: {sum(minutes.values()):.1f} minutes ({parts})")
        if options.install:
            return 0
        check_machine(options)
        status = measure(options)
    report.write(options.out)
    print(f"report: {options.out / 'report.html'}")
    return status


if __name__ == "__main__":
    sys.exit(main())
