// @ts-check
// Runs the npm package oidc-provider over HTTPS on loopback, for team_approval.rs, and prints its issuer URL.
// Arguments: a certificate, its key, the client's secret and its redirect URI.
//
// The login form takes any password. A user's only group is the login name. If the file `lifetime` is not
// empty, it gives the lifetime of new ID tokens in seconds.
import { generateKeyPairSync, randomUUID } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import https from "node:https";
import Provider from "oidc-provider";

const SESSION_SECONDS = 3600;
const [cert, key, secret, redirectUri] = process.argv.slice(2);

/** @returns {number} */
function idTokenSeconds() {
  return Number(readFileSync("lifetime", "utf8")) || SESSION_SECONDS;
}

const server = https.createServer({ cert: readFileSync(cert), key: readFileSync(key) });
await once(server.listen(0, "127.0.0.1"), "listening");
const issuer = `https://127.0.0.1:${/** @type {import("node:net").AddressInfo} */ (server.address()).port}`;
const { privateKey } = generateKeyPairSync("rsa", { modulusLength: 2048 });

const provider = new Provider(issuer, {
  jwks: { keys: [{ ...privateKey.export({ format: "jwk" }), kid: randomUUID() }] },
  cookies: { keys: [randomUUID()] },
  clients: [
    {
      client_id: "aep-relay",
      client_secret: secret,
      grant_types: ["authorization_code", "refresh_token"],
      redirect_uris: [redirectUri],
    },
  ],
  claims: { openid: ["sub"], email: ["email", "email_verified"], groups: ["groups"] },
  // Puts the claims into the ID token, and not only into the userinfo response.
  conformIdTokenClaims: false,
  findAccount: (_, name) => ({
    accountId: name,
    claims: () => ({ sub: name, email: `${name}@example.com`, email_verified: true, groups: [name] }),
  }),
  ttl: {
    IdToken: idTokenSeconds,
    AccessToken: SESSION_SECONDS,
    RefreshToken: SESSION_SECONDS,
    Grant: SESSION_SECONDS,
    Interaction: SESSION_SECONDS,
    Session: SESSION_SECONDS,
  },
});
// The built-in forms import a web font, which must not be requested.
provider.use(async (context, next) => {
  await next();
  context.set("content-security-policy", "style-src 'unsafe-inline'");
});
server.on("request", provider.callback());
console.log(issuer);
