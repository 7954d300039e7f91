import { Command } from '../components/command.js';
import { ActionButton, openDialog } from '../components/dialog.js';
import { Input, PARTITIONS_INPUT, POSITION_INPUT, Select, TIME_ZONE, useForm } from '../components/form.js';
import { Badge, Bar, Card, PageHeader } from '../components/layout.js';
import { Empty, ErrorNotice, Failure, Loading, Notice, Spinner, Warnings } from '../components/states.js';
import { column, numberColumn, Table, textColumn } from '../components/table.js';
import { DataPreview, ProduceDialog, RecordDialog } from '../dialogs/records.js';
import * as commands from '../lib/commands.js';
import * as format from '../lib/format.js';
import { exportRecords, sortText } from '../lib/record-data.js';
import { isSearch, PAGE_RECORDS, useRecords } from '../lib/record-reader.js';
import { useKeptState } from '../lib/router.js';
import { html, useLayoutEffect, useMemo, useState } from '../lib/ui.js';
import { TopicTabs } from './topic.js';

const SCOPES = [
  ['all', 'All fields'], ['key', 'Key'], ['value', 'Value'], ['header', 'Headers'], ['exact', 'Exact key'],
  ['field', 'JSON field'], ['named', 'Named header'],
];
/** The scopes whose text is a parameter of its own, with the placeholder for that text. */
const CONDITIONS = {
  exact: ['key', 'The whole key'],
  field: ['field', 'PATH=TEXT, such as user.id=42'],
  named: ['header', 'NAME=VALUE, or only NAME'],
};
const STARTS = [['newest', 'Newest'], ['earliest', 'Earliest'], ['position', 'Time or offset']];
const ACTIVE_STATUSES = ['reading', 'connecting', 'live'];
/** The table of a live tail has this many rows at first. */
const TAIL_ROWS = 1_000;

/** A search among only the newest records would miss most matches, so it starts at the earliest offset instead. */
const startOf = ({ text, start }) => (text && start === 'newest' ? 'earliest' : start);

/** A search matches in either case, unless its text has a capital letter. */
const hasCapitals = (text) => text !== text.toLowerCase();

function queryOf(values) {
  const { text, scope, position, partitions } = values;
  const start = startOf(values);
  const condition = CONDITIONS[scope]?.[0];
  return {
    ...{ newest: { newest: true }, earliest: { from: start }, position: { from: position, zone: TIME_ZONE } }[start],
    ...(text && (condition ? { [condition]: text } : { contains: text, in: scope, ignore_case: !hasCapitals(text) })),
    partitions: partitions.replaceAll(' ', ''),
  };
}

function Records({ topic, records, isPartial, onProduced }) {
  const show = (record) => openDialog(RecordDialog, { topic, record, onProduced });
  // A click on the button reaches the row.
  const offset = (_, it) => html`
    <button type="button" class="link" aria-haspopup="dialog"
      aria-label=${`Show the record at offset ${it.offset} of partition ${it.partition}`}>
      ${String(it.offset)}
    </button>`;
  return html`
    <${Table} label="Records" rows=${records} rowKey=${(it) => `${it.partition} ${it.offset}`} onRowClick=${show}
      isPartial=${isPartial} columns=${[
        column('Timestamp', (it) => it.timestamp, (ms) => html`<span class="muted">${format.timestamp(ms)}</span>`),
        numberColumn('Partition', (it) => it.partition, format.identifier),
        numberColumn('Offset', (it) => it.offset, offset),
        textColumn('Key', '16%', (it) => sortText(it.key, it.key_decoded), (_, it) =>
          html`<${DataPreview} data=${it.key} decoded=${it.key_decoded} />`),
        textColumn('Value', '60%', (it) => sortText(it.value, it.value_decoded), (_, it) =>
          html`<${DataPreview} data=${it.value} decoded=${it.value_decoded} />`),
        numberColumn('Headers', (it) => it.headers.length, (count) => count || ''),
      ]} />`;
}

