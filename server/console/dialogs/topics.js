// Dialogs that create, alter and delete a topic.

import { ActionDialog } from '../components/dialog.js';
import { Checkbox, Input, namedPairs, optionalNumber, Pairs, useForm } from '../components/form.js';
import { Notice } from '../components/states.js';
import { Table, textColumn } from '../components/table.js';
import { Muted, Name, Text } from '../components/text.js';
import { path, request } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import { configWithUnit, count } from '../lib/format.js';
import { links, navigate } from '../lib/router.js';
import { html, useEffect, useState } from '../lib/ui.js';

const MAX_PARTITIONS = 2 ** 31 - 1;
const UNITS_HINT = 'Durations and sizes may have units, such as 7d and 10GiB.';
const COMMON_CONFIGS = [
  'cleanup.policy', 'compression.type', 'durability', 'max.message.bytes', 'min.insync.replicas',
  'remote.storage.enable', 'retention.bytes', 'retention.ms', 'segment.bytes', 'segment.ms',
];

/** The value of a config, with its unit if it has one. */
export function ConfigValue({ name, value }) {
  const withUnit = configWithUnit(name, value);
  return html`<${Name} value=${value} />${withUnit && html` <${Muted}>(${withUnit})<//>`}`;
}

export function CreateTopicDialog() {
  const [values, field] = useForm({ name: '', partitions: '', replicas: '', configs: [] });
  const body = {
    name: values.name,
    partitions: optionalNumber(values.partitions),
    replicas: optionalNumber(values.replicas),
    configs: Object.fromEntries(namedPairs(values.configs)),
  };
  async function apply() {
    const { name, partitions } = await request('POST', '/topics', { body });
    navigate(links.topic(name));
    return `Created topic ${name} with ${count(partitions, 'partition')}.`;
  }
  const countInput = { type: 'number', min: 1, placeholder: 'Cluster default' };
  return html`
    <${ActionDialog} title="Create a topic" action="Create" command=${commands.createTopic(body)} apply=${apply}>
      <${Input} label="Name" required maxlength="249" pattern=${'[A-Za-z0-9._\\-]+'} ...${field('name')}
        hint="Letters, digits, periods, underscores and hyphens." />
      <div class="field-row">
        <${Input} label="Partitions" ...${countInput} max=${MAX_PARTITIONS} ...${field('partitions')} />
        <${Input} label="Replicas" ...${countInput} max="32767" ...${field('replicas')} />
      </div>
      <${Pairs} noun="Config" names=${COMMON_CONFIGS} hint=${UNITS_HINT} ...${field('configs')} />
    <//>`;
}

const maxRecordsText = (max) => (max === null ? 'an unknown number of records' : `up to ${count(max, 'record')}`);

const Deletion = ({ maxRecords }) => html`
  <${Notice} tone="warning"><strong>This can delete records</strong>: ${maxRecordsText(maxRecords)}.<//>`;

function TopicChange({ change }) {
  const addsPartitions = change.partitions !== change.old_partitions;
  const partitions = { name: 'partitions', old: String(change.old_partitions), new: String(change.partitions) };
  const rows = [...(addsPartitions ? [partitions] : []), ...change.configs];
  const value = (absent) => (text, { name }) =>
    (text === null ? html`<${Muted}>${absent}<//>` : html`<${ConfigValue} name=${name} value=${text} />`);
  if (rows.length === 0) return html`<${Notice}>The topic already has these settings.<//>`;
  return html`
    ${change.may_delete_records && html`<${Deletion} maxRecords=${change.max_deleted_records} />`}
    ${addsPartitions && html`
      <${Notice} tone=${change.moves_compacted_keys ? 'warning' : 'info'}>
        Most keys will belong to another partition. This cannot be undone.
        ${change.moves_compacted_keys && ' Compaction will never replace or delete the old values of those keys.'}
      <//>`}
    <${Table} label="Changes" rows=${rows} columns=${[
      textColumn('Setting', '36%', (row) => row.name),
      textColumn('Old', '32%', (row) => row.old, value('None')),
      textColumn('New', '32%', (row) => row.new, value('Default')),
    ]} />`;
}

/** The dialog that previews and makes the change `body` of a topic. Its children are the fields. */
function ChangeDialog({ name, body, ...dialog }) {
  const target = path`/topics/${name}`;
  const preview = {
    input: body,
    load: () => request('PATCH', target, { body: { ...body, dry_run: true } }),
    render: (change) => html`<${TopicChange} change=${change} />`,
    canApply: (change) => change.partitions !== change.old_partitions || change.configs.length > 0,
    essence: (it) => [it.old_partitions, it.configs, it.may_delete_records, it.moves_compacted_keys],
  };
  const apply = () => request('PATCH', target, { body }).then(() => `Changed topic ${name}.`);
  return html`
    <${ActionDialog} action="Apply" isWide command=${commands.alterTopic(name, body)} preview=${preview} apply=${apply}
      ...${dialog} />`;
}

/** Changes one config of the topic with the name `topic`. */
export function EditConfigDialog({ topic, config: { name, value, source } }) {
  const [values, field] = useForm({ value: value ?? '', usesDefault: false });
  const body = { configs: { [name]: values.usesDefault ? null : values.value } };
  const hint = name.endsWith('.ms') || name.includes('bytes') ? UNITS_HINT : null;
  return html`
    <${ChangeDialog} title=${`Edit ${name}`} name=${topic} body=${body}>
      <${Input} label="Value" hint=${hint} disabled=${values.usesDefault} onFocus=${(event) => event.target.select()}
        ...${field('value')} />
      ${source === 'topic' && html`<${Checkbox} label="Use the cluster's default" ...${field('usesDefault')} />`}
    <//>`;
}

