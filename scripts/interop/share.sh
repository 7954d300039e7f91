# Checks share groups (KIP-932) with Kafka's Java share consumer, console share consumer and share group tool.

share_consumer() { kafka "$T.consumer.ConsoleShareConsumer" --bootstrap-server "$BOOTSTRAP" "$@"; }
share_groups() { kafka "$T.consumer.group.ShareGroupCommand" --bootstrap-server "$BOOTSTRAP" "$@"; }
earliest() { configs --entity-type groups --entity-name "$1" --alter --add-config share.auto.offset.reset=earliest; }

share_feature() { # share groups are enabled without any setup
  kafka "$T.FeatureCommand" --bootstrap-server "$BOOTSTRAP" describe >"$WORK/out"
  want 'share.version.*FinalizedVersionLevel: 2' "$WORK/out"
  kafka "$T.FeatureCommand" --bootstrap-server "$BOOTSTRAP" upgrade --release-version 4.4
}
share_lag() { # ShareClients.java has completed 8 of this group's 15 records
  share_groups --describe --group "share-lag-$RUN" >"$WORK/out"
  want "^share-lag-$RUN +share-lag-$RUN +0 +0 +7 *\$" "$WORK/out"
}
share_console() {
  create "sa-$RUN" 2; earliest "sa-$RUN.g"; seq 100 | console_producer --topic "sa-$RUN"
  share_consumer --topic "sa-$RUN" --group "sa-$RUN.g" --max-messages 100 --timeout-ms 60000 >"$WORK/out"
  same "$(sort -n "$WORK/out" | md5sum)" "$(seq 100 | md5sum)"
}
share_again() { # accepted records are not redelivered
  seq 101 105 | console_producer --topic "sa-$RUN"
  share_consumer --topic "sa-$RUN" --group "sa-$RUN.g" --timeout-ms 15000 >"$WORK/out" || true
  same "$(grep -E '^[0-9]+$' "$WORK/out" | sort -n | tr '\n' ' ')" "101 102 103 104 105 "
}
share_reject() {
  create "sb-$RUN"; earliest "sb-$RUN.g"; seq 5 | console_producer --topic "sb-$RUN"
  share_consumer --topic "sb-$RUN" --group "sb-$RUN.g" --max-messages 5 --timeout-ms 60000 --reject >"$WORK/out"
  share_consumer --topic "sb-$RUN" --group "sb-$RUN.g" --timeout-ms 12000 >"$WORK/out" || true
  deny '^[1-5]$' "$WORK/out"
}
share_release() { # released records are redelivered, up to five deliveries in total
  create "sc-$RUN"; earliest "sc-$RUN.g"; seq 3 | console_producer --topic "sc-$RUN"
  share_consumer --topic "sc-$RUN" --group "sc-$RUN.g" --timeout-ms 15000 --release >"$WORK/out" || true
  same "$(grep -cE '^[1-3]$' "$WORK/out")" 15
}
share_tool() {
  share_groups --list --state >"$WORK/out"; want "^sa-$RUN.g +Empty" "$WORK/out"
  share_groups --describe --group "sa-$RUN.g" >"$WORK/out"; want "sa-$RUN.g +sa-$RUN +[01] +[0-9]+" "$WORK/out"
  share_groups --delete-offsets --group "sa-$RUN.g" --topic "sa-$RUN" >"$WORK/out"; want "sa-$RUN +Successful" "$WORK/out"
  share_groups --delete --group "sa-$RUN.g" >"$WORK/out"; want 'was successful' "$WORK/out"
  share_groups --list >"$WORK/out"; deny "^sa-$RUN.g" "$WORK/out"
}

share_checks() {
  check "share groups: feature" share_feature
  client "share groups: java" java "${JAVA_OPTIONS[@]}" -cp "$LIBS:$LIBS/*" ShareClients
  check "share groups: java: lag in the tool" share_lag
  check "share groups: console consumer" share_console
  check "share groups: reject" share_reject
  check "share groups: release" share_release
}
share_checks_after_restart() {
  check "share groups: accepted records are not redelivered${1:-}" share_again
  check "share groups: tool" share_tool
}
