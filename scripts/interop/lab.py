"""One broker, and the unmodified kcat and Kafka tools that use it. pom.xml gives the version of Kafka.

With --kafka, the broker is Apache Kafka, which shows that the checks expect Kafka's behaviour.
"""

import contextlib
import os
import re
import select
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

import pytest
import tools
import wire
from brokers import Broker, Failure, free_port
from kafka_server import java, kafka_command

HERE = Path(__file__).parent
TOOL_TIMEOUT_S = 300
# The environments of the brokers. The nightly run repeats the checks of CI with the other I/O backend.
BACKENDS = [
    pytest.param({}, id="default", marks=pytest.mark.ci),
    pytest.param({"CORELOG_IO": "epoll"}, id="epoll", marks=pytest.mark.nightly),
]
_CPUS = [str(it) for it in sorted(os.sched_getaffinity(0))]
# Two values of --cores. A restart with the other one moves partitions between cores.
CORES = [",".join(_CPUS[:2]), _CPUS[0]]


def lines(items: Iterable[object]) -> str:
    return "".join(f"{it}\n" for it in items)


def has(pattern: str, text: str) -> bool:
    """Whether a line of the text matches the regular expression."""
    return re.search(pattern, text, re.MULTILINE) is not None


def class_path() -> str:
    """Kafka's jars and the Java programs of this folder."""
    return tools.java_class_path(tools.kafka_jars(), HERE / "Tools.java", *sorted(HERE.glob("clients/*.java")))


def chosen_broker(request: pytest.FixtureRequest) -> str | None:
    """Returns Corelog's binary, or None with --kafka."""
    return None if request.config.option.kafka else request.getfixturevalue("corelog")


class Node(Broker):
    """A single node of the binary `corelog`, or else of Kafka. Both get `settings`; only Corelog gets `flags`."""

    def __init__(
        self,
        work: Path,
        corelog: str | None,
        settings: Sequence[str] = (),
        flags: Sequence[str] = (),
        environment: dict[str, str] | None = None,
    ) -> None:
        name = "corelog" if corelog else "kafka"
        self.is_kafka = not corelog
        self.data = work / name
        self.port = free_port()
        self.address = f"127.0.0.1:{self.port}"
        if corelog:
            command = [corelog, "serve", f"--data-dir={self.data}", f"--listen={self.address}", *flags]
            command += [f"--http=127.0.0.1:{free_port()}", *(f"--set={it}" for it in settings)]
        else:
            command = kafka_command(self.data, self.port, settings)
        super().__init__(command, work / f"{name}.log", env=os.environ | (environment or {}))

    def __enter__(self) -> Node:
        try:
            self.launch()
        except BaseException:
            self.kill()
            raise
        return self

    def launch(self, cores: str | None = None) -> None:
        """Starts the node, and waits until it serves clients. `cores` replaces the value of --cores."""
        if cores and not self.is_kafka:
            self.command = [*(it for it in self.command if not it.startswith("--cores=")), f"--cores={cores}"]
        self.start()
        self.wait_until("the start of the broker", self.responds, interval_s=0.1, ignoring=(OSError, EOFError))

    def responds(self) -> bool:
        with contextlib.closing(wire.Client(self.port, timeout=2)) as client:
            return bool(client.request("Metadata", 1, {"Topics": []})["Brokers"])

    def crash_and_restart(self, cores: str | None = None) -> None:
        self.check_running()
        self.kill()
        self.launch(cores)


def checked(result: subprocess.CompletedProcess[str], fails: bool) -> str:
    """Returns the standard output of a success, or all output of an expected failure."""
    if bool(result.returncode) != fails:
        output = f"{result.stdout[-1000:]}\n{result.stderr[-2000:]}"
        raise Failure(f"{result.args} exited with status {result.returncode}: {output}")
    return result.stdout + result.stderr if fails else result.stdout