export function AlterTopicDialog({ topic, configs }) {
  const own = configs.filter((it) => it.source === 'topic' && it.value !== null).map((it) => [it.name, it.value]);
  const [values, field] = useForm({ partitions: String(topic.partitions), configs: own });
  const [before, after] = [new Map(own), new Map(namedPairs(values.configs))];
  const changed = [...new Set([...before.keys(), ...after.keys()])].filter((it) => before.get(it) !== after.get(it));
  const body = {
    partitions: Number(values.partitions) === topic.partitions ? undefined : optionalNumber(values.partitions),
    configs: Object.fromEntries(changed.map((name) => [name, after.get(name) ?? null])),
  };
  const names = configs.length > 0 ? configs.filter((it) => !it.is_read_only).map((it) => it.name) : COMMON_CONFIGS;
  return html`
    <${ChangeDialog} title="Alter the topic" name=${topic.name} body=${body}
      isReady=${body.partitions !== undefined || changed.length > 0}>
      <${Input} label="Partitions" type="number" min=${topic.partitions} max=${MAX_PARTITIONS} required
        hint="The number of partitions can only be raised." ...${field('partitions')} />
      <${Pairs} noun="Config" names=${names} hint=${`${UNITS_HINT} A removed config returns to its default.`}
        ...${field('configs')} />
    <//>`;
}

/** Sends `durability=relaxed` although the topic has it, which the dialog that alters a topic would omit. */
export function RelaxTopicDialog({ topic: { name } }) {
  const body = { configs: { durability: 'relaxed' } };
  const apply = () => request('PATCH', path`/topics/${name}`, { body }).then(() => `Changed topic ${name}.`);
  return html`
    <${ActionDialog} title="Set durability again" action="Apply" command=${commands.alterTopic(name, body)}
      apply=${apply}>
      <p>
        acks=all will return once every in-sync replica has the records in memory. If the replicas crash together, a
        partition can lose its last 200 ms of acknowledged records.
      </p>
    <//>`;
}

export function DeleteTopicDialog({ topic: { name, id, partitions } }) {
  const [{ confirmation }, field] = useForm({ confirmation: '' });
  const [maxRecords, setMaxRecords] = useState(null);
  useEffect(() => {
    const counted = request('GET', path`/topics/${name}`, { query: { count_records: true } });
    // The topic can be deleted even if its records cannot be counted.
    counted.then((topic) => setMaxRecords(topic.max_records), () => {});
  }, [name]);
  async function apply() {
    await request('DELETE', path`/topics/${name}`, { query: { id } });
    navigate('#/topics');
    return `Deleted topic ${name}.`;
  }
  return html`
    <${ActionDialog} title="Delete the topic" action="Delete" isDangerous isReady=${confirmation === name}
      command=${commands.deleteTopic(name)} apply=${apply}>
      <p>
        This deletes <strong><${Text} value=${name} /></strong> with ${maxRecordsText(maxRecords)} in
        its ${count(partitions, 'partition')}. It cannot be undone.
      </p>
      ${name === '_schemas' && html`<p>
        <strong>This topic has the schemas of the registry.</strong> Without them, records cannot be decoded, and their
        ids will name other schemas.
      </p>`}
      <${Input} label="Type the name of the topic to confirm" ...${field('confirmation')} />
    <//>`;
}
