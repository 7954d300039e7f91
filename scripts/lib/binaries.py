"""The binaries that the Python benchmarks measure: those of PROFILE, or else the shipped build, `release-lto`."""

import os
import shutil
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PROFILE = os.environ.get("PROFILE") or "release-lto"
TARGET = ROOT / os.environ.get("CARGO_TARGET_DIR", "target")
DIRECTORY = Path(os.environ.get("BENCH_BIN") or TARGET / ("debug" if PROFILE == "dev" else PROFILE))
BROKER = os.environ.get("NEW") or os.environ.get("BROKER") or DIRECTORY / "corelog"
LOADGEN = os.environ.get("LOADGEN") or DIRECTORY / "loadgen"
FLOOR = DIRECTORY / "floor"
JOURNAL_BENCH = DIRECTORY / "journal-bench"


def require(*paths):
    """Exits with the build command if one of the binaries is missing."""
    for path in paths:
        if not shutil.which(path):
            packages = "-p corelog -p corelog-loadgen -p corelog-journal-bench"
            sys.exit(f"{path} was not found; run: cargo build --profile {PROFILE} {packages}")
