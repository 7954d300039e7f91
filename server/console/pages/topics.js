import { ActionButton } from '../components/dialog.js';
import { Checkbox, SearchBox, useForm } from '../components/form.js';
import { TopicState } from '../components/health.js';
import { Card, PageHeader } from '../components/layout.js';
import { Empty } from '../components/states.js';
import { column, numberColumn, ResourceTable, textColumn } from '../components/table.js';
import { Name } from '../components/text.js';
import { CreateTopicDialog } from '../dialogs/topics.js';
import * as format from '../lib/format.js';
import { usePagedResource, useSearch } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';

const COLUMNS = [
  textColumn('Topic', '40%', (it) => html`
    <${Name} value=${it.name} href=${links.topic(it.name)} />
    ${it.is_internal && html` <span class="tag">internal</span>`}`),
  column('State', (it) => html`<${TopicState} name=${it.name} counts=${it.counts} />`),
  numberColumn('Partitions', (it) => format.number(it.counts.partitions)),
  numberColumn('Replicas', (it) => it.replicas),
  numberColumn('Size of all replicas', (it) => format.bytes(it.usage?.disk_bytes)),
  numberColumn('Traffic', (it) => format.byteRate(it.usage?.bytes_per_s)),
];

export function TopicsPage() {
  const [text, setText, search] = useSearch();
  const [filters, field] = useForm({ unhealthy: false, internal: false });
  const topics = usePagedResource('/topics', { query: { search, ...filters } });
  const empty = search || filters.unhealthy
    ? 'No topic matches'
    : html`<${Empty} icon="topics" title="No topics">The list has the topics that you may describe.<//>`;
  return html`
    <${PageHeader} title="Topics"><${ActionButton} kind="primary" dialog=${CreateTopicDialog}>Create topic<//><//>
    <div class="toolbar">
      <${SearchBox} label="Search topics" value=${text} onChange=${setText} />
      <${Checkbox} label="Only unhealthy" ...${field('unhealthy')} />
      <${Checkbox} label="Include internal" ...${field('internal')} />
      <span class="hint toolbar-end">${topics.data && format.count(topics.data.total, 'topic')}</span>
    </div>
    <${Card}>
      <${ResourceTable} label="Topics" resource=${topics} columns=${COLUMNS} rowKey=${(it) => it.name} empty=${empty} />
    <//>`;
}
