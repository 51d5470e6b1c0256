# Turns the tag vVERSION into a release. CONTRIBUTING.md lists what the repository's owner must set up first.
# This workflow passes actionlint, but has not run on GitHub yet.
name: release

on:
  push:
    tags: ["v[0-9]*"]
  # A manual run is a rehearsal. It runs every job, and skips only the steps that log in, attest or upload.
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: release-${{ github.event_name }}

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    outputs:
      version: ${{ steps.version.outputs.version }}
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
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          # The upgrade tests build the last two releases.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      # tools/check skips this step if the database is unreachable, so the second command repeats it strictly.
      - name: Check the advisories first, so that a new one does not cost the tests
        run: |
          .ci/run --only "deny advisories"
          target/tools/bin/cargo-deny --locked check advisories
      - name: Read the version, and check the tag
        id: version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
          echo "version=$version" >>"$GITHUB_OUTPUT"
          [ "$GITHUB_EVENT_NAME" != push ] || [ "$GITHUB_REF_NAME" = "v$version" ] || { echo "Cargo.toml has the version $version"; exit 1; }
      - name: Check the maintainer
        run: |
          if grep '^Maintainer:.*example\.com' tools/debian/control; then echo "replace this placeholder"; exit 1; fi
      - name: Install syft
        uses: anchore/sbom-action/download-syft@e22c389904149dbc22b58101806040fa8d37a610 # v0.24.0
        with:
          syft-version: v1.44.0
      - name: Build the manual, which fails on a broken link
        run: tools/site --install
      # check.yml explains --cores.
      - name: Run the release test
        run: .ci/run --full --cores 2
      - name: Make the release's files
        run: tools/release --install --output target/files
      - uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: files
          path: target/files
      - name: Collect the results, and the logs of steps, suites and clusters
        if: always()
        run: tar -czf logs.tar.gz --ignore-failed-read target/check/runs target/check/log target/check/jobs target/check/*/log target/qa/*-logs target/qa/*/log
      - name: Keep the logs
        if: always()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: logs
          path: logs.tar.gz

  # The arm64 packages are cross-built, so they first meet real hardware here.
  arm64:
    needs: build
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 30
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: files
      - name: Let root use the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      - name: Install the packages
        run: apt-get update && apt-get install --yes ./files/lusd_*_arm64.deb ./files/lus_*_arm64.deb
        env:
          DEBIAN_FRONTEND: noninteractive
      - name: Serve a disk from a real cluster
        run: tools/vstart demo --installed

  image:
    needs: [build, arm64]
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      packages: write
      id-token: write
      attestations: write
    env:
      BASE: ${{ vars.LUS_BASE_IMAGE || 'docker.io/library/debian:forky-slim' }}
      VERSION: ${{ needs.build.outputs.version }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          persist-credentials: false
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: files
      - name: Install the emulator, which runs the build steps of the arm64 image
        run: sudo apt-get update && sudo apt-get install --yes qemu-user-static
      - name: Build the image for both architectures
        run: |
          tools/container/build --base "$BASE" --arch amd64 --archive files/lus-*-linux-x86_64.tar.gz localhost/lus:amd64
          tools/container/build --base "$BASE" --arch arm64 --archive files/lus-*-linux-aarch64.tar.gz localhost/lus:arm64
          podman manifest create localhost/lus:all containers-storage:localhost/lus:amd64 containers-storage:localhost/lus:arm64
      # The base's packages change. An older Ceph cannot join a new cluster, and a newer release is untested.
      - name: Check that the image has the Ceph that doc/install.md promises
        run: |
          for arch in amd64 arm64; do
            ceph=$(podman run --rm --pull never --arch "$arch" --entrypoint rbd "localhost/lus:$arch" --version | cut -d ' ' -f 3)
            if dpkg --compare-versions "$ceph" lt 20.2.4 || dpkg --compare-versions "$ceph" ge 21; then
              echo "the $arch image has Ceph '$ceph'; set the variable LUS_BASE_IMAGE to an image with 20.2.4 or a later 20.2"
              exit 1
            fi
          done
      # A second run of a tag would replace the published image with another build. A moved tag would get the old commit's files.
      - name: Check that the version is unpublished, and that the tag has not moved
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          published=$(gh api --paginate "repos/$GITHUB_REPOSITORY/releases" --jq '.[] | select(.draft | not) | .tag_name')
          if grep -qxF "v$VERSION" <<<"$published"; then echo "LUS $VERSION is already published; raise the version"; exit 1; fi
          if [ "$GITHUB_EVENT_NAME" = push ]; then
            tagged=$(gh api "repos/$GITHUB_REPOSITORY/commits/tags/v$VERSION" --jq .sha)
            if [ "$tagged" != "$(git rev-parse HEAD)" ]; then echo "the tag v$VERSION has moved to $tagged"; exit 1; fi
          fi
      # Podman and the attestation both read Docker's credentials.
      - if: github.event_name == 'push'
        uses: docker/login-action@4907a6ddec9925e35a0a9e82d7399ccc52663121 # v4.1.0
        with:
          registry: ghcr.io
          username: ${{ github.actor }}
          password: ${{ github.token }}
      - name: Push the image, in a rehearsal to a directory
        id: push
        run: |
          name="ghcr.io/${GITHUB_REPOSITORY,,}"
          if [ "$GITHUB_EVENT_NAME" = push ]; then to="docker://$name:$VERSION"; else to="oci:image:$VERSION"; fi
          podman manifest push --all --digestfile digest localhost/lus:all "$to"
          printf 'name=%s\ndigest=%s\n' "$name" "$(cat digest)" >>"$GITHUB_OUTPUT"
      - if: github.event_name == 'push'
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-name: ${{ steps.push.outputs.name }}
          subject-digest: ${{ steps.push.outputs.digest }}
          push-to-registry: true
          create-storage-record: false

  publish:
    needs: [build, image]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: files
      - name: Verify the files
        run: cd files && sha256sum --check --strict SHA256SUMS
      - name: Attest the checksums and each file
        if: github.event_name == 'push'
        uses: actions/attest-build-provenance@a2bbfa25375fe432b6a289bc6b6cd05ecd0c4c32 # v4.1.0
        with:
          subject-path: files/*
      - name: Write the release's notes
        env:
          VERSION: ${{ needs.build.outputs.version }}
        run: |
          tree="$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/v$VERSION"
          tee notes.md <<END
          Read [the changelog]($tree/CHANGELOG.md) before you upgrade.

          The container image is \`ghcr.io/${GITHUB_REPOSITORY,,}:$VERSION\`. It has Ceph 20.2, and can join a new cluster of 20.2.4.
          The packages use each node's own Ceph libraries, which must [suit the cluster]($tree/doc/install.md#requirements).
          END
      - name: Publish the packages, the chart, the manual and the SBOM
        if: github.event_name == 'push'
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          case $GITHUB_REF_NAME in *-*) set -- --prerelease --latest=false ;; *) set -- ;; esac
          gh release create "$GITHUB_REF_NAME" --verify-tag "$@" --title "LUS ${GITHUB_REF_NAME#v}" --notes-file notes.md files/*

  manual:
    needs: publish
    runs-on: ubuntu-24.04
    permissions:
      contents: read
      pages: write
      id-token: write
    environment:
      name: ${{ github.event_name == 'push' && 'github-pages' || 'rehearsal' }}
      url: ${{ steps.deploy.outputs.page_url }}
    steps:
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with:
          name: files
          path: files
      - name: Unpack the manual
        run: mkdir site && tar -C site --strip-components=1 -xf files/manual-lus-*.tar.gz
      # An earlier attempt's artifact stays, and the deployment refuses two of one name.
      - uses: actions/upload-pages-artifact@fc324d3547104276b827a68afc52ff2a11cc49c9 # v5.0.0
        with:
          name: github-pages-${{ github.run_attempt }}
          path: site
      - name: Keep the manual of a stable release if this is a pre-release
        id: stable
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          stable=$(gh api --paginate "repos/$GITHUB_REPOSITORY/releases" --jq '.[] | select(.draft or .prerelease | not) | .tag_name')
          case $GITHUB_REF_NAME in *-*) echo "keep=${stable:+yes}" >>"$GITHUB_OUTPUT" ;; esac
      - id: deploy
        if: github.event_name == 'push' && steps.stable.outputs.keep != 'yes'
        uses: actions/deploy-pages@cd2ce8fcbc39b97be8ca5fce6e763baed58fa128 # v5.0.0
        with:
          artifact_name: github-pages-${{ github.run_attempt }}
