"""Unrelated clients that measure how a fault affects latency and group availability.

They run in a separate process, so that a busy case does not distort their timings. Four connections produce 100 bytes
to each of eight partitions. A group member heartbeats, commits and fetches its offsets. One client requests producer
ids, and one optionally creates topics. A plain file on the same disk is also written and flushed. Its latency is only
reported, to distinguish a slow broker from a slow machine.

The functions at the end are the requests that several cases send.
"""

import multiprocessing
import os
import struct
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import wire

CONNECTIONS, PARTITIONS, TIMEOUT = 4, 8, 20
KINDS = ["produce", "group", "producer id", "create topic"]
TOPIC, GROUP = "others", "others-group"


class Others:
    def __init__(
        self, port: int, folder: Path, check_time: Callable[[bool, str], None], topics: bool, group: bool
    ) -> None:
        self.port = port
        self.folder = folder
        self.check_time = check_time
        self.kinds = [k for k in KINDS if (k != "group" or group) and (k != "create topic" or topics)]
        fork = multiprocessing.get_context("fork")
        # Per worker: maximum latency, send time of the request in flight (0 if none), and request count.
        self.workers = [k for k in self.kinds for _ in range(CONNECTIONS if k == "produce" else 1)]
        self.waits, self.since, self.counts = (fork.Array("d", len(self.workers), lock=False) for _ in range(3))
        self.problems: multiprocessing.SimpleQueue[str] = fork.SimpleQueue()
        self.flushes = fork.Array("d", 1, lock=False)
        self.ended = fork.Event()
        client = wire.Client(port)
        client.create(TOPIC, PARTITIONS)
        if group:
            client.find_coordinator(GROUP)
        client.close()
        self.process = fork.Process(target=self.live, daemon=True)
        self.process.start()
        until = time.monotonic() + TIMEOUT
        while not all(self.counts) and time.monotonic() < until:
            time.sleep(0.02)
        time.sleep(0.3)
        self.reset()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    # --- called by the case

    def reset(self) -> None:
        """Clears the recorded latencies."""
        for worker in range(len(self.workers)):
            self.waits[worker] = self.counts[worker] = 0
        self.flushes[0] = 0

    def worst(self, kind: str | None = None) -> float:
        """Returns the maximum latency since the last reset in seconds, including requests in flight."""
        worst = 0.0
        for index, its_kind in enumerate(self.workers):
            if kind in (None, its_kind):
                since = self.since[index]
                worst = max(worst, self.waits[index], time.monotonic() - since if since else 0)
        return worst

    def waiting(self) -> float:
        """Returns the age of the oldest request in flight, in seconds."""
        return max(time.monotonic() - since for since in [*filter(None, self.since), time.monotonic()])

    def stop(self) -> None:
        self.ended.set()
        self.process.join(1)
        self.process.kill()
        self.process.join()

    def evaluate(self) -> None:
        """Checks the latencies since the last reset, and that no request failed."""
        waits = {kind: self.worst(kind) for kind in self.kinds}
        kind = max(waits, key=lambda it: waits[it])
        print(f"other clients' max latency {waits[kind] * 1e3:.0f} ms ({kind})", end="; ")
        print(f"plain file flush {self.flushes[0] * 1e3:.0f} ms")
        self.check_time(waits[kind] <= 1, "small requests of other clients take at most 1 s")
        self.served()

    def served(self) -> None:
        """Checks that no request has been rejected or lost."""
        problems = []
        while not self.problems.empty():
            problems.append(self.problems.get())
        assert not problems, f"other clients had {len(problems)} errors, such as {problems[:3]}"

    # --- runs in the client process

    def live(self) -> None:
        threading.Thread(target=self.flushing, daemon=True).start()
        for index, kind in enumerate(self.workers):
            threading.Thread(target=self.work, args=(index, kind), daemon=True).start()
        self.ended.wait()

    def work(self, index: int, kind: str) -> None:
        step = {
            "produce": self.producing,
            "group": self.in_group,
            "producer id": self.asking_ids,
            "create topic": self.creating,
        }[kind]
        while not self.ended.is_set():
            try:
                step(index, wire.Client(self.port, timeout=TIMEOUT))
            except (OSError, EOFError) as error:
                if self.since[index]:
                    self.waits[index] = max(self.waits[index], time.monotonic() - self.since[index])
                self.since[index] = 0
                self.problem(f"{kind}: {type(error).__name__} {error}")
                time.sleep(0.1)

    def flushing(self) -> None:
        with open(self.folder / "flushed", "wb", buffering=0) as file:
            while not self.ended.is_set():
                began = time.monotonic()
                file.seek(0)
                file.write(bytes(4096))
                os.fdatasync(file.fileno())
                self.flushes[0] = max(self.flushes[0], time.monotonic() - began)
                time.sleep(0.05)

    def problem(self, what: str) -> None:
        if not self.ended.is_set():
            self.problems.put(what)

    def timed(self, index: int, request: Callable[[], Any]) -> Any:
        """Runs one request and records its latency."""
        began = self.since[index] = time.monotonic()
        response = request()
        self.waits[index] = max(self.waits[index], time.monotonic() - began)
        self.since[index] = 0
        self.counts[index] += 1
        return response

    def producing(self, index: int, client: wire.Client) -> None:
        small = wire.batch([wire.record(b"x" * 100)])
        while not self.ended.is_set():
            for partition in range(PARTITIONS):
                code = self.timed(index, lambda: client.produce(TOPIC, [(partition, small)]))[0]
                if code != wire.NONE:
                    self.problem(f"produce: error {code}")
                time.sleep(0.002)

    def asking_ids(self, index: int, client: wire.Client) -> None:
        while not self.ended.is_set():
            request = {"TransactionalId": None, "TransactionTimeoutMs": 60000}
            code = self.timed(index, lambda: client.request("InitProducerId", 0, request))["ErrorCode"]
            if code != wire.NONE:
                self.problem(f"producer id: error {code}")
            time.sleep(0.01)

    def creating(self, index: int, client: wire.Client) -> None:
        number = 0
        while not self.ended.is_set():
            number += 1
            code = self.timed(index, lambda: client.try_create(f"others-{number}", 1))
            if code not in (wire.NONE, 36):
                self.problem(f"create topic: error {code}")
            time.sleep(0.1)

    def in_group(self, index: int, client: wire.Client) -> None:
        member, generation = join(client, GROUP)
        rejected = lambda what, code: self.problem(f"group: {what} has error {code}")
        while not self.ended.is_set():
            me = {"GroupId": GROUP, "GenerationId": generation, "MemberId": member}
            code = self.timed(index, lambda: client.request("Heartbeat", 0, me))["ErrorCode"]
            if code != wire.NONE:
                rejected("Heartbeat", code)
                time.sleep(0.2)
                member, generation = join(client, GROUP)
                continue
            code = self.timed(index, lambda: commit(client, GROUP, TOPIC, 0, 1, member, generation))
            if code != wire.NONE:
                rejected("OffsetCommit", code)
            code = self.timed(index, lambda: committed(client, GROUP, TOPIC, 0))[1]
            if code != wire.NONE:
                rejected("OffsetFetch", code)
            time.sleep(0.1)


