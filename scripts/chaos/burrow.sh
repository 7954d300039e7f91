#!/usr/bin/env bash
# Debian's Burrow, a lag monitor, follows __consumer_offsets on three nodes while a group commits offsets for 200
# partitions at a time. Burrow is paused for a quarter of the commits, and the group's coordinator is killed halfway.
# Burrow must stay alive, and its HTTP API must report the last commit for every partition.
#   BROKER   broker binary (builds and uses the release build)
#   OFFSETS  number of committed offsets (300000)
#   CLUSTER_PORT, CLUSTER_FLAGS, CLUSTER_SET  as in cluster.sh. Burrow and ZooKeeper use CLUSTER_PORT + 100 and + 101.
#            CLUSTER_SET=internal.topic.min.retention.ms=0 makes Burrow fetch offsets that are already deleted.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
WORK=$(mktemp -d "${TMPDIR:-/tmp}/corelog-burrow.XXXXXX")
. "$ROOT/scripts/interop/lib.sh"
export CLUSTER_PORT=${CLUSTER_PORT:-28000} CLUSTER_DIR=$WORK/cluster
export CLUSTER_HOST=127.0.0.2 # the nodes advertise the address of burrow/proxy.py
export CLUSTER_FLAGS=${CLUSTER_FLAGS:---memory 512MiB --journal 64MiB}
ZOOKEEPER_JAR=/usr/share/java/zookeeper.jar ZOOKEEPER_PORT=$((CLUSTER_PORT + 101)) ZOOKEEPER=
finish() {
  local status=$?
  [ -z "$ZOOKEEPER" ] || kill -9 "$ZOOKEEPER" 2>/dev/null || true
  [ $status = 0 ] || tail -n 8 "$WORK"/*.log "$CLUSTER_DIR"/*/log 2>/dev/null | cut -c1-300 || true
  "$ROOT/scripts/cluster.sh" wipe
  rm -rf "$WORK"
}
trap finish EXIT

. "$ROOT/scripts/lib/python-client.sh"
if ! { need Burrow burrow && need java default-jre-headless && { [ -f $ZOOKEEPER_JAR ] || need $ZOOKEEPER_JAR libzookeeper-java; }; }; then
  echo "dependencies cannot be installed"; exit 77
fi
# Burrow 1.2 does not start without ZooKeeper, in which it keeps a lock for its notifiers.
printf '%s\n' "dataDir=$WORK/zookeeper" clientPortAddress=127.0.0.1 "clientPort=$ZOOKEEPER_PORT" >"$WORK/zoo.cfg"
java -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -Xmx128m -Dzookeeper.admin.enableServer=false -cp $ZOOKEEPER_JAR \
  org.apache.zookeeper.server.ZooKeeperServerMain "$WORK/zoo.cfg" >"$WORK/zookeeper.log" 2>&1 &
ZOOKEEPER=$!; disown
"$ROOT/scripts/cluster.sh" start 3
eventually 60 bash -c ": <>/dev/tcp/127.0.0.1/$ZOOKEEPER_PORT" 2>/dev/null
"$PYTHON" -B "$ROOT/scripts/chaos/burrow/check.py" "$WORK" $((CLUSTER_PORT + 100)) $ZOOKEEPER_PORT "${OFFSETS:-300000}"
