// Reads, searches and follows the records of a topic.

import { path, request, stream } from './api.js';
import { sum } from './format.js';
import { recordSize } from './record-data.js';
import { isTabHidden, sleep, useLayoutEffect, useRef, useState } from './ui.js';

export const PAGE_RECORDS = 50;
/** A search waits for the user after this many further matches. */
const SEARCH_RECORDS = 200;
/** The browser drops the records that it has received first to stay within these limits. */
const MAX_RECORDS = 100_000;
const MAX_BYTES = 128 << 20;
const MAX_WARNINGS = 5;
const RETRY_MS = 2_000;
/** A fast stream has more events than a table can be drawn for. */
const DRAW_EVERY_MS = 250;
const GAP = 'The live tail was interrupted. Records that were produced in that time are missing.';

const INITIAL = {
  /** `reading`, `connecting`, `live`, `more` (at the end of a page), `stopped`, `done` or `failed`. */
  status: 'reading',
  /** In the order of their arrival. */
  records: [],
  bytes: 0,
  /** The number of records received, including those that are no longer kept. */
  received: 0,
  /** The start of a scan, as the node has understood it. */
  from: null,
  scanned: 0,
  /** The offsets that a scan or a tail has yet to read. */
  remaining: null,
  skipped: 0,
  cursor: null,
  /** True once a tail has been connected. */
  hasBegun: false,
  warnings: [],
  error: null,
};

const withWarnings = (old, warnings) => [...new Set([...old.warnings, ...warnings])].slice(-MAX_WARNINGS);

/** Returns the changes of the state for a page or an event. */
function receive(old, { items, warnings }) {
  if (items.length === 0) return { warnings: withWarnings(old, warnings) };
  const records = [...old.records, ...items];
  let bytes = old.bytes + sum(items, recordSize);
  let first = 0;
  while (first < records.length - 1 && (bytes > MAX_BYTES || records.length - first > MAX_RECORDS)) {
    bytes -= recordSize(records[first++]);
  }
  const received = old.received + items.length;
  return { records: records.slice(first), bytes, received, warnings: withWarnings(old, warnings) };
}

export const isSearch = (query) => Boolean(query.contains || query.key || query.field || query.header);

/** Follows `next_cursor` until enough records have arrived. */
async function scan(topic, query, { cursor }, signal, update) {
  let wanted = isSearch(query) ? SEARCH_RECORDS : PAGE_RECORDS;
  do {
    const parameters = { ...query, cursor, limit: wanted };
    const page = await request('GET', path`/topics/${topic}/records`, { query: parameters, signal });
    cursor = page.next_cursor;
    wanted -= page.items.length;
    update((old) => ({
      ...receive(old, page),
      from: old.from ?? page.from,
      scanned: old.scanned + Number(page.scanned),
      remaining: Number(page.remaining),
      cursor: page.next_cursor,
    }));
  } while (cursor && wanted > 0);
  update(() => ({ status: cursor ? 'more' : 'done' }));
}

/**
 * Follows the topic, and resumes at the last event after an interruption. A browser has few connections for all its
 * tabs, so a hidden tab closes a stream that it can resume. A search falls behind rather than skip a record.
 */
async function tail(topic, { newest, from, zone, ...filter }, { cursor, hasBegun }, signal, update) {
  const isParked = () => isTabHidden.value && cursor;
  function onOpen() {
    const gaps = hasBegun && !cursor ? [GAP] : [];
    hasBegun = true;
    update((old) => ({ status: 'live', error: null, hasBegun: true, warnings: withWarnings(old, gaps) }));
  }
  function onEvent({ id, data }) {
    cursor = id;
    update((old) => ({
      cursor: id,
      ...(data && {
        ...receive(old, data), skipped: old.skipped + Number(data.skipped), remaining: Number(data.backlog),
      }),
    }));
  }
  for (; !signal.aborted; await sleep(RETRY_MS, signal)) {
    if (isParked()) continue;
    const attempt = new AbortController();
    const unsubscribe = isTabHidden.subscribe(() => isParked() && attempt.abort());
    const query = { ...filter, sample: !isSearch(filter), cursor };
    const options = { query, signal: AbortSignal.any([signal, attempt.signal]) };
    try {
      await stream(path`/topics/${topic}/records/stream`, { ...options, onOpen, onEvent });
    } catch (error) {
      if (!options.signal.aborted && !error.isTransient) throw error;
      update(() => ({ status: 'connecting', error: options.signal.aborted ? null : error }));
    } finally {
      unsubscribe();
      attempt.abort();
    }
  }
}

/** Reads the records for `view`, which is `{query, isTail}`, and starts again for each new `view` object. */
export function useRecords(topic, view) {
  const [state, setState] = useState(INITIAL);
  const latest = useRef(INITIAL);
  const timer = useRef(null);
  const controller = useRef(null);

  function draw() {
    clearTimeout(timer.current);
    timer.current = null;
    setState(latest.current);
  }

  function change(changes) {
    latest.current = { ...latest.current, ...changes };
    if (changes.status) draw();
    else timer.current ??= setTimeout(draw, DRAW_EVERY_MS);
  }

  function run(start) {
    controller.current?.abort();
    controller.current = new AbortController();
    const { signal } = controller.current;
    const update = (changesOf) => signal.aborted || change(changesOf(latest.current));
    change({ ...start, status: view.isTail ? 'connecting' : 'reading', error: null });
    (view.isTail ? tail : scan)(topic, view.query, latest.current, signal, update)
      .catch((error) => update(() => ({ status: 'failed', error })));
  }

  const resume = () => run({});

  function stop() {
    controller.current.abort();
    change({ status: 'stopped', error: null });
  }

  useLayoutEffect(() => {
    run(INITIAL);
    return () => controller.current.abort();
  }, [topic, view]);

  useLayoutEffect(() => {
    const retry = state.status === 'failed' && state.error.isTransient && setTimeout(resume, RETRY_MS);
    return () => clearTimeout(retry);
  }, [state.status, state.error]);

  return { ...state, stop, resume };
}
