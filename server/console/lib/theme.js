// The light and dark themes.

import { load, save } from './storage.js';
import { Store } from './ui.js';

const THEME_KEY = 'corelog.theme';

const prefersDark = matchMedia('(prefers-color-scheme: dark)');
const systemTheme = () => (prefersDark.matches ? 'dark' : 'light');

/** `light` or `dark`. */
export const theme = new Store(document.documentElement.dataset.theme);

function applyTheme() {
  document.documentElement.dataset.theme = load(THEME_KEY) ?? systemTheme();
  theme.set(document.documentElement.dataset.theme);
}

prefersDark.addEventListener('change', applyTheme);

/** Switches to the other theme. After a switch to the system's theme, the console follows the system again. */
export function toggleTheme() {
  const next = theme.value === 'dark' ? 'light' : 'dark';
  save(THEME_KEY, next === systemTheme() ? null : next);
  applyTheme();
}
