"""Runs each case in a process with its own namespaces. The calling shell script sets the environment."""

import contextlib
import os
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from brokers import Failure
from cases import CASES
from lab import Lab
from namespaces import WITH_PARENT

OUT = Path(os.environ["OUT"]).resolve()
CASE_TIMEOUT_S = 900
# The start of a cluster needs much CPU, so concurrent cases start in turn.
START_INTERVAL_S = 3
starting = threading.Lock()


def folder(name):
    return OUT / name.replace(":", "-")


def run_inside(name, case, lab_class):
    with contextlib.ExitStack() as cleanup:
        lab = lab_class(folder(name), cleanup)
        try:
            case(lab)
            lab.verify()
        except Failure as failure:
            lab.report(str(failure), False)
    return int(lab.has_failed)


def run_case(name):
    with starting:
        time.sleep(START_INTERVAL_S)
    shutil.rmtree(folder(name), ignore_errors=True)
    folder(name).mkdir(parents=True)
    command = [*WITH_PARENT, "unshare", "--net", "--mount", sys.executable, "-u", sys.argv[0], "--inside", name]
    try:
        result = subprocess.run(command, stdout=subprocess.PIPE, text=True, timeout=CASE_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        result = subprocess.CompletedProcess(command, 1, f"timed out after {CASE_TIMEOUT_S} s")
    verdict = "FAILED" if result.returncode else "ok"
    sys.stdout.write(f"{verdict:6} {name:32} {'; '.join(result.stdout.splitlines())}\n")
    return result.returncode == 0


def select(word, cases):
    names = [name for name in cases if word in (name, *name.split(":"))]
    return names or sys.exit(f"unknown case '{word}'; expected a name from --list, or a part of one")


def run_cases(title, cases, words):
    names = dict.fromkeys(name for word in words or cases for name in select(word, cases))
    heavy = [name for name in names if name.startswith("catch-up")]
    with ThreadPoolExecutor(int(os.environ.get("JOBS") or 1)) as pool:
        results = list(pool.map(run_case, [name for name in names if name not in heavy]))
    results += map(run_case, heavy)
    print(f"{title}: {sum(results)} passed, {results.count(False)} failed; the logs are in {OUT}")
    return int(not all(results))


def main(title, cases, lab_class):
    match sys.argv[1:]:
        case ["--list"]:
            print(*cases, sep="\n")
        case ["--inside", name]:
            sys.exit(run_inside(name, cases[name], lab_class))
        case words:
            sys.exit(run_cases(title, cases, words))


if __name__ == "__main__":
    main("gray", CASES, Lab)
