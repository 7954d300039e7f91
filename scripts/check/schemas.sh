#!/usr/bin/env bash
# Checks the schema registry with Confluent's serializers for Python and JavaScript, and with franz-go's client.
# Usage: scripts/check/schemas.sh [CHECK...]   (default: single cluster)
#   single   each client registers, writes and reads evolving schemas with references, in all three formats;
#            an incompatible change is refused, and a topic with validation rejects a wrong id
#   cluster  the same clients on three nodes, through a kill -9 of the leader of _schemas during registrations
#   upgrade  the ids of release 0.1.0 keep their texts, their decoding and their producers
# Installs the clients from their package registries, beside those of the other checks.
#   BROKER         broker binary (the release build)
#   BROKER_0_1_0   the binary of release 0.1.0 (built once from this repository's history)
#   INTEROP_CACHE  cache directory for the JavaScript and Go clients ($XDG_CACHE_HOME/corelog-interop)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
HERE=$ROOT/scripts/check/schemas
CACHE=${INTEROP_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/corelog-interop}
source "$ROOT/scripts/lib/steps.sh"
install_missing python3:python3-venv node:nodejs npm:npm go:golang-go
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release
if [[ " $* " == *" upgrade "* ]]; then use_release 0.1.0; fi

NODE_CLIENT=@confluentinc/schemaregistry@1.10.1
# The packages that its serializers import. Its other dependencies are large SDKs of key management services.
NODE_PACKAGES=(@bufbuild/protobuf@2.17.0 @criteria/json-schema@0.10.0 @criteria/json-schema-validation@0.10.0
  @hapi/boom@10.0.1 ajv@8.21.0 async-mutex@0.5.0 avsc@5.7.9 axios@1.23.0 axios-retry@4.5.0
  json-stringify-deterministic@1.0.16 lru-cache@10.4.3 simple-oauth2@5.1.0 uuid@11.1.1 validator@13.15.35)

digest() { sha256sum | cut -c1-16; }
NODE_DIR=$CACHE/node-serializers-$(digest <<<"$NODE_CLIENT ${NODE_PACKAGES[*]}")
FRANZ=$CACHE/franz-registry-$(cat "$HERE/franz/"* | digest)

install_python() { source "$ROOT/scripts/lib/python-serializers.sh"; }
install_node() {
  [ ! -f "$NODE_DIR/.complete" ] || return 0
  local client=$NODE_DIR/node_modules/${NODE_CLIENT%@*}
  rm -rf "$NODE_DIR"; mkdir -p "$NODE_DIR"
  npm install --prefix "$NODE_DIR" --silent --no-audit --no-fund --ignore-scripts "${NODE_PACKAGES[@]}"
  mkdir -p "$client"
  (cd "$NODE_DIR" && tar -xzf "$(npm pack --silent "$NODE_CLIENT")" -C "$client" --strip-components 1)
  touch "$NODE_DIR/.complete"
}
install_go() { [ -x "$FRANZ" ] || (cd "$HERE/franz" && go build -buildvcs=false -o "$FRANZ" .); }

installers=()
for language in python node go; do "install_$language" & installers+=($!); done
for installer in "${installers[@]}"; do wait "$installer"; done

export FRANZ NODE_PATH=$NODE_DIR/node_modules
"$PYTHON" -u "$HERE/run.py" "$@"
