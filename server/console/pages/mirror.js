import { Command } from '../components/command.js';
import { SearchBox } from '../components/form.js';
import { State, stateColumn } from '../components/health.js';
import { Card, Facts, PageHeader, Stat, Stats } from '../components/layout.js';
import { copyState, mirrorState } from '../components/mirrors.js';
import { Loaded, Notice } from '../components/states.js';
import { numberColumn, ResourceTable, Table, textColumn } from '../components/table.js';
import { Message, Muted, Name } from '../components/text.js';
import { path } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import * as format from '../lib/format.js';
import { SLOW_MS, useIfPermitted, usePagedResource, useResource, useSearch } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';

function Notices({ mirror }) {
  const { problems, promotion_wait, skipped_offsets, stranded_offsets, uncounted, is_paused } = mirror;
  const notice = (tone, title, text) => html`
    <${Notice} tone=${tone}><strong>${title}.</strong> <${Message} value=${`${text}.`} /><//>`;
  const skipped = `The source deleted ${format.count(skipped_offsets, 'offset')} before the mirror copied them`;
  const stranded = `The source has ${format.count(stranded_offsets, 'offset')} that are missing in the writable topics`;
  const unknown = 'The source may have records that are missing in the writable topics, and they cannot be counted now';
  const topics = mirror.undecided_denial_topics;
  const denials = `The source denies Write to User:* on ${topics.join(', ')}`
    + `${mirror.undecided_denials > topics.length ? ' and others' : ''}. A promotion or a failover needs `
    + '`--keep-deny` or `--drop-deny` for each';
  return html`
    ${problems.map((problem) => notice(is_paused ? 'warning' : 'danger', 'Problem', problem))}
    ${promotion_wait && notice('info', 'The promotion is waiting', format.capitalize(promotion_wait))}
    ${topics.length > 0 && notice('warning', 'ACLs need a decision', denials)}
    ${skipped_offsets > 0 && notice('warning', 'Records were skipped', skipped)}
    ${stranded_offsets > 0 && notice('warning', 'Records are stranded', stranded)}
    ${uncounted > 0 && notice('warning', 'Stranded records are unknown', unknown)}`;
}

function Totals({ mirror }) {
  const states = Object.entries(mirror.partitions).filter(([, count]) => count > 0).reverse();
  const inUse = mirror.groups_in_use > 0 ? `, ${format.number(mirror.groups_in_use)} in use here` : '';
  return html`
    <${Stats}>
      <${Stat} label="Topics" value=${format.number(mirror.topics)}
        detail=${mirror.ignored_topics > 0 && `${format.number(mirror.ignored_topics)} more ignored`} />
      <${Stat} label="Partitions" value=${format.number(format.sum(states, ([, count]) => count))}
        detail=${states.map(([state, count]) => `${format.number(count)} ${state}`).join(', ')} />
      <${Stat} label="Lag in offsets" value=${format.number(mirror.lag_offsets)}
        detail=${mirror.lag_offsets === null && !mirror.is_finished ? 'Unknown' : 'Not copied yet'} />
      <${Stat} label="Lag in time" value=${format.duration(mirror.lag_ms)} detail="Since last caught up" />
      <${Stat} label="Source silent" value=${format.duration(mirror.source_silent_ms)}
        detail="Since its last response" />
      <${Stat} label="Age of group offsets" value=${format.duration(mirror.group_offsets_age_ms)}
        detail=${mirror.group_pattern === null ? 'Not copied' : format.count(mirror.groups, 'group') + inUse} />
    <//>`;
}

/** `steps` are pairs of a description and a command line. */
const Steps = ({ steps }) => html`
  <div class="stack card-body">
    ${steps.map(([text, line]) => html`
      <div><p class="label"><${Message} value=${text} /></p><${Command} line=${line} /></div>`)}
  </div>`;

const STOPPED_COLUMNS = [
  textColumn('Partition', '25%', (it) => `${it.topic}-${it.partition}`, (name) =>
    html`<${Name} value=${name} href=${links.explain('partition', name)} />`),
  textColumn('Cause', '75%', (it) => format.capitalize(it.detail)),
];

