#!/usr/bin/env bash
# Runs the commands of a migration against an imitation of Redpanda: a Corelog node behind a proxy.
#   BROKER  broker binary (the release build)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release
exec "$PYTHON" "$ROOT/scripts/check/redpanda.py" "$BROKER"
