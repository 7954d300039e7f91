#!/usr/bin/env bash
# Runs one Apache Kafka node in the foreground, for `run.sh --kafka`. Formats DATA_DIR if it is new.
#   scripts/interop/kafka-server.sh JAR_DIR DATA_DIR PORT CONTROLLER_PORT [KEY=VALUE...]
# Apart from the replication of internal topics, which must fit one node, and the addresses, all settings have Kafka's defaults.
# Further arguments add or override settings. With process.roles=broker, the node joins the one at CONTROLLER_PORT.
set -euo pipefail
DATA_DIR=$2 BROKER=127.0.0.1:$3 CONTROLLER=127.0.0.1:$4
JAVA=(java -XX:+UseSerialGC -Xmx1g -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -cp "$1/*")

cat >"$DATA_DIR.properties" <<END
process.roles=broker,controller
node.id=1
listeners=PLAINTEXT://$BROKER,CONTROLLER://$CONTROLLER
advertised.listeners=PLAINTEXT://$BROKER,CONTROLLER://$CONTROLLER
controller.listener.names=CONTROLLER
controller.quorum.bootstrap.servers=$CONTROLLER
log.dirs=$DATA_DIR
offsets.topic.replication.factor=1
transaction.state.log.replication.factor=1
transaction.state.log.min.isr=1
share.coordinator.state.topic.replication.factor=1
share.coordinator.state.topic.min.isr=1
END
printf '%s\n' "${@:5}" >>"$DATA_DIR.properties"
QUORUM=--standalone
[[ " ${*:5} " != *" process.roles=broker "* ]] || QUORUM=--no-initial-controllers
[ -f "$DATA_DIR/meta.properties" ] ||
  "${JAVA[@]}" kafka.tools.StorageTool format "$QUORUM" -t Q29yZWxvZ0ludGVyb3AwMQ -c "$DATA_DIR.properties"
exec "${JAVA[@]}" kafka.Kafka "$DATA_DIR.properties"
