"""The brokers and the common rules of the cases with abusive clients, exhausted resources and corrupt files.

In addition to its own rules, every case requires that:
  - the broker does not crash, and its peak RSS is at most 1.1 x --memory + 32 MiB
  - startup takes at most 2 s, unless the case starves the disk
  - small requests of unrelated clients take at most 1 s, and their groups keep working (others.py)

The time limits assume two idle cores, so a case that misses only a time limit gets a second attempt. A case needs up to
3 GB of disk space. The message of an assertion states the rule that must hold.
"""

import contextlib
import dataclasses
import functools
import inspect
import os
import shutil
import subprocess
import threading
import time
import warnings
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
import tools
from brokers import Broker, eventually, free_port, wait_until
from chaos.faults.others import Others
from namespaces import WITH_PARENT
from wire import Client

MEMORY_FACTOR = 1.1
MEMORY_SLACK_MIB = 32
MAX_START_S = 2.0
CORES = ",".join(str(core) for core in sorted(os.sched_getaffinity(0))[:2])
# The marks of a case's long version. Select it after a change of the code that the case stresses.
LONG = [pytest.mark.manual, pytest.mark.timeout(2400)]


@dataclasses.dataclass
class Setup:
    data: Path
    # Both in MiB. Without a journal size, the broker chooses one.
    memory: int = 256
    journal: int | None = 64
    cores: str = CORES
    flags: Sequence[str] = ()
    settings: Sequence[str] = ()
    # The soft and the hard limit.
    descriptors: tuple[int, int] | None = None


class CaseBroker(Broker):
    """A broker that records its peak memory, and whether it has crashed."""

    def __init__(self, binary: str, setup: Setup, log: Path) -> None:
        self.setup = setup
        self.data = setup.data
        self.port = free_port()
        self.max_mib = MEMORY_FACTOR * setup.memory + MEMORY_SLACK_MIB
        self.peak_mib = 0.0
        self.crash: str | None = None
        self.is_abandoned = False
        limits = ["prlimit", "--nofile={}:{}".format(*setup.descriptors)] if setup.descriptors else []
        command = [*WITH_PARENT, *limits, binary, "serve", "--data-dir", setup.data, "--cores", setup.cores]
        command += ["--listen", f"127.0.0.1:{self.port}", "--memory", f"{setup.memory}MiB"]
        command += ["--journal", f"{setup.journal}MiB"] if setup.journal else []
        for setting in ("group.initial.rebalance.delay.ms=0", *setup.settings):
            command += ["--set", setting]
        super().__init__([*command, *setup.flags], log, env={**os.environ, "CORELOG_LOG": "info"})

    def watermark(self) -> float:
        """Returns the peak resident memory in MiB."""
        if not self.is_abandoned:
            self.peak_mib = max(self.peak_mib, self.peak_memory())
        return self.peak_mib

    def abandon(self) -> None:
        """Marks the end of the broker as intended. If it has already exited, the case fails when it finishes."""
        self.watermark()
        if self.ended() and not self.is_abandoned:
            self.crash = self.ending()
        self.is_abandoned = True

    def kill(self) -> None:
        self.abandon()
        super().kill()

    def stop(self, timeout_s: float = 60) -> int | None:
        self.abandon()
        return super().stop(timeout_s)


