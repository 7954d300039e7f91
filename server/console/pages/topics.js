import { ActionButton } from '../components/dialog.js';
import { Checkbox, SearchBox } from '../components/form.js';
import { amountColumn, isMetadataStale, stateColumn, topicState } from '../components/health.js';
import { Card, PageHeader } from '../components/layout.js';
import { Empty } from '../components/states.js';
import { numberColumn, ResourceTable, textColumn } from '../components/table.js';
import { Name } from '../components/text.js';
import { CreateTopicDialog } from '../dialogs/topics.js';
import * as format from '../lib/format.js';
import { usePagedResource, useSearch } from '../lib/resource.js';
import { links, useKeptState } from '../lib/router.js';
import { html } from '../lib/ui.js';

/** With `isPartial`, the sizes and the traffic omit a broker. */
const columns = (cluster, isPartial) => [
  textColumn('Topic', '40%', (it) => it.name, (name, { is_internal }) => html`
    <${Name} value=${name} href=${links.topic(name)} />
    ${is_internal && html` <span class="tag">internal</span>`}`),
  stateColumn((it) => topicState(it.name, it.counts, cluster)),
  numberColumn('Partitions', (it) => it.counts.partitions),
  numberColumn('Replicas', (it) => it.replicas),
  amountColumn('Size of all replicas', (it) => it.usage?.disk_bytes, () => isPartial, format.bytes),
  amountColumn('Traffic', (it) => it.usage?.bytes_per_s, () => isPartial, format.byteRate),
];

export function TopicsPage({ cluster }) {
  const [text, setText, search] = useSearch();
  const [unhealthy, setUnhealthy] = useKeptState('unhealthy', false);
  const [internal, setInternal] = useKeptState('internal', false);
  const topics = usePagedResource('/topics', { query: { search, unhealthy, internal } });
  const isUnknown = unhealthy && isMetadataStale(cluster);
  const empty = search || unhealthy
    ? (isUnknown ? 'The unhealthy topics are unknown' : 'No topic matches')
    : html`<${Empty} icon="topics" title="No topics">The list has the topics that you may describe.<//>`;
  const total = format.count(topics.data?.total, 'topic');
  return html`
    <${PageHeader} title="Topics"><${ActionButton} kind="primary" dialog=${CreateTopicDialog}>Create topic<//><//>
    <div class="toolbar">
      <${SearchBox} label="Search topics" value=${text} onChange=${setText} />
      <${Checkbox} label="Only unhealthy" value=${unhealthy} onChange=${setUnhealthy} />
      <${Checkbox} label="Include internal" value=${internal} onChange=${setInternal} />
      <span class="hint toolbar-end">${topics.data && format.atLeast(total, isUnknown)}</span>
    </div>
    <${Card}>
      <${ResourceTable} label="Topics" resource=${topics} rowKey=${(it) => it.name} empty=${empty}
        columns=${columns(cluster, topics.data?.warnings.length > 0)} />
    <//>`;
}
