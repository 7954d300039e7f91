"""The binaries that the Python benchmarks measure. The default is the shipped build, whose profile is `release-lto`."""

import os
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
DIRECTORY = Path(os.environ.get("BENCH_BIN") or ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release-lto")
BROKER = os.environ.get("NEW") or os.environ.get("BROKER") or DIRECTORY / "corelog"
LOADGEN = os.environ.get("LOADGEN") or DIRECTORY / "loadgen"
FLOOR = DIRECTORY / "floor"
JOURNAL_BENCH = DIRECTORY / "journal-bench"


def require(*paths):
    """Exits with the build command if one of the binaries is missing."""
    for path in paths:
        if not shutil.which(path):
            packages = "-p corelog -p corelog-loadgen -p corelog-journal-bench"
            sys.exit(f"{path} was not found; run: cargo build --profile release-lto {packages}")
