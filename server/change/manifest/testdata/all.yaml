# Every kind of record, and every field.
kube_clusters:
  - name: main
    issuer: https://kubernetes.default.svc
    other_issuers: [https://old.example.org]
    audience: ca
    jwks_url: https://main.example.org/keys
    ca_pem: &ca |
      -----BEGIN CERTIFICATE-----
      MIIBtjCCAVygAwIBAgIUEvQCEa2gi6WsW/NaoK/43rcI2+swCgYIKoZIzj0EAwIw
      FjEUMBIGA1UECgwLcGFydG5lci5vcmcwIBcNMjYxMjI5MDIyNzQ0WhgPMjEwMDEy
      MDEwMjI3NDRaMBYxFDASBgNVBAoMC3BhcnRuZXIub3JnMFkwEwYHKoZIzj0CAQYI
      KoZIzj0DAQcDQgAE0Wu7WhdIkgA2AFIueRr/poaWuo7YOLGexaUO0fdIBiTGB+Nd
      +SFGwELwIrvKs6ZPMotYTiJzxECKC11xtWvWeqOBhTCBgjAdBgNVHQ4EFgQUCROy
      /QR2JWD0iZjIBU3lCeBIF04wHwYDVR0jBBgwFoAUCROy/QR2JWD0iZjIBU3lCeBI
      F04wDwYDVR0TAQH/BAUwAwEB/zAOBgNVHQ8BAf8EBAMCAgQwHwYDVR0RBBgwFoYU
      c3BpZmZlOi8vcGFydG5lci5vcmcwCgYIKoZIzj0EAwIDSAAwRQIgY6yeJ7brXySs
      wNHlGeAyg8UDMj29lyAL5nzTq1mYzsoCIQCYrm6mm9dNswBoXbtAxIWrV/yBFnXB
      9UVq8fASC8X6Sw==
      -----END CERTIFICATE-----
    kubeconfig: in-cluster
    token_review: true
    agent_accounts: [countersign/agent]
    default_id: /ns/{k8s:ns}/sa/{k8s:sa}
    managed_by: git
  - name: edge
    issuer: https://edge.example.org
    jwks: &keys '{"keys":[{"kty":"EC","crv":"P-256","kid":"a","x":"0Wu7WhdIkgA2AFIueRr_poaWuo7YOLGexaUO0fdIBiQ","y":"xgfjXfkhRsBC8CK7yrOmTzKLWE4ic8RAigtdcbVr1no"}]}'
    default_id: none
  - name: west
    issuer: https://west.example.org
    kubeconfig: joined
    api_server: https://127.0.0.1:1 # without a token, members do not connect
    api_server_name: kubernetes.default.svc
    default_id: none
identity_providers:
  - name: ci
    preset: gitlab
    issuer: https://ci.example.org
    audience: ca
    jwks_url: https://ci.example.org/keys
    ca_pem: *ca
    require: [namespace_id=4711]
    claims: [user_id]
    outlive: 0s
    managed_by: git
  - {name: offline, issuer: https://offline.example.org, jwks: *keys}
  - name: company
    issuer: https://login.example.org
    audience: countersign-cli
    jwks: *keys
    login: {groups_claim: teams, name_claim: upn, scopes: [teams], session_ttl: 8h, redirect_port: 8250}
  - {name: vms, preset: aws, issuer: https://vms.example.org, jwks: *keys, agents: true}
scopes:
  - name: shop
    ids: ["spiffe://example.org/ns/shop/*"]
    selectors: [k8s:cluster:main, k8s:ns:shop]
    secrets: [shop/]
    dns_names: ["*.shop.example.org"]
    managed_by: git
role_bindings:
  - {name: shop, provider: company, group: shop, role: operator, scope: shop}
  - {name: platform, provider: company, group: Platform Team, role: operator, managed_by: git}
  - {name: staff, provider: company, domain: example.org, role: reader}
  - {name: alice, provider: company, email: alice@example.org, role: security}
federations:
  - trust_domain: partner.org
    url: https://spiffe.partner.org:8443
    profile: https_spiffe
    publish_ml_dsa: true
    endpoint_id: spiffe://partner.org/bundle
    bundle: |
      {"spiffe_sequence": 3, "spiffe_refresh_hint": 300, "keys": [{"use": "x509-svid", "kty": "EC", "crv": "P-256",
      "x": "0Wu7WhdIkgA2AFIueRr_poaWuo7YOLGexaUO0fdIBiQ", "y": "xgfjXfkhRsBC8CK7yrOmTzKLWE4ic8RAigtdcbVr1no",
      "x5c": ["MIIBtjCCAVygAwIBAgIUEvQCEa2gi6WsW/NaoK/43rcI2+swCgYIKoZIzj0EAwIwFjEUMBIGA1UECgwLcGFydG5lci5vcmcwIBcNMjYxMjI5MDIyNzQ0WhgPMjEwMDEyMDEwMjI3NDRaMBYxFDASBgNVBAoMC3BhcnRuZXIub3JnMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAE0Wu7WhdIkgA2AFIueRr/poaWuo7YOLGexaUO0fdIBiTGB+Nd+SFGwELwIrvKs6ZPMotYTiJzxECKC11xtWvWeqOBhTCBgjAdBgNVHQ4EFgQUCROy/QR2JWD0iZjIBU3lCeBIF04wHwYDVR0jBBgwFoAUCROy/QR2JWD0iZjIBU3lCeBIF04wDwYDVR0TAQH/BAUwAwEB/zAOBgNVHQ8BAf8EBAMCAgQwHwYDVR0RBBgwFoYUc3BpZmZlOi8vcGFydG5lci5vcmcwCgYIKoZIzj0EAwIDSAAwRQIgY6yeJ7brXySswNHlGeAyg8UDMj29lyAL5nzTq1mYzsoCIQCYrm6mm9dNswBoXbtAxIWrV/yBFnXB9UVq8fASC8X6Sw=="]}]}
    managed_by: git
entries:
  - spiffe_id: spiffe://example.org/web
    selectors: [k8s:cluster:main, k8s:ns:shop]
    x509_ttl: 30m
    jwt_ttl: 1m30s
    jwt_claims: [team=shop]
    jwt_unique: true
    dns_names: [web.shop.svc]
    ip_addresses: [10.0.0.7]
    common_name: web
    allow_chosen_names: true
    hint: internal
    federates_with: [partner.org]
    keep_default: last
    expires_at: "2099-01-31T12:00:00Z"
    managed_by: git
  - {spiffe_id: spiffe://example.org/ops, selectors: [k8s:cluster:main, k8s:ns:ops], admin_role: security, admin: true}
  - {spiffe_id: spiffe://example.org/ci/shop, selectors: [k8s:cluster:main, k8s:ns:ci], admin_role: reader, admin_scope: shop}
  - {spiffe_id: spiffe://example.org/site-b, selectors: [k8s:cluster:main, k8s:ns:ca], downstream: true}
acme_accounts:
  - name: printer
    spiffe_id: spiffe://example.org/printer
    dns_names: [printer.example.org]
    ip_addresses: [10.0.0.9]
    common_name: printer
    challenges: [http-01]
    ttl: 12h
    max_clients: 2
    managed_by: git
intentions:
  - id: orders
    from: spiffe://example.org/web
    to: spiffe://example.org/api
    action: allow
    ports: [8080]
    http: ["GET /orders/*", {method: POST, path: /orders, headers: [{name: x-tenant, value: blue}]}]
    shadow: true
    note: the shop reads orders
    expires_at: "2099-01-31T12:00:00Z"
    managed_by: git
secret_policies:
  - {prefix: shop/, id: spiffe://example.org/web, can: [read, list], guarded: true, managed_by: git}
  - {prefix: shop/pay/, id: spiffe://example.org/*, deny: true}
