// A short message about the outcome of an action.

import { html, Store, useStore } from '../lib/ui.js';
import { Message } from './text.js';

const VISIBLE_MS = 6_000;

const message = new Store(null);
let timer;

export function toast(text) {
  clearTimeout(timer);
  message.set(text);
  timer = setTimeout(() => message.set(null), VISIBLE_MS);
}

export function Toast() {
  const text = useStore(message);
  return html`<div role="status">${text && html`<p class="toast"><${Message} value=${text} /></p>`}</div>`;
}
