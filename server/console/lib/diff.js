// The differences between two lists of lines, with a bound on the work.

/** Beyond either limit, the search for the fewest changes ends. Its memory grows with the square of the edits. */
const MAX_EDITS = 2_000;
const MAX_COMPARISONS = 5_000_000;
const CONTEXT_LINES = 3;

/**
 * Returns the runs that `a` and `b` share as `[startInA, startInB, length]`, in order, or null at a limit.
 *
 * This is Myers's algorithm. `rounds[edits][added]` is the furthest index of `a` that `edits` changes can reach if
 * `added` of them add a line, and the others remove one.
 */
function commonRuns(a, b) {
  const rounds = [];
  const addsLine = (edits, added) =>
    added === edits || (added > 0 && rounds[edits - 1][added] < rounds[edits - 1][added - 1]);
  const startOf = (edits, added) => {
    if (edits === 0) return 0;
    return addsLine(edits, added) ? rounds[edits - 1][added - 1] : rounds[edits - 1][added] + 1;
  };
  function traceBack(lastEdits, lastAdded) {
    const runs = [];
    for (let edits = lastEdits, added = lastAdded; edits >= 0; edits--) {
      const start = startOf(edits, added);
      runs.push([start, start + 2 * added - edits, rounds[edits][added] - start]);
      if (edits > 0 && addsLine(edits, added)) added--;
    }
    return runs.reverse();
  }
  let comparisons = 0;
  for (let edits = 0; edits <= MAX_EDITS; edits++) {
    rounds.push(new Int32Array(edits + 1));
    for (let added = 0; added <= edits; added++) {
      const shift = 2 * added - edits;
      let at = startOf(edits, added);
      for (; at < a.length && a[at] === b[at + shift]; at++) comparisons++;
      rounds[edits][added] = at;
      if (at === a.length && at + shift === b.length) return traceBack(edits, added);
      if (comparisons > MAX_COMPARISONS) return null;
    }
  }
  return null;
}

/** Returns the shared runs of two lists of lines, and whether they leave the fewest changes. */
function align(oldLines, newLines) {
  const shorter = Math.min(oldLines.length, newLines.length);
  let head = 0;
  let tail = 0;
  while (head < shorter && oldLines[head] === newLines[head]) head++;
  while (head + tail < shorter && oldLines.at(-1 - tail) === newLines.at(-1 - tail)) tail++;
  // With a number for each distinct line, a comparison does not depend on the length of the lines.
  const numbers = new Map();
  const numberOf = (line) => numbers.get(line) ?? numbers.set(line, numbers.size).get(line);
  const middleOf = (lines) => lines.slice(head, lines.length - tail).map(numberOf);
  const middle = head + tail === shorter ? [] : commonRuns(middleOf(oldLines), middleOf(newLines));
  const runs = [
    [0, 0, head],
    ...(middle ?? []).filter((run) => run[2] > 0).map(([from, to, length]) => [head + from, head + to, length]),
    [oldLines.length - tail, newLines.length - tail, tail],
  ];
  return { runs, isMinimal: middle !== null };
}

/**
 * Compares two lists of lines. Returns the numbers of `added` and `removed` lines, and the first `maxRows` `rows`.
 *
 * A row has the `kind` `added`, `removed` or `same` with its `text` and line numbers, or the kind `skipped` with the
 * `length` of an unchanged part. Unless `isMinimal`, all lines from the first change to the last count as changed.
 */
export function diffLines(oldLines, newLines, maxRows) {
  const { runs, isMinimal } = align(oldLines, newLines);
  const rows = [];
  let isCut = false;
  let oldAt = 0;
  let newAt = 0;
  let shared = 0;
  const push = (row) => (rows.length < maxRows ? rows.push(row) : (isCut = true));
  const pushSame = () => push({ kind: 'same', text: oldLines[oldAt], oldNumber: ++oldAt, newNumber: ++newAt });
  runs.forEach(([oldStart, newStart, length], index) => {
    while (oldAt < oldStart) push({ kind: 'removed', text: oldLines[oldAt], oldNumber: ++oldAt });
    while (newAt < newStart) push({ kind: 'added', text: newLines[newAt], newNumber: ++newAt });
    const before = index === 0 ? 0 : CONTEXT_LINES;
    const after = index === runs.length - 1 ? 0 : CONTEXT_LINES;
    const skipped = length - before - after;
    if (skipped > CONTEXT_LINES) {
      while (oldAt < oldStart + before) pushSame();
      push({ kind: 'skipped', length: skipped });
      oldAt += skipped;
      newAt += skipped;
    }
    while (oldAt < oldStart + length) pushSame();
    shared += length;
  });
  return { rows, added: newLines.length - shared, removed: oldLines.length - shared, isMinimal, isCut };
}
