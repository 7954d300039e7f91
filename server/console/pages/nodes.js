import { ActionButton } from '../components/dialog.js';
import { leadersOf, nodeState, stateColumn } from '../components/health.js';
import { BarWithValue, Card, PageHeader, toneOfLoad } from '../components/layout.js';
import { OperationsCard } from '../components/operations.js';
import { Loaded } from '../components/states.js';
import { column, numberColumn, Table, textColumn } from '../components/table.js';
import { Name } from '../components/text.js';
import { RebalanceDialog } from '../dialogs/operations.js';
import * as format from '../lib/format.js';
import { links } from '../lib/router.js';
import { html } from '../lib/ui.js';

function columns(cluster) {
  const { nodes, controller, may_describe_cluster: hasLoad } = cluster.data;
  const optional = (value) => (value === null ? format.UNKNOWN : html`<${Name} value=${value} />`);
  return [
    column('Node', (node) => node.id, (id) => html`<a class="name" href=${links.node(id)}>Node ${id}</a>`),
    stateColumn((node) => nodeState(node, cluster.data)),
    column('Roles', (node) => node.roles.join(', '), (roles, { id }) => html`
      ${roles} ${id === controller && html`<span class="tag" title="The active controller">active</span>`}`),
    textColumn('Address', '16%', (node) => node.address, optional),
    nodes.some((node) => node.rack) && textColumn('Rack', '10%', (node) => node.rack, optional),
    numberColumn('Leaders', (node) => leadersOf(node, cluster)),
    numberColumn('Replicas', (node) => node.replicas),
    hasLoad && numberColumn('In', (node) => node.usage?.rates.bytes_in_per_s, format.byteRate),
    hasLoad && numberColumn('Out', (node) => node.usage?.rates.bytes_out_per_s, format.byteRate),
    hasLoad && column('Busiest core', (node) => node.usage?.max_busy_share, (share) =>
      html`<${BarWithValue} share=${share} tone=${toneOfLoad(share)} />`),
  ];
}

export const NodesPage = ({ cluster }) => html`
  <${PageHeader} title="Nodes">
    ${cluster.data?.may_describe_cluster && html`<${ActionButton} dialog=${RebalanceDialog}>Rebalance<//>`}
  <//>
  <${Card}>
    <${Loaded} resource=${cluster}>
      ${({ nodes }) => html`
        <${Table} label="Nodes" rows=${nodes} rowKey=${(it) => it.id} columns=${columns(cluster)} />`}
    <//>
  <//>
  <${OperationsCard} cluster=${cluster} />`;
