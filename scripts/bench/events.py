"""Other work that a broker does during a measured load."""

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any

from brokers import Failure, eventually

from .cases import PRODUCERS
from .deployments import MAX_WAIT_SECONDS, PREFIX, check
from .load import DEFAULT_PARTITIONS, Run, loadgen, prepare
from .results import Values

BACKLOG = f"{PREFIX}-backlog"
# Each key of a log to compact has this many records on average, of this size.
RECORDS_PER_KEY = 10
KEYED_RECORD_BYTES = 100
# The active segment is never compacted, so it must be a small part of that log.
KEYED_SEGMENTS = 50
# Compaction counts as finished at this share of the log's first size. About a tenth remains in the end.
COMPACTED_SHARE = 0.2

Work = Callable[[], object]


def in_background[T](work: Callable[[], T]) -> Future[T]:
    """Unlike that of an executor, this thread does not delay the exit after Ctrl-C."""
    future: Future[T] = Future()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


@contextlib.contextmanager
def neighbor(run: Run, values: Values) -> Iterator[None]:
    """Saturates another topic, which is relaxed, and adds its rate to `values`."""
    started = threading.Event()
    ended = threading.Event()

    def on_second(_: int) -> bool:
        started.set()
        return ended.is_set()

    words = (f"produce --topic {PREFIX}-neighbor --create {run.partitions()} {PRODUCERS['produce-batches']} --retry "
             f"--duration {2 * run.half_s + MAX_WAIT_SECONDS} {run.topic_flags()} --topic-config durability=relaxed "
             "--ignore-free-space")
    report = in_background(lambda: loadgen(run.deployment, words, on_second))
    try:
        eventually(lambda: started.is_set() or report.done())
        yield
        if report.done():
            raise Failure(f"the neighbor's load ended before the run: {report.exception() or 'see above'}")
    finally:
        ended.set()
    values["work_mb_per_s"] = report.result()["mb_per_s"]


def write_backlog(run: Run, record_bytes: int, flags: str) -> None:
    """Writes --backlog-gb with one replica, and pushes it out of Corelog's cache and of the page cache."""
    records = round(run.deployment.options.backlog_gb * 1e9 / record_bytes)
    prepare(run.deployment, f"produce --topic {BACKLOG} --replication-factor 1 --connections 3 --in-flight 27 "
                            f"--record-bytes {record_bytes} --records {records} {flags}")
    run.fill_cache()
    os.sync()
    for node in run.deployment.nodes:
        for path in node.data.glob(f"{BACKLOG}-*/*.log"):
            with path.open("rb") as file:
                os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def backlog_reader(run: Run) -> Work:
    write_backlog(run, 1024, f"--create {DEFAULT_PARTITIONS}")
    return lambda: prepare(run.deployment, f"consume --topic {BACKLOG} --until-end --connections 3")


def new_replica(run: Run) -> Work:
    deployment = run.deployment
    write_backlog(run, 1024, f"--create {DEFAULT_PARTITIONS}")

    def with_follower(partition: dict[str, Any]) -> dict[str, object]:
        leader = partition["LeaderId"]
        return {"PartitionIndex": partition["PartitionIndex"], "Replicas": [leader, leader % len(deployment.nodes) + 1]}

    def copy() -> None:
        topic = {"Name": BACKLOG, "Partitions": list(map(with_follower, deployment.partitions()[BACKLOG]))}
        response = deployment.first.request("AlterPartitionReassignments", 0, {"TimeoutMs": 60_000, "Topics": [topic]})
        for result in [response, *(it for topic in response["Responses"] for it in topic["Partitions"])]:
            check("add a replica", result)
        is_copied = lambda: all(len(it["IsrNodes"]) == 2 for it in deployment.partitions()[BACKLOG])
        deployment.wait_until("the new replicas", is_copied, interval_s=0.1)

    return copy


def compaction(run: Run) -> Work:
    deployment = run.deployment
    size = round(deployment.options.backlog_gb * 1e9)
    write_backlog(run, KEYED_RECORD_BYTES, f"--create 1 --keys {size // KEYED_RECORD_BYTES // RECORDS_PER_KEY} "
                                           f"--topic-config segment.bytes={size // KEYED_SEGMENTS}")

    def stored_bytes() -> int:
        return sum(path.stat().st_size for node in deployment.nodes for path in node.data.glob(f"{BACKLOG}-0/*.log"))

    def compact() -> None:
        limit = COMPACTED_SHARE * stored_bytes()
        config = {"Name": "cleanup.policy", "ConfigOperation": 0, "Value": "compact"}
        resource = {"ResourceType": 2, "ResourceName": BACKLOG, "Configs": [config]}
        response = deployment.first.request("IncrementalAlterConfigs", 1, {"Resources": [resource]})
        check("compact the backlog", response["Responses"][0])
        deployment.wait_until("the compaction", lambda: stored_bytes() < limit, interval_s=0.1)

    return compact


def timed(work: Work) -> float:
    begun = time.monotonic()
    work()
    return time.monotonic() - begun


# Each function prepares a backlog, and returns the work on it.
WORK_ON_BACKLOG = {"backlog": backlog_reader, "new-replica": new_replica, "compaction": compaction}
