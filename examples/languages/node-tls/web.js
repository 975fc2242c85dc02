const { SSL_OP_NO_TICKET } = require('node:crypto').constants
const fs = require('node:fs')
const tls = require('node:tls')

function serve(domain, port, apiPort) {
  const files = () => {
    const svid = fs.readFileSync('/run/web/svid.pem')
    return { cert: svid, key: svid, ca: fs.readFileSync(`/run/web/${domain}.pem`), secureOptions: SSL_OP_NO_TICKET }
  }
  const check = (host, cert) => cert.subjectaltname?.split(', ').includes(`URI:spiffe://${domain}/ns/shop/sa/api`)
    ? undefined : new Error(`${cert.subjectaltname} is not allowed`)

  const server = tls.createServer({ ...files(), requestCert: true }, caller => {
    caller.on('error', err => console.error(err.message))
    const refusal = check('', caller.getPeerCertificate())
    if (refusal) return caller.destroy(refusal)
    tls.connect({ ...files(), host: '127.0.0.1', port: apiPort, checkServerIdentity: check })
      .on('error', err => caller.destroy(err))
      .pipe(caller)
  })
  fs.watch('/run/web', (event, name) => name === '..data' && server.setSecureContext(files()))
  server.listen(port, '127.0.0.1')
}

serve('example.org', 8443, 9443)
serve('partner.example', 8444, 9444)
