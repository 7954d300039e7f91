import { Input, useForm } from '../components/form.js';
import { Segments } from '../components/layout.js';
import { Logo, ThemeButton } from '../components/shell.js';
import { ErrorNotice, Notice, Spinner } from '../components/states.js';
import { Message } from '../components/text.js';
import { navigate, route } from '../lib/router.js';
import { goToProvider, isSecretMethod, loadSession, logIn, providerError } from '../lib/session.js';
import { classes, html, useLayoutEffect, useRef, useState, useStore } from '../lib/ui.js';

const METHOD_LABELS = { password: 'With a password', token: 'With a token' };

function ProviderLogin({ oidc: { issuer, console_url } }) {
  const error = useStore(providerError);
  const [isBusy, setBusy] = useState(false);
  const button = useRef(null);
  useLayoutEffect(() => button.current?.focus(), []);
  const provider = new URL(issuer).hostname;

  async function onClick() {
    if (isBusy) return;
    setBusy(true);
    await goToProvider();
    setBusy(false);
  }

  // The provider returns to that address, where the cookie of this one would be missing.
  const isElsewhere = new URL(console_url).origin !== location.origin;
  return html`
    <div class="stack">
      ${isElsewhere ? html`
        <${Notice}>
          To log in with ${provider}, open <a href=${console_url + route.value.hash}>${console_url}</a>
        <//>` : html`
        <button ref=${button} type="button" class="button primary" aria-disabled=${isBusy} onClick=${onClick}>
          ${isBusy && html`<${Spinner} />`}<span class="truncate">Log in with ${provider}</span>
        </button>`}
      <${ErrorNotice} error=${error} />
    </div>`;
}

function LoginForm({ methods, isPrimary }) {
  const [{ method, user, password, token }, field] = useForm({ method: methods[0], user: '', password: '', token: '' });
  const [{ isBusy, error }, setProgress] = useState({});
  const form = useRef(null);
  useLayoutEffect(() => {
    if (isPrimary) form.current.querySelector('input').focus();
  }, []);

  async function onSubmit(event) {
    event.preventDefault();
    if (isBusy) return;
    setProgress({ isBusy: true });
    try {
      await logIn(method === 'token' ? { token: token.trim() } : { password: { user, password } });
      if (route.value.segments[0] === 'login') navigate('#/');
    } catch ({ title, message }) {
      setProgress({ error: { title, message } });
    }
  }

  return html`
    <form ref=${form} class="stack" onSubmit=${onSubmit}>
      ${methods.length > 1 && html`
        <${Segments} label="Method" options=${methods.map((it) => [it, METHOD_LABELS[it]])} ...${field('method')} />`}
      ${method === 'token' ? html`
        <${Input} label="OAuth token" type="password" required ...${field('token')} />` : html`
        <${Input} label="User name" autocomplete="username" required ...${field('user')} />
        <${Input} label="Password" type="password" autocomplete="current-password" required ...${field('password')} />`}
      <${ErrorNotice} error=${error} />
      <button type="submit" class=${classes('button', isPrimary && 'primary')} aria-disabled=${Boolean(isBusy)}>
        Log in
      </button>
    </form>`;
}

const CertificateSteps = () => html`
  <ol class="steps">
    <li>Create a client certificate where the cluster's CA is: <code>corelog cert DIR --client NAME</code></li>
    <li>
      Import <code>DIR/client-NAME.p12</code> in the browser's settings, under "Your certificates". Its password
      is <code>corelog</code>.
    </li>
    <li>Restart the browser, open this page again, and choose the certificate.</li>
  </ol>`;

export function LoginPage({ identity: { principal, reason, methods, oidc, accepts_secrets } }) {
  useLayoutEffect(() => {
    document.title = 'Log in · Corelog';
  }, []);
  const offered = methods.filter(isSecretMethod);
  const refusal = offered.length > 0 ? 'Passwords and tokens need TLS.' : 'This node accepts no passwords or tokens.';
  const invitation = oidc
    ? 'Or use the credentials of a Kafka client.'
    : reason ?? 'Use the credentials of a Kafka client.';
  return html`
    <main class="centered">
      <div class="card login">
        <header class="row"><${Logo} /><h1>Log in to Corelog</h1><div class="actions"><${ThemeButton} /></div></header>
        ${accepts_secrets && offered.length > 0 ? html`
          ${oidc && html`<${ProviderLogin} oidc=${oidc} />`}
          <p class="muted"><${Message} value=${invitation} /></p>
          <${LoginForm} methods=${offered} isPrimary=${!oidc} />` : html`
          <${Notice} tone="warning"><${Message} value=${reason ?? refusal} /><//>
          ${methods.includes('certificate') && html`<${CertificateSteps} />`}
          <button type="button" class="button" onClick=${loadSession}>Try again</button>`}
        ${principal !== null && html`<a href="#/">Continue as <${Message} value=${principal} /></a>`}
      </div>
    </main>`;
}
