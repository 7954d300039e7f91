"""Idle connections, consumers that read slowly, and a user that may not write."""

import contextlib
import socket
import ssl
import struct
import time

import wire
from chaos.soak.network import KAFKA_PORT, NODES
from confluent_kafka import KafkaError, Producer
from namespaces import address

from .common import counters, is_stopping, rejection, run, settings, spawn

IDLE_CONNECTIONS_PER_NODE = 70
FETCH = 1
API_VERSIONS = 18


def tls_context():
    context = ssl.create_default_context(cafile="tls/ca.pem")
    context.load_cert_chain("tls/client-app.pem")
    return context


def connect(tls, node):
    with socket.socket() as plain:
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        plain.settimeout(5)
        plain.connect((address(node), KAFKA_PORT))
        return tls.wrap_socket(plain, server_hostname=address(node))


def frame(api, version, body=b""):
    request = struct.pack(">hhi", api, version, 1) + wire.text("soak") + body
    return struct.pack(">i", len(request)) + request


def receive(connection):
    if not (data := connection.recv(16_384)):
        raise ConnectionResetError
    return data


def hold_idle(tls, node):
    """Sends a request on each connection in turn. An error replaces all connections, so their number is steady."""
    responses = counters("idle-connections", len(NODES))
    while not is_stopping():
        time.sleep(1)
        with contextlib.suppress(OSError), contextlib.ExitStack() as stack:
            connections = []
            while not is_stopping():
                is_full = len(connections) == IDLE_CONNECTIONS_PER_NODE
                connections.append(connections.pop(0) if is_full else stack.enter_context(connect(tls, node)))
                connections[-1].sendall(frame(API_VERSIONS, 0))
                receive(connections[-1])
                responses[NODES.index(node)] += 1
                time.sleep(0.5 if is_full else 0.02)


def read_slowly(tls, node):
    """Requests the compacted topic several times, reads slowly, and disconnects in the middle of a response."""
    while not is_stopping():
        time.sleep(1)
        with contextlib.suppress(OSError), connect(tls, node) as connection:
            connection.sendall(4 * frame(FETCH, 4, wire.fetch("table", [(0, 0)])))
            for _ in range(20):
                size = len(receive(connection))
                # A node that is not the leader sends only a short error.
                counters("slow-readers")[0] += size if size > 1000 else 0
                time.sleep(0.5)


def write_forbidden():
    while not is_stopping():
        producer = Producer(settings("monitor") | {"message.timeout.ms": 10_000})
        counters("acls")[0] += rejection(producer, "events") == KafkaError.TOPIC_AUTHORIZATION_FAILED
        time.sleep(5)


if __name__ == "__main__":
    threads = [spawn(job, tls_context(), node) for job in (hold_idle, read_slowly) for node in NODES]
    run(spawn(write_forbidden), *threads)
