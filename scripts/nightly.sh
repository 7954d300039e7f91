#!/usr/bin/env bash
# The checks that take too long for ci.sh. A full run takes several hours and should have the machine to itself.
# A step that cannot run fails. Many steps need root or micromamba, and `advisories` needs github.com.
# Each file or folder of checks with the marker `nightly` is a step, such as scripts/chaos/test_kill9.py.
#   scripts/nightly.sh           run all steps
#   scripts/nightly.sh STEP...   run the named steps
#   scripts/nightly.sh --list    list the steps
# Environment (defaults in parentheses):
#   FIRST_SEED     first seed of each search (the Unix time multiplied by a million, which no earlier run has used)
#   NODE_SEEDS     seeds per single-node simulation test (1000)
#   CLUSTER_SEEDS  seeds per cluster simulation test (100)
#   COMBINED_SEEDS seeds of the workload that combines all features (1000)
#   MIRROR_SEEDS   seeds of that workload on a cluster and its mirror (500)
#   SCHEMA_SEEDS   seeds of the schema registry's workload (300)
#   HTTP_REQUESTS  generated requests to the HTTP API (10000)
#   FUZZ_SECONDS   duration of each fuzz target (600)
#   SOAK_HOURS     duration of the soak test (2)
#   ARCHIVE        existing release archive for the soak test (a new one from server/deploy/build.sh)
#   BROKER, LOADGEN, OLD_BROKER   existing binaries for the checks; see scripts/conftest.py
#   PROFILE        Cargo profile of the new builds (release; for packages, release-lto)
#   CARGO          cargo command (cargo)
set -uo pipefail
cd "$(dirname "$0")/.." || exit 1
ROOT=$PWD
source scripts/lib/steps.sh
source scripts/lib/conda.sh
source scripts/lib/binaries.sh
unset CARGO_INCREMENTAL
export REQUIRE_IO_URING=1
FIRST_SEED=${FIRST_SEED:-$(date +%s)000000}

NAMED_STEPS=(deny advisories check models default-tests strict-tests release-checks
  planted-bugs node-seeds log-seeds protocol-seeds
  uneven-seeds cluster-seeds combined-seeds mirror-seeds schema-seeds gray-matrix large-failover requests http-requests
  fuzz many-cpus no-io-uring workflows)
# The checks write up to 7 GB with direct I/O, and /tmp may be a tmpfs.
export TMPDIR=${TMPDIR:-/var/tmp}

list_steps() {
  printf '%s\n' "${NAMED_STEPS[@]}"
  scripts/test.sh --collect-only -qq -m nightly | sed -n 's/::.*//p' | cut -d / -f 1-3 | uniq
}
# run_checks PATH: the step of a file or folder of checks.
run_checks() {
  if [[ $1 == scripts/chaos/soak && -z ${ARCHIVE:-} ]]; then
    OUT=$STEP_DIR/soak-packages server/deploy/build.sh tar
    ARCHIVE=$(echo "$STEP_DIR"/soak-packages/corelog-*.tar.gz)
    export ARCHIVE
  fi
  scripts/test.sh -m nightly -rP --seed "$FIRST_SEED" "$1"
}
cargo_deny() {
  # An optimized build of cargo-deny takes longer than it saves.
  command -v cargo-deny >/dev/null || "$CARGO" install --locked --quiet --debug cargo-deny
  "$CARGO" deny check --hide-inclusion-graph "$@"
}
# cargo_test CARGO_ARGUMENT... -- FILTER...: runs the matching tests of both tiers in the profile `sim`, and fails if
# there are none. A workload is run once, by its short test with the count in SEEDS.
cargo_test() {
  "$CARGO" test --profile sim --workspace --no-fail-fast "$@" --include-ignored --skip ci_seeds:: |
    tee "$STEP_DIR/test.log"
  grep -q '^running [1-9]' "$STEP_DIR/test.log" || { echo "no test matches: $*"; return 1; }
}
# search COUNT CARGO_ARGUMENT... -- FILTER...: runs COUNT new seeds of the matching tests.
search() { SEED=$FIRST_SEED SEEDS=$1 cargo_test "${@:2}"; }
# Prints the command that repeats each failed step with the same seeds.
print_repeat_commands() {
  local name settings=
  for name in FIRST_SEED {NODE,CLUSTER,COMBINED,MIRROR,SCHEMA}_SEEDS {HTTP_,}REQUESTS SOAK_HOURS; do
    settings+=${!name:+$name=${!name} }
  done
  printf '\nTo repeat a failed step, check out commit %s and run:\n' "$(git describe --always --dirty --exclude '*')"
  for name in "${STEPS[@]}"; do
    grep -qs ' passed$' "$(step_file "$name")" || echo "  ${settings}scripts/nightly.sh $name"
  done
  echo "To repeat one seed of a test: SEED=NUMBER cargo test --workspace --profile sim -- --include-ignored TEST"
}
test_both_tiers() { test_unprivileged --profile sim --workspace --no-fail-fast -- --include-ignored --skip manual_; }

