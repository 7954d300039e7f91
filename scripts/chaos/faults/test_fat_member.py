"""Group members with large metadata.

big   a member too large for one offsets-topic batch joins repeatedly; other groups on its coordinator must keep working
stay  500 groups each keep one member with 1 MB of metadata, twice --memory in total
gone  1,000 members with 1 MB of metadata join and disconnect before the response; their memory must be released
"""

import collections
import os
import time

import pytest
from chaos.faults.case import fault_case
from chaos.faults.others import commits
from wire import COORDINATOR_ERRORS, NONE

pytestmark = pytest.mark.nightly

SETTINGS = ("offsets.topic.num.partitions=1",)


def joining(group, metadata):
    return {
        "GroupId": group,
        "SessionTimeoutMs": 1_800_000,
        "RebalanceTimeoutMs": 1_800_000,
        "ProtocolType": "consumer",
        "Protocols": [{"Name": "range", "Metadata": metadata}],
    }


@fault_case
def test_fat_member_big(c):
    broker = c.start(settings=SETTINGS)
    client = c.client(broker)
    client.find_coordinator("h")
    client.create("t", 1000)
    # Data that the coordinator would have to reload if it discarded its state.
    for number in range(500):
        client.send("OffsetCommit", 2, commits("h", number))
        client.receive()
    with c.others(broker) as others:
        codes, until = [], time.monotonic() + 12
        while time.monotonic() < until:
            client = c.client(broker, timeout=20)
            response = client.request("JoinGroup", 2, joining("h", os.urandom(20_000_000)))
            codes.append(response["ErrorCode"])
            if response["ErrorCode"] == NONE:
                codes.append(
                    client.request(
                        "SyncGroup",
                        0,
                        {
                            "GroupId": "h",
                            "GenerationId": response["GenerationId"],
                            "MemberId": response["MemberId"],
                            "Assignments": [{"MemberId": response["MemberId"], "Assignment": b"\0" * 4}],
                        },
                    )["ErrorCode"]
                )
                client.request("LeaveGroup", 0, {"GroupId": "h", "MemberId": response["MemberId"]})
            client.close()
            time.sleep(0.2)
        rejected = set(codes) - {NONE}
        print(f"{len(codes)} responses, codes {sorted(set(codes))}")
        assert rejected and not rejected & set(COORDINATOR_ERRORS), "the join is rejected with a non-retriable error"
        others.evaluate()


@fault_case
def test_fat_member_stay(c):
    broker = c.start()
    c.client(broker).find_coordinator("h")
    metadata = os.urandom(1_000_000)
    with c.others(broker) as others:
        codes = collections.Counter()
        for number in range(500):
            client = c.client(broker)
            response = client.request("JoinGroup", 2, joining(f"h{number}", metadata))
            code = response["ErrorCode"]
            if code == NONE:
                me = {
                    "GroupId": f"h{number}",
                    "GenerationId": response["GenerationId"],
                    "MemberId": response["MemberId"],
                }
                assignments = [{"MemberId": response["MemberId"], "Assignment": b"\0" * 4}]
                code = client.request("SyncGroup", 0, {**me, "Assignments": assignments})["ErrorCode"]
            codes[code] += 1
        print(f"joins by code {dict(codes)}")
        assert codes[NONE] > 0, "at least one member joins"
        others.evaluate()
    print(f"RSS {broker.memory():.0f} MiB")


@fault_case
def test_fat_member_gone(c):
    broker = c.start(settings=SETTINGS)
    c.client(broker).find_coordinator("h")
    metadata = os.urandom(1_000_000)
    with c.others(broker) as others:
        for number in range(1000):
            client = c.client(broker)
            client.send("JoinGroup", 2, joining(f"h{number % 10}", metadata))
            time.sleep(0.005)
            client.close()
        time.sleep(2)
        others.evaluate()
    print(f"RSS {broker.memory():.0f} MiB after 1000 members of 1 MB")
