"""Checks tiered storage against a real S3 server, MinIO, and against Microsoft's emulator of Azure, Azurite."""

import hmac
import json
import os
import re
import shutil
import tarfile
from base64 import b64decode, b64encode
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import urlencode

import pytest
import tools
from brokers import TIMEOUT_S, UNHEALTHY, Broker, free_port, wait_until
from checked_producer import CheckedProducer
from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from local_cluster import LocalCluster

TOPIC = "events"
# Azure needs Base64.
SECRET = "SecretOfTheCheck"
WRONG_SECRET = "AnotherSecretKey"
# A transaction of this size spans segments.
TRANSACTION_RECORDS = 30


def environment(variables):
    return {key: value for key, value in os.environ.items() if not key.lower().endswith("_proxy")} | variables


class Minio(Broker):
    scheme = "s3"
    path = ""

    def __init__(self, folder):
        tools.conda("minio", "minio-server")
        self.port = free_port()
        self.bucket = folder / "s3/bucket"
        self.bucket.mkdir(parents=True)
        variables = {"MINIO_UPDATE": "off", "MINIO_BROWSER": "off", "MINIO_CI_CD": "on"}
        variables |= {"MINIO_ROOT_USER": "corelog", "MINIO_ROOT_PASSWORD": SECRET}
        command = ["minio", "server", folder / "s3", "--address", f"127.0.0.1:{self.port}"]
        super().__init__(command, folder / "minio.log", env=environment(variables))

    def prepare(self):
        self.wait_until_listening(self.port)

    def credentials(self, secret):
        return {"AWS_ACCESS_KEY_ID": "corelog", "AWS_SECRET_ACCESS_KEY": secret}

    def topic_objects(self):
        return list((self.bucket / "some/prefix/topics").glob("*/*/*"))


class Azurite(Broker):
    scheme = "az"
    path = "/corelog"

    def __init__(self, folder):
        program = tools.node_modules("azurite@3.38.0") / ".bin/azurite-blob"
        self.port = free_port()
        flags = ["--inMemoryPersistence", "--disableTelemetry", "--skipApiVersionCheck", "--silent"]
        command = [program, "--blobHost", "127.0.0.1", "--blobPort", self.port, *flags]
        super().__init__(command, folder / "azurite.log", env=environment({"AZURITE_ACCOUNTS": f"corelog:{SECRET}"}))

    def prepare(self):
        self.wait_until_listening(self.port)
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
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=TIMEOUT_S)) as connection:
            url = f"{self.path}/bucket{path}?{urlencode(query | self.token(SECRET))}"
            connection.request(method, url, headers={"x-ms-blob-type": "BlockBlob"} if path else {})
            response = connection.getresponse()
            body = response.read().decode()
        assert response.status < 300, f"{method} {path}: {response.status} {body}"
        return body

    def topic_objects(self):
        listing = self.request("GET", "", restype="container", comp="list", prefix="some/prefix/topics/")
        return re.findall("<Name>(.*?)</Name>", listing)


class TieredNode(LocalCluster):
    def __init__(self, binary, folder, store):
        flags = f"""--memory 256MiB --journal 64MiB --cores {min(os.sched_getaffinity(0))}
            --set offsets.topic.num.partitions=3 --set transaction.state.log.num.partitions=3
            --set remote.log.manager.task.interval.ms=200 --set log.retention.check.interval.ms=200
            --set remote.backup.interval.ms=200"""
        super().__init__(binary, folder, flags)
        self.store = store
        self.node = self.nodes[0]
        self.common_words = self.node.command
        self.configure()

    def configure(self, credentials=None, bucket="bucket", port=None, log_level="info"):
        flags = f"""--remote-store {self.store.scheme}://{bucket}/some/prefix --log-level {log_level}
            --remote-endpoint http://127.0.0.1:{port or self.store.port}{self.store.path}"""
        self.node.command = self.common_words + flags.split()
        self.node.options["env"] = environment(credentials or self.store.credentials(SECRET))

    def restart(self, has_lost_disk=False, **settings):
        self.kill(0)
        if has_lost_disk:
            shutil.rmtree(self.node.data)
        self.configure(**settings)
        self.start(0).wait_until_started()

    def partition(self):
        return json.loads(self.run("remote status --json", statuses=(0, UNHEALTHY)))["partitions"][0]

    def wait_for_eviction(self, offset):
        wait_until(f"the eviction of offset {offset}", lambda: self.partition()["local_start_offset"] > offset)

    def expect_failure(self, words, secrets, **settings):
        """Restarts without access to the store. Neither the status, the log nor a bundle may show the `secrets`."""
        self.restart(log_level="trace", **settings)
        status = self.attempt("remote status")
        output = status.stdout + status.stderr
        assert status.returncode == UNHEALTHY and words in output, output
        bundle = self.node.data.with_name("bundle.tar.gz")
        self.run(f"bundle -o {bundle}")
        with tarfile.open(bundle) as archive:
            output += "".join(archive.extractfile(it).read().decode() for it in archive if it.isfile())
        bundle.unlink()
        assert not any(secret in output + self.node.log.read_text() for secret in secrets), "a secret is shown"