function progressText({ query, isTail }, { status, from, received, scanned, remaining }) {
  if (status === 'failed' && received === 0) return '';
  const matches = `${format.number(received)} ${received === 1 ? 'match' : 'matches'}`;
  return [
    isSearch(query) ? matches : format.count(received, 'record'),
    (query.newest || isTail) && 'newest first',
    query.zone && from && `from ${from.description}`,
    !isTail && isSearch(query) && `${format.count(scanned, 'offset')} searched`,
    status !== 'done' && remaining > 0 && `${format.count(remaining, 'offset')} ${isTail ? 'behind' : 'remaining'}`,
    status === 'stopped' && 'stopped',
  ].filter(Boolean).join(' · ');
}

/** Says which records the list and its export omit. */
function Omissions({ view: { query, isTail }, reader: { status, records, received, skipped } }) {
  const reason = isSearch(query)
    ? 'They were deleted before the search reached them.'
    : 'The records arrived faster than it could read them, or were deleted. A search skips no records.';
  return html`
    ${skipped > 0 && html`
      <${Notice} tone="warning">
        <strong>The live tail has skipped ${format.count(skipped, 'offset')}.</strong> ${reason}
      <//>`}
    ${received > records.length && html`
      <${Notice} tone="warning">
        <strong>The list and its export omit the first ${format.count(received - records.length, 'record')}.</strong>
        ${' '}The browser keeps only ${format.number(records.length)}. To save all, use corelog topic consume.
      <//>`}
    ${!isTail && isSearch(query) && ['more', 'stopped'].includes(status) && html`
      <${Notice}>
        <strong>The search has not reached the end.</strong> The list and its export have only the matches so far.
      <//>`}`;
}

function NoRecords({ view: { query, isTail }, reader: { status, error }, onRetry }) {
  if (status === 'failed') return html`<${Failure} error=${error} onRetry=${onRetry} />`;
  if (status === 'stopped') return html`<${Empty} title="Stopped before a record was found" />`;
  if (isTail) return html`<${Empty} title="Waiting for records">New records appear here as they are committed.<//>`;
  if (status === 'reading') return html`<${Loading} />`;
  if (isSearch(query)) {
    const rule = query.contains ? 'Text with a capital letter must match in case.' : 'The whole text must match.';
    return html`<${Empty} icon="search" title="No record matches">${!query.ignore_case && rule}<//>`;
  }
  return html`<${Empty} icon="topics" title="No records">There are no committed records in this range.<//>`;
}

function Results({ topic, view, reader, onRetry, onProduced }) {
  const { status, records, scanned, remaining, error } = reader;
  const mayResume = status === 'more' || status === 'stopped';
  const [tailRows, setTailRows] = useState(TAIL_ROWS);
  useLayoutEffect(() => setTailRows(TAIL_ROWS), [view]);
  const rows = useMemo(() => (view.isTail ? records.slice(-tailRows).reverse() : records), [records, view, tailRows]);
  const isPartial = status !== 'done' || reader.received > rows.length;
  const table = useMemo(
    () => html`<${Records} topic=${topic} records=${rows} isPartial=${isPartial} onProduced=${onProduced} />`,
    [topic, rows, isPartial, view],
  );
  const button = (text, onClick) =>
    html`<button type="button" class="button small" onClick=${onClick}>${text}</button>`;
  return html`
    <${Card}>
      <header class="card-header">
        ${status === 'live' && html`<${Badge} tone="ok">Live<//>`}
        ${status === 'connecting' && html`<${Badge} tone="warning">Connecting<//>`}
        ${status === 'reading' && html`<${Spinner} />`}
        <span class="hint" role=${view.isTail ? null : 'status'}>${progressText(view, reader)}</span>
        ${status === 'reading' && isSearch(view.query) && html`
          <${Bar} role="progressbar" label="Search progress" share=${scanned / (scanned + remaining)} />`}
        <div class="actions">
          ${status === 'reading' && button('Stop', reader.stop)}
          ${mayResume && (isSearch(view.query) || status === 'stopped') && button('Continue', reader.resume)}
          <button type="button" class="button small" disabled=${records.length === 0} title="Download as JSON lines"
            onClick=${() => exportRecords(topic, records)}>Export ${format.count(records.length, 'record')}</button>
        </div>
      </header>
      <${Omissions} view=${view} reader=${reader} />
      <${Warnings} warnings=${reader.warnings} />
      ${(records.length > 0 || status !== 'failed') && html`<${ErrorNotice} error=${error} />`}
      ${records.length > 0 ? table : html`<${NoRecords} view=${view} reader=${reader} onRetry=${onRetry} />`}
      ${rows.length < records.length && html`
        <div class="card-footer">
          ${button('Show more', () => setTailRows(tailRows + TAIL_ROWS))}
          <span class="hint">The last ${format.number(rows.length)} of ${format.count(records.length, 'record')}</span>
        </div>`}
      ${mayResume && !view.isTail && records.length > 0 && html`
        <div class="card-footer">${button(view.query.newest ? 'Load older' : 'Load more', reader.resume)}</div>`}
    <//>`;
}

