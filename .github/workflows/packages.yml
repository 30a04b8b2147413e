# Builds and tries the packages of every platform. It also runs weekly, so that a release does not find a broken build.
name: Packages

on:
  schedule:
    - cron: "53 1 * * 1"
  workflow_call:
  workflow_dispatch:

permissions:
  contents: read

# No job uses a cache, so that no other run can put files into a release.
jobs:
  # Every package has the programs for nodes of both architectures.
  nodes:
    runs-on: ${{ matrix.runner }}
    container: rust:1-bookworm
    timeout-minutes: 60
    strategy:
      matrix:
        include:
          - { architecture: amd64, runner: ubuntu-24.04 }
          - { architecture: arm64, runner: ubuntu-24.04-arm }
    outputs:
      mirror: ${{ steps.mirror.outputs.url }}
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      - run: tests/scripts/packages.sh build
      - id: mirror
        name: Find the default Debian mirror for macOS
        run: |
          url=$(make --silent print-DEBIAN_MIRROR)
          test -n "$url"
          echo "url=$url" >>"$GITHUB_OUTPUT"
      - run: make nodes-${{ matrix.architecture }}
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: nodes-${{ matrix.architecture }}
          path: target/dist/*
          if-no-files-found: error

  linux:
    needs: nodes
    runs-on: ${{ matrix.runner }}
    # The programs need a glibc at least as new as the one here, which is that of Debian 12.
    container: rust:1-bookworm
    timeout-minutes: 240
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: nodes-*, merge-multiple: true, path: target/dist }
      # package.sh reads the time of the last commit, and the checkout belongs to another user.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: tests/scripts/packages.sh build
      - run: make dist
        env:
          MAINTAINER: ${{ vars.MAINTAINER }}
      - name: Try the .deb
        run: |
          apt-get install --yes ./target/packages/*.deb
          castrum provider list
          tests/suites/platforms/cli.sh /usr/bin/castrum
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: package-${{ matrix.runner }}
          path: target/packages/castrum*
          if-no-files-found: error

  macos:
    needs: nodes
    runs-on: macos-15
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      - uses: actions/download-artifact@3e5f45b2cfb9172054b4087a40e8e0b5a5461e7c # v8.0.1
        with: { pattern: nodes-*, merge-multiple: true, path: target/dist }
      - run: make dist-macos
        env:
          DEBIAN_MIRROR: ${{ needs.nodes.outputs.mirror }}
          # The runner has only 7 GB of memory.
          CARGO_BUILD_JOBS: 2
      - name: Try the tarball
        run: |
          tar -xzf target/packages/*.tar.gz -C "$RUNNER_TEMP" --strip-components 1
          "$RUNNER_TEMP/castrum" provider list
          tests/suites/platforms/cli.sh "$RUNNER_TEMP/castrum"
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: package-macos
          path: target/packages/castrum*
          if-no-files-found: error

  cargo-install:
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, macos-15]
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        # Cargo cannot fetch from a shallow clone.
        with: { persist-credentials: false, fetch-depth: 0 }
      - uses: ./.github/actions/setup
      - name: Install as the README says, and try the programs
        working-directory: ${{ runner.temp }}
        run: |
          cargo install --locked --git "file://$GITHUB_WORKSPACE" --rev "$GITHUB_SHA" castrum
          "$GITHUB_WORKSPACE/tests/suites/platforms/cli.sh" "$(command -v castrum)"

  sbom:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@3d3c42e5aac5ba805825da76410c181273ba90b1 # v7.0.1
        with: { persist-credentials: false }
      - uses: ./.github/actions/setup
      - run: make sbom
      - uses: actions/upload-artifact@043fb46d1a93c77aae656e7c1c64a875d1fc6a0a # v7.0.1
        with:
          name: package-sbom
          path: target/packages/castrum.cdx.json
          if-no-files-found: error
