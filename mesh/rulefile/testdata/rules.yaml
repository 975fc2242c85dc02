intentions:
  - id: web-db
    from: spiffe://example.org/web
    to: spiffe://example.org/db
    action: allow
    ports: [5432]
    note: orders
    created_at: "2027-01-01T00:00:00Z"
    revision: 7
  - from: spiffe://example.org
    to: spiffe://example.org/api/*
    action: deny
    http:
      - DELETE /orders/*
      - method: POST
        path: /orders
        headers:
          - name: x-tenant
            value: blue
    shadow: true
    expires_at: 2099-01-31T12:00:00Z
    managed_by: terraform
delete: [old]