/** The query of the route can name `partitions` and an `offset` to start at. */
export function RecordsPage({ name, query: { partitions = '', offset = '' } }) {
  const [submitted, keep] = useKeptState('records', {
    text: '', scope: 'all', start: offset ? 'position' : 'newest', position: offset, partitions,
  });
  const [values, field, change] = useForm(submitted);
  const query = queryOf(values);
  const [view, setView] = useState({ query, isTail: false });
  const reader = useRecords(name, view);
  const isTailing = view.isTail && ACTIVE_STATUSES.includes(reader.status);
  // The command would take a typed time for UTC.
  const shown = view.query.zone ? { ...view.query, from: reader.from?.text ?? 'POSITION' } : view.query;
  const decode = reader.records.some((it) => it.key_decoded || it.value_decoded);

  function read(isTail) {
    keep(values);
    setView({ query, isTail });
  }
  function onSubmit(event) {
    event.preventDefault();
    read(false);
  }
  const toggleTail = () => (isTailing ? reader.stop() : read(true));
  const readAgain = () => setView((old) => ({ ...old }));
  const onProduced = () => view.query.newest && !view.isTail && readAgain();

  return html`
    <${PageHeader} title=${name} parent=${['Topics', '#/topics']}>
      <${ActionButton} kind="primary" dialog=${ProduceDialog} props=${{ topic: name, onProduced }}>Produce<//>
    <//>
    <${TopicTabs} name=${name} current="Records" />
    <form class="record-filter" role="search" onSubmit=${onSubmit}>
      <${Input} label="Search for" type="search" aria-keyshortcuts="/"
        placeholder=${CONDITIONS[values.scope]?.[1] ?? 'Text in a key, value or header'}
        maxlength=${values.scope === 'exact' ? 4_096 : 256} ...${field('text')} />
      <${Select} label="In" options=${SCOPES} ...${field('scope')} />
      <${Select} label="Start at" options=${values.text ? STARTS.slice(1) : STARTS} value=${startOf(values)}
        onChange=${(start) => change({ start, position: '' })} />
      ${values.start === 'position' && html`<${Input} ...${POSITION_INPUT} size="28" ...${field('position')} />`}
      <${Input} label="Partitions" ...${PARTITIONS_INPUT} size="7" ...${field('partitions')} />
      <div class="actions">
        <button type="submit" class="button">${values.text ? 'Search' : 'Read'}</button>
        <button type="button" class="button" aria-pressed=${isTailing} onClick=${toggleTail}>
          ${isTailing ? 'Stop live tail' : 'Live tail'}
        </button>
      </div>
    </form>
    <${Command} line=${commands.consume(name, shown, { follow: isTailing, newestCount: PAGE_RECORDS, decode })} />
    <${Results} topic=${name} view=${view} reader=${reader} onRetry=${readAgain} onProduced=${onProduced} />`;
}
