# The rest of `make test-all` with all providers, and the soak and fuzz runs, one suite on each runner.
name: Slow suites

on:
  schedule:
    - cron: "23 1 * * 6"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  list:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      suites: ${{ steps.list.outputs.suites }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - id: list
        run: make print-SLOW_SUITES | jq -Rr '"suites=\(split(" ") + ["providers", "soak", "fuzz"])"' >>"$GITHUB_OUTPUT"

  suite:
    needs: list
    name: ${{ matrix.suite }}
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        suite: ${{ fromJSON(needs.list.outputs.suites) }}
        include:
          # The OpenStack testbed needs root.
          - { suite: clouds-boot, wrapper: tests/scripts/as-root.sh }
          - { suite: openstack, wrapper: tests/scripts/as-root.sh }
          - { suite: wireguard, wrapper: tests/scripts/as-root.sh }
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        # The suite `upgrade` builds an earlier commit.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: ./.github/actions/setup
      - run: ${{ matrix.wrapper }} make test-${{ matrix.suite }}
        timeout-minutes: 345
      - if: failure()
        uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: logs-${{ matrix.suite }}
          path: |
            target/test-logs
            target/conformance/*.log
