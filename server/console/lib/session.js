// The caller's identity.

import { CSRF_TOKEN_KEY, request, unauthenticatedRequests } from './api.js';
import { load, save } from './storage.js';
import { Store } from './ui.js';

const RETRY_MS = 2_000;

/** `data` is the response of GET /session. `error` is the reason why the last attempt to read it failed. */
export const session = new Store({ data: null, error: null });

let isLoading = false;
let retryTimer;

async function readSession() {
  const token = load(CSRF_TOKEN_KEY);
  const data = await request('GET', '/session');
  // A login or a logout, possibly in another tab, has overtaken the request.
  if (token !== load(CSRF_TOKEN_KEY)) return readSession();
  if (data.principal !== null || token === null) return data;
  // The login has ended. Without its token, the caller may still be anonymous or have a certificate.
  save(CSRF_TOKEN_KEY, null);
  return readSession();
}

/** Reads the session, and retries until the node responds. */
export async function loadSession() {
  if (isLoading) return;
  isLoading = true;
  clearTimeout(retryTimer);
  try {
    session.set({ data: await readSession(), error: null });
  } catch (error) {
    session.set({ data: session.value.data, error });
    if (error.isTransient) retryTimer = setTimeout(loadSession, RETRY_MS);
  } finally {
    isLoading = false;
  }
}

/** `secret` is `{password: {user, password}}` or `{token}`. */
export async function logIn(secret) {
  const { csrf_token, ...data } = await request('POST', '/session', { body: secret });
  save(CSRF_TOKEN_KEY, csrf_token);
  session.set({ data, error: null });
}

export async function logOut() {
  await request('DELETE', '/session');
  save(CSRF_TOKEN_KEY, null);
  await loadSession();
}

export const isSecretMethod = (method) => method === 'password' || method === 'token';

unauthenticatedRequests.subscribe(loadSession);
addEventListener('storage', (event) => event.key === CSRF_TOKEN_KEY && loadSession());
