"""Mirrors (engine/docs/mirroring.md) with Apache Kafka as the source.

A mirror logs in over SASL_SSL with only the ACLs that it needs. Except for `migration`, the cases copy into three
nodes, and kill brokers on both sides.
"""

import collections
import itertools
import json
import random
import sys
import time

import pytest
import tools
import wire
from brokers import TIMEOUT_S, UNHEALTHY, wait_until
from chaos.mirror.clients import (
    HERE,
    MovingProducer,
    commit,
    committed,
    high_watermark,
    java_command,
    read,
    repeating,
    same_records,
    send,
    start_offset,
    write,
    write_with,
)
from chaos.mirror.clusters import (
    EVERYTHING,
    Corelog,
    Mirror,
    Pending,
    Proxy,
    lab_fixture,  # noqa: F401
    start_clusters,
    wait,
)
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Producer

# In the order of their numbers in a batch's attributes.
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
ATTRIBUTES_AT = 22


class Member:
    """The only member of a group that reads the topic of a MovingProducer.

    The program gets the arguments BOOTSTRAP TOPIC GROUP PROTOCOL. It prints `record PARTITION VALUE` for each record,
    then commits, and prints `committed` if that has succeeded. After `revoked`, a commit covers only the later records.
    All runs append to one log.
    """

    def __init__(self, lab, command, writer, group, protocol="classic"):
        self.lab = lab
        self.command = command
        self.writer = writer
        self.group = group
        self.protocol = protocol
        self.process = None

    def start(self, address):
        command = [*self.command, address, self.writer.topic, self.group, self.protocol]
        self.process = self.lab.start(self.group, command)

    def progress(self):
        """Returns the committed count of each partition, and the number of records that were read twice.

        Fails at a gap, and at the repetition of a committed record. Only a failed commit can repeat other records.
        """
        counts = [0] * self.writer.partitions
        positions = list(counts)
        uncommitted = {}
        total = 0
        for line in self.process.log.read_text(errors="replace").split("\n")[:-1]:
            if line == "committed":
                counts = [uncommitted.get(partition, count) for partition, count in enumerate(counts)]
            elif line == "revoked":
                uncommitted.clear()
            elif line.startswith("record "):
                partition, number = map(int, line.split()[1:])
                rank = self.writer.rank(partition, number)
                assert counts[partition] <= rank <= positions[partition], f"{self.group} in partition {partition}"
                positions[partition] = uncommitted[partition] = rank + 1
                total += 1
        return counts, total - sum(positions)

    def await_counts(self, counts, timeout_s=TIMEOUT_S):
        """Waits until the member has committed at least `counts`."""

        def has_counts():
            assert not self.process.ended(), f"the member of {self.group} has exited with {self.process.ending()}"
            found, _ = self.progress()
            if any(have < want for have, want in zip(found, counts, strict=False)):
                raise Pending(found)
            return True

        wait_until(f"the commit of {counts} by {self.group}", has_counts, timeout_s, 0.2, Pending)

    def await_end(self, timeout_s=TIMEOUT_S):
        self.await_counts(self.writer.counts, timeout_s)


