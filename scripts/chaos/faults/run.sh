#!/usr/bin/env bash
# Regression tests that expose a real broker to abusive clients, resource exhaustion and corrupt files.
#
#   scripts/chaos/faults/run.sh [NAME...]  run cases or variants, such as `few_fds` or `few_fds.both` (all)
#   scripts/chaos/faults/run.sh --list     list their names
#   BROKER   broker binary (the release build, else the debug build)
#   LOADGEN  loadgen binary, for mixed_load (in the broker's directory)
#   KAFKA    port of a local Apache Kafka that producer_ids compares against
#   LONG=1   run the long versions: 8 million commits, 10,000 partitions, minutes of fuzzing
#   LIMIT    timeout per case in seconds (480; with LONG=1, 1200)
#   TMPDIR   directory for broker data; needs 3 GB
#
# Prints `PASS name: measurements` or `FAIL name: rule (measurements) | other measurements` for each case, then the
# totals. Exits with status 1 if any case failed. Needs only Python's standard library. Cases that fill a disk need root
# and are skipped without it. The time limits assume two idle cores, so a case that fails only a time limit is retried
# once.
#
# In addition to its own rules, every case requires that:
#   - the broker does not crash, and its peak RSS is at most 1.1 x --memory + 32 MiB
#   - small requests of unrelated clients take at most 1 s, and their groups keep working
#   - startup takes at most 2 s, unless the case starves the disk
#   - each request succeeds or is rejected with an error code, and no acknowledged record is lost
#
# Files: cases/ has one file per case, case.py manages brokers and the common rules, others.py runs the unrelated
# clients, and run.py is the runner.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../../.." && pwd)
source "$ROOT/scripts/lib/binaries.sh"
[ "${1:-}" = --list ] || use_binary BROKER corelog release dev
export PYTHONDONTWRITEBYTECODE=1
exec python3 "$ROOT/scripts/chaos/faults/run.py" "$@"