class Tools:
    """Runs kcat and Kafka's tools against `address`. One JVM runs all of the latter; Tools.java has its protocol."""

    def __init__(self, work: Path, address: str) -> None:
        tools.debian("kcat:kcat")
        self.address = address
        self.streams = [work / f"tool.{it}" for it in ("stdin", "stdout", "stderr")]
        self.jvm: subprocess.Popen[str] | None = None

    def close(self) -> None:
        if self.jvm:
            self.jvm.kill()
            self.jvm.communicate()
            self.jvm = None

    def attempt(self, main_class: str, *arguments: object, input: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a class of the package org.apache.kafka.tools, whatever its exit status."""
        if not self.jvm:
            command = [*java(class_path()), "Tools", str(os.getpid())]
            environment = os.environ | {"LC_ALL": "C.UTF-8"}
            pipe = subprocess.PIPE
            self.jvm = subprocess.Popen(command, stdin=pipe, stdout=pipe, encoding="utf-8", env=environment)
        assert self.jvm.stdin and self.jvm.stdout
        for path, content in zip(self.streams, (input, "", ""), strict=True):
            path.write_text(content, "utf-8")
        words = [f"org.apache.kafka.tools.{main_class}", *map(str, arguments)]
        print(*self.streams, *words, sep="\x1f", file=self.jvm.stdin, flush=True)
        if not (select.select([self.jvm.stdout], [], [], TOOL_TIMEOUT_S)[0] and (status := self.jvm.stdout.readline())):
            self.close()
            raise Failure(f"{words} has ended the JVM, or has run for {TOOL_TIMEOUT_S} s")
        stdout, stderr = (it.read_text("utf-8", "replace") for it in self.streams[1:])
        return subprocess.CompletedProcess(words, int(status.split()[0]), stdout, stderr)

    def run(self, main_class: str, words: str, *more: object, fails: bool = False) -> str:
        """Runs a tool that connects to the broker. `words` are split at spaces, and `more` are not."""
        return checked(self.attempt(main_class, "--bootstrap-server", self.address, *words.split(), *more), fails)

    def topics(self, words: str, *more: object, fails: bool = False) -> str:
        return self.run("TopicCommand", words, *more, fails=fails)

    def configs(self, words: str, fails: bool = False) -> str:
        return self.run("ConfigCommand", words, fails=fails)

    def offsets(self, topic: str, time: int = -1) -> dict[int, int]:
        """Returns an offset for each partition: by default, its end."""
        rows = [it.split(":") for it in self.run("GetOffsetShell", f"--topic {topic} --time {time}").split()]
        return {int(partition): int(offset) for _, partition, offset in rows}

    def create(self, topic: str, partitions: int = 1, *configs: str) -> None:
        """Creates a topic, and waits until every partition has a leader.

        Apache Kafka responds before that. If it then rejects an idempotent producer's first batch but accepts the
        second, every retry of the first fails as out of order.
        """
        words = f"--create --topic {topic} --partitions {partitions} --replication-factor 1"
        self.topics(words, *(f"--config={it}" for it in configs))
        if len(offsets := self.offsets(topic)) != partitions:
            raise Failure(f"{topic} has the offsets {offsets}; expected {partitions} partitions")

    def produce(self, words: str, input: str) -> None:
        """Runs the console producer, which only logs the records that it drops."""
        # By default, it times out after 1.5 s and retries three times, which is too little on a slow machine.
        words += f" --bootstrap-server {self.address} --message-send-max-retries 1000000 --request-timeout-ms 30000"
        result = self.attempt("ConsoleProducer", *words.split(), input=input)
        checked(result, fails=False)
        if " ERROR " in result.stderr:
            raise Failure(f"the console producer has logged an error: {result.stderr[:2000]}")

    def consume(self, topic: str, partition: int, count: int, *printed: str) -> str:
        """Runs the console consumer from a partition's start. Each line has the fields in `printed`, and the value."""
        words = f"--topic {topic} --partition {partition} --offset earliest --max-messages {count} --timeout-ms 60000"
        # The consumer exits only after its pending fetch has completed.
        words += " --command-property fetch.max.wait.ms=20 --formatter-property null.literal=<null>"
        return self.run("consumer.ConsoleConsumer", words, *(f"--formatter-property=print.{it}=true" for it in printed))

    def kcat(self, words: str, *more: str | Path, input: str = "", fails: bool = False) -> str:
        command = ["kcat", "-b", self.address, *words.split(), *more]
        result = subprocess.run(command, input=input, capture_output=True, encoding="utf-8", timeout=TOOL_TIMEOUT_S)
        return checked(result, fails)

    def read(self, topic: str, *more: str) -> str:
        """Reads a whole topic with kcat."""
        return self.kcat(f"-C -t {topic} -o beginning -e -q", *more)


@pytest.fixture(scope="module", params=BACKENDS)
def node(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    """The broker of a test file. At the end, it must recover from SIGKILL with all that the checks have stored."""
    work = tmp_path_factory.mktemp("node")
    with Node(work, chosen_broker(request), flags=[f"--cores={CORES[0]}"], environment=request.param) as started:
        yield started
        started.crash_and_restart(CORES[1])


@pytest.fixture(scope="module")
def kafka_tools(node: Node) -> Iterator[Tools]:
    with contextlib.closing(Tools(node.log.parent, node.address)) as started:
        yield started
