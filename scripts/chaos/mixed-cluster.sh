#!/usr/bin/env bash
# Upgrades three nodes of the real release 0.1.0 under load: the procedure `upgrade` of rolling.sh. While the cluster
# has both builds, a node is killed and rolled back. After `corelog cluster upgrade`, 0.1.0 must refuse to start.
# Fails if an acknowledged record or a committed transaction is lost or duplicated.
#   BROKER        the binary under test (builds and uses the release build)
#   BROKER_0_1_0  the binary of release 0.1.0 (built once from this repository's history)
#   NEW_FLAGS     flags that only the binary under test gets, such as '--set KEY=VALUE'
#   MIN_LEVEL     the lowest corelog.version that the finalized cluster may have (2)
#   MIXED_TEST, CLUSTER_PORT, CLUSTER_SET, CLUSTER_FLAGS, CLUSTER_NET  as in rolling.sh and cluster.sh
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
source "$ROOT/scripts/lib/binaries.sh"
source "$ROOT/scripts/lib/releases.sh"
use_broker_0_1_0
OLD=$BROKER_0_1_0 MIN_LEVEL=${MIN_LEVEL:-2} exec "$ROOT/scripts/chaos/rolling.sh" upgrade
