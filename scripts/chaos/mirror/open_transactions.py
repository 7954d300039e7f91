"""The procedure "Open transactions on the source" of server/docs/migration.md, for one Kafka node.

Kafka 4.4 takes a partition without a leader for a deleted one, and completes a transaction without that partition's
marker. A node that was killed during a commit can do so while it restarts.
"""

import json
import re
import subprocess

from brokers import UNHEALTHY, wait_until
from clusters import KAFKA_LIBS, TIMEOUT_S, Pending, require, same


def transactions(kafka, flags=""):
    report = json.loads(kafka.run(f"txn list --json {flags}", statuses=(0, UNHEALTHY)))
    same(f"the warnings of `txn list {flags}`", report["warnings"], [])
    return report["transactions"]


def batch_ranges(kafka, hanging):
    """Returns the offsets of each batch of a hanging transaction."""
    segments = sorted((kafka.lab.work / f"kafka-1/{hanging['topic']}-{hanging['partition']}").glob("*.log"))
    command = ["java", "-cp", f"{KAFKA_LIBS}/*", "org.apache.kafka.tools.DumpLogSegments"]
    dump = subprocess.check_output([*command, "--files", ",".join(map(str, segments))], text=True, timeout=TIMEOUT_S)
    batches = re.findall(rf"baseOffset: (\d+) lastOffset: (\d+) .* producerId: {hanging['producer_id']} ", dump)
    return [range(int(first), int(last) + 1) for first, last in batches if int(first) >= hanging["start_offset"]]


def end_hanging(kafka, hanging):
    """Aborts a hanging transaction. If its producer has committed it, writes its records again."""
    topic = hanging["topic"]
    partition = hanging["partition"]
    known = [it for it in transactions(kafka, "--all") if it["producer_id"] == hanging["producer_id"]]
    kafka.lab.say(f"a transaction hangs on Kafka: {hanging}; its coordinator has {known}")
    states = [it["state"] for it in known]
    require(states in (["CompleteCommit"], ["CompleteAbort"]), f"found the states {states}, expected a complete one")
    saved = ""
    if states == ["CompleteCommit"]:
        consume = f"topic consume {topic} --partition {partition} --uncommitted --json"
        for batch in batch_ranges(kafka, hanging):
            saved += kafka.run(f"{consume} --from {batch.start} --until {batch.stop}")
        require(saved, "found no record of the hanging transaction")
    kafka.run(f"txn abort --partition {topic}-{partition} --producer-id {hanging['producer_id']} --yes")
    if saved:
        kafka.run(f"topic produce {topic} --format json", input=saved)
    kafka.lab.say(f"aborted the transaction, and wrote {len(saved.splitlines())} records again")


def end_open_transactions(kafka):
    """Needs producers that have stopped cleanly, and that have used each producer id for only one transaction."""

    def are_complete():
        if unfinished := transactions(kafka):
            raise Pending(unfinished)
        return True

    wait_until("the end of the transactions on Kafka", are_complete, TIMEOUT_S, 0.5, Pending)
    for hanging in transactions(kafka, "--hanging"):
        end_hanging(kafka, hanging)
    same("the hanging transactions", transactions(kafka, "--hanging"), [])
