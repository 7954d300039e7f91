// The caller's identity.

import { CSRF_TOKEN_KEY, request, unauthenticatedRequests } from './api.js';
import { replaceRoute, route } from './router.js';
import { load, save } from './storage.js';
import { Store } from './ui.js';

const RETRY_MS = 2_000;
const RETURN_ROUTE_KEY = 'corelog.return_route';

/** `data` is the response of GET /session. `error` is the reason why the last attempt to read it failed. */
export const session = new Store({ data: null, error: null });

/** The reason why the last login at the OpenID provider failed, or null. */
export const providerError = new Store(null);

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

async function openSession(target, body) {
  const { csrf_token, ...data } = await request('POST', target, { body });
  save(CSRF_TOKEN_KEY, csrf_token);
  providerError.set(null);
  session.set({ data, error: null });
}

/** `secret` is `{password: {user, password}}` or `{token}`. */
export const logIn = (secret) => openSession('/session', secret);

/** Leaves the console for the login page of the OpenID provider. */
export async function goToProvider() {
  providerError.set(null);
  try {
    const { url } = await request('POST', '/session/oidc', { body: {} });
    save(RETURN_ROUTE_KEY, route.value.segments[0] === 'login' ? null : route.value.hash);
    location.assign(url);
  } catch ({ title, message }) {
    providerError.set({ title, message });
  }
}

/** Finishes a login if the OpenID provider has sent the browser back, and otherwise reads the session. */
export async function startSession() {
  const { state, code, error, iss } = Object.fromEntries(new URLSearchParams(location.search));
  if (code === undefined && error === undefined) return loadSession();
  const returnRoute = load(RETURN_ROUTE_KEY);
  save(RETURN_ROUTE_KEY, null);
  replaceRoute(returnRoute?.startsWith('#/') ? returnRoute : '#/');
  try {
    await openSession('/session/oidc/callback', { state: state ?? '', code, error, iss });
  } catch ({ title, message }) {
    providerError.set({ title, message });
    await loadSession();
    // A caller who has another identity would not see the error.
    if (session.value.data?.principal) replaceRoute('#/login');
  }
}

export async function logOut() {
  await request('DELETE', '/session');
  save(CSRF_TOKEN_KEY, null);
  await loadSession();
}

export const isSecretMethod = (method) => method === 'password' || method === 'token';

unauthenticatedRequests.subscribe(loadSession);
addEventListener('storage', (event) => event.key === CSRF_TOKEN_KEY && loadSession());
