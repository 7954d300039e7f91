// Preact with htm, and state that several components share.

import htm from '../vendor/htm.js';
import { useLayoutEffect, useState } from '../vendor/hooks.js';
import { h } from '../vendor/preact.js';

export { render } from '../vendor/preact.js';
export { useEffect, useErrorBoundary, useId, useLayoutEffect, useMemo, useRef, useState } from '../vendor/hooks.js';

export const html = htm.bind(h);

/** A value whose changes can be observed. */
export class Store {
  #listeners = new Set();

  constructor(value) {
    this.value = value;
  }

  set(value) {
    if (value === this.value) return;
    this.value = value;
    [...this.#listeners].forEach((listener) => listener(value));
  }

  /** Returns the function that ends the subscription. */
  subscribe(listener) {
    this.#listeners.add(listener);
    return () => this.#listeners.delete(listener);
  }
}

/** Returns the value of `store`, and renders the component again when the value changes. */
export function useStore(store) {
  const [, setValue] = useState(store.value);
  useLayoutEffect(() => store.subscribe(setValue), [store]);
  return store.value;
}

/** Joins the class names that are not false. */
export const classes = (...names) => names.filter(Boolean).join(' ');

export const isTabHidden = new Store(document.hidden);
document.addEventListener('visibilitychange', () => isTabHidden.set(document.hidden));

/** Resolves after `ms` milliseconds, or when `signal` aborts. */
export function sleep(ms, signal) {
  return new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener('abort', end);
      resolve();
    };
    const timer = setTimeout(end, signal.aborted ? 0 : ms);
    signal.addEventListener('abort', end);
  });
}
