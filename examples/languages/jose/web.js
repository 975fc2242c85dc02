const { createRemoteJWKSet, jwtVerify } = require('jose')

const keys = createRemoteJWKSet(new URL('https://id.example.org/keys'))
const wanted = {
  issuer: 'https://id.example.org', audience: 'web', subject: 'spiffe://example.org/ns/shop/sa/api',
  algorithms: ['ES256'], requiredClaims: ['exp'],
}

require('node:http').createServer((request, response) => {
  jwtVerify(request.headers.authorization?.replace(/^Bearer /, ''), keys, wanted).then(
    ({ payload }) => response.end(payload.sub),
    err => response.writeHead(401).end(err.message))
}).listen(8080, '127.0.0.1')
