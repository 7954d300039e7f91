"""32 766 InitProducerId of one transactional id, one after another.

With KAFKA=PORT an Apache Kafka that listens there is asked the same in turns, and the broker takes twice its time at most;
without, the time is told and not judged. Each request is one durable write here and none with Kafka: what the disk
needs for a flush decides.
"""

import os
import time

from wire import NONE, Client

REQUESTS, TURNS, FACTOR = 32_766, 6, 2
ASK = {"TransactionalId": "x", "TransactionTimeoutMs": 60_000}


def ready(client):
    """The coordinator's topic is made when somebody looks for it."""
    until = time.monotonic() + 15
    client.ask("FindCoordinator", 1, {"Key": "x", "KeyType": 1})
    while client.ask("InitProducerId", 0, ASK)["ErrorCode"] != NONE:
        assert time.monotonic() < until, "there is no transaction coordinator"
        time.sleep(0.05)
    return client


def ask(client, codes):
    """A turn's requests; the seconds that they took."""
    began = time.monotonic()
    for _ in range(REQUESTS // TURNS):
        codes.add(client.ask("InitProducerId", 0, ASK)["ErrorCode"])
    return time.monotonic() - began


def producer_ids(c):
    port = os.environ.get("KAFKA")
    client, kafka = ready(c.client(c.start())), ready(Client(int(port))) if port else None
    codes, took, kafka_took = set(), 0.0, 0.0
    for _ in range(TURNS):
        took += ask(client, codes)
        kafka_took += ask(kafka, set()) if kafka else 0
    c.check("they are served", codes == {NONE}, otherwise=f"codes {codes}")
    if not kafka:
        c.note(f"{took:.1f} s, with no Kafka beside it")
        return
    figures = f"{took:.1f} s, Kafka {kafka_took:.1f} s"
    c.check("they take twice Kafka's time at most", took <= FACTOR * kafka_took, figures, timing=True)


VARIANTS = {"": producer_ids}
