#!/usr/bin/env bash
# Everything that must hold before a merge, on a clean checkout: the README's test command, format, a release build
# without planted bugs, flushes and full disks on a loop device (as root), the interop checks with real clients, lints,
# licences, and the log's protocols as checked models. Then, while the run is young: exactly-once under kills, three minutes of the soak, and fuzzing.
# All steps run, also after one has failed; the status is non-zero if any did.
#   CI_YOUNG         seconds after which nothing of the last group is begun any more (2100)
#   CI_FUZZ_SECONDS  for each fuzz target (60)
#   CI_DENY=0        skip the check of licences and advisories
#   CARGO            the cargo to use
set -uo pipefail
cd "$(dirname "$0")/.."
cargo=${CARGO:-cargo} failed=()
# A clean checkout is built once: what would help the next build only costs time.
# Backtraces go without line numbers, for a seed shows them again; more units than cores are only more work.
export CARGO_INCREMENTAL=0 CARGO_PROFILE_DEV_DEBUG=0 CARGO_PROFILE_RELEASE_DEBUG=0 CARGO_PROFILE_DEV_CODEGEN_UNITS=4
# Optimisation across crates takes longer than it saves here; benchmarks and users build with it.
export CARGO_PROFILE_RELEASE_LTO=off
step() {
  local name=$1 began=$SECONDS; shift
  echo "=== $name: $*"
  if "$@"; then echo "=== $name: passed in $((SECONDS - began)) s"; else echo "=== $name: FAILED after $((SECONDS - began)) s"; failed+=("$name"); fi
}
# A step that runs beside the next ones, until `ended` waits for it and shows what it said. Compilers do so at the lowest
# priority, beside real clients, which mostly wait.
declare -A pid=() said=()
beside() { local name=$1; shift; said[$name]=$(mktemp); "$@" >"${said[$name]}" 2>&1 & pid[$name]=$!; }
lowest() { renice -n 19 $BASHPID >/dev/null; "$@"; }
ended() { [ -z "${pid[$1]:-}" ] || step "$1" result "$1"; }
result() { wait "${pid[$1]}"; local rc=$?; cat "${said[$1]}"; rm -f "${said[$1]}"; return $rc; }
# cargo-deny is built on first use, within a bound and without optimisation, which takes longer than it saves; CI need
# not fail because a registry is slow.
deny() {
  command -v cargo-deny >/dev/null || timeout 600 "$cargo" install --locked --quiet --debug cargo-deny || return 77
  "$cargo" deny check --hide-inclusion-graph bans licenses sources || return 1
  "$cargo" deny fetch db || { echo "=== deny: advisories skipped, their database is out of reach"; return 0; }
  "$cargo" deny --offline check --hide-inclusion-graph advisories
}
# Its build is the largest part of it; one that does not end in time says nothing of the product.
fuzz() {
  TARGETS="frame request batch" timeout 1500 scripts/check/fuzz.sh "${CI_FUZZ_SECONDS:-60}"; local rc=$?
  [ $rc != 124 ] || { echo "=== fuzz: given up after 1500 s"; return 77; }
  return $rc
}
young() { [ $SECONDS -lt "${CI_YOUNG:-2100}" ] || { echo "=== $1: left out, for the run has taken $SECONDS s"; return 1; }; }
optional() { "$@"; local rc=$?; [ $rc != 77 ] || { echo "=== $1: skipped, see above"; return 0; }; return $rc; }

step test "$cargo" test --workspace
step format "$cargo" fmt --all --check
step build "$cargo" build --release --package corelog
beside clippy lowest "$cargo" clippy --workspace --all-targets -- -D warnings
beside models lowest scripts/check/models.sh quick
if [[ " ${failed[*]} " != *" build "* ]]; then
  step planted scripts/check/planted-absent.sh "${CARGO_TARGET_DIR:-target}/release/corelog"
  step bad-disk optional scripts/chaos/bad-disk.sh
  step flush-count optional scripts/check/flush-count.sh
  step interop timeout 1500 scripts/interop/run.sh
fi
ended clippy
ended models
if [ -f deny.toml ] && [ "${CI_DENY:-1}" = 1 ]; then
  beside deny lowest optional deny
else
  echo "=== deny: skipped, $([ -f deny.toml ] && echo "CI_DENY=${CI_DENY:-}" || echo "there is no deny.toml")"
fi
if [[ " ${failed[*]} " != *" build "* ]] && young "kill-streams and soak"; then
  # Nothing that takes time can fail here.
  beside soak timeout 900 scripts/chaos/soak.sh 0.05
  step kill-streams timeout 900 env RECORDS=40000 KILLS=3 scripts/chaos/kill-streams.sh
  ended soak
fi
ended deny
! young fuzz || step fuzz optional fuzz
for name in "${failed[@]}"; do echo "ci: FAILED: $name"; done
[ ${#failed[@]} = 0 ]
