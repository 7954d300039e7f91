import { ActionButton } from '../components/dialog.js';
import { DiskUse, leadersOf, nodeState, State, usedShare } from '../components/health.js';
import { Badge, Bar, BarWithValue, Card, Facts, PageHeader, Segments, Stat, Stats, toneOfLoad }
  from '../components/layout.js';
import { OperationsCard } from '../components/operations.js';
import { Empty, Loaded, Warnings } from '../components/states.js';
import { column, numberColumn, Table, textColumn } from '../components/table.js';
import { Name } from '../components/text.js';
import { ThroughputCard } from '../components/traffic.js';
import { DecommissionDialog, DrainDialog, UndrainDialog } from '../dialogs/operations.js';
import { path } from '../lib/api.js';
import * as format from '../lib/format.js';
import { FAST_MS, RARE_MS, useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { classes, html, useState } from '../lib/ui.js';
import { Settings } from './topic.js';

/** With more cores, the page starts with the grid. */
const MAX_TABLE_CORES = 12;

function CoreGrid({ cores, isStalled }) {
  const tile = (core) => html`
    <li key=${core.core} class=${classes('core', isStalled(core) && 'danger')}
      title=${`${format.count(core.partitions, 'partition')}, ${format.rate(core.requests_per_s)} requests/s`}>
      <span>${core.is_shard ? `Core ${core.core}` : core.is_network ? `Network ${core.core}` : 'Metadata'}</span>
      <b>${isStalled(core) ? 'Stalled' : format.percent(core.busy_share)}</b>
      <span class="hint">${core.cpu === null ? 'Not pinned' : `CPU ${core.cpu}`}</span>
      <${Bar} share=${core.busy_share} tone=${toneOfLoad(core.busy_share)} />
    </li>`;
  return html`<ul class="core-grid" aria-label="Cores">${cores.map(tile)}</ul>`;
}

function Cores({ id, usage: { cores, stalled_cores } }) {
  const [view, setView] = useState(cores.length > MAX_TABLE_CORES ? 'grid' : 'table');
  const isStalled = (core) => stalled_cores.includes(core.core);
  const load = (_, core) => (isStalled(core)
    ? html`<${Badge} tone="danger" href=${links.explain('node', id)}>Stalled<//>`
    : html`<${BarWithValue} share=${core.busy_share} tone=${toneOfLoad(core.busy_share)} />`);
  const views = [['table', 'Table'], ['grid', 'Grid']];
  return html`
    <${Card} title="Cores" hint="Load excludes busy-polling"
      actions=${html`<${Segments} label="View" options=${views} value=${view} onChange=${setView} />`}>
      ${view === 'grid' ? html`<${CoreGrid} cores=${cores} isStalled=${isStalled} />` : html`
        <${Table} label="Cores" rows=${cores} rowKey=${(it) => it.core} columns=${[
          column('Core', (it) => it.core, (core, it) => html`
            ${core} ${!it.is_shard && html`<span class="tag">${it.is_network ? 'network' : 'metadata'}</span>`}`),
          column('CPU', (it) => it.cpu, (cpu) => cpu ?? 'Not pinned'),
          column('Load', (it) => (isStalled(it) ? Infinity : it.busy_share), load),
          numberColumn('Longest task', (it) => it.longest_task_us, format.micros),
          numberColumn('Partitions', (it) => it.partitions),
          numberColumn('Connections', (it) => it.connections),
          numberColumn('Requests/s', (it) => it.requests_per_s, format.rate),
          numberColumn('In', (it) => it.bytes_in_per_s, format.byteRate),
          numberColumn('Out', (it) => it.bytes_out_per_s, format.byteRate),
        ]} />`}
    <//>`;
}

function Stages({ stages }) {
  const totalUs = format.sum(stages, (it) => it.mean_us);
  const mean = (us) => html`<${BarWithValue} share=${us && Number(us) / totalUs} value=${format.micros(us)} />`;
  return html`
    <${Card} title="Time per request stage" hint="Last minute">
      <${Table} label="Request stages" rows=${stages} rowKey=${(it) => it.stage} columns=${[
        column('Stage', (it) => format.capitalize(it.stage)),
        numberColumn('Mean', (it) => it.mean_us, mean),
        numberColumn('p50', (it) => it.p50_us, format.micros),
        numberColumn('p99', (it) => it.p99_us, format.micros),
        numberColumn('Samples', (it) => it.samples),
      ]} />
    <//>`;
}

function Directories({ id, dirs }) {
  return html`
    <${Card} title="Directories">
      <${Table} label="Directories" rows=${dirs} columns=${[
        textColumn('Path', '40%', (it) => it.path, (text) => html`<span class="mono"><${Name} value=${text} /></span>`),
        column('Disk used', usedShare, (_, dir) => html`<${DiskUse} nodeId=${id} dir=${dir} />`),
        numberColumn('Data', (it) => it.used_bytes, format.bytes),
        numberColumn('Free', (it) => it.free_bytes, format.bytes),
        numberColumn('Capacity', (it) => it.capacity_bytes, format.bytes),
        numberColumn('Flush p99', (it) => it.flush_p99_us, format.micros),
      ]} />
    <//>`;
}

const Totals = ({ node, node: { replicas, usage }, cluster }) => html`
  <${Stats}>
    <${Stat} label="Leaders" value=${format.number(leadersOf(node, cluster))}
      detail=${format.count(replicas, 'replica')} />
    ${usage && html`
      <${Stat} label="Produced" value=${format.byteRate(usage.rates.bytes_in_per_s)}
        detail=${`${format.rate(usage.rates.records_in_per_s)} records/s`} />
      <${Stat} label="Consumed" value=${format.byteRate(usage.rates.bytes_out_per_s)}
        detail=${`${format.rate(usage.rates.records_out_per_s)} records/s`} />
      <${Stat} label="Connections" value=${format.number(usage.connections)}
        detail=${`${format.rate(usage.rates.requests_per_s)} requests/s`} />
      <${Stat} label="Busiest core" value=${format.percent(usage.max_busy_share)}
        detail=${`Of ${format.count(usage.cores.length, 'core')}`} />
      <${Stat} label="Memory" value=${format.bytes(usage.memory?.resident_bytes)}
        detail=${usage.memory && `Of ${format.bytes(usage.memory.limit_bytes)}`} />`}
  <//>`;

function UnknownLoad({ node, cluster }) {
  const reasons = [
    [node.state !== 'up', `The node is ${node.state}.`],
    [cluster.data?.may_describe_cluster === false, 'The load needs Describe on the cluster.'],
    [!node.roles.includes('broker'), 'A dedicated controller does not report its load.'],
    [true, 'The node did not report its load.'],
  ];
  return html`
    <${Card}>
      <${Empty} title="The load is unknown">
        <p>${reasons.find(([applies]) => applies)[1]}</p>
        ${node.state !== 'up' && html`<a href=${links.explain('node', node.id)}>Read the explanation</a>`}
      <//>
    <//>`;
}

const Details = ({ node: { roles, address, rack, usage } }) => html`
  <${Card} title="Details">
    <${Facts} items=${[
      ['Roles', roles.join(', ')],
      address !== null && ['Address', html`<${Name} value=${address} />`],
      rack !== null && ['Rack', html`<${Name} value=${rack} />`],
      usage && ['Version', html`<${Name} value=${usage.version} />`],
      usage && ['I/O backend', usage.io_backend],
      usage && ['Started', format.dateTime(usage.start_time_ms)],
    ]} />
  <//>`;

const Flags = ({ flags }) => html`
  <${Card} title="Tuning flags" hint="Values in effect, including defaults">
    <${Facts} items=${flags.map(([name, value]) => [
      html`<span class="mono"><${Name} value=${name} /></span>`,
      html`<${Name} value=${value} />`,
    ])} />
  <//>`;

/** These configs are shown even if they have their default. */
const MAIN_CONFIGS = ['default.replication.factor', 'log.retention.hours', 'min.insync.replicas', 'num.partitions'];

function BrokerSettings({ id }) {
  const configs = useResource(path`/nodes/${id}/configs`, { query: { limit: 500 }, everyMs: RARE_MS });
  return html`<${Settings} configs=${configs} isOwn=${(it) => it.source !== 'default'} mainNames=${MAIN_CONFIGS} />`;
}

function Slowness({ node: { id, slowness: { cause, details }, out_of_sync_replicas: outside } }) {
  const sentences = [
    cause ? `Node ${id} is slow (${cause}).` : `Node ${id} is degraded.`,
    ...details,
    outside > 0 && `That leaves ${format.count(outside, 'partition')} with one copy fewer.`,
  ];
  return html`<${Warnings} warnings=${[sentences.filter(Boolean).join(' ')]} />`;
}

const Sections = ({ node, node: { id, usage }, cluster }) => html`
  <div class="stack">
    ${node.slowness && html`<${Slowness} node=${node} />`}
    <${Totals} node=${node} cluster=${cluster} />
    ${usage ? html`
      <${Cores} id=${id} usage=${usage} />
      <div class="columns">
        <${ThroughputCard} cluster=${cluster} node=${String(id)} />
        <${Stages} stages=${usage.stages} />
      </div>
      <${Directories} id=${id} dirs=${usage.dirs} />
      <${BrokerSettings} id=${String(id)} />` : html`<${UnknownLoad} node=${node} cluster=${cluster} />`}
    <div class=${classes(usage && 'columns')}>
      ${usage && html`<${Flags} flags=${Object.entries(usage.flags)} />`}
      <${Details} node=${node} />
    </div>
  </div>`;

/** Every decommission ends with this state, so it does not look like an error. */
const Absent = ({ id }) => html`
  <${Empty} title=${`Node ${id} is not in the cluster`}>
    <p>It has been decommissioned, or has never joined.</p>
    <a href="#/nodes">Show all nodes</a>
  <//>`;

export function NodePage({ id, cluster }) {
  const resource = useResource(path`/nodes/${id}`, { everyMs: FAST_MS });
  const node = resource.data;
  const mayChange = node?.roles.includes('broker') && cluster.data?.may_describe_cluster;
  return html`
    <${PageHeader} title=${`Node ${id}`} parent=${['Nodes', '#/nodes']} isStale=${resource.error}
      status=${node && html`<${State} state=${nodeState(node, cluster.data)} />`}>
      ${node && html`<a class="button" href=${links.explain('node', id)}>Explain</a>`}
      ${mayChange && html`
        <${ActionButton} dialog=${node.is_drained ? UndrainDialog : DrainDialog} props=${{ id }}>
          ${node.is_drained ? 'Undrain' : 'Drain'}
        <//>
        <${ActionButton} kind="danger" dialog=${DecommissionDialog} props=${{ id }}>Decommission<//>`}
    <//>
    <${OperationsCard} cluster=${cluster} filter=${(operation) => String(operation.node) === id} />
    ${resource.error?.status === 404 ? html`<${Absent} id=${id} />` : html`
      <${Loaded} resource=${resource}>${() => html`<${Sections} node=${node} cluster=${cluster} />`}<//>`}`;
}
