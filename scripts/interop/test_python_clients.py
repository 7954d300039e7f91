"""Groups and transactions with librdkafka (confluent-kafka), and with kafka-python, which is pure Python."""

import contextlib
import warnings

import confluent_kafka as rdkafka
import pytest
from brokers import wait_until
from confluent_kafka.admin import AdminClient, NewTopic, OffsetSpec
from interop import lab

node = lab.node

TIMEOUT_S = 60


def until(description, condition, *members):
    """Polls the members until the condition holds."""

    def attempt():
        for member in members:
            member.poll()
        return condition()

    wait_until(description, attempt, TIMEOUT_S, 0 if members else 0.05)


def is_balanced(partitions, members):
    """Whether each partition has one owner, and no owner has more than its share."""
    assignments = [[it.partition for it in member.consumer.assignment()] for member in members]
    share = -(-partitions // len(members))
    return sorted(sum(assignments, [])) == list(range(partitions)) and all(len(it) <= share for it in assignments)


class Library:
    """The same steps for each client library. `login` is the CA's file and the password of the user `interop`."""

    def create(self, name, partitions):
        """Returns the new topic, whose name also serves for a group and a transactional id."""
        topic = f"{name}-{type(self).__name__}"
        self.create_topic(topic, partitions)
        # CreateTopics may return before the partitions have leaders.
        until("a leader for each partition", lambda: self.has_leaders(topic, partitions))
        return topic

    def read_all(self, topic, partition, isolation):
        """Reads a whole partition. First waits for open transactions, because EndTxn returns before its markers."""
        end = lambda isolation: self.end_offset(topic, partition, isolation)
        until("the end of all transactions", lambda: end("read_committed") == end("read_uncommitted"))
        return self.read_to_end(topic, partition, isolation)


class Librdkafka(Library):
    fencing_errors = rdkafka.KafkaException
    no_offset = rdkafka.OFFSET_INVALID

    def __init__(self, cleanup, address, login=None):
        self.cleanup = cleanup
        self.connection = {"bootstrap.servers": address}
        if login:
            self.connection |= {"security.protocol": "SASL_SSL", "sasl.mechanism": "SCRAM-SHA-512"}
            self.connection |= {"ssl.ca.location": login[0], "sasl.username": "interop", "sasl.password": login[1]}
        self.admin = AdminClient(self.connection)

    def create_topic(self, topic, partitions):
        self.admin.create_topics([NewTopic(topic, partitions, 1)])[topic].result()

    def has_leaders(self, topic, partitions):
        asked = {rdkafka.TopicPartition(topic, it): OffsetSpec.latest() for it in range(partitions)}
        return all(it.exception(TIMEOUT_S) is None for it in self.admin.list_offsets(asked).values())

    def end_offset(self, topic, partition, isolation):
        asked = {rdkafka.TopicPartition(topic, partition): OffsetSpec.latest()}
        (end,) = self.admin.list_offsets(asked, isolation_level=rdkafka.IsolationLevel[isolation.upper()]).values()
        return end.result().offset

    def producer(self, transactional_id=None):
        if not transactional_id:
            return rdkafka.Producer(self.connection)
        producer = rdkafka.Producer(self.connection | {"transactional.id": transactional_id})
        producer.init_transactions(TIMEOUT_S)
        return producer

    def send(self, producer, topic, partitions, numbers):
        for number in numbers:
            producer.produce(topic, b"%d" % number, partition=number % partitions)
        assert producer.flush(TIMEOUT_S) == 0

    def send_offset(self, producer, member, topic, offset):
        offsets = [rdkafka.TopicPartition(topic, 0, offset)]
        producer.send_offsets_to_transaction(offsets, member.consumer.consumer_group_metadata())

    def consumer(self, group, protocol="classic", settings=None):
        config = {"group.id": group, "group.protocol": protocol, "enable.auto.commit": False}
        config |= {"auto.offset.reset": "earliest"} | (settings or {})
        if protocol == "classic":
            config |= {"partition.assignment.strategy": "cooperative-sticky", "heartbeat.interval.ms": 200}
        return self.cleanup.enter_context(contextlib.closing(rdkafka.Consumer(self.connection | config)))

    def member(self, topic, protocol):
        return LibrdkafkaMember(self.consumer(topic, protocol), topic)

    def committed(self, topic, partitions):
        asked = [rdkafka.TopicPartition(topic, it) for it in range(partitions)]
        return [it.offset for it in self.consumer(topic).committed(asked, TIMEOUT_S)]

    def read_to_end(self, topic, partition, isolation):
        reader = self.consumer("none", settings={"isolation.level": isolation, "enable.partition.eof": True})
        reader.assign([rdkafka.TopicPartition(topic, partition, 0)])
        numbers = []
        while (message := reader.poll(TIMEOUT_S)) is not None and not message.error():
            numbers.append(int(message.value()))
        assert message is not None and message.error().code() == rdkafka.KafkaError._PARTITION_EOF
        return numbers


class LibrdkafkaMember:
    def __init__(self, consumer, topic):
        self.read = []
        self.consumer = consumer
        consumer.subscribe([topic], on_revoke=lambda *_: self.commit())

    def commit(self):
        try:
            self.consumer.commit(asynchronous=False)
        except rdkafka.KafkaException as error:
            if error.args[0].code() != rdkafka.KafkaError._NO_OFFSET:
                raise

    def poll(self):
        for message in self.consumer.consume(100, 0.1):
            assert not message.error()
            self.read.append(int(message.value()))


class KafkaPython(Library):
    no_offset = None

    def __init__(self, cleanup, address, login=None):
        # This import is too slow for the collection of the checks. It also uses deprecated functions of importlib.
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            import kafka

        self.kafka = kafka
        self.fencing_errors = (kafka.errors.ProducerFencedError, kafka.errors.InvalidProducerEpochError)
        self.cleanup = cleanup
        self.connection = {"bootstrap_servers": address}
        if login:
            self.connection |= {"security_protocol": "SASL_SSL", "sasl_mechanism": "SCRAM-SHA-512"}
            self.connection |= {"ssl_cafile": login[0], "sasl_plain_username": "interop"}
            self.connection |= {"sasl_plain_password": login[1]}
        self.admin = cleanup.enter_context(contextlib.closing(kafka.KafkaAdminClient(**self.connection)))

    def create_topic(self, topic, partitions):
        self.admin.create_topics([self.kafka.admin.NewTopic(topic, partitions, 1)])

    def has_leaders(self, topic, partitions):
        asked = [self.kafka.TopicPartition(topic, it) for it in range(partitions)]
        with contextlib.suppress(self.kafka.errors.KafkaError):
            return len(self.consumer(None).end_offsets(asked)) == partitions

    def end_offset(self, topic, partition, isolation):
        asked = self.kafka.TopicPartition(topic, partition)
        return self.consumer(None, isolation_level=isolation).end_offsets([asked])[asked]

    def producer(self, transactional_id=None):
        producer = self.kafka.KafkaProducer(**self.connection, acks="all", transactional_id=transactional_id)
        self.cleanup.callback(producer.close, timeout=1)
        if transactional_id:
            producer.init_transactions()
        return producer

    def send(self, producer, topic, partitions, numbers):
        sent = [producer.send(topic, b"%d" % it, partition=it % partitions) for it in numbers]
        producer.flush()
        for future in sent:
            future.get(TIMEOUT_S)

    def send_offset(self, producer, member, topic, offset):
        offsets = {self.kafka.TopicPartition(topic, 0): self.kafka.structs.OffsetAndMetadata(offset, "", -1)}
        producer.send_offsets_to_transaction(offsets, member.consumer.group_metadata())

    def consumer(self, group, **settings):
        settings |= {"auto_offset_reset": "earliest", "enable_auto_commit": False, "heartbeat_interval_ms": 200}
        consumer = self.kafka.KafkaConsumer(**self.connection, group_id=group, **settings)
        return self.cleanup.enter_context(contextlib.closing(consumer))

    def member(self, topic, protocol):
        assert protocol == "classic"
        consumer = self.consumer(topic)
        consumer.subscribe([topic])
        return KafkaPythonReader(consumer)

    def committed(self, topic, partitions):
        consumer = self.consumer(topic)
        return [consumer.committed(self.kafka.TopicPartition(topic, it)) for it in range(partitions)]

    def read_to_end(self, topic, partition, isolation):
        asked = self.kafka.TopicPartition(topic, partition)
        reader = KafkaPythonReader(self.consumer(None, isolation_level=isolation))
        reader.consumer.assign([asked])
        end = reader.consumer.end_offsets([asked])[asked]
        until("the end of the log", lambda: reader.consumer.position(asked) >= end, reader)
        return reader.read


class KafkaPythonReader:
    def __init__(self, consumer):
        self.read = []
        self.consumer = consumer

    def poll(self):
        for records in self.consumer.poll(100).values():
            self.read += [int(it.value) for it in records]


def check_resume(library, topic, protocol, partitions, numbers):
    """A new member must get only the records after the group's offsets. Returns that member."""
    library.send(library.producer(), topic, partitions, numbers)
    member = library.member(topic, protocol)
    until("the remaining records", lambda: len(member.read) >= len(numbers), member)
    assert sorted(member.read) == list(numbers)
    assert is_balanced(partitions, [member])
    return member


@pytest.mark.parametrize("protocol", ["classic", "consumer"])
def test_librdkafka_group_assignment_rebalance_resume(node, cleanup, protocol):
    library = Librdkafka(cleanup, node.address)
    topic = library.create(f"group-{protocol}", 6)
    library.send(library.producer(), topic, 6, range(600))
    leaver, *members = everyone = [library.member(topic, protocol) for _ in range(3)]
    until("two partitions for each of three members", lambda: is_balanced(6, everyone), *everyone)
    leaver.commit()
    leaver.consumer.close()
    until("three partitions for each of two members", lambda: is_balanced(6, members), *members)
    library.send(library.producer(), topic, 6, range(600, 1200))
    until("all records", lambda: sum(len(it.read) for it in everyone) >= 1200, *members)
    for member in members:
        member.commit()
    assert sorted(number for it in everyone for number in it.read) == list(range(1200))
    described = library.admin.describe_consumer_groups([topic])[topic].result()
    assert (len(described.members), described.state.name) == (2, "STABLE")
    for member in members:
        member.consumer.close()
    assert library.committed(topic, 6) == [200] * 6
    check_resume(library, topic, protocol, 6, range(1200, 1260)).consumer.close()
    library.admin.delete_consumer_groups([topic])[topic].result()


def test_kafka_python_group_assignment_resume(node, cleanup):
    library = KafkaPython(cleanup, node.address)
    topic = library.create("group", 4)
    library.send(library.producer(), topic, 4, range(400))
    first = library.member(topic, "classic")
    until("all records", lambda: len(first.read) >= 400, first)
    first.consumer.commit()
    assert library.committed(topic, 4) == [100] * 4
    first.consumer.close()
    check_resume(library, topic, "classic", 4, range(400, 440)).consumer.commit()
    assert len([it for it in library.admin.list_groups() if topic in str(it)]) == 1


@pytest.mark.parametrize("kind", [Librdkafka, KafkaPython])
def test_transactions_commit_abort_read_committed(node, cleanup, kind):
    library = kind(cleanup, node.address)
    topic = library.create("transactions", 2)
    producer = library.producer(topic)
    committed = []
    for turn in range(6):
        numbers = range(100 * turn, 100 * turn + 100)
        producer.begin_transaction()
        library.send(producer, topic, 2, numbers)
        if turn % 2:
            producer.abort_transaction()
        else:
            producer.commit_transaction()
            committed += numbers
    for partition in range(2):
        assert library.read_all(topic, partition, "read_committed") == committed[partition::2]
        assert len(library.read_all(topic, partition, "read_uncommitted")) == 300


@pytest.mark.parametrize("kind", [Librdkafka, KafkaPython])
def test_records_of_a_fenced_producer_are_aborted(node, cleanup, kind):
    library = kind(cleanup, node.address)
    topic = library.create("fence", 1)
    first = library.producer(topic)
    first.begin_transaction()
    library.send(first, topic, 1, range(10))
    assert library.end_offset(topic, 0, "read_committed") == 0
    second = library.producer(topic)
    with pytest.raises(library.fencing_errors):
        first.commit_transaction()
    second.begin_transaction()
    library.send(second, topic, 1, range(10, 20))
    second.commit_transaction()
    assert library.read_all(topic, 0, "read_committed") == list(range(10, 20))


def check_atomic_offset_commit(library, protocol):
    source = library.create(f"from-{protocol}", 1)
    sink = library.create(f"to-{protocol}", 1)
    library.send(library.producer(), source, 1, range(30))
    member = library.member(source, protocol)
    producer = library.producer(sink)
    until("the input", lambda: len(member.read) >= 30, member)

    def copy(numbers):
        producer.begin_transaction()
        library.send(producer, sink, 1, numbers)
        library.send_offset(producer, member, source, numbers.stop)

    copy(range(10))
    producer.abort_transaction()
    assert library.committed(source, 1) == [library.no_offset]
    for numbers in (range(10), range(10, 20)):
        copy(numbers)
        producer.commit_transaction()
        assert library.committed(source, 1) == [numbers.stop]
    assert library.read_all(sink, 0, "read_committed") == list(range(20))


@pytest.mark.parametrize(
    ("kind", "protocol"), [(Librdkafka, "classic"), (Librdkafka, "consumer"), (KafkaPython, "classic")]
)
def test_atomic_offset_commit(node, cleanup, kind, protocol):
    check_atomic_offset_commit(kind(cleanup, node.address), protocol)
