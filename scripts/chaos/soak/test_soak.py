"""Runs three nodes with TLS, ACLs and all features under faults, and checks for data loss, stalls, leaks and slowdown.

engine/docs/testing.md describes the clients, the faults and the checks. The first violation ends the run. A run of less
than an hour reports the trends but does not check them. Needs FUSE, loop devices, and 7 GB of disk below TMPDIR.

    SOAK_HOURS=1 scripts/test.sh scripts/chaos/soak -m nightly -x -s   # the self-test, then the soak

    SOAK_HOURS  duration of `test_soak` (2; fractions such as 0.05 are allowed)
    ARCHIVE     release archive from server/deploy/build.sh with the binary under test (BROKER instead)
    OUT         folder of the report (target/soak/DATE-TIME)
    LOAD        factor for the rates of the clients (1, which is about 1 MB/s)
    CHECKER     the check-history program of engine/checker (a new build)
"""

import contextlib
import hashlib
import os
import shutil
import signal
import subprocess
import time
from pathlib import Path

import pytest
import tools
from brokers import eventually
from chaos.soak import checks
from chaos.soak.cluster import MIRROR_NAME, SoakCluster
from chaos.soak.faults import ALL, GRAY, Faults
from chaos.soak.load import Load, history_checker, java_class_path
from chaos.soak.monitor import Metrics, Monitor, deleted_files
from chaos.soak.network import MIRROR, NODES
from chaos.soak.options import Options

HOURS = float(os.environ.get("SOAK_HOURS") or 2)
LOAD = float(os.environ.get("LOAD") or 1)
# The time from a recovery to the next fault. The trends need at least 30 s.
GAP_S = 40
SHORT_GAP_S = 3
SELECTIONS = {"all": ALL, "gray": GRAY} | {name: (name,) for name in ALL}
# The mirror stays connected after the clients have ended.
MAX_REMAINING_CONNECTIONS = 10
# Estimates the length of a run of selected faults.
TYPICAL_FAULT_S = 45
STOP_SIGNALS = (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)


@pytest.fixture(scope="session")
def binary(request, tmp_path_factory):
    """A private copy of the broker, which a build during the run cannot replace."""
    folder = tmp_path_factory.mktemp("soak-binary")
    if archive := os.environ.get("ARCHIVE"):
        member = ["--strip-components=3", "--wildcards", "*/usr/bin/corelog"]
        subprocess.run(["tar", "-xzf", archive, "-C", folder, *member], check=True)
    else:
        shutil.copy(request.getfixturevalue("corelog"), folder / "corelog")
    return folder / "corelog"


@pytest.fixture(scope="session")
def client_variables():
    """Installs the tools, and returns the environment variables of the client programs."""
    tools.debian("mkfs.ext4:e2fsprogs")
    tools.conda("minio", "minio-server")
    return {"CLASSPATH": java_class_path(), "CHECKER": history_checker()}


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
    raise KeyboardInterrupt(signal.Signals(number).name)


def run_servers_and_faults(binary, work, results, after_recovery):
    (work / "logs").mkdir()
    with contextlib.ExitStack() as cleanup:
        cluster = SoakCluster(binary, work, results.options, cleanup)
        load = Load(cluster, results.options)
        with Monitor(cluster, load, results) as monitor:
            faults = Faults(cluster, load.streams, monitor, results.options)
            monitor.wait_for_progress(0)
            # The samples after a recovery are not calm, so the plotting does not affect the trends.
            faults.run(after_recovery=lambda: after_recovery(monitor.now()))
            faults.finale()
            monitor.wait_for_progress(max(monitor.now(), results.options.retention_s))
        monitor.say("stop the producers, and verify the remaining records")
        try:
            load.finish()
        finally:
            monitor.read_reports()
        audit(cluster, results.audits)


@pytest.fixture
def soak(binary, client_variables, isolated, cleanup, tmp_path, monkeypatch):
    """Returns the function that runs a soak with some options, writes its report, and requires its verdicts."""
    from chaos.soak import report  # Matplotlib would slow the collection down.

    for name in [it for it in os.environ if it.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    for name, value in client_variables.items():
        monkeypatch.setenv(name, value)
    for it in STOP_SIGNALS:
        cleanup.callback(signal.signal, it, signal.getsignal(it))
    work = tmp_path.resolve()
    out = Path(os.environ.get("OUT") or tools.TARGET / "soak" / time.strftime("%F-%H%M%S"))
    out.mkdir(parents=True, exist_ok=True)

    def run(options):
        print(f"{options.seconds / 60:g} min in {work}; node {options.long_lived} is long-lived")
        results = checks.Results(options)
        results.build = describe(binary)
        began = time.monotonic()
        cpu_before_s = sum(os.times()[:4])
        handle_stop_signals(abort)
        try:
            run_servers_and_faults(binary, work, results, lambda now_s: report.write_interim(out, results, now_s))
        except BaseException as error:  # An interrupted run gets a report too.
            results.failures.append(f"the run was aborted: {error!r}".replace(str(work), "."))
            raise
        finally:
            handle_stop_signals(signal.SIG_IGN)
            results.cpus = (sum(os.times()[:4]) - cpu_before_s) / (time.monotonic() - began)
            verdicts = checks.verdicts(results)
            # The report comes first, because printing fails if the terminal or the pipe is gone.
            report.write(out, results, verdicts)
            for it in verdicts:
                print(f"{it.result:10}  {it.name}: {it.details}")
            print(f"{checks.tally(verdicts)}; the report is in {out}")
        assert [it for it in verdicts if it.passed is False] == [], f"the logs and the data are in {work}"

    return run


@pytest.mark.nightly
def test_unreleased_descriptors(tmp_path):
    assert not unreleased(2, 0)
    assert unreleased(50, 0)
    with open(tmp_path / "file", "w") as file:
        os.unlink(file.name)
        assert unreleased(2, deleted_files("self", tmp_path.resolve()))


@pytest.mark.nightly
@pytest.mark.root
@pytest.mark.measuring
@pytest.mark.timeout((HOURS + 1) * 3600)
def test_soak(soak, seed):
    command = f"SOAK_HOURS={HOURS:g} LOAD={LOAD:g} scripts/test.sh scripts/chaos/soak -m nightly --seed {seed}"
    soak(Options(HOURS * 3600, seed, LOAD, GAP_S, command=command))


@pytest.mark.manual
@pytest.mark.root
@pytest.mark.measuring
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("name", SELECTIONS)
def test_faults(soak, seed, name):
    """Injects each selected fault once, with short gaps and without the trends. Run it after changing a fault."""
    command = f"LOAD={LOAD:g} scripts/test.sh scripts/chaos/soak -k 'test_faults[{name}]' --seed {seed}"
    faults = SELECTIONS[name]
    soak(Options(len(faults) * TYPICAL_FAULT_S, seed, LOAD, SHORT_GAP_S, faults, command))
