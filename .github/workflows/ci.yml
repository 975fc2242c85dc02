name: CI
on:
  push:
    branches: [main]
  pull_request:
  workflow_call: # by a release
  schedule:
    - cron: "17 4 * * 1" # vulnerabilities are also found in code that has not changed
permissions:
  contents: read
concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}
jobs:
  test:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the compatibility checks and upgrade tests build the last release
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: 1.27.x
          check-latest: true
          cache: false # root has its own build cache
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sudo modprobe br_netfilter # for kube-proxy in the mesh suite
      # Even under sudo, these variables name the runner's directories, which tests with their own HOME would share.
      - name: Run .ci/run as root
        run: sudo env -u XDG_CONFIG_HOME -u XDG_RUNTIME_DIR "PATH=$PATH" CI=true .ci/run
  # The admin program is cross-compiled as in a release, and then started on each of its systems.
  build-admin:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: 1.27.x
          check-latest: true
      - run: make admin
      - uses: actions/upload-artifact@v6
        with:
          name: admin
          path: bin/admin/*.zip
          if-no-files-found: error
          retention-days: 1
  start-admin:
    needs: build-admin
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: macos-15, platform: darwin-arm64}
          - {runner: windows-2025, platform: windows-amd64}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 10
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: admin
      - name: Start the admin program
        shell: bash
        env:
          PLATFORM: ${{ matrix.platform }}
        run: |
          unzip -j countersign-*-"$PLATFORM".zip
          ./countersign version
          ./countersign login --help
          ./countersign context list
          if ./countersign dev 2>refusal; then exit 1; fi
          grep 'needs Linux' refusal
  govulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: 1.27.x
          check-latest: true
      - run: go install golang.org/x/vuln/cmd/govulncheck@v1.10.0
      # GO-2026-5298 names no fixed version, although go-attestation v0.6.4 has the fix in parseEfiSignatureList.
      # govulncheck cannot ignore a report, so jq removes its findings until the report names a fix that we lack.
      # The last command prints all other findings, and fails if our code reaches one.
      - name: Scan for vulnerabilities
        shell: bash # with pipefail
        run: |
          govulncheck -format json -tags "$(cat cmd/buildtags.txt),aws,gcp,azure" ./... |
            jq 'select(.finding.osv != "GO-2026-5298" or .finding.fixed_version != null)' |
            govulncheck -mode convert
