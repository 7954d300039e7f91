#!/usr/bin/env bash
# Checks that retention and compaction keep the same records in Corelog as in Apache Kafka.
# Both brokers receive the same input: all codecs, keys, tombstones, headers, and committed and aborted transactions.
# The topics use compaction, retention by size or time, or both. After cleanup and a restart, Kafka's consumer must read
# the same records at the same offsets from both. DumpLogSegments must accept Corelog's segments.
#   BROKER      broker binary (builds and uses the release build)
#   KAFKA_LIBS  directory of Kafka 4.4 jars (downloaded once with Maven)
#   KEEP        if set, keep the work directory
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
die() { echo "log-cleanup: $*" >&2; exit 1; }
command -v javac >/dev/null || die "a JDK is needed (Debian: default-jdk-headless)"
KAFKA_VERSION=4.4.0 source "$ROOT/scripts/lib/kafka-libs.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker

WORK=$(mktemp -d "${TMPDIR:-/tmp}/corelog-log-cleanup.XXXXXX")
OURS=127.0.0.1:$((20000 + $$ % 20000)) KAFKA=127.0.0.1:$((20001 + $$ % 20000)) CONTROLLER=127.0.0.1:$((20002 + $$ % 20000))
# shellcheck disable=SC2329 # The trap calls it.
finish() {
  local pid
  for pid in $(jobs -p); do kill "$pid" 2>/dev/null || true; done
  wait 2>/dev/null || true
  if [ -n "${KEEP:-}" ]; then echo "kept: $WORK"; else rm -rf "$WORK"; fi
}
trap finish EXIT
JAVA=(java -XX:+UseSerialGC -Xmx512m -Dorg.slf4j.simpleLogger.defaultLogLevel=error -cp "$WORK:$KAFKA_LIBS/*")
javac -d "$WORK" -cp "$KAFKA_LIBS/*" "$ROOT/scripts/interop/log-cleanup/LogCleanup.java"

# Both brokers check retention and compaction twice per second.
SETTINGS=(log.retention.check.interval.ms=500 log.cleaner.backoff.ms=500)
start_ours() {
  "$BROKER" --listen "$OURS" --http off --data-dir "$WORK/ours" --memory 256MiB "${SETTINGS[@]/#/--set=}" >>"$WORK/ours.log" 2>&1 &
  OURS_PID=$!; listens "$OURS" "$OURS_PID"
}
start_kafka() {
  "${JAVA[@]}" kafka.Kafka "$WORK/server.properties" >>"$WORK/kafka.log" 2>&1 &
  KAFKA_PID=$!; listens "$KAFKA" "$KAFKA_PID"
}
listens() {
  for _ in $(seq 600); do (: <"/dev/tcp/${1%:*}/${1#*:}") 2>/dev/null && return; kill -0 "$2" || die "a broker exited; see its log"; sleep 0.1; done
  die "nothing listens on $1"
}
stop() { kill -TERM "$1"; wait "$1" || true; }
printf '%s\n' process.roles=broker,controller node.id=1 "listeners=PLAINTEXT://$KAFKA,CONTROLLER://$CONTROLLER" \
  "advertised.listeners=PLAINTEXT://$KAFKA" controller.listener.names=CONTROLLER "controller.quorum.bootstrap.servers=$CONTROLLER" \
  "log.dirs=$WORK/kafka" offsets.topic.replication.factor=1 transaction.state.log.replication.factor=1 \
  transaction.state.log.min.isr=1 log.segment.delete.delay.ms=100 "${SETTINGS[@]}" >"$WORK/server.properties"
"${JAVA[@]}" kafka.tools.StorageTool format -t "$("${JAVA[@]}" kafka.tools.StorageTool random-uuid | tail -1)" \
  -c "$WORK/server.properties" --standalone >"$WORK/kafka.log" 2>&1

start_ours; start_kafka
# Corelog measures a record's age from its arrival by default. retention.time=record selects Kafka's rule.
"${JAVA[@]}" LogCleanup write "$OURS" retention.time=record
"${JAVA[@]}" LogCleanup write "$KAFKA"
"${JAVA[@]}" LogCleanup age "$OURS"; "${JAVA[@]}" LogCleanup age "$KAFKA"
# settled NAME ADDRESS: reads a broker's records into $WORK/NAME.read until they are unchanged for ten seconds.
settled() {
  local before=; "${JAVA[@]}" LogCleanup read "$2" >"$WORK/$1.read"
  while [ "$before" != "$(sha256sum <"$WORK/$1.read")" ]; do
    before=$(sha256sum <"$WORK/$1.read"); sleep 10; "${JAVA[@]}" LogCleanup read "$2" >"$WORK/$1.read"
  done
}
settled ours "$OURS"; settled kafka "$KAFKA"
stop "$OURS_PID"; stop "$KAFKA_PID"

failed=0
complaints=$(find "$WORK/ours" -name '*.log' -size +0 -path '*-[0-9]*/*' | paste -sd, |
  xargs "${JAVA[@]}" org.apache.kafka.tools.DumpLogSegments --files 2>&1 | grep -vE '^Dumping|^Log starting offset|isvalid: true$' || true)
if [ -z "$complaints" ]; then
  echo "pass  Kafka's tool reads all segments"
else
  failed=1; echo "FAIL  Kafka's tool reports:"; head -5 <<<"$complaints"
fi
start_ours; start_kafka
settled ours "$OURS"; settled kafka "$KAFKA"
# records TOPIC ISOLATION NAME. In the topic `both`, retention races with compaction, so compare only unexpired records.
records() { grep "^$2 $1-" "$WORK/$3.read" | if [ "$1" = both ]; then awk '$4 >= 1800000 && $3 != "from"'; else cat; fi; }
for topic in compacted both by-size by-time; do
  for isolation in read_uncommitted read_committed; do
    mine=$(records $topic $isolation ours); theirs=$(records $topic $isolation kafka)
    if [ "$mine" = "$theirs" ]; then
      echo "pass  $topic, $isolation: the same $(grep -vc ' from ' <<<"$mine") records at the same offsets"
    else
      failed=1; echo "FAIL  $topic, $isolation: ours $(wc -l <<<"$mine") lines, Kafka's $(wc -l <<<"$theirs")"
      diff <(echo "$mine") <(echo "$theirs") | head -6 || true
    fi
  done
done
exit $failed
