import { Command } from '../components/command.js';
import { ActionButton } from '../components/dialog.js';
import { Checkbox, SearchBox } from '../components/form.js';
import { Card, PageHeader } from '../components/layout.js';
import { ReadOnlyNotice } from '../components/schemas.js';
import { Empty } from '../components/states.js';
import { column, numberColumn, ResourceTable, textColumn } from '../components/table.js';
import { Name } from '../components/text.js';
import { LevelDialog, RegisterDialog } from '../dialogs/schemas.js';
import * as commands from '../lib/commands.js';
import { count, identifier, UNKNOWN } from '../lib/format.js';
import { formatName, readSubjects, useRegistryState } from '../lib/registry.js';
import { RARE_MS, usePagedResource, useResource, useSearch } from '../lib/resource.js';
import { links, useKeptState } from '../lib/router.js';
import { html } from '../lib/ui.js';

const COLUMNS = [
  textColumn('Subject', '60%', (it) => it.name, (name, { isDeleted }) => html`
    <${Name} value=${name} href=${links.subject(name)} />
    ${isDeleted && html` <span class="tag">deleted</span>`}`),
  column('Type', (it) => it.type, (type) => (type ? formatName(type) : UNKNOWN)),
  numberColumn('Latest version', (it) => it.version, identifier),
  numberColumn('Schema id', (it) => it.id, identifier),
];

const NoSchemas = () => html`
  <${Empty} icon="schemas" title="No schemas">
    <p>
      Every broker is a schema registry for Avro, Protobuf and JSON Schema. Set <code>schema.registry.url</code> of your
      serializers to <code>${location.origin}/registry</code>, and they register their schemas here. To copy those of
      another registry with their ids, run:
    </p>
    <${Command} line=${commands.importSchemas()} />
    <p>The list has the subjects that you may describe.</p>
  <//>`;

export function SchemasPage() {
  const [text, setText, search] = useSearch();
  const [deleted, setDeleted] = useKeptState('deleted', false);
  const { state, isWritable } = useRegistryState();
  const options = { query: { search, deleted }, everyMs: RARE_MS, read: readSubjects };
  const subjects = usePagedResource('/registry/subjects', options);
  const level = useResource('/registry/config', { everyMs: RARE_MS }).data?.compatibilityLevel;
  const summary = [subjects.data && count(subjects.data.total, 'subject'), level && `global level ${level}`];
  return html`
    <${PageHeader} title="Schemas">
      ${isWritable && html`
        ${level && html`<${ActionButton} dialog=${LevelDialog} props=${{ level }}>Change global level<//>`}
        <${ActionButton} kind="primary" dialog=${RegisterDialog}>Register schema<//>`}
    <//>
    <${ReadOnlyNotice} state=${state} />
    <div class="toolbar">
      <${SearchBox} label="Search subjects" value=${text} onChange=${setText} />
      <${Checkbox} label="Include deleted" value=${deleted} onChange=${setDeleted} />
      <span class="hint toolbar-end">${summary.filter(Boolean).join(' · ')}</span>
    </div>
    <${Card}>
      <${ResourceTable} label="Subjects" resource=${subjects} columns=${COLUMNS} rowKey=${(it) => it.name}
        empty=${search ? 'No subject matches' : html`<${NoSchemas} />`} />
    <//>`;
}