class RawProducers:
    """Sends the requests of many producers over one connection to each broker. A case can choose their ids."""

    # LEADER_NOT_AVAILABLE, NOT_LEADER_OR_FOLLOWER, the coordinator's errors, and CONCURRENT_TRANSACTIONS.
    RETRIABLE = (5, 6, *wire.COORDINATOR_ERRORS, 51)
    TRANSACTIONAL = 0x10

    def __init__(self, cluster):
        self.clients = collections.deque(wire.Client(port, TIMEOUT_S) for port in cluster.ports.values())

    def request(self, name, version, body, result_of=lambda response: response):
        """Tries the brokers in turn until one is the leader or the coordinator."""

        def attempt():
            result = result_of(self.clients[0].request(name, version, body))
            code = result.get("ErrorCode", result.get("PartitionErrorCode"))
            if code in self.RETRIABLE:
                self.clients.rotate()
                raise Pending(code)
            assert code == wire.NONE, f"the error code of {name}"
            return result

        return wait_until(f"a response to {name}", attempt, TIMEOUT_S, 0.01, Pending)

    def init(self, transactional_id=None):
        """Returns a new producer."""
        if transactional_id:
            self.request("FindCoordinator", 1, {"Key": transactional_id, "KeyType": 1})
        body = {"TransactionalId": transactional_id, "TransactionTimeoutMs": 900_000}
        response = self.request("InitProducerId", 1, body)
        return {"TransactionalId": transactional_id} | {it: response[it] for it in ["ProducerId", "ProducerEpoch"]}

    def write_first(self, producer, topic, value):
        """Writes the producer's first batch to partition 0. A transactional producer's transaction stays open."""
        transactional_id = producer["TransactionalId"]
        if transactional_id:
            body = {f"V3AndBelow{name}": it for name, it in producer.items()}
            body["V3AndBelowTopics"] = [{"Name": topic, "Partitions": [0]}]
            result_of = lambda response: response["ResultsByTopicV3AndBelow"][0]["ResultsByPartition"][0]
            self.request("AddPartitionsToTxn", 3, body, result_of)
        attributes = self.TRANSACTIONAL if transactional_id else 0
        batch = wire.batch([wire.record(value)], producer["ProducerId"], producer["ProducerEpoch"], 0, attributes)
        body = wire.produce(topic, [(0, batch)])
        if transactional_id:
            # The body begins with a null transactional id.
            body = wire.text(transactional_id) + body[2:]
        self.request(*wire.PRODUCE, body, lambda response: response["Responses"][0]["PartitionResponses"][0])

    def commit(self, producer):
        self.request("EndTxn", 3, producer | {"Committed": True})


def python_command(application):
    return [sys.executable, "-u", HERE / "applications.py", application]


def values(prefix, count):
    return [f"{prefix}-{number}".encode() for number in range(count)]


def compare(source, target, topic, isolation="read_committed"):
    """Requires that consumers read the same on both clusters. Returns the records."""
    records = read(target, topic, isolation)
    same_records(f"{topic} with {isolation}", records, read(source, topic, isolation))
    return records


@pytest.mark.ci
def test_migration(lab):
    """A producer and a group move from one Kafka node to one Corelog node."""
    source, target = start_clusters(lab, target_size=1)
    writer = MovingProducer(source, "orders")
    member = Member(lab, python_command("member"), writer, "billing")
    member.start(source.address)
    with repeating(writer.try_write) as writing:
        member.await_counts([100] * 3)
        mirror = Mirror(source, target, EVERYTHING)
        mirror.sync()
        mirror.verify(["orders"])
        assert member.process.stop() == 0, "the exit status of the group's member"
        moved_at, _ = member.progress()
        wait("records that the group has not read", lambda: min(writer.counts) > max(moved_at))
        assert writing.is_alive(), "the producer has stopped before the fence"
        source.fence("orders")
        wait("the producer's rejection by the fence", lambda: not writing.is_alive())
    lab.say("the source is fenced")
    mirror.run("promote", "--yes")
    assert committed(target, "billing", "orders") == dict(enumerate(moved_at)), "the copied offsets"
    member.start(target.address)
    writer.move(target)
    writer.write_each(100)
    member.await_end()
    assert member.progress() == (writer.counts, 0), "the committed and the repeated records"
    mirror.verify(["orders"])
    mirror.run("delete", "--yes")
    writer.verify_on(target)
    lab.say(f"{sum(writer.counts)} records, each read once")


def tiered_options(lab):
    """Returns the options for a Kafka node that has a directory as its remote tier."""
    jars = lab.work / "kafka-jars"
    jars.mkdir()
    for jar in [*tools.kafka_jars().glob("*.jar"), *tools.jars(HERE / "pom.xml").glob("*-test-fixtures.jar")]:
        (jars / jar.name).symlink_to(jar.resolve())
    (lab.work / "remote").mkdir()
    settings = [
        "remote.log.storage.system.enable=true",
        "remote.log.storage.manager.class.name=org.apache.kafka.server.log.remote.storage.LocalTieredStorage",
        f"rsm.config.dir={lab.work / 'remote'}",
        "remote.log.metadata.manager.listener.name=PLAINTEXT",
        "rlmm.config.remote.log.metadata.topic.replication.factor=1",
        "rlmm.config.remote.log.metadata.topic.min.isr=1",
        "rlmm.config.remote.log.metadata.topic.num.partitions=1",
        "remote.log.manager.task.interval.ms=500",
    ]
    return {"jars": jars, "settings": settings}


