"""A backlog and live records share a quota of Kafka. A quota too small for one batch is a problem in the status."""

import json
import time

import pytest
from brokers import UNHEALTHY
from chaos.mirror.clients import high_watermark, repeating, write, write_with
from chaos.mirror.clusters import (
    Corelog,
    Kafka,
    Mirror,
    lab_fixture,  # noqa: F401
    wait,
)
from confluent_kafka import Producer

pytestmark = [pytest.mark.nightly, pytest.mark.measuring]

QUOTA = 500_000
VALUE = b"x" * 1000
BACKLOG_RECORDS = 80_000
LIVE_RECORDS_PER_S = 100
# Kafka measures a quota over 11 seconds, and a new client may use all of that at once.
WINDOW_S = 11
MEASURED_WINDOWS = 6


def test_quota(lab):
    source = Kafka(lab)
    # With this memory, one fetch can exceed the quota of a whole window.
    target = Corelog(lab, 1, memory="2GiB")
    source.prepare()
    for topic in ["backlog", "live"]:
        source.create(topic)
    write(source, "backlog", [VALUE] * BACKLOG_RECORDS, batch_size=100_000)
    source.run(f"quota set --user mirror --consume {QUOTA}")
    producer = Producer(source.settings())
    began = time.monotonic()
    written = 0

    def write_live():
        nonlocal written
        due = int((time.monotonic() - began) * LIVE_RECORDS_PER_S)
        write_with(producer, "live", [{"value": VALUE}] * (due - written))
        written = due

    def sample():
        return time.monotonic(), high_watermark(target, "backlog"), high_watermark(target, "live")

    with repeating(write_live):
        mirror = Mirror(source, target, "--topics .*")
        wait("the copies", lambda: mirror.status()["topics"] == 2)
        time.sleep(2 * WINDOW_S)
        before = sample()
        time.sleep(MEASURED_WINDOWS * WINDOW_S)
        seconds, *records = [new - old for new, old in zip(sample(), before, strict=True)]
        backlog_rate, live_rate = [count * len(VALUE) / seconds for count in records]
        status = target.attempt("mirror status")
        lab.say(f"backlog {backlog_rate / 1000:.0f} kB/s, live {live_rate / 1000:.0f} kB/s, status {status.returncode}")
        free = QUOTA - LIVE_RECORDS_PER_S * len(VALUE)
        assert backlog_rate > 0.75 * free, f"the backlog gets too little of the {free} bytes per second that are free"
        assert live_rate > 0.5 * LIVE_RECORDS_PER_S * len(VALUE), "the backlog displaces the live records"
        assert status.returncode == 0, f"the exit status of {status.stdout}"

    # Kafka never returns a batch that exceeds the quota of a whole window.
    source.run("quota set --user mirror --consume 5000")
    source.run("quota set --default-client-id --consume 5000")
    refused = source.attempt("topic consume backlog")
    assert refused.returncode == 1 and "quota" in refused.stderr, f"consume has not named the quota: {refused.stderr}"
    lab.say(refused.stderr.strip())
    wait("a problem in the status", lambda: "quota" in json.dumps(mirror.status()["problems"]))
    lab.say(mirror.run("status", statuses=(UNHEALTHY,)).splitlines()[-1])
    source.run("quota delete --user mirror --yes")
    source.run("quota delete --default-client-id --yes")
    mirror.sync()
    mirror.verify(["backlog", "live"])
    wait("a status without problems", lambda: target.attempt("mirror status").returncode == 0)

    source.run(f"quota set --default-client-id --consume {QUOTA}")
    count = 2 * WINDOW_S * QUOTA // len(VALUE)
    assert len(source.run(f"topic consume backlog --max-records {count}").splitlines()) == count, "the consumed records"
