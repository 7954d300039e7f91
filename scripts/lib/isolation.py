"""Private namespaces for a check that changes the network or mounts a disk."""

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator
from typing import TextIO

CLONE_FS = 0x200
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000


def call_libc(function: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


@contextlib.contextmanager
def returning() -> Iterator[None]:
    """Moves the calling thread back to its present network, mounts and working directory."""
    folder = os.getcwd()
    with open("/proc/thread-self/ns/net") as network, open("/proc/thread-self/ns/mnt") as mounts:
        try:
            yield
        finally:
            enter(network, mounts)
            os.chdir(folder)


def enter(network: TextIO, mounts: TextIO) -> None:
    # A thread cannot change its mount namespace while it shares its working directory with other threads.
    call_libc("unshare", CLONE_FS)
    call_libc("setns", network.fileno(), CLONE_NEWNET)
    call_libc("setns", mounts.fileno(), CLONE_NEWNS)


@contextlib.contextmanager
def isolated() -> Iterator[None]:
    """Moves the calling thread, and all that it starts, to an empty network and private mounts. Needs root."""
    with returning():
        call_libc("unshare", CLONE_NEWNET | CLONE_NEWNS)
        subprocess.run(["mount", "--make-rprivate", "/"], check=True)
        subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
        yield


@contextlib.contextmanager
def joined(pid: int) -> Iterator[None]:
    """Moves the calling thread, and all that it starts, to the network and the mounts of a process. Needs root.

    The thread keeps its PID namespace, because it could not start threads in another one. So it gets its own /proc.
    """
    folder = os.getcwd()
    with returning(), open(f"/proc/{pid}/ns/net") as network, open(f"/proc/{pid}/ns/mnt") as mounts:
        enter(network, mounts)
        os.chdir(folder)
        call_libc("unshare", CLONE_NEWNS)
        subprocess.run(["mount", "--make-rslave", "/"], check=True)
        subprocess.run(["mount", "-t", "proc", "proc", "/proc"], check=True)
        yield
