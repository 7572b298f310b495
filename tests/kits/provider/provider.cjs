// `node provider.cjs PEOPLE`: an OpenID provider on a free loopback port. It prints its issuer, and ends when its input is closed.
// PEOPLE is a JSON file of claims by subject, read anew for each request. Any password is accepted.
const {createPrivateKey, generateKeyPairSync} = require('node:crypto');
const {readFileSync} = require('node:fs');
const {createServer} = require('node:http');

// Node.js can deadlock when it exports a key object that generateKeyPairSync has returned, so the key goes through PEM.
const pem = generateKeyPairSync('rsa', {modulusLength: 2048, privateKeyEncoding: {type: 'pkcs8', format: 'pem'}}).privateKey;

const server = createServer().listen(0, '127.0.0.1', async () => {
  const {Provider} = await import(require.resolve('oidc-provider', {paths: [`${__dirname}/../../../build/provider`]}));
  const issuer = `http://127.0.0.1:${server.address().port}`;
  const provider = new Provider(issuer, {
    clients: [{
      client_id: 'xos',
      client_secret: 'the client secret',
      application_type: 'native',
      redirect_uris: ['http://127.0.0.1/callback'],
      grant_types: ['authorization_code', 'refresh_token', 'urn:ietf:params:oauth:grant-type:device_code'],
    }],
    jwks: {keys: [createPrivateKey(pem).export({format: 'jwk'})]},
    features: {deviceFlow: {enabled: true}},
    pkce: {required: () => true},
    rotateRefreshToken: true,
    ttl: {IdToken: 20 * 365 * 86400}, // the tests' core nodes have clocks of their own
    claims: {openid: ['sub'], profile: ['preferred_username'], groups: ['groups', 'wlcg.groups', 'entitlements']},
    findAccount(_context, sub) {
      const person = JSON.parse(readFileSync(process.argv[2]))[sub];
      return person && {accountId: sub, claims: () => ({sub, ...person})};
    },
  });
  server.on('request', provider.callback());
  console.log(`issuer ${issuer}`);
});
process.stdin.on('end', () => process.exit()).resume();
