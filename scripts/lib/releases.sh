# Provides the binaries of earlier releases. Needs ROOT and binaries.sh.
COMMIT_0_1_0=e33df846

# Exports BROKER_0_1_0, the broker of release 0.1.0. Unless that variable is already set, builds the release once from
# the history of this repository, into $XDG_CACHE_HOME/corelog-releases. A shallow clone does not have that history.
use_broker_0_1_0() {
  local cache=${XDG_CACHE_HOME:-$HOME/.cache}/corelog-releases
  local binary=$cache/corelog-0.1.0
  if [ -z "${BROKER_0_1_0:-}" ] && [ ! -x "$binary" ]; then
    if ! git -C "$ROOT" cat-file -e "$COMMIT_0_1_0^{commit}"; then
      echo "commit $COMMIT_0_1_0 of release 0.1.0 was not found; run 'git fetch --unshallow', or set BROKER_0_1_0" >&2
      exit 1
    fi
    echo "building release 0.1.0 into $cache" >&2
    mkdir -p "$cache"
    (
      sources=$(mktemp -d "$cache/build.XXXXXX") || exit 1
      trap 'rm -rf "$sources"' EXIT
      git -C "$ROOT" archive "$COMMIT_0_1_0" | tar -x -C "$sources" &&
        cd "$sources" &&
        CARGO_TARGET_DIR=$sources/target "${CARGO:-cargo}" build --release --locked --quiet --package corelog &&
        mv target/release/corelog "$binary"
    ) || exit 1
  fi
  BROKER_0_1_0=${BROKER_0_1_0:-$binary}
  use_binary BROKER_0_1_0 corelog release
}
