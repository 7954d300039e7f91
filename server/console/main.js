// The entry point of the console. index.html preloads every module, so add a new one there too.

import { Card, PageHeader } from './components/layout.js';
import { useMirrorFaults } from './components/mirrors.js';
import { Shell } from './components/shell.js';
import { Empty, Failure, Loading } from './components/states.js';
import { FAST_MS, SLOW_MS, useResource } from './lib/resource.js';
import { match, route } from './lib/router.js';
import { loadSession, session, startSession } from './lib/session.js';
import { html, render, useErrorBoundary, useLayoutEffect, useRef, useStore } from './lib/ui.js';
import { AclsPage } from './pages/acls.js';
import { ClientsPage } from './pages/clients.js';
import { ExplainPage } from './pages/explain.js';
import { GroupPage } from './pages/group.js';
import { GroupsPage } from './pages/groups.js';
import { LoginPage } from './pages/login.js';
import { MirrorPage } from './pages/mirror.js';
import { MirrorsPage } from './pages/mirrors.js';
import { NodePage } from './pages/node.js';
import { NodesPage } from './pages/nodes.js';
import { OverviewPage } from './pages/overview.js';
import { RecordsPage } from './pages/records.js';
import { SchemasPage } from './pages/schemas.js';
import { SubjectPage } from './pages/subject.js';
import { TopicPage } from './pages/topic.js';
import { TopicsPage } from './pages/topics.js';
import { UsersPage } from './pages/users.js';

const ROUTES = [
  ['', OverviewPage],
  ['nodes', NodesPage],
  ['nodes/:id', NodePage],
  ['topics', TopicsPage],
  ['topics/:name', TopicPage],
  ['topics/:name/records', RecordsPage],
  ['schemas', SchemasPage],
  ['schemas/:name', SubjectPage],
  ['groups', GroupsPage],
  ['groups/:name', GroupPage],
  ['mirrors', MirrorsPage],
  ['mirrors/:name', MirrorPage],
  ['clients', ClientsPage],
  ['acls', AclsPage],
  ['users', UsersPage],
  ['explain', ExplainPage],
  ...['node', 'topic', 'partition', 'group'].map((kind) => [`explain/${kind}/:name`, ExplainPage, { kind }]),
];

const NotFoundPage = () => html`
  <${PageHeader} title="Page not found" />
  <${Card}>
    <${Empty} title="The console has no page at this address"><a href="#/">Go to the overview</a><//>
  <//>`;

function findPage(segments) {
  for (const [pattern, page, props] of ROUTES) {
    const names = match(pattern, segments);
    if (names) return { page, props: { ...props, ...names } };
  }
  return { page: NotFoundPage };
}

/** Keeps the navigation working if a page fails to render. */
function ErrorBoundary({ children }) {
  const [error, retry] = useErrorBoundary((cause) => console.error(cause));
  if (!error) return children;
  return html`<${Failure} error=${{ title: 'The page failed', message: String(error) }} onRetry=${retry} />`;
}

function Console({ identity, location: { hash, segments, query } }) {
  const { page, props } = findPage(segments);
  const showsLoad = page === OverviewPage || page === NodesPage;
  const overview = useResource('/cluster', { everyMs: showsLoad ? FAST_MS : SLOW_MS });
  const cluster = { ...overview, mirrorFaults: useMirrorFaults(overview, page === TopicsPage || page === TopicPage) };
  const firstHash = useRef(hash);
  useLayoutEffect(() => {
    if (hash === firstHash.current) return;
    firstHash.current = null;
    scrollTo(0, 0);
    document.querySelector('main').focus({ preventScroll: true });
  }, [hash]);
  return html`
    <${Shell} identity=${identity} cluster=${cluster} section=${segments[0]}>
      <${ErrorBoundary} key=${hash}><${page} cluster=${cluster} query=${query} ...${props} /><//>
    <//>`;
}

function App() {
  const { data: identity, error } = useStore(session);
  const location = useStore(route);
  if (!identity) {
    return html`<main class="centered">
      ${error ? html`<${Failure} error=${error} onRetry=${loadSession} />` : html`<${Loading} />`}
    </main>`;
  }
  if (identity.principal === null || match('login', location.segments)) {
    return html`<${LoginPage} identity=${identity} />`;
  }
  // The key discards all data when the caller changes.
  return html`<${Console} key=${identity.principal} identity=${identity} location=${location} />`;
}

addEventListener('keydown', (event) => {
  const isTaken = event.ctrlKey || event.metaKey || event.target.closest?.('input, textarea, select, dialog');
  const search = event.key === '/' && !isTaken && document.querySelector('input[type=search]');
  if (!search) return;
  event.preventDefault();
  search.focus();
  search.select();
});

startSession();
render(html`<${App} />`, document.getElementById('app'));