def first_codec(cluster, topic):
    client = wire.Client(cluster.ports[cluster.partitions(topic)[0].leader])
    part = {"Partition": 0, "CurrentLeaderEpoch": -1, "FetchOffset": 0, "PartitionMaxBytes": 1 << 16}
    topics = [{"Topic": topic, "Partitions": [part]}]
    body = {"ReplicaId": -1, "MaxBytes": 1 << 16, "SessionEpoch": -1, "Topics": topics}
    batches = client.request("Fetch", 11, body)["Responses"][0]["Partitions"][0]["Records"]
    client.close()
    return CODECS[batches[ATTRIBUTES_AT] & 7]


@pytest.mark.nightly
def test_records(lab):
    """All codecs, LogAppendTime, aborted transactions, and a compacted, a trimmed and a tiered topic."""
    source, target = start_clusters(lab, **tiered_options(lab))
    configs = {codec: {} for codec in CODECS} | {
        "append-time": {"message.timestamp.type": "LogAppendTime"},
        "compacted": {"cleanup.policy": "compact", "segment.ms": 1000, "min.cleanable.dirty.ratio": 0.01},
        "trimmed": {},
        "tiered": {"remote.storage.enable": "true", "segment.ms": 1000, "local.retention.ms": 1},
    }
    for topic, config in (configs | {"transactions": {}}).items():
        source.create(topic, 2, config)
    new_producer = lambda **settings: Producer(source.settings(enable_idempotence=True, linger_ms=50, **settings))
    producers = dict.fromkeys(configs, new_producer())
    producers |= {codec: new_producer(compression_type=codec) for codec in CODECS}
    transactional = new_producer(transactional_id="writer")
    transactional.init_transactions(TIMEOUT_S)
    waves = []

    def wave_records(wave):
        # Each wave replaces half of the keys of the wave before, and has tombstones.
        value = lambda key: None if (key + wave) % 7 == 0 else f"wave {wave}, key {key}; " * 10
        headers = {"wave": str(wave)}
        record = lambda key: {"key": str(key), "value": value(key), "partition": key % 2, "headers": headers}
        return [record(key) for key in range(wave * 20, wave * 20 + 40)]

    def write_wave():
        for topic, producer in producers.items():
            write_with(producer, topic, wave_records(len(waves)))
        waves.append(wave_records(len(waves)))

    def write_transactions():
        for end in [transactional.commit_transaction, transactional.abort_transaction] * 3:
            transactional.begin_transaction()
            write_with(transactional, "transactions", wave_records(len(waves)))
            end(TIMEOUT_S)

    write_transactions()
    first_segment = lab.work / f"kafka-1/tiered-0/{0:020}.log"
    assert first_segment.exists(), f"Kafka has no segment {first_segment}"
    with repeating(write_wave):
        wait("the eviction of a tiered segment", lambda: not first_segment.exists())
        has_gap = lambda offsets: offsets[-1] - offsets[0] >= len(offsets)
        wait("a compaction", lambda: has_gap([it.offset for it in read(source, "compacted") if it.partition == 0]))
        # The new log starts are inside batches.
        source.run("topic trim trimmed --to 25 --yes")
        mirror = Mirror(source, target, EVERYTHING)
        mirror.sync()
        target.crash(1)
        source.crash()
        write_transactions()
        source.run("topic trim trimmed --to 65 --yes")
        target.crash(2)
    write_wave()
    mirror.sync()
    wait("the copy's log start", lambda: [start_offset(target, "trimmed", it) for it in range(2)] == [65, 65])
    mirror.verify([*configs, "transactions"])
    for topic in [*CODECS, "append-time", "tiered"]:
        assert len(compare(source, target, topic)) == 40 * len(waves), f"the number of records in {topic}"
    assert len(compare(source, target, "trimmed")) == 40 * len(waves) - 2 * 65, "the number of records in trimmed"
    assert [first_codec(target, codec) for codec in CODECS] == CODECS, "the codecs"
    assert {it.timestamp[0] for it in read(target, "append-time")} == {TIMESTAMP_LOG_APPEND_TIME}, "the timestamp types"
    assert len(compare(source, target, "transactions")) == 6 * 40, "the committed records"
    assert len(compare(source, target, "transactions", "read_uncommitted")) == 12 * 40, "the uncommitted records"
    written = {it["key"]: it["value"] for wave in waves for it in wave}
    for cluster in [source, target]:
        latest = {it.key.decode(): it.value and it.value.decode() for it in read(cluster, "compacted")}
        same_records(f"compacted on {cluster.name}", sorted(latest.items()), sorted(written.items()))
    ((_, error),) = send(Producer(target.settings()), "none", [{"value": "local"}])
    assert (error and error.name()) == "POLICY_VIOLATION", "the result of a write to a copy"
    assert mirror.status()["skipped_offsets"] == 0, "the skipped offsets"
    wait("a status without problems", lambda: target.attempt("mirror status").returncode == 0)
    lab.say(f"{len(waves)} waves of records are the same on both clusters")


