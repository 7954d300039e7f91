# Checks the protocol additions of Kafka 4.2 to 4.4, other than those for share consumers, with the Java client.

protocol_checks() {
  [[ protocol =~ ${INTEROP_ONLY:-.} ]] || return 0
  client protocol java "${JAVA_OPTIONS[@]}" -XX:TieredStopAtLevel=1 -cp "$LIBS/*" "$CLIENTS/Protocol.java"
}
