// Dialogs that change ACLs and users.

import { ActionDialog } from '../components/dialog.js';
import { Checkbox, Input, Select, useForm } from '../components/form.js';
import { Facts } from '../components/layout.js';
import { Notice } from '../components/states.js';
import { Message, Text } from '../components/text.js';
import { path, request } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import { html } from '../lib/ui.js';

const CONFIG_OPERATIONS = ['describe-configs', 'alter-configs'];
/** The operations of each resource type. */
const OPERATIONS = {
  topic: ['read', 'write', 'describe', 'create', 'delete', 'alter', ...CONFIG_OPERATIONS, 'all'],
  group: ['read', 'describe', 'delete', ...CONFIG_OPERATIONS, 'all'],
  cluster: ['describe', 'create', 'alter', ...CONFIG_OPERATIONS, 'cluster-action', 'idempotent-write', 'all'],
  'transactional-id': ['write', 'describe', 'two-phase-commit', 'all'],
};

export function AddAclDialog() {
  const [values, field, change] = useForm({
    user: '', permission: 'allow', type: 'topic', name: '', pattern: 'literal', host: '', operations: [],
  });
  const isCluster = values.type === 'cluster';
  const acl = {
    principal: values.user,
    permission: values.permission,
    resource_type: values.type,
    ...(!isCluster && { name: values.name, pattern: values.pattern }),
    host: values.host || '*',
  };
  const operations = OPERATIONS[values.type].filter((it) => values.operations.includes(it));
  const select = (operation, isSelected) =>
    change({ operations: isSelected ? [...operations, operation] : operations.filter((it) => it !== operation) });
  async function apply() {
    await request('POST', '/acls', { body: { acls: operations.map((operation) => ({ ...acl, operation })) } });
    return 'Added the ACLs.';
  }
  return html`
    <${ActionDialog} title="Add ACLs" action="Add" isReady=${operations.length > 0} apply=${apply}
      command=${commands.acl('set', acl, operations)}>
      <div class="field-row">
        <${Input} label="Principal" required placeholder="User:app, Group:team, or *" ...${field('user')} />
        <${Select} label="Permission" options=${['allow', 'deny']} ...${field('permission')} />
      </div>
      <div class="field-row">
        <${Select} label="Resource type" options=${Object.keys(OPERATIONS)} ...${field('type')} />
        <${Input} label="Host" placeholder="All hosts" ...${field('host')} />
      </div>
      ${!isCluster && html`
        <div class="field-row">
          <${Input} label="Resource name" required placeholder="A name, or * for all" ...${field('name')} />
          <${Select} label="Pattern" options=${['literal', 'prefixed']} ...${field('pattern')} />
        </div>`}
      <fieldset>
        <legend>Operations</legend>
        <div class="checkboxes">
          ${OPERATIONS[values.type].map((it) => html`
            <${Checkbox} key=${it} label=${it} value=${operations.includes(it)} onChange=${(is) => select(it, is)} />`)}
        </div>
      </fieldset>
    <//>`;
}

export function DeleteAclDialog({ acl: { defect, ...acl } }) {
  const apply = () => request('DELETE', '/acls', { query: acl }).then(() => 'Deleted the ACL.');
  return html`
    <${ActionDialog} title="Delete the ACL" action="Delete" isDangerous apply=${apply}
      command=${commands.acl('delete', acl, [acl.operation])}>
      <${Facts} items=${[
        ['Principal', html`<${Text} value=${acl.principal} />`],
        ['Permission', `${acl.permission} ${acl.operation}`],
        ['Resource', html`${acl.resource_type} <${Text} value=${acl.name} /> (${acl.pattern})`],
        ['Host', html`<${Text} value=${acl.host} />`],
      ]} />
      ${acl.permission === 'deny' && html`<${Notice} tone="warning">Deleting an ACL that denies can grant access.<//>`}
      ${defect && html`<${Notice}><strong>This ACL looks mistyped:</strong> <${Message} value=${defect} />.<//>`}
    <//>`;
}

/** Changes the password of the user `name`, or creates a user if there is no name. */
export function SetUserDialog({ name }) {
  const [values, field] = useForm({ name: name ?? '', password: '' });
  const isNew = name === undefined;
  async function apply() {
    const body = { password: values.password, is_new: isNew };
    const user = await request('PUT', path`/users/${values.name}`, { body });
    return isNew ? `Created user ${user.name}.` : `Changed the password of user ${user.name}.`;
  }
  return html`
    <${ActionDialog} title=${isNew ? 'Create a user' : 'Change the password'} action=${isNew ? 'Create' : 'Change'}
      command=${commands.setUser(values.name)} apply=${apply}>
      ${isNew
        ? html`<${Input} label="Name" required ...${field('name')} />`
        : html`<p>User <strong><${Text} value=${name} /></strong> needs the new password at its next login.</p>`}
      <${Input} label="Password" type="password" autocomplete="new-password" required ...${field('password')}
        hint="For SCRAM-SHA-256 and SCRAM-SHA-512. The command asks for the password." />
    <//>`;
}

export function DeleteUserDialog({ name }) {
  const apply = () => request('DELETE', path`/users/${name}`).then(() => `Deleted user ${name}.`);
  return html`
    <${ActionDialog} title="Delete the user" action="Delete" isDangerous command=${commands.deleteUser(name)}
      apply=${apply}>
      <p>
        User <strong><${Text} value=${name} /></strong> can no longer log in. Its ACLs, quotas and open Kafka
        connections remain.
      </p>
    <//>`;
}
