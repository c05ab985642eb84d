// An OpenID Connect provider for the tests. `IdentityProvider` in cluster-tests/src/clients starts it, and passes the
// accounts with their groups in ACCOUNTS. The built-in pages load fonts from the internet, so this file has its own.
import { once } from "node:events";
import { createServer } from "node:http";
import { text } from "node:stream/consumers";
import Provider from "oidc-provider";

const accounts = new Map(JSON.parse(process.env.ACCOUNTS));
const server = createServer().listen(0, "127.0.0.1");
await once(server, "listening");
const issuer = `http://127.0.0.1:${server.address().port}`;

const page = (title, content = "") =>
  `<!doctype html><html lang="en"><title>${title}</title><link rel="icon" href="data:,">
   <main><h1>${title}</h1>${content}</main></html>`;
const devicePage = (context, form) => {
  context.body = page("Device", `${form}<button form="${form.match(/id="(.*?)"/)[1]}">Continue</button>`);
};
const SIGN_IN_PAGE = page(
  "Identity provider",
  `<form method="post"><label>Account <input name="account"></label>
   <button>Sign in</button> <button name="cancel" value="yes">Cancel</button></form>`,
);

// A native client may redirect to any port of a loopback address.
const client = {
  application_type: "native",
  grant_types: ["authorization_code", "urn:ietf:params:oauth:grant-type:device_code"],
  redirect_uris: ["http://127.0.0.1/console/callback", "http://localhost/console/callback"],
};
const provider = new Provider(issuer, {
  clients: [
    { ...client, client_id: "flotilla", token_endpoint_auth_method: "none" },
    { ...client, client_id: "confidential", client_secret: "a secret: 100% +" },
  ],
  claims: { openid: ["sub", "groups"], email: ["email"], profile: ["name"] },
  conformIdTokenClaims: false,
  pkce: { required: () => true },
  features: {
    devInteractions: { enabled: false },
    deviceFlow: {
      enabled: true,
      userCodeInputSource: devicePage,
      userCodeConfirmSource: devicePage,
      successSource: (context) => (context.body = page("The device is signed in")),
    },
  },
  renderError: (context, error) => {
    context.type = "text";
    context.body = JSON.stringify(error);
  },
  findAccount: (_, sub) => ({
    accountId: sub,
    claims: () => ({ sub, email: `${sub}@example.com`, groups: accounts.get(sub) }),
  }),
});

// Without an interval, a device waits five seconds between its requests.
provider.use(async (context, next) => {
  await next();
  if (context.body?.device_code) context.body.interval = 1;
});

/** Asks for the account, unless the browser has a session here. Consent is given without a question. */
async function interact(request, response) {
  const { params, session } = await provider.interactionDetails(request, response);
  const form = new URLSearchParams(await text(request));
  const accountId = session?.accountId ?? form.get("account");
  if (form.has("cancel")) {
    const refusal = { error: "access_denied", error_description: "The person <b>cancelled</b>" };
    return provider.interactionFinished(request, response, refusal);
  }
  if (!accounts.has(accountId)) return response.setHeader("content-type", "text/html").end(SIGN_IN_PAGE);
  const grant = new provider.Grant({ accountId, clientId: params.client_id });
  grant.addOIDCScope(params.scope);
  const result = { login: { accountId }, consent: { grantId: await grant.save() } };
  return provider.interactionFinished(request, response, result);
}

const serve = provider.callback();
server.on("request", (request, response) => {
  if (!request.url.startsWith("/interaction/")) return serve(request, response);
  interact(request, response).catch((error) => response.writeHead(400).end(String(error)));
});
console.log(`listening at ${issuer} now`);
