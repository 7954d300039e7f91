"""Runs one rolling procedure under load. rolling.sh describes the procedures and sets the environment."""

import json
import os
import shlex
import subprocess
import sys
import time
from pathlib import Path

from brokers import UNHEALTHY
from checked_load import Load, TransactionalLoad, require

CLUSTER = Path(__file__).resolve().parents[1] / "cluster.sh"
NEW, OLD = os.environ["BROKER"], os.environ["OLD"]
NEW_FLAGS = shlex.split(os.environ.get("NEW_FLAGS", ""))
MIN_LEVEL = int(os.environ.get("MIN_LEVEL", 1))
NODES = (0, 1, 2)


def cluster(*words, **environment):
    """Runs cluster.sh and returns its output."""
    command = [CLUSTER, *map(str, words)]
    return subprocess.run(command, env=os.environ | environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def corelog(*words):
    command = [NEW, "cluster", *words, "-b", cluster("bootstrap").strip()]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def start_load():
    return Load(cluster("bootstrap").strip(), replicas=3)


def wait_until_healthy():
    """Waits until `cluster status` reports a healthy cluster."""
    deadline = time.monotonic() + 180
    while (status := corelog("status")).returncode != 0:
        require(time.monotonic() < deadline, f"the cluster did not become healthy:\n{status.stdout}{status.stderr}")
        time.sleep(0.5)


def use_build(node, build):
    cluster("binary", node, *{"old": [OLD], "new": [NEW, *NEW_FLAGS]}[build])


def roll(node, build="new", empty_disk=False, end="stop"):
    """Restarts one node, leaving it down long enough to fall behind. `end` is `stop` or `kill`."""
    cluster(end, node)
    time.sleep(2)
    use_build(node, build)
    if empty_disk:
        cluster("empty", node)
    began = time.monotonic()
    cluster("launch", node)
    cluster("in-sync", node)
    print(f"  node {node} is in sync after {time.monotonic() - began:.1f} s ({end}, then {build} build)", flush=True)


def restart():
    cluster("start", 3)
    load = start_load()
    for node in NODES:
        roll(node)
    load.finish()


def replace_disks():
    cluster("start", 3, CLUSTER_SET="controller.auto.replace.disk=true")
    load = start_load()
    time.sleep(10)
    for node in NODES:
        roll(node, empty_disk=True)
    load.finish()
    wait_until_healthy()


def finalized_version():
    return json.loads(corelog("status", "--json").stdout)["version"]


def lead_preferred_partitions():
    """Gives a restarted node its partitions again, so that its build also works as a leader and as a coordinator."""
    result = corelog("elect", "--yes")
    require(result.returncode in (0, UNHEALTHY), f"`corelog cluster elect` has failed: {result.stderr}")
    time.sleep(3)


def upgrade():
    settings = [os.environ.get("CLUSTER_SET", ""), "log.cleaner.backoff.ms=500", "log.retention.check.interval.ms=500"]
    cluster("start", 3, BROKER=OLD, CLUSTER_SET=";".join(settings))
    load = start_load()
    transactions = TransactionalLoad(cluster("bootstrap").strip(), replicas=3)
    # The newer build must start on logs that the older one has written and compacted.
    time.sleep(5)
    roll(0)
    roll(1)
    lead_preferred_partitions()
    before = finalized_version()
    if command := os.environ.get("MIXED_TEST"):
        require(subprocess.run(command, shell=True, check=False).returncode == 0, "MIXED_TEST failed")
        wait_until_healthy()
    early = corelog("upgrade")
    has_new_level = early.returncode != 0
    require("node 2 supports" in early.stderr if has_new_level else "already" in early.stdout, f"unexpected: {early}")
    roll(1, "old", end="kill")
    lead_preferred_partitions()
    roll(1)
    roll(2)
    require(finalized_version() == before, "the version changed without `corelog cluster upgrade`")
    result = corelog("upgrade")
    require(result.returncode == 0, result.stderr)
    print(f"  {result.stdout.strip()}")
    if has_new_level:
        cluster("stop", 2)
        use_build(2, "old")
        subprocess.run([CLUSTER, "restart", "2"], capture_output=True, check=False)
        last_line = cluster("log", 2, 1).strip()
        require("2" not in cluster("alive").split() and "corelog.version" in last_line, f"old build: {last_line}")
        print(f"  the old build exits: {last_line}")
        roll(2)
    lead_preferred_partitions()
    transactions.finish()
    load.finish()
    level = finalized_version()
    require(level >= MIN_LEVEL, f"the cluster has corelog.version {level}, expected at least {MIN_LEVEL}")


def main():
    procedures = {"restart": restart, "replace-disks": replace_disks, "upgrade": upgrade}
    require(len(sys.argv) == 2 and sys.argv[1] in procedures, f"expected one of: {', '.join(procedures)}")
    print(f"{sys.argv[1]}:", flush=True)
    procedures[sys.argv[1]]()
    print(f"{sys.argv[1]}: passed")


if __name__ == "__main__":
    main()
