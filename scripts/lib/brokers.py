"""Broker processes, clusters, ports and waiting, for all Python scripts. Needs only the standard library.

    with Broker([binary, "--data-dir", data, "--listen", f"127.0.0.1:{free_port()}"], work / "log") as broker:
        broker.wait_until_started()
        wait_until("the first record", lambda: consumer.poll(0))
"""

import os
import random
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

# The default time limit. It only turns a hang into a failure.
TIMEOUT_S = 180
# Outgoing connections use higher ports, so they cannot take the port of a broker while it restarts. The scripts' fixed
# ports are higher too.
PORTS = range(10_000, 19_000)
# The exit status of a `corelog` command that finds a problem.
UNHEALTHY = 3
_returned_ports = set()


class Failure(AssertionError):
    """A wait has timed out, a broker has exited unexpectedly, or a `corelog` command has failed."""


def free_port():
    """Returns an unused port on loopback. Never returns a port twice, because brokers bind their ports only later."""
    for port in random.SystemRandom().sample(PORTS, 1000):
        with socket.socket() as probe:
            if port in _returned_ports:
                continue
            try:
                probe.bind(("127.0.0.1", port))
            except OSError:
                continue
        _returned_ports.add(port)
        return port
    raise Failure(f"found no free port in {PORTS}")


def is_listening(port):
    with socket.socket() as probe:
        probe.settimeout(1)
        return probe.connect_ex(("127.0.0.1", port)) == 0


def eventually(condition, timeout_s=TIMEOUT_S, interval_s=0.1):
    """Calls `condition` until its result is true or the time is up. Returns the last result."""
    deadline = time.monotonic() + timeout_s
    while not (result := condition()) and time.monotonic() < deadline:
        time.sleep(interval_s)
    return result


def wait_until(description, condition, timeout_s=TIMEOUT_S, interval_s=0.1, ignoring=()):
    """Returns the first true result of `condition`, or raises Failure. An exception in `ignoring` counts as false."""
    last = None

    def attempt():
        nonlocal last
        try:
            last = condition()
            return last
        except ignoring as error:
            last = error
            return None

    if result := eventually(attempt, timeout_s, interval_s):
        return result
    raise Failure(f"timed out after {timeout_s} s while waiting for: {description}; the last result was {last!r}")


def exit_on_sigterm():
    """Lets `with` and `finally` blocks stop their brokers when `timeout` ends the script."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))


def status_mib(pid, key):
    """Returns a size from /proc/PID/status in MiB, or 0 if the process has exited."""
    try:
        lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    except (FileNotFoundError, ProcessLookupError):
        return 0.0
    return next((int(line.split()[1]) / 1024 for line in lines if line.startswith(f"{key}:")), 0.0)


def size_mib(folder):
    """Returns a directory's disk usage in MiB. Tolerates concurrent deletions."""
    total = 0
    for root, _, names in os.walk(folder):
        for name in names:
            try:
                total += os.lstat(os.path.join(root, name)).st_blocks * 512
            except FileNotFoundError:
                pass
    return total / 2**20


class Broker:
    """The process of Corelog or of another server. It can be started again after it has ended.

    Its output is appended to the file `log`. `options` go to subprocess.Popen. A `with` block starts and kills it.
    """

    def __init__(self, command, log, **options):
        self.command = command
        self.log = Path(log)
        self.options = options
        self.process = None
        self.log_offset = 0

    def __enter__(self):
        return self.start()

    def __exit__(self, *_):
        self.kill()

    def start(self):
        """Starts the process, and does not wait for it."""
        words = [str(word) for word in self.command]
        with self.log.open("ab") as log:
            self.log_offset = log.tell()
            self.process = subprocess.Popen(words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, **self.options)
        return self

    def wait_until(self, description, condition, timeout_s=TIMEOUT_S, interval_s=0.02, ignoring=()):
        """Like the function `wait_until`, but also fails if the process exits."""

        def attempt():
            self.check_running()
            return condition()

        try:
            return wait_until(description, attempt, timeout_s, interval_s, ignoring)
        except Failure as failure:
            raise failure if self.ended() else Failure(f"{failure}; last message: {self.last_message()}") from None

    def has_started(self):
        """Whether Corelog has logged that it serves clients.

        Unlike an open port, this cannot come from a killed broker, whose socket outlives the process for a moment.
        """
        return "listening on" in self.printed()

    def wait_until_started(self, timeout_s=TIMEOUT_S):
        self.wait_until("the start of the broker", self.has_started, timeout_s)

    def wait_until_listening(self, port, timeout_s=TIMEOUT_S):
        """Works with any server, unlike `wait_until_started`."""
        self.wait_until(f"a listener on port {port}", lambda: is_listening(port), timeout_s)

    def ended(self):
        return self.process.poll() is not None

    def check_running(self):
        if self.ended():
            raise Failure(f"the broker has exited unexpectedly with {self.ending()}")

    def kill(self):
        """Sends SIGKILL and waits for the exit. Does nothing if the process is not running."""
        if self.process:
            self.process.kill()
            self.process.wait()

    def stop(self, timeout_s=TIMEOUT_S):
        """Sends SIGTERM and returns the exit status. After `timeout_s`, kills the process and returns None."""
        self.process.terminate()
        try:
            return self.process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
            return None

    def printed(self):
        """Returns the output since the last start."""
        with self.log.open("rb") as log:
            log.seek(self.log_offset)
            return log.read().decode(errors="replace")

    def last_message(self):
        """Returns the most relevant output: a panic, else the last error or warning, else the last line."""
        lines = self.printed().splitlines() or ["nothing"]
        for at, line in enumerate(lines):
            if "panicked at" in line:
                return " ".join(lines[at : at + 2])[:300]
        problems = [line for line in lines if line.startswith("corelog: ") or " ERROR " in line or " WARN " in line]
        return (problems or lines)[-1].strip()[-300:]

    def ending(self):
        return f"status {self.process.poll()}, last message: {self.last_message()}"

    def memory(self):
        """Returns the resident memory in MiB."""
        return status_mib(self.process.pid, "VmRSS")

    def peak_memory(self):
        """Returns the highest resident memory of the running process in MiB."""
        return status_mib(self.process.pid, "VmHWM")

    def cpu(self):
        """Returns the CPU time since the last start, in seconds."""
        fields = Path(f"/proc/{self.process.pid}/stat").read_text().rsplit(")", 1)[1].split()
        return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

    def descriptors(self):
        return len(os.listdir(f"/proc/{self.process.pid}/fd"))


