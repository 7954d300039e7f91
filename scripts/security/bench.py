"""Benchmarks TLS against plaintext on Corelog and Kafka, and measures handshakes, ACLs and a connection flood.

The broker runs on core 0 and loadgen on core 1. Results go to standard output and DIR/results.txt, and loadgen's
reports to DIR/raw.
"""

import json
import os
import socket
import ssl
import statistics
import struct
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import attacks
import lab
import wire
from brokers import Broker, free_port
from cryptography.hazmat.primitives.asymmetric import rsa

OUT, ROUNDS = Path(sys.argv[1]).resolve(), int(os.environ.get("ROUNDS", 3))
PARTS, AGE_SECONDS = sys.argv[2:] or ["wire", "handshakes", "acls", "flood"], int(os.environ.get("AGE_SECONDS", 30))
LOADGEN = os.environ["LOADGEN"]
# Number of 1 KiB records. They fit in the tail cache.
RECORDS = 300_000
# Repeat the read, because one takes about 0.1 s and CPU time has a resolution of 0.01 s.
FETCHES = 6
STANDARD_AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"


def say(line):
    print(line, flush=True)
    with open(OUT / "results.txt", "a") as results:
        print(line, file=results)


class TlsBroker(Broker):
    """Corelog or Kafka with a plaintext and a TLS listener."""

    def __init__(self, folder, name, certificate="ec", **more):
        self.name, self.folder, self.ports = name, folder, {"PLAINTEXT": free_port(), "SSL": free_port()}
        controller, path = f"127.0.0.1:{free_port()}", folder / f"{name}.properties"
        listeners = ",".join(f"{listener}://127.0.0.1:{port}" for listener, port in self.ports.items())
        settings = {
            "process.roles": "broker,controller",
            "node.id": 1,
            "log.dirs": folder / name,
            "listeners": f"{listeners},CONTROLLER://{controller}",
            "advertised.listeners": listeners,
            "controller.listener.names": "CONTROLLER",
            "controller.quorum.bootstrap.servers": controller,
            "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,SSL:SSL,CONTROLLER:PLAINTEXT",
            "log.segment.delete.delay.ms": 0,
            "ssl.keystore.type": "PEM",
            "ssl.keystore.location": folder / f"{certificate}.pem",
            **more,
        }
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()))
        command = [os.environ["BROKER"], "--config", path, "--cores", "0", "--http", "off", "--audit-log", "off"]
        if name == "kafka":
            java = [
                "java",
                "-Xms1g",
                "-Xmx1g",
                "-XX:+UseG1GC",
                "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
                "-cp",
                os.environ["KAFKA_LIBS"] + "/*",
            ]
            subprocess.run(
                [*java, "kafka.tools.StorageTool", "format", "-t", "A" * 21 + "Q", "-c", path, "--standalone"],
                check=True,
                capture_output=True,
            )
            command = [*java, "kafka.Kafka", path]
        super().__init__(command, folder / f"{name}.log")

    def start(self):
        super().start()
        self.wait_until(f"the start of {self.name}", lambda: self.client().is_served(), ignoring=OSError)
        return self

    def client(self):
        return lab.Client(self.ports["PLAINTEXT"])

    def cpu_s(self):
        return (
            sum(
                int((task / "schedstat").read_text().split()[0])
                for task in Path(f"/proc/{self.process.pid}/task").iterdir()
            )
            / 1e9
        )

    def context(self):
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(self.folder / "ca.pem")
        return context

    def start_load(self, report, listener, words):
        tls = ["--tls-ca", self.folder / "ca.pem"] if listener == "SSL" else []
        command = [
            LOADGEN,
            *words.split(),
            "--bootstrap",
            f"127.0.0.1:{self.ports[listener]}",
            *tls,
            "--cores",
            "1",
            "--quiet",
            "--json",
            f"{report}.json",
        ]
        process = subprocess.Popen(command, stdout=subprocess.DEVNULL, cwd=OUT / "raw")

        def result():
            assert process.wait() == 0, command
            path = OUT / "raw" / f"{report}.json"
            path.write_text(path.read_text().replace(f"{self.folder}/", "").replace(LOADGEN, "loadgen"))
            return json.loads(path.read_text())
        return result


