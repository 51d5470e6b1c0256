# Turns the tag vVERSION into a release. CONTRIBUTING.md lists what the repository's owner must set up first.
# This workflow passes actionlint, but has not run on GitHub yet.
name: release

on:
  push:
    tags: ["v[0-9]*"]
  # A manual run is a rehearsal. It makes the release's files, and publishes nothing.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-${{ github.event_name }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      # Debian 12, with the version in rust-toolchain.toml. check.yml explains the options.
      image: rust:1.95.0-bookworm
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
      volumes:
        - /usr/local/lib/android:/unused/android
        - /usr/share/dotnet:/unused/dotnet
    steps:
      - name: Make room for the builds and the guests
        run: find /unused -mindepth 2 -delete
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the last release.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Check the tag
        if: github.event_name == 'push'
        run: |
          grep -qxF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml || { echo "Cargo.toml does not have the tag's version"; exit 1; }
      - name: Check the maintainer
        run: |
          if grep '^Maintainer:.*example\.com' tools/debian/control; then echo "replace this placeholder"; exit 1; fi
      - name: Install syft
        uses: anchore/sbom-action/download-syft@v0
        with:
          syft-version: v1.44.0
      - name: Build the manual first, so that a broken link does not cost the tests
        run: tools/site --install
      - name: Run the release test
        run: .ci/run --full
      - name: Make the release's files
        run: tools/release --install --output target/files
      - uses: actions/upload-artifact@v4
        with:
          name: files
          path: target/files
      - name: Collect the results, and the logs of steps, suites and clusters
        if: always()
        run: tar -czf logs.tar.gz --ignore-failed-read target/check/runs target/check/log target/check/jobs target/check/*/log target/qa/*-logs target/qa/*/log
      - name: Keep the logs
        if: always()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: logs.tar.gz

  image:
    if: github.event_name == 'push'
    needs: build
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    env:
      BASE: ${{ vars.LUS_BASE_IMAGE || 'docker.io/library/debian:13-slim' }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: actions/download-artifact@v4
        with:
          name: files
          path: files
      - name: Install the emulator, which runs the build steps of the arm64 image
        run: sudo apt-get update && sudo apt-get install --yes qemu-user-static
      # Podman and the attestation both read Docker's credentials.
      - uses: docker/login-action@v3
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Build and push the image for both architectures
        id: push
        run: |
          name="ghcr.io/${GITHUB_REPOSITORY,,}" version="${GITHUB_REF_NAME#v}"
          tools/container/build --base "$BASE" --arch amd64 --archive files/lus-*-linux-x86_64.tar.gz localhost/lus:amd64
          tools/container/build --base "$BASE" --arch arm64 --archive files/lus-*-linux-aarch64.tar.gz localhost/lus:arm64
          podman manifest create localhost/lus:all containers-storage:localhost/lus:amd64 containers-storage:localhost/lus:arm64
          podman manifest push --all --digestfile digest localhost/lus:all "docker://$name:$version"
          printf 'name=%s\ndigest=%s\n' "$name" "$(cat digest)" >>"$GITHUB_OUTPUT"
      - uses: actions/attest-build-provenance@v3
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true

  publish:
    needs: [build, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: files
          path: files
      - name: Verify the files
        run: cd files && sha256sum --check --strict SHA256SUMS
      - name: Attest the checksums and each file
        uses: actions/attest-build-provenance@v3
        with:
          subject-path: files/*
      - name: Publish the packages, the chart, the manual and the SBOM
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          notes="Read [the changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md) before you upgrade."
          image="The container image is \`ghcr.io/${GITHUB_REPOSITORY,,}:${GITHUB_REF_NAME#v}\`."
          gh release create "$GITHUB_REF_NAME" --verify-tag --title "LUS ${GITHUB_REF_NAME#v}" --notes "$notes $image" files/*

  manual:
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      pages: write
      id-token: write
    environment:
      name: github-pages
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/download-artifact@v4
        with:
          name: files
          path: files
      - name: Unpack the manual
        run: mkdir site && tar -C site --strip-components=1 -xf files/manual-lus-*.tar.gz
      - uses: actions/upload-pages-artifact@v3
        with:
          path: site
      - id: deploy
        uses: actions/deploy-pages@v4
