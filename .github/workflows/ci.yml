name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:
  schedule:
    - cron: "17 4 * * 1"

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  everything:
    name: All tests on Debian
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The tests fetch servers from Debian's archive, and create namespaces and mounts.
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: rustup component add clippy rustfmt
      - uses: actions/setup-go@v7
        with:
          go-version: stable
          cache: false
      # Debian's is too old for the browser test.
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run
      - run: bash scripts/test --list push | xargs -L 1 env
        shell: bash
        env:
          # As in .ci/run, so that no dependency is built again.
          CARGO_PROFILE_DEV_DEBUG: "false"

  toolchains:
    name: Rust ${{ matrix.rust }}, in unusual folders
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        rust: ["1.100", stable]
    env:
      CARGO_TARGET_DIR: ${{ github.workspace }}/the target
      CARGO_BUILD_BUILD_DIR: ${{ github.workspace }}/the build
    steps:
      - uses: actions/checkout@v7
        with:
          path: the checkout
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: rustup toolchain install ${{ matrix.rust }} --profile minimal
      - run: cargo +${{ matrix.rust }} test --locked --no-fail-fast
        working-directory: the checkout

  advisories:
    name: Advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - run: rustup update stable && cargo install --locked cargo-deny
      - run: cargo deny --locked check advisories

  newest:
    name: The newest dependencies
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: rustup update stable
      - run: bash scripts/test --list newest | xargs -L 1 env
        shell: bash
      - if: ${{ !cancelled() }}
        run: cargo update && cargo test --no-fail-fast -- --skip dependencies_support_the_minimum_rust_version
        env:
          CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS: allow

  plan:
    name: List the weekly suites
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v7
      - id: list
        run: bash scripts/test --list weekly | jq -Rrn '"commands=\([inputs] | tojson)"' >>"$GITHUB_OUTPUT"
        shell: bash

  weekly:
    name: ${{ matrix.command }}
    needs: plan
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
    container:
      image: rust:1.100-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - uses: actions/setup-go@v7
        with:
          go-version: stable
          cache: false
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - uses: mamba-org/setup-micromamba@v3
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: apt-get update && apt-get install -y valgrind
      - run: scripts/install-test-tools
      - run: ${{ matrix.command }}

  platforms:
    name: Tests without servers on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15, windows-2025]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - run: rustup update stable
      - if: runner.os != 'Windows'
        run: cargo test --locked --no-fail-fast
      - if: runner.os == 'Windows'
        run: cargo build --locked --package leasehold --all-features
      - if: runner.os == 'Windows'
        run: cargo test --locked --package leasehold-cli --test platforms

  static:
    name: Static binary on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm]
    steps:
      - uses: actions/checkout@v7
      - run: docker build --file packaging/Dockerfile --tag leasehold .
      - name: Check that the image has CA certificates
        run: docker cp "$(docker create leasehold):/etc/ssl/certs/ca-certificates.crt" - | grep -ac "BEGIN CERTIFICATE"
      - name: Take the program from the image, and pack it with its licences
        run: |
          mkdir static dist
          docker cp "$(docker create leasehold):/leasehold" static
          static/leasehold run smoke -- true
          cp LICENSE-* static
          scripts/list-licences leasehold-cli >static/LICENSE-THIRD-PARTY
          name=$(static/leasehold --version | tr ' ' -)-$(uname -m)-unknown-linux-musl
          mv static "$name"
          tar --owner=0 --group=0 -czf "dist/$name.tar.gz" "$name"
          cd dist && sha256sum "$name.tar.gz" >SHA256SUMS
      - uses: actions/upload-artifact@v7
        with:
          name: release-static-${{ matrix.os }}
          path: dist
          if-no-files-found: error

  files:
    name: Files of a release on ${{ matrix.os }}
    if: github.ref_type == 'tag' || github.event_name == 'workflow_dispatch'
    runs-on: ${{ matrix.os }}
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, ubuntu-24.04-arm, macos-15, macos-15-intel, windows-2025]
    defaults:
      run:
        shell: bash
    steps:
      # On Windows too, the packages' licences are links.
      - run: git config --global core.symlinks true
      - uses: actions/checkout@v7
      - name: The tag names the version in Cargo.toml
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: actions/setup-python@v7
        with:
          python-version: "3.15"
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install -y redis-server
      - run: scripts/test release
      - name: The .deb works with the oldest glibc that it allows
        if: runner.os == 'Linux'
        run: >-
          docker run --rm --volume "$PWD/target/dist:/dist:ro" debian:10
          sh -c 'dpkg --install /dist/*.deb && leasehold run smoke -- true'
      - uses: actions/upload-artifact@v7
        with:
          name: release-${{ matrix.os }}
          path: target/dist
          if-no-files-found: error

  release:
    name: Draft release
    if: github.ref_type == 'tag'
    needs: [everything, toolchains, advisories, platforms, static, files]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v8
        with:
          pattern: release-*
      - name: Join the checksums
        run: |
          mkdir dist
          mv release-*/*leasehold* dist
          sort -k 2 release-*/SHA256SUMS >dist/SHA256SUMS
          cd dist && sha256sum --check --strict SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Leasehold ${GITHUB_REF_NAME#v}" --notes "" dist/*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
