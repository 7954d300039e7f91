// Dialogs that reset the offsets of a group and delete a group.

import { ActionDialog } from '../components/dialog.js';
import { Input, PARTITIONS_INPUT, POSITION_INPUT, Select, TIME_ZONE, useForm } from '../components/form.js';
import { Notice } from '../components/states.js';
import { column, numberColumn, Table, textColumn } from '../components/table.js';
import { Message, Muted, Text } from '../components/text.js';
import { path, request } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import { count, identifier, number } from '../lib/format.js';
import { navigate } from '../lib/router.js';
import { html } from '../lib/ui.js';

const MAX_SHOWN_CHANGES = 200;
const TARGETS = [['earliest', 'Earliest'], ['latest', 'Latest'], ['position', 'Time, offset or shift']];
const POSITION_HINT = 'A number with a sign, such as -100, is a shift.';

const difference = (one, other) => BigInt(one) - BigInt(other);

function shiftText(shift) {
  if (shift === 0n) return 'None';
  return shift > 0 ? `Skips ${number(shift)}` : `Rereads ${number(-shift)}`;
}

function effect(shift, { is_clamped }) {
  const text = shift === null ? 'New offset' : shiftText(shift);
  return html`${text}${is_clamped && html` <${Muted}>(limited to the log)<//>`}`;
}

const OffsetPlan = ({ plan: { changes, conflict, to } }) => html`
  ${conflict && html`<${Notice} tone="warning"><${Message} value=${conflict.message} /><//>`}
  <p>Target: <strong><${Message} value=${to.description} /></strong></p>
  <${Table} label="New offsets" rows=${changes} maxRows=${MAX_SHOWN_CHANGES} columns=${[
    textColumn('Topic', '30%', (it) => it.topic),
    numberColumn('Partition', (it) => it.partition, identifier),
    numberColumn('Old', (it) => it.old),
    numberColumn('New', (it) => it.new),
    numberColumn('New lag', (it) => difference(it.end, it.new)),
    column('Effect', (it) => (it.old === null ? null : difference(it.new, it.old)), effect),
  ]} />
  ${changes.length > MAX_SHOWN_CHANGES && html`
    <p class="hint">These are the first ${MAX_SHOWN_CHANGES} of ${count(changes.length, 'change')}.</p>`}`;

export function ResetOffsetsDialog({ group }) {
  const [values, field, change] = useForm({ target: 'earliest', position: '', topic: '', partitions: '' });
  const isTyped = values.target === 'position';
  const query = {
    to: isTyped ? values.position : values.target,
    zone: isTyped && TIME_ZONE,
    topic: values.topic,
    partitions: values.topic && values.partitions.replaceAll(' ', ''),
  };
  const target = path`/groups/${group.name}/offsets`;
  const preview = {
    input: query,
    load: () => request('GET', `${target}/preview`, { query }),
    render: (plan) => html`<${OffsetPlan} plan=${plan} />`,
    canApply: (plan) => !plan.conflict && plan.changes.length > 0,
  };
  // The command would take a typed time for UTC.
  const command = (plan) => commands.seek(group.name, { ...query, to: isTyped ? plan?.to.text : query.to });
  async function apply(plan) {
    const changes = plan.changes.map(({ end, is_clamped, ...offsets }) => offsets);
    await request('PATCH', target, { body: { changes } });
    return `Changed ${count(changes.length, 'offset')} of group ${group.name}.`;
  }
  return html`
    <${ActionDialog} title="Reset offsets" action="Apply" isWide isDangerous command=${command} preview=${preview}
      apply=${apply}>
      <p>The consumers of the group must be stopped. Nothing changes if the group commits after the preview.</p>
      <div class="field-row">
        <${Select} label="Reset to" options=${TARGETS} value=${values.target}
          onChange=${(it) => change({ target: it, position: '' })} />
        ${isTyped && html`<${Input} ...${POSITION_INPUT} hint=${POSITION_HINT} ...${field('position')} />`}
      </div>
      <div class="field-row">
        <${Select} label="Topic" options=${[['', 'All topics'], ...group.topics]} ...${field('topic')} />
        <${Input} label="Partitions" ...${PARTITIONS_INPUT} disabled=${!values.topic} ...${field('partitions')} />
      </div>
    <//>`;
}

export function DeleteGroupDialog({ group: { name, members } }) {
  async function apply() {
    await request('DELETE', path`/groups/${name}`);
    navigate('#/groups');
    return `Deleted group ${name}.`;
  }
  return html`
    <${ActionDialog} title="Delete the group" action="Delete" isDangerous isReady=${members === 0}
      command=${commands.deleteGroup(name)} apply=${apply}>
      <p>This deletes <strong><${Text} value=${name} /></strong> with its committed offsets. It cannot be undone.</p>
      ${members > 0 && html`
        <${Notice} tone="warning">The group has ${count(members, 'member')}. Stop its consumers first.<//>`}
    <//>`;
}
