"""Finds, builds or installs the programs that the scripts run. Needs only the standard library.

A download or build happens once for each version of its inputs, and stays in CACHE. Call these functions before
entering a network namespace.
"""

import fcntl
import hashlib
import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "corelog-tools"
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
KAFKA_VERSION = "4.4.0"
# The release from which a rolling upgrade is supported.
LAST_RELEASE = "0.3.0"


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    """Returns the standard output of a command that must succeed."""
    return subprocess.run(command, cwd=cwd, stdout=subprocess.PIPE, text=True, check=True).stdout


def cached(name: str, inputs: list[str | Path], fill: Callable[[Path], object]) -> Path:
    """Returns the folder that `fill` has filled for these inputs. A Path stands for the content of its file."""
    contents = [it.read_bytes() if isinstance(it, Path) else it for it in inputs]
    folder = CACHE / f"{name}-{hashlib.sha256(repr(contents).encode()).hexdigest()[:16]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with open(f"{folder}.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / ".complete").exists():
            shutil.rmtree(folder, ignore_errors=True)
            folder.mkdir()
            fill(folder)
            (folder / ".complete").touch()
    return folder


def binary(variable: str, name: str, *cargo_arguments: str) -> str:
    """Returns the program that the environment variable names. Otherwise builds it, with PROFILE or else `release`."""
    if path := os.environ.get(variable):
        if not (found := shutil.which(path)):
            raise FileNotFoundError(f"{variable} is {path}; expected an executable file")
        return os.path.abspath(found)
    profile = os.environ.get("PROFILE") or "release"
    run(os.environ.get("CARGO", "cargo"), "build", "--quiet", "--profile", profile, *cargo_arguments)
    return str(TARGET / ("debug" if profile == "dev" else profile) / name)


def saved_build(name: str) -> Path:
    """Returns the folder with the `corelog` and `loadgen` of a build in the table of engine/docs/building.md."""
    return Path(run(ROOT / "scripts/saved-build.sh", name).strip())


def apt_get(*arguments: str) -> None:
    as_root = [] if os.geteuid() == 0 else ["sudo"]
    command = [*as_root, "env", "DEBIAN_FRONTEND=noninteractive", "apt-get", "-qq", "-o", "DPkg::Lock::Timeout=600"]
    CACHE.mkdir(parents=True, exist_ok=True)
    # `apt-get update` fails at once if a parallel check runs it too.
    run("flock", CACHE / "apt.lock", *command, *arguments)


def debian(*entries: str) -> None:
    """Installs PACKAGE for each entry COMMAND:PACKAGE whose command, or absolute path, is missing."""
    pairs = [it.split(":") for it in entries]
    if packages := [package for name, package in pairs if not (shutil.which(name) or Path("/", name).is_file())]:
        apt_get("update")
        apt_get("install", "--yes", "--no-install-recommends", *packages)


def unpack_debian(command: str, package: str) -> None:
    """Puts a command on the PATH without installing its package, which would start a service."""

    def unpack(folder: Path) -> None:
        apt_get("update")
        run("apt-get", "download", "-qq", package, cwd=folder)
        run("dpkg", "--extract", next(folder.glob("*.deb")), folder)

    if not shutil.which(command):
        os.environ["PATH"] += f":{cached(package, [], unpack)}/usr/bin"


def conda(command: str, package: str) -> None:
    """Puts a command on the PATH. If it is missing, micromamba installs the package from conda-forge."""

    def create(folder: Path) -> None:
        run("micromamba", "create", "--yes", "--quiet", "--prefix", folder / "env", "--channel=conda-forge", package)

    if not shutil.which(command):
        os.environ["PATH"] += f":{cached(command, [package], create)}/env/bin"


def jars(pom: Path, *options: str) -> Path:
    """Returns a folder with the dependencies of a Maven project."""

    def download(folder: Path) -> None:
        run("mvn", "-q", "-B", "-f", pom, "dependency:copy-dependencies", f"-DoutputDirectory={folder}", *options)

    return cached("jars", [pom, *options], download)


def kafka_jars(version: str = KAFKA_VERSION) -> Path:
    """Returns a folder with Kafka's server, clients and tools."""
    return jars(ROOT / "scripts/interop/pom.xml", f"-Dkafka.version={version}")


def java_class_path(libraries: Path, *sources: Path) -> str:
    """Compiles the sources against the jars in `libraries`. Returns the class path of both."""

    def compile_into(folder: Path) -> None:
        run("javac", "-proc:none", "-d", folder, "-cp", f"{libraries}/*", *sources)

    return f"{cached('classes', [str(libraries), *sources], compile_into)}:{libraries}/*"


def go_program(module: Path, *sources: Path) -> Path:
    """Builds the Go module in the folder `module`, or else `sources` with the dependencies of that module."""

    def build(folder: Path) -> None:
        run("go", "build", "-buildvcs=false", "-o", folder / "program", *(sources or ["."]), cwd=module)

    return cached("go", [module / "go.mod", *(sources or sorted(module.glob("*.go")))], build) / "program"


def node_modules(*packages: str) -> Path:
    """Returns the value of NODE_PATH for these npm packages."""

    def install(folder: Path) -> None:
        run("npm", "install", "--prefix", folder, "--silent", "--no-audit", "--no-fund", "--ignore-scripts", *packages)

    return cached("node", [*packages], install) / "node_modules"
