#!/usr/bin/env bash
# The checks that take too long for ci.sh. A full run takes several hours and should have the machine to itself.
# A step that cannot run fails. `faults`, `gray`, `planned-moves`, `outages`, `relaxed`, `machines`, `deploy`,
# `docker`, `kubernetes` and `soak` need root, and `advisories` needs github.com.
# `deploy`, `docker`, `kubernetes`, `workflows` and `soak` need micromamba.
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
#   BROKER         existing broker binary for flink, burrow, mirror, mixed-cluster, acl-ranges and the emulated x86-64
#                  machines (a new build)
#   BROKER_0_1_0   binary of release 0.1.0, for mirror and mixed-cluster (built once from this repository's history)
#   BROKER_0_2_0   the same for release 0.2.0, for mixed-cluster
#   BROKER_0_3_0   the same for release 0.3.0
#   PROMOTIONS     promotions with a killed node in the step `mirror` (30)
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

ALL_STEPS=(deny advisories check models default-tests strict-tests release-scripts
  planted-bugs node-seeds log-seeds protocol-seeds
  uneven-seeds cluster-seeds combined-seeds mirror-seeds schema-seeds gray-matrix large-failover requests http-requests
  http-api fuzz faults kill9 kill-streams flink burrow mirror rolling mixed-cluster acl-ranges storms gray power-cut
  large-machines old-kernel aarch64 machines many-cpus no-io-uring epoll log-cleanup redpanda tiered-azure cli explain
  planned-moves outages relaxed avro-compatibility workflows deploy docker kubernetes soak)

