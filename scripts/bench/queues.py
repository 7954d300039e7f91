"""RabbitMQ and ActiveMQ, each driven by its own benchmark client with the workload of Kafka's first paper."""

import abc
import contextlib
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import time
from pathlib import Path
from typing import Self

import tools
from brokers import Broker, Failure, free_port
from kafka_server import java

from . import counters
from .cases import PAPER_BATCHES, PAPER_BYTES, PAPER_PREFETCH, PAPER_WINDOW, Case
from .deployments import MAX_WAIT_SECONDS
from .disks import Disk
from .measure import paper_values
from .results import Values

# The versions are pinned, so that a published run can be repeated.
VERSIONS = {"rabbitmq": "4.2.5", "perf-test": "2.22.1", "activemq": "6.4.1", "activemq-perf": "6.2.3"}
MAX_RUN_MESSAGES = 2_000_000

Command = list[str | Path]


def java_program(source: str, profile: str) -> Command:
    folder = Path(__file__).parent / "java"
    jars = tools.jars(folder / "pom.xml", f"-P{profile}", *(f"-D{name}={it}" for name, it in VERSIONS.items()))
    return [*java(f"{jars}/*", ["-Xms1g", "-Xmx1g", "-Duser.language=en"]), folder / source]


def kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


class Queue(abc.ABC):
    """A `with` block starts the server, and a client that keeps one JVM for all its runs."""

    def __init__(self, disk: Disk) -> None:
        self.folder = Path(tempfile.mkdtemp(dir=disk.folders[0]))
        self.port = free_port()
        self.cleanup = contextlib.ExitStack()
        # The clients stop at a number of messages. The last rate for each durability and batch size gives that number.
        self.rates: dict[tuple[bool, int], float] = {}

    @abc.abstractmethod
    def start(self) -> tuple[int, Command]:
        """Starts the server. Returns its process id, and the command of its client."""

    @abc.abstractmethod
    def send(self, flushes: bool, batch: int, count: int) -> float:
        """Returns the messages per second."""

    @abc.abstractmethod
    def receive(self, flushes: bool, count: int) -> float:
        """Returns the messages per second."""

    def __enter__(self) -> Self:
        with self.cleanup:
            self.cleanup.callback(shutil.rmtree, self.folder, ignore_errors=True)
            self.pid, command = self.start()
            self.client = self.cleanup.enter_context(subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True))
            self.cleanup.callback(self.client.kill)
            self.cleanup = self.cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup.close()

    def start_server(self, command: Command, port: int, **variables: object) -> int:
        environment = os.environ | {name: str(value) for name, value in variables.items()}
        server = Broker(command, self.folder / "log", cwd=self.folder, env=environment, start_new_session=True)
        pid = self.cleanup.enter_context(server).process.pid
        self.cleanup.callback(kill_group, pid)
        server.wait_until_listening(port, MAX_WAIT_SECONDS)
        return pid

    def run_client(self, pattern: str, *words: str) -> float:
        """Returns the last number that the client prints in the pattern's group."""
        watchdog = threading.Timer(MAX_WAIT_SECONDS, self.client.kill)
        watchdog.start()
        output = ""
        try:
            print(*words, sep="\t", file=self.client.stdin, flush=True)
            for line in self.client.stdout or []:
                if line == "END OF RUN\n" and (found := re.findall(pattern, output)):
                    return float(found[-1])
                output += line
        finally:
            watchdog.cancel()
        raise Failure(f"the client has exited or timed out: {output[-1000:]}")

    def read_totals(self) -> counters.Totals:
        return counters.machine() | {"cpu": counters.cpu_seconds(self.pid), "jit": counters.compiler_seconds(self.pid)}

    def measure(self, case: Case, flushes: bool, seconds: float) -> Values:
        """Sends for about `seconds`, and then empties the queue. The case decides which of the two counts."""
        batch = PAPER_BATCHES[case.workload]
        wanted = min(self.rates.get((flushes, batch), 0) * seconds, MAX_RUN_MESSAGES)
        # The last batch and the last window must be full.
        count = max(1, int(wanted / PAPER_WINDOW)) * PAPER_WINDOW
        before = self.read_totals()
        self.rates[flushes, batch] = self.send(flushes, batch, count)
        between = self.read_totals()
        received_per_s = self.receive(flushes, count)
        if case.workload == "paper-consumer":
            return paper_values(counters.difference(self.read_totals(), between), count, received_per_s)
        return paper_values(counters.difference(between, before), count, self.rates[flushes, batch])

    def warm_up(self, cases: list[Case], seconds: int) -> None:
        end = time.monotonic() + seconds
        while not self.rates or time.monotonic() < end:
            for case in cases:
                for flushes in (False, True):
                    self.measure(case, flushes, 1)


