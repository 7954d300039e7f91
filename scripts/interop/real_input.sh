# Writes apt's package index, keyed by package, with two independent clients and every codec, then reads it with both.
# Each key's lines must be complete and in order. After kill -9 and a restart (on different cores in half of the runs),
# every record must have the same offset.

CODECS="none gzip snappy lz4 zstd" PARTITIONS=12
TAB=$'\t'
KCAT_FORMAT='%p\t%o\t%S\t%k\t%s\n'

write_kcat() { kc -P -t "$1" -K "$TAB" -z "$2" <"$WORK/corpus" 2>&1; }
write_java() { console_producer --topic "$1" --compression-codec "$2" --reader-property parse.key=true --reader-property key.separator="$TAB" <"$WORK/corpus"; }
write() { create "$2" $PARTITIONS; "write_$1" "$2" "$3"; }

# Both readers print partition, offset, key and value, sorted by partition and offset.
read_kcat() { kc -C -t "$1" -o beginning -e -q -f "$KCAT_FORMAT" | sort -s -t "$TAB" -k1,1n -k2,2n; }
read_java() {
  local p n
  offsets --topic "$1" --time -1 >"$WORK/ends"
  for p in $(seq 0 $((PARTITIONS - 1))); do
    n=$(awk -F: -v p="$p" '$2 == p { print $3 }' "$WORK/ends")
    [ "$n" -gt 0 ] || continue
    console_consumer --topic "$1" --partition "$p" --offset earliest --max-messages "$n" \
      --formatter-property print.partition=true --formatter-property print.offset=true --formatter-property print.key=true \
      --formatter-property key.separator="$TAB" --formatter-property null.literal='<null>'
  done | sed -E 's/^Partition:([0-9]+)\tOffset:([0-9]+)\t/\1\t\2\t/'
}
# kcat's third column is the length of the value, -1 for null (a corpus has none)
drop_length() { sed -E 's/^([0-9]+\t[0-9]+)\t-1\t/\1\t<null>\t/; s/^([0-9]+\t[0-9]+)\t[0-9]+\t/\1\t/'; }

# matches_corpus FILE: checks that each key's records equal the corpus, in order, and that offsets have no gaps.
matches_corpus() {
  awk -F"$TAB" '{ if ($2 != next_[$1] + 0) { print "partition " $1 ": offset " $2 " after " next_[$1] - 1; exit 1 } next_[$1] = $2 + 1 }
                { if ($3 in home && home[$3] != $1) { print "key " $3 " in two partitions"; exit 1 } home[$3] = $1 }' "$1"
  cut -f3- "$1" | sort -s -t "$TAB" -k1,1 >"$WORK/by_key"
  cmp "$WORK/by_key" "$WORK/corpus.by_key" || { diff "$WORK/by_key" "$WORK/corpus.by_key" | head -6; return 1; }
}
read_back() { # CLIENT TOPIC
  if [ "$1" = kcat ]; then read_kcat "$2" | drop_length >"$WORK/read"; else read_java "$2" >"$WORK/read"; fi
  matches_corpus "$WORK/read"
  if [ -f "$WORK/$2.first" ]; then cmp "$WORK/read" "$WORK/$2.first" || { echo "records differ from the first read"; return 1; }; else mv "$WORK/read" "$WORK/$2.first"; fi
}

real_input() {
  "$HERE/corpus.sh" "${INTEROP_LINES:-200000}" >"$WORK/corpus"
  sort -s -t "$TAB" -k1,1 "$WORK/corpus" >"$WORK/corpus.by_key"
  echo "real input: $(wc -l <"$WORK/corpus") lines, $(wc -c <"$WORK/corpus") bytes, $(cut -f1 "$WORK/corpus.by_key" | uniq | wc -l) keys; $PARTITIONS partitions"
  local writer codec reader topic
  for writer in kcat java; do for codec in $CODECS; do
    topic=real-$writer-$codec-$RUN
    check "real input: $writer writes $codec" write $writer "$topic" "$codec"
    for reader in kcat java; do check "real input: $reader reads $codec written by $writer" read_back $reader "$topic"; done
  done; done
}
real_input_after_restart() {
  local writer codec reader
  for writer in kcat java; do for codec in $CODECS; do for reader in kcat java; do
    check "after kill -9: $reader reads $codec written by $writer" read_back $reader "real-$writer-$codec-$RUN"
  done; done; done
}