build_release() { cargo_build -p corelog -p corelog-loadgen; }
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
  for name in FIRST_SEED {NODE,CLUSTER,COMBINED,MIRROR,SCHEMA}_SEEDS {HTTP_,}REQUESTS PROMOTIONS SOAK_HOURS; do
    settings+=${!name:+$name=${!name} }
  done
  printf '\nTo repeat a failed step, check out commit %s and run:\n' "$(git describe --always --dirty --exclude '*')"
  for name in "${STEPS[@]}"; do
    grep -qs ' passed$' "$STEP_DIR/$name" || echo "  ${settings}scripts/nightly.sh $name"
  done
  echo "To repeat one seed of a test: SEED=NUMBER cargo test --workspace --profile sim -- --include-ignored TEST"
}
test_both_tiers() { test_unprivileged --profile sim --workspace --no-fail-fast -- --include-ignored --skip manual_; }
# Installs the tools that power-cut.py needs, and sets PYTHON and BROKER.
prepare_emulator() {
  install_missing qemu-system-x86_64:qemu-system-x86 gcc:gcc strip:binutils cpio:cpio depmod:kmod \
    xz:xz-utils mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs python3:python3-venv
  source scripts/lib/python-client.sh
  build_broker
}
# emulate STATUS ARGUMENT...: runs power-cut.py, which must exit with STATUS.
emulate() {
  local status=0
  echo "--- power-cut.py ${*:2}"
  timeout 3600 "$PYTHON" scripts/chaos/power-cut.py "$BROKER" "${@:2}" || status=$?
  [ "$status" = "$1" ] || { echo "power-cut.py exited with status $status; expected $1"; return 1; }
}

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
# The script steps of ci.sh, on the release build.
step_release_scripts() {
  build_release
  export PROFILE=${PROFILE:-release}
  scripts/check/planted-absent.sh "$(profile_dir "$PROFILE")/corelog"
  # The control run of flush-count.sh needs a test build, in which a flush can be switched off.
  "$CARGO" test --workspace --test process --no-run
  FAULTY_BROKER=$TARGET/debug/corelog scripts/ci.sh packages scripts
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
step_http_api() { build_release; SEED=$FIRST_SEED scripts/check/http-api.sh; }
step_requests() { REQUESTS=${REQUESTS:-100000} SEED=$FIRST_SEED cargo_test --test process -- generated_requests; }
step_fuzz() { install_missing c++:g++; scripts/check/fuzz.sh check; scripts/check/fuzz.sh "${FUZZ_SECONDS:-600}"; }
step_faults() {
  install_missing mkfs.ext4:e2fsprogs losetup:mount
  build_release
  scripts/chaos/faults/run.sh | tee "$STEP_DIR/faults.log"
  if grep -q '^faults: .* skipped' "$STEP_DIR/faults.log"; then return 77; fi
}
step_kill9() { build_release; scripts/chaos/kill9.sh; }
step_kill_streams() { build_release; scripts/chaos/kill-streams.sh; PROTOCOL=streams scripts/chaos/kill-streams.sh; }
step_flink() { scripts/chaos/flink.sh; }
step_burrow() { scripts/chaos/burrow.sh; }
step_mirror() {
  install_missing javac:default-jdk-headless mvn:maven go:golang-go node:nodejs npm:npm
  SEED=$FIRST_SEED scripts/chaos/mirror.sh
}
step_rolling() { build_release; scripts/chaos/rolling.sh restart replace-disks; }
step_mixed_cluster() {
  install_missing cc:gcc
  scripts/chaos/mixed-cluster.sh
  OLD_RELEASE=0.2.0 scripts/chaos/mixed-cluster.sh
  OLD_RELEASE=0.1.0 CPUS=16 NODE_FLAGS='--memory 2GiB --journal-iops 1500' scripts/chaos/mixed-cluster.sh
  scripts/check/schemas.sh upgrade
}
step_acl_ranges() {
  install_missing java:default-jdk-headless mvn:maven ip:iproute2 unshare:util-linux
  scripts/security/acl-ranges.sh
}
step_storms() { install_missing ip:iproute2 unshare:util-linux; scripts/chaos/storms.sh; }
step_gray() {
  install_missing ip:iproute2 nft:nftables unshare:util-linux mkfs.ext4:e2fsprogs
  JOBS=${JOBS:-3} RETURN=1 scripts/chaos/gray.sh
}
step_planned_moves() {
  install_missing ip:iproute2 nft:nftables unshare:util-linux curl:curl javac:default-jdk-headless mvn:maven go:golang-go
  scripts/chaos/planned-moves.sh
}
step_outages() {
  install_missing ip:iproute2 nft:nftables unshare:util-linux java:default-jdk-headless mvn:maven go:golang-go
  scripts/chaos/outages.sh
}
step_relaxed() { install_missing unshare:util-linux mkfs.xfs:xfsprogs; scripts/chaos/relaxed.sh; }
step_machines() {
  install_missing ip:iproute2 nft:nftables unshare:util-linux mkfs.ext4:e2fsprogs mkfs.xfs:xfsprogs
  scripts/check/machines.sh
}
step_power_cut() {
  local failed=0
  prepare_emulator
  emulate 0 --cuts 10 --fs ext4 || failed=1
  emulate 0 --cuts 10 --fs xfs --sector 4096 --kernel 6.12 || failed=1
  # With lazytime, a power cut loses file times, so recovery must not depend on them.
  emulate 0 --cuts 10 --fs ext4 --mount-options lazytime || failed=1
  emulate 0 --cuts 10 --fs xfs --mount-options lazytime --kernel 6.12 || failed=1
  emulate 0 --cuts 10 -- --memory 512MiB --journal 32MiB --journal-bypass 1B || failed=1
  emulate 0 --cuts 10 --fs xfs -- --memory 512MiB --journal 32MiB --journal-bypass 1B || failed=1
  emulate 0 --cuts 5 -- --memory 512MiB --journal 32MiB --io epoll || failed=1
  emulate 0 --cuts 5 -- --memory 512MiB --journal 32MiB --io epoll --direct-io off || failed=1
  echo "The next run is the control: it must lose or corrupt data."
  emulate 3 --cuts 10 --ignore-flushes || failed=1
  return $failed
}
step_large_machines() {
  local failed=0
  prepare_emulator
  # Linux 6.18 charges io_uring's rings to the locked memory limit. A bare -- selects the broker's default flags.
  emulate 0 --cuts 0 --kernel 6.18 --cpus 16 || failed=1
  emulate 0 --cuts 0 --kernel 6.18 --cpus 32 -- || failed=1
  # Isolated CPUs are missing from the inherited affinity mask.
  emulate 0 --cuts 0 --cpus 4 --boot isolcpus=2,3 -- --cores 2-3 --metadata-cores 1 || failed=1
  # The default journals must fit on the 6 GiB disk.
  emulate 0 --cuts 0 --cpus 16 -- || failed=1
  # Two hardware threads per physical core. The console shows the CPUs that the broker chose.
  emulate 0 --cuts 0 --cpus 16,sockets=2,cores=4,threads=2 --console || failed=1
  return $failed
}
# This kernel is too old for the io_uring backend, so the broker must choose epoll by itself.
step_old_kernel() { prepare_emulator; emulate 0 --cuts 3 --restart --kernel 5.10; }
step_aarch64() {
  local failed=0 arm_broker
  prepare_emulator
  install_missing aarch64-linux-gnu-gcc:gcc-aarch64-linux-gnu aarch64-linux-gnu-gcc:libc6-dev-arm64-cross \
    qemu-aarch64:qemu-user qemu-system-aarch64:qemu-system-arm
  scripts/check/aarch64.sh | tee "$STEP_DIR/aarch64.log"
  arm_broker=$(tail -n 1 "$STEP_DIR/aarch64.log")
  # The x86-64 broker and the AArch64 broker take turns on one disk.
  for io in uring epoll; do
    local flags=(--memory 512MiB --journal 32MiB --io "$io")
    emulate 0 "$arm_broker" --cuts 3 --restart -- "${flags[@]}" || failed=1
    emulate 0 "$arm_broker" --cuts 3 --restart --kernel 6.12 --pages-16k -- "${flags[@]}" || failed=1
  done
  return $failed
}
step_many_cpus() {
  install_missing cc:gcc setpriv:util-linux
  cc -shared -fPIC scripts/check/many-cpus.c -o "$STEP_DIR/many-cpus.so"
  CPUS=16 RUST_TEST_THREADS=16 TEST_PRELOAD=$STEP_DIR/many-cpus.so test_both_tiers
}
step_no_io_uring() {
  unset REQUIRE_IO_URING
  TEST_WRAPPER=scripts/check/without-io-uring.py test_both_tiers
}
step_epoll() {
  build_release
  export CORELOG_IO=epoll
  scripts/interop/run.sh
  CYCLES=15 scripts/chaos/kill9.sh
  CYCLES=15 CORELOG_DIRECT_IO=off scripts/chaos/kill9.sh
}
step_log_cleanup() { install_missing javac:default-jdk-headless mvn:maven; build_release; scripts/interop/log-cleanup.sh; }
step_redpanda() { scripts/check/redpanda.sh; }
step_tiered_azure() { install_missing node:nodejs npm:npm; scripts/check/tiered-azure.sh; }
step_cli() { install_missing java:default-jdk-headless mvn:maven; build_release; scripts/interop/cli.sh; }
step_explain() { scripts/check/explain.sh; }
step_avro_compatibility() {
  install_missing javac:default-jdk-headless mvn:maven
  SEED=$FIRST_SEED scripts/check/avro-compatibility.sh
}
step_docker() { BROKER='' LOADGEN='' scripts/check/docker.sh; }
step_kubernetes() { build_release; scripts/check/kubernetes.sh; }
step_deploy() { scripts/check/deploy.sh; }
step_soak() {
  if [ -z "${ARCHIVE:-}" ]; then
    OUT=$STEP_DIR/soak-packages server/deploy/build.sh tar
    ARCHIVE=$(echo "$STEP_DIR"/soak-packages/corelog-*.tar.gz)
  fi
  SEED=$FIRST_SEED ARCHIVE=$ARCHIVE scripts/chaos/soak.sh "${SOAK_HOURS:-2}"
}

case ${1:-} in
  '') set -- "${ALL_STEPS[@]}" ;;
  --list) printf '%s\n' "${ALL_STEPS[@]}"; exit ;;
  -h | --help) sed -n '2,/^set /{/^#/s/^# \?//p}' scripts/nightly.sh; exit ;;
esac
for name in "$@"; do
  [[ " ${ALL_STEPS[*]} " == *" $name "* ]] || { echo "unknown step '$name'; expected one of: ${ALL_STEPS[*]}" >&2; exit 2; }
done
echo "FIRST_SEED=$FIRST_SEED"
run_steps "$@"
report || { print_repeat_commands; exit 1; }
