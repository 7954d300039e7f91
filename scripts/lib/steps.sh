# Step runner, sourced by ci.sh and nightly.sh. The step `some-name` is the function `step_some_name`.
#
# A step runs in a subshell under `set -e`. Every non-zero status is a failure, including 77, which the other scripts
# use for "cannot run on this machine". A failure does not stop later steps.
# Do not call the run_* functions in a condition or an `&&` list: Bash ignores `set -e` there.

export CARGO=${CARGO:-cargo}
STEP_DIR=$(mktemp -d) || exit 1
STEPS=()
trap 'rm -rf "$STEP_DIR"' EXIT

# run_steps NAME...: runs the steps in order and records each result.
run_steps() {
  local name start status result
  for name in "$@"; do
    STEPS+=("$name")
    echo "=== $name"
    start=$SECONDS
    (set -e; "step_${name//-/_}")
    status=$?
    case $status in
      0) result=passed ;;
      77) result="FAILED (cannot run on this machine)" ;;
      124) result="FAILED (timed out)" ;;
      *) result="FAILED (status $status)" ;;
    esac
    echo "$((SECONDS - start)) $result" >"$STEP_DIR/$name"
    echo "=== $name: $result after $((SECONDS - start)) s"
  done
}

# run_steps_in_background NAME...: like run_steps, at the lowest CPU priority. `report` prints their output.
run_steps_in_background() {
  STEPS+=("$@")
  (renice -n 19 -p "$BASHPID" >/dev/null; run_steps "$@") >>"$STEP_DIR/background.log" 2>&1 &
}

# Waits for the background steps and prints a table of all steps. Succeeds only if every step passed.
report() {
  local name seconds result failed=0
  wait
  [ ! -f "$STEP_DIR/background.log" ] || cat "$STEP_DIR/background.log"
  printf '\n%-16s %8s  %s\n' step seconds result
  for name in "${STEPS[@]}"; do
    seconds=- result="FAILED (did not finish)"
    [ ! -f "$STEP_DIR/$name" ] || read -r seconds result <"$STEP_DIR/$name"
    [ "$result" = passed ] || failed=$((failed + 1))
    printf '%-16s %8s  %s\n' "$name" "$seconds" "$result"
  done
  printf '%-16s %8s  %s\n' "total elapsed" "$SECONDS" "$((${#STEPS[@]} - failed)) passed, $failed failed"
  [ "$failed" = 0 ]
}

# test_unprivileged ARGUMENT...: `cargo test`, with the test binaries run by an ordinary user under the usual limits.
# TEST_WRAPPER, if set, is a command that runs cargo.
test_unprivileged() {
  ${TEST_WRAPPER:-} "$CARGO" test --config "target.'cfg(unix)'.runner = 'scripts/check/unprivileged.sh'" "$@"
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