def age(broker):
    """Ages a broker with idle partitions, a low-rate producer, journal wraparound, and topic and connection churn."""
    broker.client().create("idle", 500)
    trickle = broker.start_load(
        "ageing",
        "SSL",
        f"produce --topic trickle --create 8 --rate 200 --batch-records 1 --duration {AGE_SECONDS} --warmup 0",
    )
    end, number = time.monotonic() + AGE_SECONDS, 0
    while time.monotonic() < end:
        number += 1
        broker.start_load(
            "ageing-burst",
            "SSL",
            f"produce --topic young-{number} --create 4 --record-bytes 1024 --records 200000 --warmup 0",
        )()
        broker.client().delete(f"young-{number}")
        for _ in range(200):
            broker.context().wrap_socket(
                socket.create_connection(("127.0.0.1", broker.ports["SSL"])), server_hostname="127.0.0.1"
            ).close()
    trickle()


def wire_round(broker, listener, number):
    """MB/s and CPU-s/GB of produce, then of a fetch of the same records."""
    topic, measurements = f"{listener}-{number}", []
    produce = (
        f"produce --topic {topic} --create 4 --record-bytes 1024 --batch-bytes 65536 --records {RECORDS} --warmup 0"
    )
    for what, words, times in (
        ("produce", produce, 1),
        ("fetch", f"consume --topic {topic} --from earliest --until-end --warmup 0", FETCHES),
    ):
        names = [f"{broker.name}-{what}-{topic}-{turn}" for turn in range(times)]
        reports = [broker.start_load(name, listener, f"{words} --broker-pid {broker.process.pid}")() for name in names]
        measurements += [
            statistics.harmonic_mean(it["mb_per_s"] for it in reports),
            statistics.mean(it["broker_cpu"]["per_gb"] for it in reports),
        ]
    broker.client().delete(topic)
    time.sleep(1)
    return measurements


def compare_wire(folder):
    with TlsBroker(folder, "corelog") as ours, TlsBroker(folder, "kafka") as kafka:
        age(ours)
        age(kafka)
        turns = [(broker, listener) for broker in (ours, kafka) for listener in broker.ports]
        # The first round warms up the JVM.
        rounds = [[wire_round(*turn, number) for turn in turns] for number in range(ROUNDS + 1)][1:]
    medians = [
        [statistics.median(column) for column in zip(*of_turn, strict=True)] for of_turn in zip(*rounds, strict=True)
    ]
    for (broker, listener), measurements in zip(turns, medians, strict=True):
        say(
            "{} {}: produce {:.0f} MB/s, {:.2f} CPU-s/GB; fetch {:.0f} MB/s, {:.2f} CPU-s/GB".format(
                broker.name, listener, *measurements
            )
        )
    say(
        f"fetch CPU, ratio of TLS to plaintext: corelog {medians[1][3] / medians[0][3]:.2f}, "
        f"kafka {medians[3][3] / medians[2][3]:.2f}"
    )


def handshakes(folder, certificate, resumes, count=1500):
    with TlsBroker(folder, f"handshakes-{certificate}-{resumes}", certificate) as broker:
        context, session, before = broker.context(), None, broker.cpu_s()
        for _ in range(count):
            client = lab.Client(broker.ports["SSL"])
            client.socket = context.wrap_socket(client.socket, server_hostname="127.0.0.1", session=session)
            assert client.is_served() and client.socket.session_reused == (session is not None)
            session = client.socket.session if resumes else None
        kind = "resumed" if resumes else f"full, {certificate}"
        say(f"TLS 1.3 connections with one request, {kind}: {count / (broker.cpu_s() - before):.0f} per CPU second")


def all_handshakes(folder):
    for certificate, resumes in (("ec", False), ("rsa", False), ("ec", True)):
        handshakes(folder, certificate, resumes)


