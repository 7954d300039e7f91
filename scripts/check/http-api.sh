#!/usr/bin/env bash
# Fuzzes the HTTP API of a new broker with schemathesis, from the broker's own OpenAPI document. Fails on a server error,
# on a response that contradicts the document, or if the broker exits or logs a panic.
# Usage: scripts/check/http-api.sh [OPTION...]   (options of `schemathesis run`, such as --include-path-regex acls)
#   BROKER        broker binary (the release build)
#   CLUSTER_PORT  first of three ports (27100)
#   SEED          seed of the generated requests (1)
#   EXAMPLES      random requests per operation, in addition to the boundary cases (40)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/web-tools.sh"
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release
export CLUSTER_PORT=${CLUSTER_PORT:-27100}
exec "$PYTHON" "$ROOT/scripts/check/http_api.py" "$@"
