// The states of nodes, topics, partitions and groups. An unhealthy state links to its explanation.
//
// A state is `{tone, text, href}`. The tone `ok` needs current evidence: a missing or stale fact never results in it.

import { age, atLeast, capitalize, number, UNKNOWN } from '../lib/format.js';
import { useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';
import { Icon } from './icon.js';
import { Badge, BarWithValue, toneOfLoad } from './layout.js';
import { column, numberColumn } from './table.js';
import { Message } from './text.js';

const TONES_WORST_FIRST = ['danger', 'warning', 'info', 'ok', 'neutral'];

export const state = (tone, text, href) => ({ tone, text, href });
export const unknownState = (href) => ({ ...state('neutral', 'Unknown', href), isUnknown: true });

export const State = ({ state: it }) => it && html`<${Badge} tone=${it.tone} href=${it.href}>${it.text}<//>`;

/** A column for the state that `stateOf` returns for a row. The worst state is sorted first. */
export function stateColumn(stateOf) {
  const rank = (it) => (it && !it.isUnknown ? [TONES_WORST_FIRST.indexOf(it.tone), it.text] : null);
  return column('State', (row) => rank(stateOf(row)), (_, row) => html`<${State} state=${stateOf(row)} />`);
}

/** A group is behind if its oldest unconsumed record is this old, as for `corelog explain`. */
const BEHIND_MS = 12_000;
const EXPLAIN_EVERY_MS = 60_000;
const EXPLAIN_TIMEOUT_MS = 60_000;

const hasStorageFault = ({ full_dirs, dirs_at_max_disk, corrupt_ranges, stalled_uploads, stalled_dead_letters }) =>
  full_dirs.length + dirs_at_max_disk.length + corrupt_ranges + stalled_uploads + stalled_dead_letters > 0;

/** A banner with a verdict. It links to `href` unless its tone is ok. */
export const Verdict = ({ tone, summary, href }) => html`
  <div class=${`health ${tone}`} role="status">
    <${Icon} name=${{ ok: 'ok', neutral: 'info' }[tone] ?? 'warning'} />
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

/** Returns true if the lag of a group omits a partition. */
export const isLagPartial = ({ error, unknown_partitions }) => Boolean(error) || unknown_partitions > 0;

/** Returns true if the leaders and ISRs may not show a failure. `cluster` is the resource with the overview. */
export const isMetadataStale = (cluster) => Boolean(cluster.error || cluster.data?.is_metadata_stale);

export const brokersOf = (overview) => overview.nodes.filter((node) => node.roles.includes('broker'));

/** Returns true if every broker has reported on its disks and cores, which needs Describe on the cluster. */
export const isHealthKnown = (overview) => brokersOf(overview).every((node) => node.usage);

/** Returns the number of partitions that a node leads, or null if the metadata may be wrong about it. */
export const leadersOf = (node, cluster) => (isMetadataStale(cluster) ? null : node.leaders);

/** Only the active controller can tell whether a dedicated controller runs. */
export const isLivenessUnknown = (node, overview) => overview?.controller === null && node.address === null;

export function nodeState(node, overview) {
  const { id, state: liveness, usage, is_drained, slowness } = node;
  const href = links.explain('node', id);
  if (isLivenessUnknown(node, overview)) return unknownState(href);
  if (liveness !== 'up') return state('danger', capitalize(liveness), href);
  if (usage?.faults.rejects_writes) return state('danger', 'Refuses writes', href);
  if (usage && hasStorageFault(usage.faults)) return state('warning', 'Storage problem', href);
  if (usage?.stalled_cores.length > 0) return state('danger', 'Core stalled', href);
  if (slowness) {
    const label = slowness.is_degraded ? 'Degraded' : 'Slow';
    return state('warning', `${label}: ${slowness.cause ?? 'drained'}`, href);
  }
  return is_drained ? state('warning', 'Drained', href) : state('ok', 'Up');
}

/** The state of partitions for which the metadata shows no failure. It is null until the overview has been read. */
function stateWithoutFailure(cluster, href) {
  if (isMetadataStale(cluster)) return unknownState(href);
  return cluster.data && state('ok', 'Healthy');
}

export function topicState(name, { leaderless, under_min_isr, under_replicated }, cluster) {
  const href = links.explain('topic', name);
  const amount = (partitions) => atLeast(number(partitions), isMetadataStale(cluster));
  if (leaderless > 0) return state('danger', `${amount(leaderless)} offline`, href);
  if (under_min_isr > 0) return state('danger', `${amount(under_min_isr)} below min ISR`, href);
  if (under_replicated > 0) return state('warning', `${amount(under_replicated)} under-replicated`, href);
  return cluster.mirrorFaults.data?.topics.get(name) ?? stateWithoutFailure(cluster, href);
}

export function partitionState(topic, { partition, leader, isr, replicas, adding_replicas, end_offset }, cluster) {
  const href = links.explain('partition', `${topic}-${partition}`);
  if (leader === null) return state('danger', 'Offline', href);
  if (end_offset === null) return state('danger', 'No response', href);
  const isMissing = (id) => !isr.includes(id) && !adding_replicas.includes(id);
  return replicas.some(isMissing) ? state('warning', 'Under-replicated', href) : stateWithoutFailure(cluster, href);
}

export function groupState(group) {
  const { name, state: text, lag } = group;
  const href = links.explain('group', name);
  if (isLagPartial(group)) return state('danger', `${text}, lag unknown`, href);
  if (text === 'Stable') return isBehind(group) ? state('warning', 'Stable, behind', href) : state('ok', text);
  return text === 'Empty' && !(lag > 0) ? state('neutral', text) : state('warning', text, href);
}

/** Returns the used share of a directory's filesystem, or null if it is unknown. */
export const usedShare = (dir) =>
  (dir?.capacity_bytes ? 1 - Number(dir.free_bytes) / Number(dir.capacity_bytes) : null);

export function DiskUse({ nodeId, dir }) {
  if (usedShare(dir) === null) return UNKNOWN;
  const tone = toneOfLoad(usedShare(dir));
  const bar = html`<${BarWithValue} share=${usedShare(dir)} tone=${tone} />`;
  return tone ? html`<a href=${links.explain('node', nodeId)} title="Explain">${bar}</a>` : bar;
}

/** A column for an amount that is only a lower limit in the rows that `isPartial` selects. */
export function amountColumn(title, valueIn, isPartial, format = number) {
  const known = (row) => (isPartial(row) && !(valueIn(row) > 0) ? null : valueIn(row));
  const cell = (value, row) => (value == null ? UNKNOWN : atLeast(format(value, row), isPartial(row)));
  return numberColumn(title, known, cell);
}

const explainedLag = (text, { name }) =>
  html`<a class="explained" href=${links.explain('group', name)} title="Explain">${text}</a>`;
const PLAIN_LAG = amountColumn('Lag', (group) => group.lag, isLagPartial);

/** The lag of a group in records, and in time. */
export const LAG_COLUMN = numberColumn('Lag', PLAIN_LAG.valueIn, (lag, group) =>
  (lag > 0 ? explainedLag(PLAIN_LAG.cell(lag, group), group) : number(lag)));
export const AGE_COLUMN = amountColumn('Age', (group) => group.age_ms, isLagPartial, (_, group) => age(group));
