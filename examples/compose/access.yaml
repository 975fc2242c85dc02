# The user IDs are those in compose.yaml.
entries:
  - spiffe_id: spiffe://dev.test/web
    selectors: [agent:label:countersign:dev, unix:uid:10001]
  - spiffe_id: spiffe://dev.test/api
    selectors: [agent:label:countersign:dev, unix:uid:10002]
intentions:
  - {from: spiffe://dev.test/web, to: spiffe://dev.test/api, action: allow, ports: [8080]}
  - {from: spiffe://dev.test/api, to: spiffe://dev.test/web, action: allow, ports: [8080]}
