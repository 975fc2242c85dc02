const grpc = require('@grpc/grpc-js')
const { FileWatcherCertificateProvider, createCertificateProviderServerCredentials,
  createCertificateProviderChannelCredentials } = grpc.experimental

const bytes = message => message

function serve(domain, address, apiAddress) {
  const files = new FileWatcherCertificateProvider({
    certificateFile: '/run/web/svid.pem', privateKeyFile: '/run/web/svid.pem',
    caCertificateFile: `/run/web/${domain}.pem`, refreshIntervalMs: 1000,
  })
  const check = (host, cert) => cert?.subjectaltname?.split(', ').includes(`URI:spiffe://${domain}/ns/shop/sa/api`)
    ? undefined : new Error('not allowed')
  const credentials = createCertificateProviderChannelCredentials(files, files, { checkServerIdentity: check })

  const server = new grpc.Server()
  server.register('/shop.Shop/Hello', (call, reply) => {
    if (check('', call.getAuthContext().sslPeerCertificate)) return reply({ code: grpc.status.PERMISSION_DENIED })
    const api = new grpc.Client(apiAddress, credentials,
      { 'grpc.ssl_target_name_override': 'api', 'grpc.use_local_subchannel_pool': 1 })
    api.makeUnaryRequest('/shop.Shop/Hello', bytes, bytes, call.request, (err, answer) => {
      api.close()
      reply(err, answer)
    })
  }, bytes, bytes, 'unary')
  server.bindAsync(address, createCertificateProviderServerCredentials(files, files, true), err => { if (err) throw err })
}

serve('example.org', '127.0.0.1:8443', '127.0.0.1:9443')
serve('partner.example', '127.0.0.1:8444', '127.0.0.1:9444')
