"""The load under which the operating procedures run."""

import contextlib
from collections.abc import Iterator

from brokers import wait_until
from checked_producer import CheckedProducer
from confluent_kafka.admin import AdminClient
from confluent_kafka.cimpl import NewTopic

TOPIC = "orders"
PARTITIONS = 12
RECORDS_PER_SECOND = 2000
# Critical. The clients log every lost connection as an error.
CLIENT_LOG_LEVEL = 2


@contextlib.contextmanager
def checked_load(bootstrap: str, replicas: int) -> Iterator[None]:
    """Runs an idempotent acks=all producer and a consumer group, with default timeouts. They must notice no problem."""
    connection: dict[str, str | int | float | bool] = {"bootstrap.servers": bootstrap, "log_level": CLIENT_LOG_LEVEL}
    admin = AdminClient(connection)
    admin.create_topics([NewTopic(TOPIC, PARTITIONS, replicas)])[TOPIC].result()
    producer = CheckedProducer(
        connection, TOPIC, PARTITIONS, per_second=RECORDS_PER_SECOND, record_bytes=[500], gapless=True
    )
    with producer:
        live = producer.start().follow({"group.id": "live"})
        wait_until("the group to consume", lambda: live.count)
        yield
        producer.follow({"group.id": "final"})
        producer.verify()
        assert producer.sent > RECORDS_PER_SECOND, "the producer made no progress"
        print(f"the slowest acknowledgement took {producer.latency_s(100):.1f} s")