step_deny() { cargo_deny bans licenses sources; }
step_advisories() { cargo_deny advisories; }
step_workflows() {
  # actionlint checks the commands of a workflow only if it finds shellcheck.
  install_missing shellcheck:shellcheck
  install_from_conda actionlint actionlint
  actionlint
}
# ci.sh compiles the crates only with the features that the tests enable.
step_check() { "$CARGO" check --workspace; }
# The README's command without the settings of ci.sh.
step_default_tests() { test_unprivileged --workspace; }
step_models() { scripts/check/models.sh; }
# In an optimized build, the limits on CPU time are not scaled.
step_strict_tests() { test_both_tiers; }
# The checks of ci.sh, on the release build.
step_release_checks() {
  cargo_build -p corelog -p corelog-loadgen
  export PROFILE=${PROFILE:-release}
  scripts/check/planted-absent.sh "$(profile_dir "$PROFILE")/corelog"
  # The control run of test_flush_count.py needs a test build, in which a flush can be switched off.
  "$CARGO" test --workspace --test process --no-run
  FAULTY_BROKER=$TARGET/debug/corelog scripts/ci.sh packages checks measuring-checks
}
step_planted_bugs() { cargo_test --features planted -- planted; }
step_node_seeds() { search "${NODE_SEEDS:-1000}" --test simulation -- node_seeds::; }
step_log_seeds() { search 130 --test integration -- logs_match_reference_model; }
step_protocol_seeds() {
  search 500 --test integration -- exactly_one_cluster_is_bootstrapped acknowledged_changes_survive_faults \
    committed_records_survive_faults
}
step_uneven_seeds() { search 16 --test simulation -- uneven::; }
step_cluster_seeds() { search "${CLUSTER_SEEDS:-100}" --test simulation -- cluster_seeds::; }
step_combined_seeds() {
  search "${COMBINED_SEEDS:-1000}" --test simulation -- features_work_in_combination
}
step_mirror_seeds() {
  search "${MIRROR_SEEDS:-500}" --test simulation -- mirror_takes_over mirror_survives \
    random_bytes_in_responses random_transactions_with_gaps
}
step_schema_seeds() { search "${SCHEMA_SEEDS:-300}" --test simulation -- registries_never_give; }
step_gray_matrix() { cargo_test --test simulation -- replicated::gray:: --nocapture; }
step_large_failover() { cargo_test --test simulation -- 300_000_partitions; }
step_http_requests() {
  REQUESTS=${HTTP_REQUESTS:-10000} SEED=$FIRST_SEED \
    cargo_test --test process -- generated_http_requests
}
step_requests() { REQUESTS=${REQUESTS:-100000} SEED=$FIRST_SEED cargo_test --test process -- generated_requests; }
step_fuzz() { install_missing c++:g++; scripts/check/fuzz.sh "${FUZZ_SECONDS:-600}"; }
step_many_cpus() {
  install_missing cc:gcc setpriv:util-linux
  cc -shared -fPIC scripts/check/many-cpus.c -o "$STEP_DIR/many-cpus.so"
  CPUS=16 RUST_TEST_THREADS=16 TEST_PRELOAD=$STEP_DIR/many-cpus.so test_both_tiers
}
step_no_io_uring() {
  unset REQUIRE_IO_URING
  TEST_WRAPPER=scripts/check/without-io-uring.py test_both_tiers
}

case ${1:-} in
  '') steps=$(list_steps) && mapfile -t all <<<"$steps" && set -- "${all[@]}" || exit 1 ;;
  --list) list_steps; exit ;;
  -h | --help) sed -n '2,/^set /{/^#/s/^# \?//p}' scripts/nightly.sh; exit ;;
esac
for name in "$@"; do
  [[ " ${NAMED_STEPS[*]} " == *" $name "* || $name == scripts/* && -e $name ]] ||
    { echo "unknown step '$name'; scripts/nightly.sh --list names the steps" >&2; exit 2; }
done
echo "FIRST_SEED=$FIRST_SEED"
run_steps "$@"
report || { print_repeat_commands; exit 1; }
