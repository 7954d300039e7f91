import { SearchBox } from '../components/form.js';
import { Card, PageHeader } from '../components/layout.js';
import { column, numberColumn, ResourceTable, textColumn } from '../components/table.js';
import { Muted, Name } from '../components/text.js';
import * as format from '../lib/format.js';
import { useIfPermitted, usePagedResource, useSearch } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';

const twoLines = (first, second) => html`
  <div class="truncate"><${Name} value=${first} /></div>
  <div class="truncate hint"><${Name} value=${second} /></div>`;
const library = (it) => (it.software_name ? `${it.software_name} ${it.software_version}` : 'Unknown library');

const COLUMNS = [
  textColumn('Client id', '28%', (it) => twoLines(it.client_id, library(it))),
  textColumn('Principal', '24%', (it) => twoLines(it.principal, `${it.address} · ${it.listener}`)),
  column('Node', (it) => html`<a href=${links.node(it.node_id)}>Node ${it.node_id}</a> <${Muted}>core ${it.core}<//>`),
  numberColumn('Age', (it) => format.duration(it.age_ms)),
  numberColumn('Requests', (it) => format.number(it.requests)),
  numberColumn('In', (it) => format.bytes(it.request_bytes)),
  numberColumn('Out', (it) => format.bytes(it.response_bytes)),
  numberColumn('Throttled', (it) => format.duration(it.throttled_ms)),
];

export function ClientsPage({ cluster }) {
  const [text, setText, search] = useSearch();
  const clients = useIfPermitted(cluster, usePagedResource, '/clients', { query: { search } });
  return html`
    <${PageHeader} title="Clients" />
    <div class="toolbar">
      <${SearchBox} label="Search clients" value=${text} onChange=${setText} />
      <span class="hint toolbar-end">
        ${clients.data && `${format.count(clients.data.total, 'connection')}, highest traffic first`}
      </span>
    </div>
    <${Card}>
      <${ResourceTable} label="Clients" resource=${clients} columns=${COLUMNS}
        rowKey=${(it) => `${it.node_id} ${it.core} ${it.connection_id}`}
        empty=${search ? 'No connection matches' : 'No client is connected'} />
    <//>`;
}