class Transactions(CheckedProducer):
    """`absent` has the numbers of the acknowledged records that a consumer must not get."""

    def __init__(self, connection):
        super().__init__(connection, TOPIC, 1, clients=[{"transactional.id": "writer"}], record_bytes=[50_000])
        self.absent = set()

    def write_transactions(self, count, aborted=()):
        self.open()
        producer = self.producers[0]
        producer.init_transactions(TIMEOUT_S)
        for index in range(count):
            producer.begin_transaction()
            self.write(TRANSACTION_RECORDS)
            if index in aborted:
                producer.abort_transaction(TIMEOUT_S)
                self.absent.update(range(self.sent - TRANSACTION_RECORDS, self.sent))
            else:
                producer.commit_transaction(TIMEOUT_S)

    def verify_committed(self):
        stored = self.read()
        stored.problems.require_none(TOPIC)
        self.verdict(stored).require_none(TOPIC, allowed=["lost"])
        assert set(self.lost(stored)) == self.absent


def group_member(cluster):
    settings = {"group.id": "readers", "enable.auto.commit": False, "auto.offset.reset": "error"}
    return closing(Consumer(cluster.client | settings))


def check_eviction(cluster, producer):
    """Evicted records are read from the store, without the aborted ones."""
    configs = "--config remote.storage.enable=true --config segment.bytes=1048576 --config local.retention.bytes=1"
    cluster.run(f"topic create {TOPIC} --partitions 1 {configs}")
    producer.write_transactions(10, aborted={1, 5})
    cluster.wait_for_eviction(250)
    producer.verify_committed()
    with group_member(cluster) as consumer:
        consumer.commit(offsets=[TopicPartition(TOPIC, 0, 100)], asynchronous=False)
    cluster.run("remote verify")


def check_outage(cluster, store, producer):
    """An outage stops eviction but not produce, and the uploads catch up."""
    if isinstance(store, Minio):
        store.kill()
    else:
        # Azurite would lose its objects.
        cluster.restart(port=free_port())
    producer.write_transactions(4)
    assert cluster.partition()["local_start_offset"] < 320
    cluster.run("remote status", statuses=[UNHEALTHY])
    if isinstance(store, Minio):
        store.start().prepare()
    else:
        cluster.restart(credentials=store.token_credentials(SECRET))
    cluster.wait_for_eviction(400)


def check_mistakes(cluster, store, producer):
    """Wrong credentials and a wrong bucket are reported, show no secret, and delete no record."""
    cluster.expect_failure("denies access", [SECRET, WRONG_SECRET], credentials=store.credentials(WRONG_SECRET))
    cluster.expect_failure("missing does not exist", [SECRET], bucket="missing")
    if isinstance(store, Azurite):
        # A SAS token is part of each URL, where its punctuation is escaped.
        secrets = [max(re.findall(r"\w+", store.token(secret)["sig"]), key=len) for secret in (SECRET, WRONG_SECRET)]
        valid = store.token_credentials(SECRET)
        cluster.expect_failure("denies access", secrets, credentials=store.token_credentials(WRONG_SECRET))
        cluster.expect_failure("missing does not exist", secrets, credentials=valid, bucket="missing")
        cluster.expect_failure("refused", secrets, credentials=valid, port=free_port())
    cluster.restart()
    producer.verify_committed()


def check_restore(cluster, producer):
    """A restore brings back the uploaded records and the group's offset, and ends a cut transaction as it had ended."""
    old_cluster = AdminClient(cluster.client).list_topics(timeout=TIMEOUT_S).cluster_id
    producer.write_transactions(2, aborted={1})
    cluster.wait_for_eviction(470)
    wait_until("the end of the uploads", lambda: cluster.partition()["lag_bytes"] == 0)
    end = cluster.partition()["remote_end_offset"]
    producer.producers.clear()
    cluster.restart(has_lost_disk=True)
    cluster.run(f"remote restore --confirm {old_cluster} --timeout {TIMEOUT_S}s")
    producer.absent.update(number for number, offset in enumerate(producer.offsets) if offset >= end)
    producer.write_transactions(1)
    producer.verify_committed()
    with group_member(cluster) as consumer:
        consumer.assign([TopicPartition(TOPIC, 0)])
        message = consumer.poll(TIMEOUT_S)
        assert (message.error(), message.offset()) == (None, 100)
    cluster.run("remote verify")


def check_deletion(cluster, store):
    """Deleting the topic deletes its objects."""
    folder = Path(store.topic_objects()[0]).parents[1]
    if isinstance(store, Azurite):
        # Azurite ignores the start of a listing, so the purge must need a second page.
        for number in range(1_010):
            store.request("PUT", f"/{folder}/leftover/{number}")
    cluster.run(f"topic delete {TOPIC} --yes")
    wait_until("the deletion of the objects", lambda: not store.topic_objects(), 2 * TIMEOUT_S, interval_s=1)


@pytest.mark.parametrize(
    "server",
    [pytest.param(Minio, id="s3", marks=pytest.mark.ci), pytest.param(Azurite, id="azure", marks=pytest.mark.nightly)],
)
def test_tiered(corelog, tmp_path, server):
    with server(tmp_path) as store:
        store.prepare()
        with TieredNode(corelog, tmp_path, store) as cluster:
            with Transactions(cluster.client) as producer:
                check_eviction(cluster, producer)
                check_outage(cluster, store, producer)
                check_mistakes(cluster, store, producer)
                check_restore(cluster, producer)
            check_deletion(cluster, store)
