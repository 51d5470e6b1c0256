# This workflow passes actionlint, but has not run on GitHub yet.
name: check

on:
  push:
    branches: [main]
  pull_request:
  # Scheduled and manual runs run --weekly. --soak can exceed the six hours that a hosted job may take.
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
    strategy:
      fail-fast: false
      matrix:
        # A stage begins with the builds that it needs. Cargo could not reuse those of another job's checkout.
        tier: ${{ fromJSON((github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && '["checks", "guests"]' || '["ci"]') }}
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
        # arm64 runs --ci, which tests the lock-free code under weak memory ordering. The longer tiers need x86-64.
        exclude:
          - {tier: checks, runner: ubuntu-24.04-arm}
          - {tier: guests, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 330
    container:
      # Debian 12, with the version in rust-toolchain.toml.
      image: rust:1.95.0-bookworm
      # The tests create network namespaces, use IPv6, and need an init that reaps their daemons.
      options: --privileged --init --sysctl net.ipv6.conf.all.disable_ipv6=0
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with:
          # The upgrade tests build earlier releases.
          fetch-depth: 0
          persist-credentials: false
      - name: Let root use the checkout
        run: git config --system --add safe.directory "$GITHUB_WORKSPACE"
      # Cargo compiles the workspace's own crates again, because their files are newer than the cache.
      - name: Restore the dependencies and cargo-deny
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: |
            /usr/local/cargo/registry/cache
            /usr/local/cargo/registry/index
            target/debug/.fingerprint
            target/debug/build
            target/debug/deps
            target/tools/bin
          key: cargo-${{ matrix.tier }}-${{ runner.arch }}-${{ hashFiles('rust-toolchain.toml', 'Cargo.lock', 'Cargo.toml', 'tools/lib/deny.py') }}
      - name: Restore the programs of earlier releases
        if: matrix.tier != 'ci'
        uses: actions/cache@27d5ce7f107fe9357f9df03efb73ab90386fccae # v5.0.5
        with:
          path: target/qa/released
          key: released-${{ matrix.tier }}-${{ runner.arch }}-${{ hashFiles('qa/released/*/dump.json') }}
      # The steps' times and limits were measured on two cores, and a runner's four are virtual.
      - name: Run the tests
        run: .ci/run ${{ matrix.tier != 'ci' && format('--weekly --cores 2 --stage {0}', matrix.tier) || '' }}
      - name: Build the manual
        if: matrix.tier != 'guests'
        run: tools/site --install
      - name: Leave the test programs out of the cache
        if: matrix.tier != 'guests'
        run: find target/debug/deps -type f -executable ! -name '*.so' -delete
      # As an archive, because artifacts take no sockets, and no names with a colon.
      - name: Collect the results, and the logs of steps, suites and clusters
        if: always()
        run: tar -czf logs.tar.gz --ignore-failed-read target/check/runs target/check/log target/check/jobs target/check/*/log target/qa/*-logs target/qa/*/log
      - name: Keep the logs
        if: always()
        uses: actions/upload-artifact@bbbca2ddaa5d8feaa63e36b76fdaad77386f024f # v7.0.0
        with:
          name: logs-${{ matrix.tier }}-${{ runner.arch }}
          path: logs.tar.gz
