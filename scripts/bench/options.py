"""The command line, and the builds that it names."""

import argparse
import math
import os
import shlex
import tarfile
import tempfile
import time
from pathlib import Path

import tools
from brokers import Failure
from tools import TARGET

from .cases import CONTESTANTS, FEATURES, GROUPS, WORKLOADS, parse
from .results import MEASURES

CASES_HELP = f"""A case is WORKLOAD[@RATE][+FEATURE...], such as keyed, simple@10k or throughput+lz4+tls.
Workloads: {", ".join(WORKLOADS)}. Features: {", ".join(FEATURES)}, and a partition count such as 100p.
Groups of cases: {", ".join(GROUPS)}."""


class Options(argparse.Namespace):
    """The flags of `add_run_flags`, and the arguments of the subcommands."""

    command: str
    cases: list[str]
    contestants: list[str] | None
    columns: list[str] | None = None
    out: Path
    data: Path
    build: str
    base: str | None = None
    loadgen: Path
    flags: list[str]
    memory_mib: int | None
    kafka_version: str
    rounds: int
    seconds: int
    warm_up_seconds: int
    settle_seconds: int
    quiet_seconds: int
    max_attempts: int
    part_minutes: float
    empty_cache: bool
    disk_limit: bool
    max_run_gb: float
    backlog_gb: float
    cloud_gib: int | None
    java_records: int
    # The binaries of the contestants `new` and `base`.
    binaries: dict[str, Path]


def positive(text: str) -> int:
    if (value := int(text)) < 1:
        raise argparse.ArgumentTypeError(f"found {value}; expected 1 or more")
    return value


def case_or_group(name: str) -> str:
    try:
        return name if name in GROUPS else parse(name).name
    except ValueError as error:
        raise argparse.ArgumentTypeError(str(error)) from None


def add_run_flags(parser: argparse.ArgumentParser, seconds: int, part_minutes: float = math.inf) -> None:
    add = parser.add_argument_group("programs").add_argument
    add("--build", default=str(TARGET / "release-lto"),
        help="the contestant `new`: a corelog binary, its folder, a release archive, or the name of a saved build "
             "(target/release-lto)")
    add("--loadgen", type=Path, metavar="FILE", help="the load generator (the one beside --build)")
    add("--flags", type=shlex.split, default=[], help="more flags for --build, such as --flags='--io epoll'")
    add("--memory-mib", type=positive, metavar="N", help="--memory of each Corelog node (its default)")
    add("--kafka-version", default=tools.KAFKA_VERSION, metavar="VERSION", help="Kafka's version (%(default)s)")

    add = parser.add_argument_group("runs").add_argument
    add("--rounds", type=positive, default=3, metavar="N", help="runs of each contestant in each case (%(default)s)")
    add("--seconds", type=positive, default=seconds, metavar="N",
        help="length of a run, of which the second half counts (%(default)s)")
    add("--warm-up-seconds", type=positive, default=120, metavar="N",
        help="maximum time to warm up another broker (%(default)s)")
    add("--settle-seconds", type=int, default=5, metavar="N",
        help="minimum time between a deletion and a measurement (%(default)s)")
    add("--quiet-seconds", type=int, default=3, metavar="N",
        help="maximum wait for an idle machine before a run (%(default)s)")
    add("--max-attempts", type=positive, default=3, metavar="N", help="attempts at a void or failed run (%(default)s)")
    add("--part-minutes", type=float, default=part_minutes, metavar="N",
        help="begin no round after this time, and exit with status 75 (%(default)s)")
    add("--empty-cache", action="store_true", help="do not fill Corelog's cache before a run at a fixed rate")
    add("--disk-limit", action="store_true", help="measure the disk's durable rate before each round")

    add = parser.add_argument_group("data").add_argument
    add("--data", type=Path, default=tempfile.gettempdir(), metavar="FOLDER",
        help="an existing folder on the disk under test (%(default)s)")
    add("--max-run-gb", type=float, default=40, metavar="N", help="a run that stores more fails (%(default)s)")
    add("--backlog-gb", type=float, default=2, metavar="N",
        help="data for +backlog, +new-replica, +compaction and restart (%(default)s)")
    add("--cloud-gib", type=positive, metavar="N",
        help="size of each cloud volume, which is in memory (6; with three nodes, 3; for `published`, 11)")
    add("--java-records", type=positive, default=500_000, metavar="N",
        help="records in a run of java-producer (%(default)s)")


