version: 1
folders:
  - path: /run/countersign-files-www-data
    identity: spiffe://example.org/web
    files:
      # The certificate and its key share a file, so that a renewal replaces both at once.
      - {name: svid.pem, holds: [chain, key]}
