#!/usr/bin/env bash
# Runs pytest on the checks of real processes, and passes all arguments on. README.md in this folder has examples.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/.." && pwd)
source "$ROOT/scripts/lib/python.sh"
exec "$PYTHON" -m pytest "$@"
