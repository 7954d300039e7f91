# Finds and builds the binaries under test. Sets TARGET to Cargo's target directory. Needs ROOT.
# The variable PROFILE names a Cargo profile, such as `quick`, which replaces the default profile of every script.
TARGET=$(cd "$ROOT" && realpath -m "${CARGO_TARGET_DIR:-target}")

# profile_dir PROFILE: prints the folder in which Cargo puts the programs of that profile.
profile_dir() { if [ "$1" = dev ]; then echo "$TARGET/debug"; else echo "$TARGET/$1"; fi; }

# use_binary VARIABLE NAME DEFAULT_PROFILE...: exports VARIABLE as the absolute path of the program NAME. A variable
# that is already set keeps its program. Otherwise PROFILE provides the program, or else the first default profile that
# has been built. Exits if the program is missing.
# For example: use_binary BROKER corelog release dev
use_binary() {
  local path=${!1:-} profile profiles=("${@:3}")
  [ -z "${PROFILE:-}" ] || profiles=("$PROFILE")
  for profile in "${profiles[@]}"; do
    if [ -z "$path" ] && [ -x "$(profile_dir "$profile")/$2" ]; then path=$(profile_dir "$profile")/$2; fi
  done
  if [ -z "$path" ]; then
    echo "$(profile_dir "${profiles[0]}")/$2 was not found; set $1, or run:" \
      "cargo build --profile ${profiles[0]} -p corelog -p corelog-loadgen" >&2
    exit 1
  fi
  path=$(type -P "$path") || { echo "$1 is ${!1}; expected an executable file" >&2; exit 1; }
  export "$1=$(realpath --no-symlinks "$path")"
}

# cargo_build ARGUMENT...: runs `cargo build` with PROFILE, or else with `release`. Exits if the build fails.
cargo_build() { (cd "$ROOT" && "${CARGO:-cargo}" build --profile "${PROFILE:-release}" --quiet "$@") || exit 1; }

# Exports BROKER. Unless BROKER is already set, first brings its build up to date.
build_broker() {
  [ -n "${BROKER:-}" ] || cargo_build -p corelog
  use_binary BROKER corelog release
}

# Like build_broker, and also exports LOADGEN, which by default is in the broker's folder.
build_broker_and_loadgen() {
  [ -n "${BROKER:-}" ] || cargo_build -p corelog -p corelog-loadgen
  use_binary BROKER corelog release
  [ ! -x "${BROKER%/*}/loadgen" ] || LOADGEN=${LOADGEN:-${BROKER%/*}/loadgen}
  use_binary LOADGEN loadgen release
}

# use_release VERSION: exports the broker of an earlier release, for example as BROKER_0_2_0 for 0.2.0. Unless that
# variable is already set, saved-build.sh provides the program.
use_release() {
  local variable=BROKER_${1//./_} folder
  if [ -z "${!variable:-}" ]; then
    folder=$("$ROOT/scripts/saved-build.sh" "$1") || exit 1
    export "$variable=$folder/corelog"
  fi
  use_binary "$variable" corelog release
}
