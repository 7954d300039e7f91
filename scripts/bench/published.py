"""Implements `bench.sh published`: runs the cases of a release's benchmark that its folder does not have yet."""

import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import time
import traceback
from pathlib import Path

import bench
import binaries
import published_report
import sustained
from bench import DATA, OUT, ROUNDS, RUN_GB
from brokers import exit_on_sigterm
from published_report import CASES, SETUP


def output(*words):
    return subprocess.check_output(words, text=True).strip()


def describe_binary(path):
    digest = hashlib.sha256(Path(path).read_bytes()).hexdigest()[:16]
    is_static = "=>" not in subprocess.run(["ldd", path], capture_output=True, text=True).stdout
    linkage = "static" if is_static else "dynamically linked, so not the packaged build"
    return f"{output(path, '--version').split()[1]}, {linkage}, SHA-256 {digest}"


def describe_setup():
    """Returns the facts that must be the same for all results of one folder."""
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text())
    filesystem = output("findmnt", "-n", "-o", "FSTYPE", "-T", DATA).split()[-1]
    kafka = next(Path(bench.LIBS).glob("kafka-server-[0-9]*.jar")).stem.removeprefix("kafka-server-")
    changes = [f"{name}={os.environ[name]}" for name in ("MEMORY", "NEW_FLAGS") if os.environ.get(name)]
    return {
        "Machine": f"{bench.CPUS} × {model[1] if model else platform.machine()}, "
                   f"{bench.MACHINE_MEMORY / 2**30:.0f} GiB, Linux {platform.release().split('-')[0]}, {filesystem}",
        "Corelog": describe_binary(binaries.BROKER),
        "Archive": Path(os.environ.get("ARCHIVE") or "none").name,
        "Previous release": describe_binary(sustained.BASE),
        "Corelog's settings": " ".join(changes) or "the defaults, with the scrub on",
        "Kafka": f"{kafka}, {output('java', '--version').splitlines()[0]}, 1 GiB of heap, and the page cache",
        "loadgen": describe_binary(binaries.LOADGEN),
        "Rounds": ROUNDS,
        "Seconds per run": sustained.RUN_SECONDS,
    }


def record_setup():
    """Saves the setup, or exits if the folder has results of another setup."""
    setup = describe_setup()
    if not SETUP.exists():
        SETUP.write_text(json.dumps({"Date": time.strftime("%F")} | setup, indent=1, ensure_ascii=False) + "\n")
    saved = json.loads(SETUP.read_text())
    for name, value in setup.items():
        if saved[name] != value:
            sys.exit(f"{name} is '{value}', but the results in {OUT} are for '{saved[name]}'; give another OUT")


def main(names):
    if unknown := [name for name in names if name not in CASES]:
        sys.exit(f"unknown case {unknown[0]}; expected report, or any of {', '.join(CASES)}")
    binaries.require(binaries.BROKER, binaries.LOADGEN, sustained.BASE)
    for folder in (OUT, DATA):
        folder.mkdir(parents=True, exist_ok=True)
    if (free_gb := shutil.disk_usage(DATA).free / 1e9) < RUN_GB + 2:
        sys.exit(f"{DATA} has {free_gb:.0f} GB free; expected {RUN_GB + 2:.0f}. Free some space, or lower RUN_GB")
    record_setup()
    bench.prepare(f"{sustained.RUN_SECONDS} s, of which the second half counts")
    results = sustained.Results()
    names = names or [name for name in CASES if not published_report.Report().is_complete(name)]
    steps = [sustained.Step(sustained.Case(name), CASES[name].contestants, ROUNDS) for name in names]
    # The rounds of a case must alternate, so an unfinished case starts again.
    results.rows = [row for row in results.rows if row["workload"] not in names]
    print("cases to run:", *names or ["none"], flush=True)
    is_aborted = False
    try:
        for group in sustained.by_setup(steps):
            try:
                sustained.run(group, results)
            except Exception:  # The next group has its own volume and brokers.
                traceback.print_exc()
                is_aborted = True
    finally:
        shutil.rmtree(DATA, ignore_errors=True)
        is_valid = published_report.write()
    return is_valid and not is_aborted


if __name__ == "__main__":
    exit_on_sigterm()
    sys.exit(0 if main(sys.argv[1:]) else 1)
