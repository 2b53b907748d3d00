// The npm package `oidc-provider` with two people, and a login page that needs no password. It prints its URL when it is ready.
// Arguments: certificate, key, client secret, and the redirect URIs.
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";
import Provider from "oidc-provider";

const GROUPS = { ann: ["ops"], bob: ["sales"] };
const [certificate, key, secret, ...redirectUris] = process.argv.slice(2);
const server = createServer({ cert: readFileSync(certificate), key: readFileSync(key) }).listen(0, "127.0.0.1");
await once(server, "listening");
const issuer = `https://127.0.0.1:${server.address().port}`;

const provider = new Provider(issuer, {
  clients: [{ client_id: "discovery", client_secret: secret, redirect_uris: redirectUris }],
  jwks: { keys: [generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" })] },
  pkce: { required: () => true },
  // Only the UserInfo endpoint returns these claims.
  claims: { email: ["email"], groups: ["groups"] },
  findAccount: (_, sub) => ({ accountId: sub, claims: () => ({ sub, email: `${sub}@example.com`, groups: GROUPS[sub] }) }),
  // The package's own pages load fonts from the internet.
  features: { devInteractions: { enabled: false } },
});

async function interact(request, response) {
  const { params } = await provider.interactionDetails(request, response);
  const accountId = new URL(request.url, issuer).searchParams.get("person");
  if (!accountId) {
    response.setHeader("Content-Type", "text/html");
    return response.end('<link rel="icon" href="data:,"><form><label>Person <input name="person"></label></form>');
  }
  if (!GROUPS[accountId]) return provider.interactionFinished(request, response, { error: "access_denied" });
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  return provider.interactionFinished(request, response, { login: { accountId }, consent: { grantId: await grant.save() } });
}

const handle = provider.callback();
server.on("request", (request, response) => (request.url.startsWith("/interaction/") ? interact : handle)(request, response));
console.log(`ready ${issuer}`);
