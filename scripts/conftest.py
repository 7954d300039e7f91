"""The options, rules and fixtures of all checks. pytest.ini lists the markers."""

import contextlib
import os
import resource
import signal
import time
from collections.abc import Generator, Iterator
from pathlib import Path

import isolation
import pytest
import tools

SCHEDULES = {"ci", "nightly", "manual"}
PACKAGES = ("-p", "corelog", "-p", "corelog-loadgen")
MAX_LOG_LINES = 20


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("corelog")
    group.addoption("--seed", type=int, default=int(time.time()), help="seed of all random choices (the Unix time)")
    group.addoption("--count", type=int, help="number of kills, power cuts or other repetitions (that of each check)")
    group.addoption("--kafka", action="store_true", help="run the checks of clients against Apache Kafka instead")


def pytest_configure() -> None:
    # The fixtures must stop their brokers also when `timeout` ends the run.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    max_open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_open_files, max_open_files))


def pytest_report_header(config: pytest.Config) -> str:
    return f"--seed {config.option.seed}, broker: {os.environ.get('BROKER') or 'a new build'}"


def pytest_itemcollected(item: pytest.Item) -> None:
    if not SCHEDULES & {it.name for it in item.iter_markers()}:
        raise pytest.UsageError(f"{item.nodeid} would never run; expected one of the markers {sorted(SCHEDULES)}")


def pytest_runtest_setup(item: pytest.Item) -> None:
    if item.get_closest_marker("root") and os.geteuid() != 0:
        pytest.fail("this check needs root; leave out such checks with -m 'not root'", pytrace=False)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Turns a skip into a failure, and adds the end of each `*.log` in the check's `tmp_path` to a failure."""
    report = yield
    if report.skipped and not hasattr(report, "wasxfail"):
        report.outcome = "failed"
    if report.failed and isinstance(folder := getattr(item, "funcargs", {}).get("tmp_path"), Path):
        for log in sorted(folder.glob("*.log")):
            lines = log.read_text(errors="replace").splitlines()[-MAX_LOG_LINES:]
            report.sections.append((str(log), "\n".join(it[:300] for it in lines)))
    return report


@pytest.fixture(scope="session")
def corelog() -> str:
    """The broker under test: BROKER, or else a new build. Exports BROKER for scripts/cluster.sh."""
    os.environ["BROKER"] = tools.binary("BROKER", "corelog", *PACKAGES)
    return os.environ["BROKER"]


@pytest.fixture(scope="session")
def loadgen() -> str:
    """LOADGEN, or else a new build."""
    return tools.binary("LOADGEN", "loadgen", *PACKAGES)


@pytest.fixture(scope="session")
def last_release() -> str:
    """The broker of the last release: OLD_BROKER, or else its saved build."""
    return os.environ.get("OLD_BROKER") or str(tools.saved_build(tools.LAST_RELEASE) / "corelog")


@pytest.fixture(scope="session")
def seed(pytestconfig: pytest.Config) -> int:
    return int(pytestconfig.option.seed)


@pytest.fixture(scope="session")
def count(pytestconfig: pytest.Config) -> int | None:
    """The value of --count. A check names its default with `count or 100`."""
    value: int | None = pytestconfig.option.count
    return value


@pytest.fixture
def cleanup() -> Iterator[contextlib.ExitStack]:
    """Ends the check's processes and mounts."""
    with contextlib.ExitStack() as stack:
        yield stack


@pytest.fixture
def isolated(cleanup: contextlib.ExitStack) -> None:
    """Runs the check in an empty network namespace and a private mount namespace. Needs the marker `root`."""
    tools.debian("ip:iproute2", "nft:nftables", "unshare:util-linux")
    cleanup.enter_context(isolation.isolated())
