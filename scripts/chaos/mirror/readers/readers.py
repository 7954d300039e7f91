"""The readers with kafka-python and librdkafka. test_promoted.py describes the arguments and the output."""

import json
import logging
import sys
import threading


def report(*words):
    """Prints a line with one write, so that the lines of two threads do not mix."""
    sys.stdout.write(" ".join(map(str, words)) + "\n")


class ErrorReporter(logging.Handler):
    def emit(self, record):
        report("error", record.threadName, repr(record.getMessage()))


def read_with_kafka_python(address, name, topic, start, _isolation):
    consumer = kafka.KafkaConsumer(
        bootstrap_servers=address, client_id=name, auto_offset_reset="none", value_deserializer=json.loads
    )
    partition = kafka.TopicPartition(topic, 0)
    consumer.assign([partition])
    consumer.seek(partition, start)
    for message in consumer:
        report("record", name, message.offset, json.dumps(message.value).encode().hex())


def read_with_librdkafka(address, name, topic, start, isolation):
    settings = {"bootstrap.servers": address, "client.id": name, "group.id": name, "isolation.level": isolation}
    settings |= {"enable.auto.commit": False, "auto.offset.reset": "error", "enable.partition.eof": True}
    settings |= {"check.crcs": True, "error_cb": lambda error: report("error", name, error)}
    consumer = confluent_kafka.Consumer(settings)
    consumer.assign([confluent_kafka.TopicPartition(topic, 0, start)])
    while True:
        message = consumer.poll(0.5)
        if message is None:
            continue
        if not message.error():
            report("record", name, message.offset(), message.value().hex())
        elif message.error().code() == confluent_kafka.KafkaError._PARTITION_EOF:
            report("position", name, message.offset())
        else:
            report("error", name, message.error())


def run(read, address, name):
    _, topic, start, isolation = name.split(".")
    try:
        read(address, name, topic, int(start), isolation)
    except Exception as error:
        report("crash", name, f"{type(error).__name__}: {error}")


if __name__ == "__main__":
    if sys.argv[2].startswith("librdkafka."):
        import confluent_kafka

        read = read_with_librdkafka
    else:
        import six

        # Python 3.12 and later cannot import the copy of this module that kafka-python 2.0.2 includes.
        sys.modules["kafka.vendor.six.moves"] = six.moves
        import kafka

        logging.getLogger("kafka").addHandler(ErrorReporter(logging.ERROR))
        read = read_with_kafka_python
    for name in sys.argv[2:]:
        threading.Thread(target=run, args=[read, sys.argv[1], name], name=name).start()
