"""Private namespaces for a check that changes the network or mounts a disk."""

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator

CLONE_FS = 0x200
CLONE_NEWNS = 0x20000
CLONE_NEWNET = 0x40000000


def call_libc(function: str, *arguments: int) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments) != 0:
        raise OSError(ctypes.get_errno(), f"{function}: {os.strerror(ctypes.get_errno())}")


@contextlib.contextmanager
def isolated() -> Iterator[None]:
    """Moves the calling thread, and all that it starts, to an empty network and private mounts. Needs root."""
    folder = os.getcwd()
    with open("/proc/thread-self/ns/net") as network, open("/proc/thread-self/ns/mnt") as mounts:
        call_libc("unshare", CLONE_NEWNET | CLONE_NEWNS)
        try:
            subprocess.run(["mount", "--make-rprivate", "/"], check=True)
            subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
            yield
        finally:
            # A thread cannot change its mount namespace while it shares its working directory with other threads.
            call_libc("unshare", CLONE_FS)
            call_libc("setns", network.fileno(), CLONE_NEWNET)
            call_libc("setns", mounts.fileno(), CLONE_NEWNS)
            os.chdir(folder)
