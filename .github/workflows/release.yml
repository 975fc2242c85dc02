name: Release
on:
  push:
    tags: ["v*"]
permissions: {}
jobs:
  ci:
    uses: ./.github/workflows/ci.yml
    permissions:
      contents: read
  slow:
    uses: ./.github/workflows/slow.yml
    permissions:
      contents: read
    with:
      without-fuzzers: true # what they find depends on chance, and not on the release
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    outputs:
      artifact: ${{ steps.upload.outputs.artifact-id }}
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Check that the tag names this version
        run: |
          want=v$(cat internal/version/VERSION)
          [ "$GITHUB_REF_NAME" = "$want" ] || { echo "the tag is $GITHUB_REF_NAME, but VERSION needs $want"; exit 1; }
      - uses: actions/setup-go@v6
        with:
          go-version: 1.27.x
          check-latest: true
          cache: false # another workflow could have filled it
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - run: make release
      - id: upload
        uses: actions/upload-artifact@v6
        with:
          name: release
          path: bin/release
          if-no-files-found: error
  # Only this job can sign and publish, and it runs no code of the repository. The runner's image has Helm and gh.
  # TestRelease in integration/suites/manual runs these steps against a registry on loopback.
  publish:
    needs: [ci, slow, build]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
      id-token: write
      packages: write
    defaults:
      run:
        shell: bash # with pipefail
    env:
      REGISTRY_HOST: ghcr.io
    steps:
      # The tests run third-party programs as root, and any job can replace an artifact. A replacement has another ID.
      - uses: actions/download-artifact@v7
        with:
          artifact-ids: ${{ needs.build.outputs.artifact }}
      # Keep the versions of cosign and oras equal to those that integration/tools/install gives TestRelease.
      - uses: sigstore/cosign-installer@v4.1.2
        with:
          cosign-release: v3.0.4
      - uses: oras-project/setup-oras@v2
        with:
          version: 1.2.3
      - name: Sign the checksums
        run: |
          sha256sum --check SHA256SUMS
          cosign sign-blob --yes --bundle SHA256SUMS.sigstore.json SHA256SUMS
      - name: Log in to the registry
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          cosign login "$REGISTRY_HOST" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN" # also for oras
          helm registry login "$REGISTRY_HOST" --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          echo "REGISTRY=$REGISTRY_HOST/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
          echo "VERSION=${GITHUB_REF_NAME#v}" >>"$GITHUB_ENV"
      - name: Push and sign the images
        run: |
          for image in countersign countersign-agent; do
            tag=$(oras repo tags --oci-layout "$image.tar")
            digest=$(oras resolve --oci-layout "$image.tar:$tag")
            oras cp --from-oci-layout "$image.tar@$digest" "$REGISTRY/$image:$VERSION"
            cosign sign --yes --recursive "$REGISTRY/$image@$digest"
          done
      # Only this copy of the chart names the registry, so the release's files are the same wherever they are built.
      - name: Push and sign the chart
        run: |
          tar -xzf "countersign-$VERSION.tgz" -C "$RUNNER_TEMP"
          cd "$RUNNER_TEMP"
          sed -i "s|^  registry: .*|  registry: $REGISTRY|" countersign/values.yaml
          grep -qxF "  registry: $REGISTRY" countersign/values.yaml
          helm package countersign
          helm push "countersign-$VERSION.tgz" "oci://$REGISTRY/charts" 2>&1 | tee pushed
          cosign sign --yes "$REGISTRY/charts/countersign@$(sed -n 's/^Digest: //p' pushed)"
      - name: Publish
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
          PRERELEASE: ${{ contains(github.ref_name, '-') }}
        run: |
          gh release create "$GITHUB_REF_NAME" ./* --verify-tag --prerelease="$PRERELEASE" --notes-file - <<END
          Read docs/operate/upgrade.md before you upgrade. docs/install/linux.md says how to verify a release.
          On Kubernetes, docs/install/kubernetes.md says how to create the Secret that this command names:

              helm install countersign oci://$REGISTRY/charts/countersign --version $VERSION -n countersign --create-namespace --set trustDomain=example.org --set seal.keySecret=countersign-seal

          The zip files hold the admin program for macOS and Windows. docs/install/linux.md lists its limits.
          END
