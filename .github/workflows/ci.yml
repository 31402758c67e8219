name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_INCREMENTAL: "0"

jobs:
  everything:
    name: All tests on Debian
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    # The tests fetch servers from Debian's archive, and create namespaces and mounts.
    container:
      image: rust:1.95-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v4
      - uses: actions/setup-go@v5
        with:
          go-version: stable
          cache: false
      - uses: mamba-org/setup-micromamba@v2
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - run: bash .ci/run

  platforms:
    name: Tests without servers on ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [ubuntu-24.04, macos-15, windows-2025]
    steps:
      - uses: actions/checkout@v4
      - if: runner.os != 'Windows'
        run: cargo test --locked --no-fail-fast
      - if: runner.os == 'Windows'
        run: cargo build --locked --package leasehold --all-features
      - if: runner.os == 'Windows'
        run: cargo test --locked --package leasehold-cli --test platforms

  static:
    name: Static binary for Linux
    needs: platforms
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v4
      - run: sudo apt-get update && sudo apt-get install -y musl-tools && scripts/build-static
      - run: target/x86_64-unknown-linux-musl/dist/leasehold run smoke -c "exit 0"
      - uses: actions/upload-artifact@v4
        with:
          name: leasehold-x86_64-unknown-linux-musl
          path: target/x86_64-unknown-linux-musl/dist/leasehold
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
      # On Windows too, the scripts need their own line ends, and the packages' licences are links.
      - run: git config --global core.autocrlf false && git config --global core.symlinks true
      - uses: actions/checkout@v4
      - name: The tag names the version in Cargo.toml
        if: github.ref_type == 'tag'
        run: grep -Fx "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml
      - uses: actions/setup-python@v5
        with:
          python-version: "3.11"
      - if: runner.os == 'Linux'
        run: sudo apt-get update && sudo apt-get install -y redis-server
      - run: scripts/build-release
      - run: scripts/check-release
      - name: The .deb works with the oldest glibc that it allows
        if: runner.os == 'Linux'
        run: >-
          docker run --rm --volume "$PWD/target/dist:/dist:ro" debian:10
          sh -c 'dpkg --install /dist/*.deb && leasehold run smoke -- true'
      - uses: actions/upload-artifact@v4
        with:
          name: release-${{ matrix.os }}
          path: target/dist
          if-no-files-found: error

  release:
    name: Draft release
    if: github.ref_type == 'tag'
    needs: [everything, platforms, files]
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v4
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
