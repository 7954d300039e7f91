"""The cases of mirror.sh."""

import itertools
import json
import random
import shutil
import sys
import tempfile
import time
import traceback
from pathlib import Path

import wire
from brokers import UNHEALTHY, Failure, exit_on_sigterm
from clients import (
    HERE,
    Counter,
    Member,
    RawProducers,
    commit,
    committed,
    go_command,
    high_watermark,
    java_command,
    java_libs,
    python_command,
    read,
    repeating,
    same_records,
    send,
    start_offset,
    write,
    write_with,
)
from clusters import KAFKA_LIBS, TIMEOUT_S, Corelog, Kafka, Lab, Mirror, Proxy, require, same, wait
from confluent_kafka import TIMESTAMP_LOG_APPEND_TIME, Producer
from killed_promotions import killed_promotions
from open_transactions import end_open_transactions
from procedures import procedures
from promoted import promoted
from quota import quota

# In the order of their numbers in a batch's attributes.
CODECS = ["none", "gzip", "snappy", "lz4", "zstd"]
ATTRIBUTES_AT = 22
EVERYTHING = "--topics .* --groups .*"


def start_clusters(lab, target_size=3, **kafka_options):
    source = Kafka(lab, **kafka_options)
    target = Corelog(lab, target_size)
    source.prepare()
    return source, target


def values(prefix, count):
    return [f"{prefix}-{number}".encode() for number in range(count)]


def compare(source, target, topic, isolation="read_committed"):
    """Requires that consumers read the same on both clusters. Returns the records."""
    records = read(target, topic, isolation)
    same_records(f"{topic} with {isolation}", records, read(source, topic, isolation))
    return records


def migration(lab):
    source, target = start_clusters(lab, target_size=1)
    counter = Counter(source, "orders")
    member = Member(lab, python_command("member"), counter, "billing")
    member.start(source.address)
    with repeating(counter.try_write) as producer:
        member.await_counts([100] * 3)
        mirror = Mirror(source, target, EVERYTHING)
        mirror.sync()
        mirror.verify(["orders"])
        same("the exit status of the group's member", member.process.stop(), 0)
        moved_at, _ = member.progress()
        wait("records that the group has not read", lambda: min(counter.counts) > max(moved_at))
        require(producer.is_alive(), "the producer has stopped before the fence")
        source.fence("orders")
        wait("the producer's rejection by the fence", lambda: not producer.is_alive())
    lab.say("the source is fenced")
    mirror.run("promote", "--yes")
    same("the copied offsets", committed(target, "billing", "orders"), dict(enumerate(moved_at)))
    member.start(target.address)
    counter.move(target)
    counter.write(100)
    member.await_end()
    same("the committed and the repeated records", member.progress(), (counter.counts, 0))
    mirror.verify(["orders"])
    mirror.run("delete", "--yes")
    counter.check(target)
    lab.say(f"{sum(counter.counts)} records, each read once")


def tiered_options(lab):
    """Returns the options for a Kafka node that has a directory as its remote tier."""
    libs = lab.work / "kafka-libs"
    libs.mkdir()
    for jar in [*Path(KAFKA_LIBS).glob("*.jar"), *java_libs(HERE / "Member.java").glob("*-test-fixtures.jar")]:
        (libs / jar.name).symlink_to(jar.resolve())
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
    return {"libs": libs, "settings": settings}


def first_codec(cluster, topic):
    client = wire.Client(cluster.ports[cluster.partitions(topic)[0].leader])
    part = {"Partition": 0, "CurrentLeaderEpoch": -1, "FetchOffset": 0, "PartitionMaxBytes": 1 << 16}
    topics = [{"Topic": topic, "Partitions": [part]}]
    body = {"ReplicaId": -1, "MaxBytes": 1 << 16, "SessionEpoch": -1, "Topics": topics}
    batches = client.request("Fetch", 11, body)["Responses"][0]["Partitions"][0]["Records"]
    client.close()
    return CODECS[batches[ATTRIBUTES_AT] & 7]


