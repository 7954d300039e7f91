#!/usr/bin/env bash
# An outsider's attacks on a running broker, and what security costs.
#   scripts/security/run.sh [REGEX]      the attacks, or those whose names match: for each the answer, and what is held afterwards
#   scripts/security/run.sh --bench DIR [wire handshakes acls flood]
#                                        TLS beside plaintext and beside Kafka, handshakes, ACLs and a flood; into DIR
#   BROKER   the broker; default: this repository's, release before debug. loadgen is beside it
#   ROUNDS, AGE_SECONDS   of the wire and the flood (3), and how long their brokers live under mixed load before (30)
#   FLOOD    connections of each flood (10000); 0 leaves the floods out
set -euo pipefail
HERE=$(cd "$(dirname "$0")" && pwd); ROOT=$(cd "$HERE/../.." && pwd); TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
[ -n "${BROKER:-}" ] || for BROKER in "$TARGET/release/corelog" "$TARGET/debug/corelog"; do [ ! -x "$BROKER" ] || break; done
. "$ROOT/scripts/lib/python-client.sh"
"$PYTHON" -c 'import cryptography' 2>/dev/null || "$VENV/bin/pip" install --quiet --disable-pip-version-check cryptography
export BROKER PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/chaos/faults
ulimit -n "$(ulimit -Hn)"
[ "${1:-}" = --bench ] || exec "$PYTHON" "$HERE/attacks.py" "$@"
. "$ROOT/scripts/lib/kafka-libs.sh"
KAFKA_LIBS=$KAFKA_LIBS exec "$PYTHON" "$HERE/bench.py" "${@:2}"
