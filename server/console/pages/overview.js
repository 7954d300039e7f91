import { Command } from '../components/command.js';
import { ActionButton } from '../components/dialog.js';
import {
  AGE_COLUMN, brokersOf, DiskUse, groupState, isBehind, isHealthKnown, isLagPartial, isLivenessUnknown, LAG_COLUMN,
  nodeState, stateColumn, usedShare, useProblems, Verdict,
} from '../components/health.js';
import { Icon } from '../components/icon.js';
import { Card, PageHeader, Segments, Stat, Stats } from '../components/layout.js';
import { OperationsCard } from '../components/operations.js';
import { Empty, Loaded } from '../components/states.js';
import { column, numberColumn, ResourceTable, Table, textColumn } from '../components/table.js';
import { Ago, Message, Name } from '../components/text.js';
import { LatencyHistogram, mergeLatencies, quantileText, ThroughputCard } from '../components/traffic.js';
import { CreateTopicDialog } from '../dialogs/topics.js';
import * as commands from '../lib/commands.js';
import * as format from '../lib/format.js';
import { SLOW_MS, useIfPermitted, useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { classes, html, useState } from '../lib/ui.js';

const MAX_ROWS = 5;
const MAX_EVENTS = 8;

const usagesOf = (overview) => overview.nodes.flatMap((node) => node.usage ?? []);
const latenciesOf = (overview) => mergeLatencies(usagesOf(overview).map((usage) => usage.produce_latency));

/** Returns a phrase for the brokers whose load the sums cover, or null if they cover all. */
const coverageOf = (overview) =>
  (isHealthKnown(overview) ? null : `Only ${usagesOf(overview).length} of ${brokersOf(overview).length} brokers`);

/** The warnings of the overview appear once, at the top of the page. */
const withoutWarnings = (cluster) => ({ ...cluster, data: cluster.data && { ...cluster.data, warnings: [] } });

function mirrorSummary([first, ...others]) {
  const total = others.length > 0 ? ` In all, ${others.length + 1} mirrors need attention.` : '';
  return `Mirror ${first.name} needs attention: ${first.text.toLowerCase()}.${total}`;
}

/** The overview has the verdict on the nodes and partitions. Groups are examined only while one may be behind. */
function Health({ overview, overview: { healthy, summary }, mirrorFaults }) {
  const lag = useResource(healthy && '/lag', { query: { order: 'age', limit: 1 }, everyMs: SLOW_MS });
  const problems = useProblems(lag.data?.items.some((it) => isBehind(it) || isLagPartial(it)));
  const verdict = (tone, text) => html`<${Verdict} tone=${tone} summary=${text} href=${links.explain()} />`;
  const mirrors = mirrorFaults.data?.mirrors ?? [];
  if (!healthy) return verdict('danger', summary);
  if (mirrors.length > 0) return verdict('warning', [mirrorSummary(mirrors), problems?.summary].join(' '));
  if (problems) return verdict('warning', problems.summary);
  if (mirrorFaults.error) return verdict('neutral', 'Nodes and partitions are healthy. The mirrors cannot be read.');
  return verdict(isHealthKnown(overview) && mirrorFaults.data ? 'ok' : 'neutral', summary);
}

function Totals({ overview }) {
  const usages = usagesOf(overview);
  const coverage = coverageOf(overview);
  const total = (field) => format.sum(usages, (usage) => usage.rates[field]);
  const bytes = (field) => format.atLeast(format.byteRate(total(field)), coverage);
  const records = (field) => coverage ?? `${format.rate(total(field))} records/s`;
  const noController = overview.may_describe_cluster && 'No active controller';
  const internal = overview.internal_partitions;
  const partitions = format.count(overview.counts.partitions - internal, 'partition');
  const upCount = overview.nodes.filter((node) => node.state === 'up').length;
  const isUpCountPartial = overview.nodes.some((node) => isLivenessUnknown(node, overview));
  return html`
    <${Stats}>
      <${Stat} label="Nodes up" value=${`${isUpCountPartial ? '≥ ' : ''}${upCount} of ${overview.nodes.length}`}
        detail=${overview.controller === null ? noController : `Controller: node ${overview.controller}`} />
      <${Stat} label="Topics" value=${format.number(overview.topics)}
        detail=${internal > 0 ? `${partitions}, plus ${format.number(internal)} internal` : partitions} />
      ${overview.may_describe_cluster && html`
        <${Stat} label="Produced" value=${bytes('bytes_in_per_s')} detail=${records('records_in_per_s')} />
        <${Stat} label="Consumed" value=${bytes('bytes_out_per_s')} detail=${records('records_out_per_s')} />
        <${Stat} label="Produce p99" value=${quantileText(latenciesOf(overview), 0.99)}
          detail=${coverage ?? 'Last minute'} />`}
    <//>`;
}

function FirstSteps({ overview }) {
  const address = overview.nodes.find((node) => node.address)?.address;
  return html`
    <${Card}>
      <${Empty} title="There are no topics yet" icon="topics">
        <p>
          Create a topic and produce a record, and this page shows the traffic.
          ${address && html` Kafka clients connect to <code><${Name} value=${address} /></code>.`}
        </p>
        <${Command} line=${commands.createTopic({ name: 'orders', partitions: 3, configs: {} })} />
        <${ActionButton} kind="primary" dialog=${CreateTopicDialog}>Create topic<//>
      <//>
    <//>`;
}

function Disks({ overview }) {
  const disks = overview.nodes.flatMap((node) => {
    const dirs = node.usage?.dirs.filter((dir) => dir.capacity_bytes > 0) ?? [];
    const shares = dirs.map((dir) => ({ node, dir, share: usedShare(dir) }));
    const fullest = shares.sort((a, b) => b.share - a.share)[0] ?? { node, share: null };
    const used = node.usage && format.sum(node.usage.dirs, (dir) => dir.used_bytes);
    return node.roles.includes('broker') ? [{ ...fullest, used }] : [];
  });
  // A node with an unknown disk is probably down, so it counts as the worst.
  const rank = (disk) => Math.round(100 * (disk.share ?? 2));
  const worst = disks.sort((a, b) => rank(b) - rank(a)).slice(0, MAX_ROWS);
  const columns = [
    column('Node', (it) => it.node.id, (id) => html`<a class="name" href=${links.node(id)}>Node ${id}</a>`),
    stateColumn((it) => nodeState(it.node, overview)),
    column('Disk used', (it) => it.share, (_, { node, dir }) => html`<${DiskUse} nodeId=${node.id} dir=${dir} />`),
    numberColumn('Data', (it) => it.used, format.bytes),
    numberColumn('Free', (it) => it.dir?.free_bytes, format.bytes),
  ];
  return html`
    <${Table} label="Disks" rows=${worst.sort((a, b) => a.node.id - b.node.id)} rowKey=${(it) => it.node.id}
      columns=${columns} isPartial=${worst.length < disks.length} />`;
}

const LAG_COLUMNS = [
  textColumn('Group', '45%', (it) => it.name, (name) => html`<${Name} value=${name} href=${links.group(name)} />`),
  stateColumn(groupState),
  LAG_COLUMN,
  AGE_COLUMN,
];

function WorstLag() {
  const [order, setOrder] = useState('records');
  const lag = useResource('/lag', { query: { order, limit: MAX_ROWS }, everyMs: SLOW_MS, keepsData: true });
  const orders = [['records', 'By records'], ['age', 'By age']];
  return html`
    <${Card} title="Worst lag"
      actions=${html`<${Segments} label="Order" options=${orders} value=${order} onChange=${setOrder} />`}>
      <${ResourceTable} label="Worst lag" resource=${lag} empty="No group is behind" rowKey=${(it) => it.name}
        columns=${LAG_COLUMNS} isPartial=${lag.data?.items.length === MAX_ROWS} />
    <//>`;
}

function Events({ cluster }) {
  const events = useIfPermitted(cluster, useResource, '/events', { query: { limit: MAX_EVENTS }, everyMs: SLOW_MS });
  const event = ({ time_ms, is_warning, message }) => html`
    <li key=${time_ms} class=${classes('event', is_warning && 'warning')}>
      <span class="hint"><${Ago} ms=${time_ms} /></span>
      <${Icon} name=${is_warning ? 'warning' : 'info'} />
      <span>${is_warning && html`<span class="visually-hidden">Warning: </span>`}<${Message} value=${message} /></span>
    </li>`;
  return html`
    <${Card} title="Recent events">
      <${Loaded} resource=${events}>
        ${({ items }) => (items.length > 0
          ? html`<ul class="list">${items.map(event)}</ul>`
          : html`<${Empty} title="No events since this node started" />`)}
      <//>
    <//>`;
}

export function OverviewPage({ cluster }) {
  const isLimited = cluster.data?.may_describe_cluster === false;
  const brokerCount = cluster.data && brokersOf(cluster.data).length;
  const coverage = cluster.data && coverageOf(cluster.data);
  const disksHint = brokerCount > MAX_ROWS ? `The ${MAX_ROWS} fullest nodes` : 'The fullest of each node';
  const section = (title, hint, content) => html`
    <${Card} title=${title} hint=${hint}><${Loaded} resource=${withoutWarnings(cluster)}>${content}<//><//>`;
  return html`
    <${PageHeader} title="Overview">
      ${cluster.data && html`<span class="hint">Cluster <${Name} value=${cluster.data.cluster_id} /></span>`}
    <//>
    <${Loaded} resource=${cluster}>
      ${(overview) => html`
        <div class="stack">
          <${Health} overview=${overview} mirrorFaults=${cluster.mirrorFaults} />
          ${overview.topics === 0 && !isLimited && html`<${FirstSteps} overview=${overview} />`}
          <${Totals} overview=${overview} />
        </div>`}
    <//>
    <${OperationsCard} cluster=${cluster} filter=${(operation) => operation.state === 'running'} />
    <div class=${isLimited ? 'stack' : 'columns'}>
      ${!isLimited && html`<${ThroughputCard} cluster=${cluster} />`}
      ${!isLimited && section('Produce latency', coverage ?? 'Last minute', (overview) =>
        html`<${LatencyHistogram} buckets=${latenciesOf(overview)} isPartial=${coverage} />`)}
      ${!isLimited && section('Disks', disksHint, (overview) => html`<${Disks} overview=${overview} />`)}
      <${WorstLag} />
    </div>
    ${isLimited
      ? html`
        <${Card}>
          <${Empty} icon="lock" title="Traffic, disks and events are hidden">They need Describe on the cluster.<//>
        <//>`
      : html`<${Events} cluster=${cluster} />`}`;
}
