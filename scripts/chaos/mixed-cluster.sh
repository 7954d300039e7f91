#!/usr/bin/env bash
# Upgrades three nodes of a real earlier release under load, as server/docs/upgrading.md describes. Kills nodes of both
# releases, rolls back, finalizes, and restores three copies of the bucket. mixed-cluster/run.py has the steps.
# The load has relaxed topics, transactions, tiering, mirrors and schemas. A reassignment runs through each phase.
# Fails if a record is lost, repeated or reordered, if an application sees an error, if access changes, or if a feature
# is idle on a node. Installs MinIO with micromamba unless `minio` is on the PATH. A failure keeps the logs and the data.
#   BROKER        the binary under test (builds and uses the release build)
#   OLD_RELEASE   the release to upgrade from: 0.1.0, 0.2.0 or 0.3.0 (0.3.0)
#   BROKER_0_3_0  the binary of that release, or BROKER_0_2_0 and so on (built once from this repository's history)
#   NODE_FLAGS    flags for the nodes of the upgraded cluster (--memory 512MiB --journal 64MiB --shards 2)
#   CPUS          the number of CPUs that those nodes see. Needs cc and dynamically linked binaries (the real number)
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/python-client.sh"
source "$ROOT/scripts/lib/minio.sh"
source "$ROOT/scripts/lib/binaries.sh"
build_broker
export OLD_RELEASE=${OLD_RELEASE:-0.3.0}
use_release "$OLD_RELEASE"
exec "$PYTHON" -u "$ROOT/scripts/chaos/mixed-cluster/run.py"
