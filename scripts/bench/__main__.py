"""Plans the runs of each subcommand, and gives the exit status."""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import tools
from brokers import Failure, exit_on_sigterm

from . import published, rounds, scale, summary
from .cases import CONTESTANTS, GROUPS, PAPER_BATCHES, parse, server_of
from .environment import open_results
from .options import Options, find_programs, parse_arguments
from .rounds import Step

# The exit status when runs remain for the next part.
UNFINISHED = os.EX_TEMPFAIL


def plan(options: Options) -> list[Step]:
    if options.command == "published":
        if unknown := [name for name in options.cases if name not in published.CASES]:
            raise Failure(f"unknown case {unknown[0]}; expected any of {', '.join(published.CASES)}")
        chosen = {name: published.CASES[name] for name in options.cases or published.CASES}
        return [Step(parse(name), list(it.contestants), it.half_s(options.seconds)) for name, it in chosen.items()]
    if options.command == "paper":
        names = [f"{name}+relaxed" for name in PAPER_BATCHES]
        contestants = [it for it in CONTESTANTS if server_of(it) != "base"]
    else:
        names = [name for word in options.cases for name in GROUPS.get(word, [word])]
        contestants = ["new", "base" if options.base else "kafka"]
    contestants = options.contestants or contestants
    if "base" in map(server_of, contestants) and not options.base:
        raise Failure("the contestant base needs the flag --base of `sustained`")
    steps = [Step(case, list(filter(case.accepts, contestants)), max(1, options.seconds // 2))
             for case in map(parse, dict.fromkeys(names))]
    if refused := [step.case.name for step in steps if not step.contestants]:
        raise Failure(f"none of {', '.join(contestants)} can run {refused[0]}")
    return steps


def measure(options: Options) -> int:
    steps = plan(options)
    if any(step.case.rig.volume for step in steps):
        if os.geteuid() != 0 or not any(Path("/sys/class/bdi").glob("*/strict_limit")):
            raise Failure("+xfs and +cloud need root, and Linux 6.2 or later")
        tools.debian("mkfs.xfs:xfsprogs", "ip:iproute2")
    with tempfile.TemporaryDirectory(prefix="corelog-bench-", dir=options.data.resolve()) as scratch:
        options.data = Path(scratch)
        find_programs(options, options.data)
        if options.command == "published" and (free_gb := shutil.disk_usage(scratch).free / 1e9) < options.max_run_gb:
            raise Failure(f"--data has {free_gb:.0f} GB free; expected {options.max_run_gb:g}, or a lower --max-run-gb")
        results = open_results(options, steps)
        try:
            status = 0 if rounds.run(options, results, steps) else 1
        except rounds.PartEnded:
            status = UNFINISHED
        finally:
            if options.command == "published":
                published.write(options.out)
            else:
                summary.write(results, options.columns)
            print(f"the report is {options.out / 'README.md'}")
    if status == UNFINISHED:
        print("the time of this part is up; to continue, run the command again with the same --out")
    is_complete = all(results.is_complete(step.case.name, name) for step in steps for name in step.contestants)
    return status or int(not is_complete)


def main() -> int:
    options = parse_arguments(sys.argv[1:])
    if options.command == "report":
        return int(not published.write(options.out))
    if options.command == "scale":
        scale.run(options.out)
        return 0
    return measure(options)


if __name__ == "__main__":
    exit_on_sigterm()
    try:
        sys.exit(main())
    except (Failure, OSError, subprocess.CalledProcessError) as error:
        sys.exit(f"bench.sh: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
