#!/usr/bin/env bash
# Explores every state of the bounded protocol models in engine/model, and checks that each planted bug is detected.
#   scripts/check/models.sh              all configurations that take under a minute each (15 minutes in total)
#   scripts/check/models.sh quick        only those that take seconds
#   scripts/check/models.sh NAME         one model, configuration or planted bug
#   scripts/check/models.sh list         list all names, including configurations that run only when named
#   scripts/check/models.sh random NAME  random walks through a `replication` configuration, such as rf3-deep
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
output=$(mktemp)
trap 'rm -f "$output"' EXIT
"$model" replication "${1:-}" >"$output" &
failed=0
for name in truncation compaction bootstrap dynamic-quorum handover stopping election relaxed mirroring tiering; do
  "$model" "$name" "${1:-}" || failed=1
done
wait $! || failed=1
cat "$output"
exit $failed
