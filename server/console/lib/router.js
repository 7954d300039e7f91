// Routes in the fragment of the URL.

import { path, queryString } from './api.js';
import { Store, useState } from './ui.js';

/** Returns the decoded segments and the query of a fragment. A malformed one has no segments. */
function parse(hash) {
  const [target, query] = hash.replace(/^#\/?/, '').split('?');
  try {
    const segments = target.replace(/\/$/, '').split('/').map(decodeURIComponent);
    return { hash, segments, query: Object.fromEntries(new URLSearchParams(query)) };
  } catch {
    return { hash, segments: [], query: {} };
  }
}

export const route = new Store(parse(location.hash));

function update() {
  if (location.hash !== route.value.hash) route.set(parse(location.hash));
}

addEventListener('hashchange', update);

export function navigate(hash) {
  location.hash = hash;
  update();
}

/** Goes to a route without a new history entry, and removes the query from the address. */
export function replaceRoute(hash) {
  history.replaceState(null, '', `/${hash}`);
  update();
}

/** Like `useState`, but the history entry keeps the value under `name`, so that Back and a reload restore it. */
export function useKeptState(name, initial) {
  const [value, setValue] = useState(() => history.state?.[name] ?? initial);
  function keep(next) {
    setValue(next);
    try {
      history.replaceState({ ...history.state, [name]: next }, '');
    } catch {
      // Safari limits how often an entry may change.
    }
  }
  return [value, keep];
}

/** Returns the values of the `:name` segments of `pattern`, or null if `segments` do not match it. */
export function match(pattern, segments) {
  const parts = pattern.split('/');
  const isMatch = parts.length === segments.length
    && parts.every((part, index) => part.startsWith(':') || part === segments[index]);
  if (!isMatch) return null;
  return Object.fromEntries(parts.flatMap((part, i) => (part.startsWith(':') ? [[part.slice(1), segments[i]]] : [])));
}

export const links = {
  node: (id) => path`#/nodes/${id}`,
  topic: (name) => path`#/topics/${name}`,
  records: (name, query) => path`#/topics/${name}/records` + queryString(query),
  subject: (name, query) => path`#/schemas/${name}` + queryString(query),
  group: (name) => path`#/groups/${name}`,
  mirror: (name) => path`#/mirrors/${name}`,
  explain: (kind, name) => (kind ? path`#/explain/${kind}/${name}` : '#/explain'),
};
