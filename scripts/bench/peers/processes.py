"""Starts and stops the peers' servers and clients, and measures their resource use."""

import contextlib
import os
import re
import signal
import subprocess
import threading
import time
from pathlib import Path

import bench
import counters
from brokers import Broker, eventually, free_port, is_listening

# Seconds after which a client counts as hung. Runs are planned to last at most 30 seconds.
CLIENT_TIMEOUT = 90


class RunFailed(Exception):
    """A broker or client failed. The message appears in the report."""


def find_number(pattern, output):
    """Returns the last number that a client printed in the pattern's group."""
    found = re.findall(pattern, output)
    if not found:
        raise RunFailed(f"the client printed no result: {output[-300:]}")
    return float(found[-1].replace(",", ""))


def run_client(*words, check=True):
    """Runs a command to its end and returns its output."""
    done = subprocess.run(list(map(str, words)), stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
                          timeout=CLIENT_TIMEOUT)
    if check and done.returncode:
        raise RunFailed(done.stdout[-300:])
    return done.stdout


def java(source, libraries, *arguments):
    return ["java", "-Xms1g", "-Xmx1g", "-Duser.language=en", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
            "-cp", ":".join(f"{path}/*" for path in libraries), Path(__file__).parent / "java" / source, *arguments]


def kill_group(process):
    if process:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


class Server(Broker):
    """A server in its own process group. It starts on first use, so a failed start is reported as a failed run."""

    def __init__(self, name):
        self.dir, self.port = bench.DATA / name, free_port()
        self.dir.mkdir()
        super().__init__(None, self.dir / "log", cwd=self.dir, start_new_session=True)

    def ensure_started(self, words, **environment):
        if self.process is None:
            self.command = words
            self.options["env"] = {**os.environ, **environment}
            self.start()
            eventually(lambda: self.ended() or is_listening(self.port), bench.START_SECONDS)
        if self.ended():
            raise RunFailed(f"the server has exited: {self.printed()[-600:]}")

    def close(self):
        kill_group(self.process)


class JavaClient:
    """A benchmark client that keeps one JVM for all its runs. After a failure, the next run starts a new JVM."""

    def __init__(self, source, *libraries):
        self.words, self.process = java(source, libraries), None

    def pid(self):
        if self.process is None:
            self.process = subprocess.Popen(self.words, stdin=subprocess.PIPE, stdout=subprocess.PIPE,
                                            stderr=subprocess.STDOUT, text=True, start_new_session=True)
        return self.process.pid

    def run(self, *words):
        watchdog = threading.Timer(CLIENT_TIMEOUT, os.kill, [self.pid(), signal.SIGKILL])
        watchdog.start()
        output = ""
        try:
            print(*words, sep="\t", file=self.process.stdin, flush=True)
            for line in self.process.stdout:
                if line == "END OF RUN\n":
                    return output
                output += line
        finally:
            watchdog.cancel()
        self.close()
        raise RunFailed(f"the client exited or timed out: {output[:600]}")

    def close(self):
        kill_group(self.process)
        self.process = None


class Meter:
    """Measures brokers and their client from its creation. Without `client_pid`, the client must exit first."""

    def __init__(self, broker_pids, client_pid=None):
        self.broker_pids, self.client_pid = broker_pids, client_pid
        self.before = self.read()

    def read(self):
        """Returns values by counter and source, so that a thread's exit does not subtract its earlier counts."""
        client = counters.cpu_seconds(self.client_pid) if self.client_pid else sum(os.times()[2:4])
        values = {
            ("client_cpu_s", 0): client,
            ("machine_cpu_s", 0): bench.machine_busy(),
            ("wall_s", 0): time.monotonic(),
        }
        for pid in self.broker_pids:
            values["cpu_s", pid] = counters.cpu_seconds(pid)
            values["disk_read_bytes", pid] = counters.fields(f"/proc/{pid}/io")["read_bytes"]
            for thread, seconds in counters.compiler_seconds(pid).items():
                values["jit_cpu_s", thread] = seconds
        return values

    def finish(self, records, record_bytes, rate):
        """Returns the result of a run that moved `records` records at `rate` per second."""
        if not records or not rate:
            raise RunFailed("the client transferred no records")
        result = {"records": records, "bytes": records * record_bytes, "seconds": records / rate}
        for key, value in self.read().items():
            result[key[0]] = result.get(key[0], 0) + value - self.before.get(key, 0)
        return result


class RunLength:
    """Converts a duration into a record count, for clients that stop at a count. Uses the previous run's rate."""

    def __init__(self, max_records):
        self.max_records, self.rate = max_records, 0

    def records(self, seconds):
        """Returns a multiple of 500, so that the last batch and the last window are full."""
        return max(1, int(min(self.rate * seconds, self.max_records) / 500)) * 500


def settle(max_seconds):
    """Waits for the previous run's background work: writeback, compilation and garbage collection."""
    os.sync()
    end = time.monotonic() + max_seconds
    while time.monotonic() < end:
        busy = bench.machine_busy()
        time.sleep(0.15)
        if bench.machine_busy() - busy < 0.15 * 0.2 * bench.CPUS:
            return
