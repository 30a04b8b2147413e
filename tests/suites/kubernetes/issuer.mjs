// issuer.mjs PREFIX ADDRESS CERTIFICATE KEY: runs an OpenID Connect issuer on a free port, and prints its URL.
// PREFIX is the directory into which npm installed oidc-provider. Its development login form accepts any user.
import { generateKeyPairSync } from "node:crypto";
import { once } from "node:events";
import { readFileSync } from "node:fs";
import { createServer } from "node:https";

const [prefix, address, certificate, key] = process.argv.slice(2);
const { default: Provider } = await import(`${prefix}/node_modules/oidc-provider/lib/index.js`);

const server = createServer({ cert: readFileSync(certificate), key: readFileSync(key) }).listen(0, address);
await once(server, "listening");
const url = `https://${address}:${server.address().port}`;

const client = (id) => ({ client_id: id, client_secret: "secret", redirect_uris: [`${url}/callback`] });
const provider = new Provider(url, {
  clients: [client("kubernetes"), client("other")],
  jwks: { keys: [generateKeyPairSync("rsa", { modulusLength: 2048 }).privateKey.export({ format: "jwk" })] },
  pkce: { required: () => false },
  claims: { openid: ["sub", "groups"] },
  findAccount: (_context, sub) => ({ accountId: sub, claims: () => ({ sub, groups: ["dev"] }) }),
});
server.on("request", provider.callback());
console.log(`issuer ${url}`);
