"""A disk whose speed can change: ext4 on a loop device, whose image a FUSE server provides.

Needs root and a private mount namespace, but neither libfuse nor the device mapper. The server is this file, run as a
program. It handles one request at a time. The structures are those of <linux/fuse.h>, version 7.31.
"""

import contextlib
import errno
import mmap
import os
import stat
import struct
import subprocess
import sys
import time

from namespaces import WITH_PARENT

# Seconds per flush and per written byte, in a file that both processes map.
DELAYS = struct.Struct("dd")
REQUEST = struct.Struct("IIQ24x")
TRANSFER = struct.Struct("8xQI20x")
MAX_WRITE = 1 << 20
GETATTR, OPEN, READ, WRITE, STATFS, FSYNC, INIT = 3, 14, 15, 16, 17, 20, 26
# FORGET, INTERRUPT and BATCH_FORGET.
WITHOUT_REPLY = (2, 36, 42)
BIG_WRITES = 1 << 5
MAX_PAGES = 1 << 22
DIRECT_IO = 1


def map_delays(folder):
    with open(f"{folder}/delays", "r+b") as file:
        return mmap.mmap(file.fileno(), 0)


class SlowDisk:
    """Mounts a new filesystem on `path` until `cleanup`. Its content remains in the sparse file `folder`/image.

    Pausing the process `server` stalls the disk.
    """

    def __init__(self, folder, size_mib, cleanup):
        self.path = folder / "mounted"
        self.path.mkdir(parents=True)
        served = folder / "served"
        served.touch()
        (folder / "delays").write_bytes(DELAYS.pack(0, 0))
        self.delays = map_delays(folder)
        mkfs = ["mkfs.ext4", "-q", "-m0", "-b4096", folder / "image", f"{size_mib}M"]
        subprocess.run(mkfs, check=True, stdout=subprocess.DEVNULL)
        with open("/dev/fuse", "r+b", buffering=0) as device:
            options = f"fd=0,rootmode={stat.S_IFREG:o},user_id=0,group_id=0,allow_other"
            subprocess.run(["mount", "-ic", "-t", "fuse", "-o", options, "slow-disk", served], stdin=device, check=True)
            cleanup.callback(subprocess.run, ["umount", "-cl", served])
            # As the last process of the caller's mount namespace, the server would wait for itself when it exits.
            command = [*WITH_PARENT, "unshare", "--mount", sys.executable, __file__, folder]
            self.server = subprocess.Popen(command, stdin=device, process_group=0)
        cleanup.callback(self.server.wait)
        cleanup.callback(self.server.kill)
        subprocess.run(["mount", "-t", "ext4", "-o", "loop,noatime,noinit_itable", served, self.path], check=True)
        cleanup.callback(subprocess.run, ["umount", "-l", self.path])

    @contextlib.contextmanager
    def slowed(self, flush_ms=0, mb_per_s=float("inf")):
        self.delays[:] = DELAYS.pack(flush_ms / 1000, 1e-6 / mb_per_s)
        try:
            yield
        finally:
            self.delays[:] = DELAYS.pack(0, 0)

    @contextlib.contextmanager
    def full(self):
        filler = self.path / "filler"
        disk = os.statvfs(self.path)
        # ext4 keeps the blocks of an allocation that fails on a full disk.
        subprocess.run(["fallocate", "-l", str(disk.f_blocks * disk.f_frsize), filler], stderr=subprocess.DEVNULL)
        assert os.statvfs(self.path).f_bavail < 256, "the disk is not full"
        yield
        filler.unlink()


class Server:
    def __init__(self, folder):
        self.image = os.open(f"{folder}/image", os.O_RDWR)
        self.delays = map_delays(folder)
        self.busy_until = 0

    def pace(self, seconds):
        """Sleeps for `seconds`, less up to 5 ms by which earlier calls have slept too long."""
        now = time.monotonic()
        self.busy_until = max(self.busy_until, now - 0.005) + seconds
        if self.busy_until > now:
            time.sleep(self.busy_until - now)

    def handle(self, opcode, body):
        """Returns the body of the reply, or None for an unsupported request."""
        flush_s, byte_s = DELAYS.unpack(self.delays)
        if opcode == WRITE:
            offset, size = TRANSFER.unpack_from(body)
            self.pace(size * byte_s)
            return struct.pack("I4x", os.pwrite(self.image, body[TRANSFER.size :], offset))
        if opcode == READ:
            offset, size = TRANSFER.unpack_from(body)
            return os.pread(self.image, size, offset)
        if opcode == FSYNC:
            if flush_s:
                time.sleep(flush_s)
            return b""
        if opcode == GETATTR:
            return struct.pack("Q8xQQ44xII20x", 10**6, 1, os.fstat(self.image).st_size, stat.S_IFREG | 0o600, 1)
        if opcode == INIT:
            return struct.pack("II4xI4xI4xH34x", 7, 31, BIG_WRITES | MAX_PAGES, MAX_WRITE, MAX_WRITE // mmap.PAGESIZE)
        return {OPEN: struct.pack("8xI4x", DIRECT_IO), STATFS: bytes(80)}.get(opcode)

    def run(self, device):
        buffer = memoryview(bytearray(MAX_WRITE + 4096))
        while os.readv(device, [buffer]):
            length, opcode, unique = REQUEST.unpack_from(buffer)
            if opcode not in WITHOUT_REPLY:
                reply = self.handle(opcode, buffer[REQUEST.size : length])
                error = -errno.ENOSYS if reply is None else 0
                body = reply or b""
                os.writev(device, [struct.pack("IiQ", 16 + len(body), error, unique), body])


if __name__ == "__main__":
    Server(sys.argv[1]).run(sys.stdin.fileno())
