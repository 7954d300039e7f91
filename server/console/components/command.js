import { printable } from '../lib/commands.js';
import { html, useEffect, useState } from '../lib/ui.js';
import { Icon } from './icon.js';

const FEEDBACK_MS = 1_500;
const MAX_SHOWN_LENGTH = 4_000;

/** Returns true on success. */
async function copy(text, button) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text).then(() => true, () => false);
  // The clipboard API needs HTTPS or loopback.
  const source = Object.assign(document.createElement('textarea'), { value: text, className: 'visually-hidden' });
  button.after(source);
  source.select();
  const isCopied = document.execCommand('copy');
  source.remove();
  button.focus();
  return isCopied;
}

export function CopyButton({ label, text }) {
  const [outcome, setOutcome] = useState(null);
  useEffect(() => {
    const timer = outcome && setTimeout(() => setOutcome(null), FEEDBACK_MS);
    return () => clearTimeout(timer);
  }, [outcome]);
  const onClick = async (event) => setOutcome((await copy(text, event.currentTarget)) ? 'Copied' : 'Not copied');
  return html`
    <button type="button" class="icon-button" aria-label=${label} title=${label} onClick=${onClick}>
      <${Icon} name=${{ Copied: 'check', 'Not copied': 'warning' }[outcome] ?? 'copy'} />
      <span class="visually-hidden" role="status">${outcome}</span>
    </button>`;
}

/** A command line that can be copied. `line` is null if there is no equivalent command. */
export function Command({ line }) {
  const text = line && printable(line);
  if (!text) return html`<p class="hint">The corelog command cannot express this action.</p>`;
  // A line would otherwise break after the hyphens of a flag.
  const words = text.slice(0, MAX_SHOWN_LENGTH).split(/((?<= )-[\w-]{1,30})/)
    .map((part, index) => (index % 2 ? html`<span class="flag">${part}</span>` : part));
  return html`
    <div class="command">
      <code><bdi dir="ltr">${words}</bdi>${text.length > MAX_SHOWN_LENGTH && '…'}</code>
      <${CopyButton} label="Copy command" text=${text} />
    </div>`;
}
