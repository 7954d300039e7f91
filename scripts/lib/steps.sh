# Step runner, sourced by ci.sh and nightly.sh. The step `some-name` is the function `step_some_name`. A step that
# is a path below scripts is the call `run_checks PATH`.
#
# A step runs in a subshell under `set -e`. Every non-zero status is a failure. A failure does not stop later steps.
# Do not call the run_* functions in a condition or an `&&` list: Bash ignores `set -e` there.

export CARGO=${CARGO:-cargo}
STEP_DIR=$(mktemp -d) || exit 1
STEPS=()
trap 'rm -rf "$STEP_DIR"' EXIT

# Prints the CPU seconds that the finished children of this shell have used. `times` must not run in a subshell.
print_children_cpu_seconds() {
  times >"$STEP_DIR/times.$BASHPID"
  awk -F '[ms ]' 'NR == 2 { printf "%d\n", 60 * ($1 + $4) + $2 + $5 }' "$STEP_DIR/times.$BASHPID"
}

# step_file NAME: prints the path of the file with the result of that step.
step_file() { echo "$STEP_DIR/${1//\//-}"; }

# run_steps NAME...: runs the steps in order and records each result.
run_steps() {
  local name start status result cpu
  for name in "$@"; do
    STEPS+=("$name")
    echo "=== $name"
    start=$SECONDS
    (
      (set -e; if [[ $name == scripts/* ]]; then run_checks "$name"; else "step_${name//-/_}"; fi)
      status=$?
      print_children_cpu_seconds >"$(step_file "$name").cpu"
      exit "$status"
    )
    status=$?
    read -r cpu <"$(step_file "$name").cpu"
    case $status in
      0) result=passed ;;
      124) result="FAILED (timed out)" ;;
      *) result="FAILED (status $status)" ;;
    esac
    echo "$((SECONDS - start)) $cpu $result" >"$(step_file "$name")"
    echo "=== $name: $result after $((SECONDS - start)) s"
  done
}

# run_steps_in_background NAME...: like run_steps, at the lowest CPU priority. `report` prints their output.
run_steps_in_background() {
  STEPS+=("$@")
  (renice -n 19 -p "$BASHPID" >/dev/null; run_steps "$@") >"$STEP_DIR/$1.background" 2>&1 &
}

# Repeats the first 40 lines that each failed test has printed, since a CI service may keep only the end of a log.
print_test_failures() {
  find "$STEP_DIR" -name 'test-output.*' -exec awk '
    /^---- .* ----$/ { left = 40 }
    /^failures:$/ { left = 0 }
    left-- > 0 { print substr($0, 1, 1000) }' {} +
}

# Waits for the background steps and prints a table of all steps. Succeeds only if every step passed.
report() {
  local name seconds cpu result failed=0
  wait
  for name in "${STEPS[@]}"; do [ ! -f "$STEP_DIR/$name.background" ] || cat "$STEP_DIR/$name.background"; done
  print_test_failures
  printf '\n%8s %12s  %-24s %s\n' seconds 'CPU seconds' result step
  for name in "${STEPS[@]}"; do
    seconds=- cpu=- result="FAILED (did not finish)"
    [ ! -f "$(step_file "$name")" ] || read -r seconds cpu result <"$(step_file "$name")"
    [ "$result" = passed ] || failed=$((failed + 1))
    printf '%8s %12s  %-24s %s\n' "$seconds" "$cpu" "$result" "$name"
  done
  printf '%8s %12s  %-24s %s\n' "$SECONDS" '' "$((${#STEPS[@]} - failed)) passed, $failed failed" "total elapsed"
  [ "$failed" = 0 ]
}

# test_unprivileged ARGUMENT...: `cargo test`, with the test binaries run by an ordinary user under the usual limits.
# Ends with a table of the CPU time per crate and per test binary. TEST_WRAPPER, if set, is a command that runs cargo.
test_unprivileged() {
  local status=0
  local runner="target.'cfg(unix)'.runner = ['scripts/lib/cpu-time.sh', '$PWD/scripts/check/unprivileged.sh']"
  local log=$STEP_DIR/cpu-time.$BASHPID
  local output=$STEP_DIR/test-output.$BASHPID
  : >"$log"
  # A pipeline would wait for every process that a failed test has left behind.
  CPU_TIME_LOG=$log RUSTC_WRAPPER=$PWD/scripts/lib/cpu-time.sh \
    ${TEST_WRAPPER:+"$TEST_WRAPPER"} "$CARGO" test --config "$runner" "$@" > >(tee -a "$output") 2>&1 || status=$?
  printf '\n%12s  %-14s %s\n' 'CPU seconds' activity package/target
  awk '{ sum[sprintf("%-14s %s", $3, $4)] += $1 + $2 } END { for (key in sum) printf "%12d  %s\n", sum[key], key }' \
    "$log" | sort -rn
  return "$status"
}

# install_missing COMMAND:PACKAGE...: installs the Debian package of each command that is not on the PATH.
install_missing() {
  local entry packages=() sudo=()
  for entry in "$@"; do command -v "${entry%%:*}" >/dev/null || packages+=("${entry#*:}"); done
  [ ${#packages[@]} -gt 0 ] || return 0
  [ "$(id -u)" = 0 ] || sudo=(sudo)
  "${sudo[@]}" apt-get update -qq
  "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "${packages[@]}"
}
