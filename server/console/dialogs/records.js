// Dialogs that show, produce and resend a record.

import { CopyButton } from '../components/command.js';
import { ActionButton, ActionDialog, Dialog, reveal } from '../components/dialog.js';
import { Input, namedPairs, optionalNumber, Pairs, Select, useForm } from '../components/form.js';
import { Facts, Segments } from '../components/layout.js';
import { Notice } from '../components/states.js';
import { actionColumn, Table, textColumn } from '../components/table.js';
import { Message, Muted, Text } from '../components/text.js';
import { path, request } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import * as format from '../lib/format.js';
import { indentJson, isJsonDocument } from '../lib/json.js';
import { asBinary, asInteger, hexDump, hexPreview, isBinary, looksBinary, sortText, toBytes }
  from '../lib/record-data.js';
import { formatName } from '../lib/registry.js';
import { useResource } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { html, useMemo, useState } from '../lib/ui.js';

const PREVIEW_LENGTH = 200;
const FIRST_SHOWN_LENGTH = 16_000;
const FIRST_SHOWN_HEADERS = 100;
const PLAIN_FORMATS = [['text', 'Text'], ['base64', 'Base64']];

const schemaName = ({ schema_id, schema_guid }) =>
  (schema_id === undefined && schema_guid ? `Schema ${schema_guid}` : `Schema id ${schema_id ?? format.UNKNOWN}`);

/** The bytes do not tell their type, so a number also has them as its tooltip. */
function BinaryPreview({ data, mayBeNumber = true }) {
  const start = asBinary(isBinary(data) ? data : data.slice(0, 100));
  const hex = hexPreview(start);
  const integer = mayBeNumber ? asInteger(start) : undefined;
  return html`
    <span class="tag">${integer?.type ?? 'hex'}</span>
    ${' '}<span class="mono" title=${integer && `The bytes ${hex}, read as an integer`}>${integer?.text ?? hex}</span>`;
}

/** The start of a key, a value or a part of a header, on one line. */
export function DataPreview({ data, decoded }) {
  if (decoded?.json !== undefined) {
    return html`
      <span class="tag info" title=${schemaName(decoded)}>${formatName(decoded.format)}</span>
      ${' '}<span class="mono"><${Text} value=${decoded.json} max=${PREVIEW_LENGTH} /></span>`;
  }
  if (decoded) {
    const reason = format.visible(decoded.error.slice(0, 1_000));
    return html`
      <span class="tag warning" title=${reason}>not decoded</span>
      ${' '}<${BinaryPreview} data=${data} mayBeNumber=${!decoded.format} />`;
  }
  if (data === null) return html`<span class="tag">null</span>`;
  if (data === '') return html`<span class="tag">empty</span>`;
  if (looksBinary(data)) return html`<${BinaryPreview} data=${data} />`;
  return html`<span class="mono"><${Text} value=${data} max=${PREVIEW_LENGTH} /></span>`;
}

/** The format and the schema of decoded data. It links to a version with that schema, preferably one of `subject`. */
function SchemaOf({ decoded, subject }) {
  const isKnown = decoded.format && decoded.schema_id !== undefined && !decoded.is_external;
  const { data: versions } = useResource(isKnown && path`/registry/schemas/ids/${decoded.schema_id}/versions`, {
    query: { deleted: true },
  });
  const found = versions?.find((it) => it.subject === subject) ?? versions?.[0];
  const name = schemaName(decoded);
  return html`
    ${decoded.format && html`<span class="tag info">${formatName(decoded.format)}</span>`}
    <span class="hint">
      ${found ? html`<a href=${links.subject(found.subject, { version: found.version })}>${name}</a>` : name}
    </span>`;
}

