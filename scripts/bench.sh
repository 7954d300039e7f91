#!/usr/bin/env bash
# The benchmark program. `scripts/bench.sh --help` lists its commands, and scripts/bench/README.md is its page.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/.." && pwd)
source "$ROOT/scripts/lib/python.sh"
exec "$PYTHON" -P -m bench "$@"
