"""Every promotion into three nodes must end, although a random node is killed at a random moment of it."""

import random
import time

import pytest
from brokers import TIMEOUT_S, wait_until
from chaos.mirror.clients import MovingProducer, commit, committed
from chaos.mirror.clusters import (
    Corelog,
    Mirror,
    lab_fixture,  # noqa: F401
)

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(3600)]

# The usual time until a promotion seals its partitions. Sealing takes less than a second, so a kill must aim at it.
WAIT_S = 13
PARTITIONS = 6


def await_random_moment(mirror, choices):
    """Waits for a moment before the sealing, or for the sealing. Returns the partition states at about then."""
    if choices.random() < 0.5:
        time.sleep(choices.uniform(0, WAIT_S))
        return mirror.status()["partitions"]
    time.sleep(WAIT_S - 3)
    is_sealing = lambda counts: counts["promoting"] < PARTITIONS and counts
    return wait_until("the sealing", lambda: is_sealing(mirror.status()["partitions"]), TIMEOUT_S, 0.01)


def save_state(lab, mirror):
    """Saves what the running nodes know. The logs of the nodes and of the commands are kept anyway."""
    commands = {
        "mirror-status.json": f"mirror status {mirror.name} --json",
        "mirror-status.txt": f"mirror status {mirror.name} --partitions",
        "cluster-status.txt": "cluster status",
        "explain.txt": f"explain topic {mirror.name}",
    }
    for node in mirror.target.running():
        for name, words in commands.items():
            result = mirror.target.attempt(f"{words} --timeout 10s", through=[node])
            (lab.work / f"node-{node}-{name}").write_text(result.stdout + result.stderr)


def promote_with_kill(lab, mirror, writer, choices):
    """Returns False if the kill came only after all partitions had become writable."""
    target = mirror.target
    node = choices.choice(list(target.nodes))
    stays_down = choices.random() < 0.5
    mirror.run("promote", "--yes --no-wait")
    began = time.monotonic()
    states = {state: count for state, count in await_random_moment(mirror, choices).items() if count}
    target.kill(node)
    outage = "until the promotion ends" if stays_down else "for a moment"
    lab.say(f"killed node {node} {outage}, after {time.monotonic() - began:.1f} s, with the partitions {states}")
    if not stays_down:
        target.start(node)
    mirror.await_writable()
    writer.move(target)
    writer.write_each()
    if stays_down:
        target.start(node)
    target.await_ready(node)
    return states != {"writable": PARTITIONS}


def test_killed_promotions(lab, seed, count):
    choices = random.Random(seed)
    source = Corelog(lab, 1, "source")
    target = Corelog(lab, 3, "target")
    writers = []
    interrupted = 0
    while interrupted < (count or 30):
        # The mirror, its topic and its group have the same name.
        name = f"promotion-{len(writers) + 1}"
        writer = MovingProducer(source, name, PARTITIONS)
        writer.write_each(100)
        mirror = Mirror(source, target, f"--topics {name} --groups {name}", name)
        try:
            mirror.sync()
            writer.write_each(100)
            commit(source, name, name, 150)
            source.fence(name)
            interrupted += promote_with_kill(lab, mirror, writer, choices)
            writer.verify_on(target)
            assert committed(target, name, name) == {0: 150}, f"the offsets of {name}"
        except Exception:
            save_state(lab, mirror)
            raise
        mirror.run("delete", "--yes")
        writers.append(writer)
    for writer in writers:
        writer.verify_on(target)
    records = sum(sum(it.counts) for it in writers)
    lab.say(f"{len(writers)} promotions have ended, {interrupted} despite a kill, and have kept all {records} records")
