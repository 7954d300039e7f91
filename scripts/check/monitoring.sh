#!/usr/bin/env bash
# Checks the files in server/deploy/monitoring with promtool, and against a real Prometheus that scrapes three nodes
# with traffic, a lagging group, a mirror and a remote store: healthy, with the store down, with a slow broker, and with
# one, two and three nodes down. Unpacks Debian's prometheus package unless `prometheus` and `promtool` are on the PATH.
# First checks which Unix users can read the metrics on loopback, which needs root or sudo.
#   BROKER  broker binary (the release build)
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
as_root=(); [ "$(id -u)" = 0 ] || as_root=(sudo env "BROKER=$BROKER" "PYTHONPATH=$PYTHONPATH" PYTHONDONTWRITEBYTECODE=1)
"${as_root[@]}" "$PYTHON" "$ROOT/scripts/check/monitoring_access.py"
exec "$PYTHON" "$ROOT/scripts/check/monitoring.py"
