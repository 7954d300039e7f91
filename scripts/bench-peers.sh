#!/usr/bin/env bash
# Runs the published comparison with Apache Kafka, RabbitMQ, ActiveMQ and NATS JetStream, and draws its report.
#
# scripts/bench-peers.sh [OPTION...] [pipelines single fetch paper cluster]
#   --help lists the options, and scripts/README.md explains the sections and the results.
#
# Needs Python 3.11 with venv, a JDK (17 or later) and Maven. Installing the peers of `paper` also needs Go and
# micromamba. The peers are installed once, without root, in $XDG_CACHE_HOME/corelog-bench/peers.
# BROKER, LOADGEN and BENCH_BIN are as for scripts/bench.sh.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/.." && pwd)
MATPLOTLIB=3.11.2
VENV=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-bench/peers/matplotlib-$MATPLOTLIB
if ! [ -f "$VENV/.complete" ]; then
  python3 -m venv --clear "$VENV"
  "$VENV/bin/pip" install --quiet --disable-pip-version-check "matplotlib==$MATPLOTLIB"
  touch "$VENV/.complete"
fi
PYTHONPATH=$ROOT/scripts/bench:$ROOT/scripts/lib exec "$VENV/bin/python" -B -m peers "$@"
