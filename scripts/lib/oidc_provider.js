// An OpenID provider for checks. oidc_provider.py starts it, and writes the settings in the file that is its argument.

const { generateKeyPairSync } = require('node:crypto');
const { readFileSync } = require('node:fs');
const http = require('node:http');
const https = require('node:https');
const { text } = require('node:stream/consumers');
const { Provider } = require('oidc-provider');

const read = () => JSON.parse(readFileSync(process.argv[2]));
const { issuer, port, audience, redirect_uris, certificate, accounts } = read();
const RESOURCE = `urn:${audience}`;
const LOGIN_PAGE = `<!doctype html><title>Provider</title><link rel="icon" href="data:,"><h1>Company login</h1>
  <form method="post"><label>Account <input name="account"></label>
  <button>Sign in</button> <button name="cancel" value="1">Cancel</button></form>`;

const client = (client_id, rest) => ({ client_id, client_secret: `${client_id}-secret`, ...rest });
const application = (name) => client(name, { grant_types: ['client_credentials'], response_types: [] });
const tokenLifetime = () => read().token_lifetime_s;

const provider = new Provider(issuer, {
  clients: [client('console', { redirect_uris }), ...Object.keys(accounts).map(application)],
  jwks: { keys: [generateKeyPairSync('rsa', { modulusLength: 2048 }).privateKey.export({ format: 'jwk' })] },
  cookies: { keys: ['only-for-checks'] },
  pkce: { required: () => true },
  ttl: { AccessToken: tokenLifetime, ClientCredentials: tokenLifetime },
  features: {
    // The built-in pages load fonts from the internet.
    devInteractions: { enabled: false },
    rpInitiatedLogout: { enabled: false },
    clientCredentials: { enabled: true },
    resourceIndicators: {
      defaultResource: () => RESOURCE,
      useGrantedResource: () => true,
      getResourceServerInfo: () => ({ scope: 'kafka', audience: read().audience, accessTokenFormat: read().format }),
    },
  },
  findAccount: (_, accountId) => ({ accountId, claims: () => ({ sub: accountId }) }),
  extraTokenClaims: (_, token) => ({ groups: read().accounts[token.accountId ?? token.clientId] }),
  renderError(context, { error }) {
    context.type = 'text';
    context.body = error;
  },
});

/** Asks for an account, without a password, and consents to everything. */
async function interact(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  if (request.method === 'GET') return response.setHeader('Content-Type', 'text/html').end(LOGIN_PAGE);
  const form = new URLSearchParams(await text(request));
  const accountId = form.get('account');
  if (form.has('cancel') || !Object.hasOwn(read().accounts, accountId)) {
    return provider.interactionFinished(request, response, { error: 'access_denied' });
  }
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  grant.addResourceScope(RESOURCE, 'kafka');
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  return provider.interactionFinished(request, response, result);
}

const respond = provider.callback();
function route(request, response) {
  if (!request.url.startsWith('/interaction/')) return respond(request, response);
  return interact(request, response).catch((error) => response.writeHead(400).end(error.message));
}

// The checks search the broker's logs for these values.
provider.on('authorization_code.saved', (code) => console.log(`issued ${code.jti}`));
provider.on('grant.success', (context) => console.log(`issued ${context.body.access_token}`));
provider.on('server_error', (_, error) => console.error(error));

const pem = certificate && readFileSync(certificate);
(pem ? https.createServer({ key: pem, cert: pem }, route) : http.createServer(route)).listen(port, '127.0.0.1');
