"""Produces ten orders, and consumes them in a group. Usage: python3 orders.py BOOTSTRAP_SERVERS TOPIC"""

import sys

from confluent_kafka import Consumer, KafkaException, Producer

ORDERS = 10


def produce(connection, topic):
    producer = Producer(connection | {
        # Retries then neither duplicate nor reorder records. librdkafka's default is false.
        "enable.idempotence": True,
        "acks": "all",
        "compression.type": "lz4",
        # A key then goes to the same partition as with the Java client.
        "partitioner": "murmur2_random",
    })

    def on_delivery(error, _message):
        if error:
            raise KafkaException(error)

    for number in range(ORDERS):
        # Records with the same key stay in order.
        producer.produce(topic, key=f"customer-{number % 3}", value=f"order-{number}", on_delivery=on_delivery)
        producer.poll(0)
    # A record is durable only once it is acknowledged.
    if producer.flush(60) > 0:
        sys.exit("some orders were not acknowledged within a minute")
    print(f"produced {ORDERS} orders")


def consume(connection, topic):
    consumer = Consumer(connection | {
        "group.id": f"{topic}-billing",
        "group.protocol": "consumer",
        # A new group starts at the oldest record.
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
    })
    consumer.subscribe([topic])
    consumed = 0
    try:
        # A real application loops until it is stopped.
        while consumed < ORDERS:
            messages = consumer.consume(num_messages=500, timeout=1)
            for message in messages:
                if message.error():
                    raise KafkaException(message.error())
                place = f"partition {message.partition()}, offset {message.offset()}"
                print(f"consumed {message.value().decode()} of {message.key().decode()} from {place}")
            if messages:
                # Commit after processing. A crash then repeats records, and skips none.
                consumer.commit(asynchronous=False)
            consumed += len(messages)
    finally:
        consumer.close()


if __name__ == "__main__":
    connection = {"bootstrap.servers": sys.argv[1]}
    produce(connection, sys.argv[2])
    consume(connection, sys.argv[2])
