// The states of nodes, topics, partitions and groups. An unhealthy state links to its explanation.

import { capitalize, number, UNKNOWN } from '../lib/format.js';
import { useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';
import { Icon } from './icon.js';
import { Badge, BarWithValue, toneOfLoad } from './layout.js';
import { Message } from './text.js';

const badge = (tone, text, href) => html`<${Badge} tone=${tone} href=${href}>${text}<//>`;

/** A group is behind if its oldest unconsumed record is this old, as for `corelog explain`. */
const BEHIND_MS = 12_000;
const EXPLAIN_EVERY_MS = 60_000;
const EXPLAIN_TIMEOUT_MS = 60_000;

const hasStorageFault = ({ full_dirs, dirs_at_max_disk, corrupt_ranges, stalled_uploads, stalled_dead_letters }) =>
  full_dirs.length + dirs_at_max_disk.length + corrupt_ranges + stalled_uploads + stalled_dead_letters > 0;

/** A banner with a verdict. It links to `href` unless its tone is ok. */
export const Verdict = ({ tone, summary, href }) => html`
  <div class=${`health ${tone}`} role="status">
    <${Icon} name=${tone === 'ok' ? 'ok' : 'warning'} />
    <p><${Message} value=${summary} /></p>
    ${tone !== 'ok' && html`<a class="button" href=${href}>Explain</a>`}
  </div>`;

/** Returns the explanation for `query` if it has a problem. It takes some seconds, so it is read rarely. */
export function useProblems(isWanted, query) {
  const options = { query, everyMs: EXPLAIN_EVERY_MS, timeoutMs: EXPLAIN_TIMEOUT_MS };
  const { data } = useResource(Boolean(isWanted) && '/explain', options);
  return data?.healthy === false ? data : null;
}

export const isBehind = ({ lag, age_ms }) => lag > 0 && age_ms >= BEHIND_MS;

export function NodeState({ node: { id, state, usage, is_drained, slowness } }) {
  const href = links.explain('node', id);
  if (state !== 'up') return badge('danger', capitalize(state), href);
  if (usage?.faults.rejects_writes) return badge('danger', 'Refuses writes', href);
  if (usage && hasStorageFault(usage.faults)) return badge('warning', 'Storage problem', href);
  if (usage?.stalled_cores.length > 0) return badge('danger', 'Core stalled', href);
  if (slowness) {
    const label = slowness.is_degraded ? 'Degraded' : 'Slow';
    return badge('warning', `${label}: ${slowness.cause ?? 'drained'}`, href);
  }
  return is_drained ? badge('warning', 'Drained', href) : badge('ok', 'Up');
}

export function TopicState({ name, counts: { leaderless, under_min_isr, under_replicated } }) {
  const href = links.explain('topic', name);
  if (leaderless > 0) return badge('danger', `${number(leaderless)} offline`, href);
  if (under_min_isr > 0) return badge('danger', `${number(under_min_isr)} below min ISR`, href);
  if (under_replicated > 0) return badge('warning', `${number(under_replicated)} under-replicated`, href);
  return badge('ok', 'Healthy');
}

export function PartitionState({ topic, partition: { partition, leader, isr, replicas, adding_replicas } }) {
  const href = links.explain('partition', `${topic}-${partition}`);
  if (leader === null) return badge('danger', 'Offline', href);
  const isMissing = (id) => !isr.includes(id) && !adding_replicas.includes(id);
  return replicas.some(isMissing) ? badge('warning', 'Under-replicated', href) : badge('ok', 'Healthy');
}

export function GroupState({ group, group: { name, state, lag, error } }) {
  const href = links.explain('group', name);
  if (error) return badge('danger', `${state}, lag unknown`, href);
  if (state === 'Stable') return isBehind(group) ? badge('warning', 'Stable, behind', href) : badge('ok', state);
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
