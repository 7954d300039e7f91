#!/usr/bin/env bash
# Checks that `corelog explain` sees no fault, and offers no destructive command, while real clients and an operator do
# ordinary things to a three-node cluster. explain.py lists the situations.
#   BROKER  the binary under test (builds and uses the release build)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
. "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker
exec "$PYTHON" -B "$ROOT/scripts/check/explain.py"
