"""Applications of Kafka Streams and Flink move from Apache Kafka to three nodes, with kills on both sides."""

import json
import re

import pytest
import tools
from brokers import TIMEOUT_S, UNHEALTHY, wait_until
from chaos.mirror.clients import HERE, committed, high_watermark, java_command
from chaos.mirror.clusters import (
    EVERYTHING,
    Mirror,
    Pending,
    lab_fixture,  # noqa: F401
    start_clusters,
    wait,
)
from kafka_server import java

pytestmark = [pytest.mark.nightly, pytest.mark.timeout(1800)]


def transactions(kafka, flags=""):
    report = json.loads(kafka.run(f"txn list --json {flags}", statuses=(0, UNHEALTHY)))
    assert report["warnings"] == [], f"the warnings of `txn list {flags}`"
    return report["transactions"]


def batch_ranges(kafka, hanging):
    """Returns the offsets of each batch of a hanging transaction."""
    segments = sorted((kafka.lab.work / f"kafka-1/{hanging['topic']}-{hanging['partition']}").glob("*.log"))
    command = [*java(f"{tools.kafka_jars()}/*"), "org.apache.kafka.tools.DumpLogSegments"]
    dump = tools.run(*command, "--files", ",".join(map(str, segments)))
    batches = re.findall(rf"baseOffset: (\d+) lastOffset: (\d+) .* producerId: {hanging['producer_id']} ", dump)
    return [range(int(first), int(last) + 1) for first, last in batches if int(first) >= hanging["start_offset"]]


def end_hanging(kafka, hanging):
    """Aborts a hanging transaction. If its producer has committed it, writes its records again."""
    topic = hanging["topic"]
    partition = hanging["partition"]
    known = [it for it in transactions(kafka, "--all") if it["producer_id"] == hanging["producer_id"]]
    kafka.lab.say(f"a transaction hangs on Kafka: {hanging}; its coordinator has {known}")
    states = [it["state"] for it in known]
    assert states in (["CompleteCommit"], ["CompleteAbort"]), f"found the states {states}, expected a complete one"
    saved = ""
    if states == ["CompleteCommit"]:
        consume = f"topic consume {topic} --partition {partition} --uncommitted --json"
        for batch in batch_ranges(kafka, hanging):
            saved += kafka.run(f"{consume} --from {batch.start} --until {batch.stop}")
        assert saved, "found no record of the hanging transaction"
    kafka.run(f"txn abort --partition {topic}-{partition} --producer-id {hanging['producer_id']} --yes")
    if saved:
        kafka.run(f"topic produce {topic} --format json", input=saved)
    kafka.lab.say(f"aborted the transaction, and wrote {len(saved.splitlines())} records again")


def end_open_transactions(kafka):
    """The procedure "Open transactions on the source" of server/docs/migration.md, for one Kafka node.

    Kafka 4.4 takes a partition without a leader for a deleted one, and completes a transaction without that partition's
    marker. A node that was killed during a commit can do so while it restarts.

    Needs producers that have stopped cleanly, and that have used each producer id for only one transaction.
    """

    def are_complete():
        if unfinished := transactions(kafka):
            raise Pending(unfinished)
        return True

    wait_until("the end of the transactions on Kafka", are_complete, TIMEOUT_S, 0.5, Pending)
    for hanging in transactions(kafka, "--hanging"):
        end_hanging(kafka, hanging)
    assert transactions(kafka, "--hanging") == [], "the hanging transactions"


def run_java(lab, command, *arguments):
    """Runs a Java program to its end, and returns its output."""
    process = lab.start(arguments[0], [*command, *arguments])
    status = process.process.wait(TIMEOUT_S + 60)
    assert status == 0, f"`{command[-1]} {arguments[0]}` exited with status {status}: {process.printed()[-1000:]}"
    return process.printed()


