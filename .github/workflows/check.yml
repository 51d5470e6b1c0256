# This workflow passes actionlint, but has not run on GitHub yet.
name: check

on:
  push:
    branches: [main]
  pull_request:
  # Scheduled and manual runs add --weekly. --soak can exceed the six hours that a hosted job may take.
  schedule:
    - cron: "17 2 * * 0"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 330
    container:
      # Debian 12, with the version in rust-toolchain.toml.
      image: rust:1.95.0-bookworm
      # The tests create network namespaces, and need an init that reaps their daemons.
      options: --privileged --init
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      # Cargo compiles the workspace's own crates again, because their files are newer than the cache.
      - name: Restore the dependencies and cargo-deny
        uses: actions/cache@v4
        with:
          path: |
            /usr/local/cargo/registry/cache
            /usr/local/cargo/registry/index
            target/debug/.fingerprint
            target/debug/build
            target/debug/deps
            target/tools/bin
          key: cargo-${{ runner.arch }}-${{ hashFiles('rust-toolchain.toml', 'Cargo.lock', 'Cargo.toml', 'tools/lib/deny.py') }}
      - name: Run the tests
        run: .ci/run ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '--weekly' || '' }}
      - name: Build the manual
        run: tools/site --install
      - name: Leave the test programs out of the cache
        run: find target/debug/deps -type f -executable ! -name '*.so' -delete
      - name: Keep the logs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/check/**/*.log
