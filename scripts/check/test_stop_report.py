"""Checks that a stopping node reports how the stop went, even if its first core is slow to finish.

Only the first core knows the result, but any core can end the process. strace delays the first core's last steps.
"""

import os
import socket
import subprocess
from pathlib import Path

import pytest
import tools
from local_cluster import LocalCluster

pytestmark = [pytest.mark.ci, pytest.mark.root]


def first_core(pid):
    # The threads that a core starts inherit its name.
    tasks = Path(f"/proc/{pid}/task").iterdir()
    return min(int(task.name) for task in tasks if (task / "comm").read_text() == "shard-0\n")


def test_slow_first_core_reports_the_stop(corelog, tmp_path):
    tools.debian("strace:strace")
    cpu = min(os.sched_getaffinity(0))
    with LocalCluster(corelog, tmp_path, f"--memory 256MiB --journal 64MiB --cores {cpu},{cpu}") as cluster:
        node = cluster.nodes[0]
        # The other cores look for the end of the stop every second.
        delay = ["-e", "trace=shutdown", "-e", "inject=shutdown:delay_exit=1500ms"]
        command = ["strace", "-p", str(first_core(node.process.pid)), *delay]
        address = ("127.0.0.1", node.port)
        # Each core gets one of the connections.
        with socket.create_connection(address), socket.create_connection(address):
            tracer = subprocess.Popen(command, stderr=subprocess.PIPE, text=True)
            assert "attached" in tracer.stderr.readline()
            cluster.stop(0)
        assert "DELAYED" in tracer.communicate(timeout=30)[1]
        assert node.process.returncode == 0
        assert "the node shut down cleanly" in node.printed()
