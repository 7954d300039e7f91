"""Runs the soak. soak.sh describes the options and sets the environment."""

import argparse
import contextlib
import hashlib
import os
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import traceback
from dataclasses import dataclass
from pathlib import Path

import checks
import report
from brokers import eventually
from cluster import MIRROR_NAME, SoakCluster
from faults import Faults, select
from load import Load
from monitor import Metrics, Monitor, deleted_files
from network import MIRROR, NODES

# The mirror stays connected after the clients have ended.
MAX_REMAINING_CONNECTIONS = 10
# Estimates the length of a run of selected faults.
TYPICAL_FAULT_S = 45
STOP_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)


@dataclass
class Options:
    seconds: float
    seed: int
    load: float
    gap_s: float
    # The faults that replace the random schedule.
    faults: tuple = ()

    @property
    def long_lived(self):
        return NODES[self.seed % len(NODES)]

    @property
    def disk_node(self):
        """The node whose disk can be slowed."""
        return NODES[(self.seed + 1) % len(NODES)]

    @property
    def retention_s(self):
        """The logs reach their final size within the warm-up. A consumer that lags by more fails the run."""
        return min(600, max(120, self.seconds / 6))


def install_binary(work):
    """Returns a private copy of the broker, which a build during the run cannot replace."""
    if archive := os.environ.get("ARCHIVE"):
        member = ["--strip-components=3", "--wildcards", "*/usr/bin/corelog"]
        subprocess.run(["tar", "-xzf", archive, "-C", work, *member], check=True)
    else:
        shutil.copy(os.environ["BROKER"], work / "corelog")
    return work / "corelog"


def describe(binary):
    version = subprocess.check_output([binary, "--version"], text=True).splitlines()[0]
    origin = Path(os.environ.get("ARCHIVE", "")).name or "not packaged"
    return f"{version}, {origin}, SHA-256 {hashlib.sha256(binary.read_bytes()).hexdigest()[:16]}"


def unreleased(connections, deleted):
    """Describes the descriptors that a node should have closed after the load."""
    is_clean = connections <= MAX_REMAINING_CONNECTIONS and not deleted
    return "" if is_clean else f"{connections:.0f} client connections and {deleted} deleted files are open. "


def audit(cluster, audits):
    """Checks the servers after the load, and shuts the nodes down."""

    def unreleased_by(node):
        if not (page := cluster.get(node, "/metrics")):
            return f"node {node} serves no metrics. "
        deleted = deleted_files(cluster.nodes[node].process.pid, cluster.data(node))
        return unreleased(Metrics(page).total("connections"), deleted)

    def are_released():
        audits["descriptors released"] = "".join(map(unreleased_by, cluster.nodes))
        return not audits["descriptors released"]

    def problem(words, nodes):
        result = cluster.attempt(words, nodes)
        return f"status {result.returncode}: {(result.stdout + result.stderr)[-300:]}" if result.returncode else ""

    eventually(are_released, 60, 1)
    cluster.run(f"mirror sync {MIRROR_NAME} --timeout 180s", [MIRROR])
    audits["mirror verify"] = problem(f"mirror verify {MIRROR_NAME}", [MIRROR])
    audits["remote verify"] = problem("remote verify", NODES)
    for node in cluster.nodes.values():
        node.shut_down()
    folders = [cluster.data(node).relative_to(cluster.work) for node in cluster.nodes]
    audits["log verify"] = "".join(problem(f"log verify {folder}", []) for folder in folders)
    panicked = [it.log.name for it in cluster.nodes.values() if b"panicked at" in it.log.read_bytes()]
    audits["no panic"] = ", ".join(panicked)


def handle_stop_signals(handler):
    for it in STOP_SIGNALS:
        # A signal that `nohup` has disabled stays disabled.
        if signal.getsignal(it) != signal.SIG_IGN:
            signal.signal(it, handler)


def abort(number, _frame):
    """Ends the run. A further signal must not interrupt the cleanup or the report."""
    handle_stop_signals(signal.SIG_IGN)
    sys.exit(signal.Signals(number).name)


def soak(work, out, results):
    (work / "logs").mkdir()
    binary = install_binary(work)
    results.build = describe(binary)
    with contextlib.ExitStack() as cleanup:
        cluster = SoakCluster(binary, work, results.options, cleanup)
        load = Load(cluster, results.options)
        with Monitor(cluster, load, results) as monitor:
            faults = Faults(cluster, load.streams, monitor, results.options)
            monitor.wait_for_progress(0)
            # The samples after a recovery are not calm, so the plotting does not affect the trends.
            faults.run(after_recovery=lambda: report.write_interim(out, results, monitor.now()))
            faults.finale()
            monitor.wait_for_progress(max(monitor.now(), results.options.retention_s))
        monitor.say("stop the producers, and verify the remaining records")
        try:
            load.finish()
        finally:
            monitor.read_reports()
        audit(cluster, results.audits)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("hours", type=float, nargs="?", default=2)
    hours = parser.parse_args().hours
    selected = select(os.environ.get("FAULTS", "").split())
    options = Options(
        seconds=len(selected) * TYPICAL_FAULT_S if selected else hours * 3600,
        faults=selected,
        seed=int(os.environ.get("SEED") or random.randrange(10**9)),
        load=float(os.environ.get("LOAD") or 1),
        gap_s=float(os.environ.get("GAP_SECONDS") or 40),
    )
    out = Path(os.environ["OUT"])
    out.mkdir(parents=True, exist_ok=True)
    os.environ["CHECKER"] = os.path.abspath(os.environ["CHECKER"])
    work = Path(tempfile.mkdtemp(prefix="corelog-soak-")).resolve()
    print(f"seed {options.seed}: {options.seconds / 60:g} min in {work}; node {options.long_lived} is long-lived")
    results = checks.Results(options)
    began = time.monotonic()
    cpu_before_s = sum(os.times()[:4])
    trace = ""
    try:
        soak(work, out, results)
    except BaseException as error:  # An interrupted run gets a report too.
        trace = traceback.format_exc()
        results.failures.append(f"the run was aborted: {error!r}".replace(str(work), "."))
    handle_stop_signals(signal.SIG_IGN)
    results.cpus = (sum(os.times()[:4]) - cpu_before_s) / (time.monotonic() - began)

    verdicts = checks.verdicts(results)
    # The report comes first, because printing fails if the terminal or the pipe is gone.
    report.write(out, results, verdicts)
    print(trace, end="", file=sys.stderr)
    for it in verdicts:
        print(f"{it.result:10}  {it.name}: {it.details}")
    print(f"the report is in {out}")
    has_failed = any(it.passed is False for it in verdicts)
    if has_failed:
        print(f"the logs and the data are in {work}")
    else:
        shutil.rmtree(work)
    print(f"soak: {checks.tally(verdicts)}")
    return int(has_failed)


if __name__ == "__main__":
    handle_stop_signals(abort)
    sys.exit(main())
