"""Test fixture for fault cases: broker processes, checks, and the rules common to all cases.

A case calls `check` for each of its own rules. `finish` adds the common ones: no broker crashes, exceeds its memory
limit or starts too slowly.
"""

import ctypes
import os
import pathlib
import resource
import shutil
import signal
import subprocess
import tempfile
import threading
import time

from brokers import Broker, eventually, free_port, wait_until
from others import Others
from wire import Client

# Limits that apply to every case.
MEMORY_FACTOR, MEMORY_SLACK_MIB = 1.1, 32
START_SECONDS = 2.0
WAIT_SECONDS = 1.0

LONG = os.environ.get("LONG") == "1"
CORES = ",".join(str(core) for core in sorted(os.sched_getaffinity(0))[:2])


class Ended(Exception):
    """The case cannot continue. A failed check gives the reason."""


class OutOfTime(Exception):
    """The case exceeded its time limit."""


class Skipped(Exception):
    """The case cannot run on this machine."""


class Case:
    def __init__(self, name, binary):
        self.name, self.binary = name, binary
        self.work = pathlib.Path(tempfile.mkdtemp(prefix="corelog-faults-"))
        self.brokers, self.clients, self.measurements, self.broken = [], [], [], []
        self.starts, self.undo = [], []
        self.only_timing = True
        threading.Thread(target=self.watch, daemon=True).start()

    def watch(self):
        """Samples peak memory periodically, because it cannot be read after a broker exits."""
        while True:
            for broker in list(self.brokers):
                broker.watermark()
            time.sleep(0.2)

    def note(self, metric):
        self.measurements.append(metric)

    def check(self, rule, holds, metric="", *, otherwise="", timing=False):
        """Records a rule's result. `otherwise` is printed on failure. `timing` gives the rule a second attempt."""
        if not holds:
            why = ", ".join(filter(None, (metric, otherwise)))
            self.broken.append(f"{rule} ({why})" if why else rule)
            self.only_timing &= timing
        elif metric:
            self.note(metric)

    def start(self, memory=256, journal=64, *, data=None, timed=True, must=True, wait=30, **more):
        """Starts a broker; memory and journal are in MiB. `timed` checks the startup time. `must` aborts the case on
        failure."""
        broker = CaseBroker(self, data or self.work / "data", memory, journal, wait=wait, **more)
        self.brokers.append(broker)
        if not broker.ready and must:
            how = (
                broker.ending()
                if broker.ended()
                else f"not listening after {wait} s; last message: {broker.last_message()}"
            )
            self.check("the broker starts", False, how)
            broker.abandoned = True
            raise Ended
        if broker.ready and timed:
            self.starts.append(broker.start_seconds)
        return broker

    def again(self, broker, **changes):
        """Starts a broker again with the same data and flags, except for `changes`."""
        return self.start(**{**broker.how, **changes})

    def client(self, broker, **how):
        client = Client(broker.port, **how)
        self.clients.append(client)
        return client

    def others(self, broker, **how):
        """Returns unrelated clients, which the fault must not affect."""
        return Others(self, broker.port, **how)

    def finish(self):
        for broker in self.brokers:
            if not broker.abandoned:
                broker.kill()
        if self.starts:
            self.check(
                "startup takes at most 2 s",
                max(self.starts) <= START_SECONDS,
                f"start {max(self.starts):.2f} s",
                timing=True,
            )
        worst = max(self.brokers, key=lambda broker: broker.peak / broker.bound, default=None)
        if worst:
            self.check(
                "memory stays within 1.1 x --memory + 32 MiB",
                worst.peak <= worst.bound,
                f"peak {worst.peak:.0f} of {worst.bound:.0f} MiB",
            )
        died = [broker.died for broker in self.brokers if broker.died]
        self.check("the broker does not crash", not died, otherwise="; ".join(died[:1]))

    def clean_up(self):
        for broker in self.brokers:
            broker.kill()
        for step in reversed(self.undo):
            step()
        shutil.rmtree(self.work, ignore_errors=True)

    def disk(self, size):
        """Creates an ext4 filesystem on a loop device and returns its mount point."""
        if os.geteuid() != 0:
            raise Skipped("loop devices need root")
        image, mount = self.work / "image", self.work / "disk"
        mount.mkdir()
        try:
            sh("truncate", "-s", size, image)
            sh("mkfs.ext4", "-q", "-F", "-m", "0", image)
            device = sh("losetup", "-f", "--show", image)
            self.undo.append(lambda: sh("losetup", "-d", device))
            sh("mount", device, mount)
            self.undo.append(lambda: unmount(mount))
        except (OSError, subprocess.CalledProcessError) as error:
            raise Skipped(f"there is no loop device: {error}") from error
        return mount


class CaseBroker(Broker):
    """A broker that starts at once, and records its peak memory and whether it has crashed."""

    def __init__(self, case, data, memory, journal, *, wait, flags=(), descriptors=None, cores=None, settings=()):
        self.how = dict(
            memory=memory,
            journal=journal,
            data=data,
            flags=flags,
            descriptors=descriptors,
            cores=cores,
            settings=settings,
        )
        self.bound = MEMORY_FACTOR * memory + MEMORY_SLACK_MIB
        self.data, self.port, self.peak, self.died, self.abandoned = data, free_port(), 0.0, None, False
        command = [case.binary, "serve", "--data-dir", data, "--listen", f"127.0.0.1:{self.port}"]
        command += ["--cores", cores or CORES, "--memory", f"{memory}MiB"]
        command += ["--journal", f"{journal}MiB"] if journal else []
        for setting in ("group.initial.rebalance.delay.ms=0", *settings):
            command += ["--set", setting]
        super().__init__(
            [*command, *flags],
            case.work / f"log-{len(case.brokers)}",
            env={**os.environ, "CORELOG_LOG": "info"},
            preexec_fn=lambda: begin(descriptors),
        )
        began = time.monotonic()
        self.start()
        eventually(lambda: self.has_started() or self.ended(), wait, interval_s=0.01)
        self.ready = self.has_started()
        self.start_seconds = time.monotonic() - began

    def watermark(self):
        """Peak resident memory in MiB."""
        self.peak = max(self.peak, self.peak_memory())
        return self.peak

    def abandon(self):
        """Marks the end of the broker as intended. If it has already exited, the case fails when it finishes."""
        self.watermark()
        if self.ended():
            self.died = self.ending()
        self.abandoned = True

    def kill(self):
        self.abandon()
        super().kill()

    def stop(self, timeout_s=60):
        self.abandon()
        return super().stop(timeout_s)


def begin(descriptors):
    """Runs in the broker's process: makes it exit with the case, and applies the (soft, hard) `descriptors` limits."""
    ctypes.CDLL(None).prctl(1, signal.SIGKILL)
    if descriptors:
        resource.setrlimit(resource.RLIMIT_NOFILE, descriptors)


def many_descriptors():
    """Raises this process's descriptor limit, because some cases open thousands of connections."""
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def sh(*command):
    done = subprocess.run([str(word) for word in command], check=True, capture_output=True, text=True)
    return done.stdout.strip()


def unmount(mount):
    """Unmounts with retries: a killed process's in-flight I/O keeps the filesystem busy for a moment."""
    wait_until(
        f"unmounting {mount}", lambda: sh("umount", mount) is not None, 20, ignoring=subprocess.CalledProcessError
    )
