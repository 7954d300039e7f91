"""Runs the commands of a migration against an imitation of Redpanda.

The source is a Corelog node behind a proxy, which gives it Redpanda's versions, configs and gaps.
"""

import json
import socketserver
import struct
import threading
import time
from contextlib import closing, suppress

import pytest
import schema
import wire
from brokers import TIMEOUT_S, Broker, wait_until
from confluent_kafka import Producer
from local_cluster import SMALL_NODE, LocalCluster

pytestmark = pytest.mark.nightly

TOPICS = {"orders": "delete", "prices": "compact"}
MAX_VERSIONS = {"Fetch": 11, "Metadata": 8, "ListOffsets": 4, "OffsetFetch": 7}
CONFIGS = {"delete.retention.ms": "-1", "flush.bytes": "262144", "redpanda.remote.write": "true",
           "retention.local.target.ms": "86400000", "write.caching": "true"}
NAMES = {api.key: name for name, api in wire.APIS.items()}
# The proxy never returns a batch with this key.
HIDDEN = b"start of a transaction"


def without_hidden(records):
    kept = b""
    while records:
        size = 12 + int.from_bytes(records[8:12])
        kept += b"" if HIDDEN in records[:size] else records[:size]
        records = records[size:]
    return kept


def rewrite(name, response, proxy_port):
    if name == "ApiVersions":
        for api in response["ApiKeys"]:
            api["MaxVersion"] = MAX_VERSIONS.get(NAMES[api["ApiKey"]], api["MaxVersion"])
        response.pop("SupportedFeatures", None)
    elif name == "Metadata":
        response["ClusterId"] = "redpanda.3f1c7a52-9b0e-4d6a-8c44-0a5e2b7d91f3"
        response["Brokers"][0]["Port"] = proxy_port
    elif name == "DescribeConfigs":
        for result in response["Results"]:
            configs = CONFIGS | {"cleanup.policy": TOPICS.get(result["ResourceName"], "delete")}
            result["Configs"] = [{"Name": key, "Value": value, "ConfigSource": 5} for key, value in configs.items()]
    elif name == "Fetch":
        # The node responds at once while it has a hidden batch.
        time.sleep(0.1)
        for partition in (it for topic in response["Responses"] for it in topic["Partitions"]):
            partition["Records"] = without_hidden(partition["Records"])
    return response


class Proxy(socketserver.StreamRequestHandler):
    def handle(self):
        with suppress(ConnectionError, EOFError), closing(wire.Client(self.server.source_port)) as source:
            while size := self.rfile.read(4):
                request = self.rfile.read(int.from_bytes(size))
                key, version = struct.unpack_from(">hh", request)
                name = NAMES[key]
                api = wire.APIS[name]
                source.socket.sendall(size + request)
                response = rewrite(name, source.response(name, version), self.server.server_address[1])
                head = request[4:8] + b"\0" * (version >= api.flexible and name != "ApiVersions")
                frame = head + schema.Writer(api, version, api.response).struct("", response)
                self.wfile.write(len(frame).to_bytes(4) + frame)


def begin(producer, values):
    producer.begin_transaction()
    for key in [HIDDEN, *values]:
        for topic in TOPICS:
            producer.produce(topic, key, key)
        assert producer.flush(TIMEOUT_S) == 0


@pytest.fixture
def source(corelog, tmp_path):
    """Also writes the properties of the mirror `old`, with the address of the proxy."""
    with (
        LocalCluster(corelog, tmp_path, SMALL_NODE, name="source") as source,
        socketserver.ThreadingTCPServer(("127.0.0.1", 0), Proxy) as proxy,
    ):
        proxy.daemon_threads = True
        proxy.source_port = source.nodes[0].port
        (tmp_path / "old.properties").write_text(f"bootstrap.servers=127.0.0.1:{proxy.server_address[1]}\n")
        threading.Thread(target=proxy.serve_forever, daemon=True).start()
        yield source
        proxy.shutdown()


def test_redpanda(corelog, source, tmp_path, cleanup):
    cluster = cleanup.enter_context(LocalCluster(corelog, tmp_path, f"{SMALL_NODE} --mirror-dir {tmp_path}"))
    client = wire.Client(source.nodes[0].port)
    for topic in [*TOPICS, "_redpanda.audit_log"]:
        client.create(topic, 1)
    producer = Producer(source.client | {"transactional.id": "shop", "transaction.timeout.ms": 600_000})
    producer.init_transactions(TIMEOUT_S)
    begin(producer, [b"one", b"two"])
    producer.commit_transaction(TIMEOUT_S)
    begin(producer, [b"aborted"])
    producer.abort_transaction(TIMEOUT_S)

    created = cluster.attempt("mirror create old --topics .* --groups .*")
    assert "2 matching topics" in created.stdout and "whole history" in created.stderr
    cluster.run("mirror sync old")
    described = cluster.run("topic describe prices --json")
    assert str(2**63 - 1) in described and '"relaxed"' not in described, described
    assert not json.loads(described)["durability"]["is_relaxed"]

    # The logs end with a gap below the last stable offset, as in older versions, and with one at that offset.
    for topic in TOPICS:
        assert client.produce(topic, [(0, wire.batch([wire.record(b"", key=HIDDEN)]))]) == [wire.NONE]
    begin(producer, [])
    verified = cluster.run("mirror verify old")
    assert "Compared 14 offsets" in verified, verified
    with Broker(cluster.command("mirror promote old --unfenced --yes"), tmp_path / "promote.log") as promotion:
        wait_until("the remedy", lambda: "open transactions" in cluster.attempt("mirror status old --json").stdout)
        producer.abort_transaction(TIMEOUT_S)
        assert promotion.process.wait(TIMEOUT_S) == 0
    verified = cluster.run("mirror verify old")
    assert "Compared 20 offsets" in verified, verified
    cluster.run("topic produce orders", input="three\n")
    assert cluster.run("topic consume orders --from 0 --until 12").split() == ["one", "two", "three"]
