import { ActionButton } from '../components/dialog.js';
import { SearchBox } from '../components/form.js';
import { Card, PageHeader } from '../components/layout.js';
import { Empty } from '../components/states.js';
import { actionColumn, column, ResourceTable, textColumn } from '../components/table.js';
import { Message } from '../components/text.js';
import { AddAclDialog, DeleteAclDialog } from '../dialogs/security.js';
import { capitalize, count } from '../lib/format.js';
import { useIfPermitted, usePagedResource, useSearch } from '../lib/resource.js';
import { html } from '../lib/ui.js';

const columns = (hasDefects) => [
  textColumn('Principal', '22%', (it) => it.principal),
  column('Permission', (it) => it.permission, (permission) => html`
    <span class=${`tag ${permission === 'deny' ? 'danger' : 'ok'}`}>${permission}</span>`),
  column('Operation', (it) => it.operation),
  column('Resource type', (it) => it.resource_type),
  textColumn('Name', '22%', (it) => it.name),
  column('Pattern', (it) => it.pattern),
  textColumn('Host', '10%', (it) => it.host),
  hasDefects && textColumn('Problem', '30%', (it) => it.defect, (defect) => defect && html`
    <div class="wrapped">
      <span class="tag warning">cannot match</span> <${Message} value=${capitalize(defect)} />
    </div>`),
  actionColumn((acl) => html`
    <${ActionButton} kind="small danger" dialog=${DeleteAclDialog} props=${{ acl }}>Delete<//>`),
];

const NoAuthorizer = () => html`
  <${PageHeader} title="ACLs" />
  <${Card}>
    <${Empty} icon="acls" title="ACLs are not enabled">
      <p>The cluster has no authorizer, so every client that can connect may do everything.</p>
      <p>To use ACLs, start the nodes with an authorizer, as the Security page of the documentation describes.</p>
    <//>
  <//>`;

export function AclsPage({ cluster }) {
  const [text, setText, search] = useSearch();
  const isDisabled = cluster.data?.has_authorizer === false;
  const acls = useIfPermitted(cluster, usePagedResource, !isDisabled && '/acls', { query: { search } });
  const hasDefects = acls.data?.items.some((it) => it.defect);
  if (isDisabled || acls.error?.kind === 'not-enabled') return html`<${NoAuthorizer} />`;
  return html`
    <${PageHeader} title="ACLs">
      ${acls.data && html`<${ActionButton} kind="primary" dialog=${AddAclDialog}>Add ACLs<//>`}
    <//>
    <div class="toolbar">
      <${SearchBox} label="Search principals and names" value=${text} onChange=${setText} />
      <span class="hint toolbar-end">${acls.data && count(acls.data.total, 'ACL')}</span>
    </div>
    <${Card}>
      <${ResourceTable} label="ACLs" resource=${acls} columns=${columns(hasDefects)}
        rowKey=${(it) => JSON.stringify(it)} empty=${search ? 'No ACL matches' : 'No ACLs'} />
    <//>`;
}