class Case:
    """One attempt. Its data is in `work`, and the brokers' logs are beside that folder."""

    def __init__(self, binary: str, work: Path, cleanup: contextlib.ExitStack) -> None:
        self.binary = binary
        self.work = work
        self.cleanup = cleanup
        self.brokers: list[CaseBroker] = []
        self.clients: list[Client] = []
        self.missed_time_limits: list[str] = []
        work.mkdir()
        cleanup.callback(shutil.rmtree, work)
        ended = threading.Event()
        cleanup.callback(ended.set)
        threading.Thread(target=self.watch, args=[ended], daemon=True).start()

    def watch(self, ended: threading.Event) -> None:
        """Samples peak memory periodically, because it cannot be read after a broker exits."""
        while not ended.wait(0.2):
            for broker in list(self.brokers):
                broker.watermark()

    def check_time(self, holds: bool, rule: str) -> None:
        """Lets the case continue, because the second attempt depends on its other rules."""
        if not holds:
            self.missed_time_limits.append(rule)

    def start(self, *, timed: bool = True, must: bool = True, wait: float = 30, **setup: Any) -> CaseBroker:
        """Starts a broker, and waits for up to `wait` seconds. `must` requires the start, and `timed` limits it."""
        log = Path(f"{self.work}-broker-{len(self.brokers):02}.log")
        broker = CaseBroker(self.binary, Setup(**{"data": self.work / "data", **setup}), log)
        began = time.monotonic()
        self.brokers.append(self.cleanup.enter_context(broker))
        eventually(lambda: broker.has_started() or broker.ended(), wait, interval_s=0.01)
        start_s = time.monotonic() - began
        assert broker.has_started() or not must, f"the broker has not started after {start_s:.1f} s: {broker.ending()}"
        if timed and broker.has_started():
            print(f"start {start_s:.2f} s")
            self.check_time(start_s <= MAX_START_S, "startup takes at most 2 s")
        return broker

    def again(self, broker: CaseBroker, **changes: Any) -> CaseBroker:
        """Starts a broker again with the same data and flags, except for `changes`."""
        return self.start(**vars(broker.setup) | changes)

    def client(self, broker: CaseBroker, **options: Any) -> Client:
        self.clients.append(self.cleanup.enter_context(contextlib.closing(Client(broker.port, **options))))
        return self.clients[-1]

    def others(self, broker: CaseBroker, topics: bool = False, group: bool = True) -> Others:
        """Returns unrelated clients, which the fault must not affect."""
        return Others(broker.port, self.work, self.check_time, topics, group)

    def disk(self, size: str) -> Path:
        """Mounts a new ext4 from a loop device, and returns its folder. Needs the marker `root`."""
        tools.debian("mkfs.ext4:e2fsprogs", "losetup:mount")
        image = self.work / "image"
        folder = self.work / "disk"
        folder.mkdir()
        tools.run("mkfs.ext4", "-q", "-m0", image, size)
        tools.run("mount", "-o", "loop", image, folder)
        # A killed process's in-flight I/O keeps the filesystem busy for a moment.
        is_unmounted = lambda: subprocess.run(["umount", folder], capture_output=True).returncode == 0
        self.cleanup.callback(wait_until, f"unmounting {folder}", is_unmounted, 20)
        return folder

    def finish(self) -> None:
        for broker in self.brokers:
            broker.kill()
            assert not broker.crash, f"the broker has crashed with {broker.crash}"
        worst = max(self.brokers, key=lambda it: it.peak_mib / it.max_mib)
        print(peak := f"peak {worst.peak_mib:.0f} of {worst.max_mib:.0f} MiB")
        assert worst.peak_mib <= worst.max_mib, f"memory stays within 1.1 x --memory + 32 MiB: {peak}"


def fault_case(test: Callable[..., None]) -> Callable[..., None]:
    """Passes a new Case as the first argument of each attempt. The other arguments come from pytest."""

    def attempt(binary: str, work: Path, arguments: dict[str, Any]) -> list[str]:
        with contextlib.ExitStack() as cleanup:
            case = Case(binary, work, cleanup)
            test(case, **arguments)
            case.finish()
        return case.missed_time_limits

    def run(corelog: str, tmp_path: Path, **arguments: Any) -> None:
        if missed := attempt(corelog, tmp_path / "first", arguments):
            warnings.warn(f"the first attempt has missed {missed}", stacklevel=1)
            missed = attempt(corelog, tmp_path / "second", arguments)
        assert not missed, f"both attempts have missed a time limit, the second {missed}"

    parameters = [*inspect.signature(run).parameters.values()][:2] + [*inspect.signature(test).parameters.values()][1:]
    vars(run)["__signature__"] = inspect.Signature(parameters)
    return pytest.mark.measuring(functools.wraps(test)(run))
