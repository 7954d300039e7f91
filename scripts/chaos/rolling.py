"""Runs one rolling procedure under load. rolling.sh describes the procedures and sets the environment."""

import os
import subprocess
import sys
import time
from pathlib import Path

from checked_load import Load, require

CLUSTER = Path(__file__).resolve().parents[1] / "cluster.sh"
NODES = (0, 1, 2)


def cluster(*words, **environment):
    """Runs cluster.sh and returns its output."""
    command = [CLUSTER, *map(str, words)]
    return subprocess.run(command, env=os.environ | environment, check=True, stdout=subprocess.PIPE, text=True).stdout


def corelog(*words):
    command = [os.environ["BROKER"], "cluster", *words, "-b", cluster("bootstrap").strip()]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def start_load():
    return Load(cluster("bootstrap").strip(), replicas=3)


def wait_until_healthy():
    """Waits until `cluster status` reports a healthy cluster."""
    deadline = time.monotonic() + 180
    while (status := corelog("status")).returncode != 0:
        require(time.monotonic() < deadline, f"the cluster did not become healthy:\n{status.stdout}{status.stderr}")
        time.sleep(0.5)


def roll(node, empty_disk=False):
    """Restarts one node, leaving it down long enough to fall behind."""
    cluster("stop", node)
    time.sleep(2)
    if empty_disk:
        cluster("empty", node)
    began = time.monotonic()
    cluster("launch", node)
    cluster("in-sync", node)
    print(f"  node {node} is in sync after {time.monotonic() - began:.1f} s", flush=True)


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


def main():
    procedures = {"restart": restart, "replace-disks": replace_disks}
    require(len(sys.argv) == 2 and sys.argv[1] in procedures, f"expected one of: {', '.join(procedures)}")
    print(f"{sys.argv[1]}:", flush=True)
    procedures[sys.argv[1]]()
    print(f"{sys.argv[1]}: passed")


if __name__ == "__main__":
    main()