def join(client: wire.Client, group: str, session_ms: int = 10000) -> tuple[str, int]:
    """Joins a group as its only member. Returns the member id and generation."""
    while True:
        response = client.request(
            "JoinGroup",
            2,
            {
                "GroupId": group,
                "SessionTimeoutMs": session_ms,
                "RebalanceTimeoutMs": session_ms,
                "ProtocolType": "consumer",
                "Protocols": [{"Name": "range", "Metadata": b""}],
            },
        )
        if response["ErrorCode"] == wire.NONE:
            member, generation = response["MemberId"], response["GenerationId"]
            response = client.request(
                "SyncGroup",
                0,
                {
                    "GroupId": group,
                    "GenerationId": generation,
                    "MemberId": member,
                    "Assignments": [{"MemberId": member, "Assignment": b"\0"}],
                },
            )
            if response["ErrorCode"] == wire.NONE:
                return member, generation
        time.sleep(0.05)


def commit(
    client: wire.Client, group: str, topic: str, partition: int, offset: int, member: str, generation: int
) -> int:
    """Commits one partition's offset and returns the error code."""
    part = {"PartitionIndex": partition, "CommittedOffset": offset, "CommittedMetadata": None}
    response = client.request(
        "OffsetCommit",
        2,
        {
            "GroupId": group,
            "GenerationIdOrMemberEpoch": generation,
            "MemberId": member,
            "Topics": [{"Name": topic, "Partitions": [part]}],
        },
    )
    return response["Topics"][0]["Partitions"][0]["ErrorCode"]


def committed(client: wire.Client, group: str, topic: str, partition: int) -> tuple[int | None, int]:
    """Returns the committed offset and the error code."""
    response = client.request(
        "OffsetFetch", 2, {"GroupId": group, "Topics": [{"Name": topic, "PartitionIndexes": [partition]}]}
    )
    if response["ErrorCode"] != wire.NONE:
        return None, response["ErrorCode"]
    part = response["Topics"][0]["Partitions"][0]
    return part["CommittedOffset"], part["ErrorCode"]


def commits(group: str, offset: int) -> bytes:
    """Builds an OffsetCommit v2 body for 1,000 partitions of topic t."""
    head = wire.text(group) + struct.pack(">i", -1) + wire.text("") + struct.pack(">qi", -1, 1) + wire.text("t")
    partitions = [struct.pack(">iqh", partition, offset, 0) for partition in range(1000)]
    return head + struct.pack(">i", len(partitions)) + b"".join(partitions)


def served(client: wire.Client) -> dict[int, tuple[int, int]]:
    """Returns the lowest and the highest version of each API key."""
    apis = client.request("ApiVersions", 0, {})["ApiKeys"]
    return {it["ApiKey"]: (it["MinVersion"], it["MaxVersion"]) for it in apis}


def id_of(client: wire.Client, topic: str) -> bytes:
    return client.request("Metadata", 12, {"Topics": [{"TopicId": bytes(16), "Name": topic}]})["Topics"][0]["TopicId"]
