"""Runs the rolling procedures on three nodes under load, waiting only for /ready?in-sync=1 between nodes.

The nodes come from scripts/cluster.sh, and follow its variables CLUSTER_PORT (27000), CLUSTER_FLAGS and CLUSTER_NET.
"""

import os
import time

import pytest
from brokers import Cluster, Failure, wait_until
from chaos.checked_load import checked_load
from tools import ROOT, run

pytestmark = pytest.mark.nightly

NODES = (0, 1, 2)


def cluster(*words):
    return run(ROOT / "scripts/cluster.sh", *map(str, words)).strip()


@pytest.fixture(autouse=True)
def environment(corelog, tmp_path, monkeypatch):
    """Sets the variables of cluster.sh. Afterwards, deletes the nodes and keeps their logs."""
    monkeypatch.setenv("CLUSTER_DIR", str(tmp_path / "cluster"))
    monkeypatch.setenv("CLUSTER_PORT", os.environ.get("CLUSTER_PORT", "27000"))
    monkeypatch.setenv("CLUSTER_FLAGS", os.environ.get("CLUSTER_FLAGS", "--memory 512MiB --journal 64MiB"))
    yield
    for log in tmp_path.glob("cluster/*/log"):
        log.rename(tmp_path / f"node-{log.parent.name}.log")
    cluster("wipe")


def roll(node, empty_disk=False):
    """Restarts one node, leaving it down long enough to fall behind."""
    cluster("stop", node)
    time.sleep(2)
    if empty_disk:
        cluster("empty", node)
    began = time.monotonic()
    cluster("launch", node)
    cluster("in-sync", node)
    print(f"node {node} is in sync after {time.monotonic() - began:.1f} s")


def test_restart():
    cluster("start", 3)
    with checked_load(cluster("bootstrap"), replicas=3):
        for node in NODES:
            roll(node)


def test_replace_disks(corelog, monkeypatch):
    monkeypatch.setenv("CLUSTER_SET", "controller.auto.replace.disk=true")
    cluster("start", 3)
    with checked_load(cluster("bootstrap"), replicas=3):
        time.sleep(10)
        for node in NODES:
            roll(node, empty_disk=True)
    tool = Cluster(corelog, enumerate(cluster("bootstrap").split(",")))
    wait_until("a healthy cluster", lambda: tool.run("cluster status"), interval_s=0.5, ignoring=Failure)
