import { html } from '../lib/ui.js';

const CIRCLE = 'M8 1.75a6.25 6.25 0 1 0 0 12.5a6.25 6.25 0 0 0 0-12.5z';

const PATHS = {
  overview: 'M1.5 8.5h3l2-5.5 3 10 2-4.5h3',
  nodes: 'M2.5 2.5h11v4.5h-11zM2.5 9h11v4.5h-11zM5 4.75h.01M5 11.25h.01',
  topics: 'M2.5 4h11M2.5 8h6M2.5 12h9',
  schemas: 'M6 2.5c-3.5 0 0 5.5-3.5 5.5C6 8 2.5 13.5 6 13.5M10 2.5c3.5 0 0 5.5 3.5 5.5-3.5 0 0 5.5-3.5 5.5',
  groups: 'M2 8h12M5 8c2.5 0 2-4.5 4.5-4.5H14M5 8c2.5 0 2 4.5 4.5 4.5H14',
  mirrors: 'M8 1.5v13M5.5 4.5v7h-4zM10.5 4.5v7h4z',
  clients: 'M6 1.5v3M10 1.5v3M4 4.5h8V7a4 4 0 0 1-8 0zM8 11v3.5',
  acls: 'M8 1.75l5.25 2V8c0 3-2.25 5-5.25 6.25C5 13 2.75 11 2.75 8V3.75z',
  users: 'M8 2a2.75 2.75 0 1 0 0 5.5A2.75 2.75 0 0 0 8 2zM2.75 14c.5-2.75 2.5-4 5.25-4s4.75 1.25 5.25 4',
  explain: `${CIRCLE}M6.25 6.5A1.75 1.75 0 1 1 8 8.25V9M8 11.25h.01`,
  ok: `${CIRCLE}M5.5 8.25l1.75 1.75 3.25-3.75`,
  info: `${CIRCLE}M8 7.5V11M8 5h.01`,
  warning: 'M8 2l6.5 11.5h-13zM8 6.5v3M8 11.5h.01',
  lock: 'M3.5 7h9v6.5h-9zM5.5 7V5a2.5 2.5 0 0 1 5 0v2',
  search: 'M7 2.5a4.5 4.5 0 1 0 0 9a4.5 4.5 0 0 0 0-9zM10.5 10.5l3 3',
  copy: 'M5.5 5.5h8v8h-8zM10.5 3.5v-1h-8v8h1',
  check: 'M3 8.5l3.25 3.25L13 4.5',
  close: 'M4 4l8 8M12 4l-8 8',
  theme: `${CIRCLE}M8 1.75v12.5M8 5l3.5-2M8 8.5l5.5-3M8 12l6-3.25`,
};

export const Icon = ({ name }) =>
  html`<svg class="icon" viewBox="0 0 16 16" aria-hidden="true"><path d=${PATHS[name]} /></svg>`;
