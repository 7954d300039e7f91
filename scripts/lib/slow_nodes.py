"""Pauses of a process, and the nodes that `corelog explain` names."""

import contextlib
import json
import re
import signal
import threading

NODE_SLOW = "node_slow"
# The time that the cluster may take to remove a slow node from the write path.
DETECTION_S = 20


def hold_s(relapses):
    """Returns the time for which a node stays degraded after its fault has ended."""
    return 30 * 2 ** min(relapses, 6)


def named_nodes(explanation):
    """Returns the (cause, node) of each finding about a node in the output of `explain --json`, which may be empty."""
    findings = json.loads(explanation or "{}").get("findings", [])
    return {(it["cause"], int(found[1])) for it in findings if (found := re.search(r"\b[Nn]ode (\d+)", it["summary"]))}


def slow_nodes(explanation):
    return sorted(node for cause, node in named_nodes(explanation) if cause == NODE_SLOW)


@contextlib.contextmanager
def paused(process):
    process.send_signal(signal.SIGSTOP)
    try:
        yield
    finally:
        process.send_signal(signal.SIGCONT)


@contextlib.contextmanager
def pausing(process, pause_s, period_s):
    """Pauses the process at the start of each period."""
    ended = threading.Event()

    def repeat():
        while not ended.is_set():
            with paused(process):
                ended.wait(pause_s)
            ended.wait(period_s - pause_s)

    thread = threading.Thread(target=repeat, daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join()
