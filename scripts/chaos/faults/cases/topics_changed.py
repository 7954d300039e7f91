"""Topic creation must not delay other clients when one coordinator holds 1,000 groups with 1,000 offsets each."""

import time

from offsets_load import commits
from wire import NONE

GROUPS, TOPICS, LIMIT_MS = 1000, 8, 20
COORDINATOR_LOAD_IN_PROGRESS = 14


def commit(client, group):
    """Commits the offsets of `group` once its coordinator has loaded, and returns the error code."""
    while True:
        response = client.request("OffsetCommit", 2, commits(group, 1))
        code = response["Topics"][0]["Partitions"][0]["ErrorCode"]
        if code != COORDINATOR_LOAD_IN_PROGRESS:
            return code
        time.sleep(0.05)


def topics_changed(c):
    broker = c.start(memory=2048, journal=128, settings=("offsets.topic.num.partitions=1",))
    client = c.client(broker)
    client.create("t", 1000)
    client.find_coordinator("g")
    codes = {commit(client, f"g{number}") for number in range(GROUPS)}
    c.check("a million offsets are committed", codes == {NONE}, otherwise=f"codes {codes}")
    with c.others(broker, group=False) as others:
        time.sleep(2)
        before = others.worst("produce") * 1e3
        stalls = []
        for number in range(TOPICS):
            others.reset()
            client.create(f"new-{number}", 1)
            time.sleep(0.1)
            stalls.append(others.worst("produce") * 1e3)
            time.sleep(0.3)
        c.note(f"produce at worst {before:.0f} ms without new topics")
        c.check(
            "other clients' produce latency stays within 20 ms or this disk's baseline",
            max(stalls) <= max(LIMIT_MS, before),
            f"at worst by new topic: {' '.join(f'{stall:.0f}' for stall in stalls)} ms",
            timing=True,
        )


VARIANTS = {"": topics_changed}
