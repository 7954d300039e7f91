#!/usr/bin/env bash
# Compares Corelog with Apache Kafka, RabbitMQ, ActiveMQ and NATS JetStream, and draws its report.
#
# scripts/bench-peers.sh [OPTION...] [pipelines single fetch paper cluster]
#   --help lists the options, and scripts/README.md explains the sections and the results.
#
# Needs Python 3.11 with venv, a JDK (17 or later) and Maven. Installing the peers of `paper` also needs Go and
# micromamba. The peers are installed once, without root, in $XDG_CACHE_HOME/corelog-bench/peers.
# BROKER, LOADGEN and BENCH_BIN are as for scripts/bench.sh.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/.." && pwd)
source "$ROOT/scripts/lib/matplotlib.sh"
PYTHONPATH=$ROOT/scripts/bench:$ROOT/scripts/lib exec "$PYTHON" -B -m peers "$@"
