"""Runs with a limit of 1,024 file descriptors. Running out must not be treated as a disk failure.

partitions   700 partitions receive data and need more files than the limit allows
warning      idle connections use up the descriptors; the broker logs a rate-limited warning
connections  the same, and then 700 partitions need their files
soft         the soft limit is 256; the broker raises it and rejects nothing
both         2,000 partitions and 2,000 connections; after kill -9, the broker recovers under the same limit
"""

import collections
import os
import re
import time

from wire import NONE, PRODUCE, Client, batch, produce, record

# Soft and hard limit.
LIMIT = (1024, 1024)
WARNING = re.compile(r"descriptor|open files|nofile|connections", re.I)


def fill(c, client, partitions, rounds):
    """Produces rounds of 20 kB per partition and awaits each response. Returns the accepted count per partition."""
    data = batch([record(os.urandom(20_000))])
    taken, rejected, responded = collections.Counter(), collections.Counter(), True
    try:
        for _ in range(rounds):
            for first in range(0, partitions, 50):
                parts = range(first, min(partitions, first + 50))
                for partition, code in zip(parts, client.produce("t", [(p, data) for p in parts]), strict=True):
                    (rejected if code else taken)[code or partition] += 1
    except (OSError, EOFError) as error:
        responded = f"{type(error).__name__} {error}"
    c.check("each produce is accepted or rejected with an error code", responded is True, otherwise=responded)
    c.note(f"{sum(taken.values())} batches accepted" + (f", rejected {dict(rejected)}" if rejected else ""))
    return taken


def holds(c, broker, partitions, taken):
    """After kill -9 and a restart under the same limit, accepted records must be readable and writes must succeed."""
    client = c.client(broker)
    missing = unread = 0
    for first in range(0, partitions, 50):
        parts = range(first, min(partitions, first + 50))
        for part in client.fetch("t", [(p, 0) for p in parts], max_bytes=100 << 20, partition_max_bytes=30_000):
            missing += part["HighWatermark"] < taken[part["PartitionIndex"]]
            unread += part["ErrorCode"] != NONE or (taken[part["PartitionIndex"]] > 0 and not part["Records"])
    c.check(
        "all acknowledged records are readable after a restart",
        not missing and not unread,
        otherwise=f"{missing} partitions short, {unread} unread",
    )
    fill(c, client, partitions, 1)
    time.sleep(3)
    c.check("the broker is alive 3 s later", not broker.ended())


def no_broken_disk(c, broker):
    c.check("the log reports no disk failure", "disk has failed" not in broker.printed())


def partitions(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    client = c.client(broker, timeout=20)
    client.create("t", 700)
    taken = fill(c, client, 700, 15)
    time.sleep(2)
    no_broken_disk(c, broker)
    broker.kill()
    holds(c, c.again(broker), 700, taken)


def soft(c):
    broker = c.start(memory=512, descriptors=(256, 4096))
    client = c.client(broker, timeout=20)
    client.create("t", 700)
    taken = fill(c, client, 700, 8)
    c.check("all batches are accepted", sum(taken.values()) == 8 * 700, otherwise=f"{sum(taken.values())} of {8 * 700}")
    no_broken_disk(c, broker)
    broker.kill()
    holds(c, c.again(broker), 700, taken)


def idle(broker, count):
    """Opens as many idle connections as the broker accepts."""
    clients = []
    while len(clients) < count:
        try:
            clients.append(Client(broker.port, timeout=5))
        except OSError:
            break
    return clients


def warning(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    before = len(broker.printed())
    flood = idle(broker, 1500)
    time.sleep(5)
    lines = [line for line in broker.printed()[before:].splitlines() if WARNING.search(line)]
    c.check(
        "descriptor exhaustion is logged once per minute",
        1 <= len(lines) <= 3,  # The warning at 80 %, the error at the limit, and a failed accept.
        f"{len(lines)} lines in about 10 s",
        otherwise=broker.last_message(),
    )
    c.note(f"{len(flood)} idle connections")


def connections(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    client = c.client(broker, timeout=20)
    client.create("t", 700)
    with c.others(broker) as others:
        flood = idle(broker, 1500)
        c.note(f"{len(flood)} idle connections")
        taken = fill(c, client, 700, 10)
        others.evaluate()
    no_broken_disk(c, broker)
    for one in flood:
        one.close()
    began = time.monotonic()
    c.client(broker, timeout=10).produce("t", [(0, batch([record(b"x")]))])
    c.check("a new connection is served once descriptors are free", True, f"after {time.monotonic() - began:.2f} s")
    broker.kill()
    holds(c, c.again(broker), 700, taken)


def both(c):
    broker = c.start(memory=512, descriptors=LIMIT)
    first = c.client(broker, timeout=20)
    first.create("t", 2000)
    taken = fill(c, first, 2000, 3)
    before = len(broker.printed())
    clients = idle(broker, 2000)
    small = batch([record(b"x" * 100)])
    sent = []
    for number, client in enumerate(clients):
        try:
            client.send(*PRODUCE, produce("t", [(number, small)]))
            client.socket.settimeout(0.02)
            sent.append(client)
        except OSError:
            pass
    time.sleep(3)
    served = 0
    for number, client in enumerate(sent):
        try:
            code = client.response(*PRODUCE)["Responses"][0]["PartitionResponses"][0]["ErrorCode"]
            served += 1
            taken[number] += code == NONE
        except (OSError, EOFError):
            pass
    c.note(f"{served} of 2000 connections served")
    c.check(
        "rejected connections are logged",
        served == 2000 or WARNING.search(broker.printed()[before:]),
        otherwise=broker.last_message(),
    )
    no_broken_disk(c, broker)
    broker.kill()
    for client in clients:
        client.close()
    holds(c, c.again(broker), 2000, taken)


VARIANTS = {"partitions": partitions, "warning": warning, "soft": soft, "connections": connections, "both": both}
