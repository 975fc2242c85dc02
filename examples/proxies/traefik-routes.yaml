tls:
  stores:
    default:
      defaultCertificate: {certFile: /run/web/tls/svid.pem, keyFile: /run/web/tls/key.pem}
  options:
    default:
      clientAuth: {clientAuthType: RequireAndVerifyClientCert, caFiles: [/run/web/tls/bundle.pem]}
http:
  routers:
    verified: {entryPoints: [inbound], rule: "PathPrefix(`/`)", tls: {}, middlewares: [names]}
    client:
      parentRefs: [verified]
      # The header lists every certificate that the client sent, verified or not: match only the first.
      rule: 'HeaderRegexp(`X-Forwarded-Tls-Client-Cert-Info`, `^SAN%3D%22([a-z0-9.-]+%2C)*\Qspiffe%3A%2F%2Fexample.org%2Fns%2Fshop%2Fsa%2Fclient%22\E`)'
      service: program
    api: {entryPoints: [outbound], rule: "PathPrefix(`/`)", service: api}
  middlewares:
    names: {passTLSClientCert: {info: {sans: true}}}
  services:
    program:
      loadBalancer:
        servers: [{url: "http://127.0.0.1:8080"}]
    api:
      loadBalancer:
        serversTransport: api
        servers: [{url: "https://127.0.0.1:9443"}]
  serversTransports:
    api:
      spiffe:
        ids: [spiffe://example.org/ns/shop/sa/api]