@pytest.mark.nightly
def test_failover(lab):
    """The source dies during transactions. Old and new producer ids then write to the copy."""
    source, target = start_clusters(lab)
    transactional_ids = [f"writer-{number}" for number in range(20)]
    raw = RawProducers(target)
    old_producers = [raw.init(it) for it in transactional_ids + [None] * 980]
    # The source's log gets a batch with the id, epoch and sequence of each old producer's first batch.
    source.create("shared")
    raw = RawProducers(source)
    copied = values("copied", len(old_producers))
    for producer, value in zip(old_producers, copied, strict=True):
        raw.write_first(producer | {"TransactionalId": None}, "shared", value)
    source.create("open")
    source.create("output", 3)
    writer = MovingProducer(source, "input")
    mirror = Mirror(source, target, EVERYTHING)
    writer.write_each(100)
    mirror.sync()
    source.crash()
    pipeline = lab.start("pipeline", [*python_command("pipeline"), source.address, "input", "output"])
    has_progress = lambda: len(committed(target, "pipeline", "input")) == 3
    with repeating(writer.write_each):
        pipeline.wait_until("copied offsets of the pipeline", has_progress, TIMEOUT_S, 0.5)
        target.crash(1)
        mirror.sync()
        raw = RawProducers(source)
        for transactional_id in transactional_ids:
            raw.write_first(raw.init(transactional_id), "open", b"never committed")
        wait("the open transactions", lambda: mirror.partitions("open")[0]["open_transactions"] == 20)
    # The pipeline and the mirror are busy with these records when the source dies.
    writer.write_each(5000)
    pipeline.check_running()
    source.kill()
    pipeline.kill()
    target.crash(2)
    mirror.run("failover", "--yes")
    lab.say("failed over")
    assert read(target, "open") == [], "the committed records of the open transactions"
    assert len(read(target, "open", "read_uncommitted")) == 20, "the records of the open transactions"
    target.crash(3)

    raw = RawProducers(target)

    def write_first_batches(producers, topic, prefix):
        for producer, value in zip(producers, values(prefix, len(producers)), strict=True):
            raw.write_first(producer, topic, value)
            if producer["TransactionalId"]:
                raw.commit(producer)
        return values(prefix, len(producers))

    expected = copied + write_first_batches(old_producers, "shared", "old")
    expected += write_first_batches([raw.init() for _ in range(1000)], "shared", "new")
    restarted = write_first_batches([raw.init(it) for it in transactional_ids], "open", "restarted")
    same_records("shared", [it.value for it in read(target, "shared")], expected)
    same_records("open", [it.value for it in read(target, "open")], restarted)

    # The failover loses the last records of each partition.
    copied_counts = collections.Counter(it.partition for it in read(target, "input"))
    writer.strand(it for it in range(writer.sent) if it // 3 >= copied_counts[it % 3])
    writer.move(target)
    writer.write_each(100)
    writer.verify_on(target)
    ends = {partition: high_watermark(target, "input", partition) for partition in range(3)}
    pipeline = lab.start("pipeline", [*python_command("pipeline"), target.address, "input", "output"])
    pipeline.wait_until("the end of the input", lambda: committed(target, "pipeline", "input") == ends, TIMEOUT_S, 0.5)
    outputs = [(it.partition, it.value) for it in read(target, "output")]
    missing = {(it.partition, it.value) for it in read(target, "input")} - set(outputs)
    assert sorted(missing) == [], "the inputs without an output"
    lab.say(f"no input is skipped; {len(outputs) - len(set(outputs))} of {sum(writer.counts)} are repeated")

    source.restart()
    # The source could assign one of the producer ids that were forged above.
    write(source, "shared", values("stranded", 10), enable_idempotence=False)
    wait("the stranded offsets", lambda: mirror.status()["stranded_offsets"] >= 10)
    assert len(read(target, "shared")) == len(expected), "the records after the source's return"


@pytest.mark.nightly
def test_divergence(lab):
    """An unclean election, a recreated topic, and retention that passes a paused mirror."""
    source, target = start_clusters(lab, size=3)
    source.create("elected", configs={"unclean.leader.election.enable": "true"}, replicas=[2, 3])
    for topic in ["recreated", "expired"]:
        source.create(topic, replicas=[1])
    topics = ["elected", "recreated", "expired"]
    for topic in topics:
        write(source, topic, values("first", 100))
    mirror = Mirror(source, target, "--topics .*")
    mirror.sync()
    await_leader = lambda node: wait(f"the leader {node}", lambda: source.partitions("elected")[0].leader == node)

    # A clean election stops nothing. Node 2 then misses records.
    source.kill(2)
    await_leader(3)
    write(source, "elected", values("second", 100))
    mirror.sync()
    mirror.verify(topics)
    kept = {topic: compare(source, target, topic) for topic in ["elected", "recreated"]}
    assert len(kept["elected"]) == 200, "the records before the unclean election"

    # While the mirror is paused, the source's logs grow past the copies, so their lengths show no divergence.
    mirror.run("alter", "--pause")
    source.kill(3)
    source.restart(2)
    await_leader(2)
    assert high_watermark(source, "elected") == 100, "the source's end after the unclean election"
    write(source, "elected", values("third", 300))
    source.run("topic delete recreated --yes")
    source.create("recreated", replicas=[1])
    write(source, "recreated", values("second", 300))
    write(source, "expired", values("second", 500))
    source.run("topic alter expired --config retention.ms=1 --yes")
    wait("the source's retention", lambda: start_offset(source, "expired") == 600)
    source.run("topic alter expired --unset retention.ms --yes")
    write(source, "expired", values("third", 50))
    target.crash(1)
    assert len(read(target, "expired")) == 100, "the records of the paused copy"
    mirror.run("alter", "--resume")

    stops = lambda: {topic: stop["reason"] for topic, _, stop in mirror.status()["some_stopped"]}
    wait("two stopped partitions", lambda: len(stops()) >= 2)
    target.crash(2)
    assert stops() == {"elected": "diverged", "recreated": "topic_recreated"}, "the stopped partitions"
    lab.say("both partitions have stopped")
    mirror.run("status", statuses=[UNHEALTHY])
    mirror.run("verify", "--topics elected", statuses=[UNHEALTHY])
    mirror.run("promote", "--yes --unfenced", statuses=[1])
    for topic, expected in kept.items():
        same_records(f"the stopped topic {topic}", read(target, topic), expected)
    assert len(read(target, "expired")) == 100, "the records that a damaged source must not take from the copy"

    mirror.run("resync", "--yes")
    wait("the end of the skip", lambda: high_watermark(target, "expired") == 650)
    assert len(compare(source, target, "expired")) == 50, "the records after the skip"
    assert mirror.status()["skipped_offsets"] == 500, "the skipped offsets"
    mirror.sync()
    mirror.verify(topics)
    for topic in kept:
        compare(source, target, topic)


@pytest.mark.nightly
def test_failback(lab):
    """From Corelog to Corelog, and back with `attach`."""
    proxy = Proxy(lab)
    old = Corelog(lab, 3, "old")
    new = Corelog(lab, 1, "new", proxy)
    old.create("history")
    history_bytes = 20 << 20
    write(old, "history", [random.randbytes(1024) for _ in range(history_bytes // 1024)], batch_size=16384)
    commit(old, "readers", "history", 1000)
    writer = MovingProducer(old, "orders")
    topics = ["history", "orders"]
    forward = Mirror(old, new, EVERYTHING)
    with repeating(writer.write_each):
        forward.sync()
        old.crash(1)
        new.crash()
    old.fence(*topics)
    forward.promote()
    assert committed(new, "readers", "history") == {0: 1000}, "the copied offsets"
    writer.move(new)
    writer.write_each(100)
    write(new, "history", values("new", 100))
    commit(new, "readers", "history", 2000)

    back = Mirror(new, old, EVERYTHING)
    attached = json.loads(back.run("attach", "--yes --json"))["topics"]
    assert [it["topic"] for it in attached] == topics, "the attached topics"
    with repeating(writer.write_each):
        back.sync()
        old.crash(2)
        new.crash()
    new.fence(*topics)
    back.promote()
    fetched = proxy.response_bytes
    lab.say(f"the way back took {fetched} bytes, for a topic of {history_bytes} bytes")
    assert 0 < fetched < history_bytes / 10, f"the mirror has fetched {fetched} bytes, expected only the new records"
    back.verify(topics)
    assert len(compare(new, old, "history")) == history_bytes // 1024 + 100, "the records of history"
    assert committed(old, "readers", "history") == {0: 2000}, "the offsets after the return"
    writer.move(old)
    writer.write_each(100)
    writer.verify_on(old)


@pytest.mark.nightly
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_groups(lab, protocol):
    """Groups of three clients move before, during and after a promotion.

    Half of them restart, and the others keep running while their address is switched.
    """
    commands = {
        "java": java_command(lab, HERE / "Member.java"),
        "librdkafka": python_command("member"),
        "franz-go": [tools.go_program(HERE / "franz")],
    }
    proxies = {moment: Proxy(lab) for moment in ["before", "during", "after"]}
    source, target = start_clusters(lab, proxies=proxies.values())
    writer = MovingProducer(source, "orders")
    writer.write_each(100)
    # The consumers must see a leader epoch above 0 on the source.
    source.crash()
    members = {}
    for moment, way, client in itertools.product(proxies, ["restarted", "switched"], commands):
        member = Member(lab, commands[client], writer, f"{client}-{way}-{moment}", protocol)
        member.start(proxies[moment].address if way == "switched" else source.address)
        members[moment, way, client] = member
    mirror = Mirror(source, target, EVERYTHING)
    failures = {}

    def await_members():
        """Waits until all members have committed all records. The case continues without a member that fails."""
        deadline = time.monotonic() + TIMEOUT_S
        for member in members.values():
            try:
                if member.group not in failures:
                    member.await_end(max(0, round(deadline - time.monotonic())))
            except AssertionError as failure:
                failures[member.group] = failure
                lab.say(f"failed: {failure}")

    def write_and_read():
        writer.write_each(100)
        await_members()

    def move(moment):
        restarted = [members[moment, "restarted", client] for client in commands]
        proxies[moment].switch(None)
        for member in restarted:
            member.process.kill()
        writer.write_each(100)
        mirror.sync()
        proxies[moment].switch(target.ports[1])
        for member in restarted:
            member.start(target.address)
        await_members()
        lab.say(f"the groups have moved {moment} the promotion")

    write_and_read()
    move("before")
    target.crash(1)
    write_and_read()
    # The promotion waits for the fence.
    mirror.run("promote", "--yes --no-wait")
    move("during")
    assert mirror.status()["partitions"]["promoting"] == 3, "the partitions that are being promoted"
    write_and_read()
    source.fence("orders")
    target.crash(2)
    mirror.await_writable()
    writer.move(target)
    move("after")
    source.kill()
    write_and_read()
    writer.verify_on(target)
    assert list(failures) == [], "the groups that have failed"
    for (_, way, _), member in members.items():
        counts, repeated = member.progress()
        assert counts == writer.counts, f"the records of {member.group}"
        if repeated:
            # A running member can fetch before it learns that the new coordinator does not know its member id.
            assert way == "switched", f"{member.group} has repeated {repeated} records"
            lab.say(f"{member.group} has repeated {repeated} records whose commit had failed")
