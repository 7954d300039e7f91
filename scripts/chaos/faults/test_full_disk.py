"""A producer fills a 512 MiB disk while a group consumes. Only Produce may be rejected.

kill9, term  after this signal and a restart on the full disk, the broker serves reads, groups and topic deletion,
             and accepts records again once space is freed
stop         after SIGTERM on the full disk, the last log message and the exit status agree
starts       the broker is killed repeatedly during startup and must still start afterwards
"""

import os
import random
import time

import pytest
from chaos.faults.case import fault_case
from chaos.faults.others import commit, committed, join
from wire import NONE, batch, record

pytestmark = [pytest.mark.nightly, pytest.mark.root]

FLAGS = dict(memory=256, journal=64)
STARTS = 60


def run_full(c):
    """Fills a broker's disk. Returns the broker, a client, the group member and the number of accepted batches."""
    broker = c.start(data=c.disk("512M") / "data", **FLAGS)
    client = c.client(broker)
    client.create("t", 4)
    client.find_coordinator("g")
    member = join(client, "g", session_ms=6000)
    code = commit(client, "g", "t", 0, 1, *member)
    assert code == NONE, f"OffsetCommit: error {code}"
    data = batch([record(os.urandom(500_000))])
    taken = 0
    while (code := client.produce("t", [(taken % 4, data)])[0]) == NONE:
        taken += 1
        assert taken < 5000, "the disk did not fill up"
        if taken % 20 == 0:
            heartbeat(client, member)
    print(f"full after {taken} batches of 500 kB, rejected with {code}")
    return broker, client, member, taken


def heartbeat(client, member):
    me = {"GroupId": "g", "GenerationId": member[1], "MemberId": member[0]}
    return client.request("Heartbeat", 0, me)["ErrorCode"]


def check_groups(c, client, member, seconds=8):
    """Heartbeat and OffsetFetch write nothing, so each must succeed within a second on a full disk."""
    codes, worst, until = [], 0.0, time.monotonic() + seconds
    while time.monotonic() < until:
        began = time.monotonic()
        codes += [heartbeat(client, member), committed(client, "g", "t", 0)[1]]
        worst = max(worst, (time.monotonic() - began) / 2)
        time.sleep(0.2)
    bad = sorted({code for code in codes if code != NONE})
    assert not bad, f"Heartbeat and OffsetFetch still succeed: errors {bad} in {sum(map(bool, codes))} of {len(codes)}"
    print(f"group at worst {worst * 1e3:.0f} ms")
    c.check_time(worst <= 1, "no small request waits over 1 s")
    began = time.monotonic()
    code = commit(client, "g", "t", 0, 2, *member)
    print(f"commit: error {code} after {time.monotonic() - began:.2f} s")


def check_reads(c, client, when):
    parts = client.fetch("t", [(p, 0) for p in range(4)])
    assert all(p["ErrorCode"] == NONE for p in parts) and any(p["Records"] for p in parts), (
        f"fetches succeed {when}: errors {[p['ErrorCode'] for p in parts]}"
    )
    return sum(part["HighWatermark"] for part in parts)


@pytest.mark.parametrize("how", ["kill9", "term"])
@fault_case
def test_full_disk(c, how):
    broker, client, member, taken = run_full(c)
    check_groups(c, client, member)
    check_reads(c, client, "on the full disk")
    if how == "kill9":
        broker.kill()
    else:
        status = broker.stop(30)
        print(f"SIGTERM: status {status}")
        assert status is not None, "the broker exits on SIGTERM"
    broker = c.again(broker, wait=20)
    client = c.client(broker, timeout=20)
    kept = check_reads(c, client, "after a start on the full disk")
    print(f"{kept} of {taken} batches present")
    assert kept >= taken, "nothing acknowledged is lost"
    client.find_coordinator("g")
    code = committed(client, "g", "t", 0)[1]
    assert code == NONE, f"committed offsets are served after the start: OffsetFetch: error {code}"
    code = client.delete("t")
    assert code == NONE, f"a topic can be deleted to free space: DeleteTopics: error {code}"
    client.create("u", 1)
    small, code, until = batch([record(b"x")]), None, time.monotonic() + 30
    began = time.monotonic()
    while code != NONE and time.monotonic() < until:
        code = client.produce("u", [(0, small)])[0]
    print(f"records again {time.monotonic() - began:.1f} s after the deletion")
    assert code == NONE, f"records are accepted once space is freed: error {code}"


@fault_case
def test_full_disk_stop(c):
    broker, *_ = run_full(c)
    status = broker.stop(30)
    printed = broker.printed()
    promises = "everything is on stable storage" in printed
    incomplete = "clean shutdown did not complete" in printed
    print(f"status {status}, incomplete {incomplete}, 'everything is on stable storage' {promises}")
    assert status is not None and not (incomplete and (promises or status == 0)), (
        "the shutdown message and the exit status agree"
    )


@fault_case
def test_full_disk_starts(c):
    broker = c.start(data=c.disk("600M") / "data", memory=64, journal=64)
    client = c.client(broker)
    client.create("hot", 6)
    client.create("cold", 200)
    large, small = batch([record(os.urandom(250_000))]), batch([record(os.urandom(500))])
    hot = cold = 0
    while client.produce("hot", [(hot % 6, large)])[0] == NONE:
        hot += 1
        assert hot < 10_000, "the disk did not fill up"
        cold += client.produce("cold", [(hot % 200, small)])[0] == NONE
    rng = random.Random(7)
    for _ in range(STARTS):
        broker.kill()
        broker = c.again(broker, wait=rng.uniform(0.02, 0.15), must=False, timed=False)
        assert not broker.ended(), f"interrupted starts leave enough space for the next one: {broker.ending()}"
    broker.kill()
    client = c.client(c.again(broker, wait=30))
    ends = lambda topic, of: sum(p["HighWatermark"] for p in client.fetch(topic, [(p, 0) for p in range(of)]))
    assert ends("hot", 6) >= hot and ends("cold", 200) >= cold, "nothing acknowledged is lost"
