// Modal dialogs. The shell shows one at a time, so a dialog outlives the table row that has opened it.

import { toJson } from '../lib/json.js';
import { withoutPolling } from '../lib/resource.js';
import { route } from '../lib/router.js';
import { session } from '../lib/session.js';
import { classes, html, Store, useId, useLayoutEffect, useRef, useState, useStore } from '../lib/ui.js';
import { Command } from './command.js';
import { Icon } from './icon.js';
import { ErrorNotice, Spinner } from './states.js';
import { toast } from './toast.js';

const current = new Store(null);
let opener = null;

export function openDialog(component, props) {
  if (!current.value) opener = document.activeElement;
  current.set({ component, props, key: Symbol('dialog') });
}

const closeDialog = () => current.set(null);

route.subscribe(closeDialog);

export function DialogHost() {
  const dialog = useStore(current);
  useLayoutEffect(() => closeDialog, []);
  useLayoutEffect(() => {
    if (dialog || !opener) return;
    (opener.isConnected ? opener : document.querySelector('main')).focus({ preventScroll: true });
    opener = null;
  }, [dialog]);
  return dialog && html`<${dialog.component} key=${dialog.key} ...${dialog.props} />`;
}

/** A button that opens the dialog for a change. It is absent if the node is read-only. */
export function ActionButton({ dialog, props, kind, label, children }) {
  return !session.value.data.is_read_only && html`
    <button type="button" class=${classes('button', kind)} aria-label=${label} aria-haspopup="dialog"
      onClick=${() => openDialog(dialog, props)}>${children}</button>`;
}

/** The focus starts on the first field, or else on the button that closes the dialog. */
export function Dialog({ title, isWide, isBusy, children }) {
  const element = useRef(null);
  const id = useId();
  useLayoutEffect(() => {
    element.current.showModal();
    element.current.querySelector('input, select, textarea')?.focus();
  }, []);
  return html`
    <dialog ref=${element} class=${classes(isWide && 'wide')} aria-labelledby=${id} onClose=${closeDialog}
      onCancel=${(event) => isBusy && event.preventDefault()}>
      <header class="dialog-header">
        <h2 id=${id}>${title}</h2>
        <button type="button" class="icon-button" aria-label="Close" disabled=${isBusy} onClick=${closeDialog}>
          <${Icon} name="close" />
        </button>
      </header>
      ${children}
    </dialog>`;
}

/** A `ref` for new content of a dialog, which the fields above it would otherwise push out of sight. */
export const reveal = (element) => element && requestAnimationFrame(() => element.scrollIntoView({ block: 'nearest' }));

const OUTDATED_PLAN = {
  title: 'Nothing was changed',
  message: 'Something else has made a change since the preview. Check the new preview.',
};

/**
 * A form that makes one change.
 *
 * `apply` makes the change and returns the message for a toast. With `preview`, which is `{input, load, render,
 * canApply, essence, isAutomatic, label}`, the change needs a plan for the current `input` first, and `apply` receives
 * that plan. Enter then only loads the plan, so that pressing it twice changes nothing. With `essence`, a function of a
 * plan, the plan is loaded again just before the change, and must have the same essence. `render` puts its warnings
 * first, because a long plan is scrolled to its start. `command` is a line, or a function of the plan or of null.
 */
export function ActionDialog(props) {
  const { title, action, command, apply, preview, isDangerous, isReady = true, isWide, children } = props;
  const [{ task, error }, setProgress] = useState({});
  const [loaded, setLoaded] = useState(null);
  const input = preview && toJson(preview.input);
  const plan = loaded && loaded.input === input ? loaded.plan : null;
  const canApply = isReady && (!preview || (plan !== null && (preview.canApply?.(plan) ?? true)));

  /** `work` may return an error that leaves the plan in place. */
  async function run(name, work) {
    if (task) return;
    setProgress({ task: name });
    try {
      setProgress({ error: await work() });
    } catch (failure) {
      setLoaded(null);
      setProgress({ error: failure });
    }
  }

  const show = (next) => setLoaded({ input, plan: next, key: Symbol('plan') });
  const loadPlan = () => run('preview', async () => show(await preview.load()));
  const applyChange = () => run('apply', () => withoutPolling(async () => {
    const dialog = current.value;
    const fresh = preview?.essence && await preview.load();
    if (fresh && toJson(preview.essence(fresh)) !== toJson(preview.essence(plan))) {
      show(fresh);
      return OUTDATED_PLAN;
    }
    toast(await apply(plan));
    if (current.value === dialog) closeDialog();
    return undefined;
  }));

  function onSubmit(event) {
    event.preventDefault();
    if (isReady) (preview ? loadPlan : applyChange)();
  }

  useLayoutEffect(() => {
    if (preview?.isAutomatic) loadPlan();
  }, []);

  return html`
    <${Dialog} title=${title} isWide=${isWide} isBusy=${task === 'apply'}>
      <form onSubmit=${onSubmit} aria-busy=${Boolean(task)}>
        <div class="dialog-body">
          ${children}
          ${plan && html`
            <section key=${loaded.key} ref=${reveal} class="preview" aria-label="Preview">
              ${preview.render(plan)}
            </section>`}
        </div>
        <div class="dialog-command">
          <${ErrorNotice} error=${error} />
          <p class="label">Equivalent command</p>
          <${Command} line=${typeof command === 'function' ? command(plan) : command} />
        </div>
        <footer class="dialog-footer">
          ${task && html`<${Spinner} />`}
          <button type="button" class="button" disabled=${task === 'apply'} onClick=${closeDialog}>Cancel</button>
          ${preview && html`
            <button type="submit" class=${classes('button', !plan && 'primary')} disabled=${!isReady}>
              ${preview.label ?? 'Preview'}
            </button>`}
          <button type=${preview ? 'button' : 'submit'} disabled=${!canApply} aria-disabled=${Boolean(task)}
            class=${classes('button', (plan || !preview) && (isDangerous ? 'destructive' : 'primary'))}
            onClick=${preview && ((event) => event.currentTarget.form.reportValidity() && applyChange())}>
            ${action}
          </button>
        </footer>
      </form>
    <//>`;
}
