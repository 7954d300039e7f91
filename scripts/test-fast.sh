#!/usr/bin/env bash
# Runs the workspace tests except the slow ones, in about two minutes once built. Arguments are passed to the tests.
# `cargo test --workspace` runs everything, from the same build.
set -euo pipefail
cd "$(dirname "$0")/.."

slow=(
  # Simulations of the whole broker over many seeds or injected errors.
  node_seeds:: cluster_seeds:: injection:: uneven:: secured:: replicated:: seeds_are_deterministic
  # Long crash and corruption sweeps of the engine.
  lifecycle:: corruption:: acknowledged_records_survive_crashes acknowledged_changes_survive_faults
  # Tests that build very large state or wait for real timeouts.
  million_partition foreign_or_locked_directory duplicate_node_id
)
exec "${CARGO:-cargo}" test --workspace --tests -- "${slow[@]/#/--skip=}" "$@"
