// The frame around each page: navigation, the caller's identity, and the state of the connection.

import { isConnected } from '../lib/api.js';
import { withoutPolling } from '../lib/resource.js';
import { links } from '../lib/router.js';
import { isSecretMethod, logOut } from '../lib/session.js';
import { theme, toggleTheme } from '../lib/theme.js';
import { html, useStore } from '../lib/ui.js';
import { DialogHost } from './dialog.js';
import { isHealthKnown } from './health.js';
import { Icon } from './icon.js';
import { Badge } from './layout.js';
import { Notice } from './states.js';
import { Name } from './text.js';
import { Toast, toast } from './toast.js';

const SECTIONS = [
  ['', 'Overview'],
  ['nodes', 'Nodes'],
  ['topics', 'Topics'],
  ['schemas', 'Schemas'],
  ['groups', 'Groups'],
  ['mirrors', 'Mirrors'],
  ['clients', 'Clients'],
  ['acls', 'ACLs'],
  ['users', 'Users'],
  ['explain', 'Explain'],
];

export const Logo = () => html`<img src="/console/favicon.svg" alt="" width="22" height="22" />`;

export function ThemeButton() {
  const label = `Switch to the ${useStore(theme) === 'dark' ? 'light' : 'dark'} theme`;
  return html`
    <button type="button" class="icon-button" aria-label=${label} title=${label} onClick=${toggleTheme}>
      <${Icon} name="theme" />
    </button>`;
}

function ClusterState({ cluster: { data, error, mirrorFaults }, hasConnection }) {
  if (error || !hasConnection) return html`<${Badge}>State unknown<//>`;
  if (!data) return null;
  if (!data.healthy || mirrorFaults.data?.mirrors.length > 0) {
    return html`<${Badge} tone=${data.healthy ? 'warning' : 'danger'} href=${links.explain()}>Needs attention<//>`;
  }
  const isKnown = isHealthKnown(data) && mirrorFaults.data && !mirrorFaults.error;
  return html`<${Badge} tone=${isKnown ? 'ok' : 'neutral'}>${isKnown ? 'Cluster healthy' : 'No visible problem'}<//>`;
}

function StaleMetadata({ overview: { controller, may_describe_cluster } }) {
  const cause = may_describe_cluster && controller === null ? 'No controller is active' : 'A broker does not respond';
  return html`
    <${Notice} tone="warning">
      <strong>${cause}, so the state of the partitions is unknown.</strong> The leaders and in-sync replicas are the
      last recorded ones. <a href=${links.explain()}>Read the explanation</a>
    <//>`;
}

function Account({ identity: { principal, method, methods, is_read_only } }) {
  const onLogOut = () => withoutPolling(logOut).catch((error) => toast(`The logout failed. ${error.message}`));
  const mayLogIn = !isSecretMethod(method) && methods.some(isSecretMethod);
  return html`
    <div class="account">
      <span class="truncate"><${Name} value=${principal} /></span>
      <${ThemeButton} />
    </div>
    ${is_read_only && html`<span class="tag" title="This node runs with --console read-only.">Read-only</span>`}
    ${isSecretMethod(method) && html`<button type="button" class="button small" onClick=${onLogOut}>Log out</button>`}
    ${mayLogIn && html`<a class="button small" href="#/login">Log in</a>`}`;
}

function skipToContent(event) {
  event.preventDefault();
  document.querySelector('main').focus();
}

export function Shell({ identity, cluster, section, children }) {
  const hasConnection = useStore(isConnected);
  return html`
    <a class="skip-link button" href="#main" onClick=${skipToContent}>Skip to content</a>
    <div class="shell">
      <header class="sidebar">
        <a class="brand" href="#/"><${Logo} />Corelog</a>
        <nav aria-label="Main">
          ${SECTIONS.map(([name, label]) => html`
            <a href=${`#/${name}`} aria-current=${name === section ? 'page' : null}>
              <${Icon} name=${name || 'overview'} />${label}
            </a>`)}
        </nav>
        <div class="sidebar-footer">
          <${ClusterState} cluster=${cluster} hasConnection=${hasConnection} />
          <${Account} identity=${identity} />
        </div>
      </header>
      <main id="main" tabindex="-1">
        ${!hasConnection && html`
          <div class="connection-banner">
            <${Notice} tone="danger">
              <strong>Connection lost.</strong> The data on this page is stale. The console keeps trying to reach
              the node.
            <//>
          </div>`}
        ${hasConnection && cluster.data?.is_metadata_stale && html`<${StaleMetadata} overview=${cluster.data} />`}
        ${children}
      </main>
    </div>
    <${DialogHost} />
    <${Toast} />`;
}
