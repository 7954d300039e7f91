"""Checks tiered storage against MinIO or Azurite. Run it through tiered-s3.sh or tiered-azure.sh."""
import hmac
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
from base64 import b64decode, b64encode
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

from brokers import TIMEOUT_S, Broker, exit_on_sigterm, free_port, wait_until
from confluent_kafka import Consumer, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

BINARY, TOPIC = sys.argv[1], "events"
# Azure needs Base64.
SECRET, WRONG_SECRET = "SecretOfTheCheck", "AnotherSecretKey"
WORK = Path(tempfile.mkdtemp(prefix="corelog-tiered.", dir="/var/tmp"))
servers = []
STORE_PORT, PORT = free_port(), free_port()
CLIENT = {"bootstrap.servers": f"127.0.0.1:{PORT}", "log_level": 0}


def start(name, command, **variables):
    environment = {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")}
    servers.append(Broker(command, WORK / f"{name}.log", env=environment | variables).start())
    return servers[-1]


class Minio:
    scheme = "s3"
    path = ""

    def start(self):
        (WORK / "s3/bucket").mkdir(parents=True, exist_ok=True)
        command = ["minio", "server", WORK / "s3", "--address", f"127.0.0.1:{STORE_PORT}"]
        self.server = start("minio", command, MINIO_UPDATE="off", MINIO_BROWSER="off", MINIO_ROOT_USER="corelog",
                            MINIO_ROOT_PASSWORD=SECRET, MINIO_CI_CD="on")
        self.server.wait_until_listening(STORE_PORT)

    def credentials(self, secret):
        return {"AWS_ACCESS_KEY_ID": "corelog", "AWS_SECRET_ACCESS_KEY": secret}

    def topic_objects(self):
        return list((WORK / "s3/bucket/some/prefix/topics").glob("*/*/*"))


class Azurite:
    scheme = "az"
    path = "/corelog"

    def start(self):
        flags = ["--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck", "--silent"]
        command = ["azurite-blob", "--blobHost", "127.0.0.1", "--blobPort", STORE_PORT, *flags]
        start("azurite", command, AZURITE_ACCOUNTS=f"corelog:{SECRET}").wait_until_listening(STORE_PORT)
        self.request("PUT", "", restype="container")

    def credentials(self, secret):
        return {"AZURE_STORAGE_ACCOUNT_NAME": "corelog", "AZURE_STORAGE_ACCOUNT_KEY": secret}

    def token(self, secret):
        """Returns the parameters of an account SAS."""
        signed = {"sp": "rwdlc", "ss": "b", "srt": "sco", "st": "", "se": "2099-01-01T00:00:00Z", "sip": "", "spr": "",
                  "sv": "2019-12-12"}
        signature = hmac.digest(b64decode(secret), "\n".join(["corelog", *signed.values(), ""]).encode(), "sha256")
        return {name: text for name, text in signed.items() if text} | {"sig": b64encode(signature).decode()}

    def token_credentials(self, secret):
        return {"AZURE_STORAGE_ACCOUNT_NAME": "corelog", "AZURE_STORAGE_SAS_TOKEN": urlencode(self.token(secret))}

    def request(self, method, path, **query):
        with closing(HTTPConnection("127.0.0.1", STORE_PORT, timeout=TIMEOUT_S)) as connection:
            url = f"{self.path}/bucket{path}?{urlencode(query | self.token(SECRET))}"
            connection.request(method, url, headers={"x-ms-blob-type": "BlockBlob"} if path else {})
            response = connection.getresponse()
            body = response.read().decode()
        assert response.status < 300, f"{method} {path}: {response.status} {body}"
        return body

    def topic_objects(self):
        listing = self.request("GET", "", restype="container", comp="list", prefix="some/prefix/topics/")
        return re.findall("<Name>(.*?)</Name>", listing)


STORE = {"minio": Minio, "azurite": Azurite}[sys.argv[2]]()


def start_broker(credentials=None, bucket="bucket", port=STORE_PORT, log_level="info"):
    intervals = ("remote.log.manager.task.interval.ms", "log.retention.check.interval.ms", "remote.backup.interval.ms")
    command = [BINARY, "--data-dir", WORK / "data", "--listen", f"127.0.0.1:{PORT}", "--http", "127.0.0.1:0",
               "--memory", "256MiB", "--journal", "64MiB", "--cores", str(min(os.sched_getaffinity(0))),
               "--remote-store", f"{STORE.scheme}://{bucket}/some/prefix", "--log-level", log_level,
               "--remote-endpoint", f"http://127.0.0.1:{port}{STORE.path}",
               "--set", "offsets.topic.num.partitions=3", "--set", "transaction.state.log.num.partitions=3",
               *(word for name in intervals for word in ("--set", f"{name}=200"))]
    broker = start("broker", command, **(credentials or STORE.credentials(SECRET)))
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


def expect_failure(words, secrets, **settings):
    """Starts a broker that cannot use the store. Neither its status, its log nor a bundle may show the `secrets`."""
    broker = start_broker(log_level="trace", **settings)
    status, output = remote("status")
    assert status == 3 and words in output, output
    bundle = WORK / "bundle.tar.gz"
    subprocess.run([BINARY, "bundle", "-o", bundle, "-b", f"127.0.0.1:{PORT}"], capture_output=True, check=True)
    broker.kill()
    with tarfile.open(bundle) as archive:
        output += "".join(archive.extractfile(it).read().decode() for it in archive if it.isfile())
    bundle.unlink()
    assert not any(secret in output + broker.log.read_text() for secret in secrets), "a secret is shown"


def check_tokens():
    """A SAS token is part of each URL, where its punctuation is escaped."""
    secrets = [max(re.findall(r"\w+", STORE.token(secret)["sig"]), key=len) for secret in (SECRET, WRONG_SECRET)]
    expect_failure("denies access", secrets, credentials=STORE.token_credentials(WRONG_SECRET))
    expect_failure("missing does not exist", secrets, credentials=STORE.token_credentials(SECRET), bucket="missing")
    expect_failure("refused", secrets, credentials=STORE.token_credentials(SECRET), port=free_port())
    passed("no error, log line or bundle shows a SAS token")


def main():
    STORE.start()
    broker, admin = start_broker(), AdminClient(CLIENT)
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

    if isinstance(STORE, Minio):
        STORE.server.kill()
    else:
        # Azurite would lose its objects.
        broker.kill()
        broker = start_broker(port=free_port())
    records |= produce(range(300, 420))
    assert partition()["local_start_offset"] < 320 and remote("status")[0] == 3
    if isinstance(STORE, Minio):
        STORE.start()
    else:
        broker.kill()
        broker = start_broker(STORE.token_credentials(SECRET))
    wait_for_eviction(400)
    passed("an outage stops eviction but not produce, and the uploads catch up")

    broker.kill()
    expect_failure("denies access", [SECRET, WRONG_SECRET], credentials=STORE.credentials(WRONG_SECRET))
    expect_failure("missing does not exist", [SECRET], bucket="missing")
    passed("wrong credentials and a wrong bucket are reported, and no secret is logged")
    if isinstance(STORE, Azurite):
        check_tokens()

    broker = start_broker()
    expect(records).close()
    passed("those mistakes have deleted no record")
    records |= produce(range(420, 480), aborted={450})
    wait_for_eviction(470)
    wait_until("the uploads have ended", lambda: partition()["lag_bytes"] == 0)
    end = partition()["remote_end_offset"]
    broker.kill()
    shutil.rmtree(WORK / "data")
    start_broker()
    status, output = remote("restore", "--confirm", old_cluster, "--timeout", f"{TIMEOUT_S}s")
    assert status == 0, output
    records = {offset: number for offset, number in records.items() if offset < end} | produce(range(1000, 1030))
    expect(records).close()
    expect({offset: number for offset, number in records.items() if offset >= 100}, start=None).close()
    assert remote("verify")[0] == 0
    passed(
        "a restore brings back the uploaded records and the group's offset, and ends a cut transaction as it had ended"
    )

    folder = Path(STORE.topic_objects()[0]).parents[1]
    if isinstance(STORE, Azurite):
        # Azurite ignores the start of a listing, so the purge must need a second page.
        for number in range(1_010):
            STORE.request("PUT", f"/{folder}/leftover/{number}")
    admin = AdminClient(CLIENT)
    admin.delete_topics([TOPIC])[TOPIC].result(TIMEOUT_S)
    wait_until("the objects are deleted", lambda: not STORE.topic_objects(), 2 * TIMEOUT_S, interval_s=1)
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
