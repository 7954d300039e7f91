#!/usr/bin/env bash
# Builds corelog and loadgen, statically linked. Checks that they need no dynamic loader or shared library, and that
# kcat and loadgen can produce and consume. The last line gives the path of corelog; loadgen is in the same folder.
#   CARGO          cargo command
#   PROFILE        cargo profile (release)
#   STATIC_TARGET  target triple, such as x86_64-unknown-linux-musl (the host's). Binaries for another architecture
#                  only print their versions, under qemu-user
set -euo pipefail
ROOT=$(cd "$(dirname "$0")/../.." && pwd)
TARGET=${CARGO_TARGET_DIR:-$ROOT/target}
PROFILE=${PROFILE:-release}
# An incremental build inlines less, so only the profile may ask for one.
unset CARGO_INCREMENTAL
TRIPLE=${STATIC_TARGET:-$(rustc -vV | sed -n 's/^host: //p')}
# RUSTFLAGS replaces the flags of Cargo's configuration, so it must enable AArch64's CRC instruction again.
FEATURES=+crt-static
[[ $TRIPLE != aarch64-* ]] || FEATURES+=,+crc
# With --target, RUSTFLAGS does not apply to build scripts and procedural macros.
RUSTFLAGS="${RUSTFLAGS:-} -C target-feature=$FEATURES" "${CARGO:-cargo}" build --locked --profile "$PROFILE" \
  --manifest-path "$ROOT/Cargo.toml" --target "$TRIPLE" --package corelog --package corelog-loadgen \
  --bin corelog --bin loadgen
BINARY=$TARGET/$TRIPLE/$PROFILE/corelog
LOADGEN=$TARGET/$TRIPLE/$PROFILE/loadgen

fail() { echo "FAILED: $*"; exit 1; }
print_result() { echo "static: $BINARY ($(stat -c %s "$BINARY") bytes)"; }
for binary in "$BINARY" "$LOADGEN"; do
  [[ $(readelf --program-headers "$binary") != *INTERP* ]] || fail "$binary needs a dynamic loader"
  [[ $(readelf --dynamic "$binary") != *NEEDED* ]] || fail "$binary needs shared libraries"
done
if command -v file >/dev/null; then file -L "$BINARY"; fi
if [ "${TRIPLE%%-*}" != "$(uname -m)" ]; then
  for binary in "$BINARY" "$LOADGEN"; do "qemu-${TRIPLE%%-*}" "$binary" --version; done
  print_result
  exit
fi
ldd "$BINARY" 2>&1 | sed 's/^[[:space:]]*/ldd: /' || true

WORK=$(mktemp -d "${TMPDIR:-/tmp}/corelog-static.XXXXXX"); PID=
trap '[ -z "$PID" ] || kill -9 $PID 2>/dev/null || true; rm -rf "$WORK"' EXIT
# Use a host name to test name resolution, which in a static binary works without NSS plugins.
"$BINARY" --data-dir "$WORK/data" --listen localhost:0 >"$WORK/log" 2>&1 & PID=$!
for _ in $(seq 300); do grep -q "listening on" "$WORK/log" && break; kill -0 $PID || fail "$(cat "$WORK/log")"; sleep 0.1; done
ADDRESS=$(sed -n 's/.*listening on \([^ ,]*\).*/\1/p' "$WORK/log")
if command -v kcat >/dev/null; then
  seq 1000 | kcat -P -b "$ADDRESS" -t static -X acks=all
  kcat -C -b "$ADDRESS" -t static -e -q -o beginning 2>/dev/null | sort -n | cmp - <(seq 1000) || fail "consumed records differ from produced records"
  echo "kcat wrote and read 1000 records"
else
  echo "kcat is not installed; only loadgen is tested"
fi
"$LOADGEN" run -b "localhost:${ADDRESS##*:}" --duration 1s --rate 100 >"$WORK/loadgen.log" 2>&1 ||
  fail "$(cat "$WORK/loadgen.log")"
kill -TERM $PID; wait $PID || fail "the broker did not stop cleanly"; PID=
print_result
