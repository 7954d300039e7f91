"""The volumes of the case options +xfs and +cloud. Each is mounted over DATA, in a private mount namespace."""

import os
import subprocess

import slow_disk
from bench import DATA, RUN_GB

# The baseline of a general-purpose cloud volume.
CLOUD = {"size_mib": 6144, "latency_us": 1000, "iops": 3000, "mb_per_s": 125}
# As server/docs/tuning.md advises.
XFS_OPTIONS = "noatime,lazytime"


def mount(volume, cleanup):
    """Mounts a new XFS until `cleanup`. Does nothing if `volume` is None."""
    if not volume:
        return
    image = DATA / "image"
    image.write_bytes(b"")
    cleanup.callback(image.unlink)
    if volume == "cloud":
        slow_disk.serve_cloud_volume(image, cleanup, **CLOUD)
    else:
        os.truncate(image, int(RUN_GB * 1e9) >> 20 << 20)
    device = subprocess.check_output(["losetup", "--find", "--show", "--direct-io=on", image], text=True).strip()
    try:
        subprocess.run(["mkfs.xfs", "-qfK", device], check=True)
        subprocess.run(["mount", "-o", XFS_OPTIONS, device, DATA], check=True)
        cleanup.callback(subprocess.run, ["umount", "--lazy", DATA])
    finally:
        # A mounted device remains until its filesystem is unmounted.
        subprocess.run(["losetup", "--detach", device], check=True)


def trim(volume):
    """Frees the unused blocks of the sparse image. Otherwise only the first runs would pay for their allocation."""
    if volume == "xfs":
        os.sync()
        subprocess.run(["fstrim", DATA], check=True)
