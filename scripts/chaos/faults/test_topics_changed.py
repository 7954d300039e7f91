"""Topic creation must not delay other clients when one coordinator holds 1,000 groups with 1,000 offsets each."""

import time

import pytest
from chaos.faults.case import fault_case
from chaos.faults.others import commits
from wire import NONE

pytestmark = pytest.mark.nightly

GROUPS, TOPICS, LIMIT_MS = 1000, 8, 20


@fault_case
def test_topics_changed(c):
    # All offsets must fit into the memory of one shard.
    broker = c.start(memory=4096, journal=128, settings=("offsets.topic.num.partitions=1",))
    client = c.client(broker)
    client.create("t", 1000)
    client.find_coordinator("g")
    codes = set()
    for number in range(GROUPS):
        client.send("OffsetCommit", 2, commits(f"g{number}", 1))
        codes.add(client.response("OffsetCommit", 2)["Topics"][0]["Partitions"][0]["ErrorCode"])
    assert codes == {NONE}, f"a million offsets are committed: codes {codes}"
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
        print(f"produce at worst {before:.0f} ms without new topics")
        print(f"at worst by new topic: {' '.join(f'{stall:.0f}' for stall in stalls)} ms")
        c.check_time(
            max(stalls) <= max(LIMIT_MS, before),
            "other clients' produce latency stays within 20 ms or this disk's baseline",
        )
