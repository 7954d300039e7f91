"""The librdkafka applications that run as processes, so that a case can kill them.

    applications.py member BOOTSTRAP TOPIC GROUP PROTOCOL
    applications.py pipeline BOOTSTRAP INPUT OUTPUT
"""

import signal
import sys
import threading

from confluent_kafka import Consumer, KafkaException, Producer

SETTINGS = {"enable.auto.commit": False, "auto.offset.reset": "earliest"}


def member(bootstrap, topic, group, protocol):
    """The class Member in test_mirror.py describes the output. After SIGTERM, commits and leaves the group."""
    is_stopping = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: is_stopping.set())
    consumer = Consumer(SETTINGS | {"bootstrap.servers": bootstrap, "group.id": group, "group.protocol": protocol})
    consumer.subscribe([topic])
    needs_commit = False
    while not is_stopping.is_set():
        for message in consumer.consume(500, 0.5):
            if message.error():
                print("fetch failed:", message.error())
            else:
                print("record", message.partition(), message.value().decode())
                needs_commit = True
        try:
            if needs_commit and not any(it.error for it in consumer.commit(asynchronous=False)):
                print("committed")
                needs_commit = False
        except KafkaException as error:
            print("commit failed:", error)
    consumer.close()


def pipeline(bootstrap, source, destination):
    """Copies the values of one topic into another. Each transaction also has the offsets of the group `pipeline`."""
    consumer = Consumer(SETTINGS | {"bootstrap.servers": bootstrap, "group.id": "pipeline"})
    producer = Producer({"bootstrap.servers": bootstrap, "transactional.id": "pipeline"})
    producer.init_transactions()
    consumer.subscribe([source])
    while True:
        messages = [it for it in consumer.consume(200, 0.2) if not it.error()]
        if not messages:
            continue
        producer.begin_transaction()
        for message in messages:
            producer.produce(destination, message.value(), partition=message.partition())
        positions = consumer.position(consumer.assignment())
        producer.send_offsets_to_transaction(positions, consumer.consumer_group_metadata())
        producer.commit_transaction()


if __name__ == "__main__":
    {"member": member, "pipeline": pipeline}[sys.argv[1]](*sys.argv[2:])
