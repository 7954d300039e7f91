#!/usr/bin/env bash
# Prints the corpus for the "real input" checks: each line of apt's package index, as PACKAGE<TAB>LINE. The empty line
# after a stanza becomes a record with an empty value. If the index is empty, warns and prints a synthetic corpus.
#   corpus.sh [LINES|all]
set -euo pipefail
export LC_ALL=C
limit=${1:-200000}

index() { apt-cache dumpavail 2>/dev/null || true; }
# Imitates apt's stanzas: repeated keys (three versions per package), folded descriptions and non-ASCII text.
synthetic() {
  awk -v lines="$([ "$limit" = all ] && echo 1500000 || echo $((limit * 2)))" 'BEGIN {
    while (n < lines) for (v = 1; v <= 3; v++) {
      p = "made-package-" int(n / 60)
      print "Package: " p; print "Version: " v "." n "-1"; print "Depends: libc6 (>= 2.3" n % 10 "), made-package-" n % 997
      print "Maintainer: R\303\251n\303\251 \345\261\261 <r@example.org>"; print "Description: package " p " of a made index\tand a tab"
      for (i = 0; i < n % 11; i++) { s = " "; for (j = 0; j < 3 + (n * 7 + i) % 13; j++) s = s " word" (n * i + j) % 4099; print s }
      print " ."; print ""; n += 8 + n % 11 } }'
}
# Removes CR and invalid UTF-8, because Java's console producer would alter them.
prepare() {
  tr -d '\r' | iconv -c -f UTF-8 -t UTF-8 |
    awk -v limit="$limit" '/^Package: / { key = $2 } key != "" { print key "\t" $0; if (limit != "all" && ++n >= limit + 0) exit }'
}

if [ "$(index | head -c 1 | wc -c)" = 0 ]; then
  echo "corpus: apt's package index is empty; using a synthetic corpus" >&2
  synthetic | prepare
else
  index | prepare || [ $? = 141 ] # SIGPIPE: awk exited at the line limit
fi