class RabbitMq(Queue):
    """A quorum queue flushes before it confirms, and a classic queue does not. AMQP 0-9-1 has no batches."""

    def start(self) -> tuple[int, Command]:
        package = f"rabbitmq-server={VERSIONS['rabbitmq']}"
        create = ["micromamba", "create", "--yes", "--quiet", "--channel=conda-forge", package, "--prefix"]
        home = tools.cached("rabbitmq", [package], lambda folder: tools.run(*create, folder / "env")) / "env"
        # Erlang would otherwise start its port mapper as a daemon, which outlives the benchmark.
        mapper_port = free_port()
        self.start_server([home / "bin/epmd", "-address", "127.0.0.1", "-port", str(mapper_port)], mapper_port)
        config = self.folder / "rabbitmq.conf"
        config.write_text(f"listeners.tcp.1 = 127.0.0.1:{self.port}\ndistribution.listener.interface = 127.0.0.1\n")
        self.start_server(
            [home / "lib/rabbitmq/sbin/rabbitmq-server"], self.port, PATH=f"{home / 'bin'}:{os.environ['PATH']}",
            HOME=self.folder, ERL_EPMD_PORT=mapper_port, RABBITMQ_NODENAME="bench@localhost",
            RABBITMQ_DIST_PORT=free_port(), RABBITMQ_CONFIG_FILE=config, RABBITMQ_MNESIA_BASE=self.folder / "data",
            RABBITMQ_LOG_BASE=self.folder, RABBITMQ_PID_FILE=self.folder / "pid",
            RABBITMQ_ENABLED_PLUGINS_FILE=self.folder / "plugins")
        return int((self.folder / "pid").read_text()), java_program("RabbitMqClient.java", "rabbitmq")

    def perf_test(self, flushes: bool, side: str, flags: str) -> float:
        kind = "quorum" if flushes else "classic"
        words = (f"--uri amqp://127.0.0.1:{self.port} --queue {kind} --routing-key {kind} --flag persistent "
                 f"--auto-delete false --queue-args x-queue-type={kind} {flags}")
        return self.run_client(rf"{side} rate avg: ([\d.]+)", *words.split())

    def send(self, flushes: bool, batch: int, count: int) -> float:
        flags = f"--consumers 0 --size {PAPER_BYTES} --confirm {PAPER_WINDOW} --pmessages {count}"
        return self.perf_test(flushes, "sending", flags)

    def receive(self, flushes: bool, count: int) -> float:
        flags = f"--producers 0 --qos {PAPER_PREFETCH} --multi-ack-every 100 --cmessages {count}"
        return self.perf_test(flushes, "receiving", flags)


class ActiveMq(Queue):
    """A send waits for the flush by default, and a batch is a transaction. An asynchronous send has no batches."""

    # ActiveMQ adds this many bytes to each message when it accounts for the producer window.
    MESSAGE_OVERHEAD = 1024

    def start(self) -> tuple[int, Command]:
        # The client's own payload consists of NUL characters, which take two bytes each on the wire.
        (self.folder / "payload").write_text("x" * PAPER_BYTES)
        command = [*java_program("ActiveMqBroker.java", "activemq"), self.folder, f"tcp://127.0.0.1:{self.port}"]
        return self.start_server(command, self.port), java_program("ActiveMqClient.java", "activemq")

    def jms(self, side: str, flushes: bool, query: str, *properties: str) -> float:
        queue = f"destName=queue://{'default' if flushes else 'async'}"
        return self.run_client(r"(\d+) msg/s", side, f"tcp://127.0.0.1:{self.port}{query}", queue, *properties)

    def send(self, flushes: bool, batch: int, count: int) -> float:
        window = PAPER_WINDOW * (PAPER_BYTES + self.MESSAGE_OVERHEAD)
        query = "" if flushes else f"?jms.useAsyncSend=true&jms.producerWindowSize={window}"
        transaction = ["sessTransacted=true", f"commitAfterXMsgs={batch}"] if flushes and batch > 1 else []
        return self.jms("produce", flushes, query, "deliveryMode=persistent", "sendType=count", f"sendCount={count}",
                        f"msgFileName={self.folder / 'payload'}", *transaction)

    def receive(self, flushes: bool, count: int) -> float:
        # Outside a transaction, the broker stores each acknowledgement separately, which is much slower.
        return self.jms("consume", flushes, f"?jms.prefetchPolicy.queuePrefetch={PAPER_PREFETCH}", "asyncRecv=false",
                        "recvType=count", f"recvCount={count}", "sessTransacted=true",
                        f"commitAfterXMsgs={PAPER_WINDOW}")


QUEUE_SERVERS: dict[str, type[Queue]] = {"rabbitmq": RabbitMq, "activemq": ActiveMq}
