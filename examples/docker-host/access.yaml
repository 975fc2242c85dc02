# Every "docker compose up" applies this file, and deletes the records that you have removed from it.
entries:
  - spiffe_id: spiffe://example.org/web
    selectors: [agent:label:host:docker, docker:label:org.example.service:web]
  - spiffe_id: spiffe://example.org/api
    selectors: [agent:label:host:docker, docker:label:org.example.service:api]
intentions:
  - {from: spiffe://example.org/web, to: spiffe://example.org/api, action: allow, ports: [8080]}
  - {from: spiffe://example.org/api, to: spiffe://example.org/web, action: allow, ports: [8080]}
