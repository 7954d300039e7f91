"""Runs a Flink job with keyed state and an exactly-once Kafka sink (RunningCount.java) under constant input.

Each of the --count rounds kills the broker, then fails the job, then does both at once. After a failure, Flink restores
a checkpoint, repeats its commits and aborts the later transactions. The committed output must have every input once.
"""

import random
import subprocess
import time
from pathlib import Path

import pytest
import tools
from brokers import Broker
from interop.lab import Node, checked
from kafka_server import java

HERE = Path(__file__).parent
# The time for the job to make progress or to catch up.
TIMEOUT_S = 300


@pytest.mark.nightly
@pytest.mark.timeout(3600)
def test_flink_stays_exactly_once(corelog, count, seed, tmp_path, cleanup):
    choices = random.Random(seed)
    jvm = java(tools.java_class_path(tools.jars(HERE / "pom.xml"), HERE / "RunningCount.java"))
    node = cleanup.enter_context(Node(tmp_path, corelog, flags=["--memory=512MiB", "--journal=64MiB"]))
    failure_request = tmp_path / "fail"
    stop_request = tmp_path / "stop"

    def command(name, *arguments):
        return [*jvm, f"-Djava.io.tmpdir={tmp_path}", "RunningCount", name, node.address, *map(str, arguments)]

    def events(name):
        return sum(it.startswith(f"{name} ") for it in job.printed().splitlines())

    def await_events(name, goal):
        job.wait_until(f"{goal} times {name}", lambda: events(name) >= goal, TIMEOUT_S, 0.1)

    def await_progress():
        """Waits for three more checkpoints, and then for a random part of the checkpoint interval."""
        await_events("CHECKPOINT", events("CHECKPOINT") + 3)
        time.sleep(choices.uniform(0, 0.5))

    def crash_broker():
        node.check_running()
        node.kill()
        time.sleep(choices.randrange(3))
        node.launch()

    def fail_job(meanwhile):
        """Makes a subtask fail, and waits until Flink has restored a checkpoint."""
        restores = events("RESTORED")
        failure_request.touch()
        job.wait_until("the failure of a subtask", lambda: not failure_request.exists(), TIMEOUT_S)
        meanwhile()
        await_events("RESTORED", restores + 1)

    tools.run(*command("create"))
    job = cleanup.enter_context(Broker(command("run", tmp_path / "checkpoints", failure_request), tmp_path / "job.log"))
    generator = cleanup.enter_context(Broker(command("generate", stop_request), tmp_path / "generator.log"))
    for _ in range(count or 5):
        for fault in (crash_broker, lambda: fail_job(lambda: None), lambda: fail_job(crash_broker)):
            await_progress()
            fault()
    await_progress()
    stop_request.touch()
    assert generator.process.wait() == 0, "the input was not written"
    (records,) = (it for it in generator.printed().splitlines() if it.isdigit())
    print(checked(subprocess.run(command("check", records, TIMEOUT_S), capture_output=True, text=True), fails=False))
