"""The soak test's clients (librdkafka and raw sockets) and their event log.

The `check-history` program of engine/checker defines the events and verifies the log. An event is logged before its
request is sent or after its response arrives. Each value contains its number and a checksum. The n-th value of a stream
has the number `stream << 32 | n`.
"""

import collections
import itertools
import os
import pathlib
import random
import select
import socket
import struct
import subprocess
import sys
import threading
import time
import traceback

from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from confluent_kafka.admin import AdminClient, NewTopic

import wire
from maintenance import Maintenance
from values import number_of, value_of

HERE = pathlib.Path(__file__).resolve().parent
CHECKED, CHECKED_PARTITIONS = "checked", 8
LEDGER, LEDGER_PARTITIONS = "ledger", 4
IDLE_TOPICS, IDLE_PARTITIONS = 48, 25
IDLE_CONNECTIONS, SLOW_READERS = 200, 4
# Maximum time that a client may wait for a response, including broker restarts.
TIMEOUT_S = 120


class Log:
    def __init__(self, path):
        self.file, self.lock = open(path, "w", buffering=1 << 16), threading.Lock()
        self.request_ids, self.streams, self.topics = itertools.count(1), itertools.count(1), itertools.count(1)
        self.transactions = itertools.count(1)
        self.names = {}

    def say(self, *words):
        line = " ".join(map(str, words)) + "\n"
        with self.lock:
            self.file.write(line)

    def topic(self, name):
        """Logs the creation of a topic and returns its number."""
        self.names[name] = number = next(self.topics)
        self.say("topic", number)
        return number

    def stream(self, topic, partition, kind="idempotent"):
        stream = next(self.streams)
        self.say("stream", stream, topic, partition, kind)
        return stream

    def broken(self, rule, *words):
        self.say("broken", rule, *words)


class Stream:
    """The sequence of values that one producer sends to one partition."""

    def __init__(self, log, topic, partition, kind="idempotent"):
        self.log, self.topic, self.partition = log, topic, partition
        self.number, self.next = log.stream(topic, partition, kind), 0

    def take(self, count):
        """Returns the numbers of the next values to send."""
        first = self.number << 32 | self.next
        self.next += count
        self.log.say("sent", self.number, first, count)
        return range(first, first + count)


def log_read(log, topic, partition, start, messages):
    """Logs a read of one partition from `start`. Returns the next offset."""
    runs, after = [], start
    for message in messages:
        number, offset = number_of(message.value()), message.offset()
        after = offset + 1
        if number is None:
            log.say("garbage", topic, partition, offset)
        elif runs and runs[-1][0] + runs[-1][2] == offset and runs[-1][1] + runs[-1][2] == number:
            runs[-1][2] += 1
        else:
            runs.append([offset, number, 1])
    log.say("read", topic, partition, start, *itertools.chain(*runs))
    return after


def by_partition(messages):
    """Groups polled records by topic and partition. Ignores errors, which are transient."""
    found = collections.defaultdict(list)
    for message in messages:
        if message.error() is None:
            found[message.topic(), message.partition()].append(message)
    return found


def config_of(port):
    """Returns the settings shared by all clients."""
    return {
        "bootstrap.servers": f"127.0.0.1:{port}",
        "reconnect.backoff.ms": 50,
        "reconnect.backoff.max.ms": 500,
        "log_level": 0,
    }


def reader_of(config, **more):
    common = {
        "group.id": "unused",
        "enable.auto.commit": False,
        "auto.offset.reset": "error",
        "fetch.wait.max.ms": 200,
        "queued.max.messages.kbytes": 4096,
        "check.crcs": True,
    }
    return Consumer(config | common | more)