function Stopped({ mirror: { name, stopped, partitions } }) {
  const { topic } = stopped[0];
  const part = partitions.stopped > stopped.length ? `${stopped.length} of ${format.number(partitions.stopped)}. ` : '';
  return html`
    <${Card} title="Stopped partitions" hint=${`${part}They stay readable, and wait for your decision.`}>
      <${Table} label="Stopped partitions" rows=${stopped} columns=${STOPPED_COLUMNS}
        rowKey=${(it) => `${it.topic} ${it.partition}`} isPartial=${partitions.stopped > stopped.length} />
      <${Steps} steps=${[
        [`Keep the records and make ${topic} writable, which ends its copying`, commands.failOverMirror(name, topic)],
        [`Or delete ${topic} here and copy it again, which loses the records that only it has`,
          commands.resyncMirror(name, topic)],
      ]} />
    <//>`;
}

const topicColumns = (mirror) => [
  textColumn('Topic', '25%', (it) => it.name, (name, it) =>
    html`<${Name} value=${name} href=${it.state && links.topic(name)} />`),
  stateColumn((it) => copyState(it, mirror)),
  numberColumn('Partitions', (it) => it.state && it.partitions),
  numberColumn('Lag in offsets', (it) => it.lag_offsets),
  numberColumn('Lag in time', (it) => it.lag_ms, format.duration),
  numberColumn('Skipped', (it) => it.state && it.skipped_offsets),
  textColumn('Problem', '35%', (it) => it.problem, (problem) =>
    (problem ? html`<${Name} value=${problem} />` : html`<${Muted}>None<//>`)),
];

function Topics({ mirror, mirror: { name } }) {
  const [text, setText, search] = useSearch();
  const topics = usePagedResource(path`/mirrors/${name}/topics`, { query: { search } });
  return html`
    <${Card} title="Topics" actions=${html`<${SearchBox} label="Search topics" value=${text} onChange=${setText} />`}>
      <${ResourceTable} label="Topics" resource=${topics} columns=${topicColumns(mirror)} rowKey=${(it) => it.name}
        empty=${search ? 'No topic matches' : 'The mirror has no topics'} />
    <//>`;
}

const Pattern = ({ value }) => (value === null ? 'Not copied' : html`<code><${Name} value=${value} /></code>`);

const Settings = ({ mirror }) => html`
  <${Card} title="Settings">
    <${Facts} items=${[
      ['Source cluster', html`<${Name} value=${mirror.source_cluster_id} />`],
      ['Topics', html`<${Pattern} value=${mirror.topic_pattern} />`],
      ['Groups', html`<${Pattern} value=${mirror.group_pattern} />`],
      ['ACLs', mirror.copies_acls ? 'Copied' : 'Not copied'],
      ['Rate', mirror.rate === null ? 'Unlimited' : `${format.byteRate(mirror.rate)} for each broker`],
    ]} />
  <//>`;

function Commands({ mirror: { name, partitions, is_paused, is_finished } }) {
  const steps = is_finished ? [['Delete the mirror, and keep its topics', commands.deleteMirror(name)]] : [
    is_paused ? ['Resume the copying', commands.resumeMirror(name)] : ['Pause the copying', commands.pauseMirror(name)],
    ['Compare the copies with the source', commands.verifyMirror(name)],
    partitions.promoting > 0
      ? ['Cancel the promotion', commands.cancelPromotion(name)]
      : ['Make the topics writable without a loss, once the source rejects producers', commands.promoteMirror(name)],
    ['Make the topics writable at once, which loses the records that are not copied', commands.failOverMirror(name)],
  ];
  return html`
    <${Card} title="Commands"><${Steps} steps=${[...steps, ['Show this status', commands.mirrorStatus(name)]]} /><//>`;
}

export function MirrorPage({ name, cluster }) {
  const resource = useIfPermitted(cluster, useResource, path`/mirrors/${name}`, { everyMs: SLOW_MS });
  const mirror = resource.data;
  return html`
    <${PageHeader} title=${name} parent=${['Mirrors', '#/mirrors']} isStale=${resource.error}
      status=${mirror && html`<${State} state=${mirrorState(mirror)} />`} />
    ${mirror && html`<${Notices} mirror=${mirror} />`}
    <${Loaded} resource=${resource}>${() => html`<${Totals} mirror=${mirror} />`}<//>
    ${mirror && html`
      ${mirror.stopped.length > 0 && html`<${Stopped} mirror=${mirror} />`}
      <${Topics} mirror=${mirror} />
      <div class="columns uneven"><${Commands} mirror=${mirror} /><${Settings} mirror=${mirror} /></div>`}`;
}
