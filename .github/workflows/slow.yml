name: Slow tests
on:
  schedule:
    - cron: "43 2 * * 6"
  workflow_dispatch:
  workflow_call: # by a release
    inputs:
      without-fuzzers:
        type: boolean
permissions:
  contents: read
jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      shards: ${{ steps.list.outputs.shards }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: list
        shell: bash # with pipefail
        env:
          WITHOUT_FUZZERS: ${{ inputs.without-fuzzers }}
        run: |
          shards=$(awk '/^[a-z]/ { print $1 }' .ci/shards.txt)
          [ "$WITHOUT_FUZZERS" != true ] || shards=$(grep -v ^fuzz <<<"$shards")
          jq -Rnr '"shards=\([inputs] | unique)"' <<<"$shards" >>"$GITHUB_OUTPUT"
  shard:
    needs: list
    strategy:
      fail-fast: false
      matrix:
        shard: ${{ fromJSON(needs.list.outputs.shards) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      # The job "test" in ci.yml explains these steps.
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0
          persist-credentials: false
      - uses: actions/setup-go@v6
        with:
          go-version: 1.27.x
          check-latest: true
          cache: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - run: sudo modprobe br_netfilter
      - name: Run the shard as root, with the runner's Rust toolchain
        env:
          SHARD: ${{ matrix.shard }}
        run: sudo env -u XDG_CONFIG_HOME -u XDG_RUNTIME_DIR "PATH=$PATH" "RUSTUP_HOME=$HOME/.rustup" make slow "SHARD=$SHARD"
      - if: failure()
        uses: actions/upload-artifact@v6
        with:
          name: failed-${{ matrix.shard }}-${{ github.run_attempt }}
          path: |
            bin/integration
            **/testdata/fuzz
