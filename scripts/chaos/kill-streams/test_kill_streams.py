"""Runs a Kafka Streams word count with exactly_once_v2, and kills the application and the broker --count times each.

Every word must be counted exactly once (WordCount.java). Finally, an application with no local state must restore all
counts from the compacted changelog. With the group protocol `streams`, a second instance runs too, and must take over
from its standby tasks without restoring their state. --kafka runs the check against Apache Kafka.
"""

import os
import random
import re
import subprocess
import time
from pathlib import Path

import pytest
import tools
from brokers import Broker, eventually
from interop.lab import CORES, Node, checked, chosen_broker
from kafka_server import java

HERE = Path(__file__).parent
LINES_PER_KILL = 50_000
# The time for the application to catch up or to restore its state.
TIMEOUT_S = 600
SETTINGS = [
    "group.initial.rebalance.delay.ms=0",
    "log.retention.check.interval.ms=1000",
    "log.cleaner.backoff.ms=1000",
    "group.streams.num.standby.replicas=1",
    "group.streams.min.session.timeout.ms=10000",
    "group.streams.session.timeout.ms=10000",
    "group.streams.min.heartbeat.interval.ms=1000",
    "group.streams.heartbeat.interval.ms=1000",
]


class WordCount:
    """The commands of WordCount.java. `lines` is the size of the input."""

    def __init__(self, address, protocol, lines, work):
        self.jvm = java(tools.java_class_path(tools.jars(HERE / "pom.xml"), HERE / "WordCount.java"))
        self.address = address
        self.environment = os.environ | {"PROTOCOL": protocol}
        self.lines = lines
        self.work = work

    def command(self, name, *arguments):
        return [*self.jvm, "WordCount", name, self.address, *map(str, arguments)]

    def process(self, log_name, *words):
        return Broker(self.command(*words), self.work / f"{log_name}.log", env=self.environment)

    def run(self, *words):
        result = subprocess.run(self.command(*words), capture_output=True, text=True, env=self.environment)
        print(checked(result, fails=False), end="")

    def check(self):
        self.run("check", self.lines, TIMEOUT_S)

    def add_lines_and_check(self):
        self.run("generate", self.lines, self.lines + 4000, 2)
        self.lines += 4000
        self.check()


def kill(process):
    process.check_running()
    process.kill()


def kill_both(node, application, choices):
    """Kills the application while it processes, while it restores, or while the broker is down."""
    sleep = lambda *bounds_s: time.sleep(choices.uniform(*bounds_s))
    if choices.randrange(3):
        eventually(lambda: "RUNNING" in application.log.read_text(errors="replace"), 60)
    sleep(1, 4)
    match choices.randrange(3):
        case 0:
            kill(application)
            sleep(0, 1.5)
            application.start()
            sleep(0.5, 3)
            node.crash_and_restart(choices.choice(CORES))
        case 1:
            kill(node)
            sleep(0, 0.5)
            kill(application)
            application.start()
            node.launch(choices.choice(CORES))
        case 2:
            node.crash_and_restart(choices.choice(CORES))
            sleep(0, 3)
            kill(application)
            application.start()


def check_takeover(word_count, application, second):
    def await_tasks(pattern):
        latest = lambda: ["", *re.findall("(?m)^TASKS (.*)", second.printed())][-1]
        second.wait_until(f"the tasks '{pattern}'", lambda: re.match(pattern, latest()), 120, 0.1)

    restored = lambda: sum(map(int, re.findall(r"(?m)^RESTORED (\d+)", second.printed())))
    await_tasks("active [1-7] standby [1-4]")
    # Lets the standby tasks read the last commit.
    time.sleep(10)
    before = restored()
    kill(application)
    await_tasks("active 8 standby 0")
    word_count.add_lines_and_check()
    # A partition of the compacted changelog has about 250 records.
    assert restored() - before < 100


@pytest.mark.nightly
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("protocol", ["classic", "streams"])
def test_streams_stays_exactly_once(request, protocol, count, seed, tmp_path, cleanup):
    kills = count or 20
    choices = random.Random(seed)
    node = cleanup.enter_context(Node(tmp_path, chosen_broker(request), SETTINGS, [f"--cores={choices.choice(CORES)}"]))
    word_count = WordCount(node.address, protocol, kills * LINES_PER_KILL, tmp_path)
    instance = lambda name: cleanup.enter_context(word_count.process(name, "run", tmp_path / name))

    def restart_broker():
        assert node.stop() is not None
        node.launch(choices.choice(CORES))

    word_count.run("create")
    application = instance("first")
    second = instance("second") if protocol == "streams" else None
    # The input is spread over the expected duration of the kills.
    generator = cleanup.enter_context(word_count.process("generator", "generate", 0, word_count.lines, kills * 6 + 5))
    for number in range(1, kills + 1):
        kill_both(node, application, choices)
        if second and number % 3 == 0:
            kill(second)
            second.start()
    assert generator.process.wait() == 0, "the input was not written"
    word_count.check()
    application.check_running()
    if second:
        check_takeover(word_count, application, second)
    # A small amount of data stays in the journal until a clean shutdown, and the active segment is never compacted. Two
    # restarts with more lines between them make the changelog compactable.
    restart_broker()
    word_count.add_lines_and_check()
    kill(second or application)
    restart_broker()
    word_count.run("restore", word_count.lines, TIMEOUT_S, tmp_path / "restored")
