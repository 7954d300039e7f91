# Checks that a broker with a JWKS starts only if it verifies the audience and issuer of tokens, or if a setting waives that.
# Each check starts its own broker from a server.properties file.

# oauth_broker SETTING...: replaces the shell with a broker that has an OAUTHBEARER listener on OAUTH_PORT.
oauth_broker() {
  local dir=$WORK/oauth controller java; controller=127.0.0.1:$("$ROOT/scripts/lib/free-port.py")
  rm -rf "$dir"; mkdir "$dir"
  # The key is never used, so any odd number of 2,048 bits will do.
  printf '{"keys":[{"kty":"RSA","kid":"1","e":"AQAB","n":"%sw"}]}' "$(printf '_%.0s' $(seq 341))" >"$dir/jwks.json"
  printf '%s\n' process.roles=broker,controller node.id=1 "log.dirs=$dir/data" controller.listener.names=CONTROLLER \
    "controller.quorum.bootstrap.servers=$controller" sasl.enabled.mechanisms=OAUTHBEARER \
    "listeners=PLAINTEXT://127.0.0.1:$("$ROOT/scripts/lib/free-port.py"),SASL_PLAINTEXT://127.0.0.1:$OAUTH_PORT,CONTROLLER://$controller" \
    listener.security.protocol.map=PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT,CONTROLLER:PLAINTEXT \
    "sasl.oauthbearer.jwks.endpoint.url=file://$dir/jwks.json" \
    'listener.name.sasl_plaintext.oauthbearer.sasl.jaas.config=org.apache.kafka.common.security.oauthbearer.OAuthBearerLoginModule required;' \
    listener.name.sasl_plaintext.oauthbearer.sasl.server.callback.handler.class=org.apache.kafka.common.security.oauthbearer.OAuthBearerValidatorCallbackHandler \
    "$@" >"$dir/server.properties"
  [ -n "$IS_KAFKA" ] || exec timeout 120 "${BROKER_CMD%% *}" --config "$dir/server.properties" --http off --memory 256MiB --journal 64MiB
  java=(java "${JAVA_OPTIONS[@]}" "-Dorg.apache.kafka.sasl.oauthbearer.allowed.urls=file://$dir/jwks.json" -cp "$LIBS/*")
  "${java[@]}" kafka.tools.StorageTool format --standalone -t Q29yZWxvZ0ludGVyb3AwMg -c "$dir/server.properties"
  exec timeout 120 "${java[@]}" kafka.Kafka "$dir/server.properties"
}

oauth_refused() {
  local status=0; OAUTH_PORT=$("$ROOT/scripts/lib/free-port.py")
  (oauth_broker sasl.oauthbearer.expected.issuer=provider) >"$WORK/out" 2>&1 || status=$?
  want 'sasl.oauthbearer.allow.unverified.audience' "$WORK/out"
  # `timeout` exits with status 124 if the broker has started.
  [ "$status" != 0 ] && [ "$status" != 124 ]
}

oauth_allowed() {
  OAUTH_PORT=$("$ROOT/scripts/lib/free-port.py")
  (oauth_broker sasl.oauthbearer.expected.issuer=provider sasl.oauthbearer.allow.unverified.audience=true) &
  # shellcheck disable=SC2064
  trap "kill $! 2>/dev/null" EXIT
  eventually 120 bash -c "exec 9<>/dev/tcp/127.0.0.1/$OAUTH_PORT" 2>/dev/null
}

oauth_checks() {
  check "oauth: no start with a JWKS but no expected audience" oauth_refused
  check "oauth: allow.unverified.audience allows the start" oauth_allowed
}
