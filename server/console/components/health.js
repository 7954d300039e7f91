// The states of nodes, topics, partitions and groups. An unhealthy state links to its explanation.

import { capitalize, number, UNKNOWN } from '../lib/format.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';
import { Badge, BarWithValue, toneOfLoad } from './layout.js';

const badge = (tone, text, href) => html`<${Badge} tone=${tone} href=${href}>${text}<//>`;

export function NodeState({ node: { id, state, usage, is_drained } }) {
  const href = links.explain('node', id);
  if (state !== 'up') return badge('danger', capitalize(state), href);
  if (usage?.rejects_writes) return badge('danger', 'Rejects writes', href);
  if (usage?.stalled_cores.length > 0) return badge('danger', 'Core stalled', href);
  return is_drained ? badge('warning', 'Drained', href) : badge('ok', 'Up');
}

export function TopicState({ name, counts: { leaderless, under_min_isr, under_replicated } }) {
  const href = links.explain('topic', name);
  if (leaderless > 0) return badge('danger', `${number(leaderless)} leaderless`, href);
  if (under_min_isr > 0) return badge('danger', `${number(under_min_isr)} below min ISR`, href);
  if (under_replicated > 0) return badge('warning', `${number(under_replicated)} under-replicated`, href);
  return badge('ok', 'Healthy');
}

export function PartitionState({ topic, partition: { partition, leader, isr, replicas, adding_replicas } }) {
  const href = links.explain('partition', `${topic}-${partition}`);
  if (leader === null) return badge('danger', 'Leaderless', href);
  const isMissing = (id) => !isr.includes(id) && !adding_replicas.includes(id);
  return replicas.some(isMissing) ? badge('warning', 'Under-replicated', href) : badge('ok', 'Healthy');
}

export function GroupState({ group: { name, state, lag, error } }) {
  const href = links.explain('group', name);
  if (error) return badge('danger', `${state}, lag unknown`, href);
  if (state === 'Stable') return badge('ok', state);
  return state === 'Empty' && !(lag > 0) ? badge('neutral', state) : badge('warning', state, href);
}

/** Returns the used share of a directory's filesystem. */
export const usedShare = (dir) => 1 - Number(dir.free_bytes) / Number(dir.capacity_bytes);

export function DiskUse({ nodeId, dir }) {
  if (!dir?.capacity_bytes) return UNKNOWN;
  const tone = toneOfLoad(usedShare(dir));
  const bar = html`<${BarWithValue} share=${usedShare(dir)} tone=${tone} />`;
  return tone ? html`<a href=${links.explain('node', nodeId)} title="Explain">${bar}</a>` : bar;
}

/** The lag of a group in records. */
export const Lag = ({ group: { name, lag } }) => (lag > 0
  ? html`<a class="explained" href=${links.explain('group', name)} title="Explain">${number(lag)}</a>`
  : number(lag));
