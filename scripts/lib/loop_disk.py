"""A disk that a check can fill, make read-only or watch. Needs root."""

import contextlib
from collections.abc import Iterator
from pathlib import Path

import tools


@contextlib.contextmanager
def loop_disk(path: Path, size_mib: int) -> Iterator[Path]:
    """Mounts a new ext4 without reserved blocks on the new folder `path`."""
    tools.debian("mkfs.ext4:e2fsprogs", "mount:mount")
    image = path.with_suffix(".image")
    tools.run("mkfs.ext4", "-q", "-m", "0", image, f"{size_mib}M")
    path.mkdir()
    tools.run("mount", "-o", "loop", image, path)
    try:
        yield path
    finally:
        # The kernel closes the files of a killed broker's io_uring a moment after the exit.
        tools.run("umount", "--lazy", path)
        image.unlink()
