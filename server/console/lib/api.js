// Requests to the admin API and the schema registry.

import { parseJson, toJson } from './json.js';
import { load } from './storage.js';
import { Store } from './ui.js';

export const CSRF_TOKEN_KEY = 'corelog.csrf_token';

const PREFIX = '/api/v1';
/** A target that begins like this is not below PREFIX. */
const REGISTRY_PREFIX = '/registry/';
const REGISTRY_TITLES = {
  401: 'Not logged in', 403: 'Permission denied', 404: 'Not found', 409: 'Not compatible', 422: 'Refused',
};
const PROBLEM_PREFIX = 'urn:corelog:problem:';
const READ_TIMEOUT_MS = 20_000;
const CHANGE_TIMEOUT_MS = 90_000;
/** The Date header has whole seconds, so a smaller difference between the clocks cannot be measured. */
const MIN_CLOCK_SKEW_MS = 3_000;

/** False from a request that got no response until the next response. */
export const isConnected = new Store(true);
/** The number of requests that were rejected because the caller has no identity. */
export const unauthenticatedRequests = new Store(0);

let clockSkewMs = 0;

/** Returns the time on the node's clock, in milliseconds since the Unix epoch. */
export const serverNow = () => Date.now() + clockSkewMs;

/** A failed request. The status is 0 if there was no response. */
export class ApiError extends Error {
  constructor({ status, title, detail, type, may_have_changed }) {
    super(detail);
    this.status = status;
    this.title = title;
    /** Such as `not-found`. */
    this.kind = type?.replace(PROBLEM_PREFIX, '');
    this.mayHaveChanged = Boolean(may_have_changed);
  }

  /** True if the same request may succeed later, such as after a login in another tab. */
  get isTransient() {
    return [0, 401, 408, 429].includes(this.status) || this.status >= 500;
  }
}

/** A template tag that URI-encodes each value. */
export const path = (parts, ...names) => String.raw(parts, ...names.map(encodeURIComponent));

/** Returns the query string with its question mark. Empty and false parameters are omitted. */
export function queryString(query = {}) {
  const entries = Object.entries(query).filter(([, value]) => value != null && value !== '' && value !== false);
  return entries.length > 0 ? `?${new URLSearchParams(entries)}` : '';
}

function lostConnection(method) {
  isConnected.set(false);
  const detail = 'The node did not respond.';
  return new ApiError({ status: 0, title: 'No connection', detail, may_have_changed: method !== 'GET' });
}

async function errorOf(method, response) {
  // A proxy can respond with a body in any format.
  const problem = await response.json().catch(() => null);
  const fallback = { title: 'Request failed', detail: `The response has the HTTP status ${response.status}.` };
  const fromRegistry = problem?.error_code && {
    title: REGISTRY_TITLES[response.status] ?? fallback.title,
    detail: problem.message,
    may_have_changed: method !== 'GET' && response.status >= 500,
  };
  return new ApiError({ ...fallback, ...(fromRegistry || problem), status: response.status });
}

async function send(method, target, { query, body, signal }) {
  // The browser would resolve these segments, and send the request to another resource.
  if (/\/\.{0,2}(\/|$)/.test(target)) {
    const detail = 'A URL cannot contain an empty name, "." or "..". Use the corelog command.';
    throw new ApiError({ status: 400, title: 'Unsupported name', detail });
  }
  const token = load(CSRF_TOKEN_KEY);
  const headers = { ...(token && { 'X-CSRF-Token': token }), ...(body && { 'Content-Type': 'application/json' }) };
  const options = { method, headers, body: body && toJson(body), signal, cache: 'no-store' };
  const prefix = target.startsWith(REGISTRY_PREFIX) ? '' : PREFIX;
  const response = await fetch(prefix + target + queryString(query), options).catch((error) => {
    throw error.name === 'AbortError' ? error : lostConnection(method);
  });
  isConnected.set(true);
  const skewMs = Date.parse(response.headers.get('Date')) - Date.now();
  clockSkewMs = Math.abs(skewMs) > MIN_CLOCK_SKEW_MS ? skewMs : 0;
  if (response.status === 401 && !target.startsWith('/session')) {
    unauthenticatedRequests.set(unauthenticatedRequests.value + 1);
  }
  if (!response.ok) throw await errorOf(method, response);
  return response;
}

/** Returns the parsed response, or null if it has no body. */
export async function request(method, target, { query, body, signal, timeoutMs } = {}) {
  const timeout = AbortSignal.timeout(timeoutMs ?? (method === 'GET' ? READ_TIMEOUT_MS : CHANGE_TIMEOUT_MS));
  const response = await send(method, target, { query, body, signal: AbortSignal.any([timeout, signal ?? timeout]) });
  const text = await response.text().catch((error) => {
    throw signal?.aborted ? error : lostConnection(method);
  });
  return text ? parseJson(text) : null;
}

function parseEvent(block) {
  const fields = new Map();
  for (const line of block.split('\n')) {
    const colon = line.indexOf(': ');
    if (colon > 0) fields.set(line.slice(0, colon), line.slice(colon + 2));
  }
  const data = fields.has('data') ? parseJson(fields.get('data')) : null;
  return fields.size > 0 && { name: fields.get('event'), id: fields.get('id'), data };
}

/**
 * Reads server-sent events until `signal` aborts or the stream fails, and then throws. EventSource cannot send the CSRF
 * token. An event without `data` only has the id at which the stream can resume.
 */
export async function stream(target, { query, signal, onOpen, onEvent }) {
  const response = await send('GET', target, { query, signal });
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  onOpen();
  for (let buffer = ''; ;) {
    const { done, value } = await reader.read().catch(() => ({ done: true }));
    signal.throwIfAborted();
    if (done) throw new ApiError({ status: 0, title: 'No connection', detail: 'The stream was interrupted.' });
    const blocks = (buffer + value).split('\n\n');
    buffer = blocks.pop();
    for (const event of blocks.map(parseEvent).filter(Boolean)) {
      if (event.name === 'error') throw new ApiError(event.data);
      onEvent(event);
    }
  }
}
