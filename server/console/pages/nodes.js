import { ActionButton } from '../components/dialog.js';
import { NodeState } from '../components/health.js';
import { BarWithValue, Card, PageHeader, toneOfLoad } from '../components/layout.js';
import { OperationsCard } from '../components/operations.js';
import { Loaded } from '../components/states.js';
import { column, numberColumn, Table, textColumn } from '../components/table.js';
import { Name } from '../components/text.js';
import { RebalanceDialog } from '../dialogs/operations.js';
import * as format from '../lib/format.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';

function columns({ nodes, controller, may_describe_cluster: hasLoad }) {
  const optional = (value) => (value === null ? format.UNKNOWN : html`<${Name} value=${value} />`);
  return [
    column('Node', ({ id }) => html`<a class="name" href=${links.node(id)}>Node ${id}</a>`),
    column('State', (node) => html`<${NodeState} node=${node} />`),
    column('Roles', ({ id, roles }) => html`
      ${roles.join(', ')} ${id === controller && html`<span class="tag" title="The active controller">active</span>`}`),
    textColumn('Address', '16%', (node) => optional(node.address)),
    nodes.some((node) => node.rack) && textColumn('Rack', '10%', (node) => optional(node.rack)),
    numberColumn('Leaders', (node) => format.number(node.leaders)),
    numberColumn('Replicas', (node) => format.number(node.replicas)),
    hasLoad && numberColumn('In', (node) => format.byteRate(node.usage?.rates.bytes_in_per_s)),
    hasLoad && numberColumn('Out', (node) => format.byteRate(node.usage?.rates.bytes_out_per_s)),
    hasLoad && column('Busiest core', ({ usage }) =>
      html`<${BarWithValue} share=${usage?.max_busy_share} tone=${toneOfLoad(usage?.max_busy_share)} />`),
  ];
}

export const NodesPage = ({ cluster }) => html`
  <${PageHeader} title="Nodes">
    ${cluster.data?.may_describe_cluster && html`<${ActionButton} dialog=${RebalanceDialog}>Rebalance<//>`}
  <//>
  <${Card}>
    <${Loaded} resource=${cluster}>
      ${(data) => html`<${Table} label="Nodes" rows=${data.nodes} rowKey=${(it) => it.id} columns=${columns(data)} />`}
    <//>
  <//>
  <${OperationsCard} cluster=${cluster} />`;
