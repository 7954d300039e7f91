// Hooks that read from the API and keep the result current.
//
// A resource is `{data, error}`. It is loading while it has neither, and stale while it has both.

import { queryString, request } from './api.js';
import { useKeptState } from './router.js';
import { isTabHidden, sleep, Store, useLayoutEffect, useRef, useState, useStore } from './ui.js';

/** The pauses between two requests for live values, for lists, and for values that rarely change. */
export const FAST_MS = 2_000;
export const SLOW_MS = 5_000;
export const RARE_MS = 30_000;

const PAGE_SIZE = 50;
/** A sorted list is read in up to this many requests of the largest size that the API allows. */
const MAX_REQUESTS = 10;
const MAX_LIMIT = 500;
const SEARCH_DELAY_MS = 200;

/** Polled data counts as stale once its next request has taken this long. The request itself may wait longer. */
const OVERDUE_MS = 10_000;
const OVERDUE = { status: 408, message: `The node has not responded for ${OVERDUE_MS / 1_000} seconds.` };

const LOADING = Object.freeze({ data: null, error: null });

export const get = (target, options) => request('GET', target, options);

const changesInProgress = new Store(0);

/**
 * Runs `change` without polling, which could ask for a resource just as it is deleted. All resources are read again
 * afterwards, once a page that `change` has left is gone.
 */
export async function withoutPolling(change) {
  changesInProgress.set(changesInProgress.value + 1);
  try {
    return await change();
  } finally {
    setTimeout(() => changesInProgress.set(changesInProgress.value - 1));
  }
}

/**
 * Reads `target`, or nothing if it is false. With `everyMs`, it reads again after each pause of that length. A
 * transient error is always retried, and any other error ends the polling until `reload` is called. With `keepsData`,
 * the data of the previous query remains until the new data arrives. `read` replaces the single GET request.
 */
export function useResource(target, { query, everyMs, timeoutMs, keepsData, read = get } = {}) {
  const [reloads, setReloads] = useState(0);
  const key = target && `${reloads} ${target}${queryString(query)}`;
  const [state, setState] = useState(LOADING);
  const finishedKey = useRef(null);
  const isHidden = useStore(isTabHidden);
  const isChanging = useStore(changesInProgress) > 0;
  const isPaused = isChanging || (isHidden && Boolean(everyMs) && state.key === key);

  useLayoutEffect(() => {
    if (!key || isPaused || finishedKey.current === key) return undefined;
    finishedKey.current = null;
    const controller = new AbortController();
    const { signal } = controller;
    (async () => {
      while (!signal.aborted && finishedKey.current !== key) {
        const markStale = () => setState((old) => (old.data && !old.error ? { ...old, error: OVERDUE } : old));
        const overdue = everyMs && setTimeout(markStale, timeoutMs ?? OVERDUE_MS);
        const { data, error } = await read(target, { query, signal, timeoutMs }).then(
          (data) => ({ data, error: null }),
          (error) => ({ data: null, error }),
        );
        clearTimeout(overdue);
        if (signal.aborted) return;
        setState((old) => ({ key, error, data: error?.isTransient && old.key === key ? old.data : data }));
        if (error ? !error.isTransient : !everyMs) finishedKey.current = key;
        await sleep(error ? SLOW_MS : everyMs, signal);
      }
    })();
    return () => controller.abort();
  }, [key, isPaused, everyMs]);

  const isCurrent = state.key === key;
  const { data, error } = isCurrent || (key && keepsData) ? state : LOADING;
  return { data, error, isCurrent, reload: () => setReloads(reloads + 1) };
}

/** Returns a reader of all pages of a list. The result has a `next_cursor` only if the list is too long for that. */
export const allPagesOf = (read) => async (target, options) => {
  const pages = [];
  do {
    const query = { ...options.query, cursor: pages.at(-1)?.next_cursor };
    pages.push(await read(target, { ...options, query }));
  } while (pages.at(-1).next_cursor && pages.length < MAX_REQUESTS);
  const warnings = [...new Set(pages.flatMap((page) => page.warnings ?? []))];
  return { ...pages.at(-1), items: pages.flatMap((page) => page.items), warnings };
};

/**
 * Reads a list in pages. The result also has `paging`, for a ResourceTable. A new query starts on the first page.
 *
 * The API has only one order for each list. After `paging.setOrder` with the name of another one, the data therefore
 * has the whole list, and `paging.range` is the part to show after sorting. A long list is then read less often.
 */
export function usePagedResource(target, { query, everyMs = SLOW_MS, limit = PAGE_SIZE, read = get } = {}) {
  const [order, setOrder] = useState(null);
  const key = `${order} ${target}${queryString(query)}`;
  const [position, setPosition] = useState({ key, cursors: [] });
  if (position.key !== key) setPosition({ key, cursors: [] });
  const cursors = position.key === key ? position.cursors : [];
  const isLong = useRef(false);
  const resource = useResource(target, {
    keepsData: true,
    everyMs: order && isLong.current ? RARE_MS : everyMs,
    query: order ? { ...query, limit: MAX_LIMIT } : { ...query, limit, cursor: cursors.at(-1) },
    read: order ? allPagesOf(read) : read,
  });
  isLong.current = resource.data?.total > MAX_LIMIT;
  const skipped = cursors.length * limit;
  const nextCursor = order ? skipped + limit < resource.data?.items.length : resource.data?.next_cursor;
  const paging = {
    skipped,
    range: order ? [skipped, skipped + limit] : [0, limit],
    previous: cursors.length > 0 && (() => setPosition({ key, cursors: cursors.slice(0, -1) })),
    next: nextCursor && (() => resource.isCurrent && setPosition({ key, cursors: [...cursors, nextCursor] })),
    isSorted: Boolean(order),
    setOrder,
  };
  return { ...resource, paging };
}

/** Returns the text of a search field, its setter, and the text to search for, which follows once typing pauses. */
export function useSearch() {
  const [text, setText] = useKeptState('search', '');
  const [search, setSearch] = useState(text);
  useLayoutEffect(() => {
    const timer = setTimeout(() => setSearch(text), SEARCH_DELAY_MS);
    return () => clearTimeout(timer);
  }, [text]);
  return [text, setText, search];
}

const CLUSTER_DENIED = { status: 403, title: 'Permission denied', message: 'This needs Describe on the cluster.' };

/**
 * Calls one of the hooks above for a target that needs Describe on the cluster. It sends no request that `cluster`
 * shows to be in vain.
 */
export function useIfPermitted(cluster, useHook, target, options) {
  const isPermitted = cluster.data?.may_describe_cluster;
  const resource = useHook(isPermitted && target, options);
  if (isPermitted) return resource;
  return { ...resource, data: null, error: cluster.data ? CLUSTER_DENIED : cluster.error };
}
