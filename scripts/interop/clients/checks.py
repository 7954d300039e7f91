"""Runner and assertions shared by the Python client checks.

Each check prints "pass NAME" or "FAIL NAME: REASON". The last line is "end".
"""

import os
import re
import sys
import time
import traceback

TIMEOUT_S = 60
CA, PASSWORD = os.environ.get("INTEROP_CA"), os.environ.get("INTEROP_PASSWORD")


def run(client, checks):
    """Runs the (name, function) pairs that match INTEROP_ONLY."""
    only = re.compile(os.environ.get("INTEROP_ONLY", ""))
    for name, function in checks:
        if not only.search(f"{client}: {name}"):
            continue
        try:
            function()
            print("pass", name, flush=True)
        except Exception as error:
            frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "clients" in frame.filename]
            line = frames[-1].lineno if frames else 0
            why = f"{type(error).__name__}: {error}".replace("\n", " ")[:600]
            print(f"FAIL {name}: {why} (line {line})", flush=True)
    print("end", flush=True)
    sys.stdout.flush()
    os._exit(0)


def same(what, got, wanted):
    if got != wanted:
        raise AssertionError(f"{what}: got {got!r}, expected {wanted!r}"[:600])


def holds(what, condition):
    if not condition:
        raise AssertionError(f"condition not met: {what}")


def until(what, done, step):
    """Repeats `step` until `done` returns true. Fails on timeout."""
    end = time.monotonic() + TIMEOUT_S
    while not done():
        if time.monotonic() > end:
            raise AssertionError(f"condition not met: {what}")
        step()


def fails(what, action, *kinds):
    try:
        action()
    except kinds:
        return
    raise AssertionError(f"expected an error: {what}")


def is_balanced(partitions, assignments):
    """Whether each of `partitions` partitions has one owner and no owner has more than its share."""
    owned = [partition for assignment in assignments for partition in assignment]
    maximum = -(-partitions // len(assignments))
    return sorted(owned) == list(range(partitions)) and all(len(a) <= maximum for a in assignments)
