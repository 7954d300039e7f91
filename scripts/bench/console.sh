#!/usr/bin/env bash
# Measures the web console. Usage: scripts/bench/console.sh [OPTION...] [PART...]
#   scale  with 110,000 partitions and 10,000 groups, each page shows its first screen within one second
#   load   the traffic of ten consoles and one search raises the produce p99 at half load by at most 1.2 times
#   idle   an unused console adds at most 10 MB of memory and 0.1 % of a CPU
# The default is all parts. A part that misses its limit fails the script. --help lists the sizes and durations.
#   BROKER, LOADGEN  binaries (the release-lto build)
#   BASE             for `idle`: a broker from before the console, compared in addition to --console off
#   CLUSTER_PORT     first of 30 ports (27400)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/steps.sh"
install_missing python3:python3-venv chromium:chromium
source "$ROOT/scripts/lib/web-tools.sh"
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release-lto
use_binary LOADGEN loadgen release-lto
export CLUSTER_PORT=${CLUSTER_PORT:-27400}
"$PYTHON" "$ROOT/scripts/bench/console.py" "$@"
