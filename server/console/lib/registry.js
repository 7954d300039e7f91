// Reads from the schema registry, whose API is Confluent's.

import { path, request } from './api.js';
import { indentJson, isJsonDocument } from './json.js';
import { RARE_MS, useResource } from './resource.js';

export const FORMATS = { AVRO: 'Avro', PROTOBUF: 'Protobuf', JSON: 'JSON Schema' };

/** Each compatibility level with what it guarantees. */
export const LEVELS = {
  BACKWARD: 'A new version can read the records of the latest version.',
  BACKWARD_TRANSITIVE: 'A new version can read the records of all earlier versions.',
  FORWARD: 'The latest version can read the records of a new version.',
  FORWARD_TRANSITIVE: 'All earlier versions can read the records of a new version.',
  FULL: 'A new version and the latest version can read the records of each other.',
  FULL_TRANSITIVE: 'A new version and all earlier versions can read the records of each other.',
  NONE: 'A new version is not checked.',
};

/** Indentation can multiply the size of a deeply nested schema. */
export const MAX_PRETTY_LENGTH = 4 << 20;

/** The registry omits the type of an Avro schema. */
export const typeOf = (version) => version.schemaType ?? 'AVRO';
export const formatName = (type) => FORMATS[type] ?? String(type);

export const subjectPath = (subject) => path`/registry/subjects/${subject}`;
export const versionPath = (subject, version) => path`/registry/subjects/${subject}/versions/${version}`;

/** Returns the text of a version with one property on each line. It may end after MAX_PRETTY_LENGTH characters. */
export const prettySchema = ({ schema }) =>
  (isJsonDocument(schema) ? indentJson(schema, MAX_PRETTY_LENGTH) : schema.trimEnd());

/** Returns the topic whose keys or values a subject describes by the usual naming, or else undefined. */
export const topicOf = (subject) => /^([\w.-]{1,249})-(?:key|value)$/.exec(subject)?.[1];

/** Returns a handler that turns the error "not found" into `fallback`. */
export const ifMissing = (fallback) => (error) => (error.status === 404 ? fallback : Promise.reject(error));

/** Returns the `state` of the registry, and `isWritable`, which is false while the state is unknown. */
export function useRegistryState() {
  const { data } = useResource('/registry/corelog/status', { everyMs: RARE_MS });
  return { state: data?.state, isWritable: ['empty', 'owned'].includes(data?.state) };
}

/**
 * Reads one page of subjects with their latest versions, in the form of a list of the admin API. The registry can only
 * search by prefix, so a search filters all names here, and then reads each listed subject.
 */
export async function readSubjects(target, { query: { search, deleted, limit, cursor = 0 }, signal }) {
  const get = (resource, query) => request('GET', resource, { query, signal });
  const live = await get(target);
  const all = deleted ? await get(target, { deleted }) : live;
  const text = search.toLowerCase();
  const matches = all.filter((name) => name.toLowerCase().includes(text));
  const names = matches.slice(cursor, cursor + limit);
  const isLive = new Set(live);
  const readLatest = (name) =>
    get(versionPath(name, 'latest')).catch((error) => (error.isTransient ? Promise.reject(error) : {}));
  const versions = search || deleted
    ? await Promise.all(names.filter((name) => isLive.has(name)).map(readLatest))
    : await get('/registry/schemas', { latestOnly: true, offset: cursor, limit });
  const latest = new Map(versions.map((it) => [it.subject, { version: it.version, id: it.id, type: typeOf(it) }]));
  return {
    items: names.map((name) => ({ name, isDeleted: !isLive.has(name), ...latest.get(name) })),
    total: matches.length,
    next_cursor: cursor + limit < matches.length ? cursor + limit : null,
  };
}

/** Reads the versions of a subject as `{version, isDeleted}`, newest first. */
export async function readVersions(target, { signal }) {
  const all = await request('GET', target, { query: { deleted: true }, signal });
  const live = new Set(await request('GET', target, { signal }).catch(ifMissing([])));
  return all.toSorted((a, b) => b - a).map((version) => ({ version, isDeleted: !live.has(version) }));
}

const MAX_REFERRING_IDS = 20;

/** Reads the versions that refer to a version. `omitted` counts the schemas beyond the first ones. */
export async function readReferrers(target, { signal }) {
  const ids = await request('GET', target, { signal });
  // The caller may be denied the subjects of a schema.
  const versionsOf = (id) => request('GET', path`/registry/schemas/ids/${id}/versions`, { signal }).then(
    (versions) => versions.map((it) => ({ ...it, id })),
    (error) => (error.isTransient ? Promise.reject(error) : [{ id }]),
  );
  const items = (await Promise.all(ids.slice(0, MAX_REFERRING_IDS).map(versionsOf))).flat();
  return { items, omitted: Math.max(ids.length - MAX_REFERRING_IDS, 0) };
}
