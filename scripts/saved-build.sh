#!/usr/bin/env bash
# Prints the folder with the programs `corelog` and `loadgen` of an earlier commit. If one is missing, first builds them
# from the history of this repository, into $XDG_CACHE_HOME/corelog-builds.
#   scripts/saved-build.sh NAME            for example `baseline` or `0.2.0`
#   scripts/saved-build.sh --commit NAME   only print the commit
# The table "Saved builds" in engine/docs/building.md gives the commit and the profile of each name.
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/.." && pwd)
fail() { echo "saved-build.sh: $*" >&2; exit 1; }

BUILDS=$(awk -F '[|` ]+' '/^## / { is_inside = /Saved builds/ } is_inside && /^\| `/ { print $2, $3, $4 }' \
  "$ROOT/engine/docs/building.md")
if [ "${1:-}" = --commit ]; then name=${2:-}; else name=${1:-}; fi
read -r _ commit profile < <(awk -v name="$name" '$1 == name' <<<"$BUILDS") ||
  fail "unknown build '$name'; expected one of: $(cut -d ' ' -f 1 <<<"$BUILDS" | xargs)"
[ "$1" != --commit ] || { echo "$commit"; exit; }

folder=$(realpath -m "${XDG_CACHE_HOME:-$HOME/.cache}/corelog-builds/$commit-$profile")
mkdir -p "$folder"
# A second caller waits for the build of the first.
exec {lock}<"$folder"
flock "$lock"
if [ ! -x "$folder/corelog" ] || [ ! -x "$folder/loadgen" ]; then
  git -C "$ROOT" cat-file -e "$commit^{commit}" ||
    fail "commit $commit of the build '$name' was not found; in a shallow clone, run 'git fetch --unshallow'"
  echo "building $name with the profile $profile into $folder" >&2
  sources=$folder/sources
  trap 'rm -rf "$sources"' EXIT
  mkdir -p "$sources"
  git -C "$ROOT" archive "$commit" | tar -x -C "$sources"
  cd "$sources"
  # The saved programs must have the settings of their profile, whichever script asks for them first.
  unset RUSTFLAGS CARGO_INCREMENTAL "${!CARGO_PROFILE_@}"
  CARGO_TARGET_DIR=target "${CARGO:-cargo}" build --profile "$profile" --locked --quiet \
    -p corelog -p corelog-loadgen >&2 {lock}<&-
  mv "target/$profile"/{corelog,loadgen} "$folder"
fi
echo "$folder"
