"""Real clients (librdkafka, and bare sockets) and the log of what they sent, were answered and read.

The log is for `engine/checker/src/bin/judge.rs`, which says what each event means. A line is written before its request
is sent or after its answer has come. A value says its number and holds a checksum; the number of a stream's n-th value
is `stream << 32 | n`.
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

HERE = pathlib.Path(__file__).resolve().parent
sys.path.append(str(HERE.parent / "faults"))
import wire
from maintenance import Upkeep
from values import number_of, value_of

JUDGED, JUDGED_PARTITIONS = "judged", 8
LEDGER, LEDGER_PARTITIONS = "ledger", 4
IDLE_TOPICS, IDLE_PARTITIONS = 48, 25
IDLE_CONNECTIONS, SLOW_READERS = 200, 4
# How long a client may be without an answer, kills included.
PATIENCE_S = 120


class Log:
    def __init__(self, path):
        self.file, self.lock = open(path, "w", buffering=1 << 16), threading.Lock()
        self.questions, self.streams, self.topics = itertools.count(1), itertools.count(1), itertools.count(1)
        self.transactions = itertools.count(1)
        self.names = {}

    def say(self, *words):
        line = " ".join(map(str, words)) + "\n"
        with self.lock:
            self.file.write(line)

    def topic(self, name):
        """A topic was made; gives its number."""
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
    """What a producer sends to one partition."""

    def __init__(self, log, topic, partition, kind="idempotent"):
        self.log, self.topic, self.partition = log, topic, partition
        self.number, self.next = log.stream(topic, partition, kind), 0

    def take(self, count):
        """The numbers of the next values, which are about to be sent."""
        first = self.number << 32 | self.next
        self.next += count
        self.log.say("sent", self.number, first, count)
        return range(first, first + count)


def log_read(log, topic, partition, start, messages):
    """Logs a read of one partition from `start` on; gives the offset behind it."""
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
    """The records of a poll by topic and partition; errors that are no end of a partition pass by themselves."""
    found = collections.defaultdict(list)
    for message in messages:
        if message.error() is None:
            found[message.topic(), message.partition()].append(message)
    return found


def config_of(port):
    """What every client is told."""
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
    """All of them, each on a thread that ends when `stop` is set."""

    def __init__(self, port, log, scale, seed):
        self.port, self.log, self.scale, self.seed = port, log, scale, seed
        self.stop, self.threads, self.failures = threading.Event(), [], []
        self.config = config_of(port)
        # Processes of groups that had to be ended.
        self.stuck_groups = 0
        self.admin = AdminClient(self.config)
        self.upkeep = Upkeep(self)

    # --- topics ---

    def create(self, name, partitions):
        """Makes a topic, whatever it takes; gives its number."""
        return self.create_all([name], partitions)[0]

    def create_all(self, names, partitions):
        left, end = set(names), time.monotonic() + PATIENCE_S
        while left:
            for name, answer in self.admin.create_topics([NewTopic(n, partitions, 1) for n in sorted(left)]).items():
                if self.done(answer, KafkaError.TOPIC_ALREADY_EXISTS):
                    left.discard(name)
            if left and time.monotonic() > end:
                raise TimeoutError(f"topics cannot be made: {sorted(left)[:3]}")
        return [self.log.topic(name) for name in names]

    def delete(self, name):
        number, end = self.log.names.pop(name), time.monotonic() + PATIENCE_S
        self.log.say("deleting", number)
        while not self.done(self.admin.delete_topics([name])[name], KafkaError.UNKNOWN_TOPIC_OR_PART):
            if time.monotonic() > end:
                raise TimeoutError(f"topic {name} cannot be deleted")
        self.log.say("deleted", number)

    def done(self, answer, already):
        """Whether it is done, be it by an earlier try whose answer was lost."""
        try:
            answer.result(PATIENCE_S)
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
        """Sends one value of each size; what is acknowledged goes to the log, and its number into `produced`."""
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
        if producer.flush(PATIENCE_S):
            self.log.broken("Stuck", what, "is not acknowledged after", PATIENCE_S, "s")

    def idempotent(self, number):
        """An idempotent producer at an even rate, of bursts to one partition after another."""
        chance = random.Random(self.seed * 100 + number)
        topic, fatal, streams = self.log.names[JUDGED], [], {}
        codec = ["lz4", "zstd", "none", "gzip", "snappy"][number % 5]
        settings = {
            "compression.type": codec,
            "error_cb": lambda error: fatal.append(error.str()) if error.fatal() else None,
        }
        producer = self.producer(**settings)
        while not self.stop.is_set():
            partition, count = chance.randrange(JUDGED_PARTITIONS), chance.randrange(1, 60)
            if partition not in streams:
                streams[partition] = Stream(self.log, topic, partition)
            sizes = [chance.choice((0, 10, 100, 100, 300, 1000)) for _ in range(count)]
            self.send(producer, JUDGED, streams[partition], sizes, None)
            if fatal:
                self.log.broken("Producer", f"producer {number}: {fatal[0]}")
                producer, streams, fatal[:] = self.producer(**settings), {}, []
            self.stop.wait(0.2)
            producer.poll(0)
        self.flush(producer, f"producer {number}")

    def fill_idle(self):
        """Two small records for each partition of the idle topics, and then one more a second somewhere."""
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
        chance = random.Random(self.seed)
        while not self.stop.is_set():
            name, stream = chance.choice(streams)
            self.send(producer, name, stream, [20], None)
            producer.poll(0)
            self.stop.wait(1)
        self.flush(producer, "an idle topic")

    # --- topics made and deleted ---

    def short_lived(self):
        """A topic is made, written, read back whole and deleted, then made again by the same name."""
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
        """Reads topics {name: partitions} from their start to their end; gives {name: [(offset, number)]} and logs it,
        with `log_as(topic, partition, [(offset, number)])` if given."""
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
            if time.monotonic() - progress > PATIENCE_S:
                self.log.broken("Stuck", "reading back stands still at", *sorted(left)[0])
                break
        reader.close()
        return found

    def live(self):
        """Reads the judged topic from its start and goes along; now and then it asks for an end."""
        reader, topic, turn = self.reader(), self.log.names[JUDGED], itertools.count()
        reader.assign([TopicPartition(JUDGED, p, 0) for p in range(JUDGED_PARTITIONS)])
        places, asked = [0] * JUDGED_PARTITIONS, time.monotonic()
        while not self.stop.is_set():
            for (_, partition), records in by_partition(reader.consume(500, 0.5)).items():
                places[partition] = log_read(self.log, topic, partition, places[partition], records)
            if time.monotonic() - asked > 1:
                self.ask_end(reader, topic, next(turn) % JUDGED_PARTITIONS)
                asked = time.monotonic()
        reader.close()

    def ask_end(self, reader, topic, partition):
        question = next(self.log.questions)
        self.log.say("asks", question, topic, partition)
        try:
            _, end = reader.get_watermark_offsets(TopicPartition(JUDGED, partition), timeout=5)
        except KafkaException:
            return
        self.log.say("end", question, topic, partition, end)

    # --- groups that come and go ---

    def group(self, protocol):
        """Keeps a process with the members of a group, which see in group.py, and logs what it says. One that is silent
        for long is ended, and another goes on."""
        while not self.stop.is_set():
            words = [self.port, f"group-{protocol}", protocol, self.seed, self.scale, self.log.names[JUDGED]]
            # Questions that nobody else asks.
            words.append(next(self.log.questions) << 32)
            command = [sys.executable, str(HERE / "group.py"), *map(str, words)]
            members = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
            try:
                self.listen(members)
            finally:
                members.kill()
                members.wait()

    def listen(self, members):
        """Until they have ended, which they may only when they are asked to."""
        rest, heard = b"", time.monotonic()
        while True:
            if self.stop.is_set() and not members.stdin.closed:
                members.stdin.close()
            if not select.select([members.stdout], [], [], 0.5)[0]:
                if time.monotonic() - heard > PATIENCE_S:
                    self.stuck_groups += 1
                    return
                continue
            said, heard = os.read(members.stdout.fileno(), 1 << 16), time.monotonic()
            if not said:
                if members.wait() or not self.stop.is_set():
                    raise ChildProcessError(f"the members of a group ended with status {members.returncode}")
                return
            *lines, rest = (rest + said).split(b"\n")
            for line in lines:
                self.log.say(line.decode())

    # --- transactions ---

    def transactional(self, writer):
        chance = random.Random(self.seed * 10 + writer)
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
            if not self.transaction(producer, transaction, chance, topic, stream, count):
                producer = None
            self.stop.wait(chance.uniform(0, 0.4))

    def transactional_producer(self, settings):
        producer, end = Producer(self.config | {"linger.ms": 2} | settings), time.monotonic() + PATIENCE_S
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

    def transaction(self, producer, transaction, chance, topic, stream, count):
        """One transaction; false if its producer is of no more use."""

        def placed(number, error, message):
            if error is None:
                self.log.say("placed", number, message.offset())

        commit, asked_to_commit = chance.random() < 0.8, False
        try:
            producer.begin_transaction()
            for _ in range(chance.randrange(1, 12)):
                number, partition = stream << 32 | next(count), chance.randrange(LEDGER_PARTITIONS)
                self.log.say("within", transaction, number, topic, partition)
                done = lambda error, message, number=number: placed(number, error, message)
                producer.produce(LEDGER, value_of(number, 50), partition=partition, on_delivery=done)
            producer.flush(PATIENCE_S)
        except KafkaException as error:
            if error.args[0].fatal():
                return False
            commit = False
        while True:
            try:
                self.log.say("ending", transaction, "commit" if commit else "abort")
                asked_to_commit |= commit
                producer.commit_transaction(30) if commit else producer.abort_transaction(30)
                # After a commit whose outcome is unknown an abort tells nothing.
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

    # --- connections that do little ---

    def idle_connections(self):
        """Many connections, each of which asks something every half minute."""
        api_versions = struct.pack(">hhih", 18, 0, 1, 4) + b"soak"
        ask = struct.pack(">i", len(api_versions)) + api_versions
        sockets = [None] * IDLE_CONNECTIONS
        for turn in itertools.count():
            if self.stop.wait(0.02 if None in sockets else 30 / IDLE_CONNECTIONS):
                return
            place = turn % IDLE_CONNECTIONS
            try:
                if sockets[place] is None:
                    sockets[place] = socket.create_connection(("127.0.0.1", self.port), 5)
                sockets[place].sendall(ask)
                if not sockets[place].recv(65536):
                    raise EOFError
            except (OSError, EOFError):
                if sockets[place] is not None:
                    sockets[place].close()
                sockets[place] = None

    def slow_readers(self):
        """Each asks for much, and takes a little of it now and then."""
        readers = {}
        while not self.stop.wait(0.2):
            try:
                while len(readers) < SLOW_READERS:
                    client = wire.Client(self.port, timeout=5, receive_buffer=4096)
                    parts = [(p, 0) for p in range(JUDGED_PARTITIONS)]
                    readers[client.socket] = [client, 0]
                    client.send(*wire.FETCH, wire.fetch(JUDGED, parts, partition_max_bytes=8 << 20))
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

    # --- all of them ---

    def prepare(self):
        """Makes the topics, and fills those that stay idle."""
        self.create(JUDGED, JUDGED_PARTITIONS)
        self.create(LEDGER, LEDGER_PARTITIONS)
        self.upkeep.prepare()
        self.idle = self.fill_idle()

    def start(self):
        jobs = [lambda n=n: self.idempotent(n) for n in range(3)]
        jobs += [lambda w=w: self.transactional(w) for w in (1, 2)]
        jobs += [lambda p=p: self.group(p) for p in ("classic", "consumer")]
        jobs += [self.live, self.committed_reader, self.short_lived, self.idle_connections, self.slow_readers]
        jobs += [lambda: self.touch_idle(*self.idle), self.upkeep.write_table, self.upkeep.write_ring]
        for job in jobs:
            self.threads.append(threading.Thread(target=self.guarded, args=(job,), daemon=True))
            self.threads[-1].start()

    def guarded(self, job):
        # Of this thread alone, and of the programs that it starts: the broker goes first.
        os.nice(5)
        try:
            job()
        except Exception as error:  # told by whoever runs the clients
            where = traceback.extract_tb(error.__traceback__)[-1]
            self.failures.append(f"{type(error).__name__}: {error} ({where.name}, line {where.lineno})")

    def end(self):
        """All stop; what the broker owes is waited for."""
        self.stop.set()
        deadline = time.monotonic() + 2 * PATIENCE_S
        for thread in self.threads:
            thread.join(max(0.1, deadline - time.monotonic()))
            if thread.is_alive():
                self.failures.append("a client does not end")

    def sweep(self):
        """Everything that there is, read once more."""
        self.log.say("sweep")
        self.read_whole({JUDGED: JUDGED_PARTITIONS} | {f"idle-{n}": IDLE_PARTITIONS for n in range(IDLE_TOPICS)})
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
        self.upkeep.check()

    def committed_offsets(self):
        """Reads the ledger as readers of committed records do, to its end; the offsets that were shown."""
        reader = self.reader(**{"isolation.level": "read_committed", "enable.partition.eof": True})
        reader.assign([TopicPartition(LEDGER, p, 0) for p in range(LEDGER_PARTITIONS)])
        left, shown, end = set(range(LEDGER_PARTITIONS)), collections.defaultdict(set), time.monotonic() + PATIENCE_S
        while left and time.monotonic() < end:
            messages = reader.consume(2000, 0.2)
            for (_, partition), records in by_partition(messages).items():
                self.log_committed(self.log.names[LEDGER], partition, records)
                shown[partition].update(m.offset() for m in records)
            ended = [m for m in messages if m.error() is not None and m.error().code() == KafkaError._PARTITION_EOF]
            left -= {m.partition() for m in ended}
        if left:
            self.log.broken("Stuck", "the committed records of partition", min(left), "have no end")
        reader.close()
        return shown