class Clients:
    """Runs all clients, each on a thread that exits when `stop` is set."""

    def __init__(self, port, log, scale, seed):
        self.port, self.log, self.scale, self.seed = port, log, scale, seed
        self.stop, self.threads, self.failures = threading.Event(), [], []
        self.config = config_of(port)
        # Number of group processes that hung and were killed.
        self.stuck_groups = 0
        self.admin = AdminClient(self.config)
        self.maintenance = Maintenance(self)

    # --- topics ---

    def create(self, name, partitions):
        """Creates a topic, with retries. Returns its number."""
        return self.create_all([name], partitions)[0]

    def create_all(self, names, partitions):
        left, end = set(names), time.monotonic() + TIMEOUT_S
        while left:
            for name, response in self.admin.create_topics([NewTopic(n, partitions, 1) for n in sorted(left)]).items():
                if self.done(response, KafkaError.TOPIC_ALREADY_EXISTS):
                    left.discard(name)
            if left and time.monotonic() > end:
                raise TimeoutError(f"topics cannot be created: {sorted(left)[:3]}")
        return [self.log.topic(name) for name in names]

    def delete(self, name):
        number, end = self.log.names.pop(name), time.monotonic() + TIMEOUT_S
        self.log.say("deleting", number)
        while not self.done(self.admin.delete_topics([name])[name], KafkaError.UNKNOWN_TOPIC_OR_PART):
            if time.monotonic() > end:
                raise TimeoutError(f"topic {name} cannot be deleted")
        self.log.say("deleted", number)

    def done(self, response, already):
        """Returns True if the operation succeeded, possibly in an earlier attempt whose response was lost."""
        try:
            response.result(TIMEOUT_S)
        except KafkaException as error:
            if error.args[0].code() != already:
                time.sleep(0.2)
                return False
        return True

    # --- producers ---

    def producer(self, **more):
        return Producer(
            self.config
            | {
                "enable.idempotence": True,
                "message.timeout.ms": 0,
                "queue.buffering.max.messages": 20000,
                "linger.ms": 5,
            }
            | more
        )

    def send(self, producer, topic, stream, sizes, produced):
        """Sends one value of each size. Logs acknowledged values and adds their numbers to `produced`."""
        numbers = stream.take(len(sizes))

        def delivered(number, error, message):
            if error is None:
                self.log.say("acked", stream.topic, stream.partition, number, 1, message.offset())
                produced.add(number) if produced is not None else None

        for number, size in zip(numbers, sizes):
            while True:
                try:
                    producer.produce(
                        topic,
                        value_of(number, size),
                        partition=stream.partition,
                        on_delivery=lambda error, message, number=number: delivered(number, error, message),
                    )
                    break
                except BufferError:
                    producer.poll(0.1)
                    if self.stop.is_set():
                        return
            producer.poll(0)

    def flush(self, producer, what):
        if producer.flush(TIMEOUT_S):
            self.log.broken("Stuck", what, "is not acknowledged after", TIMEOUT_S, "s")

    def idempotent(self, number):
        """Runs an idempotent producer at a steady rate, sending bursts to one partition at a time."""
        rng = random.Random(self.seed * 100 + number)
        topic, fatal, streams = self.log.names[CHECKED], [], {}
        codec = ["lz4", "zstd", "none", "gzip", "snappy"][number % 5]
        settings = {
            "compression.type": codec,
            "error_cb": lambda error: fatal.append(error.str()) if error.fatal() else None,
        }
        producer = self.producer(**settings)
        while not self.stop.is_set():
            partition, count = rng.randrange(CHECKED_PARTITIONS), rng.randrange(1, 60)
            if partition not in streams:
                streams[partition] = Stream(self.log, topic, partition)
            sizes = [rng.choice((0, 10, 100, 100, 300, 1000)) for _ in range(count)]
            self.send(producer, CHECKED, streams[partition], sizes, None)
            if fatal:
                self.log.broken("Producer", f"producer {number}: {fatal[0]}")
                producer, streams, fatal[:] = self.producer(**settings), {}, []
            self.stop.wait(0.2)
            producer.poll(0)
        self.flush(producer, f"producer {number}")

    def fill_idle(self):
        """Writes two small records to each idle partition. After that, the idle topics get one record per second in
        total."""
        names = [f"idle-{n}" for n in range(IDLE_TOPICS)]
        numbers = self.create_all(names, IDLE_PARTITIONS)
        producer, streams = self.producer(), []
        for name, number in zip(names, numbers):
            for partition in range(IDLE_PARTITIONS):
                streams.append((name, Stream(self.log, number, partition)))
                self.send(producer, name, streams[-1][1], [20, 30], None)
        self.flush(producer, "an idle topic")
        return producer, streams

    def touch_idle(self, producer, streams):
        rng = random.Random(self.seed)
        while not self.stop.is_set():
            name, stream = rng.choice(streams)
            self.send(producer, name, stream, [20], None)
            producer.poll(0)
            self.stop.wait(1)
        self.flush(producer, "an idle topic")

    # --- topic creation and deletion ---

    def short_lived(self):
        """Repeatedly creates, writes, reads back and deletes a topic with the same name."""
        for turn in itertools.count():
            if self.stop.wait(3 * self.scale):
                return
            name, partitions = f"temporary-{turn % 5}", 4
            topic, producer, acked, offsets = self.create(name, partitions), self.producer(), set(), {}
            for partition in range(partitions):
                stream = Stream(self.log, topic, partition)
                self.send(producer, name, stream, [50] * 50, acked)
            self.flush(producer, name)
            found = self.read_whole({name: partitions})
            missing = acked - {number for _, number in found[name]}
            if missing:
                self.log.broken("Lost", len(missing), "records of", name, "that was about to be deleted")
            self.delete(name)

    # --- readers ---

    def reader(self, **more):
        return reader_of(self.config, **more)

    def read_whole(self, topics, log_as=None):
        """Reads the topics {name: partitions} completely and returns {name: [(offset, number)]}.

        Logs the reads, through `log_as(topic, partition, [(offset, number)])` if given.
        """
        reader = self.reader(**({"isolation.level": "read_uncommitted", "enable.partition.eof": True}))
        parts = [TopicPartition(name, p, 0) for name, count in topics.items() for p in range(count)]
        reader.assign(parts)
        places = {(part.topic, part.partition): 0 for part in parts}
        left, found, progress = set(places), collections.defaultdict(list), time.monotonic()
        while left:
            messages = reader.consume(2000, 0.2)
            for message in messages:
                if message.error() is not None and message.error().code() == KafkaError._PARTITION_EOF:
                    left.discard((message.topic(), message.partition()))
            for (name, partition), records in by_partition(messages).items():
                topic = self.log.names[name]
                if log_as:
                    log_as(topic, partition, [(m.offset(), number_of(m.value())) for m in records])
                else:
                    place = places[name, partition]
                    places[name, partition] = log_read(self.log, topic, partition, place, records)
                found[name] += [(m.offset(), number_of(m.value())) for m in records]
                progress = time.monotonic()
            if time.monotonic() - progress > TIMEOUT_S:
                self.log.broken("Stuck", "the read-back stalled at", *sorted(left)[0])
                break
        reader.close()
        return found

    def live(self):
        """Tails the checked topic from its start, and occasionally requests an end offset."""
        reader, topic, turn = self.reader(), self.log.names[CHECKED], itertools.count()
        reader.assign([TopicPartition(CHECKED, p, 0) for p in range(CHECKED_PARTITIONS)])
        places, asked = [0] * CHECKED_PARTITIONS, time.monotonic()
        while not self.stop.is_set():
            for (_, partition), records in by_partition(reader.consume(500, 0.5)).items():
                places[partition] = log_read(self.log, topic, partition, places[partition], records)
            if time.monotonic() - asked > 1:
                self.ask_end(reader, topic, next(turn) % CHECKED_PARTITIONS)
                asked = time.monotonic()
        reader.close()

    def ask_end(self, reader, topic, partition):
        request_id = next(self.log.request_ids)
        self.log.say("asks", request_id, topic, partition)
        try:
            _, end = reader.get_watermark_offsets(TopicPartition(CHECKED, partition), timeout=5)
        except KafkaException:
            return
        self.log.say("end", request_id, topic, partition, end)

    # --- groups with changing members ---

    def group(self, protocol):
        """Runs group.py in a child process and logs its events. Replaces the process if it becomes unresponsive."""
        while not self.stop.is_set():
            words = [self.port, f"group-{protocol}", protocol, self.seed, self.scale, self.log.names[CHECKED]]
            # Give each process a distinct range of request ids.
            words.append(next(self.log.request_ids) << 32)
            command = [sys.executable, str(HERE / "group.py"), *map(str, words)]
            members = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            try:
                self.listen(members)
            finally:
                members.kill()
                members.wait()

    def listen(self, members):
        """Logs the process's events until it exits. An exit that was not requested is an error."""
        rest, heard = b"", time.monotonic()
        while True:
            if self.stop.is_set() and not members.stdin.closed:
                members.stdin.close()
            if not select.select([members.stdout], [], [], 0.5)[0]:
                if time.monotonic() - heard > TIMEOUT_S:
                    self.stuck_groups += 1
                    return
                continue
            printed, heard = os.read(members.stdout.fileno(), 1 << 16), time.monotonic()
            if not printed:
                if members.wait() or not self.stop.is_set():
                    raise ChildProcessError(f"the members of a group exited with status {members.returncode}")
                return
            *lines, rest = (rest + printed).split(b"\n")
            for line in lines:
                self.log.say(line.decode())

    # --- transactions ---

    def transactional(self, writer):
        rng = random.Random(self.seed * 10 + writer)
        settings = {"transactional.id": f"writer-{writer}", "transaction.timeout.ms": 600000}
        topic, stream, count = self.log.names[LEDGER], next(self.log.streams), itertools.count()
        producer = None
        while not self.stop.is_set():
            if producer is None:
                self.log.say("producer", writer)
                producer = self.transactional_producer(settings)
                continue
            transaction = next(self.log.transactions)
            self.log.say("begin", transaction, writer)
            if not self.transaction(producer, transaction, rng, topic, stream, count):
                producer = None
            self.stop.wait(rng.uniform(0, 0.4))

    def transactional_producer(self, settings):
        producer, end = Producer(self.config | {"linger.ms": 2} | settings), time.monotonic() + TIMEOUT_S
        while not self.stop.is_set():
            try:
                producer.init_transactions(10)
                return producer
            except KafkaException as error:
                if not error.args[0].retriable():
                    return None
                if time.monotonic() > end:
                    self.log.broken("Stuck", "no producer of", settings["transactional.id"], error)
                    end = float("inf")
        return None

    def transaction(self, producer, transaction, rng, topic, stream, count):
        """Runs one transaction. Returns False if the producer must be replaced."""

        def placed(number, error, message):
            if error is None:
                self.log.say("placed", number, message.offset())

        commit, asked_to_commit = rng.random() < 0.8, False
        try:
            producer.begin_transaction()
            for _ in range(rng.randrange(1, 12)):
                number, partition = stream << 32 | next(count), rng.randrange(LEDGER_PARTITIONS)
                self.log.say("within", transaction, number, topic, partition)
                done = lambda error, message, number=number: placed(number, error, message)
                producer.produce(LEDGER, value_of(number, 50), partition=partition, on_delivery=done)
            producer.flush(TIMEOUT_S)
        except KafkaException as error:
            if error.args[0].fatal():
                return False
            commit = False
        while True:
            try:
                self.log.say("ending", transaction, "commit" if commit else "abort")
                asked_to_commit |= commit
                producer.commit_transaction(30) if commit else producer.abort_transaction(30)
                # After a commit with an unknown outcome, a successful abort does not prove that the transaction was
                # aborted.
                if commit or not asked_to_commit:
                    self.log.say("ended", transaction, "commit" if commit else "abort")
                return True
            except KafkaException as error:
                if error.args[0].txn_requires_abort():
                    commit = False
                elif not error.args[0].retriable() or self.stop.is_set():
                    return False

    def committed_reader(self):
        reader, topic = self.reader(**{"isolation.level": "read_committed"}), self.log.names[LEDGER]
        reader.assign([TopicPartition(LEDGER, p, 0) for p in range(LEDGER_PARTITIONS)])
        while not self.stop.is_set():
            for (_, partition), records in by_partition(reader.consume(500, 0.5)).items():
                self.log_committed(topic, partition, records)
        reader.close()

    def log_committed(self, topic, partition, records):
        pairs = [(m.offset(), number_of(m.value())) for m in records]
        for offset, number in pairs:
            if number is None:
                self.log.say("garbage", topic, partition, offset)
        self.log.say("shown", topic, partition, *itertools.chain(*(pair for pair in pairs if pair[1] is not None)))

    # --- idle and slow connections ---

    def idle_connections(self):
        """Holds many connections that each send a request every 30 s."""
        api_versions = struct.pack(">hhih", 18, 0, 1, 4) + b"soak"
        request = struct.pack(">i", len(api_versions)) + api_versions
        sockets = [None] * IDLE_CONNECTIONS
        for turn in itertools.count():
            if self.stop.wait(0.02 if None in sockets else 30 / IDLE_CONNECTIONS):
                return
            place = turn % IDLE_CONNECTIONS
            try:
                if sockets[place] is None:
                    sockets[place] = socket.create_connection(("127.0.0.1", self.port), 5)
                sockets[place].sendall(request)
                if not sockets[place].recv(65536):
                    raise EOFError
            except (OSError, EOFError):
                if sockets[place] is not None:
                    sockets[place].close()
                sockets[place] = None

    def slow_readers(self):
        """Runs consumers that request large fetches and read the responses slowly."""
        readers = {}
        while not self.stop.wait(0.2):
            try:
                while len(readers) < SLOW_READERS:
                    client = wire.Client(self.port, timeout=5, receive_buffer=4096)
                    parts = [(p, 0) for p in range(CHECKED_PARTITIONS)]
                    readers[client.socket] = [client, 0]
                    client.send(*wire.FETCH, wire.fetch(CHECKED, parts, partition_max_bytes=8 << 20))
                ready, _, _ = select.select(list(readers), [], [], 0)
                for waiting in ready:
                    reader = readers[waiting]
                    taken = len(waiting.recv(8192))
                    reader[1] += taken
                    if not taken or reader[1] > 4 << 20:
                        waiting.close()
                        del readers[waiting]
            except OSError:
                for waiting in readers:
                    waiting.close()
                readers = {}
                self.stop.wait(0.5)

    # --- startup and shutdown ---

    def prepare(self):
        """Creates the topics and fills the idle ones."""
        self.create(CHECKED, CHECKED_PARTITIONS)
        self.create(LEDGER, LEDGER_PARTITIONS)
        self.maintenance.prepare()
        self.idle = self.fill_idle()

    def start(self):
        jobs = [lambda n=n: self.idempotent(n) for n in range(3)]
        jobs += [lambda w=w: self.transactional(w) for w in (1, 2)]
        jobs += [lambda p=p: self.group(p) for p in ("classic", "consumer")]
        jobs += [self.live, self.committed_reader, self.short_lived, self.idle_connections, self.slow_readers]
        jobs += [lambda: self.touch_idle(*self.idle), self.maintenance.write_table, self.maintenance.write_ring]
        for job in jobs:
            self.threads.append(threading.Thread(target=self.guarded, args=(job,), daemon=True))
            self.threads[-1].start()

    def guarded(self, job):
        # Lower the priority of this thread and its child processes, in favor of the broker.
        os.nice(5)
        try:
            job()
        except Exception as error:  # reported by the main thread
            where = traceback.extract_tb(error.__traceback__)[-1]
            self.failures.append(f"{type(error).__name__}: {error} ({where.name}, line {where.lineno})")

    def end(self):
        """Stops all clients and waits for outstanding responses."""
        self.stop.set()
        deadline = time.monotonic() + 2 * TIMEOUT_S
        for thread in self.threads:
            thread.join(max(0.1, deadline - time.monotonic()))
            if thread.is_alive():
                self.failures.append("a client did not stop")

    def sweep(self):
        """Reads all remaining data once more."""
        self.log.say("sweep")
        self.read_whole({CHECKED: CHECKED_PARTITIONS} | {f"idle-{n}": IDLE_PARTITIONS for n in range(IDLE_TOPICS)})
        every = collections.defaultdict(dict)

        def note(topic, partition, pairs):
            for offset, number in pairs:
                if number is None:
                    self.log.say("garbage", topic, partition, offset)
                else:
                    every[partition][offset] = number
            self.log.say("all", topic, partition, *itertools.chain(*(pair for pair in pairs if pair[1] is not None)))

        self.read_whole({LEDGER: LEDGER_PARTITIONS}, note)
        shown = self.committed_offsets()
        topic = self.log.names[LEDGER]
        for partition, slots in every.items():
            hidden = ((offset, number) for offset, number in slots.items() if offset not in shown[partition])
            self.log.say("hidden", topic, partition, *itertools.chain(*hidden))
        self.log.say("swept", *self.log.names.values())
        self.maintenance.check()

    def committed_offsets(self):
        """Reads the ledger topic to its end with read_committed. Returns the delivered offsets."""
        reader = self.reader(**{"isolation.level": "read_committed", "enable.partition.eof": True})
        reader.assign([TopicPartition(LEDGER, p, 0) for p in range(LEDGER_PARTITIONS)])
        left, shown, end = set(range(LEDGER_PARTITIONS)), collections.defaultdict(set), time.monotonic() + TIMEOUT_S
        while left and time.monotonic() < end:
            messages = reader.consume(2000, 0.2)
            for (_, partition), records in by_partition(messages).items():
                self.log_committed(self.log.names[LEDGER], partition, records)
                shown[partition].update(m.offset() for m in records)
            ended = [m for m in messages if m.error() is not None and m.error().code() == KafkaError._PARTITION_EOF]
            left -= {m.partition() for m in ended}
        if left:
            self.log.broken("Stuck", "the committed records of partition", min(left), "could not be read to the end")
        reader.close()
        return shown