def parse_arguments(words: list[str]) -> Options:
    parser = argparse.ArgumentParser(
        "scripts/bench.sh", description="Measures Corelog beside other builds and brokers, in alternating rounds.",
        epilog="scripts/bench/README.md describes the cases and the method.")
    commands = parser.add_subparsers(dest="command", required=True, metavar="COMMAND")

    def add_command(name: str, text: str) -> argparse.ArgumentParser:
        return commands.add_parser(name, help=text, description=text[0].upper() + text[1:] + ".")

    sustained = add_command("sustained", "run any cases, beside Kafka or another build")
    published = add_command("published", "make the runs of a release, and write their page and chart")
    report = add_command("report", "write the page and the chart of a published run again")
    paper = add_command("paper", "repeat the experiment of Kafka's first paper, with RabbitMQ and ActiveMQ")
    scale = add_command("scale", "simulate 2 to 128 shards and 3 to 12 brokers, and plot the counts")

    sustained.epilog = CASES_HELP
    sustained.add_argument("cases", nargs="+", type=case_or_group, metavar="CASE", help="a case, or a group of cases")
    sustained.add_argument("--base", metavar="BUILD", help="the contestant `base`, in the forms of --build")
    sustained.add_argument("--columns", nargs="+", choices=MEASURES, metavar="NAME",
                           help="the columns of runs.csv to show (the main ones)")
    for command, default in [(sustained, "new and kafka; with --base, new and base"), (paper, "all but base")]:
        command.add_argument("--contestants", nargs="+", choices=CONTESTANTS, metavar="NAME",
                             help=f"any of {', '.join(CONTESTANTS)} ({default})")
    published.add_argument("cases", nargs="*", metavar="CASE", help="run only these of the published cases")
    published.add_argument("--out", type=Path, required=True, metavar="FOLDER", help="the results of all parts")
    report.add_argument("out", type=Path, metavar="FOLDER", help="the results of a published run")
    for command in (sustained, paper, scale):
        command.add_argument("--out", type=Path, default=TARGET / "bench" / time.strftime("%F-%H%M%S"),
                             metavar="FOLDER", help="the results (a new folder in target/bench)")
    add_run_flags(sustained, seconds=40)
    add_run_flags(published, seconds=60, part_minutes=45)
    published.set_defaults(backlog_gb=5, cloud_gib=11)
    add_run_flags(paper, seconds=6)
    return parser.parse_args(words, Options())


def find_broker(build: str, scratch: Path) -> Path:
    """Returns the `corelog` of a value of --build. A release archive is unpacked below `scratch`."""
    path = Path(build).resolve()
    if build.endswith(".tar.gz"):
        path = Path(tempfile.mkdtemp(dir=scratch))
        with tarfile.open(build) as archive:
            for member in archive:
                if member.name.endswith(("/usr/bin/corelog", "/usr/bin/loadgen")):
                    archive.extract(member.replace(name=Path(member.name).name), path)
    elif "/" not in build and not path.exists():
        path = tools.saved_build(build)
    return path / "corelog" if path.is_dir() else path


def find_programs(options: Options, scratch: Path) -> None:
    """Sets `binaries`, and the default of `loadgen`."""
    builds = {"new": options.build, "base": options.base}
    options.binaries = {name: find_broker(build, scratch) for name, build in builds.items() if build}
    options.loadgen = (options.loadgen or options.binaries["new"].with_name("loadgen")).resolve()
    for path in [*options.binaries.values(), options.loadgen]:
        if not os.access(path, os.X_OK):
            raise Failure(f"found no program {path}; give another, or run: "
                          "cargo build --profile release-lto -p corelog -p corelog-loadgen")
