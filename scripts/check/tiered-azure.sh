#!/usr/bin/env bash
# Checks tiered storage against Azurite, Microsoft's emulator of Azure Blob Storage: upload, reads, a wrong key or
# container, SAS tokens, a restore, and a purge of two pages. Installs Azurite with npm.
#   BROKER  broker binary (the release build)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/binaries.sh"
# Version 3.37 needs Node 22.
VERSION=3.35.0
AZURITE=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-azurite-$VERSION
if ! [ -x "$AZURITE/node_modules/.bin/azurite-blob" ]; then
  mkdir -p "$AZURITE"
  npm install --loglevel error --no-audit --no-fund --ignore-scripts --prefix "$AZURITE" "azurite@$VERSION"
fi
PATH=$AZURITE/node_modules/.bin:$PATH
use_binary BROKER corelog release
exec "$PYTHON" "$ROOT/scripts/check/tiered_store.py" "$BROKER" azurite
