"""Checks tiered storage against MinIO. Run it through tiered-s3.sh."""
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from brokers import TIMEOUT_S, Broker, exit_on_sigterm, free_port, wait_until
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

BINARY, TOPIC, SECRET = sys.argv[1], "events", "secret-of-the-check"
WORK = Path(tempfile.mkdtemp(prefix="corelog-tiered.", dir="/var/tmp"))
servers = []
S3_PORT, PORT = free_port(), free_port()
CLIENT = {"bootstrap.servers": f"127.0.0.1:{PORT}", "log_level": 0}


def start(name, command, **variables):
    environment = {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")}
    servers.append(Broker(command, WORK / f"{name}.log", env=environment | variables).start())
    return servers[-1]


def start_minio():
    (WORK / "s3/bucket").mkdir(parents=True, exist_ok=True)
    minio = start("minio", ["minio", "server", WORK / "s3", "--address", f"127.0.0.1:{S3_PORT}"], MINIO_UPDATE="off",
                  MINIO_BROWSER="off", MINIO_ROOT_USER="corelog", MINIO_ROOT_PASSWORD=SECRET, MINIO_CI_CD="on")
    minio.wait_until_listening(S3_PORT)
    return minio


def start_broker(secret=SECRET):
    intervals = ("remote.log.manager.task.interval.ms", "log.retention.check.interval.ms", "remote.backup.interval.ms")
    command = [BINARY, "--data-dir", WORK / "data", "--listen", f"127.0.0.1:{PORT}", "--http", "127.0.0.1:0",
               "--memory", "256MiB", "--journal", "64MiB", "--cores", str(min(os.sched_getaffinity(0))),
               "--remote-store", "s3://bucket/some/prefix", "--remote-endpoint", f"http://127.0.0.1:{S3_PORT}",
               *(word for name in intervals for word in ("--set", f"{name}=200"))]
    broker = start("broker", command, AWS_ACCESS_KEY_ID="corelog", AWS_SECRET_ACCESS_KEY=secret)
    broker.wait_until_started()
    return broker


def remote(*words):
    done = subprocess.run([BINARY, "remote", *words, "-b", f"127.0.0.1:{PORT}"], capture_output=True, text=True)
    return done.returncode, done.stdout + done.stderr


def partition():
    return json.loads(remote("status", "--json")[1])["partitions"][0]


def value(number):
    return b"%010d" % number * 5_000


def produce(numbers, aborted=()):
    """Writes transactions of 30 records, which span segments. Returns the committed numbers by offset."""
    producer, committed = Producer(CLIENT | {"transactional.id": "writer"}), {}
    producer.init_transactions(TIMEOUT_S)
    for first in numbers[::30]:
        written = {}
        producer.begin_transaction()
        for number in range(first, first + 30):
            producer.produce(TOPIC, value(number), on_delivery=lambda _, it, n=number: written.update({it.offset(): n}))
        producer.flush(TIMEOUT_S)
        if first in aborted:
            producer.abort_transaction(TIMEOUT_S)
        else:
            producer.commit_transaction(TIMEOUT_S)
            committed |= written
    return committed


def expect(records, start=0):
    """Reads from `start`, or from the group's offset if that is None, and returns the consumer."""
    consumer = Consumer(CLIENT | {"group.id": "readers", "enable.auto.commit": False, "auto.offset.reset": "error"})
    consumer.assign([TopicPartition(TOPIC, 0) if start is None else TopicPartition(TOPIC, 0, start)])
    for offset, number in sorted(records.items()):
        message = consumer.poll(TIMEOUT_S)
        assert message is not None and not message.error(), f"at offset {offset}: {message and message.error()}"
        assert (message.offset(), message.value()) == (offset, value(number)), (
            f"{message.offset()} in place of {offset}"
        )
    return consumer


def wait_for_eviction(offset):
    wait_until(f"offset {offset} is evicted", lambda: partition()["local_start_offset"] > offset)


def passed(description):
    print(f"  ok  {description}", flush=True)


def main():
    minio, broker, admin = start_minio(), start_broker(), AdminClient(CLIENT)
    configs = {"remote.storage.enable": "true", "segment.bytes": "1048576", "local.retention.bytes": "1"}
    admin.create_topics([NewTopic(TOPIC, 1, 1, config=configs)])[TOPIC].result(TIMEOUT_S)
    old_cluster = admin.list_topics(timeout=TIMEOUT_S).cluster_id
    records = produce(range(0, 300), aborted={30, 150})
    wait_for_eviction(250)
    consumer = expect(records)
    consumer.commit(offsets=[TopicPartition(TOPIC, 0, 100)], asynchronous=False)
    consumer.close()
    assert remote("verify")[0] == 0
    passed("evicted records are read from the store, without the aborted ones")

    minio.kill()
    records |= produce(range(300, 420))
    assert partition()["local_start_offset"] < 320 and remote("status")[0] == 3
    start_minio()
    wait_for_eviction(400)
    passed("an outage stops eviction but not produce, and the uploads catch up")

    broker.kill()
    broker = start_broker(secret="a-wrong-secret")
    status, output = remote("status")
    assert status == 3 and "denies access" in output, output
    assert not any(secret in output + (WORK / "broker.log").read_text() for secret in (SECRET, "a-wrong-secret"))
    passed("wrong credentials are reported, and never logged")

    broker.kill()
    broker = start_broker()
    records |= produce(range(420, 480), aborted={450})
    wait_for_eviction(470)
    wait_until("the uploads have ended", lambda: partition()["lag_bytes"] == 0)
    end = partition()["remote_end_offset"]
    broker.kill()
    shutil.rmtree(WORK / "data")
    start_broker()
    status, output = remote("restore", "--confirm", old_cluster)
    assert status == 0, output
    records = {offset: number for offset, number in records.items() if offset < end} | produce(range(1000, 1030))
    expect(records).close()
    expect({offset: number for offset, number in records.items() if offset >= 100}, start=None).close()
    assert remote("verify")[0] == 0
    passed(
        "a restore brings back the uploaded records and the group's offset, and ends a cut transaction as it had ended"
    )

    admin = AdminClient(CLIENT)
    admin.delete_topics([TOPIC])[TOPIC].result(TIMEOUT_S)
    wait_until("the objects are deleted", lambda: not list((WORK / "s3/bucket/some/prefix/topics").glob("*/*/*")))
    passed("deleting the topic deletes its objects")


exit_on_sigterm()
try:
    main()
except BaseException:
    for log in WORK.glob("*.log"):
        print(f"--- {log.name}", *log.read_text().splitlines()[-40:], sep="\n")
    raise
finally:
    for server in servers:
        server.kill()
    shutil.rmtree(WORK)