def controller_list(addresses):
    """Returns the value of --controllers for a dictionary from node ids to the addresses of their cluster listeners."""
    return ",".join(f"{node}@{address}" for node, address in addresses.items())


class Cluster:
    """The nodes of Corelog or Kafka, and the `corelog` commands that operate them. A `with` block kills the nodes.

    `nodes` has the Broker of each node id, and `addresses` has its address for clients. The commands run `binary` with
    `client_flags`, and are appended with their output to the file `command_log`. `options` go to subprocess.run.
    """

    def __init__(self, binary=None, addresses=(), *, name="cluster", client_flags=(), command_log=None, **options):
        self.binary = binary
        self.addresses = dict(addresses)
        self.name = name
        self.client_flags = client_flags
        self.command_log = command_log
        self.options = {"timeout": TIMEOUT_S} | options
        self.nodes = {}
        # The ids of the nodes that `kill` or `stop` has ended. Any other exit is a failure.
        self.stopped = set()

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill_all()

    def start(self, node, broker=None):
        """Starts `broker` as this node, or else the node's previous Broker again. Returns it without waiting."""
        self.nodes[node] = (broker or self.nodes[node]).start()
        self.stopped.discard(node)
        return self.nodes[node]

    def kill(self, node):
        """Sends SIGKILL. Fails if the node has already exited."""
        self.nodes[node].check_running()
        self.stopped.add(node)
        self.nodes[node].kill()

    def stop(self, node, timeout_s=TIMEOUT_S):
        """Sends SIGTERM. Fails if the node does not exit in time."""
        self.stopped.add(node)
        if self.nodes[node].stop(timeout_s) is None:
            raise Failure(f"node {node} did not exit after SIGTERM")

    def kill_all(self):
        self.stopped.update(self.nodes)
        for broker in self.nodes.values():
            broker.kill()

    def running(self):
        """Returns the ids of the nodes that should be running, in ascending order."""
        return sorted(self.nodes.keys() - self.stopped)

    def check_running(self):
        for node in self.running():
            self.nodes[node].check_running()

    def entry_nodes(self):
        """Returns the ids of the nodes whose addresses a client gets by default."""
        return list(self.addresses)

    def bootstrap(self, nodes=None):
        return ",".join(self.addresses[node] for node in nodes or self.entry_nodes())

    def command(self, words, through=None):
        """Returns a command line that connects to the nodes `through`. An empty list gives an offline command."""
        connection = ["-b", self.bootstrap(through), *self.client_flags] if through is None or through else []
        return [self.binary, *words.split(), *connection]

    def attempt(self, words, through=None, input=None):
        """Runs a `corelog` command, and returns its CompletedProcess whatever the exit status."""
        stdin = {"stdin": subprocess.DEVNULL} if input is None else {"input": input}
        result = subprocess.run(self.command(words, through), capture_output=True, text=True, **stdin, **self.options)
        if self.command_log:
            with open(self.command_log, "a") as log:
                print(f"{time.strftime('%T')} {self.name}: corelog {words}: status {result.returncode}", file=log)
                print(result.stdout + result.stderr, file=log)
        return result

    def run(self, words, through=None, statuses=(0,), input=None):
        """Runs a `corelog` command, and returns its standard output. Fails unless the exit status is in `statuses`."""
        result = self.attempt(words, through, input)
        if result.returncode not in statuses:
            output = (result.stdout + result.stderr)[-2000:]
            raise Failure(f"`corelog {words}` exited with status {result.returncode}: {output}")
        return result.stdout