def records(lab):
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
    require(first_segment.exists(), f"Kafka has no segment {first_segment}")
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
        same(f"the number of records in {topic}", len(compare(source, target, topic)), 40 * len(waves))
    same("the number of records in trimmed", len(compare(source, target, "trimmed")), 40 * len(waves) - 2 * 65)
    same("the codecs", [first_codec(target, codec) for codec in CODECS], CODECS)
    same("the timestamp types", {it.timestamp[0] for it in read(target, "append-time")}, {TIMESTAMP_LOG_APPEND_TIME})
    same("the committed records", len(compare(source, target, "transactions")), 6 * 40)
    same("the uncommitted records", len(compare(source, target, "transactions", "read_uncommitted")), 12 * 40)
    written = {it["key"]: it["value"] for wave in waves for it in wave}
    for cluster in [source, target]:
        latest = {it.key.decode(): it.value and it.value.decode() for it in read(cluster, "compacted")}
        same_records(f"compacted on {cluster.name}", sorted(latest.items()), sorted(written.items()))
    ((_, error),) = send(Producer(target.settings()), "none", [{"value": "local"}])
    same("the result of a write to a copy", error and error.name(), "POLICY_VIOLATION")
    same("the skipped offsets", mirror.status()["skipped_offsets"], 0)
    wait("a status without problems", lambda: target.attempt("mirror status").returncode == 0)
    lab.say(f"{len(waves)} waves of records are the same on both clusters")


def failover(lab):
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
    counter = Counter(source, "input")
    mirror = Mirror(source, target, EVERYTHING)
    counter.write(100)
    mirror.sync()
    source.crash()
    pipeline = lab.start("pipeline", [*python_command("pipeline"), source.address, "input", "output"])
    has_progress = lambda: len(committed(target, "pipeline", "input")) == 3
    with repeating(counter.write):
        pipeline.wait_until("copied offsets of the pipeline", has_progress, TIMEOUT_S, 0.5)
        target.crash(1)
        mirror.sync()
        raw = RawProducers(source)
        for transactional_id in transactional_ids:
            raw.write_first(raw.init(transactional_id), "open", b"never committed")
        wait("the open transactions", lambda: mirror.partitions("open")[0]["open_transactions"] == 20)
    # The pipeline and the mirror are busy with these records when the source dies.
    counter.write(5000)
    pipeline.check_running()
    source.kill()
    pipeline.kill()
    target.crash(2)
    mirror.run("failover", "--yes")
    lab.say("failed over")
    same("the committed records of the open transactions", read(target, "open"), [])
    same("the records of the open transactions", len(read(target, "open", "read_uncommitted")), 20)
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

    inputs = [(it.partition, int(it.value)) for it in read(target, "input")]
    counter.counts = [sum(it[0] == partition for it in inputs) for partition in range(3)]
    counter.move(target)
    counter.write(100)
    counter.check(target)
    ends = {partition: high_watermark(target, "input", partition) for partition in range(3)}
    pipeline = lab.start("pipeline", [*python_command("pipeline"), target.address, "input", "output"])
    pipeline.wait_until("the end of the input", lambda: committed(target, "pipeline", "input") == ends, TIMEOUT_S, 0.5)
    outputs = [(it.partition, it.value) for it in read(target, "output")]
    missing = {(it.partition, it.value) for it in read(target, "input")} - set(outputs)
    same("the inputs without an output", sorted(missing), [])
    lab.say(f"no input is skipped; {len(outputs) - len(set(outputs))} of {sum(counter.counts)} are repeated")

    source.restart()
    # The source could assign one of the producer ids that were forged above.
    write(source, "shared", values("stranded", 10), enable_idempotence=False)
    wait("the stranded offsets", lambda: mirror.status()["stranded_offsets"] >= 10)
    same("the records after the source's return", len(read(target, "shared")), len(expected))


