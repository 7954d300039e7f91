// The progress of drains, decommissions, rebalances and changes of the replication factor.

import { CancelOperationDialog } from '../dialogs/operations.js';
import * as format from '../lib/format.js';
import { FAST_MS, SLOW_MS, useIfPermitted, useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html, useRef } from '../lib/ui.js';
import { ActionButton } from './dialog.js';
import { Badge, Bar, Card } from './layout.js';
import { Loaded } from './states.js';
import { Ago, Message } from './text.js';

const TONES = { running: 'info', done: 'ok', cancelled: 'neutral', failed: 'danger' };
const MAX_FINISHED = 5;

const isRunning = (operation) => operation.state === 'running';

function progressText({ kind, moves_done, moves_total, bytes_done, bytes_total, seconds_left, throttle, state }) {
  const isCopying = state === 'running' && bytes_total > 0;
  return [
    `${format.number(moves_done)} of ${format.count(moves_total, kind === 'drain' ? 'leadership' : 'move')}`,
    bytes_total > 0 && `${format.bytes(bytes_done)} of ${format.bytes(bytes_total)}`,
    isCopying && throttle > 0 && `at most ${format.byteRate(throttle)}`,
    isCopying && seconds_left !== null && `${format.duration(Number(seconds_left) * 1_000)} left`,
  ].filter(Boolean).join(' · ');
}

function Operation({ operation }) {
  const { state, node, bytes_done, bytes_total, moves_done, moves_total } = operation;
  const share = bytes_total > 0 ? Number(bytes_done) / Number(bytes_total) : moves_done / moves_total;
  const href = state === 'failed' && (node === null ? links.explain() : links.explain('node', node));
  return html`
    <li class="operation">
      <div class="row">
        <strong class="truncate"><${Message} value=${format.capitalize(operation.description)} /></strong>
        <${Badge} tone=${TONES[state]} href=${href}>${format.capitalize(state)}<//>
        <span class="hint">
          ${operation.is_automatic && 'Automatic · '}${progressText(operation)}${' · '}
          <${Ago} ms=${operation.ended_ms ?? operation.started_ms} />
        </span>
        <div class="actions">
          ${isRunning(operation) && html`
            <${ActionButton} kind="small" dialog=${CancelOperationDialog} props=${{ operation }}>Cancel operation<//>`}
        </div>
      </div>
      ${isRunning(operation) && html`<${Bar} role="progressbar" label="Progress" share=${share} />`}
      ${operation.reason && html`<p class="hint"><${Message} value=${operation.reason} /></p>`}
    </li>`;
}

/** Lists the operations that `filter` selects: all running ones, and the last finished ones. Absent without any. */
export function OperationsCard({ cluster, filter = () => true }) {
  const hasRunning = useRef(false);
  // The controller holds the operations.
  const target = cluster.data?.controller != null && '/operations';
  const resource = useIfPermitted(cluster, useResource, target, { everyMs: hasRunning.current ? FAST_MS : SLOW_MS });
  const selected = resource.data?.items.filter(filter) ?? [];
  const shown = [...selected.filter(isRunning), ...selected.filter((it) => !isRunning(it)).slice(0, MAX_FINISHED)];
  hasRunning.current = shown.some(isRunning);
  return shown.length > 0 && html`
    <${Card} title="Operations">
      <${Loaded} resource=${resource}>
        ${() => html`<ul class="list">${shown.map((it) => html`<${Operation} key=${it.id} operation=${it} />`)}</ul>`}
      <//>
    <//>`;
}
