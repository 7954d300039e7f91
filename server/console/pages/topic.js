import { ActionButton } from '../components/dialog.js';
import { Checkbox } from '../components/form.js';
import { AGE_COLUMN, groupState, LAG_COLUMN, leadersOf, partitionState, State, stateColumn, topicState }
  from '../components/health.js';
import { BarWithValue, Card, PageHeader, Stat, Stats } from '../components/layout.js';
import { CopyNotice } from '../components/mirrors.js';
import { OperationsCard } from '../components/operations.js';
import { SubjectLinks } from '../components/schemas.js';
import { Loaded, Notice } from '../components/states.js';
import { actionColumn, column, numberColumn, ResourceTable, Table, textColumn } from '../components/table.js';
import { Muted, Name } from '../components/text.js';
import { ReplicasDialog } from '../dialogs/operations.js';
import { AlterTopicDialog, ConfigValue, DeleteTopicDialog, EditConfigDialog, RelaxTopicDialog }
  from '../dialogs/topics.js';
import { path } from '../lib/api.js';
import * as format from '../lib/format.js';
import { RARE_MS, SLOW_MS, usePagedResource, useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { classes, html, useState } from '../lib/ui.js';

/** These configs are shown even if they have their default. */
const MAIN_CONFIGS = ['cleanup.policy', 'min.insync.replicas', 'retention.bytes', 'retention.ms'];
const MAX_GROUPS = 10;
/** A longer number does not fit into its tile. */
const MAX_EXACT_RECORDS = 10_000_000;

export const TopicTabs = ({ name, current }) => html`
  <nav class="tabs" aria-label="Topic">
    ${[['Details', links.topic(name)], ['Records', links.records(name)]].map(([label, href]) =>
      html`<a href=${href} aria-current=${label === current ? 'page' : null}>${label}</a>`)}
    <${SubjectLinks} topic=${name} />
  </nav>`;

function Durability({ durability }) {
  if (!durability) return html`<${Stat} label="Durability" value=${format.UNKNOWN} />`;
  const relaxed = durability.allows_receipts ? 'Acks before flush' : 'Only partly';
  const flushed = durability.is_overridden ? 'Despite its config' : 'Acks after flush';
  return html`<${Stat} label="Durability" value=${durability.is_relaxed ? 'Relaxed' : 'Flushed'}
    detail=${durability.is_relaxed ? relaxed : flushed} />`;
}

const PartlyRelaxedNotice = ({ topic }) => topic.durability?.is_relaxed && !topic.durability.allows_receipts && html`
  <${Notice}>
    <p>
      <strong>acks=all with followers still waits for the flush.</strong> The topic was relaxed before level 3, or was
      restored. To relax it fully, set its durability again.
    </p>
    <p><${ActionButton} dialog=${RelaxTopicDialog} props=${{ topic }}>Set durability again<//></p>
  <//>`;

/** Compaction and transactions leave offsets without records, so the count is an upper limit. */
const RecordCount = ({ max }) => html`
  <${Stat} label="Records" value=${max < MAX_EXACT_RECORDS ? format.number(max) : format.compact(max)}
    detail=${max === null ? 'Unknown' : 'Upper limit'} />`;

const Totals = ({
  topic: { partitions, replicas, nodes, max_records, durability, local_bytes, remote_bytes, skew, usage },
}) => html`
  <${Stats}>
    <${Stat} label="Partitions" value=${format.number(partitions)}
      detail=${`${format.count(replicas, 'replica')}, ${format.count(nodes.length, 'node')}`} />
    <${RecordCount} max=${max_records} />
    <${Durability} durability=${durability} />
    <${Stat} label="Produced" value=${format.byteRate(usage?.bytes_in_per_s)}
      detail=${usage && `${format.rate(usage.records_in_per_s)} records/s`} />
    <${Stat} label="Consumed" value=${format.byteRate(usage?.bytes_out_per_s)} detail="By all consumers" />
    <${Stat} label="Local size" value=${format.bytes(local_bytes)} detail="Leaders only" />
    <${Stat} label="Remote size" value=${format.bytes(remote_bytes)} detail="In tiered storage" />
    <${Stat} label="Skew" value=${skew ? `${skew.ratio.toFixed(2)}×` : format.UNKNOWN}
      detail=${skew ? `Max: partition ${skew.largest_partition}` : 'Max to mean size'} />
  <//>`;

function Replicas({ partition: { leader, replicas, isr, offline_replicas, adding_replicas }, cluster }) {
  return replicas.map((id) => {
    const lag = adding_replicas.includes(id) ? 'being added' : 'out of sync';
    const node = cluster.data?.nodes.find((it) => it.id === id);
    const isDown = offline_replicas.includes(id) || node?.state === 'down';
    const fault = isDown ? 'offline' : !isr.includes(id) && lag;
    const label = `Node ${id}, ${fault || (id === leader ? 'leader' : 'in sync')}`;
    const className = classes('replica', id === leader && 'leader', fault && 'faulty');
    return html`<a class=${className} href=${links.node(id)} title=${label} aria-label=${label}>${id}</a>`;
  });
}

function partitionColumns(name, topic, cluster) {
  const size = (bytes) => (bytes === null || !topic?.skew ? format.bytes(bytes) : html`
    <${BarWithValue} share=${Number(bytes) / Number(topic.skew.largest_bytes)} value=${format.bytes(bytes)} />`);
  return [
    column('Partition', (it) => it.partition, (partition) => html`
      <a class="name" href=${links.records(name, { partitions: partition })} title="Show the records">
        ${partition}
      </a>`),
    stateColumn((it) => partitionState(name, it, cluster)),
    column('Leader', (it) => it.leader, (leader) => (leader === null ? 'None' : `Node ${leader}`)),
    column('Replicas', (it) => it.replicas, (_, it) => html`<${Replicas} partition=${it} cluster=${cluster} />`),
    numberColumn('Start offset', (it) => it.start_offset),
    numberColumn('End offset', (it) => it.end_offset),
    numberColumn('Local size', (it) => it.size_bytes, size),
    numberColumn('Remote size', (it) => it.remote_bytes, format.bytes),
  ];
}

const GROUP_COLUMNS = [
  textColumn('Group', '45%', (it) => it.name, (name) => html`<${Name} value=${name} href=${links.group(name)} />`),
  stateColumn(groupState),
  numberColumn('Members', (it) => it.members),
  LAG_COLUMN,
  AGE_COLUMN,
];

function Groups({ name }) {
  const groups = useResource(path`/topics/${name}/groups`, { query: { limit: MAX_GROUPS }, everyMs: SLOW_MS });
  const isPartial = groups.data?.items.length === MAX_GROUPS;
  const hint = isPartial ? `The ${MAX_GROUPS} with the highest lag` : 'With their lag here';
  return html`
    <${Card} title="Groups" hint=${hint}>
      <${ResourceTable} label="Groups" resource=${groups} empty="No group reads this topic" rowKey=${(it) => it.name}
        columns=${GROUP_COLUMNS} isPartial=${isPartial} />
    <//>`;
}

/** The configs of a topic or a broker. `isOwn` selects those that are set on it. Those of a `topic` can be edited. */
export function Settings({ configs, isOwn, mainNames, topic }) {
  const [showsAll, setShowsAll] = useState(false);
  const items = configs.data?.items.filter((it) => showsAll || isOwn(it) || mainNames.includes(it.name));
  const edit = (config) => !config.is_read_only && html`
    <${ActionButton} kind="small" label=${`Edit ${config.name}`} dialog=${EditConfigDialog} props=${{ topic, config }}>
      Edit
    <//>`;
  const value = (text, it) => (text === null
    ? html`<${Muted}>${it.is_sensitive ? 'Hidden' : 'None'}<//>`
    : html`<${ConfigValue} ...${it} />`);
  return html`
    <${Card} title="Settings"
      actions=${html`<${Checkbox} label="Show all" value=${showsAll} onChange=${setShowsAll} />`}>
      <${ResourceTable} label="Settings" resource=${{ ...configs, data: configs.data && { ...configs.data, items } }}
        empty="No settings" rowKey=${(it) => it.name} columns=${[
          textColumn('Config', '48%', (it) => it.name),
          textColumn('Value', '38%', (it) => it.value, value),
          column('Source', (it) => it.source, (source, it) => html`
            <span class=${isOwn(it) ? 'tag info' : 'muted'}>${source}</span>`),
          topic && actionColumn(edit),
        ]} />
    <//>`;
}

const Placement = ({ nodes, cluster, isStale }) => html`
  <${Card} title="Placement" isStale=${isStale}>
    <${Table} label="Placement" rows=${nodes} rowKey=${(it) => it.node} columns=${[
      column('Node', (it) => it.node, (id) => html`<a class="name" href=${links.node(id)}>Node ${id}</a>`),
      numberColumn('Leaders', (it) => leadersOf(it, cluster)),
      numberColumn('Replicas', (it) => it.replicas),
      numberColumn('Size', (it) => it.bytes, format.bytes),
    ]} />
  <//>`;

export function TopicPage({ name, cluster }) {
  const resource = useResource(path`/topics/${name}`, { query: { count_records: true }, everyMs: SLOW_MS });
  const isRefused = resource.error?.isTransient === false;
  const partitions = usePagedResource(!isRefused && path`/topics/${name}/partitions`);
  const configs = useResource(!isRefused && path`/topics/${name}/configs`, { query: { limit: 500 }, everyMs: RARE_MS });
  const topic = resource.data;
  const isOwn = (it) => it.kind === 'set_replicas' && it.description.includes(` topic ${name} to `);
  return html`
    <${PageHeader} title=${name} parent=${['Topics', '#/topics']} isStale=${resource.error}
      status=${topic && html`<${State} state=${topicState(name, topic, cluster)} />`}>
      ${topic && html`
        <a class="button" href=${links.explain('topic', name)}>Explain</a>
        ${(configs.data || configs.error) && html`
          <${ActionButton} dialog=${AlterTopicDialog} props=${{ topic, configs: configs.data?.items ?? [] }}>Alter<//>`}
        <${ActionButton} dialog=${ReplicasDialog} props=${{ topic }}>Change replicas<//>
        ${!topic.is_internal && html`
          <${ActionButton} kind="danger" dialog=${DeleteTopicDialog} props=${{ topic }}>Delete<//>`}`}
    <//>
    <${TopicTabs} name=${name} current="Details" />
    ${topic && html`<${CopyNotice} cluster=${cluster} topic=${name} />`}
    ${topic && html`<${PartlyRelaxedNotice} topic=${topic} />`}
    <${Loaded} resource=${resource}>${() => html`<${Totals} topic=${topic} />`}<//>
    ${!isRefused && html`
      <${OperationsCard} cluster=${cluster} filter=${isOwn} />
      <${Groups} name=${name} />
      <${Card} title="Partitions">
        <${ResourceTable} label="Partitions" resource=${partitions} empty="No partitions"
          rowKey=${(it) => it.partition} columns=${partitionColumns(name, topic, cluster)} />
      <//>
      <div class="columns uneven">
        <${Settings} configs=${configs} isOwn=${(it) => it.source === 'topic'} mainNames=${MAIN_CONFIGS}
          topic=${name} />
        ${topic && html`<${Placement} nodes=${topic.nodes} cluster=${cluster} isStale=${resource.error} />`}
      </div>`}`;
}
