#!/usr/bin/env bash
# Checks the files in server/deploy/monitoring with promtool, and against a real Prometheus that scrapes three nodes with
# traffic, a lagging group and a mirror. Unpacks Debian's prometheus package unless `prometheus` and `promtool` are on
# the PATH.
#   BROKER        broker binary (the release build)
#   CLUSTER_PORT  first of 100 ports (24700)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
# A symbolic link would break every copy of the chart.
for file in alerts.yml dashboard.json; do
  cmp "$ROOT"/server/deploy/{,helm/}monitoring/$file || { echo "copy $file to server/deploy/helm/monitoring"; exit 1; }
done
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/prometheus.sh"
source "$ROOT/scripts/lib/binaries.sh"
use_binary BROKER corelog release
export CLUSTER_PORT=${CLUSTER_PORT:-24700}
exec "$PYTHON" "$ROOT/scripts/check/monitoring.py"
