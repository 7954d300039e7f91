#!/usr/bin/env bash
# planted-absent.sh BINARY: checks that a broker binary contains no planted bugs and no fault injection. Builds with
# those features contain the bug names or the string CORELOG_FAULT.
set -euo pipefail
cd "$(dirname "$0")/../.."
names() { sed -n 's/^    \([A-Z][A-Za-z]*\),$/\1/p' engine/runtime/src/planted.rs; echo CORELOG_FAULT; }
[ "$(names | wc -l)" -gt 10 ] || { echo "planted-absent: cannot read the bug names from engine/runtime/src/planted.rs"; exit 1; }
[ -s "$1" ] || { echo "planted-absent: $1 is missing or empty"; exit 1; }
if found=$(grep -aoF -f <(names) "$1" | sort -u); then echo "planted-absent: FAILED, $1 contains:"; echo "$found"; exit 1; fi
echo "planted-absent: none of $(names | wc -l) names in $1"
