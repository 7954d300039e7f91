"""The disk under test: its volumes, its limit, and the pauses that it needs."""

import contextlib
import mmap
import os
import shutil
import subprocess
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import slow_disk

from .cases import EMULATED, Rig
from .counters import device_number
from .options import Options

# The page cache that may wait for a cloud volume. By default, it would hold all that Kafka writes in a short run.
MAX_DIRTY_MIB = 512
# A volume takes its whole size from the memory, and a journal needs little of it.
MAX_JOURNAL_VOLUME_GIB = 6
PROBE_WRITERS = 8
PROBE_WRITE_BYTES = 1 << 20
PROBE_EXTENT_BYTES = 64 << 20
MAX_PROBE_SECONDS = 10


class Disk:
    """The folders for the data and the journals of each node. They exist until `cleanup`."""

    def __init__(self, options: Options, rig: Rig, cleanup: contextlib.ExitStack) -> None:
        self.options = options
        self.rig = rig
        self.cleanup = cleanup
        self.deleted_at = 0.0
        gib = options.cloud_gib or (3 if rig.nodes > 1 else 6)
        if rig.is_emulated:
            self.folders = [self.new_folder(gib) for _ in range(rig.nodes)]
        else:
            self.folders = [self.new_folder(gib)] * rig.nodes
        journal_gib = min(gib, MAX_JOURNAL_VOLUME_GIB)
        self.journal_folders = [self.new_folder(journal_gib) for _ in range(rig.nodes) if rig.has_journal_volume]

    def new_folder(self, gib: int) -> Path:
        """Returns an empty folder, with a new volume on it if the rig has volumes. An emulated one has `gib` GiB."""
        folder = Path(self.cleanup.enter_context(tempfile.TemporaryDirectory(dir=self.options.data)))
        image = folder / "image"
        if self.rig.volume in EMULATED:
            slow_disk.serve_cloud_volume(image, self.cleanup, size_mib=gib << 10, **EMULATED[self.rig.volume])
        elif self.rig.volume == "xfs":
            image.touch()
            os.truncate(image, int(self.options.max_run_gb * 1e9) >> 20 << 20)
        if self.rig.volume:
            slow_disk.mount_xfs(image, folder, self.cleanup)
        return folder

    def limit_dirty_pages(self, cleanup: contextlib.ExitStack) -> None:
        """Limits the dirty pages of each cloud volume until `cleanup`."""
        for folder in self.folders:
            settings = Path("/sys/class/bdi", device_number(folder))
            for name in ("strict_limit", "max_ratio_fine"):
                cleanup.callback((settings / name).write_text, (settings / name).read_text())
            (settings / "strict_limit").write_text("1")
            (settings / "max_bytes").write_text(str(MAX_DIRTY_MIB << 20))

    def note_deletion(self) -> None:
        os.sync()
        if self.rig.volume == "xfs":
            # Otherwise only the first runs would pay for allocating the blocks of the sparse image.
            subprocess.run(["fstrim", self.folders[0]], check=True)
            os.sync()
        self.deleted_at = time.monotonic()

    def settle(self, warm_up_s: int = 0) -> None:
        """Waits until the last deletion is --settle-seconds ago at the end of a warm-up."""
        time.sleep(max(0, self.deleted_at + self.options.settle_seconds - warm_up_s - time.monotonic()))

    def durable_mb_per_s(self) -> float:
        """Measures concurrent, sequential and durable writes of new blocks. Overwriting would be faster."""
        block = mmap.mmap(-1, PROBE_WRITE_BYTES)  # aligned for direct I/O
        block.write(os.urandom(PROBE_WRITE_BYTES))

        def write(path: Path) -> int:
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_DIRECT | os.O_DSYNC)
            written = 0
            while time.monotonic() < end and written < max_bytes / PROBE_WRITERS:
                if written % PROBE_EXTENT_BYTES == 0:
                    os.posix_fallocate(descriptor, written, PROBE_EXTENT_BYTES)
                written += os.pwrite(descriptor, block, written)
            os.close(descriptor)
            return written

        paths = [self.folders[0] / f"probe-{number}" for number in range(PROBE_WRITERS)]
        os.sync()
        self.settle()
        max_bytes = min(self.options.max_run_gb * 1e9, shutil.disk_usage(self.folders[0]).free) / 2
        begun = time.monotonic()
        end = begun + min(MAX_PROBE_SECONDS, self.options.seconds / 4)
        with ThreadPoolExecutor(PROBE_WRITERS) as pool:
            rate = sum(pool.map(write, paths)) / (time.monotonic() - begun) / 1e6
        for path in paths:
            path.unlink()
        self.note_deletion()
        return rate