function DataViewer({ label, data, decoded, subject }) {
  const json = decoded?.json;
  const bytes = useMemo(() => toBytes(data), [data]);
  const raw = useMemo(() => (decoded || looksBinary(data) ? asBinary(data) : data), [data]);
  const views = useMemo(() => {
    if (decoded) return [...(json === undefined ? [] : ['Decoded']), 'Hex', 'Text', 'Base64'];
    if (looksBinary(data)) return ['Hex', 'Text', 'Base64'];
    return isJsonDocument(data) ? ['JSON', 'Text', 'Hex'] : ['Text', 'Hex'];
  }, [data]);
  const [view, setView] = useState(views[0]);
  const [max, setMax] = useState(FIRST_SHOWN_LENGTH);
  const text = {
    Decoded: () => (isJsonDocument(json) ? indentJson(json, max) : json),
    JSON: () => indentJson(data, max),
    Text: () => (isBinary(data) ? new TextDecoder().decode(bytes) : data),
    Hex: () => hexDump(bytes, max),
    Base64: () => raw.base64,
  }[view]();
  const rawCopy = isBinary(raw) ? { text: raw.base64, form: ' as Base64' } : { text: raw, form: '' };
  const copy = view === 'Decoded' ? { text: json, form: ' as JSON' } : rawCopy;
  return html`
    <section class="data-viewer" aria-label=${label}>
      <div class="row">
        <h3>${label}</h3>
        <span class="hint">${format.bytes(bytes.length)}</span>
        ${decoded && html`<${SchemaOf} decoded=${decoded} subject=${subject} />`}
        <div class="actions">
          <${Segments} label=${`${label} format`} options=${views.map((it) => [it, it])} value=${view}
            onChange=${setView} />
          <${CopyButton} label=${`Copy ${label.toLowerCase()}${copy.form}`} text=${copy.text} />
        </div>
      </div>
      ${decoded?.error && html`
        <${Notice} tone="warning">
          <strong>Not decoded.</strong> <${Message} value=${format.capitalize(decoded.error)} />
        <//>`}
      <pre tabindex="0"><${Text} value=${text} max=${max} isMultiline /></pre>
      ${text.length > max && html`
        <button type="button" class="button small" onClick=${() => setMax(2 * max)}>Show more</button>`}
    </section>`;
}

const Data = ({ label, data, decoded, subject }) => (data === null || (data === '' && !decoded)
  ? html`<div class="row"><h3>${label}</h3><${DataPreview} data=${data} /></div>`
  : html`<${DataViewer} label=${label} data=${data} decoded=${decoded} subject=${subject} />`);

function Timestamp({ ms }) {
  const [local, ...others] = new Set([format.timestamp(ms), format.utc(ms), String(ms)]);
  return html`<div class="row"><h3>Timestamp</h3>${local}<${Muted}>${others.join(' · ')}<//></div>`;
}

/** The table has only the start of each name and value. One header at a time can be opened in full. */
function Headers({ headers }) {
  const [maxRows, setMaxRows] = useState(FIRST_SHOWN_HEADERS);
  const [opened, setOpened] = useState(null);
  const rows = useMemo(() => headers.map((header, index) => ({ ...header, number: index + 1 })), [headers]);
  const open = (row) => html`
    <button type="button" class="button small" aria-label=${`Open header ${row.number}`} aria-pressed=${row === opened}
      onClick=${() => setOpened(row === opened ? null : row)}>Open</button>`;
  return html`
    <section class="preview wrapping">
      <${Table} label="Headers" rows=${rows} maxRows=${maxRows} columns=${[
        textColumn('Header', '35%', (it) => sortText(it.key), (_, it) => html`<${DataPreview} data=${it.key} />`),
        textColumn('Value', '65%', (it) => sortText(it.value), (_, it) => html`<${DataPreview} data=${it.value} />`),
        actionColumn(open),
      ]} />
    </section>
    ${rows.length > maxRows && html`
      <div class="row">
        <button type="button" class="button small" onClick=${() => setMaxRows(2 * maxRows)}>Show more headers</button>
        <span class="hint">${format.number(maxRows)} of ${format.count(rows.length, 'header')}</span>
      </div>`}
    ${opened && html`
      <div key=${opened.number} class="stack" ref=${reveal}>
        <${Data} label="Header name" data=${opened.key} />
        <${Data} label="Header value" data=${opened.value} />
      </div>`}`;
}

export const RecordDialog = ({ topic, record, onProduced }) => html`
  <${Dialog} title=${`Record at offset ${record.offset} of partition ${record.partition}`} isWide>
    <div class="dialog-body">
      <${Timestamp} ms=${record.timestamp} />
      <${Data} label="Key" data=${record.key} decoded=${record.key_decoded} subject=${`${topic}-key`} />
      <${Data} label="Value" data=${record.value} decoded=${record.value_decoded} subject=${`${topic}-value`} />
      ${record.headers.length > 0 && html`<${Headers} headers=${record.headers} />`}
    </div>
    <footer class="dialog-footer">
      <${ActionButton} dialog=${ResendDialog} props=${{ topic, record, onProduced }}>Resend<//>
    </footer>
  <//>`;

/** Returns the message about the outcome. */
async function produce(topic, record, onProduced, encodings) {
  const body = { records: [record], ...encodings };
  const { offsets } = await request('POST', path`/topics/${topic}/records`, { body });
  onProduced();
  return `Wrote the record to partition ${offsets[0].partition} at offset ${offsets[0].offset}.`;
}

