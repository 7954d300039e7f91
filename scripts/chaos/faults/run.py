"""Implements run.sh: runs each case in its own process and counts the results.

A case is a file in `cases/`. Its `VARIANTS` dict maps variant names to functions; a sole variant has an empty name. The
exit status of a case's process is its result.
"""

import importlib
import os
import pathlib
import re
import signal
import subprocess
import sys
import time
import traceback

HERE = pathlib.Path(__file__).resolve().parent
sys.path[:0] = [str(HERE), str(HERE / "cases"), str(HERE.parents[1] / "lib")]
PASSED, FAILED, FAILED_IN_TIME, SKIPPED = 0, 1, 3, 77


def names():
    """Lists every variant of every case, such as few_fds.connections."""
    for file in sorted((HERE / "cases").glob("*.py")):
        for variant in importlib.import_module(file.stem).VARIANTS:
            yield f"{file.stem}.{variant}" if variant else file.stem


def run_here(name, binary):
    """Runs one case in this process and prints its result line."""
    from case import Case, Ended, OutOfTime, Skipped, many_descriptors

    def out_of_time(*_):
        raise OutOfTime("the case timed out")

    signal.signal(signal.SIGINT, out_of_time)
    many_descriptors()
    module, _, variant = name.partition(".")
    case = Case(name, binary)
    try:
        importlib.import_module(module).VARIANTS[variant](case)
    except Ended:
        pass
    except Skipped as reason:
        print(f"SKIP {name}: {reason}")
        return SKIPPED
    except Exception as error:  # Any exception fails the case.
        time.sleep(0.5)
        where = traceback.extract_tb(error.__traceback__)
        line = next((frame.lineno for frame in reversed(where) if frame.filename.endswith(f"{module}.py")), 0)
        case.check("the case completes", False, f"{type(error).__name__} {error}, line {line}")
    finally:
        try:
            case.finish()
        finally:
            case.clean_up()
    if case.broken:
        print(
            f"FAIL {name}: {'; '.join(case.broken)}"
            + (f" | {', '.join(case.measurements)}" if case.measurements else "")
        )
        return FAILED_IN_TIME if case.only_timing else FAILED
    print(f"PASS {name}: {', '.join(case.measurements)}")
    return PASSED


def run_in_child(name, limit):
    """Runs one case in a child process. Returns its result line and exit status."""
    child = subprocess.Popen(
        [sys.executable, __file__, "--one", name],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        printed, _ = child.communicate(timeout=limit)
    except subprocess.TimeoutExpired:
        child.send_signal(signal.SIGINT)
        try:
            printed, _ = child.communicate(timeout=20)
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            printed, _ = child.communicate()
            printed = f"FAIL {name}: timed out after {limit} s; {printed.strip()}"
        return printed.strip(), FAILED
    if not re.match(r"(PASS|FAIL|SKIP) ", printed):
        return f"FAIL {name}: {printed.strip()}", FAILED
    return printed.strip(), child.returncode if child.returncode in (PASSED, FAILED_IN_TIME, SKIPPED) else FAILED


def main(wanted):
    every = list(names())
    chosen = [name for name in every if not wanted or any(re.match(f"{word}($|\\.)", name) for word in wanted)]
    unknown = [word for word in wanted if not any(re.match(f"{word}($|\\.)", name) for name in every)]
    if unknown:
        print(f"unknown case {', '.join(unknown)}; expected one of: {' '.join(every)}")
        return 2
    limit = int(os.environ.get("LIMIT", 1200 if os.environ.get("LONG") == "1" else 480))
    tally = {PASSED: 0, FAILED: 0, SKIPPED: 0}
    for name in chosen:
        began = time.monotonic()
        line, verdict = run_in_child(name, limit)
        if verdict == FAILED_IN_TIME:
            first = line
            line, verdict = run_in_child(name, limit)
            line += f" | first attempt: {first.partition(': ')[2].partition(' | ')[0]}"
        print(f"{line} [{time.monotonic() - began:.0f} s]", flush=True)
        tally[FAILED if verdict == FAILED_IN_TIME else verdict] += 1
    skipped = f", {tally[SKIPPED]} skipped" if tally[SKIPPED] else ""
    print(f"faults: {tally[PASSED]} passed, {tally[FAILED]} failed{skipped}")
    return 1 if tally[FAILED] or not tally[PASSED] else 0


if __name__ == "__main__":
    if sys.argv[1:2] == ["--one"]:
        sys.exit(run_here(sys.argv[2], os.environ["BROKER"]))
    if sys.argv[1:2] == ["--list"]:
        print("\n".join(names()))
        sys.exit(0)
    sys.exit(main(sys.argv[1:]))
