// Hooks that read from the API and keep the result current.
//
// A resource is `{data, error}`. It is loading while it has neither, and stale while it has both.

import { queryString, request } from './api.js';
import { isTabHidden, sleep, Store, useLayoutEffect, useRef, useState, useStore } from './ui.js';

/** The pauses between two requests for live values, for lists, and for values that rarely change. */
export const FAST_MS = 2_000;
export const SLOW_MS = 5_000;
export const RARE_MS = 30_000;

const PAGE_SIZE = 50;
const SEARCH_DELAY_MS = 200;

const LOADING = Object.freeze({ data: null, error: null });

const get = (target, options) => request('GET', target, options);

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
        const { data, error } = await read(target, { query, signal, timeoutMs }).then(
          (data) => ({ data, error: null }),
          (error) => ({ data: null, error }),
        );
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

/** Reads one page of a list. The result also has `paging`, for the Pager. A new query starts on the first page. */
export function usePagedResource(target, { query, everyMs = SLOW_MS, limit = PAGE_SIZE, read } = {}) {
  const key = target + queryString(query);
  const [position, setPosition] = useState({ key, cursors: [] });
  if (position.key !== key) setPosition({ key, cursors: [] });
  const cursors = position.key === key ? position.cursors : [];
  const pageQuery = { ...query, limit, cursor: cursors.at(-1) };
  const resource = useResource(target, { query: pageQuery, everyMs, keepsData: true, read });
  const nextCursor = resource.data?.next_cursor;
  const paging = {
    skipped: cursors.length * limit,
    previous: cursors.length > 0 && (() => setPosition({ key, cursors: cursors.slice(0, -1) })),
    next: nextCursor && (() => resource.isCurrent && setPosition({ key, cursors: [...cursors, nextCursor] })),
  };
  return { ...resource, paging };
}

/** Returns the text of a search field, its setter, and the text to search for, which follows once typing pauses. */
export function useSearch() {
  const [text, setText] = useState('');
  const [search, setSearch] = useState('');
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