def test_streams(lab):
    """An exactly-once word count moves."""
    program = HERE.parent / "kill-streams/WordCount.java"
    word_count = java_command(lab, program)
    source, target = start_clusters(lab)
    run_java(lab, word_count, "create", source.address)
    mirror = Mirror(source, target, EVERYTHING)
    application = lab.start("application", [*word_count, "run", source.address, lab.work / "state"])
    consumed = lambda cluster: sum(committed(cluster, "word-count", "lines").values())

    def generate(cluster, first, end):
        run_java(lab, word_count, "generate", cluster.address, first, end, 2)

    generate(source, 0, 10_000)
    application.wait_until("the first counts", lambda: high_watermark(source, "counts") > 0, TIMEOUT_S, 0.5)
    # Kafka is killed while the application is idle. A kill during its transactions can leave one open on Kafka.
    run_java(lab, word_count, "check", source.address, 10_000, TIMEOUT_S)
    source.crash()
    generator = lab.start("generator", [*word_count, "generate", source.address, 10_000, 50_000, 20])
    target.crash(1)
    application.wait_until("further counts", lambda: consumed(source) > 15_000, TIMEOUT_S, 0.5)
    # The promotion must wait until the source has aborted the application's open transactions.
    application.kill()
    assert generator.process.wait(TIMEOUT_S) == 0, "the generator's exit status"
    generate(source, 50_000, 55_000)
    source.fence("*")
    mirror.promote()
    assert consumed(target) == consumed(source), "the copied offsets"
    lab.say(f"the application moves after {consumed(target)} of 55000 lines")
    source.kill()
    lab.start("application", [*word_count, "run", target.address, lab.work / "state"])
    generate(target, 55_000, 60_000)
    target.crash(2)
    checker = java_command(lab, program, "-Dinput.markers=4")
    lab.say(run_java(lab, checker, "check", target.address, 60_000, TIMEOUT_S).splitlines()[-1])


def test_flink(lab):
    """A job with an exactly-once sink moves with a savepoint."""
    running_count = java_command(lab, HERE.parent / "flink/RunningCount.java")
    source, target = start_clusters(lab)
    run_java(lab, running_count, "create", source.address)
    mirror = Mirror(source, target, EVERYTHING)
    files = [lab.work / "checkpoints", lab.work / "fail"]
    job = lab.start("job", [*running_count, "run-to-savepoint", source.address, *files, lab.work / "save"])
    generator = lab.start("generator", [*running_count, "generate", source.address, lab.work / "stop"])

    def await_checkpoints():
        count = lambda: job.printed().count("CHECKPOINT ")
        goal = count() + 3
        job.wait_until("three checkpoints with output", lambda: count() >= goal, TIMEOUT_S, 0.5)

    await_checkpoints()
    source.crash()
    target.crash(1)
    await_checkpoints()
    (lab.work / "save").touch()
    assert job.process.wait(TIMEOUT_S) == 0, "the job's exit status"
    (savepoint,) = [line.split()[1] for line in job.printed().splitlines() if line.startswith("SAVEPOINT ")]
    stopped_at = high_watermark(source, "numbers")
    wait("input after the savepoint", lambda: high_watermark(source, "numbers") > stopped_at)
    (lab.work / "stop").touch()
    assert generator.process.wait(TIMEOUT_S) == 0, "the generator's exit status"
    (count,) = [line for line in generator.printed().splitlines() if line.isdigit()]
    # The kill of Kafka can leave a committed transaction without its marker.
    end_open_transactions(source)
    source.fence("*")
    mirror.promote()
    source.kill()
    job = lab.start("job", [*running_count, "resume", target.address, *files, savepoint])
    job.wait_until("the restore of the savepoint", lambda: "RESTORED " in job.printed(), TIMEOUT_S, 0.5)
    target.crash(2)
    lab.say(run_java(lab, running_count, "check", target.address, count, TIMEOUT_S).splitlines()[-1])
