# Finds the binaries under test. Sets TARGET to Cargo's target directory. Needs ROOT.
TARGET=$(cd "$ROOT" && realpath -m "${CARGO_TARGET_DIR:-target}")

# use_binary VARIABLE NAME PROFILE...: exports VARIABLE as the absolute path of the program NAME. A variable that is
# already set keeps its program. Otherwise, the first profile that has been built provides it. Exits if it is missing.
# For example: use_binary BROKER corelog release debug
use_binary() {
  local path=${!1:-} profile
  for profile in "${@:3}"; do
    if [ -z "$path" ] && [ -x "$TARGET/$profile/$2" ]; then path=$TARGET/$profile/$2; fi
  done
  if [ -z "$path" ]; then
    echo "$TARGET/$3/$2 was not found; set $1, or run: cargo build --profile $3 -p corelog -p corelog-loadgen" >&2
    exit 1
  fi
  path=$(type -P "$path") || { echo "$1 is ${!1}; expected an executable file" >&2; exit 1; }
  export "$1=$(realpath --no-symlinks "$path")"
}

# Exports BROKER. Unless BROKER is already set, first brings the release build up to date.
build_broker() {
  [ -n "${BROKER:-}" ] || (cd "$ROOT" && "${CARGO:-cargo}" build --release --quiet --package corelog) || exit 1
  use_binary BROKER corelog release
}
