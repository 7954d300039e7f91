#!/usr/bin/env bash
# unprivileged.sh COMMAND...: runs a test binary as an ordinary user with the usual limits: no capabilities, 8 MiB of
# locked memory, and a soft limit of 1,024 open files. ci.sh and nightly.sh use this script as cargo's target runner.
#   TEST_PRELOAD  absolute path of a library to preload into COMMAND only (none)
#
# Started by root, COMMAND runs as user 65534. That user may have no access to the checkout, so a private mount
# namespace provides the sources and binaries at their usual paths. No existing file changes its owner or mode.
# The files that COMMAND writes to target/tmp are stored in target/tmp/unprivileged.
set -euo pipefail
[ $# -gt 0 ] || { echo "usage: $0 COMMAND..." >&2; exit 2; }
LIMITED=(prlimit --memlock=$((8 << 20)) --nofile=1024: env ${TEST_PRELOAD:+"LD_PRELOAD=$TEST_PRELOAD"})
NO_CAPABILITIES=(setpriv --no-new-privs --inh-caps=-all --ambient-caps=-all)
[ "$EUID" = 0 ] || exec "${NO_CAPABILITIES[@]}" "${LIMITED[@]}" "$@"

USER_ID=65534
AS_USER=("${NO_CAPABILITIES[@]}" --bounding-set=-all --reuid="$USER_ID" --regid="$USER_ID" --clear-groups)
ROOT=$(cd "$(dirname "$0")/../.." && pwd -P)
PROGRAM=$1
[[ $PROGRAM != */* ]] || PROGRAM=$(realpath --no-symlinks "$PROGRAM")
case $PROGRAM in
  */build/*/out/*) PROFILE_DIR=${PROGRAM%/build/*/out/*} ;;
  *) PROFILE_DIR=$(cd "$ROOT" && realpath -m --no-symlinks "${CARGO_TARGET_DIR:-target}/debug") ;;
esac
TEST_TMP=$(dirname "$PROFILE_DIR")/tmp
umask 022

if [ -z "${UNPRIVILEGED_COPIES:-}" ]; then
  install -d -o $USER_ID -g $USER_ID "$TEST_TMP/unprivileged"
  copies=$(mktemp -d -p "$TEST_TMP")
  trap 'rm -rf "$copies"' EXIT
  UNPRIVILEGED_COPIES=$copies unshare --mount --propagation private "$BASH" "$0" "$@"
  exit
fi

# provide SOURCE PATH: plans a mount of SOURCE at PATH. SOURCE is opened now, because earlier mounts may hide it.
PATHS=() DESCRIPTORS=()
provide() {
  local descriptor path
  while read -r path; do
    exec {descriptor}<"$1"
    PATHS+=("$path") DESCRIPTORS+=("$descriptor")
  done < <({ realpath "$2"; echo "$2"; } | uniq)
}

# Covers each parent directory of $1 that the user cannot enter with an empty one, and creates the missing parents.
open_parents() {
  local parent=${1%/*}
  [ -n "$parent" ] || return 0
  open_parents "$parent"
  mkdir -p "$parent"
  "${AS_USER[@]}" test -x "$parent" || mount -t tmpfs -o mode=755 tmpfs "$parent"
}

find_sources() {
  (cd "$ROOT" &&
    find . \( -name .git -o -name target -o -name corelog-data -o -samefile "$TEST_TMP/.." \) -prune -o "$@")
}

# Files that were created under a strict umask are replaced by readable copies.
sources=$ROOT
if [ -n "$(find_sources \( ! -perm -o=r -o -type d ! -perm -o=x \) -print -quit)" ]; then
  sources=$UNPRIVILEGED_COPIES/sources
  mkdir "$sources"
  find_sources -print0 | tar -c -C "$ROOT" --no-recursion --mode=a+rX --null -T - | tar -x -C "$sources"
fi
provide "$sources" "$ROOT"
provide "$TEST_TMP/unprivileged" "$TEST_TMP"
for binary in "$PROGRAM" "$PROFILE_DIR"/* "${TEST_PRELOAD:-}"; do
  [[ $binary == /* && -f $binary && -x $binary ]] || continue
  readable=$binary
  if [ -z "$(find -L "$binary" -perm -o=rx)" ]; then
    readable=$UNPRIVILEGED_COPIES/${#PATHS[@]}
    install -m 755 "$binary" "$readable"
  fi
  provide "$readable" "$binary"
done

directory=$(pwd -P)
for index in "${!PATHS[@]}"; do
  path=${PATHS[index]} descriptor=${DESCRIPTORS[index]}
  origin=/proc/self/fd/$descriptor
  open_parents "$path"
  if [ -d "$origin" ]; then mkdir -p "$path"; elif [ ! -e "$path" ]; then touch "$path"; fi
  [ "$origin" -ef "$path" ] || mount --no-canonicalize --bind "$origin" "$path"
  exec {descriptor}<&-
done
cd "$directory"
unset UNPRIVILEGED_COPIES
HOME=$TEST_TMP TMPDIR=$TEST_TMP exec "${AS_USER[@]}" "${LIMITED[@]}" "$PROGRAM" "${@:2}"
