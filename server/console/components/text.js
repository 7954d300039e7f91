// Text from the cluster, which may be hostile.

import { serverNow } from '../lib/api.js';
import * as format from '../lib/format.js';
import { html } from '../lib/ui.js';

/**
 * Shows untrusted text. Hidden characters appear as marked escape sequences, and the direction of the text does not
 * affect its surroundings. With `isMultiline`, line feeds and tabs keep their effect.
 */
export function Text({ value, max = 300, isMultiline }) {
  const shown = value.length > max ? `${value.slice(0, max).toWellFormed()}…` : value;
  const mark = (run) => html`<span class="escape">${format.escapes(run)}</span>`;
  const markExceptLayout = (run) =>
    run.split(/([\n\t]+)/).map((part, index) => (index % 2 ? part : part && mark(part)));
  const markRun = isMultiline ? markExceptLayout : mark;
  const parts = shown.split(format.HIDDEN_CHARACTERS).map((part, index) => (index % 2 ? markRun(part) : part));
  return html`<bdi dir="ltr">${parts}</bdi>`;
}

/** Shows sentences from the API, which can quote names. */
export const Message = ({ value }) => html`<${Text} value=${value} max=${2_000} />`;

export const Muted = ({ children }) => html`<span class="muted">${children}</span>`;

/** Shows a name, which is a link if it has an `href`. */
export function Name({ value, href }) {
  const text = value === '' ? html`<${Muted}>(empty)<//>` : html`<${Text} value=${value} />`;
  const title = format.visible(value.slice(0, 1_000));
  if (!href) return html`<span title=${title}>${text}</span>`;
  return html`<a class="name" href=${href} title=${title}>${text}</a>`;
}

export function Ago({ ms }) {
  const elapsedMs = serverNow() - Number(ms);
  const text = elapsedMs < 10_000 ? 'just now' : `${format.duration(elapsedMs)} ago`;
  return html`<time title=${format.dateTime(ms)}>${text}</time>`;
}
