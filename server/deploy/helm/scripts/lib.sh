# The chart puts this file before each of the other scripts. They need only Bash, coreutils and curl.
# The template corelog.scriptSettings defines the upper-case variables.
set -euo pipefail
TLS_DIR=/etc/corelog/tls
ACCOUNT_DIR=/var/run/secrets/kubernetes.io/serviceaccount

# request CURL_ARGUMENT...: sets `status` and `body`. After a failure, they are 000 and curl's error.
request() {
  if body=$(curl --silent --show-error --noproxy '*' --max-time 5 --write-out '%{http_code}' "$@" 2>&1); then
    status=${body: -3}
  else
    status=000
  fi
  body=${body%???}
  body=${body%$'\n'}
}

# ask_kubernetes PATH: reads an object, for `field`. Retries, because network policies admit a new pod with a delay.
ask_kubernetes() {
  local host=$KUBERNETES_SERVICE_HOST
  [[ $host != *:* ]] || host=[$host]
  request --max-time 20 --retry 3 --retry-connrefused --cacert $ACCOUNT_DIR/ca.crt \
    --header @<(echo "Authorization: Bearer $(<$ACCOUNT_DIR/token)") \
    "https://$host:$KUBERNETES_SERVICE_PORT$1?pretty=true"
}

# field KEY: prints the first value of KEY in that object, if any. The value must have no comma and no space.
field() {
  if [[ $body =~ " \"$1\": "\"?([^\",[:space:]]*) ]]; then echo "${BASH_REMATCH[1]}"; fi
}

host_of() {
  if [ "$1" = "${POD_NAME:-}" ]; then echo 127.0.0.1; else echo "$1.$DOMAIN"; fi
}

# probe POD PATH: like the kubelet, sends no secret and verifies no certificate. It thus works while either is replaced.
probe() {
  request --insecure "$SCHEME://$(host_of "$1"):9644$2"
  [ "$status" = 200 ]
}

# ask POD PATH: with TLS, verifies the node and sends the metrics token.
ask() {
  if [ "$SCHEME" = https ]; then
    request --cacert $TLS_DIR/ca.pem --header @<(echo "Authorization: Bearer $(<$TLS_DIR/metrics.token)") \
      --connect-to "::$(host_of "$1"):" "https://corelog-node:9644$2"
  else
    request "http://$(host_of "$1"):9644$2"
  fi
  [ "$status" = 200 ]
}

is_degraded() {
  local sample="corelog_broker_degraded[{]broker=\"${1##*-}\",[^ ]* 1"
  probe "$1" /ready && ask "$1" /metrics && [[ $body =~ $sample ]]
}

is_in_sync() {
  probe "$1" '/ready?in-sync=1' || { $ALLOW_DEGRADED && is_degraded "$1"; }
}

# await_in_sync COUNT: waits about 20 seconds for one pass in which the first COUNT pods are all in sync. Otherwise
# prints the reason and the overrides.
await_in_sync() {
  local deadline=$((SECONDS + 20)) id=0 override=allowUnhealthy
  while [ $id -lt "$1" ]; do
    if is_in_sync "$NAME-$id"; then
      id=$((id + 1))
    elif [ $SECONDS -lt $deadline ]; then
      id=0
      sleep 2
    else
      if is_degraded "$NAME-$id"; then override=allowDegraded; fi
      ask "$NAME-$id" '/ready?in-sync=1' || true
      [ "$status" != 000 ] || body+="; if the pod runs, check that no network policy blocks port 9644"
      echo "$NAME-$id is not in sync ($body). Repair that pod, or set updateStrategy=OnDelete and replace the pods" \
        "yourself. To continue at the risk of an outage, set safety.$override=true."
      return 1
    fi
  done
}
