// Dialogs that show, produce and resend a record.

import { CopyButton } from '../components/command.js';
import { ActionButton, ActionDialog, Dialog } from '../components/dialog.js';
import { Input, namedPairs, optionalNumber, Pairs, Select, useForm } from '../components/form.js';
import { Facts, Segments } from '../components/layout.js';
import { Notice } from '../components/states.js';
import { Table, textColumn } from '../components/table.js';
import { Muted, Text } from '../components/text.js';
import { path, request } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import * as format from '../lib/format.js';
import { indentJson, isJsonDocument } from '../lib/json.js';
import { hexDump, hexPreview, isBinary, toBytes } from '../lib/record-data.js';
import { html, useMemo, useState } from '../lib/ui.js';

const FIRST_SHOWN_LENGTH = 16_000;
const MAX_SHOWN_HEADERS = 100;
const VALUE_FORMATS = [['text', 'Text'], ['base64', 'Base64'], ['null', 'Null (tombstone)']];

/** The start of a key, a value or a part of a header, on one line. */
export function DataPreview({ data, max = 200 }) {
  if (data === null) return html`<span class="tag">null</span>`;
  if (data === '') return html`<span class="tag">empty</span>`;
  if (isBinary(data)) return html`<span class="tag">hex</span> <span class="mono">${hexPreview(data)}</span>`;
  return html`<span class="mono"><${Text} value=${data} max=${max} /></span>`;
}

function DataViewer({ label, data }) {
  const bytes = useMemo(() => toBytes(data), [data]);
  const views = useMemo(() => {
    if (isBinary(data)) return ['Hex', 'Text', 'Base64'];
    return isJsonDocument(data) ? ['JSON', 'Text', 'Hex'] : ['Text', 'Hex'];
  }, [data]);
  const [view, setView] = useState(views[0]);
  const [max, setMax] = useState(FIRST_SHOWN_LENGTH);
  const text = {
    JSON: () => indentJson(data, max),
    Text: () => (isBinary(data) ? new TextDecoder().decode(bytes) : data),
    Hex: () => hexDump(bytes, max),
    Base64: () => data.base64,
  }[view]();
  return html`
    <section class="data-viewer" aria-label=${label}>
      <div class="row">
        <h3>${label}</h3>
        <span class="hint">${format.bytes(bytes.length)}</span>
        <div class="actions">
          <${Segments} label=${`${label} format`} options=${views.map((it) => [it, it])} value=${view}
            onChange=${setView} />
          <${CopyButton} label=${`Copy ${label.toLowerCase()}${isBinary(data) ? ' as Base64' : ''}`}
            text=${isBinary(data) ? data.base64 : data} />
        </div>
      </div>
      <pre tabindex="0"><${Text} value=${text} max=${max} isMultiline /></pre>
      ${text.length > max && html`
        <button type="button" class="button small" onClick=${() => setMax(2 * max)}>Show more</button>`}
    </section>`;
}

const Data = ({ label, data }) => (data === null || data === ''
  ? html`<div class="row"><h3>${label}</h3><${DataPreview} data=${data} /></div>`
  : html`<${DataViewer} label=${label} data=${data} />`);

function Timestamp({ ms }) {
  const [local, ...others] = new Set([format.timestamp(ms), format.utc(ms), String(ms)]);
  return html`<div class="row"><h3>Timestamp</h3>${local}<${Muted}>${others.join(' · ')}<//></div>`;
}

export const RecordDialog = ({ topic, record, onProduced }) => html`
  <${Dialog} title=${`Record at offset ${record.offset} of partition ${record.partition}`} isWide>
    <div class="dialog-body">
      <${Timestamp} ms=${record.timestamp} />
      <${Data} label="Key" data=${record.key} />
      <${Data} label="Value" data=${record.value} />
      ${record.headers.length > 0 && html`
        <section class="preview wrapping">
          <${Table} label="Headers" rows=${record.headers.slice(0, MAX_SHOWN_HEADERS)} columns=${[
            textColumn('Header', '35%', (it) => html`<${DataPreview} data=${it.key} />`),
            textColumn('Value', '65%', (it) => html`<${DataPreview} data=${it.value} max=${1_000} />`),
          ]} />
          ${record.headers.length > MAX_SHOWN_HEADERS && html`
            <p class="hint">Export the record to see all ${format.count(record.headers.length, 'header')}.</p>`}
        </section>`}
    </div>
    <footer class="dialog-footer">
      <${ActionButton} dialog=${ResendDialog} props=${{ topic, record, onProduced }}>Resend<//>
    </footer>
  <//>`;

/** Returns the message about the outcome. */
async function produce(topic, record, onProduced) {
  const { offsets } = await request('POST', path`/topics/${topic}/records`, { body: { records: [record] } });
  onProduced();
  return `Wrote the record to partition ${offsets[0].partition} at offset ${offsets[0].offset}.`;
}

const TombstoneNotice = () =>
  html`<${Notice} tone="warning">In a compacted topic, a tombstone deletes the earlier records with its key.<//>`;

function ResendDialog({ topic, record: { partition, key, value, headers }, onProduced }) {
  const record = { partition, key, value, headers };
  return html`
    <${ActionDialog} title="Resend the record" action="Resend" command=${commands.produce(topic, record)}
      apply=${() => produce(topic, record, onProduced)}>
      <p>This writes the same key, value and headers to partition ${partition} again, with the current time.</p>
      <${Facts} items=${[
        ['Key', html`<${DataPreview} data=${key} />`],
        ['Value', html`<${DataPreview} data=${value} />`],
        ['Headers', format.number(headers.length)],
      ]} />
      ${value === null && html`<${TombstoneNotice} />`}
    <//>`;
}

export function ProduceDialog({ topic, onProduced }) {
  const [values, field] = useForm({ key: '', value: '', valueFormat: 'text', partition: '', headers: [] });
  const isTombstone = values.valueFormat === 'null';
  const record = {
    partition: optionalNumber(values.partition),
    key: values.key || null,
    value: { text: values.value, base64: { base64: values.value.replace(/\s/g, '') }, null: null }[values.valueFormat],
    headers: namedPairs(values.headers).map(([key, value]) => ({ key, value })),
  };
  const apply = () => produce(topic, record, onProduced);
  // The field limits the partition, but the command is also shown for a value that the field rejects.
  const shown = Number.isSafeInteger(record.partition) ? record : { ...record, partition: undefined };
  return html`
    <${ActionDialog} title="Produce a record" action="Produce" command=${commands.produce(topic, shown)} apply=${apply}>
      <${Input} label="Key" class="mono" placeholder="None" ...${field('key')} />
      <${Input} label="Value" tag="textarea" class="mono" rows="5" disabled=${isTombstone} ...${field('value')} />
      <div class="field-row">
        <${Select} label="Format" options=${VALUE_FORMATS} ...${field('valueFormat')} />
        <${Input} label="Partition" type="number" min="0" max=${2 ** 31 - 1} placeholder="Automatic"
          ...${field('partition')} />
      </div>
      <${Pairs} noun="Header" ...${field('headers')} />
      ${isTombstone && html`<${TombstoneNotice} />`}
    <//>`;
}
