#!/usr/bin/env bash
# Checks the protocols of engine/model in all of their states, within bounds, and that each planted error is found.
#   scripts/check/models.sh             all that end within a minute, a quarter of an hour together
#   scripts/check/models.sh quick       those that end within seconds
#   scripts/check/models.sh NAME        a model, one run or one planted error; `list` names them, also those that run by name alone
#   scripts/check/models.sh random NAME a run of the model `replication` by random walks, such as rf3-deep
set -euo pipefail
cd "$(dirname "$0")/../../engine/model"
: "${CARGO:=cargo}"
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/../../target}/model
"$CARGO" build --release --locked --quiet
model=$CARGO_TARGET_DIR/release/corelog-model
case ${1:-all} in
  all | quick) ;;
  *) exec "$model" "$@" ;;
esac
said=$(mktemp)
trap 'rm -f "$said"' EXIT
"$model" replication "${1:-}" >"$said" &
failed=0
for name in truncation compaction founding; do "$model" "$name" "${1:-}" || failed=1; done
wait $! || failed=1
cat "$said"
exit $failed
