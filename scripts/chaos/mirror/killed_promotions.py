"""The case `killed-promotions` of mirror.sh: every promotion must end, although a node of the target is killed."""

import os
import random
import time

from brokers import wait_until
from clients import Counter, commit, committed
from clusters import TIMEOUT_S, Corelog, Mirror, same

PROMOTIONS = int(os.environ.get("PROMOTIONS", 30))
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


def promote_with_kill(lab, mirror, counter, choices):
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
    counter.move(target)
    counter.write()
    if stays_down:
        target.start(node)
    target.await_ready(node)
    return states != {"writable": PARTITIONS}


def killed_promotions(lab):
    seed = int(os.environ.get("SEED", random.randrange(1 << 32)))
    lab.say(f"SEED={seed}")
    choices = random.Random(seed)
    source = Corelog(lab, 1, "source")
    target = Corelog(lab, 3, "target")
    counters = []
    interrupted = 0
    while interrupted < PROMOTIONS:
        # The mirror, its topic and its group have the same name.
        name = f"promotion-{len(counters) + 1}"
        counter = Counter(source, name, PARTITIONS)
        counter.write(100)
        mirror = Mirror(source, target, f"--topics {name} --groups {name}", name)
        try:
            mirror.sync()
            counter.write(100)
            commit(source, name, name, 150)
            source.fence(name)
            interrupted += promote_with_kill(lab, mirror, counter, choices)
            counter.check(target)
            same(f"the offsets of {name}", committed(target, name, name), {0: 150})
        except Exception:
            save_state(lab, mirror)
            raise
        mirror.run("delete", "--yes")
        counters.append(counter)
    for counter in counters:
        counter.check(target)
    records = sum(sum(it.counts) for it in counters)
    lab.say(f"{len(counters)} promotions have ended, {interrupted} despite a kill, and have kept all {records} records")
