# Checks consumer groups, transactions and admin calls with five clients: Java, librdkafka, franz-go, kafkajs and
# kafka-python. Each has a program in clients/. If INTEROP_CA is set, they use SASL_SSL as user `interop` with
# INTEROP_PASSWORD.

CONFLUENT_KAFKA=confluent-kafka==2.16.1 KAFKA_PYTHON=kafka-python==3.0.12 KAFKAJS=kafkajs@2.2.4
CLIENTS=$HERE/clients

# client NAME COMMAND...: runs a client program and counts its results. The program receives the broker address and a
# unique run id. It prints "pass CHECK" or "FAIL CHECK: REASON" for each check, then "end".
client() {
  local name=$1 out=$WORK/client.out; shift
  echo "=== $name: $*" >>"$WORK/log"
  timeout "${CLIENT_LIMIT:-600}" "$@" "$BOOTSTRAP" "$RUN" 2>>"$WORK/log" >"$out" </dev/null
  tee -a "$WORK/log" <"$out" | sed -nE "s/^(pass|FAIL) /\1  $name: /p"
  PASSED=$((PASSED + $(grep -c '^pass ' "$out"))) FAILED=$((FAILED + $(grep -c '^FAIL ' "$out")))
  [ "$(tail -n 1 "$out")" = end ] || unable "$name" "the program did not finish; $(tail -n 1 "$WORK/log" | cut -c1-300)"
}
unable() { FAILED=$((FAILED + 1)); echo "FAIL  $1: $2"; }

python_client() { # REQUIREMENT: installs it in a cached virtual environment
  local venv=$CACHE/python-${1//[^a-z0-9.-]/-}
  if ! [ -f "$venv/.complete" ]; then
    rm -rf "$venv"
    python3 -m venv "$venv" 2>>"$WORK/log" || { apt_update; as_root apt-get install -y -qq python3-venv >>"$WORK/log" 2>&1; python3 -m venv "$venv"; } || return 1
    "$venv/bin/pip" install -q --disable-pip-version-check "$1" lz4 >>"$WORK/log" 2>&1 && touch "$venv/.complete" || return 1
  fi
  PYTHON=$venv/bin/python
}
node_client() {
  need node nodejs && need npm npm || return 1
  local dir=$CACHE/node-${KAFKAJS//[^a-z0-9.-]/-}
  [ -d "$dir/node_modules/kafkajs" ] || { mkdir -p "$dir" && npm install --prefix "$dir" --silent --no-audit --no-fund "$KAFKAJS" >>"$WORK/log" 2>&1; } || return 1
  export NODE_PATH=$dir/node_modules
}
go_client() {
  need go golang-go || return 1
  FRANZ=$CACHE/franz-$(cat "$CLIENTS/franz/"* | sha256sum | cut -c1-16)
  [ -x "$FRANZ" ] || (cd "$CLIENTS/franz" && go build -o "$FRANZ" .) >>"$WORK/log" 2>&1
}

clients_checks() {
  client java java "${JAVA_OPTIONS[@]}" -cp "$LIBS:$LIBS/*" Clients
  if python_client "$CONFLUENT_KAFKA"; then client librdkafka "$PYTHON" "$CLIENTS/librdkafka.py"; else unable librdkafka "cannot be installed"; fi
  if python_client "$KAFKA_PYTHON"; then client kafka-python "$PYTHON" "$CLIENTS/kafka_python.py"; else unable kafka-python "cannot be installed"; fi
  if node_client; then client kafkajs node "$CLIENTS/kafkajs.js"; else unable kafkajs "cannot be installed"; fi
  if go_client; then client franz-go "$FRANZ"; else unable franz-go "cannot be built"; fi
}

# example TOPIC COMMAND...: runs an example of server/docs/clients.md, and checks its output and its group's offsets.
example() {
  local topic=$1; shift
  create "$topic" 3
  timeout "${CLIENT_LIMIT:-600}" "$@" "$BOOTSTRAP" "$topic" >"$WORK/out"
  same "$(awk '$1 == "consumed" { print $2 }' "$WORK/out" | sort)" "$(seq -f order-%g 0 9)"
  kafka "$T.consumer.group.ConsumerGroupCommand" --bootstrap-server "$BOOTSTRAP" --describe --group "$topic-billing" >"$WORK/out"
  same "$(awk -v topic="$topic" '$2 == topic { sum += $4 } END { print sum }' "$WORK/out")" 10
}
python_example() {
  python_client "$CONFLUENT_KAFKA"
  example "orders-python-$RUN" "$PYTHON" "$ROOT/server/examples/orders.py"
}
examples_checks() {
  check "example: Java" example "orders-java-$RUN" java "${JAVA_OPTIONS[@]}" -cp "$LIBS/*" "$ROOT/server/examples/Orders.java"
  check "example: Python" python_example
}
