#!/usr/bin/env bash
# Attacks a running broker, or measures the cost of its security features.
#   scripts/security/run.sh [REGEX]   run all attacks, or those whose names match
#   scripts/security/run.sh --bench DIR [wire handshakes acls flood]
#                                     benchmark TLS, handshakes, ACLs and a connection flood; write results to DIR
#   BROKER       broker binary (the release build, else the debug build; for --bench, the release-lto build)
#   LOADGEN      loadgen binary, for --bench (in the broker's directory)
#   ROUNDS       rounds of the `wire` and `flood` benchmarks (3)
#   AGE_SECONDS  duration of the mixed load that precedes those benchmarks (30)
#   FLOOD        connections per flood (10000); 0 omits the floods
set -euo pipefail
HERE=$(cd "$(dirname "$0")" && pwd); ROOT=$(cd "$HERE/../.." && pwd)
source "$ROOT/scripts/lib/binaries.sh"
if [ "${1:-}" = --bench ]; then
  use_binary BROKER corelog release-lto
  LOADGEN=${LOADGEN:-$(dirname "$BROKER")/loadgen}
  use_binary LOADGEN loadgen release-lto
else
  use_binary BROKER corelog release dev
fi
. "$ROOT/scripts/lib/python-client.sh"
"$PYTHON" -c 'import cryptography' 2>/dev/null || "$VENV/bin/pip" install --quiet --disable-pip-version-check cryptography
ulimit -n "$(ulimit -Hn)"
[ "${1:-}" = --bench ] || exec "$PYTHON" "$HERE/attacks.py" "$@"
. "$ROOT/scripts/lib/kafka-libs.sh"
KAFKA_LIBS=$KAFKA_LIBS exec "$PYTHON" "$HERE/bench.py" "${@:2}"
