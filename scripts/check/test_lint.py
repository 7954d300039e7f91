"""Lints every tracked Python file and shell script. ruff.toml, mypy.ini and .shellcheckrc have the rules."""

import re
import subprocess

import pytest
from tools import CACHE, ROOT, run

pytestmark = pytest.mark.ci

# These files are older than the type check. Every other Python file outside the tests needs annotations.
UNANNOTATED = {
    "scripts/chaos/burrow/proxy.py",
    "scripts/chaos/mirror/applications.py",
    "scripts/chaos/mirror/readers/readers.py",
    "scripts/chaos/soak/checks.py",
    "scripts/chaos/soak/clients/connections.py",
    "scripts/chaos/soak/cluster.py",
    "scripts/chaos/soak/monitor.py",
    "scripts/chaos/soak/network.py",
    "scripts/chaos/soak/report.py",
    "scripts/check/schemas/clients.py",
    "scripts/check/schemas/samples.py",
    "scripts/check/without-io-uring.py",
    "scripts/lib/brokers.py",
    "scripts/lib/namespaces.py",
    "scripts/lib/schema.py",
    "scripts/lib/slow_disk.py",
    "scripts/lib/slow_nodes.py",
    "scripts/lib/wire.py",
    "scripts/security/lab.py",
    "server/deploy/licenses/collect.py",
    "server/deploy/licenses/sbom.py",
    "server/examples/orders.py",
}


def first_line(name):
    with open(ROOT / name, errors="replace") as file:
        return file.readline(100)


@pytest.fixture(scope="module")
def tracked():
    """The first line of each tracked file."""
    return {name: first_line(name) for name in run("git", "ls-files").splitlines() if (ROOT / name).is_file()}


@pytest.fixture(scope="module")
def python_files(tracked):
    return [name for name, line in tracked.items() if name.endswith(".py") or re.match("#!/.*python", line)]


def lint(*command):
    assert subprocess.run(command, cwd=ROOT).returncode == 0, f"{command[0]} has findings"


def test_ruff(python_files):
    lint("ruff", "check", "--no-cache", "--quiet", *python_files)


def test_mypy(python_files):
    assert UNANNOTATED <= set(python_files)
    sources = [it for it in python_files if it not in UNANNOTATED and not re.search(r"/test_[^/]*$", it)]
    lint("mypy", "--cache-dir", CACHE / "mypy", *sources)


def test_shellcheck(tracked):
    programs = [name for name, line in tracked.items() if re.match(r"#!/.*[/ ](ba)?sh\s", line)]
    lint("shellcheck", *programs)
    # A sourced file has no first line that names its shell.
    lint("shellcheck", "--shell=bash", *(it for it in tracked if it.endswith(".sh") and it not in programs))
