// Dialogs that register and delete schemas, and change a compatibility level.

import { ActionDialog } from '../components/dialog.js';
import { Input, namedPairs, Pairs, Select, useForm } from '../components/form.js';
import { Notice } from '../components/states.js';
import { Message, Text } from '../components/text.js';
import { path, request } from '../lib/api.js';
import * as commands from '../lib/commands.js';
import * as registry from '../lib/registry.js';
import { links, navigate } from '../lib/router.js';
import { html } from '../lib/ui.js';

const INHERITED = 'inherited';

/** Turns a name and `SUBJECT[:VERSION]` into a reference. The default is the latest version. */
async function resolveReference([name, target]) {
  const [, subject, version = 'latest'] = /^(.*?)(?::(\d+|latest))?$/s.exec(target);
  return { name, subject, version: (await request('GET', registry.versionPath(subject, version))).version };
}

/** The registry reports a schema that it cannot parse as an incompatible one, with a message that begins like this. */
const INVALID = 'Invalid schema: ';

const isInvalid = ({ messages = [] }) => messages.some((message) => message.startsWith(INVALID));

function Verdict({ plan, plan: { is_compatible, messages = [], existing } }) {
  if (existing) {
    return html`
      <${Notice}>
        <strong>This schema is already version ${existing.version}.</strong> Registering it again adds no version.
      <//>`;
  }
  if (is_compatible) return html`<${Notice} tone="ok">The schema is valid and compatible.<//>`;
  return html`
    <${Notice} tone="danger">
      <p><strong>The schema is ${isInvalid(plan) ? 'invalid' : 'not compatible'}.</strong></p>
      ${messages.map((message) => html`<p><${Message} value=${message.replace(INVALID, '')} /></p>`)}
    <//>`;
}

/** Without `subject`, the user names one. The form starts with the version `latest`. */
export function RegisterDialog({ subject: given, latest, onRegistered }) {
  const pretty = latest ? registry.prettySchema(latest) : '';
  const [values, field] = useForm({
    subject: given ?? '',
    type: registry.typeOf(latest ?? {}),
    schema: pretty.length > registry.MAX_PRETTY_LENGTH ? latest.schema : pretty,
    references: (latest?.references ?? []).map((it) => [it.name, `${it.subject}:${it.version}`]),
  });
  const { subject, type, schema } = values;
  const references = namedPairs(values.references);
  async function check() {
    const body = { schemaType: type, schema, references: await Promise.all(references.map(resolveReference)) };
    const target = path`/registry/compatibility/subjects/${subject}/versions`;
    const verdict = await request('POST', target, { query: { verbose: true }, body });
    // A caller who may register schemas need not be allowed to read them.
    const lookUp = () => request('POST', registry.subjectPath(subject), { body })
      .catch((error) => (error.isTransient ? Promise.reject(error) : null));
    return { ...verdict, body, existing: isInvalid(verdict) ? null : await lookUp() };
  }
  async function apply({ body, existing }) {
    const { id, version } = await request('POST', `${registry.subjectPath(subject)}/versions`, { body });
    if (version === existing?.version) return `The schema is already version ${version} of subject ${subject}.`;
    if (onRegistered) onRegistered();
    else navigate(links.subject(subject));
    return `Registered version ${version} of subject ${subject}, with schema id ${id}.`;
  }
  const preview = {
    label: 'Check',
    input: values,
    load: check,
    render: (plan) => html`<${Verdict} plan=${plan} />`,
    canApply: (plan) => plan.is_compatible,
    essence: (plan) => [plan.body, plan.existing?.version ?? null],
  };
  return html`
    <${ActionDialog} title=${given ? 'Register a version' : 'Register a schema'} action="Register" isWide
      command=${commands.registerSchema(subject, type, references)} preview=${preview} apply=${apply}>
      <div class="field-row">
        <${Input} label="Subject" required disabled=${Boolean(given)} placeholder="TOPIC-value or TOPIC-key"
          ...${field('subject')} />
        <${Select} label="Type" options=${Object.entries(registry.FORMATS)} ...${field('type')} />
      </div>
      <${Input} label="Schema" tag="textarea" class="mono" rows="12" required ...${field('schema')} />
      <${Pairs} noun="Reference" ...${field('references')}
        hint="The name is the one that the schema uses. The value is SUBJECT or SUBJECT:VERSION." />
    <//>`;
}

/** Without `subject`, the dialog changes the global level. */
export function LevelDialog({ subject, level: current }) {
  const [{ level }, field] = useForm({ level: current });
  const isGlobal = subject === undefined;
  const target = isGlobal ? '/registry/config' : path`/registry/config/${subject}`;
  async function apply() {
    if (level === INHERITED) {
      await request('DELETE', target).catch(registry.ifMissing(null));
      return `Subject ${subject} follows the global level.`;
    }
    await request('PUT', target, { body: { compatibility: level } });
    return `Set the ${isGlobal ? 'global level' : `level of subject ${subject}`} to ${level}.`;
  }
  const options = [...Object.keys(registry.LEVELS), ...(isGlobal ? [] : [[INHERITED, 'Follow the global level']])];
  const hint = registry.LEVELS[level] ?? 'This removes all configs of the subject, including normalize.';
  return html`
    <${ActionDialog} title=${`Change the ${isGlobal ? 'global ' : ''}compatibility level`} action="Apply"
      command=${commands.setLevel(subject, level === INHERITED ? null : level)} apply=${apply}>
      <${Select} label="Level" options=${options} hint=${hint} ...${field('level')} />
      <p>
        ${isGlobal && 'The global level applies to the subjects without their own. '}
        Versions that exist are not checked again.
      </p>
    <//>`;
}

/** Deletes one version, or without `version` the subject. With `isDeleted`, the deletion is permanent. */
export function DeleteSchemaDialog({ subject, version, isDeleted }) {
  const [{ confirmation }, field] = useForm({ confirmation: '' });
  const isSubject = version === undefined;
  async function apply() {
    const target = isSubject ? registry.subjectPath(subject) : registry.versionPath(subject, version);
    await request('DELETE', target, { query: { permanent: isDeleted } });
    // The subject may have lost its last version.
    if (isDeleted) navigate('#/schemas');
    return `Deleted ${isSubject ? '' : `version ${version} of `}subject ${subject}${isDeleted ? ' permanently' : ''}.`;
  }
  const versions = isSubject ? 'all versions' : `version ${version}`;
  const what = html`${versions} of <strong><${Text} value=${subject} /></strong>`;
  return html`
    <${ActionDialog} title=${`Delete the ${isSubject ? 'subject' : 'version'}${isDeleted ? ' permanently' : ''}`}
      action="Delete" isDangerous isReady=${!isDeleted || confirmation === 'delete'}
      command=${commands.deleteSchema(subject, version, isDeleted)} apply=${apply}>
      ${isDeleted ? html`
        <p>This removes ${what}. It cannot be undone.</p>
        <${Notice} tone="warning">
          Records with a removed schema can no longer be decoded, unless another subject has the same schema.
        <//>
        <${Input} label="Type “delete” to confirm" ...${field('confirmation')} />` : html`
        <p>
          This hides ${what} from lists and compatibility checks. Consumers can still decode the records. A second
          deletion is permanent.
        </p>`}
    <//>`;
}