const TombstoneNotice = () =>
  html`<${Notice} tone="warning">In a compacted topic, a tombstone deletes the earlier records with its key.<//>`;

function ResendDialog({ topic, record: { partition, key, value, headers, ...rest }, onProduced }) {
  const record = { partition, key, value, headers };
  return html`
    <${ActionDialog} title="Resend the record" action="Resend" command=${commands.produce(topic, record)}
      apply=${() => produce(topic, record, onProduced)}>
      <p>This writes the same key, value and headers to partition ${partition} again, with the current time.</p>
      <${Facts} items=${[
        ['Key', html`<${DataPreview} data=${key} decoded=${rest.key_decoded} />`],
        ['Value', html`<${DataPreview} data=${value} decoded=${rest.value_decoded} />`],
        ['Headers', format.number(headers.length)],
      ]} />
      ${value === null && html`<${TombstoneNotice} />`}
    <//>`;
}

/** The key or the value of a new record. Its format is the topic's `schema`, unless the user chooses another. */
function useNewData(name, schema) {
  const [{ text, chosen, message }, field] = useForm({ text: '', chosen: '', message: '' });
  const form = chosen || (schema ? 'schema' : 'text');
  const isNull = form === 'null' || (name === 'key' && text === '');
  const data = form === 'base64' ? { base64: text.replace(/\s/g, '') } : text;
  const encoding = form === 'schema' && !isNull ? { message: message || undefined } : undefined;
  const flags = encoding && { [`${name}-schema`]: schema.subject, [`${name}-message`]: encoding.message };
  return { name, schema, field, form, data: isNull ? null : data, encoding, flags };
}

function DataFormat({ of: { name, schema, field, form, data }, more = [] }) {
  const label = format.capitalize(name);
  const encoded = schema ? [['schema', `${formatName(schema.format)} (${schema.subject})`]] : [];
  return html`
    <div class="field-row">
      <${Select} label=${`${label} format`} options=${[...encoded, ...PLAIN_FORMATS, ...more]} ...${field('chosen')}
        value=${form} />
      ${form === 'schema' && schema.format === 'PROTOBUF' && html`
        <${Input} label=${`${label} message`} class="mono" placeholder="The first" ...${field('message')} />`}
    </div>
    ${schema && form !== 'schema' && data !== null && html`
      <${Notice} tone="warning">Consumers may fail on a ${name} without the schema of ${schema.subject}.<//>`}`;
}

export function ProduceDialog({ topic, onProduced }) {
  const { data: schemas, error } = useResource(path`/topics/${topic}/schemas`);
  const key = useNewData('key', schemas?.key);
  const value = useNewData('value', schemas?.value);
  const [values, field] = useForm({ partition: '', headers: [] });
  const isTombstone = value.data === null;
  const record = {
    partition: optionalNumber(values.partition),
    key: key.data,
    value: value.data,
    headers: namedPairs(values.headers).map(([name, text]) => ({ key: name, value: text })),
  };
  const apply = () => produce(topic, record, onProduced, { key_schema: key.encoding, value_schema: value.encoding });
  // The field limits the partition, but the command is also shown for a value that the field rejects.
  const shown = Number.isSafeInteger(record.partition) ? record : { ...record, partition: undefined };
  return html`
    <${ActionDialog} title="Produce a record" action="Produce" isReady=${Boolean(schemas || error)} apply=${apply}
      command=${commands.produce(topic, shown, { ...key.flags, ...value.flags })}>
      ${error && html`
        <${Notice} tone="warning">
          <strong>It is unknown whether this topic has a schema.</strong> <${Message} value=${error.message} />
        <//>`}
      <${Input} label="Key" class="mono" placeholder=${key.form === 'schema' ? 'None, or JSON' : 'None'}
        ...${key.field('text')} />
      ${key.schema && html`<${DataFormat} of=${key} />`}
      <${Input} label="Value" tag="textarea" class="mono" rows="5" disabled=${isTombstone}
        placeholder=${value.encoding ? 'JSON, which is encoded with the latest schema' : ''}
        ...${value.field('text')} />
      <${DataFormat} of=${value} more=${[['null', 'Null (tombstone)']]} />
      ${isTombstone && html`<${TombstoneNotice} />`}
      <${Input} label="Partition" type="number" min="0" max=${2 ** 31 - 1} placeholder="Automatic"
        ...${field('partition')} />
      <${Pairs} noun="Header" ...${field('headers')} />
    <//>`;
}