def authorisation(folder, topics=500, requests=400):
    """Measures authorization cost by producing to a nonexistent partition of each topic, so that nothing is written."""
    def rule(number):
        name, pattern = (f"team-{number % topics}.orders", 3) if number % 2 else (f"team-{number % 2500}.", 4)
        return {
            "ResourceType": 2,
            "ResourceName": name,
            "ResourcePatternType": pattern,
            "Principal": f"User:u{number}",
            "Host": "*",
            "Operation": 4,
            "PermissionType": 3,
        }

    names = [f"team-{number}.orders" for number in range(topics)]
    body = struct.pack(">hhii", -1, -1, 1000, topics) + b"".join(
        wire.text(name) + struct.pack(">iii", 1, 7, 0) for name in names
    )
    guard = {"authorizer.class.name": STANDARD_AUTHORIZER, "allow.everyone.if.no.acl.found": "true"}
    with TlsBroker(folder, "open") as plain, TlsBroker(folder, "guarded", **guard) as guarded:
        clients = {broker: broker.client() for broker in (plain, guarded)}
        for client in clients.values():
            client.request(
                "CreateTopics",
                7,
                {
                    "Topics": [{"Name": name, "NumPartitions": 1, "ReplicationFactor": 1} for name in names],
                    "timeoutMs": 30000,
                },
            )
        own = {**rule(0), "ResourceName": "team-", "Principal": "User:ANONYMOUS"}
        clients[guarded].request("CreateAcls", 3, {"Creations": [own, *map(rule, range(9_999))]})

        def cost(broker, is_new):
            assert {
                it["PartitionResponses"][0]["ErrorCode"]
                for it in clients[broker].request(*wire.PRODUCE, body)["Responses"]
            } == {3}
            before = broker.cpu_s()
            for _ in range(requests):
                client = broker.client() if is_new else clients[broker]
                client.send(*wire.PRODUCE, body)
                client.receive()
            return (broker.cpu_s() - before) * 1e9 / requests / topics

        for is_new, when in ((False, "on later requests"), (True, "at a connection's first request")):
            more = statistics.median(cost(guarded, is_new) - cost(plain, is_new) for _ in range(7))
            say(f"10 000 ACLs, {when}: {more:.0f} ns more for each partition than without an authorizer")


def flood(folder):
    with TlsBroker(folder, "flooded") as broker:
        age(broker)
        hello, p99 = attacks.hello(broker), {False: [], True: []}
        broker.client().create("calm", 4)
        for number in range(2 * ROUNDS):
            is_flooded, sockets = number % 2 == 1, []
            result = broker.start_load(
                f"flood-{number}", "SSL", "produce --topic calm --rate 5000 --batch-records 5 --duration 8 --warmup 1"
            )
            time.sleep(1)
            # Spread the flood over five of the eight seconds, so that it does not starve loadgen of CPU.
            for count in range(attacks.FLOOD * is_flooded):
                sockets.append(socket.create_connection(("127.0.0.1", broker.ports["SSL"])))
                sockets[-1].sendall(hello)
                time.sleep(0.004 if count % 10 == 0 else 0)
            p99[is_flooded].append(result()["latency"]["p99_ms"])
            sockets.clear()
            time.sleep(1)
        calm, flooded = (statistics.median(p99[it]) for it in (False, True))
        maximum = int(broker.peak_memory())
        say(
            f"{attacks.FLOOD} half-open handshakes: a producer's p99 {flooded:.2f} ms, "
            f"without {calm:.2f} ({flooded / calm:.2f} times); {maximum} MiB of 1024"
        )


def main():
    (OUT / "raw").mkdir(parents=True, exist_ok=True)
    (OUT / "results.txt").write_text("")
    with tempfile.TemporaryDirectory() as folder:
        folder = Path(folder)
        ca = lab.Certificate(folder, "ca", ca=True)
        lab.Certificate(folder, "ec", ca)
        lab.Certificate(folder, "rsa", ca, key=rsa.generate_private_key(65537, 2048))
        parts = {"wire": compare_wire, "handshakes": all_handshakes, "acls": authorisation, "flood": flood}
        for part in PARTS:
            parts[part](folder)


main()
