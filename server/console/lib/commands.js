// The `corelog` commands that are equivalent to the console's actions.

import { HIDDEN_CHARACTERS } from './format.js';
import { toJson } from './json.js';

const ACL_RESOURCE_FLAGS = ['topic', 'group', 'transactional-id', 'cluster'];

const quote = (word) => (/^[\w.,:/+@-][\w.,:/=+@-]*$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`);
const escapeRegex = (text) => text.replace(/[\\.+*?()|[\]{}^$]/g, '\\$&');

/**
 * Returns a command line. The value of a flag is true for a switch, and an array to repeat the flag. A flag whose value
 * is false, null or empty is omitted.
 */
function line(subcommand, operands = [], flags = {}) {
  const options = Object.entries(flags).flatMap(([name, values]) => [values].flat().flatMap((value) => {
    if (value == null || value === false || value === '') return [];
    if (value === true) return [`--${name}`];
    const text = String(value);
    return [`--${name}${text.startsWith('-') ? '=' : ' '}${quote(text)}`];
  }));
  const names = operands.map((operand) => quote(String(operand)));
  const hasHyphen = operands.some((operand) => String(operand).startsWith('-'));
  return ['corelog', subcommand, ...(hasHyphen ? [...options, '--', ...names] : [...names, ...options])].join(' ');
}

/**
 * Rewrites the hidden characters of a command line as `$'...'`, so that the line is safe to paste into a terminal. Such
 * characters occur only between single quotes. Returns null for a line with NUL, which no argument can contain.
 */
export function printable(command) {
  if (command.includes('\0')) return null;
  const octal = (byte) => `\\${byte.toString(8).padStart(3, '0')}`;
  const escape = (run) => Array.from(new TextEncoder().encode(run), octal).join('');
  return command.replace(HIDDEN_CHARACTERS, (run) => `'$'${escape(run)}''`);
}

const assignments = (configs) =>
  Object.entries(configs).filter(([, value]) => value !== null).map(([name, value]) => `${name}=${value}`);

export const explain = (kind, name) => (kind ? line(`explain ${kind}`, [name]) : line('explain'));

export const drain = (id) => line('node drain', [id]);
export const undrain = (id) => line('node undrain', [id]);
export const decommission = (id, throttle) => line('node decommission', [id], { throttle });
export const rebalance = (throttle) => line('cluster rebalance', [], { throttle });
export const cancelOperation = (id) => line('cluster moves', [id], { cancel: true });

export const createTopic = ({ name, partitions, replicas, configs }) =>
  line('topic create', [name || 'NAME'], { partitions, replicas, config: assignments(configs) });

export function alterTopic(name, { partitions, configs }) {
  const unset = Object.keys(configs).filter((config) => configs[config] === null);
  return line('topic alter', [name], { partitions, config: assignments(configs), unset });
}

export const setReplicas = (name, replicas, throttle) => line('topic alter', [name], { replicas, throttle });
export const deleteTopic = (name) => line('topic delete', [name]);

/** `query` has the parameters of GET /topics/NAME/records. The command counts the newest records per partition. */
export function consume(topic, query, { follow, newestCount, decode }) {
  const start = query.newest ? `-${newestCount}` : query.from;
  return line('topic consume', [topic], {
    from: follow ? 'latest' : start !== 'earliest' && start,
    follow,
    partition: query.partitions,
    key: query.key,
    grep: query.contains && escapeRegex(query.contains),
    in: query.contains && query.in !== 'all' && query.in,
    'ignore-case': query.ignore_case,
    where: query.field,
    header: query.header,
    decode,
    json: true,
  });
}

export function produce(topic, record, schemaFlags = {}) {
  const { partition, key, value, headers } = record;
  const isLine = (data) => typeof data === 'string' && data !== '' && data.search(HIDDEN_CHARACTERS) < 0;
  const fitsFlags = isLine(value) && (key === null || isLine(key))
    && headers.every((header) => isLine(header.key) && isLine(header.value) && !header.key.includes('='));
  const header = headers.map((it) => `${it.key}=${it.value}`);
  const [input, flags] = fitsFlags ? [value, { key, header, partition }] : [toJson(record), { format: 'json' }];
  return `printf '%s\\n' ${quote(input)} | ${line('topic produce', [topic], { ...flags, ...schemaFlags })}`;
}

const SCHEMA_FILES = { AVRO: 'schema.avsc', PROTOBUF: 'schema.proto', JSON: 'schema.json' };

/** `references` are pairs of a name and `SUBJECT[:VERSION]`. */
export function registerSchema(subject, type, references) {
  const reference = references.map((pair) => pair.join('='));
  return line('schema register', [subject || 'SUBJECT', SCHEMA_FILES[type] ?? 'FILE'], { reference });
}

export const getSchema = (subject, version, deleted) => line('schema get', [subject], { version, deleted });
export const deleteSchema = (subject, version, permanent) => line('schema delete', [subject], { version, permanent });
export const importSchemas = () => line('schema import', [], { from: 'URL' });
export const takeOverRegistry = () => line('schema take-over');

/** Without `subject`, the level is the global one. Without `level`, the subject follows the global level. */
export const setLevel = (subject, level) =>
  line('schema config', subject === undefined ? [] : [subject], { level, unset: !level && 'config' });

export const seek = (group, { to, topic, partitions }) =>
  line('group seek', [group], { to: to || 'POSITION', topic: partitions ? `${topic}:${partitions}` : topic });

export const deleteGroup = (name) => line('group delete', [name]);

export const createMirror = () => line('mirror create', ['NAME'], { topics: '.*', groups: '.*' });
export const mirrorStatus = (name) => line('mirror status', [name]);
export const pauseMirror = (name) => line('mirror alter', [name], { pause: true });
export const resumeMirror = (name) => line('mirror alter', [name], { resume: true });
export const verifyMirror = (name) => line('mirror verify', [name]);
export const promoteMirror = (name) => line('mirror promote', [name]);
export const cancelPromotion = (name) => line('mirror promote', [name], { cancel: true });
export const failOverMirror = (name, topic) => line('mirror failover', [name], { topics: topic && escapeRegex(topic) });
export const resyncMirror = (name, topic) => line('mirror resync', [name], { topics: escapeRegex(topic) });
export const deleteMirror = (name) => line('mirror delete', [name]);

/** `verb` is `set` with the typed texts, or `delete` with the stored ones. Returns null if the command has no flags. */
export function acl(verb, { principal, resource_type, name, pattern, permission, host }, operations) {
  if (!ACL_RESOURCE_FLAGS.includes(resource_type)) return null;
  return line(`acl ${verb}`, [], {
    user: principal || 'USER',
    [resource_type]: resource_type === 'cluster' || name || 'NAME',
    prefixed: pattern === 'prefixed',
    operation: operations.join(','),
    deny: permission === 'deny',
    // Without a host, a deletion would cover the ACLs of all hosts.
    host: (verb === 'delete' || host !== '*') && host,
  });
}

export const setUser = (name) => line('user set', [name || 'NAME']);
export const deleteUser = (name) => line('user delete', [name]);