def divergence(lab):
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
    same("the records before the unclean election", len(kept["elected"]), 200)

    # While the mirror is paused, the source's logs grow past the copies, so their lengths show no divergence.
    mirror.run("alter", "--pause")
    source.kill(3)
    source.restart(2)
    await_leader(2)
    same("the source's end after the unclean election", high_watermark(source, "elected"), 100)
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
    same("the records of the paused copy", len(read(target, "expired")), 100)
    mirror.run("alter", "--resume")

    stops = lambda: {topic: stop["reason"] for topic, _, stop in mirror.status()["some_stopped"]}
    wait("two stopped partitions", lambda: len(stops()) >= 2)
    target.crash(2)
    same("the stopped partitions", stops(), {"elected": "diverged", "recreated": "topic_recreated"})
    lab.say("both partitions have stopped")
    mirror.run("status", statuses=[UNHEALTHY])
    mirror.run("verify", "--topics elected", statuses=[UNHEALTHY])
    mirror.run("promote", "--yes --unfenced", statuses=[1])
    for topic, expected in kept.items():
        same_records(f"the stopped topic {topic}", read(target, topic), expected)
    wait("the end of the skip", lambda: high_watermark(target, "expired") == 650)
    same("the records after the skip", len(compare(source, target, "expired")), 50)
    same("the skipped offsets", mirror.status()["skipped_offsets"], 500)

    mirror.run("resync", "--yes")
    mirror.sync()
    mirror.verify(topics)
    for topic in kept:
        compare(source, target, topic)


