// Reads, searches and follows the records of a topic.

import { path, request, stream } from './api.js';
import { recordSize } from './record-data.js';
import { isTabHidden, sleep, useLayoutEffect, useRef, useState } from './ui.js';

export const PAGE_RECORDS = 50;
/** A search waits for the user after this many further matches. */
const SEARCH_RECORDS = 200;
const MAX_ROWS = 1_000;
const MAX_TAIL_ROWS = 200;
const MAX_ROW_BYTES = 32 << 20;
const RETRY_MS = 2_000;

const INITIAL = {
  /** `reading`, `connecting`, `live`, `more` (at the end of a page), `stopped`, `done` or `failed`. */
  status: 'reading',
  records: [],
  /** The number of records received, including those that are no longer kept. */
  received: 0,
  scanned: 0,
  remaining: null,
  skipped: 0,
  cursor: null,
  warnings: [],
  error: null,
};

/** Returns as many of the first records as fit the limits. */
function bounded(records, maxRows) {
  let size = 0;
  return records.slice(0, maxRows).filter((record, index) => (size += recordSize(record)) <= MAX_ROW_BYTES || !index);
}

export const isSearch = (query) => Boolean(query.contains || query.key || query.field || query.header);

/** Follows `next_cursor` until enough records have arrived. */
async function scan(topic, query, cursor, signal, update) {
  let wanted = isSearch(query) ? SEARCH_RECORDS : PAGE_RECORDS;
  do {
    const parameters = { ...query, cursor, limit: wanted };
    const page = await request('GET', path`/topics/${topic}/records`, { query: parameters, signal });
    cursor = page.next_cursor;
    wanted -= page.items.length;
    update((old) => ({
      records: bounded([...old.records, ...page.items].reverse(), MAX_ROWS).reverse(),
      received: old.received + page.items.length,
      scanned: old.scanned + Number(page.scanned),
      remaining: Number(page.remaining),
      cursor: page.next_cursor,
      warnings: [...new Set([...old.warnings, ...page.warnings])],
    }));
  } while (cursor && wanted > 0);
  update(() => ({ status: cursor ? 'more' : 'done' }));
}

/** Follows the topic while the tab is visible. After an interruption, it resumes at the last event. */
async function tail(topic, { newest, from, ...filter }, signal, update) {
  let cursor = null;
  const onOpen = () => update(() => ({ status: 'live', error: null }));
  const onEvent = ({ id, data }) => {
    cursor = id;
    const newestFirst = data.items.toReversed();
    update((old) => ({
      records: bounded([...newestFirst, ...old.records], MAX_TAIL_ROWS),
      received: old.received + data.items.length,
      skipped: old.skipped + Number(data.skipped),
    }));
  };
  for (; !signal.aborted; await sleep(RETRY_MS, signal)) {
    if (isTabHidden.value) continue;
    const attempt = new AbortController();
    const unsubscribe = isTabHidden.subscribe(() => attempt.abort());
    const options = { query: { ...filter, sample: true, cursor }, signal: AbortSignal.any([signal, attempt.signal]) };
    try {
      await stream(path`/topics/${topic}/records/stream`, { ...options, onOpen, onEvent });
    } catch (error) {
      if (!options.signal.aborted && !error.isTransient) throw error;
      const gap = 'The live tail was interrupted. Records that were produced in that time may be missing.';
      update((old) => ({
        status: 'connecting',
        error: options.signal.aborted ? null : error,
        warnings: cursor ? old.warnings : [gap],
      }));
    } finally {
      unsubscribe();
      attempt.abort();
    }
  }
}

/** Reads the records for `view`, which is `{query, isTail}`, and starts again for each new `view` object. */
export function useRecords(topic, view) {
  const [state, setState] = useState(INITIAL);
  const controller = useRef(null);

  function run(start, read) {
    controller.current?.abort();
    controller.current = new AbortController();
    const { signal } = controller.current;
    const update = (change) => signal.aborted || setState((old) => ({ ...old, ...change(old) }));
    update(() => start);
    read(signal, update).catch((error) => update(() => ({ status: 'failed', error })));
  }

  const resume = () =>
    run({ status: 'reading', error: null }, (signal, update) => scan(topic, view.query, state.cursor, signal, update));

  function stop() {
    controller.current.abort();
    setState((old) => ({ ...old, status: 'stopped', error: null }));
  }

  useLayoutEffect(() => {
    if (view.isTail) run({ ...INITIAL, status: 'connecting' }, (...rest) => tail(topic, view.query, ...rest));
    else run(INITIAL, (...rest) => scan(topic, view.query, null, ...rest));
    return () => controller.current.abort();
  }, [topic, view]);

  useLayoutEffect(() => {
    const timer = state.status === 'failed' && state.error.isTransient && setTimeout(resume, RETRY_MS);
    return () => clearTimeout(timer);
  }, [state.status, state.error]);

  return { ...state, stop, resume };
}
