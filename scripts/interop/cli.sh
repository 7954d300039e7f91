#!/usr/bin/env bash
# Runs the same checks of `corelog topic`, `group`, `acl`, `user` and `quota` against Corelog and Apache Kafka, and
# compares the lag with that of kafka-consumer-groups.
#   scripts/interop/cli.sh [CHECK...]   the checks in cli.py (all)
#   BROKER      corelog binary (builds and uses the release build)
#   KAFKA_LIBS  directory of Kafka 4.4 jars (downloaded once with Maven)
#   PORT        first of five ports on loopback (25000)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker
KAFKA_LIBS=$KAFKA_LIBS exec "$PYTHON" "$ROOT/scripts/interop/cli.py" "$@"
