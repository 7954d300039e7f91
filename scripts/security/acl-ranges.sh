#!/usr/bin/env bash
# Asks Apache Kafka 4.4 and Corelog the same questions about address ranges in ACLs, and compares the answers: the
# result of CreateAcls for well-formed and malformed hosts, and the access of clients at several addresses. On Corelog,
# the HTTP API and the schema registry must give the same access as the Kafka protocol.
# Runs in a network namespace of its own, which has only a loopback interface. That needs root or user namespaces.
#   scripts/security/acl-ranges.sh           print Kafka's answers and each difference
#   scripts/security/acl-ranges.sh --kafka   print only Kafka's answers
#   BROKER      the binary under test (builds and uses the release build)
#   KAFKA_LIBS  directory of Kafka 4.4 jars (downloaded once with Maven)
# Needs Java, Maven, unshare and ip.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
unshare --map-root-user --net true || { echo "cannot create a network namespace; run as root" >&2; exit 77; }
KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
source "$ROOT/scripts/lib/binaries.sh"
[ "${1:-}" = --kafka ] || build_broker
export KAFKA_LIBS PYTHONDONTWRITEBYTECODE=1 PYTHONPATH=$ROOT/scripts/lib
exec unshare --map-root-user --net python3 -u "$ROOT/scripts/security/acl_ranges.py" "$@"
