# This workflow passes actionlint, but has not run on GitHub yet.
name: check

on:
  push:
    branches: [main]
  pull_request:
  # Scheduled and manual runs add --full. --soak can exceed the six hours that a hosted job may take.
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
    timeout-minutes: 240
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
      - name: Run the tests
        run: .ci/run ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '--full' || '' }}
      - name: Build the manual
        run: tools/site --install
      - name: Keep the logs
        if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: logs
          path: target/check/**/*.log