def failback(lab):
    proxy = Proxy(lab)
    old = Corelog(lab, 3, "old")
    new = Corelog(lab, 1, "new", proxy)
    old.create("history")
    history_bytes = 20 << 20
    write(old, "history", [random.randbytes(1024) for _ in range(history_bytes // 1024)], batch_size=16384)
    commit(old, "readers", "history", 1000)
    counter = Counter(old, "orders")
    topics = ["history", "orders"]
    forward = Mirror(old, new, EVERYTHING)
    with repeating(counter.write):
        forward.sync()
        old.crash(1)
        new.crash()
    old.fence(*topics)
    forward.promote()
    same("the copied offsets", committed(new, "readers", "history"), {0: 1000})
    counter.move(new)
    counter.write(100)
    write(new, "history", values("new", 100))
    commit(new, "readers", "history", 2000)

    back = Mirror(new, old, EVERYTHING)
    attached = json.loads(back.run("attach", "--yes --json"))["topics"]
    same("the attached topics", [it["topic"] for it in attached], topics)
    with repeating(counter.write):
        back.sync()
        old.crash(2)
        new.crash()
    new.fence(*topics)
    back.promote()
    fetched = proxy.response_bytes
    lab.say(f"the way back took {fetched} bytes, for a topic of {history_bytes} bytes")
    require(0 < fetched < history_bytes / 10, f"the mirror has fetched {fetched} bytes, expected only the new records")
    back.verify(topics)
    same("the records of history", len(compare(new, old, "history")), history_bytes // 1024 + 100)
    same("the offsets after the return", committed(old, "readers", "history"), {0: 2000})
    counter.move(old)
    counter.write(100)
    counter.check(old)


def groups(lab, protocol):
    commands = {
        "java": java_command(lab, HERE / "Member.java"),
        "librdkafka": python_command("member"),
        "franz-go": go_command(HERE / "franz"),
    }
    proxies = {moment: Proxy(lab) for moment in ["before", "during", "after"]}
    source, target = start_clusters(lab, proxies=proxies.values())
    counter = Counter(source, "orders")
    counter.write(100)
    # The consumers must see a leader epoch above 0 on the source.
    source.crash()
    members = {}
    for moment, way, client in itertools.product(proxies, ["restarted", "switched"], commands):
        member = Member(lab, commands[client], counter, f"{client}-{way}-{moment}", protocol)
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
            except Failure as failure:
                failures[member.group] = failure
                lab.say(f"failed: {failure}")

    def write_and_read():
        counter.write(100)
        await_members()

    def move(moment):
        restarted = [members[moment, "restarted", client] for client in commands]
        proxies[moment].switch(None)
        for member in restarted:
            member.process.kill()
        counter.write(100)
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
    same("the partitions that are being promoted", mirror.status()["partitions"]["promoting"], 3)
    write_and_read()
    source.fence("orders")
    target.crash(2)
    mirror.await_writable()
    counter.move(target)
    move("after")
    source.kill()
    write_and_read()
    counter.check(target)
    same("the groups that have failed", list(failures), [])
    for (_, way, _), member in members.items():
        counts, repeated = member.progress()
        same(f"the records of {member.group}", counts, counter.counts)
        if repeated:
            # A running member can fetch before it learns that the new coordinator does not know its member id.
            require(way == "switched", f"{member.group} has repeated {repeated} records")
            lab.say(f"{member.group} has repeated {repeated} records whose commit had failed")


def run_java(lab, command, *arguments):
    """Runs a Java program to its end, and returns its output."""
    process = lab.start(arguments[0], [*command, *arguments])
    status = process.process.wait(TIMEOUT_S + 60)
    require(status == 0, f"`{command[-1]} {arguments[0]}` exited with status {status}: {process.printed()[-1000:]}")
    return process.printed()


def streams(lab):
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
    same("the generator's exit status", generator.process.wait(TIMEOUT_S), 0)
    generate(source, 50_000, 55_000)
    source.fence("*")
    mirror.promote()
    same("the copied offsets", consumed(target), consumed(source))
    lab.say(f"the application moves after {consumed(target)} of 55000 lines")
    source.kill()
    lab.start("application", [*word_count, "run", target.address, lab.work / "state"])
    generate(target, 55_000, 60_000)
    target.crash(2)
    checker = java_command(lab, program, "-Dinput.markers=4")
    lab.say(run_java(lab, checker, "check", target.address, 60_000, TIMEOUT_S).splitlines()[-1])


def flink(lab):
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
    same("the job's exit status", job.process.wait(TIMEOUT_S), 0)
    (savepoint,) = [line.split()[1] for line in job.printed().splitlines() if line.startswith("SAVEPOINT ")]
    stopped_at = high_watermark(source, "numbers")
    wait("input after the savepoint", lambda: high_watermark(source, "numbers") > stopped_at)
    (lab.work / "stop").touch()
    same("the generator's exit status", generator.process.wait(TIMEOUT_S), 0)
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


CASES = {
    "migration": migration,
    "records": records,
    "failover": failover,
    "divergence": divergence,
    "failback": failback,
    "groups-classic": lambda lab: groups(lab, "classic"),
    "groups-consumer": lambda lab: groups(lab, "consumer"),
    "streams": streams,
    "flink": flink,
    "promoted": promoted,
    "procedures": procedures,
    "killed-promotions": killed_promotions,
    "quota": quota,
}


def passes(name):
    print(name)
    began = time.monotonic()
    work = Path(tempfile.mkdtemp(prefix=f"corelog-mirror-{name}."))
    try:
        with Lab(work) as lab:
            CASES[name](lab)
            for cluster in lab.clusters:
                cluster.check_running()
    except Exception:
        traceback.print_exc(file=sys.stdout)
        print(f"FAIL  {name}; its logs are in {work}")
        return False
    finally:
        for folder in filter(Path.is_dir, list(work.iterdir())):
            shutil.rmtree(folder)
    shutil.rmtree(work)
    print(f"pass  {name} in {time.monotonic() - began:.0f} s")
    return True


def main(names):
    for name in names:
        if name not in CASES:
            sys.exit(f"unknown case {name}; expected one of: {' '.join(CASES)}")
    exit_on_sigterm()
    results = [passes(name) for name in names or CASES]
    print(f"{results.count(True)} passed, {results.count(False)} failed")
    sys.exit(not all(results))


if __name__ == "__main__":
    main(sys.argv[1:])
