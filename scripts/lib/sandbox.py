"""Runs Debian 12's Docker and containerd in private namespaces. Needs root and a Debian 12 host.

The sandbox is the machine `worker` at 10.77.0.1. It sees the host's files, except /run, /var/lib and /var/log, and its
changes to /etc are private. It has no route to the outside, so no image can be pulled. The host's firewall, cgroups and
sysctls stay as they are, so the CPU and memory limits of containers are not enforced. The unpacked packages are in
/run/tools. The user `tester` (1500) may use Docker too.
"""

import contextlib
import os
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import isolation
import tools
from brokers import Broker

SCRIPTS = Path(__file__).with_name("containers")
ENGINES = ["docker.io", "containerd", "runc", "containernetworking-plugins", "tini", "busybox-static"]


def debian_root(*packages: str) -> Path:
    """Returns the root directory of a minimal Debian 12 with these packages."""
    tools.debian("debootstrap:debootstrap", "unshare:util-linux")

    def bootstrap(folder: Path) -> None:
        include = f"--include={','.join(packages)}"
        tools.run("unshare", "--mount", "debootstrap", "--variant=minbase", include, "bookworm", folder / "root")
        shutil.rmtree(folder / "root/var/cache/apt/archives")

    return tools.cached("debian", [*packages], bootstrap) / "root"


def engines() -> Path:
    """The engines are only unpacked, because their packages would start services on the host."""

    def unpack(folder: Path) -> None:
        tools.apt_get("update")
        tools.run("apt-get", "download", "-qq", *ENGINES, cwd=folder)
        for package in list(folder.glob("*.deb")):
            tools.run("dpkg-deb", "--extract", package, folder)
            package.unlink()

    return tools.cached("engines", [*ENGINES], unpack)


def build_packages(out: Path, *formats: str) -> None:
    """Packages BROKER and LOADGEN, or else a new static build."""
    binary = os.environ.get("BROKER", "")
    tools.run("env", f"BINARY={binary}", f"OUT={out}", tools.ROOT / "server/deploy/build.sh", *formats)


def run_inside(init: int, *command: str | Path) -> str:
    """Runs a command among the sandbox's processes, so that it sees their ids and ends with them."""
    return tools.run("nsenter", f"--target={init}", "--net", "--mount", "--pid", "--uts", "--ipc", *command)


@contextlib.contextmanager
def sandbox(folder: Path) -> Iterator[int]:
    """Starts the engines, imports debian:12-slim, and moves the calling thread in. Yields the id of the first process.

    `folder` must not be on a tmpfs. Its folder `log` is the sandbox's /var/log.
    """
    tools.debian("jq:jq", "iptables:iptables", "ip:iproute2", "strip:binutils", "dmsetup:dmsetup")
    # With the packages of the Containerfile and without a mirror, so that a build needs no network.
    base = debian_root("ca-certificates", "curl")
    excluded = ["etc/apt/sources.list", "var/lib/apt/lists/*", "usr/share/doc/*", "usr/share/locale/*"]
    (folder / "log").mkdir(parents=True)
    tools.run("tar", "--create", *(f"--exclude=./{it}" for it in excluded), "-C", base, "-f", folder / "base.tar", ".")
    unshare = "setpriv --pdeathsig KILL unshare --net --mount --pid --uts --ipc --fork --kill-child --mount-proc"
    variables = {
        "DOCKER_HOST": "unix:///run/docker.sock",
        "DOCKER_CONFIG": "/run/docker-config",
        "DOCKER_CONTEXT": "",
        "PATH": f"/run/tools/usr/bin:/run/tools/usr/sbin:{os.environ['PATH']}",
        "no_proxy": "*",
        "NO_PROXY": "*",
    }
    with Broker([*unshare.split(), SCRIPTS / "init.sh", folder, engines()], folder / "log/init.log") as parent:
        parent.wait_until("the container engines", (folder / "ready").exists)
        init = int(Path(f"/proc/{parent.process.pid}/task/{parent.process.pid}/children").read_text())
        try:
            with isolation.joined(init), mock.patch.dict(os.environ, variables):
                tools.run("docker", "import", folder / "base.tar", "debian:12-slim")
                yield init
        finally:
            # The parent exits once every process of the sandbox has ended.
            os.kill(init, signal.SIGKILL)
            parent.process.wait()
