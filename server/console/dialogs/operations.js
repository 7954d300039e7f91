// Dialogs that start and cancel operations.

import { ActionDialog } from '../components/dialog.js';
import { Input, optionalNumber, useForm } from '../components/form.js';
import { Facts } from '../components/layout.js';
import { Warnings } from '../components/states.js';
import { Message } from '../components/text.js';
import { path, request } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import * as format from '../lib/format.js';
import { html } from '../lib/ui.js';

const Plan = ({ plan, copiesData }) => html`
  <${Warnings} warnings=${plan.warnings} />
  <${Facts} items=${[
    ['Partitions to move', format.number(plan.moves)],
    ['Data to copy', format.bytes(plan.bytes)],
    ['Leader changes', format.number(plan.leader_changes)],
    copiesData && ['Throttle', plan.throttle > 0 ? format.byteRate(plan.throttle) : 'No limit'],
    plan.bytes > 0 && plan.estimated_seconds !== null
      && ['Estimated time', format.duration(Number(plan.estimated_seconds) * 1_000)],
    plan.removes_vote && ['Quorum vote', plan.vote_goes_to === null ? 'Removed' : `Moves to node ${plan.vote_goes_to}`],
  ]} />`;

/** Plans an operation with a dry run, and starts it. `command` is a function of the throttle. */
function OperationDialog({ target, fields, command, copiesData = true, plansAtOnce = true, children, ...dialog }) {
  const [{ throttle }, field] = useForm({ throttle: '' });
  const body = { ...fields, throttle: throttle || undefined };
  const preview = {
    input: [fields, throttle].map((it) => JSON.stringify(it ?? null)),
    isAutomatic: plansAtOnce,
    load: async () => (await request('POST', target, { body: { ...body, dry_run: true } })).plan,
    render: (plan) => html`<${Plan} plan=${plan} copiesData=${copiesData} />`,
  };
  async function apply() {
    const { operation } = await request('POST', target, { body });
    return operation.id === 0 ? 'There was nothing to do.' : `Started the ${operation.description}.`;
  }
  return html`
    <${ActionDialog} ...${dialog} command=${command(throttle)} preview=${preview} apply=${apply}>
      ${children}
      ${copiesData && html`
        <${Input} label="Throttle" placeholder="Cluster default"
          hint="Limits the copying to and from each node, such as 50MiB/s. 0 is no limit." ...${field('throttle')} />`}
    <//>`;
}

export const DrainDialog = ({ id }) => html`
  <${OperationDialog} title=${`Drain node ${id}`} action="Drain" target=${path`/nodes/${id}/drain`} copiesData=${false}
    command=${() => commands.drain(id)}>
    <p>All leaderships move to other nodes. The node keeps its replicas, and gets no new ones until you undrain it.</p>
  <//>`;

export const DecommissionDialog = ({ id }) => html`
  <${OperationDialog} title=${`Decommission node ${id}`} action="Decommission" isDangerous plansAtOnce=${false}
    target=${path`/nodes/${id}/decommission`} command=${(throttle) => commands.decommission(id, throttle)}>
    <p>The node's replicas and its quorum vote move to other nodes. It then leaves the cluster permanently.</p>
  <//>`;

export const RebalanceDialog = () => html`
  <${OperationDialog} title="Rebalance the cluster" action="Rebalance" target="/cluster/rebalance"
    command=${commands.rebalance}>
    <p>A rebalance evens out the bytes, replicas and leaders of the nodes, and copies as little as possible.</p>
  <//>`;

export function ReplicasDialog({ topic }) {
  const [{ replicas }, field] = useForm({ replicas: String(topic.replicas) });
  return html`
    <${OperationDialog} title="Change the replication factor" action="Change replicas" plansAtOnce=${false}
      target=${path`/topics/${topic.name}/replicas`} fields=${{ replicas: optionalNumber(replicas) }}
      command=${(throttle) => commands.setReplicas(topic.name, replicas, throttle)}>
      <${Input} label="Replicas" type="number" min="1" max="32767" required ...${field('replicas')}
        hint=${`Each partition has ${format.count(topic.replicas, 'replica')} now.`} />
    <//>`;
}

export function UndrainDialog({ id }) {
  const apply = () => request('DELETE', path`/nodes/${id}/drain`).then(() => `Undrained node ${id}.`);
  return html`
    <${ActionDialog} title=${`Undrain node ${id}`} action="Undrain" command=${commands.undrain(id)} apply=${apply}>
      <p>The node can lead partitions and receive new replicas again.</p>
    <//>`;
}

export function CancelOperationDialog({ operation: { id, description } }) {
  const apply = () => request('DELETE', path`/operations/${id}`).then(() => `Cancelled the ${description}.`);
  return html`
    <${ActionDialog} title=${`Cancel operation ${id}`} action="Stop the operation" isDangerous
      command=${commands.cancelOperation(id)} apply=${apply}>
      <p>The <${Message} value=${description} /> stops. Its finished moves remain.</p>
    <//>`;
}
