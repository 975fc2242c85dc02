entries:
  - spiffe_id: spiffe://example.org/web
    selectors: [agent:label:role:web, unix:user:www-data]
  - spiffe_id: spiffe://example.org/api
    selectors: [agent:label:role:api, unix:user:www-data]
intentions:
  - from: spiffe://example.org/web
    to: spiffe://example.org/api
    action: allow
