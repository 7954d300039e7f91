"""Measures the time of a /metrics scrape. Run it through scrape.sh."""

import os
import re
import statistics
import sys
import tempfile
import time
import urllib.request

from brokers import Broker, exit_on_sigterm
from confluent_kafka import ConsumerGroupTopicPartitions, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, AlterConfigOpType, ConfigEntry, ConfigResource, NewTopic

TOPICS, PARTITIONS, GROUPS = [*map(int, sys.argv[1:]), *[1000, 100, 1000][len(sys.argv) - 1 :]]
PORT = int(os.environ["CLUSTER_PORT"])
CLIENT = {"bootstrap.servers": f"127.0.0.1:{PORT}", "log_level": 2}
SCRAPES, MAX_SECONDS, TIMEOUT_S = 20, 1.0, 300


def scrape():
    with urllib.request.urlopen(f"http://127.0.0.1:{PORT + 2}/metrics", timeout=30) as response:
        return response.read().decode()


def total(text, name):
    return sum(map(float, re.findall(rf"^{name}(?:{{.*}})? (\S+)$", text, re.M)))


def populate(admin):
    """Creates the topics with one record in each partition 0. Each group commits offset 0 for one whole topic."""
    for first in range(0, TOPICS, 50):
        topics = [NewTopic(f"topic-{number}", PARTITIONS, 1) for number in range(first, min(first + 50, TOPICS))]
        for created in admin.create_topics(topics, operation_timeout=60).values():
            created.result()
    producer = Producer(CLIENT)
    for number in range(TOPICS):
        producer.produce(f"topic-{number}", b"record", partition=0)
    assert producer.flush(TIMEOUT_S) == 0
    for first in range(0, GROUPS, 50):
        commits = {}
        for number in range(first, min(first + 50, GROUPS)):
            offsets = [TopicPartition(f"topic-{number % TOPICS}", partition, 0) for partition in range(PARTITIONS)]
            commits.update(
                admin.alter_consumer_group_offsets([ConsumerGroupTopicPartitions(f"group-{number}", offsets)])
            )
        for commit in commits.values():
            assert not any(offset.error for offset in commit.result().topic_partitions)


def measure(setting):
    """Prints the times of the scrapes, and the broker's CPU use without them. Returns the longest time."""
    seconds = []
    for _ in range(SCRAPES):
        began = time.monotonic()
        text = scrape()
        seconds.append(time.monotonic() - began)
    cpu_before = total(scrape(), "process_cpu_seconds_total")
    time.sleep(10)
    idle = (total(scrape(), "process_cpu_seconds_total") - cpu_before) / 10
    series = sum(not line.startswith("#") for line in text.splitlines())
    print(
        f"{setting}: {series} series, {len(text) >> 10} KiB, median {statistics.median(seconds) * 1e3:.0f} ms, "
        f"longest {max(seconds) * 1e3:.0f} ms; {idle:.1%} of a CPU between scrapes"
    )
    return max(seconds)


def run(broker):
    def wait_for_metrics(description, is_done):
        broker.wait_until(description, lambda: is_done(scrape()), TIMEOUT_S, interval_s=0.5, ignoring=OSError)

    wait_for_metrics("the broker", lambda text: total(text, "corelog_ready") == 1)
    admin = AdminClient(CLIENT)
    populate(admin)
    wait_for_metrics("the lag of all groups", lambda text: total(text, "corelog_group_lag_records") == GROUPS)
    wait_for_metrics("the records of all topics", lambda text: total(text, "corelog_topic_records_in_total") == TOPICS)
    print(f"{TOPICS * PARTITIONS} partitions in {TOPICS} topics, {GROUPS} groups")
    longest = measure("default")
    names = ["metrics.partitions.enable", "metrics.kafka.exporter.enable"]
    entries = [ConfigEntry(name, "true", incremental_operation=AlterConfigOpType.SET) for name in names]
    for altered in admin.incremental_alter_configs(
        [ConfigResource("broker", "0", incremental_configs=entries)]
    ).values():
        altered.result()
    wait_for_metrics(
        "the offsets of all partitions", lambda text: total(text, "corelog_partition_end_offset") >= TOPICS
    )
    if max(longest, measure("all families")) >= MAX_SECONDS:
        sys.exit(f"a scrape took {MAX_SECONDS} s or more")


def main():
    exit_on_sigterm()
    with tempfile.TemporaryDirectory(prefix="corelog-scrape-") as folder:
        flags = ["--node-id", "0", "--listen", f"127.0.0.1:{PORT}", "--http", f"127.0.0.1:{PORT + 2}"]
        flags += ["--data-dir", f"{folder}/data", "--memory", os.environ.get("MEMORY", "4GiB"), "--journal", "256MiB"]
        with Broker([os.environ["BROKER"], *flags], f"{folder}/log") as broker:
            run(broker)


if __name__ == "__main__":
    main()
