# Run it with make lint. .ci/lint chooses the build tags, and which linters see only new code.
version: "2"
run:
  tests: true
  allow-serial-runners: true
linters:
  default: none
  enable:
    # All code.
    - govet
    - staticcheck
    - unused
    # New code.
    - asasalint
    - bidichk
    - durationcheck
    - errcheck
    - errorlint
    - gocheckcompilerdirectives
    - ineffassign
    - nosprintfhostport
    - reassign
  settings:
    errorlint:
      errorf: false # %v is how an error keeps its cause from deciding the caller's status code
    modernize: # .ci/lint enables it
      disable: [embedlit] # a literal of a Config is clearer with the names of its embedded groups
    staticcheck: # the defaults of the staticcheck command
      checks: [all, -QF*, -SA9003, -ST1000, -ST1003, -ST1016, -ST1020, -ST1021, -ST1022, -ST1023]
  exclusions:
    presets: [std-error-handling]
    rules:
      # Tests start servers and write to connections that they break on purpose, and check the outcome instead.
      - path: _test\.go$|^integration/internal/harness/|^server/servertest/world/
        linters: [errcheck]
      # The CA clears private keys and refuses malformed ones, which needs the deprecated fields.
      - path: ^ca/
        linters: [staticcheck]
        text: 'SA1019: .*(\.[DXY] has been deprecated|dsa)'
      - path: ^ca/key_test\.go$
        linters: [staticcheck]
        text: SA1019
      # Only the files that need cgo call these.
      - path: ^internal/keys/hsm/uri\.go$
        linters: [unused]
        text: URI\.(key|token) is unused
      # Only the newest Grafana reads the successor of the classic dashboard format.
      - path: ^deploy/monitoring/
        linters: [staticcheck]
        text: SA1019
issues:
  uniq-by-line: false
  max-issues-per-linter: 0
  max-same-issues: 0
output:
  show-stats: false
